//! Names of session objects. Each transaction and savepoint copies them, so copies share their memory until a change.

use std::rc::Rc;

/// Names in sorted order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NameSet(Rc<Vec<Rc<str>>>);

impl NameSet {
    pub(super) fn names(&self) -> &[Rc<str>] {
        &self.0
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.search(name).is_ok()
    }

    pub(super) fn insert(&mut self, name: &str) {
        if let Err(at) = self.search(name) {
            Rc::make_mut(&mut self.0).insert(at, name.into());
        }
    }

    pub(super) fn remove(&mut self, name: &str) {
        if let Ok(at) = self.search(name) {
            Rc::make_mut(&mut self.0).remove(at);
        }
    }

    fn search(&self, name: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|known| (**known).cmp(name))
    }
}
