//! Answers of servers that a worker repeats: to a SET, RESET or SHOW, and to a Parse with its Describe.
//!
//! * **Key:** a secret hash of the request, the login, and the state that decides the answer (`balanced/predictable/remembered.rs`).
//! * **Source:** the answer of a server to the same request, without an error or a notice.
//! * **End:** with a new primary; a description also with DDL, or with an error of its statement.
//! * **Unknown or displaced:** a server answers.

use std::rc::Rc;

use lru::LruCache;

/// Limit for the memory of all answers, and the memory of an empty one.
const MAX_BYTES: usize = 4 << 20;
const ENTRY_BYTES: usize = 100;

/// The variable messages of each answer.
pub struct KnownAnswers {
    answers: LruCache<u64, Rc<[u8]>>,
    bytes: usize,
}

impl Default for KnownAnswers {
    fn default() -> KnownAnswers {
        KnownAnswers { answers: LruCache::unbounded(), bytes: 0 }
    }
}

impl KnownAnswers {
    pub(crate) fn get(&mut self, key: u64) -> Option<Rc<[u8]>> {
        self.answers.get(&key).cloned()
    }

    pub(crate) fn insert(&mut self, key: u64, messages: &[u8]) {
        self.remove(key);
        self.bytes += ENTRY_BYTES + messages.len();
        self.answers.put(key, messages.into());
        while self.bytes > MAX_BYTES
            && let Some((&oldest, _)) = self.answers.peek_lru()
        {
            self.remove(oldest);
        }
    }

    pub(crate) fn remove(&mut self, key: u64) {
        if let Some(messages) = self.answers.pop(&key) {
            self.bytes -= ENTRY_BYTES + messages.len();
        }
    }
}

#[test]
fn answers_that_were_used_longest_ago_are_displaced() {
    let mut known = KnownAnswers::default();
    for key in 0..4 {
        known.get(0);
        known.insert(key, &vec![0; MAX_BYTES / 4]);
    }
    assert_eq!([0, 1, 2, 3].map(|key| known.get(key).is_some()), [true, false, true, true]);
}
