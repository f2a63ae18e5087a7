//! Releases the connection of a sync group that has only parsed and described, if other sessions are waiting for one.
//!
//! A sync group is the messages up to a Sync, and normally keeps its connection until then. postgres.js sends Parse,
//! Describe and Flush, and may then wait for a query on another client connection before it sends the Bind. With as
//! many such clients as there are server connections, all of them would wait forever. So pgbalancer ends the sync group
//! with a Sync of its own. The Bind then begins a new request, just as it does for clients that send this Sync
//! themselves: the statement is prepared again, and its types are compared.
//!
//! Most clients bind within one round trip, and a release would cost them two more. So the connection is released by a
//! timer, and not as soon as the response arrives.

use std::time::Duration;

use crate::session::client::Ctx;
use crate::session::core::Core;
use base::types::NodeId;
use base::wire::backend::TxStatus;

/// How often to check for waiting sessions. They may be in other workers, and may begin to wait at any time.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the node of the open sync group, if that group has only parsed and described outside of a transaction, and the session
/// loses nothing when the group ends and its connection is released.
fn node_of_described_sync_group(ctx: &Ctx<'_>, core: &Core) -> Option<NodeId> {
    let node = core.requests.described_sync_group()?;
    (core.state.status() == TxStatus::Idle && core.may_release_after_sync_group(ctx, node)).then_some(node)
}

/// Sets the timer that calls [`end_described_sync_group`], if the session has a sync group that could be ended early.
pub(crate) fn watch_described_sync_group(ctx: &mut Ctx<'_>, core: &Core) {
    if node_of_described_sync_group(ctx, core).is_some() {
        ctx.shared.limit_schedule.check_at(ctx.shared.now + CHECK_INTERVAL);
    }
}

/// Ends the sync group if it is only waiting for its client while another session needs the connection. Returns whether
/// it did.
pub(crate) fn end_described_sync_group(ctx: &mut Ctx<'_>, core: &mut Core) -> bool {
    let Some(node) = node_of_described_sync_group(ctx, core) else { return false };
    if ctx.client.is_blocked()
        || ctx.client.is_streaming()
        || core.requests.awaits_cancel()
        || core.requests.is_cancelled()
        || !ctx.pool.is_awaited(node)
    {
        return false;
    }
    // The client must have all responses first. If the connection were lost after our Sync, the unanswered messages could not be
    // sent again to another node.
    let is_answered = core.requests.query_failed() || core.is_sync_group_answered(ctx, node);
    if is_answered {
        core.requests.note_release();
        core.end_sync_group(ctx, node);
    }
    is_answered
}
