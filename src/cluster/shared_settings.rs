//! Settings of operators that apply to all members. The latest change of each one wins. Has no I/O and no clock.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Maximum number of entries. More than can be in force, so only the oldest undone ones are forgotten.
const MAX_ENTRIES: usize = 1024;

/// Maximum bytes of the name and value of an entry.
const MAX_TEXT: usize = 2048;

/// A setting. Nodes have the name of `Config::shared_node_names`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Setting {
    Pause,
    Detached(String),
    /// The value is the weight.
    Weight(String),
    /// Name of a rule for statements; the value is the rule as JSON.
    Rule(String),
    PausedDatabase(String),
    DisabledDatabase(String),
}

/// Last change of a setting. The greater of two is in force.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// Unix milliseconds, but above those of the change before. 0 for a setting from before the start.
    pub time: u64,
    /// `None` if the setting was undone.
    pub value: Option<String>,
}

/// Settings as members exchange them.
pub type Entries = Vec<(Setting, Version)>;

/// Settings that are in force on this member, with their values.
pub type InForce = BTreeMap<Setting, String>;

/// The settings as this member knows them.
#[derive(Default)]
pub struct SharedSettings {
    versions: BTreeMap<Setting, Version>,
    in_force: InForce,
    /// Settings with a change that is not applied here yet.
    pending: BTreeSet<Setting>,
    revision: u64,
}

impl SharedSettings {
    /// Starts with the settings from the files of this member. They may be outdated, so any known change replaces them.
    pub fn new(in_force: InForce) -> SharedSettings {
        let mut settings = SharedSettings::default();
        settings.observe(in_force, 0);
        settings
    }

    /// Records what has changed on this member since the last call.
    pub fn observe(&mut self, in_force: InForce, now: u64) {
        let before = std::mem::replace(&mut self.in_force, in_force);
        let all = before.keys().chain(self.in_force.keys());
        let changed: BTreeSet<Setting> =
            all.filter(|it| before.get(it) != self.in_force.get(it)).cloned().collect();
        for setting in changed {
            self.renew(setting, now);
        }
    }

    /// Makes the value on this member the latest one, and returns it.
    pub fn renew(&mut self, setting: Setting, now: u64) -> Version {
        let time = self.versions.get(&setting).map_or(now, |known| now.max(known.time.saturating_add(1)));
        let version = Version { time, value: self.in_force.get(&setting).cloned() };
        self.pending.remove(&setting);
        self.insert(setting, version.clone());
        version
    }

    /// Takes the later changes of another member.
    pub fn merge(&mut self, entries: Entries) {
        for (setting, version) in entries.into_iter().take(MAX_ENTRIES) {
            let name = match &setting {
                Setting::Pause => "",
                Setting::Detached(name)
                | Setting::Weight(name)
                | Setting::Rule(name)
                | Setting::PausedDatabase(name)
                | Setting::DisabledDatabase(name) => name,
            };
            // No change could follow one at the end of the range.
            let is_valid = name.len() + version.value.as_ref().map_or(0, String::len) <= MAX_TEXT
                && version.time < u64::MAX / 2;
            if is_valid && self.versions.get(&setting).is_none_or(|known| *known < version) {
                self.pending.insert(setting.clone());
                self.insert(setting, version);
            }
        }
    }

    fn insert(&mut self, setting: Setting, version: Version) {
        self.versions.insert(setting.clone(), version);
        if self.versions.len() > MAX_ENTRIES
            && let Some((oldest, _)) =
                self.versions.iter().min_by_key(|(_, it)| (it.value.is_some(), it.time))
        {
            let oldest = oldest.clone();
            self.versions.remove(&oldest);
            self.pending.remove(&oldest);
        }
        self.revision += u64::from(self.versions.contains_key(&setting));
    }

    /// Returns the changes that are not in force here yet.
    pub fn pending(&self) -> Entries {
        self.pending.iter().filter_map(|it| Some((it.clone(), self.versions.get(it)?.clone()))).collect()
    }

    /// Records that a change of another member is in force here.
    pub fn on_adopted(&mut self, setting: Setting, version: Version) {
        if self.versions.get(&setting) == Some(&version) {
            self.pending.remove(&setting);
        }
        match version.value {
            Some(value) => self.in_force.insert(setting, value),
            None => self.in_force.remove(&setting),
        };
    }

    /// Returns all entries if any has changed since the last call with `seen`.
    pub fn entries_since(&self, seen: &mut u64) -> Entries {
        match std::mem::replace(seen, self.revision) == self.revision {
            true => Entries::new(),
            false => self.versions.clone().into_iter().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocked() -> InForce {
        InForce::from([(Setting::Rule("a".into()), "slow".to_owned())])
    }

    fn tell(from: &SharedSettings, to: &mut SharedSettings) {
        to.merge(from.entries_since(&mut 0));
        to.pending().into_iter().for_each(|(setting, version)| to.on_adopted(setting, version));
    }

    #[test]
    fn later_change_wins_against_fast_clocks_and_old_files() {
        let (mut fast, mut slow) = (SharedSettings::default(), SharedSettings::default());
        fast.observe(blocked(), 9000);
        tell(&fast, &mut slow);
        assert_eq!(slow.in_force, blocked());
        slow.observe(InForce::new(), 5);
        let mut restarted = SharedSettings::new(blocked());
        for other in [&mut fast, &mut restarted] {
            tell(other, &mut slow);
            tell(&slow, other);
            assert!(other.in_force.is_empty() && slow.in_force.is_empty());
        }
    }

    #[test]
    fn entries_of_other_members_are_limited() {
        let mut settings = SharedSettings::new(blocked());
        let undone = |time| Version { time, value: None };
        settings.merge(vec![
            (Setting::Pause, undone(u64::MAX)),
            (Setting::Weight("x".repeat(MAX_TEXT + 1)), undone(1)),
        ]);
        assert!(settings.pending().is_empty());
        settings.merge(
            (2..2000).map(|number: u64| (Setting::Rule(number.to_string()), undone(number))).collect(),
        );
        assert!(
            settings.versions.len() == MAX_ENTRIES
                && settings.versions.contains_key(&Setting::Rule("a".into()))
        );
    }
}
