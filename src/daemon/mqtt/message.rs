//! Translates events into MQTT messages.

use std::time::SystemTime;

use super::cluster_info::{ClusterInfo, NodeInfo};
use super::payload::{
    ClusterEvent, ClusterList, Connections, Failover, FailoverEvent, HealthCheck, ListedCluster, Missed,
    NodeEvent, NodeHealth, NodeRole, NodeState, NodeStatusChange, OpenIncidents, Queries, WithInstance,
};
use super::time::iso;
use super::topic::{self, Topic};
use crate::service::json;
use admin::{IncidentReport, status_text};
use base::sys::clock;
use state::config::Config;
use state::config::mqtt_topics::event_name;
use state::shm::{EventKind, EventRow, Ring, Severity};

/// MQTT message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub topic: String,
    pub payload: Vec<u8>,
    /// True if the broker keeps the message for later subscribers.
    pub retained: bool,
}

/// Returns the messages of an event, without those that the configuration disables.
pub fn messages(row: &EventRow, cluster: &ClusterInfo) -> Vec<Message> {
    let happening = || ClusterEvent {
        event: event_name(row.kind),
        id: row.number,
        node_id: row.node(),
        old: row.old.to_string(),
        new: row.new.to_string(),
        reason: row.reason.to_string(),
        pid: event_value(row, "pid"),
        incident: IncidentReport::of(row),
        timestamp: row.at_millis / 1000,
    };
    match row.kind {
        EventKind::HealthCheck if cluster.health_check => health_check(row, cluster),
        EventKind::Statistics if cluster.statistics => statistics(row, cluster),
        EventKind::HealthCheck | EventKind::Statistics => Vec::new(),
        EventKind::Failover if cluster.failover => failover(row, cluster),
        EventKind::Failover => Vec::new(),
        EventKind::FailoverStart | EventKind::FailoverRefused | EventKind::FailoverEnd
            if !cluster.failover =>
        {
            Vec::new()
        }
        EventKind::Ai => vec![message(cluster, &topic::AI, "", &happening())],
        kind => {
            let mut all = node_messages(row, cluster);
            all.push(message(cluster, &topic::EVENTS, event_name(kind), &happening()));
            all
        }
    }
}

/// Returns the list of the clusters of a main file.
pub(crate) fn clusters_message(main: &Config) -> Message {
    let describe = |name: String| ListedCluster { databases: main.databases_of(&name), name };
    let list = ClusterList { clusters: main.listed_clusters().into_iter().map(describe).collect() };
    message(&ClusterInfo::from_config(main), &topic::CLUSTERS, "", &list)
}

/// Returns the retained list of the open incidents.
pub(crate) fn incidents_message(config: &Config, incidents: Vec<IncidentReport>) -> Message {
    let severity = Severity::worst_name(incidents.iter().map(|incident| incident.severity));
    let list = OpenIncidents { severity, incidents, timestamp: clock::unix_seconds() };
    message(&ClusterInfo::from_config(config), &topic::INCIDENTS, "", &list)
}

/// Messages for the topics of one node.
fn node_messages(row: &EventRow, cluster: &ClusterInfo) -> Vec<Message> {
    let Some(node) = row.node() else { return Vec::new() };
    let timestamp = row.at_millis / 1000;
    let event = |event, reason: &str| {
        let reason = reason.to_owned();
        message(
            cluster,
            &topic::NODE_EVENTS,
            &node.to_string(),
            &NodeEvent { node_id: node, event, reason, timestamp },
        )
    };
    let reason = row.reason.as_str();
    match row.kind {
        EventKind::NodeStatus if cluster.node_status => {
            let mut all = status_change(row, node, cluster);
            all.push(event(node_action(row), reason));
            all
        }
        EventKind::NodeStatus => vec![event(node_action(row), reason)],
        EventKind::Role if cluster.node_status => {
            let role = NodeRole {
                node_id: node,
                role: row.new.to_string(),
                old_role: row.old.to_string(),
                reason: reason.to_owned(),
                timestamp,
            };
            let mut all = vec![message(cluster, &topic::NODE_ROLE, &node.to_string(), &role)];
            // The retained status also names the role, so later subscribers would otherwise get the former one.
            if let Some(info) = node_info(cluster, node) {
                let role = if row.new.as_str() == "primary" { "primary" } else { "standby" };
                let state = NodeState { role, ..state(info, time_of(row)) };
                all.push(message(cluster, &topic::NODE_STATUS, &node.to_string(), &state));
            }
            all
        }
        EventKind::Promotion => vec![event("promote", reason)],
        EventKind::Failback => vec![event("failback", reason)],
        EventKind::Recovery if reason.is_empty() => vec![event("recovery", row.new.as_str())],
        EventKind::Recovery => vec![event("recovery", &format!("{}: {reason}", row.new))],
        _ => Vec::new(),
    }
}

fn node_action(row: &EventRow) -> &'static str {
    match (is_used(row.new.as_str()), event_value(row, "orderly")) {
        (true, _) => "attach",
        (false, Some(1)) => "detach",
        (false, _) => "down",
    }
}

fn is_used(status: &str) -> bool {
    matches!(status, "up" | "waiting")
}

fn status_change(row: &EventRow, node: usize, cluster: &ClusterInfo) -> Vec<Message> {
    let change = NodeStatusChange {
        event: "node_status_change",
        id: row.number,
        timestamp: iso(time_of(row)),
        node_id: Some(node),
        old_status: row.old.to_string(),
        new_status: row.new.to_string(),
        reason: row.reason.to_string(),
        health_score: node_info(cluster, node).and_then(|facts| facts.health_score),
        nodes: states(cluster, time_of(row)),
    };
    let mut all = vec![message(cluster, &topic::NODES_STATUS, "", &change)];
    // Status at the time of the event: `facts` may be newer.
    if let Some(info) = node_info(cluster, node) {
        let now = NodeState { reason: row.reason.to_string(), ..state(info, time_of(row)) };
        let status = if is_used(row.new.as_str()) { "up" } else { "down" };
        let known = ["waiting", "up", "down", "quarantine", "unused"];
        let state = known.into_iter().find(|known| *known == row.new.as_str()).unwrap_or(now.state);
        let then = NodeState { status, state, ..now };
        all.push(message(cluster, &topic::NODE_STATUS, &node.to_string(), &then));
    }
    all
}

fn node_info(cluster: &ClusterInfo, node: usize) -> Option<&NodeInfo> {
    cluster.nodes.iter().find(|info| info.id == node)
}

fn states(cluster: &ClusterInfo, at: SystemTime) -> Vec<NodeState> {
    cluster.nodes.iter().map(|info| state(info, at)).collect()
}

fn state(info: &NodeInfo, at: SystemTime) -> NodeState {
    NodeState {
        node_id: info.id,
        status: if info.status.is_used() { "up" } else { "down" },
        timestamp: clock::to_unix_seconds(at),
        state: status_text(info.status),
        role: info.role,
        host: info.host.clone(),
        port: info.port,
        reason: info.reason.clone(),
    }
}

fn health_check(row: &EventRow, cluster: &ClusterInfo) -> Vec<Message> {
    let Some(node) = row.node() else { return Vec::new() };
    let response_time_ms = event_value(row, "micros").unwrap_or(0) as f64 / 1000.0;
    let node_health = NodeHealth {
        node_id: node,
        healthy: row.new.as_str() == "healthy",
        timestamp: row.at_millis / 1000,
        response_time_ms,
        reason: row.reason.to_string(),
    };
    let health_score = node_info(cluster, node).and_then(|facts| facts.health_score);
    let of_all = HealthCheck {
        event: "health_check",
        id: row.number,
        timestamp: iso(time_of(row)),
        node_id: node,
        status: row.new.to_string(),
        response_time_ms,
        // The status of the node changes only after this event.
        health_score: if node_health.healthy { health_score } else { Some(0.0) },
        connections: node_info(cluster, node).map_or(0, |facts| facts.connections),
        load: node_info(cluster, node).map_or(0.0, |facts| facts.load),
        retries: event_value(row, "retries").unwrap_or(0),
        reason: row.reason.to_string(),
    };
    vec![
        message(cluster, &topic::HEALTH, "", &of_all),
        message(cluster, &topic::NODE_HEALTH, &node.to_string(), &node_health),
    ]
}

fn statistics(row: &EventRow, cluster: &ClusterInfo) -> Vec<Message> {
    let of = |name| event_value(row, name).unwrap_or(0);
    let timestamp = row.at_millis / 1000;
    let statements = of("statements");
    let seconds = of("millis") as f64 / 1000.0;
    let average = if statements > 0 { of("micros") as f64 / 1000.0 / statements as f64 } else { 0.0 };
    let connections = Connections { total: of("total"), active: of("active"), idle: of("idle"), timestamp };
    let queries = Queries {
        // A rate beyond the range of u64 is clamped.
        qps: if seconds > 0.0 { (statements as f64 / seconds).round() as u64 } else { 0 },
        avg_response_time_ms: (average * 100.0).round() / 100.0,
        statements,
        timestamp,
    };
    vec![
        message(cluster, &topic::CONNECTIONS, "", &connections),
        message(cluster, &topic::QUERIES, "", &queries),
    ]
}

fn failover(row: &EventRow, cluster: &ClusterInfo) -> Vec<Message> {
    let old_primary = row.old.as_str().parse().ok();
    let new_primary = row.new.as_str().parse().ok();
    let reason = row.reason.to_string();
    let whole = Failover {
        event: "failover",
        id: row.number,
        timestamp: iso(time_of(row)),
        old_primary,
        new_primary,
        reason: reason.clone(),
        failed_node_id: old_primary,
        new_primary_id: new_primary,
        promotion_reason: reason.clone(),
        cluster_status: cluster.cluster_status(new_primary),
    };
    let timestamp = row.at_millis / 1000;
    let short =
        FailoverEvent { event: "failover", id: row.number, old_primary, new_primary, reason, timestamp };
    vec![
        message(cluster, &topic::CLUSTER_FAILOVER, "", &whole),
        message(cluster, &topic::EVENTS_FAILOVER, "", &short),
    ]
}

/// Message about events that the ring overwrote before they were read.
pub(crate) fn missed_message(cluster: &ClusterInfo, ring: Ring, missed: u64, at: SystemTime) -> Message {
    let of = match ring {
        Ring::Events => "events",
        Ring::Measurements => "readings",
    };
    let missed = Missed { event: "missed", missed, of, timestamp: clock::to_unix_seconds(at) };
    message(cluster, &topic::MISSED, "", &missed)
}

/// Returns the retained topics of all nodes. `removed`: former nodes, whose retained messages an empty payload deletes.
pub(crate) fn snapshot_messages(
    cluster: &ClusterInfo,
    removed: &[usize],
    reason: &str,
    at: SystemTime,
) -> Vec<Message> {
    let mut all = Vec::new();
    if cluster.node_status {
        for id in removed {
            for topic in [&topic::NODE_STATUS, &topic::NODE_ROLE] {
                let topic = cluster.names.topic(topic.address, &id.to_string());
                all.push(Message { topic, payload: Vec::new(), retained: true });
            }
        }
        let snapshot = NodeStatusChange {
            event: "snapshot",
            id: 0,
            timestamp: iso(at),
            node_id: None,
            old_status: String::new(),
            new_status: String::new(),
            reason: reason.to_owned(),
            health_score: None,
            nodes: states(cluster, at),
        };
        all.push(message(cluster, &topic::NODES_STATUS, "", &snapshot));
        for info in &cluster.nodes {
            let id = info.id.to_string();
            all.push(message(cluster, &topic::NODE_STATUS, &id, &state(info, at)));
            let role = NodeRole {
                node_id: info.id,
                role: info.role.to_owned(),
                old_role: String::new(),
                reason: reason.to_owned(),
                timestamp: clock::to_unix_seconds(at),
            };
            all.push(message(cluster, &topic::NODE_ROLE, &id, &role));
        }
    }
    all
}

/// First message of a connection.
pub(crate) fn online_message(cluster: &ClusterInfo) -> Message {
    status_message(cluster, "online")
}

/// Last will: the broker publishes it when the connection breaks.
pub(crate) fn last_will(cluster: &ClusterInfo) -> Message {
    status_message(cluster, "offline")
}

/// Last message before a regular disconnect.
pub(crate) fn disconnect_message(cluster: &ClusterInfo) -> Message {
    status_message(cluster, "offline")
}

fn status_message(cluster: &ClusterInfo, word: &str) -> Message {
    Message {
        topic: cluster.names.pattern(topic::STATUS.address),
        payload: word.as_bytes().to_vec(),
        retained: true,
    }
}

/// `placeholder` replaces `{id}` or `{event}` in the topic's address.
fn message(
    cluster: &ClusterInfo,
    topic: &Topic,
    placeholder: &str,
    payload: &impl serde::Serialize,
) -> Message {
    Message {
        topic: cluster.names.topic(topic.address, placeholder),
        payload: json::text(&WithInstance { payload, instance: &cluster.names.instance }).into_bytes(),
        retained: topic.retained,
    }
}

fn time_of(row: &EventRow) -> SystemTime {
    clock::from_unix_millis(row.at_millis)
}

fn event_value(row: &EventRow, name: &str) -> Option<u64> {
    let at = EventRow::value_names(row.kind).iter().position(|known| *known == name)?;
    row.values.get(at).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use state::config::Config;
    use state::shm::NodeStatus;

    fn sample_cluster() -> ClusterInfo {
        let node = NodeInfo {
            id: 1,
            host: "b".to_owned(),
            port: 5432,
            status: NodeStatus::Up,
            role: "standby",
            reason: String::new(),
            health_score: Some(0.5),
            connections: 2,
            load: 0.25,
        };
        ClusterInfo { nodes: vec![node], ..ClusterInfo::from_config(&Config::default()) }
    }

    fn row(kind: EventKind, old: &str, new: &str, values: [u64; 6]) -> EventRow {
        let at_millis = 1_800_000_000_250;
        let reason = "why".into();
        EventRow {
            incident: Default::default(),
            number: 7,
            at_millis,
            kind,
            node_plus_1: 2,
            old: old.into(),
            new: new.into(),
            reason,
            values,
        }
    }

    fn topics(messages: &[Message]) -> Vec<&str> {
        messages.iter().map(|message| message.topic.strip_prefix("pgbalancer/").unwrap()).collect()
    }

    fn json(message: &Message) -> Value {
        serde_json::from_slice(&message.payload).unwrap()
    }

    #[test]
    fn node_down_event_updates_all_topics() {
        for (orderly, event) in [(1, "detach"), (0, "down")] {
            let row = row(EventKind::NodeStatus, "up", "down", [orderly, 0, 0, 0, 0, 0]);
            let all = messages(&row, &sample_cluster());
            assert_eq!(
                topics(&all),
                ["nodes/status", "nodes/1/status", "nodes/1/events", "events/node_status"]
            );
            assert_eq!(
                all.iter().map(|message| message.retained).collect::<Vec<_>>(),
                [true, true, false, false]
            );
            // The node is up again by now; the next message reports that.
            let state = json(&all[1]);
            assert_eq!((&state["status"], &state["state"]), (&"down".into(), &"down".into()), "{state}");
            assert_eq!(json(&all[2])["event"], event);
            assert_eq!(json(&all[0])["timestamp"], "2027-01-15T08:00:00.250Z");
        }
        let back = messages(&row(EventKind::NodeStatus, "down", "waiting", [0; 6]), &sample_cluster());
        assert_eq!(
            (json(&back[1])["status"].clone(), json(&back[2])["event"].clone()),
            ("up".into(), "attach".into())
        );
    }

    #[test]
    fn health_check_and_statistics_payloads() {
        let all =
            messages(&row(EventKind::HealthCheck, "", "healthy", [1500, 1, 3, 1, 0, 0]), &sample_cluster());
        assert_eq!(topics(&all), ["health", "nodes/1/health"]);
        let health = json(&all[0]);
        assert_eq!(
            (health["response_time_ms"].as_f64(), health["health_score"].as_f64()),
            (Some(1.5), Some(0.5))
        );
        assert_eq!((health["retries"].as_u64(), health["connections"].as_u64()), (Some(1), Some(2)));
        let all =
            messages(&row(EventKind::Statistics, "", "", [5, 2, 3, 40, 100_000, 10_000]), &sample_cluster());
        let clients = json(&all[0]);
        let statements = json(&all[1]);
        assert_eq!((clients["total"].as_u64(), clients["idle"].as_u64()), (Some(5), Some(3)));
        assert_eq!(
            (statements["qps"].as_u64(), statements["avg_response_time_ms"].as_f64()),
            (Some(4), Some(2.5))
        );
        let none = messages(&row(EventKind::Statistics, "", "", [0; 6]), &sample_cluster());
        assert_eq!(json(&none[1])["avg_response_time_ms"], 0.0, "no division by zero");
    }

    #[test]
    fn disabled_events_send_no_messages() {
        let quiet = ClusterInfo {
            node_status: false,
            failover: false,
            health_check: false,
            statistics: false,
            ..sample_cluster()
        };
        for (kind, left) in [
            (EventKind::NodeStatus, ["nodes/1/events", "events/node_status"].as_slice()),
            (EventKind::Role, &["events/role"]),
            (EventKind::Failover, &[]),
            (EventKind::FailoverStart, &[]),
            (EventKind::HealthCheck, &[]),
            (EventKind::Statistics, &[]),
        ] {
            assert_eq!(topics(&messages(&row(kind, "", "", [0; 6]), &quiet)), left);
        }
        assert!(snapshot_messages(&quiet, &[1], "", SystemTime::now()).is_empty());
    }

    #[test]
    fn every_topic_is_in_the_table() {
        for kind in EventKind::ALL {
            for message in messages(&row(kind, "0", "1", [0; 6]), &sample_cluster()) {
                let topic = message.topic.strip_prefix("pgbalancer/").unwrap();
                assert!(topic::find(topic).is_some_and(|row| row.retained == message.retained), "{topic}");
            }
        }
    }
}
