//! Server connections that were opened because the idle ones had a custom setting, and that have then got such a setting themselves.
//! Each of them leads to another login (`proxy/pool/defined_settings.rs`).

use std::sync::atomic::Ordering;

use super::encoding::row;
use super::fixed_str::FixedStr;
use super::region::{Entries, Row, Table, Word, region};
use super::{seqlock, stable_hash};

/// Number of settings that are counted separately. Those with the same hash count for the last of them.
const PLACES: usize = 16;

row! {
    /// A custom setting in a database. The name is empty if it is computed at run time.
    pub struct SpoilingSetting {
        pub database: FixedStr<64>,
        pub name: FixedStr<64>,
    }
}

region! {
    /// For each setting, the number of new such connections. Written by all workers.
    pub struct SpoiledConnections(_) {
        counts: &'static [Word; PLACES],
        settings: Table<Row<SpoilingSetting>> = [PLACES],
    }
}

impl SpoiledConnections {
    /// Counts a connection.
    pub fn count(&self, database: &str, name: &str) {
        let place = (stable_hash(&(database, name)) % PLACES as u64) as usize;
        let setting = SpoilingSetting { database: database.into(), name: name.into() };
        self.settings.with(place, |row| seqlock::try_write(row.cell(), &setting));
        self.counts.with(place, Word::increment);
    }

    /// Returns the settings that have spoiled connections since the last call, and how many. Only for the incident watch.
    pub fn take(&self) -> Vec<(SpoilingSetting, u64)> {
        let take = |place| {
            let count = self.counts.with(place, |count| count.swap(0, Ordering::AcqRel));
            (count > 0).then(|| (self.settings.with(place, Row::get), count))
        };
        (0..PLACES).filter_map(take).collect()
    }
}
