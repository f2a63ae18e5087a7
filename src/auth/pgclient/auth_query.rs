//! Passwords of users that are not in pool_passwd: the recommended `auth_query`, and how lookups of users run.

use std::time::{Duration, Instant};

use thiserror::Error;

use super::client::{Client, ClientError, Row, Target};
use super::lookup_objects::LookupObjects;
pub use super::lookup_objects::OWNER_RULE;
use super::postmaster::ADMITS_LOGINS_SQL;
use super::user_record::{Question, Role, Subject, UserRecord};
use crate::auth::pool_passwd::Secret;
use crate::sql::{quote_ident, quote_literal};
pub use crate::state::config::RECOMMENDED_QUERY;

/// Body of the function in [`RECOMMENDED_QUERY`], and the query for a user that may read `pg_authid` anyway.
pub const DIRECT_QUERY: &str = "SELECT rolpassword FROM pg_catalog.pg_authid \
    WHERE rolname = $1::pg_catalog.text AND rolcanlogin AND coalesce(rolvaliduntil > pg_catalog.now(), true)";

/// Time limit for the login, and again for each query.
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// Age at which a connection is replaced, since the host name may have another address.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);

/// Returns the statements with which a superuser prepares the role `user` for the checks and for `auth_query`.
///
/// The functions have a new schema, because the owner of an existing one could replace them. Default privileges may
/// give new objects to other roles, which could then read all password hashes, so these grants are revoked.
pub fn setup_sql(user: &str) -> String {
    let (name, admits_logins) = (quote_literal(user), ADMITS_LOGINS_SQL.as_str());
    let user = quote_ident(user);
    format!(
        "BEGIN;
SET LOCAL search_path = pg_catalog, pg_temp;
DO $grant$ BEGIN EXECUTE format('GRANT CONNECT ON DATABASE %I TO %I', current_database(), {name}); END $grant$;
GRANT pg_monitor TO {user};
CREATE SCHEMA pgbalancer;
CREATE FUNCTION pgbalancer.password_of(pg_catalog.text) RETURNS pg_catalog.text
  LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS
  '{DIRECT_QUERY}';
DO $$ DECLARE other pg_catalog.regrole; BEGIN
  FOR other IN SELECT DISTINCT grantee FROM pg_default_acl, aclexplode(defaclacl)
    WHERE grantee <> 0 AND pg_get_userbyid(grantee) <> current_user
  LOOP -- undoes ALTER DEFAULT PRIVILEGES
    EXECUTE format('REVOKE ALL ON SCHEMA pgbalancer FROM %s', other);
    EXECUTE format('REVOKE ALL ON FUNCTION pgbalancer.password_of FROM %s', other);
  END LOOP;
END $$;
REVOKE ALL ON SCHEMA pgbalancer FROM PUBLIC;
REVOKE ALL ON FUNCTION pgbalancer.password_of FROM PUBLIC;
GRANT USAGE ON SCHEMA pgbalancer TO {user};
GRANT EXECUTE ON FUNCTION pgbalancer.password_of TO {user};
CREATE FUNCTION pgbalancer.admits_logins() RETURNS pg_catalog.bool
  LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS
  $$ BEGIN RETURN ({admits_logins}); END $$;
GRANT EXECUTE ON FUNCTION pgbalancer.admits_logins TO {user};
COMMIT;
"
    )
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupFailure {
    Unavailable,
    TooManyConnections,
    Login,
    /// The server lacks the database of the client, in which the query should run.
    NoDatabase,
    Query,
}

impl LookupFailure {
    /// Returns the text for the client.
    pub fn describe(self, question: Question) -> String {
        let (query, user) = match question {
            Question::Password => ("auth_query", "auth_user"),
            Question::Role => ("the query of pg_roles", "sr_check_user"),
        };
        match self {
            Self::Unavailable => format!("no server is available for {query}"),
            Self::TooManyConnections => format!("the server has no free connection for {query}"),
            Self::Login => format!("{user} cannot log in to the server"),
            Self::NoDatabase => "the database does not exist".to_owned(),
            Self::Query => format!("{query} has failed"),
        }
    }

    /// True if a later attempt may succeed without any change of configuration.
    pub fn is_transient(self) -> bool {
        matches!(self, Self::Unavailable | Self::TooManyConnections)
    }

    /// Returns the SQLSTATE for the client.
    pub fn sqlstate(self) -> &'static str {
        match self {
            Self::Unavailable => "57P03",
            Self::TooManyConnections => "53300",
            Self::NoDatabase => "3D000",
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

    /// Asks the server about a user.
    ///
    /// # Errors
    /// The login or the query has failed.
    pub fn fetch(&mut self, subject: &Subject) -> Result<UserRecord, LookupError> {
        if let Some(database) = subject.database.as_ref().filter(|it| **it != self.target.database) {
            self.disconnect();
            self.target.database.clone_from(database);
        }
        // The server may have closed the connection meanwhile.
        if let Some((client, opened_at)) = &mut self.connection
            && opened_at.elapsed() < CONNECTION_LIFETIME
            && let Ok(record) = query_record(client, subject, &self.query)
        {
            return Ok(record);
        }
        self.disconnect();
        let client = Client::connect(&self.target, self.secret.as_ref(), TIME_LIMIT);
        let mut client = client.map_err(|error| match &error {
            ClientError::Server { code, .. } if code == "3D000" && subject.database.is_some() => {
                LookupFailure::NoDatabase.with(&error)
            }
            _ => LookupFailure::Login.with(&error),
        })?;
        let record = query_record(&mut client, subject, &self.query)?;
        self.connection = Some((client, Instant::now()));
        Ok(record)
    }

    /// Closes the connection.
    pub fn disconnect(&mut self) {
        self.connection = None;
    }
}

fn query_record(client: &mut Client, subject: &Subject, auth_query: &str) -> Result<UserRecord, LookupError> {
    match subject.question {
        Question::Password => query_password(client, auth_query, &subject.user, subject.database.is_some()),
        Question::Role => {
            let rows = query_rows(client, &Role::query(&subject.user))?;
            Ok(Role::from_rows(&rows).map_or(UserRecord::Missing, |role| UserRecord::Role(role.into())))
        }
    }
}

fn query_rows(client: &mut Client, sql: &str) -> Result<Vec<Row>, LookupError> {
    client.rows(sql, TIME_LIMIT).map_err(|error| LookupFailure::Query.with(&error))
}

/// Runs an `auth_query` for `user` on an open connection.
///
/// # Errors
/// The query has failed, or its result has the wrong shape.
pub fn query_secret(client: &mut Client, query: &str, user: &str) -> Result<Option<Secret>, LookupError> {
    Ok(match query_password(client, query, user, false)? {
        UserRecord::Password(secret) => Some(Secret::clone(&secret)),
        _ => None,
    })
}

/// As [`query_secret`]. `is_client_database`: `auth_dbname` is empty.
///
/// # Errors
/// Also if the query uses objects of an ordinary user.
pub fn query_password(
    client: &mut Client,
    query: &str,
    user: &str,
    is_client_database: bool,
) -> Result<UserRecord, LookupError> {
    let refusal = |text| LookupError { cause: LookupFailure::Query, text };
    let objects = LookupObjects::of(query.trim().trim_end_matches(';'), is_client_database);
    let read_objects =
        |client: &mut Client| objects.catalog_query().map_or(Ok(Vec::new()), |sql| query_rows(client, &sql));
    let found = read_objects(client)?;
    let query = objects.qualify(&found).map_err(refusal)?;
    let rows = client.rows_with_parameter(&query, user, TIME_LIMIT).map_err(|error| match &error {
        ClientError::Server { code, .. }
            if matches!(code.as_str(), "42883" | "42P01") && !found.is_empty() =>
        {
            refusal(format!("{error}; without its schema in auth_query, an object {OWNER_RULE}"))
        }
        _ => LookupFailure::Query.with(&error),
    })?;
    if read_objects(client)? != found {
        return Err(refusal("its functions or tables were replaced while it ran".to_owned()));
    }
    record_in(&rows, user).map_err(refusal)
}

/// Reads a result with the password, or with the name and the password.
fn record_in(rows: &[Row], user: &str) -> Result<UserRecord, String> {
    let row = match rows {
        [] => return Ok(UserRecord::Missing),
        [row] => row,
        _ => return Err(format!("auth_query returned {} rows", rows.len())),
    };
    let record =
        |password: &Option<String>| Some(UserRecord::Password(Secret::parse(password.as_deref()?)?.into()));
    match row.as_slice() {
        [password] => Ok(record(password).unwrap_or(UserRecord::Missing)),
        [Some(name), password, ..] if name == user => Ok(record(password).unwrap_or(UserRecord::NoPassword)),
        [_, None, ..] => Ok(UserRecord::Missing),
        [Some(_), Some(_), ..] => Err("auth_query returned another user".to_owned()),
        _ => Err("auth_query returned a row without a user name".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_have_the_recommended_statements() {
        let page = include_str!("../../../doc/passwords.md");
        assert!(setup_sql("pgbalancer").lines().all(|line| page.contains(line)));
        assert!(page.contains(RECOMMENDED_QUERY));
    }
}
