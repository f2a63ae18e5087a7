// Sessions that block others, each followed by those that wait for it.
import type { Lock } from './api'
import { duration, plural } from './format'
import { nameOf } from './names'
import { SessionActions } from './session-actions'

/** Number of blocking sessions on the first page. */
const MAX_CAUSES = 4

interface BlockingProps {
  locks: Lock[]
  /** Leaves out the sessions that only wait. */
  onlyCauses?: boolean
  mayChange: boolean
  onChange: () => void
}

export function Blocking({ locks, onlyCauses, mayChange, onChange }: BlockingProps) {
  if (locks.length === 0) return null
  const firstWaiter = (lock: Lock) => locks.find((other) => other.node === lock.node && other.blocked_by.includes(lock.backend_pid))
  const shown = onlyCauses ? locks.filter(isCause).slice(0, MAX_CAUSES) : locks
  return (
    <section class="card blocking" aria-labelledby="blocking">
      <h2 id="blocking">{onlyCauses ? 'What holds the locks' : 'Blocked sessions'}</h2>
      <ul>
        {shown.map((lock) => (
          <li key={`${lock.node}-${lock.backend_pid}`} class={`depth-${Math.min(lock.depth, 5)}`}>
            <div>
              <strong>{lock.user === '' ? `Process ${lock.backend_pid}` : `${lock.user}@${lock.database}`}</strong>{' '}
              <small>{[lock.application, lock.client, nameOf(lock.node), `process ${lock.backend_pid}`].filter(Boolean).join(' · ')}</small>
              <p>{describe(lock)}</p>
              {lock.statement !== null && <code>{lock.statement}</code>}
              {onlyCauses && <p class="hint">Others wait for {firstWaiter(lock)?.lock ?? 'a lock'}</p>}
              {isCause(lock) && lock.session === null && <ForeignHolder lock={lock} />}
            </div>
            {mayChange && isCause(lock) && lock.session !== null && (
              <div class="actions">
                <SessionActions session={{ ...lock, id: lock.session }} onChange={onChange} />
              </div>
            )}
          </li>
        ))}
      </ul>
    </section>
  )
}

/** False for a process that only waits: ending it would free nobody. */
const isCause = (lock: Lock) => lock.blocks > 0

function describe(lock: Lock): string {
  const wait = `waits for process ${lock.blocked_by.join(', ')}${lock.lock === null ? '' : ` (${lock.lock})`}`
  const parts = [isCause(lock) && `blocks ${plural(lock.blocks, 'session')}`, lock.blocked_by.length > 0 ? wait : lock.state]
  return parts.filter(Boolean).join(', ') + (lock.duration === null ? '' : ` for ${duration(lock.duration)}`)
}

/** Says how to end a holder for which the dashboard has no button. */
function ForeignHolder({ lock }: { lock: Lock }) {
  // pg_blocking_pids() reports a prepared transaction as process 0.
  if (lock.backend_pid === 0) {
    return (
      <p class="hint">
        This is a prepared transaction. Find it in <code>pg_prepared_xacts</code> on {nameOf(lock.node)}, and commit it or roll it back.
      </p>
    )
  }
  return (
    <p class="hint">
      It is not connected through this pgbalancer. To end it, run <code>SELECT pg_terminate_backend({lock.backend_pid})</code> on {nameOf(lock.node)}.
    </p>
  )
}
