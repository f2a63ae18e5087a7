//! The part of a prepared statement that is equal for all sessions that prepare the same text, under whichever name.
//!
//! Thousands of sessions of one application prepare the same statements, so a worker keeps each definition only once.
//! It is found by a secret hash of the text, the declared and the described types, and the settings for its literals,
//! and is freed with its last statement. Each session still counts the whole text towards its `session_memory_limit`.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::rc::{Rc, Weak};

use super::{KnownTypes, PrepareSource};
use sql::FinalLimit;

thread_local! {
    static DEFINITIONS: RefCell<HashMap<u64, Weak<Definition>>> = RefCell::default();
}

/// The text of a statement and its types.
#[derive(Clone)]
pub(super) struct Definition {
    /// Hash of the text, the declared types, and the settings that determine its meaning.
    pub(super) meaning: u64,
    /// Hash that is equal for statements with the same text, types and settings, whatever their names. Sessions with the same
    /// hash can use one prepared statement on a server connection. It is `None` until the types are known, and if they must not
    /// share one.
    pub(super) content_id: Option<u64>,
    pub(super) text: Rc<[u8]>,
    pub(super) source: PrepareSource,
    /// Types that the client knows, once it has described the statement.
    pub(super) types: Option<KnownTypes>,
    /// Set if pgbalancer has answered the Describe itself, by repeating a server's earlier answer: the key under which the worker
    /// keeps that answer. The types may be outdated, so each connection that prepares the statement must confirm them.
    pub(super) description_key: Option<u64>,
    /// The LIMIT at the end of the text. It is looked up when it is first needed.
    pub(super) final_limit: OnceCell<Option<FinalLimit>>,
}

impl Definition {
    /// Returns the worker's equal definition if it has one, and otherwise registers this one. `name` is the name of its
    /// statement.
    pub(super) fn share(self, name: &[u8]) -> Rc<Definition> {
        // The next request usually replaces the unnamed statement, so sharing it would not pay.
        if name.is_empty() {
            return Rc::new(self);
        }
        let key = self.types.as_ref().map_or(self.meaning, |types| types.id_with(self.meaning));
        DEFINITIONS.with_borrow_mut(|all| {
            // Compare the text, too, because `Prepared::with_text` changes the text but not `meaning`.
            if let Some(known) = all.get(&key).and_then(Weak::upgrade)
                && known.text == self.text
            {
                return known;
            }
            // Remove the entries of freed definitions before the map would grow.
            if all.len() == all.capacity() {
                all.retain(|_, it| it.strong_count() > 0);
                // Leave room for as many entries again, so that this cleanup is rare.
                let used = all.len();
                all.shrink_to(2 * used);
                all.reserve(used);
            }
            let new = Rc::new(self);
            all.insert(key, Rc::downgrade(&new));
            new
        })
    }
}
