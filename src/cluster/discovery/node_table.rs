//! Assigns node IDs to the members of a cluster. A member keeps its ID as long as possible.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::{Leader, Member, Topology};
use base::types::NodeId;
use state::config::DiscoveredNode;

/// Time for which a missing member stays in use. Members disappear for a moment when their agent restarts.
const REMOVAL_DELAY: Duration = Duration::from_secs(10);

/// The discovered nodes.
#[derive(Debug, Default)]
pub struct NodeTable {
    nodes: Vec<DiscoveredNode>,
    missing_since: BTreeMap<NodeId, Instant>,
    /// IDs are below this number.
    capacity: usize,
}

impl NodeTable {
    /// Creates a table with the nodes known so far.
    pub fn new(nodes: Vec<DiscoveredNode>, capacity: usize) -> NodeTable {
        NodeTable { nodes, missing_since: BTreeMap::new(), capacity }
    }

    /// The nodes, including those that are gone.
    pub fn nodes(&self) -> &[DiscoveredNode] {
        &self.nodes
    }

    /// Returns the ID of a member in use.
    pub fn id_of(&self, name: &str) -> Option<NodeId> {
        self.nodes.iter().find(|node| node.name == name && !node.is_gone).map(|node| node.id)
    }

    /// Adds a leader that its source does not list, with the last known address and tags. A leader in Patroni's
    /// `failsafe_mode` cannot renew its entry, and would otherwise be removed.
    pub fn add_unlisted_leader(&self, topology: &mut Topology) {
        if let Leader::Member(name) = &topology.leader
            && topology.members.iter().all(|member| member.name != *name)
            && let Some(node) = self.nodes.iter().find(|node| node.name == *name)
        {
            let member = Member::at(&node.host, node.port);
            topology.members.push(Member { name: name.clone(), takes_reads: node.takes_reads, ..member });
        }
    }

    /// Takes over the members that a source has reported. Returns true if the nodes have changed.
    ///
    /// An empty list changes nothing: a cluster without members is more likely an error of the source.
    pub fn update(&mut self, members: &[Member], now: Instant) -> bool {
        let members: Vec<&Member> = members.iter().filter(|member| member.is_valid()).collect();
        if members.is_empty() {
            return false;
        }
        let before = self.nodes.clone();
        let mut present = Vec::new();
        for member in &members {
            let known = self.find(member, &members).filter(|at| !present.contains(&self.nodes[*at].id));
            let is_used = known.is_some_and(|at| !self.nodes[at].is_gone);
            if !is_used && !member.is_ready {
                continue;
            }
            let Some(id) = known.map(|at| self.nodes[at].id).or_else(|| self.free_id()) else { continue };
            present.push(id);
            self.nodes.retain(|node| node.id != id);
            self.nodes.push(DiscoveredNode {
                id,
                name: member.name.clone(),
                host: member.host.clone(),
                port: member.port,
                takes_reads: member.takes_reads,
                is_gone: false,
            });
        }
        self.remove_missing(&present, now);
        self.nodes.sort_by_key(|node| node.id);
        self.nodes != before
    }

    /// Finds the node of a member by its name, or else by its address if the member was renamed.
    fn find(&self, member: &Member, members: &[&Member]) -> Option<usize> {
        let by_name = self.nodes.iter().position(|node| node.name == member.name);
        let is_renamed = |node: &DiscoveredNode| {
            (node.host.as_str(), node.port) == (member.host.as_str(), member.port)
                && !members.iter().any(|other| other.name == node.name)
        };
        by_name.or_else(|| self.nodes.iter().position(is_renamed))
    }

    /// Returns an ID that was never used, or else the ID of a node that is gone.
    fn free_id(&self) -> Option<NodeId> {
        let is_unused = |id: &NodeId| self.nodes.iter().all(|node| node.id != *id);
        let gone = || self.nodes.iter().find(|node| node.is_gone).map(|node| node.id);
        (0..self.capacity).find(is_unused).or_else(gone)
    }

    fn remove_missing(&mut self, present: &[NodeId], now: Instant) {
        self.missing_since.retain(|id, _| !present.contains(id));
        for node in self.nodes.iter_mut().filter(|node| !node.is_gone && !present.contains(&node.id)) {
            let since = *self.missing_since.entry(node.id).or_insert(now);
            node.is_gone = now.saturating_duration_since(since) >= REMOVAL_DELAY;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str) -> Member {
        Member { name: name.to_owned(), ..Member::at(&format!("host-{name}"), 5432) }
    }

    fn used(table: &NodeTable) -> Vec<(NodeId, &str)> {
        let used = table.nodes().iter().filter(|node| !node.is_gone);
        used.map(|node| (node.id, node.name.as_str())).collect()
    }

    #[test]
    fn members_keep_their_ids_when_others_leave_and_return() {
        let mut table = NodeTable::new(Vec::new(), 3);
        let start = Instant::now();
        let [a, b, c, d] = ["a", "b", "c", "d"].map(member);
        assert!(table.update(&[a.clone(), b.clone()], start));
        assert!(!table.update(&[b.clone(), a.clone()], start), "the order does not matter");
        assert!(table.update(&[c.clone(), b.clone()], start));
        assert_eq!(used(&table), [(0, "a"), (1, "b"), (2, "c")], "a is missing only for a moment");
        let late = start + REMOVAL_DELAY;
        assert!(table.update(&[c.clone(), b.clone()], late));
        assert_eq!(used(&table), [(1, "b"), (2, "c")]);
        assert!(table.update(&[a.clone(), b.clone(), c.clone()], late));
        assert_eq!(used(&table), [(0, "a"), (1, "b"), (2, "c")]);
        assert!(!table.update(&[a, b.clone(), c.clone(), d.clone()], late), "there is no room for d");
        table.update(&[b.clone(), c.clone(), d.clone()], late);
        table.update(&[b, c, d], late + REMOVAL_DELAY);
        assert_eq!(used(&table), [(1, "b"), (2, "c")]);
    }

    #[test]
    fn id_of_a_node_that_is_gone_is_reused_last() {
        let mut table = NodeTable::new(Vec::new(), 2);
        let start = Instant::now();
        table.update(&[member("a"), member("b")], start);
        table.update(&[member("b")], start);
        table.update(&[member("b")], start + REMOVAL_DELAY);
        assert!(table.update(&[member("b"), member("c")], start + REMOVAL_DELAY));
        assert_eq!(used(&table), [(0, "c"), (1, "b")]);
    }

    #[test]
    fn new_member_is_used_when_it_is_ready() {
        let mut table = NodeTable::new(Vec::new(), 8);
        let now = Instant::now();
        let copying = Member { is_ready: false, ..member("b") };
        table.update(&[member("a"), copying.clone()], now);
        assert_eq!(used(&table), [(0, "a")]);
        table.update(&[member("a"), member("b")], now);
        assert_eq!(table.id_of("b"), Some(1));
        assert!(!table.update(&[member("a"), copying], now), "a known member that restarts stays");
    }

    #[test]
    fn member_keeps_its_id_with_a_new_address_or_name() {
        let mut table = NodeTable::new(Vec::new(), 8);
        let now = Instant::now();
        table.update(&[member("a"), member("b")], now);
        let moved = Member { host: "10.0.0.9".to_owned(), ..member("b") };
        assert!(table.update(&[member("a"), moved.clone()], now));
        assert_eq!((table.nodes()[1].host.as_str(), table.nodes().len()), ("10.0.0.9", 2));
        assert!(table.update(&[member("a"), Member { name: "z".to_owned(), ..moved }], now));
        assert_eq!(used(&table), [(0, "a"), (1, "z")]);
    }

    #[test]
    fn leader_stays_although_it_is_not_listed() {
        let mut table = NodeTable::new(Vec::new(), 8);
        let start = Instant::now();
        table.update(&[Member { takes_reads: false, ..member("a") }, member("b")], start);
        for now in [start, start + REMOVAL_DELAY] {
            let mut topology =
                Topology { members: vec![member("b")], leader: Leader::Member("a".to_owned()) };
            table.add_unlisted_leader(&mut topology);
            assert!(!table.update(&topology.members, now));
        }
    }

    #[test]
    fn empty_or_invalid_answer_changes_nothing() {
        let mut table = NodeTable::new(Vec::new(), 8);
        let now = Instant::now();
        table.update(&[member("a")], now);
        let invalid = Member { host: "/tmp".to_owned(), ..member("b") };
        assert!(!table.update(&[], now + REMOVAL_DELAY));
        assert!(!table.update(&[invalid], now + REMOVAL_DELAY * 2));
        assert_eq!(used(&table), [(0, "a")]);
    }
}
