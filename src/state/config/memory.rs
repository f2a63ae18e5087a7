//! Divides `total_memory_limit`: a half for the workers, a quarter for parser processes, and a quarter for shared memory,
//! the other processes, and the growth between two measurements.

use super::{Config, Profile};
use base::sys::memory;

/// Lowest limit that is applied, in bytes.
const MIN_TOTAL: u64 = 64 << 20;

impl Config {
    /// Returns the bytes that this cluster may use. If the system does not tell, that is a number which no host reaches.
    pub fn total_memory(&self) -> u64 {
        let bytes = self.total_memory_limit.unsigned_abs() << 10;
        let configured = (bytes > 0).then_some(bytes);
        let of_service = configured.or_else(memory::available_to_program).unwrap_or(1 << 50);
        (of_service / self.cluster_count() as u64).max(MIN_TOTAL)
    }

    /// Returns the bytes for all workers together, with the buffers of their sockets.
    pub fn memory_for_workers(&self) -> u64 {
        let cache = if self.memory_cache_enabled { self.memqcache_total_size.unsigned_abs() } else { 0 };
        let total = self.total_memory();
        let rest = total - cache.min(total / 2);
        // pgpool-II ends no session before the memory is exhausted, so its files get no reserve.
        if self.profile == Profile::Pgpool && self.total_memory_limit == 0 { rest } else { rest / 2 }
    }

    /// Returns the bytes for all parser processes together.
    pub fn memory_for_parsers(&self) -> u64 {
        self.memory_for_workers() / 2
    }

    /// Returns the bytes for the schema caches of all databases.
    pub fn memory_for_schema_caches(&self) -> u64 {
        self.total_memory() / 8
    }
}
