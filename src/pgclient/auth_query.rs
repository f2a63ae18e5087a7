//! Passwords of users that are not in pool_passwd: the recommended `auth_query`, how a query runs, and its cache.

use std::num::NonZeroUsize;
use std::rc::Rc;
use std::time::{Duration, Instant};

use lru::LruCache;
use thiserror::Error;

use super::client::{Client, ClientError, Row, Target};
use crate::auth::pool_passwd::Secret;
pub use crate::config::RECOMMENDED_QUERY;
use crate::sql::{quote_ident, quote_literal};

/// Body of the function in [`RECOMMENDED_QUERY`], and the query for a user that may read `pg_authid` anyway.
pub const DIRECT_QUERY: &str = "SELECT rolpassword FROM pg_catalog.pg_authid \
    WHERE rolname = $1::pg_catalog.text AND rolcanlogin AND coalesce(rolvaliduntil > pg_catalog.now(), true)";

/// Maximum number of cached passwords, and again of names without one.
const MAX_CACHED: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// Time limit for the login, and again for each query.
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// Age at which a connection is replaced, since the host name may have another address.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);

/// Returns the statements with which a superuser prepares the role `user` for the checks and for `auth_query`.
///
/// The function has a new schema, because the owner of an existing one could replace it.
pub fn setup_sql(user: &str) -> String {
    let user = quote_ident(user);
    format!(
        "BEGIN;
GRANT pg_monitor TO {user};
CREATE SCHEMA pgbalancer;
CREATE FUNCTION pgbalancer.password_of(pg_catalog.text) RETURNS pg_catalog.text
  LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS
  '{DIRECT_QUERY}';
REVOKE ALL ON FUNCTION pgbalancer.password_of FROM PUBLIC;
GRANT USAGE ON SCHEMA pgbalancer TO {user};
GRANT EXECUTE ON FUNCTION pgbalancer.password_of TO {user};
COMMIT;
"
    )
}

/// Answers of `auth_query` in one process. Times are microseconds of CLOCK_MONOTONIC.
#[derive(Debug)]
pub struct AuthQueryCache {
    passwords: LruCache<String, (u64, Rc<Secret>)>,
    /// Separate, since any client can invent names.
    unknown: LruCache<String, u64>,
}

impl Default for AuthQueryCache {
    fn default() -> Self {
        AuthQueryCache { passwords: LruCache::sparse(MAX_CACHED), unknown: LruCache::sparse(MAX_CACHED) }
    }
}

impl AuthQueryCache {
    /// Returns the answer of a query that was started after `oldest`. Its `None`: the user has no valid password.
    pub fn find(&mut self, user: &str, oldest: u64) -> Option<Option<Rc<Secret>>> {
        let known = self.passwords.get(user).map(|(at, secret)| (*at, Some(Rc::clone(secret))));
        let (at, secret) = known.or_else(|| Some((*self.unknown.get(user)?, None)))?;
        (at > oldest).then_some(secret)
    }

    /// Records the answer of a query that was started at this time.
    pub fn put(&mut self, user: &str, secret: Option<Rc<Secret>>, asked_at: u64) {
        self.passwords.pop(user);
        self.unknown.pop(user);
        match secret {
            Some(secret) => drop(self.passwords.put(user.to_owned(), (asked_at, secret))),
            None => drop(self.unknown.put(user.to_owned(), asked_at)),
        }
    }
}

/// Why `auth_query` has no answer.
#[derive(Clone, Debug, Error)]
#[error("{text}")]
pub struct LookupError {
    pub cause: LookupFailure,
    /// For the log. It may reveal whether the user exists.
    pub text: String,
}

/// The part of a [`LookupError`] that any client may know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum LookupFailure {
    #[error("no server is available for auth_query")]
    Unavailable,
    #[error("the server has no free connection for auth_query")]
    TooManyConnections,
    #[error("auth_user cannot log in to the server")]
    Login,
    #[error("auth_query has failed")]
    Query,
}

impl LookupFailure {
    /// True if a later attempt may succeed without any change of configuration.
    pub fn is_transient(self) -> bool {
        matches!(self, Self::Unavailable | Self::TooManyConnections)
    }

    /// Returns the SQLSTATE for the client.
    pub fn sqlstate(self) -> &'static str {
        match self {
            Self::Unavailable => "57P03",
            Self::TooManyConnections => "53300",
            Self::Login | Self::Query => "08004",
        }
    }

    /// Classifies an error of this step.
    fn with(self, error: &ClientError) -> LookupError {
        let cause = match error {
            ClientError::Server { code, .. } if code == "53300" => Self::TooManyConnections,
            _ if error.is_refusal() => self,
            _ => Self::Unavailable,
        };
        LookupError { cause, text: error.to_string() }
    }
}

/// Runs `auth_query` on one server, over a connection that is opened on demand.
#[derive(Debug)]
pub struct UserQuery {
    target: Target,
    secret: Option<Secret>,
    query: String,
    /// With the time of its login.
    connection: Option<(Client, Instant)>,
}

impl UserQuery {
    /// `query` has `$1` for the name of the user; `secret` is the password of the user of `target`.
    pub fn new(target: Target, secret: Option<Secret>, query: &str) -> UserQuery {
        UserQuery { target, secret, query: query.to_owned(), connection: None }
    }

    /// Returns the user's secret; `None` if the user does not exist or has no valid password.
    ///
    /// # Errors
    /// The login or the query has failed.
    pub fn fetch_secret(&mut self, user: &str) -> Result<Option<Secret>, LookupError> {
        // The server may have closed the connection meanwhile.
        if let Some((client, opened_at)) = &mut self.connection
            && opened_at.elapsed() < CONNECTION_LIFETIME
            && let Ok(secret) = query_secret(client, &self.query, user)
        {
            return Ok(secret);
        }
        self.disconnect();
        let client = Client::connect(&self.target, self.secret.as_ref(), TIME_LIMIT);
        let mut client = client.map_err(|error| LookupFailure::Login.with(&error))?;
        let secret = query_secret(&mut client, &self.query, user)?;
        self.connection = Some((client, Instant::now()));
        Ok(secret)
    }

    /// Closes the connection.
    pub fn disconnect(&mut self) {
        self.connection = None;
    }
}

/// Runs an `auth_query` for `user` on an open connection.
///
/// # Errors
/// The query has failed, or its result has the wrong shape.
pub fn query_secret(client: &mut Client, query: &str, user: &str) -> Result<Option<Secret>, LookupError> {
    let (query, name) = (query.trim().trim_end_matches(';'), quote_literal(user));
    let sql = format!("DEALLOCATE ALL; PREPARE auth_query AS {query}\n; EXECUTE auth_query ({name})");
    let rows = client.rows(&sql, TIME_LIMIT).map_err(|error| LookupFailure::Query.with(&error))?;
    secret_in(&rows, user).map_err(|text| LookupError { cause: LookupFailure::Query, text })
}

/// Reads a result with the password, or with the name and the password.
fn secret_in(rows: &[Row], user: &str) -> Result<Option<Secret>, String> {
    let row = match rows {
        [] => return Ok(None),
        [row] => row,
        _ => return Err(format!("auth_query returned {} rows", rows.len())),
    };
    match row.as_slice() {
        [_, None, ..] | [None] => Ok(None),
        [Some(name), Some(password), ..] if name == user => Ok(Secret::parse(password)),
        [Some(_), Some(_), ..] => Err("auth_query returned another user".to_owned()),
        [Some(password)] => Ok(Secret::parse(password)),
        _ => Err("auth_query returned a row without a user name".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_is_used_until_it_is_too_old_whatever_names_are_invented() {
        let (mut users, secret) = (AuthQueryCache::default(), Secret::parse("pw").map(Rc::new));
        users.put("ann", secret.clone(), 10);
        (0..=MAX_CACHED.get()).for_each(|number| users.put(&number.to_string(), None, 11));
        assert_eq!([users.find("ann", 9), users.find("ann", 10)], [Some(secret), None]);
        assert_eq!([users.find("0", 9), users.find("1", 9)], [None, Some(None)]);
        users.put("ann", None, 12);
        assert_eq!(users.find("ann", 9), Some(None));
    }

    #[test]
    fn documents_have_the_recommended_statements() {
        let page = include_str!("../../doc/passwords.md");
        assert!(setup_sql("pgbalancer").lines().all(|line| page.contains(line)));
        assert!(page.contains(RECOMMENDED_QUERY));
    }
}
