//! Tells whether a change of a setting is one, and words it for its event.

use super::Settings;
use admin::describe_rule;
use admin::operator::{Change, Setting};
use base::types::NodeId;
use state::config::Config;
use state::shm::StatementRule;

impl Settings {
    /// True if the setting has the effect of this change already.
    pub(in crate::supervisor) fn holds(&self, Change { setting, value }: &Change, config: &Config) -> bool {
        let current = self.value.in_force().get(setting);
        match (setting, current, value) {
            (Setting::Rule(_), Some(current), Some(new)) if current != new => {
                let undated = |text: &str| {
                    Some(StatementRule { created_at: 0, ..StatementRule::from_json(text).ok()? })
                };
                undated(new).is_some_and(|new| Some(new) == undated(current))
            }
            (Setting::Weight(name), None, Some(new)) => config
                .node_with_shared_name(name)
                .is_some_and(|node| new.parse() == Ok(*config.backend_weight.get(node))),
            _ => current == value.as_ref(),
        }
    }

    /// Returns the node and the text for the event of a change that is about to be made; `None` if it needs no such event.
    pub(in crate::supervisor) fn news_of(
        &self,
        change: &Change,
        config: &Config,
    ) -> Option<(Option<NodeId>, String)> {
        if self.holds(change, config) {
            return None;
        }
        let text = match (&change.setting, &change.value) {
            // These have the events `pause`, `resume` and `node_status`.
            (Setting::Pause | Setting::Detached(_), _) => return None,
            (Setting::Weight(name), value) => {
                let node = config.node_with_shared_name(name)?;
                let weight = value.as_deref().unwrap_or("the configured one");
                return Some((
                    Some(node),
                    format!("set the weight of node {node} to {}", weight.escape_debug()),
                ));
            }
            (Setting::Rule(name), Some(rule)) => match StatementRule::from_json(rule) {
                Ok(rule) => format!("set {}", describe_rule(&rule, &config.server_hashes())),
                Err(_) => format!("set rule {name:?}"),
            },
            (Setting::Rule(name), None) => format!("drop rule {name:?}"),
            (Setting::PausedDatabase(name), Some(_)) => format!("pause database {name:?}"),
            (Setting::PausedDatabase(name), None) => format!("resume database {name:?}"),
            (Setting::DisabledDatabase(name), Some(_)) => format!("disable database {name:?}"),
            (Setting::DisabledDatabase(name), None) => format!("enable database {name:?}"),
        };
        Some((None, text))
    }
}
