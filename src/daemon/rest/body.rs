//! Reports that only the REST API collects, and lists of other reports. Fields may be added, but never renamed or removed.

use schemars::JsonSchema;
use serde::Serialize;

use admin::{HealthReport, IncidentReport, NodeReport};
use base::report::report;
use state::config::{InvalidConfig, ParamDescription, PendingChange};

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

report! {
    /// MQTT client. The counters cover the time since the start of pgbalancer.
    pub struct Mqtt {
        /// True if `mqtt_enabled` is on.
        enabled: bool => bctl(1, "Enabled"),
        /// True if there is a connection to the broker.
        connected: bool => bctl(2, "Connected"),
        /// Broker, as mqtt://host:port or mqtts://host:port.
        broker: String => bctl(3, "Broker"),
        /// MQTT version: 3.1.1 or 5.
        version: &'static str => bctl(4, "Version"),
        /// Client ID at the broker.
        client_id: String => bctl(5, "Client ID"),
        /// Prefix of all topics.
        topic_prefix: String,
        /// Quality of service: 0, 1 or 2.
        qos: i64 => bctl(6, "QoS"),
        /// Start of the connection (unix seconds).
        connected_at: Option<u64> => bctl(7, "Connected Since").time().optional(),
        /// Number of connections made.
        connections: u64 => bctl(9, "Connections"),
        /// Reason why there is no connection; empty if connected or not tried yet.
        error: String => bctl(8, "Error").optional(),
        /// Messages accepted by the broker.
        published: u64 => bctl(10, "Published"),
        /// Messages dropped because the queue was full.
        dropped: u64 => bctl(13, "Dropped"),
        /// Messages refused by the broker.
        refused: u64 => bctl(14, "Refused"),
        /// Events lost before they could be published.
        missed: u64 => bctl(15, "Missed Events"),
        /// Messages in the queue.
        queued: u64 => bctl(11, "Queued"),
        /// Maximum length of the queue.
        queue_size: i64 => bctl(12, "Queue Size"),
        /// Topics with their descriptions.
        topics: Vec<MqttTopic>,
    }

    /// MQTT topic.
    pub struct MqttTopic {
        /// Topic with its prefix; {id} and {event} are placeholders.
        topic: String => bctl(1, "Topic"),
        /// Description of the messages.
        about: String => bctl(3, "About"),
        /// True if the broker keeps the last message.
        retained: bool => bctl(2, "Retained"),
    }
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
    pub nodes: Vec<NodeReport>,
}

report! {
    /// State of the cluster, and health check statistics.
    pub struct Health {
        /// healthy, degraded (there are faults or incidents) or down (no node is healthy, or all workers or the gateway are silent).
        health: &'static str => bctl(1, "Health"),
        /// The worst severity of the faults and the open incidents: ok, warning or critical.
        severity: &'static str,
        /// What is wrong apart from the incidents, the worst first: the reason of `/readyz`, a lost quorum, a pause, and bad nodes.
        faults: Vec<String>,
        /// Results of the checks.
        checks: Checks => bctl_nested(2, Checks::bctl_fields()),
        /// Current load.
        stats: HealthNumbers => bctl_nested(3, HealthNumbers::bctl_fields()),
        /// Health check statistics of each node.
        nodes: Vec<HealthReport>,
        /// Open incidents except migrations, the worst first.
        incidents: Vec<IncidentReport>,
        /// Up to 10 incidents that have ended within the last hour, the latest first.
        recent_incidents: Vec<IncidentReport>,
    }

    /// Results of the checks.
    pub struct Checks {
        /// passed if at least one node is healthy, otherwise failed.
        backend_connectivity: &'static str => bctl(1, "Backend Connectivity"),
        /// Memory of the host: normal, or high if less than 10 % is available.
        memory_usage: &'static str => bctl(2, "Memory Usage"),
        /// Load of the host: low, normal, or high if more processes are waiting than there are processors.
        load_average: &'static str,
    }

    /// Current load.
    pub struct HealthNumbers {
        /// Connected clients.
        total_connections: u64 => bctl(1, "Total Connections"),
        /// Connections to nodes that are used by a client.
        active_connections: u64 => bctl(2, "Active Connections"),
        /// Statements per second, during the last ten seconds.
        queries_per_second: f64 => bctl(3, "Queries Per Second"),
        /// Hit ratio of the query cache, 0 to 1; null if the cache is off.
        cache_hit_ratio: Option<f64> => bctl(4, "Cache Hit Ratio").share().optional(),
    }

    /// Worker process.
    pub struct Process {
        /// Process ID.
        pid: i32 => bctl(1, "PID"),
        /// Connected clients.
        sessions: u64 => bctl(2, "Sessions"),
        /// True if the process has no client.
        idle: bool => bctl(3, "Idle"),
        /// Start time (unix seconds).
        started_at: u64 => bctl(5, "Started").time(),
        /// Clients served since the start of the process.
        connections: u64 => bctl(4, "Connections"),
    }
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

report! {
    /// Slot for a connection to a node.
    pub struct Pool {
        /// Process ID of the worker.
        pid: i32 => bctl(1, "PID"),
        /// Slot number.
        pool_id: usize => bctl(2, "Pool").minor(),
        /// Node number.
        backend_id: usize => bctl(3, "Node"),
        /// Database name; empty if there is no connection.
        database: String => bctl(4, "Database"),
        /// User name.
        username: String => bctl(5, "User"),
        /// Time when the connection was opened (unix seconds).
        created_at: Option<u64> => bctl(10, "Created").time(),
        /// Time when a client last got the connection (unix seconds).
        client_connected_at: Option<u64> => bctl(11, "Client Connected").time().detail(),
        /// Time when a client last released the connection (unix seconds).
        client_disconnected_at: Option<u64> => bctl(12, "Client Disconnected").time().detail(),
        /// Always null; pgpool-II reports the idle time of the client here.
        client_idle: Option<u64> => bctl(13, "Client Idle").seconds().detail().optional(),
        /// Major protocol version.
        major: u32,
        /// Minor protocol version.
        minor: u32,
        /// Number of times that a client got the connection.
        counter: u64 => bctl(7, "Uses"),
        /// Process ID of the PostgreSQL backend.
        backend_pid: i32 => bctl(6, "Backend PID"),
        /// True if a client uses the connection.
        connected: bool => bctl(8, "Connected"),
        /// State of the client.
        status: &'static str => bctl(9, "Status").major(),
    }
}

/// All connection slots; only used ones if a worker serves many sessions.
#[derive(Serialize, JsonSchema)]
pub(super) struct Pools {
    /// List of slots.
    pub pools: Vec<Pool>,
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

report! {
    /// Watchdog member.
    pub struct Member {
        /// Member number (pgpool_node_id).
        id: usize => bctl(1, "ID"),
        /// Host name.
        host: String => bctl(2, "Host"),
        /// Watchdog port.
        port: u32 => bctl(3, "Port"),
        /// leader, standby, dead, lost, shutdown or another state of pgpool-II.
        status: String => bctl(4, "Status"),
        /// Time of the last change of state (unix seconds).
        since: Option<u64> => bctl(5, "Since").time(),
        /// Port for clients.
        pgpool_port: u32 => bctl(6, "Client Port"),
        /// Priority in the leader election; the highest wins.
        priority: i32 => bctl(7, "Priority"),
        /// member, or the reason why it does not count for the quorum.
        membership: String => bctl(8, "Membership"),
    }

    /// Watchdog cluster.
    pub struct WatchdogInfo {
        /// active; stopped: the watchdog process is not running; off: no watchdog is configured.
        status: &'static str => bctl(1, "Status"),
        /// True if there is a quorum.
        quorum: Option<bool> => bctl(2, "Quorum"),
        /// Members, beginning with this server.
        nodes: Vec<Member>,
        /// healthy, degraded (some members are missing), unhealthy (no quorum) or off.
        health: &'static str => bctl(3, "Health"),
        /// Number of this member.
        own: Option<usize> => bctl(4, "Own Member"),
        /// Number of the leader.
        leader: Option<usize> => bctl(5, "Leader"),
        /// True if the leader has escalated and holds the virtual IP.
        escalated: bool => bctl(6, "Holds Virtual IP"),
    }

    /// Watchdog status.
    pub struct WatchdogStatus {
        /// active; stopped: the watchdog process is not running; off: no watchdog is configured.
        status: &'static str => bctl(1, "Status"),
        /// Seconds since the start of the watchdog.
        uptime: u64 => bctl(2, "Uptime").seconds(),
        /// Active members, including this one.
        active_nodes: usize => bctl(3, "Active Nodes"),
        /// established or lost; off: no watchdog is configured.
        quorum_status: &'static str => bctl(4, "Quorum Status"),
    }
}
