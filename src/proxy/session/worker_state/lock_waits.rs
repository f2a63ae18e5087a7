//! The server processes that wait for a lock, for `auto_prepare/speculation/watch.rs` and `failover/blocked_read.rs`.
//!
//! One lock can block all sessions at once, so they share their queries. The key is the node, and a new query replaces
//! the last one. An answer counts only for a session that needed it before the query began.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{WorkerState, WorkerTask};
use auth::pgclient::locks::{LockCheck, LockWait, TIME_LIMIT};
use base::types::NodeId;

/// Least time between two queries to a node. Each is a login.
const MIN_INTERVAL: Duration = Duration::from_millis(500);

/// What is known about a server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockState {
    /// The caller must begin a query.
    NotQueried,
    /// A query runs, or the last one is too recent for another.
    Pending,
    Waiting(LockWait),
    Running,
    /// The server could not be queried.
    Unknown,
}

impl LockState {
    /// How often a session looks for the result of a pending lock query.
    pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(25);
}

/// The last query to each node, and when it began.
#[derive(Default)]
pub struct LockWaits(BTreeMap<NodeId, (Instant, Arc<LockCheck>)>);

impl LockWaits {
    /// Returns the state that a process has had at some time after `since`.
    pub(crate) fn state_of(&self, node: NodeId, pid: i32, since: Instant, now: Instant) -> LockState {
        let Some((began, check)) = self.0.get(&node) else { return LockState::NotQueried };
        let is_outdated = *began < since;
        match check.waiting.get() {
            None if now < *began + 2 * TIME_LIMIT => LockState::Pending,
            _ if is_outdated && now < *began + MIN_INTERVAL => LockState::Pending,
            _ if is_outdated => LockState::NotQueried,
            Some(Some(waiting)) => waiting.get(&pid).copied().map_or(LockState::Running, LockState::Waiting),
            None | Some(None) => LockState::Unknown,
        }
    }

    /// True if the last answer of a node shows a wait for its replay, or of it.
    pub(crate) fn involves_replay(&self, node: NodeId) -> bool {
        let waiting = self.0.get(&node).and_then(|(_, check)| check.waiting.get()?.as_ref());
        waiting.is_some_and(|waiting| waiting.values().any(|wait| *wait != LockWait::ForSession))
    }

    /// Returns the answered queries that show a waiting replay.
    fn blocked_replays(&self) -> impl Iterator<Item = (NodeId, Arc<LockCheck>)> {
        self.0.iter().filter_map(|(node, (_, check))| {
            let waiting = check.waiting.get()?.as_ref()?;
            waiting.values().any(|wait| *wait == LockWait::OfReplay).then(|| (*node, Arc::clone(check)))
        })
    }

    fn begin(&mut self, node: NodeId, check: Arc<LockCheck>, now: Instant) {
        self.0.insert(node, (now, check));
    }
}

impl WorkerState {
    /// Lets a thread query a node.
    pub(crate) fn check_locks(&mut self, node: NodeId, check: LockCheck) {
        let check = Arc::new(check);
        self.lock_waits.begin(node, Arc::clone(&check), self.now);
        self.tasks.push(WorkerTask::CheckLocks(check));
    }

    /// Keeps reads away from the standbys on which the replay waits, and queries them again: no read shows when that ends.
    /// Called once a second.
    pub(crate) fn follow_blocked_replays(&mut self) {
        let blocked: Vec<_> = self.lock_waits.blocked_replays().collect();
        for (node, last) in blocked {
            self.segment.recovery_conflicts.note_blocked_replay(node, self.micros());
            let next = LockCheck {
                target: last.target.clone(),
                secret: last.secret.clone(),
                waiting: Default::default(),
            };
            self.check_locks(node, next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_share_only_queries_that_are_new_enough() {
        let node = NodeId::default();
        let start = Instant::now();
        let later = start + MIN_INTERVAL / 2;
        let mut waits = LockWaits::default();
        assert_eq!(waits.state_of(node, 7, start, start), LockState::NotQueried);
        let check = Arc::new(LockCheck { target: None, secret: None, waiting: Default::default() });
        waits.begin(node, Arc::clone(&check), start);
        assert_eq!(waits.state_of(node, 7, start, later), LockState::Pending);
        assert_eq!(waits.state_of(node, 7, start, start + 2 * TIME_LIMIT), LockState::Unknown);
        check.waiting.set(Some([(7, LockWait::ForSession)].into())).unwrap();
        assert_eq!(waits.state_of(node, 7, start, later), LockState::Waiting(LockWait::ForSession));
        assert_eq!(waits.state_of(node, 8, start, later), LockState::Running);
        assert_eq!(waits.state_of(node, 8, later, later), LockState::Pending);
        assert_eq!(waits.state_of(node, 8, later, start + MIN_INTERVAL), LockState::NotQueried);
    }
}
