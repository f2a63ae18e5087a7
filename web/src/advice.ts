// What to change so that a standby can serve a read, or clients can share a connection. doc/read-routing.md and doc/pooling.md have all details.
import type { Cause, Statement } from './api'
import { plural } from './format'
import { allNodes, hasSeveralNodes, sentenceOf } from './names'
import { REMEDIES } from './responses'
import { isInUse } from './state'

/** Rules that leave the node to load balancing. */
const BALANCED = ['read', 'balance_node', 'long_read', 'catch_up']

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

export interface Advice {
  text: string
  remedy: string
  /** Words that find the statements. */
  filter: string
}

/** Returns what to change about a routing rule, if that helps with the nodes as they are now. */
export function routeRemedy(rule: string): string {
  const others = allNodes().filter((node) => !['primary', 'main'].includes(node.role))
  const unused = others.filter((node) => !isInUse(node) && node.state !== 'unknown').map((node) => node.name)
  // The counts are totals since the start, so the nodes may be back already.
  if (rule === 'only_node') return hasSeveralNodes() && unused.length > 0 ? `Bring ${unused.join(', ')} back into use.` : ''
  if (unused.length === others.length) return ''
  if (!BALANCED.includes(rule)) return REMEDIES[rule] ?? ''
  if (others.every((node) => node.weight === 0)) return 'Give a standby a weight above 0.'
  return allNodes().some((node) => node.role === 'primary' && node.weight > 0) ? 'Set the weight of the primary to 0 if it should get no share. Redirect lists override the weights.' : ''
}

export function causeText({ name, text }: Pick<Cause, 'name' | 'text'>): string {
  return BALANCED.includes(name) ? 'any server can run this read' : sentenceOf(name, text)
}

/** Adds up equal causes. The most frequent one comes first. */
function totals(causes: (Cause | null)[]): Cause[] {
  const found = new Map<string, Cause>()
  for (const cause of causes.filter((cause) => cause !== null)) {
    found.set(causeText(cause), { ...cause, calls: cause.calls + (found.get(causeText(cause))?.calls ?? 0) })
  }
  return [...found.values()].sort((one, other) => other.calls - one.calls)
}

/** Returns the changes that would free the most connections. */
export function adviceFor(statements: Statement[]): Advice[] {
  const pins = totals(statements.map((one) => one.pin)).slice(0, 2)
  return pins.map((cause) => ({
    text: `${plural(cause.calls, 'call')} made a client keep its connection, because of ${causeText(cause)}.`,
    remedy: PIN_REMEDIES[cause.name] ?? '',
    filter: causeText(cause),
  }))
}
