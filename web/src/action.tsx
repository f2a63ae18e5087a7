// Actions that change something: each asks for confirmation, and shows its result.
import type { ComponentChildren } from 'preact'
import { useEffect, useLayoutEffect, useRef, useState } from 'preact/hooks'
import type { ActionResult } from './api'

export interface Action {
  title: string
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

/** Opens an action in the dialog. Set by the dialog itself. */
let open: (action: Action) => void = () => {}

export function confirmAction(action: Action) {
  open(action)
}

interface ActionButtonProps {
  label: string
  action: Action
  class?: string
  description?: string
}

export function ActionButton({ label, action, class: kind, description }: ActionButtonProps) {
  return (
    <button type="button" class={kind} aria-label={description} onClick={() => open(action)}>
      {label}
    </button>
  )
}

type Progress = { step: 'ask' | 'run' } | { step: 'done'; text: string; tone: 'good' | 'warn' | 'bad' }

/** Dialog for all actions. The page contains it once. */
export function ActionDialog() {
  const dialog = useRef<HTMLDialogElement>(null)
  const [action, setAction] = useState<Action>()
  const [progress, setProgress] = useState<Progress>({ step: 'ask' })
  useEffect(() => {
    open = (next) => {
      setAction({ ...next })
      setProgress({ step: 'ask' })
    }
  }, [])
  // After the form is rendered, so that its first field gets the focus.
  useLayoutEffect(() => action && dialog.current?.showModal(), [action])
  const run = async (event: SubmitEvent) => {
    event.preventDefault()
    if (action === undefined) return
    const fields = new FormData(event.target as HTMLFormElement)
    setProgress({ step: 'run' })
    try {
      const result = await action.run(fields)
      const warning = result.warning ? ` Warning: ${result.warning}.` : ''
      setProgress({ step: 'done', text: resultText(result) + warning, tone: warning ? 'warn' : 'good' })
    } catch (error) {
      setProgress({ step: 'done', text: (error as Error).message, tone: 'bad' })
    }
    action.onDone?.()
  }
  const close = () => dialog.current?.close()
  return (
    <dialog ref={dialog} aria-labelledby="action-title">
      <form onSubmit={run} key={action}>
        <h2 id="action-title">{action?.title}</h2>
        {progress.step !== 'done' && (
          <>
            <p>{action?.about}</p>
            {action?.fields}
          </>
        )}
        <p role="status" class={progress.step === 'done' ? `result ${progress.tone}` : undefined}>
          {progress.step === 'run' && 'Please wait …'}
          {progress.step === 'done' && progress.text}
        </p>
        <div class="buttons">
          {progress.step === 'done' ? (
            <button type="button" class="primary" onClick={close} autofocus>
              Close
            </button>
          ) : (
            <>
              <button type="button" onClick={close}>
                Cancel
              </button>
              <button type="submit" class={action?.isDangerous ? 'danger' : 'primary'} disabled={progress.step === 'run'}>
                {action?.button}
              </button>
            </>
          )}
        </div>
      </form>
    </dialog>
  )
}

function resultText(result: ActionResult): string {
  const list = (names: string[] | undefined, text: string) => (names?.length ? ` ${text}: ${names.join(', ')}.` : '')
  return `${result.message}.${list(result.changed, 'Changed')}${list(result.needs_restart, 'These need a restart')}${list(result.warnings, 'Warnings')}`
}
