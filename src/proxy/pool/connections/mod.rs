//! The table of a worker's server connections, on which all other parts of the pool work.
//!
//! The table decides nothing about limits, queues or passwords. It stores the connections, and keeps everything that is derived
//! from them up to date: their *rows*, the entries in shared memory that all workers count to enforce the limits (`rows.rs`), the
//! servers that they lead to (`servers.rs`), and their number as other workers see it (`worker_shares.rs`). That works because a
//! connection can enter the table only through [`Connections::insert`], and leave it only through [`Connections::take`].
//!
//! For example, to get rid of all connections of a user, a caller selects their slots and calls [`Connections::retire`] for each.
//! The idle ones are closed at once, and their rows are cleared at the next [`Connections::publish_rows`]. Those in use are only
//! marked, and are closed when their sessions release them.

mod rows;
mod servers;
mod shared_memory;
mod worker_shares;

use std::rc::Rc;
use std::time::Instant;

pub(super) use rows::usable_rows;
pub use shared_memory::SharedMemory;
pub(super) use worker_shares::are_even;

use super::{Holder, Key, Phase, RoundTrips, ServerConn, Settings};
use base::net::{Owner, Transport};
use base::types::{NodeId, PoolSlot, SessionSlot};
use base::wire::{ResponseReader, frontend};
use rows::{ChangedRow, Departure};
use servers::ConnectedServer;
use worker_shares::Contest;

/// The server connections of one worker. The public fields describe their environment, which the worker provides.
pub struct Connections {
    pub settings: Settings,
    pub shm: SharedMemory,
    /// Network delay to each node.
    pub round_trips: RoundTrips,
    /// Connections to each node for which the worker has file descriptors.
    pub descriptors_per_node: usize,
    /// Unix time in seconds. The worker updates it once a second.
    pub unix_now: u64,
    slots: Vec<Option<ServerConn>>,
    free_slots: Vec<PoolSlot>,
    changed_rows: Vec<ChangedRow>,
    departures: Vec<Departure>,
    servers: Vec<ConnectedServer>,
    contests: Vec<Contest>,
}

impl Connections {
    pub(super) fn new(settings: Settings) -> Connections {
        Connections {
            settings,
            shm: SharedMemory::default(),
            round_trips: RoundTrips::default(),
            descriptors_per_node: usize::MAX,
            unix_now: 0,
            slots: Vec::new(),
            free_slots: Vec::new(),
            changed_rows: Vec::new(),
            departures: Vec::new(),
            servers: Vec::new(),
            contests: Vec::new(),
        }
    }

    /// Returns the connection in a slot, or `None` if it has been closed.
    #[inline(always)]
    pub(super) fn peek(&self, slot: PoolSlot) -> Option<&ServerConn> {
        self.slots.get(slot.index())?.as_ref()
    }

    /// Like `peek`, for changes.
    #[inline(always)]
    pub(super) fn get(&mut self, slot: PoolSlot) -> Option<&mut ServerConn> {
        self.slots.get_mut(slot.index())?.as_mut()
    }

    /// Like `get`, for a caller that must read the settings while it changes the connection.
    pub(super) fn get_with_settings(&mut self, slot: PoolSlot) -> Option<(&mut ServerConn, &Settings)> {
        Some((self.slots.get_mut(slot.index())?.as_mut()?, &self.settings))
    }

    /// Returns a connection that the caller has checked out (taken from the pool), and that therefore exists.
    ///
    /// # Panics
    /// If the slot is empty.
    #[track_caller]
    #[inline(always)]
    pub(super) fn held(&mut self, slot: PoolSlot) -> &mut ServerConn {
        self.get(slot).expect("the pool slot of a checked-out connection is empty")
    }

    /// Returns all connections with their slots.
    pub(super) fn slots(&self) -> impl Iterator<Item = (PoolSlot, &ServerConn)> {
        self.slots.iter().enumerate().filter_map(|(slot, it)| Some((PoolSlot(slot as u32), it.as_ref()?)))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ServerConn> {
        self.slots.iter().flatten()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ServerConn> {
        self.slots.iter_mut().flatten()
    }

    /// Returns all slots, including the empty ones. The result does not borrow the table, so a loop over it may close connections.
    pub(super) fn all_slots(&self) -> impl Iterator<Item = PoolSlot> + use<> {
        (0..self.slots.len() as u32).map(PoolSlot)
    }

    /// Returns the slots of the matching connections.
    pub(super) fn select(&self, is_match: impl Fn(&ServerConn) -> bool) -> Vec<PoolSlot> {
        self.slots().filter(|(_, it)| is_match(it)).map(|(slot, _)| slot).collect()
    }

    /// Returns the matching connection that was released first.
    pub(super) fn find_oldest(&self, is_match: impl Fn(&ServerConn) -> bool) -> Option<PoolSlot> {
        let matching = self.slots().filter(|(_, it)| is_match(it));
        matching.min_by_key(|(_, it)| it.usage.idle_since).map(|(slot, _)| slot)
    }

    /// Returns the number of this worker's connections to the node, in any phase.
    pub(super) fn count_to(&self, node: NodeId) -> usize {
        self.iter().filter(|it| it.node == node).count()
    }

    /// Returns the number of this worker's idle connections with this key, whatever SET commands they have received. The key has
    /// the user, the database, the startup options and the role defaults.
    pub(super) fn idle_count(&self, node: NodeId, key: &Rc<Key>) -> usize {
        self.iter().filter(|it| it.is_idle() && it.node == node && it.key == *key).count()
    }

    /// Returns how many connections this worker may have to one node.
    pub(super) fn max_per_node(&self) -> usize {
        self.settings.max_per_node.min(self.descriptors_per_node).max(1)
    }

    /// Adds a connection, and returns its slot. A connection that has already logged in has come from another worker.
    pub(super) fn insert(&mut self, mut connection: ServerConn) -> PoolSlot {
        let node = connection.node;
        if !connection.is_opening() {
            self.add_connected(node, connection.login.server_start);
        }
        // The connection keeps pointers to the two words of shared memory that change with each checkout.
        if let Some((segment, worker)) = self.shm.for_moves() {
            connection.idle_word = segment.pool_board.idle_words(worker, node).get(connection.row.index);
        }
        if let Some((segment, worker)) = self.shm.get() {
            connection.row.session_word =
                segment.connections.session_word(worker, connection.row.index, node);
        }
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(None);
            PoolSlot((self.slots.len() - 1) as u32)
        });
        if let Some(place) = self.slots.get_mut(slot.index()) {
            *place = Some(connection);
        }
        self.mark_row_changed(slot);
        self.show_shares();
        slot
    }

    /// Removes a connection from the table without closing its socket, and withdraws all that other workers see of it.
    pub(super) fn take(&mut self, slot: PoolSlot) -> Option<ServerConn> {
        // This comes first, because `mark_row_changed` finds the row through the connection.
        self.mark_row_changed(slot);
        let connection = self.slots.get_mut(slot.index())?.take()?;
        self.free_slots.push(slot);
        connection.show_class(None);
        self.show_shares();
        if connection.attempt.has_extra_place
            && let Some((segment, worker)) = self.shm.get()
        {
            segment.pool_board.free_extra_place(connection.node, worker);
        }
        if !connection.is_opening() {
            self.remove_connected(connection.node, connection.login.server_start);
        }
        Some(connection)
    }

    /// Marks an idle connection of a shared pool as checked out by `holder`. A shared pool has the connections that sessions with
    /// equal settings take turns on in transaction pooling.
    #[inline]
    pub(super) fn assign(&mut self, slot: PoolSlot, holder: Holder) {
        let unix_now = self.unix_now;
        let Some(connection) = self.get(slot) else { return };
        connection.set_shared_holder(Some(holder));
        connection.set_phase(Phase::CheckedOut);
        connection.is_from_shared_pool = true;
        connection.mark_checked_out(unix_now);
    }

    /// Gives a connection that was checked out for a batch (reads of several sessions that are sent together) to one of those
    /// sessions.
    pub(crate) fn pass_to_session(&mut self, slot: PoolSlot, session: SessionSlot) {
        if let Some(connection) = self.get(slot) {
            connection.set_shared_holder(Some(Holder::Session(session)));
        }
    }

    /// Sets whether a connection is outdated. An outdated connection is closed as soon as it is not in use.
    pub(super) fn set_outdated(&mut self, slot: PoolSlot, is_outdated: bool) {
        if let Some(connection) = self.get(slot) {
            connection.attempt.is_outdated = is_outdated;
        }
    }

    /// Records that the client of a connection has gone while its statements are still running. A row with both a session and a
    /// time of release counts as abandoned, and may exceed the size of its pool (`limits/budget.rs`).
    pub(crate) fn mark_abandoned(&mut self, slot: PoolSlot) {
        let unix_now = self.unix_now;
        if let Some(connection) = self.get(slot) {
            connection.usage.released_at = unix_now;
        }
        self.mark_row_changed(slot);
    }

    /// Starts the login of a connection again, on a new socket to the same address. Returns false if no socket could be opened,
    /// in which case the old one stays.
    pub(super) fn reconnect(&mut self, wire: &mut dyn Transport, slot: PoolSlot) -> bool {
        let Some(connection) = self.get(slot) else { return false };
        let Some(address) = &connection.login.address else { return false };
        let Ok(new_conn) = wire.connect(address, Owner::Backend(slot)) else { return false };
        wire.close(std::mem::replace(&mut connection.conn, new_conn));
        connection.stream = ResponseReader::default();
        connection.login.tls_info = None;
        connection.phase = Phase::Connecting(Vec::new());
        true
    }

    /// Sets the time at which the current step of opening a connection counts as failed.
    pub(super) fn set_deadline(&mut self, slot: PoolSlot, deadline: Instant) {
        if let Some(connection) = self.get(slot) {
            connection.attempt.deadline = Some(deadline);
        }
    }

    /// Closes a connection at once.
    pub(super) fn close(&mut self, wire: &mut dyn Transport, slot: PoolSlot) {
        if let Some(connection) = self.take(slot) {
            // Terminate is a valid message only after the login.
            if !connection.is_opening() {
                connection.send_terminate(wire);
            }
            wire.close(connection.conn);
        }
    }

    /// Sends Terminate after the requests that the server has already received, so that it runs them and then closes the
    /// connection. Until then the holder still gets the responses.
    pub(crate) fn close_when_done(&mut self, wire: &mut dyn Transport, slot: PoolSlot) {
        let Some(connection) = self.get(slot) else { return };
        connection.attempt.is_retired = true;
        if let Some(shared_pool) = &connection.shared_pool {
            shared_pool.remove_busy(connection.node, slot);
        }
        connection.send_terminate(wire);
        // Reading may have been paused for a slow client.
        wire.resume(connection.conn);
        self.mark_row_changed(slot);
    }

    /// Closes the matching connection that was released first. Returns false if no connection matches.
    pub(super) fn close_oldest(
        &mut self,
        wire: &mut dyn Transport,
        is_match: impl Fn(&ServerConn) -> bool,
    ) -> bool {
        let Some(slot) = self.find_oldest(is_match) else { return false };
        self.close(wire, slot);
        true
    }

    /// Closes the idle connections for which `unwanted` returns true.
    pub(crate) fn drop_idle(&mut self, wire: &mut dyn Transport, unwanted: impl Fn(&ServerConn) -> bool) {
        for slot in self.all_slots() {
            if self.peek(slot).is_some_and(|it| it.is_idle() && unwanted(it)) {
                self.close(wire, slot);
            }
        }
    }

    /// Makes sure that no further session gets a connection: closes it now, or at its release if it is in use.
    pub(crate) fn retire(&mut self, wire: &mut dyn Transport, slot: PoolSlot) {
        match self.get(slot) {
            Some(connection) if connection.is_reusable() => self.close(wire, slot),
            Some(connection) => connection.attempt.is_retired = true,
            None => {}
        }
    }

    /// Retires the matching connections that have completed their login.
    pub(super) fn retire_matching(
        &mut self,
        wire: &mut dyn Transport,
        is_match: impl Fn(PoolSlot, &ServerConn) -> bool,
    ) {
        for slot in self.all_slots() {
            if self.peek(slot).is_some_and(|it| !it.is_opening() && is_match(slot, it)) {
                self.retire(wire, slot);
            }
        }
    }
}

impl ServerConn {
    /// Tells the server to end its process. The socket stays open.
    pub(super) fn send_terminate(&self, wire: &mut dyn Transport) {
        let mut out = Vec::new();
        frontend::put_terminate(&mut out);
        wire.send(self.conn, &out);
    }
}
