//! Remembers which node a slot belongs to, since the slots themselves do not tell.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::{Receivers, Slots, default_name};
use crate::probe::CheckedNode;
use base::stored::UnknownFields;
use base::sys::clock;

/// Part of the record of the primary.
///
/// The keys are the addresses of the servers, and the source is each round in which the primary answers. A slot that is
/// unknown here is not changed, but reported when it keeps too much WAL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotMemory {
    /// The primary of the last round.
    primary: String,
    /// The physical slot of each node, until the node is removed or tells another name.
    pub(super) physical: BTreeMap<String, NodeSlot>,
    /// Names that have left `physical`, each with the server of its original, until no server has a copy.
    pub(super) retired: BTreeMap<String, Option<String>>,
    /// The logical slots that each server had as the primary, until they are gone there.
    pub(super) logical: BTreeMap<String, BTreeSet<String>>,
    /// Servers whose entry in `logical` an operator has given up, until it ends or they are the primary again.
    pub(super) given_up: BTreeSet<String>,
    /// Servers that have left the configuration, until their copies are dropped or for [`DEPARTED_DAYS`].
    pub departed: BTreeMap<String, LeftCopies>,
    /// The physical slots that programs other than the nodes have used on a primary.
    pub receivers: Receivers,
    #[serde(flatten)]
    pub(crate) unknown: UnknownFields,
}

/// Days after which a server that has left the configuration, and does not answer, counts as gone for good.
const DEPARTED_DAYS: u64 = 7;

/// The copies of physical slots that a server may have. Nothing advances them any more, so they keep its WAL without a bound.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftCopies {
    pub names: BTreeSet<String>,
    /// Unix seconds.
    since: u64,
}

impl LeftCopies {
    /// Describes the problem of the server with this address.
    pub fn describe(&self, address: &str) -> String {
        let names = Vec::from_iter(self.names.iter().cloned()).join("\", \"");
        format!(
            "{address} has left the configuration, and its copies of the slots \"{names}\" may keep its WAL without a bound"
        )
    }

    /// Returns what ends the problem.
    pub fn advise(&self) -> String {
        format!(
            "let pgbalancer reach that server, or drop them there; this is reported for {DEPARTED_DAYS} days"
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeSlot {
    pub(super) name: String,
    /// The server that has the original; `None` from a change of the primary until the node streams again.
    pub(super) source: Option<String>,
}

impl SlotMemory {
    /// Notes a round in which the primary has answered. `now`: Unix seconds.
    pub fn note(&mut self, nodes: &[CheckedNode], primary: &CheckedNode, now: SystemTime) {
        let Some(slots) = primary.slots() else { return };
        let former = std::mem::replace(&mut self.primary, primary.address());
        if former != self.primary {
            for slot in self.physical.values_mut() {
                slot.source.take_if(|source| *source == former);
            }
        }
        self.note_departures(nodes, now);
        self.note_physical(nodes, slots);
        self.receivers.note(nodes, primary, &self.physical.values().map(|slot| &slot.name).collect(), now);
        self.logical.insert(primary.address(), slots.logical().map(|slot| slot.name.clone()).collect());
        self.logical.retain(|address, names| {
            let Some(node) = nodes.iter().find(|node| node.address() == *address) else { return false };
            // The slot synchronisation is in charge of its own copies.
            let is_left = |slots: &Slots, name: &str| {
                slots
                    .get(name)
                    .is_some_and(|it| node.claims_primary() || !(it.is_synced && slots.synchronises))
            };
            names.retain(|name| node.slots().is_none_or(|slots| is_left(slots, name)));
            !names.is_empty()
        });
        self.given_up.retain(|address| *address != self.primary && self.logical.contains_key(address));
    }

    /// Allows dropping the logical slots that this former primary had.
    pub fn give_up(&mut self, host: &str, port: u16) {
        self.given_up.insert(format!("{host}:{port}"));
    }

    fn note_departures(&mut self, nodes: &[CheckedNode], now: SystemTime) {
        let is_node = |address: &String| nodes.iter().any(|node| node.address() == *address);
        for (address, own) in self.physical.iter().filter(|(address, _)| !is_node(address)) {
            let all = self.physical.values().map(|slot| (&slot.name, &slot.source)).chain(&self.retired);
            // A cascading standby may still need its original there.
            let copies = all.filter(|(name, source)| **name != own.name && source.as_ref() != Some(address));
            let names = copies.map(|(name, _)| name.clone()).collect();
            self.departed.insert(address.clone(), LeftCopies { names, since: clock::to_unix_seconds(now) });
        }
        self.departed.retain(|address, copies| {
            !is_node(address)
                && !copies.names.is_empty()
                && now < clock::from_unix_seconds(copies.since) + Duration::from_hours(DEPARTED_DAYS * 24)
        });
    }

    fn note_physical(&mut self, nodes: &[CheckedNode], on_primary: &Slots) {
        let before = std::mem::take(&mut self.physical);
        let uses_slots = nodes.iter().filter(|node| !node.claims_primary()).any(|node| match node.slots() {
            Some(slots) => !slots.own_name.is_empty(),
            None => before.contains_key(&node.address()),
        });
        for node in nodes {
            let known = before.get(&node.address());
            let default = default_name(&node.backend);
            let name = match (node.slots(), known) {
                (Some(slots), _) if !slots.own_name.is_empty() => slots.own_name.clone(),
                (Some(_), _) if node.claims_primary() && (uses_slots || known.is_some()) => default,
                (None, Some(known)) => known.name.clone(),
                (None, None) if on_primary.get(&default).is_some_and(|it| !it.is_logical()) => default,
                _ => continue,
            };
            // Advancing makes a copy active for a moment, too.
            let is_sender = |other: &&CheckedNode| {
                other.slots().is_some_and(|slots| slots.is_active(&name))
                    && node.is_receiving()
                    && (other.address() == self.primary
                        || node.answer().is_some_and(|answer| answer.is_pointed_at(&other.backend)))
            };
            let earlier = match known.filter(|known| known.name == name) {
                Some(known) => known.source.clone(),
                None => on_primary.get(&name).map(|_| self.primary.clone()),
            };
            let source = nodes.iter().find(is_sender).map(CheckedNode::address).or(earlier);
            let source = if node.claims_primary() { None } else { source };
            self.physical.insert(node.address(), NodeSlot { name, source });
        }
        self.retired.extend(before.into_values().map(|slot| (slot.name, slot.source)));
        self.retired.retain(|name, source| {
            let mut others = nodes.iter().filter(|node| Some(node.address()) != *source);
            self.physical.values().all(|slot| slot.name != *name)
                && others.any(|node| node.slots().is_none_or(|slots| slots.get(name).is_some()))
        });
    }
}
