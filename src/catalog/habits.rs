//! What clients have done after a statement, as far as that decides how it runs the next time.
//!
//! A habit belongs to the plan of a text, so its key is worker, text, database, search path and endpoint. It outlasts DDL, and
//! ends when the plan is evicted. A new habit is the careful one: the cheaper way is used only after evidence.

use std::cell::Cell;

/// Executions in a row without a `lastval()` or `currval()` after which none is expected.
const UNREAD_EXECUTIONS: u8 = 3;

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
