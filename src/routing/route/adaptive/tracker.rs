//! Tracks running statements, and learns from their latency and errors when they end.

use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};

use foldhash::fast::FixedState;

use super::decaying_mean::{Mean, add_sample};
use super::estimate::{Concurrency, NEGLIGIBLE_MICROS, capacity, significant_factor};
use super::layout::{ClassSlot, EXPLORE_AGAIN, Model, NodeMeasurements, ONE_LONG, Row, add, count};
use super::settings::AdaptiveSettings;
use super::{Outcome, StatementClass, slow_start};
use base::types::NodeId;

/// Maximum ratio of measured to expected latency that a single statement can report.
const MAX_LATENCY_RATIO: f32 = 64.0;
/// A mean with fewer samples also accepts statements that have waited.
const MIN_SAMPLES: f32 = 5.0;
/// Part of the old measurements dropped with each sample if the latency has at least doubled or halved.
const FORGET_CHANGED: f32 = 0.05;
/// An exploration with a latency below this part of the expected one is repeated at once.
const EXPLORE_AGAIN_RATIO: f32 = 0.25;

/// Recent statements of a node above which it learns from only one in `BUSY_STRIDE` of the usual ones.
const BUSY_SAMPLES: f32 = 256.0;
const BUSY_STRIDE: u8 = 4;

/// A statement is an outlier if it takes this multiple of the mean latency of its class on its node.
const OUTLIER_RATIO: f32 = 5.0;

/// How the node of a statement was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChoiceReason {
    /// Not by the model: only one node was possible, or another rule decided.
    Given,
    /// By the model.
    Chosen,
    /// By the model, only to measure the node.
    Explored,
}

/// A running statement; the worker keeps it and passes it to [`Model::end`] or [`Model::abandon`].
#[derive(Clone, Copy, Debug, PartialEq)]
#[must_use = "without end() or abandon() the statement counts as running forever"]
pub struct RunningStatement {
    node: NodeId,
    class: StatementClass,
    /// Expected cost that was added to the node's work, in microseconds.
    cost: u32,
    /// True if it was sent only to measure the node.
    explored: bool,
    /// True if the model has chosen its node, so that it is a read.
    is_balanced: bool,
    /// True if it counts as a long statement.
    is_long: bool,
    /// True if its class has enough samples on this node to do without this one.
    is_well_known: bool,
    /// Statements that were running on the node before it.
    concurrency: Concurrency,
}

impl RunningStatement {
    /// Returns the node that runs it.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns its increment in a word of counts.
    fn count_increment(&self) -> u64 {
        if self.is_long { ONE_LONG } else { 1 }
    }
}

/// The latency of a successful statement in microseconds, and the number of statements that it stands for.
#[derive(Clone, Copy)]
struct Sample {
    latency: f32,
    count: f32,
}

impl Model<'_> {
    /// Records that this worker has sent a statement to a node.
    pub fn begin(
        &self,
        settings: &AdaptiveSettings,
        worker: usize,
        node: NodeId,
        class: StatementClass,
        why: ChoiceReason,
        now: u64,
    ) -> RunningStatement {
        let known = self.class_view(class, now, settings.time_constant);
        let cost = match self.measurements(node) {
            // The capacity is derived from these costs, and decides whether the node has a queue. With the cost that the
            // class has on warm nodes, the normal variation of a cold node's times would look like a long queue.
            Some(it) if slow_start::offered_part(it.returned_at.load(Ordering::Relaxed), now) > 0.0 => {
                self.service(&known, node, &it, now, settings.time_constant)
            }
            _ => known.cost,
        };
        let cost = cost.min(4e9) as u32;
        let is_long = known.is_long;
        let explored = why == ChoiceReason::Explored;
        let on_node = known.slot.as_ref().and_then(|slot| slot.on.get(node));
        let is_well_known = on_node.is_some_and(|word| Mean::load(word).weight >= BUSY_SAMPLES);
        let mut statement = RunningStatement {
            node,
            class,
            cost,
            explored,
            is_balanced: why != ChoiceReason::Given,
            is_long,
            is_well_known,
            concurrency: Concurrency::default(),
        };
        let Some(row) = self.row(worker, node) else { return statement };
        let Some(running) = self.running(node) else { return statement };
        add(row.counts, statement.count_increment());
        add(if is_long { row.long_work } else { row.short_work }, u64::from(cost));
        add(row.total, 1);
        match why {
            ChoiceReason::Given => {}
            ChoiceReason::Chosen => add(row.chosen, 1),
            ChoiceReason::Explored => {
                add(row.chosen, 1);
                add(row.explored, 1);
            }
        }
        statement.concurrency = Concurrency::of(&running);
        running.counts.fetch_add(statement.count_increment(), Ordering::Relaxed);
        let work = if is_long { running.long_work } else { running.short_work };
        work.fetch_add(u64::from(cost), Ordering::Relaxed);
        if statement.concurrency.count() == 0.0 {
            running.busy_since.store(now, Ordering::Relaxed);
        }
        statement
    }

    /// Removes a running statement without learning from it: the client disconnected, or it was never sent.
    pub fn abandon(&self, worker: usize, statement: RunningStatement) {
        let Some(row) = self.row(worker, statement.node) else { return };
        let Some(running) = self.running(statement.node) else { return };
        let cost = u64::from(statement.cost);
        let (own, work) = if statement.is_long {
            (row.long_work, running.long_work)
        } else {
            (row.short_work, running.short_work)
        };
        add(row.counts, statement.count_increment().wrapping_neg());
        add(own, cost.wrapping_neg());
        running.counts.fetch_sub(statement.count_increment(), Ordering::Relaxed);
        work.fetch_sub(cost, Ordering::Relaxed);
    }

    /// Records the end of a statement after this many microseconds, and learns from it.
    pub fn end(
        &self,
        settings: &AdaptiveSettings,
        worker: usize,
        statement: RunningStatement,
        latency_micros: u64,
        outcome: Outcome,
        now: u64,
    ) {
        self.abandon(worker, statement);
        if let Some(row) = self.row(worker, statement.node) {
            add(if outcome == Outcome::Ok { row.ok } else { row.failed }, 1);
        }
        self.observe(settings, statement, latency_micros, outcome, now);
    }

    fn observe(
        &self,
        settings: &AdaptiveSettings,
        statement: RunningStatement,
        latency: u64,
        outcome: Outcome,
        now: u64,
    ) {
        let Some(measurements) = self.measurements(statement.node) else { return };
        let Some(running) = self.running(statement.node) else { return };
        running.last_end.fetch_max(now, Ordering::Relaxed);
        let errors = |bad: f32, weight: f32| {
            add_sample(measurements.errors, bad, weight, 1.0, now, settings.time_constant / 2.0)
        };
        match outcome {
            // The time until an error says nothing about the latency of a success.
            Outcome::Error => errors(1.0, 1.0),
            Outcome::Lost => errors(1.0, 2.0),
            Outcome::Ok => {
                let was_failing = measurements.consecutive_errors.swap(0, Ordering::Relaxed) > 0;
                if was_failing && statement.explored {
                    running.last_exploration.store(EXPLORE_AGAIN, Ordering::Relaxed);
                }
                let latency = (latency as f32).max(1.0);
                match measurements.peak_at(now, settings.time_constant) {
                    (peak, _) if latency > peak => {
                        add_sample(measurements.peak, latency, 1.0, 0.0, now, settings.time_constant)
                    }
                    (_, left) => {
                        add_sample(measurements.peak, latency, 1.0 - left, 1.0, now, settings.time_constant)
                    }
                }
                if let Some(count) = sample_count(settings, statement, &measurements, now) {
                    errors(0.0, count);
                    self.learn(settings, statement, &measurements, Sample { latency, count }, now);
                }
            }
        }
        if outcome != Outcome::Ok {
            measurements.consecutive_errors.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Updates the measurements after a successful statement.
    fn learn(
        &self,
        settings: &AdaptiveSettings,
        statement: RunningStatement,
        measurements: &NodeMeasurements,
        sample: Sample,
        now: u64,
    ) {
        let Sample { latency, count } = sample;
        let time_constant = settings.time_constant;
        let short_time_constant = settings.short_time_constant();
        let class = self.class_view(statement.class, now, time_constant);
        let capacity = capacity(measurements);
        let service = self.service(&class, statement.node, measurements, now, time_constant);
        let concurrency = statement.concurrency.count() + 1.0;
        let waited = statement.concurrency.wait(capacity);
        // Without measurements of the class there is no expected latency to compare with.
        let latency_ratio = if class.is_known { ratio(latency, service + waited) } else { 1.0 };
        let node_weight = count / class.noise();
        add_sample(measurements.recent_slowdown, latency_ratio, node_weight, 1.0, now, short_time_constant);
        if concurrency >= capacity {
            self.learn_capacity(measurements, &statement.concurrency, sample, service, now, time_constant);
        }
        // Older measurements count less if the node has changed.
        let slowdown = significant_factor(Mean::load(measurements.recent_slowdown), now, short_time_constant);
        if slowdown < 1.0 {
            // The node has become faster, so the reason for waiting may be gone.
            measurements.excess.store(0, Ordering::Relaxed);
        }
        let keep = 1.0 - count * FORGET_CHANGED * (slowdown.max(1.0 / slowdown) - 1.0).min(1.0);
        // Latency that includes waiting is used only if there are hardly any other samples.
        let is_clear = concurrency <= capacity;
        let learn = |word: &AtomicU64, sample: f32, weight: f32, keep: f32| {
            if is_clear || Mean::load(word).weight_at(now, time_constant) < MIN_SAMPLES {
                add_sample(word, sample, weight, keep, now, time_constant);
            }
        };
        if class.is_known {
            learn(measurements.relative_latency, ratio(latency, class.cost), node_weight, keep);
        }
        let learn_class = |slot: &ClassSlot| {
            learn(slot.overall, latency, count, 1.0);
            if let Some(on) = slot.on.get(statement.node) {
                // The mean of this node is the measure, so that a slow node does not make the class look skewed.
                let on_node = Mean::load(on);
                if on_node.weight > 0.0 {
                    let is_outlier = ratio(latency, on_node.mean + waited) > OUTLIER_RATIO;
                    add_sample(slot.outliers, f32::from(is_outlier), count, 1.0, now, time_constant);
                }
                learn(on, latency, count, keep);
            }
        };
        let own = self.claim_slot(statement.class, now, time_constant);
        let is_rare = own.as_ref().is_none_or(|slot| Mean::load(slot.overall).weight < MIN_SAMPLES);
        if let Some(slot) = &own {
            learn_class(slot);
            if statement.is_balanced {
                measurements.note_read(statement.class, latency);
            }
        }
        if is_rare && let Some(slot) = self.group_slot(statement.class) {
            learn_class(&slot);
        }
        add_sample(self.typical(), class.cost.log2(), count, 1.0, now, time_constant);
        add_sample(measurements.latency, latency, count, 1.0, now, time_constant);
        add_sample(measurements.mean_concurrency, concurrency, count, 1.0, now, time_constant);
        // The node may be avoided only for the first answers of many new connections.
        let is_usual_again = latency < (class.cost + NEGLIGIBLE_MICROS).min(service - NEGLIGIBLE_MICROS);
        if statement.explored
            && (latency_ratio < EXPLORE_AGAIN_RATIO || is_usual_again)
            && let Some(running) = self.running(statement.node)
        {
            running.last_exploration.store(EXPLORE_AGAIN, Ordering::Relaxed);
        }
    }

    /// Updates the capacity of the node after a statement that began while no known capacity was free.
    ///
    /// The waiting time tells how many statements above the capacity were running.
    fn learn_capacity(
        &self,
        measurements: &NodeMeasurements,
        concurrency: &Concurrency,
        sample: Sample,
        service: f32,
        now: u64,
        time_constant: f32,
    ) {
        let waited = sample.latency - service;
        let known = Mean::load(measurements.capacity);
        let capacity = known.mean.clamp(1.0, 1e6);
        let completion_rate = concurrency.completion_rate(capacity);
        let completion_rate = if completion_rate > 0.0 { completion_rate } else { capacity / service };
        // The duration of a single statement varies; a long one among short ones says little.
        let chance = (service * completion_rate / capacity).max(1.0);
        let limit = 4.0 * capacity;
        let weight = sample.count / (chance * chance);
        let sample = (concurrency.count() + 1.0 - waited * completion_rate).clamp(-limit, limit);
        // Never raise it above the concurrency that was tried, because nothing would correct it there.
        let tried = concurrency.count() + 2.0;
        let highest =
            known.mean + (tried - known.mean) * (known.weight_at(now, time_constant) + weight) / weight;
        add_sample(measurements.capacity, sample.min(highest), weight, 1.0, now, time_constant);
        add_sample(
            measurements.excess,
            (waited * completion_rate).clamp(-limit, limit),
            weight,
            1.0,
            now,
            time_constant,
        );
    }

    /// Removes the running statements of a worker that died. Its counters are kept.
    pub fn forget_worker(&self, worker: usize) {
        for node in 0..self.nodes {
            let Some(row) = self.row(worker, node) else { continue };
            let Some(running) = self.running(node) else { continue };
            for word in [row.counts, row.short_work, row.long_work] {
                word.store(0, Ordering::Relaxed);
            }
            // Recalculated, not subtracted: the worker may have died between updating its row and the sum.
            let sum = |word: &AtomicU64, of: fn(&Row) -> u64| {
                let rows = || (0..self.workers).filter_map(|worker| self.row(worker, node));
                set_sum(word, || rows().map(|row| of(&row)).fold(0, u64::wrapping_add));
            };
            sum(running.counts, |row| row.counts.load(Ordering::Relaxed));
            sum(running.short_work, |row| count(row.short_work));
            sum(running.long_work, |row| count(row.long_work));
        }
    }
}

/// Stores a sum; retries a limited number of times if the word changes meanwhile.
fn set_sum(word: &AtomicU64, sum: impl Fn() -> u64) {
    for _ in 0..64 {
        let before = word.load(Ordering::Relaxed);
        if word.compare_exchange(before, sum(), Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            return;
        }
    }
}

/// Returns how many statements a sample stands for; `None` if another sample stands for this statement.
fn sample_count(
    settings: &AdaptiveSettings,
    statement: RunningStatement,
    measurements: &NodeMeasurements,
    now: u64,
) -> Option<f32> {
    let recent = Mean::load(measurements.recent_slowdown).weight_at(now, settings.short_time_constant());
    if recent < BUSY_SAMPLES || !statement.is_well_known || statement.explored {
        return Some(1.0);
    }
    // A counter would always choose the same statement of a transaction.
    let is_chosen = FixedState::default().hash_one(now).is_multiple_of(BUSY_STRIDE.into());
    is_chosen.then_some(BUSY_STRIDE.into())
}

/// Returns the ratio of a measured time to the expected one.
///
/// It is applied to other classes, too. So 1 ms instead of 0.1 ms must not count as a node that is ten times slower.
fn ratio(measured: f32, expected: f32) -> f32 {
    (measured.max(NEGLIGIBLE_MICROS) / expected.max(NEGLIGIBLE_MICROS)).min(MAX_LATENCY_RATIO)
}
