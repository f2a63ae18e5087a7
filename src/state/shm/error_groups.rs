//! Errors that clients have received, by SQLSTATE, user, database and statement. Messages are not kept: they quote data.
//!
//! Each worker has its own rows; readers sum up. Rows belong to the worker slot, so a new worker continues the counts.
//! If no row is free, the group with the oldest last error is displaced, and only its count remains, in a sum.

use super::FixedStr;
use super::catalog::stable_hash;
use super::encoding::row;
use super::region::{Entries, Grid, Row, Table, Word, region};

/// Rows of one worker.
const ROWS: usize = 256;

row! {
    /// Errors of one worker with the same SQLSTATE, user, database and statement.
    pub struct ErrorGroup {
        pub sqlstate: FixedStr<8>,
        /// User and database are empty before the login.
        pub user: FixedStr<64>,
        pub database: FixedStr<64>,
        /// 0 without a known statement.
        pub fingerprint: u64,
        pub count: u64,
        /// Unix seconds.
        pub first_at: u64,
        /// Unix seconds.
        pub last_at: u64,
    }
}

region! {
    /// Groups of errors. Each worker writes its own rows.
    pub struct ErrorGroups(sizes) {
        groups: Grid<Row<ErrorGroup>> = [sizes.workers, ROWS],
        /// Hash of the key and number of the last error for each row, so that a search decodes no rows.
        index: Grid<[Word; 2]> = [sizes.workers, ROWS],
        totals: Table<Word> = [sizes.workers],
    }
}

impl ErrorGroups {
    /// Counts an error in the group with the key of `error`, at its `last_at`. Only for that worker.
    pub fn count(&self, worker: usize, error: &ErrorGroup) {
        let key = stable_hash(&(error.sqlstate, error.user, error.database, error.fingerprint));
        let rows = || self.index.of(worker).iter().zip(self.groups.of(worker));
        let known = rows().find(|([hash, _], _)| hash.get() == key);
        let oldest = || rows().min_by_key(|([_, number], _)| number.get());
        let Some(([hash, number], row)) = known.or_else(oldest) else { return };
        let before = known.map(|_| row.get()).filter(|group| group.count > 0);
        let (count, first_at) = before.map_or((0, error.last_at), |group| (group.count, group.first_at));
        row.set(&ErrorGroup { count: count + 1, first_at, ..*error });
        hash.set(key);
        number.set(self.totals.with(worker, Word::increment));
    }

    /// Returns the groups of all workers.
    pub fn all(&self) -> impl Iterator<Item = ErrorGroup> + '_ {
        let used = |worker| self.groups.of(worker).iter().take_while(|row| row.is_written());
        (0..self.totals.len()).flat_map(used).map(Row::get).filter(|group| group.count > 0)
    }

    /// Returns the number of all errors, including the errors of displaced groups.
    pub fn total(&self) -> u64 {
        self.totals.iter().map(Word::get).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    #[test]
    fn recurring_error_outlasts_a_flood_of_single_errors() {
        let segment = Segment::create(Sizes { workers: 1, ..Sizes::default() }).unwrap();
        for last_at in 1..=1000 {
            for fingerprint in [0, last_at] {
                segment.errors.count(0, &ErrorGroup { fingerprint, last_at, ..ErrorGroup::default() });
            }
        }
        let kept = segment.errors.all().find(|group| group.fingerprint == 0).unwrap();
        assert_eq!((kept.count, kept.first_at, kept.last_at), (1000, 1, 1000));
        assert_eq!((segment.errors.all().count(), segment.errors.total()), (ROWS, 2000));
    }
}
