//! Server time that pgbalancer has saved or used, beyond the counters of single statements. `admin/gain.rs` explains the estimate.
//!
//! The time of the first execution of each statement is remembered, too:
//!
//! | | |
//! |---|---|
//! | Key | fingerprint, in all databases and workers |
//! | Source | the first successful execution, for which a server process has had to fill its caches |
//! | End | with the program |
//! | If full | a statement displaces the one in its cell. That one then seems to gain nothing from warm caches |

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use strum::{EnumCount, EnumIter, IntoStaticStr};

use super::Segment;
use super::region::{Entries, Grid, Table, Word, region};
use crate::base::sys::clock;

const CELLS: usize = 65_536;

/// A sum of microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumCount)]
pub enum GainTime {
    /// Used for clients, but in no call of a statement: separate Parse requests, and abandoned batches.
    OutsideCalls,
    /// Saved by describing kept statements.
    KeptDescriptions,
    /// Saved because a server process had run a statement for an earlier session.
    WarmCaches,
    /// Lost by prepared forms that have failed or were far slower.
    Attempts,

    /// The part of `OutsideCalls` that `describe_from_memory` can save.
    AvoidableDescriptions,
}

/// Why pgbalancer itself logs in to a server, or sends it a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumCount, EnumIter, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Purpose {
    HealthChecks,
    ReplicationChecks,
    /// Loads and checks of models.
    Catalog,
    /// `auth_query`.
    Passwords,
    /// The query of each login for its defaults, and logins that only confirm the access of a client.
    LoginChecks,
    /// What code has left on a connection.
    SessionState,
    /// Values for `lastval()` and `currval()`.
    Sequences,
    /// Positions for `read_after_write`.
    WalPositions,
    /// Gives a connection the settings, the statements or the transaction state of its session.
    Restoring,
    /// `reset_query_list`.
    Resets,
    /// Reports, commands, failovers and discovery.
    Other,
}

/// Work of servers for pgbalancer itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    pub logins: u64,
    pub queries: u64,
    /// Response time without the delay of the network.
    pub time: Duration,
}

impl Cost {
    pub fn of_login(time: Duration) -> Cost {
        Cost { logins: 1, queries: 0, time }
    }

    pub fn of_query(time: Duration) -> Cost {
        Cost { logins: 0, queries: 1, time }
    }
}

region! {
    /// The parts of the gain. Written by any process.
    pub struct GainStats(_, workers: usize) {
        /// Each worker has a row, so that workers share no cache line.
        times: Grid<Word> = [workers, GainTime::COUNT],
        /// Logins, queries and microseconds for each purpose. The row after those of the workers is for `pgclient`.
        costs: Grid<Word> = [workers.saturating_add(1), 3 * Purpose::COUNT],
        server_logins: &'static Word,
        /// Microseconds of the fastest of them.
        login_micros: &'static Word,
        most_clients: &'static Word,
        most_connections: &'static Word,
        /// Unix time at which both were last compared with the present.
        peaks_checked_at: &'static Word,
        /// Each word has 32 bits of a fingerprint, and the microseconds.
        first_executions: Table<Word> = [CELLS],
    }
}

impl GainStats {
    /// Adds microseconds, which may be negative.
    pub fn add_micros(&self, worker: usize, kind: GainTime, micros: i64) {
        self.times.of(worker).with(kind as usize, |sum| sum.fetch_add(micros.cast_unsigned(), Relaxed));
    }

    /// Adds a duration.
    pub fn add(&self, worker: usize, kind: GainTime, time: Duration) {
        self.add_micros(worker, kind, clock::micros(time).cast_signed());
    }

    /// Adds a login or a query of pgbalancer. `worker`: `None` outside of the pools.
    pub fn add_cost(&self, worker: Option<usize>, purpose: Purpose, cost: Cost) {
        let sums = self.costs.of(worker.unwrap_or(self.workers)).iter().skip(3 * purpose as usize);
        for (sum, value) in sums.zip([cost.logins, cost.queries, clock::micros(cost.time)]) {
            sum.fetch_add(value, Relaxed);
        }
    }

    /// Returns the cost of a purpose in all processes.
    pub fn cost(&self, purpose: Purpose) -> Cost {
        let sum = |field: usize| {
            (0..=self.workers)
                .map(|row| self.costs.of(row).with(3 * purpose as usize + field, Word::get))
                .sum()
        };
        Cost { logins: sum(0), queries: sum(1), time: Duration::from_micros(sum(2)) }
    }

    /// Returns the sum over all processes.
    pub fn micros(&self, kind: GainTime) -> i64 {
        let rows = (0..self.workers).map(|row| self.times.of(row).with(kind as usize, Word::get));
        rows.fold(0, u64::wrapping_add).cast_signed()
    }

    /// Counts a completed login of a pool to a server.
    pub fn count_server_login(&self, time: Duration) {
        let micros = clock::micros(time);
        let fastest = self.login_micros.get();
        self.server_logins.increment();
        if fastest == 0 || micros < fastest {
            self.login_micros.set(micros);
        }
    }

    /// Returns the number of these logins, and the microseconds of the fastest one.
    pub fn server_logins(&self) -> (u64, u64) {
        (self.server_logins.get(), self.login_micros.get())
    }

    /// Counts what warm caches have saved a session at its first execution of a statement. `micros`: the time without preparation.
    pub fn count_first_use(&self, worker: usize, fingerprint: u64, micros: u64) {
        let Some(cell) = self.first_executions.get(fingerprint as usize % CELLS) else { return };
        let known = cell.get();
        let mask = u64::from(u32::MAX);
        if known & !mask != fingerprint & !mask {
            return cell.set((fingerprint & !mask) | micros.min(mask));
        }
        // A login fills caches from the catalogs, too. A first execution that took longer has waited for a disk or a lock.
        let saved = (known & mask).saturating_sub(micros).min(self.login_micros.get());
        self.add_micros(worker, GainTime::WarmCaches, saved.cast_signed());
    }
}

impl Segment {
    /// Returns the highest numbers of clients and of connections to one server so far, including the present ones.
    pub fn connection_peaks(&self) -> (u64, u64) {
        let clients = (0..self.workers.count_with_former()).map(|worker| self.workers.get(worker).sessions);
        let connections =
            (0..self.sizes().nodes).map(|node| self.connections.distinct_rows(node).len() as u64);
        (
            self.gain.most_clients.get().max(clients.sum()),
            self.gain.most_connections.get().max(connections.max().unwrap_or(0)),
        )
    }

    /// Records these peaks. Of all workers, only the first one in each second does the work.
    pub fn record_connection_peaks(&self, unix_now: u64) {
        if self.gain.peaks_checked_at.swap(unix_now, Relaxed) != unix_now {
            let (clients, connections) = self.connection_peaks();
            self.gain.most_clients.raise(clients);
            self.gain.most_connections.raise(connections);
        }
    }
}
