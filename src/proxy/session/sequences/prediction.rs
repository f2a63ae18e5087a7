//! Predicts whether a client will call `lastval()` or `currval()` after a statement that takes sequence values.
//!
//! Sessions share server connections, so the call may run on another connection than the statement. To keep the values for
//! it, we discard those of other sessions first, let the session *hold* its connection for a short time, and then *save* the
//! values with an internal query. Most applications never make the call, so we avoid that cost by learning from the past. A
//! call *marks* the SQL texts that have taken the values. A call is expected after a text that is marked, after a text that
//! is still new, and after any text of a session that has made a call before.
//!
//! For example, PDO sends `INSERT`, `DEALLOCATE` and `SELECT lastval()`. The first time, we expect a call because the INSERT is
//! new. From then on we expect one because the call has marked the INSERT.
//!
//! | | The mark | The count that tells whether a text is new |
//! |---|---|---|
//! | Key | database and fingerprint, for all workers (`state/shm/sequence_marks.rs`) | the same, but in one worker |
//! | Source | `lastval()` marks the last transaction that has taken values, `currval()` the last `MAX_RECENT` texts | a session takes values in its next transaction, or ends |
//! | Lasts | until the program ends | until the worker ends |
//! | If the table is full | other texts count as marked, too | all texts are new again |
//!
//! So a call can miss its value only once: the first time that it follows a text that is no longer new.

use super::statement::{Calls, SequenceStatement};
use crate::session::client::Ctx;
use routing::catalog::effects::SequenceUse;
use state::shm::SequenceMark;

/// A text is new until this many transactions have used it.
const USES_WHILE_NEW: u8 = 3;

/// Maximum number of texts whose uses a worker counts.
const MAX_COUNTED: usize = 50_000;

/// Number of a session's latest texts that a `currval()` can mark.
const MAX_RECENT: usize = 32;

/// The statements of a session that have taken values, and the calls that have followed them.
#[derive(Default)]
pub(super) struct CallHistory {
    /// The keys of the texts that may have taken values, each with the number of its last transaction. The newest comes last.
    recent: Vec<(u64, u64)>,
    /// Number of the last transaction with such a text. Other transactions are not counted.
    transaction: u64,
    /// Number of the last transaction that was meant to take a value, as one with an INSERT is.
    generating_transaction: u64,
    /// True while the transaction with the number `transaction` is open.
    is_open: bool,
    /// The most demanding call that the session has made or is about to make. In rising order, these are `lastval()`,
    /// `currval()`, and a call that only the same connection can answer, such as one inside a function.
    expected: SequenceMark,
    /// The last statement may read values, but could not get saved ones, and no connection was held for it.
    has_missed_hold: bool,
}

impl CallHistory {
    /// True if a call may follow this statement.
    #[inline]
    pub(super) fn predicts_call(&self, ctx: &Ctx<'_>, statement: &SequenceStatement<'_>) -> bool {
        let is_new = |key| ctx.shared.sequence_uses.get(&key).is_none_or(|count| *count < USES_WHILE_NEW);
        self.expected != SequenceMark::Never
            || statement.mark(ctx) != SequenceMark::Never
            || statement.known_key().is_none_or(is_new)
    }

    /// Expects a call after each further statement of the session.
    pub(super) fn expect(&mut self, call: SequenceMark) {
        self.expected = self.expected.max(call);
    }

    /// True if the session's open transaction may have taken values.
    pub(super) fn is_transaction_open(&self) -> bool {
        self.is_open
    }

    /// Makes the next text that takes values count as part of a new transaction.
    #[inline]
    pub(super) fn end_transaction(&mut self) {
        self.is_open = false;
    }

    /// Forgets what `note_read` has found for the previous statement, so that an error of this one is not blamed on it.
    #[inline]
    pub(super) fn begin_statement(&mut self) {
        self.has_missed_hold = false;
    }

    /// Records a text that may take values, so that a later call can mark it. `generates` is true if it is meant to take one.
    pub(super) fn note_text(&mut self, ctx: &mut Ctx<'_>, key: u64, generates: bool) {
        if !std::mem::replace(&mut self.is_open, true) {
            self.count_last_transaction(ctx);
            self.transaction += 1;
        }
        if generates {
            self.generating_transaction = self.transaction;
        }
        self.recent.retain(|(it, _)| *it != key);
        if self.recent.len() == MAX_RECENT {
            self.recent.remove(0);
        }
        self.recent.push((key, self.transaction));
    }

    /// Counts one use of each text of the last transaction. That happens only when the session takes its next values or ends,
    /// because until then a `lastval()` may still follow.
    pub(super) fn count_last_transaction(&self, ctx: &mut Ctx<'_>) {
        let counts = &mut ctx.shared.sequence_uses;
        if counts.len() >= MAX_COUNTED {
            counts.clear();
        }
        for (key, _) in self.recent.iter().rev().take_while(|(_, it)| *it == self.transaction) {
            let count = counts.entry(*key).or_default();
            *count = count.saturating_add(1);
        }
    }

    /// Marks the earlier texts when a statement is sent that may read their values. Returns false if the statement is not taken
    /// for such a call.
    ///
    /// `calls` is `None` if saved values cannot replace the calls of the statement, for example because a function makes them.
    /// `is_holding` is true if the session still has the connection with its values.
    pub(super) fn note_read(
        &mut self,
        ctx: &Ctx<'_>,
        usage: SequenceUse,
        calls: Option<Calls>,
        is_holding: bool,
    ) -> bool {
        let SequenceUse { generates, reads, is_opaque, .. } = usage;
        self.has_missed_hold = !is_holding && calls.is_none_or(|it| generates && it.has_lastval);
        let last = self.generating_transaction;
        match calls {
            // Code whose effects we cannot determine rarely reads values, and code that an INSERT runs, such as a trigger,
            // usually reads the value of that very INSERT. If this guess is wrong, `note_missing_value` marks the texts after
            // the error.
            None if !reads || (generates && is_opaque) => return false,
            None if generates => self.mark_texts(ctx, SequenceMark::Currval, 0),
            None => {
                self.mark_texts(ctx, SequenceMark::Currval, 0);
                self.mark_texts(ctx, SequenceMark::OnConnection, last);
            }
            // `currval()` can read the value of any earlier statement, `lastval()` only the newest one.
            Some(calls) if calls.has_currval => self.mark_texts(ctx, SequenceMark::Currval, 0),
            Some(_) => self.mark_texts(ctx, SequenceMark::Lastval, last),
        }
        true
    }

    /// Called when a call has failed for lack of a value. If only a held connection could have served it, the recent texts get
    /// the mark that makes their sessions keep the connection next time.
    pub(super) fn note_missing_value(&mut self, ctx: &Ctx<'_>) {
        if self.has_missed_hold {
            self.mark_texts(ctx, SequenceMark::OnConnection, 0);
        }
    }

    /// Marks the recent texts of the transaction with the number `since`, and of all later ones.
    fn mark_texts(&mut self, ctx: &Ctx<'_>, call: SequenceMark, since: u64) {
        self.expect(call);
        for (key, _) in self.recent.iter().filter(|(_, transaction)| *transaction >= since) {
            ctx.shared.segment.sequence_marks.raise(*key, call);
        }
    }
}
