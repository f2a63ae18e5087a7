//! Returns the server connections that a balanced session does not need, and continues after the loss of one.

use super::Balanced;
use crate::session::client::Ctx;
use crate::session::code::{check_left_state, has_tables_to_offer, watch_temporary_tables};
use crate::session::core::servers::is_in_use;
use crate::session::failover::{
    RefusedSetting, judge_refused_setting, outdated_nodes, prepare_to_leave, prepare_to_replace,
    review_former_primary,
};
use crate::session::halt::{ErrorReply, WaitFor};
use crate::session::handler::Handler;
use crate::session::prepared::watch_described_sync_group;
use base::types::NodeId;
use base::wire::backend;
use base::wire::sqlstate;

impl Balanced {
    /// Returns unneeded connections after a statement, if they are shared.
    #[inline(always)]
    pub(super) fn update_shared_pooling(&mut self, ctx: &mut Ctx<'_>) {
        // Before the release, find out whether a function has left session state or sequence values on the connection.
        if self.core.state.check().used().is_some() && !ctx.client.is_closed() {
            check_left_state(ctx, &mut self.core);
        }
        if has_tables_to_offer(&self.core) {
            watch_temporary_tables(ctx, &mut self.core);
        }
        if self.sequences.is_holding() {
            self.sequences.review_hold(ctx, &mut self.core);
        }
        if !self.channels.is_awaiting_notifications() {
            self.core.release_at_rest(ctx);
        }
        // A pin keeps an outdated connection open, and the last statement may have ended the pin.
        if self.core.servers.has_outdated_server(ctx.pool) && ctx.client.is_active() {
            self.drop_outdated_servers(ctx);
        }
    }

    /// Returns spare connections. Called after each event of the session.
    #[inline(never)]
    pub(crate) fn return_spare_connections(&mut self, ctx: &mut Ctx<'_>) {
        watch_described_sync_group(ctx, &self.core);
        if self.core.state.check().used().is_some()
            || !self.core.servers.links().iter().all(|link| is_in_use(&self.core, link))
        {
            self.update_shared_pooling(ctx);
            if !ctx.client.is_closed() && !self.channels.is_awaiting_notifications() {
                let is_queued = self.core.servers.is_queued() || ctx.client.wait() == Some(WaitFor::Permit);
                self.core.return_connections(ctx, is_queued);
                if self.core.requests.is_all_answered() && !ctx.client.is_streaming() {
                    self.core.servers.flush_closes(ctx);
                }
            }
        }
    }

    /// Closes the connections that a change of the cluster has made unusable: to a former primary, to the old address of a
    /// server, and to nodes that are down or detached. Some of them may first finish their statement, so this also runs after
    /// their responses.
    pub(super) fn drop_unused_nodes(&mut self, ctx: &mut Ctx<'_>) {
        if let Some((node, reason)) = review_former_primary(ctx, &mut self.core) {
            return self.drop_node(ctx, node, &reason, true);
        }
        self.drop_outdated_servers(ctx);
        while let Some(lost) = self.core.close_unused_node(ctx) {
            self.on_server_lost(ctx, lost);
        }
    }

    /// Closes the connections that the pool wants to replace, as far as the session loses nothing with them.
    fn drop_outdated_servers(&mut self, ctx: &mut Ctx<'_>) {
        for node in outdated_nodes(ctx, &self.core) {
            if prepare_to_replace(ctx, &mut self.core, node) {
                self.drop_node(ctx, node, "its connections are being replaced", true);
            }
        }
    }

    /// Called when `node` has refused to restore a setting of the session. `error` is the body of its ErrorResponse.
    pub(super) fn on_refused_setting(&mut self, ctx: &mut Ctx<'_>, node: NodeId, error: &[u8]) {
        let fields = backend::error(error).unwrap_or_default();
        let reason = fields.to_string();
        match judge_refused_setting(ctx, &self.core, node, &fields) {
            RefusedSetting::ReplaceConnection => self.drop_node(ctx, node, &reason, true),
            RefusedSetting::EndSession => ctx.fatal_with(
                sqlstate::ADMIN_SHUTDOWN,
                "terminating connection because its settings cannot be restored",
                Some(&reason),
                None,
            ),
            RefusedSetting::AvoidNode => self.drop_unsynced_node(ctx, node, &reason),
        }
    }

    /// Drops a node to which the session state could not be applied; the session continues without it.
    pub(super) fn drop_unsynced_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId, reason: &str) {
        base::log!(Log, "could not apply the session state to backend {}: {}", node, reason);
        let Some(lost) = self.core.servers.close_server(ctx, node, reason, true) else { return };

        self.core.servers.avoid_node(ctx, node);
        let waits = lost.client_request_count() == 0 && self.core.requests.sync_group_node() != Some(node);
        if let Some(link) = self.core.servers.links_mut().iter_mut().find(|link| link.node() == node)
            && self.core.state.transaction().is_some_and(|tx| !tx.depends_on(node))
        {
            // The transaction has only read there, if it had joined the node at all.
            link.leave_transaction(false);
        }
        if !self.handle_connection_loss(ctx, lost) {
            return;
        }
        if waits && Some(node) == ctx.view.default_node() {
            // The waiting statement needs this node, and would fail in the same way forever.
            let message = format!("could not apply the session state to backend {node}: {reason}");
            self.reject_waiting_message(ctx, ErrorReply::Local(sqlstate::CONNECTION_FAILURE, message));
        } else {
            ctx.client.wake();
        }
    }

    /// Wakes the session if it waits. Otherwise returns the connections that it no longer needs.
    #[inline(always)]
    pub(super) fn wake_or_release(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.client.is_blocked() { ctx.client.wake() } else { self.update_shared_pooling(ctx) }
    }

    /// True while a server is asked which session state the last transaction has left. Afterwards releases the connection.
    pub(super) fn is_checking_state(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let must_wait = check_left_state(ctx, &mut self.core);
        if self.core.state.check().used().is_none() && !self.channels.is_awaiting_notifications() {
            self.core.release_at_rest(ctx);
        }
        must_wait
    }

    /// Returns connections that others wait for. Called once a second.
    pub(crate) fn yield_connections(&mut self, ctx: &mut Ctx<'_>) {
        if !self.channels.is_awaiting_notifications() {
            self.core.return_scarce_connections(ctx);
        }
    }

    /// True if the session can continue without a suspect node, and is prepared for that.
    pub(crate) fn can_leave(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> bool {
        prepare_to_leave(ctx, &mut self.core, &self.chooser, node)
    }
}
