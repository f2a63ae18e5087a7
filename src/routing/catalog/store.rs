//! The schema caches of all databases in shared memory: one writer, and readers that never wait.
//!
//! A row of the directory tells where a schema cache is. The writer puts a new schema cache into free words, changes the
//! row, and only then uses the old words again. So a reader that finds the same version before and after its work has seen
//! one schema cache.

use std::collections::BTreeMap;
use std::sync::atomic::{Ordering, fence};

use super::schema_cache::{Image, SchemaCache};
use state::shm::{SchemaCacheRow, Segment, stable_hash};

/// Rows of the directory.
pub const MAX_DATABASES: usize = 4096;

/// Words for all schema caches: 256 MiB, enough for about a million tables.
pub const SCHEMA_CACHE_WORDS: usize = 32 << 20;

/// Rows that a database may take.
const WAYS: usize = 16;

/// Attempts to read a schema cache while it is being replaced.
const ATTEMPTS: usize = 3;

/// Returns the rows that a database may take, with their indexes.
fn ways(segment: &Segment, database: u64) -> impl Iterator<Item = (usize, SchemaCacheRow)> {
    let count = segment.sizes().catalog_entries;
    let indexes = (0..WAYS.min(count)).map(move |way| (database as usize % count + way) % count);
    indexes.map(|index| (index, segment.catalog.schema_cache_row(index)))
}

/// Returns the row of a database. Its version is 0 if there is no schema cache.
pub fn find_row(segment: &Segment, dbname: &str) -> SchemaCacheRow {
    let database = stable_hash(&dbname);
    let found = ways(segment, database).map(|(_, row)| row).find(|row| row.database == database);
    found.unwrap_or(SchemaCacheRow { database, ..SchemaCacheRow::default() })
}

/// Returns the result of `read` for the schema cache of a database, which is empty if there is none, and the row of that
/// schema cache.
pub fn read_schema_cache<T>(
    segment: &Segment,
    dbname: &str,
    read: impl Fn(SchemaCache<'_>) -> T,
) -> (T, SchemaCacheRow) {
    let words = |start: u32, end: u32| {
        segment.catalog.schema_cache_words().get(start as usize..end as usize).unwrap_or_default()
    };
    for _ in 0..ATTEMPTS {
        let row = find_row(segment, dbname);
        let result = read(SchemaCache {
            own: words(row.start, row.end),
            builtins: words(row.builtins_start, row.builtins_end),
        });
        fence(Ordering::Acquire);
        if find_row(segment, dbname).version == row.version {
            return (result, row);
        }
    }
    (read(SchemaCache::default()), SchemaCacheRow::default())
}

/// Error: a schema cache is larger than the room for all.
#[derive(Debug, thiserror::Error)]
#[error("its model needs {0} kB, more than the shared memory has for all models")]
pub struct TooLarge(usize);

/// The only writer of the schema caches.
pub struct SchemaCacheWriter {
    segment: Segment,
    /// Start and end of the used words.
    used: BTreeMap<u32, u32>,
    /// Start and end of the built-in objects by major version. They are never freed.
    builtins: BTreeMap<u32, (u32, u32)>,
    last_version: u64,
}

impl SchemaCacheWriter {
    /// Takes over an empty directory. `first_version` must be above the versions of all earlier writers.
    pub fn new(segment: Segment, first_version: u64) -> SchemaCacheWriter {
        SchemaCacheWriter {
            segment,
            used: BTreeMap::new(),
            builtins: BTreeMap::new(),
            last_version: first_version,
        }
    }

    /// Returns the major versions with stored built-in objects.
    pub fn major_versions(&self) -> Vec<u32> {
        self.builtins.keys().copied().collect()
    }

    /// Stores the built-in objects of a major version.
    ///
    /// # Errors
    /// There is no room.
    pub fn put_builtins(&mut self, major_version: u32, image: &Image) -> Result<(), TooLarge> {
        if !self.builtins.contains_key(&major_version) {
            let place = self.write(image)?;
            self.builtins.insert(major_version, place);
        }
        Ok(())
    }

    /// Replaces the schema cache of a database. The row gets its version and its place.
    ///
    /// # Errors
    /// There is no room.
    pub fn put_schema_cache(
        &mut self,
        row: SchemaCacheRow,
        major_version: u32,
        image: &Image,
    ) -> Result<(), TooLarge> {
        let (start, end) = self.write(image)?;
        let (builtins_start, builtins_end) = self.builtins.get(&major_version).copied().unwrap_or_default();
        self.last_version += 1;
        let version = self.last_version;
        self.put_row(&SchemaCacheRow {
            version,
            digest: image.digest,
            start,
            end,
            builtins_start,
            builtins_end,
            ..row
        });
        Ok(())
    }

    /// Writes the row of a database, if necessary in the place of the one that was checked longest ago.
    pub fn put_row(&mut self, row: &SchemaCacheRow) {
        let worth = |(_, old): &(usize, SchemaCacheRow)| {
            (old.database != row.database, old.version != 0, old.checked_at.max(old.failed_at))
        };
        if let Some((index, old)) = ways(&self.segment, row.database).min_by_key(worth) {
            self.replace_row(index, &old, row);
        }
    }

    fn replace_row(&mut self, index: usize, old: &SchemaCacheRow, new: &SchemaCacheRow) {
        self.segment.catalog.set_schema_cache_row(index, new);
        if old.version != 0 && old.version != new.version {
            self.used.remove(&old.start);
        }
    }

    /// Copies an image into the first gap that is large enough, and drops old schema caches until there is one.
    fn write(&mut self, image: &Image) -> Result<(u32, u32), TooLarge> {
        let words = self.segment.catalog.schema_cache_words();
        let length = image.words.len();
        let too_large = || TooLarge(length / 128);
        // A larger one would push out all others, and could not be replaced.
        if length > words.len() / 2 {
            return Err(too_large());
        }
        loop {
            let gap_starts = [0].into_iter().chain(self.used.values().map(|end| *end as usize));
            let gap_ends = self.used.keys().map(|start| *start as usize).chain([words.len()]);
            if let Some((start, _)) = gap_starts.zip(gap_ends).find(|(start, end)| end - start >= length) {
                // Pairs with the fence of `read_schema_cache`: a reader that sees these words also sees the changed rows.
                fence(Ordering::Release);
                for (word, value) in words.iter().skip(start).zip(&image.words) {
                    word.store(*value, Ordering::Relaxed);
                }
                let place = (start as u32, (start + length) as u32);
                self.used.insert(place.0, place.1);
                return Ok(place);
            }
            let rows = (0..self.segment.sizes().catalog_entries)
                .map(|index| (index, self.segment.catalog.schema_cache_row(index)));
            let oldest = rows.filter(|(_, row)| row.version != 0).min_by_key(|(_, row)| row.checked_at);
            let (index, old) = oldest.ok_or_else(too_large)?;
            self.replace_row(index, &old, &SchemaCacheRow::default());
        }
    }
}
