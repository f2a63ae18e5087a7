//! Gives a changed setting its effect in shared memory.

use super::Settings;
use crate::supervisor::children::Children;
use crate::supervisor::upgrade::{Decider, Upgrade};
use admin::Weight;
use admin::ipc::message::WorkerCommand;
use admin::operator::{Change, Setting};
use base::log::{Level, Line};
use base::types::NodeId;
use cluster::failover::{Manager, NodeStates};
use state::config::Config;
use state::shm::{DatabaseHold, NodeStatus, QueryHold, StatementRule, StatusReason};

/// What is left to do when a change has been accepted.
pub(in crate::supervisor) enum Effect {
    /// Nothing: the change is in force.
    Complete,
    /// The pause has ended, so nobody may go on waiting for it to drain.
    Resumed,
    /// The failover manager must take these states.
    NodeStates(NodeStates),
    /// The change cannot take effect yet, and stays pending.
    Postponed,
}

impl Settings {
    /// Gives a change its effect. Its value may come from another member, so it is checked here.
    pub(in crate::supervisor) fn enforce(
        &mut self,
        Change { setting, value }: &Change,
        reason: &str,
        config: &Config,
        children: &Children,
        upgrade: &Upgrade,
        manager: &Manager,
    ) -> Result<Effect, String> {
        let is_on = value.is_some();
        match setting {
            Setting::Pause => return Ok(self.enforce_pause(is_on, reason, config)),
            Setting::PausedDatabase(name) => {
                self.hold_database(name, children, |hold| hold.is_paused = is_on)?
            }
            Setting::DisabledDatabase(name) => {
                self.hold_database(name, children, |hold| hold.is_disabled = is_on)?
            }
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
                if let Some(node) = find_node(name, is_on, config)? {
                    self.segment.nodes.set_weight(node, weight.map(Weight::value));
                }
            }
            Setting::Detached(name) => {
                if let Some(node) = find_node(name, is_on, config)? {
                    return Ok(self.enforce_detached(setting, node, is_on, config, upgrade, manager));
                }
            }
        }
        Ok(Effect::Complete)
    }

    fn hold_database(
        &self,
        name: &str,
        children: &Children,
        change: impl FnOnce(&mut DatabaseHold),
    ) -> Result<(), String> {
        let known = self.segment.database_holds.all().find(|hold| hold.database == name.into());
        let mut hold = known.unwrap_or(DatabaseHold { database: name.into(), ..DatabaseHold::default() });
        change(&mut hold);
        if !self.segment.database_holds.set(&hold) {
            return Err("too many databases are paused or disabled".to_owned());
        }
        if hold.is_paused {
            children.send_to_workers(&WorkerCommand::ReplaceServers(Some(name.to_owned())));
        }
        Ok(())
    }

    /// Changes only the status: the scripts have run on the member that got the command.
    fn enforce_detached(
        &self,
        setting: &Setting,
        node: NodeId,
        is_detached: bool,
        config: &Config,
        upgrade: &Upgrade,
        manager: &Manager,
    ) -> Effect {
        // The old program of an upgrade gets all node states from the new one.
        if self.is_detached(node) == is_detached || upgrade.node_decider() == Decider::Successor {
            return Effect::Complete;
        }
        let primary = manager.primary();
        let is_from_file = self.value.versions().get(setting).is_some_and(|version| version.time == 0);
        // The primary stays if the leader replaces it, or if only an old status file names it.
        let stays = primary == Some(node) && (config.promotes() || is_from_file);
        // A failed node is detached when it returns.
        let must_wait = is_detached && (stays || self.segment.nodes.get(node).status == NodeStatus::Down);
        // Before its takeover, a new program may not know the primary.
        if must_wait || upgrade.node_decider() == Decider::Predecessor {
            return Effect::Postponed;
        }
        let (status, reason) = if is_detached {
            (NodeStatus::Down, StatusReason::Detached)
        } else {
            (NodeStatus::Waiting, "attached".into())
        };
        base::log!(Log, "node {node} was {reason} on another member");
        let nodes = vec![(node, status, reason)];
        let primary = primary.filter(|id| *id != node);
        Effect::NodeStates(NodeStates { nodes, primary, hold: QueryHold::Nothing })
    }
}

fn find_node(name: &str, is_needed: bool, config: &Config) -> Result<Option<NodeId>, String> {
    match config.node_with_shared_name(name) {
        None if is_needed => Err(format!("there is no node {name}")),
        node => Ok(node),
    }
}
