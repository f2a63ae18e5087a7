// Everything about a node, with the actions for it.
import type { ComponentChildren } from 'preact'
import { type Action, confirmAction } from './action'
import { type Node, post, type Standby } from './api'
import { closeDialog, Dialog } from './dialog'
import { bytes, lag, number, plural, time } from './format'
import { hasSeveralNodes, nameOf } from './names'
import { isInUse, stateOf } from './state'

interface NodeDialogProps {
  node: Node
  standby?: Standby
  mayChange: boolean
  onClose: () => void
  onChange: () => void
}

export function NodeDialog({ node, standby, mayChange, onClose, onChange }: NodeDialogProps) {
  const isKnown = node.state !== 'unknown'
  const [tone, state] = stateOf(node, standby)
  const delay = lag(node)
  return (
    <Dialog title={node.name} onClose={onClose}>
      <dl class="facts">
        <Fact name="Address">
          {node.host}:{node.port}
          <small>node {node.id}</small>
        </Fact>
        <Fact name="Role">
          {node.role}
          {node.role_reason !== '' && <small>{node.role_reason}</small>}
        </Fact>
        <Fact name="State">
          <span class={`state ${tone}`}>{state}</span>
          {node.fault !== '' && <small>{node.fault}</small>}
          {node.reason !== '' && node.reason !== node.state && <small>{node.reason}</small>}
          {node.last_status_change !== null && <small>since {time(node.last_status_change)}</small>}
        </Fact>
        {node.role === 'standby' && isKnown && (
          <Fact name="Replication">
            {delay === undefined ? 'delay unknown' : `${delay} behind`}
            {standby !== undefined && standby.upstream !== null && `, follows ${nameOf(standby.upstream)}`}
            {standby?.explanation && <small>{standby.explanation}</small>}
            {(standby?.unreplayed_bytes ?? 0) > 0 && <small>{bytes(standby?.unreplayed_bytes ?? 0)} of WAL wait for replay</small>}
            {node.replication_sync_state !== '' && <small>{`${node.replication_state}, ${node.replication_sync_state}`}</small>}
          </Fact>
        )}
        {hasSeveralNodes() && <Fact name="Weight">{number(node.weight)}</Fact>}
        <Fact name="Connections">{isKnown ? `${plural(node.connections, 'connection')} open` : 'unknown'}</Fact>
      </dl>
      <div class="buttons">
        {mayChange && isKnown && <NodeActions node={node} onChange={onChange} />}
        <button type="button" onClick={closeDialog} autofocus>
          Close
        </button>
      </div>
    </Dialog>
  )
}

function Fact({ name, children }: { name: string; children: ComponentChildren }) {
  return (
    <div>
      <dt>{name}</dt>
      <dd>{children}</dd>
    </div>
  )
}

const GRACEFULLY = (
  <label class="check">
    <input type="checkbox" name="gracefully" checked /> Wait for running transactions
  </label>
)

function NodeActions({ node, onChange }: { node: Node; onChange: () => void }) {
  const path = `nodes/${node.id}`
  const act = (action: Omit<Action, 'onDone'>) => (event: Event) => {
    closeDialog(event)
    confirmAction({ ...action, onDone: onChange })
  }
  const isGraceful = (fields: FormData) => ({ gracefully: fields.has('gracefully') })
  if (!isInUse(node)) {
    return (
      <>
        <button
          type="button"
          onClick={act({
            title: `Attach ${node.name}`,
            about: 'The node gets statements again. Its server must be running.',
            button: 'Attach',
            run: () => post(`${path}/attach`),
          })}
        >
          Attach
        </button>
        {hasSeveralNodes() && (
          <button
            type="button"
            onClick={act({
              title: `Recover ${node.name}`,
              about: 'Online recovery replaces the data of the node with a copy of the primary, and attaches it afterwards.',
              button: 'Recover',
              isDangerous: true,
              run: () => post(`${path}/recovery`),
            })}
          >
            Recover
          </button>
        )}
      </>
    )
  }
  return (
    <>
      <button
        type="button"
        onClick={act({
          title: `Detach ${node.name}`,
          about: !hasSeveralNodes()
            ? 'This is the only server: no statement can run until it is attached again.'
            : node.role === 'primary'
              ? 'This is the primary: pgbalancer starts a failover. A switchover to a standby is safer.'
              : 'The node gets no more statements until it is attached again.',
          button: 'Detach',
          isDangerous: true,
          fields: GRACEFULLY,
          run: (fields) => post(`${path}/detach`, isGraceful(fields)),
        })}
      >
        Detach
      </button>
      {node.role === 'standby' && (
        <button
          type="button"
          onClick={act({
            title: `Switch over to ${node.name}`,
            about: 'The node becomes the primary, and the current primary a standby. New transactions wait meanwhile.',
            button: 'Switch over',
            isDangerous: true,
            fields: GRACEFULLY,
            run: (fields) => post(`${path}/promote`, isGraceful(fields)),
          })}
        >
          Switch over
        </button>
      )}
      {hasSeveralNodes() && (
        <button
          type="button"
          onClick={act({
            title: `Change the weight of ${node.name}`,
            about: 'Share of the reads relative to the other nodes, until the next start or a reload that changes it.',
            button: 'Set weight',
            fields: (
              <label>
                Weight
                <input name="weight" type="number" min="0" step="any" value={node.weight} required />
              </label>
            ),
            run: (fields) => post(`${path}/weight`, { weight: Number(fields.get('weight')) }),
          })}
        >
          Weight
        </button>
      )}
    </>
  )
}
