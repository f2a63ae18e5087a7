//! Write leases: no member uses a primary while another member uses its successor.
//!
//! # Problem
//!
//! Several instances of pgbalancer, the *members*, use the same servers. A partition may leave one member alone with the
//! primary, while the others promote a standby. Commits that this member confirms afterwards are lost, and no message can
//! tell it to stop. So a member uses the primary only with a *lease*, which ends by itself unless it is renewed.
//!
//! Two protocols turn an [`Observation`] of the servers into a [`Grant`]. Neither uses a socket or a clock.
//! `daemon/members/watchdog/leases.rs` writes the grant to shared memory, where workers and supervisor read it.
//!
//! # States without a store
//!
//! Each member is a [`Voter`], and asks the others for their [`LeaseVote`]. Its lease is renewed while a quorum, including
//! itself, backs the same primary. The leader may start a promotion while it is free, and a quorum is free.
//!
//! | State | Entered when | Own lease |
//! |---|---|---|
//! | backing | the member sees a primary that it may back | renewed with a quorum |
//! | withdrawn | it sees another primary, the backed one is given up, or it starts without a lease | none |
//! | free | it has been withdrawn for `EXPIRY_TIME`, or all others have since reported no lease | none |
//!
//! A member may back its last primary again at any time. Another primary must wait for `EXPIRY_TIME`, or until all others
//! report no lease except for that primary. It also needs [`Primary::may_succeed`], an operator's choice, or a quorum of the
//! others.
//!
//! A member with only a `failover_command` needs leases on request (`wd_write_leases`). Otherwise it uses the primary without
//! one, and says so on the channel. It still votes, and as the leader it promotes according to `admin::LeaseDemand`:
//!
//! | Members | The leader promotes |
//! |---|---|
//! | all have said that they need no leases | at once |
//! | one needs leases | while it is free, and a quorum is free |
//! | otherwise: some have never answered | the same, or alone if it is free and reaches no quorum on the channel |
//!
//! # States with a store
//!
//! Each member is a [`Participant`], and updates one [`Roster`] in etcd or Kubernetes by compare-and-swap. The *term* of the
//! roster rises with each decision and each change of the list of members.
//!
//! | State | Entered when | Leases |
//! |---|---|---|
//! | granted | the first primary is stored, or the leader chooses one | renewed by the store, or by **all** members of the term |
//! | revoked | the leader wants to replace the primary | none for members that have read the revocation |
//! | closed | each earlier term has a member that knows of its end (`oldest_open_term`) | cannot be renewed |
//! | ended | `EXPIRY_TIME` after that, or when all members have confirmed the revocation | none |
//!
//! Only in the last state may the leader start a promotion or choose another primary. It may return to the stored primary
//! at any time. The renewal by all members lets writes continue while the store is down.
//!
//! A member that promotes nothing gets a lease for any node, which only proves that it is in the list. It needs that lease
//! with `read_after_write = members` (`watchdog::member_writes`).
//!
//! # Example
//!
//! Members A, B and C have no store. B leads, and node 0 is the primary.
//!
//! | Time | Event |
//! |---|---|
//! | 0 s | A asks B, which backs node 0. So A has a lease until 5 s. Then A and node 0 are cut off. |
//! | 3 s | B and C detach node 0, and withdraw. A does not answer, so they must wait. |
//! | 5 s | The lease of A ends. Its outstanding commits get 08007, and new writes wait. |
//! | 8.5 s | B and C are free, and B promotes node 1. |
//! | 9 s | B and C back node 1, and give each other leases. |
//!
//! # Why it is safe
//!
//! 1. A lease counts from the *start* of the request that renews it. The answer was true at some later time, so a delayed
//!    answer only leaves less of the lease. Members compare no times of different hosts.
//! 2. Without a store, the quorums for two primaries share a member. Between backing one and the other, that member has
//!    waited for longer than a lease lasts, or has heard from all others that the old leases are gone.
//! 3. With a store, no answer after the revocation renews a lease. A renewal without the store needs all members of a term,
//!    so one member that knows of its end prevents it. The leader's wait begins only then.
//! 4. A member ends its lease in shared memory before it reports that. During an upgrade the other program has a copy of the
//!    lease, so the member does not report it as returned (`shares_lease`).
//! 5. A worker checks the lease *after* it has received bytes from a server (`proxy/session/table`). So it confirms only commits
//!    that were complete while the lease was valid, even if the worker was stopped in between.
//!
//! `tests.rs` runs both protocols through random partitions, and checks that no member writes to an old primary.
//!
//! # Assumptions and limits
//!
//! * `CLOCK_MONOTONIC` runs at about the same speed on all hosts. A suspended host whose clock stops breaks that.
//! * Each member works with its own node numbers. Votes and rosters are translated when they arrive (`daemon/members/numbering.rs`).
//! * Any two quorums overlap. `enable_consensus_with_half_votes` and
//!   `wd_*_removal_timeout` can break the overlap; `Config::promotion_warning` reports them.
//! * Members of an earlier term that were cut off before they learned of its end may renew their leases among themselves. Then
//!   only an operator who states that they are stopped (`--members-are-stopped`) closes a revoked roster.
//! * The permission covers the *start* of a promotion (`cluster/failover/promotion/permit.rs`). If the old primary returns during the
//!   promotion, it can get leases again. They end before the successor gets any, but the successor may lack their commits.
//! * Leases protect all commits only if all members need them. A leader that needs none relies on the last answer of each
//!   member. If it promotes alone, only leases that depend on its own vote are certain to have ended.
//! * A lease does not stop the old server or its direct clients, and does not save asynchronous commits that no standby has.
//!
//! # Constants
//!
//! Safety depends on the relations between these values. The values themselves are choices.
//!
//! | Constant | Value | Relation |
//! |---|---|---|
//! | `LEASE_TIME` | 5 s | five times the `INTERVAL` of requests to the store; more would delay a failover in a partition |
//! | `EXPIRY_TIME` | 5.5 s | must exceed `LEASE_TIME`; allows one clock to run 10% faster than another |
//! | [`LOCK_TIME`], `RELEASE_TIME` | 12 s, 5 s | a leader without the store resigns after 7 s, and has 5 s to release the virtual IP |
//! | `FORCE_TIME` | 15 s | must exceed `EXPIRY_TIME`, so that an operator's choice outlasts the wait |
//! | `REMOVAL_TIME`, `REMOVAL_TIME_WITH_LEASES` | 60 s, 600 s | with leases, a removal changes the majority |
//! | `HANDOVER_TIME`, `SHORT_INTERVAL` | 5 s, 250 ms | only decide how soon the leader or the primary changes |

mod participant;
mod roster;
#[cfg(test)]
mod tests;
mod voter;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use base::types::{MAX_NODES, NodeId};
use state::shm::{AddressHashes, PromotionNeed, Renumbering, WriteLease};

pub use participant::{LOCK_TIME, Participant};
pub use roster::{Contact, Roster, Update};
pub use voter::Voter;

/// Lifetime of a lease, from the start of the request that has renewed it.
const LEASE_TIME: Duration = Duration::from_secs(5);

/// Time after which another member may rely on the end of a lease.
const EXPIRY_TIME: Duration = Duration::from_millis(5500);

const _: () =
    assert!(EXPIRY_TIME.as_millis() > LEASE_TIME.as_millis(), "a lease ends before others rely on that");

/// A server in the role of the primary. Unknown numbers are 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Primary {
    pub node: NodeId,
    pub timeline: u32,
    pub system_id: u64,
}

impl Primary {
    /// True unless the timelines show that this one was not promoted after the other one.
    pub(crate) fn may_succeed(self, other: Primary) -> bool {
        self.timeline > other.timeline || self.system_id != other.system_id || other.timeline == 0
    }

    /// Returns the same server under its number in another list. If that list lacks the server, it gets a number that no
    /// node has. It must not simply vanish, because a vote without a primary would claim that its sender has no lease.
    #[must_use]
    pub fn renumbered(self, renumbering: &Renumbering) -> Primary {
        Primary { node: renumbering.new_id(self.node).unwrap_or(MAX_NODES), ..self }
    }

    fn to_words(primary: Option<Primary>) -> [u64; 2] {
        primary.map_or([0; 2], |it| [(it.node as u64 + 1) << 32 | u64::from(it.timeline), it.system_id])
    }

    fn from_words([place, system_id]: [u64; 2]) -> Option<Primary> {
        Some(Primary { node: ((place >> 32) as usize).checked_sub(1)?, timeline: place as u32, system_id })
    }
}

/// What a member knows of the servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// The primary according to its own checks.
    pub primary: Option<Primary>,
    /// The primary according to the member's own checks, or else the last primary that it had.
    pub last: Option<Primary>,
    /// The nodes that have failed for it.
    #[serde(default)]
    pub failed: Vec<NodeId>,
    /// The list of nodes to which the numbers above refer.
    #[serde(default)]
    pub nodes: AddressHashes,
    /// The other program of an upgrade has a copy of its lease, so it cannot return the lease early.
    pub shares_lease: bool,
    #[serde(skip)]
    pub need: PromotionNeed,
    /// With the need of an operator: the members of earlier terms are stopped.
    #[serde(skip)]
    pub are_earlier_stopped: bool,
}

impl Observation {
    /// Translates the node numbers to those of another list.
    pub fn renumber(&mut self, nodes: &AddressHashes) {
        if let Some(renumbering) = Renumbering::between(&self.nodes, nodes) {
            self.primary = self.primary.map(|it| it.renumbered(&renumbering));
            self.last = self.last.map(|it| it.renumbered(&renumbering));
            self.failed = self.failed.iter().filter_map(|node| renumbering.new_id(*node)).collect();
        }
        self.nodes.clone_from(nodes);
    }
}

/// What a member tells the others over the member channel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseVote {
    /// The primary for which the others may renew their leases.
    pub backed: Option<Primary>,
    /// The primary that the member backs, or else the one that it has backed last.
    pub last: Option<Primary>,
    /// The term of the roster that the member has last read from etcd or Kubernetes, or 0 if the members elect their leader by votes.
    pub term: u64,
    /// The member has no lease, except for `backed`.
    pub has_no_other_lease: bool,
    /// No lease of any member depends on it.
    pub is_free: bool,
    /// An operator has chosen `backed`.
    pub is_forced: bool,
}

impl LeaseVote {
    /// Returns the same vote with the node numbers of another list.
    #[must_use]
    pub fn renumbered(self, renumbering: &Renumbering) -> LeaseVote {
        let [backed, last] = [self.backed, self.last].map(|it| it.map(|it| it.renumbered(renumbering)));
        LeaseVote { backed, last, ..self }
    }

    /// Returns the format of the channel.
    pub fn to_words(self) -> [u64; 8] {
        let [[a, b], [c, d]] = [self.backed, self.last].map(Primary::to_words);
        [a, b, c, d, self.term, self.has_no_other_lease.into(), self.is_free.into(), self.is_forced.into()]
    }

    /// Reads the format of the channel. Zeros promise nothing.
    pub fn from_words([a, b, c, d, term, flags @ ..]: [u64; 8]) -> LeaseVote {
        let [backed, last] = [[a, b], [c, d]].map(Primary::from_words);
        let [has_no_other_lease, is_free, is_forced] = flags.map(|flag| flag != 0);
        LeaseVote { backed, last, term, has_no_other_lease, is_free, is_forced }
    }
}

/// The last vote of another member; the default if there is none.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReceivedVote {
    pub vote: LeaseVote,
    /// Time of the request. The vote is newer.
    pub asked_at: Duration,
}

/// What a member may do now. The lease must be in force before the vote or the next request is sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Grant {
    /// A node, and the time up to which its lease is extended; `None` ends the lease.
    pub lease: Option<(NodeId, Duration)>,
    pub may_promote_until: Duration,
    /// The choice of the members, if it overrides the checks of this one.
    pub follow: Option<Primary>,
    pub vote: LeaseVote,
}

impl Grant {
    /// Lets a free member promote alone if too few others answer. Only while no member is known to need leases.
    #[must_use]
    pub fn without_reachable_quorum(self, now: Duration, others: &[ReceivedVote], quorum: usize) -> Grant {
        let answering = others.iter().filter(|it| now < it.asked_at + LEASE_TIME).count();
        if self.vote.is_free && 1 + answering < quorum {
            Grant { may_promote_until: now + LEASE_TIME, ..self }
        } else {
            self
        }
    }

    /// Returns the grant. Debug builds check the invariants that both protocols share.
    fn checked(self, now: Duration) -> Grant {
        if let Some((node, until)) =
            self.lease.filter(|(node, until)| *until > now && *node != WriteLease::ANY_NODE)
        {
            debug_assert_eq!(
                self.vote.backed.map(|it| it.node),
                Some(node),
                "others learn of each lease, here until {until:?}"
            );
            debug_assert!(self.may_promote_until <= now, "a member with a lease promotes nothing");
        }
        debug_assert!(!self.vote.is_free || self.lease.is_none(), "a free member has no lease");
        self
    }
}
