//! Write leases without a store such as etcd. A *member* is an instance of pgbalancer, and its *lease* is the
//! permission to use one primary for the next few seconds. The lease is renewed while a quorum of the members *backs*
//! that primary, that is, names it in their votes. So a member that is cut off stops writing before the others promote
//! a standby.
//!
//! A member backs another primary only when no lease can depend on its last vote any more. Any two quorums
//! share a member, so two primaries never have leases at the same time. The page of the parent module has an
//! example and the full argument.

use std::time::Duration;

use super::{EXPIRY_TIME, Grant, LEASE_TIME, LeaseVote, Observation, Primary, ReceivedVote};
use state::shm::{AddressHashes, PromotionNeed, Renumbering};

/// Time after an operator's promotion in which a primary may be backed even if its timeline is not later than that of
/// the last one.
const FORCE_TIME: Duration = Duration::from_secs(15);

const _: () =
    assert!(FORCE_TIME.as_millis() > EXPIRY_TIME.as_millis(), "the choice outlasts the wait for leases");

/// This member's side of the protocol. Times may count from any origin.
#[derive(Debug, Default)]
pub struct Voter {
    /// The primary that this member votes for now.
    backed: Option<Primary>,
    /// The primary that it votes for, or else the last one that it has voted for.
    last: Option<Primary>,
    /// The list of nodes to which the numbers of these primaries refer.
    nodes: AddressHashes,
    /// Time of the last change of `backed`, or of the start: an earlier process may have backed any primary.
    changed_at: Option<Duration>,
    /// End of the `FORCE_TIME` after an operator's last request for a promotion.
    forced_until: Duration,
}

impl Voter {
    /// Creates a member. `leased` is the primary for which an earlier process of this instance has left a valid lease.
    /// The member goes on backing that primary, so that it need not wait for the lease to end.
    pub fn new(leased: Option<Primary>) -> Voter {
        Voter { backed: leased, last: leased, ..Voter::default() }
    }

    /// Updates this member's vote from what it has `seen` of the servers, and returns what it may do now. The
    /// permission to promote counts only if this member is the leader.
    ///
    /// `is_dropped` is true for a primary that the cluster has given up. `others` has the last vote of each
    /// other member, and `quorum` is the number of members that must agree, including this one.
    pub fn grant(
        &mut self,
        now: Duration,
        seen: &Observation,
        is_dropped: impl Fn(Primary) -> bool,
        others: &[ReceivedVote],
        quorum: usize,
    ) -> Grant {
        if let Some(renumbering) = Renumbering::between(&self.nodes, &seen.nodes) {
            self.backed = self.backed.map(|it| it.renumbered(&renumbering));
            self.last = self.last.map(|it| it.renumbered(&renumbering));
        }
        self.nodes.clone_from(&seen.nodes);
        if seen.need == PromotionNeed::Operator {
            self.forced_until = now + FORCE_TIME;
        }

        // Withdraw the vote if we see another primary, or if the cluster has given ours up. If we merely
        // cannot reach the primary, we keep backing it, because the other members may need our vote for their
        // leases.
        if self.backed.take_if(|it| seen.primary.map_or(is_dropped(*it), |own| own != *it)).is_some() {
            // The waiting time starts at the next call. Only then is it certain that the old vote is no
            // longer being sent.
            self.changed_at = None;
            return Grant { vote: LeaseVote { last: self.last, ..LeaseVote::default() }, ..Grant::default() };
        }

        // A vote of another member counts only if we requested it after our own last change, and recently. An
        // older one may describe a state that this member has left since.
        let since = *self.changed_at.get_or_insert(now);
        let recent = || others.iter().filter(|it| it.asked_at > since && now < it.asked_at + LEASE_TIME);
        let count = |agrees: &dyn Fn(&LeaseVote) -> bool| recent().filter(|it| agrees(&it.vote)).count();

        // Leases that rest on our former vote have ended if they had time to expire, or if every other member reports
        // that it has none except for `next`. That shortcut is closed during an online upgrade (`shares_lease`), when a
        // second pgbalancer program still has a copy of our own lease.
        let is_free_for = |next: Option<Primary>| {
            let is_clear =
                |it: &LeaseVote| it.has_no_other_lease && (it.backed.is_none() || it.backed == next);
            now >= since + EXPIRY_TIME || (!seen.shares_lease && count(&is_clear) == others.len())
        };

        // Decide whether to back the primary that we see. Going back to the last one is always safe. Another
        // one must wait for the old leases to end. It must also look like a successor, so that a replaced
        // primary cannot win us back, unless an operator has chosen it here or elsewhere, or a quorum of the
        // others backs it already.
        let is_forced = now < self.forced_until;
        let may_back = |own: &Primary| {
            let is_next = self.last.is_none_or(|last| own.may_succeed(last))
                || is_forced
                || count(&|it| it.is_forced && it.backed == Some(*own)) > 0
                || count(&|it| it.backed == Some(*own)) >= quorum;
            self.last == Some(*own) || (is_next && is_free_for(Some(*own)))
        };
        if self.backed.is_none()
            && let Some(own) = seen.primary.filter(may_back)
        {
            self.backed = Some(own);
            self.last = Some(own);
            self.changed_at = None;
        }
        // A member is *free* if it backs no primary, and no lease rests on its former vote. A promotion needs a free quorum.
        let Voter { backed, last, .. } = *self;
        let is_free = backed.is_none() && is_free_for(None);

        // Returns the time until which a quorum agrees. Each vote is good for `LEASE_TIME` from the start of
        // its request, and ours from now, so the oldest of the `quorum` newest votes decides.
        let agreed_until = |agrees: &dyn Fn(&LeaseVote) -> bool| {
            let times =
                recent().filter(|it| self.changed_at.is_some() && agrees(&it.vote)).map(|it| it.asked_at);
            let mut times: Vec<Duration> = times.chain([now]).collect();
            times.sort();
            times.iter().nth_back(quorum.saturating_sub(1)).map_or(Duration::ZERO, |at| *at + LEASE_TIME)
        };

        // If a quorum has moved on to a later timeline than we know, we have missed a failover, and should
        // follow them.
        let is_chosen = |primary: &Primary| {
            count(&|it| it.last == Some(*primary)) >= quorum
                && seen.last.is_none_or(|own| primary.timeline > own.timeline)
        };
        Grant {
            lease: backed.map(|primary| (primary.node, agreed_until(&|it| it.backed == backed))),
            may_promote_until: if is_free { agreed_until(&|it| it.is_free) } else { Duration::ZERO },
            follow: if is_forced { None } else { recent().filter_map(|it| it.vote.last).find(is_chosen) },
            vote: LeaseVote {
                backed,
                last,
                term: 0,
                has_no_other_lease: !seen.shares_lease,
                is_free,
                is_forced,
            },
        }
        .checked(now)
    }
}
