// State of the nodes, as the pages show it.
import type { Event, History, Incident, Node, Standby } from './api'
import { lag, spanOf, sum } from './format'

export type Tone = 'good' | 'warn' | 'bad' | 'off'

/** Replication delay that the dashboard points out, even if `delay_threshold` allows it. */
const LONG_DELAY_SECONDS = 10

const STATES: Record<string, [Tone, string]> = {
  up: ['good', 'Up'],
  // In use, but no client has needed it yet.
  waiting: ['good', 'Up'],
  lagging: ['warn', 'Lagging'],
  detached: ['off', 'Detached'],
  // The server does not report this state: see `asUnknown`.
  unknown: ['off', 'Unknown'],
  unused: ['off', 'Unused'],
  down: ['bad', 'Down'],
  quarantine: ['bad', 'Quarantine'],
  no_answer: ['bad', 'No answer'],
  diverged: ['bad', 'Diverged'],
  duplicate: ['warn', 'Duplicate'],
  pooler: ['bad', 'Is a pooler'],
  not_following: ['bad', 'Not following'],
  disk_stalled: ['bad', 'Disk stalled'],
  disk_full: ['bad', 'Disk full'],
}

export function toneOf(state: string | null): Tone {
  return state === null ? 'off' : (STATES[state]?.[0] ?? 'off')
}

export function isInUse(node: Node): boolean {
  return ['up', 'waiting'].includes(node.status)
}

/** Adds what only the open incidents know about a node: that it is slow, and its replication lag as a time. */
export function withIncidents(node: Node, incidents: Incident[]): Node {
  const find = (kind: string) => incidents.find((one) => one.kind === kind && one.subject === `${node.id}`)
  // The node's own figure for the lag may be in bytes only, or stand still while replay is paused.
  const isLagKnown = node.replication_lag_bytes === 0 || (node.replication_lag_seconds ?? 0) >= LONG_DELAY_SECONDS
  const incidentLag = isLagKnown ? undefined : find('lag')?.summary.match(/up to \d+ \w+/)?.[0]
  return { ...node, incidentLag, isSlow: find('node_slow') !== undefined }
}

/** Returns a node without the facts that may have changed since the last answer of pgbalancer. */
export function asUnknown(node: Node): Node {
  const replication = { replication_lag_bytes: null, replication_lag_seconds: null, replication_sync_state: '' }
  return { ...node, ...replication, state: 'unknown', status: 'unknown', fault: '', reason: '', last_status_change: null }
}

export function isBehind(node: Node, standby: Standby | undefined): boolean {
  const isLate = node.incidentLag !== undefined || (node.replication_lag_seconds ?? 0) >= LONG_DELAY_SECONDS
  return isInUse(node) && node.role === 'standby' && (node.state === 'lagging' || isLate || standby?.cause != null)
}

/** Returns colour and name of a node's state. */
export function stateOf(node: Node, standby: Standby | undefined): [Tone, string] {
  if (node.fault === '' && isBehind(node, standby)) return ['warn', 'Lagging']
  if (node.isSlow && toneOf(node.state) === 'good') return ['warn', 'Slow']
  return STATES[node.state] ?? ['off', node.state]
}

/** A line of the headline, with its explanation and the page or the node that has the details. */
export interface Concern {
  text: string
  about?: string
  page?: string
  node?: number
}

function describeFault(node: Node): Concern {
  if (node.fault !== '') return { text: `${node.name} ${node.fault}.`, node: node.id }
  // The server shortens a long reason, often inside this last part.
  const cause = node.reason.replace(/, getsockopt.*/, '')
  const about = node.reason === '' || node.reason === node.state ? '' : `Cause: ${cause}.`
  return { text: `${node.name} is ${stateOf(node, undefined)[1].toLowerCase()}.`, about, node: node.id }
}

/** Returns the sentences of the headline about the nodes. */
export function summary(nodes: Node[], standbys: Standby[]) {
  const of = (node: Node) => standbys.find((standby) => standby.node === node.id)
  const head = nodes.find((node) => ['primary', 'main'].includes(node.role) && isInUse(node))
  const others = nodes.filter((node) => node !== head)
  const faults = nodes.filter((node) => !isInUse(node) || node.fault !== '')
  const behind = others.filter((node) => !faults.includes(node) && isBehind(node, of(node)))
  const unknown = others.filter((node) => !faults.includes(node) && !behind.includes(node) && lag(node) === undefined)
  const hasFailed = (node: Node) => node.fault !== '' || stateOf(node, undefined)[0] === 'bad'
  const isMain = head?.role === 'main'
  const areOthersWell = others.length > 0 && faults.length + behind.length + unknown.length === 0
  const rest = !areOthersWell ? '' : isMain ? ', and all nodes are up' : ', and all standbys keep up'
  return {
    hasPrimary: head !== undefined,
    title: head ? `${head.name} is the ${isMain ? 'main node' : 'primary'}${rest}.` : 'There is no primary. Writes wait.',
    failures: faults.filter(hasFailed).toSorted((a, b) => Number(b === head) - Number(a === head)).map(describeFault),
    behind: behind.map((node) => ({ node: node.id, text: `${node.name} is ${lag(node) ?? 'an unknown time'} behind.`, about: of(node)?.explanation })),
    remarks: [...faults.filter((node) => !hasFailed(node)).map(describeFault), ...unknown.map((node) => ({ text: `The delay of ${node.name} is unknown.`, node: node.id }))],
  }
}

export interface Load {
  /** Share of all reads; undefined if there were none. */
  share?: number
  statements?: number
  latency?: number
}

/** Returns the load of a node in the last measurement. A node that has failed since then has none. */
export function loadOf(id: number, nodes: Node[], history: History | undefined): Load {
  const serving = nodes.filter((node) => isInUse(node) && node.state !== 'no_answer').map((node) => node.id)
  const measured = history?.nodes.filter(({ node }) => serving.includes(node)) ?? []
  const own = measured.find(({ node }) => node === id)
  if (own === undefined) return {}
  const all = sum(measured, (node) => node.reads.at(-1))
  return {
    share: all > 0 ? (own.reads.at(-1) ?? 0) / all : undefined,
    statements: own.statements.at(-1) ?? undefined,
    latency: own.latency_ms.at(-1) ?? undefined,
  }
}

const ORDER: Tone[] = ['off', 'good', 'warn', 'bad']

/** Returns the worst state of each minute of the last hour, oldest first. */
export function healthOf(id: number, history: History | undefined, events: Event[]): (Tone | null)[] {
  const own = history?.nodes.find((node) => node.node === id)
  // Without the standby's application name, only an incident knows the delay as a time. The same holds for a slow node.
  const incidents = events.filter((event) => ['lag', 'node_slow'].includes(event.kind) && event.node === id).map(spanOf)
  const isInIncident = (time = 0) => incidents.some(([start, end]) => start <= time && time <= end)
  const isLate = (at: number) => (own?.lag_seconds[at] ?? 0) >= LONG_DELAY_SECONDS || isInIncident(history?.at[at])
  const states = own?.state.map((state, at) => (toneOf(state) === 'good' && isLate(at) ? 'lagging' : state)) ?? []
  const size = 60 / (history?.interval ?? 5)
  return Array.from({ length: 60 }, (_, at) => {
    const end = states.length - (59 - at) * size
    const part = states.slice(Math.max(0, end - size), Math.max(0, end)).filter((state) => state !== null)
    if (part.length === 0) return null
    return part.map(toneOf).reduce((worst, tone) => (ORDER.indexOf(tone) > ORDER.indexOf(worst) ? tone : worst))
  })
}
