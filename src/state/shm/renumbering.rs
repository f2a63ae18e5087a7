//! Relates the node numbers of two configurations by the addresses of their servers.
//!
//! Much state is kept by node number, but describes a server: it is detached, it is the primary, it has a weight. If an operator
//! removes the first entry of a list that is numbered by position, all other servers get new numbers, and their state must move.
//!
//! | Before | After | Result |
//! |---|---|---|
//! | 0: a, 1: b, 2: c | 0: b, 1: c | a is removed; b and c take their state to their new numbers |
//! | 0: a, 1: b | 0: c, 1: a, 2: b | c is a new node |
//! | 0: a, 1: b | 0: c, 1: b | no other server claims number 0, so c counts as a new address of a |
//!
//! The same rule relates the lists of two members, which differ during a rolling update (`daemon/members/numbering.rs`).

use std::collections::BTreeMap;

use base::net::ServerAddress;
use base::types::NodeId;

/// Host name and port of each node.
pub type NodeAddresses = BTreeMap<NodeId, ServerAddress>;

/// A hash of the address of each node, which a member sends along with its node numbers. Empty if the sender has none.
pub type AddressHashes = BTreeMap<NodeId, u64>;

/// A change of the configuration in which at least one server gets another node number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renumbering {
    /// The new number of each node that stays, by its old number.
    new_ids: BTreeMap<NodeId, NodeId>,
}

impl Renumbering {
    /// Compares two lists of nodes. Returns `None` if all servers that stay keep their numbers.
    pub fn between<A: Eq>(before: &BTreeMap<NodeId, A>, after: &BTreeMap<NodeId, A>) -> Option<Renumbering> {
        // Two nodes may have the same address, so the unchanged ones are matched first.
        let unchanged = before.iter().filter(|(id, address)| after.get(id) == Some(address));
        let mut result = Renumbering { new_ids: unchanged.map(|(id, _)| (*id, *id)).collect() };
        result.match_remaining(before, after, |old, new| before.get(&old) == after.get(&new));
        result.match_remaining(before, after, |old, new| old == new);
        result.new_ids.iter().any(|(old, new)| old != new).then_some(result)
    }

    fn match_remaining<A>(
        &mut self,
        before: &BTreeMap<NodeId, A>,
        after: &BTreeMap<NodeId, A>,
        is_match: impl Fn(NodeId, NodeId) -> bool,
    ) {
        for old in before.keys().copied() {
            if self.new_id(old).is_none()
                && let Some(new) =
                    after.keys().copied().find(|new| is_match(old, *new) && self.old_id(*new).is_none())
            {
                self.new_ids.insert(old, new);
            }
        }
    }

    /// Returns the new number of a node; `None` if it was removed.
    pub fn new_id(&self, old: NodeId) -> Option<NodeId> {
        self.new_ids.get(&old).copied()
    }

    /// Returns the former number of a node; `None` if it is new.
    pub fn old_id(&self, new: NodeId) -> Option<NodeId> {
        self.new_ids.iter().find(|(_, id)| **id == new).map(|(old, _)| *old)
    }

    /// True if the number stands for the same node as before.
    pub fn keeps(&self, id: NodeId) -> bool {
        self.new_id(id) == Some(id)
    }
}

/// Lists the changes, as in "node 1 is now node 0, node 2 is now node 1".
impl std::fmt::Display for Renumbering {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let moved = self.new_ids.iter().filter(|(old, new)| old != new);
        f.write_str(
            &moved.map(|(old, new)| format!("node {old} is now node {new}")).collect::<Vec<_>>().join(", "),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_matched_by_address_and_then_by_number() {
        let list =
            |hosts: &str| hosts.chars().map(|host| ServerAddress::new(host, 5432)).enumerate().collect();
        for (before, after, expected) in [
            ("abc", "bc", Some([None, Some(0), Some(1)])),
            ("abc", "bad", Some([Some(1), Some(0), Some(2)])),
            ("abc", "dabc", Some([Some(1), Some(2), Some(3)])),
            ("abc", "dbc", None),
            ("abc", "bbc", None),
            ("aab", "aa", None),
        ] {
            let found = Renumbering::between(&list(before), &list(after));
            assert_eq!(found.map(|it| [0, 1, 2].map(|id| it.new_id(id))), expected, "{before} {after}");
        }
    }
}
