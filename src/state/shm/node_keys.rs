//! Keys for facts about nodes, which stay valid when a reload renumbers the nodes.
//!
//! A `NodeId` is a position in the configuration. If an operator removes the first of three servers, the primary may go from
//! number 1 to number 0, and code that remembers "1 is the primary" would announce a failover. So such code stores a [`NodeKey`], and
//! asks for the present number when it needs one. An address would not do as a key, because a node may also get a new address.
//!
//! Only work that a renumbering waits for may keep numbers, such as a running script.

use std::collections::BTreeMap;

use super::Renumbering;
use base::types::{MAX_NODES, NodeId};

/// Identifies a node for as long as the program runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeKey {
    /// The numbering in which the node has first appeared.
    numbering: u64,
    first_id: NodeId,
}

/// Translates between keys and the present node numbers.
#[derive(Debug, Default)]
pub struct NodeKeys {
    /// Counts the renumberings.
    numbering: u64,
    /// The nodes that are older than the present numbering.
    older: BTreeMap<NodeId, NodeKey>,
}

impl NodeKeys {
    /// Returns the key of a node. Each number has one, even if it is not configured here, because another process may name it.
    pub fn key(&self, id: NodeId) -> NodeKey {
        self.older.get(&id).copied().unwrap_or(NodeKey { numbering: self.numbering, first_id: id })
    }

    /// Returns the present number of a node; `None` if a renumbering has removed it.
    pub fn id(&self, key: NodeKey) -> Option<NodeId> {
        if key.numbering == self.numbering {
            return Some(key.first_id);
        }
        self.older.iter().find(|(_, known)| **known == key).map(|(id, _)| *id)
    }

    /// Moves the keys to the new numbers.
    pub fn renumber(&mut self, renumbering: &Renumbering) {
        self.older =
            (0..MAX_NODES).filter_map(|old| Some((renumbering.new_id(old)?, self.key(old)))).collect();
        self.numbering += 1;
    }
}

#[test]
fn key_follows_its_server_through_renumberings() {
    let list = |hosts: &str| hosts.chars().enumerate().collect();
    let mut keys = NodeKeys::default();
    let [a, b, c] = [0, 1, 2].map(|id| keys.key(id));

    keys.renumber(&Renumbering::between(&list("abc"), &list("bcd")).unwrap());
    let d = keys.key(2);
    assert_eq!([a, b, c, d].map(|key| keys.id(key)), [None, Some(0), Some(1), Some(2)]);

    keys.renumber(&Renumbering::between(&list("bcd"), &list("db")).unwrap());
    assert_eq!([a, b, c, d].map(|key| keys.id(key)), [None, Some(1), None, Some(0)]);
    assert_eq!([keys.key(0), keys.key(1)], [d, b]);
}
