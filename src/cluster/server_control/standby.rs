//! Statements that test the connection of a standby, and that let its replay continue.

use std::thread;
use std::time::Duration;

use super::sql_servers::{Failure, RELOAD};
use super::{LIMIT, ServerControl, constant, value};
use crate::probe::query::{IS_BLOCKED_SQL, PING_SUFFIX, query_origin};
use auth::pgclient::client::{Client, ClientError};
use base::types::NodeId;

const TIMEOUT: &str = "wal_receiver_timeout";

/// Time in which the processes of a server react to a signal.
pub(super) const SIGNAL_TIME: Duration = Duration::from_millis(200);

/// Makes the WAL receiver request a reply from its source, and exit if none has come after a second.
///
/// PostgreSQL has no command for that, but a receiver requests a reply when half of `wal_receiver_timeout`
/// has passed (`WalReceiverMain`). So we shorten that timeout. It counts from the last message, and from
/// version 16 on also from the last reload, so no reload must follow before the result is known.
pub(super) fn ping(client: &mut Client) -> Result<(), Failure> {
    let origin = query_origin(client, TIMEOUT, LIMIT)?;
    let origin = origin.ok_or_else(|| "the login may not read pg_file_settings".to_owned())?;
    let silence =
        "SELECT ceil(date_part('epoch', now() - last_msg_receipt_time) * 10) FROM pg_stat_wal_receiver";
    let tenths: u32 =
        if client.major_version() < 16 { value(client, silence)?.parse().unwrap_or(0) } else { 0 };
    let timeout = tenths.max(10).saturating_add(10);
    value(client, &format!("ALTER SYSTEM SET {TIMEOUT} = '{timeout}{PING_SUFFIX}'"))?;
    value(client, RELOAD)?;
    // No later process would know the operator's value, so the file gets it back at once.
    if let Some(own) = origin.altered.filter(|it| !it.ends_with(PING_SUFFIX)) {
        thread::sleep(SIGNAL_TIME);
        value(client, &format!("ALTER SYSTEM SET {TIMEOUT} = {}", constant(&own)))?;
    }
    Ok(())
}

/// Removes the timeout of [`ping`] with the next reload.
pub(super) fn end_ping(client: &mut Client) -> Result<(), ClientError> {
    if value(client, &format!("SHOW {TIMEOUT}"))?.ends_with(PING_SUFFIX)
        && query_origin(client, TIMEOUT, LIMIT)?
            .and_then(|it| it.altered)
            .is_some_and(|it| it.ends_with(PING_SUFFIX))
    {
        value(client, &format!("ALTER SYSTEM RESET {TIMEOUT}"))?;
    }
    Ok(())
}

impl ServerControl {
    /// Cancels the statements that block the replay, and ends the sessions that still do.
    ///
    /// A lower `max_standby_streaming_delay` would not help: the replay reads no settings while it waits. PostgreSQL names
    /// only the holders of locks, and only in `pg_locks`: `pg_blocking_pids()` does not know the startup process.
    /// For other conflicts, each transaction with a snapshot counts after its first second.
    pub(super) fn unblock(&self, client: &mut Client, node: NodeId) -> Result<(), ClientError> {
        let blockers = format!(
            "FROM pg_stat_activity own, (SELECT pid, wait_event_type FROM pg_stat_activity WHERE {IS_BLOCKED_SQL}) replay \
             WHERE own.backend_type = 'client backend' AND CASE replay.wait_event_type \
             WHEN 'Lock' THEN own.pid IN (SELECT held.pid FROM pg_locks held JOIN pg_locks wanted \
             USING (database, relation) WHERE held.granted AND wanted.pid = replay.pid AND NOT wanted.granted) \
             ELSE own.backend_xmin IS NOT NULL AND own.xact_start < now() - interval '1 s' END"
        );
        let cancelled = value(
            client,
            &format!("SELECT array_agg(own.pid), count(pg_cancel_backend(own.pid)) {blockers}"),
        );
        // Also after an error, since callers repeat this.
        thread::sleep(SIGNAL_TIME);
        let pids = cancelled?;
        if !pids.is_empty() {
            self.say(&format!("node {node} is needed: ending the transactions that block its replay, in the processes {pids}"));
            value(
                client,
                &format!(
                    "SELECT pg_terminate_backend(own.pid) {blockers} AND own.pid = ANY ({})",
                    constant(&pids)
                ),
            )?;
        }
        Ok(())
    }
}
