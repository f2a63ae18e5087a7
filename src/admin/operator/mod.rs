//! Settings of operators: the pause, held databases, weights, detached nodes and rules. Has no I/O and no clock.
//!
//! The supervisor owns the one [`OperatorSettings`], and `daemon/supervisor/settings/mod.rs` is its only writer. A setting is a key
//! with a text, so the code that carries settings knows none of them:
//!
//! | To | Way |
//! |---|---|
//! | workers | shared memory, which `Supervisor::enforce` writes |
//! | the next start | a file in `work_dir`, if [`Setting::is_saved`] |
//! | other members | the channel process, which has a copy of the [`Versions`] |
//! | the new program of an upgrade | all versions, before it starts a worker |
//! | the old program of an upgrade | each later change, for its remaining sessions |
//!
//! To add a setting, give [`Setting`] a variant, name its command in [`Change::of`], and give it an effect in `enforce`.
//!
//! # Which change wins
//!
//! Each change has a time, which is above that of the last known change of its setting. The greatest version wins, so
//! the order of messages does not matter. An undone setting keeps its entry, or an outdated member would bring it back:
//!
//! 1. Member A has a fast clock, and sets a rule at 9000. B and C adopt it. C stops, with the rule in its file.
//! 2. An operator drops the rule on B, where the clock shows 5. The change gets the time 9001, so A adopts it.
//! 3. A and B restart. Their files have the dropped rule with its time.
//! 4. C starts with the rule of 9000, and drops it when it meets A or B.
//!
//! The latest version is *pending* while this member cannot put it in force, for example the weight of a node that
//! discovery has not reported yet. The supervisor tries again when the cluster state changes.

mod setting;
mod versions;

use std::collections::BTreeMap;

pub use setting::{Change, Setting};
use state::config::Config;
use state::shm::Renumbering;
pub use versions::{Entry, Version, Versions};

/// The settings as this member knows them.
#[derive(Default)]
pub struct OperatorSettings {
    versions: Versions,
    in_force: BTreeMap<Setting, String>,
}

impl OperatorSettings {
    /// Returns the latest known change of each setting.
    pub fn versions(&self) -> &Versions {
        &self.versions
    }

    /// Returns the settings that are in force on this member, with their values.
    pub fn in_force(&self) -> &BTreeMap<Setting, String> {
        &self.in_force
    }

    /// Records that a change is in force here. It gets a new version, unless the latest one has its value.
    pub fn apply(&mut self, Change { setting, value }: Change, now: u64) -> Entry {
        let known = self.versions.get(&setting).filter(|known| known.value == value).cloned();
        match value {
            Some(value) => self.in_force.insert(setting.clone(), value),
            None => self.in_force.remove(&setting),
        };
        match known {
            Some(version) => (setting, version),
            None => self.renew(setting, now),
        }
    }

    /// Makes the value on this member the latest one, so that it wins against changes that have not arrived yet.
    pub fn renew(&mut self, setting: Setting, now: u64) -> Entry {
        let time = self.versions.get(&setting).map_or(now, |known| now.max(known.time.saturating_add(1)));
        let version = Version { time, value: self.in_force.get(&setting).cloned() };
        self.versions.insert(setting.clone(), version.clone());
        (setting, version)
    }

    /// Takes a change from elsewhere. Returns the latest value of its setting, if that is new or pending.
    pub fn merge(&mut self, (setting, version): Entry) -> Option<Change> {
        let is_new = self.versions.merge((setting.clone(), version));
        let value = self.versions.get(&setting)?.value.clone();
        (is_new || value.as_ref() != self.in_force.get(&setting)).then_some(Change { setting, value })
    }

    /// Moves the settings of nodes to their new numbers. They keep their versions, so other members see no change.
    pub fn renumber(&mut self, renumbering: &Renumbering) {
        self.versions.renumber(renumbering);
        let in_force = std::mem::take(&mut self.in_force).into_iter();
        self.in_force =
            in_force.filter_map(|(it, value)| Some((it.renumbered(renumbering)?, value))).collect();
    }

    /// Returns the latest changes that are not in force here.
    pub fn pending(&self) -> Vec<Entry> {
        let mut entries = self.versions.all();
        entries.retain(|(setting, version)| version.value.as_ref() != self.in_force.get(setting));
        entries
    }

    /// Returns the settings for the next start. Undone ones are included, because a stopped member may still have them.
    pub fn to_save(&self) -> Vec<Entry> {
        let mut entries = self.versions.all();
        entries.retain(|(setting, _)| setting.is_saved());
        for (setting, version) in &mut entries {
            // A pending change replaces the value in force again when it arrives.
            if version.value.as_ref() != self.in_force.get(setting) {
                *version = Version { time: 0, value: self.in_force.get(setting).cloned() };
            }
        }
        entries
    }

    /// Returns each setting in force that overrides a part of the configuration, with that part.
    pub fn overrides(&self, config: &Config) -> Vec<(Setting, String)> {
        self.in_force.keys().filter_map(|it| Some((it.clone(), it.overridden(config)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::stored::known_items;

    fn adopt(entries: Vec<Entry>, to: &mut OperatorSettings) {
        for entry in entries {
            if let Some(change) = to.merge(entry.clone()) {
                assert_eq!(to.apply(change, 1 << 40), entry, "an adoption is not a new change");
            }
        }
    }

    #[test]
    fn later_change_wins_against_fast_clocks_and_old_files() {
        let mut fast = OperatorSettings::default();
        let mut slow = OperatorSettings::default();
        let mut restarted = OperatorSettings::default();
        let rule = |is_on| Change::switch(Setting::Rule("a".into()), is_on);
        fast.apply(rule(true), 9000);
        adopt(fast.versions.all(), &mut slow);
        adopt(fast.to_save(), &mut restarted);
        assert!(slow.in_force == fast.in_force && restarted.in_force == fast.in_force);
        slow.apply(rule(false), 5);
        let saved = std::mem::take(&mut slow).to_save();
        adopt(saved, &mut slow);
        for other in [&mut fast, &mut restarted] {
            adopt(other.versions.all(), &mut slow);
            adopt(slow.versions.all(), other);
            assert!(other.in_force.is_empty() && slow.in_force.is_empty());
        }
    }

    #[test]
    fn known_setting_of_a_newer_member_is_pending_until_applied() {
        let version = serde_json::json!({"time": 7, "value": ""});
        let entries: Vec<Entry> =
            known_items(serde_json::json!([["Newer", version], ["Pause", version]])).unwrap();
        let mut settings = OperatorSettings::default();
        settings.merge(entries[0].clone());
        assert_eq!(settings.pending(), entries);
        adopt(entries, &mut settings);
        assert!(settings.pending().is_empty() && settings.to_save().is_empty());
    }
}
