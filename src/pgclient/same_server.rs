//! Proves that two addresses lead to one running server.
//!
//! System identifier, port and data directory prove nothing: they are equal on all copies of a cluster. The proof is that the
//! server behind one address lists the process that serves the connection to the other one. A process is identified by its ID
//! and the microsecond of its start. This needs no privilege, and works on standbys.

use std::time::Duration;

use super::client::{Client, ClientError};

/// An aggregate over `pg_stat_activity`: the processes of this user and application, the own one first.
pub const PROCESSES_SQL: &str = "string_agg(pid || '@' || date_part('epoch', backend_start), ' ' \
    ORDER BY pid <> pg_backend_pid(), backend_start DESC) \
    FILTER (WHERE usename = session_user AND application_name = current_setting('application_name'))";

/// The result of [`PROCESSES_SQL`] on one connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Processes(pub String);

impl Processes {
    /// True if one connection has seen the other. If both stay open and have the same server, the later query has.
    pub fn share_server(&self, other: &Processes) -> bool {
        self.lists(other) || other.lists(self)
    }

    fn lists(&self, other: &Processes) -> bool {
        self.0.split(' ').skip(1).any(|process| other.0.split(' ').next() == Some(process))
    }
}

/// True if two connections of the same user and application name have the same server. `limit`: for each of two queries.
///
/// # Errors
/// A query fails, or the time is over.
pub fn is_same_server(one: &mut Client, other: &mut Client, limit: Duration) -> Result<bool, ClientError> {
    let ask = |client: &mut Client| {
        let rows = client.rows(&format!("SELECT {PROCESSES_SQL} FROM pg_stat_activity"), limit)?;
        rows.into_iter().flatten().flatten().next().map(Processes).ok_or(ClientError::Answer(PROCESSES_SQL))
    };
    Ok(ask(one)?.share_server(&ask(other)?))
}
