//! Reads that standbys have cancelled for a conflict with recovery (`proxy/session/failover/recovery_conflict.rs`).
//!
//! The region counts them for the incident, and marks those that could not be repeated:
//!
//! | | |
//! |---|---|
//! | Key | database, fingerprint, and whether the read takes the snapshot of a transaction; for all workers |
//! | Source | a conflict that the client has received as an error |
//! | End | `MARK_SECONDS` after that conflict |
//! | If full | a key displaces the one in its cell, and that read returns to the standbys |
//!
//! A marked read runs on the primary. That changes no result.
//!
//! For each node, it also tells whether the replay waits for a lock (`proxy/session/failover/blocked_read.rs`). That ends
//! `BLOCKED_MICROS` after the last answer that has shown it, so a node that cannot be queried gets reads again.

use std::sync::atomic::Ordering::AcqRel;

use strum::EnumCount;

use super::region::{Entries, Grid, Table, Word, region};
use base::types::NodeId;

const CELLS: usize = 4096;

/// Duration of a mark. It covers the retries of an application, and the next run of an hourly job.
const MARK_SECONDS: u64 = 90 * 60;

/// The bits of a cell with the end of its mark, in seconds. The other bits come from the key.
const END_BITS: u64 = u32::MAX as u64;

const MICROS_PER_SECOND: u64 = 1_000_000;

/// Covers the time until the next answer, since a blocked node is queried once a second.
const BLOCKED_MICROS: u64 = 2_500_000;

/// Least time between two queries of all workers to a node that is not known to be blocked.
const QUERY_INTERVAL_MICROS: u64 = 700_000;

/// What became of a cancelled read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumCount)]
pub enum ConflictOutcome {
    RepeatedOnPrimary,
    NotRepeated,
}

region! {
    /// Written by any worker.
    pub struct RecoveryConflicts(sizes) {
        /// End of the newest mark, in microseconds; 0 if there was none.
        last_end: &'static Word,
        marks: Table<Word> = [CELLS],
        blocked_until: Table<Word> = [sizes.nodes],
        next_query: Table<Word> = [sizes.nodes],
        counts: Grid<Word> = [sizes.nodes, ConflictOutcome::COUNT],
    }
}

impl RecoveryConflicts {
    /// Marks a read. `now`: monotonic microseconds.
    pub fn mark(&self, key: u64, now: u64) {
        let end = now / MICROS_PER_SECOND + MARK_SECONDS;
        self.marks.with(key as usize % CELLS, |cell| cell.set((key & !END_BITS) | end));
        self.last_end.raise(end * MICROS_PER_SECOND);
    }

    /// True if any read has a mark. The clock is read only if there ever was one.
    #[inline]
    pub fn has_marks(&self, now: impl FnOnce() -> u64) -> bool {
        let last_end = self.last_end.get();
        last_end != 0 && now() < last_end
    }

    /// True if this read has a mark.
    pub fn is_marked(&self, key: u64, now: u64) -> bool {
        let cell = self.marks.with(key as usize % CELLS, |cell| cell.get());
        cell & !END_BITS == key & !END_BITS && now / MICROS_PER_SECOND < cell & END_BITS
    }

    /// Records that the replay of a node waits for a lock.
    pub fn note_blocked_replay(&self, node: NodeId, now: u64) {
        self.blocked_until.with(node, |end| end.set(now + BLOCKED_MICROS));
    }

    /// True if the replay of a node waits for a lock. The clock is read only if it ever did.
    #[inline]
    pub fn is_replay_blocked(&self, node: NodeId, now: impl FnOnce() -> u64) -> bool {
        let end = self.blocked_until.with(node, Word::get);
        end != 0 && now() < end
    }

    /// Records that a worker has found no read that the replay of a node blocks.
    pub fn note_free_reads(&self, node: NodeId, now: u64) {
        self.next_query.with(node, |next| next.set(now + QUERY_INTERVAL_MICROS));
    }

    /// True unless a worker has just found that.
    pub fn may_have_blocked_reads(&self, node: NodeId, now: u64) -> bool {
        now >= self.next_query.with(node, Word::get)
    }

    /// Counts a conflict on a node.
    pub fn count(&self, node: NodeId, outcome: ConflictOutcome) {
        self.counts.of(node).with(outcome as usize, Word::increment);
    }

    /// Returns the conflicts since the last call. Only for the incident watch.
    pub fn take(&self, node: NodeId, outcome: ConflictOutcome) -> u64 {
        self.counts.of(node).with(outcome as usize, |count| count.swap(0, AcqRel))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    #[test]
    fn mark_ends_with_its_time_or_when_displaced() {
        let conflicts = Segment::create(Sizes::default()).unwrap().recovery_conflicts;
        let key = 7 << 40;
        let same_cell = 8 << 40;
        let end = MARK_SECONDS * MICROS_PER_SECOND;
        assert!(!conflicts.has_marks(|| 1) && !conflicts.is_marked(0, 1));
        conflicts.mark(key, 1);
        assert!(conflicts.has_marks(|| end - 1) && conflicts.is_marked(key, end - 1));
        assert!(!conflicts.has_marks(|| end) && !conflicts.is_marked(key, end));
        assert!(!conflicts.is_marked(same_cell, 1));
        conflicts.mark(same_cell, 1);
        assert!(conflicts.is_marked(same_cell, 1) && !conflicts.is_marked(key, 1));
    }
}
