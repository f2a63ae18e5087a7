//! The roster that the members share in etcd or Kubernetes: the list of members, the leader's lock, and the primary for
//! which write leases are granted.
//!
//! A *member* is an instance of pgbalancer, and its *write lease* is the permission to use one primary for the next few
//! seconds. To replace the primary, the leader *revokes* the leases, waits until they have ended, and then chooses the
//! new one. Each such step and each change of the list begins a new *term*. While the store is down, the members of a
//! term can renew each other's leases if all of them agree, so a term stays *open* until one of them has learned of its
//! end.
//!
//! A member reads the roster, changes it with [`Update::apply`], and writes it back by compare-and-swap,
//! which is all that the store must offer. A request may be delayed or repeated, so each change first checks
//! that the facts on which it was based still hold.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Observation, Primary};
use crate::promotion::SharedRecord;
use base::stored::UnknownFields;
use state::shm::{AddressHashes, MAX_MEMBERS, Renumbering};

/// Members, leader and primary.
///
/// A missing `primary`, `revoked_in` or `leader` must not read as `None`, because that would grant leases or free the lock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// Increases with each change of the list of members, of the primary, or of `revoked_in`.
    pub(super) term: u64,
    /// The oldest term whose members may still renew their leases among themselves. That needs all members of
    /// a term, and each earlier term has at least one member that knows of its end.
    pub(super) oldest_open_term: u64,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) primary: Option<Primary>,
    /// The list of nodes to which the number of `primary` refers.
    #[serde(default)]
    nodes: AddressHashes,
    /// The term since which no leases are granted.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) revoked_in: Option<u64>,
    /// Name of the member that has the lock.
    #[serde(deserialize_with = "Option::deserialize")]
    pub leader: Option<String>,
    pub(super) members: BTreeMap<String, Entry>,
    /// What the leader's replication check has recorded of the primary and of replaced servers, for the other members to merge.
    #[serde(default)]
    pub record: Option<SharedRecord>,
    #[serde(flatten)]
    unknown: UnknownFields,
}

/// Identity and address of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    pub name: String,
    /// Tells two instances with the same name apart.
    pub instance: String,
    pub host: String,
    pub port: u32,
    /// Port on which the member answers the other members.
    pub channel_port: u32,
}

/// One member in the roster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) number: usize,
    pub(super) contact: Contact,
    /// Increases with each request of this member. The others take an unchanged count as silence.
    pub(super) renewals: u64,
    /// The term that began when this member joined.
    pub(super) joined_in: u64,
    /// The last term that this member has seen and obeys.
    pub(super) term: u64,
    /// What the checks of this member have seen of the servers.
    pub(super) seen: Observation,
    #[serde(flatten)]
    unknown: UnknownFields,
}

/// A decision of the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Stops granting leases, so that the primary can be replaced once they have ended.
    Revoke,
    /// Grants leases for this primary.
    Choose(Primary),
    /// Removes the member with this name from the list.
    Remove(String),
}

/// What a member does with the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    Keep,
    Take,
    Release,
    /// Releases the lock, and removes the member from the list.
    Leave,
}

/// A request of a member. It may be applied again after a conflict, or at any later time.
#[derive(Clone, Debug)]
pub struct Update {
    pub(super) contact: Contact,
    pub(super) seen: Observation,
    /// The roster in the store's last answer, on which `claim` and `decision` are based.
    pub(super) known: Roster,
    /// The entry under the sender's name has expired, so the sender may take it over from another instance.
    pub(super) may_take_name: bool,
    pub(super) claim: Claim,
    pub(super) decision: Option<Decision>,
    pub(super) offer: Option<SharedRecord>,
}

impl Roster {
    /// True if both rosters have the same term, primary and member addresses. A member saves the roster for its next
    /// start only if one of these has changed, and not after each renewal.
    pub fn is_equivalent(&self, other: &Roster) -> bool {
        let own = self.members.values().map(|entry| &entry.contact);
        let others = other.members.values().map(|entry| &entry.contact);
        (self.term, self.primary_in(&other.nodes)) == (other.term, other.primary) && own.eq(others)
    }

    /// Translates all node numbers to those of the list `nodes`. Members may number the same servers differently, and
    /// in the store, each entry has the numbers of its own member.
    pub(super) fn renumber(&mut self, nodes: &AddressHashes) {
        self.primary = self.primary_in(nodes);
        self.nodes.clone_from(nodes);
        self.members.values_mut().for_each(|entry| entry.seen.renumber(nodes));
    }

    fn primary_in(&self, nodes: &AddressHashes) -> Option<Primary> {
        let primary = self.primary?;
        Some(Renumbering::between(&self.nodes, nodes).map_or(primary, |it| primary.renumbered(&it)))
    }

    fn set_primary(&mut self, primary: Primary, nodes: &AddressHashes) {
        self.primary = Some(primary);
        self.nodes.clone_from(nodes);
    }

    /// Returns the entry of this member, unless its name is missing or belongs to another instance.
    pub(super) fn own_entry(&self, contact: &Contact) -> Option<&Entry> {
        self.members.get(&contact.name).filter(|entry| entry.contact.instance == contact.instance)
    }

    /// Returns the primary for which leases are granted.
    pub(super) fn granted(&self) -> Option<Primary> {
        if self.revoked_in.is_none() { self.primary } else { None }
    }

    pub(super) fn renewals(&self, name: &str) -> Option<u64> {
        self.members.get(name).map(|entry| entry.renewals)
    }

    /// Adds a member under the lowest free number, which begins a new term. Nothing happens if the list is
    /// full.
    fn join(&mut self, name: &str) {
        let is_free = |number: &usize| self.members.values().all(|entry| entry.number != *number);
        let Some(number) = (0..MAX_MEMBERS).find(is_free) else { return };
        self.term += 1;
        if self.members.is_empty() {
            self.oldest_open_term = self.term;
        }

        // Start at a count that no earlier membership under this name has had, so that it cannot be mistaken
        // for silence.
        let renewals = self.term << 32;
        self.members
            .insert(name.to_owned(), Entry { number, renewals, joined_in: self.term, ..Entry::default() });
    }

    /// Carries out a decision, which begins a new term. `nodes` is the node list of the member that has decided, to
    /// which the number of a chosen primary refers.
    fn decide(&mut self, decision: &Decision, nodes: &AddressHashes) {
        self.term += 1;
        match decision {
            Decision::Revoke => self.revoked_in = Some(self.term),
            Decision::Choose(primary) => {
                self.set_primary(*primary, nodes);
                self.revoked_in = None;
            }
            Decision::Remove(name) => {
                self.members.remove(name);
            }
        }
    }
}

impl Update {
    /// Applies this request to the stored roster, and returns the roster to write back.
    pub fn apply(&self, stored: Option<Roster>) -> Roster {
        let Update { contact, known, .. } = self;

        // The store may have lost the roster, or may have been restored from a backup. Terms must never go
        // back, so we then continue from the last roster that we know.
        let mut roster = stored.filter(|stored| stored.term >= known.term).unwrap_or_else(|| known.clone());

        // If another instance has an entry under our name, we take it over only after it has expired, and has
        // still not been renewed. Otherwise two instances would count as one member.
        let name = &contact.name;
        if !roster.members.contains_key(name) {
            roster.join(name);
        } else if roster.own_entry(contact).is_none()
            && !(self.may_take_name && self.is_silent(&roster, name))
        {
            return roster;
        }

        // A request can arrive after a later one of the same member. It still renews the entry, but must not
        // use the lock, because its claim and decision may be outdated.
        let is_in_order = self.is_silent(&roster, name) || known.renewals(name).is_none();
        let Some(entry) = roster.members.get_mut(name) else { return roster };
        // What a newer version has said of itself under this name is not true of this program.
        entry.unknown.clear();
        entry.contact = contact.clone();
        entry.seen = self.seen.clone();
        entry.renewals = entry.renewals.wrapping_add(1);
        entry.term = known.term;

        // A member of the oldest open term closes the earlier terms by confirming a later one, because the
        // others cannot renew their leases without it. Leaving closes the present term, too.
        if entry.joined_in <= roster.oldest_open_term {
            let left = if self.claim == Claim::Leave && is_in_order { roster.term + 1 } else { known.term };
            roster.oldest_open_term = roster.oldest_open_term.max(left);
        }

        // The first primary needs no decision of the leader, because no lease can exist for another one.
        if let (None, Some(first)) = (roster.primary, self.seen.primary) {
            roster.set_primary(first, &self.seen.nodes);
        }
        if is_in_order {
            self.use_lock(&mut roster);
        }
        debug_assert!(roster.term >= known.term, "terms never go back");
        roster
    }

    /// True if the member with this name has not renewed its entry since the roster on which this request is
    /// based.
    fn is_silent(&self, roster: &Roster, name: &str) -> bool {
        roster.renewals(name) == self.known.renewals(name)
    }

    /// Applies the parts of the request that concern the leader's lock: storing the record of the primary,
    /// taking or releasing the lock, and the leader's decision.
    fn use_lock(&self, roster: &mut Roster) {
        let name = &self.contact.name;
        if let Some(offer) = &self.offer
            && roster.leader.as_ref() == Some(name)
        {
            offer.store(&mut roster.record, name);
        }

        // The sender has seen the lock free or expired. It gets the lock only if nobody has taken or renewed
        // it since.
        let is_unchanged = roster.leader == self.known.leader;
        match self.claim {
            Claim::Take
                if is_unchanged && roster.leader.as_ref().is_none_or(|it| self.is_silent(roster, it)) =>
            {
                roster.leader = Some(name.clone());
            }
            Claim::Release | Claim::Leave => {
                roster.leader.take_if(|leader| leader == name);
            }
            Claim::Keep | Claim::Take => {}
        }
        if self.claim == Claim::Leave {
            roster.decide(&Decision::Remove(name.clone()), &self.seen.nodes);
            return;
        }

        // A decision counts only if the sender is the leader, and the term is still the one in which it
        // decided.
        let may_decide = roster.leader.as_ref() == Some(name) && roster.term == self.known.term;
        // The primary may outlast many changes of the configured nodes, so the leader keeps storing the same server
        // under the number that it has in the leader's present node list.
        if may_decide && let Some(same) = self.seen.primary.filter(|own| self.known.primary == Some(*own)) {
            roster.set_primary(same, &self.seen.nodes);
        }
        match &self.decision {
            Some(Decision::Remove(other)) if !self.is_silent(roster, other) => {}
            Some(decision) if may_decide => roster.decide(decision, &self.seen.nodes),
            _ => {}
        }
    }
}
