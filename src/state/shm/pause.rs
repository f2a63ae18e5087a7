//! Pause and hold: what sessions hold back for a role change or at an operator's request, and which workers
//! have finished older transactions.

use super::Generation;
use super::region::{Entries, Table, Word, region};
use super::rows::QueryHold;

/// Low bits of the hold word: the kind. The other bits count the holds.
const HOLD_BITS: u32 = 2;
const HOLD_KIND: u64 = (1 << HOLD_BITS) - 1;

region! {
    /// The supervisor starts and ends holds and pauses, and each worker confirms them.
    pub struct PauseRegion(sizes, generation: Generation) {
        /// Kind of the current hold and its number.
        hold: &'static Word,
        /// Number of the last PAUSE or RESUME: odd while paused.
        pause: &'static Word,
        is_draining: &'static Word<bool>,
        drained_holds: Table<Word> = [sizes.workers],
        drained_pauses: Table<Word> = [sizes.workers],
    }
}

impl PauseRegion {
    /// Returns the kind of the current hold and its number; 0 if there is none.
    pub fn hold(&self) -> (QueryHold, u64) {
        let word = self.hold.get();
        match QueryHold::from_word(word & HOLD_KIND) {
            QueryHold::Nothing => (QueryHold::Nothing, 0),
            hold => (hold, word >> HOLD_BITS),
        }
    }

    /// Starts or ends a hold. Setting the same kind again does not start a new one. Only for the supervisor.
    pub fn set_hold(&self, hold: QueryHold) {
        let word = self.hold.get();
        if word & HOLD_KIND != hold as u64 {
            self.hold.set(((word >> HOLD_BITS) + 1) << HOLD_BITS | hold as u64);
            self.generation.increment();
        }
    }

    /// Number of the last hold for which a worker has no older transaction left.
    pub fn drained_hold(&self, worker: usize) -> u64 {
        self.drained_holds.with(worker, Word::get)
    }

    /// Records that a worker has no transaction older than hold `number`. Only for that worker.
    pub fn set_drained_hold(&self, worker: usize, number: u64) {
        self.drained_holds.with(worker, |word| word.set(number));
    }

    /// Number of the current pause.
    pub fn number(&self) -> Option<u64> {
        let number = self.pause.get();
        (number % 2 == 1).then_some(number)
    }

    /// Starts or ends a pause; repeated calls have no effect. Only for the supervisor.
    pub fn set_paused(&self, paused: bool) {
        if self.number().is_some() != paused {
            self.pause.set(self.pause.get().wrapping_add(1));
            self.generation.increment();
        }
    }

    /// True while the sessions are being closed for a shutdown.
    pub fn is_draining(&self) -> bool {
        self.is_draining.get()
    }

    /// Records the start of that. Only for the supervisor.
    pub fn set_draining(&self) {
        self.is_draining.set(true);
    }

    /// Number of the last pause for which a worker has no older transaction left.
    pub fn drained_pause(&self, worker: usize) -> u64 {
        self.drained_pauses.with(worker, Word::get)
    }

    /// Records that a worker has no transaction older than pause `number`. Only for that worker.
    pub fn set_drained_pause(&self, worker: usize, number: u64) {
        self.drained_pauses.with(worker, |word| word.set(number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    fn segment() -> Segment {
        Segment::create(Sizes { workers: 2, nodes: 2, ..Sizes::default() }).unwrap()
    }

    #[test]
    fn each_hold_has_its_own_number() {
        let segment = segment();
        assert_eq!(segment.pause.hold(), (QueryHold::Nothing, 0));
        segment.pause.set_hold(QueryHold::Transactions);
        let (kind, first) = segment.pause.hold();
        segment.pause.set_hold(QueryHold::Transactions);
        assert_eq!((kind, segment.pause.hold().1), (QueryHold::Transactions, first));
        segment.pause.set_drained_hold(1, first);
        assert_eq!([segment.pause.drained_hold(0), segment.pause.drained_hold(1)], [0, first]);
        segment.pause.set_hold(QueryHold::Writes);
        assert_eq!(segment.pause.hold().0, QueryHold::Writes);
        assert!(segment.pause.hold().1 > first);
        segment.pause.set_hold(QueryHold::Nothing);
        assert_eq!(segment.pause.hold(), (QueryHold::Nothing, 0));
    }

    #[test]
    fn each_pause_has_its_own_number() {
        let segment = segment();
        assert_eq!(segment.pause.number(), None);
        segment.pause.set_paused(true);
        let first = segment.pause.number().unwrap();
        let generation = segment.generation.get();
        segment.pause.set_paused(true);
        assert_eq!((segment.pause.number(), segment.generation.get()), (Some(first), generation));
        segment.pause.set_drained_pause(1, first);
        assert_eq!((segment.pause.drained_pause(0), segment.pause.drained_pause(1)), (0, first));
        segment.pause.set_paused(false);
        assert_eq!(segment.pause.number(), None);
        segment.pause.set_paused(true);
        assert!(segment.pause.number().unwrap() > first);
        segment.clear_worker(1);
        assert_eq!(segment.pause.drained_pause(1), 0);
    }
}
