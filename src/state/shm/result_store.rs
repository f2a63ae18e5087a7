//! Shared memory of the query cache: results under a hash, in a ring buffer.
//!
//! A writer reserves words in the ring with one atomic addition, fills them, and then adds them to the index.
//! So nothing is locked, a writer that dies leaves only unreachable words, and the oldest results are
//! overwritten first. A reader copies a result and then checks that the ring has not overwritten it
//! meanwhile. A checksum detects damage by a writer that was suspended while the ring wrapped around.
//!
//! If memcached stores the results, there is no index and no ring, only the counters.

use std::hash::{BuildHasher, Hasher};
use std::sync::atomic::{AtomicU64, Ordering, fence};

use foldhash::quality::FixedState;
use strum::EnumCount;

use super::commit_log::Written;
use super::region::{Table, Word, record, region};
use super::{CatalogRegion, CommitLog};
use base::sys::random;

/// Index slots that a result may take.
const WAYS: usize = 4;

/// Low bits of an index slot: position in the ring plus one. The high bits come from the hash.
const POSITION: u64 = (1 << 48) - 1;

/// Words before the bytes of a result: checksum and length.
const HEAD: u64 = 2;

/// A result takes at most this fraction of the ring (1/4).
const MAX_SIZE_DIVISOR: u64 = 4;

record! {
    /// State of the cache apart from its results.
    struct Head {
        /// Number of words ever reserved in the ring.
        reserved: Word,
        counts: [Word; ResultCounter::COUNT],
        is_suspended: Word,
        secret: [Word; 2],
        /// Time when a memcached failure was last logged; 0: no failure.
        last_failure: Word,
    }
}

region! {
    /// Handle of the cache memory. Copies refer to the same memory.
    pub struct ResultStore(sizes) {
        head: &'static Head,
        index: Table<AtomicU64> = [if sizes.result_words == 0 { 0 } else { sizes.result_slots }],
        ring: Table<AtomicU64> = [sizes.result_words],
    }
}

/// A counter of the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumCount)]
pub enum ResultCounter {
    /// Queries answered from the cache.
    Hits,
    /// Cacheable queries that were sent to a server.
    Misses,
    /// Results stored.
    Stored,
}

/// Interval after which a continuing failure is logged again.
const LOG_INTERVAL_MICROS: u64 = 60_000_000;

/// Memory usage of the cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResultsUsage {
    /// Slots in the index, and those that refer to a result.
    pub places: u64,
    pub used_places: u64,
    /// Bytes of the ring, of reachable results, and bytes never used.
    pub bytes: u64,
    pub used_bytes: u64,
    pub free_bytes: u64,
}

region! {
    /// The query cache, which may be off.
    pub struct CacheRegion(_, store: Option<ResultStore>, commit_log: CommitLog, catalog: CatalogRegion) {}
}

impl CacheRegion {
    /// Returns the cache memory; `None` if the query cache is off.
    pub fn results(&self) -> Option<ResultStore> {
        self.store
    }

    /// Draws the secret for this start of the program.
    pub(super) fn init(&self) {
        for word in self.results().iter().flat_map(|results| &results.head.secret) {
            let mut bytes = [0; 8];
            random::fill(&mut bytes);
            word.store(u64::from_ne_bytes(bytes), Ordering::Release);
        }
    }

    /// Invalidates all results, after a change of the primary or at an operator's request.
    pub fn invalidate(&self) {
        if self.results().is_some() {
            // Changes that have bypassed this program may also decide which results may be cached.
            self.catalog.invalidate_all();
            self.commit_log.note_commit(&[Written::AllDatabases]);
        }
    }

    /// Suspends the query cache while writes may bypass this program, or resumes it. Only for the supervisor.
    ///
    /// When it is resumed, all old results are invalidated.
    pub fn suspend(&self, closed: bool) {
        let Some(word) = self.results().map(|results| &results.head.is_suspended) else { return };
        if !closed && word.load(Ordering::Acquire) != 0 {
            self.invalidate();
        }
        word.store(u64::from(closed), Ordering::SeqCst);
    }
}

impl ResultStore {
    /// Increments a counter.
    pub fn count(&self, what: ResultCounter) {
        self.head.counts[what as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the value of a counter.
    pub fn counted(&self, what: ResultCounter) -> u64 {
        self.head.counts[what as usize].get()
    }

    /// True if the cache is suspended.
    pub fn is_suspended(&self) -> bool {
        self.head.is_suspended.get() != 0
    }

    /// Secret shared by the processes of this start. Results in memcached are signed with it.
    pub fn secret(&self) -> [u8; 16] {
        let mut secret = [0; 16];
        for (bytes, word) in secret.as_chunks_mut().0.iter_mut().zip(&self.head.secret) {
            *bytes = word.load(Ordering::Acquire).to_ne_bytes();
        }
        secret
    }

    /// Records a memcached failure. Returns true if it should be logged.
    pub fn note_memcached_failure(&self, now_micros: u64) -> bool {
        let word = &self.head.last_failure;
        let last_logged = word.load(Ordering::Acquire);
        (last_logged == 0 || now_micros.saturating_sub(last_logged) >= LOG_INTERVAL_MICROS)
            && word
                .compare_exchange(last_logged, now_micros.max(1), Ordering::AcqRel, Ordering::Relaxed)
                .is_ok()
    }

    /// Records that memcached works again. Returns true if a failure had been logged.
    pub fn clear_memcached_failure(&self) -> bool {
        self.head.last_failure.swap(0, Ordering::AcqRel) != 0
    }

    /// Stores `bytes` under `hash`. Returns false if they are too long.
    pub fn put(&self, hash: u64, bytes: &[u8]) -> bool {
        let size = self.size();
        let need = words_for(bytes.len() as u64);
        if need > size / MAX_SIZE_DIVISOR {
            return false;
        }
        let position = self.head.reserved.fetch_add(need, Ordering::AcqRel);
        // A reader that sees one of the words written below also sees the new end of the ring.
        fence(Ordering::Release);
        let mut words = self.words(position, need);
        let mut write = |value: u64| {
            if let Some(word) = words.next() {
                word.store(value, Ordering::Relaxed);
            }
        };
        write(checksum(position, bytes));
        write(bytes.len() as u64);
        bytes.chunks(8).for_each(|chunk| write(word_of(chunk)));
        let Some(place) = self.place_for(hash, position) else { return false };
        place.store(tag(hash) | (position + 1) & POSITION, Ordering::Release);
        self.count(ResultCounter::Stored);
        true
    }

    /// Returns the first result under `hash` for which `read` returns a value. `read` gets only complete
    /// results.
    pub fn find<T>(&self, hash: u64, mut read: impl FnMut(&[u8]) -> Option<T>) -> Option<T> {
        let places = self.places(hash).iter().map(|place| place.load(Ordering::Acquire));
        let ours = places.filter(|place| place & !POSITION == tag(hash));
        ours.filter_map(|place| self.copy(self.position(place)?)).find_map(|bytes| read(&bytes))
    }

    /// Removes all results for which `is_one` is true, and returns their number.
    pub fn remove_matching(&self, is_one: impl Fn(&[u8]) -> bool) -> u64 {
        let mut gone = 0;
        for place in self.used() {
            let seen = place.load(Ordering::Acquire);
            let bytes = self.position(seen).and_then(|position| self.copy(position));
            if bytes.is_some_and(|bytes| is_one(&bytes)) {
                // The slot may have been reused for another result, which must stay.
                gone +=
                    u64::from(place.compare_exchange(seen, 0, Ordering::AcqRel, Ordering::Relaxed).is_ok());
            }
        }
        gone
    }

    /// Returns the memory usage; approximate while other processes write.
    pub fn usage(&self) -> ResultsUsage {
        let size = self.size();
        let mut usage = ResultsUsage {
            places: self.index.len() as u64,
            bytes: size * 8,
            free_bytes: size.saturating_sub(self.reserved_words()) * 8,
            ..ResultsUsage::default()
        };
        for place in self.used() {
            let Some(position) = self.position(place.load(Ordering::Acquire)) else { continue };
            if let Some(length) = self.length(position) {
                usage.used_places += 1;
                usage.used_bytes += words_for(length) * 8;
            }
        }
        usage
    }

    fn size(&self) -> u64 {
        self.ring.len() as u64
    }

    /// Number of words ever reserved in the ring.
    fn reserved_words(&self) -> u64 {
        self.head.reserved.get()
    }

    /// Returns the index; empty until a result is stored, so that reading it does not allocate memory.
    fn used(&self) -> &'static [AtomicU64] {
        if self.reserved_words() == 0 { &[] } else { self.index }
    }

    fn places(&self, hash: u64) -> &'static [AtomicU64] {
        let ways = WAYS.min(self.index.len());
        let sets = (self.index.len() / ways.max(1)).max(1) as u64;
        let first = usize::try_from(hash % sets).unwrap_or(0) * ways;
        self.used().get(first..first + ways).unwrap_or_default()
    }

    /// Chooses the slot for a new result: one with the same hash, an unused one, or that of the oldest
    /// result.
    fn place_for(&self, hash: u64, position: u64) -> Option<&'static AtomicU64> {
        let worth = |place: &&AtomicU64| {
            let seen = place.load(Ordering::Acquire);
            match self.position(seen) {
                Some(_) if seen & !POSITION == tag(hash) => 0,
                Some(other) => 1 + other,
                None => 0,
            }
        };
        // The ring may have wrapped around while the result was written.
        (self.reserved_words() - position <= self.size())
            .then(|| self.places(hash).iter().min_by_key(worth))
            .flatten()
    }

    /// Position that an index slot refers to; `None` if it has been overwritten.
    fn position(&self, place: u64) -> Option<u64> {
        let reserved = self.reserved_words();
        let low = (place & POSITION).checked_sub(1)?;
        let same = (reserved & !POSITION) | low;
        let position = if same <= reserved { same } else { same.checked_sub(POSITION + 1)? };
        (reserved - position <= self.size()).then_some(position)
    }

    /// Length in bytes of the result at a position; `None` if the value is impossible.
    fn length(&self, position: u64) -> Option<u64> {
        let length = self.words(position, HEAD).nth(1)?.load(Ordering::Relaxed);
        (length <= self.size() * 8 / MAX_SIZE_DIVISOR).then_some(length)
    }

    fn copy(&self, position: u64) -> Option<Vec<u8>> {
        let length = self.length(position)?;
        let mut words = self.words(position, words_for(length)).map(|word| word.load(Ordering::Relaxed));
        let sum = words.next()?;
        words.next()?;
        let mut bytes = Vec::with_capacity(usize::try_from(length).ok()? + 8);
        words.for_each(|word| bytes.extend_from_slice(&word.to_ne_bytes()));
        bytes.truncate(usize::try_from(length).ok()?);
        fence(Ordering::Acquire);
        let is_whole = self.reserved_words() - position <= self.size() && sum == checksum(position, &bytes);
        is_whole.then_some(bytes)
    }

    /// Iterates over words of the ring from a position on, wrapping around at its end.
    fn words(&self, position: u64, count: u64) -> impl Iterator<Item = &'static AtomicU64> {
        let start = usize::try_from(position % self.size().max(1)).unwrap_or(0);
        let (begin, end) = self.ring.split_at(start.min(self.ring.len()));
        end.iter().chain(begin).take(usize::try_from(count).unwrap_or(usize::MAX))
    }
}

fn words_for(bytes: u64) -> u64 {
    HEAD + bytes.div_ceil(8)
}

fn word_of(chunk: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    bytes.iter_mut().zip(chunk).for_each(|(to, from)| *to = *from);
    u64::from_ne_bytes(bytes)
}

fn tag(hash: u64) -> u64 {
    hash & !POSITION
}

fn checksum(position: u64, bytes: &[u8]) -> u64 {
    let mut hasher = FixedState::with_seed(position).build_hasher();
    hasher.write(bytes);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    fn results(places: usize, words: usize) -> ResultStore {
        let sizes = Sizes { result_slots: places, result_words: words, ..Sizes::default() };
        Segment::create(sizes).unwrap().cache.results().unwrap()
    }

    /// A hash with different high and low bits.
    fn hash(number: u64) -> u64 {
        number.wrapping_mul(0x9E37_79B9_7F4A_7C15)
    }

    fn put(results: &ResultStore, number: u64, bytes: &[u8]) -> bool {
        results.put(hash(number), bytes)
    }

    fn get(results: &ResultStore, number: u64) -> Option<Vec<u8>> {
        results.find(hash(number), |bytes| Some(bytes.to_vec()))
    }

    #[test]
    fn results_are_found_until_the_ring_wraps_around() {
        let results = results(64, 64);
        assert_eq!((get(&results, 7), results.usage().used_places), (None, 0));
        assert!(put(&results, 7, b"seven") && put(&results, 8, b""));
        assert_eq!((get(&results, 7), get(&results, 8)), (Some(b"seven".to_vec()), Some(Vec::new())));
        assert!(put(&results, 7, b"another seven"));
        assert_eq!(get(&results, 7).unwrap(), b"another seven");
        let usage = results.usage();
        assert_eq!((usage.used_places, usage.used_bytes, usage.free_bytes), (2, 48, 512 - 24 - 16 - 32));
        assert!(!put(&results, 9, &[0; 128]), "too long for this ring");
        for number in 10..40 {
            assert!(put(&results, number, &[number as u8; 50]));
            assert_eq!(get(&results, number).unwrap(), [number as u8; 50], "also across the end of the ring");
        }
        assert_eq!((get(&results, 7), get(&results, 10)), (None, None));
        assert_eq!(results.usage().free_bytes, 0);
    }

    #[test]
    fn cache_without_memory_is_off() {
        assert!(Segment::create(Sizes::default()).unwrap().cache.results().is_none());
    }

    #[test]
    fn memcached_mode_has_only_counters() {
        let create = || Segment::create(Sizes { results_in_memcached: true, ..Sizes::default() }).unwrap();
        let segment = create();
        let results = create().cache.results().unwrap();
        results.count(ResultCounter::Hits);
        assert_eq!((results.counted(ResultCounter::Hits), results.usage()), (1, ResultsUsage::default()));
        assert!(!put(&results, 7, b"seven") && get(&results, 7).is_none());
        assert_eq!(results.secret(), results.secret());
        assert_ne!(results.secret(), segment.cache.results().unwrap().secret());
    }

    #[test]
    fn memcached_failure_is_logged_once_a_minute() {
        let results = results(1, 64);
        assert!(!results.clear_memcached_failure());
        assert_eq!([5, 6, 60_000_004].map(|now| results.note_memcached_failure(now)), [true, false, false]);
        assert!(results.note_memcached_failure(60_000_005));
        assert_eq!([results.clear_memcached_failure(), results.clear_memcached_failure()], [true, false]);
        assert!(results.note_memcached_failure(60_000_006));
    }

    #[test]
    fn resumed_cache_has_no_old_results() {
        let sizes = Sizes { result_slots: 64, result_words: 64, ..Sizes::default() };
        let segment = Segment::create(sizes).unwrap();
        let is_closed = || segment.cache.results().unwrap().is_suspended();
        let before = segment.commit_log.commits();
        segment.cache.suspend(false);
        assert!(!is_closed() && segment.commit_log.commits() == before);
        segment.cache.suspend(true);
        assert!(is_closed());
        segment.cache.suspend(false);
        assert!(!is_closed() && !segment.commit_log.is_current([].into_iter(), before, 1));
    }

    #[test]
    fn forgotten_results_are_not_found() {
        let results = results(64, 64);
        put(&results, 1, b"one");
        put(&results, 2, b"two");
        assert_eq!(results.remove_matching(|bytes| bytes == b"one"), 1);
        assert_eq!((get(&results, 1), get(&results, 2)), (None, Some(b"two".to_vec())));
    }

    #[test]
    fn writer_that_dies_leaves_no_result() {
        let results = results(64, 64);
        put(&results, 1, b"one");
        // It had reserved its words and written some of them.
        let position = results.head.reserved.fetch_add(4, Ordering::AcqRel);
        results.words(position, 2).for_each(|word| word.store(5, Ordering::Relaxed));
        assert!(put(&results, 2, b"two"));
        assert_eq!((get(&results, 1), get(&results, 2)), (Some(b"one".to_vec()), Some(b"two".to_vec())));
    }

    #[test]
    fn checksum_detects_overwritten_result() {
        let results = results(64, 64);
        put(&results, 1, b"a result");
        results.words(0, 3).last().unwrap().store(word_of(b"scribble"), Ordering::Relaxed);
        assert_eq!(get(&results, 1), None);
    }

    #[test]
    fn concurrent_readers_see_only_complete_results() {
        let results = results(16, 4096);
        std::thread::scope(|scope| {
            for writer in 0..3u8 {
                scope.spawn(move || {
                    for turn in 0..20_000usize {
                        put(&results, turn as u64 % 8, &vec![writer; 1 + turn * 7 % 500]);
                    }
                });
            }
            for _ in 0..2 {
                scope.spawn(move || {
                    for turn in 0..20_000 {
                        let bytes = get(&results, turn % 8).unwrap_or_default();
                        assert!(bytes.iter().all(|byte| Some(byte) == bytes.first()), "{bytes:?}");
                    }
                });
            }
        });
    }
}
