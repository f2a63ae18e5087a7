//! Coordinates the parts of the pool when a connection moves between workers. `moves/mod.rs` describes the protocol.
//!
//! A worker *asks* for an idle connection. The other worker *offers* one, refuses, or closes one to free a *place*, which is room
//! for one connection under a limit. Limits are checked by counting *rows*, the entries of the connections in shared memory.
//! Workers name the kind of connection by its *class*, a hash of its key (user, database and startup options).

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::changed_code::predates_code;
use super::class::Class;
use super::moves::{self, Message, Record};
use super::waiting::Head;
use super::{Holder, Key, LoginNeed, Pool, SharedPoolKey, limits};
use auth::pgclient::kept_lookups::LookupMail;
use base::net::{ConnId, Mail, Owner, Transport};
use base::types::{NodeId, PoolSlot};

impl Pool {
    /// Handles a message of another worker. `mail.connection` is the socket that comes with an offer. `is_usable` tells whether
    /// sessions may use a node.
    pub fn on_mail(
        &mut self,
        wire: &mut dyn Transport,
        mail: Mail,
        is_usable: impl Fn(NodeId) -> bool,
        now: Instant,
    ) {
        let Some((from, message)) = Message::decode(&mail.message) else {
            base::log!(Warning, "could not read a message of another worker");
            if let Some(id) = mail.connection {
                wire.close(id);
            }
            return;
        };
        match message {
            Message::Ask(node, class, wish) => {
                match moves::find_for_ask(&self.connections, from, node, class, &wish, now) {
                    Some((slot, is_reused)) => self.give(wire, slot, from, class, is_reused, now),
                    None => moves::post(&self.connections.shm, wire, from, &Message::Refusal(node, class)),
                }
                // The asking worker has marked a connection as asked for. If that connection is still here, it must show as
                // idle again.
                self.connections.iter().filter(|it| it.node == node).for_each(|it| it.show_phase());
            }
            Message::Offer(class, row_index, sent_at, record) => {
                let move_time = self.connections.shm.micros(now).saturating_sub(sent_at);
                self.moves.add_move_time(Duration::from_micros(move_time));
                let node = record.node;
                let slot = mail.connection.and_then(|id| self.adopt(wire, *record, id, mail.relay, now));

                // The new row must exist before the receipt lets the sender clear the old row. If the sender was killed, the old
                // row is gone already, and a new connection may have taken the place. Keeping this one would exceed the limit.
                let table = &mut self.connections;
                table.publish();
                if let Some(segment) = table.shm.segment()
                    && let Some(slot) = slot
                    && table.held(slot).pid != segment.connections.get(from, row_index, node).backend_pid
                {
                    table.close(wire, slot);
                }
                moves::post(&table.shm, wire, from, &Message::Receipt(node, row_index));

                // The node may have been detached while the connection was on its way.
                table.drop_idle(wire, |connection| !is_usable(connection.node));
                self.on_answer(node, class);
                match slot.and_then(|slot| Some((slot, self.peek(slot)?.class))) {
                    Some((slot, class)) => self.use_arrived(wire, slot, node, class, now),
                    // The connection was lost or closed on arrival, which has freed its place.
                    None => self.use_place(node, class, now),
                }
            }
            Message::Place(node, class) => {
                self.on_answer(node, class);
                self.use_place(node, class, now);
            }
            Message::Refusal(node, class) => {
                self.moves.count_refusal();
                // If a session has put off its login for this answer, it can log in now.
                if let Some(Holder::Session(_)) = self.on_answer(node, class) {
                    self.wake_first(now, |head| head.has_key(node, class));
                }
            }
            Message::Receipt(node, row_index) => self.connections.end_departure(node, row_index, from),
            Message::Password(proof) => self.passwords.add_proof(proof, now),
            Message::Lookup(mail) => self.moves.add_lookup_mail(from, mail),
            Message::Recall => self
                .connections
                .retire_matching(wire, |_, it| it.arrival.as_ref().is_some_and(|it| it.relay == Some(from))),
        }
    }

    /// Sends a released connection to a worker that waits with this class.
    ///
    /// If `is_reused` is false, or the offer is too long for a message, the connection is closed and the worker
    /// gets its place.
    pub(super) fn give(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        worker: usize,
        class: Class,
        is_reused: bool,
        now: Instant,
    ) {
        let table = &mut self.connections;
        let connection = table.held(slot);
        let node = connection.node;
        let key = Rc::clone(&connection.key);
        if is_reused {
            let record = Record::of(connection, self.catalog_changes.epoch_of(connection), now);
            if moves::send_connection(table, wire, slot, worker, class, record, now) {
                return;
            }
        }
        limits::evict(table, wire, slot);
        // The row must be cleared before the other worker gets the message and counts the connections.
        table.publish();
        self.limits.hold_back(node, &key, now);
        moves::post(&table.shm, wire, worker, &Message::Place(node, class));
    }

    /// Called for each answer of another worker. Ends this worker's pending ask for that node and class, and returns who has waited
    /// for the answer.
    fn on_answer(&mut self, node: NodeId, class: Class) -> Option<Holder> {
        self.waiting.show_wants_again();
        self.logins.wake_waiters(&mut self.outbox);
        self.moves.end_ask(node, class)
    }

    /// Adds an arrived connection to the idle ones, and returns its slot. If this worker knows of a change that the sender may have
    /// missed, the connection is closed instead.
    fn adopt(
        &mut self,
        wire: &mut dyn Transport,
        mut record: Record,
        id: ConnId,
        relay: Option<usize>,
        now: Instant,
    ) -> Option<PoolSlot> {
        let table = &mut self.connections;
        record.key = self.known.keys.share(record.key);
        let node = record.node;
        let shared_pool = record.shared_pool.take();
        let catalog_epoch = record.catalog_epoch;
        if table.count_to(node) >= table.max_per_node() {
            table.close_oldest(wire, |it| it.node == node && it.holder.is_none());
        }
        let mut connection = record.into_connection(table.free_row_index(node), relay, now);
        connection.conn = id;
        self.moves.count_arrival(&connection);
        connection.login.parameters = self.known.parameters.share(connection.login.parameters);
        // The prepared statements may be older than DDL that this worker knows of.
        if catalog_epoch.is_none() || catalog_epoch != self.catalog_changes.epoch_of(&connection) {
            connection.drop_kept_statements();
        }
        let is_trusted = !self.moves.is_distrusted(&connection, now)
            && !predates_code(table, &connection)
            && self.logins.accept_arrived(&table.settings, &connection, self.roles.are_needed);

        // Even an untrusted connection is inserted first, so that it is closed properly, with Terminate.
        let key = Rc::clone(&connection.key);
        let slot = table.insert(connection);
        wire.set_owner(id, Owner::Backend(slot));
        if !is_trusted {
            table.close(wire, slot);
            return None;
        }
        if let Some((has_proved, settings)) = shared_pool {
            let connection = table.held(slot);
            let setting_bits = connection.defined_settings.bits();
            self.waiting.add_arrived(
                connection,
                slot,
                SharedPoolKey { key, has_proved, settings, setting_bits },
            );
        }
        // This closes the connection if it leads to a former address of the node.
        self.check_arrived_addresses(wire, node, now);
        self.peek(slot)?.show_phase();
        Some(slot)
    }

    /// Wakes the first session that can use an arrived connection. If nobody here needs it any more, it is offered to all workers.
    fn use_arrived(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        node: NodeId,
        class: Class,
        now: Instant,
    ) {
        // A pending outcome means that a session has just been woken, such as a new client that has waited for a login. The
        // connection then stays here for that session.
        let is_awaited = !self.outbox.outcomes.is_empty();
        let woken = self.wake_first(now, |head| {
            head.node == node && head.need == LoginNeed::None && head.class.may_use(class)
        });
        if woken.is_none() && !is_awaited {
            self.hand_over(wire, slot, now);
        }
    }

    /// Called when a place under a limit has become free. Lets the first waiting session of this class try a login at once.
    pub(super) fn use_place(&mut self, node: NodeId, class: Class, now: Instant) {
        if let Some(key) = self.wake_first(now, |head| head.has_key(node, class)) {
            self.limits.remove_limit(node, &key);
        }
    }

    /// Wakes the session that has waited longest among the first sessions (heads) of the matching queues, so that it tries again to
    /// get a connection. Returns its key.
    fn wake_first(&mut self, now: Instant, is_match: impl Fn(&Head) -> bool) -> Option<Rc<Key>> {
        let (session, key) = self.waiting.take_first(&self.connections, now, is_match)?;
        self.outbox.wake(session);
        Some(key)
    }

    /// Called before this worker ends. Asks the other workers to give up the TLS connections that it has passed to them. TLS state
    /// cannot leave its process, so this worker still relays their bytes, and they would break when it ends.
    pub fn recall_relayed(&self, wire: &mut dyn Transport) {
        moves::post_to_all(&self.connections.shm, wire, &Message::Recall);
    }

    /// Sends a message about an `auth_query` lookup to another worker.
    pub(crate) fn post_lookup_mail(&self, wire: &mut dyn Transport, worker: usize, mail: LookupMail) {
        moves::post(&self.connections.shm, wire, worker, &Message::Lookup(mail));
    }
}
