//! Finds nodes that are a second address of another node's server.
//!
//! Such a node would count as a further synchronous standby. After a promotion it would look like a second primary that
//! must be made read-only, although it is the primary itself. So no decision gets to see it.
//!
//! These addresses (*aliases*) are kept in the record, pgbalancer's saved knowledge of the servers, since nothing can
//! be proved while the server is down. An entry ends when both addresses answer as different servers, or when one is no
//! longer configured.

use std::cmp::Reverse;

use super::Record;
use crate::probe::CheckedNode;
use base::net::ServerAddress;
use base::types::NodeId;

impl Record {
    /// Returns one node for each server, and remembers the other addresses as aliases. `primary` is never
    /// left out.
    pub(crate) fn without_duplicates(
        &mut self,
        nodes: &[CheckedNode],
        primary: Option<NodeId>,
    ) -> Vec<CheckedNode> {
        let primary = primary.or(self.primary_node(nodes).map(CheckedNode::id));
        let known = std::mem::take(&mut self.aliases);

        // The first node of a server represents it. Prefer the primary, then an address that was not an alias
        // before, so that the choice stays the same from round to round.
        let mut ranked: Vec<&CheckedNode> = nodes.iter().collect();
        ranked.sort_by_key(|node| {
            Reverse((Some(node.id()) == primary, !known.contains_key(&node.address()), node.is_usable()))
        });
        let mut distinct: Vec<CheckedNode> = Vec::new();
        for node in ranked {
            let address = node.address();

            // A known alias stays one until the answers prove that there are two servers.
            let was_same = |other: &&CheckedNode| {
                known.get(&address) == Some(&other.address()) && share_server(node, other).is_none()
            };
            let proven = distinct.iter().find(|other| share_server(node, other) == Some(true));
            let original = proven.or_else(|| distinct.iter().find(was_same)).map(CheckedNode::address);
            if original.is_none() {
                distinct.push(node.clone());
            }

            // Standbys name their source by its replication address, so that must lead to the same server,
            // too.
            if let Some(ServerAddress { host, port }) = &node.backend.replication {
                self.aliases.insert(format!("{host}:{port}"), original.as_ref().unwrap_or(&address).clone());
            }
            self.aliases.extend(original.map(|original| (address, original)));
        }
        distinct.sort_by_key(CheckedNode::id);
        distinct
    }
}

/// Returns whether two nodes are the same running server, or `None` if their answers prove neither. The proof is that
/// our connection to one node sees the backend process of our connection to the other.
fn share_server(one: &CheckedNode, other: &CheckedNode) -> Option<bool> {
    let one = one.answer()?;
    let other = other.answer()?;
    let is_proven = one.processes.as_ref()?.share_server(other.processes.as_ref()?);

    // Short connections, such as those of `doctor`, may not see each other on the server. So a missing proof
    // means "different" only if the start of the server differs or is unknown.
    let has_same_start = one.server.is_some() && one.server == other.server;
    (is_proven || !has_same_start).then_some(is_proven)
}
