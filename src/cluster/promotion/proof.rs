//! Demands evidence from the servers before a primary is used, if the record cannot tell which one it is. The *record*
//! is what pgbalancer has saved about the last primary and about the servers that are *excluded* because they were
//! replaced or have run as a second primary.
//!
//! A replaced primary that has started again looks perfectly sound by itself. For example, node 1 has
//! replaced node 0, and pgbalancer starts with an empty `work_dir` while only node 0 answers. Writes to node
//! 0 would cause a split brain, so it is not used until the others answer, or an operator accepts it. On an
//! ordinary first start all nodes answer, so the first round of the replication check has the proof.
//!
//! A majority of the servers would not be enough. Node 2 may have been down during the failover, and now
//! streams from node 0 as if nothing had happened.
//!
//! A record that was read from a file may be outdated, too, because another instance may have made a failover since. So
//! it is trusted only after a brief restart, if a standby follows its primary, or if all nodes that are silent (do not
//! answer) now were already silent at its last observation of the primary. The last two conditions can mislead, if
//! those very nodes have made a failover among themselves. `dispute` then stops the writes when they answer again.
//!
//! With `only_instance`, the operator rules such a failover out. A sound record is then enough unless a
//! server contradicts it.
//!
//! All this applies only where pgbalancer alone promotes. Scripts and other programs are in charge of their
//! own old primaries.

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
    /// The record was read from its file, or from the store (etcd or Kubernetes) that several instances share. It
    /// counts unless a server contradicts it.
    Restored,
    /// The record could not be written to its file. The primary needs the same proof as without a record.
    Unreliable,
}

impl Record {
    /// Marks the record as unreliable, because later versions of it may not have been saved.
    pub fn distrust(&mut self) {
        self.trust = Trust::Unreliable;
    }

    /// True if another instance may have made a failover that the record lacks.
    pub(super) fn may_be_outdated(&self) -> bool {
        self.trust == Trust::Unreliable || self.primary.as_ref().is_none_or(|it| it.watch.is_interrupted())
    }

    /// True if the record is obsolete: while no check was watching, the recorded primary was replaced and
    /// later promoted again, and all other nodes are now standbys on its history.
    ///
    /// All servers then agree on one history, so there is no split brain that the record could prevent. The record is
    /// ignored, and the servers prove the primary as they would without a record.
    pub(super) fn is_overtaken(&self, nodes: &[CheckedNode]) -> bool {
        let Some((recorded, node)) = self.primary.as_ref().zip(self.primary_node(nodes)) else {
            return false;
        };
        let is_later = |it: Branch| {
            it.timeline > recorded.branch.timeline
                && it.continues(&recorded.branch)
                && it.shared_with(&recorded.branch) >= Some(recorded.position())
        };

        // A standby with the same timeline number may come from another promotion. So it must stream from
        // this server, or be on an earlier timeline and not past the fork.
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
    /// True if there is no reliable record, so that only the servers' answers can show which one is the
    /// primary.
    pub(super) fn needs_proof(&self) -> bool {
        self.context.is_sole_promoter && (self.primary.is_none() || self.record.trust == Trust::Unreliable)
    }

    /// True if the record or the other servers show that no failover has replaced this running primary.
    pub(super) fn is_proven(&self, node: &CheckedNode) -> bool {
        // No proof is needed if others are in charge of promotions, or if this process has itself seen the
        // primary in use.
        if !self.context.is_sole_promoter || (self.record.trust == Trust::Current && !self.needs_proof()) {
            return true;
        }
        let system_id = |node: &CheckedNode| node.answer()?.system_id;
        let timeline = |node: &CheckedNode| node.answer()?.timeline;
        let is_fenced = |node: &CheckedNode| node.answer().and_then(Answer::fence) == Some(Fence::Writes);
        let is_other = |it: &&CheckedNode| it.id() != node.id() && !differ(system_id(it), system_id(node));
        let others = || self.nodes.iter().filter(is_other);
        let mut rivals = others().filter(|it| it.claims_primary() && self.record.exclusion(it).is_none());

        // Only the standbys' own answers count, because a primary that was cut off keeps its former standbys
        // in `pg_stat_replication` until `wal_sender_timeout`.
        let is_follower =
            |it: &CheckedNode| !it.claims_primary() && follows(it, node, self.nodes) == Some(true);
        let has_followers = others().any(is_follower);
        let branch = |node: &CheckedNode| node.answer()?.branch();
        let is_unused_successor = |rival: &CheckedNode| {
            branch(rival).zip(branch(node)).is_some_and(|(rival, own)| rival.continues(&own))
                && self.has_no_commits(rival)
        };

        // First case: the record was read from a file or the store. It is enough, unless the servers show signs of a
        // failover that it lacks. A server that pgbalancer has *fenced*, that is, made read-only, was replaced at some
        // time, so it needs the full proof below.
        if let Some(RecordedPrimary { watch, .. }) = self.primary
            && !self.needs_proof()
            && !is_fenced(node)
        {
            // Another running primary with a later timeline could be the real successor. But the record names
            // each primary before its first use. So if the checks had no break, that promotion was
            // interrupted or an accident. The same holds if the server provably has acknowledged no commit.
            let is_harmless = |rival: &CheckedNode| {
                timeline(rival) <= timeline(node)
                    || (self.is_unused_promotion(rival) && (is_unfinished(rival) || !self.is_followed(rival)))
                    || is_unused_successor(rival)
            };
            let is_accounted_for =
                |it: &CheckedNode| it.answer().is_some() || self.record.absent.contains(&it.address());

            // A standby on a later timeline is harmless if we can see the primary of that timeline, because a
            // cascading standby follows a stray promotion by itself. If we cannot, a successor may be running
            // out of our sight.
            let has_unknown_primary = |(standby, answer): (&CheckedNode, &Answer)| {
                let is_source = |it: &CheckedNode| it.claims_primary() && it.timeline() == standby.timeline();
                answer
                    .branch()
                    .is_some_and(|it| self.classify_standby(standby, answer, &it) == TimelineState::Ahead)
                    && !self.is_foreign(answer)
                    && !self.nodes.iter().any(is_source)
            };

            // After a long break, a failover may also have happened among nodes that are silent now. So we
            // need some sign that it has not: the operator's declaration, a standby that follows, or no newly
            // silent node.
            return rivals.all(is_harmless)
                && !self.standbys().any(has_unknown_primary)
                && (!watch.is_interrupted()
                    || self.context.is_only_instance
                    || has_followers
                    || others().all(is_accounted_for));
        }

        // Second case: only the servers can give the proof, so all of them must answer. Each other primary
        // must be ruled out. A later timeline alone does not do that, because an accidental promotion begins
        // one, too. The standbys must side with this server, or the other primary must be fenced or have no
        // commits.
        let is_beaten = |rival: &CheckedNode| {
            (timeline(rival) <= timeline(node)
                && !self.is_followed(rival)
                && (has_followers || is_fenced(rival)))
                || is_unused_successor(rival)
        };

        // An excluded primary was skipped above. But it may have been excluded only because `node` has a later
        // timeline. If standbys follow the excluded server, that one may be the real primary.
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

/// True for a standby on an earlier timeline that may have WAL which the primary lacks. If the history is
/// unreadable, the fork is unknown, and we assume that it has.
pub(super) fn may_be_past_fork(standby: &CheckedNode, primary: &CheckedNode) -> bool {
    let branch = |node: &CheckedNode| node.answer()?.branch();
    let fork = branch(standby).zip(branch(primary)).and_then(|(own, other)| own.shared_with(&other));
    standby.timeline() < primary.timeline()
        && standby.answer().is_some_and(|it| it.in_recovery && fork.is_none_or(|fork| it.lsn > Some(fork)))
}
