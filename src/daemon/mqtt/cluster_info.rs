//! State of the nodes and `mqtt_publish_*` parameters, for the creation of messages.

use admin::{Context, NodeReport};
use state::config::Config;
use state::config::mqtt_topics::TopicNames;
use state::shm::NodeStatus;

/// State of a node.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeInfo {
    pub id: usize,
    /// Host name or address.
    pub host: String,
    pub port: u16,
    pub status: NodeStatus,
    /// Role as in the reports of `admin`.
    pub role: &'static str,
    /// Reason of the status.
    pub reason: String,
    /// Health score of [`admin::adaptive_report`].
    pub health_score: Option<f64>,
    /// Open connections to the node.
    pub connections: u64,
    /// Connections used by sessions, as a share of all possible sessions, 0 to 1.
    pub load: f64,
}

/// Nodes and enabled kinds of messages.
#[derive(Clone, Debug)]
pub struct ClusterInfo {
    /// Names of the instance and of its topics.
    pub names: TopicNames,
    /// `mqtt_publish_node_status`.
    pub node_status: bool,
    /// `mqtt_publish_failover`.
    pub failover: bool,
    /// `mqtt_publish_health_check`.
    pub health_check: bool,
    /// `mqtt_publish_statistics`.
    pub statistics: bool,
    pub nodes: Vec<NodeInfo>,
}

impl ClusterInfo {
    /// Reads the parameters only; collecting the state of the nodes costs time.
    pub fn from_config(config: &Config) -> ClusterInfo {
        ClusterInfo {
            names: TopicNames::configured(config),
            node_status: config.mqtt_publish_node_status,
            failover: config.mqtt_publish_failover,
            health_check: config.mqtt_publish_health_check,
            statistics: config.mqtt_publish_statistics,
            nodes: Vec::new(),
        }
    }

    /// Reads the parameters and the current state of all nodes.
    pub(crate) fn from_context(context: &Context<'_>) -> ClusterInfo {
        let measured = admin::adaptive_summary(context).backends;
        let nodes = admin::nodes(context).into_iter().map(|report| {
            let health_score = measured.iter().find(|it| it.id == report.id).map(|it| it.health_score);
            node_info(context, report, health_score)
        });
        ClusterInfo { nodes: nodes.collect(), ..ClusterInfo::from_config(context.config) }
    }

    /// Returns "healthy" if there is a primary (or main node) and all nodes are in use.
    pub(super) fn cluster_status(&self, primary: Option<usize>) -> &'static str {
        match primary {
            None => "down",
            Some(_) if self.nodes.iter().all(|node| node.status.is_used()) => "healthy",
            Some(_) => "degraded",
        }
    }
}

fn node_info(context: &Context<'_>, report: NodeReport, health_score: Option<f64>) -> NodeInfo {
    let links = admin::connection_counts(context, report.id);
    let sizes = context.segment.sizes();
    let places = sizes.workers.saturating_mul(sizes.sessions_per_worker).max(1);
    NodeInfo {
        id: report.id,
        host: report.host,
        port: report.port,
        status: report.status,
        role: report.role.name(),
        reason: report.reason,
        health_score,
        connections: links.open,
        load: links.in_use as f64 / places as f64,
    }
}
