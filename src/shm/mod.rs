//! The shared-memory segment: nodes, workers, sessions, pooled connections, counters.
//!
//! Mapped before the first fork, so it has the same address in every process. It consists of 64-bit atomic
//! words, so a process that dies in the middle of a write leaves at worst a wrong number. Each row has one
//! writer, listed in `layout`; the supervisor clears the rows of a dead process.

mod auth_throttle;
mod batch_obstacle;
mod catalog;
mod cluster_move;
mod commit_log;
mod counters;
mod database_holds;
mod encoding;
mod events;
mod failures;
mod fixed_str;
mod former;
mod layout;
mod leadership;
mod lease;
mod memory_use;
mod node_alerts;
mod pause;
mod peers;
mod pin_cause;
mod recent_logins;
mod result_store;
mod routing_stats;
mod rows;
mod scram_keys;
mod segment;
mod seqlock;
mod shared_results;
mod snapshot_lock;
mod statement_rules;
mod statement_stats;
mod statement_table;
mod watchdog;

pub use auth_throttle::{MAX_PENDING_FAILURES, throttled_address};
pub use batch_obstacle::{BatchObstacle, ObstacleEffect};
pub use catalog::{NameMask, TableId, stable_hash};
pub use commit_log::Written;
pub use counters::{NodeCounters, Totals};
pub use database_holds::DatabaseHold;
pub use events::{RecordedEvents, RecoveryOwner};
pub use failures::{ConfigFilesRow, CountedFailure, RefusalRow};
pub use fixed_str::FixedStr;
pub use layout::{Sizes, format_id};
pub use leadership::Leadership;
pub use lease::{PromotionNeed, UpgradeStage, WriteLease};
pub use memory_use::{MAX_PARSERS, MemoryUse, ParserReservation};
pub use peers::{LimitShare, PeerView, UsageKey, usage_key};
pub use pin_cause::PinCause;
pub use recent_logins::LoginId;
pub use result_store::{ResultCounter, ResultStore, ResultsUsage};
pub use routing_stats::RULES;
pub use rows::{
    Admission, CancelKey, EVENT_VALUES, EventKind, EventNote, EventRow, FailoverReason, HealthRow, ModelRow,
    MqttRow, NodeRow, NodeStatus, PgRole, PgStatus, PoolHead, PoolRow, Probe, QueryHold, RecoveryRow, Ring,
    SessionRow, SessionStatus, Standing, WaitRow, WorkerRow, database_id,
};
pub use segment::Segment;
pub use shared_results::ResultSlot;
pub use snapshot_lock::{LockMode, SnapshotLock};
pub use statement_rules::{MAX_RULE_REASON, RuleCount, StatementRule};
pub use statement_stats::{
    LATENCY_BOUNDS, LATENCY_CLASSES, OTHERS, SessionCount, SessionTotals, Traffic, TrafficCounts, UserTotals,
    latency_class,
};
pub use statement_table::{
    MAX_STATEMENT_TEXT, StatementCount, StatementDetails, StatementLabel, StatementSlot, StatementTotals,
};
pub use watchdog::{MAX_MEMBERS, MemberRow, MemberState, Membership, WatchdogRow};
