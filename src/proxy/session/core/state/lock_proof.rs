//! Tells whether the session's count of its advisory locks is exact, so that no server must be queried. Pure.
//!
//! Locks stack, survive errors, and an unlock may name a lock that is not held. But the row of a *lone call*
//! (`Statement::is_lone_lock_call`) shows whether the server has one lock more or less. The key does not matter.
//!
//! | Request | Row | Count |
//! |---|---|---|
//! | `SELECT pg_advisory_lock($1)` | empty | 1 |
//! | `SELECT pg_try_advisory_lock(hashtext('a'))` | `f` | 1 |
//! | `SELECT pg_advisory_unlock($1)` | `t` | 0 |
//! | an error, or another statement with a call | | the server is queried, and again after each unlock until it has no lock |
//! | `SELECT pg_advisory_unlock_all()` | empty | 0 |

use sql::Advisory;

/// What is known of the locks on the session's connection to the primary.
#[derive(Debug, Default)]
pub(crate) struct LockProof {
    /// The server has reported locks, but not their number.
    is_count_unknown: bool,
    /// Statements with calls that have not succeeded.
    unconfirmed: usize,
    is_doubtful: bool,
}

impl LockProof {
    /// Records statements with calls that are being sent.
    pub(crate) fn note_sent(&mut self, count: usize) {
        self.unconfirmed += count;
    }

    /// Records the success of such a statement. `has_worked`: its result, if it is a lone call.
    pub(super) fn note_success(&mut self, call: Advisory, has_worked: Option<bool>) {
        self.unconfirmed = self.unconfirmed.saturating_sub(1);
        self.is_doubtful |= has_worked.is_none() || (self.is_count_unknown && call.released > 0);
    }

    /// True if only the server can tell whether a lock is held. No request may be outstanding.
    pub(crate) fn needs_query(&self) -> bool {
        self.is_doubtful || self.unconfirmed > 0
    }

    /// Records the answer of the server.
    pub(super) fn note_answer(&mut self, has_locks: bool) {
        *self = LockProof { is_count_unknown: has_locks, ..LockProof::default() };
    }

    /// Records that no lock is held. Later statements may have been sent already.
    pub(super) fn clear(&mut self) {
        *self = LockProof { unconfirmed: self.unconfirmed, ..LockProof::default() };
    }
}
