//! The process ID of a session, which the client gets at login: that of its first server process, or a number that
//! no process has, if the session starts without a server connection.
//!
//! Later the session may use other server processes, on standbys or after a transaction (`pool_mode`).

use crate::session::client::ClientIdentity;
use crate::session::context::Ctx;
use crate::session::{Session, SessionPhase};

impl ClientIdentity {
    /// Returns the sender of a notification as the client must see it, unless that is the real one. `own`:
    /// server process that has delivered it.
    ///
    /// The IDs are swapped, so that the client takes only its own notifications for its own.
    pub(super) fn notification_sender(&self, own: i32, body: &[u8]) -> Option<i32> {
        let sender = i32::from_be_bytes(*body.first_chunk()?);
        let known = self.cancel_key.0;
        match sender {
            _ if own == known => None,
            _ if sender == own => Some(known),
            _ if sender == known => Some(own),
            _ => None,
        }
    }
}

/// First process ID for sessions without a server process. Those of Linux are at most 2^22.
const FIRST_VIRTUAL_ID: u64 = 1 << 30;

impl Session {
    /// Returns the process ID for a session that starts now.
    pub(crate) fn process_id_at_start(&self, ctx: &Ctx<'_>) -> i32 {
        let first_server = self.servers.links.first().and_then(|link| ctx.pool.peek(link.pool_slot));
        first_server.map_or_else(
            || i32::try_from(FIRST_VIRTUAL_ID + self.identity.number % FIRST_VIRTUAL_ID).unwrap_or(i32::MAX),
            |server| server.pid,
        )
    }

    /// True if the client got this process ID at login.
    pub fn has_process_id(&self, pid: i32) -> bool {
        matches!(self.phase, SessionPhase::Active) && self.identity.cancel_key.0 == pid
    }

    /// Forwards a notification with another sender.
    pub(super) fn forward_notification(&mut self, ctx: &mut Ctx<'_>, message: &[u8], sender: i32) {
        let mut message = message.to_vec();
        if let Some(place) = message.get_mut(5..9) {
            place.copy_from_slice(&sender.to_be_bytes());
        }
        self.forward_to_client(ctx, Some(&message));
    }
}
