//! The sessions of a worker that do not count as its clients. They use slots beyond `sessions_per_child`.
//!
//! A *surplus* client is accepted although a limit is reached: it may bring a cancel request, or be an operator on the way to
//! the console. Any other surplus client gets "too many clients" after its startup message. A surplus login cannot keep its
//! slot against newer ones (`proxy/session/table/unfinished_logins.rs`), so only users of the console can hold these places.

use std::collections::BTreeSet;

use base::types::SessionSlot;

/// Maximum number of surplus sessions in the console for `pgbouncer_admin_users`.
pub(crate) const ADMIN_PLACES: usize = 8;

/// The same for `pgbouncer_stats_users`. It is lower, so that monitors leave places to operators.
pub(crate) const STATS_PLACES: usize = 4;

/// The sessions that take no place from a client.
#[derive(Debug, Default)]
pub struct SpareSlots {
    /// Sessions whose statements outlive their client.
    abandoned: BTreeSet<SessionSlot>,
    /// Surplus clients that have not logged in, the oldest first.
    surplus_logins: Vec<SessionSlot>,
    /// Surplus clients in the console.
    surplus_consoles: Vec<SessionSlot>,
}

impl SpareSlots {
    /// Returns the number of these sessions. Abandoned sessions beyond `max_abandoned` count as clients.
    pub(crate) fn count(&self, max_abandoned: usize) -> usize {
        self.abandoned.len().min(max_abandoned) + self.surplus_logins.len() + self.surplus_consoles.len()
    }

    pub(crate) fn add_abandoned(&mut self, slot: SessionSlot) {
        self.abandoned.insert(slot);
    }

    /// Records a new surplus client.
    pub(crate) fn add_surplus_login(&mut self, slot: SessionSlot) {
        self.surplus_logins.push(slot);
    }

    /// Returns the surplus clients that have not logged in, the oldest first.
    pub(crate) fn surplus_logins(&self) -> &[SessionSlot] {
        &self.surplus_logins
    }

    /// Lets a client into the console. Returns false if it is a surplus client, and this many are there already.
    pub(crate) fn enter_console(&mut self, slot: SessionSlot, places: usize) -> bool {
        let Some(at) = self.surplus_logins.iter().position(|it| *it == slot) else { return true };
        if self.surplus_consoles.len() >= places {
            return false;
        }
        self.surplus_logins.remove(at);
        self.surplus_consoles.push(slot);
        true
    }

    /// Forgets a session that has ended.
    pub(super) fn remove(&mut self, slot: SessionSlot) {
        self.abandoned.remove(&slot);
        self.surplus_logins.retain(|it| *it != slot);
        self.surplus_consoles.retain(|it| *it != slot);
    }
}
