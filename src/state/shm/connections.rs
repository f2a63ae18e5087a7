//! The pooled server connections, including those of the programs before an upgrade.

use std::sync::atomic::{Ordering, fence};

use super::former::{Versioned, WithFormer};
use super::region::{Allocator, Cube, Entries, Grid, Row, Table, Word, region};
use super::rows::{PoolHead, PoolRow};
use base::types::NodeId;

region! {
    /// The connections of one program.
    pub(super) struct ConnectionTables(sizes) {
        /// Number of rows that each worker has ever written for each node.
        used: Grid<Word> = [sizes.workers, sizes.nodes],
        rows: Cube<Row<PoolRow>> = [sizes.workers, sizes.nodes, sizes.pools_per_worker],
    }
}

impl Versioned for ConnectionTables {
    const NAME: &str = "connections";
    const VERSION: u32 = 1;
    const DECLARE: fn(&mut Allocator) -> Self = Self::declare;
}

region! {
    /// The server connections. Each is written by its worker.
    pub struct ConnectionRegion(sizes, tables: WithFormer<ConnectionTables>) {
        /// Number of completed moves of connections between workers.
        moves: &'static Word,
        /// For each row: its [`SessionWord`].
        sessions: Cube<Word> = [sizes.workers, sizes.nodes, sizes.pools_per_worker],
    }
}

/// Tells reports which session uses a connection. In a shared pool that changes with each statement, while the row is written only
/// once a second. The word is 0 while the row is up to date.
#[derive(Clone, Copy)]
pub struct SessionWord(&'static Word);

impl SessionWord {
    const IS_SET: u64 = 1 << 32;

    /// Overrides [`PoolRow::session_plus_1`] until the row is written again. Only for its worker.
    #[inline]
    pub fn set(self, session_plus_1: u32) {
        self.0.set(Self::IS_SET | u64::from(session_plus_1));
    }

    fn get(self) -> Option<u32> {
        let word = self.0.get();
        (word != 0).then_some(word as u32)
    }
}

impl ConnectionRegion {
    /// Returns the row of a pooled connection; empty if the slot was never used.
    pub fn get(&self, worker: usize, pool: usize, node: NodeId) -> PoolRow {
        self.used_rows(worker, node).with(pool, Row::get)
    }

    /// As [`ConnectionRegion::get`], but with the session of this moment.
    pub fn get_with_current_session(&self, worker: usize, pool: usize, node: NodeId) -> PoolRow {
        let session = self.session_word(worker, pool, node).and_then(SessionWord::get);
        let row = self.get(worker, pool, node);
        match session {
            None => row,
            Some(0) => PoolRow { session_plus_1: 0, ..row },
            Some(session_plus_1) => PoolRow { session_plus_1, client_disconnected_at: 0, ..row },
        }
    }

    /// Returns the word of a row; `None` for a worker of a program before an upgrade.
    pub fn session_word(&self, worker: usize, pool: usize, node: NodeId) -> Option<SessionWord> {
        self.sessions.of(worker, node).get(pool).map(SessionWord)
    }

    /// Returns the first fields of each connection row of a worker and node, with the session of this moment.
    pub fn heads(&self, worker: usize, node: NodeId) -> impl Iterator<Item = PoolHead> {
        self.used_rows(worker, node).iter().enumerate().map(move |(pool, row)| {
            let session = self.session_word(worker, pool, node).and_then(SessionWord::get);
            let head = row.get_start::<PoolHead>();
            PoolHead { session_plus_1: session.unwrap_or(head.session_plus_1), ..head }
        })
    }

    /// Number of connection rows that a worker has ever written for a node; the rows after them are empty.
    pub fn used(&self, worker: usize, node: NodeId) -> usize {
        self.used_rows(worker, node).len()
    }

    /// Writes the row of a pooled connection. Only for its worker.
    pub fn set(&self, worker: usize, pool: usize, node: NodeId, row: &PoolRow) {
        let own = &self.tables.own;
        let Some(entry) = own.rows.of(worker, node).get(pool) else { return };
        if let Some(used) = own.used.of(worker).get(node).filter(|used| used.get() <= pool as u64) {
            used.set(pool as u64 + 1);
        }
        entry.set(row);
        self.sessions.of(worker, node).with(pool, |word| word.set(0));
    }

    /// Calls `visit` with the worker and the row of each connection to a node, including those being opened.
    ///
    /// Of two processes that each write a row and then count, at least one sees the other's row.
    ///
    /// The programs before an upgrade have their own pools, so their connections are exempt here.
    pub fn for_each(&self, node: NodeId, mut visit: impl FnMut(usize, &PoolRow)) {
        fence(Ordering::SeqCst);
        for worker in 0..self.tables.all_workers() {
            for mut row in self.used_rows(worker, node).iter().map(Row::get) {
                row.is_exempt |= worker >= self.tables.sizes.workers;
                if !row.user.as_str().is_empty() {
                    visit(worker, &row);
                }
            }
        }
    }

    /// Returns the rows of [`ConnectionRegion::for_each`], with exactly one for a connection that moves between two workers.
    ///
    /// Its receiver writes a row before its sender clears one. A scan could still pass the first too early and the second too late,
    /// so it is repeated if a move has ended meanwhile.
    pub fn distinct_rows(&self, node: NodeId) -> Vec<PoolRow> {
        /// After that, the rows of all scans count. They may include a closed connection, but miss hardly any.
        const SCANS: usize = 4;
        let mut rows: Vec<PoolRow> = Vec::new();
        for scan in 0..SCANS {
            let moves = self.moves.get();
            let earlier = rows.len();
            self.for_each(node, |_, row| rows.push(*row));
            fence(Ordering::SeqCst);
            if self.moves.get() == moves {
                rows.drain(..earlier);
                break;
            }
            rows.retain(|row| row.backend_pid != 0 || scan + 1 == SCANS);
        }
        // Connections without a process are being opened, and do not move.
        rows.sort_unstable_by_key(|row| (row.backend_pid, row.backend_connected_at));
        rows.dedup_by(|one, other| {
            one.backend_pid != 0
                && (one.backend_pid, one.backend_connected_at)
                    == (other.backend_pid, other.backend_connected_at)
        });
        rows
    }

    /// Returns the rows of [`ConnectionRegion::distinct_rows`] whose login is complete.
    ///
    /// A worker writes a row before it checks the limits, and takes it back if they are exceeded. So only these rows show that a
    /// connection is surplus.
    pub fn open_rows(&self, node: NodeId) -> Vec<PoolRow> {
        let mut rows = self.distinct_rows(node);
        rows.retain(|row| row.backend_pid != 0);
        rows
    }

    /// Clears the row of a connection for which another worker has written one.
    pub fn clear_moved(&self, worker: usize, pool: usize, node: NodeId) {
        self.moves.increment();
        self.set(worker, pool, node, &PoolRow::default());
    }

    /// Finds the node on which a backend process with this ID serves a pooled connection. If several nodes
    /// have one, the lowest node number wins.
    pub fn node_of_process(&self, pid: i32) -> Option<NodeId> {
        let is_its = |worker, node| self.heads(worker, node).any(|connection| connection.backend_pid == pid);
        (0..self.tables.sizes.nodes)
            .find(|node| (0..self.tables.sizes.workers).any(|worker| is_its(worker, *node)))
    }

    /// Clears the rows of a dead worker.
    pub(super) fn clear(&self, worker: usize) {
        for node in 0..self.tables.sizes.nodes {
            for (pool, row) in self.used_rows(worker, node).iter().enumerate() {
                if row.is_written() {
                    self.set(worker, pool, node, &PoolRow::default());
                }
            }
        }
    }

    fn used_rows(&self, worker: usize, node: NodeId) -> Table<Row<PoolRow>> {
        let (tables, worker) = self.tables.find(worker);
        tables.rows.of(worker, node).up_to(tables.used.of(worker).with(node, Word::get))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    fn segment() -> Segment {
        let sizes =
            Sizes { workers: 2, sessions_per_worker: 3, pools_per_worker: 3, nodes: 2, ..Sizes::default() };
        Segment::create(sizes).unwrap()
    }

    #[test]
    fn pool_head_has_first_fields_of_pool_row() {
        let segment = segment();
        let row = PoolRow { session_plus_1: 3, backend_pid: -4, major: 5, ..PoolRow::default() };
        segment.connections.set(1, 1, 0, &row);
        let heads = || segment.connections.heads(1, 0).collect::<Vec<_>>();
        let head = PoolHead { session_plus_1: 3, backend_pid: -4 };
        assert_eq!(heads(), [PoolHead::default(), head]);
        assert_eq!(segment.connections.get(1, 1, 0), row);
    }

    #[test]
    fn backend_pid_is_found_on_its_node() {
        let segment = segment();
        segment.connections.set(1, 2, 1, &PoolRow { backend_pid: 70, ..PoolRow::default() });
        segment.connections.set(0, 0, 0, &PoolRow { backend_pid: 71, ..PoolRow::default() });
        assert_eq!(
            [70, 71, 72].map(|pid| segment.connections.node_of_process(pid)),
            [Some(1), Some(0), None]
        );
    }
}
