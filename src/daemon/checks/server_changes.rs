//! Notices a failover behind a single address, as on RDS or behind a Kubernetes Service.
//!
//! The old host goes silent, and the address leads to its successor. The checks log in again and succeed, so the node stays up.
//! But nothing closes the connections to the old host, and their clients would wait until TCP gives up. So the replication
//! check publishes each change of the postmaster, and the workers end the connections to the former one as lost.
//!
//! Only a server that was in use as the primary can be replaced in this way. The address of a standby may lead to several
//! servers at once, so another postmaster proves nothing there. The exception is a standby at the only node, if a primary follows it:
//! sessions have read there, and must not send their writes on the same connections.

use std::collections::BTreeMap;

use base::log;
use base::net::ServerAddress;
use base::sys::clock::{self, Monotonic};
use base::types::NodeId;
use cluster::probe::CheckedNode;
use state::shm::{ServerChange, ServerStart};

/// The servers behind the addresses of the nodes.
#[derive(Default)]
pub(super) struct ServerChanges {
    nodes: BTreeMap<NodeId, Watched>,
}

#[derive(Default)]
struct Watched {
    address: ServerAddress,
    /// The server that has last answered here as the primary in use, and the start of that query.
    primary: Option<(ServerStart, Monotonic)>,
    /// The same for a standby, if this is the only node.
    standby: Option<(ServerStart, Monotonic)>,
    change: ServerChange,
}

impl ServerChanges {
    /// Takes the replies of a round. `primary`: the primary after that round.
    pub(super) fn note_round(&mut self, nodes: &[CheckedNode], primary: Option<NodeId>) {
        for node in nodes {
            let id = node.id();
            let address = node.backend.address();
            let watched = self.nodes.entry(id).or_default();
            // If a reload has changed the address, running transactions may finish on the former server.
            if watched.address != address {
                *watched = Watched { address, ..Watched::default() };
            }
            let Some((answer, server)) = node.answer().and_then(|it| Some((it, it.server?))) else {
                continue;
            };
            if answer.in_recovery && nodes.len() == 1 {
                watched.standby = Some((server, answer.asked_at));
            } else if primary == Some(id) && watched.standby.is_some() {
                watched.primary = watched.standby.take();
            }
            if let Some((_, former_asked_at)) = watched.primary.take_if(|(known, _)| *known != server) {
                log!(
                    Log,
                    "the server of node {id} was restarted or replaced: ending the connections to the former one"
                );
                watched.change = ServerChange {
                    found_at: clock::monotonic_micros(),
                    new_server: server,
                    former_asked_at: former_asked_at.as_micros(),
                };
            }
            if primary == Some(id) && !answer.in_recovery {
                watched.primary = Some((server, answer.asked_at));
            }
        }
    }

    /// Returns the last change at the address of a node.
    pub(super) fn last(&self, node: NodeId) -> ServerChange {
        self.nodes.get(&node).map(|watched| watched.change).unwrap_or_default()
    }
}
