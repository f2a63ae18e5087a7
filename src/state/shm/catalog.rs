//! The region of the catalog: epochs that DDL raises, the names that it has changed, and room for the schema caches.
//!
//! `catalog` explains how they work together.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::{BitOr, BitOrAssign};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use super::peers::{Change, ChangeMarkers};
use super::region::{Entries, Grid, Row, Table, Word, region};
use super::rows::{SchemaCacheRow, database_id};
use base::sys::clock;

/// Words with marks for each epoch: one for each bit of a [`NameMask`].
const MARKS: usize = u64::BITS as usize;

/// Catalog epochs; databases with the same hash share one.
pub(super) const EPOCHS: usize = 64;

/// Returns a hash that is the same in all processes. Unlike with a fast hash, a user cannot construct a name that
/// collides with a given one.
pub fn stable_hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Identifies a table in the commit log: a hash of its schema and name. Unlike the OID, it is known before the table
/// exists, and is equal on nodes without physical replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TableId(u64);

impl TableId {
    pub fn new(schema: &str, name: &str) -> TableId {
        TableId(stable_hash(&(schema, name)))
    }
}

/// A set of names of relations, with one bit for each hash. It may contain more names than were added, never fewer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameMask(u64);

impl NameMask {
    pub const NONE: NameMask = NameMask(0);
    pub const ALL: NameMask = NameMask(u64::MAX);
    /// Functions, types, schemas and roles: all that DDL for a named relation leaves as it is. Only DDL for a function
    /// marks it without marking all relations.
    pub const OTHER_OBJECTS: NameMask = NameMask(1);
    /// Marked by all DDL.
    pub const ANY_DDL: NameMask = NameMask(2);
    /// Marked by DDL that may create or enable an event trigger.
    pub const EVENT_TRIGGERS: NameMask = NameMask(4);
    /// Marked by DROP INDEX, which does not name its table. The proofs by unique keys depend on it.
    pub const KEYS: NameMask = NameMask(8);
    /// Marked by DDL that may give code to a relation.
    pub const TABLE_CODE: NameMask = NameMask(16);
    pub const ALL_BUT_EVENT_TRIGGERS: NameMask = NameMask(!NameMask::EVENT_TRIGGERS.0);

    pub fn of_relation(schema: &str, name: &str) -> NameMask {
        NameMask(32 << (TableId::new(schema, name).0 % u64::from(u64::BITS - 5)))
    }

    pub fn contains(self, other: NameMask) -> bool {
        self.0 & other.0 == other.0
    }

    pub fn intersects(self, other: NameMask) -> bool {
        self.0 & other.0 != 0
    }
}

impl BitOr for NameMask {
    type Output = NameMask;

    fn bitor(self, other: NameMask) -> NameMask {
        NameMask(self.0 | other.0)
    }
}

impl BitOrAssign for NameMask {
    fn bitor_assign(&mut self, other: NameMask) {
        self.0 |= other.0;
    }
}

/// Returns the index of a database's catalog epoch; it is the same in every process.
pub fn catalog_place(database: &str) -> usize {
    (database_id(database) % EPOCHS as u64) as usize
}

region! {
    /// Any process raises epochs and marks. The catalog process writes the directory and the schema caches.
    pub struct CatalogRegion(sizes, markers: ChangeMarkers) {
        epochs: Table<Word> = [EPOCHS],
        /// Epoch of the last DDL for the names with each bit.
        name_marks: Grid<Word> = [EPOCHS, MARKS],
        /// For each epoch, when a check has last found code that may have left state unnoticed; and the latest of these times.
        code_changes: Table<Word> = [EPOCHS],
        last_code_change: &'static Word,
        directory: Table<Row<SchemaCacheRow>> = [sizes.catalog_entries],
        /// Images of `catalog::schema_cache`.
        schema_caches: Table<AtomicU64> = [sizes.catalog_words],
    }
}

impl CatalogRegion {
    /// Number that increases with each catalog change in the databases with this index.
    #[inline]
    pub fn epoch(&self, place: usize) -> u64 {
        self.epochs.with(place, Word::get)
    }

    /// Number that increases with each catalog change in any database.
    pub fn sum_of_epochs(&self) -> u64 {
        self.epochs.iter().map(Word::get).sum()
    }

    /// Records that DDL may have changed these names. Must be called after its commit, before its client learns of it.
    /// Returns the new epoch.
    pub fn invalidate(&self, database: &str, names: NameMask) -> u64 {
        let place = catalog_place(database);
        let epoch = self.raise_epoch(place, names);
        self.markers.mark(Change::Catalog(place));
        epoch
    }

    /// Has the schema caches of all databases checked before their next use.
    pub(super) fn invalidate_all(&self) {
        for place in 0..EPOCHS {
            self.raise_epoch(place, NameMask::ALL);
        }
    }

    /// Raises an epoch without telling other members, marks the names with it, and returns it.
    pub fn raise_epoch(&self, place: usize, names: NameMask) -> u64 {
        // The marks come first: a check that has read the epoch must find all names up to it.
        let next = |old: u64| {
            self.marks(place, names).for_each(|mark| mark.raise(old + 1));
            Some(old + 1)
        };
        self.epochs
            .with(place, |epoch| epoch.try_update(Ordering::AcqRel, Ordering::Acquire, next).unwrap_or(0) + 1)
    }

    /// Returns the names that DDL after this epoch may have changed.
    pub fn changed_since(&self, place: usize, epoch: u64) -> NameMask {
        let marks = self.name_marks.of(place).iter().enumerate();
        NameMask(marks.filter(|(_, mark)| mark.get() > epoch).map(|(bit, _)| 1 << bit).sum())
    }

    /// True if DDL after this epoch may have changed one of the names.
    #[inline]
    pub fn has_changed_since(&self, place: usize, epoch: u64, names: NameMask) -> bool {
        self.epoch(place) > epoch && self.marks(place, names).any(|mark| mark.get() > epoch)
    }

    fn marks(&self, place: usize, names: NameMask) -> impl Iterator<Item = &Word> {
        let marks = self.name_marks.of(place).iter().enumerate();
        marks.filter(move |(bit, _)| names.0 >> bit & 1 == 1).map(|(_, mark)| mark)
    }

    /// Records that statements in the databases with this index may have left state on their connections unnoticed, up to now.
    pub fn note_code_change(&self, place: usize) {
        let now = clock::monotonic_micros();
        self.code_changes.with(place, |time| time.raise(now));
        self.last_code_change.raise(now);
    }

    /// Returns the time of the last [`Self::note_code_change`] for this index, in microseconds of CLOCK_MONOTONIC.
    pub fn code_changed_at(&self, place: usize) -> u64 {
        self.code_changes.with(place, Word::get)
    }

    /// Returns the latest such time of all databases.
    pub fn last_code_change(&self) -> u64 {
        self.last_code_change.get()
    }

    /// Returns a row of the directory of schema caches; an empty one if it cannot be read.
    pub fn schema_cache_row(&self, index: usize) -> SchemaCacheRow {
        self.directory.with(index, Row::get)
    }

    /// Writes a row of the directory. Only for the catalog process.
    pub fn set_schema_cache_row(&self, index: usize, row: &SchemaCacheRow) {
        self.directory.with(index, |entry| entry.set(row));
    }

    /// Empties the directory, after the catalog process has ended. The next one cannot tell which code has changed meanwhile.
    pub fn clear_schema_caches(&self) {
        (0..EPOCHS).for_each(|place| self.note_code_change(place));
        self.directory.iter().for_each(|entry| entry.set(&SchemaCacheRow::default()));
    }

    /// Returns the words for the schema caches. Only those that were written take memory.
    pub fn schema_cache_words(&self) -> &'static [AtomicU64] {
        self.schema_caches
    }
}
