// First page: the state of the cluster in one sentence, its load, its nodes, and its latest events.
import { useState } from 'preact/hooks'
import { ActionButton } from './action'
import { type Event, type History, type Member, type Node, post, type Status, type Watchdog } from './api'
import { Diagram } from './diagram'
import { entriesOf, EventList } from './events'
import { duration, number, plural, time } from './format'
import { Gain } from './gain'
import { Headline, isLongWait, LONG_POOL_WAIT } from './headline'
import { Holders } from './holders'
import { usePolled } from './live'
import { NodeDialog } from './node'
import { Busiest, ClientUrls, Problems, Rehearsal, Tiles } from './overview'
import { Blocking } from './sessions'

interface ClusterPageProps {
  status: Status
  nodes: Node[]
  /** The last request for status, nodes, history or events has failed. */
  isStale: boolean
  history?: History
  events?: Event[]
  mayChange: boolean
  onChange: () => void
}

export function ClusterPage({ status, nodes, isStale, history, events, mayChange, onChange }: ClusterPageProps) {
  const [selected, select] = useState<number>()
  // The server asks all nodes for this report.
  const replication = usePolled('replication', 5)
  const standbys = replication.data?.standbys ?? []
  const doctor = usePolled('doctor', 2)
  const watchdog = usePolled('watchdog/info', 5)
  const members = usePolled('members', 5)
  const locks = usePolled('locks', 3)
  const pools = usePolled('pools/usage', 2)
  const starved = pools.data?.pools.filter((pool) => pool.longest_wait_seconds >= LONG_POOL_WAIT) ?? []
  const node = nodes.find((one) => one.id === selected)
  return (
    <>
      <Headline {...{ status, nodes, isStale, history, replication, doctor, watchdog, members, locks, pools }} onSelect={select} />
      {locks.data?.locks.some(isLongWait) && <Blocking locks={locks.data.locks} onlyCauses mayChange={mayChange} onChange={locks.refresh} />}
      {starved.length > 0 && <Holders pools={starved} mayChange={mayChange} />}
      {history && <Tiles history={history} pools={pools.data?.pools ?? []} events={events} />}
      <Problems findings={doctor.data} />
      <div class="bar">
        <h2>Nodes</h2>
        <p>
          {number(status.connections)} of {plural(status.max_connections, 'client')} · running for {duration(status.uptime)}
        </p>
        {mayChange && !status.paused && (
          <ActionButton
            label="Pause new transactions"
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
        <Diagram nodes={nodes} standbys={standbys} history={history} events={events ?? []} onSelect={select} />
      </section>
      <Gain />
      <Busiest history={history} mayChange={mayChange} />
      <Rehearsal findings={doctor.data} />
      <ClientUrls />
      <Members data={watchdog.data} members={members.data?.members ?? []} />
      <section>
        <div class="bar">
          <h2>Latest events</h2>
          <a href="#/history">All events</a>
        </div>
        <EventList entries={events && entriesOf(events).slice(0, 5)} />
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
function Members({ data, members }: { data?: Watchdog; members: Member[] }) {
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
