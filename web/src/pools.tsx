// Server connections and waiting clients, by database and user.
import type { Node, NodeUsage, Pool } from './api'
import { duration, number, plural, sum } from './format'
import { usePolled } from './live'
import { nameOf } from './names'

const KINDS = ['used', 'pinned', 'idle'] as const

export function waitingText(count: number): string {
  return `${plural(count, 'client')} ${count === 1 ? 'waits' : 'wait'}`
}

export function PoolsPage({ nodes }: { nodes: Node[] }) {
  const { data, error } = usePolled('pools/usage', 2)
  if (data === undefined) return <p class="empty">{error ? 'There is no data yet.' : 'Loading …'}</p>
  const pools = data.pools.toSorted((one, other) => other.waiting - one.waiting || other.clients - one.clients)
  const waiting = sum(pools, (pool) => pool.waiting)
  return (
    <>
      <h1>{error ? 'It is unknown whether clients wait' : waiting === 0 ? 'No client waits' : waitingText(waiting)} for a connection</h1>
      {pools.map((pool) => (
        <PoolCard key={JSON.stringify([pool.user, pool.database])} pool={pool} nodes={nodes} />
      ))}
      <p class="hint">A pool serves one user and database. A pinned session keeps its connection between transactions.</p>
    </>
  )
}

function PoolCard({ pool, nodes }: { pool: Pool; nodes: Node[] }) {
  // The clients of a fixed server user have other names.
  const query = new URLSearchParams({ filter: pool.database })
  return (
    <section class="card pool">
      <div class="bar">
        <h2>
          {pool.user}@{pool.database}
        </h2>
        <p>
          {plural(pool.clients, 'client')} · {pool.mode} mode
        </p>
        {pool.waiting > 0 && (
          <span class="state warn">
            {pool.waiting} waiting, longest {duration(pool.longest_wait_seconds)}
          </span>
        )}
        {pool.queued > 0 && <span class="state">{pool.queued} queued by rules</span>}
        <span>
          <a href={`#/statements?${query}`}>Statements</a> · <a href={`#/sessions?${query}`}>Sessions</a>
        </span>
      </div>
      <table>
        <thead>
          <tr>
            <th scope="col">Node</th>
            <th scope="col" class="wide">
              Connections
            </th>
            {[...KINDS, 'allowed'].map((kind) => (
              <th scope="col" class={`number ${kind}`}>
                {kind}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {pool.nodes.map((usage) => (
            <tr>
              <td>
                {nameOf(usage.node)} <span class="hint">{nodes.find((node) => node.id === usage.node)?.role}</span>
              </td>
              <td class="wide">
                <Gauge usage={usage} />
              </td>
              {KINDS.map((kind) => (
                <td class="number">{number(usage[kind])}</td>
              ))}
              <td class="number">{usage.allowed ?? 'no limit'}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  )
}

function Gauge({ usage }: { usage: NodeUsage }) {
  const before = (at: number) => sum(KINDS.slice(0, at), (kind) => usage[kind])
  return (
    <svg class="gauge" viewBox={`0 0 ${Math.max(usage.allowed ?? 1, before(KINDS.length))} 1`} preserveAspectRatio="none" aria-hidden="true">
      {KINDS.map((kind, at) => (
        <rect class={kind} x={before(at)} width={usage[kind]} height="1" />
      ))}
    </svg>
  )
}
