// Modal dialog. It is open for as long as it is rendered.
import type { ComponentChildren } from 'preact'
import { useId, useLayoutEffect, useRef } from 'preact/hooks'

interface DialogProps {
  title: string
  /** Called when the user has closed the dialog. */
  onClose: () => void
  children: ComponentChildren
}

export function Dialog({ title, onClose, children }: DialogProps) {
  const dialog = useRef<HTMLDialogElement>(null)
  const titleId = useId()
  useLayoutEffect(() => dialog.current?.showModal(), [])
  const closed = () => {
    // The browser returns the focus to the button that has opened the dialog, but that may have gone with its session or rule.
    const focused = document.activeElement
    if (focused === document.body || dialog.current?.contains(focused)) focusContent()
    onClose()
  }
  return (
    <dialog ref={dialog} onClose={closed} aria-labelledby={titleId}>
      <h2 id={titleId}>{title}</h2>
      {children}
    </dialog>
  )
}

/** Handler for a button that closes its dialog. */
export function closeDialog(event: Event) {
  const button = event.currentTarget as HTMLElement
  button.closest('dialog')?.close()
}

export function focusContent() {
  document.getElementById('main')?.focus({ preventScroll: true })
}
