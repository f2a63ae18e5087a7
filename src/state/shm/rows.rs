//! Row types of the segment. Fields that were never written read as zero or empty.

use std::fmt;

use super::StatusReason;
use super::commit_log::ServerStart;
use super::encoding::{ShmEncode, Source, code, row};
use super::fixed_str::FixedStr;
use super::incidents::{IncidentRow, Severity};
use super::statement_stats::LATENCY_CLASSES;

/// Maximum length in bytes of a statement that waits, as shown in reports.
const WAITING_STATEMENT: usize = 200;

row! {
    /// Place and age of the schema cache of one database. Times are microseconds of CLOCK_MONOTONIC.
    pub struct SchemaCacheRow {
        /// Hash of the name of the database.
        pub database: u64,
        /// Differs between any two schema caches; 0: there is none.
        pub version: u64,
        /// Hash of its definitions.
        pub digest: u64,
        /// Its words, and those of the built-in objects.
        pub start: u32,
        pub end: u32,
        pub builtins_start: u32,
        pub builtins_end: u32,
        /// Catalog epoch at the start of the last successful check.
        pub epoch: u64,
        /// Start of that check.
        pub checked_at: u64,
        /// Time after which the next check is due.
        pub interval: u64,
        /// End of the last failed check.
        pub failed_at: u64,
        /// Until then, more DDL is likely to follow.
        pub burst_until: u64,
        /// The schema cache may lack DDL that the primary has.
        pub is_from_standby: bool,
        /// Only read-only endpoints have used the database, so the primary was not queried.
        pub is_for_standbys: bool,
    }
}

row! {
    /// An entry of the SCRAM key cache.
    pub(super) struct KeyRow {
        /// Hash under which the key is found.
        pub name: [u64; 4],
        pub key: [u64; 4],
    }
}

row! {
    /// User and database that a traffic row counts.
    pub(super) struct TrafficKey {
        pub user: FixedStr<64>,
        pub database: FixedStr<64>,
    }
}

code! {
    /// Status of a node. Only the supervisor changes it.
    pub enum NodeStatus {
        /// Not configured.
        Unused = 0,
        /// Configured, but no client has connected to it yet.
        Waiting = 1,
        /// In use.
        Up = 2,
        /// Detached or failed.
        Down = 3,
        /// Out of use on this member only: the other watchdog members have not agreed to the failover.
        Quarantine = 4,
    }
}

impl NodeStatus {
    /// True if sessions may use the node.
    pub fn is_used(self) -> bool {
        matches!(self, NodeStatus::Waiting | NodeStatus::Up)
    }
}

code! {
    /// Availability of a node as the last replication check found it.
    pub enum PgStatus {
        /// Not checked yet.
        Unknown = 0,
        /// The node answers.
        Up = 1,
        /// The node does not answer.
        Down = 2,
    }
}

code! {
    /// Role that the node itself reports.
    pub enum PgRole {
        /// Not checked yet.
        Unknown = 0,
        /// Not in recovery.
        Primary = 1,
        /// In recovery.
        Standby = 2,
    }
}

code! {
    /// Reason for a failover to another primary.
    pub enum FailoverReason {
        /// A session could not connect to the old primary, or lost its connection.
        Session = 0,
        /// The old primary announced its shutdown.
        Shutdown = 1,
        /// The health check failed.
        HealthCheck = 2,
        /// The old primary was one of two primaries.
        FalsePrimary = 3,
        /// An operator requested it.
        Operator = 4,
        /// The servers had already changed their roles.
        Roles = 5,
    }
}

impl FailoverReason {
    pub const ALL: [FailoverReason; 6] = [
        FailoverReason::Session,
        FailoverReason::Shutdown,
        FailoverReason::HealthCheck,
        FailoverReason::FalsePrimary,
        FailoverReason::Operator,
        FailoverReason::Roles,
    ];

    /// Label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            FailoverReason::Session => "session",
            FailoverReason::Shutdown => "shutdown",
            FailoverReason::HealthCheck => "health_check",
            FailoverReason::FalsePrimary => "false_primary",
            FailoverReason::Operator => "operator",
            FailoverReason::Roles => "roles",
        }
    }
}

code! {
    /// Activity of a session.
    pub enum SessionStatus {
        /// No client.
        WaitForConnection = 0,
        /// A client that has not logged in yet.
        Connecting = 1,
        /// Between statements, outside a transaction.
        Idle = 2,
        /// Between statements, inside a transaction.
        IdleInTransaction = 3,
        /// A statement runs.
        ExecuteCommand = 4,
        /// A statement waits for a new primary, or for the end of a switchover.
        AwaitingPrimary = 5,
        /// A statement waits for a server connection.
        AwaitingConnection = 6,
        /// A statement waits for the end of a pause.
        Paused = 7,
        /// A statement waits in the queue of a rule.
        AwaitingPermit = 8,
    }
}

code! {
    /// Whether a session counts towards `max_user_connections` and `max_db_connections`.
    pub enum Admission {
        /// Not authenticated, or the client has gone.
        Out = 0,
        /// Authenticated; the limits are being checked.
        Asks = 1,
        /// Admitted.
        In = 2,
    }
}

impl SessionStatus {
    /// True if a statement waits that no server has received yet.
    pub fn is_waiting(self) -> bool {
        matches!(
            self,
            SessionStatus::AwaitingPrimary
                | SessionStatus::AwaitingConnection
                | SessionStatus::AwaitingPermit
                | SessionStatus::Paused
        )
    }

    /// Name in `SHOW pool_processes` and in process titles.
    pub fn name(self) -> &'static str {
        match self {
            SessionStatus::WaitForConnection => "Wait for connection",
            SessionStatus::Connecting => "Connecting",
            // pgpool-II has no names for statements that wait.
            SessionStatus::Idle
            | SessionStatus::AwaitingPrimary
            | SessionStatus::AwaitingConnection
            | SessionStatus::AwaitingPermit
            | SessionStatus::Paused => "Idle",
            SessionStatus::IdleInTransaction => "Idle in transaction",
            SessionStatus::ExecuteCommand => "Execute command",
        }
    }
}

/// Complete state of a node: the supervisor's part and the result of the replication check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeRow {
    pub status: NodeStatus,
    /// Reason for the status.
    pub reason: FixedStr<96>,
    /// Time of the last change of status or role (Unix seconds).
    pub changed_at: u64,
    /// The node was detached by an operator and has not failed: running transactions may finish on it.
    pub detached_by_operator: bool,
    /// Number of times the node was taken out of use.
    pub detach_count: u64,
    /// Number of times the node was attached again.
    pub reattach_count: u64,
    /// True if writes are routed to this node.
    pub is_primary: bool,
    /// Result of the last replication check.
    pub probe: Probe,
}

impl NodeRow {
    /// Returns why the node has its status.
    pub fn status_reason(&self) -> StatusReason {
        self.reason.as_str().into()
    }

    /// True if an operator has detached the node, so that it is not attached automatically.
    pub fn is_detached(&self) -> bool {
        self.status == NodeStatus::Down && self.status_reason() == StatusReason::Detached
    }
}

row! {
    /// The supervisor's part of a node's state.
    pub(super) struct NodeState {
        /// Reason for the status.
        pub reason: FixedStr<96>,
        /// Time of the last change of status or role (Unix seconds).
        pub changed_at: u64,
        /// The node was detached by an operator.
        pub orderly: bool,
        /// Number of times the node was taken out of use.
        pub times_out: u64,
        /// Number of times the node was attached again.
        pub times_back: u64,
    }
}

code! {
    /// Relation of a server's data to that of the primary (`cluster::promotion`).
    pub enum TimelineState {
        /// The server does not answer, or does not tell its timeline.
        Unknown = 0,
        /// The server is not in recovery, and may be the primary.
        Primary = 1,
        /// The server is in recovery, and has only WAL that the primary has, too.
        Standby = 2,
        /// The server has the timeline of a promotion that was not accepted yet.
        Ahead = 3,
        /// The server is not in recovery, but a failover has replaced it.
        Superseded = 4,
        /// The server's WAL contradicts the primary's.
        Diverged = 5,
        /// The server has another system identifier.
        Foreign = 6,
        /// Another node has the same running server, under another address.
        Duplicate = 7,
        /// The server is not in recovery, but neither the record nor the other servers show that it is the primary.
        Unproven = 8,
        /// The server is a standby that `rejoin` keeps without a source.
        Held = 9,
        /// The last primary has returned with older data, and no operator has chosen a side. Also for its followers.
        RolledBack = 10,
        /// The server's WAL contradicts the primary's since a restore, at a position that no timeline history has.
        Parted = 11,
    }
}

impl TimelineState {
    /// True if the server can be neither the primary nor a standby as it is.
    pub fn needs_rebuild(self) -> bool {
        matches!(
            self,
            TimelineState::Superseded
                | TimelineState::Diverged
                | TimelineState::Foreign
                | TimelineState::Held
                | TimelineState::Parted
        )
    }

    /// True if the server or the primary was restored, so that a rewind cannot repair the server.
    pub fn is_from_restore(self) -> bool {
        matches!(self, TimelineState::RolledBack | TimelineState::Parted)
    }

    /// Returns a description, worded to follow "node N".
    pub fn describe(self) -> &'static str {
        match self {
            TimelineState::Unknown => "has an unknown timeline",
            TimelineState::Primary => "may be the primary",
            TimelineState::Unproven => "runs as a primary, but may have been replaced",
            TimelineState::Standby => "is a standby on the timeline of the primary",
            TimelineState::Ahead => "is on a later timeline than the last primary",
            TimelineState::Superseded => "runs as a primary, but was replaced by a failover",
            TimelineState::Diverged => "has WAL that contradicts that of the primary",
            TimelineState::RolledBack => "has returned with older data, as from a snapshot or a backup",
            TimelineState::Parted => {
                "contradicts the primary, since one of them has returned with older data"
            }
            TimelineState::Foreign => "has the data of another cluster",
            TimelineState::Held => "is held by rejoin, since a person may have restored or kept its data",
            TimelineState::Duplicate => "has the same server as another node",
        }
    }
}

row! {
    /// The last time that the replication check has found another postmaster at the address of the primary.
    /// Times are microseconds of CLOCK_MONOTONIC.
    pub struct ServerChange {
        /// When the new server was found; 0 if that has never happened.
        pub found_at: u64,
        pub new_server: ServerStart,
        /// Start of the last query that the former server has answered.
        pub former_asked_at: u64,
    }
}

impl ServerChange {
    /// True if a connection that was opened at this time, and has reached this server, leads to a former server.
    ///
    /// Replication connections, for example, do not know their server. They count only if they are older than the last answer
    /// of the former server, because a later one may have reached the new server before the check did.
    pub fn has_replaced(&self, server: Option<ServerStart>, opened_at: u64) -> bool {
        match server {
            Some(server) => server != self.new_server && opened_at < self.found_at,
            None => opened_at < self.former_asked_at,
        }
    }
}

row! {
    /// Result of the replication check for a node.
    pub struct Probe {
        /// Whether the node answers.
        pub pg_status: PgStatus,
        /// The node was queried, and has not answered in time.
        pub has_timed_out: bool,
        /// Time at which the server was last seen in a clean shutdown (CLOCK_MONOTONIC in microseconds), until it
        /// answers again.
        pub shutdown_at: Option<u64>,
        /// Role that the node reports.
        pub pg_role: PgRole,
        /// Replication delay in bytes.
        pub lag_bytes: Option<u64>,
        /// Replication delay in microseconds.
        pub lag_micros: Option<u64>,
        /// `state` of pg_stat_replication.
        pub state: FixedStr<32>,
        /// `sync_state` of pg_stat_replication.
        pub sync_state: FixedStr<32>,
        /// Last replayed LSN; on the primary, the last written one.
        pub replay_lsn: u64,
        /// Time of the check (Unix seconds).
        pub at: u64,
        /// Start time of the check (CLOCK_MONOTONIC in microseconds); 0: no answer. All earlier writes are
        /// covered by the LSN.
        pub asked_at: u64,
        /// The node is a second primary or follows one, so its data may differ from the primary's.
        pub diverged: bool,
        /// Timeline of the last primary at this check; 0 if unknown.
        pub recorded_timeline: u32,
        /// Timeline that a failover has left on the node, and that may be rewound; 0: none.
        pub rewind_timeline: u32,
        /// The node was the primary of that timeline.
        pub rewind_as_primary: bool,
        /// Timeline and system identifier; 0 if unknown.
        pub timeline: u32,
        pub system_id: u64,
        /// The server that has answered, if its start time is known.
        pub server: Option<ServerStart>,
        pub server_change: ServerChange,
        /// The address leads to a pooler in transaction mode, and sessions share connections.
        pub is_pooler: bool,
        /// The node counts as the primary only because no node can be asked.
        pub is_guessed_primary: bool,
        /// The only node was the primary, and the same server now streams as a standby.
        pub has_rejoined: bool,
        /// Another instance of pgbalancer checks the server with the same role.
        pub has_other_instance: bool,
        /// `default_transaction_isolation` of the server; empty if it is unknown.
        pub default_isolation: FixedStr<24>,
        /// Relation of its data to that of the primary.
        pub timeline_state: TimelineState,
        /// The server has waited for its disk for seconds, without flushing any WAL.
        pub is_stalled: bool,
        /// The node is a primary, and its commits wait because too few synchronous standbys stream.
        pub lacks_standbys: bool,
        /// The primary, if the node is known to replay its WAL, so that their positions can be compared.
        pub root: Option<u64>,
        /// Explanation of the role, shown after it.
        pub why: FixedStr<96>,
        /// Number of connections that the server has for sessions, if known: without reserved ones and those of
        /// other clients.
        pub connections: Option<u64>,
        /// `max_connections` without the reserved ones; 0 if unknown.
        pub connection_limit: u64,
    }
}

code! {
    /// Kind of an event.
    pub enum EventKind {
        /// The program has started.
        Start = 0,
        /// A node was attached or detached.
        NodeStatus = 1,
        /// The primary has changed, or there is none.
        Primary = 2,
        /// A lost primary has been replaced.
        Failover = 3,
        /// The configuration was reloaded.
        Reload = 4,
        /// The program shuts down.
        Stop = 5,
        /// An operator has paused new transactions.
        Pause = 6,
        /// The pause has ended.
        Resume = 7,
        /// The search for a new primary has begun, after a failure or at an operator's request.
        FailoverStart = 8,
        /// There is a primary again, a new one or the same.
        FailoverEnd = 9,
        /// A detached node is in use again.
        Failback = 10,
        /// An operator has requested the promotion of a node.
        Promotion = 11,
        /// The role of a node has changed.
        Role = 12,
        /// A child process was killed by a signal or exited with an error.
        ProcessCrash = 13,
        /// Progress of an online recovery.
        Recovery = 14,
        /// A child process has started.
        ProcessStart = 15,
        /// Result of a health check.
        HealthCheck = 16,
        /// Number of clients and statements.
        Statistics = 17,
        /// Adaptive load balancing has changed its estimates.
        Ai = 18,
        /// The state of a watchdog member has changed. The event's node is the member's number.
        Member = 19,
        /// The quorum or the leader of the watchdog cluster has changed.
        Quorum = 20,
        /// A standby has lost its connection to the primary, or follows it again.
        Replication = 21,
        /// No standby is promoted. The event's node is the one that an operator can promote.
        FailoverRefused = 22,
        /// Clients wait long for the connections of a pool.
        BlockedPool = 23,
        /// Many logins are refused.
        RefusedLogins = 24,
        /// A standby is far behind the primary.
        Lag = 25,
        /// A statement is much slower than in its past.
        SlowStatement = 26,
        /// DDL has changed tables.
        Migration = 27,
        /// A standby cancels reads that conflict with its recovery.
        RecoveryConflict = 28,
        /// `rejoin` has removed data from the server of a node.
        Rewind = 29,
        /// A standby was promoted, but the primary still runs and keeps the writes.
        SecondPrimary = 30,
        /// A node answers much more slowly than before, and than the others.
        NodeSlow = 31,
        /// A process of pgbalancer gives no sign of life.
        ProcessSilent = 32,
        /// `only_instance` has no effect, because it is not the identity of this host.
        OnlyInstanceOff = 33,
        /// A file with state for the next start could not be written.
        StateUnsaved = 34,
        /// A configured listen address did not exist at the start.
        NotListening = 35,
        /// Reads have moved to the primary, because the writes of another instance are unknown.
        OtherInstance = 36,
        /// A change by an operator that no other kind reports, or a planned change of the primary that was given up.
        Command = 37,
        /// One session after the other needs a new server connection because of a custom setting.
        SettingLogins = 38,
    }
}

/// Ring buffer that keeps an event. Frequent events have a ring of their own, so that they do not push out
/// rare ones. Each ring numbers its events on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Ring {
    /// Changes of state.
    Events = 0,
    /// Measurements, and starts of child processes.
    Measurements = 1,
}

impl Ring {
    pub const ALL: [Ring; 2] = [Ring::Events, Ring::Measurements];
}

impl EventKind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [EventKind; 39] = [
        EventKind::Start,
        EventKind::NodeStatus,
        EventKind::Primary,
        EventKind::Failover,
        EventKind::Reload,
        EventKind::Stop,
        EventKind::Pause,
        EventKind::Resume,
        EventKind::FailoverStart,
        EventKind::FailoverEnd,
        EventKind::Failback,
        EventKind::Promotion,
        EventKind::Role,
        EventKind::ProcessCrash,
        EventKind::Recovery,
        EventKind::ProcessStart,
        EventKind::HealthCheck,
        EventKind::Statistics,
        EventKind::Ai,
        EventKind::Member,
        EventKind::Quorum,
        EventKind::Replication,
        EventKind::FailoverRefused,
        EventKind::BlockedPool,
        EventKind::RefusedLogins,
        EventKind::Lag,
        EventKind::SlowStatement,
        EventKind::Migration,
        EventKind::RecoveryConflict,
        EventKind::Rewind,
        EventKind::SecondPrimary,
        EventKind::NodeSlow,
        EventKind::ProcessSilent,
        EventKind::OnlyInstanceOff,
        EventKind::StateUnsaved,
        EventKind::NotListening,
        EventKind::OtherInstance,
        EventKind::Command,
        EventKind::SettingLogins,
    ];

    /// The kinds that have a start and an end, the worst first.
    ///
    /// Only a kind of this table can be opened as an incident, so none lacks a severity. The alert rules, MQTT and `bctl health`
    /// go by that severity, and need no change for a new kind.
    pub const INCIDENTS: [(EventKind, Severity); 14] = [
        (EventKind::ProcessSilent, Severity::Critical),
        (EventKind::SecondPrimary, Severity::Critical),
        (EventKind::BlockedPool, Severity::Critical),
        (EventKind::NotListening, Severity::Warning),
        (EventKind::RefusedLogins, Severity::Warning),
        (EventKind::Lag, Severity::Warning),
        (EventKind::RecoveryConflict, Severity::Warning),
        (EventKind::NodeSlow, Severity::Warning),
        (EventKind::SlowStatement, Severity::Warning),
        (EventKind::SettingLogins, Severity::Warning),
        (EventKind::StateUnsaved, Severity::Warning),
        (EventKind::OnlyInstanceOff, Severity::Warning),
        (EventKind::OtherInstance, Severity::Warning),
        (EventKind::Migration, Severity::Info),
    ];

    pub(super) fn incident_index(self) -> Option<usize> {
        EventKind::INCIDENTS.iter().position(|(kind, _)| *kind == self)
    }

    /// Returns the severity of an incident; `None` for the other events.
    pub fn severity(self) -> Option<Severity> {
        self.incident_index().map(|index| EventKind::INCIDENTS[index].1)
    }

    /// Name in all management interfaces.
    pub fn name(self) -> &'static str {
        match self {
            EventKind::Start => "start",
            EventKind::Pause => "pause",
            EventKind::Resume => "resume",
            EventKind::Command => "command",
            EventKind::NodeStatus => "node_status",
            EventKind::Primary => "primary",
            EventKind::Failover => "failover",
            EventKind::Reload => "reload",
            EventKind::Stop => "stop",
            EventKind::FailoverStart => "failover_start",
            EventKind::FailoverEnd => "failover_end",
            EventKind::Failback => "failback",
            EventKind::Promotion => "promotion",
            EventKind::Role => "role",
            EventKind::ProcessCrash => "process_crash",
            EventKind::ProcessSilent => "process_silent",
            EventKind::OnlyInstanceOff => "only_instance_off",
            EventKind::OtherInstance => "other_instance",
            EventKind::StateUnsaved => "state_unsaved",
            EventKind::NotListening => "not_listening",
            EventKind::Recovery => "recovery",
            EventKind::Rewind => "rewind",
            EventKind::ProcessStart => "process_start",
            EventKind::HealthCheck => "health_check",
            EventKind::Statistics => "statistics",
            EventKind::Ai => "ai",
            EventKind::Member => "watchdog_member",
            EventKind::Quorum => "watchdog_quorum",
            EventKind::Replication => "replication",
            EventKind::FailoverRefused => "failover_refused",
            EventKind::BlockedPool => "blocked_pool",
            EventKind::RefusedLogins => "refused_logins",
            EventKind::Lag => "lag",
            EventKind::NodeSlow => "node_slow",
            EventKind::SlowStatement => "slow_statement",
            EventKind::SettingLogins => "setting_logins",
            EventKind::Migration => "migration",
            EventKind::RecoveryConflict => "recovery_conflict",
            EventKind::SecondPrimary => "second_primary",
        }
    }

    /// Returns the ring that keeps events of this kind.
    pub fn ring(self) -> Ring {
        match self {
            EventKind::ProcessStart | EventKind::HealthCheck | EventKind::Statistics | EventKind::Ai => {
                Ring::Measurements
            }
            _ => Ring::Events,
        }
    }
}

row! {
    /// An event in its ring.
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(default)]
    pub struct EventRow {
        /// Position in the ring's sequence, which starts at 1 and has no gaps.
        pub number: u64,
        /// Time (Unix milliseconds).
        pub at_millis: u64,
        pub kind: EventKind,
        /// Node number plus one; 0: no node.
        pub node_plus_1: u32,
        /// Old state.
        pub old: FixedStr<24>,
        /// New state.
        pub new: FixedStr<24>,
        pub reason: FixedStr<MAX_EVENT_REASON>,
        #[serde(skip_serializing_if = "IncidentRow::is_empty")]
        pub incident: IncidentRow,
        /// Numbers that belong to the event; [`EventRow::value_names`] has their names.
        pub values: [u64; EVENT_VALUES],
    }
}

/// Maximum bytes of the reason of an event.
pub const MAX_EVENT_REASON: usize = 384;

/// Maximum count of numbers in an event.
pub(crate) const EVENT_VALUES: usize = 6;

/// An event to be recorded.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct EventNote {
    pub kind: EventKind,
    pub node: Option<usize>,
    /// Old state.
    pub old: String,
    /// New state.
    pub new: String,
    pub reason: String,
    /// Numbers that belong to the event; [`EventRow::value_names`] has their names.
    pub values: [u64; EVENT_VALUES],
}

row! {
    /// Status of the MQTT process. Written by that process, and by the supervisor after it has died.
    pub struct MqttRow {
        pub is_connected: bool,
        /// Time of the connection to the broker (Unix seconds); 0: not connected.
        pub connected_at: u64,
        /// Connections made since the program started. This and the counts below survive restarts of the
        /// process.
        pub connections: u64,
        /// Messages acknowledged by the broker.
        pub published: u64,
        /// Messages lost because the queue was full.
        pub dropped: u64,
        /// Messages rejected by the broker.
        pub refused: u64,
        /// Events overwritten in their ring before they were read.
        pub missed: u64,
        /// Messages in the queue.
        pub queued: u64,
        /// For each [`Ring`], the number up to which the broker has all events.
        pub seen: [u64; 2],
        /// Reason why there is no connection; empty if connected or not tried yet.
        pub error: FixedStr<160>,
    }
}

impl EventRow {
    /// Returns the names of the numbers in an event of this kind, in order.
    pub fn value_names(kind: EventKind) -> &'static [&'static str] {
        match kind {
            // 1 if an operator has detached the node.
            EventKind::NodeStatus => &["orderly"],
            EventKind::ProcessStart | EventKind::ProcessCrash => &["pid"],
            EventKind::HealthCheck => &["micros", "retries", "success", "fail"],
            EventKind::Statistics => &["total", "active", "idle", "statements", "micros", "millis"],
            _ => &[],
        }
    }

    /// Returns the node of the event.
    pub fn node(&self) -> Option<usize> {
        (self.node_plus_1 as usize).checked_sub(1)
    }
}

code! {
    /// Kind of queries that sessions hold back during a failover or switchover.
    pub enum QueryHold {
        /// Nothing.
        Nothing = 0,
        /// Queries that need the primary, while a new one is searched for.
        Writes = 1,
        /// New transactions and statements outside transactions, for a switchover. Running transactions may
        /// finish.
        Transactions = 2,
    }
}

row! {
    /// Counts of a node's health check since the program started, across restarts of its process. Durations
    /// are in milliseconds, as in `SHOW pool_health_check_stats`.
    pub struct HealthRow {
        /// Checks started.
        pub total: u64,
        /// Successful checks.
        pub success: u64,
        /// Failed checks.
        pub fail: u64,
        /// Checks skipped because the node was down.
        pub skip: u64,
        pub retry: u64,
        /// Maximum number of retries in one check.
        pub max_retry: u64,
        /// Total duration of the checks.
        pub duration: u64,
        /// Duration of the longest check.
        pub max_duration: u64,
        /// Duration of the shortest check.
        pub min_duration: u64,
        /// End of the last check, whatever its result (Unix seconds, as in the fields below); 0: none yet.
        pub last: u64,
        /// Last successful check.
        pub last_success: u64,
        /// Last skipped check.
        pub last_skip: u64,
        /// Last failed check.
        pub last_fail: u64,
        /// Total duration of the checks in microseconds.
        pub micros: u64,
        /// Histogram of the durations: see [`latency_class`](super::statement_stats::latency_class).
        pub classes: [u64; LATENCY_CLASSES],
    }
}

row! {
    /// The current or last online recovery.
    pub struct RecoveryRow {
        /// Node number plus one; 0: no recovery yet.
        pub node_plus_1: u32,
        /// Start time (Unix seconds).
        pub begun_at: u64,
        /// End time (Unix seconds); 0: still running, or its process has died.
        pub ended_at: u64,
        /// Current or last step.
        pub step: FixedStr<64>,
        /// Reason for the failure; empty if it has not failed.
        pub failure: FixedStr<256>,
    }
}

row! {
    /// A worker process.
    pub struct WorkerRow {
        /// Process ID; 0: no process.
        pub pid: i32,
        /// Start time (Unix seconds).
        pub started_at: u64,
        /// Clients served since the process started.
        pub client_connections: u64,
        /// Current sessions.
        pub sessions: u64,
        /// Time at which the last client disconnected (Unix seconds).
        pub left_at: u64,
        /// True if the worker accepts another client now.
        pub listens: bool,
    }
}

row! {
    /// A client session. `status` also has a word of its own in the segment, which takes precedence.
    pub struct SessionRow {
        pub status: SessionStatus,
        /// Empty until the startup packet has arrived.
        pub user: FixedStr<64>,
        pub database: FixedStr<64>,
        /// `application_name`.
        pub application: FixedStr<64>,
        /// Client address, `[local]` for a Unix socket.
        pub client_host: FixedStr<64>,
        /// Client port; 0 for a Unix socket.
        pub client_port: u32,
        /// Time of the connection (Unix seconds).
        pub connected_at: u64,
        /// Session number, unique until the program is restarted.
        pub number: u64,
        /// Whether the session counts towards the connection limits.
        pub admission: Admission,
        /// Load balance node plus one; 0: none chosen yet.
        pub balance_node_plus_1: u32,
        /// Process ID in the cancel key sent to the client.
        pub cancel_pid: i32,
        /// Secret part of the cancel key.
        pub cancel_key: CancelKey,
        /// Why it keeps a server connection, and the setting or code that has caused it.
        pub pin_cause: super::PinCause,
        pub pin_detail: FixedStr<96>,
        /// Method and identity of a single sign-on.
        pub system_user: FixedStr<96>,
        /// See [`database_id`].
        pub database_id: u64,
    }
}

row! {
    /// A statement that waits. Only valid while the status of the session is one of a wait.
    pub struct WaitRow {
        /// Start of the wait (Unix milliseconds).
        pub since_millis: u64,
        /// Start of the statement.
        pub statement: FixedStr<WAITING_STATEMENT>,
    }
}

impl WaitRow {
    /// Maximum length of the statement in bytes.
    pub const STATEMENT: usize = WAITING_STATEMENT;
}

row! {
    /// Last statement of a session. Written for each statement, so it is short.
    pub(super) struct StatementRow {
        pub text: FixedStr<128>,
    }
}

row! {
    /// The first fields of a `PoolRow`: enough to count connections, at a tenth of the size.
    pub struct PoolHead {
        /// Slot of the session that uses the connection, plus one; 0: idle.
        pub session_plus_1: u32,
        /// Process ID of the backend process; 0: no connection.
        pub backend_pid: i32,
    }
}

row! {
    /// A pooled server connection. The first fields must be those of `PoolHead`.
    pub struct PoolRow {
        /// Slot of the session that uses the connection, plus one; 0: idle.
        pub session_plus_1: u32,
        /// Process ID of the backend process; 0: no connection.
        pub backend_pid: i32,
        pub user: FixedStr<64>,
        pub database: FixedStr<64>,
        /// Time at which the connection was opened (Unix seconds).
        pub backend_connected_at: u64,
        /// Time of the last checkout by a session.
        pub client_connected_at: u64,
        /// Time of the last release; 0 while a session uses the connection, unless it [is abandoned](PoolRow::is_abandoned).
        pub client_disconnected_at: u64,
        /// Major protocol version.
        pub major: u32,
        /// Minor protocol version.
        pub minor: u32,
        /// Number of checkouts.
        pub pool_counter: u64,
        /// The limits for the connections of users and databases do not count it.
        pub is_exempt: bool,
        /// True for a replication connection, which a pause does not wait for.
        pub is_replication: bool,
        /// See [`database_id`].
        pub database_id: u64,
    }
}

impl PoolRow {
    /// True if the connection finishes the statements of a client that has gone.
    pub fn is_abandoned(&self) -> bool {
        self.session_plus_1 != 0 && self.client_disconnected_at != 0
    }
}

/// Returns the number that rows have for a database on the servers. Their `database` is the name that clients use.
pub fn database_id(dbname: &str) -> u64 {
    std::hash::BuildHasher::hash_one(&foldhash::quality::FixedState::default(), dbname)
}

/// Secret part of a cancel key: 4 bytes in protocol 3.0, up to 32 bytes in 3.2.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct CancelKey {
    length: usize,
    bytes: [u8; 32],
}

impl CancelKey {
    fn new(key: &[u8]) -> CancelKey {
        let mut bytes = [0; 32];
        bytes.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
        CancelKey { length: key.len().min(bytes.len()), bytes }
    }

    fn as_bytes(&self) -> &[u8] {
        self.bytes.get(..self.length).unwrap_or(&[])
    }
}

impl fmt::Debug for CancelKey {
    /// Hides the key, which must not appear in a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CancelKey({} bytes)", self.length)
    }
}

impl ShmEncode for CancelKey {
    const WORDS: usize = 5;

    fn put(&self, out: &mut dyn FnMut(u64)) {
        out(self.length as u64);
        self.bytes.as_chunks::<8>().0.iter().for_each(|chunk| out(u64::from_le_bytes(*chunk)));
    }

    fn take(from: &mut Source<'_>) -> Self {
        let length = usize::try_from(from.next()).unwrap_or(0);
        let bytes = from.bytes();
        CancelKey { length: if length <= bytes.len() { length } else { 0 }, bytes }
    }
}

impl SessionRow {
    /// True if the client has gone, and its statement still runs.
    pub fn is_abandoned(&self) -> bool {
        self.status == SessionStatus::ExecuteCommand && self.admission == Admission::Out
    }

    /// Returns the secret that a cancel request must carry.
    pub fn key(&self) -> &[u8] {
        self.cancel_key.as_bytes()
    }

    /// Stores the cancel key; only the first 32 bytes of the secret are kept.
    pub fn set_key(&mut self, pid: i32, key: &[u8]) {
        self.cancel_pid = pid;
        self.cancel_key = CancelKey::new(key);
    }

    /// Returns the load balance node.
    pub fn balance_node(&self) -> Option<usize> {
        (self.balance_node_plus_1 as usize).checked_sub(1)
    }

    pub fn set_balance_node(&mut self, node: Option<usize>) {
        self.balance_node_plus_1 = node.and_then(|node| u32::try_from(node + 1).ok()).unwrap_or(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip<T: ShmEncode>(value: &T) -> T {
        let mut words = Vec::new();
        value.put(&mut |word| words.push(word));
        assert_eq!(words.len(), T::WORDS);
        T::take(&mut Source::new(&words))
    }

    #[test]
    fn rows_survive_encoding_and_decoding() {
        let mut session = SessionRow { user: "ann".into(), client_port: 5, ..SessionRow::default() };
        session.set_key(-7, b"0123456789");
        session.set_balance_node(Some(127));
        assert_eq!(round_trip(&session), session);
        assert_eq!((session.key(), session.balance_node()), (&b"0123456789"[..], Some(127)));
        let probe =
            Probe { pg_role: PgRole::Standby, lag_bytes: Some(0), lag_micros: None, ..Probe::default() };
        assert_eq!(round_trip(&probe), probe);
        let pool = PoolRow { session_plus_1: 1, backend_pid: i32::MIN, ..PoolRow::default() };
        assert_eq!(round_trip(&pool), pool);
    }

    #[test]
    fn garbage_words_decode_to_harmless_values() {
        let words = [u64::MAX; 128];
        let row = SessionRow::take(&mut Source::new(&words));
        assert_eq!((row.status, row.key()), (SessionStatus::WaitForConnection, &[][..]));
    }
}
