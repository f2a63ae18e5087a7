//! Tasks on the servers, which `server_control` executes by SQL: promotion, restart as a standby, re-pointing.
//! They replace `failover_command` and `follow_primary_command`, and make a switchover safe.
//!
//! A *fence* is a mark in a server's `primary_conninfo` with which a task has stopped its WAL receiver or its writes, and a standby's
//! *source* is the server from which it streams.

use std::fmt::{self, Display, Formatter};

use crate::failover::nodes::Nodes;
use crate::failover::rules::Rules;
use crate::promotion::QuorumChange;
use base::types::NodeId;

/// The arguments of [`ServerTask::Replace`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// All nodes. A detached one may be the only one with a commit.
    pub nodes: Vec<NodeId>,
    /// Nodes that an operator has detached.
    pub detached: Vec<NodeId>,
    /// The node to promote, if no other one has more WAL.
    pub preferred: Option<NodeId>,
    /// The preferred node is promoted, whatever it lacks.
    pub accepts_loss: bool,
    /// No node other than the preferred one is promoted.
    pub is_exclusive: bool,
}

/// A task on the servers of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerTask {
    /// Checks whether [`ServerTask::Demote`] is possible, and runs the checkpoints that make it short.
    Prepare {
        /// The primary.
        old: NodeId,
        /// The standby to promote.
        new: NodeId,
        /// The standby may lack logical slots of the primary.
        accepts_slot_loss: bool,
    },
    /// Restarts the primary as a standby of `new`. Ends when `new` has replayed all WAL of the primary.
    Demote {
        /// The primary.
        old: NodeId,
        /// The standby to promote.
        new: NodeId,
        /// Command line that restarts the server; empty: the server starts `pg_ctl`.
        restart: String,
    },
    /// Replaces a lost primary by the standby with the most WAL, if that is safe.
    Replace(Replacement),
    /// Promotes the standby of a switchover.
    Promote {
        /// The standby.
        node: NodeId,
    },
    /// Makes the old primary writable again, unless the other node was promoted after all.
    Restore {
        /// The old primary.
        old: NodeId,
        /// The node that was to be promoted.
        new: NodeId,
    },
    /// Lets standbys stream from the new primary.
    Follow {
        /// The standbys.
        nodes: Vec<NodeId>,
        /// The new primary.
        primary: NodeId,
    },
    /// Corrects servers that differ from the wanted state.
    Repair {
        /// The servers.
        nodes: Vec<NodeId>,
        /// The primary.
        primary: NodeId,
        /// Nodes that keep their source, because an operator or a script is in charge of them.
        kept: Vec<NodeId>,
        /// Standbys that need the primary as their source.
        misdirected: Vec<NodeId>,
    },
    /// Sets `synchronous_standby_names`.
    SetQuorum(QuorumChange),
}

impl Display for ServerTask {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            ServerTask::Prepare { new, .. } => write!(f, "check before the switchover to node {new}"),
            ServerTask::Demote { old, .. } => write!(f, "restart of node {old} as a standby"),
            ServerTask::Replace(_) => write!(f, "replacement of the primary"),
            ServerTask::Promote { node } => write!(f, "promotion of node {node}"),
            ServerTask::Restore { old, .. } => write!(f, "return to node {old}"),
            ServerTask::Follow { primary, .. } => write!(f, "change of the standbys to node {primary}"),
            ServerTask::Repair { nodes, .. } => write!(f, "repair of nodes {nodes:?}"),
            ServerTask::SetQuorum(change) => {
                write!(f, "change of the synchronous standbys of node {}", change.node)
            }
        }
    }
}

impl ServerTask {
    pub(in crate::failover) fn promotes(&self) -> bool {
        matches!(self, ServerTask::Replace(_) | ServerTask::Promote { .. })
    }

    /// True if the running task has lost its purpose: the check for a cancelled switchover, or a promotion after a primary was found.
    /// Such a promotion could create a second primary.
    pub(in crate::failover) fn is_needless(&self, primary: Option<NodeId>, has_planned_change: bool) -> bool {
        match self {
            ServerTask::Prepare { .. } => !has_planned_change,
            ServerTask::Promote { node } => primary.is_some_and(|primary| primary != *node),
            // A task that may promote only its preferred node goes on if that node is the primary now. It must still
            // remove the node's fence, since no periodic repair may follow without `failover_by_sql`.
            ServerTask::Replace(task) => {
                primary.is_some() && !(task.is_exclusive && primary == task.preferred)
            }
            _ => false,
        }
    }
}

impl Replacement {
    /// Returns the arguments for a failover by SQL. Without `failover_by_sql`, we act only on an operator's command, so no node other
    /// than `preferred` may be promoted.
    pub(in crate::failover) fn new(rules: &Rules, nodes: &Nodes, preferred: Option<NodeId>) -> Replacement {
        Replacement {
            nodes: nodes.select(|_| true),
            detached: nodes.select(|node| node.is_detached),
            preferred,
            accepts_loss: false,
            is_exclusive: !rules.failover_by_sql,
        }
    }
}
