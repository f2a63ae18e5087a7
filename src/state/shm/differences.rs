//! In what each standby differs from the primary: its clock, and the values of custom settings such as `shop.vat`.
//!
//! Unlike a time zone, neither is corrected for a session, so a read that depends on such a difference stays off that standby
//! (`proxy/session/node_choice/differing_standbys.rs`). A server cannot list its custom settings, so they take three steps:
//!
//! 1. The catalog process appends the names that a schema cache mentions to a list, before it publishes that schema cache.
//! 2. The replication check reads the values on each node, and publishes the names whose values differ
//!    (`daemon/checks/comparison.rs`).
//! 3. Workers count a name as different until step 2 has covered it, so that not even the first read of a database is wrong.

use std::sync::atomic::AtomicU64;

use super::region::{Table, Word, record, region};
use super::seqlock;
use base::types::NodeId;

/// Words of a list of names. They are enough for about 800 names.
const WORDS: usize = 2048;

/// Length of the list of all names. Further names are not compared.
const MAX_BYTES: usize = (WORDS - 2) * 8;

/// In what a standby differs from the primary. The default means in nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// Its clock differs, or has not been measured yet.
    pub has_other_clock: bool,
    /// The custom settings that have another value.
    pub settings: Vec<String>,
    /// The custom settings that have not been compared yet.
    pub uncompared: Vec<String>,
}

record! {
    struct Standby {
        has_other_clock: Word<bool>,
        has_other_settings: Word<bool>,
        /// Number of the names that have been compared.
        compared: Word,
        settings: [AtomicU64; WORDS],
    }
}

region! {
    /// The catalog process writes the list of names, and the replication check writes the rest.
    pub struct Differences(sizes) {
        name_count: &'static Word,
        has_wrong_clock: &'static Word<bool>,
        names: Table<AtomicU64> = [WORDS],
        standbys: Table<Standby> = [sizes.nodes],
    }
}

impl Differences {
    /// Returns the names of the custom settings that the catalogs mention. The list only grows at its end.
    pub fn names(&self) -> Vec<String> {
        if self.name_count.get() == 0 { Vec::new() } else { read_names(self.names) }
    }

    /// Appends the names that the list lacks, and returns true if there are any. They must not contain spaces.
    pub fn add_names(&self, mentioned: impl IntoIterator<Item = String>) -> bool {
        let mut names = self.names();
        let before = names.len();
        let mut bytes: usize = names.iter().map(|name| name.len() + 1).sum();
        for name in mentioned {
            if bytes + name.len() <= MAX_BYTES && !names.contains(&name) {
                bytes += name.len() + 1;
                names.push(name);
            }
        }
        if names.len() > before {
            seqlock::write_text(self.names, names.join(" ").as_bytes());
            self.name_count.set(names.len() as u64);
        }
        names.len() > before
    }

    /// True if [`Self::get`] would return no difference. This is cheap enough for each read.
    #[inline]
    pub fn is_like_primary(&self, node: NodeId) -> bool {
        self.standbys.get(node).is_none_or(|it| {
            it.compared.get() >= self.name_count.get()
                && !it.has_other_clock.get()
                && !it.has_other_settings.get()
        })
    }

    pub fn get(&self, node: NodeId) -> Difference {
        let Some(standby) = self.standbys.get(node) else { return Difference::default() };
        // Read first and written last, so that a name never counts as compared before its result is there.
        let compared = standby.compared.get();
        let names = if compared < self.name_count.get() { self.names() } else { Vec::new() };
        Difference {
            has_other_clock: standby.has_other_clock.get(),
            settings: if standby.has_other_settings.get() {
                read_names(&standby.settings)
            } else {
                Vec::new()
            },
            uncompared: names.into_iter().skip(compared as usize).collect(),
        }
    }

    /// Stores the result for a node. `compared` is the number of [`Self::names`] that it covers, and `settings` are those
    /// among them that differ.
    pub fn set(&self, node: NodeId, has_other_clock: bool, compared: usize, settings: &[String]) {
        let Some(standby) = self.standbys.get(node) else { return };
        if !settings.is_empty() {
            seqlock::write_text(&standby.settings, settings.join(" ").as_bytes());
        }
        standby.has_other_settings.set(!settings.is_empty());
        standby.has_other_clock.set(has_other_clock);
        standby.compared.set(compared as u64);
    }

    /// True if the clock of any standby was measured, and differs.
    #[inline]
    pub fn has_wrong_clock(&self) -> bool {
        self.has_wrong_clock.get()
    }

    pub fn set_wrong_clock(&self, has_wrong_clock: bool) {
        self.has_wrong_clock.set(has_wrong_clock);
    }
}

fn read_names(cell: &[AtomicU64]) -> Vec<String> {
    let bytes = seqlock::read_text(cell).unwrap_or_default();
    String::from_utf8_lossy(&bytes).split_ascii_whitespace().map(str::to_owned).collect()
}
