//! Report on the query cache.

use super::Context;
use base::report::report;
use state::shm::ResultCounter;

report! {
    /// Query cache statistics.
    #[derive(Debug, Default)]
    pub struct CacheReport {
        /// True if the query cache is on.
        enabled: bool,
        /// Reads answered from the cache since the start.
        hits: u64,
        /// Cacheable reads that were not in the cache.
        misses: u64,
        /// Share of hits, 0 to 1.
        hit_ratio: f64,
        /// Results stored since the start.
        stored: u64,
        /// Results in the cache.
        entries: u64,
        /// Maximum number of results.
        max_entries: u64,
        /// Size of all results in bytes.
        used_bytes: u64,
        /// Size of the cache in bytes.
        total_bytes: u64,
        /// Bytes that no result has used yet.
        #[serde(skip)]
        free_bytes: u64,
    }
}

impl CacheReport {
    /// Returns the row of `SHOW POOL_CACHE`.
    pub(super) fn values(&self) -> Vec<String> {
        let ratio = format!("{:.2}", self.hit_ratio);
        // Invalidated results that are not overwritten yet.
        let dead_bytes = self.total_bytes.saturating_sub(self.free_bytes).saturating_sub(self.used_bytes);
        let sizes = [self.used_bytes, self.free_bytes, dead_bytes];
        let entries = [self.max_entries, self.entries, self.entries];
        let counts = [self.hits, self.misses].map(|count| count.to_string());
        let rest = entries.into_iter().chain(sizes).map(|count| count.to_string());
        counts.into_iter().chain([ratio]).chain(rest).collect()
    }
}

/// Returns the current statistics.
pub fn cache(context: &Context<'_>) -> CacheReport {
    let Some(results) = context.segment.cache.results() else { return CacheReport::default() };
    let [hits, misses] = [ResultCounter::Hits, ResultCounter::Misses].map(|counter| results.counted(counter));
    let usage = results.usage();
    CacheReport {
        enabled: true,
        hits,
        misses,
        hit_ratio: hits as f64 / hits.saturating_add(misses).max(1) as f64,
        stored: results.counted(ResultCounter::Stored),
        entries: usage.used_places,
        max_entries: usage.places,
        used_bytes: usage.used_bytes,
        free_bytes: usage.free_bytes,
        total_bytes: usage.bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Reply, Request, handle};
    use state::config::Config;
    use state::shm::{Segment, Sizes};

    fn row(sizes: Sizes, fill: impl FnOnce(&Segment)) -> Vec<String> {
        let segment = Segment::create(sizes).unwrap();
        let config = Config::default();
        fill(&segment);
        let context = Context {
            segment: &segment,
            config: &config,
            access: crate::AccessLevel::User,
            session: None,
            now: 0,
        };
        let Reply::Table { mut rows, .. } = handle(Request::ShowCache, &context).unwrap();
        rows.remove(0)
    }

    #[test]
    fn show_pool_cache_matches_pgpool() {
        let off = ["0", "0", "0.00", "0", "0", "0", "0", "0", "0"];
        assert_eq!(row(Sizes::default(), |_| {}), off);
        let sizes = Sizes { result_slots: 64, result_words: 100, ..Sizes::default() };
        let used = row(sizes, |segment| {
            let results = segment.cache.results().unwrap();
            results.put(1, &[0; 16]);
            results.put(1, &[0; 32]);
            for count in [ResultCounter::Hits, ResultCounter::Hits, ResultCounter::Misses] {
                results.count(count);
            }
        });
        assert_eq!(used, ["2", "1", "0.67", "64", "1", "1", "48", "720", "32"]);
    }
}
