//! Lets the servers prove which one is the primary, if the record cannot tell.
//!
//! A replaced primary that has started again looks sound by itself. Example: node 1 has replaced node 0, and pgbalancer starts
//! with an empty `work_dir` while only node 0 answers. Writes to node 0 would split the data, so it is not used until the others
//! answer, or an operator accepts it. On an ordinary first start, the first round has the proof.
//!
//! A majority is no proof. Node 2 may have been down during the failover, and now streams from node 0 as if nothing had happened.
//!
//! A record from a file may be outdated, too: another instance may have made a failover since. So it is enough only after a brief
//! restart, if a standby follows its primary, or if all silent nodes were silent at its last observation. The last two can mislead,
//! if those very nodes have made the failover among themselves. `dispute` stops the writes when they answer again.
//!
//! With `only_instance`, the operator rules such a failover out. A sound record is then enough unless a server contradicts it.
//!
//! This applies only where pgbalancer alone promotes. Scripts and other programs are in charge of their old primaries.

use serde::{Deserialize, Serialize};

use super::dispute::is_unfinished;
use super::record::RecordedPrimary;
use super::{Assessor, Branch, Record, differ};
use crate::probe::follows;
use crate::probe::{Answer, CheckedNode};
use auth::pgclient::conninfo::Fence;
use state::shm::TimelineState;

/// Whether a failover may be missing in a record. The next observation of a primary in use ends the doubt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Trust {
    /// This process has seen the primary.
    #[default]
    Current,
    /// The record was read from the file or the store. It counts unless a server contradicts it.
    Restored,
    /// The record could not be written to its file. The primary needs the same proof as without a record.
    Unreliable,
}

impl Record {
    /// Notes that later records may have been lost.
    pub fn distrust(&mut self) {
        self.trust = Trust::Unreliable;
    }

    /// True if another instance may have made a failover that the record lacks.
    pub(super) fn may_be_outdated(&self) -> bool {
        self.trust == Trust::Unreliable || self.primary.as_ref().is_none_or(|it| it.watch.is_interrupted())
    }

    /// True if the recorded primary has been replaced and promoted again unwatched, and all other nodes are standbys on its history.
    ///
    /// The record then describes a past with no second side to protect, so the servers prove the primary as without a record.
    pub(super) fn is_overtaken(&self, nodes: &[CheckedNode]) -> bool {
        let Some((recorded, node)) = self.primary.as_ref().zip(self.primary_node(nodes)) else {
            return false;
        };
        let is_later = |it: Branch| {
            it.timeline > recorded.branch.timeline
                && it.continues(&recorded.branch)
                && it.shared_with(&recorded.branch) >= Some(recorded.position())
        };
        // A timeline with the same number may come from another promotion.
        let is_standby = |it: &CheckedNode| {
            it.answer().is_some_and(|it| it.in_recovery)
                && (follows(it, node, nodes) == Some(true)
                    || (it.timeline() < node.timeline() && !may_be_past_fork(it, node)))
        };
        self.may_be_outdated()
            && node.claims_primary()
            && node.answer().and_then(Answer::branch).is_some_and(is_later)
            && nodes.iter().all(|it| it.id() == node.id() || is_standby(it))
    }
}

impl Assessor<'_> {
    /// True if only the servers can tell the primary.
    pub(super) fn needs_proof(&self) -> bool {
        self.context.is_sole_promoter && (self.primary.is_none() || self.record.trust == Trust::Unreliable)
    }

    /// True if the record or the servers show that no failover has replaced this running primary.
    pub(super) fn is_proven(&self, node: &CheckedNode) -> bool {
        if !self.context.is_sole_promoter || (self.record.trust == Trust::Current && !self.needs_proof()) {
            return true;
        }
        let system_id = |node: &CheckedNode| node.answer()?.system_id;
        let timeline = |node: &CheckedNode| node.answer()?.timeline;
        let is_fenced = |node: &CheckedNode| node.answer().and_then(Answer::fence) == Some(Fence::Writes);
        let is_other = |it: &&CheckedNode| it.id() != node.id() && !differ(system_id(it), system_id(node));
        let others = || self.nodes.iter().filter(is_other);
        let mut rivals = others().filter(|it| it.claims_primary() && self.record.exclusion(it).is_none());
        // Only the standbys' own answers count: a primary that was cut off lists its former standbys for a
        // minute.
        let is_follower =
            |it: &CheckedNode| !it.claims_primary() && follows(it, node, self.nodes) == Some(true);
        let has_followers = others().any(is_follower);
        let branch = |node: &CheckedNode| node.answer()?.branch();
        let is_unused_successor = |rival: &CheckedNode| {
            branch(rival).zip(branch(node)).is_some_and(|(rival, own)| rival.continues(&own))
                && self.has_no_commits(rival)
        };
        // First case: there is a restored record. It is enough unless the servers may have had a failover
        // that it lacks.
        if let Some(RecordedPrimary { watch, .. }) = self.primary
            && !self.needs_proof()
            && !is_fenced(node)
        {
            // The record names each primary before its use, so a promotion that it lacks was interrupted or an accident.
            let is_harmless = |rival: &CheckedNode| {
                timeline(rival) <= timeline(node)
                    || (self.is_unused_promotion(rival) && (is_unfinished(rival) || !self.is_followed(rival)))
                    || is_unused_successor(rival)
            };
            let is_accounted_for =
                |it: &CheckedNode| it.answer().is_some() || self.record.absent.contains(&it.address());
            // A cascading standby follows such a promotion by itself.
            let has_unknown_primary = |(standby, answer): (&CheckedNode, &Answer)| {
                let is_source = |it: &CheckedNode| it.claims_primary() && it.timeline() == standby.timeline();
                answer
                    .branch()
                    .is_some_and(|it| self.classify_standby(standby, answer, &it) == TimelineState::Ahead)
                    && !self.is_foreign(answer)
                    && !self.nodes.iter().any(is_source)
            };
            return rivals.all(is_harmless)
                && !self.standbys().any(has_unknown_primary)
                && (!watch.is_interrupted()
                    || self.context.is_only_instance
                    || has_followers
                    || others().all(is_accounted_for));
        }
        // Second case: only the servers can give the proof, so all must answer. A later timeline alone proves
        // nothing, because an accidental promotion begins one, too.
        let is_beaten = |rival: &CheckedNode| {
            (timeline(rival) <= timeline(node)
                && !self.is_followed(rival)
                && (has_followers || is_fenced(rival)))
                || is_unused_successor(rival)
        };
        // Only the later timeline of this server may have excluded it.
        let is_used_rival = |it: &CheckedNode| {
            it.claims_primary()
                && self.is_followed(it)
                && self.record.exclusion(it).is_some_and(|it| !it.is_former)
        };
        rivals.all(is_beaten)
            && !others().any(is_used_rival)
            && others().all(|other| other.answer().is_some())
            && (has_followers || !others().any(|other| may_be_past_fork(other, node)))
    }
}

/// True for a standby on an earlier timeline that may have WAL which the primary lacks.
pub(super) fn may_be_past_fork(standby: &CheckedNode, primary: &CheckedNode) -> bool {
    let branch = |node: &CheckedNode| node.answer()?.branch();
    let fork = branch(standby).zip(branch(primary)).and_then(|(own, other)| own.shared_with(&other));
    standby.timeline() < primary.timeline()
        && standby.answer().is_some_and(|it| it.in_recovery && fork.is_none_or(|fork| it.lsn > Some(fork)))
}
