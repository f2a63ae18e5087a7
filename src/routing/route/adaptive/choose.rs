//! Chooses a node by a weighted draw in which a node that is twice as good is far more likely.
//!
//! The best node is not simply taken: workers that see the same figures would all choose the same node, and
//! equally good nodes must share by weight.
//!
//! # Why small differences must not count
//!
//! The latency of a node depends on its share. A busy node has warm caches and running processes; a node with
//! few reads must wake a process for each, and its first answers load the catalog. Of three equal servers, the
//! busy one may answer in 0.2 ms and the others in 1 ms. A choice by this ratio confirms itself, until one node
//! has all reads. That is often the primary, which writes and `read_after_write` keep warm.
//!
//! These effects add a time that hardly depends on the statement. So a node loses reads only for the time
//! beyond three tolerances: [`SIMILAR_LATENCY_RATIO`], [`NEGLIGIBLE_MICROS`] and [`COLD_START_MICROS`].

use std::sync::atomic::Ordering;

use super::estimate::{ClassView, Concurrency, Estimate, NEGLIGIBLE_MICROS};
use super::layout::{EXPLORE_AGAIN, Model};
use super::settings::{AdaptiveSettings, Algorithm};
use super::{Score, StatementClass, slow_start};
use base::types::NodeId;

/// A node that may serve the statement.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Candidate {
    /// Its number.
    pub node: NodeId,
    /// Its weight: the share among equally good nodes, or among nodes without measurements.
    pub weight: f64,
    /// Replication delay relative to the threshold at which the node stops being a candidate, 0 to 1.
    pub relative_delay: f32,
}

/// The node that was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Choice {
    /// Its number.
    pub node: NodeId,
    /// True if it was chosen only to measure the node (exploration).
    pub explored: bool,
    /// True if the read gains so much from this node that its session should move there, even if that takes a wait for WAL
    /// positions.
    pub is_preferred: bool,
    /// One bit for each node that is far worse than the best one.
    far_worse: u128,
}

impl Choice {
    fn of(node: NodeId) -> Choice {
        Choice { node, explored: false, is_preferred: false, far_worse: 0 }
    }

    /// True if a node is so slow or faulty that sessions should leave it, even if the move has a cost.
    pub fn is_far_worse(&self, node: NodeId) -> bool {
        self.far_worse & node_bit(node) != 0
    }
}

fn node_bit(node: NodeId) -> u128 {
    1_u128.checked_shl(node as u32).unwrap_or(0)
}

/// Maximum number of candidates that are evaluated; of more, this many in a row from a random start.
const MAX_CANDIDATES: usize = 8;

/// Estimate for a candidate, and the resulting cost.
#[derive(Clone, Copy)]
struct Evaluation {
    is_known: bool,
    estimate: Estimate,
    weight: f32,
    relative_delay: f32,
    cost: f32,
    /// Part of all statements that the node gets at least, because of its slow start.
    minimum_share: f32,
}

impl Default for Evaluation {
    fn default() -> Evaluation {
        Evaluation {
            is_known: false,
            estimate: Estimate::default(),
            weight: 0.0,
            relative_delay: 0.0,
            cost: f32::INFINITY,
            minimum_share: 0.0,
        }
    }
}

/// Penalty of a node at full capacity, relative to an idle node of the same speed.
const LOAD_PENALTY: f32 = 0.2;
/// Penalty of each running statement, relative to an idle node, when a node is chosen for a skewed class.
const SKEWED_LOAD_PENALTY: f32 = 4.0;
/// Penalty of a standby close to the delay threshold, relative to one that is up to date.
///
/// It leaves the standby a tenth of its reads, so that it can catch up before it gets none.
const DELAY_PENALTY: f32 = 0.1;
/// Nodes that differ by no more than this factor count as equally fast.
const SIMILAR_LATENCY_RATIO: f32 = 1.5;
/// Time that all recent answers of a node together may have lost to cold caches, in microseconds.
const COLD_START_MICROS: f32 = 30_000.0;
/// A node with this multiple of the lowest cost is far worse.
const FAR_WORSE_RATIO: f32 = 4.0;
/// A node keeps its placed reads up to this multiple of the lowest cost, at which a draw would leave it a third of its share.
const PLACED_COST_RATIO: f32 = 1.05;
/// Statements that a fast node is assumed to run beyond its known capacity, until some have waited.
pub(super) const HEADROOM: f32 = 4.0;
/// Factor for the service time beyond the tolerances.
const EXCESS_FACTOR: f32 = 4.0;
/// Part of a single measurement that is attributed to chance.
const UNCERTAINTY: f32 = 0.4;
/// Part of its capacity that the emptiest node offers to long statements.
const LONG_STATEMENT_CAPACITY: f32 = 0.5;
/// Probability that a choice explores a node without recent measurements, if it may.
const EXPLORATION_PROBABILITY: f32 = 0.05;
/// Time without measurements after which a node may be explored, in microseconds.
const STALE_AFTER_MICROS: u64 = 500_000;

impl Model<'_> {
    /// Chooses among the candidates that hard limits have left; `None` if none has a weight above 0.
    ///
    /// `now` is in microseconds, of a monotonic clock that all workers share; `random` returns 64 random
    /// bits.
    pub fn choose(
        &self,
        settings: &AdaptiveSettings,
        candidates: &[Candidate],
        class: StatementClass,
        now: u64,
        random: &mut impl FnMut() -> u64,
    ) -> Option<Choice> {
        if let [] | [_] = candidates {
            return candidates.first().map(|candidate| Choice::of(candidate.node));
        }

        match settings.algorithm {
            Algorithm::WeightedRandom => draw(by_weight(candidates), random).map(Choice::of),
            Algorithm::LeastConnections => self.least_connections(candidates, random).map(Choice::of),
            Algorithm::PeakEwma => self.peak_ewma(settings, candidates, now, random).map(Choice::of),
            Algorithm::Adaptive => self.adaptive(settings, candidates, class, None, now, random),
        }
    }

    /// Like [`Model::choose`] with the algorithm `adaptive`, but takes the first candidate that is about as good as the best one.
    /// The cache placement has sorted them. A node that is warming up gets the read only if `part`, from 0 to 1, is below the
    /// part of its share that it may take.
    pub fn choose_first(
        &self,
        settings: &AdaptiveSettings,
        candidates: &[Candidate],
        class: StatementClass,
        part: f32,
        now: u64,
        random: &mut impl FnMut() -> u64,
    ) -> Option<Choice> {
        self.adaptive(settings, candidates, class, Some(part), now, random)
    }

    fn least_connections(
        &self,
        candidates: &[Candidate],
        random: &mut impl FnMut() -> u64,
    ) -> Option<NodeId> {
        let cost = |one: &Candidate| {
            let count = self.running(one.node).map_or(0.0, |running| Concurrency::of(&running).count());
            (f64::from(count) + 1.0) / one.weight.max(1e-9)
        };
        let least = candidates.iter().map(cost).fold(f64::INFINITY, f64::min);
        let is_least = |one: &&Candidate| cost(one) <= least;
        draw(candidates.iter().filter(is_least).map(|one| (one.node, one.weight as f32)), random)
    }

    fn peak_ewma(
        &self,
        settings: &AdaptiveSettings,
        candidates: &[Candidate],
        now: u64,
        random: &mut impl FnMut() -> u64,
    ) -> Option<NodeId> {
        let first = draw(by_weight(candidates), random)?;
        let Some(second) = draw(by_weight(candidates).filter(|(node, _)| *node != first), random) else {
            return Some(first);
        };
        let cost = |node| {
            let Some(learned) = self.measurements(node) else { return f32::INFINITY };
            let Some(running) = self.running(node) else { return f32::INFINITY };
            let (peak, _) = learned.peak_at(now, settings.time_constant);
            let health = self.health(&learned, now, settings.time_constant);
            (peak + 1.0) * (Concurrency::of(&running).count() + 1.0) / health.max(1e-6)
        };
        Some(if cost(second) < cost(first) { second } else { first })
    }

    fn adaptive(
        &self,
        settings: &AdaptiveSettings,
        candidates: &[Candidate],
        class: StatementClass,
        placed_part: Option<f32>,
        now: u64,
        random: &mut impl FnMut() -> u64,
    ) -> Option<Choice> {
        let mut class = self.class_view(class, now, settings.time_constant);
        // Misses make a class look skewed. Choosing by the number of running statements would scatter its reads, and keep it so.
        class.is_skewed &= placed_part.is_none();
        if unit(random()) < settings.exploration
            && !class.is_long
            && let Some(node) = self.node_to_explore(candidates, now, random)
        {
            return Some(Choice { explored: true, ..Choice::of(node) });
        }
        // With many candidates, evaluate a window that begins at a random one.
        let has_window = candidates.len() > MAX_CANDIDATES && placed_part.is_none();
        let begin = if has_window { random() as usize % candidates.len() } else { 0 };
        let (behind, before) =
            candidates.split_at_checked(begin).map_or((candidates, candidates), |(a, b)| (b, a));
        let window = || behind.iter().chain(before).take(MAX_CANDIDATES);
        let evaluations = self.evaluate(settings, window(), &class, now);
        let least = evaluations.iter().map(|one| one.cost).fold(f32::INFINITY, f32::min);
        let shares = shares(&evaluations, least);
        let far_worse = window()
            .zip(&evaluations)
            .filter(|(_, evaluation)| {
                evaluation.cost > FAR_WORSE_RATIO * least && evaluation.minimum_share == 0.0
            })
            .fold(0, |bits, (one, _)| bits | node_bit(one.node));
        let placed =
            placed_part.and_then(|part| candidates.get(first_acceptable(&evaluations, least, part)?));
        if let Some(one) = placed {
            return Some(Choice { far_worse, is_preferred: true, ..Choice::of(one.node) });
        }
        draw(window().map(|one| one.node).zip(shares), random)
            .map(|node| Choice { far_worse, ..Choice::of(node) })
    }

    /// Returns a node without recent measurements to explore, drawn by weight.
    ///
    /// Drawing by weight gives a bad node no more of these statements than any other. A node is explored at
    /// once if the last exploration found it much better than expected, otherwise rarely, so that slow
    /// answers stay rare.
    fn node_to_explore(
        &self,
        candidates: &[Candidate],
        now: u64,
        random: &mut impl FnMut() -> u64,
    ) -> Option<NodeId> {
        let node = draw(by_weight(candidates), random)?;
        let running = self.running(node)?;
        let last_exploration = running.last_exploration.load(Ordering::Relaxed);
        let mut is_stale = || {
            let last_activity = running.last_end.load(Ordering::Relaxed).max(last_exploration);
            now.saturating_sub(last_activity) > STALE_AFTER_MICROS && unit(random()) < EXPLORATION_PROBABILITY
        };
        let is_wanted = last_exploration == EXPLORE_AGAIN || is_stale();
        let claim_exploration = || {
            running.last_exploration.compare_exchange(
                last_exploration,
                now,
                Ordering::Relaxed,
                Ordering::Relaxed,
            )
        };
        (is_wanted && claim_exploration().is_ok()).then_some(node)
    }

    /// Evaluates the candidates, in the order given.
    ///
    /// The cost is the expected time in microseconds, increased by errors, load and replication delay.
    fn evaluate<'c>(
        &self,
        settings: &AdaptiveSettings,
        candidates: impl Iterator<Item = &'c Candidate>,
        class: &ClassView,
        now: u64,
    ) -> [Evaluation; MAX_CANDIDATES] {
        let mut evaluations = [Evaluation::default(); MAX_CANDIDATES];
        let mut number = 0.0_f32;
        let mut inverse_capacities = 0.0;
        let mut total_weight = 0.0;
        let mut has_long_statements = class.is_long;
        let mut fastest = f32::INFINITY;
        for (to, one) in evaluations.iter_mut().zip(candidates) {
            to.is_known = self.estimate(settings, class, one.node, now, &mut to.estimate);
            to.weight = one.weight as f32;
            to.relative_delay = one.relative_delay;
            if to.is_known {
                number += 1.0;
                total_weight += to.weight;
                has_long_statements |= to.estimate.concurrency.long > 0.0;
                inverse_capacities += 1.0 / to.estimate.capacity;
                fastest = fastest.min(to.estimate.service * to.estimate.slowdown);
            }
        }
        let usual_capacity = number / inverse_capacities.max(1e-6);
        let are_similar = are_similar(&evaluations);
        for one in evaluations.iter_mut().filter(|one| one.is_known) {
            let share_by_weight = one.weight / total_weight.max(f32::MIN_POSITIVE);
            let estimate = &mut one.estimate;
            // A node on which no statement has waited yet has at least the usual capacity.
            if estimate.capacity < usual_capacity * estimate.warm
                && !estimate.is_saturated(now, settings.time_constant)
            {
                estimate.set_capacity(usual_capacity * estimate.warm);
            }
            estimate.comparable_time = comparable_time(estimate, fastest);
            one.minimum_share =
                share_by_weight * slow_start::minimum_part(estimate, fastest, one.relative_delay);
            // Among statements of a skewed class, those that are still running are mostly the expensive ones. Their
            // number then says more than a waiting time that is derived from means, so it counts as in least connections.
            // Long statements of other classes can be recognised, and the waiting time is needed to avoid them.
            if class.is_skewed && !has_long_statements {
                estimate.wait = 0.0;
                estimate.load_penalty =
                    SKEWED_LOAD_PENALTY * estimate.concurrency.count() / (share_by_weight * number).max(1e-6);
                continue;
            }
            let mut load = estimate.concurrency.count();
            // Otherwise a node could not grow into its weight: its known capacity reflects the share that it had so far.
            if are_similar
                && !class.is_long
                && estimate.concurrency.long == 0.0
                && !estimate.is_clearly_saturated(now, settings.time_constant)
            {
                estimate.set_capacity(estimate.capacity + HEADROOM * estimate.warm);
                load = (load - HEADROOM).max(0.0);
            }
            estimate.load_penalty = LOAD_PENALTY * load / (usual_capacity * estimate.warm);
        }
        if class.is_long
            && let Some(estimate) = least_loaded(&mut evaluations)
        {
            estimate.set_capacity(estimate.capacity * LONG_STATEMENT_CAPACITY);
        }
        let known = evaluations.iter().filter(|one| one.is_known);
        let shortest = known.map(|one| loaded_time(settings, &one.estimate)).fold(f32::INFINITY, f32::min);
        for one in evaluations.iter_mut().filter(|one| one.is_known) {
            one.cost =
                cost_of(settings, &one.estimate, shortest) * (1.0 + DELAY_PENALTY * one.relative_delay);
        }
        evaluations
    }

    /// Returns the model's scores for the candidates (at most the first 8), to explain a choice.
    pub fn scores(
        &self,
        settings: &AdaptiveSettings,
        candidates: &[Candidate],
        class: StatementClass,
        now: u64,
    ) -> Vec<Score> {
        let class = self.class_view(class, now, settings.time_constant);
        let evaluations = self.evaluate(settings, candidates.iter(), &class, now);
        let least = evaluations.iter().map(|one| one.cost).fold(f32::INFINITY, f32::min);
        let shares = shares(&evaluations, least).map(f64::from);
        let all: f64 = shares.iter().sum();
        let score =
            |((one, Evaluation { estimate, cost, .. }), share): ((&Candidate, &Evaluation), f64)| Score {
                node: one.node,
                score: f64::from(*cost),
                latency_micros: f64::from(estimate.latency()),
                in_flight: estimate.concurrency.count() as u64,
                capacity: f64::from(estimate.capacity),
                health: f64::from(estimate.health),
                error_rate: self.error_rate(settings, one.node, now),
                warm: f64::from(estimate.warm),
                share: share / all.max(f64::MIN_POSITIVE),
            };
        let evaluated = candidates.iter().zip(&evaluations).zip(shares);
        evaluated.filter(|((_, evaluation), _)| evaluation.is_known).map(score).collect()
    }
}

/// Returns the position of the first candidate that may take a placed read; see [`Model::choose_first`].
fn first_acceptable(evaluations: &[Evaluation], least: f32, part: f32) -> Option<usize> {
    let total_weight: f32 = evaluations.iter().map(|one| one.weight).sum();
    evaluations.iter().position(|one| {
        if one.cost <= PLACED_COST_RATIO * least {
            part < one.estimate.warm
        } else {
            part * one.weight < one.minimum_share * total_weight
        }
    })
}

/// Returns the shares with which the candidates are drawn, in any unit; `least`: the lowest cost of all.
fn shares(evaluations: &[Evaluation; MAX_CANDIDATES], least: f32) -> [f32; MAX_CANDIDATES] {
    let mut shares = [0.0; MAX_CANDIDATES];
    for (share, one) in shares.iter_mut().zip(evaluations).filter(|(_, one)| one.is_known) {
        *share = one.weight * one.estimate.warm * power_24(least / one.cost);
    }
    if evaluations.iter().all(|one| one.minimum_share == 0.0) {
        return shares;
    }
    // The nodes below their minimum get exactly that minimum, and the others divide the rest.
    let total: f32 = shares.iter().sum();
    let is_too_low = |share: f32, one: &Evaluation| share < one.minimum_share * total;
    let mut rest = 1.0;
    let mut total_of_others = 0.0;
    for (share, one) in shares.iter().zip(evaluations) {
        if is_too_low(*share, one) {
            rest -= one.minimum_share;
        } else {
            total_of_others += share;
        }
    }
    for (share, one) in shares.iter_mut().zip(evaluations) {
        if is_too_low(*share, one) {
            *share = one.minimum_share * total_of_others / rest;
        }
    }
    shares
}

/// Returns the candidate with the most capacity free of long statements.
///
/// Half of its capacity is kept for short statements.
fn least_loaded(evaluations: &mut [Evaluation; MAX_CANDIDATES]) -> Option<&mut Estimate> {
    let free = |estimate: &Estimate| estimate.capacity - estimate.concurrency.long;
    let known = evaluations.iter_mut().filter(|one| one.is_known).map(|one| &mut one.estimate);
    known.max_by(|a, b| free(a).total_cmp(&free(b)))
}

/// True if chance and the tolerances can explain all differences between the service times.
fn are_similar(evaluations: &[Evaluation]) -> bool {
    let mut fastest = f32::INFINITY;
    let mut slowest = 0.0_f32;
    for Evaluation { estimate, .. } in evaluations.iter().filter(|one| one.is_known) {
        let time = estimate.service * estimate.slowdown;
        let chance = 1.0 + UNCERTAINTY / (estimate.samples + 1.0).sqrt();
        fastest = fastest.min(time * chance);
        slowest = slowest.max(time / chance);
    }
    slowest <= SIMILAR_LATENCY_RATIO * fastest
}

/// Returns the service time of a node, or `fastest` if it is similar. A clearly slower node gets no discount.
fn comparable_time(estimate: &Estimate, fastest: f32) -> f32 {
    let time = estimate.service * estimate.slowdown;
    let excess = time - COLD_START_MICROS / (estimate.samples + 1.0) - SIMILAR_LATENCY_RATIO * fastest;
    (fastest + EXCESS_FACTOR * excess.max(0.0)).min(time)
}

/// Returns the expected time in microseconds, increased by the load.
fn loaded_time(settings: &AdaptiveSettings, estimate: &Estimate) -> f32 {
    (estimate.comparable_time + estimate.wait + estimate.overdue_time) * load_factor(settings, estimate)
}

/// Returns the penalty for running statements; 1 for an idle node.
fn load_factor(settings: &AdaptiveSettings, estimate: &Estimate) -> f32 {
    power(1.0 + estimate.load_penalty, settings.powers.load)
}

/// Returns the cost of a node; `shortest`: the lowest [`loaded_time`] of all candidates.
fn cost_of(settings: &AdaptiveSettings, estimate: &Estimate, shortest: f32) -> f32 {
    let time = loaded_time(settings, estimate).max(shortest + NEGLIGIBLE_MICROS);
    let health = estimate.health.max(1e-6);
    let mut cost = power(time, settings.powers.latency);
    if settings.powers.latency < 1.0 {
        // `time` contains the load. A lower weight of the response time must not lower `ai_load_weight` as well.
        cost *= power(load_factor(settings, estimate), 1.0 - settings.powers.latency);
    }
    (cost / power(health * health, settings.powers.health)).clamp(1e-6, 1e30)
}

/// Raises `base` to a power; fast for the default power 1.
fn power(base: f32, power: f32) -> f32 {
    if power == 1.0 { base } else { base.powf(power) }
}

/// Draws a node by its share; nodes with a share of 0 or less are never drawn.
fn draw(
    shares: impl Iterator<Item = (NodeId, f32)> + Clone,
    random: &mut impl FnMut() -> u64,
) -> Option<NodeId> {
    let total: f32 = shares.clone().map(|(_, share)| share.max(0.0)).sum();
    let mut left = unit(random()) * total;
    let mut last = None;
    for (node, share) in shares.filter(|(_, share)| *share > 0.0) {
        last = Some(node);
        if left < share {
            break;
        }
        left -= share;
    }
    // Rounding can leave a small remainder after the last node, which then gets it.
    last
}

/// Candidates with their weights.
fn by_weight(candidates: &[Candidate]) -> impl Iterator<Item = (NodeId, f32)> + Clone {
    candidates.iter().map(|one| (one.node, one.weight as f32))
}

/// Returns the 24th power of a ratio: it makes the better of two nodes much more likely.
fn power_24(ratio: f32) -> f32 {
    let third = ratio * ratio * ratio;
    let sixth = third * third;
    let twelfth = sixth * sixth;
    twelfth * twelfth
}

/// Converts 64 random bits to a number in 0..1.
fn unit(bits: u64) -> f32 {
    (bits >> 40) as f32 / (1_u64 << 24) as f32
}
