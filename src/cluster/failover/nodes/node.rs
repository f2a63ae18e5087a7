//! One node: its configuration, its status, and the facts that the manager remembers about it.

use std::time::Duration;

use crate::failover::rules::Rules;
use crate::failover::step::Step;
use base::log::Level;
use base::types::NodeId;
use state::config::Config;
use state::shm::NodeStatus;

/// A configured node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Node ID.
    pub id: NodeId,
    /// Host name, address, or directory of the Unix socket.
    pub host: String,
    /// Port.
    pub port: u16,
    /// `backend_data_directoryN`; may be empty.
    pub data_directory: String,
    /// The node may be detached (`ALLOW_TO_FAILOVER`).
    pub allow_to_failover: bool,
    /// Current status.
    pub status: NodeStatus,
    /// An operator has detached the node, so it is not attached automatically.
    pub is_detached: bool,
    pub(in crate::failover) facts: Facts,
}

/// What the manager remembers about a node. Only `Nodes` changes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::failover) struct Facts {
    pub(super) is_unseen: bool,
    pub(super) is_lost_with_all: bool,
    pub(super) is_returning: bool,
    /// Earliest time of the next `auto_failback`.
    pub(super) failback_from: Duration,
    /// When the log last said that the node must not be detached.
    pub(super) denied_at: Option<Duration>,
    pub(super) watched_until: Option<Duration>,
}

impl Node {
    /// Creates a node in status `Waiting` that may be detached.
    pub fn named(id: NodeId, host: &str, port: u16) -> Node {
        Node {
            id,
            host: host.to_owned(),
            port,
            data_directory: String::new(),
            allow_to_failover: true,
            status: NodeStatus::Waiting,
            is_detached: false,
            facts: Facts::default(),
        }
    }

    /// Returns the configured nodes in order of node ID, with the statuses that `status` returns.
    pub fn configured(config: &Config, status: impl Fn(NodeId) -> NodeStatus) -> Vec<Node> {
        let node = |backend: state::config::Backend| Node {
            id: backend.id,
            data_directory: backend.data_directory,
            allow_to_failover: backend.allow_to_failover,
            status: status(backend.id),
            ..Node::named(backend.id, &backend.hostname, backend.port)
        };
        config.backends().into_iter().map(node).collect()
    }

    /// True if sessions may use the node.
    pub fn is_usable(&self) -> bool {
        matches!(self.status, NodeStatus::Waiting | NodeStatus::Up)
    }

    /// True if the node is out of use for all members, so that there is nothing left to detach.
    pub(in crate::failover) fn is_down(&self) -> bool {
        matches!(self.status, NodeStatus::Down | NodeStatus::Unused)
    }

    /// True if the node has not answered at the start, and no primary was found since. It may be the primary, so writes wait.
    pub(in crate::failover) fn is_unseen(&self) -> bool {
        self.facts.is_unseen
    }

    /// True if the node is the old primary of a switchover, which is attached as soon as it streams from the new one.
    pub(in crate::failover) fn is_returning(&self) -> bool {
        self.facts.is_returning
    }

    /// Returns until when the node, which an operator has just attached, is watched for being a rival of the primary.
    pub(in crate::failover) fn watched_until(&self) -> Option<Duration> {
        self.facts.watched_until
    }

    /// True if nothing about this node forbids attaching it as a standby without an operator.
    ///
    /// A failover that pgbalancer makes itself needs standbys, so `failover_by_sql` implies `auto_failback`. So does the loss of all
    /// nodes, which this host's network may have caused.
    pub(in crate::failover) fn may_fail_back(&self, rules: &Rules, now: Duration) -> bool {
        (rules.auto_failback || rules.promotes_by_sql() || self.facts.is_lost_with_all)
            && rules.streaming
            && !self.is_detached
            && now >= self.facts.failback_from
    }

    /// Returns pgpool-II's refusal of a detach or switchover that names a node which is not in use.
    pub(in crate::failover) fn not_valid_for_failover(&self) -> String {
        let id = self.id;
        let status = self.status_code();
        format!(
            "invalid degenerate backend request, node id : {id} status: [{status}] is not valid for failover"
        )
    }

    pub(super) fn log_removal(&self, step: &mut Step) {
        step.log(Level::Log, format!("node {} at {} was removed by a reload", self.id, self.address_text()));
    }

    /// Host and port in the format of pgpool-II's log.
    pub(super) fn address_text(&self) -> String {
        format!("host {}({})", self.host, self.port)
    }

    /// Status number in pgpool-II's messages.
    pub(in crate::failover) fn status_code(&self) -> u8 {
        match self.status {
            NodeStatus::Unused => 0,
            NodeStatus::Waiting => 1,
            NodeStatus::Up => 2,
            NodeStatus::Down | NodeStatus::Quarantine => 3,
        }
    }
}
