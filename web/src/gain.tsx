// What pgbalancer has gained over direct connections, and why not more.
import { millis, number, percent, plural } from './format'
import { usePolled } from './live'
import { abridged } from './statements'

export function Gain() {
  const { data: gain, error } = usePolled('gain', 10)
  if (!gain) return error ? <p class="hint">The gain is unknown: {error}</p> : null
  const parts = gain.parts.filter((part) => gain.saved_share !== null && Math.abs(part.saved_ms) >= 1)
  return (
    <details class="card gain">
      <summary>
        <strong>{gain.summary}</strong>
        <small>
          {error
            ? `Outdated: ${error}`
            : `${plural(gain.server_logins, 'login')} instead of ${number(gain.client_logins)} · up to ${plural(gain.peak_connections, 'connection')} per server for ${plural(gain.peak_clients, 'client')}`}
        </small>
        {gain.warning && <small>{gain.warning}</small>}
        <span class="more">{(gain.saved_share ?? 0) > 0 ? 'Why not more?' : 'Details'}</span>
      </summary>
      <div>
        <section>
          <h2>Reads that would gain most from preparation</h2>
          {gain.candidates.length === 0 && <p class="hint">No short, frequent read has an obstacle. Writes and long reads are never prepared.</p>}
          {gain.candidates.map((read) => (
            <p>
              <a href={`#/statements?${new URLSearchParams({ filter: read.fingerprint })}`}>
                <code>{abridged(read.text) || `Statement ${read.fingerprint}`}</code>
              </a>
              <small>
                {percent(read.share)} of the server time. {read.explanation}
              </small>
              {read.remedy}
            </p>
          ))}
        </section>
        <section>
          <h2>Server time since the start</h2>
          <dl>
            {parts.map(({ title, saved_ms }) => (
              <div>
                <dt>{title}</dt>
                <dd>
                  {saved_ms < 0 ? 'cost' : 'saved'} {millis(Math.abs(saved_ms))}
                </dd>
              </div>
            ))}
          </dl>
          <small>The servers took {millis(gain.server_ms)}. Savings are estimated from response times. Checks also run without clients.</small>
        </section>
      </div>
    </details>
  )
}
