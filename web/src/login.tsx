// Login with an account of the REST API, or with the link that the start from a URL prints.
import { useState } from 'preact/hooks'
import { post, setToken } from './api'

const LINK = '#login='

export const hasLink = () => location.hash.startsWith(LINK)

/** Exchanges the link in the address for a token. Returns the reason of a refusal, or else an empty text. */
export async function redeemLink(): Promise<string> {
  const secret = location.hash.slice(LINK.length)
  // Keeps the secret out of bookmarks and reloads.
  history.replaceState(null, '', '#/')
  try {
    setToken((await post<{ token: string }>('auth/link', { secret })).token)
    return ''
  } catch (failure) {
    return (failure as Error).message
  }
}

export function LoginForm({ linkRefusal, onLogin }: { linkRefusal: string; onLogin: () => void }) {
  const [error, setError] = useState('')
  const [isBusy, setBusy] = useState(false)
  const submit = async (event: SubmitEvent) => {
    event.preventDefault()
    const fields = new FormData(event.target as HTMLFormElement)
    setBusy(true)
    setError('')
    try {
      const body = { username: fields.get('username'), password: fields.get('password') }
      const { token } = await post<{ token: string }>('auth/login', body)
      setToken(token)
      onLogin()
    } catch (failure) {
      setError((failure as Error).message)
      setBusy(false)
    }
  }
  return (
    <main class="login">
      <form class="card" onSubmit={submit}>
        <h1>
          <img src="icon.svg" alt="" width="32" height="32" />
          pgbalancer
        </h1>
        {linkRefusal !== '' && (
          <p role="status">
            Not logged in: {linkRefusal}.
            <small>Log in as admin. Your terminal names the file pcppass; the password follows its last colon.</small>
          </p>
        )}
        <label>
          User name
          <input name="username" autocomplete="username" required autofocus />
        </label>
        <label>
          Password
          <input name="password" type="password" autocomplete="current-password" required />
        </label>
        <p class="error" role="alert">
          {error}
        </p>
        <button type="submit" class="primary" disabled={isBusy}>
          {isBusy ? 'Logging in …' : 'Log in'}
        </button>
      </form>
    </main>
  )
}
