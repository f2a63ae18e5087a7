//! The lists that `bctl` prints: where the REST API has them, and their headings. Each report declares its own columns.

use super::format::plain;
use base::report::{Field, Report};
use daemon::rest::{ClusterState, Event, InstanceState, SlowerStatement, body};
use routing::route::adaptive;
use state::config::ParamDescription;

/// A list in the response for `path`, under `key`.
pub(super) struct List {
    pub(super) path: &'static str,
    pub(super) key: &'static str,
    pub(super) heading: &'static str,
    pub(super) singular: &'static str,
    pub(super) plural: &'static str,
    pub(super) fields: fn() -> Vec<Field>,
}

pub(super) const CLUSTERS: List = List {
    path: "/clusters",
    key: "clusters",
    heading: "Clusters:",
    singular: "Cluster",
    plural: "clusters",
    fields: ClusterState::bctl_fields,
};

pub(super) const NODES: List = List {
    path: "/nodes",
    key: "nodes",
    heading: "Nodes Information:",
    singular: "Node",
    plural: "nodes",
    fields: node_summary,
};

pub(super) const PROCESSES: List = List {
    path: "/processes",
    key: "processes",
    heading: "Processes Information:",
    singular: "Process",
    plural: "processes",
    fields: process_fields,
};

pub(super) const POOLS: List = List {
    path: "/pools",
    key: "pools",
    heading: "Pools Information:",
    singular: "Pool",
    plural: "pools",
    fields: body::Pool::bctl_fields,
};

pub(super) const POOL_USAGE: List =
    List { path: "/pools/usage", fields: admin::pgbouncer::PoolUsage::bctl_fields, ..POOLS };

pub(super) const SESSIONS: List = List {
    path: "/sessions",
    key: "sessions",
    heading: "Sessions Information:",
    singular: "Session",
    plural: "sessions",
    fields: admin::SessionReport::bctl_fields,
};

pub(super) const INSTANCES: List = List {
    path: "/members",
    key: "members",
    heading: "Members:",
    singular: "Member",
    plural: "members",
    fields: InstanceState::bctl_fields,
};

pub(super) const BLOCKED: List = List {
    path: "/statements/blocked",
    key: "statements",
    heading: "Blocked Statements:",
    singular: "Statement",
    plural: "statements",
    fields: admin::BlockedStatement::bctl_fields,
};

pub(super) const SLOWER: List = List {
    path: "/statements/slower",
    key: "statements",
    heading: "Statements That Were Slower Than Before:",
    singular: "Statement",
    plural: "statements",
    fields: SlowerStatement::bctl_fields,
};

pub(super) const ERRORS: List = List {
    path: "/errors",
    key: "errors",
    heading: "Errors:",
    singular: "Group",
    plural: "groups",
    fields: admin::ErrorReport::bctl_fields,
};

pub(super) const RULES: List = List {
    path: "/statements/rules",
    key: "rules",
    heading: "Rules:",
    singular: "Rule",
    plural: "rules",
    fields: admin::RuleReport::bctl_fields,
};

pub(super) const LOCKS: List = List {
    path: "/locks",
    key: "locks",
    heading: "",
    singular: "Lock",
    plural: "locks",
    fields: admin::LockReport::bctl_fields,
};

pub(super) const TRAFFIC: List = List {
    path: "/traffic",
    key: "traffic",
    heading: "Traffic Information:",
    singular: "Entry",
    plural: "entries",
    fields: admin::TrafficRow::bctl_fields,
};

pub(super) const ADAPTIVE_NODES: List = List {
    path: "/ai-stats",
    key: "backends",
    heading: "Adaptive Load Balancing Data:",
    singular: "Node",
    plural: "nodes",
    fields: adaptive::NodeReport::bctl_fields,
};

pub(super) const ADAPTIVE_STATEMENTS: List = List {
    path: "/ai-stats",
    key: "statements",
    heading: "Busiest Reads:",
    singular: "Read",
    plural: "reads",
    fields: admin::StatementCosts::bctl_fields,
};

pub(super) const BUFFERS: List = List {
    path: "/ai-stats",
    key: "placement.nodes",
    heading: "Shared Buffers:",
    singular: "Node",
    plural: "nodes",
    fields: admin::NodeBuffers::bctl_fields,
};

pub(super) const PLACED_GROUPS: List = List {
    path: "/ai-stats",
    key: "placement.groups",
    heading: "Groups of Tables:",
    singular: "Group",
    plural: "groups",
    fields: admin::PlacedGroup::bctl_fields,
};

pub(super) const HEALTH_CHECKS: List = List {
    path: "/health/stats",
    key: "nodes",
    heading: "Health Checks:",
    singular: "Node",
    plural: "nodes",
    fields: admin::HealthReport::bctl_fields,
};

pub(super) const TOPICS: List = List {
    path: "/mqtt",
    key: "topics",
    heading: "Topics:",
    singular: "Topic",
    plural: "topics",
    fields: body::MqttTopic::bctl_fields,
};

pub(super) const MEMBERS: List = List {
    path: "/watchdog/info",
    key: "nodes",
    heading: "Members:",
    singular: "Member",
    plural: "members",
    fields: body::Member::bctl_fields,
};

pub(super) const EVENTS: List = List {
    path: "/events?follow=0",
    key: "events",
    heading: "Events:",
    singular: "Event",
    plural: "events",
    fields: Event::bctl_fields,
};

pub(super) const PARAMETERS: List = List {
    path: "/config",
    key: "parameters",
    heading: "Parameters:",
    singular: "Parameter",
    plural: "parameters",
    fields: ParamDescription::bctl_fields,
};

/// The original `bctl` prints the details only for a single node.
fn node_summary() -> Vec<Field> {
    admin::NodeReport::bctl_fields().into_iter().filter(|field| !field.is_detail).collect()
}

/// `bctl` itself finds the nodes of a process, from its sessions.
fn process_fields() -> Vec<Field> {
    let mut fields = body::Process::bctl_fields();
    let place = fields.iter().take_while(|field| field.key != "started_at").count();
    fields.insert(place, plain("Nodes", "nodes"));
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shown_fields_exist_in_the_rest_api() {
        let document = daemon::rest::document();
        for list in [
            NODES,
            PROCESSES,
            POOLS,
            POOL_USAGE,
            SESSIONS,
            INSTANCES,
            BLOCKED,
            SLOWER,
            ERRORS,
            RULES,
            LOCKS,
            TRAFFIC,
            ADAPTIVE_NODES,
            ADAPTIVE_STATEMENTS,
            HEALTH_CHECKS,
            TOPICS,
            MEMBERS,
            EVENTS,
            PARAMETERS,
        ] {
            let path = format!("/api/v1{}", list.path.split('?').next().unwrap());
            let body = &document["paths"][&path]["get"]["responses"]["200"]["content"]["application/json"];
            let row = &body["schema"]["properties"][list.key]["items"]["properties"];
            for Field { key, .. } in (list.fields)() {
                assert!(key == "nodes" || key.split('|').all(|key| row[key].is_object()), "{path}: {key}");
            }
        }
    }
}
