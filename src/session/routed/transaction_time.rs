//! Keeps `now()` from being later than the reads of its transaction.
//!
//! pgbalancer answers BEGIN itself, and reads may run before the primary gets it: in a late transaction, or on a standby. The
//! primary's `now()` is then too late for a job such as this one, which would never export the rows of the time in between:
//!
//! ```text
//! BEGIN; SELECT … WHERE at >= (SELECT at FROM mark); UPDATE mark SET at = now(); COMMIT
//! ```
//!
//! So a transaction begins on the primary before its first read, unless those with the same first read have the habit of not
//! using their time (`catalog::habits`). The first one that uses it ends the habit. In that transaction:
//!
//! * `now()` in the client's text is replaced by the time of its BEGIN.
//! * A function or a view that may use the time runs only if no table of the earlier reads was written since the BEGIN.
//!   Otherwise the client gets 40001, and its retry begins on time.
//! * Defaults and triggers get the later time.

use std::rc::Rc;

use super::Routed;
use super::plan::Plan;
use crate::catalog::habits::{FetchHabit, TimeHabit};
use crate::catalog::plans::CachedPlan;
use crate::pool::{InternalQuery, OutstandingRequest};
use crate::route::{Question, WriteKind};
use crate::session::client::{Ctx, bind_names};
use crate::session::core::servers::Attach;
use crate::session::halt::{Halt, Step, WaitFor};
use crate::session::prepared::{Prepared, REJECTED_ID};
use crate::sql::{self, Kind, ParsedQuery, Statement};
use crate::types::NodeId;
use crate::wire::backend::TxStatus;
use crate::wire::frame::{self, Header};
use crate::wire::frontend;

/// Number of different early reads from which on any table counts as read.
const MAX_READS: usize = 32;

/// The time of a transaction of which pgbalancer has answered the BEGIN.
#[derive(Default)]
pub(super) struct TransactionTime {
    is_watched: bool,
    /// The habit of the transaction's first read.
    habit: Option<Rc<TimeHabit>>,
    /// The habit of a `SELECT 1` before the first read. All kinds of transactions may begin so; their reads of tables still
    /// decide by themselves.
    probe_habit: Option<Rc<TimeHabit>>,
    /// Set if the last read of its late part has fetched one row; see `late_transaction`.
    pub(super) fetch: Option<Rc<FetchHabit>>,
    /// Reads that have run before the transaction began on its write node.
    early_reads: Vec<Rc<CachedPlan>>,
    commit_at_begin: u64,
    /// `begin` is final: the server was asked, or code has used its later time, which the text must then use, too.
    is_settled: bool,
    /// The server's clock at the BEGIN, in microseconds since 1970.
    begin: Option<u64>,
}

share_default!(TransactionTime);

impl TransactionTime {
    #[inline]
    pub(super) fn is_watched(&self) -> bool {
        self.is_watched
    }

    pub(super) fn begin(&mut self, ctx: &Ctx<'_>) {
        self.end();
        self.is_watched = true;
        self.commit_at_begin = ctx.shared.segment.commit_log.commits();
    }

    pub(super) fn end(&mut self) {
        for habit in [self.habit.take(), self.probe_habit.take()].into_iter().flatten() {
            habit.note_end();
        }
        if let Some(habit) = self.fetch.take() {
            habit.note_end();
        }
        self.early_reads.clear();
        self.is_watched = false;
        self.is_settled = false;
        self.begin = None;
    }

    /// True if this read may run before the transaction begins on its write node.
    pub(super) fn may_begin_later(&self, read: &CachedPlan) -> bool {
        self.habit.as_ref().unwrap_or(&read.time_habit).ignores_time()
    }

    /// True if the text needs the time of the BEGIN.
    #[inline]
    pub(super) fn is_rewritten(&self, query: &ParsedQuery) -> bool {
        query.reads_transaction_time && !self.early_reads.is_empty()
    }

    /// Returns the text with the time of the BEGIN, if that is necessary and possible.
    #[inline]
    pub(super) fn rewrite(&self, query: &ParsedQuery, text: &[u8]) -> Option<Vec<u8>> {
        let begin = self.begin.filter(|_| self.is_rewritten(query))?;
        let is_dml = |it: &Statement| {
            matches!(it.kind, Kind::Select | Kind::Insert | Kind::Update | Kind::Delete | Kind::Merge)
        };
        let (last, others) = query.statements.split_last()?;
        if !others.iter().all(is_dml) || !is_dml(last) && !last.kind.ends_transaction() {
            return None;
        }
        sql::with_transaction_time(std::str::from_utf8(text).ok()?, begin).map(String::into_bytes)
    }

    /// Returns a Parse message for the unnamed statement with the result of `rewrite`.
    pub(super) fn rewrite_statement(&self, prepared: &Prepared) -> Option<Vec<u8>> {
        let text = self.rewrite(prepared.query(), prepared.text())?;
        let given = frontend::parse(frame::body(prepared.message()?)).ok()?.types_raw;
        let mut message = Vec::new();
        frontend::put_parse(
            &mut message,
            b"",
            &text,
            prepared.types().and_then(|it| it.parameters()).unwrap_or(given),
        );
        Some(message)
    }

    /// Treats a parameter with the value `now` in the next Bind message like a function that uses the time.
    pub(super) fn check_bound_time(&self, ctx: &Ctx<'_>, messages: &[u8]) -> Result<(), Halt> {
        let has_now = |bind: &[u8]| {
            memchr::memchr_iter(3, bind).any(|at| {
                bind[..at].ends_with(&[0; 3])
                    && bind.get(at + 1..at + 4).is_some_and(|it| it.eq_ignore_ascii_case(b"now"))
            })
        };
        match &self.habit {
            Some(habit)
                if frame::messages(messages)
                    .take(2)
                    .any(|(header, message)| header.kind == b'B' && has_now(message)) =>
            {
                habit.note_use();
                self.check_later_time(ctx)
            }
            _ => Ok(()),
        }
    }

    /// Rejects a statement that gets the later time, if a table of the early reads may have been written since the BEGIN.
    fn check_later_time(&self, ctx: &Ctx<'_>) -> Result<(), Halt> {
        let (segment, dbname) = (&ctx.shared.segment, ctx.client.key().dbname());
        let newest = match self.early_reads.len() {
            MAX_READS.. => Some(segment.commit_log.newest_commit(dbname)),
            _ => self.early_reads.iter().map(|read| read.required_commit(segment, || dbname)).max(),
        };
        if newest.is_none_or(|newest| ctx.routes.must_announce_commits() && newest <= self.commit_at_begin) {
            return Ok(());
        }
        let text = "could not serialize access: the transaction began on the server after its first reads, and this statement \
                    may use its start time; retry the transaction";
        Err(Halt::reject("40001", text))
    }
}

impl Routed {
    /// Prepares for a statement that is routed: begins the transaction before a read, or finds its time. Safe to repeat.
    pub(super) fn keep_transaction_time(
        &mut self,
        ctx: &mut Ctx<'_>,
        plan: Plan,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<(), Halt> {
        if self.core.state.server_status() != TxStatus::InTransaction && query.statements.len() < 2 {
            return Ok(());
        }
        let standby_read = self.core.state.write_node(ctx).filter(|node| *node != plan.node);
        if standby_read.is_none() && self.time.early_reads.is_empty() {
            return Ok(());
        }
        let known = self.facts_of(ctx, plan, query);
        if let Some(node) = standby_read
            && reads_tables(&known)
            && !self.time.may_begin_later(&known)
        {
            self.begin_on_write_node(ctx, node)?;
        }
        if !known.effects.uses_time || self.time.early_reads.is_empty() {
            return Ok(());
        }
        if let Some(habit) = &self.time.habit {
            habit.note_use();
        }
        if query.reads_transaction_time && !self.time.is_settled && self.core.state.failed_on().is_none() {
            return Err(Question::Clock.into());
        }
        let executed = self.core.state.executed_query(&self.core.requests, query);
        let is_late = known.effects.has_time_in_code
            || executed.as_deref().unwrap_or(query).reads_transaction_time
                && self.time.rewrite(query, text).is_none();
        if is_late { self.time.check_later_time(ctx) } else { Ok(()) }
    }

    /// Lets a read on a standby wait until the write node has begun the transaction, unless that node is unavailable.
    fn begin_on_write_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> Result<(), WaitFor> {
        if !self.core.state.is_in_writable_transaction(&ctx.routes)
            || !self.core.requests.is_all_answered()
            || !self.core.servers.is_node_responsive(ctx, node)
        {
            return Ok(());
        }
        match self.core.attach_node(ctx, node) {
            Attach::Wait(reason) => Err(reason),
            Attach::Ready(slot)
                if ctx
                    .pool
                    .peek(slot)
                    .is_some_and(|it| it.outstanding.contains(&OutstandingRequest::Begin)) =>
            {
                self.core.servers.send_own(ctx, node, |backend, out| {
                    frontend::put_sync(out);
                    backend.outstanding.push_back(OutstandingRequest::Internal(InternalQuery::Settings));
                });
                Err(WaitFor::InternalQuery)
            }
            Attach::Ready(_) | Attach::Failed => Ok(()),
        }
    }

    /// Records a statement of the transaction that is being sent.
    pub(super) fn note_transaction_time(&mut self, ctx: &mut Ctx<'_>, plan: Plan, query: &ParsedQuery) {
        if let Some(habit) = &self.time.probe_habit
            && self.facts_of(ctx, plan, query).effects.uses_time
        {
            habit.note_use();
        }
        if self.time.habit.is_none() && plan.write >= WriteKind::NamedTables
            || query.single().is_some_and(|it| it.kind.ends_transaction())
        {
            return self.time.end();
        }
        let known = self.facts_of(ctx, plan, query);
        let time = &mut *self.time;
        time.is_settled |= known.effects.time_reader.is_some();
        if time.habit.is_none() && known.is_probe() {
            time.probe_habit.get_or_insert_with(|| Rc::clone(&known.time_habit));
        }
        if reads_tables(&known) {
            time.habit.get_or_insert_with(|| Rc::clone(&known.time_habit));
            // A read-only transaction gets its time from the standby on which it has begun.
            let is_early = self
                .core
                .state
                .transaction()
                .is_none_or(|tx| tx.write_node().is_none() && !tx.is_read_only());
            if is_early
                && time.early_reads.len() < MAX_READS
                && !time.early_reads.iter().any(|it| Rc::ptr_eq(it, &known))
            {
                time.early_reads.push(Rc::clone(&known));
            }
        }
        if known.effects.uses_time
            && let Some(habit) = &time.habit
        {
            habit.note_use();
        }
    }

    /// Takes the answer to `Question::Clock`. Its delay makes the result a little early, which loses no row.
    pub(super) fn on_clock(&mut self, ctx: &Ctx<'_>, answer: &[u8]) {
        let clock = std::str::from_utf8(answer).ok().and_then(|it| it.parse::<u64>().ok());
        let age =
            self.core.state.transaction().map(|tx| crate::sys::clock::micros(ctx.shared.now - tx.started()));
        self.time.is_settled = true;
        self.time.begin = clock.zip(age).and_then(|(clock, age)| clock.checked_sub(age));
    }

    /// Sends a Parse message for the unnamed statement, and lets the Bind at the start of `rest` refer to that.
    pub(super) fn bind_rewritten(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        parse: &[u8],
        header: Header,
        rest: &[u8],
    ) -> Step {
        let names = bind_names(header, rest)?;
        let received = rest.get(..header.length).unwrap_or(rest);
        let values = received
            .get(frame::HEADER_LENGTH + names.portal.len() + names.statement.len() + 2..)
            .unwrap_or_default();
        let length = (header.length - 1 - names.statement.len()) as u32;
        self.core.requests.note_sent(received);
        self.core.servers.send_own(ctx, node, |backend, out| {
            backend.statements.remove(b"");
            backend.outstanding.push_back(OutstandingRequest::Parse {
                name: Box::default(),
                id: REJECTED_ID,
                is_internal: true,
            });
            *out = [parse, b"B", &length.to_be_bytes(), names.portal, b"\0\0", values].concat();
        });
        Ok(ctx.client.skip_or_stream(header, rest, Some(node)))
    }
}

fn reads_tables(plan: &CachedPlan) -> bool {
    !plan.effects.relations.is_empty() || plan.effects.reads_any
}
