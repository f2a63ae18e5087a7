// What holds the connections for which clients wait. Statistics count a call only at its end, so this asks the sessions.
import { type Action, ActionButton, Subject } from './action'
import { type ActionResult, get, type Pool, post, type Session } from './api'
import { duration, plural } from './format'
import { usePolled } from './live'
import { LimitButton } from './rules'
import { abridged } from './statements'

const MAX_GROUPS = 3

function causeOf(session: Session): string {
  if (session.wait === 'lock') return 'waiting for a lock'
  if (session.state === 'idle' && session.pin_reason) return `idle with ${session.pin_reason}`
  return session.state === 'active' ? 'running' : session.state
}

/** Returns the sessions that hold connections of these pools, by cause and statement, the largest group first. */
function groupsOf(sessions: Session[], pools: Pool[]): [string, Session[]][] {
  const all = sessions.filter((session) => session.servers.length > 0)
  const own = all.filter((session) => pools.some((pool) => pool.database === session.database && pool.user === session.user))
  const groups = new Map<string, Session[]>()
  // A pool without any connection waits for a limit that other pools fill.
  for (const session of own.length > 0 ? own : all) {
    const key = JSON.stringify([session.user, session.database, causeOf(session), session.fingerprint])
    groups.set(key, [...(groups.get(key) ?? []), session])
  }
  return [...groups].sort(([, one], [, other]) => other.length - one.length)
}

export function Holders({ pools, mayChange }: { pools: Pool[]; mayChange: boolean }) {
  const sessions = usePolled('sessions', 2)
  const statements = usePolled('statements', 5).data?.statements ?? []
  const rules = usePolled('statements/rules', 5)
  const groups = groupsOf(sessions.data?.sessions ?? [], pools)
  if (groups.length === 0) return null
  return (
    <section class="card notes" aria-label="Holders">
      <h2>What holds the connections</h2>
      {groups.slice(0, MAX_GROUPS).map(([key, group]) => {
        const first = group[0] as Session
        const { fingerprint } = first
        const text = (fingerprint && statements.find((one) => one.fingerprint === fingerprint)?.text) || first.statement || fingerprint || ''
        const longest = Math.max(...group.map((session) => session.duration ?? 0))
        const isActive = first.state === 'active'
        const origin = [`${first.user}@${first.database}`, ...new Set(group.map((session) => session.application))].filter(Boolean).join(' · ')
        return (
          <div class="note" key={key}>
            <div class="statement">
              <strong>
                {plural(group.length, 'session')} {causeOf(first)}
              </strong>
              {longest > 0 && `, up to ${duration(longest)}`}
              <code>{abridged(text)}</code>
              <small>{origin}</small>
            </div>
            {mayChange && (
              <div class="actions">
                {isActive && fingerprint && <LimitButton statement={{ fingerprint, text }} rules={rules.data?.rules ?? []} onDone={rules.refresh} />}
                <EndButton group={group} subject={<Subject origin={origin} statement={abridged(text)} />} isActive={isActive} onDone={sessions.refresh} />
              </div>
            )}
          </div>
        )
      })}
    </section>
  )
}

interface EndButtonProps {
  group: Session[]
  subject: Action['subject']
  isActive: boolean
  onDone: () => void
}

/** Cancels the statements of a group, or terminates its sessions if they are idle. */
function EndButton({ group, subject, isActive, onDone }: EndButtonProps) {
  const verb = isActive ? 'Cancel' : 'Terminate'
  const run = async (): Promise<ActionResult> => {
    // While the dialog was open, sessions may have gone on to other statements.
    const { sessions } = await get('sessions')
    const isSame = (now: Session, then: Session) => now.id === then.id && now.state === then.state && now.fingerprint === then.fingerprint
    const members = sessions.filter((now) => group.some((then) => isSame(now, then)))
    await Promise.all(members.map((session) => post(`sessions/${session.id}/${verb.toLowerCase()}`)))
    return { status: 'success', message: `Sent to ${plural(members.length, 'session')}` }
  }
  const [title, about] = isActive
    ? [`Cancel ${plural(group.length, 'statement')}`, 'The clients get an error and stay connected. Their transactions fail.']
    : [`Terminate ${plural(group.length, 'session')}`, 'The clients are disconnected, and their open transactions are rolled back.']
  return <ActionButton label={`${verb} all`} action={{ title, subject, about, button: `${verb} them`, isDangerous: true, run, onDone }} />
}
