//! Finds standbys that lag.
//!
//! PostgreSQL's `replay_lag` needs the application name of the standby, and stands still while replay is paused. So the lag
//! is the time since the primary had the oldest WAL position that the standby lacks.

use super::episodes::Episodes;
use super::{Now, duration_text};
use base::types::NodeId;
use state::shm::{EventKind, IncidentNote, NodeRow, PgRole, Probe};

/// Lag in milliseconds that is an incident.
const LONG_LAG: u64 = 10_000;

/// Age in milliseconds at which a result of the replication check says nothing about the present.
pub(super) const MAX_PROBE_AGE: u64 = 60_000;

/// Positions that are kept. Then every second one is dropped, which makes a long lag less exact.
const MAX_POSITIONS: usize = 4096;

/// Detector for lagging standbys. Its notes have no cause, because only the servers know it.
#[derive(Default)]
pub struct LagDetector {
    /// Node, system identifier and timeline of the positions.
    source: (NodeId, u64, u32),
    /// Positions of the primary, each with the time when it was first seen.
    positions: Vec<(u64, u64)>,
    /// The longest lag of each node.
    episodes: Episodes<NodeId, u64>,
}

impl LagDetector {
    /// Takes the current state of the nodes.
    pub fn update(&mut self, nodes: &[(NodeId, NodeRow)], now: Now) -> Vec<IncidentNote> {
        let checked = nodes.iter().filter(|(_, NodeRow { status, probe, .. })| {
            status.is_used() && probe.asked_at != 0 && now.since(probe.asked_at / 1000) < MAX_PROBE_AGE
        });
        if let Some((id, primary)) = checked.clone().find(|(_, row)| row.is_primary) {
            self.add_position(*id, &primary.probe);
        }
        for (id, NodeRow { probe, .. }) in checked {
            if probe.pg_role == PgRole::Standby
                && !probe.timeline_state.needs_rebuild()
                && let Some(lag) = self.long_lag(probe)
            {
                let longest = self.episodes.observe(*id, lag, now);
                *longest = lag.max(*longest);
            }
        }
        self.episodes.notes(now, |node, longest| {
            Some(IncidentNote {
                kind: EventKind::Lag,
                node: Some(*node),
                subject: node.to_string(),
                summary: format!("node {node} up to {} behind the primary", duration_text(*longest)),
                ..IncidentNote::default()
            })
        })
    }

    fn add_position(&mut self, id: NodeId, probe: &Probe) {
        let source = (id, probe.system_id, probe.timeline);
        if std::mem::replace(&mut self.source, source) != source {
            self.positions.clear();
        }
        if self.positions.len() >= MAX_POSITIONS {
            self.positions = self.positions.iter().copied().step_by(2).collect();
        }
        if self.positions.last().is_none_or(|(last, _)| *last < probe.replay_lsn) {
            self.positions.push((probe.replay_lsn, probe.asked_at / 1000));
        }
    }

    /// Returns the lag of a standby in milliseconds, if it is an incident.
    fn long_lag(&self, probe: &Probe) -> Option<u64> {
        if probe.replay_lsn == 0 {
            // Servers without WAL positions have a delay from `replication_delay_source_cmd`.
            return probe.lag_micros.map(|micros| micros / 1000).filter(|lag| *lag >= LONG_LAG);
        }
        let reached = self.positions.partition_point(|(lsn, _)| *lsn <= probe.replay_lsn);
        let age = |index: usize| Some((probe.asked_at / 1000).saturating_sub(self.positions.get(index)?.1));
        // The last position of an idle primary may lie inside a record, which no standby can replay. So the second
        // missing position decides.
        if age(reached + 1) >= Some(LONG_LAG) { age(reached) } else { None }
    }
}
