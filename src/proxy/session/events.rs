//! Passes all events other than the client's messages to the kind of session that they concern.

use std::time::Instant;

use crate::pool::{Failure, FailureKind, Pool};
use crate::session::balanced::Balanced;
use crate::session::client::{Client, Ctx, Ending};
use crate::session::commands::on_command_done;
use crate::session::core::servers::{LostConnection, Servers};
use crate::session::halt::{ErrorReply, WaitFor};
use crate::session::handler::{Handler, SessionEvent};
use crate::session::login::Login;
use crate::session::worker_state::{CancelTarget, WorkerState};
use crate::session::{Session, SessionKind};
use auth::external::LookupResult;
use base::net::inbox::Arrival;
use base::tls::TlsInfo;
use base::types::{NodeId, PoolSlot};
use base::wire::{backend, error_origin, sqlstate};

impl Session {
    pub(super) fn servers(&self) -> Option<&Servers> {
        self.handler().map(|session| &session.core().servers)
    }

    /// Returns the session if it is a `Balanced` session.
    pub(super) fn balanced(&mut self) -> Option<&mut Balanced> {
        if let SessionKind::Balanced(session) = &mut self.kind { Some(session) } else { None }
    }

    pub(super) fn login(&self) -> Option<&Login> {
        if let SessionKind::Login(login) = &self.kind { Some(login) } else { None }
    }

    /// True if the client has no open statement, sync group or transaction on any server.
    ///
    /// Replication connections count as idle, since their statements may run forever.
    pub(super) fn is_idle(&self) -> bool {
        match &self.kind {
            SessionKind::Balanced(session) => session.core().is_idle(),
            SessionKind::Replicated(session) => session.is_idle(),
            SessionKind::Abandoned(_) => false,
            _ => true,
        }
    }

    /// Ends a drained, outdated or expired session, if it is between transactions.
    #[cold]
    pub(super) fn end_if_unwanted(&self, ctx: &mut Ctx<'_>) {
        let reason = if self.is_drained(ctx.client, ctx.shared.drained_percent) {
            "pgbalancer is shutting down"
        } else if self.has_lost_database(ctx) {
            "the configuration of its database has changed"
        } else if self.is_expired(ctx) {
            "its token has expired"
        } else {
            return;
        };
        ctx.fatal(
            sqlstate::ADMIN_SHUTDOWN,
            &format!("terminating connection between transactions because {reason}"),
        );
    }

    /// True if the session is among this percentage of all sessions, and between transactions.
    #[cold]
    pub(super) fn is_drained(&self, client: &Client, percent: u8) -> bool {
        // The factor spreads consecutive numbers evenly.
        client.number().wrapping_mul(61) % 100 < u64::from(percent) && self.is_between_transactions(client)
    }

    /// True if the client has no transaction and awaits nothing.
    fn is_between_transactions(&self, client: &Client) -> bool {
        client.input().is_empty() && !client.is_blocked() && self.has_no_transaction()
    }

    /// True if the session must end because its name stands for something else now. Further input does not delay that: a write that has
    /// waited in a pause must not reach the former database.
    #[cold]
    pub(super) fn has_lost_database(&self, ctx: &Ctx<'_>) -> bool {
        let config = &ctx.shared.common.config;
        ctx.client.is_outdated()
            && match self.kind {
                SessionKind::Login(_) => true,
                SessionKind::Walsender(_) => {
                    config.has_clusters() && config.find_database(&ctx.client.key().database).is_none()
                }
                _ => self.has_no_transaction(),
            }
    }

    /// True if the session must end because of its token. Further input does not delay that.
    #[cold]
    pub(super) fn is_expired(&self, ctx: &Ctx<'_>) -> bool {
        ctx.client.has_expired(ctx.shared.clock.unix_now)
            && (matches!(self.kind, SessionKind::Walsender(_)) || self.has_no_transaction())
    }

    fn has_no_transaction(&self) -> bool {
        match &self.kind {
            SessionKind::Balanced(session) => session.is_between_transactions(),
            SessionKind::Replicated(session) => session.is_idle(),
            SessionKind::Console(_) => true,
            SessionKind::Login(_)
            | SessionKind::Walsender(_)
            | SessionKind::Abandoned(_)
            | SessionKind::Closed => false,
        }
    }

    pub(super) fn is_all_answered(&self) -> bool {
        self.handler().is_none_or(|session| session.core().requests.is_all_answered())
    }

    pub(super) fn is_queued(&self) -> bool {
        self.servers().is_some_and(Servers::is_queued)
    }

    pub(super) fn is_mid_message(&self, ctx: &Ctx<'_>) -> bool {
        self.servers().is_some_and(|servers| servers.is_mid_message(ctx))
    }

    pub(super) fn may_exceed_limit(&self, client: &Client) -> bool {
        match &self.kind {
            SessionKind::Balanced(session) => session.may_exceed_limit(client),
            SessionKind::Replicated(session) => session.may_exceed_limit(client),
            _ => false,
        }
    }

    /// True if the session waits for the cluster, not for its client or a response.
    pub(super) fn is_waiting_for_cluster(&self, client: &Client) -> bool {
        client.wait().is_some_and(WaitFor::is_polled)
            || self.is_queued()
            || matches!(&self.kind, SessionKind::Replicated(session) if session.has_pending_step())
    }

    /// True if a change of the cluster state affects the session.
    pub(super) fn is_affected_by_cluster(&self, client: &Client, shared: &WorkerState) -> bool {
        self.is_waiting_for_cluster(client)
            || client.has_home()
            || self.servers().is_some_and(|servers| servers.has_unusable_node(&shared.cluster))
            || match &self.kind {
                SessionKind::Balanced(session) => session.is_outdated(&shared.cluster),
                SessionKind::Replicated(session) => session.find_new_node(&shared.cluster).is_some(),
                _ => false,
            }
    }

    /// Handles a change of the cluster state, or of the address of a server.
    pub(super) fn on_cluster_changed(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(session) = self.handler_mut() {
            session.on_cluster_changed(ctx);
        }
        if self.is_waiting_for_cluster(ctx.client) {
            ctx.client.wake();
        }
    }

    /// True if a session with a home loses nothing if it continues on another node.
    pub(super) fn can_move(&self) -> bool {
        match &self.kind {
            SessionKind::Balanced(session) => session.core().can_move(),
            kind => matches!(kind, SessionKind::Login(_)),
        }
    }

    /// Lets a session with a home continue on another node if it must, or if it `may_move` to a better one.
    pub(super) fn update_home(&mut self, ctx: &mut Ctx<'_>, may_move: bool) {
        if ctx.update_home(may_move) {
            self.on_cluster_changed(ctx);
        }
    }

    /// Continues without a node that has become suspect, if that is harmless.
    pub(super) fn leave_suspect_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        let can_leave = match &mut self.kind {
            SessionKind::Balanced(session) => session.can_leave(ctx, node),
            SessionKind::Login(login) => login.can_leave(ctx, node),
            _ => false,
        };
        if let Some(session) = self.handler_mut()
            && can_leave
        {
            session.drop_node(ctx, node, "its host acknowledges no packets", true);
        }
    }

    /// False if `tick` has nothing to do until the next step of the session, except during an online recovery.
    pub(super) fn needs_ticks(&self, client: &Client, shared: &WorkerState, pool: &Pool) -> bool {
        let only_awaits_client = matches!(self.kind, SessionKind::Balanced(_))
            && client.is_active()
            && self.is_between_transactions(client)
            && self.is_all_answered()
            && !self.is_queued();
        let has_server = self.servers().is_some_and(|servers| !servers.links().is_empty());
        !only_awaits_client
            || (has_server && pool.settings().shares(client.key()))
            || client.has_home()
            || client.is_outdated()
            || client.has_expiry()
            || client.has_idle_limit(shared)
    }

    /// Handles timeouts, and retries what the session waits for. Called once a second while the session `needs_ticks`.
    pub(super) fn tick(&mut self, ctx: &mut Ctx<'_>, now: Instant) {
        if let SessionKind::Abandoned(session) = &mut self.kind {
            return session.tick(ctx);
        }
        ctx.shared.ends_sessions |=
            ctx.client.is_outdated() || ctx.client.has_expired(ctx.shared.clock.unix_now);
        self.update_home(ctx, false);
        if let Some((code, text)) = self.login().and_then(|login| login.timeout_error(now)) {
            ctx.fatal(code, text);
        } else if let Some((text, detail)) =
            ctx.client.check_idle_time(ctx.shared, now, self.is_all_answered())
        {
            // FATAL instead of pgpool-II's ERROR: the connection ends, and drivers rely on the severity.
            ctx.fatal_with(sqlstate::OPERATOR_INTERVENTION, text, detail.as_deref(), None);
        } else if self.is_queued() && ctx.client.is_active() {
            self.on_event(ctx, SessionEvent::StillQueued);
        } else {
            if let Some(session) = self.balanced() {
                if session.core().has_spare_connection(ctx) {
                    session.yield_connections(ctx);
                }
                session.watch_overdue_read(ctx);
            }
            if self.is_waiting_for_cluster(ctx.client) {
                ctx.client.wake();
            }
        }
    }

    /// Handles an answer or a request of the worker.
    pub fn on_event(&mut self, ctx: &mut Ctx<'_>, event: SessionEvent) {
        match (&mut self.kind, event) {
            (SessionKind::Balanced(session), event) => session.on_event(ctx, event),
            (SessionKind::Replicated(session), event) => session.on_event(ctx, event),
            (SessionKind::Console(_), SessionEvent::CommandDone(number, result)) => {
                on_command_done(ctx, number, result)
            }
            (SessionKind::Login(login), SessionEvent::CancelDone) => login.on_cancel_done(ctx),
            (_, SessionEvent::Resumed) => ctx.client.wake(),
            _ => {}
        }
    }

    /// Handles the connection of a new client.
    pub(crate) fn on_accepted(&mut self, ctx: &mut Ctx<'_>, arrival: &Arrival) {
        if let SessionKind::Login(login) = &mut self.kind {
            login.on_accepted(ctx, arrival);
        }
        if !arrival.input.is_empty() {
            self.on_client_data(ctx, &arrival.input);
        }
    }

    /// Handles the answer of another thread to a login.
    pub(crate) fn on_external_result(&mut self, ctx: &mut Ctx<'_>, answer: LookupResult) {
        if let SessionKind::Login(login) = &mut self.kind {
            login.on_external_result(ctx, answer);
        }
    }

    pub(super) fn on_tls_established(&mut self, ctx: &mut Ctx<'_>, secured: TlsInfo) {
        if let SessionKind::Login(login) = &mut self.kind {
            login.on_tls_established(ctx, secured);
        }
    }

    /// Cancels the running statements: returns the cancel requests to send to the servers. A statement that still waits gets an
    /// error instead.
    pub fn cancel(&mut self, ctx: &mut Ctx<'_>) -> Vec<CancelTarget> {
        // Only internal queries run then (catalog, settings), which must not be cancelled.
        let is_waiting = ctx.client.is_blocked() && self.is_all_answered() && !ctx.client.input().is_empty();
        let error = ErrorReply::Local(
            error_origin::STATEMENT_CANCELED,
            "canceling statement due to user request".to_owned(),
        );
        match &mut self.kind {
            SessionKind::Balanced(session) if is_waiting => session.reject_waiting_message(ctx, error),
            SessionKind::Replicated(session) if is_waiting => session.reject_waiting_message(ctx, error),
            SessionKind::Replicated(session) => {
                if !session.cancel_snapshot_lock_wait(ctx) {
                    return self.cancel_targets(ctx);
                }
            }
            _ => return self.cancel_targets(ctx),
        }
        Vec::new()
    }

    /// Cancels the current statement for an operator. Returns the servers that must get a cancel request.
    pub(crate) fn cancel_for_operator(&mut self, ctx: &mut Ctx<'_>) -> Vec<CancelTarget> {
        let targets = self.cancel(ctx);
        if !targets.is_empty() {
            self.on_event(ctx, SessionEvent::CancelledByOperator);
        }
        targets
    }

    /// Returns the cancel requests for all running statements.
    pub(crate) fn cancel_targets(&self, ctx: &Ctx<'_>) -> Vec<CancelTarget> {
        if let SessionKind::Abandoned(session) = &self.kind {
            return session.cancel_targets(ctx);
        }
        self.handler().map(|session| session.core().cancel_targets(ctx)).unwrap_or_default()
    }

    /// Returns the cancel requests for a session that pgbalancer is about to end, and records that.
    pub(crate) fn cancel_before_end(&mut self, ctx: &Ctx<'_>) -> Vec<CancelTarget> {
        self.with_core(|core| core.requests.note_own_cancel(&ctx.routes));
        self.cancel_targets(ctx)
    }

    /// Handles a client that has ended its input, but may still read: completes the received messages, as if a Terminate followed them.
    pub(super) fn on_client_input_ended(&mut self, ctx: &mut Ctx<'_>) {
        if !ctx.client.end_input() {
            // TLS and the socket report their ends separately.
            return;
        }
        if !ctx.client.is_active()
            || ctx.client.is_streaming()
            || matches!(&self.kind, SessionKind::Replicated(session) if session.is_copying())
        {
            self.on_client_closed(ctx);
            return ctx.wire.close(ctx.client.conn());
        }
        ctx.client.append_terminate();
        self.retry(ctx);
        self.with_core(|core| {
            if let Some((name, value)) = core.state.parameters().iter().next()
                && !core.servers.is_mid_message(ctx)
            {
                // If the client has closed the connection completely, this makes its host report that. Otherwise it has no effect.
                ctx.send_to_client(|out| backend::put_parameter_status(out, name, value));
            }
        });
    }

    /// Handles a client connection that was closed without Terminate.
    pub(super) fn on_client_closed(&mut self, ctx: &mut Ctx<'_>) {
        if let SessionKind::Replicated(session) = &mut self.kind
            && session.must_complete_request()
        {
            return;
        }
        if let SessionKind::Balanced(session) = &self.kind
            && !ctx.client.is_streaming()
            && session.core().has_queued_write(ctx)
        {
            ctx.client.finish_input_without_socket();
            return self.on_client_drained(ctx);
        }
        if let Some(login) = self.login() {
            login.log_refused_method(ctx.client.user());
        }
        ctx.client.end(Ending::Lost);
    }

    /// Handles a lost connection to the client.
    pub(super) fn on_client_lost(&mut self, ctx: &mut Ctx<'_>, reason: &str) {
        if let Some(login) = self.login() {
            login.log_loss(reason);
        }
        self.on_client_closed(ctx);
    }

    /// Continues, since the client has read everything.
    pub(super) fn on_client_drained(&mut self, ctx: &mut Ctx<'_>) {
        self.with_core(|core| core.servers.resume_reading(ctx));
        if ctx.client.is_blocked() {
            ctx.client.wake();
        }
        if let Some(session) = self.balanced() {
            session.deliver_notifications(ctx);
        }
    }

    #[inline]
    pub(super) fn on_server_data(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot, bytes: &[u8]) {
        if let Some(session) = self.handler_mut() {
            session.on_server_data(ctx, slot, bytes);
        } else if let SessionKind::Abandoned(session) = &mut self.kind {
            session.on_server_data(ctx, bytes);
        }
    }

    /// Handles a server connection that is open now.
    pub(super) fn on_backend_ready(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        // The connection may have been closed since the pool has queued this outcome.
        if let Some(node) = ctx.pool.peek(slot).map(|it| it.node)
            && self.balanced().is_some_and(|it| it.on_test_login(ctx, node, None))
        {
            return;
        }
        self.with_core(|core| core.servers.on_opened(ctx, slot));
        match &mut self.kind {
            SessionKind::Login(login) => login.on_server_ready(ctx, slot),
            _ => ctx.client.wake(),
        }
    }

    /// Handles a server connection that could not be opened.
    pub(super) fn on_backend_failed(&mut self, ctx: &mut Ctx<'_>, node: NodeId, failure: &Failure) {
        if self.balanced().is_some_and(|it| it.on_test_login(ctx, node, Some(failure))) {
            return;
        }
        self.with_core(|core| core.servers.forget(node));
        if failure.kind == FailureKind::Stale {
            // A pooled connection could not be reset: the retry gets another one.
            return ctx.client.wake();
        }
        ctx.report_unreachable(node, failure);
        if failure.kind == FailureKind::Denied {
            ctx.shared.segment.logins.record_password_mismatch(&ctx.client.key().user, ctx.shared.micros());
        }
        if let Some(session) = self.handler_mut() {
            session.on_server_failed(ctx, node, failure);
        }
        if self.balanced().is_some() && ctx.client.input().is_empty() {
            // The message that needed the connection was cancelled. Its failure must not start the time limit of the next one.
            ctx.client.end_message();
        }
    }

    pub(super) fn on_backend_closed(&mut self, ctx: &mut Ctx<'_>, lost: LostConnection) {
        if let Some(session) = self.handler_mut() {
            session.on_server_lost(ctx, lost);
        } else if matches!(self.kind, SessionKind::Abandoned(_)) {
            ctx.client.end(Ending::Lost);
        }
    }

    /// Handles a connection that the session has queued for.
    pub(super) fn on_shared_connection(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        self.with_core(|core| core.on_shared_connection(ctx, slot));
    }

    /// Handles a connection that is being reset for the session.
    pub(super) fn on_connection_opening(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        self.with_core(|core| core.on_connection_opening(ctx, slot));
    }

    /// Lets the session open a connection instead of waiting for one.
    pub(super) fn on_may_retry(&mut self, ctx: &mut Ctx<'_>) {
        self.with_core(|core| core.servers.on_may_retry(ctx));
    }
}
