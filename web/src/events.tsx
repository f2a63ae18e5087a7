// List of events, newest first. A change of the primary is one entry with its steps.
import type { Event } from './api'
import { duration, isByOperator, reason, sentence, spanOf, statementPageOf, time, titleOf, tone } from './format'
import { nameOf, sentenceOf } from './names'

export interface Entry {
  event: Event
  /** Oldest first; only a failover has steps. */
  steps: Event[]
  isBeforeRestart: boolean
}

const endOf = (entry: Entry) => entry.steps.find((step) => step.kind === 'failover_end')

/** Joins the events of each failover. Both lists begin with the newest one. */
export function entriesOf(events: Event[]): Entry[] {
  const isStep = (event: Event) => (event.failover ?? event.id) !== event.id
  const steps = events.filter(isStep).reverse()
  const restart = events.find((event) => event.kind === 'start')?.id ?? 0
  return events
    .filter((event) => !isStep(event))
    .toSorted((a, b) => spanOf(b)[0] - spanOf(a)[0])
    .map((event) => ({ event, steps: steps.filter((step) => step.failover === event.id), isBeforeRestart: event.id < restart }))
}

/** Returns colour, sentence and explanation. */
function describe(entry: Entry): [string, string, string] {
  const { event } = entry
  if (event.incident) return [event.kind === 'migration' ? 'plain' : 'warn', titleOf(event.incident), sentenceOf(event.kind, event.reason)]
  if (event.kind !== 'failover_start') return [tone(event), sentence(event), reason(event)]
  const end = endOf(entry)
  const isPlanned = isByOperator(event) || (event.new !== 'none' && entry.steps.some((step) => step.kind === 'promotion'))
  const title = `${isPlanned ? 'Switchover' : 'Failover'} from ${nameOf(event.old)}`
  const cause = isPlanned ? 'Requested by an operator.' : `Cause: ${event.reason.split(', ')[0]}.`
  if (end === undefined) return ['bad', entry.isBeforeRestart ? title : `${title}: no primary yet`, cause]
  const about = event.new === 'none' ? `${cause} The change took ${duration(end.at - event.at)}.` : cause
  if (end.new === event.old) return ['bad', `${title} abandoned: it is the primary again`, about]
  return [isPlanned ? 'plain' : 'bad', `${title} to ${nameOf(end.new)}`, about]
}

/** Returns the events that the list shows as failures. */
export function failuresOf(events: Event[]): Event[] {
  return entriesOf(events).flatMap((entry) => (describe(entry)[0] === 'bad' ? [entry.event] : []))
}

function Time({ at }: { at: number }) {
  return <time dateTime={new Date(at * 1000).toISOString()}>{time(at)}</time>
}

function Duration({ event }: { event: Event }) {
  const [start, end] = spanOf(event)
  if (end === Infinity) return <span class="state warn">ongoing</span>
  if (end - start < 1) return null
  return (
    <span class="state" title={`until ${time(end)}`}>
      lasted {duration(end - start)}
      {event.new === 'interrupted' && ' or longer'}
    </span>
  )
}

export function EventList({ entries }: { entries?: Entry[] }) {
  if (entries === undefined) return <p class="empty">Loading …</p>
  if (entries.length === 0) return <p class="empty">No events.</p>
  return (
    <ol class="events">
      {entries.map((entry) => {
        const [color, title, about] = describe(entry)
        const steps = entry.steps.filter((step) => step !== endOf(entry))
        return (
          <li key={`${entry.event.at}-${entry.event.id}`} class={color}>
            <Time at={spanOf(entry.event)[0]} />
            <div>
              {title} <Duration event={entry.event} />
              {about !== '' && <small>{about}</small>}
              {entry.event.incident?.kind === 'slow_statement' && (
                <small>
                  <a href={`#/${statementPageOf(entry.event.incident)}`}>Show the statement</a>
                </small>
              )}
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
