//! The only writer of the settings of operators. `admin/operator/mod.rs` explains where they go from here.
//!
//! This part decides whether a change is possible on this member, which settings expire or end with a reload, and which are saved.
//!
//! # Example
//!
//! Another member reports that an operator has detached a node there.
//!
//! 1. [`Settings::merge`] finds that this version of the setting is the newest, and returns the change.
//! 2. [`Settings::enforce`] returns [`Effect::NodeStates`], which the supervisor passes to the failover manager (`effects.rs`). If
//!    the node is down at the moment, the effect is [`Effect::Postponed`], and [`Settings::take_pending`] offers the change again.
//! 3. [`Settings::record`] notes that the change is in force, saves it (`file.rs`), and passes it to the old program of an upgrade.
//!
//! `news.rs` words the events of changes, `pause.rs` has the rules of a pause, and `reload.rs` adapts the settings to another configuration.

mod effects;
mod file;
mod news;
mod pause;
mod reload;

use std::time::{Duration, Instant, SystemTime};

use super::upgrade::{Duty, Upgrade};
use super::work_dir::WorkDir;
use admin::Command;
use admin::ipc::message::{Answer, Request};
use admin::operator::{Change, Entry, OperatorSettings, Setting};
use base::sys::clock;
use base::types::NodeId;
use file::SettingsFile;
use pause::PauseState;
use state::config::Config;
use state::shm::{Segment, StatementRule};

pub(super) use effects::Effect;
pub(super) use pause::RESUMED;
/// The settings, and the progress of their upkeep.
pub(super) struct Settings {
    segment: Segment,
    value: OperatorSettings,
    file: SettingsFile,
    pause: PauseState,
    /// Generation of the cluster state in which the pending changes were last tried.
    tried_in: Option<u64>,
}

impl Settings {
    pub(super) fn new(segment: Segment) -> Settings {
        Settings {
            segment,
            value: OperatorSettings::default(),
            file: SettingsFile::default(),
            pause: PauseState::default(),
            tried_in: None,
        }
    }

    pub(super) fn all(&self) -> &OperatorSettings {
        &self.value
    }

    /// True if the setting is in force on this member.
    pub(super) fn is_set(&self, setting: &Setting) -> bool {
        self.value.in_force().contains_key(setting)
    }

    /// Returns the change that a command of an operator makes, or why it is refused.
    pub(super) fn change_of(&self, command: &Command, config: &Config) -> Result<Change, &'static str> {
        match Change::of(command, config, clock::unix_seconds()) {
            Some(Change { setting: rule @ Setting::Rule(_), value: None }) if !self.is_set(&rule) => {
                Err("there is no such rule, or the statement is not blocked")
            }
            Some(change) => Ok(change),
            None => Err("not supported by the main process"),
        }
    }

    /// Takes a setting of another member or program. Returns the change that it needs here, which is pending until it is recorded.
    pub(super) fn merge(&mut self, entry: Entry) -> Option<Change> {
        self.value.merge(entry)
    }

    /// Records a change that has taken effect, and passes it on.
    pub(super) fn record(
        &mut self,
        change: Change,
        now: SystemTime,
        config: &Config,
        work_dir: &WorkDir,
        upgrade: &Upgrade,
    ) -> Answer {
        let entry = self.value.apply(change, clock::to_unix_millis(now));
        self.save(config, work_dir, upgrade);
        upgrade.share_with_predecessor(Request::Adopt(entry))
    }

    /// Returns the setting of an executed command, with a version that the other members will adopt.
    pub(super) fn renew(&mut self, command: &Command, config: &Config) -> Option<Entry> {
        let change = Change::of(command, config, 0)?;
        Some(self.value.renew(change.setting, clock::unix_millis()))
    }

    /// Records whether the failover manager has detached a node for an operator.
    pub(super) fn record_node_status(&mut self, node: NodeId, now: SystemTime, config: &Config) {
        let Some(setting) = config.shared_node_name(node).map(Setting::Detached) else { return };
        let is_detached = self.is_detached(node) && !config.watchdog_copies_nodes();
        if is_detached != self.is_set(&setting) {
            self.value.apply(Change::switch(setting, is_detached), clock::to_unix_millis(now));
        }
    }

    fn is_detached(&self, node: NodeId) -> bool {
        self.segment.nodes.get(node).is_detached()
    }

    /// Returns the pending changes if the cluster state has changed since they were last tried.
    pub(super) fn take_pending(&mut self, upgrade: &Upgrade) -> Option<Vec<Entry>> {
        let generation = upgrade.has(Duty::StateFiles).then(|| self.segment.generation.get());
        let has_changed = std::mem::replace(&mut self.tried_in, generation) != generation;
        has_changed.then(|| self.value.pending())
    }

    /// Time at which the next rule or the pause expires.
    pub(super) fn due(&self) -> Option<Instant> {
        let rules = self.segment.rules.all().filter_map(|rule| Instant::now().checked_add(time_left(&rule)?));
        rules.chain(self.pause.expires_at()).min()
    }
}

/// Logs and returns the rules whose time is over.
pub(super) fn expired_rules(segment: &Segment) -> impl Iterator<Item = Setting> {
    segment.rules.all().filter(|rule| time_left(rule) == Some(Duration::ZERO)).map(|rule| {
        base::log!(Log, "rule {:?} has expired", rule.name);
        Setting::Rule(rule.name.to_string())
    })
}

fn time_left(rule: &StatementRule) -> Option<Duration> {
    let now = Duration::from_millis(clock::unix_millis());
    (rule.expires_at != 0).then(|| Duration::from_secs(rule.expires_at).saturating_sub(now))
}
