//! `Segment`, the handle of the shared memory: maps it, and hands out its regions.

use std::io;
use std::num::NonZeroUsize;
use std::ops::Deref;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::sys::mman::{MapFlags, ProtFlags, mmap, mmap_anonymous};
use serde::{Deserialize, Serialize};

use super::differences::Differences;
use super::error_groups::ErrorGroups;
use super::former::{Directory, FormerSegment, WithFormer};
use super::gain::GainStats;
use super::heartbeats::Heartbeats;
use super::host_names::HostNames;
use super::incidents::OpenIncidents;
use super::peers::ChangeMarkers;
use super::processes::ProcessRegion;
use super::region::Allocator;
use super::{
    AuthThrottle, CacheRegion, CatalogRegion, CheckedDefaults, CommitLog, ConnectionRegion, Counters,
    DatabaseHolds, EventRings, FailureCounts, Generation, LeaseRegion, LongReads, MemberWrites, MemoryRegion,
    MqttRegion, NodeRegion, OriginalTimes, PastPositions, PauseRegion, PeerRegion, PlacementRegion,
    PoolBoard, Program, RecentLogins, RecentReads, RecoveryConflicts, RecoveryRegion, RefusedLogins,
    ResultStore, RoutingStats, RuleRegion, ScramKeyCache, SequenceMarks, SessionRegion, SessionRow,
    SessionStatus, SharedResults, SnapshotTurns, SpoiledConnections, StatementStats, TrafficStats,
    UpgradeRegion, WatchdogRegion, WorkerRegion, WorkerRow, Written,
};
use base::sys::clock;

/// Number of rows of each kind. An upgrade passes them on by their names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sizes {
    /// Worker processes (`num_init_children`).
    pub workers: usize,
    /// Sessions of one worker (`sessions_per_child`).
    pub sessions_per_worker: usize,
    /// Further slots of one worker, for sessions whose statements outlive their client.
    pub abandoned_per_worker: usize,
    /// Further slots of one worker, for clients beyond the limit that `reserved_connections` sets.
    pub surplus_per_worker: usize,
    /// Pool slots of one worker (`max_pool` × sessions); each has a row for every node.
    pub pools_per_worker: usize,
    /// Backend nodes.
    pub nodes: usize,
    /// Databases with a schema cache.
    pub catalog_entries: usize,
    /// Words for these schema caches.
    pub catalog_words: usize,
    /// Slots for write times of tables; tables with the same hash share a slot.
    pub tables: usize,
    /// Rows of one worker for statistics by statement.
    pub statements: usize,
    /// Words for the statistics of adaptive load balancing.
    pub adaptive_words: usize,
    /// Slots of the query cache's index, and words of its ring; the cache is off if `result_words` is 0.
    pub result_slots: usize,
    pub result_words: usize,
    /// Results are stored in memcached: the segment has only their counters.
    pub results_in_memcached: bool,
}

impl Sizes {
    /// Returns the number of session slots that a worker has beyond those for its clients.
    pub fn spare_slots(&self) -> usize {
        self.abandoned_per_worker.saturating_add(self.surplus_per_worker)
    }

    /// Returns the number of all session slots of a worker.
    pub(super) fn slots_per_worker(&self) -> usize {
        self.sessions_per_worker.saturating_add(self.spare_slots())
    }
}

/// The regions of the segment, one for each feature.
pub struct Regions {
    pub generation: Generation,
    pub program: Program,
    pub upgrade: UpgradeRegion,
    pub catalog: CatalogRegion,
    pub commit_log: CommitLog,
    pub cache: CacheRegion,
    pub nodes: NodeRegion,
    pub workers: WorkerRegion,
    pub sessions: SessionRegion,
    pub connections: ConnectionRegion,
    pub pool_board: PoolBoard,
    pub memory: MemoryRegion,
    pub pause: PauseRegion,
    pub lease: LeaseRegion,
    pub heartbeats: Heartbeats,
    pub recovery: RecoveryRegion,
    pub snapshot_turns: SnapshotTurns,
    pub failures: FailureCounts,
    pub refused_logins: RefusedLogins,
    pub spoiled_connections: SpoiledConnections,
    pub errors: ErrorGroups,
    pub counters: Counters,
    pub routing: RoutingStats,
    pub recent_reads: RecentReads,
    pub gain: GainStats,
    pub processes: ProcessRegion,
    pub mqtt: MqttRegion,
    pub database_holds: DatabaseHolds,
    pub rules: RuleRegion,
    pub events: EventRings,
    pub watchdog: WatchdogRegion,
    pub peers: PeerRegion,
    pub member_writes: MemberWrites,
    pub throttle: AuthThrottle,
    pub logins: RecentLogins,
    pub checked_defaults: CheckedDefaults,
    pub differences: Differences,
    pub scram_keys: ScramKeyCache,
    pub fetched: SharedResults,
    pub host_names: HostNames,
    pub traffic: TrafficStats,
    pub statements: StatementStats,
    pub sequence_marks: SequenceMarks,
    pub original_times: OriginalTimes,
    pub recovery_conflicts: RecoveryConflicts,
    pub long_reads: LongReads,
    pub past_positions: PastPositions,
    pub placement: PlacementRegion,
    /// Statistics of adaptive load balancing, aligned to a CPU cache line; see `route::adaptive::layout`.
    pub adaptive: &'static [AtomicU64],
    words: &'static [AtomicU64],
    words_needed: usize,
    directory: Directory,
}

impl Regions {
    /// Divides the words. Reads and writes none of them, so a call without words tells how many are needed.
    fn declare(words: &'static [AtomicU64], sizes: Sizes, former: &'static [FormerSegment]) -> Regions {
        let memory = &mut Allocator::new(words, 0, sizes);
        let generation = Generation::declare(memory);
        let program = Program::declare(memory);
        let upgrade = UpgradeRegion::declare(memory, former);
        let markers = ChangeMarkers::declare(memory);
        let catalog = CatalogRegion::declare(memory, markers);
        let commit_log = CommitLog::declare(memory, generation, markers);
        let store =
            (sizes.result_words > 0 || sizes.results_in_memcached).then(|| ResultStore::declare(memory));
        let cache = CacheRegion::declare(memory, store, commit_log, catalog);
        let worker_table = WithFormer::declare(memory, upgrade);
        let memory_table = WithFormer::declare(memory, upgrade);
        let session_tables = WithFormer::declare(memory, upgrade);
        let connection_tables = WithFormer::declare(memory, upgrade);
        let open_incidents = OpenIncidents::declare(memory);
        let counters = Counters::declare(memory, sizes.workers);
        let routing = RoutingStats::declare(memory);
        Regions {
            generation,
            program,
            upgrade,
            catalog,
            commit_log,
            cache,
            nodes: NodeRegion::declare(memory, generation, commit_log, cache),
            workers: WorkerRegion::declare(memory, worker_table),
            sessions: SessionRegion::declare(memory, session_tables),
            connections: ConnectionRegion::declare(memory, connection_tables),
            pool_board: PoolBoard::declare(memory),
            memory: MemoryRegion::declare(memory, memory_table),
            pause: PauseRegion::declare(memory, generation),
            lease: LeaseRegion::declare(memory, generation),
            heartbeats: Heartbeats::declare(memory),
            recovery: RecoveryRegion::declare(memory, generation),
            snapshot_turns: SnapshotTurns::declare(memory, generation),
            failures: FailureCounts::declare(memory),
            refused_logins: RefusedLogins::declare(memory),
            spoiled_connections: SpoiledConnections::declare(memory),
            errors: ErrorGroups::declare(memory),
            counters,
            routing,
            recent_reads: RecentReads::declare(memory, counters, routing),
            gain: GainStats::declare(memory, sizes.workers),
            processes: ProcessRegion::declare(memory),
            mqtt: MqttRegion::declare(memory),
            database_holds: DatabaseHolds::declare(memory, generation),
            rules: RuleRegion::declare(memory, generation),
            events: EventRings::declare(memory, open_incidents),
            watchdog: WatchdogRegion::declare(memory),
            peers: PeerRegion::declare(memory, generation, markers, commit_log, catalog),
            member_writes: MemberWrites::declare(memory, commit_log, catalog),
            throttle: AuthThrottle::declare(memory, program),
            logins: RecentLogins::declare(memory, program),
            checked_defaults: CheckedDefaults::declare(memory, generation),
            differences: Differences::declare(memory),
            scram_keys: ScramKeyCache::declare(memory),
            fetched: SharedResults::declare(memory),
            host_names: HostNames::declare(memory),
            traffic: TrafficStats::declare(memory),
            statements: StatementStats::declare(memory),
            sequence_marks: SequenceMarks::declare(memory),
            original_times: OriginalTimes::declare(memory),
            recovery_conflicts: RecoveryConflicts::declare(memory),
            long_reads: LongReads::declare(memory),
            past_positions: PastPositions::declare(memory),
            placement: PlacementRegion::declare(memory),
            adaptive: memory.take(&[sizes.adaptive_words]),
            words,
            words_needed: memory.position,
            directory: memory.directory.clone(),
        }
    }
}

/// Handle of the shared-memory segment. Copies refer to the same memory, which is never unmapped.
#[derive(Clone, Copy)]
pub struct Segment(&'static Regions);

impl Deref for Segment {
    type Target = Regions;

    #[inline]
    fn deref(&self) -> &Regions {
        self.0
    }
}

impl Segment {
    /// Maps an empty segment. Must be called before the first fork.
    ///
    /// # Errors
    /// The sizes are too large for the memory.
    pub fn create(sizes: Sizes) -> io::Result<Segment> {
        let words = Regions::declare(&[], sizes, &[]).words_needed;
        Ok(Segment::new(Regions::declare(map(words, None, true)?, sizes, &[])))
    }

    /// Maps an empty segment that also shows the `former` ones. The next program can open the returned descriptor.
    ///
    /// # Errors
    /// The sizes are too large, or no memory or descriptor is available.
    pub fn create_shared(sizes: Sizes, former: Vec<FormerSegment>) -> io::Result<(Segment, OwnedFd)> {
        let words = Regions::declare(&[], sizes, &[]).words_needed;
        let fd = create_file(words)?;
        Ok((Segment::new(Regions::declare(map(words, Some(&fd), true)?, sizes, former.leak())), fd))
    }

    fn new(regions: Regions) -> Segment {
        let segment = Segment(Box::leak(Box::new(regions)));
        segment.begin();
        segment
    }

    /// Resets the segment to its initial state. For simulations, which use one segment for many runs.
    pub fn reset(&self) {
        for word in self.words {
            word.store(0, Ordering::Release);
        }
        self.begin();
    }

    fn begin(&self) {
        self.program.init();
        self.commit_log.init();
        self.cache.init();
    }

    /// Returns the number of rows of each kind.
    #[inline]
    pub fn sizes(&self) -> Sizes {
        self.directory.sizes
    }

    /// Size of the segment in bytes.
    pub fn bytes(&self) -> usize {
        size_of_val(self.words)
    }

    /// Returns the places of the regions that the next program reads.
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Clears all rows of a dead worker except its counters. Only for the supervisor, after it has reaped the
    /// worker and before it starts the next one, so that there is no other writer.
    pub fn clear_worker(&self, worker: usize) {
        self.workers.set(worker, &WorkerRow::default());
        self.pause.set_drained_hold(worker, 0);
        self.pause.set_drained_pause(worker, 0);
        self.snapshot_turns.clear(worker);
        self.rules.clear_counts(worker);
        self.memory.clear(worker);
        let at_work = |slot: usize| self.sessions.status(worker, slot) == SessionStatus::ExecuteCommand;
        if (0..self.sessions.used(worker)).any(at_work) {
            // The outcome of the statements that it was running is unknown.
            self.commit_log.mark_uncertain(&[Written::AllDatabases], clock::monotonic_micros());
        }
        for slot in 0..self.sessions.used(worker) {
            self.sessions.set(worker, slot, &SessionRow::default());
        }
        self.pool_board.clear(worker, self.sizes().nodes, |node| self.connections.used(worker, node));
        self.connections.clear(worker);
    }
}

/// Creates a file of zeroed words in memory.
pub(super) fn create_file(words: usize) -> io::Result<OwnedFd> {
    let file = base::sys::inherited_fds::create_shared_memory()?;
    file.set_len(words.checked_mul(size_of::<AtomicU64>()).ok_or(io::ErrorKind::OutOfMemory)? as u64)?;
    Ok(file.into())
}

/// Maps anonymous memory, or that of a file, which another program may have created.
#[allow(unsafe_code)]
pub(super) fn map(words: usize, file: Option<&OwnedFd>, writable: bool) -> io::Result<&'static [AtomicU64]> {
    let bytes = words.checked_mul(size_of::<AtomicU64>()).and_then(NonZeroUsize::new);
    let bytes = bytes.ok_or(io::ErrorKind::OutOfMemory)?;
    let access = if writable { ProtFlags::PROT_READ | ProtFlags::PROT_WRITE } else { ProtFlags::PROT_READ };
    let flags = MapFlags::MAP_SHARED | MapFlags::MAP_NORESERVE;
    // SAFETY: a new mapping at an address the kernel chooses touches no memory in use.
    let start = unsafe {
        match file {
            Some(file) => mmap(None, bytes, access, flags, file, 0)?,
            None => mmap_anonymous(None, bytes, access, flags)?,
        }
    };
    // SAFETY: the mapping is page-aligned, `words` words long, zeroed (a valid AtomicU64) and never
    // unmapped. All processes access it through atomics only, and nothing writes to a read-only mapping: only
    // functions for workers of this program write. The file never shrinks.
    Ok(unsafe { std::slice::from_raw_parts(start.as_ptr().cast::<AtomicU64>(), words) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{PoolRow, Totals};

    fn segment() -> Segment {
        Segment::create(Sizes {
            workers: 2,
            sessions_per_worker: 3,
            pools_per_worker: 3,
            nodes: 2,
            ..Sizes::default()
        })
        .unwrap()
    }

    #[test]
    fn counters_are_summed_and_survive_the_worker() {
        let segment = segment();
        segment.counters.of(0, 1).select.fetch_add(2, Ordering::Relaxed);
        segment.counters.of(1, 1).select.fetch_add(3, Ordering::Relaxed);
        segment.counters.of(1, 1).error.fetch_add(1, Ordering::Relaxed);
        segment.counters.of(7, 7).select.fetch_add(100, Ordering::Relaxed);
        segment.clear_worker(1);
        assert_eq!(segment.counters.node_totals(1), Totals { select: 5, error: 1, ..Totals::default() });
        assert_eq!(segment.counters.node_totals(0), Totals::default());
    }

    #[test]
    fn sizes_beyond_the_address_space_are_refused() {
        let sizes = Sizes { workers: usize::MAX, sessions_per_worker: 2, ..Sizes::default() };
        assert_eq!(Segment::create(sizes).err().unwrap().kind(), io::ErrorKind::OutOfMemory);
    }

    /// Resident size of the segment in bytes.
    fn resident(segment: &Segment) -> usize {
        let start = format!("{:x}-", segment.words.as_ptr().addr());
        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let own = maps.lines().skip_while(|line| !line.starts_with(&start));
        let rss = own.filter_map(|line| line.strip_prefix("Rss:")).next().unwrap();
        rss.trim().trim_end_matches(" kB").parse::<usize>().unwrap() * 1024
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "tests behaviour of Linux")]
    fn unused_rows_take_no_physical_memory() {
        let segment = Segment::create(Sizes {
            workers: 4,
            sessions_per_worker: 2500,
            pools_per_worker: 10_000,
            nodes: 11,
            catalog_entries: 10_000,
            tables: 10_000,
            adaptive_words: 16,
            ..Sizes::default()
        })
        .unwrap();
        assert!(segment.bytes() > 50_000_000);
        segment.sessions.set(2, 1, &SessionRow::default());
        segment.connections.set(2, 3, 1, &PoolRow { backend_pid: 7, ..PoolRow::default() });
        for worker in 0..4 {
            assert_eq!(segment.connections.get(worker, 9_999, 1), PoolRow::default());
            segment.clear_worker(worker);
            segment.clear_worker(worker);
        }
        assert_eq!(segment.connections.get(2, 3, 1), PoolRow::default());
        assert_eq!(segment.sessions.find_by_cancel_key(5, b"x"), None);
        assert!(resident(&segment) < 100_000, "{}", resident(&segment));
    }
}
