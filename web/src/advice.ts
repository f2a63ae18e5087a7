// What to change so that a standby can serve a read, by routing rule. doc/why-primary.md has all details.
import type { Cause, Statement } from './api'
import { percent, plural, sum } from './format'

export const ADVICE: Record<string, string> = {
  read: 'The primary gets a share of the reads, too. Set its weight to 0 to change that.',
  transaction_wrote: 'Read before the first write of the transaction, or in another transaction.',
  serializable: 'Use REPEATABLE READ if that is enough: standbys do not support SERIALIZABLE.',
  writable_snapshot: 'Add READ ONLY to BEGIN if the transaction does not write.',
  transaction_on_primary: 'Send BEGIN as a separate statement.',
  transaction_time: 'Add READ ONLY to BEGIN if the transaction does not write.',
  volatile_function: 'If the function only reads, declare it STABLE.',
  write_function: 'Remove the function from write_function_list if it only reads.',
  not_read_only_function: 'Empty read_only_function_list: then the catalog decides.',
  refused: 'A function in the statement writes, although it is declared STABLE. Declare it VOLATILE.',
  temp_table: 'Use a CTE or a subquery instead of the temporary table.',
  unlogged_table: 'Standbys have no unlogged tables. ALTER TABLE … SET LOGGED changes that.',
  first_letter: 'Write the comment at the end, or set allow_sql_comments = on.',
  multi_statement: 'Send each statement separately.',
  not_parsed: 'Check the syntax. Unknown syntax runs on the primary.',
  row_locks: 'Remove FOR UPDATE or FOR SHARE if the lock is not needed.',
  load_balance_off: 'Set load_balance_mode = on. It needs a restart.',
  primary_pattern: 'Change primary_routing_query_pattern_list.',
  delay_over: 'Raise delay_threshold, or find out why the standby lags.',
  only_node: 'Repair and attach the other nodes.',
}

/** Smaller shares of the calls are not worth a change. */
const MIN_SHARE = 0.05

export interface Advice {
  text: string
  remedy: string
  /** Words that find the statements. */
  filter: string
}

export function causeText({ name, detail }: Cause): string {
  // The detail of a pin may be only the name of a setting or function.
  return detail.includes(' ') ? detail : `${name.replaceAll('_', ' ')} ${detail}`.trim()
}

/** Adds up equal causes. The most frequent one comes first. */
function totals(causes: (Cause | null)[]): Cause[] {
  const found = new Map<string, Cause>()
  for (const cause of causes.filter((cause) => cause !== null)) {
    found.set(causeText(cause), { ...cause, calls: cause.calls + (found.get(causeText(cause))?.calls ?? 0) })
  }
  return [...found.values()].sort((one, other) => other.calls - one.calls)
}

/** Returns the changes that would move the most reads to standbys, and free the most connections. */
export function adviceFor(statements: Statement[], hasStandbys: boolean): Advice[] {
  const reads = statements.filter((one) => one.is_read)
  const count = sum(reads, (one) => one.calls)
  const advice = (cause: Cause, text: string, remedy = '') => ({ text: `${text}: ${causeText(cause)}.`, remedy, filter: causeText(cause) })
  const routes = totals(reads.map((one) => one.route))
    .filter(({ name, calls }) => hasStandbys && name !== 'read' && name in ADVICE && calls >= count * MIN_SHARE)
    .map((cause) => advice(cause, `${percent(cause.calls / count)} of the reads use the primary`, ADVICE[cause.name]))
  const pins = totals(statements.map((one) => one.pin)).map((cause) =>
    advice(cause, `${plural(cause.calls, 'call')} pinned a session`, 'Other clients cannot use its connection. Keep such state within one transaction.'),
  )
  return [...routes.slice(0, 3), ...pins.slice(0, 2)]
}
