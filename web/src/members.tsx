// The members of the watchdog: the instances of pgbalancer that serve the same cluster.
import type { Member, Watchdog } from './api'
import { plural, time } from './format'

export const isWorking = (member: Watchdog['nodes'][number]) => ['leader', 'standby'].includes(member.status)

/** What a member reports on the member channel. */
function MemberLoad({ member }: { member?: Member }) {
  if (member?.sessions == null) return <span class="state bad">does not answer</span>
  return (
    <small>
      {plural(member.sessions, 'session')} · {plural(member.connections ?? 0, 'server connection')}
      {member.paused && ' · paused'}
    </small>
  )
}

function quorumText({ status, quorum }: Watchdog): string {
  if (status === 'stopped') return 'The watchdog is stopped.'
  return quorum ? 'There is a quorum.' : 'There is no quorum.'
}

export function Members({ data, members, isCurrent }: { data?: Watchdog; members: Member[]; isCurrent: boolean }) {
  if (data === undefined || data.status === 'off') return null
  const hasChannel = members.some((one) => one.sessions !== null)
  return (
    <section aria-label="Watchdog">
      <div class="bar">
        <h2>Watchdog</h2>
        <p>{isCurrent ? quorumText(data) : 'The quorum is unknown.'}</p>
      </div>
      <ul class="members">
        {data.nodes.map((node) => {
          const member = members.find((one) => one.number === node.id)
          const facts = [
            member && `member ${member.name}`,
            node.id === data.own && 'this server',
            isCurrent && node.id === data.leader && data.escalated && 'holds the virtual IP',
            isCurrent && node.since !== null && `since ${time(node.since)}`,
          ]
          return (
            <li class="card" key={node.id}>
              <strong>
                {node.host}:{node.pgpool_port}
              </strong>
              {isCurrent ? <span class={`state ${isWorking(node) ? 'good' : 'bad'}`}>{node.status}</span> : <span class="state">unknown</span>}
              <small>{facts.filter(Boolean).join(' · ')}</small>
              {isCurrent && hasChannel && <MemberLoad member={member} />}
            </li>
          )
        })}
      </ul>
    </section>
  )
}
