// Numbers, times and events as text.
import type { Event, Incident, Node } from './api'
import { nameOf, sentenceOf } from './names'

const CLOCK = new Intl.DateTimeFormat(undefined, { hour: '2-digit', minute: '2-digit', second: '2-digit', hourCycle: 'h23' })
const DAY = new Intl.DateTimeFormat(undefined, { weekday: 'short', day: 'numeric', month: 'short' })

/** Time of day. */
export function clock(seconds: number): string {
  return CLOCK.format(seconds * 1000)
}

/** Time of day, with the date unless it is today. */
export function time(seconds: number): string {
  const isToday = new Date(seconds * 1000).toDateString() === new Date().toDateString()
  return isToday ? clock(seconds) : `${DAY.format(seconds * 1000)}, ${clock(seconds)}`
}

/** Number with at most three digits, as far as possible. */
export function number(value: number): string {
  if (value >= 100 || Number.isInteger(value)) return Math.round(value).toLocaleString('en-US')
  return String(Number(value.toFixed(value >= 10 ? 1 : 2)))
}

export function duration(seconds: number): string {
  if (seconds < 0) return `−${duration(-seconds)}`
  if (seconds < 0.01) return `${Number((seconds * 1000).toFixed(1))} ms`
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`
  if (seconds < 10) return `${seconds.toFixed(1)} s`
  if (seconds < 100) return `${Math.round(seconds)} s`
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`
  if (seconds < 129_600) return `${Math.round(seconds / 3600)} h`
  return `${Math.round(seconds / 86_400)} days`
}

export function bytes(value: number): string {
  const units = ['B', 'kB', 'MB', 'GB', 'TB']
  const at = Math.min(units.length - 1, Math.floor(Math.log10(Math.max(1, value)) / 3))
  return `${number(value / 1000 ** at)} ${units[at]}`
}

export function percent(share: number): string {
  return `${Math.round(share * 100)} %`
}

export function millis(value: number | null): string {
  return value === null ? '–' : duration(value / 1000)
}

export function sum<T>(items: T[], value: (item: T) => number | null | undefined): number {
  return items.reduce((total, item) => total + (value(item) ?? 0), 0)
}

export function plural(count: number, word: string): string {
  return `${count.toLocaleString('en-US')} ${word}${count === 1 ? '' : 's'}`
}

/** Replication delay of a standby; undefined if unknown. */
export function lag(node: Node): string | undefined {
  if (node.incidentLag !== undefined) return node.incidentLag
  const { replication_lag_seconds: seconds, replication_lag_bytes: size } = node
  if (seconds !== null && (seconds > 0 || size === null)) return duration(seconds)
  return size === null ? undefined : bytes(size)
}

/** True if an operator has caused the event. */
export function isByOperator(event: Event): boolean {
  return /^(attached|detached|switchover to node \d+|requested by an operator)$/.test(event.reason)
}

/** Explanation of an event, unless its sentence contains it. */
export function reason(event: Event): string {
  // The reason of a role tells only how it was detected.
  return isByOperator(event) || ['primary', 'failover_end'].includes(event.kind) ? '' : event.reason
}

/** Summary of an incident with a capital letter, unless it begins with the name of a node. */
export function titleOf({ kind, summary }: Incident): string {
  // A fingerprint tells a reader nothing. A link leads to the statement instead.
  const text = summary.replace(/^statement \w+ (.*) (?=\d+ times slower$)/, 'a statement $1 became ')
  return sentenceOf(kind, text.replace(/^(?!node \d)./, (letter) => letter.toUpperCase()))
}

export const causeOf = ({ kind, cause }: Incident) => sentenceOf(kind, cause)

/** Returns the page with the statement of a `slow_statement` incident. */
export const statementPageOf = ({ subject }: Incident) => `statements?filter=${subject.split(' ')[0]}`

/** Start and end of an event. Only incidents have a duration. */
export function spanOf({ at, incident }: Event): [number, number] {
  return incident ? [incident.started_at, incident.ended_at ?? Infinity] : [at, at]
}

/** What has happened, as a sentence. The reason is a second one. */
export function sentence(event: Event): string {
  const node = nameOf(event.node)
  switch (event.kind) {
    case 'node_status':
      if (isByOperator(event)) return `${node} is ${event.new === 'down' ? 'detached' : 'attached'}`
      return event.new === 'waiting' ? `${node} is up` : `${node} is ${event.new}`
    case 'primary':
      return event.new === 'none' ? 'Writes wait for a primary' : `${nameOf(event.new)} is the primary`
    case 'failover_refused':
      return 'No standby is promoted'
    case 'failover_end':
      return 'Failover is complete'
    case 'promotion':
      return `An operator asks to promote ${nameOf(event.node)}`
    case 'replication':
      return event.new === 'following' ? `${node} follows the primary again` : `${node} does not follow the primary`
    case 'recovery':
      return `Online recovery of ${nameOf(event.node)}: ${event.new}`
    case 'rewind':
      return `${node} is rebuilt as a standby`
    case 'command':
      return event.new === 'failed' ? 'A command has failed' : 'An operator has made a change'
    case 'reload':
      return 'Configuration reloaded'
    case 'pause':
      return 'New transactions are paused'
    case 'resume':
      return 'Paused transactions continue'
    case 'process_crash':
      return `A process has crashed: ${event.new}`
    case 'start':
      return 'pgbalancer has started'
    case 'stop':
      return `pgbalancer is stopping (${event.new})`
    case 'watchdog_member':
      return `Watchdog member ${event.node}: ${event.new.toLowerCase()}`
    case 'watchdog_quorum':
      return `Watchdog quorum: ${event.new}`
    default:
      return event.kind.replaceAll('_', ' ')
  }
}

/** False if another event says the same. */
export function isListed({ kind, old, new: now }: Event): boolean {
  const isFirstUse = kind === 'node_status' && old === 'waiting' && now === 'up'
  return !['failback', 'role', 'failover'].includes(kind) && !isFirstUse
}

/** Importance of an event: selects its colour. */
export function tone(event: Event): 'good' | 'bad' | 'plain' {
  const isBad =
    ['failover_start', 'failover_refused', 'process_crash'].includes(event.kind) ||
    ['down', 'quarantine', 'none', 'not following', 'failed', 'absent'].includes(event.new)
  if (isBad) return isByOperator(event) ? 'plain' : 'bad'
  const isRepaired = event.kind === 'failover_end' || event.new === 'following' || event.old === 'down'
  return isRepaired ? 'good' : 'plain'
}
