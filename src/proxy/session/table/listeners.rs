//! Passes events of the shared listening connections to the sessions, and replaces lost connections.

use super::SessionTable;
use crate::pool::{Failure, ListenerId};
use crate::session::balanced::ListenerEvent;
use crate::session::halt::WaitFor;
use crate::session::listeners::{Connection, Event, Listener, ListenerEntry};
use base::net::Transport;
use base::types::{PoolSlot, SessionSlot};
use base::wire::sqlstate;

impl SessionTable {
    /// Handles a listening connection that has been opened.
    pub(super) fn on_listener_ready(
        &mut self,
        wire: &mut dyn Transport,
        id: ListenerId,
        pool_slot: PoolSlot,
    ) {
        match (self.shared.listeners.get(id), self.pool.peek(pool_slot)) {
            (Some(entry), Some(connection)) => entry.on_open(pool_slot, connection.node, connection.pid),
            // All its sessions have ended meanwhile.
            _ => self.pool.close_connection(wire, pool_slot),
        }
        self.shared.listeners.send(&self.pool, wire);
    }

    /// Handles a listening connection that could not be opened.
    pub(super) fn on_listener_failed(&mut self, wire: &mut dyn Transport, id: ListenerId, failure: &Failure) {
        let Some(entry) = self.shared.listeners.get(id) else { return };
        // Its password has changed, for example. Other sessions may have the new one.
        let refused = if failure.is_refusal() { entry.session_with_lost_channels() } else { None };
        entry.on_open_failed(&failure.text);
        let sessions = entry.listener().sessions();
        if let Some(slot) = refused {
            let text = "terminating connection because its login can receive no more notifications";
            self.run_step(wire, slot, |_, ctx| {
                ctx.fatal_with(sqlstate::ADMIN_SHUTDOWN, text, Some(&failure.text), None)
            });
        }
        self.retry_waiting_listens(wire, sessions);
    }

    /// Handles bytes from a listening connection.
    pub(super) fn on_listener_data(&mut self, wire: &mut dyn Transport, id: ListenerId, bytes: &[u8]) {
        let Some(listener) = self.shared.listeners.get(id).map(ListenerEntry::listener_mut) else { return };
        let Connection::Open { pid, .. } = listener.connection() else { return };
        for event in listener.on_data(bytes) {
            match event {
                Event::Notification { notification, sessions } => {
                    for slot in sessions {
                        self.run_step(wire, slot, |session, ctx| {
                            session.on_listener_event(ctx, ListenerEvent::Notification(&notification, pid));
                        });
                    }
                }
                Event::Listening(sessions) => self.retry_waiting_listens(wire, sessions),
                Event::Synced(slot) => {
                    self.run_step(wire, slot, |session, ctx| {
                        session.on_listener_event(ctx, ListenerEvent::Synced)
                    });
                }
                Event::Recovered(sessions) => {
                    if let Some(entry) = self.shared.listeners.get(id) {
                        entry.on_recovered();
                    }
                    for slot in sessions {
                        self.run_step(wire, slot, |session, ctx| {
                            session.on_listener_event(ctx, ListenerEvent::Lost)
                        });
                    }
                }
                Event::Failed(error) => return self.replace_listener(wire, id, &error),
            }
        }
    }

    /// Retries the LISTEN statements of these sessions that wait for a shared connection.
    fn retry_waiting_listens(&mut self, wire: &mut dyn Transport, sessions: Vec<SessionSlot>) {
        for slot in sessions {
            self.run_step(wire, slot, |_, ctx| {
                if ctx.client.wait() == Some(WaitFor::Listener) {
                    ctx.client.wake();
                }
            });
        }
    }

    /// Closes a listening connection and opens another one.
    fn replace_listener(&mut self, wire: &mut dyn Transport, id: ListenerId, reason: &str) {
        let Some(entry) = self.shared.listeners.get(id) else { return };
        if let Connection::Open { pool_slot, .. } = entry.listener().connection() {
            self.pool.close_connection(wire, pool_slot);
            self.on_listener_closed(wire, id, reason);
        }
    }

    /// Handles the loss of a listening connection.
    pub(super) fn on_listener_closed(&mut self, wire: &mut dyn Transport, id: ListenerId, reason: &str) {
        let Some(entry) = self.shared.listeners.get(id) else { return };
        base::log!(
            Log,
            "lost the listening connection to database \"{}\": {}",
            entry.listener().database(),
            reason
        );
        let unanswered = entry.on_closed(self.shared.now);
        for slot in unanswered {
            self.run_step(wire, slot, |session, ctx| session.on_listener_event(ctx, ListenerEvent::Synced));
        }
        self.open_listeners(wire);
    }

    /// Opens the closed connections that sessions need.
    fn open_listeners(&mut self, wire: &mut dyn Transport) {
        for slot in self.shared.listeners.sessions_to_open(&self.shared.cluster, self.shared.now) {
            self.run_step(wire, slot, |session, ctx| session.on_listener_event(ctx, ListenerEvent::Open));
        }
        self.shared.listeners.send(&self.pool, wire);
    }

    /// Handles a change of the cluster: moves the listening connections to a new primary.
    pub(super) fn move_listeners(&mut self, wire: &mut dyn Transport) {
        if !self.shared.listeners.is_empty() {
            self.shared.listeners.retry_now(self.shared.now);
            self.replace_unusable_listeners(wire);
            self.open_listeners(wire);
        }
    }

    /// Replaces unusable listening connections and closes unused ones. Called once a second.
    pub(super) fn tick_listeners(&mut self, wire: &mut dyn Transport) {
        if self.shared.listeners.is_empty() {
            return;
        }
        for id in self.shared.listeners.find_hung(self.shared.now) {
            self.replace_listener(wire, id, "the server does not respond");
        }
        self.replace_unusable_listeners(wire);
        self.shared.listeners.close_unused(&mut self.pool, wire);
        self.open_listeners(wire);
        self.shared.listeners.exclude_pauses(&self.shared.cluster, self.shared.now);
        let since = self.shared.now.checked_sub(self.shared.common.config.failover_wait_timeout);
        for slot in
            since.map(|since| self.shared.listeners.sessions_without_connection(since)).unwrap_or_default()
        {
            self.run_step(wire, slot, |session, ctx| {
                session.on_listener_event(ctx, ListenerEvent::Unavailable)
            });
        }
    }

    /// Replaces connections to a former primary or to an old address of the server. Those to a paused database stay
    /// closed.
    fn replace_unusable_listeners(&mut self, wire: &mut dyn Transport) {
        // An open transaction may wait for its LISTEN.
        let is_paused = |listener: &Listener| {
            self.shared.cluster.is_database_paused(listener.database()) && !listener.is_busy()
        };
        for id in self.shared.listeners.find(is_paused) {
            self.replace_listener(wire, id, "the database is paused");
        }
        let pool = &self.pool;
        let writer = self.shared.cluster.default_node();
        let is_unusable = |listener: &Listener| match listener.connection() {
            Connection::Open { pool_slot, node, .. } => {
                writer.is_some_and(|writer| writer != node)
                    || pool.peek(pool_slot).is_some_and(|connection| connection.attempt.is_outdated)
            }
            Connection::Opening | Connection::Closed => false,
        };
        for id in self.shared.listeners.find(is_unusable) {
            self.replace_listener(wire, id, "the server is no longer the primary, or has moved");
        }
    }
}
