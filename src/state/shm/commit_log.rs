//! The commit log: tells whether a standby or a cached result has the writes that a read must see.
//!
//! # Problem
//!
//! A client that was told of a commit expects its next read to see it. A standby may not have replayed the commit yet, and a
//! cached result may be older. The read may arrive in any worker, and reads of other tables should still use standbys and cache.
//!
//! # Commit numbers
//!
//! Querying the primary for its WAL position at each commit would cost a round trip. Instead, each commit gets a number
//! before its client is told of it. From time to time, a process reads the last number and then queries the primary for its
//! position. All commits up to that number lie before this position, so a standby that has replayed the position has them
//! all.
//!
//! | State of a commit | Entered by | A read that needs the commit |
//! |---|---|---|
//! | numbered | [`CommitLog::note_commit`] | needs the primary, or its position |
//! | covered by a position | [`CommitLog::record_primary_position`] | needs the primary, or a standby that reports this position |
//! | on a standby | [`CommitLog::note_replayed`] | may run on that standby without a query for its position |
//!
//! # Slots
//!
//! A slot has the number of the last commit that has raised it. A read needs the highest number in its slots.
//! The code calls the index of a slot its *place*.
//!
//! | Slot | Raised by | Needed by |
//! |---|---|---|
//! | a table | writes to the table | reads of the table |
//! | a database | DDL, writes to unknown tables, and notifications | all reads in the database |
//! | newest commit of a database | all writes in the database | reads of unknown tables, and snapshots |
//! | all databases (slot 0) | writes that may reach other databases | all reads |
//!
//! A read that may reach other databases needs [`CommitLog::last_write`]. A slot also has the time of its last write, for
//! `dml_adaptive_global`, and the time until which an abandoned statement may still write, for the query cache.
//!
//! # Example
//!
//! 1. A standby has all commits up to 6. Commit 7 writes `orders` in the database `shop`, and commit 8 is DDL in `blog`.
//! 2. A read of `items` in `shop` needs neither commit, and runs on the standby.
//! 3. A read of `orders` needs commit 7, so it runs on the primary. In the background, its worker takes number 9, and the
//!    primary answers with position 500 (`proxy/pool/background/position_refresh.rs`).
//! 4. Once the standby reports position 500, it has all commits up to 9, and serves the reads of `orders` again.
//!
//! # Why it is safe
//!
//! Three events have a fixed order: the server commits, the slots rise, the client is told. So a read that follows the
//! confirmation finds the number in its slots. And a position that is queried after a number was read lies behind all commits
//! up to that number, even if they got their numbers in another order than they have in the WAL.
//!
//! Slots are chosen by a hash, and only rise. So a collision makes a read need a newer commit, never an older one. Words are read
//! and raised one by one, in an order that can only make a standby look older; the reasons are given at each place.
//!
//! Positions of different primaries cannot be compared. A new primary therefore resets all positions, and a standby counts
//! again only after it was seen on the timeline of that primary. Another postmaster at the primary's address counts as a new
//! primary, whether the replication check or the login of a worker finds it. Commit 1 stands for all writes before the start of pgbalancer.
//!
//! # Several servers behind one address
//!
//! A service of Kubernetes or a port of HAProxy gives each connection any of its standbys. So a position belongs to the server
//! that has reported it. The key is the node and the [`ServerStart`], which each connection reads at its login. A restarted
//! server is a new one, too. A read counts only the position of the server that its connection leads to (`proxy/pool/connections/servers.rs`).
//!
//! A node has room for `SERVERS_PER_NODE` servers. A new one takes the entry of a server that has not reported for
//! `SERVER_LIFETIME`. Without an entry a server has no position, so reads that need one go to the primary. A connection that may
//! not read the start time counts as one to the server of the replication check, unless the node is known to have several.
//!
//! # Invariants
//!
//! Debug builds assert these. Each compares a word with one that rises earlier and is read later, so races cannot break it.
//!
//! * The number in a slot is at most [`CommitLog::last_write`], which is at most the last commit number.
//! * Each slot that a commit raises or a read needs exists. A missing one would hide the write.
//! * A position or a standby covers only numbers that were given out. A higher one would cover future commits.
//!
//! # Assumptions and limits
//!
//! * Writes pass through pgbalancer, and `catalog` finds their tables or reports them as unknown. Writes through another
//!   member count only when the member channel has delivered them; `watchdog::member_writes` lets reads wait for that.
//! * Commits that a failover has lost stay lost: their numbers count as covered by the position of the new primary.
//!
//! # Constants
//!
//! | Constant | Value | Effect |
//! |---|---|---|
//! | `DATABASE_PLACES` | 1,024 | with 1,000 databases, each shares its slots with one other on average |
//! | `track_table_mutation_table_size` | 2,048 by default | slots for tables; collisions cost only reads on the primary and cache misses |
//! | `ABANDONED_MICROS` | 5 min | an assumption: an abandoned statement that commits later can leave a stale cached result |

use std::hash::{BuildHasher, Hash};
use std::sync::atomic::Ordering::{AcqRel, Acquire};

use foldhash::fast::FixedState;

use super::Generation;
use super::catalog::TableId;
use super::peers::{Change, ChangeMarkers};
use super::region::{Entries, Grid, Table, Word, record, region};
use base::sys::clock;
use base::types::NodeId;

/// Time for which a statement abandoned by its client or worker may still run and commit: the server notices
/// the loss only when it sends the result. Until then no cached read of its tables is current.
const ABANDONED_MICROS: u64 = 300_000_000;

/// Number of slots of each kind for databases. With 1,000 databases, each shares its slots with one other on average.
const DATABASE_PLACES: usize = 1024;

/// Index of the first table slot. Before it come slot 0, the database slots, and the slots for their newest
/// commits.
pub(super) const FIRST_TABLE_PLACE: usize = 1 + 2 * DATABASE_PLACES;

/// Servers behind the address of one node for which positions are kept.
const SERVERS_PER_NODE: usize = 16;

/// Microseconds after its last report for which a server counts as present.
const SERVER_LIFETIME: u64 = 10_000_000;

/// Key of the entry for a server with an unknown start time. 0 marks an unused entry.
const UNKNOWN_START: ServerStart = 1;

/// Identifies a running server: `pg_postmaster_start_time()` in microseconds since 1970.
pub type ServerStart = u64;

/// The data that a write may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written<'a> {
    /// One table of the database with this name.
    Table(&'a str, TableId),
    /// Any table or definition of the database with this name.
    Database(&'a str),
    /// Anything in any database.
    AllDatabases,
}

fn hash_below(value: impl Hash, count: usize) -> usize {
    (FixedState::default().hash_one(value) % count as u64) as usize
}

fn database_place(database: &str) -> usize {
    1 + hash_below(database, DATABASE_PLACES)
}

fn newest_commit_place(database: &str) -> usize {
    database_place(database) + DATABASE_PLACES
}

record! {
    /// The last writes to the tables or databases that share a slot.
    struct Slot {
        written_at: Word,
        commit: Word,
        /// Time until which an abandoned statement may still write.
        uncertain_until: Word,
    }
}

record! {
    /// What a standby has replayed.
    struct Standby {
        /// The [`ServerStart`]; 0 if the entry is unused.
        server: Word,
        /// Time of its last report (CLOCK_MONOTONIC in microseconds).
        reported_at: Word,
        lsn: Word,
        /// The standby has all commits up to this one.
        commit: Word,
        /// Value of `primary_changes` when the standby was last seen on the timeline of the primary.
        followed_primary: Word,
        /// The position that the standby must reach next, and the last commit that it has then.
        goal_lsn: Word,
        goal_commit: Word,
        /// Its last answer to the replication check while there are only standbys: reads that had ended before this commit number
        /// was taken have seen no WAL behind this position. Both outlast the server.
        answered_commit: Word,
        answered_lsn: Word,
    }
}

impl Standby {
    fn reset(&self) {
        self.lsn.set(0);
        self.commit.set(0);
    }

    fn is_present(&self, now_micros: u64) -> bool {
        self.server.get() != 0 && now_micros < self.reported_at.get().saturating_add(SERVER_LIFETIME)
    }
}

record! {
    /// What holds for all servers behind the address of a node.
    struct Address {
        /// The server that has answered the replication check last; 0: unknown.
        checked_server: Word,
        /// Time of the last login to another server than that, or to an unknown one (CLOCK_MONOTONIC in microseconds).
        other_login_at: Word,
        /// The server that all logins have reached; 0 before the first one, and `UNKNOWN_START` if there is no such server.
        only_server: Word,
        /// See [`CommitLog::replay_epoch`].
        epoch: Word,
    }
}

region! {
    /// Commit numbers, and how far tables and standbys have advanced. Written by any process.
    pub struct CommitLog(sizes, generation: Generation, markers: ChangeMarkers) {
        commits: &'static Word,
        /// Number of the last commit with writes; other numbers only mark a time.
        last_write: &'static Word,
        /// Newest known LSN of the primary, and the last commit that it covers together with all earlier ones.
        known_lsn: &'static Word,
        known_commits: &'static Word,
        /// Number of primary changes, including the first primary.
        primary_changes: &'static Word,
        /// The postmaster whose WAL the positions belong to; 0 if it is unknown, and `UNKNOWN_START` while it is being replaced.
        primary_server: &'static Word,
        /// Commit number before which a commit may not have waited for synchronous standbys.
        unconfirmed: &'static Word,
        /// Number of the last notification in each database. Only the statistics use it.
        notifications: Table<Word> = [1 + DATABASE_PLACES],
        addresses: Table<Address> = [sizes.nodes],
        standbys: Grid<Standby> = [sizes.nodes, SERVERS_PER_NODE],
        slots: Table<Slot> = [sizes.tables.saturating_add(FIRST_TABLE_PLACE)],
    }
}

impl CommitLog {
    /// Counts everything committed before the start as commit 1, to any table.
    pub(super) fn init(&self) {
        self.note_commit(&[Written::AllDatabases]);
    }

    /// Records the time of a write to a table. `dml_adaptive_global` routes reads by that time instead of by commit numbers.
    pub fn note_written(&self, table: Written<'_>, now_micros: u64) {
        self.slots.with(self.place(table), |slot| slot.written_at.raise(now_micros));
    }

    /// Time of the last write to a table, or to one that shares its slot; 0: never.
    pub fn written_at(&self, table: Written<'_>) -> u64 {
        self.slots.with(self.place(table), |slot| slot.written_at.get())
    }

    /// Records a commit with writes to these tables. This must happen before the client is told of the commit. Otherwise its
    /// next read, which may arrive in another worker, could be sent to a standby that lacks the write.
    pub fn note_commit(&self, tables: &[Written<'_>]) {
        // Each write also raises the newest commit of its database, which reads of unknown tables need.
        let newest = tables.iter().filter_map(|written| match written {
            Written::Table(database, _) | Written::Database(database) => Some(newest_commit_place(database)),
            Written::AllDatabases => None,
        });
        let places = tables.iter().map(|table| self.place(*table)).chain(newest);
        // Other pgbalancer instances (watchdog members) must learn of the write, too. The markers tell which slots to report
        // to them.
        self.note_commit_in(places.inspect(|place| self.markers.mark(Change::Commit(*place))));
    }

    /// Records a notification as a commit to all tables of its database.
    pub fn note_notification(&self, database: &str) {
        self.note_commit(&[Written::Database(database)]);
        let place = database_place(database);
        self.notifications.with(place, |last| last.raise(self.commit_of(place)));
    }

    /// Returns the commit number of the last notification in a database; 0 if there was none.
    pub fn last_notification(&self, database: &str) -> u64 {
        self.notifications.with(database_place(database), Word::get)
    }

    /// Like [`CommitLog::last_commit_in`], but only for the slots of single tables.
    pub fn last_table_commit_in(&self, places: &[u64]) -> u64 {
        let tables = places.iter().filter(|place| CommitLog::is_table_place(**place));
        tables.map(|place| self.commit_of(*place as usize)).max().unwrap_or(0)
    }

    /// Gives a commit its number, and raises these slots to that number.
    pub(super) fn note_commit_in(&self, places: impl Iterator<Item = usize>) {
        let number = self.next_commit_number();
        // `last_write` rises first, so that no reader finds a slot ahead of it.
        self.last_write.raise(number);
        for place in places {
            self.slots.with(place, |slot| slot.commit.raise(number));
            debug_assert!(self.commit_of(place) >= number, "slot {place} lacks commit {number}");
        }
    }

    /// Allocates a commit number. Callers also use a number without any write as a timestamp: a position of the primary that
    /// is queried afterwards covers all data that any node has shown until now.
    pub fn next_commit_number(&self) -> u64 {
        self.commits.increment()
    }

    /// Number of the last commit with writes, in any database.
    pub fn last_write(&self) -> u64 {
        self.issued(self.last_write.get())
    }

    /// Returns the last commit number that was given out.
    pub fn commits(&self) -> u64 {
        self.commits.get()
    }

    /// Number of the last commit with writes to a table, or to one that shares its slot.
    pub fn last_commit(&self, table: Written<'_>) -> u64 {
        self.commit_of(self.place(table))
    }

    /// Number of the last commit in these slots, or in the slot for all databases.
    pub fn last_commit_in(&self, places: &[u64]) -> u64 {
        places.iter().fold(self.commit_of(0), |last, place| last.max(self.commit_of(*place as usize)))
    }

    /// Number of the last commit that may have changed anything in a database.
    pub fn newest_commit(&self, database: &str) -> u64 {
        self.last_commit_in(&[newest_commit_place(database) as u64])
    }

    /// Returns the slots that a read of these tables depends on, for `last_commit_in` and `is_current`.
    pub fn places_of_read(&self, database: &str, tables: impl Iterator<Item = TableId>) -> Vec<u64> {
        let mut places = vec![database_place(database) as u64];
        places.extend(tables.map(|table| self.table_place(Written::Table(database, table))));
        places.sort_unstable();
        places.dedup();
        places
    }

    /// Returns the slots that a read of unknown tables of a database depends on, for `last_commit_in`.
    pub fn places_of_unknown_read(database: &str) -> Vec<u64> {
        vec![newest_commit_place(database) as u64]
    }

    /// True if the slot stands for single tables, and not for whole databases.
    pub fn is_table_place(place: u64) -> bool {
        place >= FIRST_TABLE_PLACE as u64
    }

    /// Returns the index of a table's slot, in the form that `is_current` and `last_commit_in` take.
    pub fn table_place(&self, table: Written<'_>) -> u64 {
        self.place(table) as u64
    }

    /// Called when a session gives up a running statement that writes to these tables, for example because its client has
    /// left. The server may still commit it, and nobody would report that commit. So cached results of these tables are not
    /// used for a while.
    pub fn mark_uncertain(&self, tables: &[Written<'_>], now_micros: u64) {
        for place in tables.iter().map(|table| self.place(*table)) {
            self.markers.mark(Change::Abandoned(place, self.mark_place_uncertain(place, now_micros)));
        }
    }

    /// Keeps cached reads of a slot from being current for `ABANDONED_MICROS`. Returns the end of that time.
    pub(super) fn mark_place_uncertain(&self, place: usize, now_micros: u64) -> u64 {
        let until_micros = now_micros.saturating_add(ABANDONED_MICROS);
        self.slots.with(place, |slot| slot.uncertain_until.raise(until_micros));
        until_micros
    }

    /// True if a cached result may still be used. Its read saw all commits up to `commit`, and began at `began_micros`. None
    /// of its slots may have a later commit, or an abandoned statement that could have committed after the read began.
    pub fn is_current(&self, places: impl Iterator<Item = u64>, commit: u64, began_micros: u64) -> bool {
        let is_current =
            |slot: &Slot| slot.commit.get() <= commit && slot.uncertain_until.get() < began_micros;
        places.chain([0]).all(|place| self.slots.get(place as usize).is_some_and(is_current))
    }

    /// Records that all commits up to the number `commits` lie before the WAL position `lsn`. The caller must have read that
    /// number before it queried the primary for the position.
    pub fn record_primary_position(&self, commits: u64, lsn: u64) {
        // LSN first: a reader that sees the commit number then sees an LSN at least as new.
        self.known_lsn.raise(lsn);
        self.known_commits.raise(self.issued(commits));
    }

    /// Returns a commit number and an LSN that covers it and all earlier commits.
    pub fn known_position(&self) -> (u64, u64) {
        let commits = self.known_commits.get();

        // A concurrent `forget_position` can leave a commit number together with LSN 0. Every standby has reached that LSN,
        // and would seem to have the commits, so such a pair must cover nothing.
        match self.known_lsn.get() {
            0 => (0, 0),
            lsn => (commits, lsn),
        }
    }

    /// Counts a new primary, and resets the replayed positions, which belong to the WAL of the former one.
    pub(super) fn note_new_primary(&self) {
        // The count rises before the reset. A concurrent `raise` then either sees the new count, or is undone by
        // the reset.
        self.primary_changes.increment();
        self.all_standbys().for_each(Standby::reset);
    }

    /// Resets the known position, since a new primary may be at an older LSN.
    pub(super) fn forget_position(&self) {
        self.known_commits.set(0);
        self.known_lsn.set(0);
        for standby in self.all_standbys() {
            standby.goal_commit.set(0);
            standby.goal_lsn.set(0);
        }
    }

    fn all_standbys(&self) -> impl Iterator<Item = &Standby> {
        (0..self.addresses.len()).flat_map(|node| self.standbys.of(node))
    }

    /// Returns the key of the server that has last answered the replication check, the regular query for the node's role and
    /// WAL position.
    #[inline]
    fn checked_server(&self, node: NodeId) -> ServerStart {
        self.addresses.with(node, |address| address.checked_server.get()).max(UNKNOWN_START)
    }

    /// Returns the server that has last answered the replication check, if its start time is known.
    pub fn identified_server(&self, node: NodeId) -> Option<ServerStart> {
        Some(self.checked_server(node)).filter(|server| *server != UNKNOWN_START)
    }

    /// Returns the postmaster whose WAL the positions belong to.
    pub(super) fn primary_server(&self) -> Option<ServerStart> {
        Some(self.primary_server.get()).filter(|server| *server != 0)
    }

    pub(super) fn set_primary_server(&self, server: Option<ServerStart>) {
        self.primary_server.set(server.unwrap_or(0));
    }

    /// Lets no server match until the next `set_primary_server`. So while the positions are being reset, the check cannot
    /// approve a standby of the former server, and no other worker can take the reset for complete.
    pub(super) fn unset_primary_server(&self) {
        self.primary_server.set(UNKNOWN_START);
    }

    /// True if clients reach another postmaster at the address of the primary than the kept connection of the replication
    /// check does.
    pub fn is_check_outdated(&self, primary: NodeId) -> bool {
        self.primary_server()
            .zip(self.identified_server(primary))
            .is_some_and(|(used, checked)| used != checked)
    }

    /// Records which server has answered the replication check.
    pub(super) fn note_checked_server(&self, node: NodeId, server: Option<ServerStart>) {
        self.addresses.with(node, |address| address.checked_server.set(server.unwrap_or(0)));
    }

    /// Records which server a new connection for clients has reached. It must be called before the connection is used,
    /// because `is_last_used_run` relies on knowing every server that clients may have written to.
    pub fn note_login(&self, node: NodeId, server: Option<ServerStart>) {
        let Some(address) = self.addresses.get(node) else { return };
        if server != Some(self.checked_server(node)) {
            address.other_login_at.raise(clock::monotonic_micros());
        }
        let reached = server.unwrap_or(UNKNOWN_START);
        if address
            .only_server
            .compare_exchange(0, reached, AcqRel, Acquire)
            .is_err_and(|first| first != reached)
        {
            address.only_server.set(UNKNOWN_START);
        }
    }

    /// True if no client can have used this node's server after a restart that followed the run `server`. A run lasts from
    /// one start of PostgreSQL to its shutdown. That run has answered a query which was sent at `asked_at`. The position of a
    /// clean shutdown covers all commits only if this holds: otherwise the server may have started again unnoticed, and
    /// confirmed more commits.
    pub fn is_last_used_run(&self, node: NodeId, server: ServerStart, asked_at: u64) -> bool {
        let Some(address) = self.addresses.get(node) else { return false };
        // A login during the first check finds no checked server yet, so it looks like a login to another one.
        self.checked_server(node) == server
            && (address.other_login_at.get() < asked_at || address.only_server.get() == server)
    }

    /// Returns the key under which the positions of a connection's server are stored. That is its start time. A connection
    /// that could not read the start time is assumed to lead to the server of the replication check, unless the node has
    /// several servers.
    #[inline]
    fn key_of(&self, node: NodeId, server: Option<ServerStart>) -> Option<ServerStart> {
        server.or_else(|| (!self.has_several_servers(node)).then(|| self.checked_server(node)))
    }

    #[inline]
    fn find(&self, node: NodeId, server: ServerStart) -> Option<&Standby> {
        self.standbys.of(node).iter().find(|standby| standby.server.get() == server)
    }

    /// Returns the entry of a server, and records that it has just reported. A new server takes over the entry that has been
    /// silent the longest. Returns `None` if all entries are in use, or if another process is taking over the same one.
    fn find_or_add(&self, node: NodeId, server: ServerStart) -> Option<&Standby> {
        let now = clock::monotonic_micros();
        if let Some(known) = self.find(node, server) {
            known.reported_at.set(now);
            return Some(known);
        }
        // Unused entries are the oldest.
        let oldest = self.standbys.of(node).iter().min_by_key(|standby| standby.reported_at.get())?;
        let reported_at = oldest.reported_at.get();
        // The exchange reserves the entry. The key is set last, so that the new server never shows the old server's
        // position.
        if oldest.is_present(now)
            || oldest.reported_at.compare_exchange(reported_at, now, AcqRel, Acquire).is_err()
        {
            return None;
        }
        oldest.server.set(0);
        oldest.reset();
        oldest.followed_primary.set(0);
        oldest.answered_commit.set(0);
        oldest.server.set(server);
        Some(oldest)
    }

    /// True if more than one server behind the address of the node has reported lately. That also follows a restart.
    pub fn has_several_servers(&self, node: NodeId) -> bool {
        let known = || self.standbys.of(node).iter().filter(|standby| standby.server.get() > UNKNOWN_START);
        // Most nodes never need the clock.
        if known().nth(1).is_none() {
            return false;
        }
        let now = clock::monotonic_micros();
        known().filter(|standby| standby.is_present(now)).nth(1).is_some()
    }

    /// True if a server behind the address of the node has lately reported a higher position than `lsn`. The pool leaves a
    /// server that keeps lagging at `lsn` only if there is such a better one.
    pub fn has_server_beyond(&self, node: NodeId, lsn: u64) -> bool {
        let now = clock::monotonic_micros();
        self.standbys.of(node).iter().any(|standby| standby.is_present(now) && standby.lsn.get() > lsn)
    }

    /// Called by the replication check, which regularly queries each node for its role and WAL position. `root` is the primary
    /// whose WAL the standby replays. If that is the current primary, the standby's positions can be compared with the primary's
    /// from now on.
    pub(super) fn note_followed_primary(
        &self,
        node: NodeId,
        root: Option<u64>,
        primary: impl FnOnce() -> Option<NodeId>,
    ) {
        // Read first: if the primary changes meanwhile, the stored number is already outdated.
        let primaries = self.primary_changes.get();
        if primary().is_some_and(|primary| root == Some(primary as u64) && !self.is_check_outdated(primary))
            && let Some(standby) = self.find_or_add(node, self.checked_server(node))
        {
            standby.followed_primary.set(primaries);
        }
    }

    /// True if a standby's LSN can be compared with that of the current primary. After a failover, a standby that still
    /// follows the old primary may have a higher LSN on another timeline, without having the new commits. So it must have
    /// been seen on the timeline of the current primary. Before the first failover, only one WAL history is known, and every
    /// standby counts.
    fn is_comparable(&self, standby: Option<&Standby>) -> bool {
        let primaries = self.primary_changes.get();
        primaries <= 1 || standby.is_some_and(|standby| standby.followed_primary.get() == primaries)
    }

    /// Records that the server of the replication check has replayed up to `lsn`.
    pub(crate) fn note_replayed(&self, node: NodeId, lsn: u64) {
        self.note_replayed_on(node, Some(self.checked_server(node)), lsn);
    }

    /// Records that a server has replayed up to `lsn`.
    pub fn note_replayed_on(&self, node: NodeId, server: Option<ServerStart>, lsn: u64) {
        let Some(standby) = self.key_of(node, server).and_then(|key| self.find_or_add(node, key)) else {
            return;
        };
        self.raise(standby, lsn);
    }

    /// Compares the stored replay positions of a node's servers with the newest position of the primary, and records the
    /// commits that follow from them. The next read then finds its commit number directly.
    pub fn update_commits(&self, node: NodeId) {
        for standby in self.standbys.of(node).iter().filter(|standby| standby.lsn.get() > 0) {
            self.raise(standby, standby.lsn.get());
        }
    }

    /// Records the replayed LSN of a standby, and derives the commits that the standby has.
    fn raise(&self, standby: &Standby, lsn: u64) {
        if !self.is_comparable(Some(standby)) {
            return;
        }
        let (commits, known) = self.known_position();
        standby.lsn.raise(lsn);
        if lsn >= known {
            standby.commit.raise(commits);
        }
        // Under constant writes, a lagging standby never reaches the newest position. So it keeps an older position
        // as its goal, and gets the commits of that goal on arrival. As in `record_primary_position`, the LSN is
        // written first and read last.
        let goal = standby.goal_commit.get();
        if lsn >= standby.goal_lsn.get() {
            standby.commit.raise(goal);
            standby.goal_lsn.raise(known);
            standby.goal_commit.raise(commits);
        }
        // If the primary has changed meanwhile, the values just stored belong to the WAL of the former primary.
        if !self.is_comparable(Some(standby)) {
            standby.reset();
        }
    }

    /// Returns a number that changes with each new primary. Positions are comparable only while it is the same.
    pub fn primary_changes(&self) -> u64 {
        self.primary_changes.get()
    }

    /// Records that the server of the replication check has all commits up to `commit`, which the caller has proven by other
    /// means than the primary's current position. Raises the generation, the number by which workers notice changes in shared
    /// memory, so that waiting reads are retried.
    ///
    /// `primary_changes` is the value of [`CommitLog::primary_changes`] at the time of the proof. A proof from before a
    /// change of the primary is ignored.
    pub fn note_proven_commit(&self, node: NodeId, commit: u64, primary_changes: u64) {
        let Some(standby) = self.find_or_add(node, self.checked_server(node)) else { return };
        let is_valid = || self.primary_changes() == primary_changes && self.is_comparable(Some(standby));
        if is_valid() && commit > standby.commit.get() {
            standby.commit.raise(self.issued(commit));
            // The primary may have changed between the check and the store.
            if !is_valid() {
                standby.reset();
            }
            self.generation.increment();
        }
    }

    /// Records the position that the server of the replication check has reported after `commit` was taken, while there are only
    /// standbys. Raises the generation, so that waiting reads are retried.
    pub fn note_answer(&self, node: NodeId, commit: u64, lsn: u64) {
        let Some(standby) = self.find_or_add(node, self.checked_server(node)) else { return };
        // A reader that sees the new commit number must see the new position, too.
        standby.answered_lsn.set(lsn);
        standby.answered_commit.raise(commit);
        self.generation.increment();
    }

    /// Returns a position that covers what this server has shown to the reads that had ended before `commit` was taken. `None`: it
    /// has not answered the replication check since.
    pub fn shown_by(&self, server: ServerStart, commit: u64) -> Option<u64> {
        let mut entries = self.all_standbys().filter(|standby| standby.server.get() == server);
        entries
            .find(|standby| standby.answered_commit.get() >= commit)
            .map(|standby| standby.answered_lsn.get())
    }

    /// Called when a cancel request is sent. It can end a commit's wait for synchronous standbys (`SyncRepWaitForLSN`), and
    /// that commit then becomes visible although no standby may have it.
    pub fn note_unconfirmed_commit(&self) {
        self.unconfirmed.raise(self.commits() + 1);
    }

    /// Records that any later commit may skip synchronous standbys, because a session or a role sets
    /// `synchronous_commit`.
    pub fn note_local_commits(&self) {
        if self.unconfirmed_commit() != u64::MAX {
            self.unconfirmed.raise(u64::MAX);
        }
    }

    /// Returns the commit number up to which a commit may have skipped the wait for synchronous standbys. A synchronous
    /// standby is not guaranteed to have such a commit.
    pub fn unconfirmed_commit(&self) -> u64 {
        self.unconfirmed.get()
    }

    /// Returns the LSN that the server of the replication check has replayed, and the last commit it is known to have.
    pub fn replayed(&self, node: NodeId) -> (u64, u64) {
        self.replayed_on(node, Some(self.checked_server(node)))
    }

    /// Returns the LSN that a server has replayed, and the last commit it is known to have.
    #[inline]
    pub fn replayed_on(&self, node: NodeId, server: Option<ServerStart>) -> (u64, u64) {
        let standby = self.key_of(node, server).and_then(|key| self.find(node, key));
        standby.map_or((0, 0), |standby| (standby.lsn.get(), self.issued(standby.commit.get())))
    }

    /// Resets the replayed positions, since the node may be another server now or have older data.
    pub fn forget_replayed(&self, node: NodeId) {
        self.standbys.of(node).iter().for_each(Standby::reset);
        self.addresses.with(node, |address| address.epoch.increment());
    }

    /// Returns a number that stays the same as long as a connection leads to the same server, and that server cannot have
    /// lost data that it has shown. `monotonic_reads` uses it to return to the node of the last read without a check.
    /// Returns `None` if it is unknown which of the node's servers is meant.
    #[inline]
    pub fn replay_epoch(&self, node: NodeId, server: Option<ServerStart>) -> Option<u64> {
        let epoch = self.addresses.with(node, |address| address.epoch.get());
        Some(self.key_of(node, server)?.wrapping_add(epoch.rotate_right(16)))
    }

    /// Number of slots for single tables.
    pub(super) fn table_slots(&self) -> usize {
        self.slots.len().saturating_sub(FIRST_TABLE_PLACE)
    }

    #[inline]
    fn commit_of(&self, place: usize) -> u64 {
        debug_assert!(place < self.slots.len(), "slot {place} does not exist");
        let commit = self.slots.with(place, |slot| slot.commit.get());
        debug_assert!(commit <= self.last_write(), "slot {place} is ahead of the last write");
        commit
    }

    /// Returns a commit number, and asserts that it was given out.
    #[inline]
    #[track_caller]
    fn issued(&self, commit: u64) -> u64 {
        debug_assert!(commit <= self.commits(), "commit {commit} is in the future");
        commit
    }

    /// Returns the slot for a write.
    ///
    /// The database only shifts the slots of tables. So the same tables share a slot in every database, and a copy of a
    /// database under another name behaves like the original.
    fn place(&self, written: Written<'_>) -> usize {
        match (written, self.table_slots()) {
            (Written::AllDatabases, _) => 0,
            (Written::Database(database), _) | (Written::Table(database, _), 0) => database_place(database),
            (Written::Table(database, table), count) => {
                FIRST_TABLE_PLACE + (hash_below(database, count) + hash_below(table, count)) % count
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{NodeStatus, PgRole, Probe, Segment, Sizes};

    fn segment(tables: usize) -> Segment {
        Segment::create(Sizes { nodes: 2, tables, ..Sizes::default() }).unwrap()
    }

    fn table(name: &str) -> Written<'static> {
        Written::Table("db", TableId::new("s", name))
    }

    #[test]
    fn login_during_the_first_check_belongs_to_the_checked_run() {
        for later_run in [Some(800), None] {
            let log = segment(1).commit_log;
            log.note_login(0, Some(700));
            log.note_checked_server(0, Some(700));
            assert!(log.is_last_used_run(0, 700, 1));
            log.note_login(0, later_run);
            log.note_login(0, Some(700));
            assert!(!log.is_last_used_run(0, 700, 1));
        }
    }

    #[test]
    fn reset_during_the_record_of_a_position_covers_no_commit() {
        let segment = segment(1);
        segment.commit_log.forget_position();
        segment.commit_log.known_commits.raise(7);
        assert_eq!(segment.commit_log.known_position(), (0, 0));
    }

    #[test]
    fn last_write_and_commit_are_kept_per_table() {
        let segment = segment(1000);
        segment.commit_log.note_written(table("a"), 7);
        segment.commit_log.note_written(table("a"), 5);
        let times =
            [table("a"), table("b"), Written::Table("other", TableId::new("s", "a")), Written::AllDatabases]
                .map(|table| segment.commit_log.written_at(table));
        assert_eq!(times, [7, 0, 0, 0]);
        let first = segment.commit_log.commits();
        assert_eq!(
            (
                first,
                segment.commit_log.last_commit(Written::AllDatabases),
                segment.commit_log.last_commit(table("a"))
            ),
            (1, 1, 0)
        );
        segment.commit_log.note_commit(&[table("a"), Written::AllDatabases]);
        segment.commit_log.note_commit(&[table("b")]);
        assert_eq!(
            [table("a"), table("b"), Written::AllDatabases]
                .map(|table| segment.commit_log.last_commit(table)),
            [2, 3, 2]
        );
        assert_eq!(segment.commit_log.commits(), 3);
    }

    #[test]
    fn read_is_current_until_one_of_its_tables_is_written() {
        let segment = segment(1000);
        let is_current = |commit, began| {
            segment.commit_log.is_current(
                [segment.commit_log.table_place(table("a"))].into_iter(),
                commit,
                began,
            )
        };
        let commit = segment.commit_log.commits();
        assert!(is_current(commit, 10) && !is_current(commit - 1, 10), "the start counts as a commit");
        segment.commit_log.note_commit(&[table("b")]);
        assert!(is_current(commit, 10));
        segment.commit_log.note_commit(&[table("a")]);
        assert!(!is_current(commit, 10) && is_current(segment.commit_log.commits(), 10));
        segment.commit_log.mark_uncertain(&[table("a")], 20);
        let over = ABANDONED_MICROS + 20;
        assert!(
            !is_current(segment.commit_log.commits(), over)
                && is_current(segment.commit_log.commits(), over + 1)
        );
        let commit = segment.commit_log.commits();
        segment.commit_log.note_commit(&[Written::AllDatabases]);
        assert!(!is_current(commit, 30), "any table");
        assert!(!segment.commit_log.is_current([5000].into_iter(), u64::MAX, u64::MAX), "no such place");
    }

    #[test]
    fn write_counts_only_for_the_databases_that_it_reaches() {
        let segment = segment(1000);
        let needed = |database| {
            let places = segment
                .commit_log
                .places_of_read(database, ["b"].into_iter().map(|name| TableId::new("s", name)));
            [segment.commit_log.last_commit_in(&places), segment.commit_log.newest_commit(database)]
        };
        for (written, expected) in [
            (table("a"), [[1, 2], [1, 1]]),
            (Written::Database("db"), [[3, 3], [1, 1]]),
            (Written::AllDatabases, [[4, 4], [4, 4]]),
        ] {
            segment.commit_log.note_commit(&[written]);
            assert_eq!(["db", "other"].map(needed), expected, "{written:?}");
        }
    }

    #[test]
    fn shared_slots_do_not_depend_on_the_name_of_the_database() {
        let segment = segment(2048);
        for number in 0..20_000 {
            let database = format!("db_{number}");
            let [first, second] = ["t", "other"].map(|table| {
                segment.commit_log.table_place(Written::Table(&database, TableId::new("s", table)))
            });
            assert_ne!(first, second, "{database}");
        }
    }

    #[test]
    fn tables_share_one_slot_without_configured_slots() {
        let segment = segment(0);
        segment.commit_log.note_written(table("a"), 7);
        assert_eq!(
            (
                segment.commit_log.written_at(table("b")),
                segment.commit_log.written_at(Written::Database("db"))
            ),
            (7, 7)
        );
    }

    #[test]
    fn node_has_commits_up_to_its_replayed_lsn() {
        let segment = segment(10);
        segment.commit_log.note_commit(&[table("a")]);
        segment.commit_log.record_primary_position(2, 100);
        assert_eq!(segment.commit_log.known_position(), (2, 100));
        segment.commit_log.note_replayed(1, 99);
        assert_eq!(segment.commit_log.replayed(1), (99, 0));
        segment.commit_log.note_replayed(1, 100);
        assert_eq!(segment.commit_log.replayed(1), (100, 2));
        segment.commit_log.note_replayed(1, 50);
        assert_eq!(segment.commit_log.replayed(1), (100, 2));
        segment.nodes.set_status(1, NodeStatus::Down, "gone", 1);
        assert_eq!(segment.commit_log.replayed(1), (0, 0), "it may come back with less");
        segment.nodes.set_probe(1, Probe { pg_role: PgRole::Standby, replay_lsn: 150, ..Probe::default() });
        assert_eq!(segment.commit_log.replayed(1), (150, 2));
        segment.nodes.set_probe(1, Probe { pg_role: PgRole::Primary, replay_lsn: 150, ..Probe::default() });
        assert_eq!(segment.commit_log.replayed(1), (0, 0));
        segment.nodes.set_primary(Some(0), 1);
        assert_eq!(segment.commit_log.known_position(), (0, 0));
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic = "commit 2 is in the future"]
    fn position_cannot_cover_a_future_commit() {
        segment(1).commit_log.record_primary_position(2, 100);
    }

    #[test]
    fn lagging_node_has_the_commits_of_older_positions() {
        let segment = segment(10);
        for (commit, has) in [(1, 0), (2, 0), (3, 1), (4, 1), (5, 3)] {
            segment.commit_log.record_primary_position(commit, 1000 + commit * 100);
            segment.commit_log.next_commit_number();
            segment.commit_log.note_replayed(1, 800 + commit * 100);
            assert_eq!(segment.commit_log.replayed(1).1, has);
        }
    }

    #[test]
    fn position_belongs_to_the_server_that_has_reported_it() {
        let log = segment(10).commit_log;
        log.note_replayed_on(1, Some(1000), 50);
        assert!(!log.has_several_servers(1));
        log.note_replayed_on(1, Some(2000), 70);
        let positions = [Some(1000), Some(2000), Some(3000), None].map(|server| log.replayed_on(1, server).0);
        assert_eq!(positions, [50, 70, 0, 0]);
        assert!(log.has_several_servers(1) && log.replay_epoch(1, None).is_none());
        (3000..3020).for_each(|server| log.note_replayed_on(1, Some(server), 90));
        assert_eq!(
            [1000, 3019].map(|server| log.replayed_on(1, Some(server)).0),
            [50, 0],
            "all entries are in use"
        );
    }

    #[test]
    fn another_postmaster_at_the_primary_voids_all_positions() {
        for is_found_by_login in [false, true] {
            let segment = segment(10);
            let round = |server, root| {
                let primary = Probe { pg_role: PgRole::Primary, server: Some(server), ..Probe::default() };
                let standby = Probe { pg_role: PgRole::Standby, replay_lsn: 200, root, ..Probe::default() };
                segment.nodes.set_probe(0, primary);
                segment.nodes.set_probe(1, standby);
                segment.commit_log.replayed(1).0
            };
            round(10, Some(0));
            segment.nodes.set_primary(Some(0), 1);
            segment.nodes.note_writable_server(0, 10);
            assert_eq!(round(10, Some(0)), 200);
            if is_found_by_login {
                segment.nodes.note_writable_server(0, 20);
                assert_eq!(round(10, Some(0)), 0, "the check still asks the former server");
            }
            assert_eq!(round(20, None), 0, "the standby is on another timeline");
            assert_eq!(round(20, Some(0)), 200);
        }
    }

    #[test]
    fn lsn_counts_only_if_node_follows_the_primary() {
        let segment = segment(10);
        segment.nodes.set_primary(Some(0), 1);
        let standby = |root| Probe { pg_role: PgRole::Standby, replay_lsn: 200, root, ..Probe::default() };
        segment.nodes.set_probe(1, standby(None));
        assert_eq!(segment.commit_log.replayed(1).0, 200, "only one WAL history is known");
        segment.nodes.set_primary(None, 2);
        segment.nodes.set_primary(Some(0), 3);
        segment.nodes.set_probe(1, standby(None));
        segment.commit_log.note_replayed(1, 300);
        assert_eq!(segment.commit_log.replayed(1).0, 0, "its primary is not known");
        segment.nodes.set_probe(1, standby(Some(7)));
        assert_eq!(segment.commit_log.replayed(1).0, 0, "it follows another primary");
        segment.nodes.set_probe(1, standby(Some(0)));
        segment.commit_log.note_replayed(1, 300);
        assert_eq!(segment.commit_log.replayed(1).0, 300);
        segment.nodes.set_primary(Some(1), 4);
        assert_eq!(segment.commit_log.replayed(1).0, 0);
    }
}
