//! Requests that the client has sent and that are not answered yet.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use thin_vec::ThinVec;

use super::extended::BatchCount;
use crate::session::limits::memory::Charge;
use crate::session::state::literal_settings::may_change_literals;
use crate::sql::{self, ParsedQuery, Statement};
use crate::types::NodeId;

/// The outstanding requests of a session, and the batch that the client is sending.
#[derive(Default)]
pub(in crate::session) struct Pipeline {
    /// Number of ReadyForQuery messages owed to the client.
    pub(in crate::session) outstanding: u32,
    /// The last request was a simple query or a function call.
    pub(in crate::session) last_was_simple: bool,
    /// An error has occurred since the last ReadyForQuery.
    pub(in crate::session) query_failed: bool,
    /// pgbalancer has sent an error itself: client messages are dropped until Sync.
    pub(in crate::session) skip_to_sync: bool,
    /// pgbalancer has sent a Sync of its own that ends the batch.
    pub(in crate::session) own_sync_sent: bool,
    /// A cancel request for an overdue statement is being sent. It could cancel the next statement.
    pub(in crate::session) awaits_cancel: bool,
    /// Node that received the messages since the last Sync.
    pub(in crate::session) batch_node: Option<NodeId>,
    pub(in crate::session) copy_in: Option<NodeId>,
    /// Number of the request that the client is sending messages for.
    pub(in crate::session) request_number: u64,
    /// Number of the request after the last one that may write data.
    pub(in crate::session) written_before: u64,
    /// Number of the request after the last one that pgbalancer has cancelled.
    pub(in crate::session) cancelled_before: u64,
    /// Statements sent in the current request.
    pub(in crate::session) sent_statements: usize,
    /// Statements completed since the last ReadyForQuery.
    pub(in crate::session) completed_statements: usize,
    pub(in crate::session) batch_count: BatchCount,
    /// Effects of running statements; while there are any, no statement is routed.
    pub(in crate::session) effects: VecDeque<PendingEffect>,
    /// One entry per COMMIT (true) or ROLLBACK tag since the last ReadyForQuery.
    pub(in crate::session) commit_tags: ThinVec<bool>,
}

impl Pipeline {
    /// True if no request is outstanding.
    pub(in crate::session) fn is_all_answered(&self) -> bool {
        self.outstanding == 0 && self.batch_node.is_none()
    }

    /// True if an outstanding request may write data.
    pub(in crate::session) fn has_unanswered_write(&self) -> bool {
        self.oldest_unanswered() < self.written_before
    }

    /// True if pgbalancer has cancelled the request that is being answered.
    #[inline]
    pub(in crate::session) fn is_cancelled(&self) -> bool {
        self.oldest_unanswered() < self.cancelled_before
    }

    /// Removes the first of `commit_tags`.
    pub(in crate::session) fn take_commit_tag(&mut self) -> Option<bool> {
        (!self.commit_tags.is_empty()).then(|| self.commit_tags.remove(0))
    }

    /// Returns how many statements since the last ReadyForQuery have succeeded, at most.
    pub(in crate::session) fn succeeded_statements(&self, errored: bool) -> usize {
        if errored { self.completed_statements } else { usize::MAX }
    }

    /// Returns the statements with effects among the first `count` statements of a request.
    pub(in crate::session) fn statements_with_effects(
        &self,
        request_number: u64,
        count: usize,
    ) -> impl Iterator<Item = &Statement> {
        let effects = self.effects.iter().take_while(move |effect| effect.request_number <= request_number);
        effects.flat_map(move |effect| effect.statements_among_first(count))
    }

    /// Returns the number of the request that the next response of a server belongs to.
    pub(in crate::session) fn oldest_unanswered(&self) -> u64 {
        self.request_number.saturating_sub(u64::from(self.outstanding))
    }
}

/// A change of the session state by a running statement, applied if the statement succeeds.
pub(in crate::session) struct PendingEffect {
    pub(in crate::session) query: Rc<ParsedQuery>,
    pub(in crate::session) text: Rc<[u8]>,
    /// The statements are those that EXECUTE runs; the text is that of the client.
    pub(in crate::session) has_replaced_executes: bool,
    /// Number of the request it belongs to, and how many statements of the request precede it.
    pub(in crate::session) request_number: u64,
    pub(in crate::session) preceding_statements: usize,
    /// Process that the statement signals, if its ID is a parameter.
    pub(in crate::session) signaled_pid: Option<i32>,
    /// Positions of the statements in the text, once they were needed.
    pub(in crate::session) ranges: OnceCell<Option<Vec<Range<usize>>>>,
    /// Result of `may_change_literals`, once it was needed.
    pub(in crate::session) changes_literals: OnceCell<bool>,
    pub(in crate::session) _charge: Charge,
}

impl PendingEffect {
    /// Returns those of its statements that are among the first `count` statements of the request.
    pub(in crate::session) fn statements_among_first(
        &self,
        count: usize,
    ) -> impl Iterator<Item = &Statement> {
        self.query.statements.iter().take(count.saturating_sub(self.preceding_statements))
    }

    /// True if one of its statements may change how literals are read.
    pub(in crate::session) fn may_change_literals(&self) -> bool {
        *self.changes_literals.get_or_init(|| may_change_literals(&self.query))
    }

    /// Returns the part of the text with one of its statements; `None` if the text cannot be split.
    pub(in crate::session) fn bytes_of(&self, statement: &Statement) -> Option<&[u8]> {
        let (at, count) = (self.query.statements.element_offset(statement)?, self.query.statements.len());
        if count == 1 {
            return Some(&self.text);
        }
        let ranges =
            self.ranges.get_or_init(|| sql::statement_ranges(std::str::from_utf8(&self.text).ok()?, count));
        self.text.get(ranges.as_ref()?.get(at)?.clone()).map(<[u8]>::trim_ascii)
    }

    /// Returns the text of one of its statements. `None` if the text has characters whose meaning depends on
    /// `client_encoding`, or is that of an EXECUTE.
    pub(in crate::session) fn text_of(&self, statement: &Statement) -> Option<&str> {
        let text = std::str::from_utf8(self.bytes_of(statement)?).ok().filter(|text| text.is_ascii())?;
        let command = text.trim_start().split(|letter: char| !letter.is_ascii_alphabetic()).next()?;
        let is_own =
            ["SET", "RESET", "DISCARD", "PREPARE"].iter().any(|own| command.eq_ignore_ascii_case(own));
        (is_own || !self.has_replaced_executes).then_some(text)
    }
}
