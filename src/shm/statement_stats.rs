//! Statements, errors and time by user, database and node, a latency histogram of each node, and totals of the
//! sessions of each user and database.
//!
//! Each worker counts in its own rows, so a count is a load and a store; readers sum up. The first session of
//! a user and database takes a row. Rows belong to the worker slot, not to the process, so a new worker continues the counts.
//!
//! If no row is free, the row without sessions that has the oldest login is used again. Its counts move to the last row, so
//! that sums do not decrease. Sessions count in the last row only if all others are in use.
#![forbid(unsafe_code)]

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use super::catalog::stable_hash;
use super::fixed_str::FixedStr;
use super::rows::TrafficKey;
use super::segment::Segment;
use super::seqlock;
use crate::types::NodeId;

/// Rows of one worker.
pub(super) const ROWS: usize = 1024;

/// Words of a row for each node: statements, errors, microseconds.
pub(super) const COUNTS: usize = 3;

/// Totals of a row that do not depend on the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionCount {
    /// Bytes received from clients.
    Received = 0,
    /// Bytes of servers that were sent to clients.
    Sent = 1,
    /// Transactions, also those of a single statement.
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

/// Words after the totals: hash of user and database, number of sessions, and the session number at the last login.
const KEY_HASH: usize = TOTALS;
const SESSIONS: usize = TOTALS + 1;
const LAST_LOGIN: usize = TOTALS + 2;

/// First word of the counts of the nodes.
pub(super) const NODES_AT: usize = TOTALS + 3;

/// Words of a copy of a row: its totals, and its statements and their time on all nodes.
pub(super) const COPY: usize = TOTALS + 2;

/// Copies of a row: an older and a newer one.
pub(super) const COPIES: usize = 2;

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
#[derive(Debug, Default)]
pub struct TrafficCounts {
    /// Totals, then the counts of each node.
    row: &'static [AtomicU64],
    latency: &'static [AtomicU64],
}

impl Drop for TrafficCounts {
    fn drop(&mut self) {
        if let Some(sessions) = self.row.get(SESSIONS) {
            sessions.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl TrafficCounts {
    /// Counts a completed statement and its duration.
    #[inline]
    pub fn count_statement(&self, node: NodeId, micros: u64) {
        if let Some([statements, _, time]) = self.of_node(node) {
            add(statements, 1);
            add(time, micros);
        }
        let classes = self.latency.get(node * LATENCY_CLASSES..(node + 1) * LATENCY_CLASSES);
        if let Some(count) = classes.and_then(|counts| counts.get(latency_class(micros))) {
            add(count, 1);
        }
    }

    /// Counts a failed statement.
    pub fn count_failure(&self, node: NodeId) {
        if let Some([_, errors, _]) = self.of_node(node) {
            add(errors, 1);
        }
    }

    /// Adds to one of the totals.
    #[inline]
    pub fn add(&self, count: SessionCount, more: u64) {
        if let Some(total) = self.row.get(count as usize) {
            add(total, more);
        }
    }

    #[inline]
    fn of_node(&self, node: NodeId) -> Option<&'static [AtomicU64]> {
        self.row.get(NODES_AT + node * COUNTS..)?.get(..COUNTS)
    }
}

impl Segment {
    /// Returns the counters of a worker for this user and database. Only for that worker.
    pub fn traffic_counts(&self, worker: usize, user: &str, database: &str) -> TrafficCounts {
        let row = self.traffic_row(worker, user, database);
        let sessions = self.traffic_word(worker, row, SESSIONS);
        self.store(sessions, self.load(sessions).wrapping_add(1));
        self.store(self.traffic_word(worker, row, LAST_LOGIN), self.sessions_begun());
        TrafficCounts {
            row: self.cell(self.layout.traffic_of_row(worker, row)),
            latency: self.cell(self.layout.latencies(worker)),
        }
    }

    /// Releases the rows that the sessions of an earlier process have used. Only for a new worker.
    pub fn release_traffic_rows(&self, worker: usize) {
        (0..self.traffic_used(worker))
            .for_each(|row| self.store(self.traffic_word(worker, row, SESSIONS), 0));
    }

    fn traffic_row(&self, worker: usize, user: &str, database: &str) -> usize {
        let (used, hash) = (self.traffic_used(worker), stable_hash(&(user, database)));
        let key = TrafficKey { user: user.into(), database: database.into() };
        let word = |row: &usize, at| self.load(self.traffic_word(worker, *row, at));
        if let Some(row) =
            (0..used).find(|row| word(row, KEY_HASH) == hash && self.traffic_key(worker, *row) == key)
        {
            return row;
        }
        let assign = |row, key: &TrafficKey| {
            self.write(self.layout.traffic_key(worker, row), key);
            self.store(self.traffic_word(worker, row, KEY_HASH), hash);
            self.store(self.layout.traffic_used(worker), (used + 1).min(ROWS) as u64);
            row
        };
        if used + 1 < ROWS {
            return assign(used, &key);
        }
        let others = assign(ROWS - 1, &TrafficKey { user: OTHERS.into(), database: OTHERS.into() });
        let unused = (0..others).filter(|row| word(row, SESSIONS) == 0);
        let Some(row) = unused.min_by_key(|row| word(row, LAST_LOGIN)) else { return others };
        for (from, to) in self.all_counts(worker, row).zip(self.all_counts(worker, others)) {
            add(to, from.swap(0, Ordering::Relaxed));
        }
        assign(row, &key)
    }

    /// Returns the totals of a row, the counts of its nodes, and its copies.
    fn all_counts(&self, worker: usize, row: usize) -> impl Iterator<Item = &AtomicU64> {
        let words = self.cell(self.layout.traffic_of_row(worker, row));
        let copies = (0..COPIES).flat_map(move |copy| self.cell(self.layout.traffic_copy(worker, row, copy)));
        words.iter().take(TOTALS).chain(words.iter().skip(NODES_AT)).chain(copies)
    }

    fn traffic_word(&self, worker: usize, row: usize, at: usize) -> Option<usize> {
        Some(self.layout.traffic_of_row(worker, row)?.start + at)
    }

    /// Returns the counts of a worker for a node, one item for each of its rows.
    pub fn traffic(&self, worker: usize, node: NodeId) -> impl Iterator<Item = Traffic> + '_ {
        (0..self.traffic_used(worker)).map(move |row| {
            let TrafficKey { user, database } = self.traffic_key(worker, row);
            let counts = self.cell(self.layout.traffic(worker, row, node));
            let count = |at: usize| counts.get(at).map_or(0, |count| count.load(Ordering::Relaxed));
            Traffic { user, database, node, statements: count(0), errors: count(1), micros: count(2) }
        })
    }

    /// Returns the totals of a worker, one item for each of its rows.
    pub fn session_totals(&self, worker: usize) -> impl Iterator<Item = UserTotals> + '_ {
        let before_at = self.load(self.layout.traffic_copied_at(worker, 0));
        (0..self.traffic_used(worker)).map(move |row| {
            let TrafficKey { user, database } = self.traffic_key(worker, row);
            let before = self.read_words(self.layout.traffic_copy(worker, row, 0));
            UserTotals {
                user,
                database,
                now: self.totals(worker, row),
                before: SessionTotals(before),
                before_at,
            }
        })
    }

    /// Copies the totals of a worker once a minute, so that readers can compute averages. Only for that worker.
    pub fn copy_totals(&self, worker: usize, now: u64) {
        let newer_at = self.load(self.layout.traffic_copied_at(worker, 1));
        if now < newer_at.saturating_add(COPY_INTERVAL) {
            return;
        }
        for row in 0..self.traffic_used(worker) {
            let [older, newer] = [0, 1].map(|copy| self.cell(self.layout.traffic_copy(worker, row, copy)));
            let totals = self.totals(worker, row).0;
            for ((older, newer), total) in older.iter().zip(newer).zip(totals) {
                older.store(newer.load(Ordering::Relaxed), Ordering::Relaxed);
                newer.store(total, Ordering::Relaxed);
            }
        }
        self.store(self.layout.traffic_copied_at(worker, 0), newer_at);
        self.store(self.layout.traffic_copied_at(worker, 1), now);
    }

    fn totals(&self, worker: usize, row: usize) -> SessionTotals {
        let words = self.cell(self.layout.traffic_of_row(worker, row));
        let (totals, nodes) = words.split_at_checked(NODES_AT).unwrap_or_default();
        let mut sums = [0; COPY];
        for (sum, total) in sums.iter_mut().zip(totals).take(TOTALS) {
            *sum = total.load(Ordering::Relaxed);
        }
        for counts in nodes.chunks_exact(COUNTS) {
            if let [statements, _, micros] = counts {
                sums[TOTALS] += statements.load(Ordering::Relaxed);
                sums[TOTALS + 1] += micros.load(Ordering::Relaxed);
            }
        }
        SessionTotals(sums)
    }

    fn read_words(&self, place: Option<Range<usize>>) -> [u64; COPY] {
        let mut found = [0; COPY];
        for (word, from) in found.iter_mut().zip(self.cell(place)) {
            *word = from.load(Ordering::Relaxed);
        }
        found
    }

    /// Total duration of all statements on a node, over all workers.
    pub fn traffic_micros(&self, node: NodeId) -> u64 {
        let rows = (0..self.sizes().workers)
            .flat_map(|worker| (0..self.traffic_used(worker)).map(move |row| (worker, row)));
        let micros = rows.filter_map(|(worker, row)| {
            Some(self.cell(self.layout.traffic(worker, row, node)).get(2)?.load(Ordering::Relaxed))
        });
        micros.fold(0, u64::saturating_add)
    }

    /// Latency histogram of a node, over all workers.
    pub fn latency(&self, node: NodeId) -> [u64; LATENCY_CLASSES] {
        let mut sums = [0; LATENCY_CLASSES];
        for worker in 0..self.sizes().workers {
            // A worker that had no session has no counts; skipping it avoids touching its memory.
            if self.traffic_used(worker) > 0 {
                let counts = self.cell(self.layout.latency(worker, node));
                for (sum, count) in sums.iter_mut().zip(counts) {
                    *sum += count.load(Ordering::Relaxed);
                }
            }
        }
        sums
    }

    fn traffic_key(&self, worker: usize, row: usize) -> TrafficKey {
        seqlock::read(self.cell(self.layout.traffic_key(worker, row))).unwrap_or_default()
    }

    fn traffic_used(&self, worker: usize) -> usize {
        usize::try_from(self.load(self.layout.traffic_used(worker))).unwrap_or(ROWS).min(ROWS)
    }
}

/// Adds without a locked instruction, since there is only one writer.
#[inline]
pub(super) fn add(count: &AtomicU64, more: u64) {
    count.store(count.load(Ordering::Relaxed).wrapping_add(more), Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::Sizes;

    fn segment() -> Segment {
        Segment::create(Sizes { workers: 2, sessions_per_worker: 1, nodes: 3, ..Sizes::default() }).unwrap()
    }

    #[test]
    fn each_user_and_database_has_a_row_until_all_are_used() {
        let segment = segment();
        assert_eq!(segment.traffic_row(0, "ann", "a"), 0);
        assert_eq!(segment.traffic_row(0, "ann", "b"), 1);
        assert_eq!(segment.traffic_row(0, "ann", "a"), 0);
        assert_eq!(segment.traffic_row(1, "bob", "b"), 0);
        for number in 2..ROWS - 1 {
            assert_eq!(segment.traffic_row(0, "ann", &number.to_string()), number);
        }
        let mut sessions: Vec<_> =
            segment.traffic(0, 0).map(|it| segment.traffic_counts(0, "ann", it.database.as_str())).collect();
        for late in ["x", "y"] {
            assert_eq!(segment.traffic_row(0, "ann", late), ROWS - 1);
        }
        assert_eq!(segment.traffic_row(0, "ann", "b"), 1);
        segment.traffic_counts(0, "ann", "x").count_statement(2, 7);
        let last = segment.traffic(0, 2).last().unwrap();
        assert_eq!(
            (last.user.as_str(), last.database.as_str(), last.statements, last.micros),
            (OTHERS, OTHERS, 1, 7)
        );
        sessions.remove(5).count_statement(2, 3);
        assert_eq!(segment.traffic_row(0, "ann", "x"), 5, "the only row without a session");
        let micros = |row| segment.traffic(0, 2).nth(row).unwrap().micros;
        assert_eq!((micros(5), micros(ROWS - 1)), (0, 10));
        segment.clear_worker(0);
        assert_eq!(segment.traffic(0, 2).count(), ROWS, "rows belong to the worker slot");
    }

    #[test]
    fn totals_are_kept_with_earlier_ones() {
        let segment = segment();
        let counts = segment.traffic_counts(1, "ann", "a");
        let minute = COPY_INTERVAL;
        let shown = |count| {
            let totals = segment.session_totals(1).next().unwrap();
            (totals.now.get(count), totals.before.get(count), totals.before_at)
        };
        counts.add(SessionCount::Received, 5);
        counts.count_statement(2, 7);
        segment.copy_totals(1, 2 * minute);
        assert_eq!(shown(SessionCount::Received), (5, 0, 0));
        counts.add(SessionCount::Received, 1);
        counts.add(SessionCount::Logins, 1);
        segment.copy_totals(1, 3 * minute - 1);
        assert_eq!(shown(SessionCount::Received), (6, 0, 0));
        segment.copy_totals(1, 3 * minute);
        assert_eq!(shown(SessionCount::Received), (6, 5, 2 * minute));
        assert_eq!(shown(SessionCount::Logins), (1, 0, 2 * minute));
        let totals = segment.session_totals(1).next().unwrap();
        let statements = |sums: SessionTotals| (sums.statements(), sums.statement_micros());
        assert_eq!((statements(totals.now), statements(totals.before)), ((1, 7), (1, 7)));
        assert_eq!((totals.user.as_str(), totals.database.as_str()), ("ann", "a"));
        TrafficCounts::default().add(SessionCount::Received, 1);
        assert_eq!(segment.session_totals(0).count(), 0);
    }

    #[test]
    fn statements_are_counted_by_node_and_latency() {
        let segment = segment();
        let counts = segment.traffic_counts(1, "ann", "a");
        for micros in [0, 250, 251, 60_000_000, 60_000_001, u64::MAX / 4] {
            counts.count_statement(1, micros);
        }
        counts.count_failure(1);
        counts.count_statement(0, 3);
        for nowhere in [counts, segment.traffic_counts(7, "ann", "a"), TrafficCounts::default()] {
            nowhere.count_statement(9, 3);
            nowhere.count_failure(9);
        }
        let of = |node| segment.traffic(1, node).next().map(|row| (row.statements, row.errors)).unwrap();
        assert_eq!((of(0), of(1), of(2)), ((1, 0), (6, 1), (0, 0)));
        assert_eq!((segment.traffic_micros(0), segment.traffic_micros(9)), (3, 0));
        let latency = segment.latency(1);
        assert_eq!((latency[0], latency[1], latency[16], latency[17]), (2, 1, 1, 2));
        assert_eq!((latency.iter().sum::<u64>(), segment.latency(0)[0]), (6, 1));
    }
}
