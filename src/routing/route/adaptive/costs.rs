//! What the busiest reads cost on each node, for reports. Routing uses none of this.
//!
//! The averages of a node can hide why it is avoided. If one statement is slow there, the node soon gets only the other
//! statements, and then has the lowest latency of all. So reports compare the nodes statement by statement.

use std::sync::atomic::Ordering;

use super::decaying_mean::Mean;
use super::estimate::{Estimate, NEGLIGIBLE_MICROS};
use super::layout::{Model, SLOTS};
use super::{AdaptiveSettings, Candidate, StatementClass, slow_start};
use base::types::NodeId;

/// Number of classes that are compared.
const BUSIEST: usize = 16;
/// A node is slow for a class if it needs this multiple of the best time, plus the negligible time.
const SLOW_RATIO: f64 = 1.5;
/// A node is avoided if it would get less than this part of its share by weight.
const AVOIDED_PART: f64 = 0.5;

/// What is known about a class of reads.
#[derive(Clone, Debug, PartialEq)]
pub struct ClassCosts {
    /// Fingerprint of its statements.
    pub key: u64,
    /// Recent executions. The number is capped, so all very frequent classes have the same.
    pub frequency: f64,
    /// One entry for each node of the model, in order.
    pub nodes: Vec<NodeCost>,
}

/// What is known about a class on one node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NodeCost {
    /// Learned time in microseconds; `None` if the class has not run there.
    pub micros: Option<f64>,
    /// Part of the class that the node would get now, 0 to 1.
    pub share: f64,
    /// Set if the node is avoided because it is slow: the learned time of the best candidate.
    pub better_micros: Option<f64>,
}

impl Model<'_> {
    /// Returns the classes that have recently taken the most time, in that order.
    ///
    /// The model does not know which classes are reads. It lists those that have run on another node than the primary.
    pub fn busiest_reads(
        &self,
        settings: &AdaptiveSettings,
        candidates: &[Candidate],
        primary: Option<NodeId>,
        now: u64,
    ) -> Vec<ClassCosts> {
        let mut found = Vec::new();
        for slot in (0..SLOTS).filter_map(|number| self.slot(number)) {
            let key = slot.key.load(Ordering::Relaxed);
            let has_run = |(node, word)| Some(node) != primary && Mean::load(word).weight > 0.0;
            if key != 0 && slot.on.iter().enumerate().any(has_run) {
                let overall = Mean::load(slot.overall);
                let frequency = overall.weight_at(now, settings.time_constant);
                found.push((frequency * overall.mean, key, frequency, slot.on));
            }
        }
        found.sort_by(|a, b| b.0.total_cmp(&a.0));
        let costs = found.into_iter().take(BUSIEST).map(|(_, key, frequency, on)| {
            let means: Vec<_> = on.iter().map(Mean::load).collect();
            let nodes = self.compare_nodes(settings, candidates, key, &means, now);
            ClassCosts { key, frequency: frequency.into(), nodes }
        });
        costs.collect()
    }

    fn compare_nodes(
        &self,
        settings: &AdaptiveSettings,
        candidates: &[Candidate],
        key: u64,
        means: &[Mean],
        now: u64,
    ) -> Vec<NodeCost> {
        let scores = self.scores(settings, candidates, StatementClass { key, size: 0 }, now);
        let score_of = |node| scores.iter().find(|score| score.node == node);
        let class = self.class_view(StatementClass { key, size: 0 }, now, settings.time_constant);
        // A node that has become slow for all statements gets too few of them to change the mean of each class. The
        // estimate for routing includes that slowdown, but it dilutes the rare measurements of an avoided class.
        let learned = |node: NodeId| {
            let mean = means.get(node).filter(|mean| mean.weight > 0.0)?;
            let mut estimate = Estimate::default();
            self.estimate(settings, &class, node, now, &mut estimate);
            Some(f64::from(mean.mean.max(estimate.service * estimate.slowdown)))
        };
        let best = scores.iter().filter_map(|score| learned(score.node)).reduce(f64::min);
        let weight_of = |node| candidates.iter().find(|it| it.node == node).map_or(0.0, |it| it.weight);
        let weights: f64 = scores.iter().map(|score| weight_of(score.node)).sum();
        let cost = |node| {
            let micros = learned(node);
            let share = score_of(node).map(|score| score.share);
            // The floor of a slow start can keep the share of a slow node high.
            let is_avoided = share.is_some_and(|share| {
                share * weights < AVOIDED_PART * weight_of(node) || self.is_in_slow_start(node, now)
            });
            let is_slower =
                |best: &f64| micros.is_some_and(|own| own > SLOW_RATIO * best + f64::from(NEGLIGIBLE_MICROS));
            NodeCost {
                micros,
                share: share.unwrap_or(0.0),
                better_micros: best.filter(|best| is_avoided && is_slower(best)),
            }
        };
        (0..means.len()).map(cost).collect()
    }

    /// True if the node has returned so recently that it gets a minimum share of the reads.
    pub fn is_in_slow_start(&self, node: NodeId, now: u64) -> bool {
        self.measurements(node)
            .is_some_and(|it| slow_start::offered_part(it.returned_at.load(Ordering::Relaxed), now) > 0.0)
    }
}
