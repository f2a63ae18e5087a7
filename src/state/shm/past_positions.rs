//! The WAL positions that the primary has had in the last hour, for rules that accept a replication lag.
//!
//! A standby that has replayed a position which the primary had 50 seconds ago is at most 50 seconds behind. That is a proof,
//! whereas the lag that the replication check reports is as old as its last round, and stops growing while the replay is paused.
//!
//! Each second has a cell, with a position that was queried in that second or later. A higher position only makes a standby look
//! older, so it does not matter which of several writers wins.

use std::time::Duration;

use super::region::{Table, Word, record, region};

const SECONDS: u64 = 4096;
const MICROS_PER_SECOND: u64 = 1_000_000;

record! {
    struct Position {
        /// See `stamp`.
        stamp: Word,
        lsn: Word,
    }
}

region! {
    /// Written by any process. Times are CLOCK_MONOTONIC in microseconds, and `primary` is the value of
    /// `CommitLog::primary_changes`, because the positions of different primaries cannot be compared.
    pub struct PastPositions(_) {
        cells: Table<Position> = [SECONDS as usize],
    }
}

/// Identifies a second and a primary; never 0.
fn stamp(second: u64, primary: u64) -> u64 {
    ((second + 1) << 24) | (primary & 0xff_ffff)
}

impl PastPositions {
    /// Records the answer to a query that was sent to the primary at `asked_at` or later.
    pub fn note(&self, asked_at: u64, primary: u64, lsn: u64) {
        let second = asked_at / MICROS_PER_SECOND;
        let Some(cell) = self.cells.get((second % SECONDS) as usize) else { return };
        if cell.stamp.get() != stamp(second, primary) {
            // A reader that sees the new stamp must not see the position of an hour ago.
            cell.lsn.set(lsn);
            cell.stamp.set(stamp(second, primary));
        }
    }

    /// Returns the position that a standby must have replayed to be at most `lag` behind; `None` if no position is so recent.
    pub fn needed_for(&self, lag: Duration, now: u64, primary: u64) -> Option<u64> {
        let last = now / MICROS_PER_SECOND;
        let first = now.div_ceil(MICROS_PER_SECOND).saturating_sub(lag.as_secs().min(SECONDS - 1));
        (first..=last).find_map(|second| {
            let cell = self.cells.get((second % SECONDS) as usize)?;
            (cell.stamp.get() == stamp(second, primary)).then(|| cell.lsn.get())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    #[test]
    fn needed_position_is_the_oldest_within_the_lag() {
        let positions = Segment::create(Sizes::default()).unwrap().past_positions;
        for second in [10, 20, 30] {
            positions.note(second * MICROS_PER_SECOND, 1, second * 100);
        }
        let needed = |lag, now, primary| positions.needed_for(Duration::from_secs(lag), now, primary);
        let now = 35 * MICROS_PER_SECOND + 1;
        assert_eq!([60, 25, 6, 5].map(|lag| needed(lag, now, 1)), [Some(1000), Some(2000), Some(3000), None]);
        assert_eq!(needed(60, now, 2), None, "another primary");
        assert_eq!(needed(60, now + SECONDS * MICROS_PER_SECOND, 1), None, "the same cells, an hour later");
    }
}
