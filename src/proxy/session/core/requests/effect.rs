//! Changes of the session state that wait for the success of their statements.

use std::cell::{Cell, OnceCell};
use std::ops::Range;
use std::rc::Rc;

use super::Requests;
use crate::pool::{PHYSICAL_REPLICATION, visits};
use crate::session::client::{Charge, Ctx};
use crate::session::prepared::statement::may_change_literals;
use crate::session::worker_state::WorkerTask;
use base::wire::backend;
use sql::{ParsedQuery, Statement};

/// A change of the session state by a running statement, applied if the statement succeeds.
pub(crate) struct PendingEffect {
    query: Rc<ParsedQuery>,
    text: Rc<[u8]>,
    /// The statements are those that EXECUTE runs; the text is that of the client.
    has_replaced_executes: bool,
    /// Number of statements of the request that precede it.
    pub(super) preceding_statements: usize,
    /// Process that the statement signals, if its ID is a parameter.
    signaled_pid: Option<i32>,
    /// Each of its statements that resets startup settings is followed by one of pgbalancer, which sets them again.
    has_follow_ups: bool,
    /// No later statement of its request has an effect.
    is_last: bool,
    /// Positions of the statements in the text, once they were needed.
    ranges: OnceCell<Option<Vec<Range<usize>>>>,
    /// Result of `may_change_literals`, once it was needed.
    changes_literals: OnceCell<bool>,
    lock_rows: Cell<LockRows>,
    _charge: Charge,
}

/// What the statements of a text with [`Statement::is_lone_lock_call`] have returned.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LockRows {
    None,
    /// The row of the statement with this index.
    One {
        at: usize,
        has_worked: bool,
    },
    /// Several rows, or an unexpected value.
    Other,
}

impl PendingEffect {
    /// Returns whether the call in one of its statements has taken or released its lock; `None` if that is unknown.
    pub(super) fn lock_result(&self, statement: &Statement) -> Option<bool> {
        let LockRows::One { at, has_worked } = self.lock_rows.get() else { return None };
        (self.query.statements.element_offset(statement) == Some(at)).then_some(has_worked)
    }

    pub(crate) fn has_follow_ups(&self) -> bool {
        self.has_follow_ups
    }

    pub(crate) fn signaled_pid(&self) -> Option<i32> {
        self.signaled_pid
    }

    pub(crate) fn preceding_statements(&self) -> usize {
        self.preceding_statements
    }

    pub(crate) fn is_last(&self) -> bool {
        self.is_last
    }

    pub(crate) fn text(&self) -> &Rc<[u8]> {
        &self.text
    }

    pub(crate) fn query(&self) -> &Rc<ParsedQuery> {
        &self.query
    }

    /// Returns those of its statements that are among the first `count` statements of the request.
    pub(crate) fn statements_among_first(&self, count: usize) -> impl Iterator<Item = &Statement> {
        self.query.statements.iter().take(count.saturating_sub(self.preceding_statements))
    }

    /// True if one of its statements may change how literals are read.
    pub(crate) fn may_change_literals(&self) -> bool {
        *self.changes_literals.get_or_init(|| may_change_literals(&self.query))
    }

    /// Returns the part of the text with one of its statements; `None` if the text cannot be split.
    pub(crate) fn bytes_of(&self, statement: &Statement) -> Option<&[u8]> {
        let at = self.query.statements.element_offset(statement)?;
        let count = self.query.statements.len();
        if count == 1 {
            return Some(&self.text);
        }
        let ranges =
            self.ranges.get_or_init(|| sql::statement_ranges(std::str::from_utf8(&self.text).ok()?, count));
        self.text.get(ranges.as_ref()?.get(at)?.clone()).map(<[u8]>::trim_ascii)
    }

    /// Returns the text of one of its statements. `None` if the text has characters whose meaning depends on
    /// `client_encoding`, or is that of an EXECUTE.
    pub(crate) fn text_of(&self, statement: &Statement) -> Option<&str> {
        let text = std::str::from_utf8(self.bytes_of(statement)?).ok().filter(|text| text.is_ascii())?;
        let command = text.trim_start().split(|letter: char| !letter.is_ascii_alphabetic()).next()?;
        let is_own =
            ["SET", "RESET", "DISCARD", "PREPARE"].iter().any(|own| command.eq_ignore_ascii_case(own));
        (is_own || !self.has_replaced_executes).then_some(text)
    }
}

impl Requests {
    /// Adds the effect of the next statement to the open request. `has_replaced_executes`: see `PendingEffect`.
    pub(crate) fn add_effect(
        &mut self,
        query: &Rc<ParsedQuery>,
        text: &[u8],
        has_replaced_executes: bool,
        _charge: Charge,
    ) {
        let Some(request) = self.queue.back_mut() else { return };
        self.effect_count += 1;
        if let Some(effect) = request.effects.list.last_mut() {
            effect.is_last = false;
        }
        request.effects.list.push(PendingEffect {
            query: Rc::clone(query),
            text: text.into(),
            has_replaced_executes,
            preceding_statements: request.statement_count,
            signaled_pid: None,
            has_follow_ups: false,
            is_last: true,
            ranges: OnceCell::new(),
            changes_literals: OnceCell::new(),
            lock_rows: Cell::new(LockRows::None),
            _charge,
        });
    }

    /// Records the process that the last statement signals.
    pub(crate) fn note_signaled_process(&mut self, pid: i32) {
        if let Some(effect) = self.queue.back_mut().and_then(|request| request.effects.list.last_mut()) {
            effect.signaled_pid = Some(pid);
        }
    }

    /// Records that pgbalancer has added statements to the last text; see `PendingEffect`.
    pub(crate) fn note_follow_ups(&mut self) {
        if let Some(effect) = self.queue.back_mut().and_then(|request| request.effects.list.last_mut()) {
            effect.has_follow_ups = true;
        }
    }

    /// Returns the statement that is being answered, if it has an effect.
    pub(crate) fn running_statement(&self) -> Option<(&PendingEffect, &Statement)> {
        let effects = &self.queue.front()?.effects.list;
        let done = self.completed_statements();
        let effect =
            effects.get(effects.partition_point(|it| it.preceding_statements <= done).checked_sub(1)?)?;
        Some((effect, effect.query.statements.get(done - effect.preceding_statements)?))
    }

    /// Records the body of a DataRow, if it is the result of a lone call for an advisory lock.
    pub(crate) fn note_lock_row(&self, body: &[u8]) {
        let Some((effect, _)) = self.running_statement().filter(|(_, it)| it.is_lone_lock_call) else {
            return;
        };
        let at = self.completed_statements() - effect.preceding_statements;
        let values = backend::data_row(body).unwrap_or_default();
        // A boolean in either format, or `void`, which is empty. With NULL as the key, the function is not called.
        let rows = match values.last().copied() {
            _ if effect.lock_rows.get() != LockRows::None => LockRows::Other,
            Some(Some([] | [b't' | 1])) => LockRows::One { at, has_worked: true },
            Some(Some([b'f' | 0]) | None) => LockRows::One { at, has_worked: false },
            _ => LockRows::Other,
        };
        effect.lock_rows.set(rows);
    }

    /// True if a running statement may change the session state.
    #[inline]
    pub(crate) fn has_effects(&self) -> bool {
        self.effect_count > 0
    }

    /// Returns the effects of the running statements, oldest first. Code that runs for each message of a pipeline must not go
    /// through them; it needs the summary in `outlook.rs`.
    pub(super) fn effects(&self) -> impl Iterator<Item = &PendingEffect> {
        visits::counted(self.effects_by_request().flat_map(|effects| &effects.list))
    }

    /// Returns the first statement of the oldest request, if it has an effect.
    pub(crate) fn first_statement_with_effect(&self) -> Option<&Statement> {
        self.queue.front()?.effects.list.first()?.statements_among_first(1).next()
    }

    /// True if outstanding requests may change where the next statement goes.
    pub(crate) fn must_wait_for_effects(&self) -> bool {
        self.outstanding() > 0 && (self.has_effects() || self.query_failed())
    }

    /// Ends the sessions in a database that this one has just dropped by force.
    pub(crate) fn on_database_dropped(&self, ctx: &mut Ctx<'_>) {
        // In a pipeline, only the first one is certain to have succeeded.
        let mut statements = self.effects().flat_map(|effect| &effect.query.statements);
        let dropped = statements.next().filter(|statement| statement.is_forced);
        let database = dropped.and_then(|statement| statement.exclusive_database.as_deref());
        // IF EXISTS succeeds for this name without any privilege.
        if let Some(database) = database.filter(|name| *name != PHYSICAL_REPLICATION) {
            ctx.shared.tasks.push(WorkerTask::DatabaseDropped(database.to_owned()));
        }
    }
}
