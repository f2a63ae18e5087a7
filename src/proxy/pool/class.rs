//! Hashes by which worker processes recognise each other's connections in shared memory.
//!
//! A worker that lacks a connection can have an idle one *moved* to it from another worker. The connection must have the session's
//! *key* (user, database, startup options and role defaults), so each worker publishes a hash of the key, the *class*. The class
//! also tells whether the connection was opened with a *proof*, that is, with the password or the SCRAM keys of a client. Such a
//! connection is only for clients that have proved a password, too. Finally, it has the mask of the custom settings that a connection
//! has, or that a request accepts (`defined_settings.rs`).

use serde::{Deserialize, Serialize};

use super::{CheckoutRequest, Key, Limit, ServerConn, SettingMask, Settings};
use state::shm::stable_hash;

/// Bit of a connection that was opened with a client's proof, and of a session that has given one.
const PROOF: u64 = 1;
/// Set in each class, so that none is 0.
const PRESENT: u64 = 2;
/// Bit with which a worker shows an idle connection that it keeps for its own sessions, and that others ask for only at a limit
/// (`moves/own_connections.rs`).
const KEPT: u64 = 4;
/// The bits of a [`SettingMask`].
const STRICT: u64 = 8;
const MASK_SHIFT: u32 = 4;
const SETTINGS: u64 = STRICT | (0xffff << MASK_SHIFT);
/// The bits for user, database and startup options. The others stand for these together with the defaults of the role.
const LOGIN: u64 = u64::MAX << 40;

/// Stands for a [`Key`], and for the proof of the password. A collision costs only a useless move, because the whole key is
/// compared before a session gets the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Class(pub(super) u64);

impl Class {
    /// The class of an idle connection that must stay in its worker, or that another worker has just asked for.
    pub(super) const BOUND: Class = Class(PRESENT);

    /// Returns the class of a request that accepts any custom settings.
    pub(super) fn new(key: &Key, has_proof: bool) -> Class {
        let login = stable_hash(&(&key.user, &key.database, &key.target, &key.options));
        let defaults = stable_hash(&(login, &key.defaults)) & !(LOGIN | SETTINGS | PROOF | KEPT);
        Class(login & LOGIN | defaults | PRESENT | u64::from(has_proof))
    }

    pub(super) fn with_settings(self, mask: SettingMask) -> Class {
        let strict = if mask.is_strict { STRICT } else { 0 };
        Class(self.without_settings().0 | strict | (u64::from(mask.bits) << MASK_SHIFT))
    }

    pub(super) fn without_settings(self) -> Class {
        Class(self.0 & !SETTINGS)
    }

    fn settings(self) -> SettingMask {
        SettingMask { bits: (self.0 >> MASK_SHIFT) as u16, is_strict: self.0 & STRICT != 0 }
    }

    /// Returns the class with the mark of a kept connection.
    pub(super) fn kept(self) -> Class {
        Class(self.0 | KEPT)
    }

    pub(super) fn is_kept(self) -> bool {
        self.0 & KEPT != 0
    }

    /// True if a session of this class may use a connection of the other one.
    pub(super) fn may_use(self, connection: Class) -> bool {
        (self.0 ^ connection.0) & !(PROOF | KEPT | SETTINGS) == 0
            && self.0 & PROOF >= connection.0 & PROOF
            && self.settings().may_use(connection.settings())
    }

    /// True if the connection may move, and has the user, database and startup options of this class. The role defaults are
    /// ignored, because a new client does not know them yet.
    pub(super) fn has_login_of(self, connection: Class) -> bool {
        self.0 & LOGIN == connection.0 & LOGIN && connection != Class::BOUND
    }
}

impl CheckoutRequest<'_> {
    /// Returns the class with which a session with this key asks for a connection.
    pub(super) fn class(&self, key: &Key) -> Class {
        Class::new(key, self.client_secret.is_some()).with_settings(self.setting_mask)
    }
}

impl ServerConn {
    /// True if the connection must never move to another worker. A connection that imitates the former role defaults of an old
    /// session (`logins/defaults.rs`), or whose defaults are unknown, must not reach a new client, and only the worker that has
    /// opened it makes sure of that.
    pub(super) fn is_bound_by_login(&self) -> bool {
        self.login.fit.corrections.is_some() || self.login.stays_unused
    }

    /// True if the connection can go to a session with other settings: it has received no SET commands, or `reset_query_list`
    /// removes them.
    pub(super) fn may_change_pool(&self, settings: &Settings) -> bool {
        settings.can_recycle() || self.shared_pool.as_ref().is_none_or(|pool| pool.has_startup_settings())
    }

    /// Returns the class with which other workers may get the connection now, or `BOUND` if it must stay here.
    pub(super) fn offered_class(&self, settings: &Settings) -> Class {
        let is_bound = self.is_bound_by_login() || self.attempt.is_outdated || self.attempt.is_retired;
        if is_bound || !self.may_change_pool(settings) { Class::BOUND } else { self.class }
    }
}

/// Returns the hash of a user and a name of a database.
pub(super) fn names_hash(user: &str, database: &str) -> u64 {
    stable_hash(&(user, database))
}

impl Limit {
    /// All kinds; the position is the number of a kind in shared memory.
    pub(super) const ALL: [Limit; 5] =
        [Limit::Server, Limit::User, Limit::Database, Limit::Pool, Limit::DatabaseName];

    /// Returns a hash that is equal for all keys that count towards the same limit of this kind.
    pub(super) fn scope(self, key: &Key) -> u64 {
        match self {
            Limit::Server => 0,
            Limit::User => stable_hash(&key.user),
            Limit::Database => key.database_id(),
            Limit::Pool => names_hash(&key.user, &key.database),
            Limit::DatabaseName => stable_hash(&key.database),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_with_a_proof_serves_only_sessions_with_one() {
        let key = Key::new("ann", "shop");
        let [plain, proved] = [false, true].map(|has_proof| Class::new(&key, has_proof));
        assert!(plain.may_use(plain) && proved.may_use(plain) && proved.may_use(proved));
        assert!(!plain.may_use(proved) && !proved.may_use(Class::BOUND));
        assert!(proved.may_use(plain.kept()) && !plain.may_use(proved.kept()) && !plain.is_kept());
        assert!(!proved.may_use(Class::new(&Key::new("bob", "shop"), false)));
    }
}
