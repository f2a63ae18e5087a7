//! Finds out how many short statements should run on a node at once (`pool_concurrency = -1`). No I/O, and no clock.
//!
//! A limit that is too low leaves processors, storage or the network idle. One that is too high spreads the statements over more
//! server processes, whose caches are then cold, and leaves fewer waiting reads that can be sent together as a batch. The time of a
//! statement does not tell the two apart: 3 ms may be work, or a wait for a processor. So the limit is found by experiment. Each
//! [`CYCLE`] ends with a trial, in which the limit is about half as high again:
//!
//! ```text
//! 0     15                                190   205        250 ms
//! |     | measured with the limit         |     | measured |
//!                                         |----- trial ----|
//! ```
//!
//! Two ratios compare the trial with the time before it:
//!
//! * The *growth* of the connections in use. There is none if clients or a pool size are the real limit.
//! * The *gain* in speed. Speed is the throughput divided by the statements that wait or run. By Little's law, that is the inverse of
//!   the latency with the wait in the pool. Unlike the throughput, it also improves if clients send at a fixed rate.
//!
//! The limit rises if the gain is more than [`REQUIRED_GAIN`] of the growth, and falls otherwise. The step is proportional to the
//! difference, so that noise cancels out. For example, 20 clients send reads that wait 3 ms for storage. With 10 connections instead of
//! 6, they are 1.67 times as fast, and the limit doubles. If the reads wait for processors, they gain nothing, and it stays 6.
//!
//! **All trials take place at the same time**, since cycles follow the time of day. If one of eight workers tried alone, it would
//! gain on a saturated server, too, at the cost of the other seven. All limits would then rise without end. The common time also
//! covers other shared pools, and other hosts with synchronized clocks.
//!
//! The limit is kept for each shared pool (a worker's sessions with the same user, database and settings) and node, and ends with
//! the pool. It starts at [`MIN_CONCURRENCY`], and returns there slowly without measurements. `queue_simulation` tests all this.

use std::time::{Duration, Instant};

/// The first and lowest limit. Below it, a few statements that turn out to be long would delay all others.
pub(in crate::pool) const MIN_CONCURRENCY: usize = 6;

/// Interval of the trials.
pub(super) const CYCLE: Duration = Duration::from_millis(250);

/// Duration of a trial.
const TRIAL: Duration = Duration::from_millis(60);

/// Time after a change of the limit that is not measured: statements from before it still run.
const SETTLING: Duration = Duration::from_millis(15);

/// Number of checkouts (a connection is taken from the pool) that a measurement needs.
const MIN_CHECKOUTS: usize = 8;

/// The limit rises only if the logarithm of the gain exceeds this fraction of the logarithm of the growth.
const REQUIRED_GAIN: f64 = 0.15;

/// Factor between the gain beyond the required one and the step. A larger one reacts faster, but also to noise.
const RESPONSE: f64 = 1.75;

/// Part of the limit that each cycle takes away. A limit that no session reaches would otherwise never be tested again.
const DECAY: f64 = 0.02;

/// Returns when the current cycle has begun. `unix_time`: the time of day at `now`.
pub(in crate::pool) fn cycle_start(now: Instant, unix_time: Duration) -> Instant {
    now.checked_sub(time_in_cycle(unix_time)).unwrap_or(now)
}

fn time_in_cycle(time: Duration) -> Duration {
    Duration::from_nanos((time.as_nanos() % CYCLE.as_nanos()) as u64)
}

/// State of a queue after a checkout, or the sum of such states.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sample {
    /// Statements that the checkout has started.
    pub(super) started: usize,
    /// Connections that were checked out less than a cycle ago, and are still in use.
    pub(super) connections: usize,
    /// Statements that wait, or run on these connections.
    pub(super) present: usize,
}

#[derive(Debug, Default)]
struct Measurement {
    checkouts: usize,
    sum: Sample,
}

impl Measurement {
    /// Returns the mean number of connections and the speed in a phase of this length, if it has enough samples.
    fn result(&self, phase: Duration) -> Option<(f64, f64)> {
        let mean = |sum: usize| sum as f64 / self.checkouts as f64;
        let throughput = self.sum.started as f64 / phase.saturating_sub(SETTLING).as_secs_f64();
        (self.checkouts >= MIN_CHECKOUTS)
            .then(|| (mean(self.sum.connections), throughput / mean(self.sum.present)))
    }
}

/// A limit for short statements that follows the measured speed.
#[derive(Debug)]
pub(super) struct AdaptiveLimit {
    limit: f64,
    cycle_start: Instant,
    /// When the limit was reached last.
    reached_at: Instant,
    usual: Measurement,
    trial: Measurement,
}

impl AdaptiveLimit {
    /// Called when the running statements reach [`MIN_CONCURRENCY`], so that a higher limit might help. `origin`: the start of any
    /// earlier cycle.
    pub(super) fn new(origin: Instant, now: Instant) -> AdaptiveLimit {
        // The current cycle cannot be measured completely.
        let cycle_start = cycle_start(now, now.saturating_duration_since(origin)) + CYCLE;
        let (usual, trial) = Default::default();
        AdaptiveLimit { limit: MIN_CONCURRENCY as f64, cycle_start, reached_at: now, usual, trial }
    }

    /// Returns the limit at this time, which is higher during a trial. `running` is the number of connections that count towards
    /// the limit. If they reach it, that is recorded, because only such a cycle says anything about the limit.
    pub(super) fn check(&mut self, running: usize, now: Instant) -> usize {
        let is_trial = self.advance(now) + TRIAL >= CYCLE;
        // The added constant raises a low limit by a larger factor than a high one, so that the limits of the workers approach each
        // other.
        let limit = if is_trial { self.limit * 1.4 + 1.6 } else { self.limit }.round() as usize;
        if running >= limit {
            self.reached_at = now;
        }
        limit
    }

    /// True if measurements can stop: the limit is the lowest one, and has not been reached for a while.
    pub(super) fn is_unused(&self) -> bool {
        self.limit <= MIN_CONCURRENCY as f64 && self.reached_at + CYCLE < self.cycle_start
    }

    /// Records a checkout.
    pub(super) fn note(&mut self, sample: Sample, now: Instant) {
        let time = self.advance(now);
        let (measurement, time) = match (time + TRIAL).checked_sub(CYCLE) {
            Some(time) => (&mut self.trial, time),
            None => (&mut self.usual, time),
        };
        if time >= SETTLING {
            measurement.checkouts += 1;
            measurement.sum.started += sample.started;
            measurement.sum.connections += sample.connections;
            measurement.sum.present += sample.present;
        }
    }

    /// If the cycle is over, adjusts the limit by its result and begins the next cycle. Returns the time within the current cycle.
    fn advance(&mut self, now: Instant) -> Duration {
        let time = now.saturating_duration_since(self.cycle_start);
        if time < CYCLE {
            return time;
        }
        let step = self.step().unwrap_or(0.0) - DECAY * time.div_duration_f64(CYCLE);
        self.limit = (self.limit * step.exp().min(2.0)).max(MIN_CONCURRENCY as f64);
        (self.usual, self.trial) = Default::default();
        self.cycle_start = cycle_start(now, time);
        time_in_cycle(time)
    }

    /// Returns the logarithm of the factor by which the limit changes. Returns `None` if the cycle had too few samples, or never
    /// reached the limit.
    fn step(&self) -> Option<f64> {
        let (connections, speed) = self.usual.result(CYCLE.saturating_sub(TRIAL))?;
        let (trial_connections, trial_speed) = self.trial.result(TRIAL)?;
        let growth = (trial_connections / connections).ln().max(0.0);
        // A change far beyond the growth has another cause, such as a checkpoint.
        let gain = (trial_speed / speed).ln().max(-growth / 2.0).min(growth * 1.5);
        (self.reached_at >= self.cycle_start).then_some(RESPONSE * (gain - REQUIRED_GAIN * growth))
    }
}
