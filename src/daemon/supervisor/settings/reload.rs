//! Adapts the settings to a reloaded configuration. A new value in the file replaces the one that an operator has set.

use std::time::SystemTime;

use super::Settings;
use admin::operator::{Change, Setting};
use base::sys::clock;
use state::config::Config;
use state::shm::Renumbering;

impl Settings {
    /// Returns the settings whose value in the configuration differs in `next`.
    pub(in crate::supervisor) fn replaced_by(&self, config: &Config, next: &Config) -> Vec<Setting> {
        Settings::outdated_overrides(self.value.overrides(config), next)
    }

    /// Returns each setting for which `next` differs from the configuration that the setting has overridden.
    pub(in crate::supervisor) fn outdated_overrides(
        overrides: Vec<(Setting, String)>,
        next: &Config,
    ) -> Vec<Setting> {
        let outdated = overrides
            .into_iter()
            .filter(|(setting, overridden)| setting.overridden(next).as_ref() != Some(overridden));
        outdated.map(|(setting, _)| setting).collect()
    }

    /// As [`Settings::replaced_by`], for a reload that renumbers nodes whose settings name them by number.
    pub(in crate::supervisor) fn weights_replaced_by(
        &self,
        config: &Config,
        next: &Config,
        renumbering: &Renumbering,
    ) -> Vec<Setting> {
        let mut replaced = Vec::new();
        for (old, name) in config.shared_node_names() {
            let is_replaced = |new| next.backend_weight.get(new) != config.backend_weight.get(old);
            if self.segment.nodes.weight(old).is_some() && renumbering.new_id(old).is_some_and(is_replaced) {
                replaced.push(Setting::Weight(name));
            }
        }
        replaced
    }

    /// Ends the settings that the next configuration has no node for.
    pub(in crate::supervisor) fn forget_removed_nodes(&mut self, config: &Config, next: &Config) {
        for (_, name) in config.shared_node_names() {
            let setting = Setting::Detached(name.clone());
            if self.is_set(&setting) && next.node_with_shared_name(&name).is_none() {
                self.value.apply(Change::undo(setting), clock::unix_millis());
            }
        }
        self.tried_in = None;
    }

    /// Moves the settings of nodes to their new numbers, without changing their effects.
    pub(in crate::supervisor) fn renumber(&mut self, renumbering: &Renumbering) {
        self.value.renumber(renumbering);
        self.tried_in = None;
    }

    /// Publishes the weights under the new numbers, and records which of these are detached. `weights` has the former numbers.
    pub(in crate::supervisor) fn follow_renumbered_nodes(
        &mut self,
        weights: &[Option<f64>],
        renumbering: &Renumbering,
        config: &Config,
    ) {
        for id in (0..weights.len()).filter(|id| !renumbering.keeps(*id)) {
            let is_set = config.shared_node_name(id).is_some_and(|it| self.is_set(&Setting::Weight(it)));
            let weight = renumbering.old_id(id).and_then(|old| *weights.get(old)?);
            self.segment.nodes.set_weight(id, if is_set { weight } else { None });
        }
        for backend in config.backends() {
            self.record_node_status(backend.id, SystemTime::now(), config);
        }
    }
}
