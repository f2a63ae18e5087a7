//! Resolves host names without blocking the event loop: each lookup runs in its own thread, and its result is
//! cached. There is only one lookup at a time per name, so a name server that does not respond costs one
//! thread.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use super::{Address, Waker};
use crate::sys::host_addresses::{self, HostError, LOOKUP_PATIENCE};

/// Limits for the time for which a result is cached; getaddrinfo does not report the TTL of the record. Within them, addresses
/// are trusted for as long as they have been the same: name servers may disagree for a while after a change.
const MIN_TTL: Duration = Duration::from_secs(1);
const MAX_TTL: Duration = Duration::from_secs(30);

/// Time for which a failed lookup is not repeated. The name may appear at any moment, for example when a
/// container has started.
const FAILURE_TTL: Duration = Duration::from_secs(1);

/// Minimum time between two lookups of a name because of failed connections.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// Result of [`Resolver::resolve`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resolved {
    /// Addresses, in the order in which to try them.
    Known(Vec<Address>),
    /// The lookup is running; the waker is triggered when it ends.
    Wait,
    /// The lookup failed, with the reason.
    Failed(String),
    /// This host lacks resources for a lookup, so nothing is known about the name.
    Shortage(String),
}

type LookupResult = (String, Result<Vec<IpAddr>, HostError>);

impl From<HostError> for Resolved {
    fn from(error: HostError) -> Resolved {
        match error {
            HostError::NoSuchName(text) | HostError::Temporary(text) => Resolved::Failed(text),
            HostError::Shortage(text) => Resolved::Shortage(text),
        }
    }
}

/// Cache of resolved host names.
pub struct Resolver {
    waker: Waker,
    sender: Sender<LookupResult>,
    receiver: Receiver<LookupResult>,
    cache: HashMap<String, CacheEntry>,
}

/// Result of the last lookup of a name.
#[derive(Default)]
struct CacheEntry {
    /// Addresses that the last successful lookup returned.
    addresses: Vec<IpAddr>,
    /// Error of the last lookup, unless `addresses` stay in use.
    error: Option<HostError>,
    /// When the last lookup ended; `None` before that.
    finished_at: Option<Instant>,
    /// Since when the name has lost no address.
    stable_since: Option<Instant>,
    /// When the result expires.
    expires_at: Option<Instant>,
    /// When the running lookup began; `None` if none is running.
    running_since: Option<Instant>,
    /// A connection has failed since the last lookup began.
    is_suspect: bool,
}

impl CacheEntry {
    /// True if the result of the running lookup is awaited. A name server that does not respond must not delay
    /// connections to a known address.
    fn must_wait(&self, now: Instant) -> bool {
        self.running_since.is_some_and(|since| {
            self.addresses.is_empty() || now.saturating_duration_since(since) < LOOKUP_PATIENCE
        })
    }

    fn result(&self, port: u16) -> Resolved {
        match &self.error {
            Some(error) => error.clone().into(),
            None => Resolved::Known(self.with_port(port)),
        }
    }

    fn with_port(&self, port: u16) -> Vec<Address> {
        self.addresses.iter().map(|ip| Address::Tcp(SocketAddr::new(*ip, port))).collect()
    }

    /// Stores the result of a lookup. The known addresses stay in use until an answer says that the name does not
    /// exist. Returns true if the name has addresses, but has lost one.
    fn store(&mut self, answer: Result<Vec<IpAddr>, HostError>, now: Instant) -> bool {
        self.running_since = None;
        self.finished_at = Some(now);
        self.expires_at = Some(now + FAILURE_TTL);
        match answer {
            Ok(addresses) => {
                let has_moved = self.addresses.iter().any(|old| !addresses.contains(old));
                self.addresses = addresses;
                self.error = None;
                let since = if has_moved { now } else { self.stable_since.unwrap_or(now) };
                self.stable_since = Some(since);
                self.expires_at = Some(now + now.saturating_duration_since(since).clamp(MIN_TTL, MAX_TTL));
                has_moved
            }
            Err(error) => {
                // The addresses are not cleared: the name may return with other ones.
                if self.addresses.is_empty() || matches!(error, HostError::NoSuchName(_)) {
                    self.error = Some(error);
                }
                false
            }
        }
    }
}

impl Resolver {
    /// Creates a resolver that triggers `waker` after each lookup.
    pub fn new(waker: Waker) -> Self {
        let (sender, receiver) = channel();
        Resolver { waker, sender, receiver, cache: HashMap::new() }
    }

    /// Returns the addresses of `host`: a host name, an IP address or the directory of a Unix socket.
    pub fn resolve(&mut self, host: &str, port: u16, now: Instant) -> Resolved {
        if host.starts_with('/') {
            return Resolved::Known(vec![Address::Unix(format!("{host}/.s.PGSQL.{port}").into())]);
        }
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Resolved::Known(vec![Address::Tcp(SocketAddr::new(ip, port))]);
        }
        match self.cache.get(host) {
            Some(entry) if entry.must_wait(now) => Resolved::Wait,
            Some(entry) if entry.running_since.is_some() || entry.expires_at.is_some_and(|at| now < at) => {
                entry.result(port)
            }
            _ => self.start_lookup(host, now),
        }
    }

    /// Looks up a name again after a failed connection, and returns the addresses known before. Returns `None`
    /// if `host` is no name, or if the last lookup is too recent; then `tick` repeats it.
    pub fn refresh(&mut self, host: &str, port: u16, now: Instant) -> Option<Vec<Address>> {
        let entry = self.cache.get_mut(host)?;
        entry.is_suspect = true;
        let known = entry.with_port(port);
        let is_recent =
            entry.finished_at.is_some_and(|at| now.saturating_duration_since(at) < REFRESH_INTERVAL);
        let is_running =
            entry.running_since.is_some() || (!is_recent && self.start_lookup(host, now) == Resolved::Wait);
        is_running.then_some(known)
    }

    /// Looks up a known name again, because its address has changed. A running lookup may have the old address, so then
    /// `tick` starts another one.
    pub fn repeat(&mut self, host: &str, now: Instant) {
        match self.cache.get_mut(host) {
            Some(entry) if entry.running_since.is_some() => entry.is_suspect = true,
            Some(_) => {
                self.start_lookup(host, now);
            }
            None => {}
        }
    }

    /// Starts the lookups that `refresh` has delayed. Call it once a second.
    pub fn tick(&mut self, now: Instant) {
        let is_due = |entry: &CacheEntry| entry.is_suspect && entry.running_since.is_none();
        let due = self.cache.iter().filter(|(_, entry)| is_due(entry)).map(|(host, _)| host.clone());
        for host in due.collect::<Vec<_>>() {
            self.refresh(&host, 0, now);
        }
    }

    /// Stores the results of finished lookups. Returns the names that have lost an address. Call it when the
    /// waker was triggered.
    pub fn collect(&mut self, now: Instant) -> Vec<String> {
        let mut moved = Vec::new();
        while let Ok((host, answer)) = self.receiver.try_recv() {
            if self.cache.entry(host.clone()).or_default().store(answer, now) {
                moved.push(host);
            }
        }
        moved
    }

    fn start_lookup(&mut self, host: &str, now: Instant) -> Resolved {
        let name = host.to_string();
        let look_up = move || {
            let answer = host_addresses::look_up(&name);
            (name, answer)
        };
        match self.waker.spawn("resolver", 256 * 1024, &self.sender, look_up) {
            Ok(()) => {
                let entry = self.cache.entry(host.to_string()).or_default();
                entry.running_since = Some(now);
                entry.is_suspect = false;
                // Another process may know the name, and then a silent name server costs only `LOOKUP_PATIENCE`.
                if entry.addresses.is_empty() {
                    entry.addresses = host_addresses::last_answer(host).unwrap_or_default();
                }
                Resolved::Wait
            }
            Err(e) => Resolved::Shortage(format!("could not start lookup thread: {e}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_address_is_confirmed_soon() {
        let mut entry = CacheEntry::default();
        let begin = Instant::now();
        for (second, host, ttl) in [(0, 1, 1), (4, 1, 4), (100, 1, 30), (101, 2, 1), (103, 2, 2)] {
            let now = begin + Duration::from_secs(second);
            entry.store(Ok(vec![IpAddr::from([127, 0, 0, host])]), now);
            assert_eq!(entry.expires_at, Some(now + Duration::from_secs(ttl)), "at {second} s");
        }
    }

    #[test]
    fn address_outlasts_a_failure_but_not_its_name() {
        let mut entry = CacheEntry::default();
        let address = |host| Ok(vec![IpAddr::from([127, 0, 0, host])]);
        let failure = Err(HostError::Temporary(String::new()));
        let no_name = Err(HostError::NoSuchName(String::new()));
        let results = [address(1), failure.clone(), no_name, failure, address(2)].map(|answer| {
            let has_moved = entry.store(answer, Instant::now());
            (matches!(entry.result(0), Resolved::Known(_)), has_moved)
        });
        assert_eq!(results, [(true, false), (true, false), (false, false), (false, false), (true, true)]);
    }
}
