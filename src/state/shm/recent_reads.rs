//! Tells where the recent reads have run, so that reports describe the present and not the time since the start.
//!
//! Workers only count totals. The incident watch copies these totals from time to time, and keeps the last two copies. The
//! recent reads are those since the older copy. A copy waits for both some time and some reads, so the figures follow a busy
//! service within half a minute, and still describe the last use of an idle one.

use super::Counters;
use super::region::{Entries, Grid, Word, region};
use super::routing_stats::{RULES, RoutingStats};

/// Least time and fewest reads between two copies.
const PERIOD_MICROS: u64 = 15_000_000;
const PERIOD_READS: u64 = 200;

const OLDER: usize = 0;
const NEWER: usize = 1;

/// Numbers of reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadCounts {
    /// By node number.
    pub of_nodes: Vec<u64>,
    /// Reads on the primary, by the number of the routing rule.
    pub on_primary: Vec<u64>,
}

impl ReadCounts {
    /// Returns the reads of all nodes.
    pub fn total(&self) -> u64 {
        self.of_nodes.iter().sum()
    }
}

region! {
    /// Two earlier copies of the totals. A report that overlaps a new copy may mix the two, which only blurs its shares.
    pub struct RecentReads(sizes, counters: Counters, routing: RoutingStats) {
        /// Time of the newer copy (CLOCK_MONOTONIC in microseconds).
        copied_at: &'static Word,
        of_nodes: Grid<Word> = [2, sizes.nodes],
        on_primary: Grid<Word> = [2, RULES],
    }
}

impl RecentReads {
    /// Returns the recent reads.
    pub fn get(&self) -> ReadCounts {
        self.since(OLDER)
    }

    /// Lets the oldest reads drop out if that is due.
    pub fn advance(&self, now_micros: u64) {
        let is_due = now_micros.saturating_sub(self.copied_at.get()) >= PERIOD_MICROS;
        if is_due && self.since(NEWER).total() >= PERIOD_READS {
            self.copy_totals();
            self.copied_at.set(now_micros);
        }
    }

    /// Forgets all reads so far. Call it when node numbers have begun to mean other servers.
    pub fn forget(&self) {
        self.copy_totals();
        self.copy_totals();
    }

    fn totals(&self) -> ReadCounts {
        let nodes = 0..self.of_nodes.of(NEWER).len();
        ReadCounts {
            of_nodes: nodes.map(|node| self.counters.node_totals(node).select).collect(),
            on_primary: self.routing.primary_reads().to_vec(),
        }
    }

    fn since(&self, copy: usize) -> ReadCounts {
        let mut counts = self.totals();
        for (grid, totals) in
            [(self.of_nodes, &mut counts.of_nodes), (self.on_primary, &mut counts.on_primary)]
        {
            for (total, earlier) in totals.iter_mut().zip(grid.of(copy)) {
                *total = total.saturating_sub(earlier.get());
            }
        }
        counts
    }

    fn copy_totals(&self) {
        let counts = self.totals();
        for (grid, totals) in [(self.of_nodes, counts.of_nodes), (self.on_primary, counts.on_primary)] {
            for (index, (newer, total)) in grid.of(NEWER).iter().zip(totals).enumerate() {
                grid.of(OLDER).with(index, |older| older.set(newer.get()));
                newer.set(total);
            }
        }
    }
}

#[test]
fn old_reads_drop_out_only_after_time_and_new_reads() {
    use super::{Segment, Sizes};
    let segment = Segment::create(Sizes { workers: 1, nodes: 2, ..Sizes::default() }).unwrap();
    let after = |node, reads, seconds: u64| {
        segment.counters.of(0, node).select.fetch_add(reads, std::sync::atomic::Ordering::Relaxed);
        segment.recent_reads.advance(seconds * 1_000_000);
        segment.recent_reads.get().of_nodes
    };
    assert_eq!(after(0, 500, 100), [500, 0]);
    assert_eq!(after(1, 500, 101), [500, 500]);
    assert_eq!(after(1, 0, 120), [0, 500]);
    assert_eq!(after(0, 10, 9000), [10, 500]);
    segment.recent_reads.forget();
    assert_eq!(after(0, 0, 9001), [0, 0]);
}
