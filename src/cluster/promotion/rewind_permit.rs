//! Rewind permits: remembers which data a failover or switchover has left behind. Only that data may be rewound without
//! asking a person, because pg_rewind destroys the commits that the new primary lacks. The permits are part of the
//! *record*, in which pgbalancer saves what its replication checks have seen of the primary.
//!
//! For example, node 1 replaces node 0 on timeline 1. Node 0 is rewound, and streams again. A week later, an
//! operator restores a snapshot of node 0 from the minute after the failover, to rescue its last commits. The
//! data is the same as before the rewind, and so are all files on its host. Only the record can tell that the
//! permit has been used up, and that a second rewind would destroy what the operator wants to rescue.
//!
//! A permit belongs to the address of a node. It is granted at a change of the primary that the checks have
//! watched, or that this program has made. It ends when the node streams the current timeline, becomes the
//! primary, is detached by an operator, has diverged by a restore, or leaves the configuration. If the record
//! is lost, there are no permits.
//!
//! `cli/rejoin/rewind_permit.rs` has the other half of the rule, which examines the host and the data.

use serde::{Deserialize, Serialize};

use super::{Assessment, Record};
use crate::probe::CheckedNode;
use base::types::NodeId;
use state::shm::TimelineState;

/// Describes the data of a node that `pgbalancer rejoin` may rewind automatically. An unknown field could be a further condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RewindPermit {
    /// The timeline that the change of the primary has ended.
    pub timeline: u32,
    /// The node was the primary of that timeline.
    pub was_primary: bool,
}

impl Record {
    /// Grants rewind permits to all other nodes if `primary` has just replaced the recorded primary. This
    /// must be called before [`Record::note_primary`], which forgets the former one.
    ///
    /// `is_chosen` is true if a failover of this program, or an operator, has chosen the new primary.
    pub(crate) fn grant_rewind_permits(&mut self, nodes: &[CheckedNode], primary: NodeId, is_chosen: bool) {
        let Some(former) = &self.primary else { return };
        let Some(successor) = nodes.iter().find(|node| node.id() == primary && node.claims_primary()) else {
            return;
        };
        let timeline = former.branch.timeline;
        let is_same_cluster = successor.answer().is_some_and(|it| it.system_id == former.system_id);
        if !is_same_cluster || successor.timeline() < Some(timeline) {
            // This is another cluster, or a return to an earlier timeline. Timeline numbers will be used
            // again with another meaning, so the existing permits could match the wrong data.
            return self.rewind_permits.clear();
        }
        self.rewind_permits.remove(&successor.address());

        // A rewind destroys commits, so we must be sure that the change was intended. Normally it is enough that we
        // have watched it or made it. If the old primary is still running, both servers may have had clients, as when a
        // standby was promoted by hand, and `pcp_promote_node` then makes it the primary. Then we require both.
        let is_watched = !self.may_be_outdated();
        let is_explained =
            if self.primary_node(nodes).is_some_and(|old| old.id() != primary && old.claims_primary()) {
                is_watched && is_chosen
            } else {
                is_watched || is_chosen
            };

        // Without a promotion there is nothing to rewind. If a failover may have happened while no check was watching,
        // both servers may have acknowledged commits (a *dispute*), so a person must decide which data to give up.
        let is_disputed =
            self.unwatched.contains_key(&successor.address()) || self.find_dispute(nodes).is_some();
        if successor.timeline() == Some(timeline) || !is_explained || is_disputed {
            return;
        }
        for address in nodes.iter().filter(|node| node.id() != primary).map(CheckedNode::address) {
            let was_primary = address == former.address;
            // A node that has missed several failovers still has the data of the first one.
            self.rewind_permits.entry(address).or_insert(RewindPermit { timeline, was_primary });
        }
    }

    /// Ends the permits of nodes that have caught up, were affected by a restore, have left the
    /// configuration, or are `detached` by an operator.
    ///
    /// Attaching a node does not renew its permit, so that this command can never cause a commit to be
    /// removed.
    pub(crate) fn end_rewind_permits(
        &mut self,
        nodes: &[CheckedNode],
        assessment: &Assessment,
        detached: &[NodeId],
    ) {
        let current = self.recorded_timeline();
        let has_caught_up = |node: &CheckedNode| {
            assessment.timeline_state(node.id()) == TimelineState::Standby
                && node.is_receiving()
                && node.timeline() == current
        };
        for node in nodes {
            if self.is_restored(node) || self.is_left_behind(node) {
                self.rewind_permits.remove(&node.address());
            }
        }
        self.rewind_permits.retain(|address, _| {
            let node = nodes.iter().find(|node| node.address() == *address);
            node.is_some_and(|node| !has_caught_up(node) && !detached.contains(&node.id()))
        });
    }

    /// Returns the rewind permit of a node. There is none while it is disputed which server is the rightful
    /// primary.
    pub fn rewind_permit(&self, node: &CheckedNode, nodes: &[CheckedNode]) -> Option<RewindPermit> {
        if self.find_dispute(nodes).is_some() {
            return None;
        }
        self.rewind_permits.get(&node.address()).copied()
    }

    /// Returns the timeline of the last primary.
    pub fn recorded_timeline(&self) -> Option<u32> {
        self.primary.as_ref().map(|it| it.branch.timeline)
    }
}
