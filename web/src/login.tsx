// Login with an account of the REST API, or with the link that the start from a URL prints.
import { useState } from 'preact/hooks'
import { post, setToken } from './api'
import { closeDialog, Dialog } from './dialog'

const LINK = '#login='

export const hasLink = () => location.hash.startsWith(LINK)

/** Exchanges the link in the address for a token. Returns the explanation of a refusal, or else an empty text. */
export async function redeemLink(): Promise<string> {
  const secret = location.hash.slice(LINK.length)
  // Keeps the secret out of bookmarks and reloads.
  history.replaceState(null, '', '#/')
  try {
    setToken((await post<{ token: string }>('auth/link', { secret })).token)
    return ''
  } catch (failure) {
    const advice = 'Log in as admin. Your terminal names the file pcppass; the password follows its last colon.'
    return `Not logged in: ${(failure as Error).message}. ${advice}`
  }
}

interface LoginProps {
  /** Why the user is not logged in; may be empty. */
  reason: string
  onLogin: () => Promise<void>
}

/** Replaces the dashboard if nothing may be read without a login. */
export function LoginPage(props: LoginProps) {
  return (
    <main class="login">
      <div class="card">
        <h1>
          <img src="icon.svg" alt="" width="32" height="32" />
          pgbalancer
        </h1>
        <LoginForm {...props} />
      </div>
    </main>
  )
}

/** Lies above the pages that need no login. */
export function LoginDialog({ onClose, ...props }: LoginProps & { onClose: () => void }) {
  return (
    <Dialog title="Log in" onClose={onClose}>
      <LoginForm {...props} isOptional />
    </Dialog>
  )
}

function LoginForm({ reason, onLogin, isOptional }: LoginProps & { isOptional?: boolean }) {
  const [error, setError] = useState('')
  const [isBusy, setBusy] = useState(false)
  const submit = async (event: SubmitEvent) => {
    event.preventDefault()
    // A disabled button would lose the focus.
    if (isBusy) return
    const fields = new FormData(event.target as HTMLFormElement)
    setBusy(true)
    setError('')
    try {
      const body = { username: fields.get('username'), password: fields.get('password') }
      const { token } = await post<{ token: string }>('auth/login', body)
      setToken(token)
      await onLogin()
    } catch (failure) {
      setError((failure as Error).message)
    }
    setBusy(false)
  }
  return (
    <form onSubmit={submit}>
      {reason !== '' && <p role="status">{reason}</p>}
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
      <div class="buttons">
        {isOptional && (
          <button type="button" onClick={closeDialog}>
            Cancel
          </button>
        )}
        <button type="submit" class="primary" aria-disabled={isBusy}>
          {isBusy ? 'Logging in …' : 'Log in'}
        </button>
      </div>
    </form>
  )
}
