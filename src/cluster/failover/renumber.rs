//! Moves the manager's state to the new node numbers after a reload (`state/shm/renumbering.rs`).

use std::collections::BTreeMap;
use std::time::Duration;

use super::failback::FailedPrimary;
use super::manager::{Manager, PreviousRoles};
use super::node::Node;
use super::request::Action;
use base::log::Level;
use base::types::NodeId;
use state::shm::{NodeAddresses, Renumbering};

/// Returns the addresses of these nodes.
pub(super) fn addresses(nodes: &[Node]) -> NodeAddresses {
    nodes.iter().map(|node| (node.id, (node.host.clone(), node.port))).collect()
}

impl Manager {
    /// False while a script, a server task or an operator's command is unfinished. Those have been given node numbers, and
    /// their results would be applied to the wrong servers.
    pub fn may_renumber(&self) -> bool {
        self.planned.is_none()
            && self.switchover.is_none()
            && self.attaches.is_empty()
            && self.scripts.are_all_idle()
            && self.scripts.postponed.is_empty()
    }

    /// Gives the nodes their new numbers, and forgets the removed ones. The caller has moved the statuses in shared memory.
    pub(super) fn renumber(&mut self, renumbering: &Renumbering) {
        let new_id = |id: NodeId| renumbering.new_id(id);
        for node in std::mem::take(&mut self.nodes) {
            match new_id(node.id) {
                Some(id) => self.nodes.push(Node { id, ..node }),
                None => {
                    let text = format!("node {} at {} was removed by a reload", node.id, node.address_text());
                    self.log(Level::Log, text);
                }
            }
        }
        self.nodes.sort_by_key(|node| node.id);
        self.log(Level::Log, format!("a reload has renumbered the nodes: {renumbering}"));

        for id in [&mut self.last_primary, &mut self.successor, &mut self.returning, &mut self.last_main] {
            *id = id.and_then(new_id);
        }
        for ids in [&mut self.lost_together, &mut self.unseen] {
            *ids = ids.iter().copied().filter_map(new_id).collect();
        }
        let move_times = |times: &BTreeMap<NodeId, Duration>| {
            times.iter().filter_map(|(id, time)| Some((new_id(*id)?, *time))).collect()
        };
        self.failback_from = move_times(&self.failback_from);
        self.denied = move_times(&self.denied);
        self.operator_choice = self.operator_choice.and_then(|(id, until)| Some((new_id(id)?, until)));
        self.failed_primary = self.failed_primary.and_then(|it| new_id(it.node())).map(FailedPrimary::new);
        let before_change = self.change.as_mut().and_then(|change| {
            change.node_changes.retain_mut(|part| new_id(part.node).map(|id| part.node = id).is_some());
            change.before.as_mut()
        });
        for roles in
            before_change.into_iter().chain(&mut self.unconfirmed_change).chain(&mut self.before_quarantine)
        {
            *roles =
                PreviousRoles { primary: roles.primary.and_then(new_id), main: roles.main.and_then(new_id) };
        }

        // The next round of the replication check and the next attempt to promote renew these, with the new numbers.
        self.drop_attaches("a reload has renumbered the nodes");
        self.reconciler.forget_nodes();
        if self.refusal.take().is_some() {
            self.act(Action::SetRefusal(None));
        }

        match self.primary.map(new_id) {
            // It is the same server, so nothing that follows a change of the primary must happen.
            Some(Some(id)) => {
                self.primary = Some(id);
                self.act(Action::SetPrimary(Some(id)));
            }
            Some(None) => self.lose_primary(),
            None => {}
        }
        self.write_status_file();
    }
}
