//! Finds standbys that were promoted beside the primary, as in a drill.

use super::Now;
use super::episodes::Episodes;
use super::lag::MAX_PROBE_AGE;
use base::types::NodeId;
use state::shm::{EventKind, IncidentNote, NodeRow, PgRole, TimelineState};

/// Detector for second primaries.
#[derive(Default)]
pub struct SecondPrimaryDetector {
    /// The primary in use, for each promoted node.
    episodes: Episodes<NodeId, NodeId>,
}

impl SecondPrimaryDetector {
    /// Takes the current state of the nodes.
    pub fn update(&mut self, nodes: &[(NodeId, NodeRow)], now: Now) -> Vec<IncidentNote> {
        let primaries = nodes.iter().filter(|(_, NodeRow { probe, .. })| {
            probe.pg_role == PgRole::Primary && now.since(probe.asked_at / 1000) < MAX_PROBE_AGE
        });
        if let Some((primary, used)) = primaries.clone().find(|(_, row)| row.is_primary) {
            for (id, NodeRow { probe, .. }) in primaries {
                if probe.timeline > used.probe.timeline && probe.timeline_state != TimelineState::Superseded {
                    *self.episodes.observe(*id, 0, now) = *primary;
                }
            }
        }
        self.episodes.notes(now, |node, primary| {
            Some(IncidentNote {
                kind: EventKind::SecondPrimary,
                node: Some(*node),
                subject: node.to_string(),
                summary: format!("node {node} was promoted, but the writes stay on node {primary}"),
                cause: format!(
                    "Node {primary} still runs as the primary. Each may have commits that the other one lacks, so run \
                     \"bctl doctor\". To move the writes to node {node}, and lose the later commits of node {primary}, run \
                     \"pcp_promote_node -n {node}\"."
                ),
                ..IncidentNote::default()
            })
        })
    }
}
