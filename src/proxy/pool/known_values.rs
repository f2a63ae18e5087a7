//! Interns values that many sessions and connections have in common, so that each is stored once. With thousands of idle clients,
//! separate copies would need more memory than everything else.

use std::rc::Rc;

use super::{Key, ServerParameters};
use base::log;

/// Maximum number of different values that are remembered.
const MAX_KNOWN: usize = 16;

/// Values that connections and sessions share.
#[derive(Default)]
pub struct Known {
    pub parameters: KnownValues<ServerParameters>,
    pub keys: KnownValues<Rc<Key>>,
    /// Identities of clients for the log.
    pub clients: KnownValues<Rc<log::Client>>,
}

/// Values that were used recently, the last one at the end.
#[derive(Debug)]
pub struct KnownValues<T>(Vec<T>);

impl<T> Default for KnownValues<T> {
    fn default() -> Self {
        KnownValues(Vec::new())
    }
}

impl<T: Clone + PartialEq> KnownValues<T> {
    /// Returns a reference to a known value that equals `value`, or else remembers and returns `value` itself. `T` must be a
    /// reference-counted type.
    pub fn share(&mut self, value: T) -> T {
        let shared = match self.0.iter().position(|known| *known == value) {
            Some(at) => self.0.remove(at),
            None => value,
        };
        if self.0.len() == MAX_KNOWN {
            self.0.remove(0);
        }
        self.0.push(shared.clone());
        shared
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn equal_values_share_their_memory() {
        let mut known = KnownValues::default();
        let first = known.share(Rc::new(1));
        assert!(Rc::ptr_eq(&first, &known.share(Rc::new(1))));
        for value in 2..2 * MAX_KNOWN {
            assert!(!Rc::ptr_eq(&first, &known.share(Rc::new(value))));
        }
        assert_eq!(known.0.len(), MAX_KNOWN);
    }
}
