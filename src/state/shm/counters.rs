//! Statements, errors, transactions and connection checkouts per worker and node; readers sum up.
//!
//! Counters belong to the worker slot, not to the process, so a new worker continues the counts.

use std::sync::atomic::{AtomicU64, Ordering};

use super::region::{Grid, region};
use base::types::NodeId;

macro_rules! counters {
    ($($name:ident: $doc:literal,)*) => {
        /// One worker's counters for one node; add with `fetch_add(1, Relaxed)`.
        #[derive(Clone, Copy, Debug)]
        pub struct NodeCounters { $(#[doc = $doc] pub $name: &'static AtomicU64,)* }

        /// Sums over all workers.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Totals { $(#[doc = $doc] pub $name: u64,)* }

        /// Words of one worker's counters for one node.
        const COUNTERS: usize = [$(stringify!($name)),*].len();

        impl NodeCounters {
            #[inline]
            fn new(words: &'static [AtomicU64; COUNTERS]) -> NodeCounters {
                let [$($name),*] = words;
                NodeCounters { $($name),* }
            }
        }

        impl Totals {
            fn add(&mut self, counters: &NodeCounters) {
                $(self.$name = self.$name.wrapping_add(counters.$name.load(Ordering::Relaxed));)*
            }
        }
    };
}

counters! {
    select: "SELECT.",
    insert: "INSERT.",
    update: "UPDATE.",
    delete: "DELETE.",
    ddl: "DDL.",
    other: "Everything else.",
    panic: "Errors of severity PANIC.",
    fatal: "Errors of severity FATAL.",
    error: "Errors of severity ERROR.",
    committed: "Committed transactions, including those of single statements.",
    aborted: "Transactions that were rolled back.",
    pool_hits: "Checkouts served by an existing connection.",
    pool_misses: "Checkouts that opened a new connection.",
    read_batches: "Batches of reads that were sent together.",
    batched_reads: "Reads in these batches.",
    repeated_reads: "Reads that were sent again, because the batch had not answered them.",
}

/// Counters used for a worker or node that does not exist.
static NOWHERE: [AtomicU64; COUNTERS] = [const { AtomicU64::new(0) }; COUNTERS];

region! {
    /// Counters of each worker for each node.
    pub struct Counters(sizes, workers: usize) {
        counts: Grid<[AtomicU64; COUNTERS]> = [workers, sizes.nodes],
    }
}

impl Counters {
    /// Returns the counters of a worker for a node.
    #[inline]
    pub fn of(&self, worker: usize, node: NodeId) -> NodeCounters {
        NodeCounters::new(self.counts.of(worker).get(node).unwrap_or(&NOWHERE))
    }

    /// Sums a node's counters over all workers, including replaced ones.
    pub fn node_totals(&self, node: NodeId) -> Totals {
        let mut totals = Totals::default();
        (0..self.workers).for_each(|worker| totals.add(&self.of(worker, node)));
        totals
    }
}
