//! The server processes that wait for a lock, for `balanced/slow_attempt.rs`.
//!
//! One lock can block all sessions at once, so they share their questions. The key is the node, and a new question replaces
//! the last one. An answer counts only for a session that needed it before the question began.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::auth::pgclient::locks::{LockCheck, TIME_LIMIT};
use crate::base::types::NodeId;

/// Least time between two questions to a node. Each is a login.
const MIN_INTERVAL: Duration = Duration::from_millis(500);

/// What is known about a server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockState {
    /// The caller must begin a question.
    Unasked,
    /// A question runs, or the last one is too recent for another.
    Pending,
    Waiting,
    Running,
    /// The server could not be asked.
    Unknown,
}

/// The last question to each node, and when it began.
#[derive(Default)]
pub struct LockWaits(BTreeMap<NodeId, (Instant, Arc<LockCheck>)>);

impl LockWaits {
    /// Returns the state that a process has had at some time after `since`.
    pub(crate) fn state_of(&self, node: NodeId, pid: i32, since: Instant, now: Instant) -> LockState {
        let Some((began, check)) = self.0.get(&node) else { return LockState::Unasked };
        let is_outdated = *began < since;
        match check.waiting.get() {
            None if now < *began + 2 * TIME_LIMIT => LockState::Pending,
            _ if is_outdated && now < *began + MIN_INTERVAL => LockState::Pending,
            _ if is_outdated => LockState::Unasked,
            Some(Some(waiting)) if waiting.contains(&pid) => LockState::Waiting,
            Some(Some(_)) => LockState::Running,
            None | Some(None) => LockState::Unknown,
        }
    }

    pub(crate) fn begin(&mut self, node: NodeId, check: Arc<LockCheck>, now: Instant) {
        self.0.insert(node, (now, check));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_share_only_questions_that_are_new_enough() {
        let node = NodeId::default();
        let start = Instant::now();
        let later = start + MIN_INTERVAL / 2;
        let mut waits = LockWaits::default();
        assert_eq!(waits.state_of(node, 7, start, start), LockState::Unasked);
        let check = Arc::new(LockCheck { target: None, secret: None, waiting: Default::default() });
        waits.begin(node, Arc::clone(&check), start);
        assert_eq!(waits.state_of(node, 7, start, later), LockState::Pending);
        assert_eq!(waits.state_of(node, 7, start, start + 2 * TIME_LIMIT), LockState::Unknown);
        check.waiting.set(Some(vec![7])).unwrap();
        assert_eq!(waits.state_of(node, 7, start, later), LockState::Waiting);
        assert_eq!(waits.state_of(node, 8, start, later), LockState::Running);
        assert_eq!(waits.state_of(node, 8, later, later), LockState::Pending);
        assert_eq!(waits.state_of(node, 8, later, start + MIN_INTERVAL), LockState::Unasked);
    }
}
