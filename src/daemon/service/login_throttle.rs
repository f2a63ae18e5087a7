//! Limits failed logins to the management interfaces per client address. The time is an argument.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use state::shm::throttled_address;

/// Maximum number of failures of an address within `WINDOW`. A successful login does not reset the count: whoever has one
/// account could otherwise guess the passwords of the others without a limit.
const MAX_FAILURES: u32 = 10;

const WINDOW: Duration = Duration::from_secs(60);

/// Maximum number of addresses; a new one replaces the oldest.
const MAX_ADDRESSES: usize = 4096;

/// Failed logins by address.
#[derive(Default)]
pub(crate) struct LoginThrottle {
    by_address: HashMap<Option<IpAddr>, (u32, Instant)>,
}

impl LoginThrottle {
    /// Checks whether an address (`None`: Unix socket) may try a password now. Call this right before the
    /// password is compared, so that attempts at the same time are limited, too.
    ///
    /// # Errors
    /// Seconds until the next attempt is allowed.
    pub(crate) fn check(&self, from: Option<IpAddr>, now: Instant) -> Result<(), u64> {
        let Some((count, since)) = self.by_address.get(&from.map(throttled_address)) else { return Ok(()) };
        let rest = WINDOW.saturating_sub(now.saturating_duration_since(*since));
        if *count >= MAX_FAILURES && !rest.is_zero() { Err(rest.as_secs() + 1) } else { Ok(()) }
    }

    /// Counts a failed login.
    pub(crate) fn record_failure(&mut self, from: Option<IpAddr>, now: Instant) {
        let address = from.map(throttled_address);
        if !self.by_address.contains_key(&address) && self.by_address.len() >= MAX_ADDRESSES {
            self.evict_addresses(now);
        }
        let (count, since) = self.by_address.entry(address).or_insert((0, now));
        if *count == 0 || now.saturating_duration_since(*since) >= WINDOW {
            *count = 0;
            *since = now;
        }
        *count += 1;
    }

    /// Takes back one failure that was recorded in advance, for a login that has then succeeded.
    pub(crate) fn withdraw_failure(&mut self, from: Option<IpAddr>) {
        if let Some((count, _)) = self.by_address.get_mut(&from.map(throttled_address)) {
            *count = count.saturating_sub(1);
        }
    }

    fn evict_addresses(&mut self, now: Instant) {
        self.by_address.retain(|_, (_, since)| now.saturating_duration_since(*since) < WINDOW);
        if self.by_address.len() >= MAX_ADDRESSES {
            let oldest =
                self.by_address.iter().min_by_key(|(_, (_, since))| *since).map(|(address, _)| *address);
            oldest.map(|address| self.by_address.remove(&address));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(text: &str) -> Option<IpAddr> {
        Some(text.parse().unwrap())
    }

    #[test]
    fn failed_logins_are_limited_per_address() {
        let start = Instant::now();
        let mut attempts = LoginThrottle::default();
        let after = |seconds| start + Duration::from_secs(seconds);
        for _ in 0..MAX_FAILURES {
            assert_eq!(attempts.check(peer("192.0.2.1"), start), Ok(()));
            attempts.record_failure(peer("192.0.2.1"), start);
        }
        assert_eq!(attempts.check(peer("192.0.2.1"), after(20)), Err(41));
        assert_eq!(attempts.check(peer("192.0.2.2"), after(20)), Ok(()));
        assert_eq!(attempts.check(None, after(20)), Ok(()));
        assert_eq!(attempts.check(peer("192.0.2.1"), after(60)), Ok(()));
        attempts.record_failure(peer("192.0.2.1"), after(60));
        assert_eq!(attempts.check(peer("192.0.2.1"), after(60)), Ok(()), "the count begins again");
    }

    #[test]
    fn successful_login_withdraws_only_its_own_failure() {
        let now = Instant::now();
        let mut attempts = LoginThrottle::default();
        for _ in 0..MAX_FAILURES {
            attempts.record_failure(None, now);
        }
        assert_eq!(attempts.check(None, now), Err(WINDOW.as_secs() + 1));
        attempts.withdraw_failure(None);
        assert_eq!(attempts.check(None, now), Ok(()));
        attempts.record_failure(None, now);
        assert!(attempts.check(None, now).is_err());
    }

    #[test]
    fn ipv6_network_is_one_address_and_memory_is_bounded() {
        let now = Instant::now();
        let mut attempts = LoginThrottle::default();
        for host in 0..MAX_FAILURES {
            attempts.record_failure(peer(&format!("2001:db8::{host:x}")), now);
        }
        assert_eq!(attempts.check(peer("2001:db8::ffff"), now), Err(WINDOW.as_secs() + 1));
        for host in 0..2 * MAX_ADDRESSES as u32 {
            attempts.record_failure(Some(IpAddr::V4(host.into())), now);
        }
        assert!(attempts.by_address.len() <= MAX_ADDRESSES);
    }
}
