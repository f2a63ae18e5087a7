//! Coordinates the parts of the pool when a connection comes back: it is reset, closed, or passed on to a waiting session.
//!
//! In transaction pooling, a connection returns to a *shared pool*: the connections of all sessions with the same user, database
//! and settings, which need no reset between these sessions. When a connection limit is reached, other waiting sessions of any
//! worker can have a *claim* to the connection, or to its *place*, the room under the limit that closing it frees
//! (`waiting/claims.rs`). The *holder* of a connection is whoever uses it or waits for it.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::background::{Borrowed, catalog_check};
use super::reset::Reset;
use super::waiting::{Handover, Recipient};
use super::{Failure, Holder, Outcome, Phase, Pool, SharedPool, SharedPoolHandle, limits};
use base::net::Transport;
use base::types::PoolSlot;
use state::shm::{Purpose, Segment};
use state::view::ClusterView;

impl Pool {
    /// Takes a connection back after a transaction, without a reset. It joins the shared pool of the session that has used it.
    pub(crate) fn release_shared(
        &mut self,
        wire: &mut dyn Transport,
        member: &SharedPoolHandle,
        slot: PoolSlot,
        now: Instant,
    ) {
        self.release_to(wire, member.pool(), slot, now);
    }

    /// Takes back a connection that several sessions have used together for a batch, in which their reads were sent to the server
    /// at once. `read_time` is the time that each read has needed.
    pub(crate) fn release_batch(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        read_time: Option<Duration>,
        now: Instant,
    ) {
        let of_batch = self
            .peek(slot)
            .and_then(|connection| Some((connection.node, Rc::clone(connection.shared_pool.as_ref()?))));
        let Some((node, shared_pool)) = of_batch else { return self.close_connection(wire, slot) };
        if let Some(time) = read_time {
            shared_pool.note_read_time(node, time);
        }
        self.release_to(wire, &shared_pool, slot, now);
    }

    /// Takes back a connection that still has the settings of the shared pool that it came from.
    pub(crate) fn release_unchanged(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        self.release_batch(wire, slot, None, now);
    }

    /// Returns a connection to a shared pool without a reset, and passes it on if a session waits.
    fn release_to(
        &mut self,
        wire: &mut dyn Transport,
        shared_pool: &Rc<SharedPool>,
        slot: PoolSlot,
        now: Instant,
    ) {
        let unix_now = self.connections.unix_now;
        let Some(connection) = self.connections.get(slot) else { return };
        let node = connection.node;
        if connection.attempt.is_retired || connection.attempt.is_outdated {
            shared_pool.remove_busy(node, slot);
            self.connections.close(wire, slot);
            // If sessions of this worker are waiting all the time, one of them opens the replacement at once. If another worker
            // took the place, it would soon have to give a connection back, and then relay its bytes, because TLS state cannot
            // leave its process.
            if self.connections.has_share(node, shared_pool.key()) {
                self.use_place(node, shared_pool.class, now);
            }
            return;
        }
        // The other members take the connections of their pool unseen. So one with other custom settings must join another pool.
        let setting_bits = connection.defined_settings.bits();
        if setting_bits != shared_pool.setting_bits() {
            shared_pool.remove_busy(node, slot);
            connection.is_from_shared_pool = false;
            let sibling = self.waiting.sibling(shared_pool, setting_bits);
            return self.release_to(wire, &sibling, slot, now);
        }
        connection.set_shared_holder(None);
        connection.set_idle();
        connection.usage.idle_since = now;
        connection.usage.released_at = unix_now;
        // The connection is new to this shared pool if it was just opened, or if its session has changed a setting.
        if connection.shared_pool.as_ref().is_none_or(|of| !Rc::ptr_eq(of, shared_pool)) {
            connection.shared_pool = Some(Rc::clone(shared_pool));
        }
        // Claims come before the queue of this shared pool. Otherwise a busy shared pool would keep all connections at a limit.
        if self.waiting.has_claims(&mut self.connections.shm, now) && self.hand_over(wire, slot, now) {
            return shared_pool.remove_busy(node, slot);
        }
        self.waiting.pass_on_released(&mut self.connections, &mut self.outbox, shared_pool, slot, now);
    }

    /// Takes back a connection that may have state of its session, usually because the session has ended. It is reset or closed.
    ///
    /// `client_terminated`: the client has sent Terminate. Otherwise the connection is kept only if it has run nothing.
    pub fn release(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        client_terminated: bool,
        now: Instant,
    ) {
        let unix_now = self.connections.unix_now;
        let Some((connection, settings)) = self.connections.get_with_settings(slot) else { return };
        let key = &connection.key;
        let keep =
            settings.connection_cache && !key.is_replication() && key.is_poolable(settings.shares(key));
        connection.holder = None;
        connection.usage.released_at = unix_now;
        connection.usage.idle_since = now;
        match connection.phase {
            // The login goes on, so that the next client of this user finds an open connection.
            Phase::Resolving | Phase::Connecting(_) | Phase::Login(_) if keep => {}
            Phase::CheckedOut
                if keep
                    && !connection.attempt.is_outdated
                    && !connection.attempt.is_retired
                    && (connection.is_clean || (client_terminated && !connection.has_login_trigger()))
                    && connection.has_all_responses() =>
            {
                connection.begin_reset(connection.is_clean, now);
                // Reading may have been paused for a slow client, and the responses to the reset must be read.
                wire.resume(connection.conn);
                if !self.pass_on_after_session(wire, slot, now) {
                    self.continue_reset(wire, slot, now);
                }
            }
            // The connection is already being reset, and the session that waited for it has ended.
            Phase::Resetting(_) => {}
            _ => self.connections.close(wire, slot),
        }
        self.connections.mark_row_changed(slot);
    }

    /// Called before the reset of a connection in session pooling with a limit. Closes the connection if the limits have been lowered,
    /// or gives it to a waiting session of any worker. Returns false if it stays in the pool, and the caller must begin the reset.
    fn pass_on_after_session(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) -> bool {
        let Some(connection) = self.peek(slot) else { return false };
        let node = connection.node;
        let key = Rc::clone(&connection.key);
        let is_limited = self.connections.shm.get().is_some() && self.settings().has_queue(&key);
        if !is_limited || self.settings().shares(&key) || connection.pending_cancels > 0 {
            return false;
        }
        if limits::is_above_budget(&mut self.connections, node, &key) {
            self.connections.close(wire, slot);
            return true;
        }
        self.hand_over(wire, slot, now)
    }

    /// Closes a connection that its session cannot use, and lets that session open another one in its place.
    pub(crate) fn evict_unfit(&mut self, wire: &mut dyn Transport, slot: PoolSlot) {
        if let Some(connection) = self.connections.peek(slot) {
            self.limits.remove_limit(connection.node, &connection.key);
        }
        limits::evict(&mut self.connections, wire, slot);
    }

    /// Resets a released connection for a session with other settings. `Outcome::Ready` or `Outcome::Failed` follows.
    pub(super) fn recycle(&mut self, wire: &mut dyn Transport, slot: PoolSlot, holder: Holder, now: Instant) {
        let unix_now = self.connections.unix_now;
        let Some(connection) = self.get(slot) else { return };
        debug_assert!(!connection.has_login_trigger(), "a reset would undo the login trigger");
        connection.holder = Some(holder);
        connection.mark_checked_out(unix_now);
        connection.begin_reset(false, now);
        self.continue_reset(wire, slot, now);
    }

    /// Handles a part of the response to a reset query.
    pub(super) fn on_reset_data(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        bytes: &[u8],
        now: Instant,
    ) {
        match self.held(slot).read_reset_response(bytes) {
            Ok(false) => {}
            Ok(true) => {
                self.count_own_queries(Purpose::Resets, 1);
                self.continue_reset(wire, slot, now);
            }
            Err(text) => {
                base::log!(Warning, "could not reset a server connection, closing it: {}", text);
                self.fail_connection(wire, slot, Failure::stale(text));
            }
        }
    }

    /// Sends the next reset query, or makes the connection available after the last one.
    fn continue_reset(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        let Some((connection, settings)) = self.connections.get_with_settings(slot) else { return };
        match connection.continue_reset(wire, settings) {
            Reset::Running => {}
            Reset::InTransaction => {
                let failure = Failure::stale("still in a transaction after its reset".to_string());
                self.fail_connection(wire, slot, failure);
            }
            Reset::Complete => {
                // A session may have checked the connection out during the reset.
                if let Some(holder) = connection.holder {
                    self.outbox.outcomes.push(Outcome::Ready { holder, pool_slot: slot });
                    connection.set_phase(Phase::CheckedOut);
                } else {
                    connection.set_phase(Phase::Idle);
                }
                self.connections.mark_row_changed(slot);
                self.offer_if_idle(wire, slot, now);
            }
        }
    }

    /// Gives a connection that has just completed its login or its reset to a waiting session of any worker, unless it has a holder.
    pub(super) fn offer_if_idle(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) {
        if self.waiting.has_claims(&mut self.connections.shm, now)
            && self.peek(slot).is_some_and(|it| it.is_idle())
        {
            self.hand_over(wire, slot, now);
        }
    }

    /// Gives a released connection, or its place under a limit, to the waiting session of any worker whose turn it is
    /// (`waiting/claims.rs`). Returns false if the connection stays with its own shared pool.
    pub(super) fn hand_over(&mut self, wire: &mut dyn Transport, slot: PoolSlot, now: Instant) -> bool {
        self.waiting.note_queue_change();
        self.connections.count_contested_release(slot, |node, key| self.limits.is_at_limit(node, key));
        let Some(recipient) = self.waiting.choose_recipient(&self.connections, slot, now) else {
            return false;
        };
        match recipient {
            Recipient::Worker { worker, class, is_reused } => {
                self.give(wire, slot, worker, class, is_reused, now)
            }
            Recipient::Session(session, Handover::Assign) => {
                self.connections.assign(slot, Holder::Session(session));
                self.outbox.outcomes.push(Outcome::CheckedOut { session, pool_slot: slot });
            }
            Recipient::Session(session, Handover::Retry) => self.outbox.wake(session),
            Recipient::Session(session, Handover::Reset) => {
                self.recycle(wire, slot, Holder::Session(session), now);
                self.outbox.outcomes.push(Outcome::Opening { session, pool_slot: slot });
            }
            Recipient::Session(session, Handover::Close(node, key)) => {
                limits::evict(&mut self.connections, wire, slot);
                // Otherwise the remembered limit would send the session straight back to its queue.
                self.limits.remove_limit(node, &key);
                self.outbox.wake(session);
            }
        }
        true
    }

    /// Handles a part of the response to a catalog check, and releases the connection after the last one.
    pub(crate) fn on_catalog_check_data(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        bytes: &[u8],
        now: Instant,
    ) {
        let state = catalog_check::on_data(self.connections.held(slot), &mut self.outbox, bytes);
        self.return_borrowed(wire, slot, state, Purpose::Catalog, now);
    }

    /// Handles a part of the response to a query for a WAL position, and releases the connection after the last one.
    pub(crate) fn on_position_data(
        &mut self,
        wire: &mut dyn Transport,
        (segment, cluster): (&Segment, &ClusterView),
        slot: PoolSlot,
        bytes: &[u8],
        now: Instant,
    ) {
        let state =
            self.position_refresh.on_data(&mut self.connections, wire, (segment, cluster), slot, bytes, now);
        self.return_borrowed(wire, slot, state, Purpose::WalPositions, now);
    }

    /// If the internal query for which pgbalancer has borrowed an idle connection is over, counts the query, and releases or closes
    /// the connection.
    fn return_borrowed(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        state: Borrowed,
        purpose: Purpose,
        now: Instant,
    ) {
        if state == Borrowed::Running {
            return;
        }
        self.count_own_queries(purpose, 1);
        let connection = self.held(slot);
        connection.attempt.deadline = None;
        if state == Borrowed::Done && connection.can_release_shared() {
            self.release_unchanged(wire, slot, now);
        } else {
            self.connections.close(wire, slot);
        }
    }
}
