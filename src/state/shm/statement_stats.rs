//! Statements, errors and time by user, database and node, a latency histogram of each node, and totals of the
//! sessions of each user and database.
//!
//! Each worker counts in its own rows, so a count is a load and a store; readers sum up. The first session of
//! a user and database takes a row. Rows belong to the worker slot, not to the process, so a new worker continues the counts.
//!
//! If no row is free, the row without sessions that has the oldest login is used again. Its counts move to the last row, so
//! that sums do not decrease. Sessions count in the last row only if all others are in use.

use std::sync::atomic::Ordering;

use super::catalog::stable_hash;
use super::fixed_str::FixedStr;
use super::region::{Cube, Entries, Grid, Row, Table, Word, record, region};
use super::rows::TrafficKey;
use base::types::{MAX_NODES, NodeId};

/// Rows of one worker.
const ROWS: usize = 1024;

/// Totals of a row that do not depend on the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionCount {
    /// Bytes received from clients.
    Received = 0,
    /// Bytes of servers that were sent to clients.
    Sent = 1,
    /// Transactions, including single-statement transactions.
    Transactions = 2,
    /// Time between the statements of transactions, in microseconds.
    IdleInTransactionMicros = 3,
    /// Server connections that sessions got from the pool.
    ServerAssignments = 4,
    /// Bind messages for named statements.
    Binds = 5,
    /// Time in which statements waited for a server, in microseconds.
    WaitMicros = 6,
    /// Named statements that clients have prepared.
    ClientParses = 7,
    /// Named statements that were prepared on servers.
    ServerParses = 8,
    /// Logins of clients.
    Logins = 9,
}

/// Number of [`SessionCount`]s.
const TOTALS: usize = 10;

/// Words of a copy of a row: its totals, and its statements and their time on all nodes.
const COPY: usize = TOTALS + 2;

/// Interval in microseconds at which rows are copied, as `stats_period` of pgbouncer.
const COPY_INTERVAL: u64 = 60_000_000;

/// User and database shown for the last row.
pub const OTHERS: &str = "(others)";

/// Upper bounds of the latency classes in microseconds; one more class is for everything above.
pub const LATENCY_BOUNDS: [u64; 17] = [
    250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000, 30_000_000, 60_000_000,
];

/// Number of latency classes.
pub const LATENCY_CLASSES: usize = LATENCY_BOUNDS.len() + 1;

/// Returns the latency class of a duration.
pub fn latency_class(micros: u64) -> usize {
    LATENCY_BOUNDS.iter().position(|bound| micros <= *bound).unwrap_or(LATENCY_BOUNDS.len())
}

/// Counts of one worker for a user, database and node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Traffic {
    pub user: FixedStr<64>,
    pub database: FixedStr<64>,
    pub node: NodeId,
    pub statements: u64,
    pub errors: u64,
    pub micros: u64,
}

/// Totals of a user and database, of one worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UserTotals {
    pub user: FixedStr<64>,
    pub database: FixedStr<64>,
    pub now: SessionTotals,
    /// Earlier totals, 60 to 120 seconds old if the worker runs.
    pub before: SessionTotals,
    /// Time of the earlier totals (CLOCK_MONOTONIC in microseconds).
    pub before_at: u64,
}

/// Totals at one time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionTotals([u64; COPY]);

impl SessionTotals {
    /// Returns one of the totals.
    pub fn get(&self, count: SessionCount) -> u64 {
        self.0.get(count as usize).copied().unwrap_or_default()
    }

    /// Number of statements.
    pub fn statements(&self) -> u64 {
        self.0[TOTALS]
    }

    /// Duration of all statements in microseconds.
    pub fn statement_micros(&self) -> u64 {
        self.0[TOTALS + 1]
    }

    /// Duration of all transactions in microseconds, from the first statement to the end.
    pub fn transaction_micros(&self) -> u64 {
        self.statement_micros() + self.get(SessionCount::IdleInTransactionMicros)
    }
}

/// Counters of a session's statements. Their row keeps its user and database until they are dropped.
#[derive(Default)]
pub struct TrafficCounts {
    row: Option<&'static UserRow>,
    nodes: Table<NodeTraffic>,
    worker: Option<&'static WorkerTraffic>,
}

impl Drop for TrafficCounts {
    fn drop(&mut self) {
        if let Some(row) = self.row {
            row.sessions.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl TrafficCounts {
    /// Counts a completed statement and its duration.
    #[inline]
    pub fn count_statement(&self, node: NodeId, micros: u64) {
        if let Some(counts) = self.nodes.get(node)
            && let Some(worker) = self.worker
        {
            counts.statements.add_unlocked(1);
            counts.micros.add_unlocked(micros);
            worker.latency.with(node, |classes| classes[latency_class(micros)].add_unlocked(1));
        }
    }

    /// Counts a failed statement.
    pub fn count_failure(&self, node: NodeId) {
        self.nodes.with(node, |counts| counts.errors.add_unlocked(1));
    }

    /// Adds to one of the totals.
    #[inline]
    pub fn add(&self, count: SessionCount, more: u64) {
        if let Some(row) = self.row {
            row.totals.with(count as usize, |total| total.add_unlocked(more));
        }
    }
}

record! {
    /// Counts of a user and database that do not depend on the node.
    struct UserRow {
        key: Row<TrafficKey>,
        totals: [Word; TOTALS],
        key_hash: Word,
        sessions: Word,
        /// Value of `WorkerTraffic::logins` at the last login.
        last_login: Word,
        /// An older and a newer [`SessionTotals`].
        copies: [[Word; COPY]; 2],
    }
}

impl UserRow {
    /// Returns the totals, with the statements on these nodes.
    fn sum(&self, nodes: &[NodeTraffic]) -> SessionTotals {
        let mut sums: [u64; COPY] = std::array::from_fn(|count| self.totals.with(count, Word::get));
        for node in nodes {
            sums[TOTALS] += node.statements.get();
            sums[TOTALS + 1] += node.micros.get();
        }
        SessionTotals(sums)
    }
}

record! {
    /// Counts of a user and database on one node.
    struct NodeTraffic {
        statements: Word,
        errors: Word,
        micros: Word,
    }
}

record! {
    /// State of the rows of one worker, and its latencies.
    struct WorkerTraffic {
        rows_used: Word,
        logins: Word,
        /// Times of the older and the newer copies.
        copied_at: [Word; 2],
        /// The histogram of each node.
        latency: [[Word; LATENCY_CLASSES]; MAX_NODES],
    }
}

region! {
    /// Traffic by user, database and node. Each worker writes its own entries.
    pub struct TrafficStats(sizes) {
        workers: Table<WorkerTraffic> = [sizes.workers],
        rows: Grid<UserRow> = [sizes.workers, ROWS],
        nodes: Cube<NodeTraffic> = [sizes.workers, ROWS, sizes.nodes],
    }
}

impl TrafficStats {
    /// Returns the counters of a worker for this user and database. Only for that worker.
    pub fn counts(&self, worker: usize, user: &str, database: &str) -> TrafficCounts {
        let index = self.traffic_row(worker, user, database);
        let row = self.rows.of(worker).get(index);
        if let Some(row) = row {
            row.sessions.add_unlocked(1);
            row.last_login.set(self.workers.with(worker, |it| it.logins.increment()));
        }
        TrafficCounts { row, nodes: self.nodes.of(worker, index), worker: self.workers.get(worker) }
    }

    /// Releases the rows that the sessions of an earlier process have used. Only for a new worker.
    pub fn release_rows(&self, worker: usize) {
        self.used_rows(worker).iter().for_each(|row| row.sessions.set(0));
    }

    fn traffic_row(&self, worker: usize, user: &str, database: &str) -> usize {
        let used = self.used_rows(worker);
        let hash = stable_hash(&(user, database));
        let key = TrafficKey { user: user.into(), database: database.into() };
        if let Some(index) = used.iter().position(|row| row.key_hash.get() == hash && row.key.get() == key) {
            return index;
        }
        let assign = |index: usize, key: &TrafficKey| {
            if let Some(row) = self.rows.of(worker).get(index) {
                row.key.set(key);
                row.key_hash.set(hash);
            }
            self.workers.with(worker, |it| it.rows_used.raise(index as u64 + 1));
            index
        };
        if used.len() + 1 < ROWS {
            return assign(used.len(), &key);
        }
        let others = assign(ROWS - 1, &TrafficKey { user: OTHERS.into(), database: OTHERS.into() });
        let unused = used.iter().enumerate().take(others).filter(|(_, row)| row.sessions.get() == 0);
        let Some((index, _)) = unused.min_by_key(|(_, row)| row.last_login.get()) else { return others };
        for (from, to) in self.all_counts(worker, index).zip(self.all_counts(worker, others)) {
            to.add_unlocked(from.swap(0, Ordering::Relaxed));
        }
        assign(index, &key)
    }

    /// Returns the totals of a row, the counts of its nodes, and its copies.
    fn all_counts(&self, worker: usize, row: usize) -> impl Iterator<Item = &Word> {
        let nodes = self.nodes.of(worker, row).iter().flat_map(|it| [&it.statements, &it.errors, &it.micros]);
        let row = self.rows.of(worker).get(row).into_iter();
        row.flat_map(|it| it.totals.iter().chain(it.copies.as_flattened())).chain(nodes)
    }

    /// Returns the counts of a worker for a node, one item for each of its rows.
    pub fn of(&self, worker: usize, node: NodeId) -> impl Iterator<Item = Traffic> + '_ {
        self.used_rows(worker).iter().enumerate().map(move |(index, row)| {
            let TrafficKey { user, database } = row.key.get();
            let read = |it: &NodeTraffic| [&it.statements, &it.errors, &it.micros].map(Word::get);
            let [statements, errors, micros] = self.nodes.of(worker, index).with(node, read);
            Traffic { user, database, node, statements, errors, micros }
        })
    }

    /// Returns the totals of a worker, one item for each of its rows.
    pub fn session_totals(&self, worker: usize) -> impl Iterator<Item = UserTotals> + '_ {
        let before_at = self.workers.with(worker, |it| it.copied_at[0].get());
        self.used_rows(worker).iter().enumerate().map(move |(index, row)| {
            let TrafficKey { user, database } = row.key.get();
            let before = SessionTotals(row.copies[0].each_ref().map(Word::get));
            UserTotals { user, database, now: row.sum(self.nodes.of(worker, index)), before, before_at }
        })
    }

    /// Copies the totals of a worker once a minute, so that readers can compute averages. Only for that worker.
    pub fn copy_totals(&self, worker: usize, now: u64) {
        let Some([older_at, newer_at]) = self.workers.get(worker).map(|it| &it.copied_at) else { return };
        if now < newer_at.get().saturating_add(COPY_INTERVAL) {
            return;
        }
        for (index, row) in self.used_rows(worker).iter().enumerate() {
            let [older, newer] = &row.copies;
            let totals = row.sum(self.nodes.of(worker, index)).0;
            for ((older, newer), total) in older.iter().zip(newer).zip(totals) {
                older.set(newer.get());
                newer.set(total);
            }
        }
        older_at.set(newer_at.get());
        newer_at.set(now);
    }

    /// Total duration of all statements on a node, over all workers.
    pub fn micros(&self, node: NodeId) -> u64 {
        let rows = |worker| (0..self.used_rows(worker).len()).map(move |row| self.nodes.of(worker, row));
        let micros = (0..self.workers.len()).flat_map(rows).map(|row| row.with(node, |it| it.micros.get()));
        micros.fold(0, u64::saturating_add)
    }

    /// Latency histogram of a node, over all workers.
    pub fn latency(&self, node: NodeId) -> [u64; LATENCY_CLASSES] {
        let of_workers = self.workers.iter().filter_map(|worker| worker.latency.get(node));
        std::array::from_fn(|class| of_workers.clone().map(|classes| classes[class].get()).sum())
    }

    fn used_rows(&self, worker: usize) -> Table<UserRow> {
        self.rows.of(worker).up_to(self.workers.with(worker, |it| it.rows_used.get()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    fn segment() -> Segment {
        Segment::create(Sizes { workers: 2, sessions_per_worker: 1, nodes: 3, ..Sizes::default() }).unwrap()
    }

    #[test]
    fn each_user_and_database_has_a_row_until_all_are_used() {
        let segment = segment();
        assert_eq!(segment.traffic.traffic_row(0, "ann", "a"), 0);
        assert_eq!(segment.traffic.traffic_row(0, "ann", "b"), 1);
        assert_eq!(segment.traffic.traffic_row(0, "ann", "a"), 0);
        assert_eq!(segment.traffic.traffic_row(1, "bob", "b"), 0);
        for number in 2..ROWS - 1 {
            assert_eq!(segment.traffic.traffic_row(0, "ann", &number.to_string()), number);
        }
        let mut sessions: Vec<_> = segment
            .traffic
            .of(0, 0)
            .map(|it| segment.traffic.counts(0, "ann", it.database.as_str()))
            .collect();
        for late in ["x", "y"] {
            assert_eq!(segment.traffic.traffic_row(0, "ann", late), ROWS - 1);
        }
        assert_eq!(segment.traffic.traffic_row(0, "ann", "b"), 1);
        segment.traffic.counts(0, "ann", "x").count_statement(2, 7);
        let last = segment.traffic.of(0, 2).last().unwrap();
        assert_eq!(
            (last.user.as_str(), last.database.as_str(), last.statements, last.micros),
            (OTHERS, OTHERS, 1, 7)
        );
        sessions.remove(5).count_statement(2, 3);
        assert_eq!(segment.traffic.traffic_row(0, "ann", "x"), 5, "the only row without a session");
        let micros = |row| segment.traffic.of(0, 2).nth(row).unwrap().micros;
        assert_eq!((micros(5), micros(ROWS - 1)), (0, 10));
        segment.clear_worker(0);
        assert_eq!(segment.traffic.of(0, 2).count(), ROWS, "rows belong to the worker slot");
    }

    #[test]
    fn totals_are_kept_with_earlier_ones() {
        let segment = segment();
        let counts = segment.traffic.counts(1, "ann", "a");
        let minute = COPY_INTERVAL;
        let shown = |count| {
            let totals = segment.traffic.session_totals(1).next().unwrap();
            (totals.now.get(count), totals.before.get(count), totals.before_at)
        };
        counts.add(SessionCount::Received, 5);
        counts.count_statement(2, 7);
        segment.traffic.copy_totals(1, 2 * minute);
        assert_eq!(shown(SessionCount::Received), (5, 0, 0));
        counts.add(SessionCount::Received, 1);
        counts.add(SessionCount::Logins, 1);
        segment.traffic.copy_totals(1, 3 * minute - 1);
        assert_eq!(shown(SessionCount::Received), (6, 0, 0));
        segment.traffic.copy_totals(1, 3 * minute);
        assert_eq!(shown(SessionCount::Received), (6, 5, 2 * minute));
        assert_eq!(shown(SessionCount::Logins), (1, 0, 2 * minute));
        let totals = segment.traffic.session_totals(1).next().unwrap();
        let statements = |sums: SessionTotals| (sums.statements(), sums.statement_micros());
        assert_eq!((statements(totals.now), statements(totals.before)), ((1, 7), (1, 7)));
        assert_eq!((totals.user.as_str(), totals.database.as_str()), ("ann", "a"));
        TrafficCounts::default().add(SessionCount::Received, 1);
        assert_eq!(segment.traffic.session_totals(0).count(), 0);
    }

    #[test]
    fn statements_are_counted_by_node_and_latency() {
        let segment = segment();
        let counts = segment.traffic.counts(1, "ann", "a");
        for micros in [0, 250, 251, 60_000_000, 60_000_001, u64::MAX / 4] {
            counts.count_statement(1, micros);
        }
        counts.count_failure(1);
        counts.count_statement(0, 3);
        for nowhere in [counts, segment.traffic.counts(7, "ann", "a"), TrafficCounts::default()] {
            nowhere.count_statement(9, 3);
            nowhere.count_failure(9);
        }
        let of = |node| segment.traffic.of(1, node).next().map(|row| (row.statements, row.errors)).unwrap();
        assert_eq!((of(0), of(1), of(2)), ((1, 0), (6, 1), (0, 0)));
        assert_eq!((segment.traffic.micros(0), segment.traffic.micros(9)), (3, 0));
        let latency = segment.traffic.latency(1);
        assert_eq!((latency[0], latency[1], latency[16], latency[17]), (2, 1, 1, 2));
        assert_eq!((latency.iter().sum::<u64>(), segment.traffic.latency(0)[0]), (6, 1));
    }
}
