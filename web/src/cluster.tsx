// First page: the state of the cluster in one sentence, its load, its nodes, and its latest events.
import { useState } from 'preact/hooks'
import { ActionButton } from './action'
import { type Event, type History, type Node, post, type Status } from './api'
import { Diagram } from './diagram'
import { entriesOf, EventList } from './events'
import { duration, number, plural } from './format'
import { Gain } from './gain'
import { Headline, isLongWait, LONG_POOL_WAIT } from './headline'
import { Holders } from './holders'
import { useIsLost, usePolled } from './live'
import { Blocking } from './locks'
import { Members } from './members'
import { NodeDialog } from './node'
import { Busiest, ClientUrls, Problems, Rehearsal, Tiles } from './overview'

interface ClusterPageProps {
  status: Status
  nodes: Node[]
  history?: History
  events?: Event[]
  mayChange: boolean
  onChange: () => void
}

export function ClusterPage({ status, nodes, history, events, mayChange, onChange }: ClusterPageProps) {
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
  const isLost = useIsLost()
  const node = nodes.find((one) => one.id === selected)
  return (
    <>
      <Headline {...{ status, nodes, history, replication, doctor, watchdog, members, locks, pools }} onSelect={select} />
      {locks.data?.locks.some(isLongWait) && <Blocking locks={locks.data.locks} onlyCauses mayChange={mayChange} onChange={locks.refresh} />}
      {starved.length > 0 && <Holders pools={starved} mayChange={mayChange} />}
      {history && <Tiles history={history} pools={pools.data?.pools ?? []} events={events} />}
      <Problems findings={doctor.data} />
      <div class="bar">
        <h2>Nodes</h2>
        {!isLost && (
          <p>
            {number(status.connections)} of {plural(status.max_connections, 'client')} · running for {duration(status.uptime)}
          </p>
        )}
        {mayChange && !isLost && !status.paused && (
          <ActionButton
            label="Pause new transactions"
            action={{
              title: 'Pause new transactions',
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
      <Rehearsal findings={doctor.data} isCurrent={!isLost && !doctor.error} />
      <ClientUrls />
      <Members data={watchdog.data} members={members.data?.members ?? []} isCurrent={!isLost && !watchdog.error && !members.error} />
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
