// Explains where a statement runs and why, and shows what adaptive load balancing has learned.
import { useEffect, useState } from 'preact/hooks'
import { causeText, routeRemedy } from './advice'
import { type Event, type History, type Node, post, type Route, type Score } from './api'
import { AdaptiveState } from './balancing'
import { duration, number, percent } from './format'
import { usePolled } from './live'
import { hasSeveralNodes, nameOf, withNames } from './names'
import { Placement } from './placement'

interface RoutingPageProps {
  nodes: Node[]
  history?: History
  events?: Event[]
  query: URLSearchParams
}

export function RoutingPage({ nodes, history, events, query }: RoutingPageProps) {
  const [route, setRoute] = useState<Route | string>()
  const sql = query.get('sql') ?? ''
  // The fingerprint of a statement of which only the start is known. That start would be explained as a syntax error.
  const shortened = query.get('shortened')
  const isOnlyStart = (text?: string) => shortened !== null && text?.replaceAll('\r', '') === sql.replaceAll('\r', '')
  const explain = async ({ read_only_port, shortened: _, ...fields }: Record<string, string>) => {
    if (isOnlyStart(fields.sql)) return setRoute(undefined)
    const body = { ...Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== '')), ...(read_only_port && { read_only_port: true }) }
    setRoute(await post<Route>('route', body).catch((error: Error) => error.message))
  }
  useEffect(() => {
    if (sql !== '') void explain(Object.fromEntries(query))
  }, [query.toString()])
  const submit = (event: SubmitEvent) => {
    event.preventDefault()
    const fields = new FormData(event.target as HTMLFormElement)
    void explain(Object.fromEntries([...fields].map(([name, value]) => [name, String(value)])))
  }
  return (
    <>
      <h1>Where does a statement run?</h1>
      <form class="card route" onSubmit={submit} key={query.toString()}>
        <label>
          Statement
          <textarea name="sql" rows={4} required spellcheck={false} defaultValue={sql} placeholder="SELECT * FROM orders FOR UPDATE" />
        </label>
        <div class="fields">
          <label>
            Database
            <input name="database" defaultValue={query.get('database') ?? ''} />
          </label>
          <label>
            User
            <input name="user" defaultValue={query.get('user') ?? ''} />
          </label>
          <label>
            Application
            <input name="application" defaultValue={query.get('application') ?? ''} />
          </label>
          <button type="submit" class="primary">
            Explain
          </button>
        </div>
        <label class="check">
          <input type="checkbox" name="read_only_port" />
          The client connects to the read-only port
        </label>
        <p class="hint">The statement does not run. The answer is that for a new session, outside a transaction.</p>
      </form>
      <div aria-live="polite">{typeof route === 'string' ? <p class="banner bad">{route}</p> : route && <RouteResult route={route} nodes={nodes} />}</div>
      {shortened !== null && route === undefined && <ShortenedStatement fingerprint={shortened} query={query} />}
      {hasSeveralNodes() && <AdaptiveState history={history} events={events} />}
      {hasSeveralNodes() && <Placement />}
    </>
  )
}

/** Stands in for the explanation of a statement whose text is incomplete, with what its calls have shown. */
function ShortenedStatement({ fingerprint, query }: { fingerprint: string; query: URLSearchParams }) {
  const statements = usePolled('statements', 5).data?.statements ?? []
  const known = statements.find((one) => one.fingerprint === fingerprint && one.user === query.get('user') && one.database === query.get('database'))
  return (
    <section class="card answer">
      <h2>Only the start of this statement is known</h2>
      <p>Paste its whole text above to have it explained.</p>
      {known !== undefined && known.nodes.length > 0 && (
        <p>
          <strong>Calls so far:</strong> {known.nodes.map(({ node, calls }) => `${number(calls)} on ${nameOf(node)}`).join(', ')}
        </p>
      )}
      {known?.route && (
        <p>
          <strong>Reason for the primary:</strong> {causeText(known.route)}
        </p>
      )}
    </section>
  )
}

const WITHOUT_NODE: Record<string, string> = { rejected: 'pgbalancer rejects it', unknown: 'pgbalancer cannot tell where it runs' }

function RouteResult({ route, nodes }: { route: Route; nodes: Node[] }) {
  const node = nodes.find((one) => one.id === route.node)
  const role = node === undefined ? '' : node.role === 'standby' ? ', a standby' : `, the ${node.role}`
  const isBalanced = ['load balance node', 'read-only endpoint'].includes(route.target)
  // The weight of the primary matters only if the primary shares this very read with a standby.
  const isShared = route.candidates.length > 1
  const advice = node?.role === 'primary' && (route.rule !== 'read' || isShared) ? routeRemedy(route.rule) : ''
  const reason = route.rule === 'read' && !isShared ? 'load balancing has only this node for the read' : causeText({ name: route.rule, text: route.reason })
  return (
    <section class="card answer">
      <h2>{route.node === null ? (WITHOUT_NODE[route.target] ?? 'No server can run it now') : `Runs on ${nameOf(route.node)}${role}`}</h2>
      <p>
        <strong>Reason:</strong> {hasSeveralNodes() || route.node === null ? reason : 'there is only one server'}
      </p>
      {route.statement_rules.length > 0 && <p>Rules that apply: {route.statement_rules.join(', ')}</p>}
      {advice !== '' && (
        <p>
          <strong>What to change:</strong> {advice}
        </p>
      )}
      {isBalanced && isShared && <p>Nodes that can serve it: {route.candidates.map(nameOf).join(', ')}</p>}
      {route.placed_on !== null && <p>{nameOf(route.placed_on)} is preferred, because it should have this data in its cache.</p>}
      {route.passed_over.map((line) => (
        <p key={line}>Not on {withNames(line)}</p>
      ))}
      {isBalanced && route.scores.length > 0 && <Scores scores={route.scores} />}
      {route.assumed.length > 0 && <small>Assumed: {route.assumed.join('; ')}</small>}
    </section>
  )
}

function Scores({ scores }: { scores: Score[] }) {
  return (
    <table>
      <thead>
        <tr>
          <th scope="col">Node</th>
          <th scope="col">Share of such statements</th>
          <th scope="col">Expected latency</th>
          <th scope="col">Running</th>
        </tr>
      </thead>
      <tbody>
        {scores.map((score) => (
          <tr key={score.node_id}>
            <td>{nameOf(score.node_id)}</td>
            <td>{percent(score.share)}</td>
            <td>{duration(score.expected_ms / 1000)}</td>
            <td>{score.in_flight}</td>
          </tr>
        ))}
      </tbody>
    </table>
  )
}
