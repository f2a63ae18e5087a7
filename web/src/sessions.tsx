// Client sessions: their statements, and which session blocks another.
import { useState } from 'preact/hooks'
import { hasToken, type Node, type Session } from './api'
import { duration, plural } from './format'
import { usePolled } from './live'
import { Blocking } from './locks'
import { nameOf } from './names'
import { SessionActions } from './session-actions'

/** Number of rows shown at first. More rows would make the page slow. */
const FIRST_ROWS = 100

const WAITS: Record<string, string> = {
  lock: 'waits for a lock',
  connection: 'waits for a server connection',
  rule: 'waits because of a rule',
  primary: 'waits for a primary',
  pause: 'waits for the end of the pause',
}

/** Sessions that need attention come first. */
function rank(session: Session): number {
  if (session.blocked_by.length > 0) return 0
  if (session.wait !== null && session.wait in WAITS) return 1
  return ['active', 'idle in transaction'].indexOf(session.state) + 1 ? (session.state === 'active' ? 2 : 3) : 4
}

function compare(one: Session, other: Session): number {
  return rank(one) - rank(other) || (other.duration ?? 0) - (one.duration ?? 0) || one.connected_at - other.connected_at
}

/** Joins sessions that differ only in their ports, durations and literals. The order stays. */
function grouped(sessions: Session[]): [string, Session[]][] {
  const groups = new Map<string, Session[]>()
  for (const session of sessions) {
    const { user, system_user, database, application, member, state, wait, blocked_by, pinned_by, fingerprint, statement } = session
    const key = JSON.stringify([user, system_user, database, application, hostOf(session), member, state, wait, blocked_by, pinned_by, fingerprint ?? statement])
    if (!groups.has(key)) groups.set(key, [])
    groups.get(key)?.push(session)
  }
  return [...groups]
}

const hostOf = (session: Session) => session.client.replace(/:\d+$/, '')

interface SessionsPageProps {
  query: URLSearchParams
  nodes: Node[]
  mayChange: boolean
}

export function SessionsPage({ query, nodes, mayChange }: SessionsPageProps) {
  const sessions = usePolled('sessions', 5)
  const locks = usePolled('locks', 5)
  const [filter, setFilter] = useState(query.get('filter') ?? '')
  const [opened, open] = useState<string>()
  const [isComplete, setComplete] = useState(false)
  const all = sessions.data?.sessions
  if (all === undefined) return <p class="empty">{sessions.error ? 'There is no data yet.' : 'Loading …'}</p>
  const refresh = () => {
    sessions.refresh()
    locks.refresh()
  }
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean)
  const isWanted = (session: Session) => {
    const { user, system_user, database, application, client, state, statement, member } = session
    const text = [user, system_user, database, application, client, state, statement, member].join(' ').toLowerCase()
    return words.every((word) => text.includes(word))
  }
  const wanted = all.filter(isWanted).sort(compare)
  const groups = grouped(wanted)
  const shown = isComplete ? groups : groups.slice(0, FIRST_ROWS)
  const isHidden = !(mayChange && hasToken()) && all.every((session) => session.statement === null)
  const blocked = all.filter((session) => session.blocked_by.length > 0).length
  return (
    <>
      <h1>
        {plural(all.length, 'session')}
        {blocked > 0 && `, ${blocked} blocked`}
        {sessions.error && ' at the last answer'}
      </h1>
      {sessions.data?.warning && <p role="status">Warning: {sessions.data.warning}</p>}
      {sessions.data?.unreachable && <p role="status">The list lacks the members that do not answer: {sessions.data.unreachable.join(', ')}</p>}
      <Blocking locks={locks.data?.locks ?? []} mayChange={mayChange} onChange={refresh} />
      <div class="bar">
        <input
          type="search"
          placeholder="User, database, client, statement …"
          aria-label="Filter sessions"
          value={filter}
          onInput={(event) => setFilter(event.currentTarget.value)}
        />
        {filter !== '' && <p>{plural(wanted.length, 'session')}</p>}
      </div>
      <table class="sessions">
        <thead>
          <tr>
            <th scope="col">Client</th>
            <th scope="col">State</th>
            <th scope="col">Statement{isHidden && ' (log in as an operator)'}</th>
            <th scope="col">Node</th>
            {mayChange && (
              <th scope="col">
                <span class="hidden">Actions</span>
              </th>
            )}
          </tr>
        </thead>
        <tbody>
          {shown.flatMap(([key, equal]) => {
            const shared = { mayChange, onChange: refresh, hosts: nodes }
            const rows = equal.map((session) => <SessionRow key={session.id} session={session} {...shared} />)
            if (equal.length === 1) return rows
            const group = { size: equal.length, isOpen: opened === key, toggle: () => open(opened === key ? undefined : key) }
            return [<SessionRow key={key} session={equal[0] as Session} group={group} {...shared} />, ...(group.isOpen ? rows : [])]
          })}
        </tbody>
      </table>
      {wanted.length === 0 && <p class="empty">No sessions.</p>}
      {shown.length < groups.length && (
        <button type="button" onClick={() => setComplete(true)}>
          Show all {plural(wanted.length, 'session')}
        </button>
      )}
    </>
  )
}

interface SessionRowProps {
  session: Session
  /** Set if the row stands for several equal sessions. */
  group?: { size: number; isOpen: boolean; toggle: () => void }
  hosts: Node[]
  mayChange: boolean
  onChange: () => void
}

function SessionRow({ session, group, hosts, mayChange, onChange }: SessionRowProps) {
  const isStuck = session.wait !== null && session.wait in WAITS
  const server = group ? undefined : session.servers[0]
  const host = hosts.find((node) => node.id === server?.node)
  const route = new URLSearchParams({ sql: session.statement ?? '', user: session.user, database: session.database, application: session.application })
  if (session.is_statement_shortened) route.set('shortened', session.fingerprint ?? '')
  return (
    <tr class={isStuck ? 'stuck' : undefined}>
      <td>
        {session.user}@{session.database}{' '}
        {group && (
          <button type="button" class="state" aria-expanded={group.isOpen} onClick={group.toggle}>
            {plural(group.size, 'session')}
          </button>
        )}
        <small>{[session.system_user, session.application, group ? hostOf(session) : session.client, session.member && `member ${session.member}`].filter(Boolean).join(' · ')}</small>
      </td>
      <td>
        {isStuck ? WAITS[session.wait as string] : session.state}
        <small>
          {session.duration !== null && `${group ? 'up to' : 'for'} ${duration(session.duration)}`}
          {session.blocked_by.length > 0 && `, held by process ${session.blocked_by.join(', ')}`}
        </small>
        {session.pin_reason && <small class="pin">keeps its connection because of {session.pin_reason}</small>}
      </td>
      <td class="statement">
        {session.statement !== null && session.statement !== '' && (
          <a href={`#/routing?${route}`} title="Explain the route of this statement">
            <code>{session.statement}</code>
          </a>
        )}
      </td>
      <td>
        {server !== undefined && (
          <>
            {nameOf(server.node)}
            <small>
              {host?.role} · process {server.pid}
            </small>
          </>
        )}
      </td>
      {mayChange && (
        <td class="actions">
          {!group && <SessionActions session={session} onChange={onChange} />}
        </td>
      )}
    </tr>
  )
}
