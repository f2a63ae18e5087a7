// What pgbalancer has gained over direct connections, and why not more.
import type { GainReport, StandbyUse } from './api'
import { millis, number, percent, plural } from './format'
import { usePolled } from './live'
import { sentenceOf, withNames } from './names'
import { abridged } from './statements'

export function Gain() {
  const gain = usePolled('gain', 10).data
  if (!gain) return null
  return (
    <>
      <Savings gain={gain} />
      {gain.standbys && <Standbys standbys={gain.standbys} />}
    </>
  )
}

/** Only an obstacle with an example statement can name a table or function. */
function explanationOf({ name, fingerprint, explanation }: NonNullable<StandbyUse['obstacle']>): string {
  return fingerprint === null ? withNames(explanation) : sentenceOf(name, explanation)
}

/** The standbys' share of the reads, with the largest obstacle and its remedy. */
function Standbys({ standbys: { summary, obstacle } }: { standbys: StandbyUse }) {
  return (
    <section class={`card note standbys ${obstacle ? 'notes' : ''}`} aria-label="Use of the standbys">
      <p>
        <strong>{summary}</strong> {obstacle && explanationOf(obstacle)}
        {obstacle && <small>{obstacle.remedy}</small>}
      </p>
      {obstacle?.fingerprint ? <a href={`#/statements?filter=${obstacle.fingerprint}`}>Show a statement</a> : <a href="#/routing">Show the shares</a>}
    </section>
  )
}

function Savings({ gain }: { gain: GainReport }) {
  const work = gain.own_work.filter((it) => it.queries + it.logins > 0)
  return (
    <details class="card gain">
      <summary>
        <strong>{gain.summary}</strong>
        <small>
          {plural(gain.server_logins, 'login')} instead of {number(gain.client_logins)} · up to {plural(gain.peak_connections, 'connection')} per server for {plural(gain.peak_clients, 'client')}
        </small>
        {gain.warning && <small>{gain.warning}</small>}
        <span class="more">Details</span>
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
                {percent(read.share)} of the time of all statements. {read.explanation}
              </small>
              {read.remedy}
            </p>
          ))}
        </section>
        <section>
          <h2>Own work of pgbalancer</h2>
          <dl>
            {work.map(({ purpose, queries, logins }) => (
              <div>
                <dt>{purpose.replace('_', ' ')}</dt>
                <dd>
                  {number(queries)} {queries === 1 ? 'query' : 'queries'}
                  {logins > 0 && `, ${plural(logins, 'login')}`}
                </dd>
              </div>
            ))}
          </dl>
          <small>
            Beside {plural(gain.client_statements, 'statement')} of clients. Checks also run without clients.
            {gain.failed_attempts_ms >= 1 && ` Failed attempts to prepare took ${millis(gain.failed_attempts_ms)}.`}
          </small>
        </section>
      </div>
    </details>
  )
}
