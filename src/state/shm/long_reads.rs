//! The reads that are known to take long, such as reports (`proxy/session/node_choice/steered_reads.rs`).
//!
//! | | |
//! |---|---|
//! | Key | fingerprint, in all databases; for all workers |
//! | Source | successful executions, from the first one that has taken `LONG` |
//! | End | one short execution makes the read count as short; adaptive load balancing saves the others over a restart |
//! | If full | a long read displaces the one in its cell, which is then balanced like any read until it has run again |
//!
//! The measurements of adaptive load balancing cannot serve this purpose: they forget a statement that runs once an hour.
//! A wrong entry changes no answer.

use std::time::Duration;

use super::region::{Entries, Table, Word, region};

const CELLS: usize = 4096;

/// A read counts as long from this duration on.
const LONG_MILLIS: u64 = 250;

/// One execution raises an estimate by at most this factor. So a short read that was stuck behind a lock does not become long.
const MAX_GROWTH: u64 = 4;

/// The estimate of a read that is short again. It stays the same, so that a frequent read does not write its cell each time.
const SHORT_MILLIS: u64 = 4;

/// The upper half of a cell comes from the fingerprint. The lower half has this flag and the milliseconds.
const REPEATABLE_BIT: u64 = 1 << 31;
const MILLIS_BITS: u64 = REPEATABLE_BIT - 1;

/// What is known about a long read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LongRead {
    /// A low estimate of the time that its next execution takes.
    pub duration: Duration,
    /// Its rows come only at its end. Until then it can run again on another node without the client noticing.
    pub is_repeatable: bool,
}

impl LongRead {
    #[inline(always)]
    fn of_cell(cell: u64) -> Option<LongRead> {
        let millis = cell & MILLIS_BITS;
        (millis >= LONG_MILLIS).then(|| LongRead {
            duration: Duration::from_millis(millis),
            is_repeatable: cell & REPEATABLE_BIT != 0,
        })
    }
}

region! {
    /// Written by any worker. One of two concurrent updates may be lost.
    pub struct LongReads(_) {
        cells: Table<Word> = [CELLS],
    }
}

impl LongReads {
    /// Returns what is known about the read with this fingerprint, if it is long.
    #[inline(always)]
    pub fn get(&self, fingerprint: u64) -> Option<LongRead> {
        LongRead::of_cell(self.cell_of(fingerprint)?)
    }

    /// Returns all long reads. Of each fingerprint, only the bits that identify it here are set.
    pub fn all(&self) -> impl Iterator<Item = (u64, LongRead)> {
        let cells = (0..).zip(self.cells.iter().map(Word::get));
        cells.filter_map(|(index, cell): (u64, u64)| {
            Some(((cell >> 32 << 32) | index, LongRead::of_cell(cell)?))
        })
    }

    /// Forgets all reads.
    pub fn forget(&self) {
        self.cells.iter().for_each(|cell| cell.set(0));
    }

    /// True if an execution that has taken this time should be passed to [`Self::note`].
    #[inline(always)]
    pub fn is_news(&self, fingerprint: u64, micros: u64) -> bool {
        micros >= LONG_MILLIS * 1000
            || self.cell_of(fingerprint).is_some_and(|cell| cell & MILLIS_BITS > SHORT_MILLIS)
    }

    /// Records an execution.
    pub fn note(&self, fingerprint: u64, execution: LongRead) {
        let highest = self.cell_of(fingerprint).map_or(u64::MAX, |cell| MAX_GROWTH * (cell & MILLIS_BITS));
        let millis = match execution.duration.as_millis().min(MILLIS_BITS.into()) as u64 {
            ..LONG_MILLIS => SHORT_MILLIS,
            millis => millis.min(highest).max(SHORT_MILLIS),
        };
        let flag = if execution.is_repeatable { REPEATABLE_BIT } else { 0 };
        self.cells
            .with(fingerprint as usize % CELLS, |cell| cell.set((fingerprint >> 32 << 32) | flag | millis));
    }

    #[inline(always)]
    fn cell_of(&self, fingerprint: u64) -> Option<u64> {
        let cell = self.cells.with(fingerprint as usize % CELLS, |cell| cell.get());
        (cell >> 32 == fingerprint >> 32).then_some(cell)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    #[test]
    fn read_that_was_short_must_be_long_several_times() {
        let reads = Segment::create(Sizes::default()).unwrap().long_reads;
        let key = 7 << 40;
        let estimates = [1, 3000, 2000, 5000, 1, 3000, 3000, 3000, 3000].map(|millis| {
            if reads.is_news(key, millis * 1000) {
                reads.note(key, LongRead { duration: Duration::from_millis(millis), is_repeatable: true });
            }
            reads.get(key).map_or(0, |read| read.duration.as_millis())
        });
        assert_eq!(estimates, [0, 3000, 2000, 5000, 0, 0, 0, 256, 1024]);
        assert_eq!(reads.get(8 << 40), None, "another read in the same cell");
    }
}
