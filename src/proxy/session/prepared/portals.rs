//! Finds the node for a message about a portal.
//!
//! Unlike a prepared statement, a portal cannot be created again on another connection: it has a snapshot and a position in its
//! result. So it exists only on the node that got its Bind.
//!
//! The *write node* is the node of the open transaction, or else normally the primary. A *sync group* is the extended-protocol
//! messages up to a Sync.

use super::statement::Prepared;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::ServerState;
use base::types::NodeId;
use base::wire::{frame, frontend};
use sql::Kind;

/// Returns the node that must get an Execute, Describe or Close for this portal. `None` means that the portal is
/// unknown and no sync group is open, so that any node can report the error.
pub(crate) fn node_of_portal(ctx: &Ctx<'_>, core: &Core, portal: &[u8]) -> Option<NodeId> {
    let bound = core.state.prepared().portals().get(portal).and_then(|portal| portal.node());
    let here = if bound == core.requests.sync_group_node() { bound } else { None };
    // If the transaction has failed on another node, that node must report the error. But a portal on the node of the
    // open sync group stays there in any case. An unknown name may be a cursor that was declared in SQL.
    here.or_else(|| core.state.failed_on())
        .or(bound)
        .or_else(|| node_of_held_cursor(ctx, &core.state, portal))
        .or(core.requests.sync_group_node())
}

/// Returns the write node if the name is not that of a bound portal, and the session has cursors WITH HOLD. Cursors and
/// portals share their names in PostgreSQL, so a protocol message can refer to such a cursor.
pub(crate) fn node_of_held_cursor(ctx: &Ctx<'_>, state: &ServerState, portal: &[u8]) -> Option<NodeId> {
    let is_cursor = !portal.is_empty()
        && state.pinned().has_cursors()
        && state.prepared().portals().get(portal).is_none();
    if is_cursor { state.write_node(ctx) } else { None }
}

/// Closes the unnamed portal on `node` if the session has dropped it without telling the server, which happens when
/// pgbalancer answers a simple query itself. The client's next message about that portal then fails, as on a direct
/// connection.
pub(crate) fn close_dropped_portal(ctx: &mut Ctx<'_>, core: &Core, node: NodeId, portal: &[u8]) {
    if portal.is_empty()
        && core.state.transaction().is_some_and(|tx| tx.has_dropped_portal())
        && core.state.prepared().portals().get(portal).and_then(|portal| portal.node()).is_none()
    {
        core.servers.send_own(ctx, node, |backend, out| backend.put_hidden_portal_close(out, b""));
    }
}

/// Returns the write node if the client might use this portal in `UPDATE … WHERE CURRENT OF`, which works only on the
/// server that has the portal. The transaction then counts as having read there. `behind` has the messages that follow
/// the Bind.
///
/// This applies to a named portal that reads one table in a transaction that may write, and that may stop before its
/// last row. Any other portal may be on a standby.
pub(crate) fn node_for_updatable_portal(
    ctx: &Ctx<'_>,
    state: &mut ServerState,
    portal: &[u8],
    prepared: &Prepared,
    behind: &[u8],
) -> Option<NodeId> {
    if portal.is_empty()
        || !state.is_in_writable_transaction(&ctx.routes)
        || state.failed_on().is_some()
        || reads_all_rows(behind)
    {
        return None;
    }
    let query = prepared.query();
    query.single().filter(|one| one.kind == Kind::Select && one.relations.len() == 1)?;
    let node = state.write_node(ctx)?;
    state.note_read_node(query, node, 0);
    Some(node)
}

/// True if the next message, apart from any Describe, is an Execute without a row limit. The portal then runs to its end, and has
/// no current row for `WHERE CURRENT OF`.
fn reads_all_rows(messages: &[u8]) -> bool {
    frame::messages(messages).find(|(header, _)| header.kind != frontend::DESCRIBE).is_some_and(
        |(header, message)| {
            header.kind == frontend::EXECUTE
                && frontend::execute(frame::body(message)).is_ok_and(|execute| execute.max_rows == 0)
        },
    )
}
