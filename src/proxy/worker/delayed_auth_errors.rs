//! Delays authentication errors (`auth_failure_delay`) to slow down password guessing. The session has ended
//! by then: only the socket is kept, and the slot is free for other clients.
//!
//! `shm::auth_throttle` computes the delay, from the failed logins per client address in all workers.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::Worker;
use base::net::{ConnId, Transport};
use base::sys::clock;

/// Maximum number of delayed errors; beyond it, the one due next is sent at once.
pub(super) const MAX_DELAYED_ERRORS: usize = 256;

/// Error message to a client.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DelayedError {
    pub(super) client: ConnId,
    pub(super) bytes: Vec<u8>,
}

/// Delayed errors, by due time.
#[derive(Debug, Default)]
pub(super) struct DelayedErrors {
    waiting: Vec<(Instant, DelayedError)>,
}

impl DelayedErrors {
    /// Adds an error. Returns another one that must be sent now if there are too many.
    fn add(&mut self, refusal: DelayedError, due: Instant) -> Option<DelayedError> {
        let evicted = (self.waiting.len() >= MAX_DELAYED_ERRORS).then(|| self.waiting.remove(0).1);
        let place = self.waiting.partition_point(|(other, _)| *other <= due);
        self.waiting.insert(place, (due, refusal));
        evicted
    }

    /// Removes and returns the errors that are due.
    fn due(&mut self, now: Instant) -> Vec<DelayedError> {
        let count = self.waiting.partition_point(|(due, _)| *due <= now);
        self.waiting.drain(..count).map(|(_, refusal)| refusal).collect()
    }

    /// When the next error is due.
    pub(super) fn next(&self) -> Option<Instant> {
        self.waiting.first().map(|(due, _)| *due)
    }

    pub(super) fn count(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

impl Worker {
    /// Delays the last message of a session. `from` is `None` for clients on a Unix socket.
    pub(super) fn refuse_later(&mut self, refusal: DelayedError, from: Option<IpAddr>) {
        let shared = &self.sessions.shared;
        let now = clock::monotonic_micros();
        let delay = shared.common.config.auth_failure_delay();
        let due = shared.segment.throttle.record_failed_login(from, delay, now);
        let evicted =
            self.delayed_errors.add(refusal, Instant::now() + Duration::from_micros(due.saturating_sub(now)));
        self.send_errors(evicted);
    }

    /// Sends the errors that are due.
    pub(super) fn send_due_errors(&mut self, now: Instant) {
        let due = self.delayed_errors.due(now);
        self.send_errors(due);
    }

    /// Sends all errors, before the process exits.
    pub(super) fn send_all_delayed_errors(&mut self) {
        let all = std::mem::take(&mut self.delayed_errors).waiting;
        self.send_errors(all.into_iter().map(|(_, refusal)| refusal));
    }

    /// Sends errors and closes the connections. Clients that have disconnected are skipped.
    fn send_errors(&mut self, refusals: impl IntoIterator<Item = DelayedError>) {
        for refusal in refusals {
            self.net.send(refusal.client, &refusal.bytes);
            self.net.close_when_sent(refusal.client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(number: u32) -> DelayedError {
        DelayedError { client: ConnId::new(number, 0), bytes: Vec::new() }
    }

    fn numbers(refusals: &[DelayedError]) -> Vec<ConnId> {
        refusals.iter().map(|refusal| refusal.client).collect()
    }

    #[test]
    fn errors_are_sent_when_due() {
        let mut refusals = DelayedErrors::default();
        let now = Instant::now();
        let after = |millis| now + Duration::from_millis(millis);
        for (number, due) in [(1, 100), (2, 200), (3, 100), (4, 50)] {
            assert_eq!(refusals.add(refusal(number), after(due)), None);
        }
        assert_eq!((refusals.next(), refusals.due(after(49))), (Some(after(50)), Vec::new()));
        assert_eq!(numbers(&refusals.due(after(100))), [4, 1, 3].map(|number| ConnId::new(number, 0)));
        assert_eq!(numbers(&refusals.due(after(200))), [ConnId::new(2, 0)]);
        assert!(refusals.is_empty() && refusals.next().is_none());
    }

    #[test]
    fn excess_error_displaces_the_one_due_next() {
        let mut refusals = DelayedErrors::default();
        let now = Instant::now();
        for number in 0..MAX_DELAYED_ERRORS as u32 {
            assert_eq!(refusals.add(refusal(number), now), None);
        }
        let more = refusals.add(refusal(MAX_DELAYED_ERRORS as u32), now).map(|refusal| refusal.client);
        assert_eq!(more, Some(ConnId::new(0, 0)));
        assert_eq!(refusals.due(now).len(), MAX_DELAYED_ERRORS);
    }
}
