// Actions that change something: each asks for confirmation, and shows its result.
//
// The server cannot take an action back, and a switchover may run for minutes. So the dialog offers Cancel only before the start.
// If the user closes it afterwards, a notice on every page shows the progress and the result of that action.
import type { ComponentChildren } from 'preact'
import { useLayoutEffect, useRef } from 'preact/hooks'
import { type ActionResult, CLUSTER, RequestError } from './api'
import { closeDialog, Dialog, focusContent } from './dialog'
import { Store, useStore } from './store'

export interface Action {
  /** Names the action and its object, such as "Detach db1". */
  title: string
  /** Further facts that tell the object from similar ones. */
  subject?: ComponentChildren
  /** Effect on clients. */
  about: string
  /** Label of the button that confirms. */
  button: string
  isDangerous?: boolean
  /** Form fields for the parameters of the action. */
  fields?: ComponentChildren
  run: (fields: FormData) => Promise<ActionResult>
  onDone?: () => void
}

interface Outcome {
  text: string
  tone: 'good' | 'warn' | 'bad'
}

/** One use of an action, from the question until the user has seen the outcome. */
interface Attempt {
  id: number
  action: Action
  isStarted: boolean
  outcome?: Outcome
  /** False after the user has closed the dialog of a running action. */
  isInDialog: boolean
}

const attempts = new Store<Attempt[]>([])
let lastId = 0

function update(id: number, change: Partial<Attempt>) {
  attempts.value = attempts.value.map((attempt) => (attempt.id === id ? { ...attempt, ...change } : attempt))
}

function forget(id: number) {
  attempts.value = attempts.value.filter((attempt) => attempt.id !== id)
}

export function confirmAction(action: Action) {
  lastId += 1
  attempts.value = [...attempts.value, { id: lastId, action, isStarted: false, isInDialog: true }]
}

async function start({ id, action }: Attempt, fields: FormData) {
  update(id, { isStarted: true })
  update(id, { outcome: await action.run(fields).then(outcomeOfResult, outcomeOfError) })
  action.onDone?.()
}

function outcomeOfResult(result: ActionResult): Outcome {
  const list = (names: string[] | undefined, text: string) => (names?.length ? ` ${text}: ${names.join(', ')}.` : '')
  const lists = list(result.changed, 'Changed') + list(result.needs_restart, 'These need a restart') + list(result.warnings, 'Warnings')
  const warning = result.warning ? ` Warning: ${result.warning}.` : ''
  return { text: `${result.message}.${lists}${warning}`, tone: warning ? 'warn' : 'good' }
}

function outcomeOfError(error: Error): Outcome {
  // Without an answer, the request may have arrived all the same.
  if (error instanceof RequestError && error.status === 0) return { text: `The result is unknown: ${error.message}.`, tone: 'warn' }
  return { text: `Failed: ${error.message}.`, tone: 'bad' }
}

interface ActionButtonProps {
  label: string
  action: Action
  description?: string
}

export function ActionButton({ label, action, description }: ActionButtonProps) {
  return (
    <button type="button" aria-label={description} onClick={() => confirmAction(action)}>
      {label}
    </button>
  )
}

/** Tells in a dialog whose statement or session it concerns. */
export function Subject({ origin, statement }: { origin?: string; statement?: string | null }) {
  return (
    <div class="quote statement">
      {origin && <p>{origin}</p>}
      {statement && <code>{statement}</code>}
    </div>
  )
}

/** The dialog of the action that the user is looking at. The page contains this component once. */
export function ActionDialogs() {
  const shown = useStore(attempts).filter((attempt) => attempt.isInDialog)
  return shown.map((attempt) => <ActionDialog key={attempt.id} attempt={attempt} />)
}

function ActionDialog({ attempt }: { attempt: Attempt }) {
  const { id, action, isStarted, outcome } = attempt
  const closeButton = useRef<HTMLButtonElement>(null)
  // The button that had the focus is gone after the start.
  useLayoutEffect(() => closeButton.current?.focus(), [isStarted])
  const submit = (event: SubmitEvent) => {
    event.preventDefault()
    void start(attempt, new FormData(event.target as HTMLFormElement))
  }
  const isRunning = isStarted && outcome === undefined
  return (
    <Dialog title={isStarted ? action.title : `${action.title}?`} onClose={() => (isRunning ? update(id, { isInDialog: false }) : forget(id))}>
      <form onSubmit={submit}>
        {CLUSTER !== null && <small>Cluster {CLUSTER}</small>}
        {action.subject}
        {outcome === undefined && <p>{action.about}</p>}
        {!isStarted && action.fields}
        <p role="status" class={outcome && `result ${outcome.tone}`}>
          {isRunning ? 'This is in progress, and cannot be stopped.' : outcome?.text}
        </p>
        {isStarted ? (
          <div class="buttons" key="started">
            <button type="button" class="primary" ref={closeButton} onClick={closeDialog}>
              {isRunning ? 'Continue in the background' : 'Close'}
            </button>
          </div>
        ) : (
          <div class="buttons" key="question">
            <button type="button" onClick={closeDialog}>
              Cancel
            </button>
            <button type="submit" class={action.isDangerous ? 'danger' : 'primary'}>
              {action.button}
            </button>
          </div>
        )}
      </form>
    </Dialog>
  )
}

/** The actions that have outlasted their dialogs. */
export function ActionNotices() {
  const dismiss = (id: number) => {
    forget(id)
    focusContent()
  }
  const shown = useStore(attempts).filter((attempt) => !attempt.isInDialog)
  return shown.map(({ id, action, outcome }) => (
    <div key={id} class={`banner ${outcome?.tone ?? ''}`} role="status">
      <p>
        <strong>{action.title}:</strong> {outcome?.text ?? 'in progress …'}
      </p>
      {outcome && (
        <button type="button" onClick={() => dismiss(id)}>
          Dismiss
        </button>
      )}
    </div>
  ))
}
