//! The worker processes, including those of the programs before an upgrade.

use super::former::{Versioned, WithFormer};
use super::region::{Allocator, Entries, Row, Table, Word, region};
use super::rows::WorkerRow;
use super::segment::Sizes;

region! {
    /// The workers of one program.
    pub(super) struct WorkerTable(sizes) {
        rows: Table<Row<WorkerRow>> = [sizes.workers],
    }
}

impl Versioned for WorkerTable {
    const NAME: &str = "workers";
    const VERSION: u32 = 1;
    const DECLARE: fn(&mut Allocator) -> Self = Self::declare;
}

region! {
    /// The worker processes. Each writes its own row.
    pub struct WorkerRegion(sizes, tables: WithFormer<WorkerTable>) {
        refusing: Table<Word<bool>> = [sizes.workers],
        /// Unix time at which each worker was last saturated; 0: never.
        saturated_at: Table<Word> = [sizes.workers],
    }
}

impl WorkerRegion {
    /// Returns the row of a worker, possibly of a former program.
    pub fn get(&self, worker: usize) -> WorkerRow {
        let (table, worker) = self.tables.find(worker);
        table.rows.with(worker, Row::get)
    }

    /// Writes a worker's row. Only for that worker.
    pub fn set(&self, worker: usize, row: &WorkerRow) {
        self.tables.own.rows.with(worker, |it| it.set(row));
    }

    /// True if the worker would refuse a new client for lack of descriptors or memory. It still listens, for cancel requests.
    pub fn is_refusing(&self, worker: usize) -> bool {
        self.refusing.with(worker, Word::get)
    }

    /// Sets the result of `is_refusing`. Only for that worker.
    pub fn set_refusing(&self, worker: usize, is_refusing: bool) {
        self.refusing.with(worker, |it| it.set(is_refusing));
    }

    /// Records that a worker has used nearly a whole processor until this Unix time.
    pub fn note_saturation(&self, worker: usize, now: u64) {
        self.saturated_at.with(worker, |it| it.set(now));
    }

    /// Counts the workers of this program that were saturated after this Unix time.
    pub fn saturated_after(&self, time: u64) -> usize {
        self.saturated_at.iter().filter(|it| it.get() > time).count()
    }

    /// Number of workers, including those of former programs.
    pub fn count_with_former(&self) -> usize {
        self.tables.all_workers()
    }

    /// Number of rows of each kind in the segment that has this worker.
    pub fn sizes_of(&self, worker: usize) -> Sizes {
        self.tables.sizes_of(worker)
    }
}
