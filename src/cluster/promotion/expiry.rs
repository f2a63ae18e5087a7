//! Decides whether the record is still good enough for a promotion after a time in which no check has watched the servers.
//!
//! The *record* is what pgbalancer has saved about the last primary, such as its WAL positions. The replication check
//! updates it in each *round*, in which it queries all servers. An *election* uses it to decide whether a standby may
//! be promoted.
//!
//! The age of a record says little, because a primary that is seen to be down for an hour has written nothing
//! in that hour. What counts is the *unwatched* time since its last observation, in which pgbalancer was
//! stopped or reached no server.
//!
//! For example, pgbalancer stops at 10:00, with all servers at the same position. The standbys lose their
//! connection, a job loads rows, and the primary dies. At 11:00 the standbys have all the WAL that the record
//! knows of, but they lack the rows.
//!
//! | unwatched | asynchronous replication | synchronous replication |
//! |---|---|---|
//! | up to `failover_max_loss_time` | counts as lost time | as usual |
//! | longer | an operator decides | `synchronous_standby_names` may have changed, so all nodes must be compared |
//! | also longer than [`SYNCHRONOUS_SECONDS`] | an operator decides | the list may have been emptied: an operator decides |
//!
//! The next observation of the primary resets the time. The record's list of replaced primaries does not expire.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::proof::Trust;
use super::quorum::Quorum;
use super::record::{Record, RecordedPrimary};
use super::{Election, RefusalReason};
use crate::probe::{Answer, CheckedNode, Reply};
use base::sys::clock;
use state::position::Lsn;

/// A longer interval between two rounds counts as unwatched time.
const ROUND_SECONDS: u64 = 3;

/// Unwatched time in which a primary that was seen down is taken to stay down, so that a failover outlasts a restart.
const DOWN_SECONDS: u64 = 60;

/// Unwatched time in which no other instance can have made a failover. It covers a restart.
const BRIEF_SECONDS: u64 = 10;

/// Unwatched time in which replication is taken to stay synchronous. It covers the reboot of a host.
const SYNCHRONOUS_SECONDS: u64 = 600;

/// How the servers were watched since the last observation of the primary.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MonitoringGaps {
    /// Time up to which the counters are complete (Unix seconds); `None`: the time of the observation.
    until: Option<u64>,
    /// The last round that reached a server has not found the primary running.
    pub(super) is_down: bool,
    /// The last round has reached no server, so the time until the next one counts, too.
    #[serde(default)]
    is_blind: bool,
    /// Unwatched seconds that began while the primary ran, and while it was down.
    seconds_up: u64,
    seconds_down: u64,
}

impl MonitoringGaps {
    /// Returns the seconds in which the primary may have acknowledged commits without a check seeing it. A
    /// short gap while the primary was down does not count, so that a failover can go on after a restart of
    /// pgbalancer.
    pub(super) fn unwatched(&self) -> u64 {
        self.seconds_up.saturating_add(if self.seconds_down > DOWN_SECONDS { self.seconds_down } else { 0 })
    }

    /// True if the gaps add up to more than a brief restart, so that another pgbalancer instance may have made a
    /// failover meanwhile.
    pub(super) fn is_interrupted(&self) -> bool {
        self.all_gaps() > BRIEF_SECONDS
    }

    /// Counts a break of unknown length as one in which a failover was possible.
    pub(super) fn interrupt(&mut self) {
        self.seconds_up = self.seconds_up.max(BRIEF_SECONDS + 1);
    }

    /// Returns all seconds without a check, whether the primary was running or down when they began.
    fn all_gaps(&self) -> u64 {
        self.seconds_up.saturating_add(self.seconds_down)
    }
}

impl Record {
    /// Notes whether this round has watched the servers, and whether the primary was running. It is called
    /// before the round is evaluated.
    pub fn note_round(&mut self, nodes: &[CheckedNode], now: SystemTime) {
        // If no host answers at all, pgbalancer itself may be cut off, and the primary may be working
        // normally. Such a round counts as unwatched time. A closed port is an answer.
        let is_reached = |node: &CheckedNode| {
            node.is_running() || matches!(&node.reply, Reply::Failed(why) if why.is_port_closed)
        };
        let is_blind = !nodes.iter().any(is_reached);
        if let Some(primary) = &mut self.primary {
            primary.watch.is_blind = is_blind;
        }
        if is_blind {
            return self.note_time(now);
        }
        self.note_time(now);
        let runs = |node: &CheckedNode| node.claims_primary() || matches!(node.reply, Reply::Refused(_));
        let is_down = !self.primary_node(nodes).is_some_and(runs);
        if let Some(primary) = &mut self.primary {
            primary.watch.is_down = is_down;
        }
    }

    /// Adds the time since the last round to the unwatched time, if that interval was too long or no server was
    /// reached. A record from a file needs this before an election, or the time for which pgbalancer was stopped would
    /// not count.
    pub fn note_time(&mut self, now: SystemTime) {
        let Some(RecordedPrimary { watch, running_at, .. }) = &mut self.primary else { return };
        let second = clock::to_unix_seconds(now);
        // After the clock was set back, the true interval is unknown.
        let gap = watch.until.replace(second).unwrap_or(*running_at).abs_diff(second);
        if gap > ROUND_SECONDS || watch.is_blind {
            let counter = if watch.is_down { &mut watch.seconds_down } else { &mut watch.seconds_up };
            *counter = counter.saturating_add(gap);
        }
    }
}

impl Election<'_> {
    /// Returns a reason to refuse if the record is too old to show what a successor would lose that has the old
    /// primary's WAL up to `shared_lsn`. `is_covered` is true for a node that has no more WAL than that, and receives
    /// none.
    pub(super) fn find_expiry(
        &self,
        primary: &RecordedPrimary,
        shared_lsn: Lsn,
        is_covered: impl Fn(&CheckedNode) -> bool,
    ) -> Option<RefusalReason> {
        // A primary that was seen down is usually assumed to stay down during a restart of pgbalancer. But if later records
        // could not be saved, we may have used that primary again ourselves, so all time since this record counts.
        let unwatched = match self.record.trust {
            Trust::Unreliable => primary.watch.all_gaps(),
            Trust::Current | Trust::Restored => primary.watch.unwatched(),
        };
        let limit = self.policy.max_loss_time.as_secs();
        let old = self.record.primary_node(self.nodes);

        // If the old primary is back as a standby, it reports its final position itself, so the age of the
        // recorded position does not matter.
        if old.is_some_and(|old| !old.claims_primary() && is_covered(old)) {
            // But a node that does not answer may have replaced the old primary in a failover that the record lacks.
            let is_in_doubt = self.policy.is_sole_promoter && self.record.may_be_outdated();
            // That includes nodes that were silent before: this promotion could get the number of their timeline, and hide it.
            let has_silent = self.nodes.iter().any(|node| node.answer().is_none());
            return (is_in_doubt && has_silent).then_some(RefusalReason::Unwatched);
        }

        // If all other nodes already form a cluster around one promoted server, a failover is complete.
        // Refusing it now would protect nothing.
        let others: Vec<_> = self.nodes.iter().filter(|node| node.address() != primary.address).collect();
        if have_changed_primary(&others) {
            return None;
        }

        // With asynchronous replication, all unwatched time may be lost, so it counts against
        // `failover_max_loss_time` together with the known loss. Synchronous replication loses nothing unless
        // somebody has turned it off, which we rule out only for a limited time.
        let is_synchronous = Quorum::parse(&primary.synchronous.standby_names).is_some();
        let lost = primary.loss(shared_lsn).seconds.unwrap_or(0);
        let lifetime = if is_synchronous && !primary.synchronous.is_optional {
            limit.max(SYNCHRONOUS_SECONDS)
        } else {
            limit.saturating_sub(lost)
        };
        if unwatched > lifetime {
            return Some(RefusalReason::Unwatched);
        }

        // After a longer gap, the recorded list of synchronous standbys cannot be trusted either. A node that
        // does not answer may have joined that list, or even become the primary, so all nodes must be
        // covered.
        let needs_all = unwatched > limit || self.record.trust == Trust::Unreliable;
        let nodes: Vec<_> =
            others.into_iter().filter(|node| !is_covered(node)).map(CheckedNode::id).collect();
        if !needs_all || nodes.is_empty() {
            None
        } else if is_synchronous {
            Some(RefusalReason::NoQuorum { nodes, others: 0 })
        } else {
            Some(RefusalReason::Unwatched)
        }
    }
}

/// True if one of these nodes was promoted, and all others are its standbys: the record has missed a complete failover.
fn have_changed_primary(nodes: &[&CheckedNode]) -> bool {
    let branch = |node: &CheckedNode| node.answer().and_then(Answer::branch);
    let (primaries, standbys): (Vec<&CheckedNode>, Vec<_>) = nodes.iter().partition(|it| it.claims_primary());
    let [primary] = primaries[..] else { return false };
    !standbys.is_empty() && standbys.iter().all(|it| branch(it).is_some() && branch(it) == branch(primary))
}
