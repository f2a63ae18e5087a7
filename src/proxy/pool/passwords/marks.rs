//! What all workers know about refused passwords and about the clients that depend on them.
//!
//! Each fact is a *mark*: a keyed hash with a time, in the table that also remembers accepted logins
//! (`state/shm/recent_logins.rs`). That table displaces its oldest entries, so any mark can get lost. The table in `mod.rs` says
//! what happens then.
//!
//! A connected client whose password has changed cannot open connections, and must wait for the open ones. Its pool is *stalled* if
//! none of them is released for `STALL_TIME`. One waiting session is then ended, so that its application reconnects with the new
//! password. A *key* is the user, database and startup options of a connection.

use std::hash::Hash;
use std::time::{Duration, Instant};

use crate::pool::connections::{Connections, SharedMemory};
use crate::pool::{Key, Settings};
use base::sys::clock;
use base::types::NodeId;
use state::shm::LoginId;

/// Time for which a refused password is not tried again, unless a session has no alternative to the login.
const REFUSAL_MEMORY: Duration = Duration::from_secs(10);

/// Time for which a worker's report that it has connected clients (`note_sessions`) stays valid.
const SESSION_MEMORY: Duration = Duration::from_secs(5);

/// Time without a released connection after which a waiting session is ended. Also the minimum time between two such ends.
pub(super) const STALL_TIME: Duration = Duration::from_secs(10);

/// Turns the ID of a login into the ID of its refusal.
const REFUSED: &str = "refused";

/// Reads and writes the marks. Without shared memory, no mark is ever set.
#[derive(Clone, Copy)]
pub(in crate::pool) struct Marks<'a> {
    shm: &'a SharedMemory,
    settings: &'a Settings,
}

impl<'a> Marks<'a> {
    pub(in crate::pool) fn of(table: &'a Connections) -> Marks<'a> {
        Marks { shm: &table.shm, settings: &table.settings }
    }

    /// True if a server has refused the password of this login within `REFUSAL_MEMORY`.
    pub(super) fn is_refused(self, login: LoginId, now: Instant) -> bool {
        self.is_recent(login.and(REFUSED), REFUSAL_MEMORY, now)
    }

    pub(super) fn note_refused(self, login: LoginId, now: Instant) {
        self.set(login.and(REFUSED), now);
    }

    pub(super) fn clear_refused(self, login: LoginId) {
        self.clear(login.and(REFUSED));
    }

    /// True if the node has refused all passwords of a session of this role, and has accepted no password of the role since.
    pub(in crate::pool) fn is_expired(self, node: NodeId, key: &Key) -> bool {
        self.shm
            .segment()
            .is_some_and(|segment| segment.logins.accepted_at(self.expiry_id(node, key)).is_some())
    }

    pub(super) fn note_expired(self, node: NodeId, key: &Key, now: Instant) {
        self.set(self.expiry_id(node, key), now);
    }

    pub(super) fn clear_expired(self, node: NodeId, key: &Key) {
        self.clear(self.expiry_id(node, key));
    }

    /// True if there are connected clients with this key that could use this worker's connections.
    pub(super) fn has_sessions(self, key: &Key, now: Instant) -> bool {
        self.is_recent(self.sessions_id(key), SESSION_MEMORY, now)
    }

    pub(super) fn note_sessions(self, key: &Key, now: Instant) {
        self.set(self.sessions_id(key), now);
    }

    /// True if any worker has ended a session of this user and database within `STALL_TIME`, because its pool was stalled.
    pub(in crate::pool) fn has_ended_session(self, key: &Key, now: Instant) -> bool {
        self.is_recent(self.stall_id(key), STALL_TIME, now)
    }

    /// Chooses the session that is ended when a pool is stalled. Returns true for at most one caller among all workers in each
    /// `STALL_TIME`, because one client that reconnects with the new password helps all the others.
    pub(in crate::pool) fn take_turn_to_end(self, key: &Key, now: Instant) -> bool {
        let Some(segment) = self.shm.segment() else { return false };
        let id = self.stall_id(key);
        // The claim serves as a lock. It fails if another worker has set the mark after this line.
        let last_claim = segment.logins.last_claim(id);
        if self.is_recent(id, STALL_TIME, now) || !segment.logins.claim(id, last_claim, self.shm.micros(now))
        {
            return false;
        }
        self.set(id, now);
        segment.logins.release_claim(id);
        true
    }

    fn expiry_id(self, node: NodeId, key: &Key) -> LoginId {
        self.id(("expiry", node, &key.user, key.defaults.role()))
    }

    fn stall_id(self, key: &Key) -> LoginId {
        self.id(("stall", &key.user, &key.database))
    }

    /// Returns the ID of the mark which says that clients with this key are connected. If connections cannot move between workers,
    /// they are of no use to the clients of other workers, so each worker has a mark of its own.
    fn sessions_id(self, key: &Key) -> LoginId {
        let can_move = self.shm.has_mailbox() && self.settings.has_queue(key);
        let worker = if can_move { None } else { self.shm.get().map(|(_, worker)| worker) };
        self.id(("sessions", key, worker))
    }

    fn id(self, content: impl Hash) -> LoginId {
        self.shm.segment().map(|segment| segment.logins.id(content)).unwrap_or_default()
    }

    fn set(self, id: LoginId, now: Instant) {
        if let Some(segment) = self.shm.segment() {
            segment.logins.record_accepted(id, self.shm.micros(now));
        }
    }

    fn clear(self, id: LoginId) {
        if let Some(segment) = self.shm.segment() {
            segment.logins.forget_accepted(id);
        }
    }

    fn is_recent(self, id: LoginId, memory: Duration, now: Instant) -> bool {
        let at = self.shm.segment().and_then(|segment| segment.logins.accepted_at(id));
        at.is_some_and(|at| self.shm.micros(now) < at + clock::micros(memory))
    }
}
