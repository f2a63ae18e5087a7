//! Confirms a model on an idle connection of the pool, so that a database without DDL needs no login. No I/O.
//!
//! | Step | Where |
//! |---|---|
//! | 1. A check is due, and the catalog process has no connection to the database. It asks a worker. | `daemon/catalog/pooled.rs` |
//! | 2. The worker runs [`SQL`] on an idle connection, in a transaction and with settings of its own. | `proxy/pool/catalog_check.rs` |
//! | 3. If no transaction has ended since the last confirmation, the server reads nothing. Otherwise it returns the fingerprints. | |
//! | 4. They equal those of the model: it counts as checked. After any other answer, the loader logs in. | [`Baseline::confirm`] |
//!
//! Clients have used that connection, so nothing of its answer enters a model. They cannot hide a change either: the query depends on
//! no setting, no role and no object of users, and the worker accepts the answer only if the prepared statement has the expected text.
//!
//! The settings of the server are a part of the model, but a client may have other values. So a reload counts as a change.

use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use super::default_paths::ROLES_FINGERPRINT_SQL;
use super::freshness::Moment;
use super::sources::{LITERAL_CATALOGS_SQL, SOURCES};
use auth::pgclient::same_server::SERVER_START_SQL;
use base::types::NodeId;

/// Seconds within which all processes of a server are assumed to get the signal of a reload.
const RELOAD_TIME: f64 = 1.0;

/// Returns the snapshot, the Unix time of the last reload, and the fingerprints unless `$1` is that snapshot.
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

/// Asks a worker to run [`SQL`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolQuery {
    pub dbname: String,
    pub node: NodeId,
    /// Read before the question was sent.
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

/// What has become of a question.
#[derive(Debug, Serialize, Deserialize)]
pub enum PoolResult {
    /// No connection was idle.
    Busy,
    /// The query has failed, or its statement was replaced.
    Failed,
    Row(Vec<String>),
}

/// What the last comparison of the loader has found, besides the fingerprints of the sources.
pub(super) struct Baseline {
    /// The further fingerprints, as [`SQL`] has them.
    pub(super) others: String,
    /// Unix time on the server, in seconds.
    pub(super) read_at: f64,
    /// The snapshot of the last confirmation; empty before the first.
    pub(super) snapshot: String,
}

impl Baseline {
    /// True if a row of [`SQL`] proves that nothing has changed. `fingerprints`: the sources' fingerprints.
    pub(super) fn confirm(&mut self, fingerprints: &[u128], row: &[String]) -> bool {
        let [snapshot, reloaded_at, found] = row else { return false };
        let sources: Vec<String> = fingerprints.iter().map(u128::to_string).collect();
        let has_same_catalogs =
            *snapshot == self.snapshot || *found == format!("{} {}", sources.join(" "), self.others);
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
