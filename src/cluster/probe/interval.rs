//! Interval between two rounds of the replication check.

use std::time::{Duration, Instant};

/// Interval while sessions wait for a primary, and at first while the primary is uncertain.
const SHORT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum interval; pgpool-II uses the same in its search for a primary. Writes to a primary that was replaced are lost, so that must be noticed soon.
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// How long the short interval is used while the primary is uncertain.
const SHORT_INTERVAL_LIMIT: Duration = Duration::from_secs(60);

/// Determines the interval between rounds.
#[derive(Debug, Default)]
pub struct CheckInterval {
    uncertain_since: Option<Instant>,
}

impl CheckInterval {
    /// Records whether the last round left the primary uncertain; see [`super::Findings::primary_uncertain`].
    pub fn note_round(&mut self, is_uncertain: bool, now: Instant) {
        self.uncertain_since = is_uncertain.then(|| self.uncertain_since.unwrap_or(now));
    }

    /// Time from the start of a round to the start of the next, if all is well and the connections are kept.
    pub fn usual(period: Duration) -> Duration {
        period.min(MAX_INTERVAL)
    }

    /// Time from the start of a round to the start of the next; `None`: no round is planned.
    /// `calm`: that time while the primary is certain. `held`: sessions wait for the end of the search.
    pub fn interval(&self, calm: Option<Duration>, held: bool, now: Instant) -> Option<Duration> {
        match self.uncertain_since {
            _ if held => Some(SHORT_INTERVAL),
            Some(since) if now.saturating_duration_since(since) < SHORT_INTERVAL_LIMIT => {
                Some(SHORT_INTERVAL)
            }
            Some(_) => Some(calm.map_or(MAX_INTERVAL, CheckInterval::usual)),
            None => calm,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_is_short_while_there_is_no_primary() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let calm = Some(CheckInterval::usual(Duration::from_secs(10)));
        let mut pace = CheckInterval::default();
        let cases = [
            (0, false, false, MAX_INTERVAL),
            (1, true, false, SHORT_INTERVAL),
            (60, true, false, SHORT_INTERVAL),
            (61, true, false, MAX_INTERVAL),
            (62, true, true, SHORT_INTERVAL),
            (63, false, true, SHORT_INTERVAL),
            (64, false, false, MAX_INTERVAL),
            (65, true, false, SHORT_INTERVAL),
        ];
        for (second, unsettled, held, expected) in cases {
            pace.note_round(unsettled, after(second));
            assert_eq!(pace.interval(calm, held, after(second)), Some(expected), "{second}");
        }
        let short = Duration::from_millis(500);
        assert_eq!(pace.interval(Some(short), false, after(200)), Some(short));
        assert_eq!(pace.interval(None, false, after(200)), Some(MAX_INTERVAL));
        pace.note_round(false, after(201));
        assert_eq!(pace.interval(None, false, after(201)), None);
    }
}
