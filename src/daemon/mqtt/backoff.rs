//! Delays between attempts to connect to the broker.

use std::time::Duration;

/// First delay; each failure doubles it.
const INITIAL_DELAY: Duration = Duration::from_millis(100);

/// A connection that lasted this long resets the delay.
pub(super) const STABLE_AFTER: Duration = Duration::from_secs(5);

/// Exponential backoff.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Returns the delay after a failed attempt, or after a connection that `lasted` this long. `most` is the
    /// upper limit.
    pub(crate) fn next_delay(&mut self, connected_for: Duration, max_delay: Duration) -> Duration {
        if connected_for >= STABLE_AFTER {
            self.failures = 0;
        }
        let wait = INITIAL_DELAY.saturating_mul(1 << self.failures.min(20)).min(max_delay);
        self.failures = self.failures.saturating_add(1);
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_until_a_connection_lasts() {
        let mut backoff = Backoff::default();
        let most = Duration::from_secs(1);
        let mut wait = |lasted| backoff.next_delay(Duration::from_secs(lasted), most).as_millis();
        assert_eq!([0, 0, 0, 1, 0, 0, 4].map(&mut wait), [100, 200, 400, 800, 1000, 1000, 1000]);
        assert_eq!([5, 0, 60].map(wait), [100, 200, 100]);
    }
}
