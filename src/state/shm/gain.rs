//! What pgbalancer has saved, beyond the counters of single statements, and its own logins and queries. See `admin/gain.rs`.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use strum::{EnumCount, EnumIter, IntoStaticStr};

use super::Segment;
use super::region::{Entries, Grid, Word, region};
use base::sys::clock;

/// A sum of microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumCount)]
pub enum GainTime {
    /// Lost by prepared forms that have failed or were given up.
    FailedSpeculations,
    /// Used for separate Parse requests that `describe_from_memory` can save.
    AvoidableDescriptions,
}

/// Why pgbalancer itself logs in to a server, or sends it a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumCount, EnumIter, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Purpose {
    HealthChecks,
    ReplicationChecks,
    /// Loads and checks of schema caches.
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
    /// Prepared forms that were given up, and the commands that protect a transaction from them.
    Attempts,
    /// Reports, commands, failovers, discovery, shared listeners, native replication, and failed logins of pools.
    Other,
}

/// Work of servers for pgbalancer itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    pub logins: u64,
    pub queries: u64,
}

impl Cost {
    pub const LOGIN: Cost = Cost { logins: 1, queries: 0 };

    pub fn of_queries(count: usize) -> Cost {
        Cost { logins: 0, queries: count as u64 }
    }
}

region! {
    /// The parts of the gain. Written by any process.
    pub struct GainStats(_, workers: usize) {
        /// Each worker has a row, so that workers share no cache line.
        times: Grid<Word> = [workers, GainTime::COUNT],
        /// Requests that were answered without a server.
        round_trips: Grid<Word> = [workers, 1],
        /// Logins and queries for each purpose. The row after those of the workers is for `pgclient`.
        costs: Grid<Word> = [workers.saturating_add(1), 2 * Purpose::COUNT],
        server_logins: &'static Word,
        most_clients: &'static Word,
        most_connections: &'static Word,
        /// Unix time at which both were last compared with the present.
        peaks_checked_at: &'static Word,
    }
}

impl GainStats {
    /// Adds a duration.
    pub fn add(&self, worker: usize, kind: GainTime, time: Duration) {
        self.times.of(worker).with(kind as usize, |sum| sum.fetch_add(clock::micros(time), Relaxed));
    }

    /// Adds a login or a query of pgbalancer. `worker`: `None` outside of the pools.
    pub fn add_cost(&self, worker: Option<usize>, purpose: Purpose, cost: Cost) {
        let sums = self.costs.of(worker.unwrap_or(self.workers)).iter().skip(2 * purpose as usize);
        for (sum, value) in sums.zip([cost.logins, cost.queries]) {
            sum.fetch_add(value, Relaxed);
        }
    }

    /// Returns the cost of a purpose in all processes.
    pub fn cost(&self, purpose: Purpose) -> Cost {
        let sum = |field: usize| {
            (0..=self.workers)
                .map(|row| self.costs.of(row).with(2 * purpose as usize + field, Word::get))
                .sum()
        };
        Cost { logins: sum(0), queries: sum(1) }
    }

    /// Returns the sum over all processes.
    pub fn micros(&self, kind: GainTime) -> u64 {
        let rows = (0..self.workers).map(|row| self.times.of(row).with(kind as usize, Word::get));
        rows.fold(0, u64::wrapping_add)
    }

    /// Counts a completed login of a pool to a server.
    pub fn count_server_login(&self) {
        self.server_logins.increment();
    }

    /// Returns the number of these logins.
    pub fn server_logins(&self) -> u64 {
        self.server_logins.get()
    }

    /// Counts a request that was answered without a server.
    pub fn count_saved_round_trip(&self, worker: usize) {
        self.round_trips.of(worker).with(0, |sum| sum.fetch_add(1, Relaxed));
    }

    /// Returns the number of these requests in all workers.
    pub fn saved_round_trips(&self) -> u64 {
        (0..self.workers).map(|row| self.round_trips.of(row).with(0, Word::get)).sum()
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
