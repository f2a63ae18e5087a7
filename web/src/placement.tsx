// Shows on which server the data is cached, and how well the caches work.
import { bytes, percent } from './format'
import { usePolled } from './live'
import { nameOf, withNames } from './names'

const known = (value: number | null, format: (value: number) => string) => (value === null ? 'unknown' : format(value))

export function Placement() {
  const data = usePolled('ai-stats', 5).data?.placement
  if (data === undefined) return null
  return (
    <section>
      <h2>Cache placement</h2>
      <p class="hint">
        {data.active ? 'Reads of the same data go to the same server' : 'Reads are not placed'}: {data.reason}.
      </p>
      {data.nodes.some((node) => node.shared_buffers !== null) && (
        <table>
          <thead>
            <tr>
              <th scope="col">Node</th>
              <th scope="col">Shared buffers</th>
              <th scope="col">Hit rate</th>
              <th scope="col">Misses per 100 reads</th>
            </tr>
          </thead>
          <tbody>
            {data.nodes.map((node) => (
              <tr key={node.node}>
                <td>{nameOf(node.node)}</td>
                <td>{known(node.shared_buffers, bytes)}</td>
                <td>{known(node.hit_rate, percent)}</td>
                <td>{known(node.misses_per_100_reads, String)}</td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
      {data.groups.length > 0 && (
        <table>
          <thead>
            <tr>
              <th scope="col">Database</th>
              <th scope="col">Tables</th>
              <th scope="col">Size</th>
              <th scope="col">Share of reads</th>
              <th scope="col">Home</th>
            </tr>
          </thead>
          <tbody>
            {data.groups.map((group, index) => (
              <tr key={index}>
                <td>{group.database}</td>
                <td>{group.tables}</td>
                <td>{known(group.bytes, bytes)}</td>
                <td>{percent(group.share)}</td>
                <td>{withNames(group.home)}</td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
    </section>
  )
}
