//! Estimates the latency of a statement on a node from service time, waiting time and errors.

use std::sync::atomic::{AtomicU64, Ordering};

use super::StatementClass;
use super::decaying_mean::Mean;
use super::layout::{ClassSlot, Model, NodeMeasurements, Running, count, counts};
use super::settings::AdaptiveSettings;
use super::slow_start;
use base::types::NodeId;

/// Difference in latency that caches, batches and the scheduler cause between equal nodes, in microseconds.
pub(super) const NEGLIGIBLE_MICROS: f32 = 2000.0;
/// Cost of a class without measurements, in microseconds.
const UNKNOWN_COST: f32 = 1000.0;
/// Weight in samples of an estimate from the node's general speed, against measurements of the class.
const PRIOR_WEIGHT: f32 = 8.0;
/// Number of standard errors by which a change must differ from chance.
const SIGNIFICANCE: f32 = 2.0;
/// Weight in samples of the assumption that a node has no errors.
const ERROR_PRIOR_WEIGHT: f32 = 2.0;
/// Mean number of waiting statements above which the capacity counts as measured.
const SATURATION_THRESHOLD: f32 = 0.3;
/// Time without an answer that is normal, as a multiple of the node's longest expected statement.
const OVERDUE_FACTOR: f32 = 3.0;
/// A class is long if its cost is this multiple of the typical cost.
pub(super) const LONG_COST_RATIO: f32 = 8.0;
/// A class is skewed if more than this part of its statements are outliers.
///
/// With exponentially distributed times, that part is below 0.01.
const SKEWED_PART: f32 = 0.02;
/// Weight in samples of the assumption that a class has no outliers. A single one must not make it skewed.
const OUTLIER_PRIOR_WEIGHT: f32 = 40.0;
/// Number of samples of a skewed class that say as much about a node as one sample of another class.
const SKEWED_NOISE: f32 = 16.0;
/// Time until a node that came back has its full capacity, in microseconds.
const WARM_UP: f32 = 3_000_000.0;
/// Part of its capacity with which such a node begins.
const WARM_UP_START: f32 = 0.1;

/// Measurements of a class, independent of the node.
pub(super) struct ClassView<'a> {
    /// The class's own slot, or its group's slot.
    pub(super) slot: Option<ClassSlot<'a>>,
    /// Mean cost on all nodes, in microseconds.
    pub(super) cost: f32,
    /// True if the cost was measured, for the class or its group.
    pub(super) is_known: bool,
    /// True if the class takes much longer than typical statements.
    pub(super) is_long: bool,
    /// True if a few statements of the class take most of its time, as when the cost depends on the values.
    ///
    /// If 93 % take 10 ms and 7 % take 400 ms, the mean of 37 ms describes none of them. A node that happens to get a few
    /// expensive ones would seem slow, and the mean would not tell how long a running statement still needs.
    pub(super) is_skewed: bool,
    /// True for a whole session instead of a statement: it lasts longer than the current load of the nodes.
    pub(super) is_session: bool,
}

impl ClassView<'_> {
    /// Returns how many samples of this class count as one when nodes are compared.
    #[inline(always)]
    pub(super) fn noise(&self) -> f32 {
        if self.is_skewed { SKEWED_NOISE } else { 1.0 }
    }
}

/// Current estimate for a class on a node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Estimate {
    /// Service time without waiting, in microseconds.
    pub(super) service: f32,
    /// Number of recent measurements behind the service times of the node, of all classes.
    pub(super) samples: f32,
    /// Waiting time behind other statements, in microseconds.
    pub(super) wait: f32,
    /// Time without an answer from the busy node beyond the normal time, in microseconds.
    pub(super) overdue_time: f32,
    /// Current latency relative to the expected one: above 1 if the node has become slower.
    pub(super) slowdown: f32,
    /// Capacity: number of statements that the node runs at once before they get slower.
    pub(super) capacity: f32,
    /// Mean number of statements above the capacity, as the encoded word of a mean.
    excess: u64,
    /// Current service time, equal for nodes with insignificant differences; set by comparison.
    pub(super) comparable_time: f32,
    /// Penalty for the running statements, 0 for an idle node; set by comparison.
    pub(super) load_penalty: f32,
    /// Part of its share by weight that the slow start offers the node; 0 outside of a slow start.
    pub(super) slow_start: f32,
    /// Available part of the capacity of a node that came back recently, 0 to 1.
    pub(super) warm: f32,
    /// 1 without errors, towards 0 with errors only.
    pub(super) health: f32,
    /// Running statements.
    pub(super) concurrency: Concurrency,
}

impl Estimate {
    /// Expected latency in microseconds.
    pub(super) fn latency(&self) -> f32 {
        self.service * self.slowdown + self.wait + self.overdue_time
    }

    /// True if statements have waited for each other on the node, so that its capacity limit is known.
    #[inline(always)]
    pub(super) fn is_saturated(&self, now: u64, time_constant: f32) -> bool {
        Mean::decode(self.excess).with_prior(0.0, PRIOR_WEIGHT, now, time_constant) > SATURATION_THRESHOLD
    }

    /// True if statements have waited longer than the variation of their own times can explain.
    #[inline(always)]
    pub(super) fn is_clearly_saturated(&self, now: u64, time_constant: f32) -> bool {
        let excess = Mean::decode(self.excess);
        let mean = excess.with_prior(0.0, PRIOR_WEIGHT, now, time_constant);
        (mean - SATURATION_THRESHOLD) * excess.weight_at(now, time_constant).sqrt()
            > SIGNIFICANCE * self.capacity
    }

    /// Sets the capacity and the resulting waiting time.
    #[inline(always)]
    pub(super) fn set_capacity(&mut self, capacity: f32) {
        self.capacity = capacity.max(1.0);
        self.wait = self.concurrency.wait(self.capacity);
    }
}

/// Running statements of a node: number and mean cost (in microseconds) of short and long ones.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Concurrency {
    pub(super) short: f32,
    pub(super) long: f32,
    pub(super) mean_short_cost: f32,
    pub(super) mean_long_cost: f32,
}

impl Concurrency {
    #[inline(always)]
    pub(super) fn of(running: &Running) -> Concurrency {
        let (short, long) = counts(running.counts);
        let each = |work: &AtomicU64, number: u32| match number {
            0 => 0.0,
            _ => (count(work) as f32 / number as f32).max(1.0),
        };
        let mean_short_cost = each(running.short_work, short);
        let mean_long_cost = each(running.long_work, long);
        Concurrency { short: short as f32, long: long as f32, mean_short_cost, mean_long_cost }
    }

    #[inline(always)]
    pub(super) fn count(&self) -> f32 {
        self.short + self.long
    }

    /// Returns the same mix of statements, limited to this number.
    fn at_most(self, number: f32) -> Concurrency {
        let part = (number / self.count().max(1.0)).min(1.0);
        Concurrency { short: self.short * part, long: self.long * part, ..self }
    }

    /// Returns how many statements end per microsecond if `room` run at once, the long ones first.
    #[inline(always)]
    pub(super) fn completion_rate(&self, capacity: f32) -> f32 {
        let long = capacity.min(self.long);
        let rate = |number: f32, each: f32| if each > 0.0 { number / each } else { 0.0 };
        rate(capacity - long, self.mean_short_cost) + rate(long, self.mean_long_cost)
    }

    /// Returns how long another statement waits for its turn if `room` run at once, in microseconds.
    #[inline(always)]
    pub(super) fn wait(&self, capacity: f32) -> f32 {
        let ahead = self.count() + 1.0 - capacity;
        if ahead <= 0.0 { 0.0 } else { (ahead / self.completion_rate(capacity).max(1e-9)).min(1e12) }
    }

    /// Returns the expected time of the longest running statement.
    #[inline(always)]
    fn longest(&self) -> f32 {
        self.mean_short_cost.max(self.mean_long_cost)
    }
}

impl<'a> Model<'a> {
    pub(super) fn class_view(&self, class: StatementClass, now: u64, time_constant: f32) -> ClassView<'a> {
        let own = self.own_slot(class).filter(|place| Mean::load(place.overall).weight > 0.0);
        let slot = own.or_else(|| self.group_slot(class));
        let known = slot.as_ref().map(|place| Mean::load(place.overall)).filter(|mean| mean.weight > 0.0);
        let typical = Mean::load(self.typical());
        let usual =
            if typical.weight_at(now, time_constant) > 0.0 { typical.mean.exp2() } else { UNKNOWN_COST };
        let cost = known.map_or(usual, |mean| mean.mean).clamp(1.0, 1e10);
        let is_skewed = slot.as_ref().is_some_and(|place| {
            let part = Mean::load(place.outliers);
            part.mean > SKEWED_PART
                && part.with_prior(0.0, OUTLIER_PRIOR_WEIGHT, now, time_constant) > SKEWED_PART
        });
        ClassView {
            slot,
            is_skewed,
            cost,
            is_known: known.is_some(),
            is_long: cost > LONG_COST_RATIO * usual,
            is_session: class.key == 0,
        }
    }

    /// Writes the estimate for a class on a node; returns false if the node does not exist.
    #[inline(always)]
    pub(super) fn estimate(
        &self,
        settings: &AdaptiveSettings,
        class: &ClassView,
        node: NodeId,
        now: u64,
        to: &mut Estimate,
    ) -> bool {
        let Some(running) = self.running(node) else { return false };
        let Some(measurements) = self.measurements(node) else { return false };
        let time_constant = settings.time_constant;
        let short_time_constant = settings.short_time_constant();
        to.service = self.service(class, node, &measurements, now, time_constant);
        to.slowdown = significant_factor(Mean::load(measurements.recent_slowdown), now, short_time_constant);
        to.samples = Mean::load(measurements.relative_latency).weight_at(now, time_constant);
        let returned_at = measurements.returned_at.load(Ordering::Relaxed);
        to.warm = warm(returned_at, now);
        to.slow_start = slow_start::offered_part(returned_at, now);
        to.concurrency = Concurrency::of(&running);
        if class.is_session {
            let usual = Mean::load(measurements.mean_concurrency);
            to.concurrency =
                if usual.weight > 0.0 { to.concurrency.at_most(usual.mean) } else { to.concurrency };
        }
        to.overdue_time = 0.0;
        if to.concurrency.count() > 0.0 {
            let last_activity =
                running.last_end.load(Ordering::Relaxed).max(running.busy_since.load(Ordering::Relaxed));
            let silent = now.saturating_sub(last_activity) as f32;
            let normal = OVERDUE_FACTOR * class.noise() * to.concurrency.longest().max(to.service);
            to.overdue_time = (silent - normal).max(0.0);
        }
        to.health = self.health(&measurements, now, time_constant);
        to.excess = measurements.excess.load(Ordering::Relaxed);
        to.set_capacity(capacity(&measurements) * to.warm);
        to.comparable_time = to.service * to.slowdown;
        true
    }

    /// Returns 1 for a node without errors, towards 0 for one with errors only.
    #[inline(always)]
    pub(super) fn health(&self, measurements: &NodeMeasurements, now: u64, time_constant: f32) -> f32 {
        let errors = Mean::load(measurements.errors);
        if errors.mean < 1e-4 {
            return 1.0;
        }
        let successes = 1.0 - errors.with_prior(0.0, ERROR_PRIOR_WEIGHT, now, time_constant / 2.0).min(1.0);
        match measurements.consecutive_errors.load(Ordering::Relaxed) {
            0 => successes,
            streak => {
                // The streak must fade: an avoided node has no success that ends it.
                let recent = errors.mean * errors.weight_at(now, time_constant / 2.0);
                successes * (-recent.min(streak.min(20) as f32)).exp2()
            }
        }
    }

    /// Returns the service time of a class on a node, without waiting.
    #[inline(always)]
    pub(super) fn service(
        &self,
        class: &ClassView,
        node: NodeId,
        measurements: &NodeMeasurements,
        now: u64,
        time_constant: f32,
    ) -> f32 {
        let relative_latency =
            Mean::load(measurements.relative_latency).with_prior(1.0, PRIOR_WEIGHT, now, time_constant);
        let seen =
            class.slot.as_ref().and_then(|place| place.on.get(node)).map(Mean::load).unwrap_or_default();
        let weight = seen.weight_at(now, time_constant) / class.noise();
        let known =
            (seen.mean * weight + class.cost * relative_latency * PRIOR_WEIGHT) / (weight + PRIOR_WEIGHT);
        known.max(1.0)
    }
}

/// Returns the factor reduced by its statistical uncertainty; 1 if the difference is not significant.
#[inline(always)]
pub(super) fn significant_factor(factor: Mean, now: u64, time_constant: f32) -> f32 {
    let weight = factor.weight_at(now, time_constant);
    let seen = (factor.mean - 1.0) * weight;
    // Shortcut without divisions for the cases in which the code below returns 1.
    if factor.mean >= 1.0 && seen * seen <= SIGNIFICANCE * SIGNIFICANCE * (weight + 1.0) {
        return 1.0;
    }
    let mean = (seen + weight + 1.0) / (weight + 1.0);
    let chance = SIGNIFICANCE / (weight + 1.0).sqrt();
    if mean >= 1.0 { (mean - chance).max(1.0) } else { 1.0 / (1.0 / mean.max(1e-3) - chance).max(1.0) }
}

/// Returns the capacity of a node: statements that run at once without waiting; 1 if unknown.
#[inline(always)]
pub(super) fn capacity(measurements: &NodeMeasurements) -> f32 {
    Mean::load(measurements.capacity).mean.clamp(1.0, 1e6)
}

#[inline(always)]
fn warm(returned_at: u64, now: u64) -> f32 {
    if returned_at == 0 {
        return 1.0;
    }
    let part = now.saturating_sub(returned_at) as f32 / WARM_UP;
    (WARM_UP_START + (1.0 - WARM_UP_START) * part).min(1.0)
}
