//! Limits failed logins per client address, across all workers.
//!
//! Each entry is a time until which failed logins of an address still count. The slot is a hash of the
//! address with a secret, so other addresses cannot be chosen to share it. Times only increase, so neither a
//! flood of addresses nor a dying process lifts the limit.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::Ordering;

use super::Program;
use super::region::{Entries, Table, Word, region};

/// Failed logins that may be pending for an address. With as many, further passwords are not checked.
const MAX_PENDING_FAILURES: u64 = 16;

/// Address that the limit applies to. For IPv6 it is the /64 network, since a host can use any address in it.
pub fn throttled_address(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & !u128::from(u64::MAX)).into(),
        ip => ip,
    }
}

/// Too many to fill: entries expire faster than so many failed logins can be checked.
const SLOTS: usize = 32_768;

region! {
    /// Failed logins by client address. Written by any worker.
    pub struct AuthThrottle(_, program: Program) {
        due_times: Table<Word> = [SLOTS],
    }
}

impl AuthThrottle {
    /// Records a failed login from an address (`None`: Unix socket).
    ///
    /// Returns the time at which the client may be told: `delay` after the previous one. All times are in
    /// microseconds of CLOCK_MONOTONIC.
    pub fn record_failed_login(&self, from: Option<IpAddr>, delay: u64, now: u64) -> u64 {
        let most = now.saturating_add(delay.saturating_mul(MAX_PENDING_FAILURES));
        let next = |due: u64| due.max(now).saturating_add(delay).min(most);
        let Some(word) = self.due_times.get(self.throttle_slot(from)) else {
            return next(0);
        };
        let before = word.try_update(Ordering::AcqRel, Ordering::Acquire, |due| Some(next(due)));
        next(before.unwrap_or_else(|due| due))
    }

    /// True if the address has so many pending failed logins that its passwords are not checked for now.
    pub fn is_throttled(&self, from: Option<IpAddr>, delay: u64, now: u64) -> bool {
        let due = self.due_times.with(self.throttle_slot(from), Word::get);
        delay > 0 && due > now.saturating_add(delay.saturating_mul(MAX_PENDING_FAILURES - 1))
    }

    fn throttle_slot(&self, from: Option<IpAddr>) -> usize {
        self.program.keyed_hash(from.map(throttled_address)) as usize % SLOTS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{Segment, Sizes};

    const DELAY: u64 = 100;

    fn from(address: &str) -> Option<IpAddr> {
        address.parse().ok()
    }

    #[test]
    fn failed_logins_of_an_address_are_delayed_in_sequence() {
        let segment = Segment::create(Sizes::default()).unwrap();
        let note = |address, now| segment.throttle.record_failed_login(from(address), DELAY, now);
        assert_eq!([note("10.0.0.1", 1000), note("10.0.0.1", 1000)], [1100, 1200]);
        assert_eq!([note("10.0.0.2", 1000), note("local", 1000)], [1100, 1100]);
        assert_eq!(note("::ffff:10.0.0.1", 1000), 1300, "the same address on an IPv6 socket");
        assert_eq!([note("2001:db8::1", 1000), note("2001:db8::ffff:1", 1000)], [1100, 1200]);
        assert_eq!(note("2001:db8:0:1::1", 1000), 1100);
        // The delay starts at the time of the failed login.
        assert_eq!(note("10.0.0.2", 5000), 5100);
    }

    #[test]
    fn throttled_address_may_retry_after_one_delay() {
        let segment = Segment::create(Sizes::default()).unwrap();
        let guesser = from("10.0.0.1");
        let other = from("10.0.0.2");
        for _ in 0..MAX_PENDING_FAILURES {
            assert!(!segment.throttle.is_throttled(guesser, DELAY, 0));
            segment.throttle.record_failed_login(guesser, DELAY, 0);
        }
        assert!(
            segment.throttle.is_throttled(guesser, DELAY, 0)
                && !segment.throttle.is_throttled(other, DELAY, 0)
        );
        assert_eq!(
            segment.throttle.record_failed_login(guesser, DELAY, 0),
            DELAY * MAX_PENDING_FAILURES,
            "the delay is limited"
        );
        // Failed logins from many other addresses do not reset the entry.
        (0..100_000_u32).for_each(|host| {
            segment.throttle.record_failed_login(Some(IpAddr::V4(host.into())), DELAY, 0);
        });
        assert!(segment.throttle.is_throttled(guesser, DELAY, DELAY - 1));
        assert!(!segment.throttle.is_throttled(guesser, DELAY, DELAY));
        assert!(!segment.throttle.is_throttled(guesser, 0, 0), "the delay is off");
    }
}
