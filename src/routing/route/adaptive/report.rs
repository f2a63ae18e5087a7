//! Figures of the model for `SHOW POOL_AI`, `EXPLAIN ROUTE`, the REST API and metrics.

use super::StatementClass;
use super::decaying_mean::Mean;
use super::estimate::{ClassView, Estimate};
use super::layout::{Model, Row, count};
use super::settings::AdaptiveSettings;
use base::report::report;
use base::types::NodeId;

/// Slowness that does not lower the health score. Equal nodes on a busy host come close to it.
const TOLERATED_SLOWNESS: f32 = 2.0;

/// Score of a candidate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Score {
    /// The node.
    pub node: NodeId,
    /// Expected microseconds, increased by errors, load and replication delay; lower is better.
    pub score: f64,
    /// Expected latency in microseconds.
    pub latency_micros: f64,
    /// Number of running statements.
    pub in_flight: u64,
    /// Number of statements that the node runs at once before they get slower.
    pub capacity: f64,
    /// 1 without errors, towards 0 with errors only.
    pub health: f64,
    /// Part of the statements that failed because of the node, 0 to 1.
    pub error_rate: f64,
    /// Available part of the capacity during warm-up, 0 to 1.
    pub warm: f64,
    /// Part of such statements that the node would get without exploration, 0 to 1.
    pub share: f64,
}

/// Figures of all nodes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// Statements that were sent to nodes.
    pub total_queries: u64,
    /// Statements with a node chosen by the model.
    pub ai_routed_queries: u64,
    /// Statements that the model has sent to a node only to measure it (exploration).
    pub exploration_queries: u64,
    /// One entry for each node, in order.
    pub nodes: Vec<NodeReport>,
}

report! {
    /// Adaptive load balancing data of a node.
    #[derive(Clone, Debug, Default, PartialEq)]
    pub struct NodeReport {
        /// Node number.
        id: NodeId => bctl(1, "Node").major().show(1, "node_id"),
        /// Share of the recent reads, 0 to 1; null without any read.
        read_share: Option<f64> => bctl(2, "Share").share().major().optional().show(16, "read_share").decimals(2),
        /// Why it has that share: not_in_use, silent, not_balanced, no_weight, lagging, failing, warming_up, slow,
        /// too_few_reads, needs_primary, takes_over, other or weight.
        share_reason: &'static str => show(17, "share_reason"),
        /// That reason in words.
        share_explanation: String => bctl(3, "Reason").major().optional().show(18, "share_explanation"),
        /// Recent average duration of statements in milliseconds; for a slow node, at least what the reads that avoid it would take.
        avg_response_time: f64 => bctl(4, "Response Time (ms)").show(2, "avg_response_time").decimals(3),
        /// Running statements as a share of the node's capacity, 0 to 1.
        current_load: f64 => bctl(10, "Load").minor().show(3, "current_load").decimals(3),
        /// Statements sent to the node.
        total_queries: u64 => bctl(11, "Statements").show(11, "total_queries"),
        /// Successful statements, including those with errors in the statement itself.
        successful_queries: u64 => show(12, "successful_queries"),
        /// Statements that failed because of the node.
        failed_queries: u64 => bctl(12, "Failed").show(13, "failed_queries"),
        /// Recent share of statements that failed because of the node, 0 to 1.
        error_rate: f64 => bctl(6, "Error Rate").share().show(6, "error_rate").decimals(4),
        /// Expected load according to recent statements, 0 to 1.
        predicted_load: f64 => show(4, "predicted_load").decimals(3),
        /// Health: 1 if the node is fast and without errors, near 0 if it is very slow or fails, and 0 if it lags or is not in use.
        health_score: f64 => bctl(5, "Health").show(5, "health_score").decimals(3),
        /// Statements running on the node.
        in_flight: u64 => bctl(8, "In Flight").show(8, "in_flight"),
        /// Capacity: number of concurrent statements before they slow each other down.
        room: f64 => bctl(9, "Capacity").minor().show(9, "room").decimals(1),
        /// Share of its weight that the node gets during warm-up, 0 to 1.
        warm: f64 => show(10, "warm").decimals(2),
        /// Duration of statements relative to the other nodes; 2 means twice as long.
        slowness: f64 => bctl(7, "Slowness").show(7, "slowness").decimals(2),
        /// Statements sent to the node by choice of the algorithm.
        chosen_queries: u64 => bctl(13, "Chosen").minor().show(14, "chosen_queries"),
        /// Statements sent to the node only to measure it (exploration).
        exploration_queries: u64 => bctl(14, "Explored").minor().show(15, "exploration_queries"),
    }
}

impl Model<'_> {
    /// Returns the current figures of all nodes.
    pub fn report(&self, settings: &AdaptiveSettings, now: u64) -> Report {
        let nodes: Vec<NodeReport> =
            (0..self.nodes).filter_map(|node| self.node_report(settings, node, now)).collect();
        let total = |of: fn(&NodeReport) -> u64| nodes.iter().map(of).fold(0, u64::saturating_add);
        Report {
            total_queries: total(|node| node.total_queries),
            ai_routed_queries: total(|node| node.chosen_queries),
            exploration_queries: total(|node| node.exploration_queries),
            nodes,
        }
    }

    fn node_report(&self, settings: &AdaptiveSettings, node: NodeId, now: u64) -> Option<NodeReport> {
        let class = ClassView {
            is_session: false,
            ..self.class_view(StatementClass::UNKNOWN, now, settings.time_constant)
        };
        let mut estimate = Estimate::default();
        self.estimate(settings, &class, node, now, &mut estimate).then_some(())?;
        let measurements = self.measurements(node)?;
        let sum = |of: fn(&Row) -> u64| {
            let rows = (0..self.workers).filter_map(|worker| self.row(worker, node));
            rows.map(|row| of(&row)).fold(0, u64::saturating_add)
        };
        // The means of an avoided node still consist of its old, fast answers.
        let slow_read = count(measurements.slow_read) as f32;
        let incident_factor = count(measurements.incident_factor) as f32;
        let latency = Mean::load(measurements.latency);
        let micros = if latency.weight > 0.0 { latency.mean.max(slow_read) } else { 0.0 };
        let slowness =
            Mean::load(measurements.relative_latency).with_prior(1.0, 1.0, now, settings.time_constant);
        let factor = (slowness / TOLERATED_SLOWNESS).max(incident_factor).max(1.0);
        Some(NodeReport {
            id: node,
            avg_response_time: f64::from(micros) / 1000.0,
            current_load: f64::from((estimate.concurrency.count() / estimate.capacity).min(1.0)),
            total_queries: sum(|row| count(row.total)),
            successful_queries: sum(|row| count(row.ok)),
            failed_queries: sum(|row| count(row.failed)),
            error_rate: self.error_rate(settings, node, now),
            predicted_load: f64::from(
                (Mean::load(measurements.mean_concurrency).with_prior(0.0, 1.0, now, settings.time_constant)
                    / estimate.capacity)
                    .min(1.0),
            ),
            health_score: f64::from(estimate.health / factor),
            in_flight: estimate.concurrency.count() as u64,
            room: f64::from(estimate.capacity),
            warm: f64::from(estimate.warm),
            slowness: f64::from(slowness.max(incident_factor)),
            chosen_queries: sum(|row| count(row.chosen)),
            exploration_queries: sum(|row| count(row.explored)),
            // The shares need more than the model knows, so `admin` adds them.
            ..NodeReport::default()
        })
    }

    /// Returns the part of the health score that depends on errors.
    pub fn health_by_errors(&self, settings: &AdaptiveSettings, node: NodeId, now: u64) -> f64 {
        self.measurements(node)
            .map_or(0.0, |known| f64::from(self.health(&known, now, settings.time_constant)))
    }

    pub(super) fn error_rate(&self, settings: &AdaptiveSettings, node: NodeId, now: u64) -> f64 {
        let errors = self.measurements(node).map(|learned| Mean::load(learned.errors)).unwrap_or_default();
        f64::from(errors.with_prior(0.0, 1.0, now, settings.time_constant / 2.0).clamp(0.0, 1.0))
    }
}
