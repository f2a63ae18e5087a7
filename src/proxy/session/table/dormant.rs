//! Keeps the work of each second away from idle sessions.
//!
//! A session is *dormant* from a tick after which further ticks have nothing to do, until its next step. Each input, reload
//! and command is a step. Periodic work does not even read such a session, since its memory is rarely in the CPU cache.

use std::rc::Rc;
use std::time::Instant;

use super::{Occupant, SessionTable};
use base::net::Transport;
use base::types::SessionSlot;

impl SessionTable {
    /// Runs the tick of all sessions that need it.
    pub(crate) fn tick_sessions(&mut self, wire: &mut dyn Transport, now: Instant) {
        if self.shared.segment.recovery.are_clients_blocked() {
            // `client_idle_limit_in_recovery` applies.
            self.dormant.fill(None);
        }
        for slot in (0..self.slots.len() as u32).map(SessionSlot) {
            if self.is_dormant(slot) {
                continue;
            }
            self.run_step(wire, slot, |session, ctx| session.tick(ctx, now));
            if let Some(it) = &self.slots[slot.index()]
                && !it.session.needs_ticks(&it.client, &self.shared, &self.pool)
            {
                self.dormant[slot.index()] = Some(Rc::clone(it.client.key()));
            }
        }
    }

    pub(crate) fn is_dormant(&self, slot: SessionSlot) -> bool {
        self.dormant.get(slot.index()).is_some_and(Option::is_some)
    }

    #[inline]
    pub(super) fn end_dormancy(&mut self, slot: SessionSlot) {
        if let Some(key) = self.dormant.get_mut(slot.index()) {
            *key = None;
        }
    }

    /// Returns the sessions that are not dormant, which include all logins.
    pub(super) fn ticking_sessions(&self) -> impl Iterator<Item = &Occupant> {
        self.slots
            .iter()
            .zip(&self.dormant)
            .filter(|(_, key)| key.is_none())
            .filter_map(|(it, _)| it.as_deref())
    }
}
