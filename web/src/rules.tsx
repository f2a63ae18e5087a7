// Rules for statements: the form that creates one, and the list.
import type { JSX } from 'preact'
import { useState } from 'preact/hooks'
import { ActionButton, Subject } from './action'
import { type ActionResult, post, type Rule, type Statement } from './api'
import { number, time } from './format'
import { allNodes, hasSeveralNodes, withNames } from './names'

interface Effect {
  label: string
  /** Label and default of its number. */
  amount?: [string, number]
  /** Fields besides the number. */
  Fields?: () => JSX.Element
  needsStandbys?: boolean
  body: (amount: number, fields: FormData) => object
}

function NodeFields() {
  return (
    <>
      <div role="group" aria-label="Nodes for its reads">
        {allNodes().map((node) => (
          <label class="check" key={node.id}>
            <input type="checkbox" name="node" value={node.id} />
            {node.name} ({node.role})
          </label>
        ))}
      </div>
      <div class="pair">
        <label>
          Seconds that reads may lag
          <input type="number" name="lag" min="1" placeholder="none" />
        </label>
        <label>
          Instead for all reads of the user
          <input type="text" name="user" />
        </label>
      </div>
      <label class="check">
        <input type="checkbox" name="no_primary" />
        Let a read fail rather than fall back on the primary
      </label>
    </>
  )
}

/** Without a chosen node, all standbys serve the reads. */
function bodyForNodes(_: number, fields: FormData): object {
  const nodes = fields.getAll('node').map(Number)
  const user = fields.get('user')
  return {
    ...(nodes.length > 0 ? { nodes } : { route: 'standby' }),
    ...(user ? { user, statement: undefined } : {}),
    max_lag_seconds: Number(fields.get('lag')) || undefined,
    no_primary: fields.has('no_primary'),
  }
}

const EFFECTS: Effect[] = [
  { label: 'Run only a few at once; the others wait', amount: ['At most at once', 2], body: (max_concurrent) => ({ max_concurrent }) },
  { label: 'Cancel it after a time', amount: ['Milliseconds', 1000], body: (timeout_ms) => ({ timeout_ms }) },
  { label: 'Use only standbys', needsStandbys: true, body: () => ({ route: 'standby' }) },
  { label: 'Choose its nodes, and the lag that it accepts', needsStandbys: true, Fields: NodeFields, body: bodyForNodes },
  { label: 'Use only the primary', needsStandbys: true, body: () => ({ route: 'primary' }) },
  { label: 'Never prepare it automatically', body: () => ({ no_prepare: true }) },
  { label: 'Keep its plan even if rows tie; pages of a list may then miss or repeat rows', body: () => ({ allow_ties: true }) },
  { label: 'Reject it with an error', body: () => ({ reject: true }) },
]

function RuleFields() {
  const [chosen, choose] = useState(0)
  const { amount, Fields } = EFFECTS[chosen] ?? {}
  return (
    <>
      <div role="radiogroup" aria-label="Effect">
        {EFFECTS.map(({ label, needsStandbys }, at) => (hasSeveralNodes() || !needsStandbys) && (
          <label class="check">
            <input type="radio" name="effect" value={at} checked={at === chosen} onChange={() => choose(at)} />
            {label}
          </label>
        ))}
      </div>
      {Fields && <Fields />}
      <div class="pair">
        <label>
          Ends
          <select name="seconds">
            <option value="3600">in 1 hour</option>
            <option value="86400">in 1 day</option>
            <option value="">when it is removed</option>
          </select>
        </label>
        {amount && (
          <label key={chosen}>
            {amount[0]}
            <input type="number" name="amount" min="1" required defaultValue={amount[1]} />
          </label>
        )}
      </div>
      <label class="check">
        <input type="checkbox" name="count" />
        Try it first: only count the matching calls
      </label>
    </>
  )
}

export function LimitButton({ statement, rules, onDone }: { statement: Pick<Statement, 'fingerprint' | 'text'>; rules: Rule[]; onDone: () => void }) {
  const old = rules.find((rule) => rule.name === statement.fingerprint)
  const run = (fields: FormData) =>
    post<ActionResult>('statements/rules', {
      statement: statement.fingerprint,
      ...EFFECTS[Number(fields.get('effect'))]?.body(Number(fields.get('amount')), fields),
      count_only: fields.has('count'),
      expires_in_seconds: Number(fields.get('seconds')) || undefined,
    })
  const about = `The rule applies to all users and databases, whatever the values are.${old ? ` It replaces the rule "${old.actions}".` : ''}`
  const subject = <Subject statement={statement.text || statement.fingerprint} />
  return <ActionButton label="Limit" action={{ title: 'Limit this statement', subject, about, button: 'Apply rule', fields: <RuleFields />, run, onDone }} />
}

export function RuleBadge({ rule }: { rule: Rule }) {
  if (rule.is_disabled) return <span class="state">disabled</span>
  return <span class={rule.count_only ? 'state' : 'state warn'}>{withNames(rule.count_only ? `only counts: ${rule.actions}` : rule.actions)}</span>
}

interface RuleListProps {
  rules: Rule[]
  statements: Statement[]
  mayChange: boolean
  onDone: () => void
}

export function RuleList({ rules, statements, mayChange, onDone }: RuleListProps) {
  if (rules.length === 0) return null
  const textOf = (rule: Rule) => (rule.fingerprint && statements.find((one) => one.fingerprint === rule.fingerprint)?.text) || rule.name
  return (
    <section class="card notes" aria-label="Rules">
      <h2>Rules</h2>
      {rules.map((rule) => (
        <div class="note" key={rule.name}>
          <div class="statement">
            <code>{textOf(rule)}</code>
            <small>
              <RuleBadge rule={rule} /> {number(rule.matched)} matched · {rule.running} running · {rule.waiting} waiting ·{' '}
              {[rule.expires_at && `ends ${time(rule.expires_at)}`, rule.conditions, rule.reason].filter(Boolean).join(' · ')}
            </small>
            {rule.no_effect !== '' && !rule.count_only && <small>No effect: {rule.no_effect}</small>}
          </div>
          {mayChange && (
            <ActionButton
              label="Remove"
              action={{
                title: `Remove the rule ${rule.name}`,
                subject: rule.fingerprint && <Subject statement={textOf(rule)} />,
                about: rule.is_disabled ? 'The version that has set it will not apply it either.' : `"${rule.actions}" no longer applies to ${rule.conditions}.`,
                button: 'Remove rule',
                run: () => post('statements/rules/drop', { name: rule.name }),
                onDone,
              }}
            />
          )}
        </div>
      ))}
    </section>
  )
}
