//! Compares the slots of the servers with the wanted state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use super::memory::NodeSlot;
use super::{Slot, SlotMemory, Slots};
use crate::probe::{Answer, CheckedNode, follows};
use base::types::NodeId;
use state::position::Lsn;

/// Time for which the consumers of failover slots wait for a standby that does not stream.
const ABSENCE_LIMIT: Duration = Duration::from_secs(10);

/// A change of the slots of one server. Each one may be repeated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotChange {
    /// Creates a physical slot that keeps WAL from the last checkpoint on.
    Create(String),
    /// Moves an inactive physical slot forward.
    Advance(String, Lsn),
    /// Drops an inactive physical slot.
    Drop(String),
    /// Drops a logical slot of a former primary, and disconnects its consumer.
    DropLogical(String),
    /// Sets `synchronized_standby_slots`.
    Await(Vec<String>),
}

impl Display for SlotChange {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            SlotChange::Create(name) => write!(f, "create replication slot \"{name}\""),
            SlotChange::Advance(name, _) => write!(f, "advance replication slot \"{name}\""),
            SlotChange::Drop(name) => write!(f, "drop replication slot \"{name}\""),
            SlotChange::DropLogical(name) => write!(f, "drop the old logical slot \"{name}\""),
            SlotChange::Await(names) => write!(f, "set synchronized_standby_slots to '{}'", names.join(", ")),
        }
    }
}

/// The result for one server.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SlotWork {
    pub changes: Vec<SlotChange>,
    /// Problems that need an operator. A text stays the same while its problem lasts.
    pub warnings: Vec<String>,
}

impl SlotWork {
    /// Returns only the warnings about slots of a server that belong to no node, and keep WAL or rows.
    pub fn of_unused_slots(server: &CheckedNode, nodes: &[CheckedNode], memory: &SlotMemory) -> SlotWork {
        let mut work = SlotWork::default();
        let Some(slots) = server.slots() else { return work };
        let has_owner = |slot: &Slot| {
            nodes
                .iter()
                .filter_map(|node| memory.physical.get(&node.address()))
                .any(|it| it.name == slot.name)
        };
        // `change_logical` reports the logical slots of a standby.
        let is_unused = |slot: &&Slot| !slot.is_active && (!slot.is_logical() || server.claims_primary());
        for slot in slots.list.iter().filter(is_unused).filter(|slot| !has_owner(slot)) {
            // A logical slot always keeps the rows of the catalog, and its consumer may only poll.
            let keeps_rows = slot.has_xmin && !slot.is_logical();
            if keeps_rows || slot.restart.is_some_and(|at| at < oldest_kept(server, slots)) {
                work.warnings.push(format!(
                    "unused slot \"{}\" keeps WAL or dead rows; {}",
                    slot.name,
                    advice(slot)
                ));
            }
        }
        work
    }
}

/// Works out the changes of each round.
#[derive(Debug, Default)]
pub struct SlotKeeper {
    /// Time since which each name in `synchronized_standby_slots` of a primary has no active slot. If it is unknown,
    /// the time starts again.
    inactive_since: BTreeMap<(NodeId, String), Duration>,
}

impl SlotKeeper {
    /// Returns the work for the primary and for each of `standbys` that has answered.
    /// `standbys`: the nodes whose WAL is that of the primary. `now`: time since any origin.
    pub fn find_work(
        &mut self,
        nodes: &[CheckedNode],
        (primary, standbys): (&CheckedNode, &[NodeId]),
        memory: &SlotMemory,
        now: Duration,
    ) -> BTreeMap<NodeId, SlotWork> {
        let Some(on_primary) = primary.slots() else { return BTreeMap::new() };
        let before = std::mem::take(&mut self.inactive_since);
        let mut overdue = Vec::new();
        for name in on_primary.awaited_names().into_iter().filter(|name| !on_primary.is_active(name)) {
            let key = (primary.id(), name.clone());
            let since = before.get(&key).copied().unwrap_or(now);
            if now >= since + ABSENCE_LIMIT {
                overdue.push(name);
            }
            self.inactive_since.insert(key, since);
        }
        let round = SlotRound { nodes, primary, on_primary, standbys, memory, overdue };
        let servers = nodes.iter().filter(|node| round.is_primary(node) || standbys.contains(&node.id()));
        servers.filter_map(|node| Some((node.id(), round.find_work(node, node.slots()?)))).collect()
    }
}

/// The input of a round.
struct SlotRound<'a> {
    nodes: &'a [CheckedNode],
    primary: &'a CheckedNode,
    on_primary: &'a Slots,
    standbys: &'a [NodeId],
    memory: &'a SlotMemory,
    /// Names in `synchronized_standby_slots` that have been inactive for [`ABSENCE_LIMIT`].
    overdue: Vec<String>,
}

impl SlotRound<'_> {
    fn find_work(&self, server: &CheckedNode, slots: &Slots) -> SlotWork {
        let mut work = SlotWork::default();
        let names: BTreeSet<&String> = self.owners().map(|(_, slot)| &slot.name).collect();
        for name in names.iter().copied().chain(self.memory.retired.keys()) {
            self.change_physical(server, slots, name, &mut work);
        }
        work.warnings.extend(SlotWork::of_unused_slots(server, self.nodes, self.memory).warnings);
        if self.is_primary(server) {
            self.change_awaited(&mut work);
            return work;
        }
        self.change_logical(server, slots, &mut work);
        // Nothing advances such a slot, so after a switchover it would fill the disk of the old primary.
        let is_outdated = |slot: &&Slot| self.memory.receivers.is_outdated(slot, server, self.on_primary);
        work.changes
            .extend(slots.list.iter().filter(is_outdated).map(|slot| SlotChange::Drop(slot.name.clone())));
        // The setting has no effect on a standby. Without it, consumers would wait for no standby after a promotion.
        if slots.synchronises && slots.awaited.is_empty() && !self.on_primary.awaited.is_empty() {
            let own = self.memory.physical.get(&self.primary.address());
            work.changes.extend(own.map(|slot| SlotChange::Await(vec![slot.name.clone()])));
        }
        work
    }

    fn is_primary(&self, node: &CheckedNode) -> bool {
        node.id() == self.primary.id()
    }

    /// Returns the nodes that have a physical slot.
    fn owners(&self) -> impl Iterator<Item = (&CheckedNode, &NodeSlot)> {
        self.nodes.iter().filter_map(|node| Some((node, self.memory.physical.get(&node.address())?)))
    }

    /// Returns the slots of the server that has the original.
    fn source_slots(&self, slot: &NodeSlot) -> Option<&Slots> {
        self.nodes.iter().find(|node| Some(node.address()) == slot.source)?.slots()
    }

    /// True if an operator has dropped the original of an absent node.
    fn is_abandoned(&self, node: &CheckedNode, slot: &NodeSlot) -> bool {
        node.answer().is_none() && self.source_slots(slot).is_some_and(|it| it.get(&slot.name).is_none())
    }

    /// Returns the oldest WAL that a node needs from a server with these slots; `None` if that is unknown.
    fn need(&self, node: &CheckedNode, slot: &NodeSlot, slots: &Slots) -> Option<Lsn> {
        if self.is_primary(node) {
            Some(slots.redo)
        } else if self.standbys.contains(&node.id()) && follows(node, self.primary, self.nodes) == Some(true)
        {
            node.answer().and_then(Answer::wal_end)
        } else {
            self.source_slots(slot)?.get(&slot.name)?.restart
        }
    }

    fn change_physical(&self, server: &CheckedNode, slots: &Slots, name: &str, work: &mut SlotWork) {
        // Cascading standbys of different servers may use the same name.
        let users: Vec<_> = self
            .owners()
            .filter(|(node, it)| it.name == name && node.id() != server.id() && !self.is_abandoned(node, it))
            .collect();
        let mut sources = users.iter().map(|(_, slot)| &slot.source).chain(self.memory.retired.get(name));
        let is_original = sources.any(|source| *source == Some(server.address()));
        let [create, drop] = [SlotChange::Create, SlotChange::Drop].map(|change| change(name.to_owned()));
        let Some(slot) = slots.get(name) else {
            if users.is_empty() {
                return;
            }
            if self.has_room(slots, work) {
                work.changes.push(create);
            } else {
                work.warnings.push(format!("max_replication_slots is too low for slot \"{name}\""));
            }
            return;
        };
        let is_needed_now = users.iter().any(|(node, _)| self.standbys.contains(&node.id()));
        let restart = if slot.is_invalid || slot.has_xmin { None } else { slot.restart };
        match restart {
            _ if slot.is_active || slot.is_logical() => {}
            _ if is_original && slot.is_invalid && is_needed_now => work.changes.extend([drop, create]),
            _ if is_original => {}
            _ if users.is_empty() => work.changes.push(drop),
            // A standby has used it between two rounds, or while pgbalancer could not reach that standby.
            None if self.is_primary(server) && slot.is_usable() => {}
            // Nothing else removes the xmin of a former original.
            None => work.changes.extend([drop, create]),
            Some(restart) => {
                let need = users.iter().map(|(node, slot)| self.need(node, slot, slots)).min().flatten();
                let need = need.unwrap_or(restart);
                // The consumers would take the position as a confirmation by the standby.
                let is_awaited = self.is_primary(server)
                    && slots.logical().any(|slot| slot.is_failover && slot.is_usable())
                    && slots.awaited_names().iter().any(|awaited| awaited == name);
                let oldest = if is_awaited { 0 } else { oldest_kept(server, slots) };
                if oldest > 0 && need <= oldest {
                    let limit = slots.copy_limit() >> 20;
                    work.warnings.push(format!(
                        "slot \"{name}\" has reached its limit of {limit} MB; its node may need the archive or a new copy"
                    ));
                }
                // The server removes only whole files, so smaller steps have no use.
                let target = need.max(oldest).min(position(server));
                let file = slots.file_size.max(1);
                if target / file > restart / file {
                    work.changes.push(SlotChange::Advance(name.to_owned(), target));
                }
            }
        }
    }

    /// True if another physical slot leaves room for the copies of the failover slots.
    fn has_room(&self, slots: &Slots, work: &SlotWork) -> bool {
        let is_due = |slot: &&Slot| slots.synchronises && slot.is_failover && slots.get(&slot.name).is_none();
        let is_new =
            |change: &&SlotChange| matches!(change, SlotChange::Create(it) if slots.get(it).is_none());
        let coming =
            self.on_primary.logical().filter(is_due).count() + work.changes.iter().filter(is_new).count();
        slots.list.len() + coming < slots.capacity
    }

    /// Handles the logical slots that a standby had as the primary. Slots that were created on a standby stay.
    fn change_logical(&self, server: &CheckedNode, slots: &Slots, work: &mut SlotWork) {
        let remembered = self.memory.logical.get(&server.address());
        for slot in slots.logical() {
            let is_remembered = remembered.is_some_and(|names| names.contains(&slot.name));
            // Only a primary can create a failover slot.
            let is_old = is_remembered || (slot.is_failover && !slot.is_synced);
            let is_given_up = is_remembered && self.memory.given_up.contains(&server.address());
            if is_given_up || (is_old && self.on_primary.has_copy_of(slot)) {
                work.changes.push(SlotChange::DropLogical(slot.name.clone()));
            } else if is_old {
                work.warnings.push(format!(
                    "logical slot \"{}\" has no valid copy on the new primary, and keeps WAL here; {}",
                    slot.name,
                    advice(slot)
                ));
            }
        }
    }

    /// Lets the consumers of failover slots wait for the standbys that stream and could replace the primary.
    ///
    /// Names are removed only while a listed standby streams. So each row that a consumer gets is on a standby, and the
    /// standby with the most WAL has it. A name that belongs to no node stays.
    fn change_awaited(&self, work: &mut SlotWork) {
        let slots = self.on_primary;
        let listed = self.on_primary.awaited_names();
        let is_gone = |name: &String| match self.owners().find(|(_, slot)| slot.name == *name) {
            _ if slots.is_active(name) => false,
            Some((node, slot)) if slot.source.is_none() && !self.standbys.contains(&node.id()) => true,
            Some(_) => self.overdue.contains(name),
            None => self.memory.retired.contains_key(name),
        };
        let mut wanted: Vec<String> = listed.iter().filter(|name| !is_gone(name)).cloned().collect();
        let takes_any = wanted.is_empty();
        for (node, NodeSlot { name, .. }) in
            self.owners().filter(|(node, _)| self.standbys.contains(&node.id()))
        {
            let restart = slots.get(name).filter(|slot| slot.is_active).and_then(|slot| slot.restart);
            let is_close =
                restart.is_some_and(|at| position(self.primary).saturating_sub(at) <= slots.file_size);
            let has_copies =
                node.slots().is_some_and(|it| it.synchronises || it.logical().any(|it| it.is_synced));
            if is_close && (takes_any || (has_copies && node.backend.priority > 0)) && !wanted.contains(name)
            {
                wanted.push(name.clone());
            }
        }
        if !listed.is_empty() && wanted != listed && wanted.iter().any(|name| slots.is_active(name)) {
            work.changes.push(SlotChange::Await(wanted));
        } else if slots.logical().any(|slot| slot.is_failover) {
            work.warnings.extend(self.overdue.iter().map(|name| {
                format!("the consumers of failover slots wait for \"{name}\" in synchronized_standby_slots")
            }));
        }
    }
}

/// Returns the position up to which a server can advance slots.
fn position(server: &CheckedNode) -> Lsn {
    server.answer().and_then(|answer| answer.flushed.or(answer.lsn)).unwrap_or(0)
}

/// Returns the oldest WAL that a copy may keep on a server.
fn oldest_kept(server: &CheckedNode, slots: &Slots) -> Lsn {
    position(server).saturating_sub(slots.copy_limit()).min(slots.redo.saturating_sub(1))
}

fn advice(slot: &Slot) -> String {
    format!("unless it is needed, run there: SELECT pg_drop_replication_slot('{}')", slot.name)
}
