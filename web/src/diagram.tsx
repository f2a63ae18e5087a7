// The cluster as a tree: the primary, and the standbys behind the server that they follow.
import type { History, Node, Standby } from './api'
import { duration, lag, number, percent } from './format'
import { healthOf, isInUse, loadOf, stateOf } from './state'

/** More nodes than this are shown in a smaller form. */
const MANY_NODES = 5

/** Delay in bytes that is normal under load. */
const SMALL_DELAY = 100_000

interface DiagramProps {
  nodes: Node[]
  standbys: Standby[]
  history?: History
  onSelect: (id: number) => void
}

export function Diagram({ nodes, standbys, history, onSelect }: DiagramProps) {
  const primary = nodes.find((node) => node.role === 'primary')
  const parentOf = (node: Node): number | undefined => {
    if (node.role !== 'standby') return undefined
    const upstream = standbys.find((standby) => standby.node === node.id)?.upstream ?? undefined
    return upstream ?? primary?.id
  }
  const children = (id: number | undefined) => nodes.filter((node) => parentOf(node) === id)
  const branch = (node: Node) => {
    const below = children(node.id)
    const standby = standbys.find((one) => one.node === node.id)
    return (
      <li key={node.id}>
        {parentOf(node) !== undefined && <Path node={node} standby={standby} />}
        <NodeCard node={node} standby={standby} history={history} onSelect={onSelect} />
        {below.length > 0 && <ul>{below.map(branch)}</ul>}
      </li>
    )
  }
  return <ul class={`diagram ${nodes.length > MANY_NODES ? 'many' : ''}`}>{children(undefined).map(branch)}</ul>
}

/** Line from the server that sends the WAL, with the delay. */
function Path({ node, standby }: { node: Node; standby: Standby | undefined }) {
  const isBroken = !isInUse(node) || ['no_answer', 'diverged', 'not_following'].includes(node.state) || standby?.cause === 'disconnected'
  const delay = lag(node)
  const isCurrent = standby?.cause == null && (node.replication_lag_bytes ?? 0) < SMALL_DELAY && (node.replication_lag_seconds ?? 0) < 1
  const text = isBroken ? 'not replicating' : delay === undefined ? 'delay unknown' : isCurrent ? 'up to date' : `${delay} behind`
  return <span class={`path ${isBroken ? 'broken' : stateOf(node, standby)[0]}`}>{text}</span>
}

interface NodeCardProps {
  node: Node
  standby: Standby | undefined
  history?: History
  onSelect: (id: number) => void
}

function NodeCard({ node, standby, history, onSelect }: NodeCardProps) {
  const [tone, state] = stateOf(node, standby)
  const load = loadOf(node.id, history)
  return (
    <article class={`node ${node.role}`}>
      <header>
        <h2>
          <button type="button" onClick={() => onSelect(node.id)}>
            Node {node.id}
          </button>
        </h2>
        <span class="role">{node.role}</span>
        <span class={`state ${tone}`}>{state}</span>
      </header>
      <p class="address">
        {node.host}:{node.port}
      </p>
      <HealthStrip states={healthOf(node.id, history)} />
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
    ['lagging', count('warn')],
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
