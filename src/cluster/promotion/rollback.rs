//! Detects a primary that returns with older data, for example from a snapshot of its disk. We call that a *rollback*
//! of the server; it has nothing to do with the SQL command. It is detected by comparing the server with the *record*,
//! in which the replication check saves the last primary's timeline and WAL position.
//!
//! For example, the checks have seen node 0 flush position 100, and its standby has that WAL. Node 0 is
//! restored, and answers with position 60. A crash cannot cause that, even with `synchronous_commit = off`,
//! because a crash loses only WAL that was never flushed.
//!
//! Soon node 0 has written different WAL up to 120, on the same timeline, and no answer of the servers shows the fork
//! any more. The standby even reports that it streams, because a WAL receiver starts at the beginning of a file. It
//! replays nothing, but overwrites the WAL that its next start needs. So the record keeps this *finding* until somebody
//! chooses a side, and the failover that follows promotes nothing, but stops the WAL receivers.
//!
//! | End of the finding | Result |
//! |---|---|
//! | an operator chooses a standby | node 0 is `Parted` |
//! | an operator chooses node 0 | the standbys are `Parted` |
//! | all standbys were rebuilt from node 0 | node 0 is the primary |
//!
//! A `Parted` server is on the side that was not chosen. It needs a new base backup, because pg_rewind takes the fork
//! from the timeline history, which does not show a restore. A replaced primary that returns with older data is
//! `Parted` at once.
//!
//! A standby counts as rebuilt if its control file has a checkpoint from after the finding. Each base backup begins with a new
//! checkpoint, while a standby with the lost WAL replays none.
//!
//! The finding is kept only where pgbalancer promotes, and has several nodes.

use std::collections::BTreeSet;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::dispute::is_unfinished;
use super::record::{Excluded, RecordedPrimary};
use super::{Assessor, Record, differ};
use crate::probe::{Answer, CheckedNode, follows};
use base::sys::clock;
use base::types::NodeId;
use state::position::Lsn;
use state::shm::TimelineState;

/// The finding that the recorded primary has lost WAL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rollback {
    /// Timeline and flushed position with which the server has returned.
    timeline: u32,
    end: Lsn,
    /// Time of the finding (Unix seconds). All checkpoints in the lost WAL are older, so a standby with a later one was rebuilt.
    pub(super) found_at: u64,
    /// Addresses of the standbys that have replayed its new WAL. They need not be new copies: they may have lagged so
    /// far that they never had the lost WAL.
    followers: BTreeSet<String>,
    /// The followers that are new copies.
    rebuilt: BTreeSet<String>,
}

impl Rollback {
    /// True if the standby is on the side of the restored primary, so that it does not have the lost commits.
    fn is_follower(&self, node: &CheckedNode) -> bool {
        self.followers.contains(&node.address()) || has_checkpoint_after(node, self.found_at)
    }

    /// True if the standby is a new base backup of the restored primary.
    fn is_rebuilt(&self, node: &CheckedNode) -> bool {
        self.rebuilt.contains(&node.address()) || has_checkpoint_after(node, self.found_at)
    }
}

fn has_checkpoint_after(standby: &CheckedNode, unix_seconds: u64) -> bool {
    let time = clock::from_unix_seconds(unix_seconds);
    standby.answer().is_some_and(|it| it.in_recovery && it.checkpoint_time > Some(time))
}

fn is_streaming_from(standby: &CheckedNode, primary: &CheckedNode, nodes: &[CheckedNode]) -> bool {
    standby.is_receiving()
        && standby.timeline() == primary.timeline()
        && follows(standby, primary, nodes) == Some(true)
}

impl Record {
    /// True if this is the recorded primary, and it now lacks WAL that it had flushed before.
    ///
    /// The answer must be newer than the record, because any older answer would look like a restore.
    pub fn is_behind(&self, node: &CheckedNode) -> bool {
        let Some((recorded, answer)) = self.primary.as_ref().zip(node.answer()) else { return false };
        // Only a primary tells a flushed position.
        let Some((branch, flushed)) = answer.branch().zip(answer.flushed) else { return false };
        if recorded.address != node.address() || differ(answer.system_id, recorded.system_id) {
            return false;
        }
        if branch.timeline <= recorded.branch.timeline {
            return branch.timeline < recorded.branch.timeline || flushed < recorded.position();
        }

        // A later timeline that forks off before the recorded position comes from a point-in-time recovery.
        // We do not conclude that after a break in the checks, when two unseen failovers would look the same
        // (see `dispute`), or if the promotion is one of our own that has not finished.
        !self.may_be_outdated()
            && !is_unfinished(node)
            && recorded.branch.shared_with(&branch).is_some_and(|fork| fork < recorded.position())
    }

    fn rollback(&self) -> Option<&Rollback> {
        self.primary.as_ref()?.rollback.as_ref()
    }

    /// True if the primary was found with older data, and no side has been chosen yet.
    pub(crate) fn has_rollback(&self) -> bool {
        self.rollback().is_some()
    }

    /// True if the recorded primary has returned with older data, but on a later timeline. That may be no restore at
    /// all: a failover may have promoted the old primary, which drops an incomplete last WAL record.
    pub(crate) fn is_rollback_a_promotion(&self) -> bool {
        self.primary
            .as_ref()
            .zip(self.rollback())
            .is_some_and(|(it, found)| found.timeline > it.branch.timeline)
    }

    /// Returns the recorded primary if it has returned with older data, and there are other nodes to choose from.
    pub(crate) fn find_rolled_back<'a>(&self, nodes: &'a [CheckedNode]) -> Option<&'a CheckedNode> {
        self.primary_node(nodes)
            .filter(|node| nodes.len() > 1 && (self.rollback().is_some() || self.is_behind(node)))
    }

    /// Returns the standbys whose WAL receivers must be stopped, because a primary with older data would
    /// overwrite their WAL. Standbys that were rebuilt from that primary have nothing to lose.
    pub(crate) fn find_endangered_standbys(&self, nodes: &[CheckedNode]) -> Vec<NodeId> {
        if self.find_rolled_back(nodes).is_none() {
            return Vec::new();
        }
        nodes
            .iter()
            .filter(|node| node.answer().is_some_and(|it| it.in_recovery))
            .filter(|node| !self.rollback().is_some_and(|it| it.is_rebuilt(node)))
            .map(CheckedNode::id)
            .collect()
    }

    /// Returns the position up to which the standbys still have the WAL that the restored primary has lost. Returns
    /// `None` without a finding, or if that position is not final: a standby does not answer, has WAL left to replay,
    /// or has a WAL receiver.
    pub(crate) fn find_surviving_end(&self, nodes: &[CheckedNode]) -> Option<Lsn> {
        let primary = self.primary.as_ref()?;
        let rollback = primary.rollback.as_ref()?;
        let mut end = None;
        for node in nodes.iter().filter(|it| it.address() != primary.address && !rollback.is_follower(it)) {
            let answer = node.answer()?;
            if answer.has_backlog() || answer.has_receiver {
                return None;
            }
            if answer.in_recovery && node.timeline() == Some(primary.branch.timeline) {
                end = end.max(answer.lsn);
            }
        }
        end
    }

    /// Begins, updates or ends the finding that the primary was restored. This runs before a round is
    /// evaluated, because the restored server soon writes past its old position and then looks normal. `now`
    /// is in Unix seconds.
    pub(crate) fn note_rollback(&mut self, nodes: &[CheckedNode], promotes_by_sql: bool, now: SystemTime) {
        self.note_restored_predecessors(nodes);
        // A standby that was rebuilt no longer has the WAL that the operator has given up.
        self.left_behind.retain(|address, found_at| {
            !nodes.iter().any(|node| node.address() == *address && has_checkpoint_after(node, *found_at))
        });

        // If pgbalancer does not promote, choosing a side is not its job either, so it keeps no finding.
        if !promotes_by_sql {
            self.left_behind.clear();
            if let Some(recorded) = &mut self.primary {
                recorded.rollback = None;
            }
            return;
        }
        let Some(restored) = self.find_rolled_back(nodes) else { return };
        // The finding stays as it is while that server does not answer as a primary.
        let Some((recorded, answer)) = self.primary.as_mut().zip(restored.answer()) else { return };
        let Some((timeline, flushed)) = answer.timeline.zip(answer.flushed) else { return };
        let is_new = recorded.rollback.is_none();
        let lost_end = recorded.position();
        let rollback = recorded.rollback.get_or_insert_with(|| Rollback {
            timeline,
            end: flushed,
            // The clock of the server may be ahead, or may have been rolled back, too.
            found_at: clock::to_unix_seconds(now.max(answer.server_time.unwrap_or(now))),
            followers: BTreeSet::new(),
            rebuilt: BTreeSet::new(),
        });

        // Note which standbys are on the side of the restored primary, because they have exactly its WAL or
        // are new copies of it. They will need a rebuild if the operator chooses the other side.
        let mut standbys = nodes.iter().filter(|node| node.id() != restored.id());
        for standby in standbys.clone().filter(|it| !it.claims_primary() && it.timeline() == Some(timeline)) {
            let replayed = standby.answer().and_then(|it| it.lsn);
            let has_caught_up = replayed == Some(rollback.end)
                || (replayed == Some(flushed) && flushed < lost_end && standby.is_receiving());
            // An operator may have rebuilt the standby before any check has seen the primary.
            let is_early_copy = is_new && has_caught_up && has_checkpoint_after(standby, recorded.running_at);
            if is_early_copy || rollback.is_rebuilt(standby) {
                rollback.rebuilt.insert(standby.address());
            }
            if has_caught_up || rollback.is_rebuilt(standby) {
                rollback.followers.insert(standby.address());
            }
        }

        // If all standbys are new copies that stream from it, the operator has evidently chosen the restored
        // primary. No node has the lost commits any more, so the finding ends.
        if standbys.all(|it| rollback.is_rebuilt(it) && is_streaming_from(it, restored, nodes)) {
            self.note_primary(nodes, restored.id(), now);
        }
    }

    /// Ends the finding because `chosen` becomes the primary, and marks the servers on the other side, which
    /// need a full copy.
    pub(super) fn end_rollback(
        &mut self,
        former: &RecordedPrimary,
        nodes: &[CheckedNode],
        chosen: &CheckedNode,
    ) {
        let Some(rollback) = &former.rollback else { return };

        // If a standby with the later commits was chosen, the restored server and its followers are the other
        // side. Otherwise the standbys with the later commits are. The caller removes the mark of `chosen`
        // itself.
        let restored = Excluded::restored(rollback.timeline);
        self.excluded.insert(former.address.clone(), restored.clone());
        if chosen.address() != former.address && !rollback.is_follower(chosen) {
            self.excluded
                .extend(rollback.followers.iter().map(|address| (address.clone(), restored.clone())));
        } else if rollback.timeline <= former.branch.timeline {
            // A later timeline needs no mark, because its history shows the fork.
            for node in nodes.iter().filter(|it| it.address() != former.address && !rollback.is_follower(it))
            {
                self.left_behind.insert(node.address(), rollback.found_at);
            }
        }
    }

    /// Marks the replaced primaries that have returned with older data. This must be remembered, because
    /// their new WAL would soon hide it.
    fn note_restored_predecessors(&mut self, nodes: &[CheckedNode]) {
        for node in nodes {
            if let Some(timeline) = node.timeline()
                && self.is_restored(node)
            {
                self.excluded.insert(node.address(), Excluded::restored(timeline));
            }
        }
    }

    /// True if a replaced primary lacks WAL that it had as the primary, or was seen in that state earlier.
    /// Somebody has restored it, so it must not be rewound automatically.
    pub fn is_restored(&self, node: &CheckedNode) -> bool {
        let excluded = self.exclusion(node);
        if excluded.is_some_and(|it| it.is_restored) {
            return true;
        }
        let Some((primary, answer)) = self.primary.as_ref().zip(node.answer()) else { return false };
        let Some((branch, flushed)) = answer.branch().zip(answer.flushed) else { return false };

        // The old primary must have flushed at least its last recorded position. It must also have flushed
        // the WAL up to the fork, because its successor received only flushed WAL. That second bound does not
        // hold for a twin, which has an equal history from another promotion, and may have written less.
        let is_no_twin = branch.timeline == 1 || excluded.is_some_and(|it| it.is_former);
        let fork = if is_no_twin { primary.branch.shared_with(&branch) } else { None };
        node.address() != primary.address
            && !differ(answer.system_id, primary.system_id)
            && branch.timeline < primary.branch.timeline
            && Some(flushed) < fork.max(excluded.map(|it| it.flushed))
    }

    /// True for a standby that still has the lost WAL after an operator has chosen the restored primary. That ends with
    /// its rebuild.
    pub fn is_left_behind(&self, node: &CheckedNode) -> bool {
        self.left_behind.get(&node.address()).is_some_and(|found_at| !has_checkpoint_after(node, *found_at))
    }
}

impl Assessor<'_> {
    /// True for a primary with older data and for the standbys on its side, until the finding ends. They need not answer.
    pub(super) fn is_rolled_back(&self, node: &CheckedNode) -> bool {
        let Some(primary) = self.primary else { return false };
        let is_on_its_side = |restored: &CheckedNode| {
            restored.id() == node.id() || primary.rollback.as_ref().is_some_and(|it| it.is_follower(node))
        };
        (self.context.is_sole_promoter || self.record.has_rollback())
            && self.record.find_rolled_back(self.nodes).is_some_and(is_on_its_side)
    }

    /// Corrects a state that was derived from the timeline history alone, which cannot show a restore.
    pub(super) fn classify_restore(
        &self,
        node: &CheckedNode,
        answer: &Answer,
        timeline_state: TimelineState,
    ) -> TimelineState {
        if self.primary.is_none() || matches!(timeline_state, TimelineState::Foreign | TimelineState::Held) {
            return timeline_state;
        }
        if self.is_rolled_back(node) {
            return TimelineState::RolledBack;
        }

        // With a single node there is no other side to choose, so the restored server stays the primary.
        if self.nodes.len() == 1 && self.record.is_behind(node) {
            return TimelineState::Primary;
        }
        let is_parted = if answer.in_recovery {
            let primary = self.record.primary_node(self.nodes);
            self.record.is_restored(node)
                && !primary.is_some_and(|it| is_streaming_from(node, it, self.nodes))
        } else {
            self.record.is_restored(node) && self.context.is_sole_promoter
        };
        if timeline_state != TimelineState::Primary && (is_parted || self.record.is_left_behind(node)) {
            TimelineState::Parted
        } else {
            timeline_state
        }
    }
}
