//! Report on adaptive load balancing: the share and the measurements of each node, and the costs of the busiest reads.

use schemars::JsonSchema;
use serde::Serialize;

use super::read_shares::{Balancing, millis, percent};
use super::{AccessLevel, Context, PlacementReport, StatementFingerprint, placement, tracked_statements};
use base::report::report;
use base::types::NodeId;
use routing::route::adaptive::{AdaptiveSettings, ClassCosts, NodeReport, Score};

/// Number of statements in the report.
const STATEMENTS: usize = 10;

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
        /// Number of the recent reads to which the shares refer: those of the last 15 to 30 s, or at least the last 200.
        recent_reads: u64 => bctl(8, "Recent Reads"),
        /// The reads that have recently taken the most time; empty unless the algorithm is adaptive.
        statements: Vec<StatementCosts>,
        /// The cache placement, and the hit rates of the servers.
        placement: PlacementReport => bctl_nested(9, PlacementReport::bctl_fields()),
    }

    /// What adaptive load balancing has learned about a read.
    #[derive(Debug, Clone, PartialEq)]
    pub struct StatementCosts {
        /// As in the list of statements.
        fingerprint: String => bctl(1, "Fingerprint").show(1, "fingerprint"),
        /// Text without literals and comments; empty without the role operator.
        text: String => bctl(2, "Statement").major().show(3, "statement"),
        /// Its cost on each node.
        nodes: Vec<StatementCost>,
        /// The same in one line.
        costs: String => bctl(3, "Time and Share by Node").major().show(2, "costs"),
    }
}

/// What is known about a read on one node.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct StatementCost {
    /// Node number.
    pub node_id: NodeId,
    /// Learned duration without waiting, in milliseconds; null if the read has not run there.
    pub learned_ms: Option<f64>,
    /// Share of this read that the node would get now, unless the read needs the primary; 0 to 1. Null while the cache placement
    /// chooses the nodes by the data of each read.
    pub share: Option<f64>,
    /// True if the node is avoided because this read is slow there.
    pub is_slow: bool,
}

/// Returns the whole report.
pub fn adaptive_report(context: &Context<'_>) -> AdaptiveReport {
    let balancing = Balancing::read(context);
    let summary = summarize(context, &balancing);
    AdaptiveReport { statements: statement_costs(context, &balancing, summary.placement.active), ..summary }
}

/// Returns the report without its statements, whose texts are expensive to collect.
pub fn adaptive_summary(context: &Context<'_>) -> AdaptiveReport {
    summarize(context, &Balancing::read(context))
}

fn statement_costs(context: &Context<'_>, balancing: &Balancing, is_placing: bool) -> Vec<StatementCosts> {
    let known = if balancing.busiest.is_empty() { Vec::new() } else { tracked_statements(context) };
    let row = |class: &ClassCosts| {
        let fingerprint = StatementFingerprint(class.key).to_string();
        let statement =
            known.iter().find(|it| it.label.fingerprint != 0 && it.label.fingerprint == class.key);
        // A statement that is not in the visible statistics may be that of another user.
        statement.map_or(context.has_access(AccessLevel::Viewer), |it| it.label.is_read).then_some(())?;
        let costs =
            || balancing.view.nodes.iter().filter_map(|node| Some((node.id, class.nodes.get(node.id)?)));
        let texts = costs().map(|(node, cost)| {
            let time = cost.micros.map_or_else(|| "unknown".to_owned(), millis);
            if is_placing {
                format!("{node}: {time}")
            } else {
                format!("{node}: {time} ({})", percent(cost.share))
            }
        });
        let nodes = costs().map(|(node_id, cost)| StatementCost {
            node_id,
            learned_ms: cost.micros.map(|micros| micros.round() / 1000.0),
            share: (!is_placing).then_some(cost.share),
            is_slow: cost.better_micros.is_some(),
        });
        Some(StatementCosts {
            fingerprint,
            text: statement.map(|it| it.text(context)).unwrap_or_default(),
            nodes: nodes.collect(),
            costs: texts.collect::<Vec<_>>().join(", "),
        })
    };
    balancing.busiest.iter().filter_map(row).take(STATEMENTS).collect()
}

/// Adds the share to the measurements of a node, and corrects them for the reads that the node does not get.
fn complete(mut node: NodeReport, balancing: &Balancing) -> NodeReport {
    if balancing.fault(node.id).is_some() {
        node.health_score = 0.0;
    } else if let Some(slow) = balancing.slow_reads(node.id) {
        node.health_score = node.health_score.min(1.0 - slow.part).max(0.0);
        node.avg_response_time = node.avg_response_time.max(slow.mean_micros / 1000.0);
    }
    let share = balancing.share(node.id);
    NodeReport {
        read_share: share.share.map(|share| (share * 100.0).round() / 100.0),
        share_reason: share.reason.into(),
        share_explanation: share.text,
        ..node
    }
}

fn summarize(context: &Context<'_>, balancing: &Balancing) -> AdaptiveReport {
    let settings = AdaptiveSettings::from(context.config);
    let report = &balancing.measured;
    AdaptiveReport {
        enabled: context.config.is_adaptive(),
        algorithm: settings.algorithm().word(),
        learning_rate: settings.learning_rate(),
        exploration_rate: settings.exploration_rate(),
        total_queries: report.total_queries,
        ai_routed_queries: report.ai_routed_queries,
        exploration_queries: report.exploration_queries,
        backends: report.nodes.iter().map(|node| complete(node.clone(), balancing)).collect(),
        recent_reads: balancing.reads.total(),
        statements: Vec::new(),
        placement: placement(context),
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
