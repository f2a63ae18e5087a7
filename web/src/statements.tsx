// Statements by fingerprint: which one loads the cluster, and the button that limits it.
import { Fragment } from 'preact'
import { useRef, useState } from 'preact/hooks'
import { causeText, routeRemedy } from './advice'
import type { Cause, History, Rule, Slowdown, Statement } from './api'
import { Chart, line } from './chart'
import { millis, number, percent, plural, sum, time } from './format'
import { useEvents, usePolled } from './live'
import { hasSeveralNodes, nameOf } from './names'
import { RangeChoice, rangeFor } from './range'
import { LimitButton, RuleBadge, RuleList } from './rules'

const FIRST_ROWS = 50

/** Longer texts may not fit into their row. */
const SHORT_TEXT = 60

/** Shortens a long list of columns, which would hide the table and the conditions. */
export const abridged = (text: string) => text.replace(/(?<=^SELECT ).*?(?= FROM )/is, (list) => (list.length > SHORT_TEXT ? `${list.slice(0, 30)}…` : list))

/** Number of measurements that contain statements, and of those that count as the present. */
const KEPT = 180
const RECENT = 1

export interface Row extends Statement {
  key: string
  /** Share of the recent time on the servers; undefined if it was not among the busiest statements. */
  share?: number
}

/** Title, value and format of each column. */
const COLUMNS: [string, (row: Row) => number | null | undefined, (value: number) => string][] = [
  ['Load now', (row) => row.share, percent],
  ['Total time', (row) => row.total_ms, millis],
  ['Calls', (row) => row.calls, number],
  ['p99', (row) => row.p99_ms, millis],
  ['Waited', (row) => row.wait_ms, millis],
  ['Errors', (row) => row.errors, number],
]

/** Returns the name of a statement in the reports of the history. */
export const keyOf = (of: Record<'fingerprint' | 'user' | 'database', string | null>) => `${of.fingerprint ?? ''} ${of.user}@${of.database}`

/** Returns the statements with their share of the load, the busiest first. */
export function rowsOf(statements: Statement[], history: History | undefined): Row[] {
  const recent = history ? [...history.busiest.slice(-RECENT).flat(), ...history.busiest_now] : []
  const total = sum(recent, (one) => one.load)
  const rows = statements.map((statement) => {
    const key = keyOf(statement)
    const own = recent.filter((one) => one.statement === key)
    return { ...statement, key, share: own.length > 0 && total > 0 ? sum(own, (one) => one.load) / total : undefined }
  })
  return rows.sort((one, other) => (other.share ?? -1) - (one.share ?? -1))
}

function loadOf(row: Row, history: History | undefined): number[] {
  return history?.busiest.slice(-KEPT).map((all) => all.find((one) => one.statement === row.key)?.load ?? 0) ?? []
}

function matches(row: Row, filter: string): boolean {
  const causes = [row.route, row.pin].map((cause) => cause && causeText(cause))
  return [row.key, row.text, ...causes].join(' ').toLowerCase().includes(filter.trim().toLowerCase())
}

export function StatementsPage({ history, query, mayChange }: { history?: History; query: URLSearchParams; mayChange: boolean }) {
  const { data, error } = usePolled('statements', 5)
  const polled = usePolled('statements/rules', 2)
  const [filter, setFilter] = useState(query.get('filter') ?? '')
  if (data === undefined) return <p class="empty">{error ? 'There is no data yet.' : 'Loading …'}</p>
  const rows = rowsOf(data.statements, history).filter((row) => matches(row, filter))
  const shared = { rules: polled.data?.rules ?? [], mayChange, onDone: polled.refresh }
  return (
    <>
      <h1>Which statement loads the cluster?</h1>
      <RuleList statements={data.statements} {...shared} />
      <div class="bar">
        <input type="search" placeholder="Text, user, database …" aria-label="Filter statements" value={filter} onInput={(event) => setFilter(event.currentTarget.value)} />
        <p>
          {plural(rows.length, 'statement')}
          {!mayChange && ' · log in as an operator to read or limit them'}
        </p>
      </div>
      <StatementTable rows={rows} openedKey={query.has('filter') && rows.length === 1 ? rows[0]?.key : undefined} history={history} {...shared} />
      <p class="hint">
        Load compares the 20 busiest statements of the last 5 to 10 s, with their running calls. Other figures count completed calls since the start.
      </p>
    </>
  )
}

interface StatementTableProps {
  rows: Row[]
  /** The row that shows its details at first. */
  openedKey?: string
  history?: History
  rules: Rule[]
  mayChange: boolean
  onDone: () => void
}

export function StatementTable({ rows, openedKey, history, rules, mayChange, onDone }: StatementTableProps) {
  const [column, sortBy] = useState(0)
  const [opened, open] = useState(openedKey)
  const slower = usePolled('statements/slower', 5)
  const slowdownsOf = (row: Row) => slower.data?.statements.filter((one) => keyOf(one) === row.key) ?? []
  const [isComplete, setComplete] = useState(false)
  // Rows keep their places under the pointer, so that a click hits the intended one.
  const body = useRef<HTMLTableSectionElement>(null)
  const places = useRef(new Map<string, number>())
  const isHeld = matchMedia('(hover: hover)').matches && body.current?.querySelector('.actions:hover')
  const rank = (row: Row) => (isHeld ? (places.current.get(row.key) ?? rows.length) : -(COLUMNS[column]?.[1](row) ?? -1))
  const shown = rows.toSorted((one, other) => rank(one) - rank(other)).slice(0, isComplete ? undefined : FIRST_ROWS)
  places.current = new Map(shown.map((row, at) => [row.key, at]))
  const peak = Math.max(0.001, ...(history?.busiest.slice(-KEPT).map((all) => all[0]?.load ?? 0) ?? []))
  const kind = (at: number) => (at === column ? 'number sorted' : 'number wide')
  if (rows.length === 0) return <p class="empty">No statements.</p>
  return (
    <div class="card list">
      <table class="statements">
        <thead>
          <tr>
            <th scope="col">Statement</th>
            <th scope="col" class="wide">
              History
            </th>
            {COLUMNS.map(([title], at) => (
              <th scope="col" class={kind(at)} aria-sort={at === column ? 'descending' : undefined}>
                <button type="button" class="text" onClick={() => sortBy(at)}>
                  {title}
                </button>
              </th>
            ))}
            <td />
          </tr>
        </thead>
        <tbody ref={body}>
          {shown.map((row) => (
            <Fragment key={row.key}>
              <tr>
                <td class="statement">
                  <button type="button" class="text" aria-expanded={opened === row.key} onClick={() => open(opened === row.key ? undefined : row.key)}>
                    <code>{abridged(row.text) || row.fingerprint}</code>
                  </button>
                  <Origin row={row} rules={rules} />
                  {slowdownsOf(row)
                    .slice(0, 1)
                    .map((one) => (
                      <small class={one.until === null ? 'slower lasting' : 'slower'}>{slowdownText(one)}</small>
                    ))}
                </td>
                <td class="wide">
                  <Sparkline values={loadOf(row, history)} peak={peak} />
                </td>
                {COLUMNS.map(([, value, format], at) => (
                  <td class={kind(at)}>{value(row) == null ? '–' : format(value(row) as number)}</td>
                ))}
                <td class="actions">{mayChange && row.fingerprint && <LimitButton statement={row} rules={rules} onDone={onDone} />}</td>
              </tr>
              {opened === row.key && <Details row={row} slowdowns={slowdownsOf(row)} />}
            </Fragment>
          ))}
        </tbody>
      </table>
      {shown.length < rows.length && (
        <button type="button" onClick={() => setComplete(true)}>
          Show all {plural(rows.length, 'statement')}
        </button>
      )}
    </div>
  )
}

function Origin({ row, rules }: { row: Row; rules: Rule[] }) {
  if (row.fingerprint === null) return <small>the sum of all rare statements</small>
  const applies = (rule: Rule) => rule.fingerprint === row.fingerprint && (rule.user ?? row.user) === row.user && (rule.database ?? row.database) === row.database
  return (
    <small>
      {row.user}@{row.database} {rules.filter(applies).map((rule) => <RuleBadge rule={rule} />)}
    </small>
  )
}

/** All rows have the same `peak`, so that their areas can be compared. */
function Sparkline({ values, peak }: { values: number[]; peak: number }) {
  const steps = values.map((value) => `V${(1 - value / peak).toFixed(2)}h1`).join('')
  return (
    <svg class="spark" viewBox={`0 0 ${values.length} 1`} preserveAspectRatio="none" aria-hidden="true">
      <path d={`M0 1${steps}V1z`} />
    </svg>
  )
}

function slowdownText({ factor, since, until, ddl_tables: tables }: Slowdown): string {
  const period = until === null ? `since ${time(since)}` : `from ${time(since)} to ${time(until)}`
  return `${number(factor)} times slower ${period}${tables.length > 0 ? `, after DDL on ${tables.join(', ')}` : ''}`
}

/** Charts of a statement. At first they reach back to the time `since`. */
function Past({ row, since }: { row: Row; since?: number }) {
  const [range, setRange] = useState(rangeFor(since))
  const { data } = usePolled('statements/history', 5, `?statement=${encodeURIComponent(row.key)}&range=${range}`)
  const chart = { times: data?.at ?? [], events: useEvents(undefined) }
  return (
    <>
      <RangeChoice range={range} onChange={setRange} />
      {data?.at.length === 0 && <p class="empty">There are no measurements in this range.</p>}
      {data && data.at.length > 0 && (
        <div class="tiles past">
          <Chart title="Typical duration" lines={line(data.duration_ms)} format={millis} {...chart} />
          <Chart title="Calls per second" lines={line(data.calls)} format={number} isSmall {...chart} />
          <Chart title="Busy connections" lines={line(data.load)} format={number} isSmall {...chart} />
        </div>
      )}
    </>
  )
}

function Details({ row, slowdowns }: { row: Row; slowdowns: Slowdown[] }) {
  const share = (calls: number) => percent(calls / Math.max(1, row.calls))
  const because = (cause: Cause | null) => cause && `${share(cause.calls)} of the calls: ${causeText(cause)}.`
  const facts = {
    Duration: `median ${millis(row.p50_ms)} · p95 ${millis(row.p95_ms)} · p99 ${millis(row.p99_ms)}`,
    Slower: slowdowns.map((one) => `${millis(one.slow_ms)} instead of ${millis(one.usual_ms)} at ${time(one.since)}`).join(' · '),
    Calls: `${number(row.calls)} with ${plural(row.rows, 'row')} · ${share(row.cache_hits)} from the cache · ${share(row.batched)} in batches`,
    Prepared: row.prepared > 0 && `${share(row.prepared)} of the calls`,
    'Not prepared': because(row.not_prepared),
    Nodes: hasSeveralNodes() && row.nodes.map(({ node, calls }) => `${share(calls)} on ${nameOf(node)}`).join(' · '),
    'On primary': hasSeveralNodes() && row.is_read && row.route && `${because(row.route)} ${routeRemedy(row.route.name)}`,
    'Keeps its connection': because(row.pin),
    'Not batched': because(row.obstacle),
    Fingerprint: row.fingerprint,
  }
  return (
    <tr>
      <td colSpan={COLUMNS.length + 3}>
        <section class="details">
          {row.text.length > SHORT_TEXT && <code class="quote">{row.text}</code>}
          {row.fingerprint && <Past row={row} since={slowdowns[0]?.since} />}
          <dl class="facts">
            {Object.entries(facts)
              .filter(([, text]) => text)
              .map(([name, text]) => (
                <div>
                  <dt>{name}</dt>
                  <dd>{text}</dd>
                </div>
              ))}
          </dl>
        </section>
      </td>
    </tr>
  )
}
