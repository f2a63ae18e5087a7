//! Report on adaptive load balancing: the measurements of each node.

use schemars::JsonSchema;
use serde::Serialize;

use super::Context;
use base::report::report;
use base::sys::clock;
use base::types::NodeId;
use routing::route;
use routing::route::adaptive::{AdaptiveSettings, NodeReport, Report, Score};

report! {
    /// State of adaptive load balancing.
    #[derive(Debug, Clone, PartialEq)]
    pub struct AdaptiveReport {
        /// True if `load_balance_algorithm` is adaptive.
        enabled: bool => bctl(1, "Adaptive Routing"),
        /// Current `load_balance_algorithm`.
        algorithm: &'static str => bctl(2, "Algorithm"),
        /// `ai_learning_rate`.
        learning_rate: f64 => bctl(3, "Learning Rate"),
        /// `ai_exploration_rate`.
        exploration_rate: f64 => bctl(4, "Exploration Rate"),
        /// Statements sent to nodes while statistics were collected.
        total_queries: u64 => bctl(5, "Statements"),
        /// Statements routed by the adaptive algorithm.
        ai_routed_queries: u64 => bctl(6, "Chosen"),
        /// Statements sent to a node only to measure it (exploration).
        exploration_queries: u64 => bctl(7, "Explored"),
        /// Data of each node.
        backends: Vec<NodeReport>,
    }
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
    for node in &mut report.nodes {
        // The model sees no errors of a node that gets no statements.
        if !context.segment.nodes.get(node.id).status.is_used() {
            node.health_score = 0.0;
        }
    }
    AdaptiveReport {
        enabled: context.config.is_adaptive(),
        algorithm: settings.algorithm().word(),
        learning_rate: settings.learning_rate(),
        exploration_rate: settings.exploration_rate(),
        total_queries: report.total_queries,
        ai_routed_queries: report.ai_routed_queries,
        exploration_queries: report.exploration_queries,
        backends: report.nodes,
    }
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
