//! Caches parse results, so that a repeated text costs one hash instead of a parse.
//!
//! Each worker has one cache. Texts share a result if they are equal or differ only in literals and comments
//! (`normalize`).

use std::hash::BuildHasher;
use std::rc::Rc;

use foldhash::fast::{FixedState, RandomState};
use lru::LruCache;

use super::normalize::{is_key_of, normalize_literals};
use super::{ParseOutcome, ParsedQuery, parse_bytes};

/// Approximate limit for the memory of all texts and results.
const MAX_BYTES: usize = 16 << 20;
/// Maximum size of a cached text; longer ones are usually bulk INSERTs that are not repeated.
const MAX_CACHED_TEXT: usize = 64 << 10;
/// Number of results that are found without making the key of a text.
const RECENT: usize = 32;
/// Bytes at the start of a text that choose its place among them.
const HEAD: usize = 32;

/// LRU cache, limited by number of entries and by bytes.
pub struct ParseCache {
    // Clients choose the texts, so the hash has a random seed.
    entries: LruCache<Box<[u8]>, Rc<ParsedQuery>, RandomState>,
    capacity: usize,
    bytes: usize,
    /// Key of the current lookup.
    key: Vec<u8>,
    /// Keys and results of recent lookups, since most clients repeat a few texts.
    recent: [(Vec<u8>, Option<Rc<ParsedQuery>>); RECENT],
}

impl ParseCache {
    /// Creates a cache for at most `capacity` texts.
    pub fn new(capacity: usize) -> ParseCache {
        // The map itself is unbounded, since a bounded one allocates its memory in advance.
        let entries = LruCache::unbounded_with_hasher(RandomState::default());
        ParseCache {
            entries,
            capacity: capacity.max(1),
            bytes: 0,
            key: Vec::new(),
            recent: Default::default(),
        }
    }

    /// Returns the parse result of a text that this process [can parse](super::can_parse).
    pub fn get(&mut self, text: &[u8]) -> Rc<ParsedQuery> {
        self.find(text).unwrap_or_else(|| self.add(text, parse_bytes(text)))
    }

    /// Estimates the memory of all entries in bytes.
    pub fn memory(&self) -> usize {
        self.bytes
    }

    /// Returns the cached result of a text.
    #[inline]
    pub fn find(&mut self, text: &[u8]) -> Option<Rc<ParsedQuery>> {
        let head = text.get(..HEAD).unwrap_or(text);
        let place = FixedState::default().hash_one(head) as usize % RECENT;
        if let Some((key, Some(known))) = self.recent.get(place)
            && is_key_of(key, text)
        {
            return Some(Rc::clone(known));
        }
        self.find_by_key(text, place)
    }

    /// `place`: where a frequent text is kept among the recent ones.
    #[inline(never)]
    fn find_by_key(&mut self, text: &[u8], place: usize) -> Option<Rc<ParsedQuery>> {
        if text.len() > MAX_CACHED_TEXT {
            return None;
        }
        let is_normalized = normalize_literals(text, &mut self.key);
        let key = if is_normalized { self.key.as_slice() } else { text };
        if let Some(known) = self.entries.get(key) {
            let known = Rc::clone(known);
            if let Some((recent_key, recent)) = self.recent.get_mut(place) {
                recent_key.clear();
                recent_key.extend_from_slice(key);
                *recent = Some(Rc::clone(&known));
            }
            return Some(known);
        }
        // The properties of some texts depend on their literals.
        if is_normalized { self.entries.get(text).cloned() } else { None }
    }

    /// Caches the result of a text that `find` has not found.
    #[inline(never)]
    pub fn add(&mut self, text: &[u8], query: ParsedQuery) -> Rc<ParsedQuery> {
        let found = Rc::new(query);
        // A parser process that has failed may succeed the next time.
        if text.len() > MAX_CACHED_TEXT || found.parse == ParseOutcome::TooLong {
            return found;
        }
        let is_normalized = normalize_literals(text, &mut self.key);
        // A syntax error can be caused by a number, so only successful results are shared between numbers.
        if is_normalized && found.parse == ParseOutcome::Ok && found.is_independent_of_literals() {
            let key = std::mem::take(&mut self.key);
            self.insert(&key, Rc::clone(&found));
            self.key = key;
        } else {
            self.insert(text, Rc::clone(&found));
        }
        found
    }

    fn insert(&mut self, text: &[u8], found: Rc<ParsedQuery>) {
        self.bytes += cost(text, &found);
        self.entries.push(text.into(), found);
        while self.entries.len() > self.capacity || self.bytes > MAX_BYTES {
            let Some((old, query)) = self.entries.pop_lru() else { break };
            self.bytes -= cost(&old, &query);
        }
    }
}

/// Estimates the memory of an entry; the result holds copies of names in the text.
fn cost(text: &[u8], query: &ParsedQuery) -> usize {
    text.len() * 4 + query.memory()
}

#[cfg(test)]
mod tests {
    use super::super::Kind;
    use super::*;

    #[test]
    fn repeated_text_is_parsed_once() {
        let mut cache = ParseCache::new(10);
        let first = cache.get(b"SELECT 1");
        assert!(Rc::ptr_eq(&first, &cache.get(b"SELECT 1")));
        assert!(!Rc::ptr_eq(&first, &cache.get(b"SELECT  1")));
        assert!(Rc::ptr_eq(&first, &cache.get(b"SELECT 2")));
    }

    #[test]
    fn texts_with_the_same_start_have_different_results() {
        let mut cache = ParseCache::new(10);
        let start = "SELECT a FROM a_table_with_a_long_name WHERE";
        let texts = ["a = 1", "a = 1 + 5", "b = 1", "a = 'now'", "a = 1 FOR UPDATE"]
            .map(|end| format!("{start} {end}"));
        let mut found: Vec<Rc<ParsedQuery>> = texts.iter().map(|text| cache.get(text.as_bytes())).collect();
        for _ in 0..2 {
            let again = texts.iter().map(|text| cache.get(text.as_bytes()));
            assert!(again.zip(&found).all(|(again, first)| Rc::ptr_eq(&again, first)));
        }
        found.sort_by_key(Rc::as_ptr);
        found.dedup_by(|one, other| Rc::ptr_eq(one, other));
        assert_eq!(found.len(), texts.len());
    }

    #[test]
    fn process_ids_are_not_shared_between_numbers() {
        let mut cache = ParseCache::new(10);
        for pid in [7, 8, 7] {
            for call in [
                "SELECT pg_cancel_backend",
                "SELECT 1 FROM t WHERE pg_terminate_backend",
                "SELECT pg_cancel_backend(a.pid) FROM pg_stat_activity a WHERE a.state <> 'idle' AND pid = ",
                "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE pid IN ",
            ] {
                let found = cache.get(format!("{call}({pid})").as_bytes());
                assert_eq!(found.single().unwrap().signaled.pids, [pid]);
                assert!(Rc::ptr_eq(&found, &cache.get(format!("{call}({pid})").as_bytes())));
            }
        }
    }

    #[test]
    fn bounded_by_entries_and_bytes() {
        let mut cache = ParseCache::new(3);
        for n in 0..10 {
            cache.get(format!("SELECT a{n}").as_bytes());
        }
        assert_eq!(cache.entries.len(), 3);
        assert_eq!(cache.bytes, cache.entries.iter().map(|(text, query)| cost(text, query)).sum::<usize>());

        crate::sql::allow_long_texts();
        let mut cache = ParseCache::new(1_000_000);
        for n in 0..200 {
            cache.get(format!("SELECT a{n} /*+ {} */", "x".repeat(MAX_CACHED_TEXT - 100)).as_bytes());
            assert!(cache.bytes <= MAX_BYTES);
        }
        assert!(cache.entries.len() < 200);
        cache.get(format!("SELECT 1 -- {}", "x".repeat(MAX_CACHED_TEXT)).as_bytes());
        assert!(!cache.entries.contains(format!("SELECT 1 -- {}", "x".repeat(MAX_CACHED_TEXT)).as_bytes()));
    }

    #[test]
    fn other_encodings_are_not_parsed() {
        assert_eq!(ParseCache::new(1).get(b"SELECT '\xe9'").parse, ParseOutcome::NotUtf8);
        let found = ParseCache::new(1).get(b"SET ROLE r; SELECT '\xe9'; SET a.b = '\xe9'");
        let kinds: Vec<&Kind> = found.statements.iter().map(|statement| &statement.kind).collect();
        assert!(matches!(kinds[..], [Kind::Set { .. }, Kind::Other, Kind::Unknown]), "{kinds:?}");
    }
}
