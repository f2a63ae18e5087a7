//! The nodes that a statement rule names.
//!
//! An operator names them by number, but means the servers. A rule outlasts reloads and restarts that renumber the nodes, and it
//! goes to members that may number them differently. So it stores the list of servers to which its numbers refer, and each
//! process translates them for its own configuration, in the same way as a reload does (`renumbering.rs`).

use std::fmt;

use super::{AddressHashes, Renumbering, StatementRule};
use base::types::{MAX_NODES, NodeId};

/// Maximum number of nodes that a rule names. They and their servers fit into its fields.
pub const MAX_RULE_NODES: usize = 16;

/// Maximum number of servers in the list of a rule, each with up to 13 bytes.
const MAX_SERVERS: usize = 29;
pub(super) const SERVERS_SIZE: usize = 13 * MAX_SERVERS;

/// A set of node numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeSet(u128);

impl NodeSet {
    pub fn contains(self, node: NodeId) -> bool {
        node < MAX_NODES && (self.0 >> node) & 1 == 1
    }

    /// Returns the nodes that are in both sets.
    pub fn intersection(self, other: NodeSet) -> NodeSet {
        NodeSet(self.0 & other.0)
    }

    /// Returns the nodes in ascending order.
    pub fn iter(self) -> impl Iterator<Item = NodeId> {
        (0..MAX_NODES).filter(move |node| self.contains(*node))
    }
}

impl FromIterator<NodeId> for NodeSet {
    fn from_iter<I: IntoIterator<Item = NodeId>>(nodes: I) -> NodeSet {
        NodeSet(nodes.into_iter().filter(|node| *node < MAX_NODES).fold(0, |bits, node| bits | (1 << node)))
    }
}

/// Separates the numbers by commas.
impl fmt::Display for NodeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.iter().map(|node| node.to_string()).collect::<Vec<_>>().join(","))
    }
}

/// Half of a hash is enough to tell the servers of one cluster apart.
fn shorten(servers: &AddressHashes) -> AddressHashes {
    servers.iter().map(|(node, hash)| (*node, hash & 0xffff_ffff)).collect()
}

impl StatementRule {
    /// Returns the rule with the servers to which its node numbers refer (`Config::server_hashes`).
    pub fn with_servers(self, servers: &AddressHashes) -> StatementRule {
        let Some(named) = self.named_nodes() else { return self };
        let mut servers = Vec::from_iter(shorten(servers));
        servers.sort_by_key(|(node, _)| !named.contains(*node));
        let entries = servers.iter().take(MAX_SERVERS).map(|(node, hash)| format!("{node}={hash:x}"));
        StatementRule { servers: entries.collect::<Vec<_>>().join(",").as_str().into(), ..self }
    }

    /// Returns the numbers that the named nodes have among these servers; `None` if the rule names no nodes. The set is empty
    /// if all of them have been removed.
    pub fn nodes_among(&self, servers: &AddressHashes) -> Option<NodeSet> {
        let named = self.named_nodes()?;
        let parse = |entry: &str| {
            let (node, hash) = entry.split_once('=')?;
            Some((node.parse().ok()?, u64::from_str_radix(hash, 16).ok()?))
        };
        let stored: AddressHashes = self.servers.as_str().split(',').filter_map(parse).collect();
        let renumbering = Renumbering::between(&stored, &shorten(servers));
        let translate = |node| match &renumbering {
            Some(renumbering) => renumbering.new_id(node),
            None => (stored.is_empty() || servers.contains_key(&node)).then_some(node),
        };
        Some(named.iter().filter_map(translate).collect())
    }

    fn named_nodes(&self) -> Option<NodeSet> {
        let numbers = self.nodes.as_str().split(',').filter_map(|number| number.parse().ok());
        (!self.nodes.is_empty()).then(|| numbers.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_node_follows_its_server() {
        let list = |servers: &str| servers.bytes().map(u64::from).enumerate().collect::<AddressHashes>();
        let rule = StatementRule { nodes: "2".into(), user: "bi".into(), ..StatementRule::default() };
        let rule = StatementRule::from_json(&rule.with_servers(&list("abcd")).to_json()).unwrap();
        for (servers, expected) in [("abcd", "2"), ("bcd", "1"), ("abxd", "2"), ("abd", ""), ("ab", "")] {
            assert_eq!(rule.nodes_among(&list(servers)).unwrap().to_string(), expected, "{servers}");
        }
    }
}
