//! The shared-memory segment: nodes, workers, sessions, pooled connections, counters.
//!
//! Mapped before the first fork, so it has the same address in every process. It consists of 64-bit atomic
//! words, so a process that dies in the middle of a write leaves at worst a wrong number. Each row has one
//! writer, named in its region; the supervisor clears the rows of a dead process.
//!
//! Each feature declares its region in its own file, from the parts in `region`. [`Regions`] lists them, and `former`
//! explains how some of them are read across an upgrade.

mod auth_throttle;
mod catalog;
mod checked_defaults;
mod commit_log;
mod connections;
mod counters;
mod database_holds;
mod differences;
mod encoding;
mod error_groups;
mod events;
mod failure_cause;
mod failures;
mod fixed_str;
mod former;
mod gain;
mod heartbeats;
mod host_names;
mod incidents;
mod lease;
mod long_reads;
mod member_writes;
mod memory_use;
mod node_keys;
mod nodes;
mod original_times;
mod past_positions;
mod pause;
mod peers;
mod pin_cause;
mod placement;
mod pool_board;
mod processes;
mod program;
mod recent_logins;
mod recent_reads;
mod recovery_conflicts;
mod refused_logins;
mod region;
mod renumbering;
mod result_store;
mod routing_stats;
mod rows;
mod rule_nodes;
mod scram_keys;
mod segment;
mod seqlock;
mod sequence_marks;
mod sessions;
mod shared_results;
mod snapshot_lock;
mod spoiled_connections;
mod start_permit;
mod statement_rules;
mod statement_stats;
mod statement_table;
mod status_reason;
mod unbatched;
mod unprepared;
mod watchdog;
mod workers;

pub use auth_throttle::{AuthThrottle, throttled_address};
pub use catalog::{CatalogRegion, NameMask, TableId, catalog_place, stable_hash};
pub use checked_defaults::{CheckedDefaults, NodeDefaults};
pub use commit_log::{CommitLog, ServerStart, Written};
pub use connections::{ConnectionRegion, SessionWord};
pub use counters::{Counters, NodeCounters, Totals};
pub use database_holds::{DatabaseHold, DatabaseHolds};
pub use differences::Difference;
pub use error_groups::{ErrorGroup, ErrorGroups};
pub use events::{EventRings, MqttRegion, RecordedEvents, RecoveryOwner, RecoveryRegion};
pub use failure_cause::Cause;
pub use failures::{CountedFailure, FailureCounts};
pub use fixed_str::FixedStr;
pub use former::{Directory, FormerSegment, UpgradeRegion};
pub use gain::{Cost, GainStats, GainTime, Purpose};
pub use heartbeats::{Heartbeat, HeartbeatSlot, Heartbeats};
pub use incidents::{IncidentNote, IncidentRow, Severity};
pub use lease::{LeaseRegion, PromotionNeed, UpgradeStage, WriteLease};
pub use long_reads::{LongRead, LongReads};
pub use member_writes::MemberWrites;
pub use memory_use::{MAX_PARSERS, MemoryRegion, MemoryUse, ParserReservation};
pub use node_keys::{NodeKey, NodeKeys};
pub use nodes::{Leadership, NodeRegion, RefusalRow};
pub use original_times::{MeanTime, OriginalTimes};
pub use past_positions::PastPositions;
pub use pause::PauseRegion;
pub(crate) use peers::usage_key;
pub use peers::{LimitShare, PeerRegion, PeerView, UsageKey, counted_keys};
pub use pin_cause::PinCause;
pub use placement::{
    BufferRow, GroupRow, Home, MAX_HOMES, PLACEMENT_SAMPLES, PlacementRegion, PlacementState, ReadSample,
};
pub use pool_board::{ForeignWant, MAX_WANTS, PoolBoard, WantRow};
pub use processes::{ProcessGroup, ProcessKind, ProcessRegion};
pub use program::{ConfigFilesRow, Generation, Program};
pub use recent_logins::{LoginId, RecentLogins};
pub use recent_reads::{ReadCounts, RecentReads};
pub use recovery_conflicts::{ConflictOutcome, RecoveryConflicts};
pub use refused_logins::{LoginRefusal, RefusedClient, RefusedLogins};
pub use renumbering::{AddressHashes, NodeAddresses, Renumbering};
pub use result_store::{CacheRegion, ResultCounter, ResultStore, ResultsUsage};
pub use routing_stats::{RULES, RoutingStats};
pub use rows::{
    Admission, CancelKey, EventKind, EventNote, EventRow, FailoverReason, HealthRow, MAX_EVENT_REASON,
    MqttRow, NodeRow, NodeStatus, PgRole, PgStatus, PoolHead, PoolRow, Probe, QueryHold, RecoveryRow, Ring,
    SchemaCacheRow, ServerChange, SessionRow, SessionStatus, TimelineState, WaitRow, WorkerRow, database_id,
};
pub use rule_nodes::{MAX_RULE_NODES, NodeSet};
pub use scram_keys::ScramKeyCache;
pub use segment::{Regions, Segment, Sizes};
pub use sequence_marks::{SequenceMark, SequenceMarks};
pub use sessions::SessionRegion;
pub use shared_results::{ResultSlot, SharedResults};
pub use snapshot_lock::{LockMode, SnapshotLock, SnapshotTurns};
pub use spoiled_connections::{SpoiledConnections, SpoilingSetting};
pub use start_permit::StartPermit;
pub use statement_rules::{
    DisabledRule, MAX_RULE_REASON, REPEATED_READS_RULE, RuleCount, RuleRegion, StatementRule,
};
pub use statement_stats::{
    LATENCY_BOUNDS, LATENCY_CLASSES, OTHERS, SessionCount, SessionTotals, Traffic, TrafficCounts,
    TrafficStats, UserTotals, latency_class,
};
pub use statement_table::{
    MAX_STATEMENT_TEXT, StatementCount, StatementDetails, StatementLabel, StatementSlot, StatementStats,
    StatementTotals,
};
pub use status_reason::StatusReason;
pub use unbatched::Unbatched;
pub use unprepared::Unprepared;
pub use watchdog::{MAX_MEMBERS, MemberRow, MemberState, Membership, WatchdogRegion, WatchdogRow};
pub use workers::WorkerRegion;
