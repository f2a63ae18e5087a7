//! Report on the query cache.

use super::Context;
use crate::shm::{ResultCounter, ResultsUsage};

/// Statistics of the query cache since the start; all zero if it is off.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct CacheReport {
    /// True if the query cache is on.
    pub enabled: bool,
    /// Reads answered from the cache.
    pub hits: u64,
    /// Cacheable reads that were not in the cache.
    pub misses: u64,
    /// Results added to the cache.
    pub stored: u64,
    pub usage: ResultsUsage,
}

impl CacheReport {
    /// Returns the part of the cacheable reads that were hits, 0 to 1.
    pub fn hit_ratio(&self) -> f64 {
        self.hits as f64 / self.hits.saturating_add(self.misses).max(1) as f64
    }

    /// Returns the size of invalidated results that are not overwritten yet.
    pub fn dead_bytes(&self) -> u64 {
        self.usage.bytes.saturating_sub(self.usage.free_bytes).saturating_sub(self.usage.used_bytes)
    }

    /// Returns the row of `SHOW POOL_CACHE`.
    pub(super) fn values(&self) -> Vec<String> {
        let usage = &self.usage;
        let ratio = format!("{:.2}", self.hit_ratio());
        let sizes = [usage.used_bytes, usage.free_bytes, self.dead_bytes()];
        let entries = [usage.places, usage.used_places, usage.used_places];
        let counts = [self.hits, self.misses].map(|count| count.to_string());
        let rest = entries.into_iter().chain(sizes).map(|count| count.to_string());
        counts.into_iter().chain([ratio]).chain(rest).collect()
    }
}

/// Returns the current statistics.
pub fn cache(context: &Context<'_>) -> CacheReport {
    let Some(results) = context.segment.cache.results() else { return CacheReport::default() };
    CacheReport {
        enabled: true,
        hits: results.counted(ResultCounter::Hits),
        misses: results.counted(ResultCounter::Misses),
        stored: results.counted(ResultCounter::Stored),
        usage: results.usage(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::{Reply, Request, handle};
    use crate::config::Config;
    use crate::shm::{Segment, Sizes};

    fn row(sizes: Sizes, fill: impl FnOnce(&Segment)) -> Vec<String> {
        let (segment, config) = (Segment::create(sizes).unwrap(), Config::default());
        fill(&segment);
        let context = Context {
            segment: &segment,
            config: &config,
            access: crate::admin::AccessLevel::User,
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
