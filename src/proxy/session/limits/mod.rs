//! Ends statements and transactions that exceed their time limits. `statement_rules` adds the limits that operators set
//! for certain statements.
//!
//! * A running statement is cancelled on its servers. The client's next messages wait until the cancel request is done,
//!   as it could cancel the next statement otherwise. The server's error is replaced by that of the limit.
//!   A commit that succeeds nevertheless is uncertain (`cancelled_commit`).
//! * A transaction that exceeds a limit ends its session, as in PostgreSQL. It may have leaked into the pool of an application, and
//!   a script must not continue as if only one statement had failed.
//! * The limits of the server also count the time before a transaction begins there.
//! * `statement_timeout` also counts the time that a repeated read has waited, on a blocked standby and in the queue of repeats.
//! * After `query_timeout`, a sync group without its Sync is made to fail, and is then ended on its server, which frees the connection.

mod cancelled_commit;
mod deadline;
mod statement_rules;

use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::core::servers::Servers;
use crate::session::core::state::ServerState;
use crate::session::halt::{ErrorReply, WaitFor};
use crate::session::worker_state::{WorkerState, WorkerTask};
use base::types::NodeId;
use base::wire::backend::{self, ErrorFields, Notice, TxStatus};
use base::wire::error_origin::ErrorCode;
use base::wire::{frame, sqlstate};
use deadline::{Occupation, TimeLimit};
use state::config::{Timeout, Timeouts};

pub(super) use cancelled_commit::{confirms_cancelled_commit, report_cancelled_commit};
pub(super) use statement_rules::{outline_long_text, release_unused_permits};

/// Time after which a statement that still runs gets another cancel request: a server ignores those that arrive
/// before the statement.
const CANCEL_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which the connection of a statement that cannot be cancelled is closed. Its server may hang.
pub(crate) const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time until the result of a cancel request is checked.
const RECHECK_INTERVAL: Duration = Duration::from_millis(25);
/// SQLSTATE for the text that fails an incomplete sync group.
const SYNTAX_ERROR: &[u8] = sqlstate::SYNTAX_ERROR.as_bytes();
/// SQLSTATE of a statement that a cancel request has ended.
const QUERY_CANCELED: &[u8] = sqlstate::QUERY_CANCELED.as_bytes();
/// Reason to close the connections of `Overdue::HungServers`.
pub(crate) const IGNORED_CANCEL: &str = "it has ignored the cancel request after a timeout";

/// Time limits of a session, and the statement that has exceeded one.
#[derive(Default)]
pub(crate) struct TimeLimits {
    timeouts: Timeouts,
    /// The shorter one of the server's limits for transactions, at the last BEGIN that pgbalancer has answered.
    of_server: Timeout,
    /// Only if a statement or transaction is limited.
    progress: Option<Box<Progress>>,
}

struct Progress {
    /// The shortest limit.
    shortest: Duration,
    /// When the client sent something and nothing was outstanding.
    request_start: Instant,
    /// When the client sent something outside a transaction, and nothing was outstanding.
    transaction_start: Instant,
    /// The statement that is being cancelled.
    cancelled: Option<CancelledStatement>,
    repeat: Option<RepeatedRead>,
}

/// The `statement_timeout` of a read that is repeated on the primary.
#[derive(Clone, Copy)]
struct RepeatedRead {
    timeout: Timeout,
    since: Instant,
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

/// What the session must do about an exceeded limit.
pub(crate) enum Overdue {
    /// Reject the waiting message: only internal queries run, which must not be cancelled.
    WaitingMessage(ErrorReply),
    /// Close the connections to these nodes, which have ignored the cancel requests.
    HungServers(Vec<NodeId>),
    /// End the session with this SQLSTATE and text.
    Session(ErrorCode<'static>, &'static str),
}

impl TimeLimits {
    /// Begins or ends the tracking of times, as the limits of the session and of rules need it.
    fn update_progress(&mut self, ctx: &Ctx<'_>) {
        self.set_progress(ctx, self.progress.as_ref().and_then(|progress| progress.repeat));
    }

    fn set_progress(&mut self, ctx: &Ctx<'_>, repeat: Option<RepeatedRead>) {
        let timeouts = self.timeouts;
        let now = ctx.shared.now;
        let of_rules = ctx.shared.rules.timeout(ctx.client.slot());
        let of_repeat = repeat.map(|it| it.timeout).unwrap_or_default();
        let limits = [
            timeouts.query,
            timeouts.transaction,
            timeouts.idle_transaction,
            of_rules,
            self.of_server,
            of_repeat,
        ];
        let shortest = limits.into_iter().filter_map(|timeout| timeout.get()).min();
        match (shortest, &mut self.progress) {
            (None, progress) => *progress = None,
            (Some(shortest), Some(progress)) => (progress.shortest, progress.repeat) = (shortest, repeat),
            (Some(shortest), progress) => {
                *progress = Some(Box::new(Progress {
                    shortest,
                    request_start: now,
                    transaction_start: now,
                    cancelled: None,
                    repeat,
                }));
            }
        }
    }

    /// Schedules a check for the time at which a limit that begins now may end.
    pub(crate) fn schedule_check(&self, shared: &mut WorkerState) {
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
            let first_request = now;
            let last_request = now;
            progress.cancelled =
                Some(CancelledStatement { limit, expected_code, started, first_request, last_request });
        }
    }

    fn cancelled_mut(&mut self) -> Option<&mut CancelledStatement> {
        self.progress.as_mut()?.cancelled.as_mut()
    }

    /// Determines the time limits: at the login, and when configuration or roles have changed.
    pub(crate) fn load_timeouts(&mut self, ctx: &mut Ctx<'_>) {
        self.timeouts = configured_timeouts(ctx);
        self.update_progress(ctx);
        // A new session is idle.
        if self.is_limited() && ctx.client.is_active() {
            ctx.shared.limit_schedule.check_at(ctx.shared.now);
        }
    }

    /// Returns how long a statement may wait for a server connection (`query_wait_timeout`); `None`: without limit.
    #[inline]
    pub(crate) fn wait_timeout(&self) -> Option<Duration> {
        self.timeouts.query_wait.get()
    }

    pub(crate) fn query_timeout(&self) -> Timeout {
        self.timeouts.query
    }

    /// Records that the client has sent something.
    pub(crate) fn start_time_limits(&mut self, ctx: &mut Ctx<'_>, requests: &Requests, status: TxStatus) {
        if self.repeat().is_some() && requests.running_since().is_none() && !requests.is_replaying() {
            // The repeated read has ended, and the next statement must not inherit its time.
            self.set_progress(ctx, None);
        }
        if requests.is_all_answered() && ctx.client.input().is_empty() {
            self.restart_request_time(ctx.shared, status);
        }
        self.schedule_check(ctx.shared);
    }

    /// Records a BEGIN that no server has received.
    pub(crate) fn start_server_limits(&mut self, ctx: &mut Ctx<'_>, state: &ServerState) {
        let [idle, total] = state.gucs().transaction_limits();
        if self.of_server != idle.shorter(total) {
            self.of_server = idle.shorter(total);
            self.update_progress(ctx);
        }
        self.schedule_check(ctx.shared);
    }

    /// Enforces the server's limits for transactions as far as no server does.
    fn enforce_for_server(&self, ctx: &mut Ctx<'_>, core: &Core, occupation: Occupation) -> Option<Overdue> {
        if self.of_server.get().is_none() || core.state.status() == TxStatus::Idle {
            return None;
        }
        let [idle_transaction, transaction] = core.state.gucs().transaction_limits();
        // A function may have changed the limit, and a commit is not interrupted.
        let is_exempt = core.state.history(&ctx.routes).unknown_setting || core.requests.has_effects();
        let occupation = Occupation {
            idle: if core.has_open_transaction() { None } else { occupation.idle },
            transaction: if is_exempt { None } else { occupation.transaction },
            ..Occupation::default()
        };
        let (end, limit) =
            occupation.first_deadline(&Timeouts { idle_transaction, transaction, ..self.timeouts })?;
        ctx.shared.limit_schedule.check_at(end);
        let (code, text) = limit.error();
        (end <= ctx.shared.now).then_some(Overdue::Session(code, text))
    }

    /// Enforces the session's `statement_timeout` from `since` on, for a read that is about to be repeated on the primary.
    ///
    /// The primary starts its timer only when the read arrives. But the read first queues behind other repeats, each of which
    /// may take the whole timeout, so the client would get its error many times later than it has asked for.
    pub(crate) fn limit_repeated_read(&mut self, ctx: &mut Ctx<'_>, state: &ServerState, since: Instant) {
        // A function may have changed the timeout.
        let timeout =
            state.gucs().known_statement_timeout().filter(|_| !state.history(&ctx.routes).unknown_setting);
        self.set_progress(ctx, timeout.map(|timeout| RepeatedRead { timeout, since }));
        if let Some(limit) = timeout.and_then(|it| it.get()) {
            ctx.shared.limit_schedule.check_at(since + limit);
        }
    }

    fn repeat(&self) -> Option<RepeatedRead> {
        self.progress.as_ref()?.repeat
    }

    /// Returns when the repeated read that now runs or waits exceeds its `statement_timeout`.
    fn deadline_of_repeat(&self, requests: &Requests) -> Option<Instant> {
        let RepeatedRead { timeout, since } = self.repeat()?;
        let is_repeat = match requests.running_since() {
            Some(_) => requests.is_current_replay(),
            None => requests.is_repeating_on_primary(),
        };
        // In a pipeline, the time of each statement begins at the end of the previous one.
        let start = requests.last_end().map_or(since, |end| end.max(since));
        is_repeat.then_some(start + timeout.get()?)
    }

    /// Records that a rule has given the next statement a time limit.
    fn start_rule_limit(&mut self, ctx: &mut Ctx<'_>, requests: &Requests, status: TxStatus) {
        self.update_progress(ctx);
        if requests.is_all_answered() {
            self.restart_request_time(ctx.shared, status);
        }
        self.schedule_check(ctx.shared);
    }

    /// Records that the next statement has not begun before now.
    pub(crate) fn restart_request_time(&mut self, shared: &WorkerState, status: TxStatus) {
        let is_in_transaction = status != TxStatus::Idle;
        let Some(progress) = &mut self.progress else { return };
        progress.request_start = shared.now;
        progress.cancelled = None;
        if !is_in_transaction {
            progress.transaction_start = shared.now;
        }
    }

    /// Enforces the time limits, and schedules the next check if the session is not idle.
    pub(crate) fn enforce(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        status: TxStatus,
    ) -> Option<Overdue> {
        let now = ctx.shared.now;
        self.update_progress(ctx);
        let occupation = self.occupation(ctx, core, status);
        if occupation.statement.is_none() && !ctx.client.input().is_empty() {
            // The message waits, for example for a server connection: its time has not begun. But an open sync group is a
            // transaction that has begun, and only its client can complete an unblocked message.
            match core.requests.sync_group_node() {
                None => self.restart_request_time(ctx.shared, status),
                Some(_) if ctx.client.is_blocked() => {
                    self.restart_request_time(ctx.shared, TxStatus::InTransaction)
                }
                Some(_) => {}
            }
        }
        if occupation.statement.is_some() || !ctx.client.input().is_empty() {
            // Another limit begins as soon as the statement ends or begins, without a message of the client.
            self.schedule_check(ctx.shared);
        }
        if let Some(overdue) = self.enforce_for_server(ctx, core, occupation) {
            return Some(overdue);
        }
        if let Some(end) = self.deadline_of_repeat(&core.requests) {
            ctx.shared.limit_schedule.check_at(if end > now { end } else { now + RECHECK_INTERVAL });
            if end <= now {
                return self.end_repeated_read(ctx, core);
            }
        }
        let (end, limit) = first_deadline(ctx, occupation, &self.timeouts)?;
        ctx.shared.limit_schedule.check_at(if end > now { end } else { now + RECHECK_INTERVAL });
        match (occupation.statement, core.requests.sync_group_node()) {
            _ if end > now => None,
            (Some(started), _) => self.cancel_statement(ctx, core, limit, started),
            (None, Some(node)) if !limit.ends_session() => self.fail_open_sync_group(ctx, core, limit, node),
            (None, _) => {
                report_time_limit(ctx, limit);
                let (code, text) = limit.error();
                Some(Overdue::Session(code, text))
            }
        }
    }

    /// Cancels a repeated read that has exceeded its `statement_timeout`, or rejects it if it still waits.
    fn end_repeated_read(&mut self, ctx: &mut Ctx<'_>, core: &mut Core) -> Option<Overdue> {
        let limit = TimeLimit::RepeatedRead;
        if let Some(started) = core.requests.running_since() {
            return self.cancel_statement(ctx, core, limit, started);
        }
        // Other waits of a repeat are short, or the server's own timer ends them.
        let is_queued = ctx.client.wait() == Some(WaitFor::Permit) || core.servers.is_queued();
        if !is_queued || core.requests.outstanding() > 0 {
            return None;
        }
        report_time_limit(ctx, limit);
        core.requests.note_local_answer(ctx.shared.now);
        let (code, text) = limit.error();
        Some(Overdue::WaitingMessage(ErrorReply::Local(code, text.to_owned())))
    }

    fn occupation(&self, ctx: &Ctx<'_>, core: &Core, status: TxStatus) -> Occupation {
        let Some(progress) = &self.progress else { return Occupation::default() };
        // After an error, the server skips the statements of the sync group.
        let is_skipping = core.requests.sync_group_node().is_some() && core.requests.query_failed();
        if core.state.is_aborted() {
            return Occupation::default();
        }
        let is_running = core.requests.outstanding() > 0
            || (ctx.client.is_blocked()
                && !core.servers.is_queued()
                && !ctx.client.wait().is_some_and(WaitFor::is_polled)
                && is_running_internal_query(ctx, &core.servers));
        let running = core.requests.running_since();
        let statement = if is_skipping {
            None
        } else if is_running {
            running.or(Some(progress.request_start))
        } else {
            running
        };
        let transaction = match core.state.transaction() {
            Some(tx) => Some(tx.started()),
            None if status != TxStatus::Idle => Some(progress.transaction_start),
            None if core.requests.sync_group_node().is_some() => Some(progress.transaction_start),
            None => statement,
        };
        let awaits_client = match core.requests.sync_group_node() {
            Some(_) => is_skipping || core.requests.unanswered_messages() == 0,
            None => status != TxStatus::Idle,
        };
        // Input that is not blocked is incomplete, so the session waits for its client.
        let is_idle = statement.is_none() && awaits_client && !ctx.client.is_blocked();
        let last_end = core.requests.last_end();
        let idle = last_end.map_or(ctx.client.last_active(), |end| end.max(ctx.client.last_active()));
        let sync_group =
            (core.requests.sync_group_node().is_some() && !ctx.client.is_blocked()).then_some(idle);
        Occupation { statement, sync_group, transaction, idle: is_idle.then_some(idle) }
    }

    fn cancel_statement(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        limit: TimeLimit,
        started: Instant,
    ) -> Option<Overdue> {
        let now = ctx.shared.now;
        match self.cancelled_mut().filter(|cancelled| cancelled.started == started) {
            Some(cancelled) if now >= cancelled.first_request + CANCEL_TIMEOUT => {
                // The statement is not run again elsewhere.
                core.requests.end_cancel();
                core.requests.exclude_current_request();
                let busy =
                    core.cancel_targets(ctx).into_iter().filter_map(|target| ctx.pool.peek(target.pool_slot));
                return Some(Overdue::HungServers(busy.map(|backend| backend.node).collect()));
            }
            Some(cancelled)
                if core.requests.awaits_cancel() || now < cancelled.last_request + CANCEL_INTERVAL =>
            {
                return None;
            }
            Some(cancelled) => {
                cancelled.last_request = now;
                if let Some(node) = core.requests.sync_group_node()
                    && !ctx.client.is_streaming()
                {
                    // The statement may have ended: without a Flush, the server holds its response back.
                    core.is_sync_group_answered(ctx, node);
                }
            }
            None => {
                report_time_limit(ctx, limit);
                self.set_cancelled(limit, QUERY_CANCELED, started, now);
            }
        }
        if core.requests.is_all_answered() {
            let (code, text) = limit.error();
            return Some(if limit.ends_session() {
                Overdue::Session(code, text)
            } else {
                Overdue::WaitingMessage(ErrorReply::Local(code, text.to_owned()))
            });
        }
        if core.requests.copy_in().is_some_and(|node| !ctx.client.is_mid_message(node)) {
            // A server that waits for data ignores cancel requests.
            core.fail_copy(ctx, limit.error().1);
        }
        let targets = core.cancel_targets(ctx);
        core.requests.note_own_cancel(&ctx.routes);
        core.requests.begin_cancel();
        ctx.shared.tasks.push(WorkerTask::CancelStatements { client: Some(ctx.client.slot()), targets });
        None
    }

    /// Continues with the client's next messages after a cancel request is done.
    pub(crate) fn on_statement_cancelled(
        &mut self,
        ctx: &mut Ctx<'_>,
        requests: &mut Requests,
        status: TxStatus,
    ) {
        if requests.end_cancel() {
            if requests.is_all_answered() {
                self.restart_request_time(ctx.shared, status);
            }
            ctx.client.wake();
        }
    }

    /// Fails a transaction while the client has an incomplete sync group: a Sync of pgbalancer would commit its first part.
    fn fail_open_sync_group(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        limit: TimeLimit,
        node: NodeId,
    ) -> Option<Overdue> {
        if ctx.client.is_streaming() {
            // No other message can be sent in the middle of the client's message.
            report_time_limit(ctx, limit);
            let (code, text) = limit.error();
            ctx.fatal(code, text);
            return None;
        }
        if core.requests.query_failed() {
            // With outstanding requests, the error may belong to an earlier one.
            if core.requests.outstanding() == 0 {
                core.end_sync_group(ctx, node);
            }
            return None;
        }
        match self.cancelled_mut().map(|cancelled| (cancelled.expected_code, cancelled.started)) {
            // The server has not reached the failing text: a Parse or Bind waits, for example for a lock.
            Some((SYNTAX_ERROR, started)) => {
                return self.cancel_statement(ctx, core, limit, started);
            }
            Some(_) => {}
            None => report_time_limit(ctx, limit),
        }
        self.set_cancelled(limit, SYNTAX_ERROR, ctx.shared.now, ctx.shared.now);
        let backend = core.servers.connection(ctx.pool, node);
        let mut out = Vec::new();
        backend.put_hidden_parse(&mut out, b"", 0, limit.parameter().as_bytes(), &[]);
        backend.statements.remove(b"");
        core.send_to_node(ctx, node, &out);
        None
    }

    /// Returns the error of the exceeded limit, if this error of a server comes from the cancel request. A limit for
    /// transactions ends the session instead. It has waited for this error, which shows that the statement has not committed.
    pub(crate) fn time_limit_error(
        &mut self,
        ctx: &mut Ctx<'_>,
        error: &ErrorFields<'_>,
    ) -> Option<Rc<[u8]>> {
        let progress = self.progress.as_mut()?;
        let cancelled = progress
            .cancelled
            .take_if(|cancelled| [cancelled.expected_code, QUERY_CANCELED].contains(&error.code))?;
        let (code, message) = cancelled.limit.error();
        let detail = format!("The limit is set by {} of pgbalancer.", cancelled.limit.parameter());
        let detail = (cancelled.limit != TimeLimit::RepeatedRead).then_some(detail.as_str());
        if cancelled.limit.ends_session() {
            ctx.fatal_with(code, message, detail, None);
            return None;
        }
        let notice = Notice { severity: "ERROR", code: code.sqlstate, message, detail, hint: None };
        let mut out = Vec::new();
        backend::put_error_from(&mut out, &notice, code.origin);
        out.get(frame::HEADER_LENGTH..).map(Into::into)
    }

    /// True if statements or transactions have a time limit.
    #[inline]
    pub(crate) fn is_limited(&self) -> bool {
        self.progress.is_some()
    }
}

/// True if a server works for a message of the client that was not sent yet.
fn is_running_internal_query(ctx: &Ctx<'_>, servers: &Servers) -> bool {
    let is_busy = |slot| ctx.pool.peek(slot).is_some_and(|backend| !backend.outstanding.is_empty());
    servers.links().iter().any(|link| !link.opening() && is_busy(link.pool_slot()))
}

fn configured_timeouts(ctx: &Ctx<'_>) -> Timeouts {
    let key = ctx.client.key();
    ctx.config.timeouts(ctx.client.user(), ctx.pool.roles.of(&key.user), &key.database)
}

/// Returns the limit of the session or of its rules that ends first, and its end.
fn first_deadline(
    ctx: &Ctx<'_>,
    occupation: Occupation,
    timeouts: &Timeouts,
) -> Option<(Instant, TimeLimit)> {
    let of_rules = occupation.statement.zip(ctx.shared.rules.timeout(ctx.client.slot()).get());
    let ends = [
        occupation.first_deadline(timeouts),
        of_rules.map(|(start, limit)| (start + limit, TimeLimit::Rule)),
    ];
    ends.into_iter().flatten().min_by_key(|(end, _)| *end)
}

/// Returns the limit that a running statement has exceeded, given its start and the start of its transaction.
pub(crate) fn exceeded_limit(ctx: &Ctx<'_>, statement: Instant, transaction: Instant) -> Option<TimeLimit> {
    let occupation =
        Occupation { statement: Some(statement), transaction: Some(transaction), ..Occupation::default() };
    let (end, limit) = first_deadline(ctx, occupation, &configured_timeouts(ctx))?;
    if end <= ctx.shared.now { Some(limit) } else { None }
}

/// Counts and logs an exceeded limit.
pub(crate) fn report_time_limit(ctx: &Ctx<'_>, limit: TimeLimit) {
    ctx.shared.segment.failures.count(limit.counter());
    base::log!(Log, "{} ({})", limit.error().1, limit.parameter());
}
