//! Which node is the primary, which one was before, and the search for a new one (`search.rs`).
//!
//! This part keeps what it is told, and decides two things: which roles the scripts of a failover get, and when a failed primary
//! that answers again counts as returned. It examines no server. That is the job of the *replication check*, the periodic query of
//! each node's role and WAL position (`probe::primary`).

mod search;

use super::nodes::Nodes;
use super::request::{Action, NodeStates};
use super::rules::Rules;
use super::step::Step;
use base::types::NodeId;
use search::Search;
use state::shm::{FailoverReason, NodeKey, NodeStatus, StatusReason};

/// The primary and its history.
#[derive(Debug)]
pub(super) struct Primary {
    current: Option<NodeKey>,
    /// The primary, or the last one.
    last: Option<NodeKey>,
    /// A primary has been known since the start.
    has_existed: bool,
    /// Why the primary was last lost or replaced.
    reason: FailoverReason,
    failed: Option<FailedPrimary>,
    /// Roles before the last change of the primary, until an operator's command has named the new one.
    unconfirmed_change: Option<Roles>,
    /// Roles when the primary went into quarantine; used if the watchdog members agree to detach it later.
    before_quarantine: Option<Roles>,
    search: Option<Search>,
}

/// The primary and the main node at some time, usually before a change.
#[derive(Clone, Copy, Debug)]
pub(super) struct Roles {
    primary: Option<NodeKey>,
    main: Option<NodeKey>,
}

/// The last primary after its failure, or a detached node that was promoted later.
#[derive(Clone, Copy, Debug)]
struct FailedPrimary {
    node: NodeKey,
    /// True if the replication check has reported the node's return since the last script ended.
    is_back: bool,
}

impl Roles {
    pub(super) fn new(nodes: &Nodes, primary: Option<NodeId>, main: Option<NodeId>) -> Roles {
        Roles { primary: primary.map(|id| nodes.key(id)), main: main.map(|id| nodes.key(id)) }
    }

    pub(super) fn primary(self, nodes: &Nodes) -> Option<NodeId> {
        nodes.id(self.primary)
    }

    pub(super) fn main(self, nodes: &Nodes) -> Option<NodeId> {
        nodes.id(self.main)
    }
}

impl Primary {
    pub(super) fn unknown() -> Primary {
        Primary {
            current: None,
            last: None,
            has_existed: false,
            reason: FailoverReason::Roles,
            failed: None,
            unconfirmed_change: None,
            before_quarantine: None,
            search: None,
        }
    }

    pub(super) fn id(&self, nodes: &Nodes) -> Option<NodeId> {
        nodes.id(self.current)
    }

    pub(super) fn is_known(&self) -> bool {
        self.current.is_some()
    }

    /// True if there was a primary, and there is none now.
    pub(super) fn is_lost(&self) -> bool {
        self.has_existed && !self.is_known()
    }

    /// True if a primary has been known since the start.
    pub(super) fn has_existed(&self) -> bool {
        self.has_existed
    }

    /// Returns the primary, or the last one.
    pub(super) fn last(&self, nodes: &Nodes) -> Option<NodeId> {
        nodes.id(self.last)
    }

    pub(super) fn reason(&self) -> FailoverReason {
        self.reason
    }

    pub(super) fn set_reason(&mut self, reason: FailoverReason) {
        self.reason = reason;
    }

    /// Sets the primary. Unless that ends a switchover, the former roles are kept for an operator's command that confirms it.
    pub(super) fn set(
        &mut self,
        step: &mut Step,
        nodes: &mut Nodes,
        primary: Option<NodeId>,
        is_switchover: bool,
    ) {
        let key = primary.map(|id| nodes.key(id));
        if primary.is_some() {
            let last = self.last(nodes);
            if last != primary {
                let before = Roles::new(nodes, last, nodes.main());
                self.unconfirmed_change = (last.is_some() && !is_switchover).then_some(before);
            }
            if self.failed(nodes).is_some() {
                nodes.mark_file_outdated();
            }
            self.last = key;
            self.has_existed = true;
            self.failed = None;
            self.before_quarantine = None;
        }
        if self.current != key {
            self.current = key;
            step.act(Action::SetPrimary(primary));
        }
    }

    /// Records that there was a primary before the start. `last` names it, if no other one is known.
    pub(super) fn assume_former(&mut self, nodes: &Nodes, last: Option<NodeId>) {
        self.has_existed = true;
        self.last = self.last(nodes).or(last).map(|id| nodes.key(id));
    }

    /// True if the primary has replaced another one, and no operator's command has named it yet.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.unconfirmed_change.is_some()
    }

    /// Records that an operator has named the primary. Returns the roles before it, unless it was named before.
    pub(super) fn confirm(&mut self) -> Option<Roles> {
        self.unconfirmed_change.take()
    }

    /// Returns the roles that the scripts for the detach of this node need. A primary that went into quarantine first has lost its
    /// role at that time.
    pub(super) fn roles_before_detach(&self, nodes: &Nodes, id: NodeId) -> Roles {
        let before = self.before_quarantine.filter(|before| before.primary(nodes) == Some(id));
        before.unwrap_or(Roles::new(nodes, self.id(nodes), nodes.main_or_last()))
    }

    /// Records that the primary of these roles was taken out of use, with the status `to`.
    pub(super) fn note_detach(&mut self, rules: &Rules, before: Roles, to: NodeStatus, why: FailoverReason) {
        self.reason = why;
        // A primary that was detached on purpose must not return by itself.
        let has_failed = rules.streaming
            && to == NodeStatus::Down
            && !matches!(why, FailoverReason::Operator | FailoverReason::FalsePrimary);
        self.failed =
            before.primary.filter(|_| has_failed).map(|node| FailedPrimary { node, is_back: false });
        if to == NodeStatus::Quarantine {
            self.before_quarantine = Some(before);
        }
    }

    /// Returns the failed primary, which is attached again if it returns before another node is promoted.
    pub(super) fn failed(&self, nodes: &Nodes) -> Option<NodeId> {
        nodes.id(self.failed.map(|failed| failed.node))
    }

    pub(super) fn set_failed(&mut self, node: NodeKey) {
        self.failed = Some(FailedPrimary { node, is_back: false });
    }

    /// Takes a report that this node runs as the only primary, and returns true if it should be attached as the failed primary.
    /// That needs two reports in a row with `may_attach`, because the first may be based on answers from before the end of a script.
    pub(super) fn confirms_return(&mut self, node: NodeKey, may_attach: bool) -> bool {
        let Some(failed) = self.failed.as_mut().filter(|failed| failed.node == node) else { return false };
        std::mem::replace(&mut failed.is_back, may_attach) && may_attach
    }

    /// Returns the node that has failed as the primary, according to the node states of another process.
    pub(super) fn failed_in(&self, nodes: &Nodes, states: &NodeStates) -> Option<NodeId> {
        if states.primary.is_some() {
            return None;
        }
        // If this member has put the primary into quarantine, only `before_quarantine` still names that node.
        let known = self.id(nodes).or_else(|| self.before_quarantine?.primary(nodes));
        let mut down = states.nodes.iter().filter(|(_, status, _)| *status == NodeStatus::Down);
        let failed = down.find(|(id, _, reason)| {
            *reason == StatusReason::FailedPrimary
                || (known == Some(*id) && *reason != StatusReason::Detached)
        });
        failed.map(|(id, ..)| *id)
    }
}
