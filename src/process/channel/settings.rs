//! Compares the shared settings with shared memory, and has the supervisor adopt those of other members.

use super::Channel;
use crate::cluster::failover::is_detached_by_operator;
use crate::cluster::shared_settings::{InForce, Setting};
use crate::supervisor::{Answer, ChildContext, Request};
use crate::sys::clock;

/// Returns the settings in shared memory.
pub(super) fn in_force(ChildContext { segment, config, .. }: &ChildContext) -> InForce {
    let mut values: InForce =
        segment.rules.all().map(|rule| (Setting::Rule(rule.name.to_string()), rule.to_json())).collect();
    let mut switches = vec![(Setting::Pause, segment.cluster_move.is_paused_by_operator())];
    for hold in segment.database_holds.all() {
        switches.push((Setting::PausedDatabase(hold.database.to_string()), hold.is_paused));
        switches.push((Setting::DisabledDatabase(hold.database.to_string()), hold.is_disabled));
    }
    for (id, name) in config.shared_node_names() {
        values.extend(
            segment.nodes.weight(id).map(|weight| (Setting::Weight(name.clone()), weight.to_string())),
        );
        let node = segment.nodes.get(id);
        let is_detached = is_detached_by_operator(node.status, node.reason.as_str());
        switches.push((Setting::Detached(name), is_detached && !config.watchdog_copies_nodes()));
    }
    values.extend(
        switches.into_iter().filter(|(_, is_on)| *is_on).map(|(setting, _)| (setting, String::new())),
    );
    values
}

impl Channel {
    /// Records the changes of this member, and adopts those of the others. Returns the refused ones with the reason.
    pub(super) async fn synchronize_settings(&self) -> Vec<(Setting, String)> {
        let _turn = self.adoption.lock().await;
        // A single read may miss a row that the supervisor moves.
        let stable = loop {
            let [first, second] = [(); 2].map(|()| in_force(&self.context.borrow()));
            if first == second {
                break first;
            }
        };
        self.settings.borrow_mut().observe(stable, clock::unix_millis());
        let (pending, mut refused) = (self.settings.borrow().pending(), Vec::new());
        for (setting, version) in pending {
            match self.ask_supervisor(&Request::Adopt(setting.clone(), version.clone())).await {
                Answer::Done => self.settings.borrow_mut().on_adopted(setting, version),
                Answer::Refused(reason) => refused.push((setting, reason)),
                _ => {}
            }
        }
        refused
    }
}
