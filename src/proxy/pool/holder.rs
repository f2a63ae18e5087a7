//! Names the current user of a pooled server connection, so that the server's responses reach that user.

use base::types::SessionSlot;

/// Number of a shared listening connection in its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerId(pub u32);

/// Who has taken a connection from the pool, or waits until it is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// The session in this slot.
    Session(SessionSlot),
    /// The listener that receives notifications for several sessions.
    Listener(ListenerId),
    /// Reads of several sessions that are sent to the server together.
    Batch,
    /// An internal query that checks whether pgbalancer's cache of a database's schema is still current.
    CatalogCheck,
    /// A query for the WAL position of the server, which no session waits for.
    PositionQuery,
}

impl Holder {
    /// Returns the slot if the holder is a session.
    pub fn session(self) -> Option<SessionSlot> {
        match self {
            Holder::Session(slot) => Some(slot),
            Holder::Listener(_) | Holder::Batch | Holder::CatalogCheck | Holder::PositionQuery => None,
        }
    }
}
