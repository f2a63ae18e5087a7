//! Returns the server connections that a balanced session does not need, and continues after the loss of one.

use super::Balanced;
use crate::session::client::Ctx;
use crate::session::code::{
    check_left_state, has_tables_to_offer, query_server_later, watch_temporary_tables,
};
use crate::session::core::servers::{AttachedServer, LostConnection, is_in_use};
use crate::session::failover::{can_repeat, lost_state, on_transaction_lost, prepare_to_leave};
use crate::session::halt::{ErrorReply, WaitFor};
use crate::session::handler::Handler;
use crate::session::prepared::watch_described_sync_group;
use base::types::NodeId;
use base::wire::backend;
use base::wire::sqlstate::{self, class};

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

    /// Drops connections to a former primary, to old addresses, and to nodes that are not in use any more.
    pub(super) fn drop_unused_nodes(&mut self, ctx: &mut Ctx<'_>) {
        let former_primary = self
            .core
            .servers
            .links()
            .iter()
            .find(|link| link.has_lost_primary_role(&ctx.view) && !ctx.client.is_read_only())
            .map(|link| (link.node(), link.pin(&self.core.state).is_some()));
        if let Some((node, is_pinned)) = former_primary {
            let is_busy = self.core.is_busy_on(ctx, node);
            let view = &ctx.view;
            // With leases, no commit of a former primary may be confirmed.
            let must_fail = self.core.state.transaction().is_some() || view.is_leased || view.lacks_lease;
            if is_pinned || (is_busy && must_fail) {
                let why = if view.lacks_lease {
                    ctx.why_no_lease()
                } else {
                    "another node is the primary now".to_owned()
                };
                return self.drop_node(ctx, node, &why, true);
            }
            // A node that is a standby now rejects writes not executed yet, and they are replayed.
            if let Some(link) = self.core.servers.attached_server(node) {
                link.demote(is_busy);
            }
        }
        self.drop_outdated_servers(ctx);
        while let Some(lost) = self.core.close_unused_node(ctx) {
            self.on_server_lost(ctx, lost);
        }
    }

    /// Drops connections to old addresses that nothing uses now. State that only such a server has keeps the
    /// connection open.
    fn drop_outdated_servers(&mut self, ctx: &mut Ctx<'_>) {
        if !self.core.servers.has_outdated_server(ctx.pool) {
            return;
        }
        let is_outdated = |link: &&AttachedServer| {
            let is_needed = link.pin(&self.core.state).is_some();
            let attempt = ctx.pool.peek(link.pool_slot()).map(|backend| &backend.attempt);
            attempt.is_some_and(|attempt| (attempt.is_outdated && !is_needed) || attempt.is_replaced_server)
        };
        let outdated: Vec<NodeId> =
            self.core.servers.links().iter().filter(is_outdated).map(|link| link.node()).collect();
        for node in outdated {
            if self.core.is_busy_on(ctx, node) {
                if let Some(link) = self.core.servers.attached_server(node) {
                    link.retire();
                }
            } else if self
                .core
                .servers
                .attached_server(node)
                .is_some_and(|link| link.cleanup().is_unchecked())
                && self
                    .core
                    .servers
                    .backend(ctx.pool, node)
                    .is_some_and(|it| !it.attempt.has_old_address && !it.attempt.is_replaced_server)
            {
                // Unknown code has run on the connection, so check for session state before closing it. This function runs
                // again after the response.
                query_server_later(&mut self.core, node, "");
                check_left_state(ctx, &mut self.core);
            } else if !ctx.client.is_closed() {
                self.drop_node(ctx, node, "its connections are being replaced", true);
            }
        }
    }

    /// Handles a connection that has refused a setting of the session. `error`: the body of the ErrorResponse.
    pub(super) fn on_refused_setting(&mut self, ctx: &mut Ctx<'_>, node: NodeId, error: &[u8]) {
        let fields = backend::error(error).unwrap_or_default();
        let reason = fields.to_string();
        // These classes of SQLSTATE blame the setting and not the connection: an invalid value, a missing object or
        // privilege.
        let is_invalid = [
            class::DATA_EXCEPTION,
            class::SYNTAX_OR_ACCESS_RULE,
            class::FEATURE_NOT_SUPPORTED,
            class::OBJECT_STATE,
            class::INVALID_SCHEMA_NAME,
        ]
        .iter()
        .any(|class| fields.sqlstate().starts_with(class));
        let is_used = self.core.servers.backend(ctx.pool, node).is_some_and(|it| it.usage.checkout_count > 1);
        // An extension that `may_need_privilege` does not know can forbid the RESET of another session's setting.
        let is_foreign = fields.is_forbidden_setting()
            && !self.core.state.gucs().names(true).any(|name| reason.to_ascii_lowercase().contains(name));
        if is_used && (is_foreign || reason.contains("temp_buffers")) {
            // `temp_buffers` cannot change once a connection has used a temporary table. A new connection has neither
            // problem.
            self.drop_node(ctx, node, &reason, true);
        } else if is_invalid && Some(node) == ctx.view.default_node() {
            // For example, the role of a SET ROLE was dropped. Settings are restored before each statement, so not even a
            // RESET could run.
            ctx.fatal_with(
                sqlstate::ADMIN_SHUTDOWN,
                "terminating connection because its settings cannot be restored",
                Some(&reason),
                None,
            );
        } else {
            self.drop_unsynced_node(ctx, node, &reason);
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

    /// Answers or replays what was running on a lost connection; returns whether the session continues.
    pub(super) fn continue_without(
        &mut self,
        ctx: &mut Ctx<'_>,
        mut lost: LostConnection,
        link: &AttachedServer,
    ) -> bool {
        let node = lost.node();
        let is_left_behind = self.core.is_dispensable(link);
        // State such as temporary tables cannot be restored, and the client must not continue as if it still had that state.
        if let Some(what) = lost_state(&self.core, link) {
            ctx.fatal(lost.session_end_code(), &format!("{}; the session has lost {what}", lost.message()));
            return false;
        }
        self.failover.forget_read_only_error(&mut self.core.requests, node);
        self.core.state.forget_code_on(node);

        let is_busy = lost.client_request_count() > 0 || self.core.requests.sync_group_node() == Some(node);
        let is_repeated = is_busy
            && link.in_transaction()
            && lost.is_server_down()
            && can_repeat(&self.core, link, lost.status());
        self.copies.forget_lost_objects(&mut self.core.state, node, lost.take_outstanding());
        let is_transaction_lost = self.core.state.transaction().is_some_and(|tx| tx.depends_on(node));
        // An aborted transaction cannot be lost again.
        let is_open = is_busy || !(self.core.state.is_aborted() || is_left_behind);
        if is_open
            && !is_repeated
            && (is_transaction_lost || (link.in_transaction() && self.core.state.failed_on().is_none()))
        {
            on_transaction_lost(ctx, &mut self.core, &self.cache, &lost);
        } else if is_busy {
            self.failover.on_statements_lost(ctx, &mut self.core, &lost, link.was_primary());
        }
        if ctx.client.is_closed() {
            return false;
        }
        if is_repeated || (is_left_behind && !is_busy) {
            // The transaction has only read on this node and keeps no snapshot there, so it continues without an error.
            let write_node = self.core.state.write_node(ctx);
            if let Some(tx) = self.core.state.transaction_mut() {
                tx.leave_read_node(node, write_node);
            }
        }
        ctx.client.stop_streaming(node, false);
        true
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

    /// True if the session has more connections than its running request needs, and other sessions could use them.
    #[inline(always)]
    pub(crate) fn has_spare_connection(&self, ctx: &Ctx<'_>) -> bool {
        self.core.may_have_spare_connection() && ctx.pool.settings().shares(ctx.client.key())
    }
}
