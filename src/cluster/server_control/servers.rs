//! The interface between the procedures of a failover and the servers, which may be real or simulated.

use std::time::Duration;

use crate::probe::CheckedNode;
use crate::promotion::{Change, Record};
use base::types::NodeId;

/// Why a change is not known to be done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeError {
    pub node: NodeId,
    pub text: String,
    /// The server has answered with an error. Otherwise the change may have been made, or may still be made.
    pub is_refused: bool,
}

/// Access to all configured servers. Each call has a time limit, and works on its nodes in parallel.
pub trait Servers {
    /// Queries these nodes. A reply is `Failed` only if the host tells that no server runs, `Refused` if a server
    /// refuses the login, and otherwise `TimedOut`.
    fn observe(&mut self, nodes: &[NodeId]) -> Vec<CheckedNode>;

    /// Makes the changes without waiting for their effect, and returns those that have failed.
    fn apply(&mut self, changes: &[(NodeId, Change)]) -> Vec<ChangeError>;

    /// Returns the time that the lost primary still has for its start, after a clean shutdown or with a permit.
    fn restart_time(&self) -> Duration;

    /// Keeps the lost primary from getting a permit to start. Returns false if it has one.
    fn claim_promotion(&mut self) -> bool;

    /// Returns the time since any origin.
    fn now(&self) -> Duration;

    /// Lets time pass.
    fn sleep(&mut self, time: Duration);

    /// Writes a line to the log.
    fn say(&mut self, text: &str);
}

/// The latest reply of each node.
pub(super) struct Observations<'a> {
    pub(super) servers: &'a mut dyn Servers,
    pub(super) nodes: Vec<CheckedNode>,
}

impl<'a> Observations<'a> {
    /// Queries the nodes, and keeps one for each server: for that of `primary`, this one.
    pub(super) fn new(
        servers: &'a mut dyn Servers,
        nodes: &[NodeId],
        record: &Record,
        primary: Option<NodeId>,
    ) -> Observations<'a> {
        Observations { nodes: record.clone().without_duplicates(&servers.observe(nodes), primary), servers }
    }

    /// Ends what blocks the replay on these nodes, if anything does.
    pub(super) fn unblock(&mut self, nodes: &[NodeId]) {
        let blocked = self.select(|node| node.is_blocked() && nodes.contains(&node.id()));
        self.change(&blocked, Change::Unblock);
    }

    pub(super) fn node(&self, id: NodeId) -> Option<&CheckedNode> {
        self.nodes.iter().find(|node| node.id() == id)
    }

    /// Returns the nodes that meet a condition.
    pub(super) fn select(&self, condition: impl Fn(&CheckedNode) -> bool) -> Vec<NodeId> {
        self.nodes.iter().filter(|node| condition(node)).map(CheckedNode::id).collect()
    }

    /// Queries these nodes again.
    pub(super) fn refresh(&mut self, nodes: &[NodeId]) {
        for new in self.servers.observe(nodes) {
            if let Some(old) = self.nodes.iter_mut().find(|old| old.id() == new.id()) {
                *old = new;
            }
        }
    }

    /// Makes the same change on several nodes, and logs failures.
    pub(super) fn change(&mut self, nodes: &[NodeId], change: Change) -> Vec<ChangeError> {
        let changes: Vec<(NodeId, Change)> = nodes.iter().map(|node| (*node, change)).collect();
        let errors = self.servers.apply(&changes);
        for ChangeError { node, text, .. } in &errors {
            self.servers.say(&format!("could not change node {node}: {text}"));
        }
        errors
    }
}
