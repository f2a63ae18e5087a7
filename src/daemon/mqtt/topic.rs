//! Table of MQTT topics. Addresses follow `mqtt_topic_prefix`; `{instance}`, `{id}` and `{event}` are placeholders.

use serde_json::{Value, json};

use super::payload::{
    ClusterEvent, ClusterList, Connections, Failover, FailoverEvent, HealthCheck, Missed, NodeEvent,
    NodeHealth, NodeRole, NodeState, NodeStatusChange, OpenIncidents, Queries,
};
use crate::service::json::schema;

/// Topic and its documentation.
pub struct Topic {
    /// Default address after the prefix.
    pub address: &'static str,
    /// Description for the documents.
    pub about: &'static str,
    /// True if the broker keeps the last message for later subscribers.
    pub retained: bool,
    /// Schema of the payload: JSON, except for `status`, which is a plain word.
    pub schema: fn() -> Value,
}

/// "online" or "offline"; also the last will of the connection.
pub const STATUS: Topic = Topic {
    address: "status/{instance}",
    about: "Connection of the instance to the broker: online, or offline (also its last will).",
    retained: true,
    schema: || json!({"type": "string", "enum": ["online", "offline"]}),
};
/// The open incidents.
pub(crate) const INCIDENTS: Topic = Topic {
    address: "incidents/{instance}",
    about: "The open incidents of the instance, with their severities.",
    retained: true,
    schema: schema::<OpenIncidents>,
};
/// Status changes of all nodes.
pub(crate) const NODES_STATUS: Topic = Topic {
    address: "nodes/status",
    about: "Change of a node's status, with the current state of all nodes.",
    retained: true,
    schema: schema::<NodeStatusChange>,
};
/// Status of one node.
pub(crate) const NODE_STATUS: Topic = Topic {
    address: "nodes/{id}/status",
    about: "Status of the node.",
    retained: true,
    schema: schema::<NodeState>,
};
/// Role of one node.
pub(crate) const NODE_ROLE: Topic = Topic {
    address: "nodes/{id}/role",
    about: "Role of the node.",
    retained: true,
    schema: schema::<NodeRole>,
};
/// Actions on a node.
pub(crate) const NODE_EVENTS: Topic = Topic {
    address: "nodes/{id}/events",
    about: "Actions on the node: attach, detach, promote, recovery.",
    retained: false,
    schema: schema::<NodeEvent>,
};
/// Health checks of one node.
pub(crate) const NODE_HEALTH: Topic = Topic {
    address: "nodes/{id}/health",
    about: "Result of each health check of the node.",
    retained: false,
    schema: schema::<NodeHealth>,
};
/// Health checks of all nodes.
pub const HEALTH: Topic = Topic {
    address: "health",
    about: "Result of each health check.",
    retained: false,
    schema: schema::<HealthCheck>,
};
/// Failovers.
pub(crate) const CLUSTER_FAILOVER: Topic = Topic {
    address: "cluster/failover",
    about: "Replacement of a failed primary.",
    retained: false,
    schema: schema::<Failover>,
};
/// Failovers in the format of the original pgbalancer.
pub(crate) const EVENTS_FAILOVER: Topic = Topic {
    address: "events/failover",
    about: "Replacement of a failed primary, in the format of the original pgbalancer.",
    retained: false,
    schema: schema::<FailoverEvent>,
};
/// All other events.
pub const EVENTS: Topic = Topic {
    address: "events/{event}",
    about: "All other events; the last part of the topic is the type of the event.",
    retained: false,
    schema: schema::<ClusterEvent>,
};
/// Number of events that were lost.
pub(crate) const MISSED: Topic = Topic {
    address: "events/missed",
    about: "Number of events lost because they came faster than they could be published.",
    retained: false,
    schema: schema::<Missed>,
};
/// Number of clients.
pub(crate) const CONNECTIONS: Topic = Topic {
    address: "stats/connections",
    about: "Number of clients, every mqtt_publish_interval.",
    retained: false,
    schema: schema::<Connections>,
};
/// Number of statements.
pub const QUERIES: Topic = Topic {
    address: "stats/queries",
    about: "Number of statements, every mqtt_publish_interval.",
    retained: false,
    schema: schema::<Queries>,
};
/// Changes of adaptive load balancing.
pub const AI: Topic = Topic {
    address: "ai/decisions",
    about: "Changes in the data of adaptive load balancing.",
    retained: false,
    schema: schema::<ClusterEvent>,
};
/// Clusters of the service.
pub const CLUSTERS: Topic = Topic {
    address: "clusters",
    about: "The clusters, if there are several. Each further one has all other topics below clusters/NAME.",
    retained: true,
    schema: schema::<ClusterList>,
};

/// All topics. A topic with a placeholder comes after the fixed topics that it would match, too.
pub static TOPICS: &[Topic] = &[
    STATUS,
    INCIDENTS,
    NODES_STATUS,
    NODE_STATUS,
    NODE_ROLE,
    NODE_EVENTS,
    NODE_HEALTH,
    HEALTH,
    CLUSTER_FAILOVER,
    EVENTS_FAILOVER,
    MISSED,
    EVENTS,
    CONNECTIONS,
    QUERIES,
    AI,
    CLUSTERS,
];

/// Finds the table row of a topic (without the prefix).
pub fn find(topic: &str) -> Option<&'static Topic> {
    let fits = |address: &str| {
        let mut names = address.split('/');
        let mut words = topic.split('/');
        loop {
            match (names.next(), words.next()) {
                (None, None) => return true,
                (Some(name), Some(word)) if name == word || name.starts_with('{') => {}
                _ => return false,
            }
        }
    };
    TOPICS.iter().find(|row| fits(row.address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::config::mqtt_topics::ADDRESSES;

    #[test]
    fn every_topic_can_be_renamed() {
        assert_eq!(TOPICS.iter().map(|row| row.address).collect::<Vec<_>>(), ADDRESSES);
    }

    #[test]
    fn topics_are_found_by_address() {
        for (topic, address) in [
            ("nodes/status", Some("nodes/status")),
            ("nodes/12/status", Some("nodes/{id}/status")),
            ("events/missed", Some("events/missed")),
            ("events/failover", Some("events/failover")),
            ("events/pause", Some("events/{event}")),
            ("events", None),
            ("events/pause/x", None),
        ] {
            assert_eq!(find(topic).map(|row| row.address), address, "{topic}");
        }
        assert!(TOPICS.iter().all(|row| find(row.address).is_some_and(|found| found.address == row.address)));
    }
}
