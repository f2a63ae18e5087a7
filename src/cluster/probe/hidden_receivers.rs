//! Finds out whether a standby streams if the login of the check may not see the status of its WAL receiver.
//!
//! Since PostgreSQL 19, `pg_stat_wal_receiver` also has a row while the receiver is only trying to connect, which takes minutes if
//! its source drops packets. Without `pg_monitor`, that row looks like the one of a streaming standby, so the WAL positions must
//! tell. A standby streams if it has received more since the last round, or has all the WAL of a primary that sends WAL. It does
//! not stream if it still lacks WAL that the primary had in the last round, and has received nothing since then.

use std::collections::BTreeMap;

use super::{CheckedNode, Reply};
use base::types::NodeId;
use state::position::Lsn;

/// The last round of each standby whose status is hidden.
#[derive(Debug, Default)]
pub struct HiddenReceivers {
    standbys: BTreeMap<NodeId, Observation>,
}

#[derive(Debug)]
struct Observation {
    received: Lsn,
    /// The primary had more WAL than that.
    is_behind: bool,
    is_receiving: Option<bool>,
}

impl HiddenReceivers {
    /// Evaluates a round, and completes the answers for which the positions show whether the standby streams.
    pub fn reveal(&mut self, nodes: &mut [CheckedNode], primary: Option<NodeId>) {
        let before = std::mem::take(&mut self.standbys);
        let sender = nodes.iter().find(|node| Some(node.id()) == primary).and_then(CheckedNode::answer);
        let flushed = sender.and_then(|answer| answer.flushed);
        let sends_wal = sender.is_some_and(|answer| !answer.replicas.is_empty());
        for node in nodes {
            let id = node.id();
            let Reply::Answered(answer) = &mut node.reply else { continue };
            if answer.is_receiving.is_some() || !answer.has_receiver {
                continue;
            }
            let received = answer.received.unwrap_or(0);
            answer.is_receiving = match before.get(&id) {
                Some(last) if received > last.received => Some(true),
                _ if sends_wal && flushed == Some(received) => Some(true),
                Some(last) if last.is_behind => Some(false),
                // The primary may have written a moment ago.
                Some(last) if sends_wal => last.is_receiving,
                _ => None,
            };
            let is_behind = flushed > Some(received);
            self.standbys.insert(id, Observation { received, is_behind, is_receiving: answer.is_receiving });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probe::tests::node;
    use crate::probe::{Answer, Replica};

    #[test]
    fn positions_tell_whether_a_hidden_receiver_streams() {
        let mut receivers = HiddenReceivers::default();
        let mut round = |senders, flushed, received| {
            let replicas = vec![Replica::default(); senders];
            let primary = Answer { flushed: Some(flushed), replicas, ..Answer::default() };
            let standby = Answer { has_receiver: true, received: Some(received), ..Answer::default() };
            let mut nodes = [node(0, Reply::Answered(primary)), node(1, Reply::Answered(standby))];
            receivers.reveal(&mut nodes, Some(0));
            nodes[1].answer().unwrap().is_receiving
        };
        assert_eq!(round(0, 100, 100), None);
        assert_eq!(round(1, 100, 100), Some(true));
        assert_eq!(round(1, 200, 100), Some(true));
        assert_eq!(round(1, 200, 100), Some(false));
        assert_eq!(round(1, 300, 150), Some(true));
    }
}
