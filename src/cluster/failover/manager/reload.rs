//! Takes a reloaded configuration, and hands the state of the nodes to or from another process: the other program of an upgrade, or
//! the leader of the watchdog.

use super::{Manager, RETIRED};
use crate::failover::nodes::Node;
use crate::failover::request::{Action, NodeStates};
use crate::failover::rules::Rules;
use base::types::NodeId;
use state::shm::{NodeStatus, QueryHold, StatusReason};

impl Manager {
    pub(super) fn reload(&mut self, rules: Rules, nodes: Vec<Node>) {
        self.rules = rules;
        if self.nodes.renumber(&mut self.step, &nodes) {
            // The parts name nodes by their keys. Only what was told with numbers must be told again: the next round of the
            // replication check renews the report, and the next attempt to promote renews the refusal.
            self.reconciler.forget_report(&mut self.step);
            self.promotion.withdraw_refusal(&mut self.step);
            match self.primary() {
                Some(id) => self.step.act(Action::SetPrimary(Some(id))),
                None if self.primary.is_known() => self.lose_primary(),
                None => {}
            }
            self.nodes.write_status_file(&mut self.step);
        }

        let (removed, added) = self.nodes.replace(nodes);
        for node in removed {
            self.nodes.announce_removal(&mut self.step, &node);
            if self.is_retired {
                continue;
            }
            self.planned.cancel(
                &mut self.step,
                |goal| goal.node() == node.id,
                "the node was removed by a reload",
            );
            if self.primary() == Some(node.id) {
                self.lose_primary();
            }
            self.nodes.write_status_file(&mut self.step);
        }
        for id in added {
            if self.rules.is_managed {
                self.nodes.set_status(&mut self.step, id, NodeStatus::Waiting, "discovered");
                self.nodes.write_status_file(&mut self.step);
            } else {
                // It is unknown whether the new node belongs to the cluster yet, so it waits for the failback or an operator.
                // Transactions from before a removal of the same node may still run there.
                self.nodes.detach_healthy(&mut self.step, id, "added by a reload");
            }
        }
    }

    /// Returns the state of the nodes, to be handed to another process.
    pub fn node_states(&self) -> NodeStates {
        let failed = self.primary.failed(&self.nodes);
        let reason = |node: &Node| {
            if node.is_detached {
                StatusReason::Detached
            } else if failed == Some(node.id) {
                StatusReason::FailedPrimary
            } else if node.is_unseen() && !node.is_usable() {
                StatusReason::Unseen
            } else {
                StatusReason::Other(String::new())
            }
        };
        let nodes = self.nodes().iter().map(|node| (node.id, node.status, reason(node))).collect();
        NodeStates { nodes, primary: self.primary(), hold: self.hold }
    }

    /// Remembers this node as the failed primary, so that it is attached if it comes back before another node is promoted. For a
    /// caller that takes this knowledge over from a process that managed the nodes before.
    pub fn note_failed_primary(&mut self, id: NodeId) {
        self.primary.set_failed(self.nodes.key(id));
    }

    /// Notes that a detached node has not answered when pgbalancer started, and that no saved state tells whether it
    /// was the primary. If it later answers as the only primary, it is treated like a failed primary that has returned.
    pub fn note_unseen(&mut self, id: NodeId) {
        self.nodes.note_unseen(id);
    }

    /// Takes over the state of the nodes as decided by another process.
    pub(super) fn import_states(&mut self, states: NodeStates) {
        // A retired manager copies the hold of the new program. A hold begins before the nodes change, and ends afterwards.
        let copies_hold = self.is_retired && self.hold != states.hold;
        if copies_hold && states.hold != QueryHold::Nothing {
            self.step.act(Action::SetHold(states.hold));
        }
        let failed = self.primary.failed_in(&self.nodes, &states);
        for (id, status, reason) in states.nodes {
            if reason == StatusReason::Unseen && states.primary.is_none() {
                self.note_unseen(id);
            }
            if self.node(id).is_some_and(|node| node.status != status && status != NodeStatus::Unused) {
                self.nodes.set_status(&mut self.step, id, status, reason);
                self.nodes.mark_file_outdated();
            } else if reason == StatusReason::Detached
                && self.node(id).is_some_and(|node| node.status == NodeStatus::Down && !node.is_detached)
            {
                self.nodes.keep_out(&mut self.step, id);
                self.nodes.mark_file_outdated();
            }
        }
        if self.primary() != states.primary {
            self.set_primary(states.primary);
            if let Some(id) = states.primary {
                self.primary.end_search();
                self.switchover.end(&mut self.step, id);
            }
        }
        if let Some(id) = failed {
            self.note_failed_primary(id);
        }
        if copies_hold && states.hold == QueryHold::Nothing {
            self.step.act(Action::SetHold(states.hold));
        }
        if self.is_retired {
            self.hold = states.hold;
        } else if states.hold == QueryHold::Writes {
            // The other process was waiting for a primary, so this manager continues the search.
            self.primary.assume_former(&self.nodes, None);
            self.lose_primary();
        }
    }

    /// Stops managing the nodes, for example because the new program of an upgrade takes over. Work that has
    /// not begun is dropped, so that two processes never run the same failover.
    pub(super) fn retire(&mut self) {
        self.is_retired = true;
        self.change = Default::default();
        self.primary.end_search();
        self.promotion.cancel_retry();
        self.planned.cancel(&mut self.step, |_| true, RETIRED);
        self.switchover.abandon(&mut self.step, RETIRED);
        self.reconciler.refuse_attaches(&mut self.step, RETIRED);
        self.nodes.drop_attaches();
        self.scripts.drop_waiting();
    }
}
