//! What clients have done after a statement, as far as that decides how it runs the next time.
//!
//! A habit belongs to the plan of a text, so its key is worker, text, database, search path and endpoint. It outlasts DDL, and
//! ends when the plan is evicted. A new habit is the careful one: the cheaper way is used only after evidence.

use std::cell::Cell;

/// Transactions that must end without using their time before the next ones begin late.
const TRANSACTIONS_WITHOUT_TIME: u8 = 16;

/// Transactions that must end without a second Execute before none is expected.
const SINGLE_FETCHES: u8 = 16;

/// Executions in a row without a `lastval()` or `currval()` after which none is expected.
const UNREAD_EXECUTIONS: u8 = 3;

/// Whether the transactions that begin with a read use `now()`.
#[derive(Debug, Default)]
pub struct TimeHabit {
    without_time: Cell<u8>,
    has_used_time: Cell<bool>,
}

impl TimeHabit {
    /// True if many have ended without using their time, and none has used it.
    #[inline]
    pub fn ignores_time(&self) -> bool {
        self.without_time.get() >= TRANSACTIONS_WITHOUT_TIME && !self.has_used_time.get()
    }

    pub fn has_used_time(&self) -> bool {
        self.has_used_time.get()
    }

    /// Counts a transaction that has ended.
    pub fn note_end(&self) {
        self.without_time.update(|count| count.saturating_add(1));
    }

    /// Records that a transaction has used its time.
    pub fn note_use(&self) {
        self.has_used_time.set(true);
    }
}

/// Whether clients that fetch one row of a read come back for more.
#[derive(Debug, Default)]
pub struct FetchHabit {
    ended: Cell<u8>,
    was_continued: Cell<bool>,
}

impl FetchHabit {
    /// True if many transactions have ended without a second Execute, and none had one.
    pub fn is_single(&self) -> bool {
        self.ended.get() >= SINGLE_FETCHES && !self.was_continued.get()
    }

    /// Counts a transaction that has ended.
    pub fn note_end(&self) {
        self.ended.update(|count| count.saturating_add(1));
    }

    /// Records a second Execute.
    pub fn note_continuation(&self) {
        self.was_continued.set(true);
    }
}

/// Whether clients ask for the values that a statement takes from sequences.
#[derive(Debug, Default)]
pub struct SequenceHabit {
    unread: Cell<u8>,
    was_read: Cell<bool>,
}

impl SequenceHabit {
    /// True if the question is likely to follow.
    pub fn expects_read(&self) -> bool {
        self.unread.get() < UNREAD_EXECUTIONS
    }

    /// True if the question is likely to follow, or has ever done so.
    pub fn may_be_read(&self) -> bool {
        self.expects_read() || self.was_read.get()
    }

    /// Counts an execution without the question.
    pub fn note_unread(&self) {
        self.unread.update(|count| count.saturating_add(1));
    }

    /// Records the question.
    pub fn note_read(&self) {
        self.unread.set(0);
        self.was_read.set(true);
    }
}
