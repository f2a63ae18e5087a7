//! The sessions of a worker that do not count as its clients. They use slots beyond `sessions_per_child`.

use std::collections::BTreeSet;

use crate::base::types::SessionSlot;

/// The sessions that take no place from a client.
#[derive(Debug, Default)]
pub struct SpareSlots {
    /// Sessions whose statements outlive their client.
    abandoned: BTreeSet<SessionSlot>,
}

impl SpareSlots {
    /// Returns the number of these sessions. Abandoned sessions beyond `max_abandoned` count as clients.
    pub(crate) fn count(&self, max_abandoned: usize) -> usize {
        self.abandoned.len().min(max_abandoned)
    }

    pub(crate) fn add_abandoned(&mut self, slot: SessionSlot) {
        self.abandoned.insert(slot);
    }

    /// Forgets a session that has ended.
    pub(super) fn remove(&mut self, slot: SessionSlot) {
        self.abandoned.remove(&slot);
    }
}
