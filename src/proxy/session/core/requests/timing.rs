//! Measures statements from sending to the message that completes them, counts them in shared memory and logs slow ones.
//!
//! The time comes from the event loop, which costs no system call.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Requests;
use crate::session::client::{Call, Ctx};
use crate::session::on_demand::OnDemand;
use crate::session::prepared::statement::Prepared;
use crate::session::worker_state::{WorkerState, discard_measurement, end_measurement};
use base::sys::clock;
use base::types::NodeId;
use routing::route::adaptive::{Outcome, RunningStatement};
use routing::statement::preparation::Wait;
use routing::trace::Span;
use sql::{Kind, ParsedQuery};
use state::shm::{GainTime, LongRead, SessionCount, Unprepared};

/// PostgreSQL sends the rows of a running statement only when they fill a buffer of this size (`PQ_SEND_BUFFER_SIZE`).
const SERVER_BUFFER: u32 = 8000;
const NEVER: u16 = u16::MAX;

/// What the measurement of the first running statement depends on.
#[derive(Default)]
pub(super) struct Timing {
    /// End of the last statement: later ones have not started before.
    last_end: Option<Instant>,
    /// Outcome of the running statement, if it has raised an error.
    failed: Option<Outcome>,
    /// The client reads the result slowly: the duration says nothing about the node.
    is_client_slow: bool,
    /// A request that only parses the next statement is being measured.
    is_parsing: bool,
    /// Its statement is unnamed, and outside of a transaction.
    is_avoidable: bool,
    /// The low bits of its start in microseconds: an `Instant` would enlarge each session.
    parse_start: u32,
}

/// Running statements. Most clients have only one, which needs no memory of its own.
#[derive(Default)]
pub(super) struct RunningStatements {
    first: Option<Running>,
    later: OnDemand<VecDeque<Running>>,
}

impl RunningStatements {
    #[inline(always)]
    pub(super) fn push(&mut self, running: Running) {
        match self.first {
            None => self.first = Some(running),
            Some(_) => self.later.push_back(running),
        }
    }

    #[inline]
    pub(super) fn pop_first(&mut self) -> Option<Running> {
        let first = self.first.take()?;
        if let Some(later) = self.later.used_mut() {
            self.first = later.pop_front();
        }
        Some(first)
    }

    /// True if there is at most one.
    #[inline]
    pub(super) fn is_single(&self) -> bool {
        self.later.used().is_none_or(|later| later.is_empty())
    }

    /// Removes statements that will not end. `lost`: node that was lost.
    pub(super) fn discard(mut self, shared: &WorkerState, lost: Option<NodeId>) {
        while let Some(Running { node, ticket, .. }) = self.pop_first() {
            match ticket {
                Some(ticket) if lost == Some(node) => end_measurement(shared, *ticket, 0, Outcome::Lost),
                Some(ticket) => discard_measurement(shared, *ticket),
                None => {}
            }
        }
    }
}

pub(crate) struct Running {
    node: NodeId,
    sent: Instant,
    /// Its batch learns from the duration, or its speculative execution does.
    is_batched: bool,
    kind: StatementKind,
    /// For adaptive load balancing.
    ticket: Option<Box<RunningStatement>>,
    span: Option<Box<Span>>,
    /// For the statistics by statement.
    call: Option<Call>,
    /// Maximum number of rows of an Execute.
    row_limit: u32,
    /// Hundredths of a second after which its answer has exceeded `SERVER_BUFFER`, if it has.
    streams_after: u16,
}

share_default!(VecDeque<Running>);

/// Which message completes a statement.
pub(crate) enum StatementKind {
    /// ReadyForQuery.
    Simple(Rc<ParsedQuery>),
    /// The last message of an Execute; with the executed statement, if it is known.
    Execute(Option<Rc<Prepared>>),
}

impl StatementKind {
    /// True for a statement that takes next to no time.
    fn is_instant(&self) -> bool {
        let kind = self.query().and_then(ParsedQuery::single).map(|statement| &statement.kind);
        matches!(kind, Some(Kind::Begin(_) | Kind::Savepoint(_) | Kind::Set { .. }))
    }

    fn query(&self) -> Option<&ParsedQuery> {
        match self {
            StatementKind::Simple(query) => Some(query),
            StatementKind::Execute(prepared) => prepared.as_ref().map(|prepared| &**prepared.query()),
        }
    }
}

impl Requests {
    /// Returns since when the first unfinished statement has been running.
    pub(crate) fn running_since(&self) -> Option<Instant> {
        let sent = self.all().find_map(|request| request.running.first.as_ref())?.sent;
        Some(self.timing.last_end.map_or(sent, |end| end.max(sent)))
    }

    /// Returns the end of the last statement.
    pub(crate) fn last_end(&self) -> Option<Instant> {
        self.timing.last_end
    }

    /// Records that a command was answered without a server.
    pub(crate) fn note_local_answer(&mut self, now: Instant) {
        self.timing.last_end = Some(now);
    }

    /// Records that the client reads more slowly than the node sends.
    pub(crate) fn note_slow_client(&mut self) {
        self.timing.is_client_slow = true;
    }

    /// Starts to measure a statement of the open request. `rule`: number of its routing rule.
    #[inline(always)]
    pub(crate) fn time(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        kind: StatementKind,
        text: &[u8],
        rule: u8,
    ) {
        let sent = ctx.shared.now;
        let key = ctx.client.key();
        let span = ctx
            .shared
            .tracer
            .as_ref()
            .and_then(|tracer| tracer.begin(text, kind.query(), ctx.client.user(), &key.database, rule));
        let class = kind.query().map(|query| ctx.shared.class(query, text)).unwrap_or_default();
        let ticket = ctx.client.begin_measurement(ctx.shared, node, class).map(Box::new);
        let call = kind.query().and_then(|query| ctx.begin_call(query, text, Some((node, rule))));
        self.add_running(
            ctx,
            Running {
                node,
                sent,
                kind,
                ticket,
                span,
                call,
                row_limit: 0,
                streams_after: NEVER,
                is_batched: false,
            },
        );
    }

    /// Records the row limit of the Execute that was added last, and whether its portal has run before.
    pub(crate) fn note_portal(&mut self, max_rows: i32, has_run: bool) {
        let Some(RunningStatements { first, later }) = self.queue.back_mut().map(|it| &mut it.running) else {
            return;
        };
        if let Some(running) = later.used_mut().and_then(|later| later.back_mut()).or(first.as_mut()) {
            running.row_limit = u32::try_from(max_rows).unwrap_or(0);
            if has_run && let Some(call) = &mut running.call {
                call.mark_continued();
            }
        }
    }

    #[inline(always)]
    fn first_running(&mut self) -> Option<&mut Running> {
        self.queue.front_mut()?.running.first.as_mut()
    }

    /// True if the oldest request has an unfinished Query or Execute.
    pub(crate) fn has_running_statement(&self) -> bool {
        self.queue.front().is_some_and(|request| request.running.first.is_some())
    }

    /// Returns the statement that the server works on, or else the one that was sent last.
    pub(crate) fn running_query(&self) -> Option<&ParsedQuery> {
        let running = self.queue.front().and_then(|request| request.running.first.as_ref());
        running.and_then(|running| running.kind.query()).or(self.last_query())
    }

    /// Counts rows of the running statement. `None`: it has reached its row limit.
    #[inline(always)]
    pub(crate) fn count_rows(&mut self, rows: Option<u64>) {
        if let Some(Running { call: Some(call), row_limit, .. }) = self.first_running() {
            call.add_rows(rows.unwrap_or(u64::from(*row_limit)));
        }
    }

    /// Counts bytes of the answer to the running statement.
    #[inline(always)]
    pub(crate) fn count_answer_bytes(&mut self, bytes: usize, now: Instant) {
        let before = self.response.answer_length;
        self.response.answer_length = before.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
        if self.response.answer_length > SERVER_BUFFER && before <= SERVER_BUFFER {
            self.note_streaming(now);
        }
    }

    #[cold]
    fn note_streaming(&mut self, now: Instant) {
        let elapsed =
            self.running_since().map_or(0, |since| now.saturating_duration_since(since).as_millis());
        if let Some(running) = self.first_running() {
            running.streams_after = (elapsed / 10).min(u128::from(NEVER - 1)) as u16;
        }
    }

    /// Records that a speculative execution has measured the running statement at `index`. `result` says whether its
    /// prepared form has answered or why it has failed, and is `None` if the statement has run as its original text.
    pub(crate) fn note_speculation(&mut self, index: usize, result: Option<Result<(), Unprepared>>) {
        let running = self.queue.front_mut().and_then(|request| match index {
            0 => request.running.first.as_mut(),
            _ => request.running.later.get_mut(index - 1),
        });
        // A description runs no statement.
        let Some(running) = running else { return };
        running.is_batched = true;
        match (&mut running.call, result) {
            (Some(call), Some(Ok(()))) => call.count_prepared(),
            (Some(call), Some(Err(reason))) => call.note_failed_speculation(reason),
            _ => {}
        }
    }

    /// Starts to measure a request that only parses and describes, unless it waits behind another request.
    pub(crate) fn time_description(&mut self, shared: &WorkerState, is_avoidable: bool) {
        self.timing.is_avoidable = is_avoidable;
        self.timing.is_parsing = self.queue.len() == 1;
        self.timing.parse_start = shared.micros() as u32;
    }

    #[inline(never)]
    fn end_description(&mut self, ctx: &Ctx<'_>) {
        self.timing.is_parsing = false;
        let micros = (ctx.shared.micros() as u32).wrapping_sub(self.timing.parse_start);
        let time = Duration::from_micros(micros.into());
        if self.timing.is_avoidable
            && ctx.client.last_route_entry().is_some_and(|entry| entry.has_lasting_description())
        {
            ctx.shared.count_time(GainTime::AvoidableDescriptions, time);
        }
    }

    /// Counts the running statement as failed, since its answer will not come.
    pub(super) fn count_abandoned(&mut self, now: Instant) {
        self.timing.is_parsing = false;
        let micros =
            self.running_since().map_or(0, |since| clock::micros(now.saturating_duration_since(since)));
        if let Some(Running { call: Some(call), node, .. }) = self.first_running() {
            call.fail();
            call.end(Some((*node, micros)));
        }
    }

    /// Adds a statement for which the server of a batch has needed this time.
    pub(crate) fn time_batched(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        kind: StatementKind,
        duration: Duration,
        call: Option<Call>,
    ) {
        let sent = ctx.shared.now.checked_sub(duration).unwrap_or(ctx.shared.now);

        self.add_running(
            ctx,
            Running {
                node,
                sent,
                kind,
                ticket: None,
                span: None,
                call,
                row_limit: 0,
                streams_after: NEVER,
                is_batched: true,
            },
        );
    }

    #[inline(always)]
    fn add_running(&mut self, ctx: &mut Ctx<'_>, running: Running) {
        if running.call.is_none() {
            ctx.client.count_wait(ctx.shared.now);
        }
        if let Some(request) = self.queue.back_mut() {
            request.running.push(running);
        }
    }

    /// Counts the time since the last statement of the open transaction.
    pub(crate) fn count_idle_in_transaction(&self, ctx: &Ctx<'_>) {
        // The search begins at the end, where the previous statement of a pipeline is.
        if let Some(end) = self.timing.last_end
            && self.all().rev().all(|request| request.running.first.is_none())
        {
            let idle = clock::micros(ctx.shared.now.saturating_duration_since(end));
            ctx.client.count(SessionCount::IdleInTransactionMicros, idle);
        }
    }

    /// Records an error of this node that the client receives. The request is not replayed any more.
    pub(crate) fn fail_statement(&mut self, ctx: &mut Ctx<'_>, node: NodeId, code: &[u8]) {
        ctx.client.counts().count_failure(node);
        self.timing.failed = Some(Outcome::of_sqlstate(code));
        let fingerprint =
            self.first_running().map(|running| running.call.as_ref().map_or(0, Call::fingerprint));
        ctx.group_error(code, fingerprint.unwrap_or_else(|| ctx.last_fingerprint()));
        if let Some(running) = self.first_running() {
            if let Some(span) = &mut running.span {
                span.set_error(code);
            }
            if let Some(call) = &mut running.call {
                call.fail();
            }
        }
        self.on_execute_done(ctx);
        self.exclude_current_request();
    }

    /// Records the end of an Execute, with or without an error. Simple queries end with ReadyForQuery.
    pub(super) fn on_execute_done(&mut self, ctx: &mut Ctx<'_>) {
        let Some(request) = self.queue.front_mut() else { return };
        if matches!(request.running.first, Some(Running { kind: StatementKind::Execute(_), .. }))
            && let Some(running) = request.running.pop_first()
        {
            // A server sends the answers of a request together. The time is not that of a BEGIN which drivers put first.
            let is_prelude =
                request.running.first.is_some() && !self.query_failed() && running.kind.is_instant();
            let end = if is_prelude { self.start_of(&running) } else { ctx.shared.now };
            self.end_statement(ctx, &running, end);
        }
    }

    /// Ends the remaining statements of the oldest request. After an error, the server has skipped each Execute.
    #[inline(always)]
    pub(super) fn end_statements(&mut self, ctx: &mut Ctx<'_>) {
        if self.timing.is_parsing {
            self.end_description(ctx);
        }
        while let Some(running) = self.queue.front_mut().and_then(|request| request.running.pop_first()) {
            if !self.query_failed() || matches!(running.kind, StatementKind::Simple(_)) {
                self.end_statement(ctx, &running, ctx.shared.now);
            } else if let Some(ticket) = running.ticket {
                discard_measurement(ctx.shared, *ticket);
            }
        }
    }

    #[inline]
    fn start_of(&self, running: &Running) -> Instant {
        self.timing.last_end.map_or(running.sent, |ended| ended.max(running.sent))
    }

    fn end_statement(&mut self, ctx: &mut Ctx<'_>, running: &Running, end: Instant) {
        let shared = &*ctx.shared;
        let duration = end.saturating_duration_since(self.start_of(running));
        self.timing.last_end = Some(end);
        let micros = clock::micros(duration);
        ctx.client.counts().count_statement(running.node, micros);
        if let Some(call) = &running.call {
            call.end(Some((running.node, micros)));
        }
        if let Some(span) = &running.span
            && let Some(tracer) = &shared.tracer
        {
            tracer.end(span, running.node, duration);
        }
        let failed = self.timing.failed.take();
        let is_unrepresentative = std::mem::take(&mut self.timing.is_client_slow) && failed.is_none();
        match running.ticket.as_deref().copied() {
            Some(ticket) if is_unrepresentative => discard_measurement(shared, ticket),
            Some(ticket) => end_measurement(shared, ticket, micros, failed.unwrap_or(Outcome::Ok)),
            None => {}
        }
        if let Some(text) = running.kind.query().and_then(ParsedQuery::known_fingerprint)
            && shared.segment.long_reads.is_news(text.key, micros)
            && failed.is_none()
            && !is_unrepresentative
        {
            note_long_read(shared, running, text.key, duration);
        }
        if failed.is_none() && !running.is_batched && !duration.is_zero() {
            ctx.pool.connections.round_trips.note(running.node, end.saturating_duration_since(running.sent));
            if ctx.config.auto_prepare {
                ctx.shared.stalls.note_answer(running.node, Wait { end, total: duration, reads: 1 }, None);
            }
        }
        let answer_length = std::mem::take(&mut self.response.answer_length) as usize;
        if let Some(query) = running.kind.query()
            && let Some(entry) = ctx.client.route_entry_of(query)
        {
            let learns_preparation = ctx.config.auto_prepare && entry.is_repeatable && failed.is_none();
            if learns_preparation && !running.is_batched {
                let mut preparation = entry.preparation.borrow_mut();
                let times = &ctx.shared.segment.original_times;
                let text = if preparation.is_new() { query.known_fingerprint() } else { None };
                preparation.note_original(duration, 1);
                if let Some(text) = text
                    && let Some(seconds) = preparation.share_measurement(duration, times.get(text.key))
                {
                    times.add(text.key, seconds);
                }
            }
            if !running.is_batched && entry.awaits_batches() {
                entry
                    .batch_limit
                    .note(1, ctx.pool.connections.round_trips.server_time(running.node, duration));
            }

            // Speculative executions and batches hold their answers back. A read with large answers stays out of both, and
            // is streamed.
            if learns_preparation {
                entry.preparation.borrow_mut().note_answer_length(answer_length);
            }
            entry.batch_limit.note_length(answer_length);
        }
        if ctx.config.log_min_duration_statement.is_some_and(|limit| duration >= limit) {
            log_slow(running, ctx.client.last_statement(), micros);
        }
        ctx.client.shorten_last_statement();
    }
}

/// Records the duration of a read that is long, or was long before.
#[cold]
fn note_long_read(shared: &WorkerState, running: &Running, fingerprint: u64, duration: Duration) {
    let Some(statement) = running.kind.query().and_then(ParsedQuery::single) else { return };
    // A read cannot be repeated once the client has rows of it. So they must come in its last tenth, and not from a portal that
    // the client fetches in parts.
    let is_silent = running.streams_after == NEVER
        || Duration::from_millis(10 * u64::from(running.streams_after)) >= duration - duration / 10;
    let is_repeatable = match statement.kind {
        Kind::Select | Kind::Execute(_) => is_silent && running.row_limit == 0,
        Kind::CopyTo { .. } => false,
        _ => return,
    };
    shared.segment.long_reads.note(fingerprint, LongRead { duration, is_repeatable });
}

#[cold]
fn log_slow(running: &Running, last_statement: &[u8], micros: u64) {
    let duration = format!("duration: {}.{:03} ms", micros / 1000, micros % 1000);
    let node = running.node;
    let simple = String::from_utf8_lossy(last_statement);
    match &running.kind {
        StatementKind::Simple(_) => {
            base::log!(Log, "DB node id: {node} {duration}  statement: {simple}")
        }
        StatementKind::Execute(None) => {
            base::log!(Log, "DB node id: {node} {duration}  execute <unknown>")
        }
        StatementKind::Execute(Some(prepared)) => {
            let name = match prepared.name() {
                b"" => "<unnamed>".into(),
                name => String::from_utf8_lossy(name),
            };
            let text = String::from_utf8_lossy(prepared.text());
            base::log!(Log, "DB node id: {node} {duration}  execute {name}: {text}");
        }
    }
}
