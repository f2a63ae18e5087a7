//! The record that the members share in a store, and its changes. The store needs only compare-and-swap.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Observation, Primary};
use crate::promotion::SharedRecord;
use state::shm::{AddressHashes, MAX_MEMBERS, Renumbering};

/// Members, leader and primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// Increases with each change of the list of members, of the primary, or of `revoked_in`.
    pub(super) term: u64,
    /// Each earlier term has a member that knows of its end. So its members cannot renew their leases among themselves.
    pub(super) oldest_open_term: u64,
    pub(super) primary: Option<Primary>,
    /// The list of nodes to which the number of `primary` refers.
    #[serde(default)]
    nodes: AddressHashes,
    /// The term since which no leases are granted.
    pub(super) revoked_in: Option<u64>,
    /// Name of the member that has the lock.
    pub leader: Option<String>,
    pub(super) members: BTreeMap<String, Entry>,
    /// The record of the primary, as the leader has it.
    #[serde(default)]
    pub record: Option<SharedRecord>,
}

/// Identity and address of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    pub name: String,
    /// Tells two instances with the same name apart.
    pub instance: String,
    pub host: String,
    pub port: u32,
    pub channel_port: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) number: usize,
    pub(super) contact: Contact,
    /// Increases with each request.
    pub(super) renewals: u64,
    pub(super) joined_in: u64,
    /// The last term that it obeys.
    pub(super) term: u64,
    pub(super) seen: Observation,
}

/// A decision of the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Revoke,
    /// Grants leases for this primary.
    Choose(Primary),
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
    /// The last answer, on which claim and decision are based.
    pub(super) known: Roster,
    /// The entry with its name has expired.
    pub(super) may_take_name: bool,
    pub(super) claim: Claim,
    pub(super) decision: Option<Decision>,
    pub(super) offer: Option<SharedRecord>,
}

impl Roster {
    /// True if both have the same term, primary and addresses.
    pub fn is_equivalent(&self, other: &Roster) -> bool {
        let own = self.members.values().map(|entry| &entry.contact);
        let others = other.members.values().map(|entry| &entry.contact);
        (self.term, self.primary_in(&other.nodes)) == (other.term, other.primary) && own.eq(others)
    }

    /// Translates all node numbers to those of this list. In the store, each entry has the numbers of its own member.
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

    fn join(&mut self, name: &str) {
        let is_free = |number: &usize| self.members.values().all(|entry| entry.number != *number);
        let Some(number) = (0..MAX_MEMBERS).find(is_free) else { return };
        self.term += 1;
        if self.members.is_empty() {
            self.oldest_open_term = self.term;
        }
        // Differs from the counts of an earlier membership.
        let renewals = self.term << 32;
        self.members
            .insert(name.to_owned(), Entry { number, renewals, joined_in: self.term, ..Entry::default() });
    }

    /// `nodes`: the list of the member that has decided.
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
    /// Returns the record that replaces the stored one.
    pub fn apply(&self, stored: Option<Roster>) -> Roster {
        let Update { contact, known, .. } = self;
        // The store may have lost the record, or have an old backup.
        let mut roster = stored.filter(|stored| stored.term >= known.term).unwrap_or_else(|| known.clone());
        let name = &contact.name;
        if !roster.members.contains_key(name) {
            roster.join(name);
        } else if roster.own_entry(contact).is_none()
            && !(self.may_take_name && self.is_silent(&roster, name))
        {
            return roster;
        }
        // A request that arrives after a later one must not undo it.
        let is_in_order = self.is_silent(&roster, name) || known.renewals(name).is_none();
        let Some(entry) = roster.members.get_mut(name) else { return roster };
        entry.contact = contact.clone();
        entry.seen = self.seen.clone();
        entry.renewals = entry.renewals.wrapping_add(1);
        entry.term = known.term;
        if entry.joined_in <= roster.oldest_open_term {
            let left = if self.claim == Claim::Leave && is_in_order { roster.term + 1 } else { known.term };
            roster.oldest_open_term = roster.oldest_open_term.max(left);
        }
        if let (None, Some(first)) = (roster.primary, self.seen.primary) {
            roster.set_primary(first, &self.seen.nodes);
        }
        if is_in_order {
            self.use_lock(&mut roster);
        }
        debug_assert!(roster.term >= known.term, "terms never go back");
        roster
    }

    /// True if the member has renewed nothing since the last answer.
    fn is_silent(&self, roster: &Roster, name: &str) -> bool {
        roster.renewals(name) == self.known.renewals(name)
    }

    fn use_lock(&self, roster: &mut Roster) {
        let name = &self.contact.name;
        if let Some(offer) = &self.offer
            && roster.leader.as_ref() == Some(name)
        {
            offer.store(&mut roster.record, name);
        }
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
        let may_decide = roster.leader.as_ref() == Some(name) && roster.term == self.known.term;
        // The primary may outlast many changes of the list, and older versions store no list. So the leader keeps writing the
        // same server in the terms of its present list.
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
