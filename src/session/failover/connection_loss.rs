//! Handles the loss of a server connection.
//!
//! Statements on other nodes continue. Reads are replayed (`replay`), other statements get an error. A
//! transaction fails until its end (`aborted_transaction`). A session with state that cannot be restored is
//! closed.

use std::collections::VecDeque;

use super::aborted_transaction::Aborted;
use super::loss_details::LostConnection;
use super::lost_state::lost_state;
use crate::cluster::failover::Cause;
use crate::config::FailoverSessionPolicy;
use crate::pool::{InternalQuery, OutstandingRequest, ServerConn};
use crate::session::client::{ErrorReply, Streaming};
use crate::session::context::{Ctx, WorkerTask};
use crate::session::server::Servers;
use crate::session::state::{LastCommit, PrepareSource};
use crate::session::{Session, SessionPhase};
use crate::sql::StatementEffect;
use crate::types::NodeId;

impl Servers {
    /// Closes the connection, but does not remove it from `links`.
    fn close_server(&mut self, ctx: &mut Ctx<'_>, node: NodeId, reason: &str) -> Option<LostConnection> {
        let slot = self.links.iter().find(|link| link.node == node)?.pool_slot;
        let lost = LostConnection::of(ctx.pool.get(slot)?, reason);
        ctx.pool.close_connection(ctx.wire, slot);
        Some(lost)
    }
}

impl Session {
    /// Handles a server connection that was closed.
    pub fn on_backend_closed(&mut self, ctx: &mut Ctx<'_>, node: NodeId, lost: LostConnection) {
        if self.handle_connection_loss(ctx, node, lost) {
            self.wake();
        }
    }

    /// Drops a node to which the session state could not be applied; the session continues without it.
    pub(crate) fn drop_unsynced_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId, reason: &str) {
        let Some(mut lost) = self.servers.close_server(ctx, node, reason) else { return };
        lost.is_server_running = true;
        self.avoid_node(ctx, node);
        let waits = lost.client_request_count() == 0 && self.requests.batch_node() != Some(node);
        if let Some(link) = self.servers.links.iter_mut().find(|link| link.node == node)
            && self.transaction.as_ref().is_some_and(|tx| !tx.depends_on(node))
        {
            // The transaction has only read there, if it had joined the node at all.
            link.in_transaction = false;
        }
        if !self.handle_connection_loss(ctx, node, lost) {
            return;
        }
        if waits && Some(node) == ctx.shared.view.writer() {
            // The waiting statement needs this node, and would fail in the same way forever.
            let message = format!("could not apply the session state to backend {node}: {reason}");
            self.reject_waiting_message(ctx, ErrorReply::Local("08006", message));
        } else {
            self.wake();
        }
    }

    /// Drops a node that is not in use any more; what was running there is lost.
    pub(crate) fn drop_failed_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId, reason: &str) {
        self.drop_node(ctx, node, reason, false);
    }

    /// Drops a former primary that is still running; what the session has there is lost.
    pub(crate) fn drop_former_primary(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        self.drop_running_server(ctx, node, "another node is the primary now");
    }

    /// Drops the connection to a server that is running.
    pub(crate) fn drop_running_server(&mut self, ctx: &mut Ctx<'_>, node: NodeId, reason: &str) {
        self.drop_node(ctx, node, reason, true);
    }

    /// Closes the connection to a node and handles the loss. `left`: the server is running.
    fn drop_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId, reason: &str, is_server_running: bool) {
        let Some(mut lost) = self.servers.close_server(ctx, node, reason) else { return };
        lost.is_server_running = is_server_running;
        if self.handle_connection_loss(ctx, node, lost) {
            self.wake();
        }
    }

    /// Handles the loss of a connection; returns whether the session continues.
    fn handle_connection_loss(&mut self, ctx: &mut Ctx<'_>, node: NodeId, mut lost: LostConnection) -> bool {
        if self.is_walsender() {
            self.on_walsender_lost(ctx, node, &lost);
            return false;
        }
        let Some(at) = self.servers.links.iter().position(|link| link.node == node) else { return false };
        let is_left_behind = lost.was_idle_in_transaction() && self.has_transaction_moved_from(node);
        let link = self.servers.links.remove(at);
        self.result_cache.stop_recording();
        self.mark_writes_uncertain(ctx);
        self.servers.shutting_down_node.take_if(|doomed| *doomed == node);
        let message = format!("connection to backend {node} was lost: {}", lost.text());
        crate::log!(Log, "{}", message);
        self.report_shutdown(ctx, node, &lost);
        if lost.is_server_down() {
            ctx.shared.segment.forget_replayed(node);
            ctx.pool.on_server_down(ctx.wire, node);
        }
        if lost.is_mid_message {
            // The client can never get the rest of the message.
            self.end_session(ctx, false);
            ctx.wire.close(self.client);
            return false;
        }
        if !matches!(self.phase, SessionPhase::Active) {
            self.wake();
            return false;
        }
        if ctx.config.failover_session_policy == FailoverSessionPolicy::Disconnect && !lost.is_server_running
        {
            self.fatal(ctx, lost.session_end_code(), &message);
            return false;
        }
        if let Some(mut session) = self.replicated() {
            session.on_replica_lost(ctx, node, &lost);
            return !self.is_closed();
        }
        if let Some(what) = lost_state(&self.state, &self.requests, &link) {
            self.fatal(ctx, lost.session_end_code(), &format!("{message}; the session has lost {what}"));
            return false;
        }
        self.forget_read_only_error(node);
        self.forget_code_on(node);
        if lost.outstanding.contains(&OutstandingRequest::Internal(InternalQuery::CatalogQuery)) {
            self.balance.catalog.query = None;
        }
        let queries = lost.client_request_count();
        self.forget_lost_objects(node, std::mem::take(&mut lost.outstanding));
        let is_transaction_lost = self.transaction.as_ref().is_some_and(|tx| tx.depends_on(node));
        let is_busy = queries > 0 || self.requests.batch_node() == Some(node);
        // An aborted transaction cannot be lost again.
        let is_open = is_busy || !(self.is_aborted() || is_left_behind);
        if is_open && (is_transaction_lost || (link.in_transaction && self.failed_on().is_none())) {
            self.on_transaction_lost(ctx, node, queries, &message, &lost);
        } else if is_busy {
            self.on_statements_lost(ctx, node, queries, &message, &lost);
        }
        if self.input.streaming.to == Some(node) {
            self.input.streaming.to = None;
        }
        true
    }

    /// True if the transaction has only read on `node`, and continues on its write node. That one decides whether the
    /// client is idle.
    fn has_transaction_moved_from(&self, node: NodeId) -> bool {
        self.transaction.as_ref().is_some_and(|tx| tx.write_node.is_some() && !tx.depends_on(node))
            && !self.has_snapshot_on(Some(node))
    }

    fn report_shutdown(&self, ctx: &mut Ctx<'_>, node: NodeId, lost: &LostConnection) {
        let is_shutdown = matches!(lost.code(), "57P01" | "57P02");
        if is_shutdown && ctx.config.failover_on_backend_shutdown && ctx.shared.view.is_usable(node) {
            let reason = lost.text().to_owned();
            ctx.shared.tasks.push(WorkerTask::Unreachable { node, reason, cause: Cause::Shutdown });
        }
    }

    /// Removes what only the lost connection had, and reverts the messages that it has not answered. Later
    /// uses get the server's error for a missing object.
    fn forget_lost_objects(&mut self, node: NodeId, outstanding: VecDeque<OutstandingRequest>) {
        self.prepared.revert_skipped(None, outstanding);
        self.prepared.portals.retain(|portal| portal.node != Some(node));
        self.prepared
            .statements
            .retain(|prepared| !matches!(prepared.source, PrepareSource::OnlyOnNode(only) if only == node));

        self.prepared.preparing = None;
        self.prepared.just_parsed = None;
        self.prepared.descriptions.forget_node(node);
    }

    /// Handles statements outside of a transaction that were running on the lost node.
    fn on_statements_lost(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        queries: usize,
        message: &str,
        lost: &LostConnection,
    ) {
        if lost.timeout_code().is_some() {
            // It would exceed the limit on the next node, too.
            self.requests.exclude_current_request();
        }
        let is_open = self.requests.batch_node() == Some(node);
        let (effects, errored) = (self.requests.data_effects(), self.requests.query_failed());
        debug_assert_eq!(
            effects.len(),
            queries + usize::from(is_open),
            "the connection and the queue disagree"
        );
        let commits = effects.last() == Some(&StatementEffect::Commits);
        let first = self.requests.first_replayable();
        let messages = self.requests.abandon(ctx.shared, Some(node), first);
        let failed = first.unwrap_or(effects.len());
        let refusal = |is_unknown: bool| match is_unknown {
            true => ErrorReply::Local(
                "08007",
                format!("{message}; whether the statement took effect is not known"),
            ),
            false => ErrorReply::Local(lost.timeout_code().unwrap_or("08006"), message.to_owned()),
        };
        for at in 0..failed.min(queries) {
            let unknown = effects
                .get(at)
                .is_none_or(|effect| matches!(effect, StatementEffect::Writes | StatementEffect::Commits));
            self.end_failed_query(ctx, refusal(unknown), errored && at == 0);
        }
        if is_open && first.is_none() {
            // Without its Sync, the batch can have taken effect only by a COMMIT of its own.
            self.fail_batch(ctx, refusal(commits), errored && queries == 0);
        }
        if first.is_some() {
            self.avoid_node(ctx, node);
            if self.input.streaming.to == Some(node) {
                // The message that is being streamed is replayed from its start.
                self.input.streaming = Streaming::default();
            }
            self.replay_messages(ctx, node, messages, message, lost.is_terminated_by_admin());
        }
    }

    /// Sends the error, unless the client has received one already, and ReadyForQuery.
    fn end_failed_query(&mut self, ctx: &mut Ctx<'_>, refusal: ErrorReply, has_error: bool) {
        if has_error {
            self.send_ready_for_query(ctx, self.status());
        } else {
            self.reject_query(ctx, refusal);
        }
    }

    fn fail_batch(&mut self, ctx: &mut Ctx<'_>, refusal: ErrorReply, has_error: bool) {
        if has_error {
            self.requests.begin_skipping();
        } else {
            self.reject_until_sync(ctx, refusal);
        }
    }

    /// Handles a transaction that was open on the lost node. Nothing of it is replayed.
    fn on_transaction_lost(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        queries: usize,
        message: &str,
        lost: &LostConnection,
    ) {
        let is_open = self.requests.batch_node() == Some(node);
        let is_busy = queries > 0 || is_open;

        let end_effect = self.transaction_end_effect().filter(|_| is_busy);
        let commits = end_effect == Some(StatementEffect::Commits) && !lost.was_idle_in_transaction();
        let code = lost.timeout_code().unwrap_or("08006");
        let was_client_informed = self.failed_on().is_some();
        let errored = is_busy && self.requests.query_failed();
        if is_busy {
            self.requests.abandon(ctx.shared, Some(node), None);
        }
        let message = if commits {
            format!("{message}; whether the transaction was committed is not known")
        } else {
            message.to_owned()
        };
        if let Some(tx) = &mut self.transaction {
            tx.aborted = Some(Box::new(Aborted::new(code, message.clone(), is_busy || was_client_informed)));
        }
        let code = if commits { "08007" } else { code };
        for at in 0..queries {
            if end_effect.is_some() && at + 1 == queries && !is_open {
                self.end_uncertain_transaction(ctx, commits);
            }
            self.end_failed_query(ctx, ErrorReply::Local(code, message.clone()), errored && at == 0);
        }
        if is_open {
            if end_effect.is_some() {
                self.end_uncertain_transaction(ctx, commits);
            }
            self.fail_batch(ctx, ErrorReply::Local(code, message), errored && queries == 0);
        }
        if self.requests.is_all_answered() {
            self.roll_back_aborted(ctx);
        }
    }

    /// Returns the effect of the running statement that ends the transaction, if there is one.
    fn transaction_end_effect(&self) -> Option<StatementEffect> {
        // The server has skipped everything after an error.
        let skipped = usize::from(self.requests.query_failed() && self.requests.commit_tags().is_empty());
        self.requests
            .data_effects()
            .into_iter()
            .skip(skipped)
            .max()
            .filter(|effect| *effect >= StatementEffect::RollsBack)
    }

    /// Ends a transaction after the loss; `commits`: it may have been committed.
    fn end_uncertain_transaction(&mut self, ctx: &mut Ctx<'_>, commits: bool) {
        if commits {
            // Other sessions must see writes that may have been committed.
            self.announce_writes(ctx, true);
            self.writes.last_commit = LastCommit::Unknown;
        }
        self.end_aborted(ctx);
    }

    /// True if a statement, batch or transaction of the session is open on the node.
    pub(crate) fn is_busy_on(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        let Some(link) = self.servers.links.iter().find(|link| link.node == node) else { return false };
        link.in_transaction
            || self.transaction.as_ref().is_some_and(|tx| tx.depends_on(node))
            || self.requests.batch_node() == Some(node)
            || ctx.pool.peek(link.pool_slot).is_some_and(ServerConn::has_client_request)
    }
}
