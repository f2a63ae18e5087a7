// Data that is requested again and again while the page is visible.
//
// When a request fails, the page keeps the older data. Every such outage is recorded here, so that no page needs its own warning:
// `notices.tsx` tells the time of the last answer, and `style.css` takes the colours away.
import { useEffect, useLayoutEffect, useRef, useState } from 'preact/hooks'
import { type Event, get, type History, REPORT_TIMEOUT } from './api'
import { isListed } from './format'
import type { Responses } from './responses'
import { Store, useStore } from './store'

interface Poll {
  /** Reason why the last request failed. The data is older then. */
  error?: string
  /** Requests the data at once. */
  refresh: () => void
}

export interface Polled<T> extends Poll {
  data?: T
}

/** A report that the page shows, but that is not current. */
export interface Outage {
  report: string
  reason: string
  /** Time of the last answer in milliseconds; undefined if there was none. */
  answeredAt?: number
}

const outages = new Store<Outage[]>([])

export const useOutages = () => useStore(outages)

/** True if nothing on any page can be trusted without this report. */
export const isEssential = ({ report }: Outage) => ['status', 'nodes'].includes(report)

/** True while the state of pgbalancer is unknown. */
export const useIsLost = () => useOutages().some(isEssential)

/** Time in milliseconds that the server gets to replace data that has grown old in a hidden tab. */
const GRACE = 1000

/** Calls `load` every `seconds`, but never while the page is hidden or the last call is running. A new `key` calls it at once. */
function useRepeated(report: string, load: () => Promise<void>, seconds: number, key = ''): Poll {
  const [outage, setOutage] = useState<Outage>()
  const answeredAt = useRef<number | undefined>(undefined)
  const refresh = useRef(() => {})
  useEffect(() => {
    let timer = 0
    let isRunning = false
    let isEnded = false
    const fail = (reason: string) => setOutage({ report, reason, answeredAt: answeredAt.current })
    const run = async () => {
      if (isRunning || isEnded || document.hidden) return
      clearTimeout(timer)
      isRunning = true
      const age = Date.now() - (answeredAt.current ?? Infinity)
      if (age > seconds * 1000 + REPORT_TIMEOUT) timer = window.setTimeout(fail, GRACE, 'pgbalancer does not answer')
      const failure = await load().catch((error: Error) => error)
      clearTimeout(timer)
      isRunning = false
      if (isEnded) return
      if (failure) {
        fail(failure.message)
      } else {
        answeredAt.current = Date.now()
        setOutage(undefined)
      }
      timer = window.setTimeout(run, seconds * 1000)
    }
    refresh.current = run
    document.addEventListener('visibilitychange', run)
    void run()
    return () => {
      isEnded = true
      clearTimeout(timer)
      document.removeEventListener('visibilitychange', run)
    }
  }, [report, key, seconds])
  useLayoutEffect(() => {
    if (outage === undefined) return
    outages.value = [...outages.value, outage]
    return () => {
      outages.value = outages.value.filter((other) => other !== outage)
    }
  }, [outage])
  return { error: outage?.reason, refresh: () => void refresh.current() }
}

/** Returns the report at `path`, which is requested every `seconds`. */
export function usePolled<P extends keyof Responses>(path: P, seconds: number, query = ''): Polled<Responses[P]> {
  const [data, setData] = useState<Responses[P]>()
  const wanted = useRef(query)
  wanted.current = query
  const load = async () => {
    const answer = await get(path, query)
    // The answer for an earlier query may come last.
    if (wanted.current === query) setData(answer)
  }
  return { data, ...useRepeated(path, load, seconds, query) }
}

/**
 * Returns the recorded events, newest first; undefined until the first answer.
 * After a new one all are requested again, since it may add earlier ones to a failover.
 * `start`: start time of the server, which may number its events anew.
 */
export function useEvents(start: number | undefined): Event[] | undefined {
  const [events, setEvents] = useState<{ start?: number; last: number; rows?: Event[] }>({ last: 0 })
  const latest = useRef(events)
  latest.current = events
  const after = async (id: number) => (await get('events', `?follow=0&since=${id}`)).events
  const load = async () => {
    // The texts of an open incident change without a new event.
    const isSettled = latest.current.rows?.every((event) => event.new !== 'ongoing')
    if (isSettled && latest.current.start === start && (await after(latest.current.last)).length === 0) return
    const all = (await after(0)).toReversed()
    setEvents({ start, last: all[0]?.id ?? 0, rows: all.filter(isListed) })
  }
  useRepeated('events', load, 2, `${start}`)
  return events.rows
}

/** Returns the measurements of the last hour. Only new ones are requested again. */
export function useHistory(): History | undefined {
  const [history, setHistory] = useState<History>()
  const known = useRef<History | undefined>(undefined)
  const load = async () => {
    const since = known.current?.last ?? 0
    const next = await get('history', `?since=${since}`)
    known.current = known.current && next.last >= since ? joined(known.current, next) : next
    setHistory(known.current)
  }
  useRepeated('history', load, 2)
  return history
}

/** Appends new measurements, and drops those older than an hour. */
function joined(old: History, next: History): History {
  const most = 3600 / next.interval
  const join = <T>(before: T[] | undefined, after: T[]) =>
    [...(before ?? Array<T>(old.at.length).fill(null as T)), ...after].slice(-most)
  const nodes = next.nodes.map((node) => {
    const before = old.nodes.find((other) => other.node === node.node)
    return {
      node: node.node,
      state: join(before?.state, node.state),
      statements: join(before?.statements, node.statements),
      reads: join(before?.reads, node.reads),
      errors: join(before?.errors, node.errors),
      latency_ms: join(before?.latency_ms, node.latency_ms),
      lag_seconds: join(before?.lag_seconds, node.lag_seconds),
      lag_bytes: join(before?.lag_bytes, node.lag_bytes),
    }
  })
  return {
    interval: next.interval,
    last: next.last,
    at: join(old.at, next.at),
    clients: join(old.clients, next.clients),
    waiting: join(old.waiting, next.waiting),
    own_errors: join(old.own_errors, next.own_errors),
    busiest: join(old.busiest, next.busiest),
    busiest_now: next.busiest_now,
    primary: join(old.primary, next.primary),
    nodes,
  }
}
