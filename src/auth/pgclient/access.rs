//! What a server would check at the login of a user to a database, read with a query. Only `pg_hba.conf` and login triggers are missing.

use serde::{Deserialize, Serialize};

use super::client::Row;
use crate::pool_passwd::Secret;
use sql::quote_literal;

/// Identifies a role with its attributes, and the database `db`. A login and an [`Access`] give the same text.
pub const IDENTITY_SQL: &str =
    "(oid, db, rolinherit, rolcreaterole, rolcreatedb, rolreplication, rolbypassrls)::text";

/// The state of a role and a database.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The result of `auth_query`.
    pub password: Option<Secret>,
    pub can_log_in: bool,
    /// `VALID UNTIL` has not passed.
    pub is_password_valid: bool,
    /// The role has the privilege CONNECT.
    pub may_connect: bool,
    pub is_superuser: bool,
    /// The role or the database has `CONNECTION LIMIT 0`, which does not apply to superusers.
    pub closed: Option<Closed>,
    /// The value of [`IDENTITY_SQL`].
    pub identity: String,
    /// The database may have a login trigger.
    pub has_login_trigger: bool,
    /// Names and values of `ALTER ROLE … SET` and `ALTER DATABASE … SET`, without a `role` that the user may not assume.
    pub defaults: Vec<(String, String)>,
}

/// The object that admits no connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Closed {
    Role,
    Database,
}

impl Access {
    /// Returns the query, which has at least one row for each default. It has none if the role or the database is missing, or allows no connections.
    pub(super) fn query(user: &str, database: &str) -> String {
        format!(
            "WITH own AS (SELECT r.*, d.oid AS db, datconnlimit, to_json(d) ->> 'dathasloginevt' = 'true' AS has_trigger \
             FROM pg_roles r, pg_database d WHERE rolname = {} AND datname = {} \
             AND datallowconn) \
             SELECT rolcanlogin, coalesce(rolvaliduntil > now(), true), has_database_privilege(oid, db, 'CONNECT'), rolsuper, \
             CASE WHEN rolsuper THEN NULL WHEN rolconnlimit = 0 THEN 'role' WHEN datconnlimit = 0 THEN 'database' END, \
             {IDENTITY_SQL}, has_trigger, key, value FROM own LEFT JOIN LATERAL \
             (SELECT DISTINCT ON (key) key, substr(item, length(key) + 2) AS value \
             FROM pg_db_role_setting, unnest(setconfig) item, lower(split_part(item, '=', 1)) key \
             WHERE setrole IN (0, own.oid) AND setdatabase IN (0, db) ORDER BY key, setrole DESC, setdatabase DESC) defaults \
             ON key <> 'role' OR EXISTS (SELECT FROM pg_roles other WHERE other.rolname = value AND pg_has_role(own.oid, other.oid, \
             CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END))",
            quote_literal(user),
            quote_literal(database)
        )
    }

    /// Reads the result of that query.
    pub(super) fn from_rows(rows: &[Row], password: Option<Secret>) -> Option<Access> {
        let [can_log_in, is_password_valid, may_connect, is_superuser, closed, identity, has_trigger, ..] =
            rows.first()?.as_slice()
        else {
            return None;
        };
        let is_true = |value: &Option<String>| value.as_deref() == Some("t");
        let default = |row: &Row| match row.as_slice() {
            [.., Some(name), Some(value)] => Some((name.clone(), value.clone())),
            _ => None,
        };
        Some(Access {
            password,
            can_log_in: is_true(can_log_in),
            is_password_valid: is_true(is_password_valid),
            may_connect: is_true(may_connect),
            is_superuser: is_true(is_superuser),
            closed: match closed.as_deref() {
                None => None,
                Some("role") => Some(Closed::Role),
                Some(_) => Some(Closed::Database),
            },
            identity: identity.clone()?,
            has_login_trigger: is_true(has_trigger),
            defaults: rows.iter().filter_map(default).collect(),
        })
    }
}
