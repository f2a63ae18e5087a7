//! Explains each node's share of the recent reads.
//!
//! The share is counted, and the reason is derived from the present state with the functions that routing uses. The first
//! cause that applies is named, in the order in which routing meets them: the state of the node, its weight, its lag, its
//! errors, its speed, and at last the reads that must run on the primary. A difference that none of them explains is
//! reported as such, and never as normal.

use super::standby_use::forcing_rules;
use super::{Context, NodeReport, nodes};
use base::sys::clock;
use base::types::NodeId;
use routing::route::adaptive::{self, ClassCosts};
use routing::route::{self, ClusterView, Reason, RouteConfig};
use state::shm::ReadCounts;

/// Fewest reads from which shares are judged.
pub(super) const MIN_READS: u64 = 50;
/// Part by which a share may differ from that of the weight, and still count as equal to it.
const TOLERANCE: f64 = 0.3;
/// Part of the health that errors must have cost a failing node.
const FAILING: f64 = 0.1;
/// Slowness from which a node counts as slow for all statements.
const SLOW: f64 = 3.0;

/// Why a node has its share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum ShareReason {
    NotInUse,
    Silent,
    NotBalanced,
    NoWeight,
    Lagging,
    Failing,
    WarmingUp,
    Slow,
    TooFewReads,
    NeedsPrimary,
    TakesOver,
    Other,
    Weight,
}

/// A node's share of the reads.
pub(super) struct NodeShare {
    pub(super) node: NodeId,
    /// `None` without any read.
    pub(super) share: Option<f64>,
    pub(super) reason: ShareReason,
    /// Continues a sentence that begins with the name of the node.
    pub(super) text: String,
}

/// How a node does with the reads for which it is avoided.
pub(super) struct SlowReads {
    /// Their part of the busiest reads, 0 to 1.
    pub(super) part: f64,
    /// Time that an average one of the busiest reads takes on the node, in microseconds.
    pub(super) mean_micros: f64,
    statements: usize,
    /// Time of the busiest of them on this node, and on the best one.
    example: (f64, f64),
}

/// All that the reports on load balancing need, read at one moment.
pub(super) struct Balancing {
    pub(super) view: ClusterView,
    pub(super) reads: ReadCounts,
    pub(super) measured: adaptive::Report,
    pub(super) busiest: Vec<ClassCosts>,
    routes: RouteConfig,
    nodes: Vec<NodeReport>,
    model: Option<adaptive::Model<'static>>,
    now: u64,
}

impl Balancing {
    pub(super) fn read(context: &Context<'_>) -> Balancing {
        let view = ClusterView::snapshot(context.segment, context.config);
        let routes = RouteConfig::from(context.config);
        let candidates: Vec<_> =
            route::candidates(&view, &routes, &|node| !view.is_suspect(node.id)).collect();
        let model = route::adaptive_model(context.segment);
        let now = clock::monotonic_micros();
        let mut measured = model.map(|model| model.report(&routes.adaptive, now)).unwrap_or_default();
        measured.nodes.retain(|node| view.node(node.id).is_some());
        let busiest = model
            .filter(|_| context.config.is_adaptive())
            .map(|model| model.busiest_reads(&routes.adaptive, &candidates, view.primary, now))
            .unwrap_or_default();
        let reads = context.segment.recent_reads.get();
        Balancing { view, reads, measured, busiest, routes, nodes: nodes(context), model, now }
    }

    /// Returns the share of a node with its reason.
    pub(super) fn share(&self, node: NodeId) -> NodeShare {
        let total = self.reads.total();
        let own = self.reads.of_nodes.get(node).copied().unwrap_or(0);
        let share = (total > 0).then(|| own as f64 / total as f64);
        let (reason, text) = self
            .fault(node)
            .or_else(|| self.exclusion(node))
            .or_else(|| self.avoidance(node))
            .unwrap_or_else(|| self.compare_with_weight(node, share.unwrap_or(0.0)));
        NodeShare { node, share, reason, text }
    }

    /// Returns what is wrong with a node that may not serve reads.
    pub(super) fn fault(&self, node: NodeId) -> Option<(ShareReason, String)> {
        let report = self.nodes.iter().find(|it| it.id == node)?;
        if !self.view.is_usable(node) {
            let text = match (report.status.is_used(), report.fault) {
                (false, _) if report.state == "quarantine" => "is in quarantine".to_owned(),
                (false, _) => format!("is {}", report.state),
                (true, "") => "may not be used without a lease for writes".to_owned(),
                (true, fault) => fault.to_owned(),
            };
            return Some((ShareReason::NotInUse, text));
        }
        if self.view.is_suspect(node) {
            return Some((ShareReason::Silent, "does not answer".to_owned()));
        }
        let text = match route::node_for_read(&self.view, &self.routes, node).1 {
            Reason::DelayOver(_) | Reason::LowerDelay(_) if report.state == "lagging" => {
                match report.replication_lag_seconds.filter(|seconds| *seconds > 0.0) {
                    Some(seconds) => format!("lags {seconds:.1} s behind, which is over the delay threshold"),
                    None => "lags behind by more than the delay threshold".to_owned(),
                }
            }
            Reason::DelayOver(_) | Reason::LowerDelay(_) | Reason::DelayUnknown(_) => {
                "is not known to be within the delay threshold".to_owned()
            }
            _ => return None,
        };
        Some((ShareReason::Lagging, text))
    }

    /// Returns the setting that keeps a sound node out of load balancing.
    fn exclusion(&self, node: NodeId) -> Option<(ShareReason, String)> {
        if !self.routes.load_balance || self.routes.mode == route::Mode::Raw {
            let part = if self.view.default_node() == Some(node) { "all" } else { "no" };
            return Some((
                ShareReason::NotBalanced,
                format!("gets {part} reads, because load balancing is off"),
            ));
        }
        let text = "has the weight 0, so it gets only the reads that must run there";
        (self.view.node(node)?.weight <= 0.0).then(|| (ShareReason::NoWeight, text.to_owned()))
    }

    /// Returns the measurements because of which load balancing avoids a node.
    fn avoidance(&self, node: NodeId) -> Option<(ShareReason, String)> {
        let model = self.model.filter(|_| self.routes.must_measure_statements())?;
        let measured = self.measured.nodes.iter().find(|it| it.id == node)?;
        if model.health_by_errors(&self.routes.adaptive, node, self.now) < 1.0 - FAILING {
            let text = format!("has failed {} of its recent statements", percent(measured.error_rate));
            return Some((ShareReason::Failing, text));
        }
        let text = match self.slow_reads(node) {
            Some(SlowReads { statements, example: (own, best), .. }) => {
                let (own, best) = (millis(own), millis(best));
                match statements {
                    1 => format!("is slow for one statement: {own} instead of {best}"),
                    _ => format!("is slow for {statements} statements, such as {own} instead of {best}"),
                }
            }
            None if measured.slowness >= SLOW => {
                format!("is {:.0} times slower than the other nodes", measured.slowness)
            }
            None => return None,
        };
        Some(if model.is_in_slow_start(node, self.now) {
            (ShareReason::WarmingUp, format!("warms up after its return, and {text}"))
        } else {
            (ShareReason::Slow, text)
        })
    }

    /// Returns `None` unless the node is avoided for being slow with one of the busiest reads.
    pub(super) fn slow_reads(&self, node: NodeId) -> Option<SlowReads> {
        let costs =
            || self.busiest.iter().filter_map(|class| Some((class.frequency, class.nodes.get(node)?)));
        let slow =
            || costs().filter_map(|(frequency, it)| Some((frequency, it.micros.zip(it.better_micros)?)));
        let (_, example) = slow().next()?;
        let all = costs().map(|(frequency, _)| frequency).sum::<f64>().max(f64::MIN_POSITIVE);
        Some(SlowReads {
            part: slow().map(|(frequency, _)| frequency).sum::<f64>() / all,
            mean_micros: costs().map(|(frequency, it)| frequency * it.micros.unwrap_or(0.0)).sum::<f64>()
                / all,
            statements: slow().count(),
            example,
        })
    }

    /// Returns the share that a node would have by the weights of all configured nodes.
    pub(super) fn share_by_weight(&self, node: NodeId) -> f64 {
        let all: f64 = self.view.nodes.iter().map(|it| it.weight).sum();
        self.view.node(node).map_or(0.0, |it| it.weight / all.max(f64::MIN_POSITIVE))
    }

    /// Judges the share of a node against which nothing is known.
    fn compare_with_weight(&self, node: NodeId, share: f64) -> (ShareReason, String) {
        let total = self.reads.total();
        if total < MIN_READS {
            return (
                ShareReason::TooFewReads,
                "is available, but there are too few reads to judge".to_owned(),
            );
        }
        let expected = self.share_by_weight(node);
        let is_primary = self.view.primary == Some(node);
        let is_low = share < expected * (1.0 - TOLERANCE);
        // A large share cannot grow much, so its growth is measured by what the other nodes lose.
        let is_high = share > expected + TOLERANCE * expected.min(1.0 - expected);
        if !is_low && !is_high {
            return (ShareReason::Weight, "gets about the share of its weight".to_owned());
        }

        // The reads that must run on the primary are named if they explain at least half of the difference.
        let rules = forcing_rules(&self.reads);
        let forced = rules.iter().map(|rule| rule.reads).sum::<u64>() as f64 / total as f64;
        let explained = if is_primary { forced * (1.0 - expected) } else { -forced * expected };
        if let Some(rule) = rules.first().filter(|_| explained / (share - expected) >= 0.5) {
            let verb = if is_primary { "gets" } else { "loses" };
            let text =
                format!("{verb} the reads that need the primary: {}", route::describe_rule(rule.number));
            return (ShareReason::NeedsPrimary, text);
        }
        if is_high {
            return (ShareReason::TakesOver, "takes over reads from other nodes".to_owned());
        }
        let text = "gets less than its weight, possibly because of load, lag, a rule, the cache placement or a recent outage";
        (ShareReason::Other, text.to_owned())
    }
}

/// Formats a part of 1.
pub(super) fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

/// Formats a time in microseconds.
pub(super) fn millis(micros: f64) -> String {
    format!("{:.*} ms", usize::from(micros < 10_000.0), micros / 1000.0)
}
