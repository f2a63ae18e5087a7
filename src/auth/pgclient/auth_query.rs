//! Passwords of users that are not in pool_passwd: the recommended `auth_query`, and how lookups of users run.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::access::Access;
use super::client::{Client, ClientError, Row, Target};
use super::lookup_objects::LookupObjects;
pub use super::lookup_objects::OWNER_RULE;
use super::postmaster::ADMITS_LOGINS_SQL;
use super::user_record::{LookupKind, Role, Subject, UserRecord};
use crate::pool_passwd::Secret;
use base::sys::host_addresses;
use sql::{quote_code, quote_ident, quote_literal};
pub use state::config::RECOMMENDED_QUERY;
use state::shm::stable_hash;

/// Body of the function in [`RECOMMENDED_QUERY`], and the query for a user that may read `pg_authid` anyway.
pub const DIRECT_QUERY: &str = "SELECT rolpassword FROM pg_catalog.pg_authid \
    WHERE rolname = $1::pg_catalog.text AND rolcanlogin AND coalesce(rolvaliduntil > pg_catalog.now(), true)";

/// Time limit for the login, and again for each query.
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// Time after which a lookup tries to replace its connection, since the address may lead to another server.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of connections of a [`UserQuery`]. It has several only if the lookups run in the databases of the clients.
const MAX_CONNECTIONS: usize = 4;

/// Returns the statements with which a superuser prepares the role `user` for the checks and for `auth_query`.
///
/// They may run twice. A schema of another role is refused, because its owner could replace the functions. Default privileges may
/// give new objects to other roles, which could then read all password hashes, so these grants are revoked.
pub fn setup_sql(user: &str) -> String {
    let grant_connect = quote_code(&format!(
        "BEGIN EXECUTE format('GRANT CONNECT ON DATABASE %I TO %I', current_database(), {}); END",
        quote_literal(user)
    ));
    let admits_logins = ADMITS_LOGINS_SQL.as_str();
    let user = quote_ident(user);
    format!(
        "BEGIN;
SET LOCAL search_path = pg_catalog, pg_temp;
DO {grant_connect};
GRANT pg_monitor TO {user};
CREATE SCHEMA IF NOT EXISTS pgbalancer;
DO $$ BEGIN IF EXISTS (SELECT FROM pg_namespace n LEFT JOIN pg_proc ON pronamespace = n.oid
  JOIN pg_roles r ON r.oid IN (nspowner, proowner) WHERE nspname = 'pgbalancer' AND NOT rolsuper AND rolname <> current_user)
  THEN RAISE 'schema pgbalancer already exists, and another role owns it or a function in it'; END IF; END $$;
CREATE OR REPLACE FUNCTION pgbalancer.password_of(pg_catalog.text) RETURNS pg_catalog.text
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
CREATE OR REPLACE FUNCTION pgbalancer.admits_logins() RETURNS pg_catalog.bool
  LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS
  $$ BEGIN RETURN ({admits_logins}); END $$;
GRANT EXECUTE ON FUNCTION pgbalancer.admits_logins TO {user};
COMMIT;
"
    )
}

/// Why `auth_query` has no answer.
#[derive(Clone, Debug, Error, Serialize, Deserialize)]
#[error("{text}")]
pub struct LookupError {
    pub cause: LookupFailure,
    /// For the log. It may reveal whether the user exists.
    pub text: String,
}

/// The part of a [`LookupError`] that any client may know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LookupFailure {
    Unavailable,
    TooManyConnections,
    Login,
    /// The server has rejected the password of our own user. Clients are told no more than for `Login`.
    Password,
    /// The server lacks the database of the client, in which the query should run.
    NoDatabase,
    Query,
}

impl LookupFailure {
    /// Returns the text for the client.
    pub fn describe(self, kind: LookupKind) -> String {
        let (query, user) = match kind {
            LookupKind::Password => ("auth_query", "auth_user"),
            LookupKind::Role => ("the query of pg_roles", "sr_check_user"),
        };
        match self {
            Self::Unavailable => format!("no server is available for {query}"),
            Self::TooManyConnections => format!("the server has no free connection for {query}"),
            Self::Login | Self::Password => format!("{user} cannot log in to the server"),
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
            Self::Login | Self::Password | Self::Query => "08004",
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

/// The configuration of the lookups on one server.
#[derive(Clone, Debug, PartialEq)]
pub struct LookupSettings {
    pub target: Target,
    /// The password of the user of `target`.
    pub secret: Option<Secret>,
    /// `auth_query`, with `$1` for the name of the user.
    pub query: String,
}

/// Runs `auth_query` on one server, over connections that are opened on demand.
#[derive(Debug)]
pub struct UserQuery {
    settings: LookupSettings,
    /// The one that was used last is at the end.
    connections: Vec<Connection>,
}

#[derive(Debug)]
struct Connection {
    client: Client,
    database: String,
    /// Time of its login, or of the last attempt to replace it.
    renewed_at: Instant,
}

impl UserQuery {
    /// Opens no connection yet.
    pub fn new(settings: LookupSettings) -> UserQuery {
        UserQuery { settings, connections: Vec::new() }
    }

    /// Returns a hash of the settings that an answer depends on.
    pub fn settings_hash(&self) -> u64 {
        let Target { host, port, user, database, options, .. } = &self.settings.target;
        stable_hash(&(host, port, user, database, options, &self.settings.query))
    }

    /// Returns the database in which the query runs.
    pub fn database_of<'a>(&'a self, subject: &'a Subject) -> &'a str {
        subject.database.as_deref().unwrap_or(&self.settings.target.database)
    }

    /// Returns the databases of the open connections.
    pub fn databases(&self) -> impl Iterator<Item = &str> {
        self.connections.iter().map(|connection| connection.database.as_str())
    }

    /// Returns `scram_iterations` of the connection that was used last.
    pub fn scram_iterations(&self) -> Option<u32> {
        self.connections.last()?.client.scram_iterations()
    }

    /// Closes the connections to unwanted databases, and those to an address that the host name has lost.
    pub fn retain(&mut self, is_wanted: impl Fn(&str) -> bool) {
        let addresses = host_addresses::last_answer(&self.settings.target.host);
        self.connections.retain(|connection| {
            let has_moved = match (&addresses, connection.client.server_address()) {
                (Some(addresses), Some(own)) => !addresses.contains(&own.ip()),
                _ => false,
            };
            is_wanted(&connection.database) && !has_moved
        });
    }

    /// Looks a user up on the server. A working connection is not given up while the server has no room for another one.
    ///
    /// # Errors
    /// The login or the query has failed.
    pub fn fetch(&mut self, subject: &Subject) -> Result<UserRecord, LookupError> {
        let database = self.database_of(subject).to_owned();
        if let Some(connection) = self.take(&database) {
            if connection.renewed_at.elapsed() >= RENEWAL_INTERVAL {
                self.connections.push(connection);
            } else if let Ok(record) = self.run_query(connection, subject) {
                return Ok(record);
            }
        }
        let login = self.connect(subject);
        match (login, self.take(&database)) {
            (Ok(client), _) => {
                self.run_query(Connection { client, database, renewed_at: Instant::now() }, subject)
            }
            (Err(refusal), Some(old)) if refusal.cause == LookupFailure::TooManyConnections => {
                match self.run_query(Connection { renewed_at: Instant::now(), ..old }, subject) {
                    // The server has closed the connection, but is available.
                    Err(error) if error.cause == LookupFailure::Unavailable => Err(refusal),
                    answer => answer,
                }
            }
            (Err(error), _) => Err(error),
        }
    }

    fn take(&mut self, database: &str) -> Option<Connection> {
        self.connections.extract_if(.., |connection| connection.database == database).next()
    }

    /// Runs the query, and keeps the connection unless it is lost.
    fn run_query(
        &mut self,
        mut connection: Connection,
        subject: &Subject,
    ) -> Result<UserRecord, LookupError> {
        let answer = query_record(&mut connection.client, subject, &self.settings.query);
        if answer.as_ref().err().is_none_or(|error| error.cause == LookupFailure::Query) {
            if self.connections.len() >= MAX_CONNECTIONS {
                self.connections.remove(0);
            }
            self.connections.push(connection);
        }
        answer
    }

    fn connect(&self, subject: &Subject) -> Result<Client, LookupError> {
        let target =
            Target { database: self.database_of(subject).to_owned(), ..self.settings.target.clone() };
        Client::connect(&target, self.settings.secret.as_ref(), TIME_LIMIT).map_err(|error| match &error {
            ClientError::Server { code, .. } if code == "3D000" && subject.database.is_some() => {
                LookupFailure::NoDatabase.with(&error)
            }
            ClientError::Server { code, .. } if code == "28P01" => LookupFailure::Password.with(&error),
            _ => LookupFailure::Login.with(&error),
        })
    }
}

fn query_record(client: &mut Client, subject: &Subject, auth_query: &str) -> Result<UserRecord, LookupError> {
    match subject.kind {
        LookupKind::Password => {
            let record = query_password(client, auth_query, &subject.user, subject.database.is_some())?;
            let Some(database) = &subject.access_to else { return Ok(record) };
            let rows = query_rows(client, &Access::query(&subject.user, database))?;
            let access = Access::from_rows(&rows, record.into_secret());
            Ok(access.map_or(UserRecord::Missing, |access| UserRecord::Access(access.into())))
        }
        LookupKind::Role => {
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
    Ok(query_password(client, query, user, false)?.into_secret())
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
