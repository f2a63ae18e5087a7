//! Starts the query that tells which processes of a server are waiting for a lock. `proxy/session/worker_state/lock_waits.rs` keeps its
//! result for all sessions of the worker.

use std::sync::OnceLock;
use std::time::Duration;

use super::Ctx;
use auth::pgclient::client::Target;
use auth::pgclient::locks::LockCheck;
use base::types::NodeId;

impl Ctx<'_> {
    /// Lets a thread log in to `node` and query its lock waits.
    ///
    /// The thread logs in as `sr_check_user` if there is one. The session's own login is only the last resort, because the
    /// additional connection exceeds the connection limits of its user and database.
    pub(crate) fn query_lock_waits(&mut self, node: NodeId) {
        let key = self.client.key();
        let config = &self.config;
        let (user, database, secret) = if config.sr_check_user.is_empty() {
            let secret =
                self.pool.secret_for(&key.user, self.client.checkout_request(Duration::ZERO)).cloned();
            (&key.user, key.dbname(), secret)
        } else {
            let secret = self.shared.auth.passwords.secret(&config.sr_check_user, &config.sr_check_password);
            (&config.sr_check_user, config.sr_check_database.as_str(), secret)
        };
        let backends = config.backends();
        let check = LockCheck {
            target: backends.iter().find(|it| it.id == node).map(|it| Target::of(it, user, database)),
            secret,
            waiting: OnceLock::new(),
        };
        self.shared.check_locks(node, check);
    }
}
