//! What the member channel knows of the other instances, and what it must tell them.

use std::hash::{BuildHasher, Hash};

use foldhash::fast::FixedState;

use super::catalog::{EPOCHS, NameMask};
use super::commit_log::FIRST_TABLE_PLACE;
use super::encoding::row;
use super::region::{Entries, Row, Table, Word, region};
use super::watchdog::MAX_MEMBERS;
use super::{CatalogRegion, CommitLog, FixedStr, Generation};
use base::sys::clock;

/// Age in microseconds from which the last answer of a member says nothing about it.
const ANSWER_LIFETIME: u64 = 2_000_000;

/// Groups that the slots of tables are divided into.
const GROUPS_OF_TABLES: usize = 2048;
/// Groups of slots of the commit log. Each slot before those of the tables is a group of its own.
const GROUPS: usize = FIRST_TABLE_PLACE + GROUPS_OF_TABLES;
/// Change markers: for each group a count of commits and the end of abandoned writes, then a count for each catalog epoch.
const MARKERS: usize = 2 * GROUPS + EPOCHS;
/// Markers that share a count of their changes.
const BLOCK: usize = 64;
/// Words with a [`UsageKey`] and its count.
const USAGE_SLOTS: usize = 8192;

row! {
    /// What the election tells the other members.
    struct OwnView {
        pub view: [u64; 8],
    }
}

row! {
    /// Last answer of a member on the channel.
    pub struct PeerView {
        /// Its value of [`PeerRegion::own_view`].
        pub view: [u64; 8],
        /// Its value of `LeaseRegion::switchovers`.
        pub switchovers: [u64; 2],
        /// Time of the request (CLOCK_MONOTONIC in microseconds); the answer is newer.
        pub asked_at: u64,
        pub sessions: u64,
        /// Connections to all servers.
        pub connections: u64,
        pub is_paused: bool,
        /// The member uses the primary without a lease.
        pub needs_no_lease: bool,
    }
}

impl PeerView {
    /// True if the member still answers.
    pub fn is_recent(&self) -> bool {
        clock::monotonic_micros() < self.valid_until()
    }

    /// Time at which the member counts as silent.
    pub fn valid_until(&self) -> u64 {
        self.asked_at.saturating_add(ANSWER_LIFETIME)
    }
}

/// Part of each limit for server connections that this instance may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LimitShare {
    /// Number of members, each of which gets one connection; 0 without a channel.
    pub members: u8,
    /// Number of members that divide the rest; 0 if this one is not among them.
    pub busy: u8,
    /// Position of this one among them.
    pub rank: u8,
}

impl LimitShare {
    /// Returns the part of a limit, given the connections of the other members, and how many exceed their shares.
    pub fn of(self, limit: u64, [elsewhere, surplus]: [u64; 2]) -> u64 {
        let [members, busy, rank] = [self.members, self.busy, self.rank].map(u64::from);
        let share = match (members, busy) {
            (0 | 1, _) => return limit,
            (_, 0) => 1,
            _ => 1 + limit.saturating_sub(members + rank).div_ceil(busy),
        };
        share.saturating_sub(surplus).max(1).min(limit.max(members).saturating_sub(elsewhere))
    }
}

/// Identifies the connections or sessions that count towards one limit, on all members.
pub type UsageKey = u32;

/// Returns the key for the names that select connections or sessions.
pub(crate) fn usage_key(names: impl Hash) -> UsageKey {
    FixedState::default().hash_one(names) as UsageKey
}

/// A change of the data that the other members must learn of.
#[derive(Clone, Copy)]
pub(super) enum Change {
    /// Commit with a write to this table slot.
    Commit(usize),
    /// Abandoned write to this table slot, which may take effect until this time.
    Abandoned(usize, u64),
    /// DDL in a database with this catalog epoch.
    Catalog(usize),
}

fn group_of(place: usize) -> usize {
    place.checked_sub(FIRST_TABLE_PLACE).map_or(place, |table| FIRST_TABLE_PLACE + table % GROUPS_OF_TABLES)
}

region! {
    /// Changes that the other members must learn of. Written by any process.
    pub(super) struct ChangeMarkers(_) {
        /// Time until which all writes of other members count as known; 0 without a channel.
        writes_known_until: &'static Word,
        markers: Table<Word> = [MARKERS],
        /// Counts the changes in each `BLOCK`. Reads wait for the search of changed markers, so it skips the other blocks.
        blocks: Table<Word> = [MARKERS.div_ceil(BLOCK)],
    }
}

impl ChangeMarkers {
    /// Records a change, if there is a channel.
    pub(super) fn mark(&self, change: Change) {
        if self.writes_known_until.get() == 0 {
            return;
        }
        let index = match change {
            Change::Commit(place) => group_of(place),
            Change::Abandoned(place, _) => GROUPS + group_of(place),
            Change::Catalog(place) => 2 * GROUPS + place,
        };
        match change {
            Change::Abandoned(_, until) => self.markers.with(index, |word| word.raise(until)),
            Change::Commit(_) | Change::Catalog(_) => _ = self.markers.with(index, Word::increment),
        }
        self.blocks.with(index / BLOCK, Word::increment);
    }
}

region! {
    /// State of the other members. Written by the channel process.
    pub struct PeerRegion(
        _,
        generation: Generation,
        markers: ChangeMarkers,
        commit_log: CommitLog,
        catalog: CatalogRegion
    ) {
        is_joining: &'static Word<bool>,
        /// A [`LimitShare`].
        share: &'static Word,
        own_view: &'static Row<OwnView>,
        views: Table<Row<PeerView>> = [MAX_MEMBERS],
        usage: Table<Word> = [USAGE_SLOTS],
    }
}

impl PeerRegion {
    /// Prepares for other members. Only for the supervisor, before its first child.
    pub fn expect_members(&self) {
        self.is_joining.set(true);
        self.set_writes_known_until(0);
    }

    /// True if this program has a member channel.
    pub fn has_channel(&self) -> bool {
        self.markers.writes_known_until.get() != 0
    }

    /// True until the settings of the other members are in force.
    pub fn is_joining(&self) -> bool {
        self.is_joining.get()
    }

    /// Lets the workers accept clients.
    pub fn end_joining(&self) {
        self.is_joining.set(false);
    }

    /// Returns what the election tells the other members.
    pub fn own_view(&self) -> [u64; 8] {
        self.own_view.get().view
    }

    /// Stores what the election tells the other members. Only for the watchdog process.
    pub fn set_own_view(&self, view: [u64; 8]) {
        self.own_view.set(&OwnView { view });
    }

    /// Returns the last answer of a member, which may be this one.
    pub fn view(&self, member: usize) -> Option<PeerView> {
        self.views.get(member).map(Row::get).filter(|row| row.asked_at != 0)
    }

    /// Stores the last answer of a member. Only for the channel process.
    pub fn set_view(&self, member: usize, row: Option<PeerView>) {
        self.views.with(member, |view| view.set(&row.unwrap_or_default()));
    }

    /// Returns the part of the connection limits that this instance may use.
    pub fn limit_share(&self) -> LimitShare {
        let [members, busy, rank, ..] = self.share.get().to_le_bytes();
        LimitShare { members, busy, rank }
    }

    /// Changes the part of the connection limits. Only for the channel process.
    pub fn set_limit_share(&self, LimitShare { members, busy, rank }: LimitShare) {
        self.share.set(u32::from_le_bytes([members, busy, rank, 0]).into());
        self.generation.increment();
    }

    /// Returns the count of all other members for a key; 0 if another key has taken its slot.
    pub fn usage_elsewhere(&self, key: UsageKey) -> u64 {
        let word =
            if self.has_channel() { self.usage.with(key as usize % USAGE_SLOTS, Word::get) } else { 0 };
        if word >> 32 == u64::from(key) { word & u64::from(u32::MAX) } else { 0 }
    }

    /// Replaces the counts of the other members. Only for the channel process.
    pub fn set_usage_elsewhere(&self, counts: impl Iterator<Item = (UsageKey, u32)>) {
        let mut words = vec![0; USAGE_SLOTS];
        for (key, count) in counts {
            words[key as usize % USAGE_SLOTS] = u64::from(key) << 32 | u64::from(count);
        }
        for (slot, word) in self.usage.iter().zip(words) {
            slot.set(word);
        }
    }

    /// True if no other member may have written for long without a notice.
    pub fn knows_writes_of_members(&self, now_micros: u64) -> bool {
        let until = self.markers.writes_known_until.get();
        until == 0 || now_micros < until
    }

    /// Allows cached results until this time. Only for the channel process.
    pub fn set_writes_known_until(&self, micros: u64) {
        let now = clock::monotonic_micros();
        // Results are also stored while a member is silent. It may have stopped without a report of its writes.
        if now < micros && !self.knows_writes_of_members(now) {
            self.apply_unknown_changes();
        }
        self.markers.writes_known_until.set(micros.max(1));
    }

    /// Makes the other members drop all cached results and logins.
    pub fn invalidate_results_elsewhere(&self) {
        self.markers.mark(Change::Commit(0));
    }

    /// Returns a number that is equal on members whose change markers mean the same.
    pub fn marker_format(&self) -> u32 {
        usage_key(("markers", MARKERS, self.commit_log.table_slots()))
    }

    /// Returns the markers that sessions of this program have changed since the last call with `seen`.
    pub fn take_changes(&self, seen: &mut Vec<u64>) -> Vec<usize> {
        seen.resize(MARKERS + self.markers.blocks.len(), 0);
        let (markers, blocks) = seen.split_at_mut(MARKERS);
        let now = clock::monotonic_micros();
        let mut changed = Vec::new();
        for (block, (count, seen)) in self.markers.blocks.iter().zip(blocks).enumerate() {
            // The count is raised after its markers, and read before them.
            let count = count.get();
            if std::mem::replace(seen, count) == count {
                continue;
            }
            for (index, seen) in markers.iter_mut().enumerate().skip(block * BLOCK).take(BLOCK) {
                let value = self.markers.markers.with(index, Word::get);
                if std::mem::replace(seen, value) != value && (index / GROUPS != 1 || value > now) {
                    changed.push(index);
                }
            }
        }
        changed
    }

    /// Invalidates the results and catalogs that another member has changed. Marks nothing, so no change returns there.
    pub fn apply_changes(&self, markers: &[usize]) {
        for marker in markers.iter().take(MARKERS) {
            let group = marker % GROUPS;
            let end = if group < FIRST_TABLE_PLACE {
                group + 1
            } else {
                FIRST_TABLE_PLACE + self.commit_log.table_slots()
            };
            let places = (group..end).step_by(GROUPS_OF_TABLES);
            match marker / GROUPS {
                0 => self.commit_log.note_commit_in(places),
                1 => places.for_each(|place| {
                    _ = self.commit_log.mark_place_uncertain(place, clock::monotonic_micros())
                }),
                _ => {
                    self.catalog.raise_epoch(group, NameMask::ALL);
                }
            }
        }
    }

    /// Invalidates all results and catalogs, for changes that are not known in detail.
    pub fn apply_unknown_changes(&self) {
        self.catalog.invalidate_all();
        self.apply_unknown_writes();
    }

    /// Counts all tables as written, without a notice to the other members.
    pub fn apply_unknown_writes(&self) {
        self.apply_changes(&[0]);
    }
}

/// Returns the keys under which the other members count a session that has its own server connections.
pub fn counted_keys(user: FixedStr<64>, database: FixedStr<64>) -> [UsageKey; 2] {
    [("user", user.as_str()), ("database", database.as_str())].map(usage_key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes, Written};
    use crate::shm::{TableId, catalog_place};

    #[test]
    fn shares_add_up_to_the_limit() {
        for (limit, busy) in (1..30).flat_map(|limit| (1..=4).map(move |busy| (limit, busy))) {
            let share = |rank| LimitShare { members: 4, busy: if rank < busy { busy } else { 0 }, rank };
            assert_eq!((0..4).map(|rank| share(rank).of(limit, [0; 2])).sum::<u64>(), limit.max(4));
        }
        let share = LimitShare { members: 3, busy: 3, rank: 0 };
        assert_eq!([[6, 0], [4, 1], [7, 4], [9, 6]].map(|elsewhere| share.of(9, elsewhere)), [3, 2, 1, 0]);
    }

    #[test]
    fn results_from_the_silence_of_a_member_are_dropped() {
        let segment = Segment::create(Sizes { tables: 8, ..Sizes::default() }).unwrap();
        segment.peers.expect_members();
        for stays in [false, true] {
            let commit = segment.commit_log.commits();
            let place = segment.commit_log.table_place(Written::Table("db", TableId::new("s", "t")));
            segment.peers.set_writes_known_until(u64::MAX);
            assert_eq!(
                segment.commit_log.is_current([place].into_iter(), commit, clock::monotonic_micros()),
                stays
            );
        }
    }

    #[test]
    fn changes_reach_another_member_and_do_not_return() {
        let [one, other] =
            [(); 2].map(|()| Segment::create(Sizes { tables: 9000, ..Sizes::default() }).unwrap());
        [one, other].iter().for_each(|it| it.peers.expect_members());
        let tables =
            ["written", "abandoned", "other"].map(|name| Written::Table("db", TableId::new("s", name)));
        let commit = other.commit_log.commits();
        let now = clock::monotonic_micros();
        let mut seen = Vec::new();
        one.commit_log.note_commit(&tables[..1]);
        one.commit_log.mark_uncertain(&tables[1..2], now);
        one.catalog.invalidate("db", NameMask::ALL);
        other.peers.apply_changes(&one.peers.take_changes(&mut seen));
        let is_current = |table| {
            other.commit_log.is_current([other.commit_log.table_place(table)].into_iter(), commit, now)
        };
        assert_eq!(tables.map(is_current), [false, false, true]);
        assert_eq!(["db", "quiet"].map(|name| other.commit_log.newest_commit(name) > commit), [true, false]);
        one.commit_log.note_commit(&[Written::Database("db")]);
        other.peers.apply_changes(&one.peers.take_changes(&mut seen));
        assert_eq!(["db", "quiet"].map(Written::Database).map(is_current), [false, true]);
        assert_eq!(other.catalog.epoch(catalog_place("db")), 1);
        other.peers.apply_changes(&[MARKERS, usize::MAX]);
        assert!(
            one.peers.take_changes(&mut seen).is_empty()
                && other.peers.take_changes(&mut Vec::new()).is_empty()
        );
    }
}
