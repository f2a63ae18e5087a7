//! Decides how long the holder of a leader lock may get writes if its agent no longer answers.
//!
//! The lock of a dead agent expires, and then another server becomes the primary. The old one still accepts writes, but
//! they are lost. So writes stop before the lock can expire.

use std::time::{Duration, Instant};

use super::Leader;

/// Time from the decision to stop writes until all workers have done so.
const SAFETY_MARGIN: Duration = Duration::from_secs(3);

/// Timing of the leader lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockTiming {
    /// Lifetime of the lock after its last renewal.
    pub ttl: Duration,
    /// Interval between renewals.
    pub renewal_interval: Duration,
}

/// Patroni's defaults.
impl Default for LockTiming {
    fn default() -> LockTiming {
        LockTiming { ttl: Duration::from_secs(30), renewal_interval: Duration::from_secs(10) }
    }
}

/// The leader, and when its agent was last known to run.
#[derive(Debug)]
pub struct LockWatch {
    leader: Leader,
    timing: LockTiming,
    /// When the agent of the leader last answered, or when the leader was first reported.
    confirmed_at: Instant,
    /// When the source last answered.
    reported_at: Instant,
    /// True if the last answer came from another agent, because the leader's agent does not answer.
    is_silent: bool,
}

impl LockWatch {
    /// Creates a watch without a leader.
    pub fn new(now: Instant) -> LockWatch {
        LockWatch {
            leader: Leader::Unmanaged,
            timing: LockTiming::default(),
            confirmed_at: now,
            reported_at: now,
            is_silent: false,
        }
    }

    /// Takes over an answer. `asked_at`: when the request was sent. `is_confirmed`: the agent of the leader itself has
    /// answered, or the source has checked the lock.
    pub fn update(&mut self, leader: Leader, is_confirmed: bool, timing: LockTiming, asked_at: Instant) {
        if is_confirmed || leader != self.leader {
            self.confirmed_at = asked_at;
        }
        self.leader = leader;
        self.timing = timing;
        self.is_silent = !is_confirmed;
        self.reported_at = asked_at;
    }

    /// True if the agent of the leader has not confirmed the last answer.
    pub fn is_silent(&self) -> bool {
        self.is_silent
    }

    /// Returns the member that may get writes now. If the source has not answered for the lifetime of a lock, the roles
    /// that the servers report count again, whatever it has said last: any server may have become the primary meanwhile.
    ///
    /// If a leader is still reported after the lifetime of the lock, its agent must have renewed the lock, and only this
    /// host cannot reach the agent. Then the report alone counts.
    pub fn leader(&self, now: Instant) -> &Leader {
        let silence = now.saturating_duration_since(self.confirmed_at);
        let LockTiming { ttl, renewal_interval } = self.timing;
        let may_expire = silence + renewal_interval + SAFETY_MARGIN >= ttl;
        let was_renewed = self.reported_at.saturating_duration_since(self.confirmed_at) > ttl + SAFETY_MARGIN;
        match self.leader {
            _ if now.saturating_duration_since(self.reported_at) > ttl => &Leader::Unmanaged,
            Leader::Member(_) if self.is_silent && may_expire && !was_renewed => &Leader::None,
            _ => &self.leader,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn a() -> Leader {
        Leader::Member("a".to_owned())
    }

    #[test]
    fn silent_leader_gets_no_writes_before_its_lock_expires() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut watch = LockWatch::new(start);
        assert_eq!(watch.leader(start), &Leader::Unmanaged);
        let timing = LockTiming::default();
        watch.update(a(), true, timing, at(5));
        assert_eq!(watch.leader(at(35)), &a());
        assert_eq!(watch.leader(at(36)), &Leader::Unmanaged, "the source is unavailable");
        watch.update(a(), false, timing, at(10));
        assert_eq!(watch.leader(at(21)), &a());
        // The lock was renewed at 5 - 10 or later, so it may expire at 25.
        assert_eq!(watch.leader(at(22)), &Leader::None);
        assert_eq!(watch.leader(at(40)), &Leader::None);
        watch.update(Leader::Member("b".to_owned()), false, timing, at(28));
        assert_eq!(watch.leader(at(28)), &Leader::Member("b".to_owned()));
    }

    #[test]
    fn each_claim_expires_with_the_lifetime_of_the_lock() {
        let start = Instant::now();
        let timing = LockTiming::default();
        for (leader, is_confirmed) in [(a(), true), (a(), false), (Leader::None, true), (Leader::None, false)]
        {
            let mut watch = LockWatch::new(start);
            watch.update(leader, is_confirmed, timing, start);
            assert_ne!(watch.leader(start + timing.ttl), &Leader::Unmanaged);
            assert_eq!(watch.leader(start + timing.ttl + Duration::from_secs(1)), &Leader::Unmanaged);
        }
    }

    #[test]
    fn leader_behind_a_firewall_gets_writes_again() {
        let start = Instant::now();
        let mut watch = LockWatch::new(start);
        for second in 0..60 {
            let now = start + Duration::from_secs(second);
            watch.update(a(), false, LockTiming::default(), now);
            let is_paused = (17..=33).contains(&second);
            assert_eq!(watch.leader(now) == &Leader::None, is_paused, "{second}");
        }
    }
}
