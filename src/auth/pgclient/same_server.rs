//! Proves that two addresses lead to one running server, or that one address leads to a pooler.
//!
//! System identifier, port and data directory prove nothing: they are equal on all copies of a cluster. The proof is that the
//! server behind one address lists the process that serves the connection to the other one. A process is identified by its ID
//! and the microsecond of its start. This needs no privilege, and works on standbys.

use std::collections::BTreeSet;
use std::time::Duration;

use super::client::{Client, ClientError, Row};

/// An aggregate over `pg_stat_activity`: the processes of this user and application, the own one first.
pub const PROCESSES_SQL: &str = "string_agg(pid || '@' || date_part('epoch', backend_start), ' ' \
    ORDER BY pid <> pg_backend_pid(), backend_start DESC) \
    FILTER (WHERE usename = session_user AND application_name = current_setting('application_name'))";

/// Returns a [`ServerStart`](state::shm::ServerStart).
pub const SERVER_START_SQL: &str = "(date_part('epoch', pg_postmaster_start_time()) * 1e6)::int8";

/// The result of [`PROCESSES_SQL`] on one connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Processes(pub String);

impl Processes {
    /// True if one connection has seen the other. If both stay open and have the same server, the later query has.
    pub fn share_server(&self, other: &Processes) -> bool {
        self.lists(other) || other.lists(self)
    }

    /// Returns the process that has answered.
    pub fn own(&self) -> &str {
        self.0.split(' ').next().unwrap_or_default()
    }

    fn lists(&self, other: &Processes) -> bool {
        self.0.split(' ').skip(1).any(|process| other.own() == process)
    }
}

/// True if two connections of the same user and application name have the same server. `limit`: for each of two queries.
///
/// # Errors
/// A query fails, or the time is over.
pub fn is_same_server(one: &mut Client, other: &mut Client, limit: Duration) -> Result<bool, ClientError> {
    let run_query = |client: &mut Client| {
        let rows = client.rows(&format!("SELECT {PROCESSES_SQL} FROM pg_stat_activity"), limit)?;
        rows.into_iter().flatten().flatten().next().map(Processes).ok_or(ClientError::Answer(PROCESSES_SQL))
    };
    Ok(run_query(one)?.share_server(&run_query(other)?))
}

/// Says of an address what [`shares_processes`] has proven.
pub const POOLER: &str =
    "is a pooler in transaction mode; use the direct address of the server, or pool_mode = session";

/// True if two open connections to one address have been served by the same process. Only a pooler in transaction mode does
/// that. False proves nothing: a busy pooler may have enough other processes. `limit`: for each query.
///
/// # Errors
/// A query fails, or the time is over.
pub fn shares_processes(one: &mut Client, other: &mut Client, limit: Duration) -> Result<bool, ClientError> {
    /// Enough for a pooler that uses 100 idle processes in turn.
    const ROUNDS: usize = 64;
    let mut seen = [BTreeSet::new(), BTreeSet::new()];
    for round in 0..ROUNDS {
        // With turns in a fixed order, each connection could get every second process of such a pooler.
        for _ in 0..=round % 2 {
            seen[0].insert(own_process(one, limit)?);
        }
        seen[1].insert(own_process(other, limit)?);
        if !seen[0].is_disjoint(&seen[1]) {
            return Ok(true);
        }
        // Each connection keeps its process: that is a direct connection, or a pooler in session mode.
        if round >= 2 && seen.iter().all(|processes| processes.len() == 1) {
            break;
        }
    }
    Ok(false)
}

fn own_process(client: &mut Client, limit: Duration) -> Result<Vec<Row>, ClientError> {
    const SQL: &str = "SELECT pid, backend_start FROM pg_stat_activity WHERE pid = pg_backend_pid()";
    let rows = client.rows(SQL, limit)?;
    if rows.is_empty() { Err(ClientError::Answer(SQL)) } else { Ok(rows) }
}
