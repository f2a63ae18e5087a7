//! Faults of a server that the status of its node does not show. All reports take them from here.

use auth::pgclient::same_server::POOLER;
use base::types::NodeId;
use state::shm::{NodeRow, PgRole, PgStatus, Segment, TimelineState};

/// The most serious fault of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeFault {
    /// The server's data does not match the primary's.
    Diverged(TimelineState),
    /// The server is configured twice, and the other node is used.
    Duplicate,
    /// Its address leads to a pooler in transaction mode, so it is not used.
    Pooler,
    /// The server accepts writes, but another node or none is the primary.
    FalsePrimary,
    /// Its host is silent, or the replication check gets no answer.
    NoAnswer,
    /// The server is a standby that gets no WAL from the primary.
    NotFollowing,
    /// Its writes do not complete.
    DiskStalled,
    /// Statements fail with 53100.
    DiskFull,
}

impl NodeFault {
    /// Returns the fault of a node. One that is not in use has a fault only if its data is wrong.
    pub(super) fn find(segment: &Segment, id: NodeId, row: &NodeRow) -> Option<NodeFault> {
        let probe = &row.probe;
        let is_silent =
            segment.nodes.is_suspect(id) || probe.has_timed_out || probe.pg_status == PgStatus::Down;
        let fault =
            if probe.timeline_state.needs_rebuild() || probe.timeline_state == TimelineState::RolledBack {
                NodeFault::Diverged(probe.timeline_state)
            } else if probe.timeline_state == TimelineState::Duplicate {
                NodeFault::Duplicate
            } else if !row.status.is_used() {
                return None;
            } else if probe.is_pooler {
                NodeFault::Pooler
            } else if is_silent {
                NodeFault::NoAnswer
            } else if probe.diverged && probe.pg_role == PgRole::Primary {
                NodeFault::FalsePrimary
            } else if probe.diverged {
                NodeFault::NotFollowing
            } else if probe.is_stalled {
                NodeFault::DiskStalled
            } else if segment.nodes.has_full_disk(id) {
                NodeFault::DiskFull
            } else {
                return None;
            };
        Some(fault)
    }

    /// Returns the name that reports show as the state of the node.
    pub fn name(self) -> &'static str {
        match self {
            NodeFault::Diverged(_) | NodeFault::FalsePrimary => "diverged",
            NodeFault::Duplicate => "duplicate",
            NodeFault::Pooler => "pooler",
            NodeFault::NoAnswer => "no_answer",
            NodeFault::NotFollowing => "not_following",
            NodeFault::DiskStalled => "disk_stalled",
            NodeFault::DiskFull => "disk_full",
        }
    }

    /// Returns a description, worded to follow "node N".
    pub fn describe(self) -> &'static str {
        match self {
            NodeFault::Diverged(timeline_state) => timeline_state.describe(),
            NodeFault::Duplicate => TimelineState::Duplicate.describe(),
            NodeFault::FalsePrimary => "accepts writes, but is not the primary",
            NodeFault::Pooler => POOLER,
            NodeFault::NoAnswer => "does not answer",
            NodeFault::NotFollowing => "does not follow the primary",
            NodeFault::DiskStalled => "has a disk that completes no writes",
            NodeFault::DiskFull => "has reported a full disk within the last minute",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{nodes, overview};
    use super::*;
    use crate::fixtures::{config, context, segment};
    use state::shm::Probe;

    #[test]
    fn node_with_a_fault_is_not_healthy() {
        let segment = segment(1);
        let config = config("");
        let context = context(&segment, &config);
        let shown = || (nodes(&context)[1].state, overview(&context).healthy_nodes);
        let good = segment.nodes.get(1).probe;
        for (probe, state) in [
            (Probe { timeline_state: TimelineState::Foreign, ..good }, "diverged"),
            (Probe { diverged: true, pg_role: PgRole::Primary, ..good }, "diverged"),
            (Probe { diverged: true, ..good }, "not_following"),
            (Probe { has_timed_out: true, ..good }, "no_answer"),
            (Probe { is_stalled: true, ..good }, "disk_stalled"),
        ] {
            segment.nodes.set_probe(1, probe);
            assert_eq!(shown(), (state, 1));
        }
        segment.nodes.set_probe(1, good);
        assert_eq!(shown(), ("waiting", 2));
        segment.nodes.note_full_disk(1);
        assert_eq!(shown(), ("disk_full", 1));
        segment.nodes.set_suspect(1, true);
        assert_eq!(shown(), ("no_answer", 1));
    }
}
