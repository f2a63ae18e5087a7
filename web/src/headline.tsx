// Headline of the first page: the worst current problem, then the others. It is green only if every report has arrived, and none shows a problem.
import { useState } from 'preact/hooks'
import type { Findings, History, Lock, Member, Node, Pool, Standby, Status, Watchdog } from './api'
import { causeOf, duration, number, plural, statementPageOf, sum, time, titleOf } from './format'
import { type Polled, useIsLost, useOutages } from './live'
import { isWorking } from './members'
import { withNames } from './names'
import { errorsOf, rateOf } from './overview'
import { waitingText } from './pools'
import { type Concern, summary } from './state'

/** Shorter waits, in seconds, are normal. */
const LONG_LOCK_WAIT = 2
export const LONG_POOL_WAIT = 0.5

/** Shares of failed statements and of used client slots that are normal, as in the alert rules. */
const MAX_ERRORS = 0.05
const MAX_CLIENTS = 0.8

/** Incidents of one kind that the headline names. History has all of them. */
const MAX_INCIDENTS = 2

/** Kinds of incidents that have their own place in `concernsOf`. All others share one, so that none is left out. */
const RANKED = ['process_silent', 'not_listening', 'blocked_pool', 'refused_logins', 'lag', 'recovery_conflict', 'node_slow', 'slow_statement']

export const isLongWait = (lock: Lock) => lock.depth > 0 && (lock.duration ?? 0) > LONG_LOCK_WAIT

interface HeadlineProps {
  status: Status
  nodes: Node[]
  history?: History
  replication: Polled<{ standbys: Standby[] }>
  doctor: Polled<Findings>
  watchdog: Polled<Watchdog>
  members: Polled<{ members: Member[] }>
  locks: Polled<{ locks: Lock[] }>
  pools: Polled<{ pools: Pool[] }>
  onSelect: (node: number) => void
}

/** Returns the problems apart from failed nodes, the worst first: those that stop clients, then those that slow them down. */
function concernsOf({ status, history, doctor, watchdog, members }: HeadlineProps, pools: Pool[], locks: Lock[], cluster: ReturnType<typeof summary>) {
  const blocked = locks.filter(isLongWait).length
  const longest = Math.max(0, ...pools.map((pool) => pool.longest_wait_seconds))
  const [errors = 0, rate = 0] = history ? [errorsOf(history).at(-1), rateOf(history).at(-1)] : []
  const queued = sum(pools, (pool) => pool.queued)
  const problems = doctor.data?.count ?? 0
  const group = watchdog.data?.status === 'off' ? undefined : watchdog.data
  const answers = members.data?.members.map((member) => member.sessions !== null) ?? []
  const lacksMember = group?.nodes.some((one) => !isWorking(one)) || (answers.includes(true) && answers.includes(false))
  const when = (holds: boolean, text: string, page?: string): Concern[] => (holds ? [{ text, page }] : [])
  const incidents = (kind: string, page?: string, shown: string[] = []): Concern[] =>
    status.incidents
      .filter((one) => one.kind === kind && !shown.includes(one.subject))
      .slice(0, MAX_INCIDENTS)
      .map((one) => ({ text: `${titleOf(one)}.`, about: `${causeOf(one)} Since ${time(one.started_at)}.`, page: page ?? statementPageOf(one) }))
  const waiting = when(longest >= LONG_POOL_WAIT, `${waitingText(sum(pools, (pool) => pool.waiting))} for a connection, up to ${duration(longest)}.`, 'pools')
  return [
    incidents('process_silent', 'history'),
    incidents('not_listening', 'history'),
    when(status.lease_wait !== null, `Writes wait: ${withNames(status.lease_wait ?? '')}.`, 'history'),
    when(status.planned_change_in_progress, 'New transactions wait for a planned change.', 'sessions'),
    when(status.paused, 'New transactions are paused.'),
    when(group !== undefined && !group.quorum, 'The watchdog has no quorum.', 'history'),
    waiting.length > 0 ? waiting : incidents('blocked_pool', 'pools'),
    incidents('refused_logins', 'history'),
    when(errors > rate * MAX_ERRORS, `Clients get errors: ${number(errors)} per second.`, 'statements'),
    when(blocked > 0, `${plural(blocked, 'session')} blocked by another one.`, 'sessions'),
    cluster.behind,
    incidents('lag', 'history', cluster.behind.map(({ node }) => `${node}`)),
    incidents('recovery_conflict', 'history'),
    incidents('node_slow', 'routing'),
    incidents('slow_statement'),
    ...[...new Set(status.incidents.map((one) => one.kind))].filter((kind) => !RANKED.includes(kind)).map((kind) => incidents(kind, 'history')),
    when(queued > 0, `Rules have queued ${plural(queued, 'statement')}.`, 'statements'),
    when(status.connections > status.max_connections * MAX_CLIENTS, 'Most client slots are in use.', 'sessions'),
    when(lacksMember, 'A watchdog member is missing.', 'history'),
    cluster.remarks,
    when(problems > 0, `The setup has ${plural(problems, 'problem')}, listed below.`),
  ].flat()
}

export function Headline(props: HeadlineProps) {
  const { status, nodes, history, replication, doctor, watchdog, members, locks, pools, onSelect } = props
  // Only a phone folds the explanation and the further lines.
  const [isUnfolded, setUnfolded] = useState(false)
  const outages = useOutages()
  if (useIsLost()) {
    return (
      <section class="summary off">
        <h1 aria-live="polite">The state of the cluster is unknown.</h1>
      </section>
    )
  }
  const cluster = summary(nodes, replication.data?.standbys ?? [])
  const concerns = concernsOf(props, pools.data?.pools ?? [], locks.data?.locks ?? [], cluster)
  const reports = [replication, doctor, watchdog, members, locks, pools]
  const isKnown = outages.length === 0 && history !== undefined && doctor.data?.count !== null && reports.every((one) => one.data)
  const tone = !cluster.hasPrimary || cluster.failures.length > 0 ? 'bad' : concerns.length > 0 ? 'warn' : isKnown ? 'good' : 'off'
  const all = [...cluster.failures, ...concerns]
  const ordered = cluster.hasPrimary ? [...all, { text: cluster.title }] : [{ text: cluster.title, page: 'history' }, ...all]
  const lines = ordered.map(({ text, about, page, node }: Concern) => (
    <>
      {text} {page && <a href={`#/${page}`}>Show {page.split('?')[0]}</a>}
      {node !== undefined && (
        <button type="button" onClick={() => onSelect(node)}>
          Show node
        </button>
      )}
      {about && <small class="further"> {about}</small>}
    </>
  ))
  const refusal = status.failover_refusal
  return (
    <section class={`summary ${tone} ${isUnfolded ? '' : 'brief'}`}>
      <h1 aria-live="polite">{lines[0]}</h1>
      {refusal && <p>No standby is promoted: {withNames(refusal.reason)}.</p>}
      {refusal?.command && (
        <p>
          To accept the loss, run <code>{refusal.command}</code>
        </p>
      )}
      {lines.slice(1).map((text) => (
        <p class="further">{text}</p>
      ))}
      {lines.length > 1 && (
        <button type="button" class="unfold" aria-expanded={isUnfolded} onClick={() => setUnfolded(!isUnfolded)}>
          Details
        </button>
      )}
      {!isKnown && <p class="hint">Some checks have no result yet.</p>}
    </section>
  )
}
