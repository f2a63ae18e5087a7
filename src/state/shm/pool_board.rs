//! Tells the workers which of them have idle server connections, and which of them wait for one (`proxy/pool/moves/mod.rs`).
//!
//! All of it is a hint. A wrong word causes a useless message or a later one, never a connection for the wrong client: the
//! receiver of a connection compares its whole key.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicU64, Ordering, fence};

use super::encoding::row;
use super::region::{Cube, Entries, Grid, Row, Table, Word, record, region};
use base::types::NodeId;

/// Number of wants that a worker can show. It shows the oldest ones.
pub const MAX_WANTS: usize = 16;

/// Number of limits of a server whose refusals are told apart. The first is `max_connections`; users and databases share the rest.
const REFUSAL_PLACES: usize = 64;

/// Microseconds after which the wants of a worker count only if it has renewed them. A worker that hangs gets no connections.
const WANT_LIFETIME: u64 = 200_000;

row! {
    /// What the first session of a queue waits for. The hashes are explained in `proxy/pool/class.rs`.
    pub struct WantRow {
        pub node: u64,
        pub class: u64,
        /// The session may use a connection of this class.
        pub may_reuse: bool,
        /// Other new clients wait for the login of this one.
        pub comes_first: bool,
        /// Hash of its user and database.
        pub names: u64,
        /// The limit that it has reached, and the hash of the names that this limit counts.
        pub limit: u32,
        pub scope: u64,
        /// One bit for each user and database under that limit that must give up a connection.
        pub debtors: u64,
        /// No session of its queue was served for a while.
        pub is_at_standstill: bool,
    }
}

record! {
    struct Want {
        /// Start of the wait (CLOCK_MONOTONIC in microseconds); 0 if the entry is unused, or a worker has answered it.
        since: Word,
        row: Row<WantRow>,
    }
}

record! {
    struct WorkerWants {
        renewed_at: Word,
        count: Word,
    }
}

record! {
    /// The logins under one limit of a server since the last successful one (`proxy/pool/limits/eviction.rs`).
    struct FailedLogins {
        /// Time of the last failure; 0: none.
        failed_at: Word,
        /// 1 if a working connection was closed for them.
        has_got_room: Word,
    }
}

region! {
    /// Idle connections and wants. Each worker writes its own part; others only take an entry by an atomic exchange.
    pub struct PoolBoard(sizes) {
        /// No worker has a want after this time. The only word that a release reads while nobody waits.
        wanted_until: &'static Word,
        /// For each node: the time before which no worker tries whether a limit of the server still applies.
        next_probes: Table<Word> = [sizes.nodes],
        failed_logins: Grid<FailedLogins> = [sizes.nodes, REFUSAL_PLACES],
        /// For each node: the worker whose login exceeds the limits (`proxy/pool/limits/unproven_logins.rs`), plus 1; 0: none.
        extra_places: Table<Word> = [sizes.nodes],
        workers: Table<WorkerWants> = [sizes.workers],
        wants: Grid<Want> = [sizes.workers, MAX_WANTS],
        /// A `share_tag` with a number of connections (`proxy/pool/connections/worker_shares.rs`); 0 ends the list.
        shares: Grid<Word> = [sizes.workers, MAX_WANTS],
        /// For each row of `connections`: the class of the connection while it is idle, otherwise 0.
        idle: Cube<AtomicU64> = [sizes.workers, sizes.nodes, sizes.pools_per_worker],
        /// For each row that is in use: the class of the connection if further sessions may get it, otherwise 0.
        classes: Cube<AtomicU64> = [sizes.workers, sizes.nodes, sizes.pools_per_worker],
    }
}

/// A want of another worker.
#[derive(Clone, Debug)]
pub struct ForeignWant {
    pub worker: usize,
    pub since: u64,
    pub row: WantRow,
    index: usize,
}

/// Stands for a node and a class. The lowest 16 bits are free.
fn share_tag(node: NodeId, class: u64) -> u64 {
    (class ^ ((node as u64) << 8)) << u16::BITS
}

impl PoolBoard {
    /// Replaces the shares of a worker: each has a node, a class and a number of connections.
    pub fn set_shares(&self, worker: usize, mut shares: impl Iterator<Item = (NodeId, u64, u16)>) {
        for word in self.shares.of(worker) {
            word.set(
                shares.next().map_or(0, |(node, class, count)| share_tag(node, class) | u64::from(count)),
            );
        }
    }

    /// Returns a share of a worker; 0 if it shows none.
    pub fn share(&self, worker: usize, node: NodeId, class: u64) -> u16 {
        let tag = share_tag(node, class);
        let mut words = self.shares.of(worker).iter().map(Word::get).take_while(|word| *word != 0);
        words.find_map(|word| u16::try_from(word ^ tag).ok()).unwrap_or(0)
    }

    /// Returns the words in which a worker shows its idle connections to a node, by row.
    pub fn idle_words(&self, worker: usize, node: NodeId) -> &'static [AtomicU64] {
        self.idle.of(worker, node)
    }

    /// Returns the words with the classes of all connections of a worker to a node, by row. Those of empty rows mean nothing.
    pub fn class_words(&self, worker: usize, node: NodeId) -> &'static [AtomicU64] {
        self.classes.of(worker, node)
    }

    /// True if a worker may wait for a connection. `now`: CLOCK_MONOTONIC in microseconds, as all times here.
    #[inline]
    pub fn has_wants(&self, now: u64) -> bool {
        now < self.wanted_until.get()
    }

    /// Shows a want of a worker in this entry.
    pub fn set_want(&self, worker: usize, index: usize, since: u64, row: &WantRow) {
        self.wants.of(worker).with(index, |want| {
            want.since.set(0);
            want.row.set(row);
            want.since.set(since.max(1));
        });
    }

    /// Makes the first `count` entries of a worker valid for a while.
    pub fn renew_wants(&self, worker: usize, count: usize, now: u64) {
        self.workers.with(worker, |own| {
            own.count.set(count as u64);
            own.renewed_at.set(now);
        });
        if count > 0 && self.wanted_until.get() < now + WANT_LIFETIME / 2 {
            self.wanted_until.raise(now + WANT_LIFETIME);
        }
        // The search for idle connections follows. A release in between must see the want, or be seen by that search.
        fence(Ordering::SeqCst);
    }

    /// Returns the oldest want of another worker than `own` that `is_met` accepts, by its worker, start and row.
    pub fn oldest_want(
        &self,
        own: usize,
        now: u64,
        is_met: impl Fn(usize, u64, &WantRow) -> bool,
    ) -> Option<ForeignWant> {
        let mut oldest: Option<ForeignWant> = None;
        for (worker, wants) in self.workers.iter().enumerate() {
            if worker == own || wants.renewed_at.get().saturating_add(WANT_LIFETIME) < now {
                continue;
            }
            for (index, want) in self.wants.of(worker).up_to(wants.count.get()).iter().enumerate() {
                let since = want.since.get();
                if since != 0 && oldest.as_ref().is_none_or(|oldest| since < oldest.since) {
                    let row = want.row.get();
                    oldest = is_met(worker, since, &row)
                        .then_some(ForeignWant { worker, since, row, index })
                        .or(oldest);
                }
            }
        }
        oldest
    }

    /// Takes a want in order to answer it. False if another worker was faster, or if it has ended.
    pub fn take_want(&self, want: &ForeignWant) -> bool {
        let take = |entry: &Want| entry.since.compare_exchange(want.since, 0, AcqRel, Acquire).is_ok();
        self.wants.of(want.worker).with(want.index, take)
    }

    /// True for one worker in each `interval`, which then tries to log in to a node that has refused logins.
    pub fn take_probe(&self, node: NodeId, now: u64, interval: u64) -> bool {
        let take = |next: u64| (next <= now).then_some(now + interval);
        self.next_probes.with(node, |next| next.try_update(AcqRel, Acquire, take).is_ok())
    }

    /// Lets the next worker try at once, since the node has accepted such a login.
    pub fn allow_probe(&self, node: NodeId) {
        self.next_probes.with(node, |next| next.set(0));
    }

    /// Takes the one place above the limits of a node for a worker. Returns false if it is taken.
    pub fn take_extra_place(&self, node: NodeId, worker: usize) -> bool {
        self.extra_places.with(node, |it| it.compare_exchange(0, worker as u64 + 1, AcqRel, Acquire).is_ok())
    }

    /// Frees that place if this worker has it.
    pub fn free_extra_place(&self, node: NodeId, worker: usize) {
        self.extra_places.with(node, |it| _ = it.compare_exchange(worker as u64 + 1, 0, AcqRel, Acquire));
    }

    /// Records a failed login under a limit. `scope`: the hash of the names that this limit counts; 0 for all.
    pub fn note_failed_login(&self, node: NodeId, scope: u64, now: u64) {
        self.with_failed_logins(node, scope, |it| it.failed_at.set(now.max(1)));
    }

    /// Records that a connection under a limit was closed for a login.
    pub fn note_room(&self, node: NodeId, scope: u64) {
        self.with_failed_logins(node, scope, |it| it.has_got_room.set(1));
    }

    /// Forgets both, since a login under that limit has succeeded.
    pub fn note_successful_login(&self, node: NodeId, scope: u64) {
        self.with_failed_logins(node, scope, |it| {
            it.failed_at.set(0);
            it.has_got_room.set(0);
        });
    }

    /// True if a connection under a limit was closed for a login, and none has succeeded since.
    pub fn has_room(&self, node: NodeId, scope: u64) -> bool {
        self.with_failed_logins(node, scope, |it| it.has_got_room.get() != 0)
    }

    /// True if a login under a limit has failed after `since`, and none has succeeded since a connection was closed for one.
    pub fn has_failed_with_room(&self, node: NodeId, scope: u64, since: u64) -> bool {
        self.with_failed_logins(node, scope, |it| it.has_got_room.get() != 0 && it.failed_at.get() > since)
    }

    fn with_failed_logins<T: Default>(
        &self,
        node: NodeId,
        scope: u64,
        work: impl FnOnce(&FailedLogins) -> T,
    ) -> T {
        let place = if scope == 0 { 0 } else { 1 + scope as usize % (REFUSAL_PLACES - 1) };
        self.failed_logins.of(node).with(place, work)
    }

    /// Clears the part of a dead worker. `rows`: the number of rows that it has used for a node.
    pub(super) fn clear(&self, worker: usize, nodes: usize, rows: impl Fn(NodeId) -> usize) {
        self.workers.with(worker, |own| own.count.set(0));
        self.set_shares(worker, std::iter::empty());
        for node in 0..nodes {
            self.free_extra_place(node, worker);
            self.idle.of(worker, node).iter().take(rows(node)).for_each(|word| word.store(0, Relaxed));
        }
    }
}
