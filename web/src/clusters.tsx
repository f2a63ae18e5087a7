// The clusters of a service that has several. Selecting one loads the page anew, so no data of another one remains.
import { useEffect } from 'preact/hooks'
import { CLUSTER } from './api'
import { usePolled } from './live'

const TONES: Record<string, string> = { healthy: 'good', degraded: 'warn', paused: 'warn', denied: 'warn' }

export function ClusterList({ page }: { page: string }) {
  const { data, error } = usePolled('clusters', CLUSTER === null ? 60 : 5)
  const clusters = data?.clusters ?? []
  const first = (clusters.find((it) => it.nodes !== null) ?? clusters[0])?.name
  useEffect(() => {
    if (CLUSTER === null && first) location.replace(`?cluster=${encodeURIComponent(first)}${location.hash}`)
  }, [first])
  if (clusters.length === 0) return null
  const failure = clusters.find((it) => it.name === CLUSTER)?.failure
  return (
    <>
      <nav class="clusters" aria-label="Clusters">
        {clusters.map(({ name, state, databases }) => (
          <a href={`?cluster=${encodeURIComponent(name)}#/${page}`} title={`Databases: ${databases.join(', ')}`} aria-current={name === CLUSTER ? 'true' : undefined}>
            <b>{name}</b>
            {error ? <span class="state">unknown</span> : <span class={`state ${TONES[state] ?? 'bad'}`}>{state.replace('_', ' ')}</span>}
          </a>
        ))}
      </nav>
      {failure && <p class="banner bad">This cluster cannot start: {failure}</p>}
    </>
  )
}
