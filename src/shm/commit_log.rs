//! The commit log: tells whether a standby or a cached result has the writes that a read must see.
//!
//! # Problem
//!
//! A client that was told of a commit expects its next read to see it. A standby may not have replayed the commit yet, and a
//! cached result may be older. The read may arrive in any worker, and reads of other tables should still use standbys and cache.
//!
//! # Commit numbers
//!
//! Asking the primary for its WAL position at each commit would cost a round trip. Instead, each commit gets a number before its
//! client is told of it. From time to time, a process reads the last number and then asks the primary for its position. All
//! commits up to that number lie before this position, so a standby that has replayed the position has them all.
//!
//! | State of a commit | Entered by | A read that needs the commit |
//! |---|---|---|
//! | numbered | [`CommitLog::note_commit`] | needs the primary, or its position |
//! | covered by a position | [`CommitLog::record_primary_position`] | needs the primary, or a standby that reports this position |
//! | on a standby | [`CommitLog::note_replayed`] | may run on that standby without a question |
//!
//! # Slots
//!
//! A slot has the number of the last commit that has raised it. A read needs the highest number in its slots.
//!
//! | Slot | Raised by | Needed by |
//! |---|---|---|
//! | a table | writes to the table | reads of the table |
//! | a database | DDL, and writes to unknown tables | all reads in the database |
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
//! 3. A read of `orders` needs commit 7. Its session takes number 9, and the primary answers with position 500.
//! 4. If the standby has replayed position 500, it has all commits up to 9. Otherwise the primary serves the read.
//!
//! # Why it is safe
//!
//! Three events have a fixed order: the server commits, the slots rise, the client is told. So a read that follows the
//! confirmation finds the number in its slots. And a position that is asked for after a number was read lies behind all commits
//! up to that number, even if they got their numbers in another order than they have in the WAL.
//!
//! Slots are chosen by a hash, and only rise. So a collision makes a read need a newer commit, never an older one. Words are read
//! and raised one by one, in an order that can only make a standby look older; the reasons are given at each place.
//!
//! Positions of different primaries cannot be compared. A new primary therefore resets all positions, and a standby counts
//! again only after it was seen to stream from that primary. Commit 1 stands for all writes before the start of pgbalancer.
//!
//! # Invariants
//!
//! Debug builds assert these. Each compares a word with one that rises earlier and is read later, so races cannot break it.
//!
//! * The number in a slot is at most that of the last write, which is at most the last commit number.
//! * Each slot that a commit raises or a read needs exists. A missing one would hide the write.
//! * A position or a standby covers only numbers that were given out. A higher one would cover future commits.
//!
//! # Assumptions and limits
//!
//! * Writes pass through pgbalancer, and `catalog` finds their tables or reports them as unknown. Writes through another
//!   member count only when the member channel has delivered them.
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

use foldhash::fast::FixedState;

use super::Generation;
use super::catalog::TableId;
use super::peers::{Change, ChangeMarkers};
use super::region::{Entries, Table, Word, record, region};
use crate::types::NodeId;

/// Time for which a statement abandoned by its client or worker may still run and commit: the server notices
/// the loss only when it sends the result. Until then no cached read of its tables is current.
const ABANDONED_MICROS: u64 = 300_000_000;

/// Number of slots of each kind for databases. With 1,000 databases, each shares its slots with one other on average.
const DATABASE_PLACES: usize = 1024;

/// The slots before this one are slot 0, those of the databases, and those of their newest commits.
pub(super) const FIRST_TABLE_PLACE: usize = 1 + 2 * DATABASE_PLACES;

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
        lsn: Word,
        /// The standby has all commits up to this one.
        commit: Word,
        /// Value of `primary_changes` when the standby was last seen to stream from the primary.
        followed_primary: Word,
        /// See [`CommitLog::replay_epoch`].
        epoch: Word,
        /// The position that the standby must reach next, and the last commit that it has then.
        goal_lsn: Word,
        goal_commit: Word,
    }
}

region! {
    /// Commit numbers, and how far tables and standbys have got. Written by any process.
    pub struct CommitLog(sizes, generation: Generation, markers: ChangeMarkers) {
        commits: &'static Word,
        /// Number of the last commit with writes; other numbers only mark a time.
        last_write: &'static Word,
        /// Newest known LSN of the primary, and the last commit that it covers together with all earlier ones.
        known_lsn: &'static Word,
        known_commits: &'static Word,
        /// Number of primary changes, including the first primary.
        primary_changes: &'static Word,
        /// Commit number before which a commit may not have waited for synchronous standbys.
        unconfirmed: &'static Word,
        standbys: Table<Standby> = [sizes.nodes],
        slots: Table<Slot> = [sizes.tables.saturating_add(FIRST_TABLE_PLACE)],
    }
}

impl CommitLog {
    /// Counts everything committed before the start as commit 1, to any table.
    pub(super) fn init(&self) {
        self.note_commit(&[Written::AllDatabases]);
    }

    /// Records the time of a write to a table.
    pub fn note_written(&self, table: Written<'_>, now_micros: u64) {
        self.slots.with(self.place(table), |slot| slot.written_at.raise(now_micros));
    }

    /// Time of the last write to a table, or to one that shares its slot; 0: never.
    pub fn written_at(&self, table: Written<'_>) -> u64 {
        self.slots.with(self.place(table), |slot| slot.written_at.get())
    }

    /// Records a commit with writes to these tables. Must be called before the client is told of it.
    pub fn note_commit(&self, tables: &[Written<'_>]) {
        let newest = tables.iter().filter_map(|written| match written {
            Written::Table(database, _) | Written::Database(database) => Some(newest_commit_place(database)),
            Written::AllDatabases => None,
        });
        let places = tables.iter().map(|table| self.place(*table)).chain(newest);
        self.note_commit_in(places.inspect(|place| self.markers.mark(Change::Commit(*place))));
    }

    pub(super) fn note_commit_in(&self, places: impl Iterator<Item = usize>) {
        let number = self.next_commit_number();
        self.last_write.raise(number);
        for place in places {
            self.slots.with(place, |slot| slot.commit.raise(number));
            debug_assert!(self.commit_of(place) >= number, "slot {place} lacks commit {number}");
        }
    }

    /// Allocates a commit number. Without a write, it stands for all that any node has shown until now.
    pub fn next_commit_number(&self) -> u64 {
        self.commits.increment()
    }

    /// Number of the last commit with writes, in any database.
    pub fn last_write(&self) -> u64 {
        self.issued(self.last_write.get())
    }

    /// Last commit number.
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

    /// Slot of a table, for callers that keep many of them.
    pub fn table_place(&self, table: Written<'_>) -> u64 {
        self.place(table) as u64
    }

    /// Records that a statement with writes to these tables was abandoned and may still take effect.
    pub fn mark_uncertain(&self, tables: &[Written<'_>], now_micros: u64) {
        for place in tables.iter().map(|table| self.place(*table)) {
            self.markers.mark(Change::Abandoned(place, self.mark_place_uncertain(place, now_micros)));
        }
    }

    /// Returns the end of the uncertainty.
    pub(super) fn mark_place_uncertain(&self, place: usize, now_micros: u64) -> u64 {
        let until_micros = now_micros.saturating_add(ABANDONED_MICROS);
        self.slots.with(place, |slot| slot.uncertain_until.raise(until_micros));
        until_micros
    }

    /// True if a read that saw all commits up to `commit` and began at `began_micros` is still current: no
    /// table in these slots has been written since.
    pub fn is_current(&self, places: impl Iterator<Item = u64>, commit: u64, began_micros: u64) -> bool {
        let is_current =
            |slot: &Slot| slot.commit.get() <= commit && slot.uncertain_until.get() < began_micros;
        places.chain([0]).all(|place| self.slots.get(place as usize).is_some_and(is_current))
    }

    /// Records that the primary was at `lsn` after `commits` had been read.
    pub fn record_primary_position(&self, commits: u64, lsn: u64) {
        // LSN first: a reader that sees the commit number then sees an LSN at least as new.
        self.known_lsn.raise(lsn);
        self.known_commits.raise(self.issued(commits));
    }

    /// Returns a commit number and an LSN that covers it and all earlier commits.
    pub fn known_position(&self) -> (u64, u64) {
        let commits = self.known_commits.get();
        // `forget_position` may have run between the two stores or loads. Every standby has reached LSN 0.
        match self.known_lsn.get() {
            0 => (0, 0),
            lsn => (commits, lsn),
        }
    }

    /// Counts a new primary, and resets the replayed positions, which belong to the WAL of the former one.
    pub(super) fn note_new_primary(&self) {
        self.primary_changes.increment();
        (0..self.standbys.len()).for_each(|node| self.reset_replayed(node));
    }

    /// Resets the known position, since a new primary may be at an older LSN.
    pub(super) fn forget_position(&self) {
        self.known_commits.set(0);
        self.known_lsn.set(0);
        for standby in self.standbys {
            standby.goal_commit.set(0);
            standby.goal_lsn.set(0);
        }
    }

    /// Records from which primary a node streams.
    pub(super) fn note_followed_primary(
        &self,
        node: NodeId,
        root: Option<u64>,
        primary: impl FnOnce() -> Option<NodeId>,
    ) {
        // Read first: if the primary changes meanwhile, the stored number is already outdated.
        let primaries = self.primary_changes.get();
        if root.is_some() && root == primary().map(|primary| primary as u64) {
            self.standbys.with(node, |standby| standby.followed_primary.set(primaries));
        }
    }

    /// True if the node's LSN can be compared with the primary's. Always true for the first primary, since
    /// only one WAL history is known then; later the node must have been seen to stream from the current
    /// primary.
    pub fn follows_primary(&self, node: NodeId) -> bool {
        let primaries = self.primary_changes.get();
        primaries <= 1 || self.standbys.with(node, |standby| standby.followed_primary.get()) == primaries
    }

    /// Records that a node has replayed up to `lsn`.
    pub fn note_replayed(&self, node: NodeId, lsn: u64) {
        let Some(standby) = self.standbys.get(node) else { return };
        if !self.follows_primary(node) {
            return;
        }
        let (commits, known) = self.known_position();
        standby.lsn.raise(lsn);
        if lsn >= known {
            standby.commit.raise(commits);
        }
        // A lagging node never has the newest position, so it keeps an older one as its goal. The words are read and
        // written in the order of the known position.
        let goal = standby.goal_commit.get();
        if lsn >= standby.goal_lsn.get() {
            standby.commit.raise(goal);
            standby.goal_lsn.raise(known);
            standby.goal_commit.raise(commits);
        }
        // The primary may have changed meanwhile.
        if !self.follows_primary(node) {
            self.reset_replayed(node);
        }
    }

    /// Returns a number that changes with each new primary. Positions are comparable only while it is the same.
    pub fn primary_changes(&self) -> u64 {
        self.primary_changes.get()
    }

    /// Records that a standby has all commits up to this one, as was proven at these [`CommitLog::primary_changes`].
    /// Waiting reads are retried.
    pub fn note_proven_commit(&self, node: NodeId, commit: u64, primary_changes: u64) {
        let is_valid = || self.primary_changes() == primary_changes && self.follows_primary(node);
        if is_valid() && commit > self.replayed(node).1 {
            self.standbys.with(node, |standby| standby.commit.raise(self.issued(commit)));
            if !is_valid() {
                self.reset_replayed(node);
            }
            self.generation.increment();
        }
    }

    /// Records that a commit which is written already may become visible without its synchronous standbys.
    pub fn note_unconfirmed_commit(&self) {
        self.unconfirmed.raise(self.commits() + 1);
    }

    /// Records that any later commit may do so, because a session or a role changes `synchronous_commit`.
    pub fn note_local_commits(&self) {
        if self.unconfirmed_commit() != u64::MAX {
            self.unconfirmed.raise(u64::MAX);
        }
    }

    /// Returns the commit number up to which synchronous replication promises nothing.
    pub fn unconfirmed_commit(&self) -> u64 {
        self.unconfirmed.get()
    }

    /// Returns the LSN that a node has replayed, and the last commit it is known to have.
    pub fn replayed(&self, node: NodeId) -> (u64, u64) {
        self.standbys.with(node, |standby| (standby.lsn.get(), self.issued(standby.commit.get())))
    }

    /// Resets the replayed position, since the node may be another server now or have older data.
    pub fn forget_replayed(&self, node: NodeId) {
        self.reset_replayed(node);
        self.standbys.with(node, |standby| standby.epoch.increment());
    }

    /// Returns a number that changes whenever the node may have lost data that it had shown.
    pub fn replay_epoch(&self, node: NodeId) -> u64 {
        self.standbys.with(node, |standby| standby.epoch.get())
    }

    /// Resets the replayed position of a node that keeps its data.
    fn reset_replayed(&self, node: NodeId) {
        if let Some(standby) = self.standbys.get(node) {
            standby.lsn.set(0);
            standby.commit.set(0);
        }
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
