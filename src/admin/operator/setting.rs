//! Declares each setting: its key, its commands, and how long it lasts.

use serde::{Deserialize, Serialize};

use crate::{Command, DatabaseChange, RuleDefinition};
use state::config::Config;
use state::shm::{FixedStr, Renumbering};

/// Key of a setting. Nodes have the name of `Config::shared_node_names`. Other versions read the names of the variants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Setting {
    Pause,
    /// The failover manager executes the commands, and keeps the result in pgpool-II's status file. Not used if
    /// the watchdog copies all node states.
    Detached(String),
    /// The value is the weight.
    Weight(String),
    /// Name of a rule for statements; the value is the rule as JSON.
    Rule(String),
    PausedDatabase(String),
    DisabledDatabase(String),
}

impl Setting {
    /// True if the file of the settings keeps it for the next start. All settings survive an upgrade.
    pub fn is_saved(&self) -> bool {
        match self {
            Setting::Rule(_) => true,
            Setting::Pause
            | Setting::Detached(_)
            | Setting::Weight(_)
            | Setting::PausedDatabase(_)
            | Setting::DisabledDatabase(_) => false,
        }
    }

    /// Returns the same setting with the node number of another list; `None` if that list lacks the node.
    pub fn renumbered(self, renumbering: &Renumbering) -> Option<Setting> {
        let rename = |name: String| Some(renumbering.new_id(name.parse().ok()?)?.to_string());
        match self {
            Setting::Detached(name) => rename(name).map(Setting::Detached),
            Setting::Weight(name) => rename(name).map(Setting::Weight),
            Setting::Pause | Setting::Rule(_) | Setting::PausedDatabase(_) | Setting::DisabledDatabase(_) => {
                Some(self)
            }
        }
    }

    /// Returns the part of the configuration that the setting overrides. The setting ends when that part changes.
    pub fn overridden(&self, config: &Config) -> Option<String> {
        let Setting::Weight(name) = self else { return None };
        let node = config.node_with_shared_name(name)?;
        Some(format!("backend_weight{node} = {}", config.backend_weight.get(node)))
    }
}

/// A new value of a setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub setting: Setting,
    /// `None` undoes the setting.
    pub value: Option<String>,
}

impl Change {
    /// Gives a setting a value.
    pub fn set(setting: Setting, value: String) -> Change {
        Change { setting, value: Some(value) }
    }

    /// Undoes a setting.
    pub fn undo(setting: Setting) -> Change {
        Change { setting, value: None }
    }

    /// Turns a setting without a value on or off.
    pub fn switch(setting: Setting, is_on: bool) -> Change {
        Change { setting, value: is_on.then(String::new) }
    }

    /// Returns the change that a command makes at this time (Unix seconds), if it makes one.
    pub fn of(command: &Command, config: &Config, now: u64) -> Option<Change> {
        let name = |node| config.shared_node_name(node).unwrap_or_else(|| format!("{node}"));
        let set_rule = |rule: &RuleDefinition| {
            let stored = rule.to_rule(now).with_servers(&config.server_hashes());
            Change::set(Setting::Rule(rule.name()), stored.to_json())
        };
        Some(match command {
            Command::Pause => Change::switch(Setting::Pause, true),
            Command::Resume => Change::undo(Setting::Pause),
            Command::Attach { node } | Command::Detach { node, .. } | Command::ForceDetach { node }
                if !config.watchdog_copies_nodes() =>
            {
                Change::switch(Setting::Detached(name(*node)), !matches!(command, Command::Attach { .. }))
            }
            Command::SetWeight { node, weight } => {
                Change::set(Setting::Weight(name(*node)), weight.value().to_string())
            }
            Command::SetRule(rule) => set_rule(rule),
            Command::DropRule(name) => Change::undo(Setting::Rule(name.clone())),
            Command::BlockStatement { fingerprint, reason } => {
                set_rule(&RuleDefinition::block(*fingerprint, reason))
            }
            Command::UnblockStatement { fingerprint } => {
                Change::undo(Setting::Rule(RuleDefinition::block(*fingerprint, "").name()))
            }
            Command::ChangeDatabase { database, change } => {
                // Shared memory shortens the name in the same way.
                let name = FixedStr::<64>::from(database.as_str()).to_string();
                match change {
                    DatabaseChange::Pause | DatabaseChange::Kill => {
                        Change::switch(Setting::PausedDatabase(name), true)
                    }
                    DatabaseChange::Resume => Change::undo(Setting::PausedDatabase(name)),
                    DatabaseChange::Disable => Change::switch(Setting::DisabledDatabase(name), true),
                    DatabaseChange::Enable => Change::undo(Setting::DisabledDatabase(name)),
                    DatabaseChange::Reconnect => return None,
                }
            }
            _ => return None,
        })
    }
}
