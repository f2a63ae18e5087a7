// Requests to the REST API, and short names for the generated types of its responses.
import type { Responses } from './responses'

export type Status = Responses['status']
export type Node = Responses['nodes']['nodes'][number] & { incidentLag?: string; isSlow?: boolean }
export type Standby = Responses['replication']['standbys'][number]
export type History = Responses['history']
export type NodeHistory = History['nodes'][number]
export type Event = Responses['events']['events'][number]
export type Incident = NonNullable<Event['incident']>
export type Statement = Responses['statements']['statements'][number]
export type Slowdown = Responses['statements/slower']['statements'][number]
export type Cause = NonNullable<Statement['route']>
export type Rule = Responses['statements/rules']['rules'][number]
export type Pool = Responses['pools/usage']['pools'][number]
export type NodeUsage = Pool['nodes'][number]
export type Findings = Responses['doctor']
export type Member = Responses['members']['members'][number]
export type Session = Responses['sessions']['sessions'][number]
export type Lock = Responses['locks']['locks'][number]
export type Route = Responses['route']
export type Score = Route['scores'][number]
export type GainReport = Responses['gain']
export type StandbyUse = NonNullable<GainReport['standbys']>
export type Balancing = Responses['ai-stats']
export type Parameter = Responses['config']['parameters'][number]
export type PendingChanges = Responses['pending-changes']
export type Watchdog = Responses['watchdog/info']
export type Identity = Responses['auth/identity']
export type ActionResult = Responses['control/pause'] & Partial<Responses['control/reload']>

/** Error response of the server, or a failure to get a response. */
export class RequestError extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message)
  }
}

/** The selected cluster, if the service has several. */
export const CLUSTER = new URLSearchParams(location.search).get('cluster')

const TOKEN = 'pgbalancer-token'

/** Time limit for reports in milliseconds. Actions have none: a switchover may take minutes. */
export const REPORT_TIMEOUT = 10_000

/** Called when the server wants a login. `reason` says why it has refused the token, and is empty if there was none. */
let onUnauthorized: (reason: string) => void = () => {}

export function setUnauthorizedHandler(handler: typeof onUnauthorized) {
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
  const isLogin = ['auth/login', 'auth/link'].includes(path)
  const token = sessionStorage.getItem(TOKEN)
  const headers: Record<string, string> = token === null ? {} : { Authorization: `Bearer ${token}` }
  const isOfService = path === 'clusters' || path.startsWith('auth/')
  const prefix = CLUSTER === null || isOfService ? '' : `clusters/${encodeURIComponent(CLUSTER)}/`
  let response: Response
  try {
    response = await fetch(`${prefix}api/v1/${path}`, { ...init, headers })
  } catch {
    throw new RequestError(0, 'pgbalancer does not answer')
  }
  const body = await response.json().catch(() => undefined)
  if (response.ok && body === undefined) throw new RequestError(0, 'the answer of pgbalancer is incomplete')
  if (response.ok) return body
  const message: string = body?.message ?? `the server answered with status ${response.status}`
  if (response.status === 401 && !isLogin) {
    // Several requests fail with the same token, and the user may have logged in or out meanwhile.
    const isCurrent = sessionStorage.getItem(TOKEN) === token
    if (isCurrent && token !== null) {
      setToken(null)
      // The rest of the message is advice for scripts.
      onUnauthorized(message.replace(/; POST .*/, ''))
    } else if (isCurrent && path !== 'auth/identity') {
      onUnauthorized('')
    }
    // A report may be open to the new login, or to this host without any.
    if (init.method === undefined && sessionStorage.getItem(TOKEN) !== token) return send(path, init)
  }
  throw new RequestError(response.status, message)
}

export function get<P extends keyof Responses>(path: P, query = ''): Promise<Responses[P]> {
  return send(path + query, { signal: AbortSignal.timeout(REPORT_TIMEOUT) }) as Promise<Responses[P]>
}

export function post<T>(path: string, body: unknown = {}): Promise<T> {
  return send(path, { method: 'POST', body: JSON.stringify(body) }) as Promise<T>
}
