//! Results that one process fetches for all: encrypted passwords of `backend_password_command`, and keys of OAuth providers.

use std::sync::atomic::{AtomicU64, Ordering};

use super::region::{Table, Word, record, region};
use super::seqlock;
use base::sys::clock;

/// Place of the results for one login or provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResultSlot {
    index: usize,
    owner: u64,
}

impl ResultSlot {
    /// Maximum length of a result in bytes.
    pub const CAPACITY: usize = 16 * 1024;
}

/// Logins that use `backend_password_command`, and OAuth providers.
const SHARED_RESULTS: usize = 256;

record! {
    /// The result for one login or provider.
    struct Entry {
        /// Hash of the login or provider.
        owner: Word,
        /// Time until which a process fetches the result.
        claimed_until: Word,
        /// Time at which the owner has last asked for the entry.
        used_at: Word,
        /// Cell of `seqlock::write_text`: version, length, owner and result.
        text: [AtomicU64; 3 + ResultSlot::CAPACITY / 8],
    }
}

region! {
    /// Fetched results. Each is written by the process that has claimed it.
    pub struct SharedResults(_) {
        entries: Table<Entry> = [SHARED_RESULTS],
    }
}

impl SharedResults {
    /// Returns the slot of the owner with this hash. If all are taken, it gets the one that was unused for the longest time.
    pub fn result_slot(&self, hash: u64) -> ResultSlot {
        let hash = hash.max(1);
        let first = (hash % SHARED_RESULTS as u64) as usize;
        let is_own = |slot: &usize| {
            let taken =
                self.entries[*slot].owner.compare_exchange(0, hash, Ordering::AcqRel, Ordering::Acquire);
            taken.is_ok() || taken == Err(hash)
        };
        let mut slots = (first..SHARED_RESULTS).chain(0..first);
        let index = slots.find(is_own).unwrap_or_else(|| {
            let oldest =
                (0..SHARED_RESULTS).min_by_key(|slot| self.entries[*slot].used_at.get()).unwrap_or(first);
            self.entries[oldest].owner.set(hash);
            oldest
        });
        self.entries[index].used_at.set(clock::monotonic_micros());
        ResultSlot { index, owner: hash }
    }

    /// Returns the word with the time until which a process fetches the result.
    pub fn claimed_until(&self, slot: ResultSlot) -> &AtomicU64 {
        &self.entries[slot.index].claimed_until
    }

    /// Stores a result. Only for the process that has claimed the slot.
    pub fn store_result(&self, slot: ResultSlot, result: &[u8]) {
        seqlock::write_text(&self.entries[slot.index].text, &[&slot.owner.to_le_bytes(), result].concat());
    }

    /// Returns the slots that have an owner.
    pub fn used_result_slots(&self) -> impl Iterator<Item = ResultSlot> {
        (0..SHARED_RESULTS)
            .map(|index| ResultSlot { index, owner: self.entries[index].owner.get() })
            .filter(|it| it.owner != 0)
    }

    /// Returns the last result; empty if there is none, or if it belongs to another owner.
    pub fn find_result(&self, slot: ResultSlot) -> Vec<u8> {
        let stored = seqlock::read_text(&self.entries[slot.index].text).unwrap_or_default();
        stored.strip_prefix(&slot.owner.to_le_bytes()).unwrap_or_default().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    #[test]
    fn each_login_has_its_own_slot() {
        let segment = Segment::create(Sizes::default()).unwrap();
        let same_place = 7 + SHARED_RESULTS as u64;
        let slots = [7, same_place, 0].map(|hash| segment.fetched.result_slot(hash));
        assert_eq!(slots, [7, same_place, 0].map(|hash| segment.fetched.result_slot(hash)));
        assert!(slots[0] != slots[1] && slots[1] != slots[2]);
        assert_eq!(segment.fetched.find_result(slots[0]), b"");
        segment.fetched.store_result(slots[0], b"first result");
        segment.fetched.store_result(slots[1], b"second");
        assert_eq!(segment.fetched.find_result(slots[0]), b"first result");
        segment.fetched.store_result(slots[0], b"");
        assert_eq!(segment.fetched.find_result(slots[0]), b"");
    }

    #[test]
    fn full_table_reuses_the_oldest_slot_without_its_result() {
        let segment = Segment::create(Sizes::default()).unwrap();
        for owner in 1..=3 * SHARED_RESULTS as u64 {
            let slot = segment.fetched.result_slot(owner);
            assert_eq!(segment.fetched.find_result(slot), b"");
            segment.fetched.store_result(slot, &owner.to_le_bytes());
            assert_eq!(segment.fetched.find_result(segment.fetched.result_slot(1)), 1_u64.to_le_bytes());
        }
    }
}
