//! Which data a failover or switchover has left behind. Only that may be rewound without a person.
//!
//! Example: node 1 replaces node 0 on timeline 1. Node 0 is rewound, and streams again. A week later, an operator restores a snapshot
//! of node 0 from the minute after the failover, to rescue its last commits. The data is the same as before the rewind, and so are all
//! files of its host. Only this record tells that the consent has been used.
//!
//! | | |
//! |---|---|
//! | key | the address of a node |
//! | source | a change of the primary that the checks have watched, or that this program has made |
//! | end | the node streams the current timeline, is the primary, is detached by an operator, has parted by a restore, or leaves the configuration |
//! | unknown | no consent, for example after the loss of the record |
//!
//! `cli/rejoin/rewind_permit.rs` has the other half of the rule, which examines the host and the data.

use serde::{Deserialize, Serialize};

use super::{Assessment, Record};
use crate::probe::CheckedNode;
use base::types::NodeId;
use state::shm::TimelineState;

/// The data of a node that may be rewound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewindPermit {
    /// The timeline that the change of the primary has ended.
    pub timeline: u32,
    /// The node was the primary of that timeline.
    pub was_primary: bool,
}

impl Record {
    /// Gives consent for all other nodes if `primary` has just replaced the recorded one. Precedes [`Record::note_primary`].
    ///
    /// `is_chosen`: a failover of this program or an operator has chosen it.
    pub(crate) fn grant_rewind_permits(&mut self, nodes: &[CheckedNode], primary: NodeId, is_chosen: bool) {
        let Some(former) = &self.primary else { return };
        let Some(successor) = nodes.iter().find(|node| node.id() == primary && node.claims_primary()) else {
            return;
        };
        let timeline = former.branch.timeline;
        let is_same_cluster = successor.answer().is_some_and(|it| it.system_id == former.system_id);
        if !is_same_cluster || successor.timeline() < Some(timeline) {
            // The numbers of the timelines get a new meaning.
            return self.rewind_permits.clear();
        }
        self.rewind_permits.remove(&successor.address());

        // Two running primaries may both have had clients, as after a drill that `pcp_promote_node` confirms.
        let is_watched = !self.may_be_outdated();
        let is_explained =
            if self.primary_node(nodes).is_some_and(|old| old.id() != primary && old.claims_primary()) {
                is_watched && is_chosen
            } else {
                is_watched || is_chosen
            };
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

    /// Ends the consent of nodes that have caught up or left, and of those that an operator has `detached`.
    ///
    /// An attach does not renew it, so no such command removes a commit.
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

    /// Returns the data of a node that may be rewound; none during a dispute.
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
