//! When the time limits of the sessions are checked. No statement sets a timer: the worker checks all sessions when
//! the first limit may end, and more often than once a second only shortly before that.

use std::time::{Duration, Instant};

/// Shortly before a limit may end, the interval of the worker's ticks is a multiple of this. No check is later than that.
const SHORT_TICK: Duration = Duration::from_millis(25);
/// Largest such multiple. A new interval restarts the timer, which must not put off the work of each second for long.
const MAX_SHORT_TICKS: u32 = 10;
/// Shortest interval of the ticks, for a check that is as near.
pub(crate) const SHORTEST_TICK: Duration = Duration::from_millis(5);
/// Time before a limit may end in which the short interval applies: that of the normal ticks.
const SHORT_TICKS_BEFORE: Duration = Duration::from_secs(1);

/// The next check of the time limits of a worker's sessions.
#[derive(Debug, Default)]
pub struct LimitSchedule {
    next_check: Option<Instant>,
}

impl LimitSchedule {
    /// Lets the limits be checked at this time at the latest.
    #[inline]
    pub(crate) fn check_at(&mut self, time: Instant) {
        if self.next_check.is_none_or(|next| time < next) {
            self.next_check = Some(time);
        }
    }

    /// Returns the time of the next check, if any session does something that is limited.
    #[inline]
    pub fn next_check(&self) -> Option<Instant> {
        self.next_check
    }

    /// Returns the interval of the ticks that the next check needs, unless the normal ones suffice.
    pub(crate) fn tick_interval(&self, now: Instant) -> Option<Duration> {
        let next = self.next_check.filter(|next| *next <= now + SHORT_TICKS_BEFORE)?;
        if next <= now + SHORTEST_TICK {
            return Some(SHORTEST_TICK);
        }
        // With the exact time, each turn of a busy worker would set the timer again.
        let ticks = (next - now).as_micros().div_ceil(SHORT_TICK.as_micros()) as u32;
        Some(SHORT_TICK * ticks.min(MAX_SHORT_TICKS))
    }

    /// Returns whether a check is due; that check schedules the next one.
    pub(crate) fn take_due(&mut self, now: Instant) -> bool {
        self.next_check.take_if(|next| *next <= now).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_short_only_before_a_check() {
        let now = Instant::now();
        let mut schedule = LimitSchedule::default();
        assert_eq!(schedule.tick_interval(now), None);
        schedule.check_at(now + Duration::from_secs(5));
        assert_eq!(schedule.tick_interval(now), None);
        schedule.check_at(now + Duration::from_secs(3));
        schedule.check_at(now + Duration::from_secs(9));
        assert_eq!(schedule.next_check(), Some(now + Duration::from_secs(3)));
        for (at, interval) in [(2000, 250), (2800, 200), (2810, 200), (2980, 25), (2999, 5), (3001, 5)] {
            let found = schedule.tick_interval(now + Duration::from_millis(at));
            assert_eq!(found, Some(Duration::from_millis(interval)), "after {at} ms");
        }
    }
}
