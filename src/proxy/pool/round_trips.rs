//! Delay of the network to each node, so that it is not mistaken for work of the server. No I/O, and no clock.
//!
//! The estimate is the shortest time in which the node has answered a step of a login or a statement. Unlike the time that TCP
//! measures, it includes the way from a proxy to the server behind it. Since it is a minimum, load cannot raise it. The estimate
//! starts anew with a login to an address to which the worker has no other connection, because that may be another host. An unknown
//! delay counts as 0: statements then seem slower, and fewer reads of different sessions are sent together as a batch.

use std::time::Duration;

use base::types::NodeId;

/// Shortest response times of the nodes.
#[derive(Debug, Default)]
pub struct RoundTrips(Vec<(NodeId, Duration)>);

impl RoundTrips {
    /// Returns the delay to the node and back.
    pub fn get(&self, node: NodeId) -> Duration {
        self.0.iter().find(|(of, _)| *of == node).map_or(Duration::ZERO, |(_, time)| *time)
    }

    /// Records the time from a request to its response.
    #[inline]
    pub fn note(&mut self, node: NodeId, time: Duration) {
        match self.0.iter_mut().find(|(of, _)| *of == node) {
            Some((_, shortest)) => *shortest = time.min(*shortest),
            None => self.0.push((node, time)),
        }
    }

    /// Returns the part of a response time that the network does not explain.
    pub(crate) fn server_time(&self, node: NodeId, time: Duration) -> Duration {
        time.saturating_sub(self.get(node))
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.retain(|(of, _)| *of != node);
    }
}
