//! The client sessions, including those of the programs before an upgrade.

use std::sync::atomic::{AtomicU64, Ordering, fence};

use subtle::ConstantTimeEq;

use super::former::{Versioned, WithFormer};
use super::region::{Allocator, CompactRow, Entries, Grid, Row, Table, Word, record, region};
use super::rows::{SessionRow, SessionStatus, StatementRow, WaitRow};
use super::seqlock;
use base::sys::random;

/// Words of a compact `SessionRow` that lie next to the other rows; only long names need more.
const ROW_HEAD: usize = 25;

record! {
    /// The parts that each session uses.
    struct Slot {
        status: Word<SessionStatus>,
        cancel_pid: Word<i32>,
        row: CompactRow<SessionRow, ROW_HEAD>,
        statement: Row<StatementRow>,
        fingerprint: Word,
    }
}

record! {
    /// The parts that most sessions never touch, and that therefore take no memory.
    struct RareParts {
        rest_of_row: [AtomicU64; seqlock::compact_size::<SessionRow>() - ROW_HEAD],
        wait: Row<WaitRow>,
    }
}

region! {
    /// The sessions of one program.
    pub(super) struct SessionTables(sizes) {
        /// Number of slots that each worker has ever written.
        used: Table<Word> = [sizes.workers],
        slots: Grid<Slot> = [sizes.workers, sizes.slots_per_worker()],
        rare: Grid<RareParts> = [sizes.workers, sizes.slots_per_worker()],
    }
}

impl Versioned for SessionTables {
    const NAME: &str = "sessions";
    const VERSION: u32 = 2;
    const DECLARE: fn(&mut Allocator) -> Self = Self::declare;
}

region! {
    /// The client sessions. Each is written by its worker.
    pub struct SessionRegion(_, tables: WithFormer<SessionTables>) {
        /// The source of session numbers.
        sessions_begun: &'static Word,
        /// Time of the last mass termination (see `note_mass_termination`), and the next session number at that time.
        terminated_at: &'static Word,
        terminated_below: &'static Word,
    }
}

impl SessionRegion {
    /// Returns a session's row; empty if the slot was never used.
    pub fn get(&self, worker: usize, slot: usize) -> SessionRow {
        let Some(it) = self.used_slots(worker).get(slot) else { return SessionRow::default() };
        let Some(rare) = self.rare(worker).get(slot) else { return SessionRow::default() };
        SessionRow { status: it.status.get(), ..it.row.get(&rare.rest_of_row) }
    }

    /// Returns the status of a session.
    pub fn status(&self, worker: usize, slot: usize) -> SessionStatus {
        self.used_slots(worker).with(slot, |it| it.status.get())
    }

    /// Number of session rows that a worker has ever written; the rows after them are empty.
    pub fn used(&self, worker: usize) -> usize {
        self.used_slots(worker).len()
    }

    /// Number of sessions since the start.
    pub fn begun(&self) -> u64 {
        self.sessions_begun.get()
    }

    /// Allocates a session number.
    pub fn next_number(&self) -> u64 {
        self.sessions_begun.increment()
    }

    /// Begins the session numbers at random. Members in containers have equal process IDs, so the number must make a
    /// session ID unique.
    pub fn randomize_numbers(&self) {
        self.sessions_begun.set((random::uniform() * 1e12) as u64);
    }

    /// Records that a client has terminated the server processes that a query finds. `now`: microseconds of CLOCK_MONOTONIC.
    pub fn note_mass_termination(&self, now: u64) {
        self.terminated_below.set(self.next_number());
        self.terminated_at.set(now);
    }

    /// Returns the next session number as of the last mass termination; 0 if there was none since `after`.
    pub fn at_mass_termination(&self, after: u64) -> u64 {
        if self.terminated_at.get() > after { self.terminated_below.get() } else { 0 }
    }

    /// Returns the beginning of a session's last statement.
    pub fn statement(&self, worker: usize, slot: usize) -> String {
        let (tables, worker) = self.tables.find(worker);
        tables.slots.of(worker).with(slot, |it| it.statement.get().text.to_string())
    }

    /// Records the last statement of a session. Only for its worker.
    pub fn set_statement(&self, worker: usize, slot: usize, text: &[u8]) {
        self.own_slots(worker).with(slot, |it| seqlock::write_text(it.statement.cell(), text));
    }

    /// Returns the fingerprint of the last statement that a session has begun; 0: unknown.
    pub fn fingerprint(&self, worker: usize, slot: usize) -> u64 {
        self.own_slots(worker).with(slot, |it| it.fingerprint.get())
    }

    /// Records the fingerprint of the statement that a session begins. Only for its worker.
    #[inline]
    pub fn set_fingerprint(&self, worker: usize, slot: usize, fingerprint: u64) {
        self.own_slots(worker).with(slot, |it| it.fingerprint.set(fingerprint));
    }

    /// Counts the sessions with rows that match.
    ///
    /// Of two processes that each write a row and then count, at least one sees the other's row.
    pub fn count(&self, is_such: impl Fn(&SessionRow) -> bool) -> u64 {
        fence(Ordering::SeqCst);
        let is_there = |worker: usize, slot: usize| {
            self.status(worker, slot) != SessionStatus::WaitForConnection && is_such(&self.get(worker, slot))
        };
        let of_worker = |worker| (0..self.used(worker)).filter(|slot| is_there(worker, *slot)).count() as u64;
        (0..self.tables.all_workers()).map(of_worker).sum()
    }

    /// Writes a session's row. Only for its worker.
    pub fn set(&self, worker: usize, slot: usize, row: &SessionRow) {
        let Some(it) = self.own_slots(worker).get(slot) else { return };
        if slot >= self.used(worker) {
            self.tables.own.used.with(worker, |used| used.set(slot as u64 + 1));
        }
        self.tables.own.rare.of(worker).with(slot, |rare| it.row.set(&rare.rest_of_row, row));
        it.cancel_pid.set(row.cancel_pid);
        it.status.set(row.status);
    }

    /// Writes only the status of a session: one store, cheap enough for each statement. Only for its worker.
    #[inline]
    pub fn set_status(&self, worker: usize, slot: usize, status: SessionStatus) {
        self.own_slots(worker).with(slot, |it| it.status.set(status));
    }

    /// Sets a waiting status, with the statement that waits. Only for the session's worker.
    pub fn set_wait(&self, worker: usize, slot: usize, status: SessionStatus, row: &WaitRow) {
        self.tables.own.rare.of(worker).with(slot, |rare| rare.wait.set(row));
        self.set_status(worker, slot, status);
    }

    /// Returns the waiting statement; an empty row if the session is not waiting.
    pub fn wait(&self, worker: usize, slot: usize) -> WaitRow {
        if self.status(worker, slot).is_waiting() {
            self.rare(worker).with(slot, |rare| rare.wait.get())
        } else {
            WaitRow::default()
        }
    }

    /// Finds the worker and slot of the session that has this cancel key.
    pub fn find_by_cancel_key(&self, pid: i32, key: &[u8]) -> Option<(usize, usize)> {
        let slots = |worker| {
            let all = self.used_slots(worker).iter().enumerate();
            all.filter(move |(_, it)| it.cancel_pid.get() == pid).map(move |(slot, _)| (worker, slot))
        };
        (0..self.tables.sizes.workers).flat_map(slots).find(|(worker, slot)| {
            let row = self.get(*worker, *slot);
            // An empty key: the session has none yet. Constant time, since the key is a secret.
            row.cancel_pid == pid && !row.key().is_empty() && bool::from(row.key().ct_eq(key))
        })
    }

    #[inline]
    fn own_slots(&self, worker: usize) -> Table<Slot> {
        self.tables.own.slots.of(worker)
    }

    fn used_slots(&self, worker: usize) -> Table<Slot> {
        let (tables, worker) = self.tables.find(worker);
        tables.slots.of(worker).up_to(tables.used.with(worker, Word::get))
    }

    fn rare(&self, worker: usize) -> Table<RareParts> {
        let (tables, worker) = self.tables.find(worker);
        tables.rare.of(worker)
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
    fn last_statement_replaces_longer_one() {
        let segment = segment();
        segment.sessions.set_statement(0, 1, &[b'x'; 1000]);
        assert_eq!(segment.sessions.statement(0, 1), "x".repeat(128));
        for text in ["SELECT 1 + 1", "SELECT 1", "é", ""] {
            segment.sessions.set_statement(0, 1, text.as_bytes());
            assert_eq!(segment.sessions.statement(0, 1), text);
        }
    }

    #[test]
    fn cancel_key_requires_matching_pid_and_secret() {
        let segment = segment();
        let mut row = SessionRow::default();
        row.set_key(-3, &[1, 2, 3, 4]);
        segment.sessions.set(1, 2, &row);
        row.set_key(-3, &[9; 32]);
        segment.sessions.set(0, 1, &row);
        assert_eq!(segment.sessions.find_by_cancel_key(-3, &[1, 2, 3, 4]), Some((1, 2)));
        assert_eq!(segment.sessions.find_by_cancel_key(-3, &[9; 32]), Some((0, 1)));
        for (pid, key) in [(-3, &[1, 2, 3][..]), (4, &[1, 2, 3, 4]), (0, &[]), (-3, &[])] {
            assert_eq!(segment.sessions.find_by_cancel_key(pid, key), None);
        }
        segment.clear_worker(1);
        assert_eq!(segment.sessions.find_by_cancel_key(-3, &[1, 2, 3, 4]), None);
    }

    #[test]
    fn session_status_is_updated_without_the_row() {
        let segment = segment();
        segment.sessions.set(0, 0, &SessionRow { user: "ann".into(), ..SessionRow::default() });
        segment.sessions.set_status(0, 0, SessionStatus::ExecuteCommand);
        let row = segment.sessions.get(0, 0);
        assert_eq!((row.status, row.user.as_str()), (SessionStatus::ExecuteCommand, "ann"));
    }
}
