//! Map from the names that clients choose for statements and portals.
//!
//! Most clients use only the empty name, once per statement: it is stored separately, without hashing.

use std::collections::HashMap;

/// Number of names up to which comparing them is cheaper than hashing.
const MAX_SEARCHED: usize = 3;

#[derive(Debug)]
pub struct NameMap<V> {
    unnamed: Option<V>,
    named: HashMap<Box<[u8]>, V, foldhash::fast::RandomState>,
    /// Total length of the names.
    name_bytes: usize,
}

impl<V> Default for NameMap<V> {
    fn default() -> Self {
        NameMap { unnamed: None, named: HashMap::default(), name_bytes: 0 }
    }
}

impl<V> NameMap<V> {
    #[inline(always)]
    pub fn get(&self, name: &[u8]) -> Option<&V> {
        if name.is_empty() {
            self.unnamed.as_ref()
        } else if self.named.capacity() <= MAX_SEARCHED {
            self.named.iter().find(|(known, _)| ***known == *name).map(|(_, value)| value)
        } else {
            self.named.get(name)
        }
    }

    pub fn get_mut(&mut self, name: &[u8]) -> Option<&mut V> {
        if name.is_empty() { self.unnamed.as_mut() } else { self.named.get_mut(name) }
    }

    pub fn contains(&self, name: &[u8]) -> bool {
        self.get(name).is_some()
    }

    /// Sets the value of a name, which is copied only if it is new.
    pub fn insert(&mut self, name: &[u8], value: V) {
        if name.is_empty() {
            self.unnamed = Some(value);
        } else if let Some(place) = self.named.get_mut(name) {
            *place = value;
        } else {
            self.name_bytes += name.len();
            self.named.insert(name.into(), value);
        }
    }

    pub fn remove(&mut self, name: &[u8]) -> Option<V> {
        if name.is_empty() {
            self.unnamed.take()
        } else {
            let value = self.named.remove(name)?;
            self.name_bytes -= name.len();
            Some(value)
        }
    }

    /// Removes all entries for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&V) -> bool) {
        self.take_unless(|_, value| keep(value));
    }

    /// Removes all entries for which `keep` returns false, and returns their names except the empty one.
    pub(crate) fn take_unless(&mut self, keep: impl Fn(&[u8], &V) -> bool) -> Vec<Box<[u8]>> {
        self.unnamed.take_if(|value| !keep(b"", value));
        if self.named.is_empty() || self.named.iter().all(|(name, value)| keep(name, value)) {
            return Vec::new();
        }
        self.named
            .extract_if(|name, value| !keep(name, value))
            .map(|(name, _)| name)
            .inspect(|name| self.name_bytes -= name.len())
            .collect()
    }

    pub fn clear(&mut self) {
        self.unnamed = None;
        self.named.clear();
        self.name_bytes = 0;
    }

    /// Estimates the memory of the map in bytes, without that to which its values point.
    pub fn memory(&self) -> usize {
        self.name_bytes + self.named.len() * 2 * size_of::<(Box<[u8]>, V)>()
    }

    /// Returns all names except the empty one.
    pub fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.named.keys().map(|name| &**name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_name_behaves_like_any_other() {
        let mut names = NameMap::<i32>::default();
        for name in [b"".as_slice(), b"a"] {
            assert_eq!(names.get(name), None);
            names.insert(name, 1);
            names.insert(name, 0);
            *names.get_mut(name).unwrap() += 2;
            assert_eq!((names.get(name), names.contains(name)), (Some(&2), true));
        }
        assert_eq!(names.names().collect::<Vec<_>>(), [b"a"]);
        names.retain(|value| *value != 2);
        assert!(!names.contains(b"") && !names.contains(b"a"));
        for name in [b"".as_slice(), b"a"] {
            names.insert(name, 3);
            assert_eq!((names.remove(name), names.remove(name)), (Some(3), None));
            names.insert(name, 4);
        }
        names.clear();
        assert!(!names.contains(b"") && !names.contains(b"a"));
    }
}
