//! Caches parse results, so that a repeated text costs one hash instead of a parse.
//!
//! Each worker has one cache. Texts share a result if they are equal or differ only in literals and comments
//! (`normalize`).
//!
//! Some clients generate texts that never repeat, for example with unique aliases. Each would keep several kilobytes here and in
//! the caches that depend on its parse result, and would displace a useful text. So a new text is on *probation* in a short
//! queue, as in the 2Q algorithm. It enters the main cache if it is used often while it is there, or if it returns after it has
//! left the queue. A text that repeats only rarely is therefore parsed twice instead of once.

use std::hash::BuildHasher;
use std::rc::Rc;

use foldhash::HashMap;
use foldhash::fast::RandomState;
use lru::LruCache;

use super::normalize::{Key, MAX_KEY, normalize_literals};
use super::template::{Template, head};
use super::{EvictedKeys, ParseOutcome, ParsedQuery, parse_bytes};

/// Approximate limit for the memory of all texts and results.
const MAX_BYTES: usize = 16 << 20;
/// The same for all templates. Above it, they are dropped, and made again by the next texts.
const MAX_TEMPLATE_BYTES: usize = 4 << 20;
/// Templates with the same start that are tried for a text.
const MAX_SIMILAR: usize = 8;
/// Places for texts on probation in a worker with few sessions, and their average memory at most.
const MIN_PROBATION_PLACES: usize = 128;
const BYTES_PER_PLACE: usize = 8 << 10;
/// Hits that end the probation of a text. One hit proves nothing: a request looks its text up again after each wait, for example
/// for a connection, and some drivers send two Parse messages for one execution.
const HITS_FOR_ADMISSION: u8 = 4;

/// Templates with their results, the newest one first.
type SimilarTexts = Vec<(Template, Rc<ParsedQuery>)>;

/// A text that is not yet known to repeat.
struct Candidate {
    query: Rc<ParsedQuery>,
    hits: u8,
    /// Its [`cost`], kept so that the eviction need not read the whole result again.
    bytes: usize,
}

/// LRU cache, limited by number of entries and by bytes.
pub struct ParseCache {
    // Clients choose the texts, so the hash has a random seed.
    entries: LruCache<Box<[u8]>, Rc<ParsedQuery>, RandomState>,
    capacity: usize,
    bytes: usize,
    probation: LruCache<Box<[u8]>, Candidate, RandomState>,
    probation_bytes: usize,
    probation_places: usize,
    /// Keys that have left the probation without entering the main cache.
    evicted: EvictedKeys,
    /// Key of the current lookup.
    key: Key,
    /// Texts that have been repeated, by the hash of their `head`. They are found without making a key.
    templates: HashMap<u64, SimilarTexts>,
    template_bytes: usize,
}

impl ParseCache {
    /// Creates a cache for at most `capacity` texts, besides those on probation.
    pub fn new(capacity: usize) -> ParseCache {
        // The map itself is unbounded, since a bounded one allocates its memory in advance.
        let entries = LruCache::unbounded_with_hasher(RandomState::default());
        ParseCache {
            entries,
            capacity: capacity.max(1),
            bytes: 0,
            probation: LruCache::unbounded_with_hasher(RandomState::default()),
            probation_bytes: 0,
            probation_places: MIN_PROBATION_PLACES,
            evicted: EvictedKeys::new(capacity),
            key: Key::default(),
            templates: HashMap::default(),
            template_bytes: 0,
        }
    }

    /// Returns the parse result of a text that this process [can parse](super::can_parse).
    pub fn get(&mut self, text: &[u8]) -> Rc<ParsedQuery> {
        self.lookup(text).unwrap_or_else(|has_key| self.store(text, parse_bytes(text), has_key))
    }

    /// Adapts the length of the probation to the number of sessions that use the cache.
    ///
    /// All of them may be waiting for a connection with a new text. If such a text left the probation during that wait, it would be
    /// parsed again, and be taken for one that repeats.
    pub fn set_session_count(&mut self, sessions: usize) {
        self.probation_places = (2 * sessions).min(self.capacity).max(MIN_PROBATION_PLACES);
    }

    /// Estimates the memory of all entries in bytes.
    pub fn memory(&self) -> usize {
        self.bytes + self.probation_bytes + self.template_bytes
    }

    /// Returns the cached result of a text.
    pub fn find(&mut self, text: &[u8]) -> Option<Rc<ParsedQuery>> {
        self.lookup(text).ok()
    }

    /// Returns the cached result of a text, or else whether `self.key` is its key.
    #[inline]
    fn lookup(&mut self, text: &[u8]) -> Result<Rc<ParsedQuery>, bool> {
        let place = self.templates.hasher().hash_one(head(text));
        if let Some(similar) = self.templates.get(&place) {
            for (template, known) in similar {
                if template.matches(text, |_| true) {
                    return Ok(Rc::clone(known));
                }
            }
        }
        self.find_by_key(text, place)
    }

    /// Continues `lookup` for a text without a template. `place`: where its template belongs.
    #[inline(never)]
    fn find_by_key(&mut self, text: &[u8], place: u64) -> Result<Rc<ParsedQuery>, bool> {
        let has_key = normalize_literals(text, &mut self.key);
        if has_key && let Some(known) = self.entries.get(&*self.key.bytes).cloned() {
            if !self.key.has_long_list && text.len() <= MAX_KEY {
                self.add_template(place, Template::new(text, self.key.literals.iter().cloned()), &known);
            }
            return Ok(known);
        }

        // The properties of some texts depend on their literals.
        if let Some(known) = self.entries.get(text).cloned() {
            self.add_template(place, Template::new(text, std::iter::empty()), &known);
            return Ok(known);
        }
        self.find_on_probation(text, has_key).ok_or(has_key)
    }

    /// Returns the result of a text on probation, and moves it to the main cache after enough hits.
    fn find_on_probation(&mut self, text: &[u8], has_key: bool) -> Option<Rc<ParsedQuery>> {
        let key = if has_key && self.probation.contains(&*self.key.bytes) { &*self.key.bytes } else { text };
        let candidate = self.probation.get_mut(key)?;
        candidate.hits += 1;
        let query = Rc::clone(&candidate.query);
        if candidate.hits >= HITS_FOR_ADMISSION
            && let Some((key, candidate)) = self.probation.pop_entry(key)
        {
            self.probation_bytes -= candidate.bytes;
            self.admit(key, Rc::clone(&query));
        }
        Some(query)
    }

    fn add_template(&mut self, place: u64, template: Template, query: &Rc<ParsedQuery>) {
        if self.template_bytes > MAX_TEMPLATE_BYTES {
            self.templates.clear();
            self.template_bytes = 0;
        }
        self.template_bytes += template.memory() + query.memory();
        let similar = self.templates.entry(place).or_default();
        similar.insert(0, (template, Rc::clone(query)));
        if similar.len() > MAX_SIMILAR
            && let Some((template, query)) = similar.pop()
        {
            self.template_bytes -= template.memory() + query.memory();
        }
    }

    /// Caches the result of a text that `find` has not found.
    pub fn add(&mut self, text: &[u8], query: ParsedQuery) -> Rc<ParsedQuery> {
        let has_key = normalize_literals(text, &mut self.key);
        self.store(text, query, has_key)
    }

    #[inline(never)]
    fn store(&mut self, text: &[u8], query: ParsedQuery, has_key: bool) -> Rc<ParsedQuery> {
        let found = Rc::new(query);
        // A parser process that has failed may succeed the next time.
        if found.parse == ParseOutcome::TooLong {
            return found;
        }

        // A syntax error can be caused by a number, so only successful results are shared between numbers.
        if has_key && found.parse == ParseOutcome::Ok && found.is_independent_of_literals() {
            self.insert(self.key.bytes.as_slice().into(), Rc::clone(&found));
        } else if text.len() <= MAX_KEY {
            self.insert(text.into(), Rc::clone(&found));
        }
        found
    }

    fn insert(&mut self, key: Box<[u8]>, query: Rc<ParsedQuery>) {
        if self.evicted.contains(&*key) {
            return self.admit(key, query);
        }
        let bytes = cost(&key, &query);
        self.probation_bytes += bytes;
        if let Some(replaced) = self.probation.put(key, Candidate { query, hits: 0, bytes }) {
            self.probation_bytes -= replaced.bytes;
        }
        let max_bytes = (self.probation_places * BYTES_PER_PLACE).min(MAX_BYTES / 2);
        while self.probation.len() > self.probation_places || self.probation_bytes > max_bytes {
            let Some((old, candidate)) = self.probation.pop_lru() else { break };
            self.probation_bytes -= candidate.bytes;
            self.evicted.add(&*old);
        }
    }

    /// Adds a result to the main cache.
    fn admit(&mut self, key: Box<[u8]>, found: Rc<ParsedQuery>) {
        self.bytes += cost(&key, &found);
        self.entries.push(key, found);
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
        for _ in 0..HITS_FOR_ADMISSION + 2 {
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
        for pid in [7, 8, 7, 7, 7, 8] {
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

    /// Looks a text up until it is in the main cache.
    fn repeat(cache: &mut ParseCache, text: &str) -> Rc<ParsedQuery> {
        for _ in 0..HITS_FOR_ADMISSION {
            cache.get(text.as_bytes());
        }
        cache.get(text.as_bytes())
    }

    #[test]
    fn texts_that_never_repeat_stay_out_of_the_main_cache() {
        let mut cache = ParseCache::new(10);
        let frequent = repeat(&mut cache, "SELECT frequent");
        for n in 0..1000 {
            // The request waits for a connection, and looks its text up again.
            let text = format!("SELECT a{n}");
            assert!(Rc::ptr_eq(&cache.get(text.as_bytes()), &cache.get(text.as_bytes())));
        }
        assert_eq!((cache.entries.len(), cache.probation.len()), (1, MIN_PROBATION_PLACES));
        assert!(cache.templates.is_empty());
        assert!(Rc::ptr_eq(&frequent, &cache.get(b"SELECT frequent")));
        let costs = cache.probation.iter().map(|(text, candidate)| cost(text, &candidate.query));
        assert_eq!(cache.probation_bytes, costs.sum::<usize>());
    }

    #[test]
    fn texts_of_all_waiting_sessions_stay_on_probation() {
        let mut cache = ParseCache::new(1000);
        cache.set_session_count(300);
        let texts: Vec<_> = (0..300).map(|n| format!("SELECT a{n}")).collect();
        for text in &texts {
            cache.get(text.as_bytes());
        }
        assert!(texts.iter().all(|text| cache.find(text.as_bytes()).is_some()));
        assert!(cache.entries.is_empty());
    }

    #[test]
    fn rarely_repeated_texts_are_parsed_at_most_twice() {
        let mut cache = ParseCache::new(1000);
        let text = |n: usize, value: usize| format!("SELECT a{n} + {value}");
        for value in 0..2 {
            for n in 0..1000 {
                cache.get(text(n, value).as_bytes());
            }
        }
        assert!((0..1000).all(|n| cache.find(text(n, 2).as_bytes()).is_some()));
    }

    #[test]
    fn bounded_by_entries_and_bytes() {
        let mut cache = ParseCache::new(3);
        for n in 0..10 {
            repeat(&mut cache, &format!("SELECT a{n}"));
        }
        assert_eq!(cache.entries.len(), 3);
        assert_eq!(cache.bytes, cache.entries.iter().map(|(text, query)| cost(text, query)).sum::<usize>());

        crate::allow_long_texts();
        let mut cache = ParseCache::new(1_000_000);
        for n in 0..200 {
            let hint = "x".repeat(MAX_KEY - 100);
            repeat(&mut cache, &format!("SELECT a{n} /*+ {hint} */"));
            cache.get(format!("SELECT b{n} /*+ {hint} */").as_bytes());
            assert!(
                cache.bytes <= MAX_BYTES && cache.probation_bytes <= MIN_PROBATION_PLACES * BYTES_PER_PLACE
            );
        }
        assert!(cache.entries.len() < 200);
        cache.get(format!("SELECT 1 -- {}", "x".repeat(MAX_KEY)).as_bytes());
        assert!(!cache.entries.contains(format!("SELECT 1 -- {}", "x".repeat(MAX_KEY)).as_bytes()));
    }

    #[test]
    fn other_encodings_are_not_parsed() {
        assert_eq!(ParseCache::new(1).get(b"SELECT '\xe9'").parse, ParseOutcome::NotUtf8);
        let found = ParseCache::new(1).get(b"SET ROLE r; SELECT '\xe9'; SET a.b = '\xe9'");
        let kinds: Vec<&Kind> = found.statements.iter().map(|statement| &statement.kind).collect();
        assert!(matches!(kinds[..], [Kind::Set { .. }, Kind::Other, Kind::Unknown]), "{kinds:?}");
    }
}
