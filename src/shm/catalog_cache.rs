//! Relation cache shared by the workers, and the epochs by which DDL invalidates it.
#![forbid(unsafe_code)]

use std::hash::{BuildHasher, Hasher};
use std::sync::atomic::Ordering;
use std::time::Duration;

use foldhash::fast::FixedState;

use super::layout::EPOCHS;
use super::peers::Change;
use super::rows::{ANSWER, CatalogRow};
use super::segment::Segment;
use super::seqlock;
use crate::sys::clock;

/// Hash of a catalog query, long enough to be unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CatalogKey(pub u128);

/// Slots that an entry may take.
const WAYS: usize = 2;

impl Segment {
    /// Returns the index of a database's catalog epoch; it is the same in every process.
    pub fn catalog_place(database: &str) -> usize {
        let mut hasher = FixedState::default().build_hasher();
        hasher.write(database.as_bytes());
        // Less than 64, so the cast does not truncate.
        (hasher.finish() % EPOCHS as u64) as usize
    }

    /// Number that increases with each catalog change in the databases with this index.
    pub fn catalog_epoch(&self, place: usize) -> u64 {
        self.load(self.layout.epoch(place))
    }

    /// Invalidates the cached catalog of a database after DDL.
    pub fn invalidate_catalog(&self, database: &str) {
        let place = Self::catalog_place(database);
        self.raise_epoch(place);
        self.mark_change(Change::Catalog(place));
    }

    /// Invalidates the cached catalogs of all databases.
    pub(super) fn invalidate_catalogs(&self) {
        (0..EPOCHS).for_each(|place| self.raise_epoch(place));
    }

    pub(super) fn raise_epoch(&self, place: usize) {
        if let Some(epoch) = self.word(self.layout.epoch(place)) {
            epoch.fetch_add(1, Ordering::Release);
        }
    }

    /// Stores an answer for the other workers, unless it is too long or another worker is writing the slot.
    pub fn store_catalog_answer(&self, key: CatalogKey, epoch: u64, answer: &str) {
        let places = self.places(key);
        if answer.len() > ANSWER || places.is_empty() {
            return;
        }
        let (question, question_end) = halves(key);
        let row =
            CatalogRow { question, question_end, epoch, at: clock::unix_seconds(), answer: answer.into() };
        // Prefers the slot of the same query, then an empty one, then that of an older epoch, whose answer is
        // probably invalid. An unreadable slot comes last: a writer may have died in it.
        let worth = |at: &usize| match self.read_catalog_entry(*at) {
            Some(old) if (old.question, old.question_end) == (question, question_end) => (0, 0),
            Some(old) => (1, old.epoch),
            None => (2, 0),
        };
        if let Some(at) = places.into_iter().min_by_key(worth) {
            seqlock::try_write(self.cell(self.layout.catalog_entry(at)), &row);
        }
    }

    /// Returns the answer stored at `epoch`, and its age.
    pub fn find_catalog_answer(&self, key: CatalogKey, epoch: u64) -> Option<(String, Duration)> {
        let (question, question_end) = halves(key);
        let is_it = |row: &CatalogRow| {
            (row.question, row.question_end, row.epoch) == (question, question_end, epoch) && row.at > 0
        };
        let row = self.places(key).into_iter().filter_map(|at| self.read_catalog_entry(at)).find(is_it)?;
        let age = clock::unix_seconds().saturating_sub(row.at);
        Some((row.answer.as_str().to_owned(), Duration::from_secs(age)))
    }

    fn read_catalog_entry(&self, at: usize) -> Option<CatalogRow> {
        seqlock::read(self.cell(self.layout.catalog_entry(at)))
    }

    fn places(&self, key: CatalogKey) -> Vec<usize> {
        let count = self.sizes().catalog_entries as u64;
        let (one, two) = halves(key);
        let place = |half: u64| usize::try_from(half.checked_rem(count)?).ok();
        [one, two].into_iter().take(WAYS).filter_map(place).collect()
    }
}

fn halves(key: CatalogKey) -> (u64, u64) {
    ((key.0 >> 64) as u64, key.0 as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::Sizes;

    #[test]
    fn answers_are_found_by_query_and_epoch() {
        let sizes = Sizes {
            workers: 1,
            sessions_per_worker: 1,
            pools_per_worker: 1,
            nodes: 1,
            catalog_entries: 2,
            tables: 0,
            adaptive_words: 16,
            ..Sizes::default()
        };
        let segment = Segment::create(sizes).unwrap();
        let key = |one: u64, two: u64| CatalogKey((u128::from(one) << 64) | u128::from(two));
        let get = |key, epoch| segment.find_catalog_answer(key, epoch).map(|(answer, _)| answer);
        assert_eq!(get(key(0, 0), 0), None, "nothing was stored");
        segment.store_catalog_answer(key(0, 1), 3, "a");
        assert_eq!(get(key(0, 1), 3).as_deref(), Some("a"));
        assert_eq!((get(key(0, 1), 4), get(key(0, 3), 3)), (None, None));
        segment.store_catalog_answer(key(0, 1), 4, "b");
        segment.store_catalog_answer(key(2, 3), 4, "c");
        assert_eq!(get(key(0, 1), 4).as_deref(), Some("b"), "the other slot was free");
        assert_eq!(get(key(2, 3), 4).as_deref(), Some("c"));
        segment.store_catalog_answer(key(4, 5), 4, &"x".repeat(ANSWER + 1));
        assert_eq!(get(key(4, 5), 4), None);
        segment.store_catalog_answer(key(4, 5), 4, &"x".repeat(ANSWER));
        assert_eq!(get(key(4, 5), 4).map(|answer| answer.len()), Some(ANSWER));
        assert_eq!((get(key(0, 1), 4), get(key(2, 3), 4).as_deref()), (None, Some("c")), "one was replaced");
        segment.store_catalog_answer(key(6, 7), 5, "d");
        segment.store_catalog_answer(key(8, 9), 5, "e");
        assert_eq!(get(key(6, 7), 5).as_deref(), Some("d"), "the other slot had an older epoch");
    }

    #[test]
    fn catalog_change_increments_epoch_of_the_database() {
        let sizes =
            Sizes { workers: 1, sessions_per_worker: 1, pools_per_worker: 1, nodes: 1, ..Sizes::default() };
        let segment = Segment::create(sizes).unwrap();
        let epoch = |database| segment.catalog_epoch(Segment::catalog_place(database));
        let before = (epoch("a"), epoch("b"));
        segment.invalidate_catalog("a");
        assert_ne!(epoch("a"), before.0);
        assert_eq!(epoch("b"), before.1);
        segment.store_catalog_answer(CatalogKey(1), 0, "a");
        assert_eq!(segment.find_catalog_answer(CatalogKey(1), 0), None, "the cache has no slots");
    }
}
