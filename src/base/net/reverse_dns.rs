//! Reverse DNS for `log_hostname`, without blocking the event loop: each lookup runs in its own thread, and
//! its result is cached. Clients determine which addresses are looked up, so threads and cache are limited.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use super::Waker;
use crate::sys::names::host_name;

/// Time for which a name is cached.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// Maximum number of concurrent lookups; further clients are logged with their address.
const MAX_LOOKUPS: usize = 16;

/// Maximum number of cached names.
const MAX_CACHED: usize = 4096;

/// Result of [`ReverseResolver::resolve`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostName {
    /// Host name, or the address if it has none.
    Known(String),
    /// The lookup is running; the waker is triggered when it ends.
    Wait,
}

/// Cache of client host names.
pub struct ReverseResolver {
    waker: Waker,
    look_up: fn(IpAddr) -> Option<String>,
    sender: Sender<(IpAddr, Option<String>)>,
    receiver: Receiver<(IpAddr, Option<String>)>,
    running: HashSet<IpAddr>,
    cache: HashMap<IpAddr, (Instant, String)>,
}

impl ReverseResolver {
    /// Creates a cache that triggers `waker` after each lookup.
    pub fn new(waker: Waker) -> ReverseResolver {
        ReverseResolver::with_lookup(waker, host_name)
    }

    fn with_lookup(waker: Waker, look_up: fn(IpAddr) -> Option<String>) -> ReverseResolver {
        let (sender, receiver) = channel();
        ReverseResolver { waker, look_up, sender, receiver, running: HashSet::new(), cache: HashMap::new() }
    }

    /// Returns the host name of an address.
    pub fn resolve(&mut self, ip: IpAddr, now: Instant) -> HostName {
        if let Some((at, name)) = self.cache.get(&ip)
            && now.saturating_duration_since(*at) < CACHE_TTL
        {
            return HostName::Known(name.clone());
        }
        if self.running.contains(&ip) || (self.running.len() < MAX_LOOKUPS && self.start_lookup(ip)) {
            return HostName::Wait;
        }
        HostName::Known(ip.to_string())
    }

    /// Returns the results of finished lookups. Call it when the waker was triggered.
    pub fn collect(&mut self, now: Instant) -> Vec<(IpAddr, String)> {
        let mut found = Vec::new();
        while let Ok((ip, name)) = self.receiver.try_recv() {
            self.running.remove(&ip);
            let name = name.unwrap_or_else(|| ip.to_string());
            if self.cache.len() >= MAX_CACHED {
                self.cache.clear();
            }
            self.cache.insert(ip, (now, name.clone()));
            found.push((ip, name));
        }
        found
    }

    fn start_lookup(&mut self, ip: IpAddr) -> bool {
        let look_up = self.look_up;
        let started = self.waker.spawn("names", 256 * 1024, &self.sender, move || (ip, look_up(ip)));
        started.is_ok() && self.running.insert(ip)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    static DAM: Mutex<()> = Mutex::new(());

    fn slow(ip: IpAddr) -> Option<String> {
        drop(DAM.lock());
        ip.is_ipv4().then(|| format!("host-of-{ip}"))
    }

    #[test]
    fn silent_name_server_limits_lookups_and_blocks_no_caller() {
        let mut names = ReverseResolver::with_lookup(Waker::new().unwrap(), slow);
        let now = Instant::now();
        let ip = |n: u8| IpAddr::from([10, 0, 0, n]);
        let held = DAM.lock().unwrap();
        for n in 0..u8::try_from(MAX_LOOKUPS).unwrap() {
            assert_eq!(
                (names.resolve(ip(n), now), names.resolve(ip(n), now)),
                (HostName::Wait, HostName::Wait)
            );
        }
        assert_eq!(names.resolve(ip(99), now), HostName::Known("10.0.0.99".into()), "threads are limited");
        assert_eq!(names.collect(now), []);
        drop(held);
        let mut found = Vec::new();
        while found.len() < MAX_LOOKUPS {
            assert!(now.elapsed() < Duration::from_secs(10));
            found.extend(names.collect(now));
            std::thread::yield_now();
        }
        assert_eq!(names.resolve(ip(3), now), HostName::Known("host-of-10.0.0.3".into()));
        assert_eq!(names.resolve(ip(3), now + CACHE_TTL), HostName::Wait, "the name has expired");
    }

    #[test]
    fn host_without_name_is_shown_by_address() {
        let mut names = ReverseResolver::with_lookup(Waker::new().unwrap(), slow);
        let ip = "::7".parse().unwrap();
        let now = Instant::now();
        assert_eq!(names.resolve(ip, now), HostName::Wait);
        while names.collect(now).is_empty() {
            assert!(now.elapsed() < Duration::from_secs(10));
            std::thread::yield_now();
        }
        assert_eq!(names.resolve(ip, now), HostName::Known("::7".into()));
    }
}
