//! What servers have reported at logins: with it, further sessions of the same user start without a server
//! connection (`pool_mode`).

use std::num::NonZeroUsize;
use std::rc::Rc;

use lru::LruCache;

use super::{Key, Outcome, Pool, ServerConn, ServerParameters};
use crate::auth::server_login::RequestedAuth;
use crate::sql::Isolation;
use crate::types::NodeId;

/// Maximum number of keys that are remembered. Clients choose the startup options, which are part of the key.
const MAX_KNOWN: NonZeroUsize = NonZeroUsize::new(1000).unwrap();

/// Everything about a login to a server that a new session needs.
#[derive(Debug, Clone)]
pub struct KnownLogin {
    /// Node that reported it.
    pub node: NodeId,
    /// Authentication method that the server requested.
    pub auth_kind: RequestedAuth,
    pub parameters: ServerParameters,
    /// NoticeResponse messages, such as the warning that a password will expire.
    pub notices: Rc<[u8]>,
    pub default_isolation: Option<Isolation>,
}

/// Known logins by user, database and startup options.
pub(super) struct KnownLogins {
    known: LruCache<Rc<Key>, KnownLogin>,
    /// Sessions that wait for the result of another session's login.
    waiters: Vec<u32>,
}

impl Default for KnownLogins {
    fn default() -> Self {
        KnownLogins { known: LruCache::new(MAX_KNOWN), waiters: Vec::new() }
    }
}

impl KnownLogins {
    /// Records the completed login of a connection.
    pub(super) fn record(&mut self, connection: &ServerConn) {
        self.known.put(Rc::clone(&connection.key), connection.known_login());
    }

    /// Forgets the login with this key.
    pub(super) fn forget(&mut self, key: &Rc<Key>) {
        self.known.pop(key);
    }
}

impl ServerConn {
    /// Returns what the server reported when the connection was opened.
    pub fn known_login(&self) -> KnownLogin {
        KnownLogin {
            node: self.node,
            auth_kind: self.login.auth_kind,
            parameters: self.login.parameters.clone(),
            notices: Rc::clone(&self.login.login_notices),
            default_isolation: self.login.default_isolation,
        }
    }
}

impl Pool {
    /// Returns the last login with this key, if a session can start without a server connection.
    pub fn known_login(&mut self, key: &Rc<Key>) -> Option<KnownLogin> {
        self.logins.known.get(key).cloned()
    }

    /// True if a worker has a connection to the database on this node. Only that proves that it was not dropped.
    pub fn is_connected_to(&self, node: NodeId, database: &str) -> bool {
        let mut is_connected =
            self.slots().any(|(_, it)| it.node == node && !it.is_opening() && it.key.database == database);
        if let Some((segment, own)) = self.shared_rows.filter(|_| !is_connected) {
            segment.for_each_connection(node, |worker, row| {
                is_connected |= worker != own && row.backend_pid != 0 && row.database.as_str() == database;
            });
        }
        is_connected
    }

    /// Lets the session wait if another one is logging in with the same key: its result will do for both.
    /// [`Outcome::MayRetry`] follows.
    pub fn wait_for_login(&mut self, key: &Key, session: u32) -> bool {
        let is_login = |connection: &ServerConn| {
            connection.is_opening()
                && connection.session.is_some_and(|other| other != session)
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
        let waiters = std::mem::take(&mut self.logins.waiters);
        self.outcomes.extend(waiters.into_iter().map(|session| Outcome::MayRetry { session }));
    }
}
