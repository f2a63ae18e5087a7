// Requests to the REST API, and the types of its responses. doc/ref/rest.md describes the fields.

export interface Status {
  uptime: number
  version: string
  connections: number
  max_connections: number
  primary: number | null
  clustering_mode: string
  paused: boolean
  started_at: number
  failover_refusal: { reason: string; command: string | null } | null
}

export interface Node {
  id: number
  host: string
  port: number
  status: string
  state: string
  fault: string
  role: string
  role_reason: string
  reason: string
  weight: number
  pg_status: string
  replication_lag_bytes: number | null
  replication_lag_seconds: number | null
  replication_state: string
  replication_sync_state: string
  connections: number
  last_status_change: number | null
}

export interface Standby {
  node: number
  upstream: number | null
  unreceived_bytes: number | null
  unreplayed_bytes: number | null
  cause: string | null
  explanation: string
}

export interface NodeHistory {
  node: number
  state: (string | null)[]
  statements: (number | null)[]
  reads: (number | null)[]
  errors: (number | null)[]
  latency_ms: (number | null)[]
  lag_seconds: (number | null)[]
  lag_bytes: (number | null)[]
}

export interface History {
  interval: number
  last: number
  at: number[]
  clients: number[]
  waiting: number[]
  own_errors: number[]
  busiest: { statement: string; calls: number; load: number }[][]
  busiest_now: { statement: string; calls: number; load: number }[]
  primary: (number | null)[]
  nodes: NodeHistory[]
}

export interface Event {
  failover?: number
  id: number
  at: number
  kind: string
  node: number | null
  old: string
  new: string
  reason: string
}

export interface Cause {
  name: string
  detail: string
  calls: number
}

export interface Statement {
  fingerprint: string | null
  database: string
  user: string
  text: string
  calls: number
  errors: number
  rows: number
  total_ms: number
  p50_ms: number | null
  p95_ms: number | null
  p99_ms: number | null
  wait_ms: number
  cache_hits: number
  batched: number
  prepared: number
  saved_ms: number
  nodes: { node: number; calls: number }[]
  is_read: boolean
  route: Cause | null
  pin: Cause | null
  obstacle: Cause | null
}

export interface Rule {
  name: string
  fingerprint: string | null
  user: string | null
  database: string | null
  count_only: boolean
  reason: string
  expires_at: number | null
  conditions: string
  actions: string
  matched: number
  running: number
  waiting: number
}

export interface NodeUsage {
  node: number
  used: number
  pinned: number
  idle: number
  allowed: number | null
}

export interface Pool {
  database: string
  user: string
  mode: string
  clients: number
  waiting: number
  queued: number
  longest_wait_seconds: number
  nodes: NodeUsage[]
}

export interface Findings {
  count: number | null
  problems: { nodes: number[]; problem: string; solution: string }[]
  rehearsal: { node: number; is_ready: boolean | null; effects: string[]; problems: Findings['problems']; unknown: string[] }[]
}

export interface Member {
  number: number
  name: string
  sessions: number | null
  connections: number | null
  paused: boolean | null
}

export interface Session {
  id: string
  member?: string
  user: string
  system_user: string | null
  database: string
  application: string
  client: string
  state: string
  connected_at: number
  servers: { node: number; pid: number }[]
  statement: string | null
  duration: number | null
  wait: string | null
  fingerprint: string | null
  pinned_by: string | null
  blocked_by: number[]
}

export interface Lock {
  node: number
  backend_pid: number
  depth: number
  blocked_by: number[]
  lock: string | null
  session: string | null
  client: string | null
  user: string
  database: string
  application: string
  state: string | null
  duration: number | null
  statement: string | null
}

export interface Score {
  node_id: number
  expected_ms: number
  in_flight: number
  health: number
  share: number
}

export interface Route {
  node: number | null
  target: string
  rule: string
  reason: string
  candidates: number[]
  scores: Score[]
  assumed: string[]
}

export interface Adaptive {
  enabled: boolean
  algorithm: string
  total_queries: number
  ai_routed_queries: number
  exploration_queries: number
  backends: {
    id: number
    avg_response_time: number
    current_load: number
    error_rate: number
    health_score: number
    in_flight: number
    slowness: number
    warm: number
    chosen_queries: number
  }[]
}

export interface Parameter {
  name: string
  value: string
  default: string
  description: string
}

export interface PendingChanges {
  parameters: { name: string; value: string; new_value: string; needs_restart: boolean }[]
  error: string | null
}

export interface Watchdog {
  status: string
  quorum: boolean | null
  own: number | null
  leader: number | null
  escalated: boolean
  nodes: { id: number; host: string; pgpool_port: number; status: string; since: number | null; priority: number }[]
}

export interface Identity {
  user: string
  role: string
  may_change: boolean
}

export interface ActionResult {
  message: string
  status: string
  changed?: string[]
  needs_restart?: string[]
}

/** Error response of the server, or a failure to get a response. */
export class RequestError extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message)
  }
}

const TOKEN = 'pgbalancer-token'

/** Time limit for reports in milliseconds. Actions have none: a switchover may take minutes. */
const REPORT_TIMEOUT = 10_000

/** Called when the server wants a login. */
let onUnauthorized = () => {}

export function setUnauthorizedHandler(handler: () => void) {
  onUnauthorized = handler
}

/** The token is lost when the tab is closed. */
export function setToken(token: string | null) {
  if (token === null) sessionStorage.removeItem(TOKEN)
  else sessionStorage.setItem(TOKEN, token)
}

export function hasToken(): boolean {
  return sessionStorage.getItem(TOKEN) !== null
}

async function send(path: string, init: RequestInit): Promise<unknown> {
  const token = sessionStorage.getItem(TOKEN)
  const headers: Record<string, string> = token === null ? {} : { Authorization: `Bearer ${token}` }
  let response: Response
  try {
    response = await fetch(`api/v1/${path}`, { ...init, headers })
  } catch {
    throw new RequestError(0, 'pgbalancer does not answer')
  }
  const body = await response.json().catch(() => undefined)
  if (response.ok && body === undefined) throw new RequestError(0, 'the answer of pgbalancer is incomplete')
  if (response.ok) return body
  if (response.status === 401 && path !== 'auth/login') {
    setToken(null)
    onUnauthorized()
  }
  throw new RequestError(response.status, body?.message ?? `the server answered with status ${response.status}`)
}

export function get<T>(path: string): Promise<T> {
  return send(path, { signal: AbortSignal.timeout(REPORT_TIMEOUT) }) as Promise<T>
}

export function post<T>(path: string, body: unknown = {}): Promise<T> {
  return send(path, { method: 'POST', body: JSON.stringify(body) }) as Promise<T>
}
