//! Fields of the REST API shown by each report, with their titles.

use super::format::{Field, Kind, field, plain};

/// List report: path and key in the API, titles, table columns, and lines of the default format.
pub(super) struct List {
    pub(super) path: &'static str,
    pub(super) key: &'static str,
    pub(super) heading: &'static str,
    pub(super) singular: &'static str,
    pub(super) plural: &'static str,
    pub(super) columns: &'static [Field],
    pub(super) lines: &'static [Field],
    /// Minimum widths of the columns.
    pub(super) widths: &'static [u16],
}

/// Nodes, with the column widths of the original `bctl`.
pub(super) const NODES: List = List {
    path: "/nodes",
    key: "nodes",
    heading: "Nodes Information:",
    singular: "Node",
    plural: "nodes",
    columns: &[
        plain("ID", "id"),
        plain("Host", "host"),
        plain("Port", "port"),
        plain("Status", "state|status"),
        plain("Weight", "weight"),
        plain("Role", "role"),
        plain("Rep Lag", "replication_lag"),
    ],
    lines: &[
        plain("ID", "id"),
        plain("Host", "host"),
        plain("Port", "port"),
        plain("Status", "state|status"),
        plain("Weight", "weight"),
        plain("Role", "role"),
        plain("Replication Lag", "replication_lag"),
    ],
    widths: &[2, 15, 5, 8, 6, 7, 8],
};

pub(super) const NODE: &[Field] = &[
    plain("ID", "id"),
    plain("Host", "host"),
    plain("Port", "port"),
    plain("Status", "state|status"),
    plain("Reason", "reason"),
    plain("Fault", "fault"),
    field("Last Status Change", "last_status_change", Kind::Time),
    plain("Weight", "weight"),
    plain("Role", "role"),
    plain("Role Reason", "role_reason"),
    plain("PostgreSQL Status", "pg_status"),
    plain("PostgreSQL Role", "pg_role"),
    plain("Replication Lag", "replication_lag"),
    field("Replication Delay", "replication_lag_seconds", Kind::Seconds),
    plain("Replication State", "replication_state"),
    plain("Replication Sync State", "replication_sync_state"),
    plain("Selects", "select_count"),
    plain("Connections", "connections"),
];

pub(super) const STATUS: &[Field] = &[
    plain("Status", "status"),
    plain("Version", "version"),
    field("Uptime", "uptime", Kind::Seconds),
    plain("Connections", "connections"),
    plain("Max Connections", "max_connections"),
    plain("Nodes", "nodes"),
    plain("Healthy Nodes", "healthy_nodes"),
    plain("Primary", "primary"),
    plain("Failover Refused", "failover_refusal.reason"),
    plain("To Accept the Loss", "failover_refusal.command"),
    plain("Processes", "processes"),
    plain("Clustering Mode", "clustering_mode"),
    plain("Paused", "paused"),
    field("Started", "started_at", Kind::Time),
];

pub(super) const PROCESSES: List = List {
    path: "/processes",
    key: "processes",
    heading: "Processes Information:",
    singular: "Process",
    plural: "processes",
    columns: PROCESS,
    lines: PROCESS,
    widths: &[],
};

pub(super) const PROCESS: &[Field] = &[
    plain("PID", "pid"),
    plain("Sessions", "sessions"),
    plain("Idle", "idle"),
    plain("Connections", "connections"),
    plain("Nodes", "nodes"),
    field("Started", "started_at", Kind::Time),
];

pub(super) const POOLS: List = List {
    path: "/pools",
    key: "pools",
    heading: "Pools Information:",
    singular: "Pool",
    plural: "pools",
    // The remaining fields would make the table too wide.
    columns: POOL.split_at(10).0,
    lines: POOL,
    widths: &[],
};

const POOL: &[Field] = &[
    plain("PID", "pid"),
    plain("Pool", "pool_id"),
    plain("Node", "backend_id"),
    plain("Database", "database"),
    plain("User", "username"),
    plain("Backend PID", "backend_pid"),
    plain("Uses", "counter"),
    plain("Connected", "connected"),
    plain("Status", "status"),
    field("Created", "created_at", Kind::Time),
    field("Client Connected", "client_connected_at", Kind::Time),
    field("Client Disconnected", "client_disconnected_at", Kind::Time),
    field("Client Idle", "client_idle", Kind::Seconds),
];

pub(super) const SESSIONS: List = List {
    path: "/sessions",
    key: "sessions",
    heading: "Sessions Information:",
    singular: "Session",
    plural: "sessions",
    columns: SESSION,
    lines: SESSION,
    widths: &[],
};

const SESSION: &[Field] = &[
    plain("ID", "id"),
    plain("Member", "member"),
    plain("PID", "pid"),
    plain("User", "user"),
    plain("System User", "system_user"),
    plain("Database", "database"),
    plain("Application", "application"),
    plain("Client", "client"),
    plain("State", "state"),
    plain("Wait", "wait"),
    plain("Node", "backend_node|node"),
    plain("Backend PID", "backend_pid"),
    plain("Blocked By", "blocked_by"),
    plain("Pinned By", "pinned_by"),
    field("Connected", "connected_at", Kind::Time),
    field("Duration", "duration", Kind::Seconds),
    plain("Fingerprint", "fingerprint"),
    plain("Statement", "statement"),
];

pub(super) const INSTANCES: List = List {
    path: "/members",
    key: "members",
    heading: "Members:",
    singular: "Member",
    plural: "members",
    columns: INSTANCE,
    lines: INSTANCE,
    widths: &[],
};

const INSTANCE: &[Field] = &[
    plain("ID", "name"),
    plain("Host", "host"),
    plain("Status", "status"),
    plain("This One", "own"),
    plain("Reachable", "reachable"),
    plain("Sessions", "sessions"),
    plain("Connections", "connections"),
    plain("Paused", "paused"),
];

pub(super) const BLOCKED: List = List {
    path: "/statements/blocked",
    key: "statements",
    heading: "Blocked Statements:",
    singular: "Statement",
    plural: "statements",
    columns: BLOCKED_STATEMENT,
    lines: BLOCKED_STATEMENT,
    widths: &[],
};

const BLOCKED_STATEMENT: &[Field] = &[
    plain("Fingerprint", "fingerprint"),
    plain("Reason", "reason"),
    field("Blocked", "blocked_at", Kind::Time),
];

pub(super) const RULES: List = List {
    path: "/statements/rules",
    key: "rules",
    heading: "Rules:",
    singular: "Rule",
    plural: "rules",
    columns: RULE,
    lines: RULE,
    widths: &[],
};

const RULE: &[Field] = &[
    plain("Name", "name"),
    plain("Conditions", "conditions"),
    plain("Actions", "actions"),
    plain("Matched", "matched"),
    plain("Queued", "queued"),
    plain("Running", "running"),
    plain("Waiting", "waiting"),
    plain("Reason", "reason"),
    field("Expires", "expires_at", Kind::Time),
];

pub(super) const LOCKS: List = List {
    path: "/locks",
    key: "locks",
    heading: "",
    singular: "Lock",
    plural: "locks",
    columns: &[
        plain("Node", "node"),
        plain("PID", "backend_pid"),
        plain("Blocked By", "blocked_by"),
        plain("Client", "client"),
        plain("Session", "session"),
        plain("User", "user"),
        plain("Database", "database"),
        plain("State", "state"),
        field("Duration", "duration", Kind::Seconds),
        plain("Lock", "lock"),
        plain("Statement", "statement"),
    ],
    lines: &[],
    widths: &[],
};

pub(super) const TRAFFIC: List = List {
    path: "/traffic",
    key: "traffic",
    heading: "Traffic Information:",
    singular: "Entry",
    plural: "entries",
    columns: TRAFFIC_ROW,
    lines: TRAFFIC_ROW,
    widths: &[],
};

const TRAFFIC_ROW: &[Field] = &[
    plain("Node", "node"),
    plain("User", "user"),
    plain("Database", "database"),
    plain("Statements", "statements"),
    plain("Errors", "errors"),
    field("Time", "duration_seconds", Kind::Seconds),
];

pub(super) const ADAPTIVE: &[Field] = &[
    plain("Adaptive Routing", "enabled"),
    plain("Algorithm", "algorithm"),
    plain("Learning Rate", "learning_rate"),
    plain("Exploration Rate", "exploration_rate"),
    plain("Statements", "total_queries"),
    plain("Chosen", "ai_routed_queries"),
    plain("Explored", "exploration_queries"),
];

pub(super) const ADAPTIVE_NODES: List = List {
    path: "/ai-stats",
    key: "backends",
    heading: "Adaptive Load Balancing Data:",
    singular: "Node",
    plural: "nodes",
    columns: ADAPTIVE_NODE,
    lines: ADAPTIVE_NODE,
    widths: &[],
};

const ADAPTIVE_NODE: &[Field] = &[
    plain("Node", "id"),
    plain("Response Time (ms)", "avg_response_time"),
    plain("Health", "health_score"),
    plain("Error Rate", "error_rate"),
    plain("Slowness", "slowness"),
    plain("In Flight", "in_flight"),
    plain("Capacity", "room"),
    plain("Load", "current_load"),
    plain("Statements", "total_queries"),
    plain("Failed", "failed_queries"),
    plain("Chosen", "chosen_queries"),
    plain("Explored", "exploration_queries"),
];

pub(super) const HEALTH: &[Field] = &[
    plain("Health", "health"),
    plain("Backend Connectivity", "checks.backend_connectivity"),
    plain("Memory Usage", "checks.memory_usage"),
    plain("Load Average", "checks.load_average"),
    plain("Total Connections", "stats.total_connections"),
    plain("Active Connections", "stats.active_connections"),
    plain("Queries Per Second", "stats.queries_per_second"),
    plain("Cache Hit Ratio", "stats.cache_hit_ratio"),
];

pub(super) const HEALTH_CHECKS: List = List {
    path: "/health/stats",
    key: "nodes",
    heading: "Health Checks:",
    singular: "Node",
    plural: "nodes",
    columns: &[
        plain("Node", "node_id"),
        plain("Status", "status"),
        plain("Checks", "total_count"),
        plain("Good", "success_count"),
        plain("Failed", "fail_count"),
        plain("Skipped", "skip_count"),
        plain("Retries", "retry_count"),
        field("Last", "last_health_check", Kind::Time),
        field("Last Failed", "last_failed_health_check", Kind::Time),
    ],
    lines: &[
        plain("ID", "node_id"),
        plain("Host", "hostname"),
        plain("Port", "port"),
        plain("Status", "status"),
        plain("Role", "role"),
        field("Last Status Change", "last_status_change", Kind::Time),
        plain("Checks", "total_count"),
        plain("Good", "success_count"),
        plain("Failed", "fail_count"),
        plain("Skipped", "skip_count"),
        plain("Retries", "retry_count"),
        plain("Average Retries", "average_retry_count"),
        plain("Most Retries", "max_retry_count"),
        plain("Longest (ms)", "max_duration"),
        plain("Shortest (ms)", "min_duration"),
        plain("Average (ms)", "average_duration"),
        field("Last", "last_health_check", Kind::Time),
        field("Last Good", "last_successful_health_check", Kind::Time),
        field("Last Skipped", "last_skip_health_check", Kind::Time),
        field("Last Failed", "last_failed_health_check", Kind::Time),
    ],
    widths: &[],
};

pub(super) const MQTT: &[Field] = &[
    plain("Enabled", "enabled"),
    plain("Connected", "connected"),
    plain("Broker", "broker"),
    plain("Version", "version"),
    plain("Client ID", "client_id"),
    plain("QoS", "qos"),
    field("Connected Since", "connected_at", Kind::Time),
    plain("Error", "error"),
    plain("Connections", "connections"),
    plain("Published", "published"),
    plain("Queued", "queued"),
    plain("Queue Size", "queue_size"),
    plain("Dropped", "dropped"),
    plain("Refused", "refused"),
    plain("Missed Events", "missed"),
];

pub(super) const TOPICS: List = List {
    path: "/mqtt",
    key: "topics",
    heading: "Topics:",
    singular: "Topic",
    plural: "topics",
    columns: TOPIC,
    lines: TOPIC,
    widths: &[],
};

const TOPIC: &[Field] = &[plain("Topic", "topic"), plain("Retained", "retained"), plain("About", "about")];

pub(super) const WATCHDOG: &[Field] = &[
    plain("Status", "status"),
    plain("Quorum", "quorum"),
    plain("Health", "health"),
    field("Uptime", "uptime", Kind::Seconds),
    plain("Active Nodes", "active_nodes"),
    plain("Quorum Status", "quorum_status"),
    plain("Own Member", "own"),
    plain("Leader", "leader"),
    plain("Holds Virtual IP", "escalated"),
];

pub(super) const MEMBERS: List = List {
    path: "/watchdog/info",
    key: "nodes",
    heading: "Members:",
    singular: "Member",
    plural: "members",
    columns: MEMBER,
    lines: MEMBER,
    widths: &[],
};

const MEMBER: &[Field] = &[
    plain("ID", "id"),
    plain("Host", "host"),
    plain("Port", "port"),
    plain("Status", "status"),
    field("Since", "since", Kind::Time),
    plain("Client Port", "pgpool_port"),
    plain("Priority", "priority"),
    plain("Membership", "membership"),
];

pub(super) const EVENTS: List = List {
    path: "/events?follow=0",
    key: "events",
    heading: "Events:",
    singular: "Event",
    plural: "events",
    columns: &[
        plain("ID", "id"),
        field("Time", "at", Kind::Time),
        plain("Kind", "kind"),
        plain("Node", "node"),
        plain("Old", "old"),
        plain("New", "new"),
        plain("Reason", "reason"),
    ],
    lines: &[],
    widths: &[],
};

pub(super) const PARAMETERS: List = List {
    path: "/config",
    key: "parameters",
    heading: "Parameters:",
    singular: "Parameter",
    plural: "parameters",
    columns: &[
        plain("Name", "name"),
        plain("Value", "value"),
        plain("Default", "default"),
        plain("Description", "description"),
    ],
    lines: &[],
    widths: &[],
};

pub(super) const ROUTE: &[Field] = &[
    plain("Node", "node"),
    plain("Target", "target"),
    plain("Rule", "rule"),
    plain("Reason", "reason"),
    plain("Candidates", "candidates"),
    plain("Assumed", "assumed"),
];

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// Returns the schema at a path of an object's schema; a list stands for its rows.
    fn property<'a>(schema: &'a Value, key: &str) -> Option<&'a Value> {
        key.split('.')
            .try_fold(schema, |schema, key| schema.get("items").unwrap_or(schema).get("properties")?.get(key))
    }

    #[test]
    fn shown_fields_exist_in_the_rest_api() {
        let document = crate::api::rest::document();
        let schema = |path: &str| {
            let path = path.split('?').next().unwrap_or_default();
            document["paths"][format!("/api/v1{path}")]["get"]["responses"]["200"]["content"]["application/json"]
                ["schema"]
                .clone()
        };
        let lists = [
            &NODES,
            &PROCESSES,
            &POOLS,
            &SESSIONS,
            &BLOCKED,
            &INSTANCES,
            &LOCKS,
            &TRAFFIC,
            &ADAPTIVE_NODES,
            &HEALTH_CHECKS,
            &TOPICS,
            &MEMBERS,
            &EVENTS,
            &PARAMETERS,
        ];
        let mut rows: Vec<(Vec<Value>, &[Field])> = Vec::new();
        for list in lists {
            let row =
                property(&schema(list.path), list.key).unwrap_or_else(|| panic!("{}", list.path)).clone();
            rows.extend([(vec![row.clone()], list.columns), (vec![row], list.lines)]);
        }
        let watchdog = vec![schema("/watchdog/info"), schema("/watchdog/status")];
        for (paths, fields) in [
            (vec![schema("/nodes/{id}")], NODE),
            (vec![schema("/status")], STATUS),
            (vec![schema("/ai-stats")], ADAPTIVE),
            (vec![schema("/health/stats")], HEALTH),
            (vec![schema("/mqtt")], MQTT),
            (watchdog, WATCHDOG),
        ] {
            rows.push((paths, fields));
        }
        for (schemas, fields) in rows {
            for field in fields {
                // bctl itself adds the nodes of a process.
                let is_sent =
                    |key| schemas.iter().any(|schema| property(schema, key).is_some()) || key == "nodes";
                assert!(field.key.split('|').any(is_sent), "{} is not sent: {schemas:?}", field.key);
            }
        }
    }
}
