//! Finds standbys that have failed for some seconds.
//! Without a health check, a standby that no session uses would stay in use forever.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, SystemTime};

use super::{CheckedNode, Reply, Unreachable};
use base::sys::clock;
use base::types::NodeId;

/// Time after which a standby counts as dead, and after which it is reported again. Most restarts take less.
const DEAD_TIME: Duration = Duration::from_secs(15);

/// Standbys that fail in each round.
#[derive(Debug, Default)]
pub(super) struct DeadStandbys {
    /// Nodes that were running once. Others may not have been started yet.
    known: BTreeSet<NodeId>,
    /// Time of the first failure, or of the last report.
    failing_since: BTreeMap<NodeId, SystemTime>,
    /// Number of sessions at the end of the last round, for the standbys that refused the connection then.
    refused_at: BTreeMap<NodeId, u64>,
}

impl DeadStandbys {
    /// Evaluates a round. Returns the dead standbys, each with the reason.
    pub(super) fn update(
        &mut self,
        nodes: &[CheckedNode],
        primary: Option<NodeId>,
        now: SystemTime,
    ) -> Vec<(NodeId, String)> {
        // If the primary does not answer either, the network of this host may have failed.
        let has_primary = nodes.iter().any(|node| Some(node.id()) == primary && node.is_running());
        let mut dead = Vec::new();
        for node in nodes {
            let id = node.id();
            if node.is_running() {
                self.known.insert(id);
            }
            match &node.reply {
                Reply::Failed(Unreachable { reason, .. })
                    if has_primary && node.is_usable() && self.known.contains(&id) =>
                {
                    let since = self.failing_since.entry(id).or_insert(now);
                    if clock::time_between(*since, now) >= DEAD_TIME && node.backend.allow_to_failover {
                        *since = now;
                        dead.push((id, reason.clone()));
                    }
                }
                // It is unknown whether a node that hangs has failed.
                Reply::TimedOut => {}
                _ => {
                    self.failing_since.remove(&id);
                }
            }
        }
        dead
    }

    /// Returns the standbys that a new session of pgpool-II would have detached: it connects to all nodes.
    ///
    /// Only a session that has begun between two refusals counts. A session during a round may have found the server running.
    pub(super) fn refusing(&mut self, nodes: &[CheckedNode], sessions: Range<u64>) -> Vec<(NodeId, String)> {
        let before = std::mem::take(&mut self.refused_at);
        let mut found = Vec::new();
        for node in nodes.iter().filter(|node| node.backend.allow_to_failover) {
            if let Reply::Failed(Unreachable { reason, is_port_closed: true }) = &node.reply
                && self.failing_since.contains_key(&node.id())
            {
                self.refused_at.insert(node.id(), sessions.end);
                if before.get(&node.id()).is_some_and(|earlier| *earlier < sessions.start) {
                    found.push((node.id(), reason.clone()));
                }
            }
        }
        found
    }
}
