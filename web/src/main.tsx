// Entry point: login, navigation, and the data that all pages share.
import { render } from 'preact'
import { useEffect, useState } from 'preact/hooks'
import { CLUSTER, get, hasToken, type Identity, post, setToken, setUnauthorizedHandler } from './api'
import { ActionButton, ActionDialog } from './action'
import { ClusterPage } from './cluster'
import { ClusterList } from './clusters'
import { HistoryPage } from './history'
import { useEvents, useHistory, usePolled } from './live'
import { hasLink, LoginForm, redeemLink } from './login'
import { setNodes } from './names'
import { PoolsPage } from './pools'
import { RoutingPage } from './routing'
import { SessionsPage } from './sessions'
import { SettingsPage } from './settings'
import { withIncidents } from './state'
import { StatementsPage } from './statements'
import { ThemeButton } from './theme'
import 'uplot/dist/uPlot.min.css'
import './style.css'

const PAGES = { cluster: 'Cluster', statements: 'Statements', pools: 'Pools', sessions: 'Sessions', routing: 'Routing', history: 'History', settings: 'Settings' }

type PageName = keyof typeof PAGES

/** Returns the page in the fragment of the URL, and its parameters. */
function usePage(): [PageName, URLSearchParams] {
  const [hash, setHash] = useState(location.hash)
  useEffect(() => {
    const update = () => setHash(location.hash)
    // It may have changed since the first rendering.
    update()
    addEventListener('hashchange', update)
    return () => removeEventListener('hashchange', update)
  }, [])
  const [name = '', query] = hash.replace(/^#\/?/, '').split('?')
  return [name in PAGES ? (name as PageName) : 'cluster', new URLSearchParams(query)]
}

function App() {
  const [identity, setIdentity] = useState<Identity | null>()
  const identify = () => get('auth/identity').then(setIdentity, () => setIdentity(null))
  const [linkRefusal, setLinkRefusal] = useState('')
  const followLink = async () => {
    setLinkRefusal(await redeemLink())
    if (hasToken()) void identify()
    else setIdentity(null)
  }
  useEffect(() => {
    setUnauthorizedHandler(() => setIdentity(null))
    // A link that is pasted into an open tab loads no page.
    addEventListener('hashchange', () => hasLink() && location.reload())
    void (hasLink() ? followLink() : identify())
  }, [])
  if (identity === undefined) return null
  if (identity === null) return <LoginForm linkRefusal={linkRefusal} onLogin={identify} />
  const logOut = async () => {
    await post('auth/logout')
    setToken(null)
    void identify()
  }
  return <Dashboard identity={identity} onLogOut={logOut} onLogIn={() => setIdentity(null)} />
}

interface DashboardProps {
  identity: Identity
  onLogOut: () => Promise<void>
  onLogIn: () => void
}

function Dashboard({ identity, onLogOut, onLogIn }: DashboardProps) {
  const [page, query] = usePage()
  const status = usePolled('status', 2)
  const nodes = usePolled('nodes', 2)
  const { events, error: eventsError } = useEvents(status.data?.started_at)
  const { data: history, error: historyError } = useHistory()
  const [logOutError, setLogOutError] = useState('')
  const logOut = () => onLogOut().then(() => setLogOutError(''), (failure: Error) => setLogOutError(failure.message))
  const error = status.error ?? nodes.error ?? historyError ?? eventsError
  useEffect(() => {
    document.title = [PAGES[page], CLUSTER, 'pgbalancer'].filter(Boolean).join(' · ')
  }, [page])
  // Otherwise the event of a failure could stand below a healthy node until the next request.
  useEffect(nodes.refresh, [events?.[0]?.id])
  const known = nodes.data?.nodes.map((node) => withIncidents(node, status.data?.incidents ?? [])) ?? []
  setNodes(known)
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
      <main id="main" tabIndex={-1}>
        <ClusterList page={page} />
        {logOutError !== '' && (
          <p class="banner bad" role="alert">
            You are still logged in: {logOutError}.
          </p>
        )}
        {error !== undefined && (
          <p class="banner bad" role="alert">
            {error}. The page shows the last known state.
          </p>
        )}
        {status.data?.paused && <PauseBanner mayChange={identity.may_change} onDone={status.refresh} />}
        {status.data?.sleep && <p class="banner">{status.data.sleep}.</p>}
        {page === 'cluster' && status.data && nodes.data && (
          <ClusterPage
            status={status.data}
            isStale={error !== undefined}
            nodes={known}
            history={history}
            events={events}
            mayChange={identity.may_change}
            onChange={() => {
              status.refresh()
              nodes.refresh()
            }}
          />
        )}
        {page === 'statements' && <StatementsPage history={history} query={query} mayChange={identity.may_change} />}
        {page === 'pools' && <PoolsPage nodes={known} />}
        {page === 'sessions' && <SessionsPage nodes={known} query={query} mayChange={identity.may_change} />}
        {page === 'routing' && <RoutingPage nodes={known} history={history} events={events} query={query} />}
        {page === 'history' && <HistoryPage nodes={known} history={history} events={events} query={query} />}
        {page === 'settings' && <SettingsPage status={status.data} mayChange={identity.may_change} />}
      </main>
      <ActionDialog />
    </>
  )
}

function PauseBanner({ mayChange, onDone }: { mayChange: boolean; onDone: () => void }) {
  return (
    <div class="banner warn">
      <p>New transactions are paused: clients wait until an operator resumes them.</p>
      {mayChange && (
        <ActionButton
          label="Resume transactions"
          action={{
            title: 'Resume transactions?',
            about: 'Waiting clients continue at once.',
            button: 'Resume',
            run: () => post('control/resume'),
            onDone,
          }}
        />
      )}
    </div>
  )
}

render(<App />, document.getElementById('app') as HTMLElement)
