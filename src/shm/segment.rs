//! `Segment`, the handle of the shared memory: creates it, and reads and writes typed rows.

use std::io;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering, fence};

use nix::sys::mman::{MapFlags, ProtFlags, mmap, mmap_anonymous};
use subtle::ConstantTimeEq;

use super::commit_log::Written;
use super::counters::{NodeCounters, Totals};
use super::encoding::ShmEncode;
use super::layout::{self, Layout, Sizes};
use super::rows::{
    HealthRow, NodeRow, NodeState, NodeStatus, PgRole, PoolHead, PoolRow, Probe, SessionRow, SessionStatus,
    StatementRow, WaitRow, WorkerRow,
};
use super::seqlock;
use crate::sys::clock;
use crate::types::NodeId;

/// Marks a weight as set. Weights are not negative, so the sign bit is free.
const WEIGHT_SET: u64 = 1 << 63;

/// Handle of the shared-memory segment. Copies refer to the same memory, which is never unmapped.
#[derive(Clone, Copy)]
pub struct Segment {
    pub(super) words: &'static [AtomicU64],
    pub(super) layout: Layout,
    pub(super) sizes: Sizes,
    /// Segments of the programs before an upgrade.
    pub(super) former: &'static [Segment],
}

impl Segment {
    /// Maps an empty segment. Must be called before the first fork.
    ///
    /// # Errors
    /// The sizes are too large for the memory.
    pub fn create(sizes: Sizes) -> io::Result<Segment> {
        let layout = Layout::new(sizes).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Segment::begin_at(map(layout.total, None, true)?, layout, sizes))
    }

    pub(super) fn begin_at(words: &'static [AtomicU64], layout: Layout, sizes: Sizes) -> Segment {
        let segment = Segment { words, layout, sizes, former: &[] };
        segment.begin();
        segment
    }

    /// Resets the segment to its initial state. For simulations, which use one segment for many runs.
    pub fn reset(&self) {
        for word in self.words {
            word.store(0, Ordering::Release);
        }
        self.begin();
    }

    fn begin(&self) {
        self.store(Some(layout::STARTED_AT), clock::unix_seconds());
        self.init_commit_log();
        self.init_auth_throttle();
        self.init_result_store();
    }

    /// Returns the number of rows of each kind.
    pub fn sizes(&self) -> Sizes {
        self.sizes
    }

    /// Words for the statistics of adaptive load balancing, aligned to a CPU cache line.
    pub fn adaptive_state(&self) -> &'static [AtomicU64] {
        self.words.get(self.layout.adaptive()).unwrap_or_default()
    }

    /// Size of the segment in bytes.
    pub fn bytes(&self) -> usize {
        size_of_val(self.words)
    }

    /// Start time of the program (Unix seconds).
    pub fn started_at(&self) -> u64 {
        self.load(Some(layout::STARTED_AT))
    }

    /// Number that increases with each change of status, role or replication delay that affects routing.
    pub fn generation(&self) -> u64 {
        self.word(Some(layout::GENERATION)).map_or(0, |word| word.load(Ordering::Acquire))
    }

    /// Returns the state of a node, or an empty row if the node does not exist.
    pub fn node(&self, id: NodeId) -> NodeRow {
        let state: NodeState = self.read(self.layout.node_state(id));
        NodeRow {
            status: NodeStatus::from_word(self.load(self.layout.node_status(id))),
            reason: state.reason,
            changed_at: state.changed_at,
            detached_by_operator: state.orderly,
            detach_count: state.times_out,
            reattach_count: state.times_back,
            is_primary: self.primary() == Some(id),
            probe: self.read(self.layout.probe(id)),
        }
    }

    /// Changes the status of a node. Only for the supervisor.
    pub fn set_status(&self, id: NodeId, status: NodeStatus, reason: &str, now: u64) {
        self.change_status(id, status, reason, now, false);
    }

    /// Detaches a node that has not failed, so running transactions may finish on it. Only for the
    /// supervisor.
    pub fn set_detached(&self, id: NodeId, reason: &str, now: u64) {
        self.change_status(id, NodeStatus::Down, reason, now, true);
    }

    fn change_status(
        &self,
        id: NodeId,
        status: NodeStatus,
        reason: &str,
        now: u64,
        detached_by_operator: bool,
    ) {
        let before: NodeState = self.read(self.layout.node_state(id));
        let was_used = self.node(id).status.is_used();
        let count = |happened: bool| u64::from(happened);
        let state = NodeState {
            reason: reason.into(),
            changed_at: now,
            orderly: detached_by_operator,
            times_out: before.times_out + count(was_used && status == NodeStatus::Down),
            // Attaching a new node is not a return.
            times_back: before.times_back + count(!was_used && status.is_used() && before.times_out > 0),
        };
        self.write(self.layout.node_state(id), &state);
        self.store(self.layout.node_status(id), status as u64);
        self.forget_replayed(id);
        self.increment_generation();
        // Waiting → Up is only the first connection to the node: cached results stay valid.
        // The loss of the primary changes no data, and no standby could show that it has this commit.
        if was_used != status.is_used() && !(was_used && self.primary() == Some(id)) {
            self.invalidate_results();
        }
    }

    /// Changes the primary. Only for the supervisor.
    pub fn set_primary(&self, primary: Option<NodeId>, now: u64) {
        let before = self.primary();
        if before == primary {
            return;
        }
        for id in before.into_iter().chain(primary) {
            let state: NodeState = self.read(self.layout.node_state(id));
            self.write(self.layout.node_state(id), &NodeState { changed_at: now, ..state });
        }
        // The replayed positions belong to the former primary's WAL. They count until there is a new one, so that
        // standbys can serve reads meanwhile.
        let primaries = self.load(Some(layout::PRIMARY_CHANGES)) + u64::from(primary.is_some());
        self.store(Some(layout::PRIMARY_CHANGES), primaries);
        if primary.is_some() {
            (0..self.sizes.nodes).for_each(|id| self.reset_replayed(id));
        }
        self.store(Some(layout::PRIMARY), primary.map_or(0, |id| id as u64 + 1));
        if primary.is_some() {
            self.forget_position();
        }
        self.increment_generation();
        // After the change, so that a reader that sees this commit also sees the new primary.
        if primary.is_some() {
            self.invalidate_results();
        }
    }

    /// Returns the node to which writes are routed.
    pub fn primary(&self) -> Option<NodeId> {
        usize::try_from(self.load(Some(layout::PRIMARY))).ok()?.checked_sub(1)
    }

    /// Stores the result of the replication check. Only for the replication check process.
    pub fn set_probe(&self, id: NodeId, probe: Probe) {
        let before: Probe = self.read(self.layout.probe(id));
        self.write(self.layout.probe(id), &probe);
        self.note_followed_primary(id, probe.root);
        match probe.pg_role {
            PgRole::Standby => self.note_replayed(id, probe.replay_lsn),
            PgRole::Primary | PgRole::Unknown => self.forget_replayed(id),
        }
        let seen = |p: &Probe| (p.pg_status, p.pg_role, p.lag_bytes, p.lag_micros, p.diverged);
        if seen(&before) != seen(&probe) {
            self.increment_generation();
        }
    }

    /// Returns the load balance weight that an operator has set for a node.
    pub fn weight(&self, id: NodeId) -> Option<f64> {
        let word = self.load(self.layout.weight(id));
        (word & WEIGHT_SET != 0).then(|| f64::from_bits(word & !WEIGHT_SET))
    }

    /// Overrides the load balance weight of a node; `None` restores the configured one. Only for the
    /// supervisor.
    pub fn set_weight(&self, id: NodeId, weight: Option<f64>) {
        self.store(self.layout.weight(id), weight.map_or(0, |weight| weight.to_bits() | WEIGHT_SET));
        self.increment_generation();
    }

    /// Returns the statistics of a node's health check.
    pub fn health(&self, id: NodeId) -> HealthRow {
        self.read(self.layout.health(id))
    }

    /// Stores the statistics of a node's health check. Only for that health check process.
    pub fn set_health(&self, id: NodeId, row: &HealthRow) {
        self.write(self.layout.health(id), row);
    }

    /// Returns the row of a worker, possibly of a former program.
    pub fn worker(&self, worker: usize) -> WorkerRow {
        let (segment, worker) = self.place_of(worker);
        segment.read(segment.layout.worker(worker))
    }

    /// Writes a worker's row. Only for that worker.
    pub fn set_worker(&self, worker: usize, row: &WorkerRow) {
        self.write(self.layout.worker(worker), row);
    }

    /// Returns a session's row; empty if the slot was never used.
    pub fn session(&self, worker: usize, slot: usize) -> SessionRow {
        if slot >= self.sessions_used(worker) {
            return SessionRow::default();
        }
        let status = self.session_status(worker, slot);
        let (segment, worker) = self.place_of(worker);
        let row: SessionRow = seqlock::read_compact(segment.session_cell(worker, slot)).unwrap_or_default();
        SessionRow { status, ..row }
    }

    /// Both parts of the session's row.
    fn session_cell(&self, worker: usize, slot: usize) -> [&'static [AtomicU64]; 2] {
        [self.layout.session(worker, slot), self.layout.session_rest(worker, slot)]
            .map(|part| self.cell(part))
    }

    /// Returns the status of a session.
    pub fn session_status(&self, worker: usize, slot: usize) -> SessionStatus {
        if slot >= self.sessions_used(worker) {
            return SessionStatus::default();
        }
        let (segment, worker) = self.place_of(worker);
        SessionStatus::from_word(segment.load(segment.layout.session_status(worker, slot)))
    }

    /// Number of sessions since the start.
    pub fn sessions_begun(&self) -> u64 {
        self.load(Some(layout::SESSIONS_BEGUN))
    }

    /// Records that a client has terminated the server processes that a query finds. `now`: microseconds of CLOCK_MONOTONIC.
    pub fn note_mass_termination(&self, now: u64) {
        self.store(Some(layout::MASS_TERMINATION + 1), self.next_session_number());
        self.store(Some(layout::MASS_TERMINATION), now);
    }

    /// Returns a number above those of all sessions that existed at such a termination after this time, or else 0.
    pub fn sessions_at_mass_termination(&self, after: u64) -> u64 {
        if self.load(Some(layout::MASS_TERMINATION)) > after {
            self.load(Some(layout::MASS_TERMINATION + 1))
        } else {
            0
        }
    }

    /// Allocates a session number.
    pub fn next_session_number(&self) -> u64 {
        self.word(Some(layout::SESSIONS_BEGUN)).map_or(0, |word| word.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Returns the beginning of a session's last statement.
    pub fn session_statement(&self, worker: usize, slot: usize) -> String {
        let row: StatementRow = self.read(self.layout.session_statement(worker, slot));
        row.text.to_string()
    }

    /// Records the last statement of a session. Only for its worker.
    pub fn set_session_statement(&self, worker: usize, slot: usize, text: &[u8]) {
        seqlock::write_text(self.cell(self.layout.session_statement(worker, slot)), text);
    }

    /// Returns the fingerprint of the last statement that a session has begun; 0: unknown.
    pub fn session_fingerprint(&self, worker: usize, slot: usize) -> u64 {
        self.load(self.layout.session_fingerprint(worker, slot))
    }

    /// Records the fingerprint of the statement that a session begins. Only for its worker.
    #[inline]
    pub fn set_session_fingerprint(&self, worker: usize, slot: usize, fingerprint: u64) {
        self.store(self.layout.session_fingerprint(worker, slot), fingerprint);
    }

    /// Counts the sessions with rows that match.
    ///
    /// Of two processes that each write a row and then count, at least one sees the other's row.
    pub fn count_sessions(&self, is_such: impl Fn(&SessionRow) -> bool) -> u64 {
        fence(Ordering::SeqCst);
        let is_there = |worker: usize, slot: usize| {
            self.session_status(worker, slot) != SessionStatus::WaitForConnection
                && is_such(&self.session(worker, slot))
        };
        let of_worker =
            |worker| (0..self.sessions_used(worker)).filter(|slot| is_there(worker, *slot)).count() as u64;
        (0..self.all_workers()).map(of_worker).sum()
    }

    /// Writes a session's row. Only for its worker.
    pub fn set_session(&self, worker: usize, slot: usize, row: &SessionRow) {
        self.use_up_to(self.layout.sessions_used(worker), slot, self.sizes.sessions_per_worker);
        seqlock::write_compact(self.session_cell(worker, slot), row);
        self.store(self.layout.session_cancel_pid(worker, slot), u64::from(row.cancel_pid.cast_unsigned()));
        self.set_session_status(worker, slot, row.status);
    }

    /// Writes only the status of a session: one store, cheap enough for each statement. Only for its worker.
    pub fn set_session_status(&self, worker: usize, slot: usize, status: SessionStatus) {
        self.store(self.layout.session_status(worker, slot), status as u64);
    }

    /// Sets a status of waiting, with the statement that waits. Only for the session's worker.
    pub fn set_session_wait(&self, worker: usize, slot: usize, status: SessionStatus, row: &WaitRow) {
        self.write(self.layout.session_wait(worker, slot), row);
        self.set_session_status(worker, slot, status);
    }

    /// Returns the statement that waits, if the status of the session is one of a wait.
    pub fn session_wait(&self, worker: usize, slot: usize) -> WaitRow {
        match self.session_status(worker, slot).is_waiting() {
            true => self.read(self.layout.session_wait(worker, slot)),
            false => WaitRow::default(),
        }
    }

    /// Returns the row of a pooled connection; empty if the slot was never used.
    pub fn pool(&self, worker: usize, pool: usize, node: NodeId) -> PoolRow {
        match pool < self.pools_used(worker, node) {
            true => {
                let (segment, worker) = self.place_of(worker);
                segment.read(segment.layout.pool(worker, pool, node))
            }
            false => PoolRow::default(),
        }
    }

    /// Returns the first fields of each connection row of a worker and node.
    pub fn pool_heads(&self, worker: usize, node: NodeId) -> impl Iterator<Item = PoolHead> + use<> {
        let used = self.pools_used(worker, node);
        let (segment, worker) = self.place_of(worker);
        let rows = segment.cell(segment.layout.pools(worker, node, used));
        rows.chunks_exact(seqlock::size::<PoolRow>()).map(|row| seqlock::read(row).unwrap_or_default())
    }

    /// Number of connection rows that a worker has ever written for a node; the rows after them are empty.
    pub fn pools_used(&self, worker: usize, node: NodeId) -> usize {
        let (segment, worker) = self.place_of(worker);
        segment.used(segment.layout.pools_used(worker, node), segment.sizes.pools_per_worker)
    }

    /// Writes the row of a pooled connection. Only for its worker.
    pub fn set_pool(&self, worker: usize, pool: usize, node: NodeId, row: &PoolRow) {
        self.use_up_to(self.layout.pools_used(worker, node), pool, self.sizes.pools_per_worker);
        self.write(self.layout.pool(worker, pool, node), row);
    }

    /// Calls `visit` with the worker and the row of each connection to a node, including those being opened.
    ///
    /// Of two processes that each write a row and then count, at least one sees the other's row.
    ///
    /// The programs before an upgrade have their own pools, so their connections are exempt here.
    pub fn for_each_connection(&self, node: NodeId, mut visit: impl FnMut(usize, &PoolRow)) {
        fence(Ordering::SeqCst);
        for worker in 0..self.all_workers() {
            for pool in 0..self.pools_used(worker, node) {
                let mut row = self.pool(worker, pool, node);
                row.is_exempt |= worker >= self.sizes.workers;
                if !row.user.as_str().is_empty() {
                    visit(worker, &row);
                }
            }
        }
    }

    /// Finds the node on which a backend process with this ID serves a pooled connection. If several nodes
    /// have one, the lowest node number wins.
    pub fn node_of_process(&self, pid: i32) -> Option<NodeId> {
        let is_its =
            |worker, node| self.pool_heads(worker, node).any(|connection| connection.backend_pid == pid);
        (0..self.sizes.nodes).find(|node| (0..self.sizes.workers).any(|worker| is_its(worker, *node)))
    }

    /// Finds the worker and slot of the session that has this cancel key.
    pub fn find_by_cancel_key(&self, pid: i32, key: &[u8]) -> Option<(usize, usize)> {
        let wanted = u64::from(pid.cast_unsigned());
        let slots = |worker| (0..self.sessions_used(worker)).map(move |slot| (worker, slot));
        let all = (0..self.sizes.workers).flat_map(slots);
        all.filter(|(worker, slot)| self.load(self.layout.session_cancel_pid(*worker, *slot)) == wanted).find(
            |(worker, slot)| {
                let row = self.session(*worker, *slot);
                // An empty key: the session has none yet. Constant time, since the key is a secret.
                row.cancel_pid == pid && !row.key().is_empty() && bool::from(row.key().ct_eq(key))
            },
        )
    }

    /// Returns the counters of a worker for a node.
    #[inline]
    pub fn counters(&self, worker: usize, node: NodeId) -> NodeCounters {
        NodeCounters::new(self.cell(self.layout.counters(worker, node)))
    }

    /// Sums a node's counters over all workers, including replaced ones.
    pub fn node_totals(&self, node: NodeId) -> Totals {
        let mut totals = Totals::default();
        (0..self.sizes.workers).for_each(|worker| totals.add(&self.counters(worker, node)));
        totals
    }

    /// Clears all rows of a dead worker except its counters. Only for the supervisor, after it has reaped the
    /// worker and before it starts the next one, so that there is no other writer.
    pub fn clear_worker(&self, worker: usize) {
        self.set_worker(worker, &WorkerRow::default());
        self.set_drained_hold(worker, 0);
        self.set_drained_pause(worker, 0);
        self.clear_snapshot_lock(worker);
        self.clear_rule_counts(worker);
        self.clear_memory_use(worker);
        let at_work = |slot: usize| self.session_status(worker, slot) == SessionStatus::ExecuteCommand;
        if (0..self.sessions_used(worker)).any(at_work) {
            // The outcome of the statements that it was running is unknown.
            self.mark_uncertain(&[Written::AllDatabases], clock::monotonic_micros());
        }
        for slot in 0..self.sessions_used(worker) {
            self.set_session(worker, slot, &SessionRow::default());
        }
        for node in 0..self.sizes.nodes {
            for pool in 0..self.pools_used(worker, node) {
                self.clear::<PoolRow>(self.layout.pool(worker, pool, node));
            }
        }
    }

    /// Resets probes that a dead replication check has left half written. Only for the supervisor.
    pub fn repair_probes(&self) {
        for id in (0..self.sizes.nodes).filter(|id| self.torn(self.layout.probe(*id))) {
            self.set_probe(id, Probe::default());
        }
    }

    /// Resets health check statistics that a dead process has left half written. Only for the supervisor.
    pub fn repair_health(&self, id: NodeId) {
        if self.torn(self.layout.health(id)) {
            self.set_health(id, &HealthRow::default());
        }
    }

    pub(super) fn increment_generation(&self) {
        if let Some(word) = self.word(Some(layout::GENERATION)) {
            word.fetch_add(1, Ordering::Release);
        }
    }

    pub(super) fn word(&self, place: Option<usize>) -> Option<&'static AtomicU64> {
        self.words.get(place?)
    }

    pub(super) fn cell(&self, place: Option<Range<usize>>) -> &'static [AtomicU64] {
        place.and_then(|range| self.words.get(range)).unwrap_or(&[])
    }

    pub(super) fn load(&self, place: Option<usize>) -> u64 {
        self.word(place).map_or(0, |word| word.load(Ordering::Acquire))
    }

    pub(super) fn store(&self, place: Option<usize>, value: u64) {
        if let Some(word) = self.word(place) {
            word.store(value, Ordering::Release);
        }
    }

    pub(super) fn read<T: ShmEncode + Default>(&self, place: Option<Range<usize>>) -> T {
        seqlock::read(self.cell(place)).unwrap_or_default()
    }

    pub(super) fn write<T: ShmEncode>(&self, place: Option<Range<usize>>, value: &T) {
        seqlock::write(self.cell(place), value);
    }

    /// Resets a row, unless it was never written: rows below the highest used one may still be untouched
    /// memory.
    fn clear<T: ShmEncode + Default>(&self, place: Option<Range<usize>>) {
        if seqlock::version(self.cell(place.clone())) != 0 {
            self.write(place, &T::default());
        }
    }

    /// Number of session rows that a worker has ever written; the rows after them are empty.
    pub fn sessions_used(&self, worker: usize) -> usize {
        let (segment, worker) = self.place_of(worker);
        segment.used(segment.layout.sessions_used(worker), segment.sizes.sessions_per_worker)
    }

    // Bounded by the sizes, so that a corrupt word cannot make a reader loop forever.
    fn used(&self, place: Option<usize>, most: usize) -> usize {
        usize::try_from(self.load(place)).unwrap_or(usize::MAX).min(most)
    }

    fn use_up_to(&self, place: Option<usize>, index: usize, most: usize) {
        if index < most && index as u64 >= self.load(place) {
            self.store(place, index as u64 + 1);
        }
    }

    fn torn(&self, place: Option<Range<usize>>) -> bool {
        seqlock::is_torn(self.cell(place))
    }
}

/// Maps anonymous memory, or that of a file, which another program may have created.
pub(super) fn map(words: usize, file: Option<&OwnedFd>, writable: bool) -> io::Result<&'static [AtomicU64]> {
    let bytes = words.checked_mul(size_of::<AtomicU64>()).and_then(NonZeroUsize::new);
    let bytes = bytes.ok_or(io::ErrorKind::OutOfMemory)?;
    let access = if writable { ProtFlags::PROT_READ | ProtFlags::PROT_WRITE } else { ProtFlags::PROT_READ };
    let flags = MapFlags::MAP_SHARED | MapFlags::MAP_NORESERVE;
    // SAFETY: a new mapping at an address the kernel chooses touches no memory in use.
    let start = unsafe {
        match file {
            Some(file) => mmap(None, bytes, access, flags, file, 0)?,
            None => mmap_anonymous(None, bytes, access, flags)?,
        }
    };
    // SAFETY: the mapping is page-aligned, `words` words long, zeroed (a valid AtomicU64) and never
    // unmapped. All processes access it through atomics only, and nothing writes to a read-only mapping: only
    // functions for workers of this program write. The file never shrinks.
    Ok(unsafe { std::slice::from_raw_parts(start.as_ptr().cast::<AtomicU64>(), words) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::PgRole;

    fn segment() -> Segment {
        Segment::create(Sizes {
            workers: 2,
            sessions_per_worker: 3,
            pools_per_worker: 3,
            nodes: 2,
            ..Sizes::default()
        })
        .unwrap()
    }

    #[test]
    fn last_statement_replaces_longer_one() {
        let segment = segment();
        segment.set_session_statement(0, 1, &[b'x'; 1000]);
        assert_eq!(segment.session_statement(0, 1), "x".repeat(128));
        for text in ["SELECT 1 + 1", "SELECT 1", "é", ""] {
            segment.set_session_statement(0, 1, text.as_bytes());
            assert_eq!(segment.session_statement(0, 1), text);
        }
    }

    #[test]
    fn node_changes_are_stored_and_increment_generation() {
        let segment = segment();
        assert_eq!(segment.node(0), NodeRow::default());
        segment.set_status(1, NodeStatus::Down, "connection refused", 5);
        segment.set_primary(Some(0), 6);
        assert_eq!(segment.generation(), 2);
        let probe = Probe { pg_role: PgRole::Standby, lag_bytes: Some(7), ..Probe::default() };
        segment.set_probe(1, probe);
        segment.set_probe(1, Probe { at: 9, ..probe });
        segment.set_primary(Some(0), 8);
        assert_eq!(segment.generation(), 3);
        let node = segment.node(1);
        assert_eq!(
            (node.status, node.reason.as_str(), node.changed_at),
            (NodeStatus::Down, "connection refused", 5)
        );
        assert_eq!((node.is_primary, node.probe.at, segment.node(0).changed_at), (false, 9, 6));
        assert!(segment.node(0).is_primary);
        assert_eq!(segment.node(2), NodeRow::default());
        segment.set_detached(0, "detached", 9);
        assert_eq!((segment.node(0).status, segment.node(0).detached_by_operator), (NodeStatus::Down, true));
        segment.set_primary(None, 10);
        assert!(segment.node(0).detached_by_operator && !segment.node(1).detached_by_operator);
        segment.set_status(0, NodeStatus::Up, "", 11);
        assert!(!segment.node(0).detached_by_operator);
    }

    #[test]
    fn weight_survives_status_changes_of_the_node() {
        let segment = segment();
        assert_eq!(segment.weight(1), None);
        for weight in [0.0, 2.5, 100_000_000.0] {
            segment.set_weight(1, Some(weight));
            segment.set_status(1, NodeStatus::Down, "gone", 5);
            assert_eq!((segment.weight(1), segment.weight(0)), (Some(weight), None));
        }
        segment.set_weight(1, None);
        assert_eq!((segment.weight(1), segment.weight(7)), (None, None));
    }

    #[test]
    fn cached_results_survive_first_connection_but_not_node_loss() {
        use NodeStatus::{Down, Up, Waiting};
        let segment =
            Segment::create(Sizes { nodes: 1, results_in_memcached: true, ..Sizes::default() }).unwrap();
        for (status, outdates) in [(Waiting, true), (Up, false), (Down, true), (Up, true)] {
            let before = segment.commits();
            segment.set_status(0, status, "", 1);
            assert_eq!(segment.commits() > before, outdates, "{status:?}");
        }
    }

    #[test]
    fn detaches_and_reattaches_of_a_node_are_counted() {
        use NodeStatus::{Down, Quarantine, Up, Waiting};
        let segment = segment();
        for (status, out, back) in [
            (Waiting, 0, 0),
            (Up, 0, 0),
            (Down, 1, 0),
            (Down, 1, 0),
            (Waiting, 1, 1),
            (Up, 1, 1),
            (Quarantine, 1, 1),
        ] {
            segment.set_status(0, status, "", 1);
            let node = segment.node(0);
            assert_eq!((node.detach_count, node.reattach_count), (out, back), "{status:?}");
        }
        segment.set_status(0, Up, "", 1);
        segment.set_detached(0, "", 1);
        assert_eq!(segment.node(0).detach_count, 2);
    }

    #[test]
    fn cancel_key_requires_matching_pid_and_secret() {
        let segment = segment();
        let mut row = SessionRow::default();
        row.set_key(-3, &[1, 2, 3, 4]);
        segment.set_session(1, 2, &row);
        row.set_key(-3, &[9; 32]);
        segment.set_session(0, 1, &row);
        assert_eq!(segment.find_by_cancel_key(-3, &[1, 2, 3, 4]), Some((1, 2)));
        assert_eq!(segment.find_by_cancel_key(-3, &[9; 32]), Some((0, 1)));
        for (pid, key) in [(-3, &[1, 2, 3][..]), (4, &[1, 2, 3, 4]), (0, &[]), (-3, &[])] {
            assert_eq!(segment.find_by_cancel_key(pid, key), None);
        }
        segment.clear_worker(1);
        assert_eq!(segment.find_by_cancel_key(-3, &[1, 2, 3, 4]), None);
    }

    #[test]
    fn pool_head_has_first_fields_of_pool_row() {
        let segment = segment();
        let row = PoolRow { session_plus_1: 3, backend_pid: -4, major: 5, ..PoolRow::default() };
        segment.set_pool(1, 1, 0, &row);
        let heads = || segment.pool_heads(1, 0).collect::<Vec<_>>();
        let head = PoolHead { session_plus_1: 3, backend_pid: -4 };
        assert_eq!(heads(), [PoolHead::default(), head]);
        assert_eq!(segment.pool(1, 1, 0), row);
    }

    #[test]
    fn backend_pid_is_found_on_its_node() {
        let segment = segment();
        segment.set_pool(1, 2, 1, &PoolRow { backend_pid: 70, ..PoolRow::default() });
        segment.set_pool(0, 0, 0, &PoolRow { backend_pid: 71, ..PoolRow::default() });
        assert_eq!([70, 71, 72].map(|pid| segment.node_of_process(pid)), [Some(1), Some(0), None]);
    }

    #[test]
    fn session_status_is_updated_without_the_row() {
        let segment = segment();
        segment.set_session(0, 0, &SessionRow { user: "ann".into(), ..SessionRow::default() });
        segment.set_session_status(0, 0, SessionStatus::ExecuteCommand);
        let row = segment.session(0, 0);
        assert_eq!((row.status, row.user.as_str()), (SessionStatus::ExecuteCommand, "ann"));
    }

    #[test]
    fn counters_are_summed_and_survive_the_worker() {
        let segment = segment();
        segment.counters(0, 1).select.fetch_add(2, Ordering::Relaxed);
        segment.counters(1, 1).select.fetch_add(3, Ordering::Relaxed);
        segment.counters(1, 1).error.fetch_add(1, Ordering::Relaxed);
        segment.counters(7, 7).select.fetch_add(100, Ordering::Relaxed);
        segment.clear_worker(1);
        assert_eq!(segment.node_totals(1), Totals { select: 5, error: 1, ..Totals::default() });
        assert_eq!(segment.node_totals(0), Totals::default());
    }

    /// Resident size of the segment in bytes.
    fn resident(segment: &Segment) -> usize {
        let start = format!("{:x}-", segment.words.as_ptr().addr());
        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let own = maps.lines().skip_while(|line| !line.starts_with(&start));
        let rss = own.filter_map(|line| line.strip_prefix("Rss:")).next().unwrap();
        rss.trim().trim_end_matches(" kB").parse::<usize>().unwrap() * 1024
    }

    #[test]
    fn unused_rows_take_no_physical_memory() {
        let segment = Segment::create(Sizes {
            workers: 4,
            sessions_per_worker: 2500,
            pools_per_worker: 10_000,
            nodes: 11,
            catalog_entries: 10_000,
            tables: 10_000,
            adaptive_words: 16,
            ..Sizes::default()
        })
        .unwrap();
        assert!(segment.bytes() > 50_000_000);
        segment.set_session(2, 1, &SessionRow::default());
        segment.set_pool(2, 3, 1, &PoolRow { backend_pid: 7, ..PoolRow::default() });
        for worker in 0..4 {
            assert_eq!(segment.pool(worker, 9_999, 1), PoolRow::default());
            segment.clear_worker(worker);
            segment.clear_worker(worker);
        }
        assert_eq!(segment.pool(2, 3, 1), PoolRow::default());
        assert_eq!(segment.find_by_cancel_key(5, b"x"), None);
        assert!(resident(&segment) < 100_000, "{}", resident(&segment));
    }
}
