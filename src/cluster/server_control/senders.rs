//! Disconnects the WAL senders that would delay the stop of the primary in a switchover.
//!
//! A fast shutdown writes its checkpoint only after each logical consumer has confirmed all WAL, and ends only after each
//! standby has. It refuses logins meanwhile, so nothing can be done later. A check beforehand is not enough, since a
//! consumer can pause at any time. A disconnected consumer loses nothing: its slot keeps the position.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::slots::read_slots;
use super::sql_servers::RELOAD;
use super::{LIMIT, POLL_INTERVAL, constant, value};
use crate::probe::query::query_node;
use crate::slots::Slot;
use auth::pgclient::client::{Client, ClientError};

/// Time in which the receivers confirm the last commits, and again for the copies of the failover slots.
const GRACE: Duration = Duration::from_secs(1);

/// The senders to disconnect.
pub(super) struct Senders {
    primary: Client,
    /// The statement that ends them.
    end: String,
}

impl Senders {
    /// Gives all receivers a moment to confirm the WAL. Then disconnects the logical ones, and standbys that are behind.
    pub(super) fn drain(mut primary: Client, successor: &mut Client) -> Result<Senders, ClientError> {
        let name = constant(&query_node(successor, LIMIT)?.source.map(|it| it.name).unwrap_or_default());
        let flushed = constant(&value(&mut primary, "SELECT pg_catalog.pg_current_wal_flush_lsn()")?);
        // pg_receivewal may report no flush position.
        let behind = format!(
            "SELECT pg_catalog.array_agg(pid) FROM pg_catalog.pg_stat_replication WHERE state <> 'backup' \
             AND application_name <> {name} AND coalesce(flush_lsn, write_lsn, '0/0') < {flushed}"
        );
        let mut late = String::new();
        wait_briefly(|| {
            late = value(&mut primary, &behind)?;
            Ok(late.is_empty())
        })?;
        // A cascading successor needs the standby in between.
        let end = format!(
            "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_replication \
             WHERE pid IN (SELECT active_pid FROM pg_catalog.pg_replication_slots WHERE slot_type = 'logical') \
             OR pid = ANY (nullif({}, '')::pg_catalog.int4[]) AND EXISTS \
             (SELECT FROM pg_catalog.pg_stat_replication WHERE application_name = {name} AND state = 'streaming')",
            constant(&late)
        );
        value(&mut primary, &end)?;
        update_copies(&mut primary, successor)?;
        Ok(Senders { primary, end })
    }

    /// Runs `stop`. Consumers that connect again are disconnected until the shutdown has begun.
    pub(super) fn keep_away<T>(mut self, stop: impl FnOnce() -> T) -> T {
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) && value(&mut self.primary, &self.end).is_ok() {
                    thread::sleep(POLL_INTERVAL / 4);
                }
            });
            let result = stop();
            is_over.store(true, Ordering::Relaxed);
            result
        })
    }
}

/// Lets the successor copy the last positions of the failover slots, so that their consumers get no row again.
fn update_copies(primary: &mut Client, successor: &mut Client) -> Result<(), ClientError> {
    let originals = read_slots(primary)?;
    let mut is_woken = false;
    wait_briefly(|| {
        let copies = read_slots(successor)?;
        let is_behind =
            |copy: &Slot| originals.get(&copy.name).is_some_and(|it| copy.confirmed < it.confirmed);
        let is_due = copies.synchronises && copies.logical().any(|copy| copy.is_synced && is_behind(copy));
        if is_due && !std::mem::replace(&mut is_woken, true) {
            // The synchronisation sleeps for up to 30 s.
            value(successor, RELOAD)?;
        }
        Ok(!is_due)
    })
}

/// Waits for a condition, at most for [`GRACE`].
fn wait_briefly(mut is_met: impl FnMut() -> Result<bool, ClientError>) -> Result<(), ClientError> {
    let until = Instant::now() + GRACE;
    while !is_met()? && Instant::now() < until {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
