//! Tells which commits a standby has while there is no primary that could be queried for their positions.
//!
//! A standby has all commits up to a number if it has replayed a position that covers them (`shm::commit_log`). Such
//! positions have four sources:
//!
//! * The primary has reported them before its loss. They cover all but its last second.
//! * With synchronous replication, a commit becomes visible only after k standbys have received it. If fewer than k may be
//!   missing, the highest position that the others have received covers every visible commit. The [`Election`] decides
//!   that, as for a promotion. The receivers need not be stopped, since the commit number is read before the positions.
//! * The checkpoint of a clean shutdown covers the whole run of the server (`daemon/checks/shutdown_checkpoint.rs`).
//! * A primary that has returned with older data will never show its last commits again. The best standby has all that are left.
//!
//! For example, the primary was at 500 after commit 7, and fails after commit 9. With `ANY 1`, its two standbys have received
//! 520 and 540. One that has replayed 520 has commit 7, and one that has replayed 540 has all commits.
//!
//! The second source says nothing about commits that have not waited for the standbys. If there may be any, the primary
//! must have reported a position after them.
//!
//! The positions belong to one primary, and end with the next one. Without a position, a read waits for a primary.

use std::collections::VecDeque;

use super::{Answer, CheckedNode};
use crate::promotion::{Election, Policy, Record, Successor};
use state::position::Lsn;

/// Number of positions that are kept of each source; a round adds one.
const KEPT: usize = 600;

/// Commit numbers in ascending order, each with a position that covers all commits up to it.
#[derive(Debug, Default)]
pub struct CommitPositions {
    /// Identifies the primary.
    primary_changes: u64,
    reported: VecDeque<(u64, Lsn)>,
    received: VecDeque<(u64, Lsn)>,
    /// At the last answer of the primary, its commits waited for standbys by default.
    is_synchronous: bool,
}

impl CommitPositions {
    /// Forgets the positions if there has been a new primary.
    pub fn keep_for(&mut self, primary_changes: u64) {
        if self.primary_changes != primary_changes {
            *self = CommitPositions { primary_changes, ..CommitPositions::default() };
        }
    }

    /// Adds an answer that the primary has given after this commit.
    pub fn note_primary(&mut self, commit: u64, answer: &Answer) {
        self.is_synchronous = !answer.synchronous_standby_names.is_empty() && !answer.commits_locally;
        if let Some(lsn) = answer.inserted {
            push(&mut self.reported, commit, lsn);
        }
    }

    /// Adds what the standbys prove by answers after this commit. Commits up to `unconfirmed` may not have waited for them.
    pub fn note_standbys(
        &mut self,
        commit: u64,
        unconfirmed: u64,
        nodes: &[CheckedNode],
        record: &Record,
        policy: Policy,
    ) {
        if let Some(end) = record.find_surviving_end(nodes) {
            return push(&mut self.received, commit, end);
        }
        let answers = || nodes.iter().filter_map(CheckedNode::answer);
        let election = Election {
            nodes,
            record,
            policy,
            detached: &[],
            preferred: None,
            abandoned: &[],
            is_final: false,
        };
        // After its start, a standby does not know at once how much WAL it has.
        if self.is_synchronous
            && answers().all(|answer| answer.in_recovery && answer.received.is_some())
            && matches!(election.decide(), Ok(Successor::Elected { .. }))
            && let Some((_, reported)) = self.reported.iter().find(|(number, _)| *number >= unconfirmed)
            && let Some(end) = answers().filter_map(Answer::wal_end).max()
        {
            push(&mut self.received, commit, end.max(*reported));
        }
    }

    /// Adds a position that covers all commits up to this one, such as that of a clean shutdown.
    pub fn note_covering(&mut self, commit: u64, lsn: Lsn) {
        push(&mut self.received, commit, lsn);
    }

    /// Returns the last commit that a standby certainly has after the replay of this position.
    pub fn last_commit_at(&self, replayed: Lsn) -> u64 {
        let covered = self.reported.iter().chain(&self.received).filter(|(_, lsn)| *lsn <= replayed);
        covered.map(|(commit, _)| *commit).max().unwrap_or(0)
    }
}

fn push(positions: &mut VecDeque<(u64, Lsn)>, commit: u64, lsn: Lsn) {
    if positions.len() == KEPT {
        positions.pop_front();
    }
    positions.push_back((commit, lsn));
}
