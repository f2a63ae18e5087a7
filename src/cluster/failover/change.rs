//! The *change*: all detaches, attaches and promotions that overlap in time. They are finished together, when no script is left and
//! the search for a primary has ended. Only then is it known which primary the other nodes must follow.

use super::nodes::Nodes;
use super::primary::Roles;
use super::step::Step;
use base::log::Level;
use base::types::NodeId;
use state::shm::NodeKey;

/// The change in progress, if it is open. Each method that adds to it opens it.
#[derive(Debug, Default)]
pub(super) struct Change {
    is_open: bool,
    /// In the order in which they began.
    parts: Vec<(ChangeKind, NodeKey)>,
    /// Roles before the change, if the other nodes may have to follow a new primary.
    before: Option<Roles>,
    /// An operator has named the new primary.
    is_promotion: bool,
}

/// What has happened to a node, for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChangeKind {
    Failover,
    Quarantine,
    Failback,
    Promotion,
}

impl Change {
    pub(super) fn is_open(&self) -> bool {
        self.is_open
    }

    pub(super) fn is_promotion(&self) -> bool {
        self.is_promotion
    }

    pub(super) fn before(&self) -> Option<Roles> {
        self.before
    }

    pub(super) fn open(&mut self) {
        self.is_open = true;
    }

    pub(super) fn add(&mut self, kind: ChangeKind, node: NodeKey) {
        self.open();
        self.is_promotion |= kind == ChangeKind::Promotion;
        self.parts.push((kind, node));
    }

    /// Sets the roles before the change. With `None`, no node is made to follow the new primary.
    pub(super) fn set_before(&mut self, before: Option<Roles>) {
        self.open();
        self.before = before;
    }

    /// Turns the detach of the old primary into its attach. The standbys still follow it.
    pub(super) fn go_back_to(&mut self, old: NodeKey) {
        self.before = None;
        self.parts.retain(|(_, node)| *node != old);
        self.add(ChangeKind::Failback, old);
    }

    /// Logs the result, and closes the change.
    pub(super) fn finish(&mut self, step: &mut Step, nodes: &Nodes, primary: Option<NodeId>) {
        let number = primary.map_or("-1".to_owned(), |id| id.to_string());
        step.log(Level::Log, format!("failover: set new primary node: {number}"));
        if let Some(main) = nodes.main() {
            step.log(Level::Log, format!("failover: set new main node: {main}"));
        }
        for (kind, node) in std::mem::take(self).parts {
            // A reload may have removed the node.
            let Some(id) = nodes.id(Some(node)) else { continue };
            let place = nodes.address_text(id);
            let text = match kind {
                ChangeKind::Failover => format!("=== Failover done. shutdown {place} ==="),
                ChangeKind::Quarantine => format!("=== Quarantine done. shutdown {place} ==="),
                ChangeKind::Failback => format!("=== Failback done. reconnect {place} ==="),
                ChangeKind::Promotion => format!("=== Promotion done. promoted {place} ==="),
            };
            step.log(Level::Log, text);
        }
    }
}
