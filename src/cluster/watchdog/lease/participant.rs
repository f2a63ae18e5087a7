//! Write leases with a store: one member's side of the protocol. The members share a [`Roster`] in etcd or
//! Kubernetes, which holds the list of members, the leader's lock, and the primary for which leases are
//! granted.
//!
//! The caller repeats three steps: [`Participant::grant`] says what this member may do now,
//! [`Participant::next_request`] returns the next update for the store, and [`Participant::on_answer`] takes
//! the result. Each answered request renews the membership, the lock and the lease together. The store itself
//! expires nothing; each member measures on its own clock for how long the entries of the others have not
//! changed.
//!
//! To replace the primary, the leader first *revokes* the leases, waits until they have ended, and only then
//! chooses the new primary. The page of the parent module explains why this is safe.
//!
//! A *member* is an instance of pgbalancer. Its *lease* is the permission to use one primary for the next few
//! seconds. The *term* is a counter in the roster that rises with each decision of the leader and each change
//! of the list of members. While the store is down, the members of a term can renew each other's leases if all
//! of them agree. So an earlier term stays *open* until one of its members has learned that it has ended.

use std::collections::BTreeMap;
use std::time::Duration;

use super::roster::{Claim, Contact, Decision, Entry, Roster, Update};
use super::{EXPIRY_TIME, Grant, LEASE_TIME, LeaseVote, Observation, Primary, ReceivedVote};
use crate::promotion::SharedRecord;
use base::types::NodeId;
use state::shm::{PromotionNeed, WriteLease};

/// Lifetime of the leader's lock after its last renewal.
pub const LOCK_TIME: Duration = Duration::from_secs(12);

/// Maximum time that a leader needs to release the virtual IP after it has resigned.
pub(super) const RELEASE_TIME: Duration = Duration::from_secs(5);

/// A leader resigns after it has been *outranked* for this long, that is, after there has been a member with a better
/// view of the servers.
const HANDOVER_TIME: Duration = Duration::from_secs(5);

/// Silence after which a member is removed from the list.
const REMOVAL_TIME: Duration = Duration::from_secs(60);
/// Silence after which a member is removed from a list that write leases depend on.
const REMOVAL_TIME_WITH_LEASES: Duration = Duration::from_secs(600);

/// Lifetime of a lease from the store for a member that promotes nothing. The lease must end before the leader can
/// remove that member from the list (`REMOVAL_TIME`), even with a slow clock.
const LISTED_TIME: Duration = Duration::from_secs(50);

/// Interval between requests to the store.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval between requests to the store while the primary changes.
const SHORT_INTERVAL: Duration = Duration::from_millis(250);

/// The state of this member. Times may count from any origin.
#[derive(Debug, Default)]
pub struct Participant {
    contact: Contact,
    /// True if this member may promote servers, so that writes need a lease for the right primary. The list
    /// then defines the majority, and only a majority may shorten it.
    pub guards_writes: bool,
    /// True if other members query this one for its writes (`watchdog::member_writes`). It then gets no lease
    /// from the store before they know that it exists.
    pub shares_writes: bool,
    /// What this member's replication check has recorded of the primary. It is written to the store while this member
    /// has the lock.
    pub offer: Option<SharedRecord>,
    /// What this member's own checks have seen of the servers.
    seen: Observation,
    /// The roster in the last answer of the store. `renewed_at` is the start of that request.
    roster: Roster,
    renewed_at: Duration,
    /// When an answer of the store first listed this member, since it last joined.
    listed_at: Duration,
    /// Start of the last request after which no member could rely on a list without this one.
    admitted_at: Option<Duration>,
    /// Since when all terms before the present one are known to be closed.
    closed_at: Option<Duration>,
    /// The last roster that an earlier process of this instance has received. Until the store answers us, it
    /// allows leases that all its members confirm.
    recalled: Roster,
    /// For each member, when we first saw its entry as it is now, and whether we were connected just before,
    /// so that this was a fresh renewal.
    changes: BTreeMap<String, (Duration, bool)>,
    /// Start of the request that is waiting for its answer, if any.
    asked_at: Option<Duration>,
    next_request: Duration,
    /// When it became known that no lease can be renewed.
    revoked_at: Option<Duration>,
    /// Since when another member would be the better leader.
    outranked_at: Option<Duration>,
    /// This member knew the stored primary while it was the leader, so its own checks may name the successor.
    may_choose: bool,
    /// An operator has asked for another primary, which may have an earlier timeline.
    is_forced: bool,
    /// A request that grants leases may be on its way.
    is_choosing: bool,
}

impl Participant {
    /// Creates a member that has not joined yet.
    pub fn new(contact: Contact) -> Participant {
        Participant { contact, ..Participant::default() }
    }

    /// Takes the roster that an earlier process of this instance has saved, so that the members can renew each other's
    /// leases after a restart while the store is down. A roster that does not list this instance is ignored.
    pub fn recall(&mut self, roster: Roster) {
        if roster.own_entry(&self.contact).is_some() {
            self.recalled = roster;
            self.recalled.renumber(&self.seen.nodes);
        }
    }

    /// Returns the last roster from the store, or the one from `recall` if the store has not answered this process yet.
    pub fn known(&self) -> &Roster {
        if self.roster.term == 0 { &self.recalled } else { &self.roster }
    }

    /// Takes what this member has `seen` of the servers, and returns what it may do now: write, promote, or
    /// follow the members' choice of the primary. `heard` returns the last vote of another member, by its
    /// number.
    pub fn grant(
        &mut self,
        now: Duration,
        seen: Observation,
        heard: impl Fn(usize) -> ReceivedVote,
    ) -> Grant {
        if self.seen.nodes != seen.nodes {
            self.roster.renumber(&seen.nodes);
            self.recalled.renumber(&seen.nodes);
        }
        if self.seen != seen {
            self.seen = seen;
            self.next_request = now;
        }

        // A leader may name the next primary by itself only if it knew the stored one, or acts for an
        // operator. Otherwise it may have missed a failover, and would lead the members back to a replaced
        // server. For the same reason, only an operator may choose an earlier timeline.
        let is_operator = self.seen.need == PromotionNeed::Operator;
        self.may_choose =
            self.has_lock() && (self.may_choose || is_operator || self.seen.last == self.roster.primary);
        self.is_forced =
            self.has_lock() && (is_operator || (self.is_forced && self.seen.primary != self.roster.primary));
        let is_earlier =
            |(own, stored): (Primary, Primary)| own.timeline < stored.timeline && !own.may_succeed(stored);
        self.may_choose &=
            self.is_forced || !self.seen.primary.zip(self.roster.primary).is_some_and(is_earlier);

        // A leader with a worse view of the servers than another member hands over. Once it has begun to
        // resign, it does not turn back, because it may have released the virtual IP already.
        let is_resigning = self.has_lock() && self.is_outranked_for(HANDOVER_TIME, now);
        self.outranked_at = (is_resigning || self.is_outranked()).then(|| self.outranked_at.unwrap_or(now));

        // After a revocation, members that have not heard of it could still renew their leases among
        // themselves. So the wait for the end of the leases starts only when that is impossible, or when an
        // operator states that those members are stopped.
        let is_overruled = is_operator && self.seen.are_earlier_stopped;
        let is_closed =
            self.roster.revoked_in.is_some_and(|term| term <= self.roster.oldest_open_term || is_overruled);
        if is_closed && self.revoked_at.is_none() {
            self.revoked_at = Some(now);
        }

        // We *back* a primary, which lets the others renew their leases for it, only if our own checks and the roster
        // agree on it, and we are in the list.
        let is_granted = self.seen.primary == self.known().granted() && self.number().is_some();
        let backed = if is_granted { self.seen.primary } else { None };
        let vote = LeaseVote { backed, term: self.known().term, ..LeaseVote::default() };

        // A lease has two sources, and the later end counts. One is the last answer of the store. The other
        // is the agreement of all other members in the same term, which keeps writes going while the store is
        // down. Both count from the start of the request, so a delayed answer cannot extend a lease.
        let confirmed_until = |agrees: &dyn Fn(LeaseVote) -> bool| {
            let others = self.known().members.values().filter(|entry| Some(entry.number) != self.number());
            let confirmed = others.map(|entry| {
                let received = heard(entry.number);
                agrees(received.vote).then_some(received)
            });
            confirmed.map(|heard| heard.unwrap_or_default().asked_at).min().unwrap_or(now) + LEASE_TIME
        };
        let stored_at = if self.shares_writes { self.admitted_at } else { Some(self.renewed_at) };
        let stored_until = |lifetime| stored_at.map_or(Duration::ZERO, |at| at + lifetime);
        let lease = match self.known().term {
            // This member promotes nothing, so its lease only proves that it is in the list. It is kept up
            // even without `shares_writes`, so that a reload which turns that on interrupts no write.
            term if !self.guards_writes => {
                let until = || stored_until(LISTED_TIME).max(confirmed_until(&|other| other.term == term));
                Some((WriteLease::ANY_NODE, if self.number().is_some() { until() } else { Duration::ZERO }))
            }
            // We know no roster yet. A lease from an earlier process is neither extended nor ended.
            0 => self.seen.primary.map(|it| (it.node, Duration::ZERO)),
            _ => backed
                .map(|it| (it.node, stored_until(LEASE_TIME).max(confirmed_until(&|other| other == vote)))),
        };

        // The leader may promote only after all leases have ended, and only while it sees no primary. A
        // request of ours that grants leases again may still reach the store, so that must not be outstanding
        // either.
        let may_promote = self.leads(now)
            && self.seen.primary.is_none()
            && !self.is_choosing
            && self.have_leases_ended(now);
        Grant {
            lease,
            may_promote_until: if may_promote { self.renewed_at + LEASE_TIME } else { Duration::ZERO },
            follow: if !self.may_choose && self.is_connected(now) { self.roster.granted() } else { None },
            vote,
        }
        .checked(now)
    }

    /// Returns the next request for the store, if one is due and none is outstanding. Its result must be
    /// passed to `on_answer`.
    ///
    /// The last grant must be in force before the request is sent, because the request tells the others that
    /// we obey the current term.
    pub fn next_request(&mut self, now: Duration) -> Option<Update> {
        if self.asked_at.is_some() || now < self.next_request {
            return None;
        }
        let is_settled = self.seen.primary == self.roster.granted() && self.roster.revoked_in.is_none();
        let interval = if is_settled || !self.guards_writes { INTERVAL } else { SHORT_INTERVAL };
        self.asked_at = Some(now);
        self.next_request = now + interval;

        // A resigning leader keeps the lock until it has had the time to release the virtual IP. A free or
        // expired lock is taken only by a member that would not have to hand it over again.
        let is_free = self.roster.leader.as_ref().is_none_or(|leader| self.silence(leader) >= LOCK_TIME);
        let claim = if self.is_outranked_for(HANDOVER_TIME + RELEASE_TIME, now) {
            Claim::Release
        } else if is_free && self.outranked_at.is_none() {
            Claim::Take
        } else {
            Claim::Keep
        };
        let decision = if self.leads(now) {
            self.decide_on_primary(now).or_else(|| self.decide_on_members())
        } else {
            None
        };
        self.is_choosing |= matches!(decision, Some(Decision::Choose(_)));
        Some(self.update(claim, decision))
    }

    /// Returns the final request of a member that is stopping. Its lease must have ended, and its virtual IP must be
    /// released. The request frees the lock and removes the member from the list; with `has_crashed`, it only frees the
    /// lock.
    pub fn leave(&self, has_crashed: bool) -> Update {
        self.update(if has_crashed { Claim::Release } else { Claim::Leave }, None)
    }

    fn update(&self, claim: Claim, decision: Option<Decision>) -> Update {
        let contact = self.contact.clone();
        let seen = self.seen.clone();
        let known = self.roster.clone();
        Update {
            may_take_name: self.silence(&contact.name) >= LOCK_TIME,
            contact,
            seen,
            known,
            claim,
            decision,
            offer: self.offer.clone(),
        }
    }

    /// Takes the roster that the last request has stored, or `None` if the store has not answered. In that
    /// case nothing is renewed, and the lease and the lock run out by themselves.
    pub fn on_answer(&mut self, now: Duration, answer: Option<Roster>) {
        let Some(asked_at) = self.asked_at.take() else { return };
        let Some(mut roster) = answer else { return };
        roster.renumber(&self.seen.nodes);
        self.changes.retain(|name, _| roster.members.contains_key(name));
        for name in roster.members.keys().filter(|name| roster.renewals(name) != self.roster.renewals(name)) {
            self.changes.insert(name.clone(), (now, self.is_connected(now)));
        }

        // The leader may be waiting for us to confirm a new term, so the next request goes out at once.
        if roster.term != self.roster.term {
            self.next_request = now;
        }
        if roster.revoked_in != self.roster.revoked_in {
            self.revoked_at = None;
        }
        self.follow_list(now, asked_at, &roster);
        self.roster = roster;
        self.renewed_at = asked_at;
        self.is_choosing = false;

        // If this answer allows the leader's next decision, send it at once, because writes are waiting for
        // it.
        if self.leads(now) && self.decide_on_primary(now).is_some() {
            self.next_request = now;
        }
    }

    /// Updates `admitted_at` and `closed_at` from a new roster. With `shares_writes`, this member must not write before
    /// the others know that they have to query it. And it must not take its own list as complete while members of
    /// earlier terms can still renew their leases.
    fn follow_list(&mut self, now: Duration, asked_at: Duration, roster: &Roster) {
        let before = self.roster.own_entry(&self.contact).map(|entry| entry.joined_in);
        let joined_in = roster.own_entry(&self.contact).map(|entry| entry.joined_in);
        if joined_in != before {
            self.listed_at = now;
        }

        // A new member is admitted once all others have seen a term that includes it, or once any lease that
        // was granted without knowing it must have expired.
        let is_known = |term| roster.members.values().all(|entry| entry.term.max(entry.joined_in) >= term);
        if joined_in.is_some_and(|term| is_known(term) || now >= self.listed_at + EXPIRY_TIME) {
            self.admitted_at = Some(asked_at);
        }
        let since = if roster.term == self.roster.term { self.closed_at.unwrap_or(now) } else { now };
        self.closed_at = (joined_in.is_some() && roster.oldest_open_term >= roster.term).then_some(since);
    }

    /// Returns the version of [`Participant::members`], and the time until which that list is certainly
    /// complete, so that no member outside it has a lease.
    pub fn complete_list(&self, now: Duration) -> (u64, Duration) {
        let is_complete = self.closed_at.is_some_and(|since| now >= since + EXPIRY_TIME);
        (self.known().term, if is_complete { self.renewed_at + LEASE_TIME } else { Duration::ZERO })
    }

    /// Returns the numbers of the members of the oldest open term, if this member has joined after that term.
    ///
    /// They were cut off from the store before they heard of us, so they may go on renewing each other's leases
    /// and writing to the old primary. An operator's promotion is therefore refused with their names
    /// (`check_earlier_members` in the supervisor), unless the operator adds `--members-are-stopped`.
    pub fn earlier_members(&self) -> impl Iterator<Item = usize> {
        let is_earlier = |entry: &&Entry| entry.joined_in <= self.roster.oldest_open_term;
        let is_newer = self.roster.own_entry(&self.contact).is_some_and(|own| !is_earlier(&own));
        self.roster
            .members
            .values()
            .filter(move |entry| is_newer && is_earlier(entry))
            .map(|entry| entry.number)
    }

    /// True while a request to the store is outstanding. A member must wait for it before it leaves, or that request
    /// could add the member to the list again.
    pub fn is_asking(&self) -> bool {
        self.asked_at.is_some()
    }

    /// Returns the leader's next step towards another primary: first revoke the leases, then choose the new
    /// primary once they have ended. In this order, no two members ever write to different primaries. Returns
    /// `None` if there is nothing to replace, or the leader must wait.
    ///
    /// `seen.primary` is the primary according to our own checks, and `roster.primary` is the one in the store.
    /// `seen.need` tells why our failover wants to promote a server, if it does.
    fn decide_on_primary(&self, now: Duration) -> Option<Decision> {
        let is_revoked = self.roster.revoked_in.is_some();

        // If we see the stored primary, there is nothing to replace, and a revocation can be taken back at
        // once. Another primary counts if we may choose it, or a majority sees it. If we see none, a majority
        // must have lost the primary, too, because we alone may be cut off. An operator's command needs no
        // majority.
        let is_replaced = match (self.seen.primary, self.seen.need) {
            (Some(own), _) if Some(own) == self.roster.primary => {
                return is_revoked.then_some(Decision::Choose(own));
            }
            (Some(own), _) => self.may_choose || self.is_found_by_majority(own),
            (None, PromotionNeed::Failure) => self.has_majority(|seen| seen.primary.is_none()),
            (None, need) => need == PromotionNeed::Operator,
        };
        if !is_replaced {
            return None;
        }
        if !is_revoked {
            return Some(Decision::Revoke);
        }
        let primary = self.seen.primary?;
        if self.have_leases_ended(now) { Some(Decision::Choose(primary)) } else { None }
    }

    /// True if a majority sees this primary, and it can be a successor of the stored one. This covers a
    /// promotion that happened while no leader knew the stored primary.
    fn is_found_by_majority(&self, primary: Primary) -> bool {
        self.roster.primary.is_some_and(|stored| primary.may_succeed(stored))
            && self.has_majority(|seen| seen.primary == Some(primary))
    }

    /// Returns the removal of a member that has been silent for long. If leases depend on the list, a removal
    /// changes the majority. So it needs a majority of living members, and no earlier term may still be open.
    fn decide_on_members(&self) -> Option<Decision> {
        let is_safe = self.has_majority(|_| true) && self.roster.oldest_open_term == self.roster.term;
        if self.guards_writes && !is_safe {
            return None;
        }
        let limit = if self.guards_writes { REMOVAL_TIME_WITH_LEASES } else { REMOVAL_TIME };
        let gone = self.roster.members.keys().find(|name| self.silence(name) >= limit);
        gone.cloned().map(Decision::Remove)
    }

    /// True if no member can have a lease any more after a revocation. Either the leases had time to expire, or each
    /// member has confirmed the revocation, and is not in an online upgrade, during which a second pgbalancer program
    /// has a copy of its lease.
    fn have_leases_ended(&self, now: Duration) -> bool {
        let Some(term) = self.roster.revoked_in else { return false };
        let Some(since) = self.revoked_at else { return false };
        let has_returned_it = |entry: &Entry| entry.term >= term && !entry.seen.shares_lease;
        now >= since + EXPIRY_TIME || self.roster.members.values().all(has_returned_it)
    }

    /// True if another member would be a better leader, because we could not decide on a failover correctly:
    /// it knows the stored primary and we do not, or it agrees with the majority about that primary's failure
    /// and we do not.
    ///
    /// A leader that is carrying out an operator's command, or has already found the successor, finishes its
    /// work first.
    fn is_outranked(&self) -> bool {
        let Some(stored) = self.roster.primary else { return false };
        if self.seen.need == PromotionNeed::Operator {
            return false;
        }
        let is_lost = self.has_failed(stored.node);
        let rank = |seen: &Observation| {
            let knows_primary = seen.last == Some(stored);
            let agrees_with_majority = self.roster.revoked_in.is_none() && seen.primary.is_none() == is_lost;
            (knows_primary, knows_primary && agrees_with_majority)
        };
        let has_successor = self.may_choose && self.seen.primary.is_some_and(|own| own != stored);
        !has_successor && self.votes().any(|seen| rank(seen) > rank(&self.seen))
    }

    fn is_outranked_for(&self, time: Duration, now: Duration) -> bool {
        self.outranked_at.is_some_and(|since| now >= since + time)
    }

    /// Returns for how long a member has certainly renewed nothing. The time ends at the start of our own
    /// last answered request, so that an outage of the store does not make the others look dead.
    fn silence(&self, name: &str) -> Duration {
        self.changes.get(name).map_or(Duration::ZERO, |(at, _)| self.renewed_at.saturating_sub(*at))
    }

    /// Returns our own view of the servers, and that of each member that has recently renewed its entry.
    fn votes(&self) -> impl Iterator<Item = &Observation> {
        let is_recent = |name| {
            self.changes.get(name).is_some_and(|(_, was_renewed)| *was_renewed)
                && self.silence(name) < LEASE_TIME
        };
        let others = self
            .roster
            .members
            .iter()
            .filter(move |(name, _)| **name != self.contact.name && is_recent(*name));
        others.map(|(_, entry)| &entry.seen).chain([&self.seen])
    }

    /// True if more than half of all listed members agree. Silent members count as disagreeing.
    fn has_majority(&self, agrees: impl Fn(&Observation) -> bool) -> bool {
        self.votes().filter(|seen| agrees(seen)).count() > self.roster.members.len() / 2
    }

    /// True if a majority of the listed members report that this PostgreSQL server has failed.
    pub fn has_failed(&self, node: NodeId) -> bool {
        self.has_majority(|seen| seen.failed.contains(&node))
    }

    /// True if the store has answered so recently that our lock, if we have it, lasts for at least
    /// `RELEASE_TIME` more.
    fn is_connected(&self, now: Duration) -> bool {
        self.roster.term > 0 && now < self.renewed_at + LOCK_TIME - RELEASE_TIME
    }

    fn has_lock(&self) -> bool {
        self.number().is_some() && self.roster.leader.as_ref() == Some(&self.contact.name)
    }

    /// True if this member leads. It resigns early enough to release the virtual IP before another one takes it.
    pub fn leads(&self, now: Duration) -> bool {
        self.has_lock() && self.is_connected(now) && !self.is_outranked_for(HANDOVER_TIME, now)
    }

    /// Returns the number of this member, if it is in the list.
    pub fn number(&self) -> Option<usize> {
        self.known().own_entry(&self.contact).map(|entry| entry.number)
    }

    /// Returns the number of the leader. Returns `None` if we have lost contact with the store, or if the holder of the
    /// lock has renewed nothing for so long that it must have resigned.
    pub fn leader(&self, now: Duration) -> Option<usize> {
        let name =
            self.roster.leader.as_ref().filter(|name| self.silence(name) < LOCK_TIME - RELEASE_TIME)?;
        let is_known = if self.has_lock() { self.leads(now) } else { self.is_connected(now) };
        if !is_known {
            return None;
        }
        self.roster.members.get(name).map(|entry| entry.number)
    }

    /// Returns number and contact of each member, and whether it was alive at the last answer.
    pub fn members(&self) -> impl Iterator<Item = (usize, &Contact, bool)> {
        self.known()
            .members
            .iter()
            .map(|(name, it)| (it.number, &it.contact, self.silence(name) < LEASE_TIME))
    }
}

#[test]
fn leader_chooses_the_primary_as_soon_as_it_sees_the_leases_returned() {
    let mut members =
        ["a", "b"].map(|name| Participant::new(Contact { name: name.to_owned(), ..Contact::default() }));
    let mut stored = None;
    // After the change, the leader needs one interval to see the answer of the other member.
    for (timeline, milliseconds) in [(1, 0..5000), (2, 5000..5400)] {
        let primary = Some(Primary { node: 0, timeline, system_id: 1 });
        for now in milliseconds.step_by(10).map(Duration::from_millis) {
            for member in &mut members {
                member.guards_writes = true;
                let seen = Observation { primary, last: primary, ..Observation::default() };
                member.grant(now, seen, |_| ReceivedVote::default());
                if let Some(update) = member.next_request(now) {
                    stored = Some(update.apply(stored.take()));
                    member.on_answer(now, stored.clone());
                }
            }
        }
        assert_eq!(members[0].known().granted(), primary);
    }
}
