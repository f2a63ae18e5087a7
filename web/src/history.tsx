// What happened, and when: charts of up to a day, errors, and all recorded events.
import { useState } from 'preact/hooks'
import type { Event, History, Node, NodeHistory } from './api'
import { Chart, line } from './chart'
import { ErrorList } from './errors'
import { entriesOf, EventList } from './events'
import { bytes, clock, duration, millis, number, percent, plural, spanOf, sum } from './format'
import { usePolled } from './live'
import { hasSeveralNodes, nameOf } from './names'
import { HOUR, RangeChoice, rangeFor } from './range'
import { toneOf } from './state'

/** Events this many seconds before and after the selected time are shown. */
const AROUND = 300

interface HistoryPageProps {
  nodes: Node[]
  history?: History
  events?: Event[]
  query: URLSearchParams
}

export function HistoryPage({ nodes, history: lastHour, events }: HistoryPageProps) {
  const [selected, select] = useState<number>()
  const [range, setRange] = useState(HOUR)
  const { data: history = lastHour } = usePolled('history', range > HOUR ? 30 : 5, `?range=${range}`)
  const enter = (time?: number) => {
    select(time)
    setRange(Math.max(range, rangeFor(time)))
  }
  const isNear = (event: Event) => selected === undefined || (spanOf(event)[0] - AROUND <= selected && selected <= spanOf(event)[1] + AROUND)
  const near = events && entriesOf(events).filter(({ event, steps }) => [event, ...steps].some(isNear))
  const byNode = (values: (node: NodeHistory) => (number | null)[]) => linesOf(history, values)
  const charts = { times: history?.at ?? [], events, onSelect: select }
  const hasStandbys = nodes.some((node) => node.role === 'standby')
  return (
    <>
      <h1>What happened?</h1>
      <form class="bar" onSubmit={(event) => event.preventDefault()}>
        <label class="inline">
          Time
          <input
            type="time"
            step="1"
            value={selected === undefined ? '' : clock(selected)}
            onInput={(event) => enter(lastTimeOf(event.currentTarget.value))}
          />
        </label>
        <p>{selected === undefined ? 'Enter a time, or click into a chart.' : stateAt(selected, selected >= (lastHour?.at[0] ?? Infinity) ? lastHour : history)}</p>
        {selected !== undefined && (
          <button type="button" onClick={() => select(undefined)}>
            Show everything
          </button>
        )}
      </form>
      <section>
        <h2 id="events">{selected === undefined || near === undefined ? 'Events' : `${plural(near.length, 'event')} within 5 minutes of ${clock(selected)}`}</h2>
        <div class="scroll" tabIndex={0} role="region" aria-labelledby="events">
          <EventList entries={near} />
        </div>
      </section>
      <div class="bar">
        <h2>Measurements</h2>
        {events?.some((event) => event.incident) && <small>Incidents are shaded. A dashed line is a migration.</small>}
        <RangeChoice range={range} onChange={setRange} />
      </div>
      {history !== undefined && history.at.length > 0 ? (
        <div class="charts">
          <Chart title="Statements per second" lines={byNode((node) => node.statements)} format={number} {...charts} />
          <BalanceCharts history={history} events={events} onSelect={select} />
          {hasStandbys &&
            (isTimed(history) ? (
              <Chart title="Replication delay" key="s" lines={byNode((node) => node.lag_seconds)} format={duration} {...charts} />
            ) : (
              <Chart title="WAL not yet replayed" key="b" lines={byNode((node) => node.lag_bytes)} format={bytes} {...charts} />
            ))}
          <Chart title="Waiting clients" lines={line(history.waiting)} format={number} {...charts} />
          <Chart title="Errors per second" lines={[...byNode((node) => node.errors), { id: 9, label: 'pgbalancer', values: history.own_errors }]} format={number} {...charts} />
        </div>
      ) : (
        <p class="empty">{history ? 'The first measurements follow in a few seconds.' : 'Loading …'}</p>
      )}
      <ErrorList />
    </>
  )
}

function linesOf(history: History | undefined, values: (node: NodeHistory) => (number | null)[]) {
  return history?.nodes.map((node) => ({ id: node.node, label: nameOf(node.node), values: values(node) })) ?? []
}

/** The latency of each node, and the share of the reads that it gets. */
export function BalanceCharts({ history, ...marks }: { history: History; events?: Event[]; onSelect?: (time: number) => void }) {
  const totals = history.at.map((_, at) => sum(history.nodes, (node) => node.reads[at]))
  const shares = (node: NodeHistory) => node.reads.map((reads, at) => (reads !== null && totals[at] ? reads / totals[at] : null))
  return (
    <>
      <Chart title="Latency" times={history.at} lines={linesOf(history, (node) => node.latency_ms)} format={millis} {...marks} />
      {hasSeveralNodes() && <Chart title="Share of the reads" times={history.at} lines={linesOf(history, shares)} format={percent} {...marks} />}
    </>
  )
}

/** True if each delay is known as a time. The server needs backend_application_name for that. */
function isTimed(history: History): boolean {
  return history.nodes.every((node) => node.lag_bytes.every((size, at) => !size || node.lag_seconds[at] !== null))
}

/** Returns the last moment with this time of day. */
function lastTimeOf(text: string): number | undefined {
  const [hours, minutes, seconds] = text.split(':').map(Number)
  if (hours === undefined || minutes === undefined) return undefined
  const date = new Date()
  date.setHours(hours, minutes, seconds ?? 0, 0)
  const isFuture = date.getTime() > Date.now()
  return date.getTime() / 1000 - (isFuture ? 86_400 : 0)
}

/** Describes the cluster after the events of this second. */
function stateAt(time: number, history: History | undefined): string {
  const times = history?.at ?? []
  // A measurement of the same second may be older than the event.
  const next = times.findIndex((at) => at > time)
  const after = next < 0 && times[times.length - 1] === time ? times.length - 1 : next
  if (history === undefined || after < 0 || time < (history.at[0] ?? 0) - history.interval) {
    return 'There are no measurements of this time, only events.'
  }
  const primary = history.primary[after] ?? null
  const faults = history.nodes
    .filter((node) => !['good', 'off'].includes(toneOf(node.state[after] ?? null)))
    .map((node) => `${nameOf(node.node)} was ${node.state[after]}`)
  const head = primary === null ? 'There was no primary' : `${nameOf(primary)} was the primary`
  const period = history.interval > 60 ? `Worst state within ${duration(history.interval)}: ` : ''
  return `${period}${[head, ...faults].join(', ')}. ${plural(history.clients[after] ?? 0, 'client')} connected.`
}
