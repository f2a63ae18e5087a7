//! Reads on the primary by routing rule. Each worker counts in its own row, so a count is a load and a store.

use strum::{EnumCount, IntoEnumIterator};

use super::region::{Entries, Table, Word, record, region};
use super::unbatched::Unbatched;

/// Maximum number of routing rules.
pub const RULES: usize = 80;

record! {
    /// Counts of one worker.
    struct Counts {
        unbatched: [Word; Unbatched::COUNT],
        primary_reads: [Word; RULES],
    }
}

region! {
    /// Counts by routing rule and by the reason why a statement was not batched.
    pub struct RoutingStats(sizes) {
        workers: Table<Counts> = [sizes.workers],
    }
}

impl RoutingStats {
    /// Counts a read that the rule with this number has sent to the primary. Only for that worker.
    #[inline]
    pub fn count_primary_read(&self, worker: usize, rule: u8) {
        self.workers.with(worker, |it| it.primary_reads.with(rule.into(), |count| count.add_unlocked(1)));
    }

    /// Number of reads that each rule has sent to the primary, over all workers.
    pub fn primary_reads(&self) -> [u64; RULES] {
        std::array::from_fn(|rule| self.workers.iter().map(|it| it.primary_reads[rule].get()).sum())
    }

    /// Counts a statement that has waited for a connection, and then ran alone. Only for that worker.
    pub fn count_unbatched(&self, worker: usize, reason: Unbatched) {
        self.workers.with(worker, |it| it.unbatched[reason as usize].add_unlocked(1));
    }

    /// How often each reason has kept a statement out of a batch, over all workers.
    pub fn unbatched_counts(&self) -> impl Iterator<Item = (Unbatched, u64)> {
        Unbatched::iter().map(move |reason| {
            let counts = self.workers.iter().map(|it| it.unbatched[reason as usize].get());
            (reason, counts.sum())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    #[test]
    fn reads_on_the_primary_are_counted_by_rule() {
        let segment = Segment::create(Sizes { workers: 2, ..Sizes::default() }).unwrap();
        let last = RULES as u8 - 1;
        for (worker, rule) in [(0, 1), (1, 1), (1, last), (1, last + 1), (2, 1)] {
            segment.routing.count_primary_read(worker, rule);
        }
        let counts = segment.routing.primary_reads();
        assert_eq!((counts[1], counts[RULES - 1], counts.iter().sum()), (2, 1, 3));
    }
}
