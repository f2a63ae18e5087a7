//! MQTT payloads. Their doc comments appear in the AsyncAPI document.
//!
//! `timestamp` has the formats of the original pgbalancer: unix seconds on some topics, ISO 8601 on others.

use schemars::JsonSchema;
use serde::Serialize;

use admin::IncidentReport;

/// Any JSON payload, with the name of the instance that publishes it.
#[derive(Serialize)]
pub(super) struct WithInstance<'a, T> {
    #[serde(flatten)]
    pub payload: T,
    pub instance: &'a str,
}

/// The clusters of the service.
#[derive(Serialize, JsonSchema)]
pub(super) struct ClusterList {
    /// Empty if only one is left.
    pub clusters: Vec<ListedCluster>,
}

/// One cluster. Its own topic `status/{instance}` tells whether it runs.
#[derive(Serialize, JsonSchema)]
pub(super) struct ListedCluster {
    /// Name of the cluster.
    pub name: String,
    /// Names of its databases.
    pub databases: Vec<String>,
}

/// The incidents that last. They are current only while the topic `status/{instance}` says online.
#[derive(Serialize, JsonSchema)]
pub(super) struct OpenIncidents {
    /// The worst severity among them: ok (there is none), warning or critical.
    pub severity: &'static str,
    /// Open incidents except migrations, the worst first.
    pub incidents: Vec<IncidentReport>,
    /// Time (unix seconds).
    pub timestamp: u64,
}

/// Current state of a node.
#[derive(Serialize, JsonSchema)]
pub(super) struct NodeState {
    /// Node number.
    pub node_id: usize,
    /// up or down.
    pub status: &'static str,
    /// Time of this state (unix seconds).
    pub timestamp: u64,
    /// waiting (no connection was made yet), up, down, quarantine or unused.
    pub state: &'static str,
    /// primary, standby, main or replica.
    pub role: &'static str,
    /// Host name or address.
    pub host: String,
    /// Port.
    pub port: u16,
    /// Reason of the status.
    pub reason: String,
}

/// Change of a node's status, or a snapshot sent when pgbalancer connects to the broker.
#[derive(Serialize, JsonSchema)]
pub(super) struct NodeStatusChange {
    /// node_status_change, or snapshot when pgbalancer has connected to the broker.
    pub event: &'static str,
    /// Event number; 0 for a snapshot.
    pub id: u64,
    /// Time (ISO 8601).
    pub timestamp: String,
    /// The changed node; null for a snapshot.
    pub node_id: Option<usize>,
    /// Previous status: waiting, up, down or quarantine.
    pub old_status: String,
    /// New status.
    pub new_status: String,
    /// Reason.
    pub reason: String,
    /// Health score as in `bctl ai`, 0 to 1; null in a snapshot.
    pub health_score: Option<f64>,
    /// Current state of all nodes.
    pub nodes: Vec<NodeState>,
}

/// Change of a node's role.
#[derive(Serialize, JsonSchema)]
pub(super) struct NodeRole {
    /// Node number.
    pub node_id: usize,
    /// primary, standby, main or replica.
    pub role: String,
    /// Previous role; empty if unknown.
    pub old_role: String,
    /// Reason.
    pub reason: String,
    /// Time (unix seconds).
    pub timestamp: u64,
}

/// Action on a node.
#[derive(Serialize, JsonSchema)]
pub(super) struct NodeEvent {
    /// Node number.
    pub node_id: usize,
    /// attach, detach (requested by an operator), down (the node failed), promote, recovery or failback.
    pub event: &'static str,
    /// Reason, or the progress of a recovery.
    pub reason: String,
    /// Time (unix seconds).
    pub timestamp: u64,
}

/// Result of a health check.
#[derive(Serialize, JsonSchema)]
pub(super) struct NodeHealth {
    /// Node number.
    pub node_id: usize,
    /// True if the check succeeded.
    pub healthy: bool,
    /// Time (unix seconds).
    pub timestamp: u64,
    /// Duration of the check in milliseconds.
    pub response_time_ms: f64,
    /// Error of a failed check.
    pub reason: String,
}

/// Result of a health check, with statistics of the node.
#[derive(Serialize, JsonSchema)]
pub(super) struct HealthCheck {
    /// health_check.
    pub event: &'static str,
    /// Number among the readings.
    pub id: u64,
    /// Time (ISO 8601).
    pub timestamp: String,
    /// Node number.
    pub node_id: usize,
    /// healthy or unhealthy.
    pub status: String,
    /// Duration of the check in milliseconds.
    pub response_time_ms: f64,
    /// Health score as in `bctl ai`, 0 to 1; 0 if this check has failed.
    pub health_score: Option<f64>,
    /// Open connections to the node.
    pub connections: u64,
    /// Connections used by sessions, as a share of all possible sessions, 0 to 1.
    pub load: f64,
    /// Retries after the first attempt.
    pub retries: u64,
    /// Error of a failed check.
    pub reason: String,
}

/// Replacement of a failed primary.
#[derive(Serialize, JsonSchema)]
pub(super) struct Failover {
    /// failover.
    pub event: &'static str,
    /// Event number.
    pub id: u64,
    /// Time (ISO 8601).
    pub timestamp: String,
    /// Previous primary.
    pub old_primary: Option<usize>,
    /// New primary.
    pub new_primary: Option<usize>,
    /// Reason of the failover.
    pub reason: String,
    /// Same as old_primary.
    pub failed_node_id: Option<usize>,
    /// Same as new_primary.
    pub new_primary_id: Option<usize>,
    /// Same as reason.
    pub promotion_reason: String,
    /// healthy, degraded (some nodes are not in use) or down (no primary).
    pub cluster_status: &'static str,
}

/// Replacement of a failed primary, short form.
#[derive(Serialize, JsonSchema)]
pub(super) struct FailoverEvent {
    /// failover.
    pub event: &'static str,
    /// Event number.
    pub id: u64,
    /// Previous primary.
    pub old_primary: Option<usize>,
    /// New primary.
    pub new_primary: Option<usize>,
    /// Reason of the failover.
    pub reason: String,
    /// Time (unix seconds).
    pub timestamp: u64,
}

/// Any other event.
#[derive(Serialize, JsonSchema)]
pub(super) struct ClusterEvent {
    /// Type of the event: the last part of the topic, or ai.
    pub event: &'static str,
    /// Number among the events, or among the readings.
    pub id: u64,
    /// The node concerned.
    pub node_id: Option<usize>,
    /// Previous value.
    pub old: String,
    /// New value.
    pub new: String,
    /// Reason.
    pub reason: String,
    /// The process concerned.
    pub pid: Option<u64>,
    /// Only for incidents; `new` is then ongoing, ended or interrupted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incident: Option<IncidentReport>,
    /// Time (unix seconds).
    pub timestamp: u64,
}

/// Client connections.
#[derive(Serialize, JsonSchema)]
pub(super) struct Connections {
    /// All clients.
    pub total: u64,
    /// Clients in a transaction, running a statement, or logging in.
    pub active: u64,
    /// Idle clients.
    pub idle: u64,
    /// Time (unix seconds).
    pub timestamp: u64,
}

/// Statements since the last message.
#[derive(Serialize, JsonSchema)]
pub(super) struct Queries {
    /// Statements per second.
    pub qps: u64,
    /// Average duration in milliseconds.
    pub avg_response_time_ms: f64,
    /// Number of statements.
    pub statements: u64,
    /// Time (unix seconds).
    pub timestamp: u64,
}

/// Events lost because they came faster than they could be published.
#[derive(Serialize, JsonSchema)]
pub(super) struct Missed {
    /// missed.
    pub event: &'static str,
    /// Number of lost events.
    pub missed: u64,
    /// Kind of the lost events: events or readings.
    pub of: &'static str,
    /// Time (unix seconds).
    pub timestamp: u64,
}
