// Each node's share of the reads with its reason, and what adaptive load balancing has learned.
import type { Balancing, Event, History } from './api'
import { millis, number, percent, plural } from './format'
import { BalanceCharts } from './history'
import { usePolled } from './live'
import { nameOf } from './names'
import { abridged } from './statements'

/** Reasons that mean a problem of the node. */
const PROBLEMS = ['silent', 'lagging', 'failing', 'slow']

export function AdaptiveState({ history, events }: { history?: History; events?: Event[] }) {
  const { data } = usePolled('ai-stats', 5)
  if (data === undefined) return null
  return (
    <section>
      <h2>Load balancing</h2>
      {history !== undefined && history.at.length > 0 && (
        <div class="charts">
          <BalanceCharts history={history} events={events} />
        </div>
      )}
      <p class="hint">
        {data.enabled
          ? 'pgbalancer measures each node, and avoids slow, overloaded and failing ones.'
          : `Reads are distributed by the algorithm ${data.algorithm.replaceAll('_', ' ')}.`}{' '}
        The shares are those of the last {plural(data.recent_reads, 'read')}.
      </p>
      <Shares data={data} />
      {data.statements.length > 0 && <Costs data={data} />}
    </section>
  )
}

function Shares({ data }: { data: Balancing }) {
  const measured = data.enabled ? ['Health', 'Load', 'Running', 'Errors'] : []
  return (
    <table class="adaptive">
      <thead>
        <tr>
          {['Node', 'Share', 'Why', ...measured].map((title) => (
            <th scope="col">{title}</th>
          ))}
        </tr>
      </thead>
      <tbody>
        {data.backends.map((node) => (
          <tr key={node.id}>
            <td>{nameOf(node.id)}</td>
            <td>{node.read_share === null ? '–' : percent(node.read_share)}</td>
            <td class={PROBLEMS.includes(node.share_reason) ? 'reason slow' : 'reason'}>{node.share_explanation}</td>
            {data.enabled &&
              [percent(node.health_score), percent(node.current_load), number(node.in_flight), percent(node.error_rate)].map((value) => (
                <td>{node.share_reason === 'not_in_use' ? '–' : value}</td>
              ))}
          </tr>
        ))}
      </tbody>
    </table>
  )
}

function Costs({ data }: { data: Balancing }) {
  return (
    <>
      <h2>Learned cost of the busiest reads</h2>
      <div class="scrolling" role="region" aria-label="Learned costs" tabIndex={0}>
        <table class="costs">
          <thead>
            <tr>
              <th scope="col">Statement</th>
              {data.backends.map((node) => (
                <th scope="col">{nameOf(node.id)}</th>
              ))}
            </tr>
          </thead>
          <tbody>
            {data.statements.map(({ fingerprint, text, nodes }) => (
              <tr key={fingerprint}>
                <td class="statement">
                  <a href={`#/statements?filter=${fingerprint}`}>
                    <code>{abridged(text) || fingerprint}</code>
                  </a>
                </td>
                {nodes.map(({ learned_ms, share, is_slow }) => (
                  <td class={is_slow ? 'slow' : ''}>
                    {millis(learned_ms)}
                    <small>{[is_slow && 'slow', share !== null && `gets ${percent(share)}`].filter(Boolean).join(', ')}</small>
                  </td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </>
  )
}
