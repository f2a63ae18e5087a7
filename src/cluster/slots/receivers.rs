//! Tracks the physical slots of receivers that are no nodes, such as `pg_receivewal`, Barman or a standby elsewhere.
//!
//! Such a slot is not copied, so a change of the primary leaves it behind. `pg_receivewal` then keeps running without archiving
//! anything, and a rewind of the old primary removes the last trace of its slot. So the record remembers each slot that has
//! been in use on the primary, and it is reported until its receiver streams again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::{Slot, Slots};
use crate::probe::CheckedNode;
use base::sys::clock;

/// Days after which a receiver that has not returned counts as retired.
const REPORTED_DAYS: u64 = 7;

/// The slots of receivers, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receivers(BTreeMap<String, Receiver>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Receiver {
    /// The address of the primary from which the receiver has streamed last.
    source: String,
    /// The position of the slot when the receiver was first seen on `source`.
    first_position: Option<u64>,
    /// When another server took the place of `source`, in Unix seconds.
    left_at: Option<u64>,
    /// Earlier sources that may still have their slot of this name.
    earlier_sources: BTreeSet<String>,
}

/// A slot whose receiver has not streamed since the primary has changed.
#[derive(Debug, PartialEq, Eq)]
pub struct LeftSlot<'a> {
    name: &'a str,
    source: &'a str,
    /// Time of the change, in Unix seconds.
    pub since: SystemTime,
}

impl LeftSlot<'_> {
    /// Describes the problem.
    pub fn describe(&self) -> String {
        let LeftSlot { name, source, .. } = self;
        format!(
            "the receiver of the physical slot \"{name}\" gets no WAL: the slot was left behind on the former primary {source}"
        )
    }

    /// Returns what ends the problem.
    pub fn advise(&self) -> String {
        format!(
            "create the slot on the new primary, and check the log of the receiver (doc/replication.md); this is reported \
             for {REPORTED_DAYS} days"
        )
    }
}

/// True if a receiver streams through this physical slot. A request that fails also makes a slot active for a moment, but
/// gives a new slot no position.
fn is_streaming(slot: &Slot) -> bool {
    !slot.is_logical() && slot.is_active && slot.is_usable()
}

impl Receivers {
    /// Notes a round in which the primary has answered. `of_nodes`: the names of the slots that belong to nodes.
    pub(super) fn note(
        &mut self,
        nodes: &[CheckedNode],
        primary: &CheckedNode,
        of_nodes: &BTreeSet<&String>,
        now: SystemTime,
    ) {
        let Some(on_primary) = primary.slots() else { return };
        let address = primary.address();
        // A receiver may connect to a standby on purpose, under the same slot name as another one on the primary. Then it is
        // unknown which of them streams after a change, and its slot must never be dropped as outdated.
        let is_used_on_standby = |name: &str| {
            let standbys = nodes.iter().filter(|node| !node.claims_primary());
            standbys.filter_map(|node| node.slots()?.get(name)).any(is_streaming)
        };
        for slot in on_primary.list.iter().filter(|slot| is_streaming(slot)) {
            let receiver = self.0.entry(slot.name.clone()).or_default();
            // A receiver that asks a new primary for WAL which is gone can give its slot a position before it fails. The WAL
            // since the last checkpoint is always there.
            let file_size = on_primary.file_size.max(1);
            let is_current = slot.restart.is_some_and(|at| at / file_size >= on_primary.redo / file_size);
            if receiver.source != address && (is_current || receiver.source.is_empty()) {
                receiver.first_position = slot.restart;
                receiver.earlier_sources.insert(std::mem::replace(&mut receiver.source, address.clone()));
            }
        }
        self.0.retain(|name, receiver| {
            receiver.earlier_sources.retain(|earlier| {
                let server = nodes.iter().find(|node| node.address() == *earlier && *earlier != address);
                server.is_some_and(|it| it.slots().is_none_or(|slots| slots.get(name).is_some()))
            });
            // An inactive slot counts, too, because a switchover disconnects the receivers before the primary changes.
            let is_wanted = if receiver.source == address {
                receiver.left_at = None;
                on_primary.get(name).is_some()
            } else {
                let left_at = *receiver.left_at.get_or_insert(clock::to_unix_seconds(now));
                now < clock::from_unix_seconds(left_at) + Duration::from_hours(REPORTED_DAYS * 24)
            };
            is_wanted && !of_nodes.contains(name) && !is_used_on_standby(name)
        });
    }

    /// Returns a warning for each slot that is in use on the primary, and that the next change would leave behind.
    pub fn describe_at_risk(&self, on_primary: &Slots) -> Vec<String> {
        let active = self.0.keys().filter(|name| on_primary.is_active(name));
        let describe = |name| {
            format!(
                "a change of the primary leaves the physical slot \"{name}\" behind; its receiver must create the slot again \
                 (doc/replication.md)"
            )
        };
        active.map(describe).collect()
    }

    /// Returns the slots that a change of the primary has left behind.
    pub fn left_behind(&self) -> impl Iterator<Item = LeftSlot<'_>> {
        self.0.iter().filter_map(|(name, it)| {
            Some(LeftSlot { name, source: &it.source, since: clock::from_unix_seconds(it.left_at?) })
        })
    }

    /// True if the slot of a former primary keeps only WAL that its receiver has got, as the slot on the present primary shows.
    ///
    /// A later position alone is no proof. An operator may have created the new slot with reserved WAL, and a receiver that
    /// fails on it makes it active for a moment. The old slot then has the only copy of the missing WAL, so we also require that
    /// the new slot has advanced.
    pub(super) fn is_outdated(&self, slot: &Slot, server: &CheckedNode, on_primary: &Slots) -> bool {
        let Some(receiver) = self.0.get(&slot.name) else { return false };
        let present = on_primary.get(&slot.name).filter(|it| is_streaming(it));
        receiver.earlier_sources.contains(&server.address())
            && !slot.is_active
            && !slot.is_logical()
            && present.is_some_and(|it| it.restart > slot.restart.max(receiver.first_position))
    }
}
