// Entry point: login, navigation, and the data that all pages share.
import { render } from 'preact'
import { useEffect, useState } from 'preact/hooks'
import { CLUSTER, get, hasToken, type Identity, post, type RequestError, setToken, setUnauthorizedHandler } from './api'
import { ActionDialogs } from './action'
import { ClusterPage } from './cluster'
import { ClusterList } from './clusters'
import { HistoryPage } from './history'
import { useEvents, useHistory, useIsLost, useOutages, usePolled } from './live'
import { hasLink, LoginDialog, LoginPage, redeemLink } from './login'
import { setNodes } from './names'
import { Notices } from './notices'
import { PoolsPage } from './pools'
import { RoutingPage } from './routing'
import { SessionsPage } from './sessions'
import { SettingsPage } from './settings'
import { asUnknown, withIncidents } from './state'
import { StatementsPage } from './statements'
import { ThemeButton } from './theme'
import 'uplot/dist/uPlot.min.css'
import './style.css'

const PAGES = { cluster: 'Cluster', statements: 'Statements', pools: 'Pools', sessions: 'Sessions', routing: 'Routing', history: 'History', settings: 'Settings' }

type PageName = keyof typeof PAGES

/** Returns the page in the fragment of the URL, if there is such a page, and its parameters. */
function usePage(): [PageName | undefined, URLSearchParams] {
  const [hash, setHash] = useState(location.hash)
  useEffect(() => {
    const update = () => setHash(location.hash)
    // It may have changed since the first rendering.
    update()
    addEventListener('hashchange', update)
    return () => removeEventListener('hashchange', update)
  }, [])
  const [path, ...query] = hash.replace(/^#\/?/, '').split('?')
  const name = path || 'cluster'
  return [Object.hasOwn(PAGES, name) ? (name as PageName) : undefined, new URLSearchParams(query.join('?'))]
}

function App() {
  // Null if nothing may be read without a login.
  const [identity, setIdentity] = useState<Identity | null>()
  // Why the user is not logged in.
  const [reason, setReason] = useState('')
  const identify = () =>
    get('auth/identity').then(setIdentity, (failure: RequestError) => {
      if (failure.status !== 401) setReason(`The dashboard cannot start: ${failure.message}.`)
      setIdentity(null)
    })
  const [isAsking, setAsking] = useState(false)
  const followLink = async () => {
    const refusal = await redeemLink()
    setReason(refusal)
    setAsking(refusal !== '' && !hasToken())
  }
  useEffect(() => {
    setUnauthorizedHandler((refusal) => {
      if (refusal !== '') setReason(`Your login has ended (${refusal}).`)
      void identify()
    })
    // A link that is pasted into an open tab loads no page.
    addEventListener('hashchange', () => hasLink() && location.reload())
    void (hasLink() ? followLink().then(identify) : identify())
  }, [])
  const endQuestion = () => {
    setReason('')
    setAsking(false)
  }
  const loggedIn = () => {
    setReason('')
    return identify().then(() => setAsking(false))
  }
  const logOut = async () => {
    await post('auth/logout')
    setToken(null)
    setReason('')
    void identify()
  }
  if (identity === undefined) return null
  if (identity === null) return <LoginPage reason={reason} onLogin={loggedIn} />
  return (
    <>
      {/* The key drops the data that the previous user was allowed to see. */}
      <Dashboard key={identity.user} identity={identity} loginNotice={isAsking || hasToken() ? '' : reason} onLogOut={logOut} onLogIn={() => setAsking(true)} onDismiss={endQuestion} />
      {isAsking && <LoginDialog reason={reason} onLogin={loggedIn} onClose={endQuestion} />}
      <ActionDialogs />
    </>
  )
}

interface DashboardProps {
  identity: Identity
  /** Why the user is not logged in; may be empty. */
  loginNotice: string
  onLogOut: () => Promise<void>
  onLogIn: () => void
  onDismiss: () => void
}

function Dashboard({ identity, loginNotice, onLogOut, onLogIn, onDismiss }: DashboardProps) {
  const [page, query] = usePage()
  const status = usePolled('status', 2)
  const nodes = usePolled('nodes', 2)
  const events = useEvents(status.data?.started_at)
  const history = useHistory()
  const isLost = useIsLost()
  const isOutdated = useOutages().length > 0
  const [logOutError, setLogOutError] = useState('')
  const logOut = () => onLogOut().then(() => setLogOutError(''), (failure: Error) => setLogOutError(failure.message))
  useEffect(() => {
    document.title = [page ? PAGES[page] : 'No such page', CLUSTER, 'pgbalancer'].filter(Boolean).join(' · ')
    scrollTo(0, 0)
  }, [page])
  // Otherwise the event of a failure could stand below a healthy node until the next request.
  useEffect(nodes.refresh, [events?.[0]?.id])
  const known = nodes.data?.nodes.map((node) => (isLost ? asUnknown(node) : withIncidents(node, status.data?.incidents ?? []))) ?? []
  setNodes(known)
  const refresh = () => {
    status.refresh()
    nodes.refresh()
  }
  return (
    <>
      <button type="button" class="skip" onClick={() => document.getElementById('main')?.focus()}>
        Skip to content
      </button>
      <header class="top">
        <span class="brand">
          <img src="icon.svg" alt="" width="24" height="24" />
          pgbalancer
        </span>
        <nav aria-label="Pages">
          {Object.entries(PAGES).map(([name, title]) => (
            <a href={`#/${name}`} aria-current={name === page ? 'page' : undefined}>
              {title}
            </a>
          ))}
        </nav>
        <div class="tools">
          <ThemeButton />
          {identity.user !== '' && <span class="user">{identity.user}</span>}
          {hasToken() ? (
            <button type="button" class="quiet" onClick={logOut}>
              Log out
            </button>
          ) : (
            <button type="button" class="quiet" onClick={onLogIn}>
              Log in
            </button>
          )}
        </div>
      </header>
      <main id="main" tabIndex={-1} class={isLost ? 'outdated lost' : isOutdated ? 'outdated' : undefined}>
        <Notices status={isLost ? undefined : status.data} mayChange={identity.may_change} onChange={refresh}>
          {logOutError !== '' && (
            <p class="banner bad" role="alert">
              You are still logged in: {logOutError}.
            </p>
          )}
          {loginNotice !== '' && (
            <div class="banner warn" role="status">
              <p>{loginNotice} These pages show only what needs no login.</p>
              <button type="button" onClick={onDismiss}>
                Dismiss
              </button>
            </div>
          )}
        </Notices>
        <ClusterList page={page ?? ''} />
        {!isLost && status.data?.sleep && <p class="banner">{status.data.sleep}.</p>}
        {page === undefined && <UnknownPage />}
        {page === 'cluster' && status.data && nodes.data && (
          <ClusterPage status={status.data} nodes={known} history={history} events={events} mayChange={identity.may_change} onChange={refresh} />
        )}
        {page === 'statements' && <StatementsPage key={query.toString()} history={history} query={query} mayChange={identity.may_change} />}
        {page === 'pools' && <PoolsPage nodes={known} />}
        {page === 'sessions' && <SessionsPage key={query.toString()} nodes={known} query={query} mayChange={identity.may_change} />}
        {page === 'routing' && <RoutingPage nodes={known} history={history} events={events} query={query} />}
        {page === 'history' && <HistoryPage nodes={known} history={history} events={events} query={query} />}
        {page === 'settings' && <SettingsPage status={status.data} mayChange={identity.may_change} />}
      </main>
    </>
  )
}

function UnknownPage() {
  return (
    <section>
      <h1>There is no such page</h1>
      <p>
        The dashboard has nothing at <code>{location.hash}</code>. <a href="#/cluster">Show the cluster</a>
      </p>
    </section>
  )
}

render(<App />, document.getElementById('app') as HTMLElement)
