//! Returns the server connections that a balanced session does not need, and closes those that it must not use any longer.
//!
//! A *balanced* session is the usual kind, which runs each statement on one node (a PostgreSQL server). Between transactions, it
//! releases its connections to its *shared pool*, which serves all sessions with the same login and settings. State that cannot be
//! restored elsewhere, such as a temporary table, *pins* a connection to the session instead. An *internal query* is one that
//! pgbalancer sends for its own purposes.
//!
//! Several parts can have a reason to keep a connection after its transaction: the check for state that a function has left,
//! `lastval()`, and notifications that have not arrived yet. This file consults each of them before `Core` releases anything.
//! `proxy/session/failover/unusable_connections.rs` decides which connections must be closed.

use super::Balanced;
use crate::session::client::Ctx;
use crate::session::code::{check_left_state, has_tables_to_offer, watch_temporary_tables};
use crate::session::core::servers::is_in_use;
use crate::session::failover::{
    RefusedSetting, judge_refused_setting, leave_unsynced_node, outdated_nodes, prepare_to_leave,
    prepare_to_replace, review_former_primary,
};
use crate::session::halt::{ErrorReply, WaitFor};
use crate::session::handler::Handler;
use crate::session::prepared::watch_described_sync_group;
use base::types::NodeId;
use base::wire::backend;
use base::wire::sqlstate;

impl Balanced {
    /// Returns the session's connections to their shared pool, unless a request, a transaction or some state still needs them.
    /// Called after each response, and whenever else one of these reasons may have ended.
    #[inline(always)]
    pub(super) fn update_shared_pooling(&mut self, ctx: &mut Ctx<'_>) {
        // Each of these steps may send an internal query, which keeps the connection with the session. Its response leads here
        // again. The first finds the session state that a function has left. The second drops empty temporary tables that pin the
        // connection while others wait (`drop_empty_temp_tables`). The third saves the values for `lastval()`.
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
        // A connection that the pool wants to replace stays open while state pins it. The last statement may have removed
        // that state.
        if self.core.servers.has_outdated_server(ctx.pool) && ctx.client.is_active() {
            self.drop_outdated_servers(ctx);
        }
    }

    /// Called at the end of each step of a session that has more connections than its running request needs. For example, it
    /// has queried a WAL position on the primary, and now reads on a standby.
    ///
    /// If the session is itself waiting for a connection, or for its turn under a rule with `max_concurrent`, it returns even
    /// connections that must be reset first. Otherwise sessions could wait for each other's connections forever.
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

    /// Closes the connections that the pool wants to replace, for example because their server has a new address. A connection
    /// stays open if the session would lose something with it.
    fn drop_outdated_servers(&mut self, ctx: &mut Ctx<'_>) {
        for node in outdated_nodes(ctx, &self.core) {
            if prepare_to_replace(ctx, &mut self.core, node) {
                self.drop_node(ctx, node, "its connections are being replaced", true);
            }
        }
    }

    /// Called when `node` has refused to restore a setting of the session. `error` is the body of its ErrorResponse.
    ///
    /// A connection that the session takes gets its earlier SET commands again. If one of them fails, we replace the connection,
    /// avoid the node, or end the session, as `judge_refused_setting` decides.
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

    /// Closes the connection to a node that could not be given the state of the session, such as its settings or its BEGIN. The
    /// session avoids that node for a while, and retries its waiting statement elsewhere if it can.
    pub(super) fn drop_unsynced_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId, reason: &str) {
        base::log!(Log, "could not apply the session state to backend {}: {}", node, reason);
        let Some(lost) = self.core.servers.close_server(ctx, node, reason, true) else { return };

        self.core.servers.avoid_node(ctx, node);
        let has_sent_nothing =
            lost.client_request_count() == 0 && self.core.requests.sync_group_node() != Some(node);
        leave_unsynced_node(&mut self.core, node);
        if !self.handle_connection_loss(ctx, lost) {
            return;
        }
        if has_sent_nothing && Some(node) == ctx.view.default_node() {
            // No other node can replace the default node (normally the primary), so each retry of the waiting statement would fail
            // in the same way.
            let message = format!("could not apply the session state to backend {node}: {reason}");
            self.reject_waiting_message(ctx, ErrorReply::fatal(sqlstate::CONNECTION_FAILURE, message));
        } else {
            ctx.client.wake();
        }
    }

    /// Called after an event that a client message may have waited for. If a message is waiting, the session is woken to retry it,
    /// and keeps its connections for that retry. Otherwise the session returns the connections that it no longer needs.
    #[inline(always)]
    pub(super) fn wake_or_release(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.client.is_blocked() { ctx.client.wake() } else { self.update_shared_pooling(ctx) }
    }

    /// Advances the internal queries that find the state which the last transaction has left on its connection, and returns true
    /// while the next message must wait for them. Once they are done, the connection is released before that message, because a
    /// client that always has a message ready would otherwise never release it.
    pub(super) fn is_checking_state(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let must_wait = check_left_state(ctx, &mut self.core);
        if self.core.state.check().used().is_none() && !self.channels.is_awaiting_notifications() {
            self.core.release_at_rest(ctx);
        }
        must_wait
    }

    /// Returns unused connections that other sessions are waiting for, even if they must be reset first. Called once a second.
    pub(crate) fn yield_connections(&mut self, ctx: &mut Ctx<'_>) {
        if !self.channels.is_awaiting_notifications() {
            self.core.return_scarce_connections(ctx);
        }
    }

    /// Called when the host of `node` has stopped acknowledging packets. Returns true if the connection to it can be closed without
    /// the client noticing, and then prepares to run its unanswered requests again on another node.
    pub(crate) fn can_leave(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> bool {
        prepare_to_leave(ctx, &mut self.core, &self.chooser, node)
    }
}
