//! Pause and hold: what sessions hold back for a role change or at an operator's request, and which workers
//! have finished older transactions.
#![forbid(unsafe_code)]

use super::layout;
use super::rows::QueryHold;
use super::segment::Segment;

/// Low bits of the hold word: the kind. The other bits count the holds.
const HOLD_BITS: u32 = 2;
const HOLD_KIND: u64 = (1 << HOLD_BITS) - 1;

impl Segment {
    /// Returns the kind of the current hold and its number; 0 if there is none.
    pub fn hold(&self) -> (QueryHold, u64) {
        let word = self.load(Some(layout::HOLD));
        match QueryHold::from_word(word & HOLD_KIND) {
            QueryHold::Nothing => (QueryHold::Nothing, 0),
            hold => (hold, word >> HOLD_BITS),
        }
    }

    /// Starts or ends a hold. Setting the same kind again does not start a new one. Only for the supervisor.
    pub fn set_hold(&self, hold: QueryHold) {
        let word = self.load(Some(layout::HOLD));
        if word & HOLD_KIND != hold as u64 {
            self.store(Some(layout::HOLD), ((word >> HOLD_BITS) + 1) << HOLD_BITS | hold as u64);
            self.increment_generation();
        }
    }

    /// Number of the last hold for which a worker has no older transaction left.
    pub fn drained_hold(&self, worker: usize) -> u64 {
        self.load(self.layout.drained_hold(worker))
    }

    /// Records that a worker has no transaction older than hold `number`. Only for that worker.
    pub fn set_drained_hold(&self, worker: usize, number: u64) {
        self.store(self.layout.drained_hold(worker), number);
    }

    /// Number of the current pause.
    pub fn pause(&self) -> Option<u64> {
        Some(self.load(Some(layout::PAUSE))).filter(|number| number % 2 == 1)
    }

    /// Starts or ends a pause; repeated calls have no effect. Only for the supervisor.
    pub fn set_paused(&self, paused: bool) {
        if self.pause().is_some() != paused {
            self.store(Some(layout::PAUSE), self.load(Some(layout::PAUSE)).wrapping_add(1));
            self.increment_generation();
        }
    }

    /// True while the sessions are being closed for a shutdown.
    pub fn is_draining(&self) -> bool {
        self.load(Some(layout::DRAINING)) != 0
    }

    /// Records the start of that. Only for the supervisor.
    pub fn set_draining(&self) {
        self.store(Some(layout::DRAINING), 1);
    }

    /// Number of the last pause for which a worker has no older transaction left.
    pub fn drained_pause(&self, worker: usize) -> u64 {
        self.load(self.layout.drained_pause(worker))
    }

    /// Records that a worker has no transaction older than pause `number`. Only for that worker.
    pub fn set_drained_pause(&self, worker: usize, number: u64) {
        self.store(self.layout.drained_pause(worker), number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::Sizes;

    fn segment() -> Segment {
        Segment::create(Sizes { workers: 2, nodes: 2, ..Sizes::default() }).unwrap()
    }

    #[test]
    fn each_hold_has_its_own_number() {
        let segment = segment();
        assert_eq!(segment.hold(), (QueryHold::Nothing, 0));
        segment.set_hold(QueryHold::Transactions);
        let (kind, first) = segment.hold();
        segment.set_hold(QueryHold::Transactions);
        assert_eq!((kind, segment.hold().1), (QueryHold::Transactions, first));
        segment.set_drained_hold(1, first);
        assert_eq!([segment.drained_hold(0), segment.drained_hold(1)], [0, first]);
        segment.set_hold(QueryHold::Writes);
        assert_eq!(segment.hold().0, QueryHold::Writes);
        assert!(segment.hold().1 > first);
        segment.set_hold(QueryHold::Nothing);
        assert_eq!(segment.hold(), (QueryHold::Nothing, 0));
    }

    #[test]
    fn each_pause_has_its_own_number() {
        let segment = segment();
        assert_eq!(segment.pause(), None);
        segment.set_paused(true);
        let (first, generation) = (segment.pause().unwrap(), segment.generation());
        segment.set_paused(true);
        assert_eq!((segment.pause(), segment.generation()), (Some(first), generation));
        segment.set_drained_pause(1, first);
        assert_eq!((segment.drained_pause(0), segment.drained_pause(1)), (0, first));
        segment.set_paused(false);
        assert_eq!(segment.pause(), None);
        segment.set_paused(true);
        assert!(segment.pause().unwrap() > first);
        segment.clear_worker(1);
        assert_eq!(segment.drained_pause(1), 0);
    }
}
