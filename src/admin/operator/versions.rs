//! The latest change of each setting, as members and programs exchange them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Setting;
use state::shm::Renumbering;

/// Maximum number of entries. More than can be in force, so only the oldest undone ones are forgotten.
const MAX_ENTRIES: usize = 1024;

/// Maximum bytes of an entry as JSON. A rule that consists of quotes, which are escaped twice, has about 2,500.
const MAX_ENTRY_BYTES: usize = 3072;

/// Last change of a setting. The greater of two is in force.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// Unix milliseconds, but always later than the previous change. 0 if the time is unknown.
    pub time: u64,
    /// `None` if the setting was undone.
    pub value: Option<String>,
}

/// A setting with its last change.
pub type Entry = (Setting, Version);

/// The latest change of each setting. Each has a revision, which counts the changes of this copy.
#[derive(Default)]
pub struct Versions {
    entries: BTreeMap<Setting, (Version, u64)>,
    revision: u64,
}

impl Versions {
    /// Returns the latest change of a setting.
    pub fn get(&self, setting: &Setting) -> Option<&Version> {
        self.entries.get(setting).map(|(version, _)| version)
    }

    /// Takes a change from elsewhere; returns false if it is outdated or invalid.
    pub fn merge(&mut self, entry: Entry) -> bool {
        let (setting, version) = &entry;
        // Reject huge timestamps: no later change could supersede them.
        let is_taken = self.get(setting).is_none_or(|known| known < version)
            && version.time < u64::MAX / 2
            && serde_json::to_vec(&entry).is_ok_and(|json| json.len() <= MAX_ENTRY_BYTES);
        if is_taken {
            self.insert(entry.0, entry.1);
        }
        is_taken
    }

    /// Merges at most `MAX_ENTRIES` changes from another copy.
    pub fn merge_all(&mut self, entries: Vec<Entry>) {
        for entry in entries.into_iter().take(MAX_ENTRIES) {
            self.merge(entry);
        }
    }

    /// Moves the entries about nodes to their new numbers, and forgets those of removed nodes.
    pub fn renumber(&mut self, renumbering: &Renumbering) {
        let is_moved = |setting: &Setting| setting.clone().renumbered(renumbering).as_ref() != Some(setting);
        let moved: Vec<_> = self.entries.extract_if(.., |setting, _| is_moved(setting)).collect();
        for (setting, (version, _)) in moved {
            if let Some(setting) = setting.renumbered(renumbering) {
                self.insert(setting, version);
            }
        }
    }

    pub(super) fn insert(&mut self, setting: Setting, version: Version) {
        self.revision += 1;
        self.entries.insert(setting, (version, self.revision));
        if self.entries.len() > MAX_ENTRIES
            && let Some((oldest, _)) =
                self.entries.iter().min_by_key(|(_, (version, _))| (version.value.is_some(), version.time))
        {
            let oldest = oldest.clone();
            self.entries.remove(&oldest);
        }
    }

    /// Returns all entries, in the order of their arrival.
    pub fn all(&self) -> Vec<Entry> {
        self.take_since(&mut 0, MAX_ENTRIES)
    }

    /// Returns at most `limit` entries after the revision `seen`, and advances `seen`.
    pub fn take_since(&self, seen: &mut u64, limit: usize) -> Vec<Entry> {
        let mut later: Vec<_> = self.entries.iter().filter(|(_, (_, revision))| *revision > *seen).collect();
        later.sort_by_key(|(_, (_, revision))| *revision);
        later.truncate(limit);
        if let Some((_, (_, revision))) = later.last() {
            *seen = *revision;
        }
        later.into_iter().map(|(setting, (version, _))| (setting.clone(), version.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_limited_and_read_in_pages() {
        let mut versions = Versions::default();
        let undone = |time| Version { time, value: None };
        assert!(!versions.merge((Setting::Pause, undone(u64::MAX))));
        assert!(!versions.merge((Setting::Weight("x".repeat(MAX_ENTRY_BYTES)), undone(1))));
        assert!(versions.merge((Setting::Pause, Version { time: 0, value: Some(String::new()) })));
        versions
            .merge_all((2..2000).map(|time: u64| (Setting::Rule(time.to_string()), undone(time))).collect());
        assert!(versions.entries.len() == MAX_ENTRIES && versions.get(&Setting::Pause).is_some());
        let mut seen = 0;
        assert_eq!([(); 3].map(|()| versions.take_since(&mut seen, 600)).concat(), versions.all());
    }
}
