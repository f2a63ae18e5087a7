//! Collects the replies of one round of the replication check.
//! Decides how long to wait for each node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Reply;
use base::types::NodeId;
use state::config::Backend;

/// Maximum duration of a round.
const MAX_DURATION: Duration = Duration::from_secs(1);
/// Waiting time for nodes that hung or failed in the last round.
const FAILED_NODES_DURATION: Duration = Duration::from_millis(100);
/// Waiting time for other nodes after a primary was found while none was known.
/// They may claim to be primaries too.
const PRIMARY_FOUND_DURATION: Duration = Duration::from_millis(300);

/// A round in progress.
pub struct Round {
    /// The configured nodes.
    pub backends: Vec<Backend>,
    begun: Instant,
    deadline: Instant,
    /// Queried nodes that did not fail in the last round.
    awaited: Vec<NodeId>,
    replies: BTreeMap<NodeId, Reply>,
}

impl Round {
    pub fn new(backends: Vec<Backend>, now: Instant) -> Round {
        Round {
            backends,
            begun: now,
            deadline: now + MAX_DURATION,
            awaited: Vec::new(),
            replies: BTreeMap::new(),
        }
    }

    /// Records that a node was queried. `is_awaited`: it gets the full waiting time.
    pub fn add_query(&mut self, id: NodeId, is_awaited: bool) {
        if is_awaited {
            self.awaited.push(id);
        }
    }

    /// Records the reply of a node.
    pub fn add_reply(&mut self, id: NodeId, reply: Reply) {
        self.replies.insert(id, reply);
    }

    /// Returns the reply of a node.
    pub fn reply(&self, id: NodeId) -> Option<Reply> {
        self.replies.get(&id).cloned()
    }

    /// Shortens the round if a primary was found; called while clients are waiting for one.
    pub fn shorten(&mut self, now: Instant) {
        let is_primary = |reply: &Reply| matches!(reply, Reply::Answered(answer) if !answer.in_recovery);
        if self.replies.values().any(is_primary) {
            self.deadline = self.deadline.min(now + PRIMARY_FOUND_DURATION);
        }
    }

    /// Time at which the round ends, even if replies are missing.
    pub fn deadline(&self) -> Instant {
        if self.awaited.iter().all(|id| self.replies.contains_key(id)) {
            self.deadline.min(self.begun + FAILED_NODES_DURATION)
        } else {
            self.deadline
        }
    }

    /// True if the time is up or all nodes have replied.
    pub fn is_over(&self, now: Instant) -> bool {
        now >= self.deadline() || self.backends.iter().all(|backend| self.replies.contains_key(&backend.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probe::Answer;

    fn primary() -> Reply {
        Reply::Answered(Answer::default())
    }

    fn standby() -> Reply {
        Reply::Answered(Answer { in_recovery: true, ..Answer::default() })
    }

    /// Nodes 0, 1 and 2; node 2 has been hanging since an earlier round.
    fn round(now: Instant) -> Round {
        let backend = |id| Backend {
            id,
            hostname: String::new(),
            port: 1,
            weight: 1.0,
            data_directory: String::new(),
            application_name: String::new(),
            allow_to_failover: true,
            always_primary: false,
            replication: None,
            priority: 1,
            tls: None,
            password_command: None,
            kerberos: None,
            require_auth: Default::default(),
            options: String::new(),
        };
        let mut round = Round::new((0..3).map(backend).collect(), now);
        (0..3).for_each(|id| round.add_query(id, id < 2));
        round
    }

    #[test]
    fn round_waits_less_for_hung_nodes() {
        let now = Instant::now();
        let after = |limit: Duration| now + limit;
        let mut round = round(now);
        assert_eq!(round.deadline(), after(MAX_DURATION));
        round.add_reply(0, standby());
        assert_eq!(round.deadline(), after(MAX_DURATION));
        round.add_reply(1, standby());
        assert_eq!(round.deadline(), after(FAILED_NODES_DURATION));
        assert!(!round.is_over(now) && round.is_over(after(FAILED_NODES_DURATION)));
        round.add_reply(2, Reply::Refused(String::new()));
        assert!(round.is_over(now));
    }

    #[test]
    fn round_is_shortened_when_a_needed_primary_is_found() {
        let now = Instant::now();
        let later = now + Duration::from_millis(10);
        let mut round = round(now);
        round.add_reply(0, standby());
        round.shorten(later);
        assert_eq!(round.deadline(), now + MAX_DURATION);
        round.add_reply(0, primary());
        round.shorten(later);
        assert_eq!(round.deadline(), later + PRIMARY_FOUND_DURATION);
        round.shorten(now + MAX_DURATION);
        assert_eq!(round.deadline(), later + PRIMARY_FOUND_DURATION);
    }
}
