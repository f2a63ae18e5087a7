//! Decides about a timeline that the record lacks by comparing the WAL of all nodes, once all of them answer. The
//! *record* is what pgbalancer's periodic checks have saved about the last primary, and an *election* chooses the node
//! that replaces it.
//!
//! Such a timeline normally stops an election, because a silent server may have commits on it. But if no
//! server is silent, waiting gains nothing. For example, node 1 is promoted, and reboots before the record
//! names it. `rejoin` then starts both it and the old primary as standbys, and only a comparison of their WAL
//! shows that node 1 may be elected.
//!
//! | The servers | Result |
//! |---|---|
//! | a node on the latest timeline has the WAL of all others, and these are standbys | it is elected, and nothing is lost |
//! | the old primary has written beyond the fork, and the checks had no break | no instance has used the timeline: it is passed over |
//! | otherwise, also if the login may not read the histories | an operator compares the two sides |
//!
//! This applies only where pgbalancer alone promotes.
//!
//! The *fork* is the WAL position at which a later timeline leaves an earlier one. The *shared LSN* of a server is the
//! position up to which it has the WAL of the recorded primary. A *forecast* is an election that only predicts the
//! result, while the standbys still stream; in the real one (`is_final`), their WAL receivers are stopped.

use super::{Assessment, Election, ForkSides, Loss, Refusal, RefusalReason, Successor};
use crate::probe::{Answer, CheckedNode};
use base::types::NodeId;
use state::shm::TimelineState;

impl Election<'_> {
    /// Reviews a refusal that a later timeline has caused. It elects a node that provably has all WAL, and
    /// otherwise makes the refusal more precise by naming the two sides of the fork.
    ///
    /// # Errors
    /// A server is missing, or no server provably has all WAL.
    pub(super) fn compare_all(
        &self,
        refusal: Refusal,
        assessment: &Assessment,
    ) -> Result<Successor, Refusal> {
        // Refusals for other reasons, such as the loss limits, stand. So does any refusal while a server is
        // missing.
        let is_about_timeline = match refusal.reason {
            RefusalReason::LaterTimeline(_) | RefusalReason::Unproven(_) | RefusalReason::Forked(_) => true,
            RefusalReason::NoCandidate => !assessment.maybe_used.is_empty(),
            RefusalReason::NeverObserved => {
                return Err(self.refuse_unrecorded_fork(assessment).unwrap_or(refusal));
            }
            _ => false,
        };
        if !is_about_timeline || self.record.primary.is_none() || !self.sees_all_servers(assessment) {
            return Err(refusal);
        }

        // Look for a node on a later timeline that has the WAL of all others. Electing it loses nothing,
        // provided that no standby can still receive more.
        let later = self.nodes.iter().filter(|node| {
            node.timeline() > self.record.recorded_timeline()
                && matches!(
                    assessment.timeline_state(node.id()),
                    TimelineState::Ahead | TimelineState::Unproven
                )
        });
        let complete = later
            .clone()
            .find(|node| self.is_eligible(node, assessment) && self.find_other_side(node).is_none());
        if let Some(node) = complete {
            return match self.nodes.iter().find(|other| !self.is_settled(other)) {
                Some(other) => Err(RefusalReason::StillStreaming(other.id()).into()),
                None => Ok(Successor::Elected { node: node.id(), loss: Loss::NONE }),
            };
        }

        // No node has everything, so an operator must compare the data. Name the latest timeline and its
        // counterpart.
        if matches!(refusal.reason, RefusalReason::Forked(_)) {
            return Err(refusal);
        }
        let latest = later.max_by_key(|node| (node.timeline(), node.claims_primary(), !node.is_receiving()));
        // A node that has all WAL, but must not be promoted, may still have commits that the old primary lacks.
        let other_side = |node: &CheckedNode| {
            self.find_other_side(node)
                .or(self.record.primary_node(self.nodes).filter(|old| old.id() != node.id()))
        };
        let Some(latest) = latest else { return Err(refusal) };
        let Some(other) = other_side(latest) else { return Err(refusal) };
        Err(RefusalReason::Forked(ForkSides::of(latest, other)).into())
    }

    /// Without a record, looks for a node on an earlier timeline that may have WAL which the latest timeline lacks, and
    /// returns a refusal that names both. The later timeline may be an accident, so the refusal recommends neither.
    fn refuse_unrecorded_fork(&self, assessment: &Assessment) -> Option<Refusal> {
        if self.record.primary.is_some() || !self.sees_all_servers(assessment) {
            return None;
        }
        let latest = self.nodes.iter().max_by_key(|node| node.timeline())?;
        let other = self
            .nodes
            .iter()
            .filter(|other| {
                other.timeline() < latest.timeline() && self.has_wal_of(latest, other) != Some(true)
            })
            .max_by_key(|other| (other.timeline(), other.claims_primary()))?;
        Some(RefusalReason::Forked(ForkSides::of(latest, other)).into())
    }

    /// True if `best` may be promoted although this standby is on a later timeline. No instance can have used
    /// that timeline, because the checks had no break and all servers answer.
    ///
    /// `best` must also have WAL of the recorded primary beyond the fork. A promotion at the fork itself
    /// would produce an identical history file, which would hide that the standby has diverged.
    pub(super) fn may_pass_over(&self, standby: NodeId, best: NodeId, assessment: &Assessment) -> bool {
        let old = self.record.primary_node(self.nodes);
        self.sees_all_servers(assessment)
            && !self.record.may_be_outdated()
            && assessment.disputing.is_empty()
            && old.is_some_and(|old| assessment.timeline_state(old.id()) == TimelineState::Standby)
            && assessment.shared_lsn(standby).is_some_and(|fork| Some(fork) < assessment.shared_lsn(best))
    }

    /// True if we have the full picture: only pgbalancer promotes, all nodes answer, and no later timeline
    /// comes from a server that is no node.
    fn sees_all_servers(&self, assessment: &Assessment) -> bool {
        let has_known_source = |answer: &Answer| {
            !answer.in_recovery
                || (answer.has_no_source() && !answer.has_receiver)
                || self.nodes.iter().any(|source| answer.is_pointed_at(&source.backend))
        };
        let is_seen = |node: &CheckedNode| {
            !matches!(assessment.timeline_state(node.id()), TimelineState::Unknown | TimelineState::Foreign)
                && (node.timeline() <= self.record.recorded_timeline()
                    || node.answer().is_some_and(has_known_source))
        };
        self.policy.is_sole_promoter
            && self.abandoned.is_empty()
            && (self.record.primary.is_none() || self.record.primary_node(self.nodes).is_some())
            && self.nodes.iter().all(is_seen)
    }

    /// True if the node may be promoted, is not detached, and has all WAL that the record knows of. The record must
    /// also not exclude it as a server that was replaced or has run as a second primary.
    fn is_eligible(&self, node: &CheckedNode, assessment: &Assessment) -> bool {
        self.may_promote(node)
            && !self.detached.contains(&node.id())
            && self.record.exclusion(node).is_none()
            && self
                .record
                .primary
                .as_ref()
                .is_some_and(|it| assessment.shared_lsn(node.id()) >= Some(it.position()))
    }

    /// Returns a node that may have commits which `node` lacks. Timelines that a recorded failover has ended do not count.
    fn find_other_side(&self, node: &CheckedNode) -> Option<&CheckedNode> {
        let is_replaced = |other: &CheckedNode| other.timeline() < self.record.recorded_timeline();
        self.nodes
            .iter()
            .filter(|other| {
                other.id() != node.id() && !is_replaced(other) && self.has_wal_of(node, other) != Some(true)
            })
            .max_by_key(|other| (other.timeline(), other.answer().and_then(Answer::wal_end)))
    }

    /// Returns whether `other` is a standby whose WAL `node` has in full, or `None` if that is unknown.
    fn has_wal_of(&self, node: &CheckedNode, other: &CheckedNode) -> Option<bool> {
        let own = node.answer()?;
        let standby = other.answer()?;
        let branch = standby.branch()?;
        if !standby.in_recovery || !own.branch()?.continues(&branch) {
            return Some(false);
        }
        let end = standby.wal_end()?;

        // A standby on an earlier timeline must end at or before the fork.
        if other.timeline() < node.timeline() {
            let fork = own.branch()?.shared_with(&branch)?;
            let own_end = own.wal_end()?;
            return Some(end <= fork.min(own_end));
        }

        // On the same timeline, an equal history proves nothing, because two promotions at the same position
        // produce that, too. So the standby must stream from a node on this timeline. In the real election
        // the receivers are stopped, but the forecast has seen them stream.
        let is_source =
            |it: &CheckedNode| standby.is_pointed_at(&it.backend) && it.timeline() == node.timeline();
        let is_fed = (self.is_final || other.is_receiving()) && self.nodes.iter().any(is_source);

        // A running primary has all the WAL that it has sent. Its position is not compared, because it may
        // have written more since its answer.
        if is_fed && own.in_recovery { own.wal_end().map(|own_end| end <= own_end) } else { Some(is_fed) }
    }
}
