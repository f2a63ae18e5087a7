// Configuration: changes that are not in force, and values that differ from the default.
import { useState } from 'preact/hooks'
import { ActionButton } from './action'
import { type Parameter, type PendingChanges, post, type Status } from './api'
import { plural, time } from './format'
import { usePolled } from './live'

interface SettingsPageProps {
  status?: Status
  mayChange: boolean
}

export function SettingsPage({ status, mayChange }: SettingsPageProps) {
  const parameters = usePolled('config', 30)
  const pending = usePolled('pending-changes', 10)
  const [filter, setFilter] = useState('')
  const [isComplete, setComplete] = useState(false)
  if (parameters.data === undefined) return <p class="empty">{parameters.error ? 'There is no data yet.' : 'Loading …'}</p>
  const all = parameters.data.parameters
  const isWanted = ({ name, value, description }: Parameter) => `${name} ${value} ${description}`.toLowerCase().includes(filter.toLowerCase())
  const shown = all.filter(isComplete || filter !== '' ? isWanted : (parameter) => isChanged(parameter, all))
  const refresh = () => {
    parameters.refresh()
    pending.refresh()
  }
  return (
    <>
      <h1>Settings</h1>
      <div class="bar">
        {status && (
          <p>
            pgbalancer {status.version}, started {time(status.started_at)}
          </p>
        )}
        {mayChange && (
          <ActionButton
            label="Reload the configuration"
            action={{
              title: 'Reload the configuration',
              about: 'Changed values take effect at once, except for those that need a restart. No client is disconnected.',
              button: 'Reload',
              run: () => post('control/reload'),
              onDone: refresh,
            }}
          />
        )}
      </div>
      {pending.data && <Pending pending={pending.data} />}
      <section>
        <div class="bar">
          <h2>{plural(shown.length, isComplete || filter !== '' ? 'parameter' : 'changed parameter')}</h2>
          <input
            type="search"
            placeholder="Name or description"
            aria-label="Filter parameters"
            value={filter}
            onInput={(event) => setFilter(event.currentTarget.value)}
          />
          <label class="check">
            <input type="checkbox" checked={isComplete} onChange={(event) => setComplete(event.currentTarget.checked)} />
            Show all
          </label>
        </div>
        <table class="parameters">
          <thead>
            <tr>
              <th scope="col">Parameter</th>
              <th scope="col">Value</th>
              <th scope="col">Default</th>
            </tr>
          </thead>
          <tbody>
            {shown.map((parameter) => (
              <tr key={parameter.name}>
                <td>
                  <code>{parameter.name}</code>
                  <small>{parameter.description}</small>
                </td>
                <td class={parameter.value === parameter.default ? undefined : 'changed'}>{parameter.value || '–'}</td>
                <td>{parameter.default || '–'}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </section>
    </>
  )
}

/** Value of passwords and keys. */
const HIDDEN = '*****'

/** True if the value differs from the default, and from that of all nodes if it belongs to one node. */
function isChanged({ name, value, default: normal }: Parameter, all: Parameter[]): boolean {
  const common = all.find((parameter) => parameter.name === name.replace(/\d+$/, '') && parameter.name !== name)
  return value !== normal && value !== HIDDEN && value !== common?.value
}

/** Values in the file that are not in force. */
function Pending({ pending }: { pending: PendingChanges }) {
  if (pending.error !== null) {
    return <p class="banner bad">The configuration file has an error, so a reload changes nothing: {pending.error}</p>
  }
  if (pending.parameters.length === 0) return null
  return (
    <section class="card pending">
      <h2>{plural(pending.parameters.length, 'value')} in the configuration file {pending.parameters.length === 1 ? 'is' : 'are'} not in force</h2>
      <table>
        <thead>
          <tr>
            <th scope="col">Parameter</th>
            <th scope="col">In force</th>
            <th scope="col">In the file</th>
            <th scope="col">Needs</th>
          </tr>
        </thead>
        <tbody>
          {pending.parameters.map((parameter) => (
            <tr key={parameter.name}>
              <td>
                <code>{parameter.name}</code>
              </td>
              <td>{parameter.value || '–'}</td>
              <td>{parameter.new_value || '–'}</td>
              <td>{parameter.needs_restart ? <span class="state warn">restart</span> : 'reload'}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  )
}
