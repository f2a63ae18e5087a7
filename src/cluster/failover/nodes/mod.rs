//! The configured nodes: their statuses, what is remembered about each of them, and the queue of those to attach.
//!
//! This part changes a status when it is told to, and says whether a node's own facts allow a detach or an automatic attach. It knows
//! nothing about roles. The *main node* is the usable node with the lowest ID.
//!
//! A new fact about a node goes into `Facts` (`node.rs`). It then stays with its server when a reload changes the node numbers, and
//! ends when the node is removed. Other parts that must name a node keep its [`NodeKey`].

mod node;

use std::collections::VecDeque;
use std::time::Duration;

use super::request::Action;
use super::rules::Rules;
use super::step::{Decision, Step};
use base::log::Level;
use base::net::ServerAddress;
use base::sys::process::ProcessId;
use base::types::NodeId;
use node::Facts;
use state::shm::{Cause, NodeAddresses, NodeKey, NodeKeys, NodeStatus, Renumbering, StatusReason};

pub use node::Node;

/// Minimum interval per node between log messages about a refused detach. Many sessions may report the same node at once.
const DENIAL_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The nodes, in order of node ID.
#[derive(Debug, Default)]
pub(super) struct Nodes {
    list: Vec<Node>,
    keys: NodeKeys,
    /// The last main node, kept while no node is usable.
    last_main: Option<NodeKey>,
    /// Nodes to attach as soon as no script is running.
    attaches: VecDeque<NodeKey>,
    /// The status file must be written at the end of the step.
    is_file_outdated: bool,
}

impl Nodes {
    pub(super) fn new(list: Vec<Node>) -> Nodes {
        let list = list.into_iter().map(|node| Node { facts: Facts::default(), ..node }).collect();
        let mut nodes = Nodes { list, ..Nodes::default() };
        nodes.last_main = nodes.main().map(|id| nodes.key(id));
        nodes
    }

    pub(super) fn all(&self) -> &[Node] {
        &self.list
    }

    /// Returns the IDs of the nodes that match.
    pub(super) fn select(&self, is_match: impl Fn(&Node) -> bool) -> Vec<NodeId> {
        self.list.iter().filter(|node| is_match(node)).map(|node| node.id).collect()
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&Node> {
        self.list.iter().find(|node| node.id == id)
    }

    /// Returns the node that a request names, or the refusal of that request.
    pub(super) fn require(&self, id: NodeId) -> Result<&Node, String> {
        self.get(id).ok_or_else(|| format!("there is no node {id}"))
    }

    pub(super) fn key(&self, id: NodeId) -> NodeKey {
        self.keys.key(id)
    }

    /// Returns the current number of a node; `None` without a key, or if a renumbering has removed the node.
    pub(super) fn id(&self, key: Option<NodeKey>) -> Option<NodeId> {
        self.keys.id(key?)
    }

    pub(super) fn is_usable(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(Node::is_usable)
    }

    pub(super) fn main(&self) -> Option<NodeId> {
        self.list.iter().find(|node| node.is_usable()).map(|node| node.id)
    }

    /// Returns the main node, or the last one if no node is usable.
    pub(super) fn main_or_last(&self) -> Option<NodeId> {
        self.main().or(self.id(self.last_main))
    }

    pub(super) fn address_text(&self, id: NodeId) -> String {
        self.get(id).map(Node::address_text).unwrap_or_default()
    }

    fn update(&mut self, id: NodeId, change: impl FnOnce(&mut Facts)) {
        if let Some(node) = self.list.iter_mut().find(|node| node.id == id) {
            change(&mut node.facts);
        }
    }
}

/// Statuses.
impl Nodes {
    pub(super) fn set_status(
        &mut self,
        step: &mut Step,
        id: NodeId,
        status: NodeStatus,
        reason: impl Into<StatusReason>,
    ) {
        self.change_status(step, id, status, reason.into(), false);
    }

    /// Detaches a node that is healthy, so that running reads may finish there.
    pub(super) fn detach_healthy(&mut self, step: &mut Step, id: NodeId, reason: &str) {
        self.change_status(step, id, NodeStatus::Down, reason.into(), true);
        self.write_status_file(step);
    }

    /// Marks a node that is down as detached by an operator. That overrules every earlier reason to attach it.
    pub(super) fn keep_out(&mut self, step: &mut Step, id: NodeId) {
        let key = self.key(id);
        self.attaches.retain(|it| *it != key);
        self.update(id, |facts| facts.is_returning = false);
        self.set_status(step, id, NodeStatus::Down, StatusReason::Detached);
    }

    fn change_status(
        &mut self,
        step: &mut Step,
        id: NodeId,
        status: NodeStatus,
        reason: StatusReason,
        is_healthy: bool,
    ) {
        self.last_main = self.main_or_last().map(|id| self.key(id));
        if let Some(node) = self.list.iter_mut().find(|node| node.id == id) {
            node.status = status;
            node.is_detached = status == NodeStatus::Down && reason == StatusReason::Detached;
            let detached_by_operator = is_healthy || node.is_detached;
            step.act(Action::SetStatus { node: id, status, reason, detached_by_operator });
        }
    }

    /// Writes the status file, unless all nodes are down: the next start could not use such a file.
    pub(super) fn write_status_file(&self, step: &mut Step) {
        match self.main() {
            Some(_) => step.act(Action::WriteStatusFile),
            None => {
                step.log(Level::Warning, "All the DB nodes are in down status and skip writing status file.")
            }
        }
    }

    /// Lets `write_outdated_file` write the status file, so that waiting sessions learn of the changes first.
    pub(super) fn mark_file_outdated(&mut self) {
        self.is_file_outdated = true;
    }

    pub(super) fn write_outdated_file(&mut self, step: &mut Step) {
        if std::mem::take(&mut self.is_file_outdated) {
            self.write_status_file(step);
        }
    }
}

/// Detaching.
impl Nodes {
    /// Refuses a detach if the node has `DISALLOW_TO_FAILOVER`.
    pub(super) fn check_failover_allowed(&mut self, step: &mut Step, id: NodeId, by: ProcessId) -> Decision {
        if self.get(id).is_none_or(|node| node.allow_to_failover) {
            return Ok(());
        }
        let text = format!(
            "degenerate backend request for node_id: {id} from pid [{by}] is canceled because failover is \
             disallowed on the node"
        );
        self.deny_detach(step, id, text)
    }

    /// Applies `DISALLOW_TO_FAILOVER` to a failure. A node with missing data would return wrong results, so the flag does not keep it.
    pub(super) fn check_failure(
        &mut self,
        step: &mut Step,
        id: NodeId,
        cause: Cause,
        by: ProcessId,
    ) -> Decision {
        if cause == Cause::Differs { Ok(()) } else { self.check_failover_allowed(step, id, by) }
    }

    /// Refuses an operator's detach if the node is unknown, is detached already, or has `DISALLOW_TO_FAILOVER`.
    pub(super) fn check_detachable(&mut self, step: &mut Step, id: NodeId, by: ProcessId) -> Decision {
        let node = self.require(id)?;
        if node.is_down() {
            return Err(node.not_valid_for_failover());
        }
        self.check_failover_allowed(step, id, by)
    }

    /// Refuses a detach with this text, and logs it unless that has just been done.
    pub(super) fn deny_detach(&mut self, step: &mut Step, id: NodeId, text: String) -> Decision {
        let now = step.now();
        self.update(id, |facts| {
            if facts.denied_at.is_none_or(|at| now.saturating_sub(at) >= DENIAL_LOG_INTERVAL) {
                facts.denied_at = Some(now);
                step.log(Level::Log, text.as_str());
            }
        });
        Err(text)
    }

    /// Notes that the last usable node has failed.
    pub(super) fn note_all_lost(&mut self) {
        self.list.iter_mut().for_each(|node| node.facts.is_lost_with_all = true);
    }

    pub(super) fn note_unseen(&mut self, id: NodeId) {
        self.update(id, |facts| facts.is_unseen = true);
    }

    pub(super) fn forget_unseen(&mut self) {
        self.list.iter_mut().for_each(|node| node.facts.is_unseen = false);
    }
}

/// Attaching.
impl Nodes {
    /// Names the old primary of a switchover, or with `None` ends that role.
    pub(super) fn set_returning(&mut self, id: Option<NodeId>) {
        self.list.iter_mut().for_each(|node| node.facts.is_returning = id == Some(node.id));
    }

    pub(super) fn note_auto_failback(&mut self, step: &mut Step, rules: &Rules, id: NodeId) {
        self.update(id, |facts| facts.failback_from = step.now() + rules.failback_interval());
        step.log(Level::Log, format!("request auto failback, node id:{id}"));
    }

    /// Sets until when the node is watched for being a rival; `None` ends that.
    pub(super) fn watch_for_rivalry(&mut self, id: NodeId, until: Option<Duration>) {
        self.update(id, |facts| facts.watched_until = until);
    }

    /// Logs the request to attach a node, and queues it.
    pub(super) fn request_attach(&mut self, step: &mut Step, id: NodeId, by: ProcessId) -> Decision {
        self.require(id)?;
        step.log_request("failback", id, by);
        if !self.awaits_attach(id) {
            self.queue_attach(id);
        }
        Ok(())
    }

    pub(super) fn queue_attach(&mut self, id: NodeId) {
        self.attaches.push_back(self.key(id));
    }

    pub(super) fn awaits_attach(&self, id: NodeId) -> bool {
        self.attaches.contains(&self.key(id))
    }

    pub(super) fn has_attaches(&self) -> bool {
        !self.attaches.is_empty()
    }

    pub(super) fn next_attach(&mut self) -> Option<NodeId> {
        let key = self.attaches.pop_front();
        self.id(key)
    }

    pub(super) fn drop_attaches(&mut self) {
        self.attaches.clear();
    }

    /// Puts a detached or quarantined node into use, and returns its former status. Returns `None` for any other node.
    pub(super) fn attach(&mut self, step: &mut Step, id: NodeId) -> Option<NodeStatus> {
        let node = self.get(id)?;
        let status = node.status;
        if !matches!(status, NodeStatus::Down | NodeStatus::Quarantine) {
            let code = node.status_code();
            let text = format!(
                "invalid failback request, status: [{code}] of node id : {id} is invalid for failback"
            );
            step.log(Level::Log, text);
            return None;
        }
        step.log(Level::Log, format!("=== Starting fail back. reconnect {} ===", node.address_text()));
        if let Some(up) = self.list.iter().find(|node| node.is_usable()) {
            step.log(Level::Log, format!("Node {} is not down (status: {})", up.id, up.status_code()));
        }
        self.update(id, |facts| {
            facts.is_returning = false;
            facts.is_lost_with_all = false;
        });
        // It becomes `Up` with the first successful connection.
        self.set_status(step, id, NodeStatus::Waiting, "attached");
        Some(status)
    }
}

/// Reloads.
impl Nodes {
    /// If servers have other numbers in the reloaded list, moves the nodes there, drops the removed ones, and returns true. The
    /// supervisor has moved the statuses in shared memory.
    pub(super) fn renumber(&mut self, step: &mut Step, reloaded: &[Node]) -> bool {
        let Some(renumbering) = Renumbering::between(&addresses(&self.list), &addresses(reloaded)) else {
            return false;
        };
        self.keys.renumber(&renumbering);
        for node in std::mem::take(&mut self.list) {
            match renumbering.new_id(node.id) {
                Some(id) => self.list.push(Node { id, ..node }),
                None => node.log_removal(step),
            }
        }
        self.list.sort_by_key(|node| node.id);
        step.log(Level::Log, format!("a reload has renumbered the nodes: {renumbering}"));
        true
    }

    /// Takes the reloaded list, after `renumber`. Returns the nodes that are no longer configured, and the IDs of the new ones.
    pub(super) fn replace(&mut self, reloaded: Vec<Node>) -> (Vec<Node>, Vec<NodeId>) {
        let mut known = std::mem::replace(&mut self.list, reloaded);
        let mut added = Vec::new();
        for node in &mut self.list {
            match known.extract_if(.., |known| known.id == node.id).next() {
                Some(known) => {
                    node.status = known.status;
                    node.is_detached = known.is_detached;
                    node.facts = known.facts;
                }
                None => added.push(node.id),
            }
        }
        (known, added)
    }

    /// Publishes that a node is no longer configured. Running transactions may finish there.
    pub(super) fn announce_removal(&mut self, step: &mut Step, node: &Node) {
        node.log_removal(step);
        let reason = "removed by a reload".into();
        step.act(Action::SetStatus {
            node: node.id,
            status: NodeStatus::Unused,
            reason,
            detached_by_operator: false,
        });
        let key = self.key(node.id);
        self.attaches.retain(|it| *it != key);
    }
}

fn addresses(nodes: &[Node]) -> NodeAddresses {
    nodes.iter().map(|node| (node.id, ServerAddress::new(&node.host, node.port))).collect()
}
