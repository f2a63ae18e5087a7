//! Attaches nodes, that is, puts them into use again: on request, or automatically if a node is streaming and
//! `auto_failback` is on, or if a failed primary has restarted.
//!
//! The *reports* come from the periodic checks of the servers. A node in *quarantine* is one that only this pgbalancer
//! instance has stopped using, because the other instances have not confirmed its failure. The *main node* is the
//! usable node with the lowest ID.

use super::manager::{ChangeKind, Manager, NodeChange, unknown_node};
use super::request::{Action, Command, Reply};
use super::scripts::Job;
use base::log::Level;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::NodeStatus;

/// The last primary after its failure, or a detached node that was promoted later.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedPrimary {
    node: NodeId,
    /// True if the replication check has reported the node's return since the last script ended.
    is_back: bool,
}

impl FailedPrimary {
    pub(super) fn new(node: NodeId) -> FailedPrimary {
        FailedPrimary { node, is_back: false }
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }
}

impl Manager {
    /// Remembers this node as the failed primary, so that `on_primary_returned` attaches it if it comes back before
    /// another node is promoted. Also used to take that knowledge over from a process that managed the nodes before.
    pub fn note_failed_primary(&mut self, id: NodeId) {
        self.failed_primary = Some(FailedPrimary::new(id));
    }

    /// Notes that a detached node has not answered when pgbalancer started, and that no saved state tells whether it
    /// was the primary. If it later answers as the only primary, it is treated like a failed primary that has returned.
    pub fn note_unseen(&mut self, id: NodeId) {
        if !self.unseen.contains(&id) {
            self.unseen.push(id);
        }
    }

    /// Handles the report that a detached node runs as the only primary. It is attached if it is the failed
    /// primary and no other node was promoted, or if it was promoted later (`is_latest`). Nothing else could
    /// serve writes, so this does not depend on `auto_failback`.
    pub(super) fn on_primary_returned(&mut self, id: NodeId, is_latest: bool, by: ProcessId) -> Reply {
        let Some(node) = self.node(id) else { return unknown_node(id) };
        let is_down = node.status == NodeStatus::Down;
        let is_detached = node.is_detached;
        let is_known = self.failed_primary.is_some_and(|failed| failed.node == id);
        let is_free = self.primary.is_none() && self.switchover.is_none();

        // We may not have seen this node fail, for example if that happened before our start. It still
        // qualifies, unless an operator has detached it, or a switchover is replacing it.
        if (is_latest || self.unseen.contains(&id)) && !is_detached && !is_known && is_free {
            self.note_failed_primary(id);
        }

        // While a script runs, it may be promoting another node, and attaching this one would give us two
        // primaries.
        let may_attach =
            is_down && self.primary.is_none() && self.scripts.are_all_idle() && self.attaches.is_empty();
        let Some(failed) = self.failed_primary.as_mut().filter(|failed| failed.node == id) else {
            return Reply::Done;
        };
        // Two reports are required, because the first may be based on answers from before the end of the
        // script.
        if !std::mem::replace(&mut failed.is_back, may_attach) || !may_attach {
            return Reply::Done;
        }
        self.log(Level::Log, format!("node {id} is the primary again: attaching it"));
        self.attach(id, by)
    }

    /// Handles the report that a node answers which is not in normal use. A node in quarantine returns at
    /// once, because the cluster has never detached it. A detached node returns only if it `streams` from the
    /// primary, so that it cannot serve data that has diverged.
    pub(super) fn on_node_responding(&mut self, id: NodeId, streams: bool, by: ProcessId) -> Reply {
        let Some(node) = self.node(id) else { return unknown_node(id) };
        match node.status {
            NodeStatus::Waiting => self.set_status(id, NodeStatus::Up, ""),
            NodeStatus::Quarantine => {
                self.log_request(format!("received failback request for node_id: {id} from pid [{by}]"));
                let text = format!(
                    "failback request from pid [{by}] is changed to update status request because node_id: {id} was \
                     quarantined"
                );
                self.log(Level::Log, text);
                self.fail_back(id);
            }
            NodeStatus::Down if streams && self.can_auto_failback(id) => {
                self.failback_from.insert(id, self.now + self.rules.failback_interval());
                self.log(Level::Log, format!("request auto failback, node id:{id}"));
                return self.attach(id, by);
            }
            NodeStatus::Down if streams && self.has_returned(id) => {
                self.log(Level::Log, format!("node {id} streams from the new primary: attaching it"));
                return self.attach(id, by);
            }
            NodeStatus::Down | NodeStatus::Up | NodeStatus::Unused => {}
        }
        Reply::Done
    }

    /// True if the node is the old primary of a switchover, and attaching it now disturbs no other change or script.
    /// Such a node is attached as a standby even without `auto_failback`.
    fn has_returned(&self, id: NodeId) -> bool {
        let has_script = !self.rules.follow_primary_command.is_empty();
        self.returning == Some(id)
            && self.primary.is_some()
            && self.change.is_none()
            && self.scripts.is_idle()
            && !(has_script && self.scripts.is_following())
    }

    /// True if a failed standby may be attached without an operator. A failover that pgbalancer makes itself
    /// (`failover_by_sql`) needs standbys, so it implies `auto_failback`. So does the loss of all nodes
    /// (`lost_together`), which this host's network may have caused. Nothing is attached while a change is in progress
    /// or scripts are setting up nodes.
    fn can_auto_failback(&self, id: NodeId) -> bool {
        (self.rules.auto_failback || self.rules.promotes_by_sql() || self.lost_together.contains(&id))
            && self.rules.streaming
            && self.primary.is_some()
            && !self.is_busy()
            && self.node(id).is_some_and(|node| !node.is_detached)
            && self.failback_from.get(&id).is_none_or(|from| self.now >= *from)
    }

    /// Queues the node to be attached as soon as no failover or failback script runs.
    pub(super) fn attach(&mut self, id: NodeId, by: ProcessId) -> Reply {
        if self.node(id).is_none() {
            return unknown_node(id);
        }
        self.log_request(format!("received failback request for node_id: {id} from pid [{by}]"));
        if !self.attaches.contains(&id) {
            self.attaches.push_back(id);
        }
        Reply::Done
    }

    /// Puts a detached or quarantined node into use again. `failback_command` runs only for a detached one.
    pub(super) fn fail_back(&mut self, id: NodeId) {
        let Some(node) = self.node(id) else { return };
        let status = node.status;
        let code = node.status_code();
        let place = node.address_text();
        if !matches!(status, NodeStatus::Down | NodeStatus::Quarantine) {
            let text = format!(
                "invalid failback request, status: [{code}] of node id : {id} is invalid for failback"
            );
            return self.log(Level::Log, text);
        }
        self.returning = self.returning.filter(|returning| *returning != id);
        self.lost_together.retain(|lost| *lost != id);
        self.log(Level::Log, format!("=== Starting fail back. reconnect {place} ==="));
        if let Some(up) = self.nodes.iter().find(|node| node.is_usable()) {
            let text = format!("Node {} is not down (status: {})", up.id, up.status_code());
            self.log(Level::Log, text);
        }
        let main = self.main().or(self.last_main);
        // Becomes `Up` with the first successful connection.
        self.set_status(id, NodeStatus::Waiting, "attached");
        if self.rules.replicates {
            self.set_primary(self.main());
        }
        self.write_status_file();
        self.act(Action::CheckNodes);
        self.change().node_changes.push(NodeChange { kind: ChangeKind::Failback, node: id });
        if status == NodeStatus::Down {
            // As in pgpool-II, the main node is passed to the script if there is no primary.
            let primary = self.primary.or(main);
            self.scripts.add(Job { command: Command::Failback, node: id, main, primary, target: None });
        }
        // The attached node may be the missing primary, or a standby that can be promoted. So the search
        // starts again.
        if self.primary.is_none() && self.had_primary {
            self.lose_primary();
            if self.rules.promotes_by_sql() && self.successor.is_none() {
                self.retry_promotion_later();
            }
        }
    }
}
