//! Changes the settings of operators, whose effects reach the workers, the failover manager and waiting commands.

use std::time::{SystemTime, UNIX_EPOCH};

use super::Supervisor;
use crate::supervisor::outcome::Wait;
use crate::supervisor::settings::{Effect, RESUMED, expired_rules};
use admin::ipc::message::Answer;
use admin::operator::{Change, Entry, Setting};
use cluster::failover::Input;

/// Reasons for a change.
pub(super) const BY_OPERATOR: &str = "requested by an operator";
const BY_MEMBER: &str = "requested on another member";

impl Supervisor {
    /// Puts a change in force, passes it on, and records its event. Changes nothing if it is not possible here.
    pub(super) fn change_setting(&mut self, change: Change, reason: &str, now: SystemTime) -> Answer {
        let news = self.settings.news_of(&change, &self.config);
        let answer = self.apply_change(change.clone(), reason, now);
        // The answer does not tell: it is also a refusal if only the old program of an upgrade has missed the change.
        if let Some((node, news)) = news
            && self.settings.all().in_force().get(&change.setting) == change.value.as_ref()
        {
            let news = if reason == BY_OPERATOR { news } else { format!("{news}: {reason}") };
            self.announcements.note_command(node, &news);
        }
        answer
    }

    fn apply_change(&mut self, change: Change, reason: &str, now: SystemTime) -> Answer {
        let mut last_generation = self.segment.generation.get();
        let manager = self.failover.manager();
        match self.settings.enforce(&change, reason, &self.config, &self.children, &self.upgrade, manager) {
            Ok(Effect::Complete) => {}
            Ok(Effect::Resumed) => {
                self.failover.announce_cluster_changes(&mut last_generation, &self.children, &self.upgrade);
                self.end_wait(&Wait::Drain, &Answer::Refused(RESUMED.to_owned()));
            }
            Ok(Effect::NodeStates(states)) => {
                self.step_manager(Input::Import(states));
                self.children.request_replication_check();
            }
            Ok(Effect::Postponed) => return Answer::Draining,
            Err(why) => return Answer::Refused(why),
        }
        self.failover.announce_cluster_changes(&mut last_generation, &self.children, &self.upgrade);
        self.settings.record(change, now, &self.config, &self.work_dir, &self.upgrade)
    }

    /// Takes a change of another member or program. If the answer is not `Done`, the change stays pending.
    pub(super) fn adopt(&mut self, entry: Entry) -> Answer {
        match self.settings.merge(entry) {
            Some(change) => self.change_setting(change, BY_MEMBER, SystemTime::now()),
            None => Answer::Done,
        }
    }

    /// Ends settings that a new value in the configuration replaces.
    pub(super) fn end_replaced_settings(&mut self, settings: Vec<Setting>) {
        for setting in settings {
            self.change_setting(Change::undo(setting), "the configuration has changed", SystemTime::now());
        }
    }

    /// Ends expired settings, and tries pending ones again; called once per loop.
    pub(super) fn maintain_settings(&mut self) {
        if let Some(pause) = self.settings.expired_pause(&self.config) {
            self.change_setting(Change::undo(pause), "max_pause_duration has passed", SystemTime::now());
        }
        let segment = self.segment;
        for rule in expired_rules(&segment) {
            // The earliest possible time, because another member may have a later rule with this name.
            self.change_setting(Change::undo(rule), "expired", UNIX_EPOCH);
        }
        if let Some(pending) = self.settings.take_pending(&self.upgrade) {
            for entry in pending {
                self.adopt(entry);
            }
            self.settings.save(&self.config, &self.work_dir, &self.upgrade);
        }
    }

    /// Puts the settings of the old program in force, or else those of the file. Runs before the first worker starts.
    pub(super) fn restore_settings(&mut self, inherited: Option<Vec<Entry>>) {
        let (content, entries) = self.settings.begin_restore(&self.config);
        for entry in inherited.unwrap_or(entries) {
            // These settings have had their events.
            if let Some(change) = self.settings.merge(entry.clone())
                && let Answer::Refused(why) = self.apply_change(change, BY_MEMBER, SystemTime::now())
            {
                base::log!(Warning, "could not restore the setting {:?}: {why}", entry.0);
            }
        }
        self.settings.finish_restore(content, &self.config);
    }
}
