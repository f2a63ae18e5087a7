//! Carries the events of the listening connections to their sessions. `proxy/session/listen/mod.rs` explains the feature, and
//! `Listeners` makes all decisions.

use super::SessionTable;
use crate::pool::{Failure, ListenerId};
use crate::session::listen::connections::Delivery;
use base::net::Transport;

impl SessionTable {
    pub(super) fn on_listener_failed(&mut self, wire: &mut dyn Transport, id: ListenerId, failure: &Failure) {
        let deliveries = self.shared.listeners.on_open_failed(id, failure);
        self.deliver_listener_events(wire, deliveries);
    }

    pub(super) fn on_listener_data(&mut self, wire: &mut dyn Transport, id: ListenerId, bytes: &[u8]) {
        let (deliveries, error) = self.shared.listeners.on_data(id, bytes);
        self.deliver_listener_events(wire, deliveries);
        if let Some(error) = error {
            self.replace_listener(wire, id, &error);
        }
    }

    pub(super) fn on_listener_closed(&mut self, wire: &mut dyn Transport, id: ListenerId, reason: &str) {
        if let Some(delivery) = self.shared.listeners.on_closed(id, reason, self.shared.now) {
            self.deliver_listener_events(wire, [delivery]);
            self.open_listeners(wire);
        }
    }

    /// Called after a change of the cluster, so that the listening connections follow a new primary at once.
    pub(super) fn move_listeners(&mut self, wire: &mut dyn Transport) {
        if !self.shared.listeners.is_empty() {
            self.shared.listeners.retry_now(self.shared.now);
            self.replace_unusable_listeners(wire);
            self.open_listeners(wire);
        }
    }

    /// Called once a second. Replaces and closes connections, and ends the sessions that have been without one for too long.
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

        let shared = &mut self.shared;
        let timeout = shared.common.config.failover_wait_timeout;
        let delivery = shared.listeners.sessions_without_connection(&shared.cluster, shared.now, timeout);
        self.deliver_listener_events(wire, [delivery]);
    }

    fn replace_unusable_listeners(&mut self, wire: &mut dyn Transport) {
        for (id, reason) in self.shared.listeners.find_unusable(&self.pool, &self.shared.cluster) {
            self.replace_listener(wire, id, reason);
        }
    }

    fn replace_listener(&mut self, wire: &mut dyn Transport, id: ListenerId, reason: &str) {
        if self.shared.listeners.close(&mut self.pool, wire, id) {
            self.on_listener_closed(wire, id, reason);
        }
    }

    fn open_listeners(&mut self, wire: &mut dyn Transport) {
        let delivery = self.shared.listeners.sessions_to_open(&self.shared.cluster, self.shared.now);
        self.deliver_listener_events(wire, [delivery]);
        self.shared.listeners.send(&self.pool, wire);
    }

    fn deliver_listener_events(
        &mut self,
        wire: &mut dyn Transport,
        deliveries: impl IntoIterator<Item = Delivery>,
    ) {
        for (event, sessions) in deliveries {
            for slot in sessions {
                self.run_step(wire, slot, |session, ctx| {
                    if let Some(session) = session.balanced() {
                        session.on_listener_event(ctx, &event);
                    }
                });
            }
        }
    }
}
