//! Group lock for `snapshot_isolation`: snapshots and commits exclude each other across all workers.
//!
//! A session that enters gets a turn. The parity of its number is the kind: the session gets the newest turn
//! if that has the same kind, else the next one. It may begin when no earlier turn of the other kind is left,
//! so neither kind waits for more than one turn of the other.
//!
//! Each worker publishes the turns of its own sessions and writes no words of other workers; the supervisor
//! clears those of a dead worker, so a crash cannot leave the lock held. `admitted` returns waiting sessions
//! that may go on, `take_workers_to_wake` the workers that have such sessions.

use std::sync::atomic::Ordering::SeqCst;

use super::Generation;
use super::region::{Entries, Table, Word, record, region};
use base::types::SessionSlot;

/// Kind of operation for which the lock is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockMode {
    /// A transaction takes its snapshot on all nodes.
    Snapshot = 0,
    /// A transaction with writes is committed on all nodes.
    Commit = 1,
}

/// Number of kinds; the parity of a turn is its kind.
const KINDS: usize = 2;

/// The lock as seen by one worker, with its sessions that hold it or wait for it.
pub struct SnapshotLock {
    turns: SnapshotTurns,
    worker: usize,
    waiters: Vec<Waiter>,
    workers_to_wake: Vec<usize>,
}

struct Waiter {
    session: SessionSlot,
    turn: u64,
    holds_lock: bool,
    /// Ticks waited, and the number of ticks after which the session gives up its turn for a new one.
    waited: u32,
    tick_limit: u32,
}

impl SnapshotLock {
    /// Creates the lock for a worker without sessions in it.
    pub fn new(turns: SnapshotTurns, worker: usize) -> SnapshotLock {
        SnapshotLock { turns, worker, waiters: Vec::new(), workers_to_wake: Vec::new() }
    }

    /// Takes the lock for a session. If it returns false, the session waits until `admitted` returns it.
    pub fn acquire(&mut self, session: SessionSlot, mode: LockMode) -> bool {
        match self.waiters.iter().find(|visitor| visitor.session == session) {
            Some(visitor) if kind(visitor.turn) == mode as usize => return visitor.holds_lock,
            Some(_) => self.release(session),
            None => {}
        }
        self.take_turn(session, mode);
        self.try_grant(session)
    }

    /// Returns the mode in which the session holds the lock.
    pub fn mode(&self, session: SessionSlot) -> Option<LockMode> {
        let visitor = self.waiters.iter().find(|visitor| visitor.session == session && visitor.holds_lock)?;
        Some(if kind(visitor.turn) == LockMode::Commit as usize {
            LockMode::Commit
        } else {
            LockMode::Snapshot
        })
    }

    /// True if the session waits for the lock.
    pub fn is_waiting(&self, session: SessionSlot) -> bool {
        self.waiters.iter().any(|visitor| visitor.session == session && !visitor.holds_lock)
    }

    /// Releases the lock, or stops waiting for it.
    pub fn release(&mut self, session: SessionSlot) {
        let Some(at) = self.waiters.iter().position(|visitor| visitor.session == session) else { return };
        self.waiters.swap_remove(at);
        if self.publish() {
            self.find_workers_to_wake();
        }
    }

    /// True if no session holds or awaits the lock and no worker is to be woken.
    pub fn is_unused(&self) -> bool {
        self.waiters.is_empty() && self.workers_to_wake.is_empty()
    }

    /// Returns a waiting session that now holds the lock.
    pub fn next_granted(&mut self) -> Option<SessionSlot> {
        if self.waiters.iter().all(|visitor| visitor.holds_lock) {
            return None;
        }
        let first = self.first();
        let waits = |visitor: &&Waiter| !visitor.holds_lock && may_begin(visitor.turn, first);
        let session = self.waiters.iter().find(waits)?.session;
        self.try_grant(session).then_some(session)
    }

    /// Resolves deadlocks with locks in the servers. Called once a second.
    ///
    /// A commit may wait in its server for a lock of another transaction. If that transaction's commit waits
    /// here behind snapshots, and these wait for the first commit, none can go on. So snapshots that have
    /// waited too long take a new turn and let commits pass. Their limit doubles each time, or slow commits
    /// would always overtake them.
    pub fn tick(&mut self) {
        let waits =
            |visitor: &&mut Waiter| !visitor.holds_lock && kind(visitor.turn) == LockMode::Snapshot as usize;
        let mut late = Vec::new();
        for visitor in self.waiters.iter_mut().filter(waits) {
            visitor.waited += 1;
            if visitor.waited > visitor.tick_limit {
                late.push((visitor.session, visitor.tick_limit.saturating_mul(2)));
            }
        }
        for (session, patience) in late {
            self.release(session);
            self.take_turn(session, LockMode::Snapshot);
            self.waiters
                .iter_mut()
                .filter(|one| one.session == session)
                .for_each(|one| one.tick_limit = patience);
        }
    }

    /// Returns the workers that have had sessions to admit since the last call.
    pub fn take_workers_to_wake(&mut self) -> Vec<usize> {
        std::mem::take(&mut self.workers_to_wake)
    }

    /// Takes a turn. The turn is published first and is valid only if it was still the newest afterwards; so
    /// each session with a later turn has seen it.
    fn take_turn(&mut self, session: SessionSlot, mode: LockMode) {
        let newest = self.turns.newest;
        self.waiters.push(Waiter { session, turn: 0, holds_lock: false, waited: 0, tick_limit: 1 });
        let mut was_late = false;
        loop {
            let seen = newest.load(SeqCst);
            let turn = turn_after(seen, mode);
            if let Some(visitor) = self.waiters.last_mut() {
                visitor.turn = turn;
            }
            self.publish();
            let counts = if turn == seen {
                newest.load(SeqCst) == turn
            } else {
                newest.compare_exchange(seen, turn, SeqCst, SeqCst).is_ok()
            };
            if counts {
                break;
            }
            was_late = true;
        }
        if was_late {
            // Another session may have waited for a turn that was published but not taken.
            self.find_workers_to_wake();
        }
    }

    fn try_grant(&mut self, session: SessionSlot) -> bool {
        let first = self.first();
        let Some(visitor) = self.waiters.iter_mut().find(|visitor| visitor.session == session) else {
            return false;
        };
        visitor.holds_lock = may_begin(visitor.turn, first);
        let is_in = visitor.holds_lock;
        if is_in {
            self.publish();
        }
        is_in
    }

    /// Publishes the earliest turns held and awaited by this worker. Returns true if they have changed.
    fn publish(&self) -> bool {
        let lowest = |wanted: usize, all: bool| {
            let such = self.waiters.iter().filter(|one| kind(one.turn) == wanted && (all || !one.holds_lock));
            such.map(|one| one.turn).min().unwrap_or(0)
        };
        let values = [lowest(0, true), lowest(1, true), lowest(0, false), lowest(1, false)];
        let mut has_changed = false;
        for (word, value) in self.turns.words(self.worker).zip(values) {
            // Only this worker writes these words.
            if word.load(SeqCst) != value {
                word.store(value, SeqCst);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Records the other workers that have waiting sessions which may now go on.
    fn find_workers_to_wake(&mut self) {
        let first = self.first();
        for (worker, turns) in
            self.turns.workers.iter().enumerate().filter(|(worker, _)| *worker != self.worker)
        {
            let awaited = turns.awaited.iter().map(|word| word.load(SeqCst));
            let is_free = awaited.filter(|turn| *turn > 0).any(|turn| may_begin(turn, first));
            if is_free && !self.workers_to_wake.contains(&worker) {
                self.workers_to_wake.push(worker);
            }
        }
    }

    /// Returns the earliest turn of each kind over all workers.
    fn first(&self) -> [u64; KINDS] {
        let mut first = [u64::MAX; KINDS];
        for turns in self.turns.workers {
            for (first, word) in first.iter_mut().zip(&turns.taken) {
                *first = match word.load(SeqCst) {
                    0 => *first,
                    turn => turn.min(*first),
                };
            }
        }
        first
    }
}

record! {
    /// The earliest turns of the sessions of one worker, by kind; 0: none.
    struct WorkerTurns {
        /// Turns that are held or awaited.
        taken: [Word; KINDS],
        awaited: [Word; KINDS],
    }
}

region! {
    /// Shared state of the [`SnapshotLock`].
    pub struct SnapshotTurns(sizes, generation: Generation) {
        newest: &'static Word,
        workers: Table<WorkerTurns> = [sizes.workers],
    }
}

impl SnapshotTurns {
    /// True if the worker is committing, or was when it died: the transaction may be on some nodes only.
    pub fn is_committing(&self, worker: usize) -> bool {
        self.workers.with(worker, |turns| {
            let [taken, awaited] =
                [&turns.taken, &turns.awaited].map(|it| it[LockMode::Commit as usize].load(SeqCst));
            taken > 0 && taken != awaited
        })
    }

    fn words(&self, worker: usize) -> impl Iterator<Item = &Word> {
        self.workers.get(worker).into_iter().flat_map(|turns| turns.taken.iter().chain(&turns.awaited))
    }

    /// Releases the turns of a dead worker.
    pub(super) fn clear(&self, worker: usize) {
        let mut was_there = false;
        for word in self.words(worker) {
            was_there |= word.swap(0, SeqCst) > 0;
        }
        if was_there {
            self.generation.increment();
        }
    }
}

fn kind(turn: u64) -> usize {
    usize::from(turn % 2 == 1)
}

/// Returns the turn for a session that enters while `newest` is the newest turn; 0 means no turn.
fn turn_after(newest: u64, mode: LockMode) -> u64 {
    match newest {
        0 => 2 + mode as u64,
        _ => newest + u64::from(kind(newest) != mode as usize),
    }
}

/// True if there is no earlier turn of the other kind.
fn may_begin(turn: u64, first: [u64; KINDS]) -> bool {
    first.iter().enumerate().all(|(of, first)| of == kind(turn) || *first > turn)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
    use std::time::{Duration, Instant};

    use super::LockMode::{Commit, Snapshot};
    use super::*;
    use crate::shm::{Segment, Sizes};

    fn gates(count: usize) -> Vec<SnapshotLock> {
        let sizes = Sizes { workers: count, sessions_per_worker: 4, ..Sizes::default() };
        let segment = Segment::create(sizes).unwrap();
        (0..count).map(|worker| SnapshotLock::new(segment.snapshot_turns, worker)).collect()
    }

    #[test]
    fn snapshots_wait_for_commits_and_commits_for_snapshots() {
        for (first, second) in [(Snapshot, Commit), (Commit, Snapshot)] {
            let mut gates = gates(3);
            assert!(
                gates[0].acquire(SessionSlot(1), first)
                    && gates[1].acquire(SessionSlot(1), first)
                    && gates[1].acquire(SessionSlot(2), first)
            );
            assert!(
                !gates[2].acquire(SessionSlot(7), second)
                    && !gates[2].acquire(SessionSlot(7), second)
                    && !gates[0].acquire(SessionSlot(2), second)
            );
            assert_eq!((gates[1].mode(SessionSlot(2)), gates[2].mode(SessionSlot(7))), (Some(first), None));
            assert_eq!(
                (gates[1].is_waiting(SessionSlot(2)), gates[2].is_waiting(SessionSlot(7))),
                (false, true)
            );
            gates[1].release(SessionSlot(1));
            gates[0].release(SessionSlot(1));
            assert_eq!((gates[0].next_granted(), gates[2].next_granted()), (None, None));
            assert_eq!((gates[0].take_workers_to_wake(), gates[1].take_workers_to_wake()), (vec![], vec![]));
            gates[1].release(SessionSlot(2));
            assert_eq!(gates[1].take_workers_to_wake(), [0, 2]);
            assert_eq!(
                (gates[0].next_granted(), gates[2].next_granted(), gates[2].next_granted()),
                (Some(SessionSlot(2)), Some(SessionSlot(7)), None)
            );
            assert!(gates[2].acquire(SessionSlot(7), second));
        }
    }

    #[test]
    fn new_sessions_do_not_overtake_waiting_ones() {
        let mut gates = gates(2);
        assert!(gates[0].acquire(SessionSlot(0), Snapshot));
        assert!(!gates[1].acquire(SessionSlot(0), Commit));
        assert!(!gates[0].acquire(SessionSlot(1), Snapshot), "the commit would starve");
        gates[0].release(SessionSlot(0));
        assert_eq!((gates[0].next_granted(), gates[1].next_granted()), (None, Some(SessionSlot(0))));
        assert!(!gates[1].acquire(SessionSlot(1), Commit), "the snapshot would starve");
        gates[1].release(SessionSlot(0));
        assert_eq!((gates[1].next_granted(), gates[0].next_granted()), (None, Some(SessionSlot(1))));
    }

    #[test]
    fn dead_worker_releases_the_lock() {
        let segment = Segment::create(Sizes { workers: 2, ..Sizes::default() }).unwrap();
        let mut gates = [0, 1].map(|worker| SnapshotLock::new(segment.snapshot_turns, worker));
        assert!(
            gates[0].acquire(SessionSlot(0), Commit)
                && !gates[1].acquire(SessionSlot(0), Snapshot)
                && !gates[0].acquire(SessionSlot(1), Commit)
        );
        assert!(segment.snapshot_turns.is_committing(0) && !segment.snapshot_turns.is_committing(1));
        let generation = segment.generation.get();
        segment.clear_worker(0);
        assert!(segment.generation.get() > generation, "waiting workers must notice");
        assert_eq!(gates[1].next_granted(), Some(SessionSlot(0)));
        // A worker that died while waiting has committed nothing.
        gates[0] = SnapshotLock::new(segment.snapshot_turns, 0);
        assert!(!gates[0].acquire(SessionSlot(0), Commit) && !segment.snapshot_turns.is_committing(0));
    }

    /// The first commit waits in its server for a lock that is released by the third session's commit.
    #[test]
    fn snapshots_waiting_long_let_commits_pass() {
        let mut gates = gates(3);
        assert!(
            gates[0].acquire(SessionSlot(0), Commit)
                && !gates[1].acquire(SessionSlot(0), Snapshot)
                && !gates[2].acquire(SessionSlot(0), Commit)
        );
        gates[1].tick();
        assert_eq!((gates[1].take_workers_to_wake(), gates[2].next_granted()), (vec![], None));
        gates[1].tick();
        assert_eq!(
            (gates[1].take_workers_to_wake(), gates[2].next_granted()),
            (vec![2], Some(SessionSlot(0)))
        );
        gates[2].release(SessionSlot(0));
        assert_eq!(gates[1].next_granted(), None);
        // The next snapshot to wait has a longer limit.
        assert!(!gates[2].acquire(SessionSlot(0), Commit));
        gates[1].tick();
        gates[1].tick();
        assert_eq!((gates[1].take_workers_to_wake(), gates[2].next_granted()), (vec![], None));
        gates[0].release(SessionSlot(0));
        assert_eq!(gates[1].next_granted(), Some(SessionSlot(0)));
    }

    /// Threads stand for processes. The kinds never overlap, and each gets through despite constant load from
    /// the other.
    #[test]
    fn kinds_exclude_each_other_without_starvation() {
        const WORKERS: usize = 6;
        let at_work = [AtomicI64::new(0), AtomicI64::new(0)];
        let passed = [AtomicU64::new(0), AtomicU64::new(0)];
        let end = Instant::now() + Duration::from_millis(300);
        let work = |mut gate: SnapshotLock, passage: LockMode| {
            let own = passage as usize;
            let other = 1 - passage as usize;
            // A busy machine needs longer.
            let is_behind = || passed.iter().any(|count| count.load(Ordering::SeqCst) <= 20);
            while Instant::now() < end || (is_behind() && end.elapsed() < Duration::from_secs(20)) {
                if !gate.acquire(SessionSlot(0), passage) {
                    while gate.next_granted().is_none() {
                        std::thread::yield_now();
                    }
                }
                at_work[own].fetch_add(1, Ordering::SeqCst);
                for _ in 0..20 {
                    assert_eq!(at_work[other].load(Ordering::SeqCst), 0);
                }
                at_work[own].fetch_sub(1, Ordering::SeqCst);
                passed[own].fetch_add(1, Ordering::SeqCst);
                gate.release(SessionSlot(0));
            }
        };
        std::thread::scope(|scope| {
            for (number, gate) in gates(WORKERS).into_iter().enumerate() {
                let passage = if number == 0 { Commit } else { Snapshot };
                scope.spawn(move || work(gate, passage));
            }
        });
        let [snapshots, commits] = passed.map(AtomicU64::into_inner);
        assert!(commits > 20 && snapshots > 20, "{snapshots} snapshots, {commits} commits");
    }
}
