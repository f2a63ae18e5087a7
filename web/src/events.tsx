// List of events, newest first. A change of the primary is one entry with its steps.
import type { Event } from './api'
import { duration, isByOperator, reason, sentence, time, tone } from './format'

const STEPS = ['node_status', 'primary', 'promotion', 'replication', 'failover_refused', 'failover_end']

/** Events this many seconds before a failover can be its cause, and those after it its effect. */
const CAUSE_SECONDS = 2
const EFFECT_SECONDS = 30

export interface Entry {
  event: Event
  /** Oldest first; only a failover has steps. */
  steps: Event[]
}

const endOf = (entry: Entry) => entry.steps.find((step) => step.kind === 'failover_end')

function isStepOf(failover: Entry, event: Event, isLatest: boolean): boolean {
  const end = endOf(failover)
  if (end === undefined) return STEPS.includes(event.kind)
  const isEffect = event.kind === 'replication' || tone(event) === 'good' || (event.kind === 'promotion' && event.new === end.new)
  return isLatest && isEffect && event.at - end.at <= EFFECT_SECONDS
}

/** Joins the events of each failover. Both lists begin with the newest one. */
export function entriesOf(events: Event[]): Entry[] {
  const entries: Entry[] = []
  let failover: Entry | undefined
  for (const event of events.toReversed()) {
    if (event.kind === 'failover_start') {
      const isCause = ({ kind, node, old, at }: Event) =>
        kind === 'promotion' ? old === event.old && isByOperator(event) : kind === 'node_status' && node === event.node && event.at - at <= CAUSE_SECONDS
      const causes = entries.splice(entries.findLastIndex((entry) => !isCause(entry.event)) + 1)
      failover = { event, steps: causes.map((entry) => entry.event) }
      entries.push(failover)
    } else if (failover && isStepOf(failover, event, failover === entries.at(-1))) failover.steps.push(event)
    else entries.push({ event, steps: [] })
  }
  return entries.reverse()
}

/** Returns colour, sentence and explanation. */
function describe(entry: Entry): [string, string, string] {
  const { event } = entry
  if (event.kind !== 'failover_start') return [tone(event), sentence(event), reason(event)]
  const end = endOf(entry)
  const isPlanned = isByOperator(event) || (event.new !== 'none' && entry.steps.some((step) => step.kind === 'promotion'))
  const title = `${isPlanned ? 'Switchover' : 'Failover'} from node ${event.old}`
  const cause = isPlanned ? 'Requested by an operator.' : `Cause: ${event.reason.split(', ')[0]}.`
  if (end === undefined) return ['bad', `${title}: no primary yet`, cause]
  const about = event.new === 'none' ? `${cause} The change took ${duration(end.at - event.at)}.` : cause
  if (end.new === event.old) return ['bad', `${title} abandoned: it is the primary again`, about]
  return [isPlanned ? 'plain' : 'bad', `${title} to node ${end.new}`, about]
}

/** Returns the events that the list shows as failures. */
export function failuresOf(events: Event[]): Event[] {
  return entriesOf(events).flatMap((entry) => (describe(entry)[0] === 'bad' ? [entry.event] : []))
}

function Time({ at }: { at: number }) {
  return <time dateTime={new Date(at * 1000).toISOString()}>{time(at)}</time>
}

export function EventList({ entries }: { entries: Entry[] }) {
  if (entries.length === 0) return <p class="empty">No events.</p>
  return (
    <ol class="events">
      {entries.map((entry) => {
        const [color, title, about] = describe(entry)
        const steps = entry.steps.filter((step) => step !== endOf(entry))
        return (
          <li key={`${entry.event.at}-${entry.event.id}`} class={color}>
            <Time at={entry.event.at} />
            <div>
              {title}
              {about !== '' && <small>{about}</small>}
              {steps.length > 0 && (
                <details>
                  <summary>Steps</summary>
                  {steps.map((step) => (
                    <p>
                      <Time at={step.at} /> {[sentence(step), reason(step)].filter(Boolean).join(': ')}
                    </p>
                  ))}
                </details>
              )}
            </div>
          </li>
        )
      })}
    </ol>
  )
}
