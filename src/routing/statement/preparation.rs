//! Decides whether a read runs as a prepared statement (`auto_prepare`), by the times of both forms. Pure.
//!
//! A prepared statement saves the planning, but its generic plan can be far worse: for a rare value, or after a table has
//! grown. The server does not notice that, so the phases alternate:
//!
//! 1. **Measuring.** The original text runs a few times. That gives its mean time.
//! 2. **Prepared.** The time above that mean is added up, and the time below it is taken off again, but not below zero
//!    (Page's CUSUM test). The phase ends when this *excess* is too large, and otherwise after a period that doubles each time.
//! 3. **Measuring** again, since the whole server may have become slower. What is left of the excess then is a *loss*. A small
//!    loss is paid from a *credit*, which the prepared form earns while it is faster, and the next period begins.
//! 4. **Paused** after a loss, until the original has run for 30 times as long. Trying a bad plan thus costs about 3%, and
//!    less each time. The next try prepares a new statement, because the server never reconsiders an old one.
//!
//! For example, the original takes 1 ms. A rare value takes 51 ms in the prepared form, which ends that phase. The original still
//! takes 1 ms, so 50 ms are lost. Without credit, the next 1,500 executions use the original. In any case, the next 100 with
//! that value do.
//!
//! On a busy host, any execution can be delayed by 50 ms. So a delay of values that have just been fast counts only if their next
//! execution is slow, too. A bad plan is slow each time. And if the whole server has probably stalled, the statement is only
//! replaced by a new one, without a pause ([`Preparation::attribute_delay_to_stall`]).
//!
//! A read with large answers is not prepared either, however fast it is ([`Preparation::note_answer_length`]).
//!
//! Phases are counted in rounds. A read that runs alone is one round. A *batch* has reads of several sessions that are sent
//! together. Only their total time is known, so each is a fraction of a round. All this belongs to one [route cache
//! entry](super::route_cache::RouteEntry) of one worker, and ends with it. Only the first measurement is shared
//! (`state/shm/original_times.rs`): with 8 workers and 300 tenants, a text would otherwise run 20,000 times before all its
//! entries gain.

use std::time::{Duration, Instant};

use state::shm::{MeanTime, Unprepared};

/// Executions that are not measured: the caches of the server are cold, and most texts that are this rare stay so.
const WARM_UP: u32 = 2;

/// Rounds of the first measurement, and of later ones.
const FIRST_ROUNDS: f32 = 6.0;
const MEASURED_ROUNDS: f32 = 16.0;

/// Rounds of the first period in the prepared form, and of the longest one.
const FIRST_PERIOD: f32 = 256.0;
const LONGEST_PERIOD: f32 = 2048.0;

/// Factor by which the prepared form may be slower without an excess. Equal times would make the excess drift.
const TOLERANCE: f32 = 1.05;

/// The excess that ends a period is this many times the mean time of the original, and at least [`NOISE`].
const MAX_EXCESS: f32 = 20.0;

/// Seconds for which a busy machine, or a new server process, can delay any statement.
pub(super) const NOISE: f32 = 0.02;

/// Ratio of the first pause to its loss. It doubles with each further loss, this many times.
const PAUSE_PER_LOSS: f32 = 30.0;
const MAX_DOUBLINGS: u8 = 10;

/// Seconds from which on a read is not prepared. Planning is a small part of that time, and a batch would soon give up such a
/// read.
pub const LONG_READ: f32 = 0.1;

/// Mean length of the answers, in bytes, above which a read is not prepared.
const LARGE_ANSWER: f32 = 65_536.0;

/// Weight of the newest answer in that mean. A single answer of more than 1 MiB, exceeds the limit. The prepared form cannot
/// hold back such an answer (see `note_answer_length`).
const ANSWER_WEIGHT: f32 = 1.0 / 16.0;

/// The credit is at most this many times the excess that ends a period.
const MAX_CREDIT: f32 = 5.0;

/// If the prepared form takes this many times as long as the original for some parameter values, their next [`AVOIDED_USES`]
/// executions use the original text.
const SLOW_VALUES: f32 = 10.0;
const AVOIDED_USES: u8 = 100;

/// Executions that a prepared statement must have behind it before a delay is blamed on the server.
const PROVEN_EXECUTIONS: u32 = 100;

/// Share of the wall-clock time for which the server is believed to stall, and the seconds by which that may be overdrawn.
const STALL_SHARE: f32 = 0.05;
const STALL_BURST: f32 = 0.25;

/// Number of recent variants of a text, and of slow and fast values, that are remembered.
const VARIANTS: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    WarmUp(u32),
    Measuring(Times),
    /// With the rounds that are left.
    Prepared(f32),
    /// With the seconds that the original must still run.
    Paused(Unprepared, f32),
}

/// Executions and their seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Times {
    count: f32,
    rounds: f32,
    total: f32,
}

impl Times {
    fn add(&mut self, time: f32, batch_size: u32) {
        self.count += 1.0;
        self.rounds += 1.0 / batch_size as f32;
        self.total += time;
    }

    fn excess_over(self, mean: f32) -> f32 {
        self.total - self.count * mean * TOLERANCE
    }
}

/// How long a read has waited for its answer.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    /// When the answer has arrived.
    pub end: Instant,
    /// The whole wait. Reads that the server answers together have the same one.
    pub total: Duration,
    /// The number of those reads; at least 1.
    pub reads: u32,
}

impl Wait {
    /// Returns the time that counts for each of the reads.
    #[inline]
    pub fn share(self) -> Duration {
        self.total / self.reads
    }
}

/// What is known about both forms of a read.
#[derive(Clone, Debug)]
pub struct Preparation {
    phase: Phase,
    /// Mean seconds of the original text; 0: unknown.
    original: f32,
    /// Moving average of the bytes in an answer, in either form.
    answer_length: f32,
    /// The prepared executions since the excess was last zero.
    streak: Times,
    /// Seconds of loss that cause no pause.
    credit: f32,
    /// Hashes of slow values, each with the uses that are left.
    slow_values: Vec<(u64, u8)>,
    /// Hashes of values that were fast at their last execution.
    fast_values: Vec<u64>,
    /// Such values with the seconds of their delay, which does not count yet.
    doubtful_delay: Option<(u64, f32)>,
    period: f32,
    /// Pauses since the last period without a loss.
    losses: u8,
    /// See [`Preparation::plan_generation`].
    plan_generation: u32,
    /// Prepared executions since `plan_generation` has changed.
    executions: u32,
    /// End of the last delay that was blamed on the server.
    last_stall: Option<Instant>,
    /// Seconds of such delays that [`STALL_SHARE`] did not cover at that moment.
    stall_debt: f32,
    /// Hash of the first value of each literal; `None` once it has had another one.
    first_values: Vec<Option<u64>>,
    /// IDs of the last statements that the text has become, and how many in a row were new.
    variants: Vec<u64>,
    new_variants: usize,
    /// An answer has filled its LIMIT, or that LIMIT is unknown, so another plan might return other rows. Such a text is
    /// never prepared again, unless a rule with `allow_ties` applies.
    pub has_reached_limit: bool,
}

impl Default for Preparation {
    fn default() -> Preparation {
        Preparation {
            phase: Phase::WarmUp(WARM_UP),
            original: 0.0,
            answer_length: 0.0,
            streak: Times::default(),
            // The first executions on each connection take longer.
            credit: NOISE,
            slow_values: Vec::new(),
            fast_values: Vec::new(),
            doubtful_delay: None,
            period: FIRST_PERIOD,
            losses: 0,
            plan_generation: 0,
            executions: 0,
            last_stall: None,
            stall_debt: 0.0,
            first_values: Vec::new(),
            variants: Vec::new(),
            new_variants: 0,
            has_reached_limit: false,
        }
    }
}

impl Preparation {
    /// Returns why the next execution should use the original text, or `None` if it should be prepared.
    #[inline]
    pub fn unprepared_reason(&self) -> Option<Unprepared> {
        match self.phase {
            Phase::Prepared(_) => None,
            Phase::Paused(reason, _) => Some(reason),
            Phase::WarmUp(_) | Phase::Measuring(_) => Some(Unprepared::Measuring),
        }
    }

    /// True if the prepared form can be faster than the original although it needs one more round trip. In a transaction,
    /// that round trip releases the savepoint around the prepared read.
    ///
    /// The time of the original includes one round trip. Planning is only a part of the rest, so that rest must be worth two more.
    pub fn may_repay(&self, round_trip: Duration) -> bool {
        self.original > 3.0 * round_trip.as_secs_f32()
    }

    /// Returns a number that is part of the name of the prepared statement. It changes when a plan has turned out bad. The
    /// servers then get a new statement, and so build a new plan.
    pub fn plan_generation(&self) -> u32 {
        self.plan_generation
    }

    /// Records the hash of the literal at position `index` of the text. Returns true if that literal has had several values,
    /// and so should become a parameter. A constant literal is of more use in the text, where it can match a partial index,
    /// for example.
    pub fn note_value(&mut self, index: usize, value: u64) -> bool {
        let Some(first) = self.first_values.get_mut(index) else {
            self.first_values.push(Some(value));
            return false;
        };
        first.take_if(|first| *first != value);
        first.is_none()
    }

    /// Called when a connection lacks the prepared statement with this ID. Returns true if the ID has occurred before, so
    /// that preparing it is worthwhile. A text that yields a new statement each time, for example because of a trace ID in a
    /// comment, would only fill the server with plans that are never used again.
    pub fn note_variant(&mut self, id: u64) -> bool {
        if self.variants.contains(&id) {
            return true;
        }
        self.variants.truncate(VARIANTS - 1);
        self.variants.insert(0, id);
        self.note_unfit(Unprepared::Varying);
        false
    }

    /// True if these parameter values were recently slow in the prepared form, so that this execution must use the original
    /// text. Each call uses up one of the `AVOIDED_USES`.
    pub fn avoids(&mut self, values: u64) -> bool {
        let slow = self.slow_values.iter_mut().find(|(slow, left)| *slow == values && *left > 0);
        slow.map(|(_, left)| *left -= 1).is_some()
    }

    /// Records an execution that was due to be prepared but could not be, and returns `reason`. After too many of these in a
    /// row, preparation pauses, so that pgbalancer stops spending time on the text.
    pub fn note_unfit(&mut self, reason: Unprepared) -> Unprepared {
        self.new_variants += 1;
        if self.new_variants > VARIANTS {
            self.pause(reason, self.original * VARIANTS as f32);
        }
        reason
    }

    /// Records the time of an execution of the original text, and advances the warm-up, the measurement or the pause. For a
    /// read in a batch, `time` is its share of the batch's time.
    #[inline]
    pub fn note_original(&mut self, time: Duration, batch_size: u32) {
        let time = time.as_secs_f32();
        match &mut self.phase {
            Phase::Prepared(_) => {}
            Phase::WarmUp(left @ 2..) => *left -= 1,
            Phase::Paused(_, left) if *left > time => *left -= time,
            Phase::WarmUp(_) | Phase::Paused(..) => self.phase = Phase::Measuring(Times::default()),
            Phase::Measuring(_) if time >= LONG_READ => self.pause(Unprepared::Long, NOISE),
            Phase::Measuring(times) => {
                times.add(time, batch_size);
                if times.rounds >= if self.original == 0.0 { FIRST_ROUNDS } else { MEASURED_ROUNDS } {
                    let mean = times.total / times.count;
                    self.decide(mean);
                }
            }
        }
    }

    /// Records the bytes of an answer in either form. Call it after the time of that execution has been recorded.
    ///
    /// The answer of the prepared form is held back until it is complete, so that the original can still run if something goes
    /// wrong. For a large answer, that doubles our CPU time and delays the first row, and an answer that does not fit must be
    /// computed a second time. The answer of the original is simply streamed.
    ///
    /// The mean decides, so a read with an occasional large answer stays prepared. The original keeps the mean up to date, and a
    /// new measurement begins as soon as the answers are small again.
    #[inline]
    pub fn note_answer_length(&mut self, bytes: usize) {
        self.answer_length += (bytes as f32 - self.answer_length) * ANSWER_WEIGHT;
        if self.answer_length > LARGE_ANSWER && !matches!(self.phase, Phase::Paused(..)) {
            // This pause ends with the next execution, unless the length of that answer renews it.
            self.phase = Phase::Paused(Unprepared::Long, 0.0);
        }
    }

    /// True until the first measurement has ended.
    #[inline]
    pub fn is_new(&self) -> bool {
        self.original == 0.0 && matches!(self.phase, Phase::WarmUp(_) | Phase::Measuring(_))
    }

    /// Ends the first measurement early if other route cache entries, such as those of other workers or search paths, have
    /// measured the same text often enough; `others` is their mean. `time` is the duration that `note_original` has just
    /// received.
    ///
    /// Returns that duration in seconds if it should be added to the shared mean. Long reads are left out, and so is the
    /// first execution, which finds the caches of the server cold.
    pub fn share_measurement(&mut self, time: Duration, others: MeanTime) -> Option<f32> {
        let time = time.as_secs_f32();
        if time >= LONG_READ {
            return None;
        }
        let is_first = self.phase == Phase::WarmUp(WARM_UP - 1);
        if self.is_new() && f32::from(others.count) >= FIRST_ROUNDS {
            // The others may belong to tenants with larger tables. Compared with their time, a slow generic plan would look
            // like a gain here, so the lower time counts.
            self.decide(others.seconds.min(time));
        }
        (!is_first).then_some(time)
    }

    /// Ends a measurement in which the original took `mean` seconds. Begins a prepared period, or a pause if the last period
    /// has lost too much time.
    fn decide(&mut self, mean: f32) {
        // A mean of few executions is often too low, so it falls slowly.
        self.original = mean.max(self.original.midpoint(mean));

        // The slow executions are compared with the new mean. If the whole server has become slower, no loss remains.
        let is_costly = self.has_costly_streak();
        let loss = std::mem::take(&mut self.streak).excess_over(self.original);
        self.credit = (self.credit - loss).clamp(0.0, self.credit);
        if is_costly {
            return self.note_loss(Unprepared::Slower, loss);
        }
        self.phase = Phase::Prepared(self.period);
    }

    /// True if the recent prepared executions have lost so much more than the credit that the statement must be given up.
    fn has_costly_streak(&self) -> bool {
        self.streak.excess_over(self.original) - self.credit > self.max_excess() / 2.0
    }

    /// Returns the seconds of excess that end a prepared period.
    fn max_excess(&self) -> f32 {
        NOISE.max(MAX_EXCESS * self.original)
    }

    /// Records the time of the prepared form, which is its share if it has run in a batch. `values`: the hash of its parameters.
    pub fn note_prepared(&mut self, time: Duration, batch_size: u32, values: u64) {
        self.executions = self.executions.saturating_add(1);
        let Some(time) = self.time_that_counts(time.as_secs_f32(), values) else { return };
        self.new_variants = 0;

        // Once the prepared form has made up for its slow executions, they are forgotten, and half of each further gain becomes
        // credit. The credit is limited, or a plan that has been good for hours could be bad for a long time.
        self.streak.add(time, batch_size);
        let excess = self.streak.excess_over(self.original);
        if excess <= 0.0 {
            self.credit = (self.credit - excess / 2.0).min(MAX_CREDIT * self.max_excess());
            self.streak = Times::default();
        }

        // Too much excess ends the period at once. A period that runs to its end was a success, so the next one is longer, and
        // the next pause shorter.
        if let Phase::Prepared(left) = self.phase {
            self.phase = Phase::Prepared(left - 1.0 / batch_size as f32);
            if excess > self.max_excess() {
                self.phase = Phase::Measuring(Times::default());
            } else if left <= 1.0 {
                self.phase = Phase::Measuring(Times::default());
                self.period = LONGEST_PERIOD.min(2.0 * self.period);
                self.losses = self.losses.saturating_sub(1);
            }
        }
    }

    /// Returns the seconds that a prepared execution adds to the streak, and remembers whether its values were fast or slow.
    /// `None`: the execution was slow, but it is not yet known whether the plan is to blame.
    fn time_that_counts(&mut self, time: f32, values: u64) -> Option<f32> {
        // A fast execution shows that the plan suits these values, so their earlier delay had another cause.
        let fast_at = self.fast_values.iter().position(|it| *it == values);
        if time <= SLOW_VALUES * self.original {
            self.doubtful_delay.take_if(|(delayed, _)| *delayed == values);
            if fast_at.is_none() {
                self.fast_values.truncate(VARIANTS - 1);
                self.fast_values.insert(0, values);
            }
            return Some(time);
        }

        // The same values were fast last time, so the host may just have been busy. Only one delay at a time gets this benefit
        // of the doubt, because a plan that has turned bad is slow for many values that used to be fast.
        let earlier = self.doubtful_delay.take();
        if fast_at.map(|at| self.fast_values.remove(at)).is_some() && earlier.is_none() {
            self.doubtful_delay = Some((values, time));
            return None;
        }

        // The delay counts, and so does the doubtful one before it. These values use the original for a while.
        self.slow_values.truncate(VARIANTS - 1);
        self.slow_values.insert(0, (values, AVOIDED_USES));
        Some(time + earlier.map_or(0.0, |(_, seconds)| seconds))
    }

    /// Takes back the loss of an execution that `note_prepared` has recorded, because the server has probably stalled.
    /// [`Stalls`](super::stalls::Stalls) decides for which executions that is plausible.
    ///
    /// Otherwise a stall of 200 ms would pause the preparation for six seconds. The guess can be wrong, though: a plan from
    /// the time when a table was tiny may scan all of it, even for a unique key. So the prepared statement is still given
    /// up. Only the pause is left out, and the next execution prepares a new statement with a new plan.
    pub(super) fn attribute_delay_to_stall(&mut self, wait: Wait) {
        // Only a read that is far slower than its measured original is delayed. A large batch takes long without that.
        if self.is_new() || wait.share().as_secs_f32() <= SLOW_VALUES * self.original {
            return;
        }

        // One stall delays all executions that are running. The first of them replaces the statement, and the others are ignored.
        let seconds = wait.total.as_secs_f32();
        let since_stall = self
            .last_stall
            .map_or(f32::INFINITY, |end| wait.end.saturating_duration_since(end).as_secs_f32());
        if seconds <= since_stall {
            if !self.has_costly_streak() {
                return;
            }

            // If the new plan is bad, too, its delays must not pass for stalls again and again. Usually it is slow from its
            // first executions on. But each connection plans the first five for their values, so with a large pool, it can
            // look good for a while. That is why the time that is attributed to stalls is limited as well.
            let debt = (self.stall_debt - STALL_SHARE * since_stall).max(0.0);
            if self.executions < PROVEN_EXECUTIONS || debt > STALL_BURST {
                return;
            }
            self.last_stall = Some(wait.end);
            self.stall_debt = debt + seconds;
            self.plan_generation = self.plan_generation.wrapping_add(1);
        }

        self.executions = 0;
        self.streak = Times::default();
        self.doubtful_delay = None;
        if matches!(self.phase, Phase::Measuring(_)) {
            self.phase = Phase::Prepared(self.period);
        }
    }

    /// Records that a speculative execution was given up after this time, and pauses the preparation. A speculative execution
    /// runs the prepared form while its answer is held back, so that the original can still run. Even a quick failure counts
    /// as a considerable loss, or a statement that always fails would be tried again almost at once.
    pub fn note_failure(&mut self, reason: Unprepared, time: Duration) {
        self.note_loss(reason, time.as_secs_f32().max(MAX_EXCESS * self.original));
    }

    /// Gives up the current prepared statement, so that the next try gets a new plan, and pauses for a `loss` in seconds.
    fn note_loss(&mut self, reason: Unprepared, loss: f32) {
        self.plan_generation = self.plan_generation.wrapping_add(1);
        self.executions = 0;
        self.pause(reason, loss);
    }

    /// Uses the original text until it has run for [`PAUSE_PER_LOSS`] times the `loss`, in seconds. Repeated losses double
    /// that time.
    fn pause(&mut self, reason: Unprepared, loss: f32) {
        // Executions that ran at the same time have used the same bad plan, so they extend the pause without doubling it.
        if let Phase::Paused(_, left) = &mut self.phase {
            *left += PAUSE_PER_LOSS * loss;
            return;
        }
        self.phase = Phase::Paused(reason, PAUSE_PER_LOSS * loss * f32::from(1_u16 << self.losses));
        self.losses = MAX_DOUBLINGS.min(self.losses + 1);
        self.streak = Times::default();
        self.period = FIRST_PERIOD;
        self.new_variants = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the time of 20,000 executions in relation to that of the original. `micros`: of the original and the prepared form,
    /// by the number of the execution and the plan generation.
    fn ratio(micros: impl Fn(u64, u32) -> (u64, u64)) -> f64 {
        let mut preparation = Preparation::default();
        let mut spent = 0;
        let mut without = 0;
        for number in 0..20_000 {
            let (original, prepared) = micros(number, preparation.plan_generation());
            without += original;
            if preparation.unprepared_reason().is_some() {
                preparation.note_original(Duration::from_micros(original), 1);
                spent += original;
            } else {
                preparation.note_prepared(Duration::from_micros(prepared), 1, number);
                spent += prepared;
            }
        }
        spent as f64 / without as f64
    }

    #[test]
    fn faster_form_is_kept_when_the_server_slows_down() {
        assert!(ratio(|_, _| (1000, 300)) < 0.32);
        assert!(ratio(|number, _| if number / 3000 % 2 == 0 { (1000, 300) } else { (20_000, 6000) }) < 0.32);
    }

    #[test]
    fn slower_form_costs_little() {
        for prepared in [1200, 3000, 200_000] {
            assert!(ratio(|_, _| (1000, prepared)) < 1.04, "{prepared}");
        }
        assert!(
            ratio(|number, _| (1000, if number % 50 == 0 { 100_000 } else { 300 })) < 1.03,
            "rare values"
        );
    }

    #[test]
    fn single_delay_concerns_only_its_values() {
        assert!(ratio(|number, _| (1000, if number % 500 == 499 { 50_000 } else { 300 })) < 0.45);
        let mut preparation = Preparation { original: 0.001, ..Preparation::default() };
        preparation.note_prepared(Duration::from_millis(15), 1, 7);
        preparation.note_prepared(Duration::from_millis(2), 1, 8);
        for (values, expected) in [(7, 100), (8, 0)] {
            let mut avoided = 0;
            for _ in 0..200 {
                if preparation.avoids(values) {
                    avoided += 1;
                }
            }
            assert_eq!(avoided, expected);
        }
    }

    #[test]
    fn delay_of_fast_values_counts_only_if_it_repeats() {
        let reason_after = |millis: &[u64]| {
            let mut preparation = Preparation::default();
            preparation.decide(0.001);
            millis.iter().for_each(|it| preparation.note_prepared(Duration::from_millis(*it), 1, 7));
            preparation.unprepared_reason()
        };
        assert_eq!(reason_after(&[1, 90, 1, 90, 1]), None);
        assert_eq!(reason_after(&[1, 15, 15]), Some(Unprepared::Measuring));
        assert_eq!(reason_after(&[90]), Some(Unprepared::Measuring));
    }

    /// Returns how many of 10,000 executions are prepared, and how many of those run twice because their answer exceeds 1 MiB.
    fn prepared_and_repeated(bytes: impl Fn(u64) -> usize) -> (u32, u32) {
        let mut preparation = Preparation::default();
        let mut prepared = 0;
        let mut repeated = 0;
        for number in 0..10_000 {
            if preparation.unprepared_reason().is_some() {
                preparation.note_original(Duration::from_millis(1), 1);
            } else if bytes(number) > 1 << 20 {
                preparation.note_failure(Unprepared::Long, Duration::from_millis(1));
                repeated += 1;
            } else {
                preparation.note_prepared(Duration::from_micros(500), 1, number);
                prepared += 1;
            }
            preparation.note_answer_length(bytes(number));
        }
        (prepared, repeated)
    }

    #[test]
    fn read_is_not_prepared_while_its_answers_are_large() {
        assert_eq!(prepared_and_repeated(|_| 2_000_000), (0, 0));
        assert_eq!(prepared_and_repeated(|_| 500_000), (0, 0));
        assert!(prepared_and_repeated(|_| 75_000).0 < 30);
        assert!(prepared_and_repeated(|_| 50_000).0 > 9800);
        assert!(prepared_and_repeated(|number| if number < 1000 { 2_000_000 } else { 100 }).0 > 8700);
    }

    #[test]
    fn occasional_large_answers_rarely_run_twice() {
        let every = |interval, bytes| {
            prepared_and_repeated(|number| if number % interval == interval - 1 { bytes } else { 100 })
        };
        assert!(matches!(every(100, 900_000), (9800.., 0)));
        for interval in [2, 10, 50, 200] {
            assert!(every(interval, 2_000_000).1 <= 5, "{interval}");
        }
    }

    #[test]
    fn plan_of_a_table_that_has_grown_is_replaced() {
        assert!(
            ratio(|number, plan_generation| (1000, if plan_generation == 0 { 300 + number } else { 300 }))
                < 0.4
        );
    }

    #[test]
    fn new_entry_takes_the_time_of_others_unless_it_is_faster() {
        for (count, seconds, expected) in [(5, 0.001, 0.0), (6, 0.001, 0.001), (6, 0.05, 0.002)] {
            let mut preparation = Preparation::default();
            let time = Duration::from_millis(2);
            preparation.note_original(time, 1);
            assert_eq!(preparation.share_measurement(time, MeanTime { count, seconds }), None);
            assert_eq!(
                (preparation.original, preparation.unprepared_reason().is_none()),
                (expected, count == 6)
            );
        }
    }

    #[test]
    fn only_what_repeats_is_prepared() {
        let mut preparation = Preparation::default();
        assert_eq!([1, 1, 2, 1].map(|value| preparation.note_value(0, value)), [false, false, true, true]);
        assert_eq!([1, 2, 1].map(|id| preparation.note_variant(id)), [false, false, true]);
        assert!(!(3..40).any(|id| preparation.note_variant(id)));
        assert_eq!(preparation.unprepared_reason(), Some(Unprepared::Varying));
    }
}
