//! What servers have reported at logins: with it, further sessions of the same user start without a server
//! connection (`pool_mode`).
//!
//! Only a login shows whether a user still has access. So a client may start without one only for `login_cache_ttl` after
//! the last login of any worker. On a full server, a query stands in for it (`proxy/session/login/full_server.rs`).
//!
//! A change of roles, databases or event triggers through pgbalancer ends that time at once (`RecentLogins::changes`).
//!
//! The same memory checks passwords of which pgbalancer has no hash:
//!
//! * **Key:** a keyed hash of node, user, database and password, with the method that the server has requested.
//! * **Source:** a login in which the server has received exactly this password. A login with `backend_password_command` is none.
//! * **End:** after `login_cache_ttl`, when the server refuses the password, or when an operator ends the sessions of the user.
//! * **Unknown or displaced:** the client causes a login. It never gets a pooled connection before that.

use std::num::NonZeroUsize;
use std::rc::Rc;

use lru::LruCache;

use super::defaults::identity_hash;
use super::{
    CheckoutRequest, Failure, FailureKind, Holder, Key, Outcome, Pool, RoleDefaults, ServerConn,
    ServerParameters,
};
use auth::pgclient::access::Access;
use auth::pool_passwd::Secret;
use auth::server_login::RequestedAuth;
use base::types::{NodeId, SessionSlot};
use routing::catalog::scope::SessionPath;
use sql::Isolation;
use state::shm::{LoginId, Segment};

/// Maximum number of keys that are remembered. Clients choose the startup options, which are part of the key.
pub(super) const MAX_KNOWN: NonZeroUsize = NonZeroUsize::new(1000).unwrap();

/// Startup options that may set a role.
const ROLE_OPTIONS: [&str; 3] = ["options", "role", "session_authorization"];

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
    pub parameters: ServerParameters,
    /// NoticeResponse messages, such as the warning that a password will expire.
    pub notices: Rc<[u8]>,
    pub default_isolation: Option<Isolation>,
    pub path: Rc<SessionPath>,
    pub defaults: Rc<RoleDefaults>,
    /// Stands for all that the login has found.
    fingerprint: u64,
    /// Its part that is equal on all nodes.
    identity: u64,
    /// `RecentLogins::changes` before the login.
    changes: u64,
}

impl KnownLogin {
    /// Returns the ID of a login that has found the same as this one. Only such a login of another worker confirms it.
    ///
    /// `changes`: `RecentLogins::changes` before that login.
    pub(crate) fn confirmed_by(&self, login: LoginId, changes: u64) -> LoginId {
        login.and((self.fingerprint, self.auth_kind, changes))
    }

    /// True if a login would find the same role, database and defaults as this one.
    ///
    /// `changes`: `RecentLogins::changes` before the query. After a change, only a login shows what a trigger does.
    pub(crate) fn agrees_with(&self, access: &Access, changes: u64) -> bool {
        let has_same_trigger = access.has_login_trigger == self.defaults.has_login_trigger()
            && (!access.has_login_trigger || changes == self.changes);
        has_same_trigger
            && self.identity == identity_hash(Some(&access.identity))
            && self.defaults.agree_with(access)
    }

    /// Returns the ID of a login that has let the server decide about a client's password, by the same method as this one.
    pub(crate) fn password_checked_by(&self, login: LoginId) -> LoginId {
        login.and(self.auth_kind)
    }
}

/// Known logins by node, user, database and startup options.
pub(super) struct KnownLogins {
    known: LruCache<(NodeId, Rc<Key>), KnownLogin>,
    /// Sessions that wait for the result of another session's login.
    waiters: Vec<SessionSlot>,
    /// Logins of any worker that they wait for.
    awaited: Vec<LoginId>,
    /// Accepted logins that the other workers do not know yet.
    accepted: Vec<LoginId>,
}

impl Default for KnownLogins {
    fn default() -> Self {
        KnownLogins {
            known: LruCache::new(MAX_KNOWN),
            waiters: Vec::new(),
            awaited: Vec::new(),
            accepted: Vec::new(),
        }
    }
}

impl KnownLogins {
    /// Records the completed login of a connection. Returns whether the last one on its node has found something else,
    /// if that is known.
    pub(super) fn record(&mut self, connection: &ServerConn, segment: Option<Segment>) -> Option<bool> {
        if connection.login.fit.corrections.is_some() {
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

    /// Lets a session wait until `wake_login_waiters`.
    pub(super) fn add_waiter(&mut self, session: SessionSlot) {
        self.waiters.push(session);
    }

    /// Removes a waiting session. Its slot may soon wait for something else.
    pub(super) fn stop_waiting(&mut self, session: SessionSlot) {
        self.waiters.retain(|waiter| *waiter != session);
    }

    /// True if sessions wait for a claimed login. It may run in another worker, so it must be polled.
    pub(super) fn is_waiting(&self) -> bool {
        !self.awaited.is_empty()
    }
}

impl ServerConn {
    /// Returns what the server reported when the connection was opened.
    pub(crate) fn known_login(&self) -> KnownLogin {
        KnownLogin {
            node: self.node,
            auth_kind: self.login.auth_kind,
            parameters: self.login.parameters.clone(),
            notices: Rc::clone(&self.login.login_notices),
            default_isolation: self.login.default_isolation,
            path: Rc::clone(&self.login.path),
            defaults: self.key.defaults.with_role(self.login.fit.role),
            fingerprint: self.login.fit.fingerprint,
            identity: self.login.fit.identity,
            changes: self.login.fit.changes,
        }
    }
}

impl Pool {
    /// Forgets what the servers have reported, such as their version.
    pub(crate) fn forget_logins(&mut self) {
        self.logins.known.clear();
        self.distrust_older(None);
    }

    /// True unless a login of this worker has found something else than that of an arrived connection. If the worker knows none,
    /// it learns this one. A new client starts with it only if a recent login of any worker confirms it.
    pub(super) fn agrees_with_known_logins(&mut self, connection: &ServerConn) -> bool {
        let arrived = connection.known_login();
        let (node, key) = entry(connection.node, &connection.key);
        let differs = |known: &KnownLogin| {
            known.defaults == arrived.defaults
                && (known.identity != arrived.identity
                    || (known.node == node && known.fingerprint != arrived.fingerprint))
        };
        let mut nodes = self.settings.node_addresses.iter().map(|address| address.node);
        if nodes.any(|node| self.logins.known.peek(&(node, Rc::clone(&key))).is_some_and(differs)) {
            return false;
        }
        // Rules for the members of roles need the roles of the user, which only an own login reads.
        if !self.roles.are_needed {
            self.logins.known.get_or_insert((node, key), || arrived);
        }
        true
    }

    /// Returns the ID of the login that a new connection for this request would have.
    pub(crate) fn login_id(&self, node: NodeId, key: &Key, request: CheckoutRequest<'_>) -> LoginId {
        let Some((segment, _)) = self.shared_rows else { return LoginId::default() };
        // Clients with the new password must not keep the old one valid.
        let secret = self.secret_for(&key.user, request).map(Secret::identity);
        // A login without these options does not show that the user may still assume their role.
        let may_set_role = |name: &str| ROLE_OPTIONS.iter().any(|option| name.eq_ignore_ascii_case(option));
        let options: Vec<_> = key.options.iter().filter(|(name, _)| may_set_role(name)).collect();
        let revocations = segment.logins.revocations(&key.user);
        segment.logins.id((node, &key.user, revocations, key.dbname(), key.is_replication(), secret, options))
    }

    /// Lets the session wait for the one that has claimed this login. [`Outcome::MayRetry`] follows.
    pub(crate) fn wait_for_claimed_login(&mut self, id: LoginId, session: SessionSlot) {
        self.logins.waiters.push(session);
        if !self.logins.awaited.contains(&id) {
            self.logins.awaited.push(id);
        }
    }

    /// Tells the other workers of accepted logins, and learns of theirs. `now`: microseconds of CLOCK_MONOTONIC.
    pub(crate) fn exchange_logins(&mut self, segment: &Segment, now: u64) {
        for id in self.logins.accepted.drain(..) {
            segment.logins.record_accepted(id, now);
            segment.logins.release_claim(id);
        }
        if self.logins.awaited.iter().any(|id| !segment.logins.is_claimed(*id, now)) {
            self.wake_login_waiters();
        }
    }

    /// Handles a connection that could not be opened.
    pub(super) fn on_login_failed(&mut self, connection: &ServerConn, failure: &Failure) {
        // A wrong password or a full server says nothing about the health of the node.
        if connection.is_opening() && failure.is_transient() && failure.exceeded_limit().is_none() {
            self.report_failing_logins(connection.node);
        }
        let may_be_guess = connection.login.has_unverified_password && failure.kind == FailureKind::Denied;
        if !may_be_guess && matches!(failure.kind, FailureKind::Denied | FailureKind::Permanent) {
            // The user or database may have been dropped.
            self.logins.known.pop(&entry(connection.node, &connection.key));
        }
        if let Some((segment, _)) = self.shared_rows {
            if failure.is_refusal() || matches!(failure.kind, FailureKind::NoPassword(_)) {
                segment.logins.forget_accepted(connection.login.id);
            }
            segment.logins.release_claim(connection.login.id);
        }
        self.wake_login_waiters();
    }

    /// Returns the last login with this key, if a session can start without a server connection.
    pub(crate) fn known_login(&mut self, node: NodeId, key: &Rc<Key>) -> Option<KnownLogin> {
        self.logins.known.get(&entry(node, key)).cloned()
    }

    /// True if a worker has a connection to the database on this node. Only that proves that it was not dropped.
    pub fn is_connected_to(&self, node: NodeId, key: &Key) -> bool {
        let mut is_connected = self
            .slots()
            .any(|(_, it)| it.node == node && !it.is_opening() && it.key.dbname() == key.dbname());
        if let Some((segment, own)) = self.shared_rows
            && !is_connected
        {
            let id = key.database_id();
            segment.connections.for_each(node, |worker, row| {
                is_connected |= worker != own && row.backend_pid != 0 && row.database_id == id;
            });
        }
        is_connected
    }

    /// Lets the session wait if another one is logging in with the same key: its result will do for both.
    /// [`Outcome::MayRetry`] follows.
    pub(crate) fn wait_for_login(&mut self, key: &Key, session: SessionSlot) -> bool {
        let is_login = |connection: &ServerConn| {
            connection.is_opening()
                && connection.holder.is_some_and(|other| other != Holder::Session(session))
                && *connection.key == *key
        };
        let must_wait = self.slots().any(|(_, connection)| is_login(connection));
        if must_wait {
            self.logins.waiters.push(session);
        }
        must_wait
    }

    /// Wakes the sessions that wait for another login, after one has ended.
    pub(super) fn wake_login_waiters(&mut self) {
        self.logins.awaited.clear();
        let waiters = std::mem::take(&mut self.logins.waiters);
        self.outcomes.extend(waiters.into_iter().map(|session| Outcome::MayRetry { session }));
    }
}

/// A new client does not know its defaults yet.
fn entry(node: NodeId, key: &Rc<Key>) -> (NodeId, Rc<Key>) {
    (node, key.with_defaults(&Rc::default()))
}
