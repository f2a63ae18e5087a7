//! Identities of nodes that outlast a change of their numbers.
//!
//! A reload can give a server another node number (`state/shm/renumbering.rs`). So whatever names a node for longer than one step
//! keeps its [`NodeKey`], and asks for the number when it needs one.

use std::collections::BTreeMap;

use base::types::NodeId;
use state::shm::Renumbering;

/// Identity of a node: the number that it had first, and the numbering to which that number belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::failover) struct NodeKey {
    numbering: u64,
    first_id: NodeId,
}

/// Translates between the current node numbers and the keys. Each number has a key, even one that is not configured here, because
/// another process may name it as the primary.
#[derive(Debug, Default)]
pub(super) struct Keys {
    /// Counts the renumberings.
    numbering: u64,
    /// The nodes that come from an earlier numbering, by their current number.
    inherited: BTreeMap<NodeId, NodeKey>,
}

impl Keys {
    pub(super) fn key(&self, id: NodeId) -> NodeKey {
        self.inherited.get(&id).copied().unwrap_or(NodeKey { numbering: self.numbering, first_id: id })
    }

    /// Returns the current number of a node; `None` if a renumbering has removed it.
    pub(super) fn id(&self, key: NodeKey) -> Option<NodeId> {
        if key.numbering == self.numbering {
            return Some(key.first_id);
        }
        self.inherited.iter().find(|(_, it)| **it == key).map(|(id, _)| *id)
    }

    /// `ids` are the configured numbers before the change.
    pub(super) fn renumber(&mut self, ids: impl Iterator<Item = NodeId>, renumbering: &Renumbering) {
        self.inherited = ids.filter_map(|id| Some((renumbering.new_id(id)?, self.key(id)))).collect();
        self.numbering += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_follow_their_servers_and_are_never_reused() {
        let list = |hosts: &str| hosts.chars().enumerate().collect::<BTreeMap<_, _>>();
        let mut keys = Keys::default();
        let [a, b, c] = [0, 1, 2].map(|id| keys.key(id));

        keys.renumber(0..3, &Renumbering::between(&list("abc"), &list("bcd")).unwrap());
        let d = keys.key(2);
        assert_eq!([a, b, c, d].map(|key| keys.id(key)), [None, Some(0), Some(1), Some(2)]);

        keys.renumber(0..3, &Renumbering::between(&list("bcd"), &list("dcba")).unwrap());
        assert_eq!([a, b, c, d].map(|key| keys.id(key)), [None, Some(2), Some(1), Some(0)]);
    }
}
