//! Remembers what logins to servers have found, so that further clients of the same user can start their sessions without a server
//! connection (`pool_mode`). A login is remembered by its *key*: the user, the database and the startup options.
//!
//! Only a login shows whether a user still has access. So a client may start without one only for `login_cache_ttl` after
//! the last login of any worker. On a full server, a query stands in for that login (`proxy/session/login/full_server.rs`).
//! A change of roles, databases or event triggers through pgbalancer ends that time at once (`RecentLogins::changes`).
//!
//! For example, 100 clients of one user connect at the same moment. The first one causes a login, and the others wait for it
//! ([`Logins::wait_for_login`]). When it is complete, [`Logins::record`] keeps the parameters that the server has reported, the
//! waiting sessions are woken, and all of them answer their clients from [`Logins::known_login`].
//!
//! Remembered logins also serve to check passwords of which pgbalancer has no hash. If a server has received exactly this password
//! in a login, and has accepted it, shared memory gets a keyed hash of the node, the user, the database, the password and the
//! requested authentication method. A login with `backend_password_command` does not count, because it sends another password. The
//! hash is valid for `login_cache_ttl`, unless the server refuses the password or an operator ends the sessions of the user before
//! that. Without a valid hash, the client causes a login, and never gets a pooled connection before that login has succeeded.
//!
//! `defaults.rs` compares the defaults of the role that a login has found with those of its session, and `server_defaults.rs`
//! those of the server. `slow_logins.rs` keeps sessions from waiting for a login that takes too long.

mod defaults;
mod login_triggers;
mod server_defaults;
mod slow_logins;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::rc::Rc;

use lru::LruCache;

pub use defaults::RoleDefaults;
pub(super) use defaults::{
    Fit, FitResult, Found, has_other_identity, query as defaults_query, retire_corrected, retire_earlier,
    text,
};
pub(super) use slow_logins::{Alternatives, HUNG_LOGIN, avoid_slow_login};

use super::connections::Connections;
use super::outbox::Outbox;
use super::{Failure, FailureKind, Holder, Key, ServerConn, ServerParameters, Settings};
use auth::local_trust::is_local_trust;
use auth::pgclient::access::Access;
use auth::server_login::RequestedAuth;
use base::net::Address;
use base::types::{NodeId, SessionSlot};
use defaults::identity_hash;
use routing::catalog::scope::SessionPath;
use server_defaults::ServerDefaults;
use sql::Isolation;
use state::shm::{LoginId, Segment};

/// Maximum number of keys that are remembered. Clients choose the startup options, which are part of the key.
const MAX_KNOWN: NonZeroUsize = NonZeroUsize::new(1000).unwrap();

/// Whether a new client needs a login to a server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum LoginNeed {
    /// Any connection will do.
    #[default]
    None,
    /// The client needs a new connection, which replaces an idle one.
    WithConnection,
    /// The client needs nothing but the login. Other new clients wait for it, so it comes first in a full pool.
    Only,
}

/// Everything about a login to a server that a new session needs.
#[derive(Debug, Clone)]
pub(crate) struct KnownLogin {
    /// Node that reported it.
    pub node: NodeId,
    /// Authentication method that the server requested.
    pub auth_kind: RequestedAuth,
    /// The server has asked for nothing because the connection came from its own host.
    pub has_local_trust: bool,
    pub parameters: ServerParameters,
    /// NoticeResponse messages, such as the warning that a password will expire.
    pub notices: Rc<[u8]>,
    pub default_isolation: Option<Isolation>,
    pub path: Rc<SessionPath>,
    pub defaults: Rc<RoleDefaults>,
    /// The node was a standby, and startup options have replaced its defaults by those of the primary. Once it is promoted, new
    /// clients must get its own.
    pub has_values_of_primary: bool,
    /// Hash of the role's attributes and the settings that the login has found (`defaults.rs`).
    fingerprint: u64,
    /// Hash of only the OIDs and the attributes of the role, which are equal on all nodes.
    identity: u64,
    /// How often roles, databases or event triggers had been changed before the login (`RecentLogins::changes`).
    changes: u64,
}

impl KnownLogin {
    /// Returns the ID of a login that has found the same as this one. If shared memory shows that a server has recently accepted
    /// that ID in any worker, new clients may still start from this login.
    ///
    /// `changes`: `RecentLogins::changes` before that login.
    pub(crate) fn confirmed_by(&self, login: LoginId, changes: u64) -> LoginId {
        login.and((self.fingerprint, self.auth_kind, self.has_local_trust, changes))
    }

    /// True if a login would find the same role, database and defaults as this one. `access` is the result of the query that stands
    /// in for a login on a full server.
    ///
    /// `changes`: `RecentLogins::changes` before the query. After a change, only a login shows what a trigger does.
    pub(crate) fn agrees_with(&self, access: &Access, changes: u64) -> bool {
        let has_same_trigger = access.has_login_trigger == self.defaults.has_login_trigger()
            && (!access.has_login_trigger || changes == self.changes);
        has_same_trigger
            && self.identity == identity_hash(Some(&access.identity))
            && self.defaults.agree_with(access)
    }

    /// Returns the ID of a login that has let the server decide about a client's password, by the same method as this one. If
    /// shared memory has that ID as accepted, the password is known to be right without another login.
    pub(crate) fn password_checked_by(&self, login: LoginId) -> LoginId {
        login.and(self.auth_kind)
    }
}

impl ServerConn {
    /// Returns what the server reported when the connection was opened.
    pub(crate) fn known_login(&self) -> KnownLogin {
        let server = match &self.login.address {
            Some(Address::Tcp(address)) => Some(address.ip()),
            Some(Address::Unix(_)) | None => None,
        };
        KnownLogin {
            node: self.node,
            auth_kind: self.login.auth_kind,
            has_local_trust: is_local_trust(self.login.auth_kind, server),
            parameters: self.login.parameters.clone(),
            notices: Rc::clone(&self.login.login_notices),
            default_isolation: self.login.default_isolation,
            path: Rc::clone(&self.login.path),
            defaults: self.key.defaults.with_role(self.login.fit.role),
            has_values_of_primary: !self.login.fit.server.options.is_empty(),
            fingerprint: self.login.fit.fingerprint,
            identity: self.login.fit.identity,
            changes: self.login.fit.changes,
        }
    }
}

/// What one worker knows about past logins to servers, and the sessions that wait for a running one.
pub(crate) struct Logins {
    /// The last login for each node, user, database and set of startup options.
    known: LruCache<(NodeId, Rc<Key>), KnownLogin>,
    /// Sessions that wait for the result of another session's login.
    waiters: Vec<SessionSlot>,
    /// The logins, in any worker, that the `waiters` wait for.
    awaited: Vec<LoginId>,
    /// Accepted logins that the other workers do not know yet.
    accepted: Vec<LoginId>,
    /// Settings that the last logins have found in the configuration of the servers. They are needed to undo a new default of a
    /// role, which hides the server's value. They are kept by user, since a user can influence what its logins find. Without an
    /// entry, the built-in value counts.
    server_settings: LruCache<String, BTreeMap<String, String>>,
    pub(crate) server_defaults: ServerDefaults,
    /// Unix time of the last `Report::FailingLogins` for each node.
    reported_failures: BTreeMap<NodeId, u64>,
    /// Keys for which a login was refused after its session had stopped waiting, so that no client got the error.
    /// The next session with such a key waits for the end of its login.
    unheard_failures: LruCache<(NodeId, Rc<Key>), ()>,
}

impl Logins {
    pub(super) fn new() -> Logins {
        Logins {
            known: LruCache::new(MAX_KNOWN),
            waiters: Vec::new(),
            awaited: Vec::new(),
            accepted: Vec::new(),
            server_settings: LruCache::sparse(MAX_KNOWN),
            server_defaults: ServerDefaults::new(),
            reported_failures: BTreeMap::new(),
            unheard_failures: LruCache::sparse(MAX_KNOWN),
        }
    }

    /// Returns the last login with this key. The caller must still check whether it is recent enough.
    pub(crate) fn known_login(&mut self, node: NodeId, key: &Rc<Key>) -> Option<KnownLogin> {
        self.known.get(&entry(node, key)).cloned()
    }

    /// Records the completed login of a connection. Returns whether the previous login with this key on this node has found something
    /// else, or `None` if no previous one is known.
    pub(super) fn record(&mut self, connection: &ServerConn, segment: Option<Segment>) -> Option<bool> {
        // A corrected login imitates the role defaults of an old session (`defaults.rs`), and so does not show what a new client
        // would get.
        if connection.login.fit.corrections.is_some() {
            return Some(false);
        }
        if connection.login.fit.server.is_unlike_new_login {
            self.accepted.push(connection.login.id);
            return Some(false);
        }
        let login = connection.known_login();
        self.accepted.push(login.confirmed_by(connection.login.id, connection.login.fit.changes));
        if connection.login.has_unverified_password {
            self.accepted.push(login.password_checked_by(connection.login.id));
        }
        let before = self.known.put(entry(connection.node, &connection.key), login);
        self.accepted.push(connection.login.id);
        if let Some(segment) = segment
            && connection.login.parameters.is_superuser()
        {
            self.accepted.push(segment.logins.superuser_id(Some(connection.node), &connection.key.user));
        }
        before.map(|before| before.fingerprint != connection.login.fit.fingerprint)
    }

    /// Checks a connection that has come from another worker. Returns false if a login of this worker has found something else, in
    /// which case the connection may be older than a change of its role or database.
    ///
    /// If this worker knows no login with this key, it learns this one. That is safe, because a new client starts with a known login
    /// only if a recent login of some worker confirms it. `needs_roles` prevents the learning: time limits for the members of a role
    /// need the user's memberships, which only a login of this worker reads.
    pub(super) fn accept_arrived(
        &mut self,
        settings: &Settings,
        connection: &ServerConn,
        needs_roles: bool,
    ) -> bool {
        let arrived = connection.known_login();
        let (node, key) = entry(connection.node, &connection.key);
        let differs = |known: &KnownLogin| {
            known.defaults == arrived.defaults
                && (known.identity != arrived.identity
                    || (known.node == node && known.fingerprint != arrived.fingerprint))
        };
        let mut nodes = settings.node_addresses.iter().map(|address| address.node);
        if nodes.any(|node| self.known.peek(&(node, Rc::clone(&key))).is_some_and(differs))
            || !self.server_defaults.accepts_arrived(connection)
        {
            return false;
        }
        if !needs_roles && !connection.login.fit.server.is_unlike_new_login {
            self.known.get_or_insert((node, key), || arrived);
        }
        true
    }

    /// Forgets all logins, so that the next client with each key causes a new one.
    pub(super) fn forget_all(&mut self) {
        self.known.clear();
    }

    /// Handles a connection whose login or reset has failed. If the server has refused it, no further client may start its session on
    /// the strength of an earlier login. The sessions that have waited for a login are woken, so that one of them tries again.
    pub(super) fn on_failed(
        &mut self,
        table: &Connections,
        outbox: &mut Outbox,
        connection: &ServerConn,
        failure: &Failure,
    ) {
        if connection.is_opening() {
            self.server_defaults.note_failure(connection, failure, table.unix_now);
        }
        // A wrong password or a full server says nothing about the health of the node.
        if connection.is_opening() && failure.is_transient() && failure.exceeded_limit().is_none() {
            self.report_failing(outbox, connection.node, table.unix_now);
        }
        // The user or database may have been dropped. But anybody can send a wrong password, and that must not make us forget
        // what the legitimate clients rely on.
        let may_be_guess = connection.login.has_unverified_password && failure.kind == FailureKind::Denied;
        if !may_be_guess && matches!(failure.kind, FailureKind::Denied | FailureKind::Permanent) {
            self.known.pop(&entry(connection.node, &connection.key));
        }
        if let Some(segment) = table.shm.segment() {
            if failure.is_refusal() || matches!(failure.kind, FailureKind::NoPassword(_)) {
                segment.logins.forget_accepted(connection.login.id);
            }
            segment.logins.release_claim(connection.login.id);
        }
        self.wake_waiters(outbox);
    }

    /// Tells the other workers of the logins that servers have accepted here, and wakes the waiting sessions if a login of another
    /// worker has ended. `now` is in microseconds of CLOCK_MONOTONIC.
    pub(super) fn exchange(&mut self, segment: &Segment, outbox: &mut Outbox, now: u64) {
        for id in self.accepted.drain(..) {
            segment.logins.record_accepted(id, now);
            segment.logins.release_claim(id);
        }
        if self.awaited.iter().any(|id| !segment.logins.is_claimed(*id, now)) {
            self.wake_waiters(outbox);
        }
    }

    /// Lets the session wait if this worker is already logging in with the same key for another one, since that result will do for
    /// both. Returns true if the session waits; `Outcome::MayRetry` then follows.
    pub(crate) fn wait_for_login(&mut self, table: &Connections, key: &Key, session: SessionSlot) -> bool {
        let must_wait = table.iter().any(|connection| {
            connection.is_opening()
                && connection.holder.is_some_and(|other| other != Holder::Session(session))
                && *connection.key == *key
        });
        if must_wait {
            self.add_waiter(session);
        }
        must_wait
    }

    /// Lets the session wait for a login that a session of any worker has *claimed*, that is, announced in shared memory so that
    /// the other sessions need not log in, too. `Outcome::MayRetry` follows.
    pub(crate) fn wait_for_claimed_login(&mut self, id: LoginId, session: SessionSlot) {
        self.add_waiter(session);
        if !self.awaited.contains(&id) {
            self.awaited.push(id);
        }
    }

    /// Lets a session wait until the next `wake_waiters`.
    pub(super) fn add_waiter(&mut self, session: SessionSlot) {
        self.waiters.push(session);
    }

    /// Removes a waiting session. Its slot may soon belong to a session that waits for something else, and must not be woken.
    pub(super) fn stop_waiting(&mut self, session: SessionSlot) {
        self.waiters.retain(|waiter| *waiter != session);
    }

    /// True if sessions wait for a claimed login. It may run in another worker, which sends no message, so `exchange` must poll.
    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Wakes all sessions that wait for a login. Each finds out for itself whether the login that has ended was the right one.
    pub(super) fn wake_waiters(&mut self, outbox: &mut Outbox) {
        self.awaited.clear();
        for session in std::mem::take(&mut self.waiters) {
            outbox.wake(session);
        }
    }
}

/// Returns the key in `Logins::known`. It leaves out the defaults of the role, because a new client does not know them yet.
fn entry(node: NodeId, key: &Rc<Key>) -> (NodeId, Rc<Key>) {
    (node, key.with_defaults(&Rc::default()))
}
