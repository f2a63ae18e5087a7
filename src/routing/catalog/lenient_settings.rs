//! Finds the custom settings of a database for which no code can tell NULL from an empty value (`sql/setting_reads.rs`).
//!
//! It does not matter to such code whether another session has had the setting on a pooled connection.

use std::collections::BTreeSet;

use super::schema_cache::Key;
use super::store::read_schema_cache;
use sql::{Code, matches_name};
use state::shm::Segment;

/// Maximum number of lenient settings, since each session keeps their names. Further ones count as strict.
const MAX_NAMES: usize = 32;

/// The reads of custom settings in all code of a database.
#[derive(Default)]
pub(super) struct SettingReads<'a> {
    lenient: BTreeSet<&'a str>,
    strict: BTreeSet<&'a str>,
}

impl<'a> SettingReads<'a> {
    pub(super) fn add(&mut self, code: &'a Code) {
        self.lenient.extend(code.lenient_reads.iter().map(|name| &**name));
        // Many extensions have a function that reads a setting of any name. It counts only for the statements that reach it.
        self.strict.extend(code.strict_reads.iter().map(|pattern| &**pattern).filter(|it| *it != "*"));
    }

    pub(super) fn lenient_names(&self) -> Vec<&'a str> {
        let names = self.lenient.iter().copied().take(MAX_NAMES);
        names.filter(|name| !self.strict.iter().any(|pattern| matches_name(pattern, name))).collect()
    }
}

/// Returns the lenient settings of a database; `None` if it has no schema cache.
pub fn lenient_settings(segment: &Segment, dbname: &str) -> Option<Vec<Box<str>>> {
    read_schema_cache(segment, dbname, |schema_cache| schema_cache.get(Key::LenientSettings)).0
}
