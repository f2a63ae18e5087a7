//! Report on statements: number, errors and duration for each user, database and node.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;

use super::Context;
use super::nodes::node_names;
use base::report::report;
use base::types::NodeId;
use state::shm::{LATENCY_BOUNDS, Traffic};

/// Statements by node, user and database.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct TrafficReport {
    /// Rows with at least one statement.
    pub traffic: Vec<TrafficRow>,
    /// Duration of the statements.
    pub latency: Latency,
}

report! {
    /// Statements of one user in one database on one node.
    #[derive(Debug, Clone, PartialEq)]
    pub struct TrafficRow {
        /// Node number.
        node: NodeId => bctl(1, "Node").show(1, "node_id"),
        /// `name` of this node.
        node_name: Option<String> => bctl(2, "Host").minor().optional(),
        /// User name.
        user: String => bctl(3, "User").show(2, "username"),
        /// Database name.
        database: String => bctl(4, "Database").show(3, "database"),
        /// Statements since the start.
        statements: u64 => bctl(5, "Statements").show(4, "statements"),
        /// Failed statements.
        errors: u64 => bctl(6, "Errors").show(5, "errors"),
        /// Total duration in seconds.
        duration_seconds: f64 => bctl(7, "Time").show(6, "duration_seconds").seconds().decimals(6),
    }
}

/// Latency histogram.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Latency {
    /// Upper bounds of the buckets in milliseconds; the last bucket has none.
    pub buckets_ms: Vec<f64>,
    /// Number of statements in each bucket, for all nodes together.
    pub counts: Vec<u64>,
    /// Histogram of each node.
    pub nodes: Vec<NodeLatency>,
}

/// Latency histogram of a node.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct NodeLatency {
    /// Node number.
    pub node: NodeId,
    /// Number of statements in each bucket.
    pub counts: Vec<u64>,
}

/// Adds the counters of all workers since the start, including those of replaced workers.
pub fn traffic(context: &Context<'_>) -> TrafficReport {
    let segment = context.segment;
    let ids: Vec<NodeId> = context.config.backends().iter().map(|backend| backend.id).collect();
    let mut sums: BTreeMap<(NodeId, String, String), (u64, u64, u64)> = BTreeMap::new();
    let workers = 0..segment.sizes().workers;
    let parts = workers.flat_map(|worker| ids.iter().flat_map(move |node| segment.traffic.of(worker, *node)));
    for Traffic { user, database, node, statements, errors, micros } in parts {
        if (statements > 0 || errors > 0) && context.may_see(user.as_str()) {
            let sum = sums.entry((node, user.to_string(), database.to_string())).or_default();
            *sum = (sum.0 + statements, sum.1 + errors, sum.2.saturating_add(micros));
        }
    }
    let names = node_names(context.config);
    let row = |((node, user, database), (statements, errors, micros))| {
        let duration_seconds = micros as f64 / 1e6;
        TrafficRow {
            node,
            node_name: names.get(&node).cloned(),
            user,
            database,
            statements,
            errors,
            duration_seconds,
        }
    };
    let of_node =
        |node: &NodeId| NodeLatency { node: *node, counts: segment.traffic.latency(*node).to_vec() };
    let nodes: Vec<NodeLatency> = ids.iter().map(of_node).collect();
    let class = |at: usize| nodes.iter().filter_map(|node| node.counts.get(at)).sum();
    let counts = (0..=LATENCY_BOUNDS.len()).map(class).collect();
    let buckets_ms = LATENCY_BOUNDS.map(|micros| micros as f64 / 1e3).to_vec();
    TrafficReport {
        traffic: sums.into_iter().map(row).collect(),
        latency: Latency { buckets_ms, counts, nodes },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{config, context, segment};

    #[test]
    fn counters_of_all_workers_are_added() {
        let segment = segment(1);
        let config = config("");
        for worker in [0, 1] {
            let counts = segment.traffic.counts(worker, "ann", "db");
            counts.count_statement(1, 1_500_000);
            counts.count_failure(1);
            segment.traffic.counts(worker, "bob", "db").count_statement(0, 100);
        }
        let report = traffic(&context(&segment, &config));
        let row = |node: usize, user: &str, errors, duration_seconds| {
            let user = user.to_owned();
            let database = "db".to_owned();
            TrafficRow {
                node,
                node_name: Some(["one", "/run:5433"][node].to_owned()),
                user,
                database,
                statements: 2,
                errors,
                duration_seconds,
            }
        };
        assert_eq!(report.traffic, [row(0, "bob", 0, 0.0002), row(1, "ann", 2, 3.0)]);
        let latency = report.latency;
        assert_eq!((latency.buckets_ms[0], latency.buckets_ms.last().copied()), (0.25, Some(60_000.0)));
        assert_eq!(latency.counts.len(), latency.buckets_ms.len() + 1);
        assert_eq!((latency.counts[0], latency.counts[12]), (2, 2));
        assert_eq!((latency.nodes[0].counts[0], latency.nodes[1].counts[12]), (2, 2));
    }
}
