//! Carries the events of the listening connections to their sessions. `proxy/session/listen/mod.rs` explains the feature, and
//! `Listeners` makes all decisions.

use std::rc::Rc;

use super::SessionTable;
use crate::pool::{Failure, ListenerId};
use crate::session::core::state::ServerState;
use crate::session::halt::WaitFor;
use crate::session::listen::channels::is_listening;
use crate::session::listen::connections::{Delivery, ListenerEvent};
use crate::session::worker_state::WorkerTask;
use base::net::{ConnId, Transport};
use base::types::SessionSlot;

/// Number of sessions for which the events of one read from a socket may go ahead of the backlog.
const MAX_OVERTAKING: usize = 256;

impl SessionTable {
    pub(super) fn on_listener_failed(&mut self, wire: &mut dyn Transport, id: ListenerId, failure: &Failure) {
        let deliveries = self.shared.listeners.on_open_failed(id, failure);
        self.queue_listener_events(wire, id, deliveries);
    }

    pub(super) fn on_listener_data(
        &mut self,
        wire: &mut dyn Transport,
        id: ListenerId,
        socket: ConnId,
        bytes: &[u8],
    ) {
        let (deliveries, error) = self.shared.listeners.on_data(id, bytes);
        self.queue_listener_events(wire, id, deliveries);
        if self.listener_backlog.pause_if_long(id, socket) {
            wire.pause(socket);
        }
        if let Some(error) = error {
            self.replace_listener(wire, id, &error);
        }
    }

    pub(super) fn on_listener_closed(&mut self, wire: &mut dyn Transport, id: ListenerId, reason: &str) {
        if let Some(delivery) = self.shared.listeners.on_closed(id, reason, self.shared.now) {
            self.queue_listener_events(wire, id, vec![delivery]);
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
        for id in self.shared.listeners.find_hung(self.shared.now, |id| self.listener_backlog.is_paused(id)) {
            self.replace_listener(wire, id, "the server does not respond");
        }
        self.replace_unusable_listeners(wire);
        self.shared.listeners.close_unused(&mut self.pool, wire);
        self.open_listeners(wire);

        let shared = &mut self.shared;
        let timeout = shared.common.config.failover_wait_timeout;
        let delivery = shared.listeners.sessions_without_connection(&shared.cluster, shared.now, timeout);
        self.deliver_at_once(wire, &delivery);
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
        self.deliver_at_once(wire, &delivery);
        self.shared.listeners.send(&self.pool, wire);
    }

    /// Adds the events of a connection to the backlog, and delivers as much of that as the turn allows.
    fn queue_listener_events(&mut self, wire: &mut dyn Transport, id: ListenerId, deliveries: Vec<Delivery>) {
        let mut allowance = MAX_OVERTAKING;
        // After a reconnect, one read confirms hundreds of channels. One step for each session is enough.
        let mut subscribed = Vec::new();
        for mut delivery in deliveries {
            if let (ListenerEvent::Lost, sessions) = &mut delivery {
                // A session whose LISTEN commits before this event leaves the backlog has lost nothing.
                Rc::make_mut(sessions).retain(|slot| self.state_of(*slot).is_some_and(is_listening));
            }
            // A session whose channels have no backlog must not wait for the notifications of other sessions.
            let (event, sessions) = &delivery;
            let may_overtake = match event {
                ListenerEvent::Subscribed => {
                    subscribed.extend(sessions.iter().filter(|slot| self.awaits_listener(**slot)));
                    continue;
                }
                ListenerEvent::Notification(..) | ListenerEvent::Synced if sessions.len() <= allowance => {
                    allowance -= sessions.len();
                    !sessions.iter().any(|slot| self.awaits_notification(id, *slot))
                }
                _ => false,
            };
            if may_overtake {
                self.deliver_at_once(wire, &delivery);
            } else {
                self.listener_backlog.push(id, delivery, self.newest_session);
            }
        }
        subscribed.sort_unstable();
        subscribed.dedup();
        self.deliver_at_once(wire, &(ListenerEvent::Subscribed, Rc::new(subscribed)));
        // Otherwise the worker has been asked for the next turn already.
        if !self.listener_backlog.is_turn_over() {
            self.deliver_backlog(wire);
        }
    }

    /// True if the backlog may have a notification for the session.
    fn awaits_notification(&self, id: ListenerId, slot: SessionSlot) -> bool {
        self.state_of(slot).is_some_and(|state| {
            self.listener_backlog.has_notification(id, state.shared_channels().iter().map(|name| &**name))
        })
    }

    fn awaits_listener(&self, slot: SessionSlot) -> bool {
        self.client(slot).is_some_and(|client| client.wait() == Some(WaitFor::Listener))
    }

    fn state_of(&self, slot: SessionSlot) -> Option<&ServerState> {
        Some(&self.slots.get(slot.index())?.as_ref()?.session.handler()?.core().state)
    }

    /// Continues with the events that an earlier turn has left, after `WorkerTask::ResumeNotifications`.
    pub fn resume_notifications(&mut self, wire: &mut dyn Transport) {
        if self.listener_backlog.is_turn_over() {
            self.listener_backlog.begin_turn();
            self.deliver_backlog(wire);
        }
    }

    fn deliver_backlog(&mut self, wire: &mut dyn Transport) {
        while let Some(step) = self.listener_backlog.next_step() {
            self.run_step(wire, step.slot(), |session, ctx| {
                if let Some(session) = session.balanced() {
                    let events = step.events_for(ctx.client.number());
                    session.on_listener_events(ctx, events);
                }
            });
        }
        for socket in self.listener_backlog.take_resumable() {
            wire.resume(socket);
        }
        if self.listener_backlog.is_turn_over() {
            self.shared.tasks.push(WorkerTask::ResumeNotifications);
        }
    }

    /// Delivers an event that need not wait for any other one.
    fn deliver_at_once(&mut self, wire: &mut dyn Transport, (event, sessions): &Delivery) {
        for slot in sessions.iter() {
            self.run_step(wire, *slot, |session, ctx| {
                if let Some(session) = session.balanced() {
                    session.on_listener_events(ctx, std::iter::once(event));
                }
            });
        }
    }
}
