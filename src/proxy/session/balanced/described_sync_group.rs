//! Releases the connection of a sync group that has only parsed and described, if other sessions wait for one.
//!
//! postgres.js sends Parse, Describe and Flush, and may then wait for a query on another client connection before it binds. With
//! as many such clients as server connections, all would wait forever. So pgbalancer ends the sync group with a
//! Sync of its own. The Bind
//! then begins a new request, as it does for clients that send this Sync themselves: `statements` prepares the statement again,
//! and compares its types.
//!
//! Most clients bind within one round trip, and a release would cost them two more. So a timer decides, not the response.

use std::time::Duration;

use super::Balanced;
use crate::session::client::Ctx;
use base::types::NodeId;
use base::wire::backend::TxStatus;

/// Time until the next check for waiting sessions. They may be in other workers, and may begin to wait at any time.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

impl Balanced {
    /// Returns the node of the open sync group, if the session loses nothing when that sync group ends and its connection is released.
    fn node_of_described_sync_group(&self, ctx: &Ctx<'_>) -> Option<NodeId> {
        let node = self.core.requests.described_sync_group()?;
        (self.core.state.status() == TxStatus::Idle && self.core.may_release_after_sync_group(ctx, node))
            .then_some(node)
    }

    /// Schedules `end_described_sync_group` while the session has such a sync group.
    pub(super) fn watch_described_sync_group(&self, ctx: &mut Ctx<'_>) {
        if self.node_of_described_sync_group(ctx).is_some() {
            ctx.shared.limit_schedule.check_at(ctx.shared.now + CHECK_INTERVAL);
        }
    }

    /// Ends the sync group if only its client is awaited, and another session needs the connection.
    pub(super) fn end_described_sync_group(&mut self, ctx: &mut Ctx<'_>) {
        let Some(node) = self.node_of_described_sync_group(ctx) else { return };
        let requests = &self.core.requests;
        if ctx.client.is_blocked()
            || ctx.client.is_streaming()
            || requests.awaits_cancel()
            || requests.is_cancelled()
            || !ctx.pool.is_awaited(node)
        {
            return;
        }
        // The client must have all responses first: after the Sync, no other node could replay the messages.
        if requests.query_failed() || self.core.is_sync_group_answered(ctx, node) {
            self.core.requests.note_release();
            self.core.end_sync_group(ctx, node);
            // The time in which the client was awaited must not count as that of a running statement.
            self.limits.restart_request_time(ctx.shared, TxStatus::Idle);
        }
    }
}
