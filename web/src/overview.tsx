// Parts of the first page that show the pooler: charts, the busiest statements, advice and findings.
import { adviceFor } from './advice'
import type { Event, Findings, History, NodeHistory, Pool } from './api'
import { Chart, line } from './chart'
import { millis, number, sum } from './format'
import { usePolled } from './live'
import { nameOf, withNames } from './names'
import { rowsOf, StatementTable } from './statements'

/** Returns the sum over all nodes for each measurement. */
function total(history: History, value: (node: NodeHistory, at: number) => number | null | undefined): number[] {
  return history.at.map((_, at) => sum(history.nodes, (node) => value(node, at)))
}

export const rateOf = (history: History) => total(history, (node, at) => node.statements[at])

/** Errors per second of the servers and of pgbalancer itself. */
export const errorsOf = (history: History) => total(history, (node, at) => node.errors[at]).map((rate, at) => rate + (history.own_errors[at] ?? 0))

export function Tiles({ history, pools, events }: { history: History; pools: Pool[]; events?: Event[] }) {
  const measured = total(history, (node, at) => (node.latency_ms[at] === null ? 0 : node.statements[at]))
  const time = total(history, (node, at) => (node.latency_ms[at] ?? 0) * (node.statements[at] ?? 0))
  const latency = measured.map((count, at) => (count > 0 ? (time[at] ?? 0) / count : null))
  // The headline counts the clients in the pools, which is newer. Only the history also has waits for a primary and during a pause.
  const inPools = sum(pools, (pool) => pool.waiting)
  const waiting = inPools > 0 ? history.waiting.toSpliced(-1, 1, inPools) : history.waiting
  const chart = { times: history.at, events, isSmall: true }
  return (
    <div class="tiles">
      <Chart title="Statements/s" lines={line(rateOf(history))} format={number} {...chart} />
      <Chart title="Mean latency" lines={line(latency)} format={millis} {...chart} />
      <Chart title="Errors/s" lines={line(errorsOf(history))} format={number} {...chart} />
      <Chart title="Waiting clients" lines={line(waiting)} format={number} {...chart} />
    </div>
  )
}

export function Busiest({ history, mayChange }: { history?: History; mayChange: boolean }) {
  const statements = usePolled('statements', 2).data?.statements ?? []
  const rules = usePolled('statements/rules', 5)
  if (statements.length === 0) return null
  return (
    <section aria-label="Busiest statements">
      <div class="bar">
        <h2>Busiest statements</h2>
        {!mayChange && <p>Log in as an operator to read or limit them.</p>}
        <a href="#/statements">All statements and rules</a>
      </div>
      <StatementTable rows={rowsOf(statements, history).slice(0, 3)} history={history} rules={rules.data?.rules ?? []} mayChange={mayChange} onDone={rules.refresh} />
      {adviceFor(statements).map(({ text, remedy, filter }) => (
        <div class="card answer note">
          <p>
            {text}
            <small>{remedy}</small>
          </p>
          <a href={`#/statements?${new URLSearchParams({ filter })}`}>Show statements</a>
        </div>
      ))}
    </section>
  )
}

export function Problems({ findings }: { findings?: Findings }) {
  if (!findings?.count) return null
  return (
    <section class="card notes" aria-label="Problems">
      <h2>Problems that bctl doctor finds</h2>
      {findings.problems.length === 0 && <p class="hint">Log in as an operator to see them.</p>}
      {findings.problems.map(({ nodes, problem, solution }) => (
        <p>
          {nodes.length > 0 && `${nodes.map(nameOf).join(', ')}: `}
          {withNames(problem)}
          <small>
            Solution: <code>{solution}</code>
          </small>
        </p>
      ))}
    </section>
  )
}

const verdictOf = (results: (boolean | null)[]) => (results.includes(false) ? 'not ready' : results.includes(null) ? 'not verified' : 'ready')

/** Shows in one line whether the cluster is ready for a failure, and unfolded what happens for each server. */
export function Rehearsal({ findings, isCurrent }: { findings?: Findings; isCurrent: boolean }) {
  if (!findings?.rehearsal.length) return null
  const verdict = isCurrent ? verdictOf(findings.rehearsal.map((one) => one.is_ready)) : 'unknown'
  return (
    <section aria-label="Rehearsal">
      <details class="card folded">
        <summary>
          If a server fails now <span class={`state ${{ ready: 'good', 'not ready': 'warn', 'not verified': 'off', unknown: 'off' }[verdict]}`}>{verdict}</span>
        </summary>
        {findings.rehearsal.map(({ node, is_ready, effects, unknown }) => (
          <p>
            <strong>
              {nameOf(node)}: {verdictOf([is_ready])}
              {is_ready === false && ', see the problems above'}
            </strong>
            {[...effects, ...unknown.map((text) => `unknown: ${text}`)].map((text) => (
              <small>{withNames(text)}</small>
            ))}
          </p>
        ))}
      </details>
    </section>
  )
}

export function ClientUrls() {
  const urls = usePolled('urls', 60).data?.urls ?? []
  if (urls.length === 0) return null
  return (
    <details class="card folded">
      <summary>Connect an application</summary>
      {urls.map(({ drivers, url }) => (
        <p>
          <small>{drivers}</small>
          <code>{url.replace('HOST', location.hostname)}</code>
        </p>
      ))}
      <p class="hint">Fill in USER and DATABASE, and keep the other parameters of your old URL, such as options. The password stays the same.</p>
    </details>
  )
}
