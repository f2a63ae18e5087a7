// State of the nodes, as the pages show it.
import type { Event, History, Node, NodeHistory, Standby } from './api'
import { lag, spanOf } from './format'

export type Tone = 'good' | 'warn' | 'bad' | 'off'

/** Replication delay that the dashboard points out, even if `delay_threshold` allows it. */
const LONG_DELAY_SECONDS = 10

const STATES: Record<string, [Tone, string]> = {
  up: ['good', 'Up'],
  // In use, but no client has needed it yet.
  waiting: ['good', 'Up'],
  lagging: ['warn', 'Lagging'],
  detached: ['off', 'Detached'],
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

export function isBehind(node: Node, standby: Standby | undefined): boolean {
  const isLate = (node.replication_lag_seconds ?? 0) >= LONG_DELAY_SECONDS
  return isInUse(node) && node.role === 'standby' && (node.state === 'lagging' || isLate || standby?.cause != null)
}

/** Returns colour and name of a node's state. */
export function stateOf(node: Node, standby: Standby | undefined): [Tone, string] {
  if (node.fault === '' && isBehind(node, standby)) return ['warn', 'Lagging']
  return STATES[node.state] ?? ['off', node.state]
}

/** A line of the headline, with its explanation and the page that has the details. */
export interface Concern {
  text: string
  about?: string
  page?: string
}

function describeFault(node: Node): Concern {
  if (node.fault !== '') return { text: `${node.name} ${node.fault}.` }
  const about = node.reason === '' || node.reason === node.state ? '' : `Cause: ${node.reason}.`
  return { text: `${node.name} is ${stateOf(node, undefined)[1].toLowerCase()}.`, about }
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
  const rest = !areOthersWell ? '' : isMain ? ', and all nodes are up' : ', and all standbys are up to date'
  return {
    hasPrimary: head !== undefined,
    title: head ? `${head.name} is the ${isMain ? 'main node' : 'primary'}${rest}.` : 'There is no primary. Writes wait.',
    failures: faults.filter(hasFailed).toSorted((a, b) => Number(b === head) - Number(a === head)).map(describeFault),
    behind: behind.map((node) => ({ id: node.id, text: `${node.name} is ${lag(node) ?? 'an unknown time'} behind.`, about: of(node)?.explanation })),
    remarks: [...faults.filter((node) => !hasFailed(node)).map(describeFault), ...unknown.map((node) => ({ text: `The delay of ${node.name} is unknown.` }))],
  }
}

/** Sum of the last minute, or undefined without measurements. */
function lastMinute(values: (number | null)[], interval: number): number | undefined {
  const recent = values.slice(-Math.ceil(60 / interval)).filter((value) => value !== null)
  return recent.length === 0 ? undefined : recent.reduce((sum, value) => sum + value, 0)
}

export interface Load {
  /** Share of all reads; undefined if there were none. */
  share?: number
  statements?: number
  latency?: number
}

/** Returns the load of a node during the last minute. */
export function loadOf(id: number, history: History | undefined): Load {
  const own = history?.nodes.find((node) => node.node === id)
  if (history === undefined || own === undefined) return {}
  const reads = (node: NodeHistory) => lastMinute(node.reads, history.interval) ?? 0
  const all = history.nodes.reduce((sum, node) => sum + reads(node), 0)
  return {
    share: all > 0 ? reads(own) / all : undefined,
    statements: own.statements.at(-1) ?? undefined,
    latency: own.latency_ms.at(-1) ?? undefined,
  }
}

const ORDER: Tone[] = ['off', 'good', 'warn', 'bad']

/** Returns the worst state of each minute of the last hour, oldest first. */
export function healthOf(id: number, history: History | undefined, events: Event[]): (Tone | null)[] {
  const own = history?.nodes.find((node) => node.node === id)
  // Without the standby's application name, only an incident knows the delay as a time.
  const lags = events.filter((event) => event.kind === 'lag' && event.node === id).map(spanOf)
  const isInLag = (time = 0) => lags.some(([start, end]) => start <= time && time <= end)
  const isLate = (at: number) => (own?.lag_seconds[at] ?? 0) >= LONG_DELAY_SECONDS || isInLag(history?.at[at])
  const states = own?.state.map((state, at) => (toneOf(state) === 'good' && isLate(at) ? 'lagging' : state)) ?? []
  const size = 60 / (history?.interval ?? 5)
  return Array.from({ length: 60 }, (_, at) => {
    const end = states.length - (59 - at) * size
    const part = states.slice(Math.max(0, end - size), Math.max(0, end)).filter((state) => state !== null)
    if (part.length === 0) return null
    return part.map(toneOf).reduce((worst, tone) => (ORDER.indexOf(tone) > ORDER.indexOf(worst) ? tone : worst))
  })
}
