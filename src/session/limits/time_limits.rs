//! Ends statements and transactions that exceed their time limits. The session itself continues.
//!
//! * A running statement is cancelled on its servers. The client's next messages wait until the cancel request is done,
//!   as it could cancel the next statement otherwise. The server's error is replaced by that of the limit.
//!   A commit that succeeds nevertheless is uncertain (`cancelled_commit`).
//! * An idle transaction is rolled back at once. The client gets the error with its next statement; then the transaction
//!   is an aborted one (`failover/aborted_transaction`).
//! * A batch without its Sync is made to fail, and is then ended on its server, which frees the connection.
//! * Replicated sessions end, as with PostgreSQL's own limits for transactions.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::deadline::{Occupation, TimeLimit};
use crate::config::Timeouts;
use crate::pool::{OutstandingRequest, ServerConn, UserRoles};
use crate::session::client::ErrorReply;
use crate::session::context::{Ctx, WorkerState, WorkerTask};
use crate::session::failover::Aborted;
use crate::session::{Session, SessionPhase};
use crate::types::{NodeId, PoolSlot};
use crate::wire::backend::{self, ErrorFields, Notice, TxStatus};
use crate::wire::{frame, frontend};

/// Time after which a statement that still runs gets another cancel request: a server ignores those that arrive
/// before the statement.
const CANCEL_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which the connection of a statement that cannot be cancelled is closed. Its server may hang.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time until the result of a cancel request is checked.
const RECHECK_INTERVAL: Duration = Duration::from_millis(25);
/// SQLSTATE for the text that fails an incomplete batch.
const SYNTAX_ERROR: &[u8] = b"42601";
/// SQLSTATE of a statement that a cancel request has ended.
const QUERY_CANCELED: &[u8] = b"57014";

/// Time limits of a session, and the statement that has exceeded one.
#[derive(Default)]
pub(crate) struct TimeLimits {
    timeouts: Timeouts,
    /// Only if a statement or transaction is limited.
    progress: Option<Box<Progress>>,
}

struct Progress {
    /// The shortest limit.
    shortest: Duration,
    /// When the client sent something and nothing was outstanding.
    request_start: Instant,
    /// As above, outside a transaction.
    transaction_start: Instant,
    /// The statement that is being cancelled.
    cancelled: Option<CancelledStatement>,
}

struct CancelledStatement {
    limit: TimeLimit,
    /// SQLSTATE with which the server will report the cancellation.
    expected_code: &'static [u8],
    /// Its start, which tells it from later ones.
    started: Instant,
    first_request: Instant,
    last_request: Instant,
}

impl TimeLimits {
    fn set(&mut self, timeouts: Timeouts, now: Instant) {
        self.timeouts = timeouts;
        let limits = [timeouts.query, timeouts.transaction, timeouts.idle_transaction];
        let shortest = limits.into_iter().filter_map(|timeout| timeout.get()).min();
        match (shortest, &mut self.progress) {
            (None, progress) => *progress = None,
            (Some(shortest), Some(progress)) => progress.shortest = shortest,
            (Some(shortest), progress) => {
                *progress = Some(Box::new(Progress {
                    shortest,
                    request_start: now,
                    transaction_start: now,
                    cancelled: None,
                }));
            }
        }
    }

    /// Schedules a check for the time at which a limit that begins now may end.
    fn schedule_check(&self, shared: &mut WorkerState) {
        if let Some(progress) = &self.progress {
            shared.limit_schedule.check_at(shared.now + progress.shortest);
        }
    }

    fn set_cancelled(
        &mut self,
        limit: TimeLimit,
        expected_code: &'static [u8],
        started: Instant,
        now: Instant,
    ) {
        if let Some(progress) = &mut self.progress {
            let (first_request, last_request) = (now, now);
            progress.cancelled =
                Some(CancelledStatement { limit, expected_code, started, first_request, last_request });
        }
    }

    fn cancelled_mut(&mut self) -> Option<&mut CancelledStatement> {
        self.progress.as_mut()?.cancelled.as_mut()
    }
}

impl Session {
    /// Determines the time limits: at the login, and when configuration or roles have changed.
    pub(crate) fn load_timeouts(&mut self, shared: &mut WorkerState, roles: &UserRoles) {
        let key = &self.identity.key;
        let timeouts = shared.common.config.timeouts(&key.user, roles.of(&key.user), &key.database);
        self.limits.set(timeouts, shared.now);
        if self.may_exceed_limit() {
            shared.limit_schedule.check_at(shared.now);
        }
    }

    /// Returns how long a statement may wait for a server connection (`query_wait_timeout`); `None`: without limit.
    #[inline]
    pub fn wait_timeout(&self) -> Option<Duration> {
        self.limits.timeouts.query_wait.get()
    }

    /// True if the session is limited, and not idle outside a transaction.
    pub(crate) fn may_exceed_limit(&self) -> bool {
        self.limits.progress.is_some()
            && (self.transaction.is_some()
                || !self.requests.is_all_answered()
                || !self.input.bytes.is_empty()
                || !self.replication.is_idle())
    }

    /// Records that the client has sent something, if the session is limited.
    #[inline]
    pub(crate) fn note_request_time(&mut self, shared: &mut WorkerState) {
        if self.limits.progress.is_some() {
            self.start_time_limits(shared);
        }
    }

    fn start_time_limits(&mut self, shared: &mut WorkerState) {
        if self.requests.is_all_answered() && self.input.bytes.is_empty() {
            self.restart_request_time(shared);
        }
        self.limits.schedule_check(shared);
    }

    /// Records that the next statement has not begun before now.
    fn restart_request_time(&mut self, shared: &mut WorkerState) {
        let is_in_transaction = self.status() != TxStatus::Idle;
        let Some(progress) = &mut self.limits.progress else { return };
        (progress.request_start, progress.cancelled) = (shared.now, None);
        if !is_in_transaction {
            progress.transaction_start = shared.now;
        }
    }

    /// Enforces the time limits, and schedules the next check if the session is not idle.
    pub(crate) fn check_time_limits(&mut self, ctx: &mut Ctx<'_>) {
        let now = ctx.shared.now;
        let occupation = self.occupation(ctx);
        if occupation.statement.is_none() && !self.input.bytes.is_empty() {
            // The message waits, for example for a server connection: its time has not begun.
            self.restart_request_time(ctx.shared);
        }
        if occupation.statement.is_some() || !self.input.bytes.is_empty() {
            // Another limit begins as soon as the statement ends or begins, without a message of the client.
            self.limits.schedule_check(ctx.shared);
        }
        let Some((end, limit)) = occupation.first_deadline(&self.limits.timeouts) else { return };
        if end > now {
            return ctx.shared.limit_schedule.check_at(end);
        }
        match occupation.statement {
            Some(started) => self.cancel_statement(ctx, limit, started),
            None => self.end_overdue_transaction(ctx, limit),
        }
        if !self.is_closed() {
            ctx.shared.limit_schedule.check_at(now + RECHECK_INTERVAL);
        }
    }

    fn occupation(&self, ctx: &Ctx<'_>) -> Occupation {
        let Some(progress) = &self.limits.progress else { return Occupation::default() };
        // After an error, the server skips the statements of the batch.
        let is_skipping = self.requests.batch_node().is_some() && self.requests.query_failed();
        if !matches!(self.phase, SessionPhase::Active) || self.is_aborted() {
            return Occupation::default();
        }
        let is_running = self.requests.outstanding() > 0
            || self.replication.is_running()
            || self.input.is_blocked()
                && !self.is_waiting_for_cluster()
                && self.is_running_internal_query(ctx);
        let running = self.requests.running_since();
        let statement = running.or(is_running.then_some(progress.request_start)).filter(|_| !is_skipping);
        let transaction = match &self.transaction {
            Some(tx) => Some(tx.started),
            None if self.replication.status() != TxStatus::Idle => Some(progress.transaction_start),
            None if self.requests.batch_node().is_some() => Some(progress.transaction_start),
            None => statement,
        };
        let awaits_client = match self.requests.batch_node() {
            Some(_) => is_skipping || self.requests.unanswered_messages() == 0,
            None => self.status() != TxStatus::Idle,
        };
        let is_idle = statement.is_none() && awaits_client && self.input.bytes.is_empty();
        let last_end = self.requests.last_end();
        let idle = last_end.map_or(self.input.last_active, |end| end.max(self.input.last_active));
        let batch = (self.requests.batch_node().is_some() && !self.input.is_blocked()).then_some(idle);
        Occupation { statement, batch, transaction, idle: is_idle.then_some(idle) }
    }

    /// True if a server works for a message of the client that was not sent yet.
    fn is_running_internal_query(&self, ctx: &Ctx<'_>) -> bool {
        let is_busy = |slot| ctx.pool.peek(slot).is_some_and(|backend| !backend.outstanding.is_empty());
        self.servers.links.iter().any(|link| !link.opening && is_busy(link.pool_slot))
    }

    fn cancel_statement(&mut self, ctx: &mut Ctx<'_>, limit: TimeLimit, started: Instant) {
        let now = ctx.shared.now;
        match self.limits.cancelled_mut().filter(|cancelled| cancelled.started == started) {
            Some(cancelled) if now >= cancelled.first_request + CANCEL_TIMEOUT => {
                return self.drop_hung_servers(ctx);
            }
            Some(cancelled)
                if self.requests.awaits_cancel() || now < cancelled.last_request + CANCEL_INTERVAL =>
            {
                return;
            }
            Some(cancelled) => {
                cancelled.last_request = now;
                if let Some(node) = self.requests.batch_node().filter(|_| self.input.streaming.remaining == 0)
                {
                    // The statement may have ended: without a Flush, the server holds its response back.
                    self.is_batch_answered(ctx, node);
                }
            }
            None => {
                self.report_time_limit(ctx, limit);
                self.limits.set_cancelled(limit, QUERY_CANCELED, started, now);
            }
        }
        if self.requests.is_all_answered() && !self.is_replicated() {
            // Only internal queries run, which must not be cancelled.
            let (code, text) = limit.error();
            return self.reject_waiting_message(ctx, ErrorReply::Local(code, text.to_owned()));
        }
        self.fail_copy_in(ctx, limit);
        let targets = self.cancel_targets(ctx);
        self.requests.note_own_cancel(&ctx.routes);
        self.wait_for_cancel();
        ctx.shared.tasks.push(WorkerTask::CancelStatements { client: Some(self.slot), targets });
    }

    /// Ends a COPY FROM STDIN: a server that waits for data ignores cancel requests.
    fn fail_copy_in(&mut self, ctx: &mut Ctx<'_>, limit: TimeLimit) {
        if let Some(node) = self.requests.copy_in().filter(|node| !self.input.is_mid_message(*node)) {
            self.requests.end_copy();
            let mut out = Vec::new();
            frontend::put_copy_fail(&mut out, limit.error().1);
            self.send_to_node(ctx, node, &out);
        }
    }

    /// Holds the client's next messages until a cancel request is done: it could cancel the next statement.
    pub fn wait_for_cancel(&mut self) {
        self.requests.begin_cancel();
    }

    /// Continues with the client's next messages after a cancel request is done.
    pub fn on_statement_cancelled(&mut self, ctx: &mut Ctx<'_>) {
        if self.requests.end_cancel() {
            if self.requests.is_all_answered() {
                self.restart_request_time(ctx.shared);
            }
            self.wake();
        }
    }

    /// Closes the connections of a statement that could not be cancelled. It is not run again elsewhere.
    fn drop_hung_servers(&mut self, ctx: &mut Ctx<'_>) {
        self.requests.end_cancel();
        self.requests.exclude_current_request();
        let is_busy = |slot: PoolSlot| ctx.pool.peek(slot).is_some_and(ServerConn::has_client_request);
        let busy = self
            .servers
            .links
            .iter()
            .filter(|link| is_busy(link.pool_slot) || self.requests.batch_node() == Some(link.node));
        let nodes: Vec<_> = busy.map(|link| link.node).collect();
        for node in nodes {
            self.drop_running_server(ctx, node, "it has ignored the cancel request after a timeout");
        }
    }

    /// Rolls back a transaction in which no statement runs.
    fn end_overdue_transaction(&mut self, ctx: &mut Ctx<'_>, limit: TimeLimit) {
        let (code, text) = limit.error();
        if let Some(node) = self.requests.batch_node() {
            return self.fail_open_batch(ctx, limit, node);
        }
        let was_failed = self.status() == TxStatus::Failed;
        if !was_failed {
            self.report_time_limit(ctx, limit);
        }
        if self.is_replicated() {
            return self.fatal(ctx, code, text);
        }
        let Some(tx) = &mut self.transaction else { return };
        // A client that has received an error expects 25P02.
        tx.aborted = Some(Box::new(Aborted::new(code, text.to_owned(), was_failed)));
        self.roll_back_aborted(ctx);
        self.state.end(false);
        self.update_shared_pooling(ctx);
        if self.input.is_blocked() {
            self.wake();
        }
    }

    /// Fails a transaction while the client has an incomplete batch: a Sync of pgbalancer would commit its first part.
    fn fail_open_batch(&mut self, ctx: &mut Ctx<'_>, limit: TimeLimit, node: NodeId) {
        if self.input.streaming.remaining > 0 {
            // No other message can be sent within that of the client.
            self.report_time_limit(ctx, limit);
            let (code, text) = limit.error();
            return self.fatal(ctx, code, text);
        }
        if self.requests.query_failed() {
            // With outstanding requests, the error may be that of an earlier one.
            if self.requests.outstanding() == 0 {
                self.end_batch(ctx, node);
            }
            return;
        }
        match self.limits.cancelled_mut().map(|cancelled| (cancelled.expected_code, cancelled.started)) {
            // The server has not reached the failing text: a Parse or Bind waits, for example for a lock.
            Some((SYNTAX_ERROR, started)) => return self.cancel_statement(ctx, limit, started),
            Some(_) => {}
            None => self.report_time_limit(ctx, limit),
        }
        self.limits.set_cancelled(limit, SYNTAX_ERROR, ctx.shared.now, ctx.shared.now);
        let Some(backend) = self.servers.backend(ctx, node) else { return };
        let mut out = Vec::new();
        frontend::put_parse(&mut out, b"", limit.parameter().as_bytes(), &[]);
        let (name, id) = (Box::default(), 0);
        backend.outstanding.push_back(OutstandingRequest::Parse { name, id, is_internal: true });
        backend.statements.remove(b"");
        self.send_to_node(ctx, node, &out);
    }

    /// Returns the error of the exceeded limit, if this error of a server comes from the cancel request.
    pub(crate) fn time_limit_error(&mut self, error: &ErrorFields<'_>) -> Option<Rc<[u8]>> {
        let progress = self.limits.progress.as_mut()?;
        let cancelled = progress
            .cancelled
            .take_if(|cancelled| [cancelled.expected_code, QUERY_CANCELED].contains(&error.code))?;
        let (code, message) = cancelled.limit.error();
        let detail = format!("The limit is set by {} of pgbalancer.", cancelled.limit.parameter());
        let notice = Notice { severity: "ERROR", code, message, detail: Some(&detail), hint: None };
        let mut out = Vec::new();
        backend::put_error(&mut out, &notice);
        out.get(frame::HEADER_LENGTH..).map(Into::into)
    }

    fn report_time_limit(&self, ctx: &Ctx<'_>, limit: TimeLimit) {
        ctx.shared.segment.count_failure(limit.counter());
        crate::log!(Log, "{} ({})", limit.error().1, limit.parameter());
    }
}
