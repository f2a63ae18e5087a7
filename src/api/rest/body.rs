//! Response bodies of the reports. Fields may be added, but never renamed or removed.

use schemars::JsonSchema;
use serde::Serialize;

use crate::config::{InvalidConfig, ParamDescription, PendingChange};
use crate::route::adaptive;

impl From<Result<Vec<PendingChange>, InvalidConfig>> for PendingChanges {
    fn from(found: Result<Vec<PendingChange>, InvalidConfig>) -> PendingChanges {
        match found {
            Ok(parameters) => PendingChanges { parameters, error: None, files: None },
            Err(invalid) => {
                PendingChanges { parameters: Vec::new(), error: invalid.lines().last(), files: None }
            }
        }
    }
}

/// Paths of the files that the program uses.
#[derive(Serialize, JsonSchema)]
pub struct FilesInUse {
    /// Configuration file.
    pub config: String,
    /// Tells this file from those with the same path on other hosts; null if it is missing.
    pub config_id: Option<String>,
    /// pool_hba.conf.
    pub hba: String,
    /// pcp.conf.
    pub pcp: String,
    /// Key of encrypted passwords.
    pub key: String,
    /// Directory of the state files.
    pub work_dir: String,
}

/// Differences between the configuration file and the configuration in force.
#[derive(Serialize, JsonSchema)]
pub struct PendingChanges {
    /// List of changed parameters.
    pub parameters: Vec<PendingChange>,
    /// Reason why the file cannot be used; null if it is valid.
    pub error: Option<String>,
    /// Files in use; null unless the client is an operator.
    pub files: Option<FilesInUse>,
}

/// MQTT client. The counters cover the time since the start of pgbalancer.
#[derive(Serialize, JsonSchema)]
pub(super) struct Mqtt {
    /// True if `mqtt_enabled` is on.
    pub enabled: bool,
    /// True if there is a connection to the broker.
    pub connected: bool,
    /// Broker, as mqtt://host:port or mqtts://host:port.
    pub broker: String,
    /// MQTT version: 3.1.1 or 5.
    pub version: &'static str,
    /// Client ID at the broker.
    pub client_id: String,
    /// Prefix of all topics.
    pub topic_prefix: String,
    /// Quality of service: 0, 1 or 2.
    pub qos: i64,
    /// Start of the connection (unix seconds).
    pub connected_at: Option<u64>,
    /// Number of connections made.
    pub connections: u64,
    /// Reason why there is no connection; empty if connected or not tried yet.
    pub error: String,
    /// Messages accepted by the broker.
    pub published: u64,
    /// Messages dropped because the queue was full.
    pub dropped: u64,
    /// Messages refused by the broker.
    pub refused: u64,
    /// Events lost before they could be published.
    pub missed: u64,
    /// Messages in the queue.
    pub queued: u64,
    /// Maximum length of the queue.
    pub queue_size: i64,
    /// Topics with their descriptions.
    pub topics: Vec<MqttTopic>,
}

/// MQTT topic.
#[derive(Serialize, JsonSchema)]
pub(super) struct MqttTopic {
    /// Topic with its prefix; {id} and {event} are placeholders.
    pub topic: String,
    /// Description of the messages.
    pub about: &'static str,
    /// True if the broker keeps the last message.
    pub retained: bool,
}

/// Overview of the server.
#[derive(Serialize, JsonSchema)]
pub(super) struct Status {
    /// Always `running`.
    pub status: &'static str,
    /// Seconds since the start.
    pub uptime: u64,
    /// Version of pgbalancer.
    pub version: &'static str,
    /// Connected clients.
    pub connections: u64,
    /// Configured nodes.
    pub nodes: usize,
    /// Nodes that are in use and have no known fault.
    pub healthy_nodes: usize,
    /// Worker processes.
    pub processes: usize,
    /// True if adaptive load balancing is on.
    pub ai_enabled: bool,
    /// True if the REST API is on.
    pub rest_api_enabled: bool,
    /// True if `mqtt_enabled` is on.
    pub mqtt_enabled: bool,
    /// Node number of the primary.
    pub primary: Option<usize>,
    /// `backend_clustering_mode`.
    pub clustering_mode: String,
    /// Maximum number of clients.
    pub max_connections: u64,
    /// True if new transactions wait for the end of a pause.
    pub paused: bool,
    /// Start time (unix seconds).
    pub started_at: u64,
    /// Why no standby replaces the lost primary; null unless a failover is refused.
    pub failover_refusal: Option<FailoverRefusal>,
    /// True while writes wait for the promotion of a standby by pgbalancer or its script.
    pub failover_in_progress: bool,
}

/// Decision to promote no standby.
#[derive(Serialize, JsonSchema)]
pub(super) struct FailoverRefusal {
    /// Reason, with the estimated loss.
    pub reason: String,
    /// The best node, which an operator can promote nevertheless.
    pub candidate: Option<usize>,
    /// WAL that it lacked at the last observation of the primary; null if unknown.
    pub loss_bytes: Option<u64>,
    /// Time in which that WAL was written; null if unknown.
    pub loss_seconds: Option<u64>,
    /// Command that promotes it and accepts the loss.
    pub command: Option<String>,
}

/// Backend node.
#[derive(Serialize, JsonSchema)]
pub(super) struct Node {
    /// Node number.
    pub id: usize,
    /// Host name, or the directory of the Unix socket.
    pub host: String,
    /// Port.
    pub port: u16,
    /// Status in pgbalancer: up, down, waiting, unused or quarantine.
    pub status: &'static str,
    /// Like `status`, but also detached (by an operator), lagging (beyond `delay_threshold`), and the faults of
    /// a node in use: no_answer, diverged, duplicate, not_following, disk_stalled and disk_full.
    pub state: &'static str,
    /// Description of the server's fault; empty if none is known.
    pub fault: &'static str,
    /// Load balancing weight, relative to the other nodes.
    pub weight: f64,
    /// Role in pgbalancer: primary, standby, main or replica.
    pub role: &'static str,
    /// Replication delay in bytes; null if unknown.
    pub replication_lag: Option<u64>,
    /// Result of a connection attempt: up, down or unknown.
    pub pg_status: &'static str,
    /// Role reported by PostgreSQL: primary, standby or unknown.
    pub pg_role: &'static str,
    /// Replication delay in bytes; null if unknown.
    pub replication_lag_bytes: Option<u64>,
    /// Replication delay in seconds; null if unknown.
    pub replication_lag_seconds: Option<f64>,
    /// `state` of pg_stat_replication.
    pub replication_state: String,
    /// `sync_state` of pg_stat_replication.
    pub replication_sync_state: String,
    /// SELECT statements sent to the node since the start.
    pub select_count: u64,
    /// Open connections to the node.
    pub connections: u64,
    /// Last change of status or role (unix seconds).
    pub last_status_change: Option<u64>,
    /// Reason of the status; may be empty.
    pub reason: String,
    /// Reason of the role; empty if it was not checked.
    pub role_reason: String,
    /// Host from which standbys stream.
    pub replication_host: String,
    /// Port from which standbys stream.
    pub replication_port: u16,
    /// `backend_application_name`.
    pub application_name: String,
    /// Timeline of the server; null if unknown.
    pub timeline: Option<u32>,
    /// True if the server is known not to follow the primary, for example because a failover has replaced it.
    pub diverged: bool,
}

/// Last online recovery of a node since the start.
#[derive(Serialize, JsonSchema)]
pub(super) struct Recovery {
    /// none (no recovery, or another node was recovered later), running, done or failed.
    pub state: &'static str,
    /// Current or last step.
    pub step: String,
    /// Error of a failed recovery.
    pub reason: String,
    /// Start (unix seconds).
    pub started_at: Option<u64>,
    /// End (unix seconds).
    pub ended_at: Option<u64>,
}

/// All nodes.
#[derive(Serialize, JsonSchema)]
pub(super) struct Nodes {
    /// Nodes in the order of their numbers.
    pub nodes: Vec<Node>,
}

/// State of the cluster, and health check statistics.
#[derive(Serialize, JsonSchema)]
pub(super) struct Health {
    /// healthy (all nodes), degraded (some nodes, or no primary) or down (no node is healthy).
    pub health: &'static str,
    /// Results of the checks.
    pub checks: Checks,
    /// Current load.
    pub stats: HealthNumbers,
    /// Health check statistics of each node.
    pub nodes: Vec<NodeHealth>,
}

/// Results of the checks.
#[derive(Serialize, JsonSchema)]
pub(super) struct Checks {
    /// passed if at least one node is healthy, otherwise failed.
    pub backend_connectivity: &'static str,
    /// Memory of the host: normal, or high if less than 10 % is available.
    pub memory_usage: &'static str,
    /// Load of the host: low, normal, or high if more processes are waiting than there are processors.
    pub load_average: &'static str,
}

/// Current load.
#[derive(Serialize, JsonSchema)]
pub(super) struct HealthNumbers {
    /// Connected clients.
    pub total_connections: u64,
    /// Connections to nodes that are used by a client.
    pub active_connections: u64,
    /// Statements per second, during the last ten seconds.
    pub queries_per_second: f64,
    /// Hit ratio of the query cache, 0 to 1; null if the cache is off.
    pub cache_hit_ratio: Option<f64>,
}

/// Health check statistics of a node since the start.
#[derive(Serialize, JsonSchema)]
pub(super) struct NodeHealth {
    /// Node number.
    pub node_id: usize,
    /// Host name.
    pub hostname: String,
    /// Port.
    pub port: u16,
    /// Status in pgbalancer.
    pub status: &'static str,
    /// Role in pgbalancer.
    pub role: &'static str,
    /// Last change of status or role (unix seconds).
    pub last_status_change: Option<u64>,
    /// Number of checks.
    pub total_count: u64,
    /// Successful checks.
    pub success_count: u64,
    /// Failed checks.
    pub fail_count: u64,
    /// Checks skipped because the node was down.
    pub skip_count: u64,
    /// Number of retries.
    pub retry_count: u64,
    /// Average number of retries per check.
    pub average_retry_count: f64,
    /// Maximum number of retries of one check.
    pub max_retry_count: u64,
    /// Longest check in milliseconds.
    pub max_duration: u64,
    /// Shortest check in milliseconds.
    pub min_duration: u64,
    /// Average duration in milliseconds.
    pub average_duration: f64,
    /// Last check (unix seconds).
    pub last_health_check: Option<u64>,
    /// Last successful check (unix seconds).
    pub last_successful_health_check: Option<u64>,
    /// Last skipped check (unix seconds).
    pub last_skip_health_check: Option<u64>,
    /// Last failed check (unix seconds).
    pub last_failed_health_check: Option<u64>,
}

/// Worker process.
#[derive(Serialize, JsonSchema)]
pub(super) struct Process {
    /// Process ID.
    pub pid: i32,
    /// Connected clients.
    pub sessions: u64,
    /// True if the process has no client.
    pub idle: bool,
    /// Start time (unix seconds).
    pub started_at: u64,
    /// Clients served since the start of the process.
    pub connections: u64,
}

/// All worker processes.
#[derive(Serialize, JsonSchema)]
pub(super) struct Processes {
    /// List of processes.
    pub processes: Vec<Process>,
    /// Number of processes.
    pub total: usize,
    /// Processes with a client.
    pub active: usize,
    /// Processes without a client.
    pub idle: usize,
}

/// Worker process with its connections to nodes.
#[derive(Serialize, JsonSchema)]
pub(super) struct ProcessWithPools {
    #[serde(flatten)]
    pub process: Process,
    /// Slots for connections to nodes.
    pub pools: Vec<Pool>,
}

/// Slot for a connection to a node.
#[derive(Serialize, JsonSchema)]
pub(super) struct Pool {
    /// Process ID of the worker.
    pub pid: i32,
    /// Slot number.
    pub pool_id: usize,
    /// Node number.
    pub backend_id: usize,
    /// Database name; empty if there is no connection.
    pub database: String,
    /// User name.
    pub username: String,
    /// Time when the connection was opened (unix seconds).
    pub created_at: Option<u64>,
    /// Time when a client last got the connection (unix seconds).
    pub client_connected_at: Option<u64>,
    /// Time when a client last released the connection (unix seconds).
    pub client_disconnected_at: Option<u64>,
    /// Always null; pgpool-II reports the idle time of the client here.
    pub client_idle: Option<u64>,
    /// Major protocol version.
    pub major: u32,
    /// Minor protocol version.
    pub minor: u32,
    /// Number of times that a client got the connection.
    pub counter: u64,
    /// Process ID of the PostgreSQL backend.
    pub backend_pid: i32,
    /// True if a client uses the connection.
    pub connected: bool,
    /// State of the client.
    pub status: &'static str,
}

/// All connection slots; only used ones if a worker serves many sessions.
#[derive(Serialize, JsonSchema)]
pub(super) struct Pools {
    /// List of slots.
    pub pools: Vec<Pool>,
}

/// Usage of the connection pools.
#[derive(Serialize, JsonSchema)]
pub(super) struct PoolStats {
    /// Maximum number of connections to all nodes.
    pub total_capacity: u64,
    /// Connections used by a client.
    pub active_connections: u64,
    /// Idle connections.
    pub idle_connections: u64,
    /// Open connections in percent of the maximum.
    pub utilization_percent: f64,
    /// `num_init_children`.
    pub num_init_children: i64,
    /// `max_pool`.
    pub max_pool: i64,
    /// `sessions_per_child`.
    pub sessions_per_child: i64,
}

/// All configuration parameters.
#[derive(Serialize, JsonSchema)]
pub(super) struct Parameters {
    /// Parameters in the order of the sample file.
    pub parameters: Vec<ParamDescription>,
}

/// Versions.
#[derive(Serialize, JsonSchema)]
pub(super) struct Versions {
    /// Version of pgbalancer.
    pub version: &'static str,
    /// Output of `SHOW POOL_VERSION`.
    pub pool_version: String,
}

/// State of adaptive load balancing.
#[derive(Serialize, JsonSchema)]
pub(super) struct Adaptive {
    /// True if `load_balance_algorithm` is adaptive.
    pub enabled: bool,
    /// Current `load_balance_algorithm`.
    pub algorithm: &'static str,
    /// `ai_learning_rate`.
    pub learning_rate: f64,
    /// `ai_exploration_rate`.
    pub exploration_rate: f64,
    /// Statements sent to nodes while statistics were collected.
    pub total_queries: u64,
    /// Statements routed by the adaptive algorithm.
    pub ai_routed_queries: u64,
    /// Statements sent to a node only to measure it (exploration).
    pub exploration_queries: u64,
    /// Data of each node.
    pub backends: Vec<adaptive::NodeReport>,
}

/// Watchdog member.
#[derive(Serialize, JsonSchema)]
pub(super) struct Member {
    /// Member number (pgpool_node_id).
    pub id: usize,
    /// Host name.
    pub host: String,
    /// Watchdog port.
    pub port: u32,
    /// leader, standby, dead, lost, shutdown or another state of pgpool-II.
    pub status: String,
    /// Time of the last change of state (unix seconds).
    pub since: Option<u64>,
    /// Port for clients.
    pub pgpool_port: u32,
    /// Priority in the leader election; the highest wins.
    pub priority: i32,
    /// member, or the reason why it does not count for the quorum.
    pub membership: String,
}

/// Watchdog cluster.
#[derive(Serialize, JsonSchema)]
pub(super) struct WatchdogInfo {
    /// active; stopped: the watchdog process is not running; off: no watchdog is configured.
    pub status: &'static str,
    /// True if there is a quorum.
    pub quorum: Option<bool>,
    /// Members, beginning with this server.
    pub nodes: Vec<Member>,
    /// healthy, degraded (some members are missing), unhealthy (no quorum) or off.
    pub health: &'static str,
    /// Number of this member.
    pub own: Option<usize>,
    /// Number of the leader.
    pub leader: Option<usize>,
    /// True if the leader has escalated and holds the virtual IP.
    pub escalated: bool,
}

/// Watchdog status.
#[derive(Serialize, JsonSchema)]
pub(super) struct WatchdogStatus {
    /// active; stopped: the watchdog process is not running; off: no watchdog is configured.
    pub status: &'static str,
    /// Seconds since the start of the watchdog.
    pub uptime: u64,
    /// Active members, including this one.
    pub active_nodes: usize,
    /// established or lost; off: no watchdog is configured.
    pub quorum_status: &'static str,
}

/// Query cache statistics.
#[derive(Serialize, JsonSchema)]
pub(super) struct CacheStats {
    /// True if the query cache is on.
    pub enabled: bool,
    /// Reads answered from the cache since the start.
    pub hits: u64,
    /// Cacheable reads that were not in the cache.
    pub misses: u64,
    /// Share of hits, 0 to 1.
    pub hit_ratio: f64,
    /// Results stored since the start.
    pub stored: u64,
    /// Results in the cache.
    pub entries: u64,
    /// Maximum number of results.
    pub max_entries: u64,
    /// Size of all results in bytes.
    pub used_bytes: u64,
    /// Size of the cache in bytes.
    pub total_bytes: u64,
}
