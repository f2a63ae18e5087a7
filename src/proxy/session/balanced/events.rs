//! Passes the events that do not come from the client to the parts of a balanced session: data and failures of servers, changes of
//! the cluster, timers, and the results of internal queries. It also tells the worker which of these events a session needs.
//!
//! A *balanced* session is the usual kind, which runs each statement on one node (a PostgreSQL server). Its *parts* are the fields
//! of `Balanced`, one for each feature. The *worker* runs the event loop for many sessions. An *internal query* is one that
//! pgbalancer sends for its own purposes.

use super::Balanced;
use super::reader::has_completed_statement;
use crate::pool::Failure;
use crate::session::cache::on_fetched;
use crate::session::catalog::CatalogAnswer;
use crate::session::client::{Client, Ctx};
use crate::session::code::{
    has_tables_to_offer, is_comparing, on_found_state, on_function_versions, watch_temporary_tables,
};
use crate::session::commands::on_command_done;
use crate::session::core::Core;
use crate::session::core::servers::LostConnection;
use crate::session::failover::without_cancelled_rows;
use crate::session::handler::{Handler, SessionEvent};
use crate::session::limits::{IGNORED_CANCEL, Overdue};
use crate::session::listen::connections::ListenerEvent;
use crate::session::node_choice::awaits_catch_up;
use crate::session::prepared::end_described_sync_group;
use crate::session::worker_state::WorkerTask;
use base::types::{NodeId, PoolSlot};
use base::wire::backend::TxStatus;
use routing::route::InfoQuery;
use state::view::ClusterView;

impl Balanced {
    /// True if the client has all its responses and knows of no transaction. A session can be ended at this point without
    /// interrupting any work.
    pub(crate) fn is_between_transactions(&self) -> bool {
        self.core.requests.is_all_answered()
            && self.core.state.status() == TxStatus::Idle
            && !self.core.requests.skip_to_sync()
            && !self.channels.is_ready_held()
    }

    /// True if the session needs `SessionEvent::TimeLimit`, because a time limit is running or one of its parts waits for a
    /// timer. The worker skips all other sessions when its timer fires.
    pub(crate) fn may_exceed_limit(&self, client: &Client) -> bool {
        self.sequences.is_holding()
            || self.core.requests.described_sync_group().is_some()
            || self.auto_prepare.is_running()
            || self.blocked_read.is_watching()
            || awaits_catch_up(client)
            || has_tables_to_offer(&self.core)
            || (self.limits.is_limited()
                && (self.core.state.status() != TxStatus::Idle
                    || !self.core.requests.is_all_answered()
                    || !client.input().is_empty()))
    }

    /// True if the session must hear of a change of the cluster even though all its connections are usable. That is so if it
    /// remembers a WAL position of a former primary, if it has a connection that is to be replaced, or if it has lost a connection
    /// and is still testing whether that server has shut down.
    pub(crate) fn is_outdated(&self, view: &ClusterView) -> bool {
        self.core.state.writes().has_outdated_position(view)
            || self.core.servers.links().iter().any(|link| link.is_detached())
            || self.termination.is_pending()
    }

    /// Passes an event of the worker to the parts that it concerns.
    pub(crate) fn on_event(&mut self, ctx: &mut Ctx<'_>, event: SessionEvent) {
        match event {
            SessionEvent::Reload => {
                self.chooser.load_redirect_preference(ctx);
                self.limits.load_timeouts(ctx);
            }
            SessionEvent::CancelledByOperator => self.core.requests.note_own_cancel(&ctx.routes),
            SessionEvent::CancelBegun => {
                self.auto_prepare.on_cancel_begun();
                self.core.requests.begin_cancel();
            }
            SessionEvent::CancelDone => {
                self.limits.on_statement_cancelled(ctx, &mut self.core.requests, self.core.state.status());
                if let Some(progress) = self.auto_prepare.on_cancel_done(ctx, &mut self.core) {
                    self.continue_speculation(ctx, progress);
                    self.wake_or_release(ctx);
                }
            }
            SessionEvent::Fetched(name, value) => on_fetched(ctx, &name, value),
            SessionEvent::CommandDone(number, result) => on_command_done(ctx, number, result),
            SessionEvent::TimeLimit => {
                self.check_time_limits(ctx);
                if !ctx.client.is_closed() {
                    // A client that has sent Parse and Describe without a Sync must not keep a connection that others need.
                    if end_described_sync_group(ctx, &mut self.core) {
                        // The time spent waiting for the client must not count as that of a running statement.
                        self.limits.restart_request_time(ctx.shared, TxStatus::Idle);
                    }
                    // The same timer serves a slow automatically prepared read, a read that WAL replay blocks on a standby, and
                    // empty temporary tables that keep a connection from other sessions.
                    self.auto_prepare.cancel_if_slow(ctx, &mut self.core);
                    self.check_overdue_read(ctx);
                    watch_temporary_tables(ctx, &mut self.core);
                    if awaits_catch_up(ctx.client) {
                        ctx.client.wake();
                    }
                }
            }
            // The connection is needed only to query a position for an optional move, which must never make the read fail.
            SessionEvent::StillQueued if self.chooser.end_overdue_move_wait(ctx) => {
                ctx.client.end_connection_wait();
                ctx.client.wake();
            }
            // The session is still waiting for a connection. Fail after the timeout, or try a node that has a free one.
            SessionEvent::StillQueued => {
                match self.core.check_connection_wait(ctx, self.limits.wait_timeout()) {
                    Err(error) => self.reject_waiting_message(ctx, error),
                    Ok(()) if self.chooser.leave_exhausted_node(ctx, &self.core.servers) => ctx.client.wake(),
                    Ok(()) => {}
                }
            }
            SessionEvent::Resumed => self.wake_or_release(ctx),
        }
    }

    /// Stops keeping a connection for a possible `lastval()` call once the time for that is up, and acts on an exceeded time limit.
    /// `TimeLimits` cancels a running statement itself, and returns the cases that need more than that.
    fn check_time_limits(&mut self, ctx: &mut Ctx<'_>) {
        if self.sequences.is_holding() {
            self.sequences.review_hold(ctx, &mut self.core);
        }
        // While a login tests the server of a lost connection, there is nothing to cancel. The limits are checked later.
        if self.termination.is_pending() {
            return self.limits.schedule_check(ctx.shared);
        }
        let status = self.core.state.status();
        match self.limits.enforce(ctx, &mut self.core, status) {
            Some(Overdue::Session(code, text)) => {
                // Closing a connection does not stop its running statement.
                let targets = self.core.cancel_targets(ctx);
                self.core.requests.note_own_cancel(&ctx.routes);
                ctx.shared.tasks.push(WorkerTask::CancelStatements { client: None, targets });
                ctx.fatal(code, text);
            }
            Some(Overdue::WaitingMessage(error)) => self.reject_waiting_message(ctx, error),
            Some(Overdue::HungServers(nodes)) => {
                for node in nodes {
                    self.drop_node(ctx, node, IGNORED_CANCEL, true);
                }
            }
            None => {}
        }
    }

    /// Passes the result of an internal query to the part that has requested it. `None`: the query needs no further handling.
    pub(super) fn on_answer(&mut self, ctx: &mut Ctx<'_>, answer: Option<CatalogAnswer>) {
        match answer {
            Some(CatalogAnswer::Value(InfoQuery::SessionState(node, requested), value, _)) => {
                on_found_state(ctx, &mut self.core, node, &requested, &value)
            }
            Some(CatalogAnswer::Value(InfoQuery::FunctionVersions(node, expected), value, _)) => {
                on_function_versions(ctx, &mut self.core, node, &expected, &value)
            }
            Some(CatalogAnswer::Value(InfoQuery::OwnSequences(_), value, _)) => {
                self.sequences.on_proof(&value)
            }
            Some(CatalogAnswer::Value(InfoQuery::SequenceValues(requested), value, _)) => {
                self.sequences.on_values(ctx, &mut self.core, &requested, &value)
            }
            Some(CatalogAnswer::Value(InfoQuery::SignalRights { .. }, value, _)) => {
                self.commands.on_signal_rights(ctx, &self.core.state, &value)
            }
            Some(CatalogAnswer::Value(InfoQuery::Settings(_), value, _)) => {
                self.cache.on_settings(ctx, &self.core.state, &value)
            }
            Some(CatalogAnswer::Value(InfoQuery::InRecovery(node), value, _)) => {
                self.failover.on_node_role(ctx, &self.core.servers, node, &value)
            }
            Some(CatalogAnswer::Value(info_query, value, commits)) => {
                self.chooser.on_position(ctx, &mut self.core, &info_query, &value, commits)
            }
            Some(CatalogAnswer::Columns(..)) | None => {}
        }
    }

    /// Handles events, such as notifications, of the shared server connection that runs LISTEN on behalf of this session.
    pub(crate) fn on_listener_events<'a>(
        &mut self,
        ctx: &mut Ctx<'_>,
        events: impl Iterator<Item = &'a ListenerEvent>,
    ) {
        self.channels.on_events(ctx, &self.core, &mut self.cache, events);
    }

    /// Sends the notifications that have waited for the end of a transaction or for a slow client, if they may be sent now.
    #[inline(always)]
    pub(crate) fn deliver_notifications(&mut self, ctx: &mut Ctx<'_>) {
        if self.channels.is_used() {
            self.channels.deliver_notifications(ctx, &self.core);
        }
    }
}

impl Handler for Balanced {
    fn core(&self) -> &Core {
        &self.core
    }

    fn core_mut(&mut self) -> &mut Core {
        &mut self.core
    }

    #[inline]
    fn on_server_data(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot, bytes: &[u8]) {
        let Some(link) = self.core.servers.sender(ctx, slot) else { return };
        let node = link.node();
        let is_former_primary = link.is_former_primary();

        // A statement may have been allowed to continue on a former primary, in the hope that this server rejects its writes.
        // If it completes instead, the new primary lacks its writes, so the client must not see it succeed. Bytes that begin
        // within a message cannot be searched, and count as a completed statement.
        let is_within = || ctx.pool.peek(slot).is_some_and(|backend| !backend.stream.is_between_messages());
        let requests =
            || if is_comparing(&self.core) { self.core.requests.outstanding() } else { usize::MAX };
        if is_former_primary && (is_within() || has_completed_statement(bytes, requests())) {
            return self.drop_node(ctx, node, "another node is the primary now", true);
        }
        // A read that pgbalancer has taken off the primary must be repeated there if its standby cancels it.
        let may_drop_rows = self.chooser.has_spared_primary() && !is_within();
        let shortened = if may_drop_rows { without_cancelled_rows(ctx, node, bytes) } else { None };
        self.read_response(ctx, node, slot, shortened.as_deref().unwrap_or(bytes));

        // A connection that was only kept open for its running statement may be closed now.
        if self.core.servers.links().iter().any(|link| link.is_detached() || link.is_former_primary()) {
            self.drop_unused_nodes(ctx);
        }
        // Client messages may have waited for this response.
        self.wake_or_release(ctx);
    }

    /// Called when a connection to `node` could not be opened. Fails the waiting message if `Core` has an error for it.
    fn on_server_failed(&mut self, ctx: &mut Ctx<'_>, node: NodeId, failure: &Failure) {
        self.chooser.give_up_move();
        if let Some(error) = self.core.on_connect_failure(ctx, node, failure) {
            self.reject_waiting_message(ctx, error);
        }
    }

    /// Called when an established connection is gone. If the session can continue, it is woken to handle its input.
    fn on_server_lost(&mut self, ctx: &mut Ctx<'_>, lost: LostConnection) {
        if self.handle_connection_loss(ctx, lost) {
            ctx.client.wake();
        }
    }

    fn on_cluster_changed(&mut self, ctx: &mut Ctx<'_>) {
        if self.termination.is_obsolete(ctx) {
            self.decide_termination(ctx, false);
        }
        // A WAL position of the former primary tells nothing about the standbys of the new one.
        if self.core.state.writes().has_outdated_position(&ctx.view) {
            self.core.state.writes_mut().forget_position();
        }
        self.drop_unused_nodes(ctx);
    }

    /// Called when the session ends. Gives back its connections and channels, and counts an open transaction as aborted.
    fn end(&mut self, ctx: &mut Ctx<'_>) {
        self.channels.leave_channels(ctx);
        self.decide_termination(ctx, false);
        self.sequences.end(ctx, &mut self.core);
        if !self.core.requests.is_all_answered() {
            // A running write may still commit after the client has gone, and no session would invalidate its cached
            // results.
            self.cache.mark_writes_uncertain(ctx);
        }
        if let Some(node) = self.core.state.transaction().and_then(|tx| tx.write_node()) {
            ctx.count_transaction(node, false);
        }
        self.core.release_all(ctx);
        self.core.requests.abandon(ctx.shared, None, false);
    }
}
