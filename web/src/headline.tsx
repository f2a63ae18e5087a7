// Headline of the first page. It is green only if every report has arrived, and none shows a problem.
import type { Findings, History, Lock, Member, Node, Pool, Standby, Status, Watchdog } from './api'
import { duration, number, plural, sum } from './format'
import type { Polled } from './live'
import { withNames } from './names'
import { errorsOf, rateOf } from './overview'
import { waitingText } from './pools'
import { summary } from './state'

/** Shorter waits, in seconds, are normal. */
const LONG_LOCK_WAIT = 2
export const LONG_POOL_WAIT = 0.5

/** Shares of failed statements and of used client slots that are normal, as in the alert rules. */
const MAX_ERRORS = 0.05
const MAX_CLIENTS = 0.8

export const isLongWait = (lock: Lock) => lock.depth > 0 && (lock.duration ?? 0) > LONG_LOCK_WAIT

interface HeadlineProps {
  status: Status
  nodes: Node[]
  isStale: boolean
  history?: History
  replication: Polled<{ standbys: Standby[] }>
  doctor: Polled<Findings>
  watchdog: Polled<Watchdog>
  members: Polled<{ members: Member[] }>
  locks: Polled<{ locks: Lock[] }>
  pools: Polled<{ pools: Pool[] }>
}

/** Returns the problems apart from those of the nodes, each with the page that explains it. */
function concernsOf({ status, history, doctor, watchdog, members }: HeadlineProps, pools: Pool[], locks: Lock[]) {
  const blocked = locks.filter(isLongWait).length
  const longest = Math.max(0, ...pools.map((pool) => pool.longest_wait_seconds))
  const [errors = 0, rate = 0] = history ? [errorsOf(history).at(-1), rateOf(history).at(-1)] : []
  const queued = sum(pools, (pool) => pool.queued)
  const problems = doctor.data?.count ?? 0
  const group = watchdog.data?.status === 'off' ? undefined : watchdog.data
  const answers = members.data?.members.map((member) => member.sessions !== null) ?? []
  const lacksMember = group?.nodes.some((one) => !['leader', 'standby'].includes(one.status)) || (answers.includes(true) && answers.includes(false))
  const all: [boolean, string, string?][] = [
    [status.paused, 'New transactions are paused.'],
    [longest >= LONG_POOL_WAIT, `${waitingText(sum(pools, (pool) => pool.waiting))} for a connection, up to ${duration(longest)}.`, 'pools'],
    [queued > 0, `${waitingText(queued)} because of a rule.`, 'statements'],
    [blocked > 0, `${plural(blocked, 'session')} blocked by another one.`, 'sessions'],
    [errors > rate * MAX_ERRORS, `Clients get errors: ${number(errors)} per second.`, 'statements'],
    [status.connections > status.max_connections * MAX_CLIENTS, 'Most client slots are in use.', 'sessions'],
    [group !== undefined && !group.quorum, 'The watchdog has no quorum.'],
    [lacksMember, 'A watchdog member is missing.'],
    [problems > 0, `The setup has ${plural(problems, 'problem')}, listed below.`],
  ]
  return all.filter(([holds]) => holds).map(([, text, page]) => ({ text, page }))
}

export function Headline(props: HeadlineProps) {
  const { status, nodes, isStale, history, replication, doctor, watchdog, members, locks, pools } = props
  const cluster = summary(nodes, replication.data?.standbys ?? [])
  const concerns = concernsOf(props, pools.data?.pools ?? [], locks.data?.locks ?? [])
  const reports = [replication, doctor, watchdog, members, locks, pools]
  const isKnown = !isStale && history !== undefined && doctor.data?.count !== null && reports.every((one) => one.data && one.error === undefined)
  const tone = cluster.tone !== 'good' ? cluster.tone : concerns.length > 0 ? 'warn' : isKnown ? 'good' : 'off'
  const ofNodes = [cluster.title, ...cluster.details].map((text) => ({ text, page: undefined }))
  const lines = (cluster.tone === 'good' ? [...concerns, ...ofNodes] : [...ofNodes, ...concerns]).map(({ text, page }) => (
    <>
      {text} {page && <a href={`#/${page}`}>Show {page}</a>}
    </>
  ))
  const refusal = status.failover_refusal
  return (
    <section class={`summary ${tone}`}>
      <h1 aria-live="polite">{lines[0]}</h1>
      {refusal && <p>No standby is promoted: {withNames(refusal.reason)}.</p>}
      {refusal?.command && (
        <p>
          To accept the loss, run <code>{refusal.command}</code>
        </p>
      )}
      {lines.slice(1).map((text) => (
        <p>{text}</p>
      ))}
      {!isKnown && <p class="hint">Some checks have no result yet.</p>}
    </section>
  )
}
