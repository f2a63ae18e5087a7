//! Reads on the primary by routing rule. Each worker counts in its own row, so a count is a load and a store.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use strum::{EnumCount, IntoEnumIterator};

use super::batch_obstacle::{BatchObstacle, ObstacleEffect};
use super::segment::Segment;

/// Maximum number of routing rules.
pub const RULES: usize = 72;
/// Words of a worker: one for each obstacle and effect, then one for each rule.
pub(super) const ROUTING_WORDS: usize = OBSTACLES + RULES;
const OBSTACLES: usize = ObstacleEffect::COUNT * BatchObstacle::COUNT;

fn place(effect: ObstacleEffect, obstacle: BatchObstacle) -> usize {
    effect as usize * BatchObstacle::COUNT + obstacle as usize
}

impl Segment {
    /// Counts a read that the rule with this number has sent to the primary. Only for that worker.
    #[inline]
    pub fn count_primary_read(&self, worker: usize, rule: u8) {
        self.count_routing(worker, OBSTACLES + usize::from(rule));
    }

    /// Number of reads that each rule has sent to the primary, over all workers.
    pub fn primary_reads(&self) -> [u64; RULES] {
        std::array::from_fn(|rule| self.routing_total(OBSTACLES + rule))
    }

    /// Counts that an obstacle has had this effect. Only for that worker.
    pub fn count_obstacle(&self, worker: usize, effect: ObstacleEffect, obstacle: BatchObstacle) {
        self.count_routing(worker, place(effect, obstacle));
    }

    /// How often each obstacle has had this effect, over all workers.
    pub fn obstacle_counts(&self, effect: ObstacleEffect) -> impl Iterator<Item = (BatchObstacle, u64)> {
        BatchObstacle::iter().map(move |obstacle| (obstacle, self.routing_total(place(effect, obstacle))))
    }

    #[inline]
    fn count_routing(&self, worker: usize, place: usize) {
        if let Some(count) = self.cell(self.layout.routing_counts(worker)).get(place) {
            count.store(count.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
        }
    }

    fn routing_total(&self, place: usize) -> u64 {
        let counts = (0..self.sizes().workers)
            .filter_map(|worker| self.cell(self.layout.routing_counts(worker)).get(place));
        counts.map(|count| count.load(Ordering::Relaxed)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::Sizes;

    #[test]
    fn reads_on_the_primary_are_counted_by_rule() {
        let segment = Segment::create(Sizes { workers: 2, ..Sizes::default() }).unwrap();
        let last = RULES as u8 - 1;
        for (worker, rule) in [(0, 1), (1, 1), (1, last), (1, last + 1), (2, 1)] {
            segment.count_primary_read(worker, rule);
        }
        let counts = segment.primary_reads();
        assert_eq!((counts[1], counts[RULES - 1], counts.iter().sum()), (2, 1, 3));
    }
}
