//! Publishes an entry for each server connection, its *row*, in shared memory (the *segment*). `SHOW POOL_POOLS` displays them, and
//! all workers count them to enforce the limits.
//!
//! A change of a connection only marks its row, and the marked rows are written together at the end of the turn of the event loop.
//! So code that is about to count the rows must first call [`Connections::publish`], or it would miss this worker's own changes.

use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use super::Connections;
use crate::pool::class::Class;
use crate::pool::{Key, ServerConn};
use base::types::{NodeId, PoolSlot};
use state::shm::Segment;

/// Time after which the row of a connection that was sent to another worker is cleared, even if that worker is alive and has not
/// confirmed the arrival.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(10);

/// A row that must be written again.
pub(super) struct ChangedRow {
    node: NodeId,
    row_index: usize,
    slot: PoolSlot,
}

/// A connection that was sent to another worker. It keeps its row here until the receiver confirms that it has written one, so
/// that the connection counts towards the limits on its way.
pub(super) struct Departure {
    node: NodeId,
    row_index: usize,
    receiver: usize,
    receiver_pid: i32,
    until: Instant,
}

impl Connections {
    /// Makes the next `publish_rows` write the row of this connection, or clear it if the connection is gone by then.
    pub(in crate::pool) fn mark_row_changed(&mut self, slot: PoolSlot) {
        if let Some(connection) = self.peek(slot) {
            let row = ChangedRow { node: connection.node, row_index: connection.row.index, slot };
            self.changed_rows.push(row);
        }
    }

    #[inline]
    pub(in crate::pool) fn has_changed_rows(&self) -> bool {
        !self.changed_rows.is_empty()
    }

    /// Writes the changed rows, if the pool has shared memory.
    pub(in crate::pool) fn publish(&mut self) {
        if let Some((segment, worker)) = self.shm.get() {
            self.publish_rows(&segment, worker);
        }
    }

    /// Writes the changed rows to this worker's part of the segment.
    pub(crate) fn publish_rows(&mut self, segment: &Segment, worker: usize) {
        for row in std::mem::take(&mut self.changed_rows) {
            if self.is_departing(row.node, row.row_index) {
                continue;
            }
            // The slot may be empty by now, or hold a connection with another row. Then this row is cleared.
            let connection =
                self.peek(row.slot).filter(|it| it.node == row.node && it.row.index == row.row_index);
            // One login for each node may run above the limits to check a password (`limits/unproven_logins.rs`). It must not count
            // towards any limit, so it gets no row.
            let connection = connection.filter(|it| !it.attempt.has_extra_place);
            let content = connection.map(ServerConn::pool_row).unwrap_or_default();
            if let Some(word) = segment.pool_board.class_words(worker, row.node).get(row.row_index) {
                let class = connection.filter(|it| it.is_for_all_sessions()).map_or(0, |it| it.class.0);
                word.store(class, Ordering::Relaxed);
            }
            segment.connections.set(worker, row.row_index, row.node, &content);
        }
    }

    /// Returns the lowest row index that neither a connection to the node nor a departure uses.
    pub(in crate::pool) fn free_row_index(&self, node: NodeId) -> usize {
        let mut taken: Vec<usize> = self.iter().filter(|it| it.node == node).map(|it| it.row.index).collect();
        taken.extend(self.departures.iter().filter(|it| it.node == node).map(|it| it.row_index));
        taken.sort_unstable();
        taken.iter().enumerate().find(|(at, place)| at != *place).map_or(taken.len(), |(at, _)| at)
    }

    /// True if this worker can add a connection to the node without closing another one.
    pub(in crate::pool) fn has_free_row(&self, node: NodeId) -> bool {
        self.free_row_index(node) < self.max_per_node()
    }

    /// Removes a connection that is about to be sent to the worker `receiver`, but leaves its row until `end_departure`.
    pub(in crate::pool) fn depart(
        &mut self,
        slot: PoolSlot,
        receiver: usize,
        now: Instant,
    ) -> Option<ServerConn> {
        let (segment, own) = self.shm.get()?;
        let connection = self.take(slot)?;
        let node = connection.node;
        let row_index = connection.row.index;
        segment.connections.set(own, row_index, node, &connection.pool_row());
        let receiver_pid = segment.workers.get(receiver).pid;
        self.departures.push(Departure {
            node,
            row_index,
            receiver,
            receiver_pid,
            until: now + RECEIPT_TIMEOUT,
        });
        Some(connection)
    }

    /// Clears the row of a sent connection, because its receiver has confirmed the arrival.
    pub(in crate::pool) fn end_departure(&mut self, node: NodeId, row_index: usize, receiver: usize) {
        self.end_departures(|it| (it.node, it.row_index, it.receiver) == (node, row_index, receiver));
    }

    /// Clears the rows of sent connections whose receiver has ended or hangs, and so will never confirm. Called once a second.
    pub(in crate::pool) fn expire_departures(&mut self, now: Instant) {
        if let Some(segment) = self.shm.segment() {
            self.end_departures(|it| {
                it.until <= now || segment.workers.get(it.receiver).pid != it.receiver_pid
            });
        }
    }

    fn end_departures(&mut self, has_ended: impl Fn(&Departure) -> bool) {
        let Some((segment, own)) = self.shm.get() else { return };
        for departure in self.departures.extract_if(.., |it| has_ended(it)) {
            segment.connections.clear_moved(own, departure.row_index, departure.node);
        }
    }

    /// True if another worker has yet to confirm the arrival of a connection.
    pub fn has_departures(&self) -> bool {
        !self.departures.is_empty()
    }

    fn is_departing(&self, node: NodeId, row_index: usize) -> bool {
        self.departures.iter().any(|it| it.node == node && it.row_index == row_index)
    }

    /// True if any worker has a connection that a request of this class can use, whether or not it is idle. The classes of other
    /// workers may be a second old.
    pub(in crate::pool) fn has_connection_for(&self, node: NodeId, class: Class) -> bool {
        self.iter().any(|it| it.node == node && it.is_for_all_sessions() && class.may_use(it.class))
            || self.count_usable_elsewhere(node, class) > 0
    }

    /// Counts the open connections that a request of this class can use, and that are in another worker or on their way there.
    fn count_usable_elsewhere(&self, node: NodeId, class: Class) -> usize {
        let Some((segment, own)) = self.shm.for_moves() else { return 0 };
        // Two workers may each publish that they give up a connection, and then count. With the fence, at least one of them
        // sees the change of the other.
        fence(Ordering::SeqCst);
        let count = |worker| {
            let rows = usable_rows(&segment, worker, node, class);
            rows.filter(|row| worker != own || self.is_departing(node, *row)).count()
        };
        (0..segment.sizes().workers).map(count).sum()
    }

    /// Counts the open connections that a session with this key (user, database and login settings) could get by waiting, in this
    /// worker and in those that can send it theirs. A connection that is moving may count twice.
    ///
    /// `has_proof`: the session's client has proved its password, so it may also use connections that were opened with one.
    pub(in crate::pool) fn count_usable(&self, node: NodeId, key: &Key, has_proof: bool) -> usize {
        let is_usable = |it: &&ServerConn| {
            it.node == node
                && it.is_for_all_sessions()
                && *it.key == *key
                && (has_proof || !it.login.requires_proof)
        };
        self.iter().filter(is_usable).count() + self.count_usable_elsewhere(node, Class::new(key, has_proof))
    }

    /// True if any worker has an open connection to the key's database on this node. PostgreSQL does not drop a database that has
    /// connections, so this proves that the database still exists.
    pub fn is_connected_to(&self, node: NodeId, key: &Key) -> bool {
        let mut is_connected =
            self.iter().any(|it| it.node == node && !it.is_opening() && it.key.dbname() == key.dbname());
        if !is_connected && let Some(segment) = self.shm.segment() {
            let id = key.database_id();
            segment.connections.for_each(node, |_, row| {
                is_connected |= row.backend_pid != 0 && row.database_id == id;
            });
        }
        is_connected
    }
}

/// Returns the indexes of a worker's rows whose open connection a request of this class can use. The row of a connection that has
/// moved away is empty, but still has its class.
pub(in crate::pool) fn usable_rows(
    segment: &Segment,
    worker: usize,
    node: NodeId,
    class: Class,
) -> impl Iterator<Item = usize> {
    let rows = segment.connections.heads(worker, node).zip(segment.pool_board.class_words(worker, node));
    rows.enumerate().filter_map(move |(index, (head, word))| {
        (head.backend_pid != 0 && class.may_use(Class(word.load(Ordering::Relaxed)))).then_some(index)
    })
}
