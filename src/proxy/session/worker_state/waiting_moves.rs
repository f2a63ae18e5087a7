//! The reads of a worker that need a new WAL position of the primary, in order to move to their preferred standby
//! (`node_choice/preferred_moves.rs`). `table/moves.rs` sends the query, and wakes them.

use std::time::{Duration, Instant};

use base::types::SessionSlot;

/// Time after which a read does without its move. If nothing else happens in the worker, the read notices that only at its next
/// retry, which follows within a second.
pub(crate) const LONGEST_MOVE_WAIT: Duration = Duration::from_millis(100);

/// What the next position of the primary must cover.
#[derive(Default)]
pub struct WaitingMoves {
    reads: Vec<WaitingMove>,
    /// A commit for which no read waits yet.
    prefetch: Option<u64>,
}

struct WaitingMove {
    session: SessionSlot,
    commit: u64,
    since: Instant,
}

impl WaitingMoves {
    /// Lets a read wait for a position that covers this commit.
    pub(crate) fn add(&mut self, session: SessionSlot, commit: u64, since: Instant) {
        self.reads.push(WaitingMove { session, commit, since });
    }

    /// Requests a position that covers this commit, because a read will probably need it soon.
    pub(crate) fn request_prefetch(&mut self, commit: u64) {
        self.prefetch = self.prefetch.max(Some(commit));
    }

    /// True if no position is wanted.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.reads.is_empty() && self.prefetch.is_none()
    }

    pub(crate) fn has_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    /// Removes the requests for commits up to `known`, and the reads that have waited too long. Returns their sessions.
    pub(crate) fn take_finished(&mut self, known: u64, now: Instant) -> Vec<SessionSlot> {
        self.prefetch.take_if(|commit| *commit <= known);
        let is_finished =
            |read: &mut WaitingMove| read.commit <= known || now >= read.since + LONGEST_MOVE_WAIT;
        self.reads.extract_if(.., is_finished).map(|read| read.session).collect()
    }

    /// Called when a query is sent. It covers the prefetch, which is not repeated if the query fails.
    pub(crate) fn on_query_sent(&mut self) {
        self.prefetch = None;
    }

    /// Removes all requests, and returns the sessions of the reads.
    pub(crate) fn take_all(&mut self) -> Vec<SessionSlot> {
        self.prefetch = None;
        self.reads.drain(..).map(|read| read.session).collect()
    }
}
