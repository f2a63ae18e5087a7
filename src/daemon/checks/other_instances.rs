//! Notices instances of pgbalancer that use the same primary, and do not report their writes to this one.
//!
//! Each instance keeps a connection of its replication check open, under a name of its own. The members of the watchdog report
//! their writes through the member channel. If the primary shows more instances than that, a default `read_after_write = global`
//! works as `strict` (`state/view.rs`).
//!
//! An instance counts whether or not it has clients at the moment. Otherwise the first writes of a spare would go unnoticed.

use std::time::{Duration, Instant};

use crate::service;
use base::types::NodeId;
use cluster::probe::CheckedNode;
use state::config::Config;
use state::shm::Segment;

/// Time for which the primary must show no such instance before it counts as gone. Its check logs in again after each reload.
const ABSENCE_TIME: Duration = Duration::from_secs(3);

/// What the last rounds have shown.
#[derive(Default)]
pub(super) struct OtherInstances {
    /// Since when the primary has answered without such an instance, while one is still published.
    absent_since: Option<Instant>,
}

impl OtherInstances {
    /// Takes the replies of a round. It must run before that round's primary is announced, so that the first read after a
    /// start is already strict.
    pub(super) fn note_round(
        &mut self,
        segment: &Segment,
        config: &Config,
        nodes: &[CheckedNode],
        primary: Option<NodeId>,
        now: Instant,
    ) {
        let answer = nodes.iter().find(|node| Some(node.id()) == primary).and_then(CheckedNode::answer);
        let Some(others) = answer.and_then(|answer| answer.other_instances) else {
            // A failed check shows no absence, and other instances need time to reach the next primary.
            self.absent_since = None;
            return;
        };
        let listed = if segment.peers.has_channel() { admin::instances(segment, config) } else { Vec::new() };
        let is_present = config.follows_instances && others > listed.iter().filter(|it| !it.is_own).count();
        if is_present == segment.nodes.has_unlisted_instance() {
            self.absent_since = None;
            return;
        }
        if !is_present {
            if now < *self.absent_since.get_or_insert(now) + ABSENCE_TIME {
                return;
            }
            // Before reads rely on the commit log again, it must cover the last writes of that instance.
            segment.peers.apply_unknown_changes();
        }
        segment.nodes.set_unlisted_instance(is_present);
        service::wake_workers(segment);
    }
}
