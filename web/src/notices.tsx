// Notices that concern every page. They stay in view when the page is scrolled.
import type { ComponentChildren } from 'preact'
import { ActionButton, ActionNotices } from './action'
import { post, type Status } from './api'
import { time } from './format'
import { isEssential, type Outage, useOutages } from './live'

interface NoticesProps {
  /** Undefined unless it is current. */
  status?: Status
  mayChange: boolean
  onChange: () => void
  children: ComponentChildren
}

export function Notices({ status, mayChange, onChange, children }: NoticesProps) {
  const outages = useOutages()
  return (
    <div class="notices">
      {outages.length > 0 && (
        <p class="banner bad" role="alert">
          {describe(outages)}
        </p>
      )}
      {children}
      <ActionNotices />
      {status?.planned_change_in_progress && (
        <div class="banner warn" role="status">
          <p>A switchover or another planned change is pending: new transactions wait until the open ones have ended.</p>
          <a href="#/sessions">Show sessions</a>
        </div>
      )}
      {status?.paused && <Pause mayChange={mayChange} onDone={onChange} />}
    </div>
  )
}

function describe(outages: Outage[]): string {
  const essential = outages.filter(isEssential)
  const named = essential.length > 0 ? essential : outages
  const reason = named[0]?.reason
  const cause = essential.length > 0 ? `The present state is unknown: ${reason}.` : `A part of this page (${[...new Set(outages.map((one) => one.report))].join(', ')}) is not current: ${reason}.`
  const answers = named.flatMap((one) => one.answeredAt ?? [])
  return answers.length === 0 ? cause : `${cause} The page shows the last known state, from ${time(Math.min(...answers) / 1000)}.`
}

function Pause({ mayChange, onDone }: { mayChange: boolean; onDone: () => void }) {
  return (
    <div class="banner warn">
      <p>New transactions are paused: clients wait until an operator resumes them.</p>
      {mayChange && (
        <ActionButton
          label="Resume transactions"
          action={{
            title: 'Resume transactions',
            about: 'Waiting clients continue at once.',
            button: 'Resume',
            run: () => post('control/resume'),
            onDone,
          }}
        />
      )}
    </div>
  )
}
