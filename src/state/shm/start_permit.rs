//! Makes sure that a stopped primary does not start while a standby is being promoted in its place.
//!
//! Otherwise two primaries could accept writes. `pgbalancer rejoin`, which runs on a database host, requests a permit before
//! a primary starts, and a failover claims the same word in shared memory before it promotes. The first one wins. For
//! example, a host is back 11 s after its shutdown. If it gets the permit, its server has until 21 s to open its port, and
//! from then on it is safe, because a server that refuses logins is never replaced. If it gets none, it waits for the new
//! primary, and is rewound.
//!
//! Each pgbalancer instance has one permit. It ends when the primary answers, or when its time is over. A restart of
//! pgbalancer forgets it, and the failover then relies on its last probe of the old primary. Times are microseconds of a
//! monotonic clock.

use std::time::Duration;

/// Duration of a permit: the time that a starting server gets to open its port.
const PERMIT_MICROS: u64 = 10_000_000;
/// Time after an expired permit in which no new one is granted. Otherwise a server that fails to start in a loop would block
/// the failover for ever.
const PAUSE_MICROS: u64 = 20_000_000;

/// The end of the last permit, 0 if there is none, or the mark of a promotion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StartPermit(pub(super) u64);

impl StartPermit {
    const PROMOTING: StartPermit = StartPermit(u64::MAX);

    /// Returns the time for which no standby may be promoted.
    pub fn time_left(self, now: u64) -> Duration {
        Duration::from_micros(if self == Self::PROMOTING { 0 } else { self.0.saturating_sub(now) })
    }

    /// Requests the permit, and returns true if the primary may start. A repeated request does not extend the
    /// time, and is refused once less than half of it is left.
    pub fn grant(&mut self, now: u64) -> bool {
        if self.0 == 0 || now >= self.0.saturating_add(PAUSE_MICROS) {
            self.0 = now + PERMIT_MICROS;
        }
        self.time_left(now) >= Duration::from_micros(PERMIT_MICROS / 2)
    }

    /// Claims the right to promote a standby, and returns true unless a permit is still running. No permit is granted until
    /// [`StartPermit::end_promotion`].
    pub fn claim_promotion(&mut self, now: u64) -> bool {
        if self.time_left(now).is_zero() {
            *self = Self::PROMOTING;
        }
        *self == Self::PROMOTING
    }

    /// Allows permits again. Call it only when no promotion runs and the result of the last one is published, or the old
    /// primary could get a permit although it has been replaced.
    pub fn end_promotion(&mut self) {
        if *self == Self::PROMOTING {
            self.0 = 0;
        }
    }

    /// Ends the permit, and the pause after it, because the primary has answered a query that was sent at `asked_at`. A query
    /// from before the permit was granted proves nothing about this start, and is ignored. The mark of a promotion stays.
    pub fn note_answer(&mut self, asked_at: u64) {
        if asked_at > self.0.saturating_sub(PERMIT_MICROS) {
            self.0 = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    #[test]
    fn start_and_promotion_exclude_each_other() {
        let mut permit = StartPermit::default();
        assert!(permit.grant(2 * SECOND));
        permit.note_answer(SECOND);
        permit.end_promotion();
        assert!(!permit.claim_promotion(11 * SECOND));
        assert!(permit.claim_promotion(12 * SECOND));
        permit.note_answer(90 * SECOND);
        assert!(!permit.grant(99 * SECOND));
        permit.end_promotion();
        assert!(permit.grant(99 * SECOND));
        permit.note_answer(100 * SECOND);
        assert!(permit.claim_promotion(100 * SECOND));
    }

    #[test]
    fn failing_starts_leave_time_for_a_failover() {
        let mut permit = StartPermit::default();
        let granted: Vec<u64> = (1..33).filter(|second| permit.grant(second * SECOND)).collect();
        assert_eq!(granted, [1, 2, 3, 4, 5, 6, 31, 32]);
    }
}
