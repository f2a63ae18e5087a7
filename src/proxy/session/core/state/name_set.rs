//! Names of session objects. Each transaction and savepoint copies them, so copies share their memory.
//!
//! The hash of a name selects a path in a binary tree. The name is in one node of that path, and a change copies only the path.

use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;
use std::sync::LazyLock;

use crate::pool::visits;

const NAMES_PER_NODE: usize = 8;

/// Random, so that clients cannot choose names with the same path.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// A set of names.
#[derive(Clone, Debug, Default)]
pub(super) struct NameSet {
    root: Option<Rc<Node>>,
    count: usize,
}

#[derive(Clone, Debug, Default)]
struct Node {
    names: Vec<Rc<str>>,
    left: Option<Rc<Node>>,
    right: Option<Rc<Node>>,
}

impl Node {
    fn has(&self, name: &str) -> bool {
        self.names.iter().any(|known| **known == *name)
    }
}

impl NameSet {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Returns the names in any order.
    pub(super) fn names(&self) -> impl Iterator<Item = &Rc<str>> {
        let mut pending = Vec::from_iter(self.root.as_deref());
        let nodes = std::iter::from_fn(move || {
            let node = pending.pop()?;
            pending.extend(node.left.as_deref().into_iter().chain(node.right.as_deref()));
            Some(node)
        });
        nodes.flat_map(|node| &node.names)
    }

    /// True if one set is a copy of the other, and neither has changed since.
    pub(super) fn is_copy_of(&self, other: &NameSet) -> bool {
        self.root.as_ref().map(Rc::as_ptr) == other.root.as_ref().map(Rc::as_ptr)
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        visits::count();
        let Some(mut node) = self.root.as_ref() else { return false };
        let mut path = HASHER.hash_one(name);
        while !node.has(name) {
            let Some(next) = (if path & 1 == 0 { &node.left } else { &node.right }) else { return false };
            node = next;
            path >>= 1;
        }
        true
    }

    pub(super) fn insert(&mut self, name: &str) {
        if !self.contains(name) {
            self.first_on_path(name, |node| node.names.len() < NAMES_PER_NODE).names.push(name.into());
            self.count += 1;
        }
    }

    pub(super) fn remove(&mut self, name: &str) {
        if self.contains(name) {
            self.first_on_path(name, |node| node.has(name)).names.retain(|known| **known != *name);
            self.count -= 1;
        }
    }

    /// Returns the first wanted node on the path of a name, which grows if necessary.
    fn first_on_path(&mut self, name: &str, is_wanted: impl Fn(&Node) -> bool) -> &mut Node {
        let mut place = &mut self.root;
        let mut path = HASHER.hash_one(name);
        loop {
            let node = Rc::make_mut(place.get_or_insert_default());
            if is_wanted(node) {
                return node;
            }
            place = if path & 1 == 0 { &mut node.left } else { &mut node.right };
            path >>= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_copies_few_names_and_leaves_the_original() {
        let mut original = NameSet::default();
        for n in 0..6000 {
            original.insert(&(n % 5000).to_string());
        }
        let mut copy = original.clone();
        copy.insert("new");
        let copied = original.names().filter(|name| Rc::strong_count(name) > 1).count();
        assert!(copied < 200, "{copied}");
        for n in (0..6000).step_by(2) {
            copy.remove(&n.to_string());
        }
        assert_eq!((original.count(), copy.count(), copy.names().count()), (5000, 2501, 2501));
        for n in 0..5000 {
            assert_eq!(
                (original.contains(&n.to_string()), copy.contains(&n.to_string())),
                (true, n % 2 == 1)
            );
        }
    }
}
