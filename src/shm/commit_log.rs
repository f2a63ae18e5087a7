//! Last write and commit of each table, and what the standbys have replayed: prevents stale reads.
//!
//! By time: the last write of each table (`dml_adaptive_global`). By commit: each commit gets a number before
//! its client is told of it, and each table has the number of its last commit. The primary is asked for its
//! LSN from time to time; all commits up to the number read before the query lie at or before that LSN, and a
//! standby that has replayed it has them. Words are read and raised one by one, in an order that can only
//! make a standby look older; the reasons are given at each place.
#![forbid(unsafe_code)]

use std::hash::BuildHasher;
use std::sync::atomic::Ordering;

use foldhash::fast::FixedState;

use super::layout;
use super::peers::Change;
use super::segment::Segment;
use crate::sys::clock;
use crate::types::NodeId;

/// Time for which a statement abandoned by its client or worker may still run and commit: the server notices
/// the loss only when it sends the result. Until then no cached read of its tables is current.
const ABANDONED_MICROS: u64 = 300_000_000;

/// Words of a `replayed` row.
const EPOCH: usize = 3;
const GOAL_LSN: usize = 4;
const GOAL_COMMIT: usize = 5;

/// Database and table; `None`: any table of any database.
pub type WrittenTable<'a> = Option<(&'a str, &'a str)>;

impl Segment {
    /// Counts everything committed before the start as commit 1, to any table.
    pub(super) fn init_commit_log(&self) {
        self.store(Some(layout::STARTED_MICROS), clock::monotonic_micros());
        self.note_commit(&[None]);
    }

    /// Start time of the program (CLOCK_MONOTONIC in microseconds).
    pub fn started_micros(&self) -> u64 {
        self.load(Some(layout::STARTED_MICROS))
    }

    /// Records the time of a write to a table.
    pub fn note_written(&self, table: WrittenTable<'_>, now_micros: u64) {
        self.store_max(self.layout.written(self.place(table)), now_micros);
    }

    /// Time of the last write to a table, or to one that shares its slot; 0: never.
    pub fn written_at(&self, table: WrittenTable<'_>) -> u64 {
        self.load(self.layout.written(self.place(table)))
    }

    /// Records a commit with writes to these tables. Must be called before the client is told of it.
    pub fn note_commit(&self, tables: &[WrittenTable<'_>]) {
        let places = tables.iter().map(|table| self.place(*table));
        self.note_commit_in(places.inspect(|place| self.mark_change(Change::Commit(*place))));
    }

    pub(super) fn note_commit_in(&self, places: impl Iterator<Item = usize>) {
        let number = self.next_commit_number();
        self.store_max(Some(layout::LAST_WRITE), number);
        for place in places {
            self.store_max(self.layout.written(place).map(|at| at + 1), number);
        }
    }

    /// Allocates a commit number. Without a write, it stands for all that any node has shown until now.
    pub fn next_commit_number(&self) -> u64 {
        self.word(Some(layout::COMMITS)).map_or(0, |commits| commits.fetch_add(1, Ordering::AcqRel) + 1)
    }

    /// Number of the last commit with writes.
    pub fn last_write(&self) -> u64 {
        self.load(Some(layout::LAST_WRITE))
    }

    /// Last commit number.
    pub fn commits(&self) -> u64 {
        self.load(Some(layout::COMMITS))
    }

    /// Number of the last commit with writes to a table, or to one that shares its slot.
    pub fn last_commit(&self, table: WrittenTable<'_>) -> u64 {
        self.load(self.layout.written(self.place(table)).map(|at| at + 1))
    }

    /// Number of the last commit with writes to a table in these slots, or to any table.
    pub fn last_commit_in(&self, places: &[u64]) -> u64 {
        let commit = |place: u64| {
            let place = usize::try_from(place).ok();
            self.load(place.and_then(|place| self.layout.written(place)).map(|at| at + 1))
        };
        places.iter().copied().chain([0]).map(commit).max().unwrap_or(0)
    }

    /// Slot of a table, for callers that keep many of them.
    pub fn table_place(&self, table: WrittenTable<'_>) -> u64 {
        self.place(table) as u64
    }

    /// Records that a statement with writes to these tables was abandoned and may still take effect.
    pub fn mark_uncertain(&self, tables: &[WrittenTable<'_>], now_micros: u64) {
        for place in tables.iter().map(|table| self.place(*table)) {
            self.mark_change(Change::Abandoned(place, self.mark_place_uncertain(place, now_micros)));
        }
    }

    /// Returns the end of the uncertainty.
    pub(super) fn mark_place_uncertain(&self, place: usize, now_micros: u64) -> u64 {
        let until_micros = now_micros.saturating_add(ABANDONED_MICROS);
        self.store_max(self.layout.written(place).map(|at| at + 2), until_micros);
        until_micros
    }

    /// True if a read that saw all commits up to `commit` and began at `began_micros` is still current: no
    /// table in these slots has been written since.
    pub fn is_current(&self, places: impl Iterator<Item = u64>, commit: u64, began_micros: u64) -> bool {
        places.chain([0]).all(|place| {
            let at = usize::try_from(place).ok().and_then(|place| self.layout.written(place));
            at.is_some()
                && self.load(at.map(|at| at + 1)) <= commit
                && self.load(at.map(|at| at + 2)) < began_micros
        })
    }

    /// Records that the primary was at `lsn` after `commits` had been read.
    pub fn record_primary_position(&self, commits: u64, lsn: u64) {
        // LSN first: a reader that sees the commit number then sees an LSN at least as new.
        self.store_max(Some(layout::KNOWN_LSN), lsn);
        self.store_max(Some(layout::KNOWN_COMMITS), commits);
    }

    /// Returns a commit number and an LSN that covers it and all earlier commits.
    pub fn known_position(&self) -> (u64, u64) {
        let commits = self.load(Some(layout::KNOWN_COMMITS));
        (commits, self.load(Some(layout::KNOWN_LSN)))
    }

    /// Resets the known position, since a new primary may be at an older LSN.
    pub(super) fn forget_position(&self) {
        self.store(Some(layout::KNOWN_COMMITS), 0);
        self.store(Some(layout::KNOWN_LSN), 0);
        for node in 0..self.sizes().nodes {
            self.store(self.layout.replayed(node).map(|at| at + GOAL_COMMIT), 0);
            self.store(self.layout.replayed(node).map(|at| at + GOAL_LSN), 0);
        }
    }

    /// Records from which primary a node streams.
    pub(super) fn note_followed_primary(&self, node: NodeId, root: Option<u64>) {
        // Read first: if the primary changes meanwhile, the stored number is already outdated.
        let primaries = self.load(Some(layout::PRIMARY_CHANGES));
        if root.is_some() && root == self.primary().map(|primary| primary as u64) {
            self.store(self.layout.replayed(node).map(|at| at + 2), primaries);
        }
    }

    /// True if the node's LSN can be compared with the primary's. Always true for the first primary, since
    /// only one WAL history is known then; later the node must have been seen to stream from the current
    /// primary.
    pub fn follows_primary(&self, node: NodeId) -> bool {
        let primaries = self.load(Some(layout::PRIMARY_CHANGES));
        primaries <= 1 || self.load(self.layout.replayed(node).map(|at| at + 2)) == primaries
    }

    /// Records that a node has replayed up to `lsn`.
    pub fn note_replayed(&self, node: NodeId, lsn: u64) {
        if !self.follows_primary(node) {
            return;
        }
        let (commits, known) = self.known_position();
        self.store_max(self.layout.replayed(node), lsn);
        if lsn >= known {
            self.store_max(self.layout.replayed(node).map(|at| at + 1), commits);
        }
        // A lagging node never has the newest position, so it keeps an older one as its goal. The words are read and
        // written in the order of the known position.
        let word = |offset: usize| self.layout.replayed(node).map(|at| at + offset);
        let goal = self.load(word(GOAL_COMMIT));
        if lsn >= self.load(word(GOAL_LSN)) {
            self.store_max(word(1), goal);
            self.store_max(word(GOAL_LSN), known);
            self.store_max(word(GOAL_COMMIT), commits);
        }
        // The primary may have changed meanwhile.
        if !self.follows_primary(node) {
            self.reset_replayed(node);
        }
    }

    /// Returns the LSN that a node has replayed, and the last commit it is known to have.
    pub fn replayed(&self, node: NodeId) -> (u64, u64) {
        let at = self.layout.replayed(node);
        (self.load(at), self.load(at.map(|at| at + 1)))
    }

    /// Resets the replayed position, since the node may be another server now or have older data.
    pub fn forget_replayed(&self, node: NodeId) {
        self.reset_replayed(node);
        if let Some(epoch) = self.word(self.layout.replayed(node).map(|at| at + EPOCH)) {
            epoch.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Returns a number that changes whenever the node may have lost data that it had shown.
    pub fn replay_epoch(&self, node: NodeId) -> u64 {
        self.load(self.layout.replayed(node).map(|at| at + EPOCH))
    }

    /// Resets the replayed position of a node that keeps its data.
    pub(super) fn reset_replayed(&self, node: NodeId) {
        let at = self.layout.replayed(node);
        self.store(at, 0);
        self.store(at.map(|at| at + 1), 0);
    }

    fn store_max(&self, place: Option<usize>, value: u64) {
        if let Some(word) = self.word(place) {
            word.fetch_max(value, Ordering::AcqRel);
        }
    }

    /// Slot of a table. The schema is ignored, since `search_path` may resolve a name to any schema.
    ///
    /// The database only shifts the slots. So the same tables share a slot in every database, and a copy of a
    /// database under another name behaves like the original.
    fn place(&self, table: WrittenTable<'_>) -> usize {
        let (Some((database, table)), count @ 1..) = (table, self.sizes().tables as u64) else { return 0 };
        let slot = |name: &str| FixedState::default().hash_one(name) % count;
        usize::try_from((slot(database) + slot(table)) % count).map_or(0, |place| place + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{NodeStatus, PgRole, Probe, Sizes};

    fn segment(tables: usize) -> Segment {
        Segment::create(Sizes { nodes: 2, tables, ..Sizes::default() }).unwrap()
    }

    const A: WrittenTable<'_> = Some(("db", "a"));
    const B: WrittenTable<'_> = Some(("db", "b"));

    #[test]
    fn last_write_and_commit_are_kept_per_table() {
        let segment = segment(1000);
        segment.note_written(A, 7);
        segment.note_written(A, 5);
        let times = [A, B, Some(("other", "a")), None].map(|table| segment.written_at(table));
        assert_eq!(times, [7, 0, 0, 0]);
        let first = segment.commits();
        assert_eq!((first, segment.last_commit(None), segment.last_commit(A)), (1, 1, 0));
        segment.note_commit(&[A, None]);
        segment.note_commit(&[B]);
        assert_eq!([A, B, None].map(|table| segment.last_commit(table)), [2, 3, 2]);
        assert_eq!(segment.commits(), 3);
    }

    #[test]
    fn read_is_current_until_one_of_its_tables_is_written() {
        let segment = segment(1000);
        let is_current =
            |commit, began| segment.is_current([segment.table_place(A)].into_iter(), commit, began);
        let commit = segment.commits();
        assert!(is_current(commit, 10) && !is_current(commit - 1, 10), "the start counts as a commit");
        segment.note_commit(&[B]);
        assert!(is_current(commit, 10));
        segment.note_commit(&[A]);
        assert!(!is_current(commit, 10) && is_current(segment.commits(), 10));
        segment.mark_uncertain(&[A], 20);
        let over = ABANDONED_MICROS + 20;
        assert!(!is_current(segment.commits(), over) && is_current(segment.commits(), over + 1));
        let commit = segment.commits();
        segment.note_commit(&[None]);
        assert!(!is_current(commit, 30), "any table");
        assert!(!segment.is_current([5000].into_iter(), u64::MAX, u64::MAX), "no such place");
    }

    #[test]
    fn shared_slots_do_not_depend_on_the_name_of_the_database() {
        let segment = segment(2048);
        for number in 0..20_000 {
            let database = format!("db_{number}");
            let [first, second] = ["t", "other"].map(|table| segment.table_place(Some((&database, table))));
            assert_ne!(first, second, "{database}");
        }
    }

    #[test]
    fn tables_share_one_slot_without_configured_slots() {
        let segment = segment(0);
        segment.note_written(A, 7);
        assert_eq!((segment.written_at(B), segment.written_at(None)), (7, 7));
    }

    #[test]
    fn node_has_commits_up_to_its_replayed_lsn() {
        let segment = segment(10);
        segment.note_commit(&[A]);
        segment.record_primary_position(2, 100);
        assert_eq!(segment.known_position(), (2, 100));
        segment.note_replayed(1, 99);
        assert_eq!(segment.replayed(1), (99, 0));
        segment.note_replayed(1, 100);
        assert_eq!(segment.replayed(1), (100, 2));
        segment.note_replayed(1, 50);
        assert_eq!(segment.replayed(1), (100, 2));
        segment.set_status(1, NodeStatus::Down, "gone", 1);
        assert_eq!(segment.replayed(1), (0, 0), "it may come back with less");
        segment.set_probe(1, Probe { pg_role: PgRole::Standby, replay_lsn: 150, ..Probe::default() });
        assert_eq!(segment.replayed(1), (150, 2));
        segment.set_probe(1, Probe { pg_role: PgRole::Primary, replay_lsn: 150, ..Probe::default() });
        assert_eq!(segment.replayed(1), (0, 0));
        segment.set_primary(Some(0), 1);
        assert_eq!(segment.known_position(), (0, 0));
    }

    #[test]
    fn lagging_node_has_the_commits_of_older_positions() {
        let segment = segment(10);
        for (commit, has) in [(1, 0), (2, 0), (3, 1), (4, 1), (5, 3)] {
            segment.record_primary_position(commit, 1000 + commit * 100);
            segment.note_replayed(1, 800 + commit * 100);
            assert_eq!(segment.replayed(1).1, has);
        }
    }

    #[test]
    fn lsn_counts_only_if_node_follows_the_primary() {
        let segment = segment(10);
        segment.set_primary(Some(0), 1);
        let standby = |root| Probe { pg_role: PgRole::Standby, replay_lsn: 200, root, ..Probe::default() };
        segment.set_probe(1, standby(None));
        assert_eq!(segment.replayed(1).0, 200, "only one WAL history is known");
        segment.set_primary(None, 2);
        segment.set_primary(Some(0), 3);
        segment.set_probe(1, standby(None));
        segment.note_replayed(1, 300);
        assert_eq!(segment.replayed(1).0, 0, "its primary is not known");
        segment.set_probe(1, standby(Some(7)));
        assert_eq!(segment.replayed(1).0, 0, "it follows another primary");
        segment.set_probe(1, standby(Some(0)));
        segment.note_replayed(1, 300);
        assert_eq!(segment.replayed(1).0, 300);
        segment.set_primary(Some(1), 4);
        assert_eq!(segment.replayed(1).0, 0);
    }
}
