// The errors of clients, by SQLSTATE, user and statement.
import { useState } from 'preact/hooks'
import { number, plural, time } from './format'
import { usePolled } from './live'
import { abridged, keyOf } from './statements'

const FIRST_ROWS = 8

export function ErrorList() {
  const { data, error } = usePolled('errors', 5)
  const [isComplete, setComplete] = useState(false)
  const groups = data?.errors ?? []
  return (
    <section aria-labelledby="errors">
      <h2 id="errors">Errors since the start</h2>
      {data && !error && groups.length === 0 && <p class="empty">No client has received an error.</p>}
      {groups.length > 0 && (
        <ul class="card errors">
          {groups.slice(0, isComplete ? undefined : FIRST_ROWS).map((group) => (
            <li>
              <div>
                <b>{group.sqlstate}</b> {group.condition}
                <small>{group.user === null ? 'before the login' : `${group.user}@${group.database}`}</small>
              </div>
              <div class="statement">
                {group.fingerprint && (
                  <a href={`#/statements?filter=${encodeURIComponent(keyOf(group))}`}>
                    <code>{abridged(group.text ?? group.fingerprint)}</code>
                  </a>
                )}
              </div>
              <div class="count">
                <b>{number(group.count)} ×</b>
                <small>{[...new Set([group.first_at, group.last_at])].map(time).join(' to ')}</small>
              </div>
            </li>
          ))}
        </ul>
      )}
      {!isComplete && groups.length > FIRST_ROWS && (
        <button type="button" onClick={() => setComplete(true)}>
          Show all {plural(groups.length, 'group')}
        </button>
      )}
      {data && data.displaced > 0 && <p class="hint">Newer groups have displaced {plural(data.displaced, 'error')}.</p>}
    </section>
  )
}
