//! Report on adaptive load balancing: the measurements of each node.

use schemars::JsonSchema;
use serde::Serialize;

use super::Context;
use crate::config::LoadBalanceAlgorithm;
use crate::route;
use crate::route::adaptive::{AdaptiveSettings, NodeReport, Report, Score};
use crate::sys::clock;
use crate::types::NodeId;

/// Measurements of the configured nodes, with the settings in effect.
#[derive(Debug, Clone, PartialEq)]
pub struct AdaptiveReport {
    /// `load_balance_algorithm` in effect.
    pub algorithm: LoadBalanceAlgorithm,
    pub learning_rate: f64,
    pub exploration_rate: f64,
    pub report: Report,
}

/// Returns the current measurements.
pub fn adaptive_report(context: &Context<'_>) -> AdaptiveReport {
    let settings = AdaptiveSettings::from(context.config);
    let model = route::adaptive_model(context.segment);
    let nothing =
        Report { total_queries: 0, ai_routed_queries: 0, exploration_queries: 0, nodes: Vec::new() };
    let mut report = model.map_or(nothing, |model| model.report(&settings, clock::monotonic_micros()));
    let backends = context.config.backends();
    report.nodes.retain(|node| backends.iter().any(|backend| backend.id == node.id));
    AdaptiveReport {
        algorithm: settings.algorithm(),
        learning_rate: settings.learning_rate(),
        exploration_rate: settings.exploration_rate(),
        report,
    }
}

/// Returns the row of `SHOW POOL_AI`.
pub(super) fn values(node: &NodeReport) -> Vec<String> {
    vec![
        node.id.to_string(),
        format!("{:.3}", node.avg_response_time),
        format!("{:.3}", node.current_load),
        format!("{:.3}", node.predicted_load),
        format!("{:.3}", node.health_score),
        format!("{:.4}", node.error_rate),
        format!("{:.2}", node.slowness),
        node.in_flight.to_string(),
        format!("{:.1}", node.room),
        format!("{:.2}", node.warm),
        node.total_queries.to_string(),
        node.successful_queries.to_string(),
        node.failed_queries.to_string(),
        node.chosen_queries.to_string(),
        node.exploration_queries.to_string(),
    ]
}

/// Score of a node for one kind of statement.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct NodeScore {
    /// Node number.
    pub node_id: NodeId,
    /// Expected latency in microseconds, with penalties for errors and load; the lowest score wins.
    pub score: f64,
    /// Expected latency in milliseconds.
    pub expected_ms: f64,
    /// Statements running on the node.
    pub in_flight: u64,
    /// Health: 1 without errors, near 0 if nearly all statements fail.
    pub health: f64,
    /// Share of such statements that the node would get.
    pub share: f64,
}

impl From<Score> for NodeScore {
    fn from(score: Score) -> NodeScore {
        NodeScore {
            node_id: score.node,
            score: score.score,
            expected_ms: score.latency_micros / 1000.0,
            in_flight: score.in_flight,
            health: score.health,
            share: score.share,
        }
    }
}

/// Formats the scores in one line.
pub fn scores_text(scores: &[NodeScore]) -> String {
    let text = |score: &NodeScore| {
        let NodeScore { node_id, score, expected_ms, in_flight, health, share } = score;
        format!(
            "node {node_id}: score {score:.0}, expected {expected_ms:.3} ms, {in_flight} in flight, health {health:.2}, \
             {:.0} % of such statements",
            share * 100.0
        )
    };
    scores.iter().map(text).collect::<Vec<_>>().join("; ")
}
