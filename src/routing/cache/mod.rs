//! Query cache (`memory_cache_enabled`): results of SELECTs in shared memory or in memcached.
//!
//! `policy` decides which results may be cached and what a write invalidates, `key` builds cache keys,
//! `wire::single_execution` parses extended-protocol requests, `recording` assembles a result from forwarded messages. An
//! entry holds the newest commit it includes and the hash slots of its tables. Each write has raised the
//! commit numbers of its tables before the client hears of the commit, so an outdated entry is never served
//! and need not be deleted. memcached only stores entries (`signed_entry`); their validity is checked here.
//! Must not depend on sessions or sockets.

mod custom_settings;
mod key;
mod memcached;
mod policy;
mod recording;
mod signed_entry;

pub use custom_settings::CustomSettings;
pub use key::Key;
pub use memcached::{Action, Memcached};
pub use policy::{Cacheability, Invalidation, TableLists, check_cacheable, find_invalidated};
pub use recording::{Recording, RecordingState};
pub use signed_entry::EntryName;

use base::sys::clock;
use signed_entry::EntrySigner;
use state::config::{Config, MemqcacheMethod};
use state::shm::{CommitLog, ResultCounter, ResultStore, Segment, TableId, Written};

/// Lifetime of results if no parameter sets one: writes may bypass pgbalancer.
const DEFAULT_LIFETIME: std::time::Duration = std::time::Duration::from_secs(60);

/// Maximum bytes of a memcached entry besides the result, mostly the statement text and its parameters.
const MAX_ENTRY_OVERHEAD: usize = 64 * 1024;

/// Query cache of a worker.
pub struct QueryCache {
    /// Table lists from the configuration.
    pub lists: TableLists,
    segment: Segment,
    results: ResultStore,
    /// Maximum bytes of a result.
    max_result_size: usize,
    /// Microseconds until a result expires.
    expire: u64,
    /// Writes invalidate results (`memqcache_auto_cache_invalidation`).
    pub invalidates_on_write: bool,
    /// Signs entries for memcached; `None` if results are in shared memory.
    signer: Option<EntrySigner>,
}

/// State of the database that a result reflects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataVersion {
    /// Number of the newest commit that it includes.
    pub commit: u64,
    /// Time of the query, in microseconds of the monotonic clock.
    pub queried_at: u64,
}

impl QueryCache {
    /// Opens the cache; `None` if it is disabled.
    pub fn new(config: &Config, segment: Segment) -> Option<QueryCache> {
        let results = segment.cache.results()?;
        if !config.memory_cache_enabled {
            return None;
        }
        let is_remote = config.memqcache_method == MemqcacheMethod::Memcached;
        Some(QueryCache {
            lists: TableLists::new(config),
            segment,
            results,
            max_result_size: configured_max_result_size(config),
            // Privileges and policies may change without pgbalancer, so no result is valid forever.
            expire: clock::micros(
                config.memqcache_expire.or(config.relcache_expire).unwrap_or(DEFAULT_LIFETIME),
            ),
            invalidates_on_write: config.memqcache_auto_cache_invalidation,
            signer: is_remote.then(|| EntrySigner::new(&results.secret())),
        })
    }

    /// Creates the memcached client, if results are stored there.
    pub fn memcached<W>(config: &Config) -> Option<Memcached<W>> {
        let is_remote = config.memory_cache_enabled && config.memqcache_method == MemqcacheMethod::Memcached;
        let expire = config.memqcache_expire.unwrap_or_default().as_secs();
        is_remote.then(|| {
            Memcached::new(configured_max_result_size(config).saturating_add(MAX_ENTRY_OVERHEAD), expire)
        })
    }

    /// Returns the maximum size of a result in bytes.
    pub fn max_result_size(&self) -> usize {
        self.max_result_size
    }

    /// True if the cache is in use and not temporarily closed.
    pub fn is_available(&self) -> bool {
        !self.results.is_suspended()
    }

    /// Returns the cached result, unless it is outdated or lacks `required_commit`.
    pub fn find(&self, key: &Key, now: u64, required_commit: u64) -> Option<Vec<u8>> {
        self.results.find(key.hash(), |bytes| self.read_current(key, bytes, now, required_commit))
    }

    /// Returns the name of the result in memcached; `None` if results are in shared memory.
    pub fn name(&self, key: &Key) -> Option<EntryName> {
        self.signer.as_ref().map(|seal| seal.name(key))
    }

    /// Returns the result in a memcached entry, if its signature is valid and it is up to date.
    pub fn read_signed(&self, key: &Key, signed: &[u8], now: u64, required_commit: u64) -> Option<Vec<u8>> {
        self.read_current(key, self.signer.as_ref()?.verify(signed)?, now, required_commit)
    }

    /// Returns the result if `bytes` is an entry for `key` and up to date.
    fn read_current(&self, key: &Key, bytes: &[u8], now: u64, required_commit: u64) -> Option<Vec<u8>> {
        let entry = Entry::read(bytes).filter(|kept| kept.key == key.bytes())?;
        let DataVersion { commit, queried_at } = entry.version;
        let is_young = now.saturating_sub(queried_at) < self.expire;
        let slots = entry.table_slots.iter().map(|place| u64::from_ne_bytes(*place));
        let slots = slots.filter(|place| self.invalidates_on_write || !CommitLog::is_table_place(*place));
        let statement = self
            .signer
            .as_ref()
            .map(|_| self.segment.commit_log.table_place(statement_pseudo_table(&key.statement_id())));
        let is_current = commit >= required_commit
            && self.segment.commit_log.is_current(slots.chain(statement), commit, queried_at);
        (is_young && is_current && self.segment.peers.knows_writes_of_members(now))
            .then(|| entry.result.to_vec())
    }

    /// Stores a result that was read from the tables with these hash slots.
    pub fn store(&self, key: &Key, version: DataVersion, table_slots: &[u64], answer: &[u8]) -> bool {
        answer.len() <= self.max_result_size
            && self.results.put(key.hash(), &Entry::write(key, version, table_slots, answer))
    }

    /// Builds the entry to be stored in memcached.
    pub fn sign_entry(
        &self,
        key: &Key,
        version: DataVersion,
        table_slots: &[u64],
        answer: &[u8],
    ) -> Option<Vec<u8>> {
        let signer = self.signer.as_ref()?;
        if answer.len() > self.max_result_size {
            return None;
        }
        let signed = signer.sign(&Entry::write(key, version, table_slots, answer));
        (signed.len() <= self.max_result_size.saturating_add(MAX_ENTRY_OVERHEAD)).then_some(signed)
    }

    /// Removes a statement's results for a user and database, with any settings and parameters. Returns their
    /// number if it is known.
    pub fn forget(&self, user: &str, database: &str, text: &[u8]) -> Option<u64> {
        self.segment.peers.invalidate_results_elsewhere();
        if self.signer.is_some() {
            // memcached entries cannot be searched. A write to a pseudo-table that belongs to the statement
            // invalidates them.
            self.segment
                .commit_log
                .note_commit(&[statement_pseudo_table(&key::statement_id(user, database, text))]);
            return None;
        }
        let is_of = |bytes: &[u8]| {
            Entry::read(bytes).is_some_and(|kept| key::is_for_statement(kept.key, user, database, text))
        };
        Some(self.results.remove_matching(is_of))
    }

    /// Counts a hit or a miss.
    pub fn count_lookup(&self, hit: bool) {
        self.results.count(if hit { ResultCounter::Hits } else { ResultCounter::Misses });
    }
}

fn configured_max_result_size(config: &Config) -> usize {
    usize::try_from(config.memqcache_maxcache).unwrap_or(0)
}

/// Returns the pseudo-table of a statement; the empty database name excludes collisions.
fn statement_pseudo_table(name: &str) -> Written<'_> {
    Written::Table("", TableId::new("", name))
}

/// Binary format of a cache entry.
struct Entry<'a> {
    version: DataVersion,
    table_slots: &'a [[u8; 8]],
    key: &'a [u8],
    result: &'a [u8],
}

impl<'a> Entry<'a> {
    fn write(key: &Key, version: DataVersion, table_slots: &[u64], result: &[u8]) -> Vec<u8> {
        let key = key.bytes();
        let mut out = Vec::with_capacity(8 * (4 + table_slots.len()) + key.len() + result.len());
        for number in [version.commit, version.queried_at, table_slots.len() as u64, key.len() as u64] {
            out.extend_from_slice(&number.to_ne_bytes());
        }
        table_slots.iter().for_each(|place| out.extend_from_slice(&place.to_ne_bytes()));
        out.extend_from_slice(key);
        out.extend_from_slice(result);
        out
    }

    fn read(bytes: &'a [u8]) -> Option<Entry<'a>> {
        let (head, rest) = bytes.split_at_checked(32)?;
        let (numbers, _) = head.as_chunks::<8>();
        let [commit, queried_at, slot_count, key] = *<&[[u8; 8]; 4]>::try_from(numbers).ok()?;
        let size = |number: [u8; 8]| usize::try_from(u64::from_ne_bytes(number)).ok();
        let (table_slots, rest) = rest.split_at_checked(size(slot_count)?.checked_mul(8)?)?;
        let (key, result) = rest.split_at_checked(size(key)?)?;
        let version =
            DataVersion { commit: u64::from_ne_bytes(commit), queried_at: u64::from_ne_bytes(queried_at) };
        Some(Entry { version, table_slots: table_slots.as_chunks().0, key, result })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::shm::Sizes;

    fn cache(change: impl FnOnce(&mut Config)) -> QueryCache {
        let sizes = Sizes { tables: 1000, result_slots: 64, result_words: 4096, ..Sizes::default() };
        let mut config = Config { memory_cache_enabled: true, ..Config::default() };
        change(&mut config);
        QueryCache::new(&config, Segment::create(sizes).unwrap()).unwrap()
    }

    fn key(text: &str) -> Key {
        Key::of_query("u", "d", b"settings", text.as_bytes())
    }

    #[test]
    fn result_is_served_until_one_of_its_tables_is_written() {
        let cache = cache(|_| {});
        let places = cache
            .segment
            .commit_log
            .places_of_read("d", ["a", "b", "a"].into_iter().map(|name| TableId::new("s", name)));
        assert_eq!(places.len(), 3, "two tables and their database");
        let moment = DataVersion { commit: cache.segment.commit_log.commits(), queried_at: 10 };
        assert!(cache.store(&key("q"), moment, &places, b"answer"));
        assert_eq!(cache.find(&key("q"), 11, 0).unwrap(), b"answer");
        assert_eq!(cache.find(&key("other"), 11, 0), None);
        cache.segment.commit_log.note_commit(&[
            Written::Table("d", TableId::new("s", "c")),
            Written::Table("other", TableId::new("s", "a")),
        ]);
        assert!(cache.find(&key("q"), 11, 0).is_some());
        cache.segment.commit_log.note_commit(&[Written::Table("d", TableId::new("s", "b"))]);
        assert_eq!(cache.find(&key("q"), 11, 0), None);
        // Read before that commit, stored after it.
        assert!(cache.store(&key("q"), moment, &places, b"late"));
        assert_eq!(cache.find(&key("q"), 11, 0), None);
    }

    #[test]
    fn result_expires_after_memqcache_expire() {
        let cache = cache(|config| config.memqcache_expire = Some(std::time::Duration::from_secs(2)));
        cache.store(&key("q"), DataVersion { commit: 1, queried_at: 10 }, &[], b"answer");
        assert!(cache.find(&key("q"), 1_999_999, 0).is_some());
        assert_eq!(cache.find(&key("q"), 2_000_010, 0), None);
    }

    #[test]
    fn without_invalidation_only_global_changes_outdate_results() {
        let cache = cache(|config| config.memqcache_auto_cache_invalidation = false);
        let places = cache
            .segment
            .commit_log
            .places_of_read("d", ["a"].into_iter().map(|name| TableId::new("s", name)));
        cache.store(&key("q"), DataVersion { commit: 1, queried_at: 10 }, &places, b"answer");
        cache.segment.commit_log.note_commit(&[Written::Table("d", TableId::new("s", "a"))]);
        assert!(cache.find(&key("q"), 11, 0).is_some());
        cache.segment.commit_log.note_commit(&[Written::Database("d")]);
        assert_eq!(cache.find(&key("q"), 11, 0), None);
    }

    #[test]
    fn oversized_result_is_not_stored() {
        let cache = cache(|config| config.memqcache_maxcache = 5);
        assert!(!cache.store(&key("q"), DataVersion { commit: 1, queried_at: 1 }, &[], b"answer"));
    }

    #[test]
    fn forget_removes_all_settings_and_parameters_of_a_statement() {
        let cache = cache(|_| {});
        let moment = DataVersion { commit: 1, queried_at: 1 };
        let keys = [
            Key::of_query("u", "d", b"x", b"q"),
            Key::of_query("u", "d", b"y", b"q"),
            Key::of_query("v", "d", b"x", b"q"),
        ];
        assert!(keys.iter().all(|key| cache.store(key, moment, &[], b"answer")));
        assert_eq!(cache.forget("u", "d", b"q"), Some(2));
        assert_eq!(keys.map(|key| cache.find(&key, 2, 0).is_some()), [false, false, true]);
    }

    fn remote(change: impl FnOnce(&mut Config)) -> QueryCache {
        cache(|config| {
            config.memqcache_method = MemqcacheMethod::Memcached;
            change(config);
        })
    }

    #[test]
    fn memcached_entries_are_validated_locally() {
        let cache = remote(|_| {});
        let other = remote(|_| {});
        let places = cache
            .segment
            .commit_log
            .places_of_read("d", ["a"].into_iter().map(|name| TableId::new("s", name)));
        let moment = DataVersion { commit: cache.segment.commit_log.commits(), queried_at: 10 };
        let sealed = cache.sign_entry(&key("q"), moment, &places, b"answer").unwrap();
        assert_eq!(cache.read_signed(&key("q"), &sealed, 11, 0).unwrap(), b"answer");
        assert_eq!(cache.read_signed(&key("r"), &sealed, 11, 0), None, "entry of another statement");
        assert_eq!(
            other.read_signed(&key("q"), &sealed, 11, 0),
            None,
            "entry of an instance that tracks other writes"
        );
        assert_ne!(cache.name(&key("q")), other.name(&key("q")));
        cache.segment.commit_log.note_commit(&[Written::Table("d", TableId::new("s", "a"))]);
        assert_eq!(cache.read_signed(&key("q"), &sealed, 11, 0), None);
    }

    #[test]
    fn forget_invalidates_memcached_entries_of_all_settings() {
        let cache = remote(|config| config.memqcache_auto_cache_invalidation = false);
        let moment = DataVersion { commit: cache.segment.commit_log.commits(), queried_at: 10 };
        let keys = [Key::of_query("u", "d", b"x", b"q"), Key::of_query("u", "d", b"y", b"q"), key("r")];
        let sealed = keys.each_ref().map(|key| cache.sign_entry(key, moment, &[], b"answer").unwrap());
        let are_there = || [0, 1, 2].map(|at| cache.read_signed(&keys[at], &sealed[at], 11, 0).is_some());
        assert_eq!(are_there(), [true; 3]);
        assert_eq!(cache.forget("u", "d", b"q"), None);
        assert_eq!(are_there(), [false, false, true]);
    }

    #[test]
    fn oversized_result_is_not_sent_to_memcached() {
        let cache = remote(|config| config.memqcache_maxcache = 5);
        let seal = |text: &str, answer: &[u8]| {
            cache.sign_entry(&key(text), DataVersion { commit: 1, queried_at: 1 }, &[], answer).is_some()
        };
        assert!(
            seal("q", b"short") && !seal("q", b"longer") && !seal(&"q".repeat(MAX_ENTRY_OVERHEAD), b"short")
        );
    }

    #[test]
    fn malformed_entry_is_ignored() {
        let bytes = Entry::write(&key("q"), DataVersion { commit: 1, queried_at: 2 }, &[3], b"answer");
        let kept = Entry::read(&bytes).unwrap();
        assert_eq!((kept.result, kept.table_slots.len()), (&b"answer"[..], 1));
        assert!((0..32).all(|end| Entry::read(&bytes[..end]).is_none()));
        assert!(Entry::read(&[255; 40]).is_none());
    }
}
