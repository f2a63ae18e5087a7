//! What a server says about a user at a login, and the cache for that.
//!
//! * **Key:** the [`Subject`], in one worker.
//! * **Source:** stored with each answer. While a primary can be queried, only its own answers count.
//! * **End:** the caller's age limit, another primary, or a reload.
//! * **Unknown:** the server is queried. Errors are not stored.

use std::num::NonZeroUsize;
use std::sync::Arc;

use lru::LruCache;
use serde::{Deserialize, Serialize};

use super::access::Access;
use super::client::Row;
use crate::pool_passwd::Secret;
use base::types::NodeId;
use sql::quote_literal;
use state::config::Config;

/// Maximum number of cached records, and again of names without one.
const MAX_CACHED: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// Kind of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LookupKind {
    /// The result of `auth_query`.
    Password,
    /// The [`Role`], which needs no privileges.
    Role,
}

impl LookupKind {
    /// Returns user, password parameter and database of the login that runs the query, if one is configured.
    ///
    /// Roles are read by the user of the checks: `auth_user` may be unusable if all clients are in pool_passwd.
    pub fn login(self, config: &Config) -> Option<[&str; 3]> {
        let login: [&str; 3] = match self {
            LookupKind::Role if !config.sr_check_user.is_empty() => {
                [&config.sr_check_user, &config.sr_check_password, &config.sr_check_database]
            }
            LookupKind::Role => [&config.auth_user, "", config.auth_user_database()],
            LookupKind::Password => [&config.auth_user, "", &config.auth_dbname],
        };
        let [user, ..] = &login;
        (!user.is_empty()).then_some(login)
    }
}

/// A lookup of one user.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Subject {
    pub kind: LookupKind,
    pub user: String,
    /// The database of the client, if the query runs there. The answer counts for no other one.
    pub database: Option<String>,
    /// The `database_auth_user` that runs the query. Its answer counts for no other one, because its privileges may differ.
    pub auth_user: Option<String>,
    /// Extends [`LookupKind::Password`] to the [`Access`] to this database.
    pub access_to: Option<String>,
}

impl Subject {
    /// Returns a lookup in the database of [`LookupKind::login`].
    pub fn new(kind: LookupKind, user: &str) -> Subject {
        Subject { kind, user: user.to_owned(), database: None, auth_user: None, access_to: None }
    }

    /// Returns the login that runs the query, as [`LookupKind::login`] does.
    pub fn login<'a>(&'a self, config: &'a Config) -> Option<[&'a str; 3]> {
        let [user, password, database] = self.kind.login(config)?;
        Some([self.auth_user.as_deref().unwrap_or(user), password, database])
    }
}

/// Answer to a [`LookupKind`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum UserRecord {
    /// The role does not exist, or `auth_query` does not return it.
    Missing,
    /// `auth_query` returns the name without a password.
    NoPassword,
    Password(Arc<Secret>),
    Role(Arc<Role>),
    Access(Arc<Access>),
}

impl UserRecord {
    /// Returns the password of [`UserRecord::Password`].
    pub(super) fn into_secret(self) -> Option<Secret> {
        match self {
            UserRecord::Password(secret) => Some(Arc::unwrap_or_clone(secret)),
            _ => None,
        }
    }
}

/// The attributes of a role that decide about a login.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    pub can_log_in: bool,
    /// `VALID UNTIL` has not passed.
    pub is_password_valid: bool,
    /// The role itself, and all roles that it is a direct or indirect member of.
    pub groups: Vec<String>,
}

impl Role {
    /// Returns the query with one row per group. `pg_has_role` would make a superuser a member of all roles.
    pub(super) fn query(user: &str) -> String {
        format!(
            "WITH RECURSIVE own AS (SELECT * FROM pg_catalog.pg_roles WHERE rolname = {}), \
             reached(id) AS (SELECT oid FROM own UNION SELECT roleid FROM pg_catalog.pg_auth_members, reached WHERE member = id) \
             SELECT rolcanlogin, coalesce(rolvaliduntil > pg_catalog.now(), true), pg_catalog.pg_get_userbyid(id) FROM own, reached",
            quote_literal(user)
        )
    }

    /// Reads the result of that query.
    pub(super) fn from_rows(rows: &[Row]) -> Option<Role> {
        let first = rows.first()?;
        let [can_log_in, is_password_valid] =
            [0, 1].map(|at| first.get(at).and_then(Option::as_deref) == Some("t"));
        Some(Role {
            can_log_in,
            is_password_valid,
            groups: rows.iter().filter_map(|row| row.get(2)?.clone()).collect(),
        })
    }
}

/// The node that answers, with its role at the time of the query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    pub node: NodeId,
    pub is_primary: bool,
}

impl Source {
    /// True if an answer of this source counts while `best` is the one to query.
    pub fn may_answer_for(self, best: Option<Source>) -> bool {
        best.is_none_or(|best| !best.is_primary || best == self)
    }
}

type Answers = LruCache<Subject, (UserRecord, Source, u64)>;

/// Answers in one process. Times are microseconds of CLOCK_MONOTONIC.
#[derive(Debug)]
pub struct UserCache {
    found: Answers,
    /// Separate, since any client can invent names.
    missing: Answers,
}

impl Default for UserCache {
    fn default() -> Self {
        UserCache { found: LruCache::sparse(MAX_CACHED), missing: LruCache::sparse(MAX_CACHED) }
    }
}

impl UserCache {
    /// Returns an answer that was requested after `oldest`, and that counts while `best` is the source to query.
    pub fn find(&mut self, subject: &Subject, best: Option<Source>, oldest: u64) -> Option<UserRecord> {
        let (record, source, asked_at) = self.found.get(subject).or_else(|| self.missing.get(subject))?;
        (*asked_at > oldest && source.may_answer_for(best)).then(|| record.clone())
    }

    /// Records an answer that was requested at this time.
    pub fn put(&mut self, key: Subject, record: UserRecord, source: Source, asked_at: u64) {
        self.found.pop(&key);
        self.missing.pop(&key);
        let answers = if record == UserRecord::Missing { &mut self.missing } else { &mut self.found };
        answers.put(key, (record, source, asked_at));
    }
}

#[cfg(test)]
mod tests {
    use super::LookupKind::Password;
    use super::*;

    const PRIMARY: Source = Source { node: 0, is_primary: true };

    #[test]
    fn answer_lasts_until_too_old_despite_invented_names() {
        let mut users = UserCache::default();
        let record = UserRecord::Password(Secret::parse("pw").unwrap().into());
        users.put(Subject::new(Password, "ann"), record.clone(), PRIMARY, 10);
        (0..=MAX_CACHED.get()).for_each(|number| {
            users.put(Subject::new(Password, &number.to_string()), UserRecord::Missing, PRIMARY, 11)
        });
        let found = [("ann", 9), ("ann", 10), ("0", 9), ("1", 9)]
            .map(|(user, oldest)| users.find(&Subject::new(Password, user), None, oldest));
        assert_eq!(found, [Some(record), None, None, Some(UserRecord::Missing)]);
        users.put(Subject::new(Password, "ann"), UserRecord::Missing, PRIMARY, 12);
        assert_eq!(users.find(&Subject::new(Password, "ann"), None, 9), Some(UserRecord::Missing));
    }

    #[test]
    fn only_the_current_primary_answers_for_itself() {
        let [standby, promoted] = [false, true].map(|is_primary| Source { node: 1, is_primary });
        let counts = |best| [PRIMARY, standby, promoted].map(|source| source.may_answer_for(Some(best)));
        assert_eq!(
            [PRIMARY, standby, promoted].map(counts),
            [[true, false, false], [true; 3], [false, false, true]]
        );
    }
}
