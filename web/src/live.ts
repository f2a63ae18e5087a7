// Data that is requested again and again while the page is visible.
import { useEffect, useRef, useState } from 'preact/hooks'
import { type Event, get, type History, RequestError } from './api'
import { isListed } from './format'
import type { Responses } from './responses'

export interface Polled<T> {
  data?: T
  /** Reason why the last request failed. `data` is older then. */
  error?: string
  /** Requests the data at once. */
  refresh: () => void
}

/** Calls `load` every `seconds`, but never while the page is hidden or the last call is running. */
function useRepeated(load: () => Promise<void>, seconds: number, key: string): () => void {
  const refresh = useRef(() => {})
  useEffect(() => {
    let timer = 0
    let isRunning = false
    let isEnded = false
    const run = async () => {
      clearTimeout(timer)
      if (isRunning || isEnded || document.hidden) return
      isRunning = true
      await load().catch(reportError)
      isRunning = false
      if (!isEnded) timer = window.setTimeout(run, seconds * 1000)
    }
    refresh.current = run
    document.addEventListener('visibilitychange', run)
    void run()
    return () => {
      isEnded = true
      clearTimeout(timer)
      document.removeEventListener('visibilitychange', run)
    }
  }, [key, seconds])
  return () => void refresh.current()
}

function text(error: unknown): string {
  return error instanceof RequestError ? error.message : String(error)
}

/** Returns the report at `path`, which is requested every `seconds`. */
export function usePolled<P extends keyof Responses>(path: P, seconds: number, query = ''): Polled<Responses[P]> {
  const [state, setState] = useState<{ data?: Responses[P]; error?: string }>({})
  const wanted = useRef(query)
  wanted.current = query
  const load = async () => {
    try {
      const data = await get(path, query)
      // The answer for an earlier query may come last.
      if (wanted.current === query) setState({ data })
    } catch (error) {
      setState((last) => ({ ...last, error: text(error) }))
    }
  }
  return { ...state, refresh: useRepeated(load, seconds, path + query) }
}

/**
 * Returns the recorded events, newest first; undefined until the first answer.
 * After a new one all are requested again, since it may add earlier ones to a failover.
 * `start`: start time of the server, which may number its events anew.
 */
export function useEvents(start: number | undefined): { events?: Event[]; error?: string } {
  const [error, setError] = useState<string>()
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
  useRepeated(async () => setError(await load().then(() => undefined, text)), 2, `${start}`)
  return { events: events.rows, error }
}

/** Returns the measurements of the last hour. Only new ones are requested again. */
export function useHistory(): Polled<History> {
  const [error, setError] = useState<string>()
  const [history, setHistory] = useState<History>()
  const known = useRef<History | undefined>(undefined)
  const refresh = useRepeated(
    async () => {
      const since = known.current?.last ?? 0
      const next = await get('history', `?since=${since}`).catch((failure) => setError(text(failure)))
      if (next === undefined) return
      setError(undefined)
      known.current = known.current && next.last >= since ? joined(known.current, next) : next
      setHistory(known.current)
    },
    2,
    'history',
  )
  return { data: history, error, refresh }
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
