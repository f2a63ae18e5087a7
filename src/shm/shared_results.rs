//! Results that one process fetches for all: encrypted passwords of `backend_password_command`, and keys of OAuth providers.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use super::layout::{SHARED_RESULT_CELL, SHARED_RESULTS};
use super::segment::Segment;
use super::seqlock;
use crate::sys::clock;

/// Place of the results for one login or provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResultSlot {
    index: usize,
    owner: u64,
}

impl ResultSlot {
    /// Maximum length of a result in bytes.
    pub const CAPACITY: usize = (SHARED_RESULT_CELL - 3) * 8;
}

impl Segment {
    /// Returns the slot of the owner with this hash. If all are taken, it gets the one that was unused for the longest time.
    pub fn result_slot(&self, hash: u64) -> ResultSlot {
        let hash = hash.max(1);
        let first = (hash % SHARED_RESULTS as u64) as usize;
        let is_own = |slot: &usize| {
            let Some(owner) = self.word(self.layout.result_owner(*slot)) else { return false };
            let taken = owner.compare_exchange(0, hash, Ordering::AcqRel, Ordering::Acquire);
            taken.is_ok() || taken == Err(hash)
        };
        let mut slots = (first..SHARED_RESULTS).chain(0..first);
        let index = slots.find(is_own).unwrap_or_else(|| {
            let oldest = (0..SHARED_RESULTS)
                .min_by_key(|slot| self.load(self.layout.result_used_at(*slot)))
                .unwrap_or(first);
            self.store(self.layout.result_owner(oldest), hash);
            oldest
        });
        self.store(self.layout.result_used_at(index), clock::monotonic_micros());
        ResultSlot { index, owner: hash }
    }

    /// Lets this process fetch the result, unless another one does. The right ends at `until`, in case that the
    /// process dies.
    pub fn claim_result(&self, slot: ResultSlot, now: u64, until: u64) -> bool {
        let Some(claim) = self.word(self.layout.result_claim(slot.index)) else { return true };
        let current = claim.load(Ordering::Acquire);
        current <= now && claim.compare_exchange(current, until, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// True while a process fetches the result.
    pub fn is_result_claimed(&self, slot: ResultSlot, now: u64) -> bool {
        now < self.load(self.layout.result_claim(slot.index))
    }

    /// Lets other processes fetch the result again. Only for the process that has claimed the slot.
    pub fn release_result(&self, slot: ResultSlot) {
        self.store(self.layout.result_claim(slot.index), 0);
    }

    /// Stores a result. Only for the process that has claimed the slot.
    pub fn store_result(&self, slot: ResultSlot, result: &[u8]) {
        seqlock::write_text(
            self.cell(self.layout.shared_result(slot.index)),
            &[&slot.owner.to_le_bytes(), result].concat(),
        );
    }

    /// Returns the slots that have an owner.
    pub fn used_result_slots(&self) -> impl Iterator<Item = ResultSlot> {
        (0..SHARED_RESULTS)
            .map(|index| ResultSlot { index, owner: self.load(self.layout.result_owner(index)) })
            .filter(|it| it.owner != 0)
    }

    /// Returns the last result; empty if there is none, or if it is that of another owner.
    pub fn find_result(&self, slot: ResultSlot) -> Vec<u8> {
        let stored = seqlock::read_text(self.cell(self.layout.shared_result(slot.index))).unwrap_or_default();
        stored.strip_prefix(&slot.owner.to_le_bytes()).unwrap_or_default().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::Sizes;

    #[test]
    fn each_login_has_its_own_slot() {
        let segment = Segment::create(Sizes::default()).unwrap();
        let same_place = 7 + SHARED_RESULTS as u64;
        let slots = [7, same_place, 0].map(|hash| segment.result_slot(hash));
        assert_eq!(slots, [7, same_place, 0].map(|hash| segment.result_slot(hash)));
        assert!(slots[0] != slots[1] && slots[1] != slots[2]);
        assert_eq!(segment.find_result(slots[0]), b"");
        segment.store_result(slots[0], b"first result");
        segment.store_result(slots[1], b"second");
        assert_eq!(segment.find_result(slots[0]), b"first result");
        segment.store_result(slots[0], b"");
        assert_eq!(segment.find_result(slots[0]), b"");
    }

    #[test]
    fn full_table_reuses_the_oldest_slot_without_its_result() {
        let segment = Segment::create(Sizes::default()).unwrap();
        for owner in 1..=3 * SHARED_RESULTS as u64 {
            let slot = segment.result_slot(owner);
            assert_eq!(segment.find_result(slot), b"");
            segment.store_result(slot, &owner.to_le_bytes());
            assert_eq!(segment.find_result(segment.result_slot(1)), 1_u64.to_le_bytes());
        }
    }

    #[test]
    fn only_one_process_runs_the_command() {
        let segment = Segment::create(Sizes::default()).unwrap();
        let slot = segment.result_slot(1);
        assert!(segment.claim_result(slot, 10, 20));
        assert!(!segment.claim_result(slot, 19, 30));
        assert!(segment.claim_result(slot, 20, 30), "the process has died");
        segment.release_result(slot);
        assert!(segment.claim_result(slot, 21, 30));
    }
}
