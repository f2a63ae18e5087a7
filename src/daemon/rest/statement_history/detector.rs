//! Decides whether a statement is slower than its own past. No clock and no shared memory: measurements go in.
//!
//! A *window* has the calls of one sample, or of as many samples as 5 calls need. Its *typical* duration is the geometric mean,
//! which a few calls behind a lock hardly move. The *usual* duration is the median of the last 120 windows.
//!
//! ```text
//! typical ms   0.3  0.2  0.3 | DROP INDEX | 12       11          12  | CREATE INDEX | 0.3  0.3
//!              usual: 0.3                   suspect  confirmed                             recovered
//! ```
//!
//! A window with 5 times the usual duration begins a suspicion, and fixes the usual duration. Either of these confirms it:
//!
//! * A second slow window, if DDL has just changed a table that the statement names.
//! * Six windows in a row that nothing else explains. A busy host delays all statements, so the [`Noise`] of the other
//!   statements is allowed for. So is a duration that this statement often has, for example with certain parameters.
//!
//! The allowance is limited: a stall that makes all statements 50 times slower and takes them to 100 ms is confirmed.
//! A duration that grows over hours is never suspected. The chart of a day shows such a growth.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base::sys::clock;

/// Minimum of calls in a window.
const WINDOW_CALLS: u64 = 5;
/// Number of windows that define the usual duration.
const KEPT_WINDOWS: usize = 120;
/// A slow window has this multiple of the usual duration, and exceeds it by `MIN_INCREASE_MS`.
const FACTOR: f64 = 5.0;
const MIN_INCREASE_MS: f64 = 0.5;
/// Windows of the past, slow windows after DDL, and fast windows for a recovery.
const FEW_WINDOWS: usize = 2;
/// Windows of the past, and slow windows, that a slowdown without DDL needs.
const UNEXPLAINED_WINDOWS: usize = 6;
/// Slow windows that still become a part of the past, so that a recurring phase is reported only once.
const LEARNED_WINDOWS: usize = 24;
/// Time between DDL and its effect, in both directions: DDL may be noticed late.
const DDL_TIME: Duration = Duration::from_secs(30);
/// Time without a call after which a slowdown ends.
const IDLE_TIME: Duration = Duration::from_mins(15);
/// Time after which a slow duration is the usual one.
pub(super) const DAY: Duration = Duration::from_hours(24);

/// Calls that a server has answered.
#[derive(Clone, Copy, Default)]
pub(super) struct Calls {
    pub count: u64,
    pub errors: u64,
    /// Sum of the natural logarithms of their milliseconds.
    pub log_sum: f64,
}

impl Calls {
    pub(super) fn add(&mut self, more: Calls) {
        self.count += more.count;
        self.errors += more.errors;
        self.log_sum += more.log_sum;
    }

    /// Returns the geometric mean of the durations.
    pub(super) fn typical_ms(&self) -> Option<f64> {
        (self.count > 0).then(|| (self.log_sum / self.count as f64).exp())
    }
}

/// How much slower than usual most statements of a sample are.
pub(super) struct Noise {
    factor: f64,
    delay_ms: f64,
}

impl Noise {
    /// Takes the usual and the present duration of each statement.
    pub(super) fn of(durations: &[(f64, f64)]) -> Noise {
        if durations.len() < 2 {
            // Without a second statement, a few milliseconds may come from the scheduler.
            return Noise { factor: 1.0, delay_ms: 2.0 };
        }
        // One lost index may slow more than half of the statements.
        let lower_third = |change: fn(&(f64, f64)) -> f64| quantile(durations.iter().map(change), 1.0 / 3.0);
        Noise {
            factor: lower_third(|(usual, now)| now / usual).clamp(1.0, 10.0),
            delay_ms: lower_third(|(usual, now)| now - usual).clamp(MIN_INCREASE_MS, 20.0),
        }
    }

    /// Returns the duration that the noise explains. Writes also wait for a disk, which the reads do not show.
    fn expected_ms(&self, usual_ms: f64, is_read: bool) -> f64 {
        let delay_ms = if is_read { self.delay_ms } else { self.delay_ms.max(10.0) };
        (usual_ms * self.factor).max(usual_ms + delay_ms)
    }
}

fn quantile(values: impl Iterator<Item = f64>, share: f64) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_unstable_by(f64::total_cmp);
    values.get((values.len().saturating_sub(1) as f64 * share) as usize).copied().unwrap_or_default()
}

/// DDL in the database of a statement.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Ddl {
    pub tables: Vec<String>,
    /// The statement names the tables. Otherwise it may use them through a view, a function or a parent table.
    pub is_named: bool,
}

/// A time in which a statement is slow.
#[derive(Clone)]
pub(super) struct Slowdown {
    pub since: SystemTime,
    pub usual_ms: f64,
    pub ddl: Option<Ddl>,
    /// Duration that a tenth of the earlier windows has exceeded; `None` if there were too few.
    high_ms: Option<f64>,
    /// First and last time of DDL that may be the cause.
    ddl_period: (SystemTime, SystemTime),
    /// The calls of the slow windows.
    calls: Calls,
    windows: usize,
    /// The last windows in a row that were slow without an explanation, and that were fast.
    unexplained: usize,
    fast: usize,
    /// End of the last slow window.
    pub slow_until: SystemTime,
    is_confirmed: bool,
}

impl Slowdown {
    /// Returns the typical duration of the slow calls.
    pub(super) fn slow_ms(&self) -> f64 {
        self.calls.typical_ms().unwrap_or(self.usual_ms)
    }
}

/// Why a slowdown has ended.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum End {
    Recovered,
    Unused,
    Accepted,
}

/// The past of one statement.
#[derive(Default)]
pub(super) struct Detector {
    pub is_read: bool,
    /// Typical durations of the last windows, and their median if there are enough.
    past: VecDeque<f64>,
    median_ms: Option<f64>,
    window: Calls,
    /// Start of the open window and of the previous one, and end of the first one.
    window_start: Option<SystemTime>,
    previous_start: Option<SystemTime>,
    first_end: Option<SystemTime>,
    last_call: Option<SystemTime>,
    suspicion: Option<Slowdown>,
}

impl Detector {
    /// Returns the duration that the next window is compared with.
    pub(super) fn usual_ms(&self) -> Option<f64> {
        self.suspicion.as_ref().map(|it| it.usual_ms).or(self.median_ms)
    }

    /// Returns the confirmed slowdown.
    pub(super) fn slowdown(&self) -> Option<&Slowdown> {
        self.suspicion.as_ref().filter(|it| it.is_confirmed)
    }

    /// Takes the calls between `start` and `now`. `find_ddl` gets a first and a last time. Returns the end of a confirmed slowdown.
    pub(super) fn advance(
        &mut self,
        (start, now): (SystemTime, SystemTime),
        calls: Calls,
        noise: &Noise,
        find_ddl: impl FnOnce((SystemTime, SystemTime)) -> Option<Ddl>,
    ) -> Option<End> {
        if calls.count == 0 {
            let is_idle = self.last_call.is_none_or(|at| clock::distance(at, now) >= IDLE_TIME);
            return self.suspicion.take_if(|it| it.is_confirmed && is_idle).map(|_| End::Unused);
        }
        self.last_call = Some(now);
        if self.window.count == 0 {
            self.previous_start = self.window_start.replace(start);
        }
        self.window.add(calls);
        let typical_ms = self.window.typical_ms()?;
        if self.window.count < WINDOW_CALLS {
            return None;
        }
        let window = std::mem::take(&mut self.window);
        // Calls that fail at once are neither the usual duration nor a recovery. Timeouts do count.
        let level_ms = self.slowdown().map(|it| it.slow_ms() / 2.0).or(self.median_ms);
        if window.errors * 2 > window.count && level_ms.is_none_or(|level| typical_ms < level) {
            return None;
        }
        let end = match self.slowdown() {
            Some(_) => self.follow(now, window, noise),
            None => {
                self.suspicion = self.examine(now, window, noise, find_ddl);
                None
            }
        };
        self.learn(now, typical_ms);
        end
    }

    /// Returns the suspicion after this window.
    fn examine(
        &mut self,
        now: SystemTime,
        window: Calls,
        noise: &Noise,
        find_ddl: impl FnOnce((SystemTime, SystemTime)) -> Option<Ddl>,
    ) -> Option<Slowdown> {
        let earlier = self.suspicion.take().filter(|it| it.windows < LEARNED_WINDOWS || it.unexplained > 0);
        let usual_ms = earlier.as_ref().map(|it| it.usual_ms).or(self.median_ms)?;
        let typical_ms =
            window.typical_ms().filter(|ms| *ms >= (FACTOR * usual_ms).max(usual_ms + MIN_INCREASE_MS))?;
        let since = self.window_start?;
        let mut slowdown = earlier.unwrap_or_else(|| Slowdown {
            since,
            usual_ms,
            high_ms: (self.past.len() >= UNEXPLAINED_WINDOWS)
                .then(|| quantile(self.past.iter().copied(), 0.9)),
            // DDL before the first window cannot explain a difference from that window.
            ddl_period: (
                self.previous_start.map(|start| start - DDL_TIME).max(self.first_end).unwrap_or(UNIX_EPOCH),
                now + DDL_TIME,
            ),
            ddl: None,
            calls: Calls::default(),
            windows: 0,
            unexplained: 0,
            fast: 0,
            slow_until: now,
            is_confirmed: false,
        });
        // The first window may also have fast calls.
        if slowdown.windows > 0 {
            slowdown.calls.add(window);
        }
        slowdown.windows += 1;
        slowdown.slow_until = now;
        let is_unexplained = typical_ms >= FACTOR * noise.expected_ms(usual_ms, self.is_read)
            && slowdown.high_ms.is_some_and(|high| typical_ms >= 2.0 * high);
        slowdown.unexplained = if is_unexplained { slowdown.unexplained + 1 } else { 0 };
        if slowdown.windows >= FEW_WINDOWS {
            slowdown.ddl = find_ddl(slowdown.ddl_period);
            slowdown.is_confirmed = slowdown.unexplained >= UNEXPLAINED_WINDOWS
                || slowdown.ddl.as_ref().is_some_and(|ddl| ddl.is_named);
        }
        Some(slowdown)
    }

    /// Continues or ends the confirmed slowdown.
    fn follow(&mut self, now: SystemTime, window: Calls, noise: &Noise) -> Option<End> {
        let slowdown = self.suspicion.as_mut()?;
        // The limit is half of the limit for a start, so that a duration near one of them causes no series of events.
        let limit_ms =
            (FACTOR * noise.expected_ms(slowdown.usual_ms, self.is_read)).min(slowdown.slow_ms()) / 2.0;
        if window.typical_ms()? < limit_ms {
            slowdown.fast += 1;
            return self.suspicion.take_if(|it| it.fast >= FEW_WINDOWS).map(|_| End::Recovered);
        }
        slowdown.calls.add(window);
        slowdown.windows += 1;
        slowdown.fast = 0;
        slowdown.slow_until = now;
        self.suspicion.take_if(|it| clock::distance(it.since, now) >= DAY)?;
        self.past.clear();
        Some(End::Accepted)
    }

    fn learn(&mut self, now: SystemTime, typical_ms: f64) {
        // A confirmed slowdown must not become the median of a short past.
        if self
            .slowdown()
            .is_some_and(|it| it.ddl.is_some() || it.windows > LEARNED_WINDOWS.min(self.past.len() / 3))
        {
            return;
        }
        self.first_end.get_or_insert(now);
        if self.past.len() >= KEPT_WINDOWS {
            self.past.pop_front();
        }
        self.past.push_back(typical_ms);
        self.median_ms = (self.past.len() >= FEW_WINDOWS).then(|| quantile(self.past.iter().copied(), 0.5));
    }
}
