//! Node table of the segment at the start: size, initial states, and whether all nodes are known.

use std::time::SystemTime;

use base::sys::clock;
use base::types::MAX_NODES;
use cluster::status_file::SavedStatus;
use state::config::Config;
use state::shm::{NodeStatus, PgRole, Segment, StatusReason};

/// Room for nodes that a reload adds; empty rows cost no memory.
const SPARE_NODES: usize = 8;

/// Room for nodes that `backend_discovery` adds: at the first start, no node is known.
const SPARE_DISCOVERED_NODES: usize = 32;

/// Rows of the segment's node table.
pub(in crate::supervisor) fn capacity(config: &Config) -> usize {
    let configured = config.backends().iter().map(|backend| backend.id + 1).max().unwrap_or(0);
    let spare = if config.has_external_manager() { SPARE_DISCOVERED_NODES } else { SPARE_NODES };
    (configured + spare).min(MAX_NODES)
}

/// Configured nodes and their rows in the segment.
pub(in crate::supervisor) struct Nodes<'a> {
    pub(in crate::supervisor) segment: &'a Segment,
    pub(in crate::supervisor) config: &'a Config,
}

impl Nodes<'_> {
    /// Sets the initial states: nodes that were down stay down, all others wait for the first connection.
    pub(in crate::supervisor) fn set_initial_states(&self, saved: &SavedStatus, now: SystemTime) {
        let now = clock::to_unix_seconds(now);
        for id in self.config.backends().iter().map(|backend| backend.id) {
            if !saved.down.contains(&id) {
                self.segment.nodes.set_status(id, NodeStatus::Waiting, "", now);
            } else if saved.detached.contains(&id) {
                self.segment.nodes.set_status(id, NodeStatus::Down, StatusReason::Detached, now);
            } else {
                let reason = if saved.failed_primary == Some(id) {
                    StatusReason::FailedPrimary
                } else {
                    "down before the last shutdown".into()
                };
                self.segment.nodes.set_status(id, NodeStatus::Down, reason, now);
            }
        }
    }

    /// True if the replication check has seen every node and knows the primary, if there is one.
    pub(in crate::supervisor) fn are_known(&self) -> bool {
        let backends = self.config.backends();
        let awaits_discovery = backends.is_empty() && self.config.has_external_manager();
        !awaits_discovery
            && backends.iter().all(|backend| {
                let node = self.segment.nodes.get(backend.id);
                let is_used = node.status != NodeStatus::Down;
                let waits = is_used
                    && node.probe.pg_role == PgRole::Primary
                    && self.segment.nodes.primary().is_none();
                node.probe.at != 0 && !waits
            })
    }

    /// Logs pgpool-II's `node status[i]` lines: 0 unused or unknown, 1 primary, 2 standby.
    pub(in crate::supervisor) fn log_roles(&self) {
        for backend in self.config.backends() {
            let node = self.segment.nodes.get(backend.id);
            let code = match node.probe.pg_role {
                _ if node.status == NodeStatus::Down => 0,
                PgRole::Standby => 2,
                _ if node.is_primary && !self.segment.nodes.is_primary_guessed() => 1,
                PgRole::Unknown | PgRole::Primary => 0,
            };
            base::log!(Log, "node status[{}]: {code}", backend.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::shm::{PgStatus, Probe, Sizes};

    fn config() -> Config {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pgbalancer.conf");
        let nodes =
            "backend_hostname0 = 'a'\nbackend_port0 = 5432\nbackend_hostname1 = 'b'\nbackend_port1 = 5433\n";
        std::fs::write(&path, nodes).unwrap();
        state::config::load(&path).ok().unwrap().config
    }

    fn segment(config: &Config) -> Segment {
        Segment::create(Sizes { nodes: capacity(config), ..Sizes::default() }).unwrap()
    }

    #[test]
    fn nodes_that_were_down_stay_down_after_a_start() {
        let config = config();
        let segment = segment(&config);
        let saved = SavedStatus { down: vec![1, 5], ..SavedStatus::default() };
        Nodes { segment: &segment, config: &config }.set_initial_states(&saved, SystemTime::now());
        let status = |id| segment.nodes.get(id).status;
        assert_eq!([0, 1, 5].map(status), [NodeStatus::Waiting, NodeStatus::Down, NodeStatus::Unused]);
        assert_eq!(segment.nodes.get(1).reason.as_str(), "down before the last shutdown");
        let saved = SavedStatus { detached: vec![1], ..saved };
        Nodes { segment: &segment, config: &config }.set_initial_states(&saved, SystemTime::now());
        assert_eq!(segment.nodes.get(1).status_reason(), StatusReason::Detached);
    }

    #[test]
    fn nodes_are_known_after_checks_and_with_a_primary() {
        let config = config();
        let segment = segment(&config);
        let nodes = Nodes { segment: &segment, config: &config };
        assert!(!nodes.are_known());
        segment.nodes.set_probe(0, Probe { pg_status: PgStatus::Down, at: 1, ..Probe::default() });
        let probe = Probe { pg_role: PgRole::Primary, at: 1, ..Probe::default() };
        segment.nodes.set_probe(1, probe);
        assert!(!nodes.are_known());
        segment.nodes.set_status(1, NodeStatus::Down, "", 1);
        assert!(nodes.are_known(), "a detached node is not waited for");
        segment.nodes.set_status(1, NodeStatus::Waiting, "", 1);
        segment.nodes.set_primary(Some(1), 1);
        assert!(nodes.are_known());
    }
}
