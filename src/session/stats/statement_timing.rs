//! Measures statements from sending to the message that completes them, counts them in shared memory and logs
//! slow ones. The time is that of the event loop, which costs no system call.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::activity::MAX_LOGGED;
use crate::route;
use crate::route::adaptive::{Choice, ChoiceReason, Outcome, RunningStatement, StatementClass};
use crate::session::on_demand::OnDemand;
use crate::session::query::balance_feedback::{discard_measurement, end_measurement};
use crate::session::{Activity, Ctx, Prepared, Session, WorkerState};
use crate::shm::{SessionCount, TrafficCounts};
use crate::sql::ParsedQuery;
use crate::sys::clock;
use crate::trace::Span;
use crate::types::NodeId;

/// Running statements, in the order in which they were sent.
#[derive(Default)]
pub(in crate::session) struct Timing {
    /// Counters in shared memory for the session's user and database.
    counts: TrafficCounts,
    running: RunningStatements,
    /// End of the last statement: later ones have not started before.
    last_end: Option<Instant>,
    /// Time since which the next statement waits for a server.
    wait_start: Option<Instant>,
    /// How the node for the next statement was chosen.
    pub(in crate::session) choice: Option<Choice>,
    /// Trace of the next statement.
    pub(in crate::session) span: Option<Box<Span>>,
    /// Outcome of the running statement, if it has raised an error.
    failed: Option<Outcome>,
    /// The client reads the result slowly: the duration says nothing about the node.
    is_client_slow: bool,
}

/// Running statements. Most clients have only one, which needs no memory of its own.
#[derive(Default)]
struct RunningStatements {
    first: Option<Running>,
    later: OnDemand<VecDeque<Running>>,
}

impl RunningStatements {
    fn push(&mut self, running: Running) {
        match self.first {
            None => self.first = Some(running),
            Some(_) => self.later.push_back(running),
        }
    }

    #[inline]
    fn pop_first(&mut self) -> Option<Running> {
        let first = self.first.take()?;
        if let Some(later) = self.later.used_mut() {
            self.first = later.pop_front();
        }
        Some(first)
    }
}

pub(in crate::session) struct Running {
    node: NodeId,
    sent: Instant,
    /// Number of its request.
    request_number: u64,
    kind: StatementKind,
    /// For adaptive load balancing.
    ticket: Option<Box<RunningStatement>>,
    span: Option<Box<Span>>,
}

/// Which message completes a statement.
enum StatementKind {
    /// ReadyForQuery; with the query, if pgbalancer does not know yet whether it is short.
    Simple(Option<Rc<ParsedQuery>>),
    /// The last message of an Execute; with the executed statement, if it is known.
    Execute(Option<Rc<Prepared>>),
}

impl Timing {
    /// Returns since when the first unfinished statement has been running.
    pub(in crate::session) fn running_since(&self) -> Option<Instant> {
        let sent = self.running.first.as_ref()?.sent;
        Some(self.last_end.map_or(sent, |end| end.max(sent)))
    }

    /// Returns the end of the last statement.
    pub(in crate::session) fn last_end(&self) -> Option<Instant> {
        self.last_end
    }
}

impl Activity {
    /// Adds to a total of the session's user and database.
    #[inline]
    pub(in crate::session) fn count(&self, count: SessionCount, more: u64) {
        self.timing.counts.add(count, more);
    }

    /// Counts a statement that is being prepared on a server. Clients replace the unnamed one all the time.
    pub(in crate::session) fn count_server_parse(&self, name: &[u8]) {
        if !name.is_empty() {
            self.count(SessionCount::ServerParses, 1);
        }
    }

    /// Tells adaptive load balancing that a statement is being sent.
    #[inline(always)]
    pub(in crate::session) fn begin_measurement(
        &mut self,
        shared: &WorkerState,
        node: NodeId,
        class: StatementClass,
    ) -> Option<RunningStatement> {
        let choice = self.timing.choice.take();
        if !shared.common.routes.must_measure_statements() {
            return None;
        }
        let why = match choice {
            Some(choice) if choice.node == node && choice.explored => ChoiceReason::Explored,
            Some(choice) if choice.node == node => ChoiceReason::Chosen,
            _ => ChoiceReason::Given,
        };
        let model = route::adaptive_model(&shared.segment)?;
        Some(model.begin(&shared.common.routes.adaptive, shared.worker, node, class, why, shared.micros()))
    }

    /// Records that BEGIN was answered without a server.
    pub(in crate::session) fn note_begin(&mut self, now: Instant) {
        self.timing.last_end = Some(now);
    }

    /// Counts the time since the last statement of the open transaction.
    fn count_idle_in_transaction(&self, now: Instant) {
        if let Some(end) = self.timing.last_end.filter(|_| self.timing.running.first.is_none()) {
            let idle = clock::micros(now.saturating_duration_since(end));
            self.count(SessionCount::IdleInTransactionMicros, idle);
        }
    }

    /// Records that the next statement waits for a server.
    pub(in crate::session) fn note_wait_start(&mut self, now: Instant) {
        self.timing.wait_start = Some(now);
    }

    /// Counts the time of a wait, if there was one.
    #[inline]
    pub(in crate::session) fn count_wait(&mut self, now: Instant) {
        if let Some(start) = self.timing.wait_start.take() {
            self.count(SessionCount::WaitMicros, clock::micros(now.saturating_duration_since(start)));
        }
    }

    /// Records the end of an Execute, with or without an error. Simple queries end with ReadyForQuery.
    pub(in crate::session) fn on_execute_done(&mut self, ctx: &Ctx<'_>) {
        if matches!(self.timing.running.first, Some(Running { kind: StatementKind::Execute(_), .. })) {
            self.end_first(ctx);
        }
    }

    /// Handles the end of the request with this number; its remaining statements were skipped after an error.
    #[inline(always)]
    pub(in crate::session) fn on_request_done(&mut self, ctx: &Ctx<'_>, request_number: u64) {
        while let Some(Running { kind, .. }) =
            self.timing.running.first.as_ref().filter(|running| running.request_number <= request_number)
        {
            if matches!(kind, StatementKind::Simple(_)) {
                self.end_first(ctx);
            } else if let Some(ticket) = self.timing.running.pop_first().and_then(|running| running.ticket) {
                discard_measurement(ctx.shared, *ticket);
            }
        }
    }

    /// Removes running statements, which will not end or will be sent again. `lost`: node that was lost.
    pub(in crate::session) fn forget_running(&mut self, shared: &WorkerState, lost: Option<NodeId>) {
        while let Some(Running { node, ticket, .. }) = self.timing.running.pop_first() {
            match ticket {
                Some(ticket) if lost == Some(node) => end_measurement(shared, *ticket, 0, Outcome::Lost),
                Some(ticket) => discard_measurement(shared, *ticket),
                None => {}
            }
        }
    }

    /// Records an error of this node that the client receives.
    pub(in crate::session) fn count_failed(&mut self, node: NodeId, code: &[u8]) {
        self.timing.counts.count_failure(node);
        self.timing.failed = Some(Outcome::of_sqlstate(code));
        if let Some(span) = self.timing.running.first.as_mut().and_then(|running| running.span.as_mut()) {
            span.set_error(code);
        }
    }

    /// Records that the client reads more slowly than the node sends.
    pub(in crate::session) fn note_slow_client(&mut self) {
        self.timing.is_client_slow = true;
    }

    /// Counts a read that was sent together with others. `duration`: without the time for those before it.
    pub(in crate::session) fn on_batched_read_done(
        &mut self,
        now: Instant,
        node: NodeId,
        duration: Duration,
    ) {
        self.timing.last_end = Some(now);
        self.timing.counts.count_statement(node, clock::micros(duration));
    }

    /// Records the end of the first running statement.
    fn end_first(&mut self, ctx: &Ctx<'_>) {
        let Some(running) = self.timing.running.pop_first() else { return };
        let shared = &*ctx.shared;
        let begun = self.timing.last_end.map_or(running.sent, |ended| ended.max(running.sent));
        let duration = shared.now.saturating_duration_since(begun);
        self.timing.last_end = Some(shared.now);
        let micros = clock::micros(duration);
        self.timing.counts.count_statement(running.node, micros);
        if let Some(span) = &running.span {
            shared.tracer.iter().for_each(|tracer| tracer.end(span, running.node, duration));
        }
        let failed = self.timing.failed.take();
        let is_unrepresentative = std::mem::take(&mut self.timing.is_client_slow) && failed.is_none();
        match running.ticket.as_deref().copied() {
            Some(ticket) if is_unrepresentative => discard_measurement(shared, ticket),
            Some(ticket) => end_measurement(shared, ticket, micros, failed.unwrap_or(Outcome::Ok)),
            None => {}
        }
        let query = match &running.kind {
            StatementKind::Simple(query) => query.as_ref(),
            StatementKind::Execute(prepared) => prepared.as_ref().map(|prepared| &prepared.query),
        };
        if let Some(query) = query.filter(|query| query.awaits_batches()) {
            query.batch_limit.note(1, duration);
        }
        if ctx.config.log_min_duration_statement.is_some_and(|limit| duration >= limit) {
            self.log_slow(&running, micros);
        }
        if self.last_statement.capacity() > 4 * MAX_LOGGED {
            // The whole text was only kept for log_min_duration_statement; idle sessions keep little.
            self.last_statement.truncate(MAX_LOGGED);
            self.last_statement.shrink_to(MAX_LOGGED);
        }
    }

    #[cold]
    fn log_slow(&self, running: &Running, micros: u64) {
        let duration = format!("duration: {}.{:03} ms", micros / 1000, micros % 1000);
        let (node, simple) = (running.node, String::from_utf8_lossy(&self.last_statement));
        match &running.kind {
            StatementKind::Simple(_) => {
                crate::log!(Log, "DB node id: {node} {duration}  statement: {simple}")
            }
            StatementKind::Execute(None) => {
                crate::log!(Log, "DB node id: {node} {duration}  execute <unknown>")
            }
            StatementKind::Execute(Some(prepared)) => {
                let name = match &*prepared.name {
                    b"" => "<unnamed>".into(),
                    name => String::from_utf8_lossy(name),
                };
                let text = String::from_utf8_lossy(&prepared.text);
                crate::log!(Log, "DB node id: {node} {duration}  execute {name}: {text}");
            }
        }
    }
}

impl Session {
    /// Starts to count the session's statements.
    pub(in crate::session) fn begin_timing(&mut self, ctx: &Ctx<'_>) {
        let (shared, key) = (&*ctx.shared, &self.identity.key);
        self.activity.timing.counts = shared.segment.traffic_counts(shared.worker, &key.user, &key.database);
        self.activity.count(SessionCount::Logins, 1);
        self.activity.count(SessionCount::ServerAssignments, self.servers.links.len() as u64);
    }

    /// Records that a simple query or a function call is being sent.
    pub(in crate::session) fn time_simple(
        &mut self,
        ctx: &Ctx<'_>,
        node: NodeId,
        query: &Rc<ParsedQuery>,
        class: StatementClass,
    ) {
        let tried = query.awaits_batches().then(|| Rc::clone(query));
        self.time(ctx, node, StatementKind::Simple(tried), class);
    }

    /// Records that an Execute is being sent.
    pub(in crate::session) fn time_execute(
        &mut self,
        ctx: &Ctx<'_>,
        node: NodeId,
        prepared: Option<Rc<Prepared>>,
    ) {
        let class = prepared.as_ref().map(|known| ctx.shared.class(&known.query, &known.text));
        self.time(ctx, node, StatementKind::Execute(prepared), class.unwrap_or_default());
    }

    #[inline(always)]
    fn time(&mut self, ctx: &Ctx<'_>, node: NodeId, kind: StatementKind, class: StatementClass) {
        let (sent, request_number) = (ctx.shared.now, self.pipeline.request_number);
        self.activity.count_wait(sent);
        if self.transaction.is_some() {
            self.activity.count_idle_in_transaction(sent);
        }
        let ticket = self.activity.begin_measurement(ctx.shared, node, class).map(Box::new);
        let span = self.activity.timing.span.take();
        self.activity.timing.running.push(Running { node, sent, request_number, kind, ticket, span });
    }
}
