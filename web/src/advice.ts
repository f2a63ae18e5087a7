// What to change so that a standby can serve a read, or clients can share a connection. doc/read-routing.md and doc/pooling.md have all details.
import type { Cause, Statement } from './api'
import { percent, plural, sum } from './format'
import { allNodes, hasSeveralNodes, withNames } from './names'
import { isInUse } from './state'

/** Rules that leave the node to load balancing. */
const BALANCED = ['read', 'balance_node']

const ROUTE_REMEDIES: Record<string, string> = {
  transaction_wrote: 'Read before the first write of the transaction, or in another transaction.',
  serializable: 'Use REPEATABLE READ if that is enough: standbys do not support SERIALIZABLE.',
  writable_snapshot: 'Add READ ONLY to BEGIN if the transaction does not write.',
  writable_transaction:
    'Add READ ONLY to BEGIN, or turn on balance_writable_transactions, for all clients or by a rule. Its price: a transaction ' +
    'holds two connections, can fail with its standby, and its reads lock no table on the primary and may miss writes that bypass pgbalancer.',
  copy_to: 'Run it in a READ ONLY transaction if the client can repeat it after an error.',
  transaction_on_primary: 'Send BEGIN as a separate statement.',
  transaction_time: 'Add READ ONLY to BEGIN if the transaction does not write.',
  volatile_function: 'If the function only reads, declare it STABLE.',
  write_function: 'Remove the function from write_function_list if it only reads.',
  not_read_only_function: 'Empty read_only_function_list: then the catalog decides.',
  refused: 'A function in the statement writes, although it is declared STABLE. Declare it VOLATILE.',
  recovery_conflict: 'Set hot_standby_feedback = on. The primary then keeps dead rows for long reads.',
  temp_table: 'Use a CTE or a subquery instead of the temporary table.',
  unlogged_table: 'Standbys have no unlogged tables. ALTER TABLE … SET LOGGED changes that.',
  first_letter: 'Write the comment at the end, or set allow_sql_comments = on.',
  multi_statement: 'Send each statement separately.',
  not_parsed: 'Check the syntax. Unknown syntax runs on the primary.',
  row_locks: 'Remove FOR UPDATE or FOR SHARE if the lock is not needed.',
  load_balance_off: 'Set load_balance_mode = on. It needs a restart.',
  primary_pattern: 'Change primary_routing_query_pattern_list.',
  unknown_function: 'Check the name of the function, and the database.',
  redirect_list: 'Change the redirect preference list that names this user, database or application.',
  operator_route: 'Change or remove the rule.',
  delay_over: 'Find out why the standby lags, or allow a longer delay.',
}

const PIN_REMEDIES: Record<string, string> = {
  temporary_object: 'Drop it after its use, for example by ON COMMIT DROP.',
  advisory_lock: 'Use pg_advisory_xact_lock() if the lock can end with its transaction.',
  listen: 'Send LISTEN as a separate statement.',
  cursor: 'Close the cursor early, or declare it without HOLD.',
  prepared_statement: 'DEALLOCATE it after its use.',
  setting: 'Use SET LOCAL or set_config(…, true).',
  unknown_state: 'DISCARD ALL frees the connection.',
  write: 'With pool_mode = transaction, writers share connections, too.',
}

/** Smaller shares of the calls are not worth a change. */
const MIN_SHARE = 0.05

export interface Advice {
  text: string
  remedy: string
  /** Words that find the statements. */
  filter: string
}

/** Returns what to change about a routing rule, if that helps with the nodes as they are now. */
export function routeRemedy(rule: string): string {
  const others = allNodes().filter((node) => !['primary', 'main'].includes(node.role))
  const unused = others.filter((node) => !isInUse(node)).map((node) => node.name)
  // The counts are totals since the start, so the nodes may be back already.
  if (rule === 'only_node') return hasSeveralNodes() && unused.length > 0 ? `Bring ${unused.join(', ')} back into use.` : ''
  if (unused.length === others.length) return ''
  if (!BALANCED.includes(rule)) return ROUTE_REMEDIES[rule] ?? ''
  if (others.every((node) => node.weight === 0)) return 'Give a standby a weight above 0.'
  return allNodes().some((node) => node.role === 'primary' && node.weight > 0) ? 'Set the weight of the primary to 0 if it should get no share. Redirect lists override the weights.' : ''
}

export function causeText({ name, text }: Pick<Cause, 'name' | 'text'>): string {
  return BALANCED.includes(name) ? 'any server can run this read' : withNames(text)
}

/** Adds up equal causes. The most frequent one comes first. */
function totals(causes: (Cause | null)[]): Cause[] {
  const found = new Map<string, Cause>()
  for (const cause of causes.filter((cause) => cause !== null)) {
    found.set(causeText(cause), { ...cause, calls: cause.calls + (found.get(causeText(cause))?.calls ?? 0) })
  }
  return [...found.values()].sort((one, other) => other.calls - one.calls)
}

/** Tells how many reads of writable transactions would move: the primary would keep the share of its weight. */
function gainOf({ name, calls }: Cause): string {
  const nodes = allNodes().filter(isInUse)
  const ofStandbys = sum(nodes, (node) => (node.role === 'primary' ? 0 : node.weight))
  if (name !== 'writable_transaction' || ofStandbys === 0) return ''
  return `About ${plural(Math.round((calls * ofStandbys) / sum(nodes, (node) => node.weight)), 'read')} could have used a standby. `
}

/** Returns the changes that would move the most reads to standbys, and free the most connections. */
export function adviceFor(statements: Statement[]): Advice[] {
  const reads = statements.filter((one) => one.is_read)
  const count = sum(reads, (one) => one.calls)
  const advice = (cause: Cause, text: string, remedy = '') => ({ text: `${text} ${causeText(cause)}.`, remedy, filter: causeText(cause) })
  const routes = totals(reads.map((one) => one.route))
    .filter(({ name, calls }) => !BALANCED.includes(name) && routeRemedy(name) !== '' && calls >= count * MIN_SHARE)
    .map((cause) => advice(cause, `${percent(cause.calls / count)} of the reads use the primary:`, gainOf(cause) + routeRemedy(cause.name)))
  const pins = totals(statements.map((one) => one.pin)).map((cause) =>
    advice(cause, `${plural(cause.calls, 'call')} made a client keep its connection, because of`, PIN_REMEDIES[cause.name]),
  )
  return [...routes.slice(0, 3), ...pins.slice(0, 2)]
}
