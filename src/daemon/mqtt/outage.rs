//! Limits log messages about broker outages. Each reason is logged once an outage, not for each attempt or
//! message.

use std::time::Duration;

use super::backoff::STABLE_AFTER;

/// Maximum number of reasons logged for one outage.
const MAX_REASONS: usize = 8;

/// Messages logged for the current outage.
#[derive(Debug, Default)]
pub struct Outage {
    reasons: Vec<String>,
    /// True if the connection was logged.
    connected_logged: bool,
    /// Counts of dropped, missed and refused messages when the current loss was first logged.
    losses: Option<[u64; 3]>,
}

impl Outage {
    /// Records a failed attempt, or the end of a connection that `lasted` this long. True if the reason is to
    /// be logged.
    pub(crate) fn should_log_failure(&mut self, reason: &str, lasted: Duration) -> bool {
        if lasted >= STABLE_AFTER {
            self.reasons.clear();
        }
        let is_new = self.reasons.len() < MAX_REASONS && !self.reasons.iter().any(|logged| logged == reason);
        if is_new {
            self.reasons.push(reason.to_owned());
            self.connected_logged = false;
        }
        is_new
    }

    /// Records a successful connection. True if it is to be logged.
    pub(crate) fn should_log_connected(&mut self) -> bool {
        !std::mem::replace(&mut self.connected_logged, true)
    }

    /// Compares the counts of dropped, missed and refused messages since the start. True if the beginning of
    /// a loss is to be logged.
    pub(crate) fn should_log_loss(&mut self, before: [u64; 3], now: [u64; 3]) -> bool {
        if before == now || self.losses.is_some() {
            return false;
        }
        self.losses = Some(before);
        true
    }

    /// Returns the numbers of dropped, missed and refused messages once the loss is over (`is_over`).
    pub(crate) fn take_finished_loss(&mut self, is_over: bool, now: [u64; 3]) -> Option<[u64; 3]> {
        if !is_over {
            return None;
        }
        let before = self.losses.take()?;
        let mut lost = now;
        lost.iter_mut().zip(before).for_each(|(now, before)| *now = now.saturating_sub(before));
        Some(lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(10);

    #[test]
    fn each_reason_is_logged_once_per_outage() {
        let mut outage = Outage::default();
        assert!(outage.should_log_connected() && !outage.should_log_connected());
        assert!(outage.should_log_failure("refused", STABLE_AFTER));
        assert!((0..1000).all(|_| !outage.should_log_failure("refused", Duration::ZERO)));
        assert!(
            outage.should_log_failure("wrong password", Duration::ZERO)
                && !outage.should_log_failure("refused", Duration::ZERO)
        );
        assert!(outage.should_log_connected());
        // A connection that breaks at once belongs to the same outage.
        assert!(!outage.should_log_failure("refused", SHORT) && !outage.should_log_connected());
        assert!(outage.should_log_failure("refused", STABLE_AFTER) && outage.should_log_connected());
        let told = (0..1000).filter(|n| outage.should_log_failure(&n.to_string(), Duration::ZERO)).count();
        assert_eq!(told, MAX_REASONS - 1, "however many reasons there are");
    }

    #[test]
    fn losses_are_logged_at_their_start_and_end() {
        let mut outage = Outage::default();
        assert_eq!(outage.take_finished_loss(true, [0; 3]), None);
        assert!(!outage.should_log_loss([0; 3], [0; 3]) && outage.should_log_loss([0; 3], [1, 0, 0]));
        assert!((2..1000).all(|n| !outage.should_log_loss([n - 1, 0, 0], [n, 0, 0])));
        assert_eq!(outage.take_finished_loss(false, [9, 2, 0]), None);
        assert_eq!(outage.take_finished_loss(true, [1000, 2, 0]), Some([1000, 2, 0]));
        assert_eq!(outage.take_finished_loss(true, [1000, 2, 0]), None);
    }
}
