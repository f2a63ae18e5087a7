//! The only writer of the settings of operators. `admin/operator/mod.rs` explains where they go from here.

use std::io;
use std::time::{Duration, Instant};

use super::event_loop::Supervisor;
use super::file_writer::FileUpdate;
use super::upgrade::ServiceOwner;
use admin::ipc::message::{Answer, Request, WorkerCommand};
use admin::operator::{Change, Entry, OperatorSettings, Setting};
use admin::{Command, Weight, describe_rule};
use base::log::{Level, Line};
use base::sys::{clock, state_file};
use base::types::NodeId;
use cluster::failover::{Input, NodeStates};
use state::config::{Config, WorkFile};
use state::shm::{DatabaseHold, NodeStatus, QueryHold, Renumbering, StatementRule, StatusReason};

/// Maximum number of bytes that are read from the file, more than all settings need.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// The settings, and the progress of their upkeep.
#[derive(Default)]
pub(super) struct SettingsState {
    value: OperatorSettings,
    /// Content of the file: an entry in each line. `None` until the settings are restored.
    saved: Option<String>,
    /// The lines of that file with settings that only a newer version knows. They have no effect, but are written back.
    unknown_lines: String,
    /// Generation of the cluster state in which the pending changes were last tried.
    tried_in: Option<u64>,
}

impl Supervisor {
    pub(super) fn settings(&self) -> &OperatorSettings {
        &self.settings.value
    }

    /// True if the setting is in force on this member.
    pub(super) fn is_set(&self, setting: &Setting) -> bool {
        self.settings().in_force().contains_key(setting)
    }

    /// Puts a change in force, and passes it on. Changes nothing if it is not possible here.
    pub(super) fn change_setting(&mut self, change: Change, reason: &str) -> Answer {
        self.apply_change(change, reason, clock::unix_millis())
    }

    fn apply_change(&mut self, change: Change, reason: &str, now: u64) -> Answer {
        let mut last_generation = self.segment.generation.get();
        let answer = self.enforce(&change, reason).unwrap_or_else(Answer::Refused);
        if answer != Answer::Done {
            return answer;
        }
        self.announce_cluster_changes(&mut last_generation);
        let entry = self.settings.value.apply(change, now);
        self.save_settings();
        match self.predecessor {
            Some(_) => self.forward_to_predecessor(Request::Adopt(entry)),
            None => answer,
        }
    }

    /// Takes a change of another member or program. If the answer is not `Done`, the change stays pending.
    pub(super) fn adopt(&mut self, entry: Entry) -> Answer {
        match self.settings.value.merge(entry) {
            Some(change) => self.change_setting(change, "requested on another member"),
            None => Answer::Done,
        }
    }

    /// Returns the setting of an executed command, with a version that the other members will adopt.
    pub(super) fn renew_setting(&mut self, command: &Command) -> Option<Entry> {
        let change = Change::of(command, &self.config, 0)?;
        Some(self.settings.value.renew(change.setting, clock::unix_millis()))
    }

    /// Gives a change its effect. Its value may come from another member, so it is checked here.
    fn enforce(&mut self, Change { setting, value }: &Change, reason: &str) -> Result<Answer, String> {
        let is_on = value.is_some();
        match setting {
            Setting::Pause => self.enforce_pause(is_on, reason),
            Setting::PausedDatabase(name) => self.hold_database(name, |hold| hold.is_paused = is_on)?,
            Setting::DisabledDatabase(name) => self.hold_database(name, |hold| hold.is_disabled = is_on)?,
            Setting::Rule(name) => match value.as_deref().map(StatementRule::from_json) {
                Some(Ok(rule)) if rule.name.as_str() != name => {
                    return Err("the rule has two names".to_owned());
                }
                Some(Ok(rule)) if self.segment.rules.set(&rule) => {}
                Some(Ok(_)) => return Err("there are too many rules".to_owned()),
                // The setting itself stays, so that it is saved for the version that understands it, and can be dropped.
                Some(Err(error)) => {
                    self.segment.rules.disable(name, &error.to_string());
                    Line::new(Level::Warning, format!("rule {name:?} is disabled: {error}"))
                        .hint("Run the version that has set the rule, or remove it with \"bctl rules drop\".")
                        .emit();
                }
                None => _ = self.segment.rules.remove(name),
            },
            Setting::Weight(name) => {
                let weight = value.as_ref().map(|text| Weight::new(text.parse().unwrap_or(f64::NAN)));
                let weight = weight.transpose().map_err(|error| error.to_string())?;
                if let Some(node) = self.find_node(name, is_on)? {
                    self.segment.nodes.set_weight(node, weight.map(Weight::value));
                }
            }
            Setting::Detached(name) => {
                if let Some(node) = self.find_node(name, is_on)? {
                    return Ok(self.enforce_detached(setting, node, is_on));
                }
            }
        }
        Ok(Answer::Done)
    }

    fn find_node(&self, name: &str, is_needed: bool) -> Result<Option<NodeId>, String> {
        match self.config.node_with_shared_name(name) {
            None if is_needed => Err(format!("there is no node {name}")),
            node => Ok(node),
        }
    }

    fn hold_database(&self, name: &str, change: impl FnOnce(&mut DatabaseHold)) -> Result<(), String> {
        let known = self.segment.database_holds.all().find(|hold| hold.database == name.into());
        let mut hold = known.unwrap_or(DatabaseHold { database: name.into(), ..DatabaseHold::default() });
        change(&mut hold);
        if !self.segment.database_holds.set(&hold) {
            return Err("too many databases are paused or disabled".to_owned());
        }
        if hold.is_paused {
            self.send_to_workers(&WorkerCommand::ReplaceServers(Some(name.to_owned())));
        }
        Ok(())
    }

    /// Changes only the status: the scripts have run on the member that got the command.
    fn enforce_detached(&mut self, setting: &Setting, node: NodeId, is_detached: bool) -> Answer {
        // The old program of an upgrade gets all node states from the new one.
        if self.is_detached(node) == is_detached || self.service_owner == ServiceOwner::New {
            return Answer::Done;
        }
        let primary = self.failover.manager.primary();
        let is_from_file = self.settings().versions().get(setting).is_some_and(|version| version.time == 0);
        // The primary stays if the leader replaces it, or if only an old status file names it.
        let stays = primary == Some(node) && (self.config.promotes() || is_from_file);
        // A failed node is detached when it returns.
        let must_wait = is_detached && (stays || self.segment.nodes.get(node).status == NodeStatus::Down);
        // Before its takeover, a new program may not know the primary.
        if must_wait || self.service_owner == ServiceOwner::Old {
            return Answer::Draining;
        }
        let (status, reason) = if is_detached {
            (NodeStatus::Down, StatusReason::Detached)
        } else {
            (NodeStatus::Waiting, "attached".into())
        };
        base::log!(Log, "node {node} was {reason} on another member");
        let nodes = vec![(node, status, reason)];
        let primary = primary.filter(|id| *id != node);
        self.step_manager(Input::Import(NodeStates { nodes, primary, hold: QueryHold::Nothing }));
        self.request_replication_check();
        Answer::Done
    }

    fn is_detached(&self, node: NodeId) -> bool {
        self.segment.nodes.get(node).is_detached()
    }

    /// Records whether the failover manager has detached a node for an operator.
    pub(super) fn record_node_status(&mut self, node: NodeId, now: u64) {
        let Some(setting) = self.config.shared_node_name(node).map(Setting::Detached) else { return };
        let is_detached = self.is_detached(node) && !self.config.watchdog_copies_nodes();
        if is_detached != self.is_set(&setting) {
            self.settings.value.apply(Change::switch(setting, is_detached), now);
        }
    }

    /// Ends the settings that the next configuration replaces or has no node for. Call it before that is in force.
    pub(super) fn prepare_settings_for(&mut self, next: &Config) {
        self.end_overrides(self.settings().overrides(&self.config), next);
        for (_, name) in self.config.shared_node_names() {
            let setting = Setting::Detached(name.clone());
            if self.is_set(&setting) && next.node_with_shared_name(&name).is_none() {
                self.settings.value.apply(Change::undo(setting), clock::unix_millis());
            }
        }
        self.settings.tried_in = None;
    }

    /// Moves the settings of nodes to their new numbers, without changing their effects.
    pub(super) fn renumber_settings(&mut self, renumbering: &Renumbering) {
        self.settings.value.renumber(renumbering);
        self.settings.tried_in = None;
    }

    /// Ends each setting for which `next` differs from the configuration that the setting has overridden.
    pub(super) fn end_overrides(&mut self, overrides: Vec<(Setting, String)>, next: &Config) {
        for (setting, overridden) in overrides {
            if setting.overridden(next) != Some(overridden) {
                self.change_setting(Change::undo(setting), "the configuration has changed");
            }
        }
    }

    /// Time at which the next rule or the pause expires.
    pub(super) fn next_expiry(&self) -> Option<Instant> {
        let rules = self.segment.rules.all().filter_map(|rule| Instant::now().checked_add(time_left(&rule)?));
        rules.chain(self.pause.expires_at).min()
    }

    /// Ends expired settings, and tries pending ones again; called once per loop.
    pub(super) fn maintain_settings(&mut self) {
        self.expire_pause();
        let segment = self.segment;
        for rule in segment.rules.all().filter(|rule| time_left(rule) == Some(Duration::ZERO)) {
            base::log!(Log, "rule {:?} has expired", rule.name);
            // The earliest possible time, because another member may have a later rule with this name.
            self.apply_change(Change::undo(Setting::Rule(rule.name.to_string())), "expired", 0);
        }
        let generation = (self.service_owner == ServiceOwner::Current).then(|| segment.generation.get());
        if std::mem::replace(&mut self.settings.tried_in, generation) != generation {
            for entry in self.settings().pending() {
                self.adopt(entry);
            }
            self.save_settings();
        }
    }

    /// Puts the settings of the old program in force, or else those of the file. Runs before the first worker starts.
    pub(super) fn restore_settings(&mut self, inherited: Option<Vec<Entry>>) {
        for backend in self.config.backends() {
            self.record_node_status(backend.id, 0);
        }
        let saved = self.read_settings();
        let entries: Vec<_> = saved.lines().filter_map(|line| self.settings.parse_line(line)).collect();
        for entry in inherited.unwrap_or(entries) {
            if let Answer::Refused(why) = self.adopt(entry.clone()) {
                base::log!(Warning, "could not restore the setting {:?}: {why}", entry.0);
            }
        }
        self.settings.saved = Some(saved);
        for rule in self.segment.rules.all() {
            base::log!(Log, "restored {}", describe_rule(&rule, &self.config.server_hashes()));
        }
    }

    /// Returns an empty text if the file is missing or unreadable.
    fn read_settings(&self) -> String {
        let path = self.config.work_file(WorkFile::Settings);
        match state_file::read_text(&path, MAX_FILE_BYTES) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => {
                base::log!(
                    Warning,
                    "could not read {}, so its rules are not restored: {error}",
                    path.display()
                );
                String::new()
            }
        }
    }

    fn save_settings(&mut self) {
        if self.settings.saved.is_none() {
            return;
        }
        let lines =
            self.settings().to_save().into_iter().filter_map(|entry| serde_json::to_string(&entry).ok());
        let text = lines.map(|line| line + "\n").collect::<String>() + &self.settings.unknown_lines;
        if self.service_owner == ServiceOwner::Current
            && self.settings.saved.as_ref().is_some_and(|it| *it != text)
        {
            self.settings.saved = Some(text.clone());
            let path = self.config.work_file(WorkFile::Settings);
            self.file_writer.replace(FileUpdate {
                path,
                content: text.into_bytes(),
                mode: 0o600,
                label: "the settings of operators to",
            });
        }
    }
}

impl SettingsState {
    /// Returns the setting in a line of the file, if this version knows it.
    fn parse_line(&mut self, line: &str) -> Option<Entry> {
        let json = serde_json::from_str::<serde_json::Value>(line);
        // An object is the line with the version, which the start has checked.
        if json.as_ref().is_ok_and(serde_json::Value::is_object) {
            return None;
        }
        let entry = serde_json::from_str(line).ok();
        if entry.is_none() {
            base::log!(Warning, "ignored a line of the saved settings in work_dir: {line:?}");
            self.unknown_lines.extend(json.is_ok().then(|| format!("{line}\n")));
        }
        entry
    }
}

fn time_left(rule: &StatementRule) -> Option<Duration> {
    let now = Duration::from_millis(clock::unix_millis());
    (rule.expires_at != 0).then(|| Duration::from_secs(rule.expires_at).saturating_sub(now))
}
