//! Sets `synchronous_standby_names`. `cluster/promotion/membership.rs` decides on the changes, and explains them.

use super::sql_servers::{Failure, RELOAD};
use super::standby::SIGNAL_TIME;
use super::{LIMIT, ServerControl, WRITE_WAL_RECORD, constant, is_in_recovery, value};
use crate::probe::query::query_origin;
use crate::promotion::QuorumChange;
use auth::pgclient::client::Client;

const APPLICATION_NAME: &str = "pgbalancer quorum";

/// Ends the sessions of earlier changes. One of their statements may still be in the network, and must not
/// take effect after this change.
const END_EARLIER: &str = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
    WHERE application_name = current_setting('application_name') AND usename = session_user AND pid <> pg_backend_pid()";

impl ServerControl {
    /// Makes the change unless it is outdated, and returns a line for the log.
    pub(super) fn set_quorum(&self, change: &QuorumChange) -> Result<String, String> {
        set(&mut self.connect_as(change.node, APPLICATION_NAME)?, change).map_err(|failure| failure.text)
    }
}

/// Changes `synchronous_standby_names`, if the server still has the role and the value for which the change
/// was decided. An operator may have set another value since, which we must not overwrite.
fn set(client: &mut Client, change: &QuorumChange) -> Result<String, Failure> {
    let name = QuorumChange::PARAMETER;
    if value(client, END_EARLIER)? != "0" {
        return Err("an earlier change had not ended".to_owned().into());
    }
    let altered = query_origin(client, name, LIMIT)?.and_then(|origin| origin.altered);
    let is_current = is_in_recovery(client)? == change.in_recovery
        && value(client, &format!("SHOW {name}"))? == change.from
        && altered.is_none_or(|altered| altered == change.from);
    let result = match &change.to {
        _ if !is_current => format!("{name} has changed meanwhile"),
        Some(list) => {
            value(client, &format!("ALTER SYSTEM SET {name} = {}", constant(list)))?;
            format!("{name} is {list}")
        }
        None => {
            value(client, &format!("ALTER SYSTEM RESET {name}"))?;
            format!("{name} is as in postgresql.conf")
        }
    };
    // Also completes a change that was interrupted before its reload.
    value(client, RELOAD)?;
    if !change.in_recovery {
        // A WAL sender ends the wait of commits only when its standby reports. Without new WAL, that takes up to 10 s.
        std::thread::sleep(SIGNAL_TIME);
        value(client, WRITE_WAL_RECORD)?;
    }
    Ok(result)
}
