// The buttons that cancel the statement of a session, or end the session.
import { ActionButton, Subject } from './action'
import { type ActionResult, post, type Session } from './api'

interface SessionActionsProps {
  session: Pick<Session, 'id' | 'user' | 'database' | 'application' | 'statement'> & Record<'client' | 'state', string | null>
  onChange: () => void
}

export function SessionActions({ session, onChange }: SessionActionsProps) {
  const { id, user, database, application, client, state, statement } = session
  const origin = [`${user}@${database}`, application, client, state].filter(Boolean).join(' · ')
  const shared = { subject: <Subject origin={origin} statement={statement} />, isDangerous: true, onDone: onChange }
  const cancel = {
    title: `Cancel the statement of session ${id}`,
    about: 'The client gets an error and stays connected. Its transaction fails.',
    button: 'Cancel statement',
    run: () => post<ActionResult>(`sessions/${id}/cancel`),
  }
  const terminate = {
    title: `Terminate session ${id}`,
    about: 'The client is disconnected, and its open transaction is rolled back.',
    button: 'Terminate',
    run: () => post<ActionResult>(`sessions/${id}/terminate`),
  }
  return (
    <>
      {state === 'active' && <ActionButton label="Cancel" description={cancel.title} action={{ ...cancel, ...shared }} />}
      <ActionButton label="Terminate" description={terminate.title} action={{ ...terminate, ...shared }} />
    </>
  )
}
