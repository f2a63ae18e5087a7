//! Report on statements: number, errors and duration for each user, database and node.

use std::collections::BTreeMap;

use super::Context;
use crate::shm::{LATENCY_BOUNDS, Traffic};
use crate::types::NodeId;

/// Statistics on statements since the start.
#[derive(Debug, Clone, PartialEq)]
pub struct TrafficReport {
    /// Ordered by node, user and database; without entries that have no statements and errors.
    pub traffic: Vec<TrafficRow>,
    pub latency: Latency,
}

/// Statements of a user in a database on a node.
#[derive(Debug, Clone, PartialEq)]
pub struct TrafficRow {
    pub node: NodeId,
    pub user: String,
    pub database: String,
    pub statements: u64,
    pub errors: u64,
    pub duration_seconds: f64,
}

/// Histogram of statement durations.
#[derive(Debug, Clone, PartialEq)]
pub struct Latency {
    /// Upper bounds of the buckets; the last bucket has none.
    pub buckets_ms: Vec<f64>,
    /// Number of statements in each bucket, on all nodes.
    pub counts: Vec<u64>,
    /// The same for each node.
    pub nodes: Vec<NodeLatency>,
}

/// Histogram of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeLatency {
    pub node: NodeId,
    pub counts: Vec<u64>,
}

/// Adds the counters of all workers since the start, including those of replaced workers.
pub fn traffic(context: &Context<'_>) -> TrafficReport {
    let segment = context.segment;
    let ids: Vec<NodeId> = context.config.backends().iter().map(|backend| backend.id).collect();
    let mut sums: BTreeMap<(NodeId, String, String), (u64, u64, u64)> = BTreeMap::new();
    let workers = 0..segment.sizes().workers;
    let parts = workers.flat_map(|worker| ids.iter().flat_map(move |node| segment.traffic(worker, *node)));
    for Traffic { user, database, node, statements, errors, micros } in parts {
        if (statements > 0 || errors > 0) && context.may_see(user.as_str()) {
            let sum = sums.entry((node, user.to_string(), database.to_string())).or_default();
            *sum = (sum.0 + statements, sum.1 + errors, sum.2.saturating_add(micros));
        }
    }
    let row = |((node, user, database), (statements, errors, micros))| {
        let duration_seconds = micros as f64 / 1e6;
        TrafficRow { node, user, database, statements, errors, duration_seconds }
    };
    let of_node = |node: &NodeId| NodeLatency { node: *node, counts: segment.latency(*node).to_vec() };
    let nodes: Vec<NodeLatency> = ids.iter().map(of_node).collect();
    let class = |at: usize| nodes.iter().filter_map(|node| node.counts.get(at)).sum();
    let counts = (0..=LATENCY_BOUNDS.len()).map(class).collect();
    let buckets_ms = LATENCY_BOUNDS.map(|micros| micros as f64 / 1e3).to_vec();
    TrafficReport {
        traffic: sums.into_iter().map(row).collect(),
        latency: Latency { buckets_ms, counts, nodes },
    }
}

impl TrafficRow {
    /// Returns the row of `SHOW pool_traffic`.
    pub(super) fn values(self) -> Vec<String> {
        vec![
            self.node.to_string(),
            self.user,
            self.database,
            self.statements.to_string(),
            self.errors.to_string(),
            format!("{:.6}", self.duration_seconds),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{config, context, segment};
    use super::*;

    #[test]
    fn counters_of_all_workers_are_added() {
        let (segment, config) = (segment(1), config(""));
        for worker in [0, 1] {
            let counts = segment.traffic_counts(worker, "ann", "db");
            counts.count_statement(1, 1_500_000);
            counts.count_failure(1);
            segment.traffic_counts(worker, "bob", "db").count_statement(0, 100);
        }
        let report = traffic(&context(&segment, &config));
        let row = |node, user: &str, errors, duration_seconds| {
            let (user, database) = (user.to_owned(), "db".to_owned());
            TrafficRow { node, user, database, statements: 2, errors, duration_seconds }
        };
        assert_eq!(report.traffic, [row(0, "bob", 0, 0.0002), row(1, "ann", 2, 3.0)]);
        let latency = report.latency;
        assert_eq!((latency.buckets_ms[0], latency.buckets_ms.last().copied()), (0.25, Some(60_000.0)));
        assert_eq!(latency.counts.len(), latency.buckets_ms.len() + 1);
        assert_eq!((latency.counts[0], latency.counts[12]), (2, 2));
        assert_eq!((latency.nodes[0].counts[0], latency.nodes[1].counts[12]), (2, 2));
    }
}
