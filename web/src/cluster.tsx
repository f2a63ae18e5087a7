// First page: the state of the cluster in one sentence, as a diagram, and its latest events.
import { useState } from 'preact/hooks'
import { ActionButton } from './action'
import { type Event, type History, type Lock, type Member, type Node, post, type Standby, type Status, type Watchdog } from './api'
import { Diagram } from './diagram'
import { EventList } from './events'
import { duration, number, plural, time } from './format'
import { usePolled } from './live'
import { NodeDialog } from './node'
import { summary } from './state'

/** Shorter waits for a lock, in seconds, are normal. */
const LONG_WAIT = 5

interface ClusterPageProps {
  status: Status
  nodes: Node[]
  history?: History
  events: Event[]
  mayChange: boolean
  onChange: () => void
}

export function ClusterPage({ status, nodes, history, events, mayChange, onChange }: ClusterPageProps) {
  const [selected, select] = useState<number>()
  // The server asks all nodes for this report.
  const replication = usePolled<{ standbys: Standby[] }>('replication', 5)
  const standbys = replication.data?.standbys ?? []
  const locks = usePolled<{ locks: Lock[] }>('locks', 5)
  const blocked = locks.data?.locks.filter((lock) => lock.depth > 0 && (lock.duration ?? 0) > LONG_WAIT).length ?? 0
  const { tone, title, details } = summary(nodes, standbys)
  const refusal = status.failover_refusal
  const node = nodes.find((one) => one.id === selected)
  const rate = history?.nodes.reduce((sum, one) => sum + (one.statements.at(-1) ?? 0), 0)
  return (
    <>
      <section class={`summary ${tone}`}>
        <h1 aria-live="polite">{title}</h1>
        {refusal && <p>No standby is promoted: {refusal.reason}.</p>}
        {refusal?.command && (
          <p>
            To accept the loss, run <code>{refusal.command}</code>
          </p>
        )}
        {details.map((text) => (
          <p>{text}</p>
        ))}
        {blocked > 0 && (
          <p>
            <a href="#/sessions">{plural(blocked, 'session')} blocked</a> by another one.
          </p>
        )}
      </section>
      <div class="bar">
        <p>
          {number(status.connections)} of {plural(status.max_connections, 'client')}
          {rate !== undefined && ` · ${number(rate)} statements/s`} · running for {duration(status.uptime)}
        </p>
        {mayChange && !status.paused && (
          <ActionButton
            label="Pause"
            description="Pause new transactions"
            action={{
              title: 'Pause new transactions?',
              about: 'Running transactions end normally. New ones wait until you resume them; no client is disconnected.',
              button: 'Pause',
              isDangerous: true,
              run: () => post('control/pause'),
              onDone: onChange,
            }}
          />
        )}
      </div>
      <section aria-label="Nodes">
        <Diagram nodes={nodes} standbys={standbys} history={history} onSelect={select} />
      </section>
      <Members />
      <section>
        <div class="bar">
          <h2>Latest events</h2>
          <a href="#/history">All events</a>
        </div>
        <EventList events={events.slice(0, 5)} />
      </section>
      {node !== undefined && (
        <NodeDialog
          node={node}
          standby={standbys.find((standby) => standby.node === node.id)}
          mayChange={mayChange}
          onClose={() => select(undefined)}
          onChange={onChange}
        />
      )}
    </>
  )
}

/** What a member reports on the member channel. */
function MemberLoad({ member }: { member?: Member }) {
  if (member?.sessions == null) return <span class="state bad">does not answer</span>
  return (
    <small>
      member {member.name} · {plural(member.sessions, 'session')} · {plural(member.connections ?? 0, 'server connection')}
      {member.paused && ' · paused'}
    </small>
  )
}

/** Members of the watchdog, if there is one. */
function Members() {
  const { data } = usePolled<Watchdog>('watchdog/info', 5)
  const members = usePolled<{ members: Member[] }>('members', 5).data?.members ?? []
  if (data === undefined || data.status === 'off') return null
  return (
    <section>
      <div class="bar">
        <h2>Watchdog</h2>
        <p>{data.status === 'stopped' ? 'The watchdog is stopped.' : data.quorum ? 'There is a quorum.' : 'There is no quorum.'}</p>
      </div>
      <ul class="members">
        {data.nodes.map((member) => (
          <li class="card">
            <strong>{member.host}</strong>
            <span class={`state ${['leader', 'standby'].includes(member.status) ? 'good' : 'bad'}`}>{member.status}</span>
            <small>
              {member.id === data.own && 'this server · '}
              {member.id === data.leader && data.escalated && 'holds the virtual IP · '}
              {member.since === null ? `port ${member.pgpool_port}` : `since ${time(member.since)}`}
            </small>
            {members.some((one) => one.sessions !== null) && <MemberLoad member={members.find((one) => one.number === member.id)} />}
          </li>
        ))}
      </ul>
    </section>
  )
}
