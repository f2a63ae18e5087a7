//! When the time limits of the sessions are checked. No statement sets a timer: the worker checks all sessions when
//! the first limit may end, and more often than once a second only shortly before that.

use std::time::{Duration, Instant};

/// Interval of the worker's ticks shortly before a limit may end.
const SHORT_TICK: Duration = Duration::from_millis(25);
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
        Some(if next <= now + SHORTEST_TICK { SHORTEST_TICK } else { SHORT_TICK })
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
        assert_eq!(schedule.tick_interval(now + Duration::from_secs(2)), Some(SHORT_TICK));
    }
}
