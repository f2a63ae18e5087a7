//! Persistent state of a node: a log of commits, which standbys receive from their upstream and replay.

use super::super::statement::Id;
use super::WrongState;

/// A commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::simulation) struct Record {
    /// Unique in a run, to distinguish the commits of two timelines.
    pub(in crate::simulation) number: u64,
    pub(in crate::simulation) ids: Vec<Id>,
}

/// The log, and how far it is replayed and confirmed.
pub(in crate::simulation) struct Storage {
    pub(in crate::simulation) is_standby: bool,
    /// Identifies the running server for logins and the replication check. It differs between nodes, and rises with each restart.
    pub(in crate::simulation) start_time: u64,
    /// Incremented by each promotion.
    pub(in crate::simulation) timeline: u32,
    pub(in crate::simulation) wrong_state: WrongState,
    /// Commits are acknowledged only after the standbys have received them.
    pub(in crate::simulation) is_synchronous: bool,
    pub(in crate::simulation) log: Vec<Record>,
    /// Number of records that are visible to reads.
    pub(in crate::simulation) replayed: usize,
    /// Number of records that every synchronous standby has received.
    pub(in crate::simulation) confirmed: usize,
}

impl Storage {
    pub(in crate::simulation) fn new(is_standby: bool, is_synchronous: bool) -> Storage {
        Storage {
            is_standby,
            start_time: 0,
            timeline: 1,
            wrong_state: WrongState::default(),
            is_synchronous,
            log: Vec::new(),
            replayed: 0,
            confirmed: 0,
        }
    }

    /// Commits; returns the length of log that must be confirmed before the commit is acknowledged.
    pub(super) fn commit(&mut self, number: u64, ids: Vec<Id>) -> usize {
        self.log.push(Record { number, ids });
        self.replayed = self.log.len();
        self.replayed
    }

    /// True if commits up to this length of the log may be acknowledged.
    pub(super) fn is_confirmed(&self, up_to: usize) -> bool {
        !self.is_synchronous || up_to <= self.confirmed
    }

    /// True if the row is visible to reads.
    pub(super) fn has(&self, id: Id) -> bool {
        self.log.iter().take(self.replayed).any(|record| record.ids.contains(&id))
    }

    /// WAL position that the node reports.
    pub(in crate::simulation) fn position(&self) -> u64 {
        let ahead = if self.wrong_state.is_ahead { 1 << 20 } else { 0 };
        0x1000 + 16 * self.replayed as u64 + ahead
    }

    /// True if this log is a prefix of the other one.
    pub(in crate::simulation) fn is_continued_by(&self, other: &Storage) -> bool {
        other.log.len() >= self.log.len()
            && other.log.iter().zip(&self.log).all(|(theirs, ours)| theirs == ours)
    }
}
