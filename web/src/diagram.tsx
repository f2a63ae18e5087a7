// The cluster as a tree: the primary, and the standbys behind the server that they follow.
import type { Event, History, Node, Standby } from './api'
import { duration, lag, number, percent } from './format'
import { healthOf, isBehind, isInUse, type Load, loadOf, stateOf, toneOf } from './state'

/** More nodes than this are shown in a smaller form. */
const MANY_NODES = 5

/** Delay in bytes that is normal under load. */
const SMALL_DELAY = 100_000

interface DiagramProps {
  nodes: Node[]
  standbys: Standby[]
  history?: History
  events: Event[]
  onSelect: (id: number) => void
}

export function Diagram({ nodes, standbys, history, events, onSelect }: DiagramProps) {
  const primary = nodes.find((node) => node.role === 'primary')
  const parents = new Map<number, number | undefined>()
  const chainOf = (id?: number): number[] => (id === undefined ? [] : [id, ...chainOf(parents.get(id))])
  for (const { id } of nodes.filter((node) => node.role === 'standby')) {
    const upstream = nodes.find((node) => node.id === standbys.find((standby) => standby.node === id)?.upstream)?.id
    // Standbys that stream in a circle form a tree of their own.
    if (!chainOf(upstream).includes(id)) parents.set(id, upstream ?? primary?.id)
  }
  const parentOf = (node: Node) => parents.get(node.id)
  const levels = Math.max(...nodes.map((node) => chainOf(node.id).length))
  const children = (id: number | undefined) => nodes.filter((node) => parentOf(node) === id)
  const branch = (node: Node) => {
    const below = children(node.id)
    const standby = standbys.find((one) => one.node === node.id)
    return (
      <li key={node.id}>
        {parentOf(node) !== undefined && <Path node={node} standby={standby} />}
        <NodeCard node={node} standby={standby} load={loadOf(node.id, nodes, history)} history={history} events={events} onSelect={onSelect} />
        {below.length > 0 && <ul>{below.map(branch)}</ul>}
      </li>
    )
  }
  return (
    <div class={`tree ${levels > 3 ? 'deep' : levels === 3 ? 'cascade' : ''}`}>
      <ul class={`diagram ${nodes.length > MANY_NODES && levels < 3 ? 'many' : ''}`}>{children(undefined).map(branch)}</ul>
    </div>
  )
}

/** Returns what to write on the line to a standby in place of its delay, and the style of that line. */
function interruptionOf(node: Node, standby: Standby | undefined): [string, string] | undefined {
  // A node that pgbalancer does not use or cannot reach may well be streaming.
  if (node.state === 'detached') return ['detached', 'off']
  if (!isInUse(node) || node.state === 'no_answer') return ['unknown', toneOf(node.state) === 'bad' ? 'broken' : 'off']
  if (['diverged', 'not_following'].includes(node.state) || standby?.cause === 'disconnected') return ['not replicating', 'broken']
  return undefined
}

/** Line from the server that sends the WAL, with the delay. */
function Path({ node, standby }: { node: Node; standby: Standby | undefined }) {
  const interruption = interruptionOf(node, standby)
  if (interruption) return <span class={`path ${interruption[1]}`}>{interruption[0]}</span>
  const delay = lag(node)
  const isCurrent = !isBehind(node, standby) && (node.replication_lag_bytes ?? 0) < SMALL_DELAY && (node.replication_lag_seconds ?? 0) < 1
  const text = delay === undefined ? 'delay unknown' : isCurrent ? 'up to date' : `${delay} behind`
  const isGuess = standby?.upstream == null
  // The line shows the replication, which can be healthy although the node answers slowly.
  const [tone] = stateOf({ ...node, isSlow: false }, standby)
  return (
    <span class={`path ${tone} ${isGuess ? 'guess' : ''}`}>
      {text} {isGuess && <small>source unknown</small>}
    </span>
  )
}

interface NodeCardProps {
  node: Node
  standby: Standby | undefined
  load: Load
  history?: History
  events: Event[]
  onSelect: (id: number) => void
}

function NodeCard({ node, standby, load, history, events, onSelect }: NodeCardProps) {
  const [tone, state] = stateOf(node, standby)
  return (
    <article class={`node ${node.role}`}>
      <header>
        <h2>
          <button type="button" onClick={() => onSelect(node.id)}>
            {node.name}
          </button>
        </h2>
        <span class={`state ${tone}`}>{state}</span>
      </header>
      <p class="address">
        <span class="role">{node.role}</span> · node {node.id}
      </p>
      <HealthStrip states={healthOf(node.id, history, events)} />
      <dl class="figures">
        <div>
          <dt>Reads</dt>
          <dd>{load.share === undefined ? '–' : percent(load.share)}</dd>
        </div>
        <div>
          <dt>Statements</dt>
          <dd>{load.statements === undefined ? '–' : `${number(load.statements)}/s`}</dd>
        </div>
        <div>
          <dt>Latency</dt>
          <dd>{load.latency === undefined ? '–' : duration(load.latency / 1000)}</dd>
        </div>
      </dl>
    </article>
  )
}

/** State of a node during the last hour, one bar for each minute. */
function HealthStrip({ states }: { states: ReturnType<typeof healthOf> }) {
  const count = (tone: string) => states.filter((state) => state === tone).length
  const faults = [
    ['down', count('bad')],
    ['lagging or slow', count('warn')],
    ['detached', count('off')],
  ].filter(([, minutes]) => minutes !== 0)
  const text = faults.length === 0 ? 'without faults' : faults.map(([name, minutes]) => `${name} for ${minutes} min`).join(', ')
  return (
    <svg class="strip" viewBox="0 0 240 8" preserveAspectRatio="none" role="img">
      <title>{`Last hour: ${text}`}</title>
      {states.map((state, at) => (
        <rect x={at * 4} width="3" height="8" rx="0.8" class={state ?? 'none'} />
      ))}
    </svg>
  )
}
