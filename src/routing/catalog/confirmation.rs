//! Confirms on an idle pooled connection that a schema cache is still current. No I/O.
//!
//! A schema cache is pgbalancer's copy of the definitions in one database. The *catalog process* loads it, and the *workers*,
//! which serve the clients and own the pools, read it. While the database is in use, the copy is checked every second, by
//! comparing a *fingerprint* of each system catalog that changes with its rows. If each check needed a login, a site with
//! many databases would pay for many logins, only to learn that nothing has changed. So a worker first tries a connection
//! that the pool has anyway.
//!
//! | Step | Where |
//! |---|---|
//! | 1. A check is due, and the catalog process has no connection to the database. It sends a [`PoolQuery`] to a worker. | `daemon/catalog/pooled.rs` |
//! | 2. The worker runs [`SQL`] on an idle connection, in a transaction and with settings of its own. | `proxy/pool/background/catalog_check.rs` |
//! | 3. If the snapshot is that of the last confirmation, no transaction has ended since, and the server reads nothing. Otherwise it returns a fingerprint of each catalog. | |
//! | 4. If the fingerprints are those of the schema cache, it counts as checked. After any other result, the catalog process logs in. | [`Baseline::confirm`] |
//!
//! Clients have used that connection, and may have tampered with it. So the result can only confirm a schema cache, and
//! nothing of it is ever stored in one. Clients cannot hide a change either: the query depends on no setting, role or object
//! of users, and the worker accepts the result only if the prepared statement has the expected text.
//!
//! The schema cache also depends on settings of the server. They cannot be read on this connection, because a client may
//! have set other values. So each reload of the server's configuration counts as a change.

use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use super::default_paths::ROLES_FINGERPRINT_SQL;
use super::freshness::Moment;
use super::sources::{LITERAL_CATALOGS_SQL, SOURCES};
use auth::pgclient::same_server::SERVER_START_SQL;
use base::types::NodeId;

/// Seconds within which all processes of a server are assumed to get the signal of a reload.
const RELOAD_TIME: f64 = 1.0;

/// The query that confirms a schema cache. It returns the current snapshot, the Unix time of the last configuration reload,
/// and the fingerprints of the catalogs, or `same` if `$1` is the current snapshot. A standby returns no row, since it may
/// lack DDL.
pub static SQL: LazyLock<String> = LazyLock::new(|| {
    format!(
        "SELECT snapshot, date_part('epoch', pg_conf_load_time())::int8, \
         CASE WHEN snapshot = $1 THEN 'same' ELSE concat_ws(' ', {}, {LITERAL_CATALOGS_SQL}, {}) END \
         FROM concat({SERVER_START_SQL}, ' ', pg_current_snapshot()) snapshot WHERE NOT pg_is_in_recovery()",
        SOURCES.map(|source| source.fingerprint_sql()).join(", "),
        server_sql()
    )
});

/// Returns an expression that changes with the defaults of roles, and with the server behind an address.
pub(super) fn server_sql() -> String {
    format!("concat({ROLES_FINGERPRINT_SQL}, ':', {SERVER_START_SQL})")
}

/// A request to a worker to run [`SQL`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolQuery {
    pub dbname: String,
    pub node: NodeId,
    /// The catalog epoch, a number that DDL through pgbalancer raises, and the time before the request was sent. A
    /// confirmation is valid as of this moment.
    pub start: Moment,
    /// The value of `$1`.
    pub snapshot: String,
}

/// The answer of the worker.
#[derive(Debug, Serialize, Deserialize)]
pub struct PoolAnswer {
    pub query: PoolQuery,
    pub result: PoolResult,
}

/// The outcome of a [`PoolQuery`].
#[derive(Debug, Serialize, Deserialize)]
pub enum PoolResult {
    /// No connection was idle.
    Busy,
    /// The query has failed, or its statement was replaced.
    Failed,
    Row(Vec<String>),
}

/// What the loader in the catalog process found when it last read the catalogs over its own connection. Results of [`SQL`]
/// are compared with it.
pub(super) struct Baseline {
    /// The end of the list of fingerprints that [`SQL`] returns: what follows those of the catalogs from which the schema
    /// cache is built.
    pub(super) others: String,
    /// When the loader read the catalogs, as Unix time on the server, in seconds.
    pub(super) read_at: f64,
    /// The snapshot of the last confirmation; empty before the first.
    pub(super) snapshot: String,
}

impl Baseline {
    /// True if a result row of [`SQL`] proves that nothing has changed. `fingerprints` are those of the catalogs from which
    /// the schema cache was built. On success, remembers the snapshot, so that the next query can skip the catalogs if it is
    /// still the same.
    pub(super) fn confirm(&mut self, fingerprints: &[u128], row: &[String]) -> bool {
        let [snapshot, reloaded_at, found] = row else { return false };
        let sources: Vec<String> = fingerprints.iter().map(u128::to_string).collect();
        let has_same_catalogs =
            *snapshot == self.snapshot || *found == format!("{} {}", sources.join(" "), self.others);

        // Each server process reloads its configuration when it gets the signal. A reload shortly before the loader's read
        // may not have reached the loader's process yet, so it must be older by a margin.
        let is_unchanged =
            has_same_catalogs && reloaded_at.parse().is_ok_and(|at: f64| at + RELOAD_TIME < self.read_at);
        if is_unchanged {
            self.snapshot.clone_from(snapshot);
        }
        is_unchanged
    }
}

#[test]
fn only_equal_fingerprints_without_a_reload_confirm() {
    let mut baseline = Baseline { others: "3".to_owned(), read_at: 100.0, snapshot: String::new() };
    for (row, is_confirmed) in [
        (["a", "50", "1 9 3"], false),
        (["a", "50", "same"], false),
        (["a", "50", "1 2 3"], true),
        (["a", "50", "same"], true),
        (["a", "100", "same"], false),
        (["b", "50", "1 2 4"], false),
    ] {
        assert_eq!(baseline.confirm(&[1, 2], &row.map(str::to_owned)), is_confirmed, "{row:?}");
    }
}
