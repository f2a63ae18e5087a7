//! Finds standbys that cancel reads for conflicts with recovery.

use super::episodes::Episodes;
use super::{Now, plural};
use base::types::NodeId;
use state::shm::{ConflictOutcome, EventKind, IncidentNote, RecoveryConflicts};

/// Advice on recovery conflicts, shared by `init`, the doctor and the incident report.
pub const FEEDBACK_ADVICE: &str = "hot_standby_feedback = on prevents the conflicts that VACUUM causes. Its price: the primary \
    keeps dead rows while a read on the standby needs them, so tables can grow.";

#[derive(Default)]
struct Conflicts {
    repeated: u64,
    not_repeated: u64,
}

/// Detector for conflicts with recovery.
#[derive(Default)]
pub struct ConflictDetector {
    episodes: Episodes<NodeId, Conflicts>,
}

impl ConflictDetector {
    /// Takes the new conflicts of these nodes.
    pub fn update(
        &mut self,
        conflicts: &RecoveryConflicts,
        nodes: impl IntoIterator<Item = NodeId>,
        now: Now,
    ) -> Vec<IncidentNote> {
        for node in nodes {
            let repeated = conflicts.take(node, ConflictOutcome::RepeatedOnPrimary);
            let not_repeated = conflicts.take(node, ConflictOutcome::NotRepeated);
            if repeated + not_repeated > 0 {
                let known = self.episodes.observe(node, 0, now);
                known.repeated += repeated;
                known.not_repeated += not_repeated;
            }
        }
        self.episodes.notes(now, |node, Conflicts { repeated, not_repeated }| {
            let reads = plural((repeated + not_repeated) as usize, "read");
            Some(IncidentNote {
                kind: EventKind::RecoveryConflict,
                node: Some(*node),
                subject: node.to_string(),
                summary: format!("node {node} cancelled {reads}, {repeated} repeated on the primary"),
                cause: format!("Replay waited for max_standby_streaming_delay. {FEEDBACK_ADVICE}"),
                ..IncidentNote::default()
            })
        })
    }
}
