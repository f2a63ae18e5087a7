//! The worker's connection to memcached: sockets, name resolution and log messages for `cache::Memcached`.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::Worker;
use crate::session::SessionEvent;
use base::log::{Level, Line};
use base::net::{Address, ConnId, Owner, Resolved, Resolver, Transport, Waker};
use base::sys::clock;
use base::types::SessionSlot;
use routing::cache::{self, Action, QueryCache};
use state::config::Config;
use state::shm::ResultCounter;

/// Slot and number of the session that waits for a result.
type Requester = (SessionSlot, u64);

/// Memcached client with its connection.
pub(super) struct Memcached {
    client: cache::Memcached<Requester>,
    host: String,
    port: u16,
    resolver: Resolver,
    /// True while the host name is being resolved.
    is_resolving: bool,
    /// Addresses to try if the current one does not answer.
    next_addresses: VecDeque<Address>,
    conn: ConnId,
}

impl Memcached {
    /// Returns `None` if the query cache does not use memcached.
    pub(super) fn new(config: &Config, waker: Waker) -> Option<Memcached> {
        Some(Memcached {
            client: QueryCache::memcached(config)?,
            host: config.memqcache_memcached_host.clone(),
            port: u16::try_from(config.memqcache_memcached_port).unwrap_or(0),
            resolver: Resolver::new(waker),
            is_resolving: false,
            next_addresses: VecDeque::new(),
            conn: ConnId::NONE,
        })
    }

    /// Resolves the host, unless addresses are left; returns the reason if that fails.
    fn look_up(&mut self, now: Instant) -> Result<(), String> {
        if !self.next_addresses.is_empty() {
            // The last attempt timed out at the address before these.
            return Ok(());
        }
        let found = if self.host.starts_with('/') {
            Resolved::Known(vec![Address::Unix(self.host.clone().into())])
        } else {
            self.resolver.resolve(&self.host, self.port, now)
        };
        self.is_resolving = found == Resolved::Wait;
        match found {
            Resolved::Known(addresses) => self.next_addresses = addresses.into(),
            Resolved::Wait => {}
            Resolved::Failed(text) | Resolved::Shortage(text) => return Err(text),
        }
        Ok(())
    }

    /// Connects to the next address. If none is left, returns the error of the last one.
    fn connect(&mut self, wire: &mut dyn Transport, mut reason: String) -> Result<(), String> {
        while let Some(address) = self.next_addresses.pop_front() {
            match wire.connect(&address, Owner::Memcached) {
                Ok(conn) => {
                    self.conn = conn;
                    return Ok(());
                }
                Err(error) => reason = error.to_string(),
            }
        }
        Err(reason)
    }
}

impl Worker {
    /// Calls `step` with the client and executes the resulting actions.
    pub(super) fn with_memcached(&mut self, step: impl FnOnce(&mut cache::Memcached<Requester>, Instant)) {
        let now = self.sessions.shared.now;
        if let Some(memcached) = &mut self.memcached {
            step(&mut memcached.client, now);
        }
        self.run_memcached_actions();
    }

    fn run_memcached_actions(&mut self) {
        while let Some(todo) = self.memcached.as_mut().and_then(|memcached| memcached.client.next_action()) {
            self.run_memcached_action(todo);
        }
    }

    fn run_memcached_action(&mut self, todo: Action<Requester>) {
        let Some(memcached) = &mut self.memcached else { return };
        let results = self.sessions.shared.segment.cache.results();
        match todo {
            Action::Connect => self.open_memcached(),
            Action::Send(bytes) => self.net.send(memcached.conn, &bytes),
            Action::Close => {
                memcached.is_resolving = false;
                self.net.close(std::mem::replace(&mut memcached.conn, ConnId::NONE));
            }
            Action::Answer((slot, number), name, value) => self.with_session(slot, |session, ctx| {
                if ctx.client.has_number(number) {
                    session.on_event(ctx, SessionEvent::Fetched(name, value));
                }
            }),
            Action::Stored => {
                if let Some(results) = results {
                    results.count(ResultCounter::Stored);
                }
            }
            Action::NotStored(why) => base::log!(Debug1, "memcached did not store a result: {}", why),
            Action::Failed(why) => {
                if results.is_some_and(|results| results.note_memcached_failure(clock::monotonic_micros())) {
                    let text = format!("memcached at \"{}\" is unavailable: {why}", memcached.host);
                    let line = Line::new(Level::Warning, text);
                    line.detail("Until it is available again, reads go to the servers.").emit();
                }
            }
            Action::Recovered => {
                if results.is_some_and(|results| results.clear_memcached_failure()) {
                    base::log!(Log, "memcached at \"{}\" is available again", memcached.host);
                }
            }
        }
    }

    /// Connects, after the name has been resolved.
    fn open_memcached(&mut self) {
        let now = self.sessions.shared.now;
        let Some(memcached) = &mut self.memcached else { return };
        let found = memcached.look_up(now);
        if !memcached.is_resolving {
            self.connect_to_memcached(
                found.err().unwrap_or_else(|| "its host name has no address".to_owned()),
            );
        }
    }

    /// Connects to the next address; without one the attempt has failed.
    fn connect_to_memcached(&mut self, reason: String) {
        let now = self.sessions.shared.now;
        let Some(memcached) = &mut self.memcached else { return };
        if let Err(reason) = memcached.connect(&mut self.net, reason) {
            memcached.client.on_closed(&reason, now);
        }
    }

    /// Continues to connect when name resolution has finished.
    pub(super) fn on_memcached_resolved(&mut self) {
        let now = self.sessions.shared.now;
        let Some(memcached) = &mut self.memcached else { return };
        memcached.resolver.collect(now);
        if memcached.is_resolving {
            self.open_memcached();
            self.run_memcached_actions();
        }
    }

    /// Notes that the connection is established.
    pub(super) fn memcached_connected(&mut self, id: ConnId) {
        if let Some(memcached) = self.memcached.as_mut().filter(|memcached| memcached.conn == id) {
            memcached.next_addresses.clear();
            self.with_memcached(|client, _| client.on_connected());
        }
    }

    /// Processes data from memcached.
    pub(super) fn on_memcached_data(&mut self, id: ConnId, bytes: &[u8]) {
        if self.is_memcached(id) {
            self.with_memcached(|client, now| client.on_received(bytes, now));
        }
    }

    /// Handles a closed connection or a failed attempt.
    pub(super) fn memcached_closed(&mut self, id: ConnId, reason: String) {
        if !self.is_memcached(id) {
            return;
        }
        if self.memcached.as_ref().is_some_and(|memcached| memcached.client.is_opening()) {
            self.connect_to_memcached(reason);
            self.run_memcached_actions();
        } else {
            self.with_memcached(|client, now| client.on_closed(&reason, now));
        }
    }

    fn is_memcached(&self, id: ConnId) -> bool {
        self.memcached.as_ref().is_some_and(|memcached| memcached.conn == id)
    }

    /// Time left for the next answer of memcached.
    pub(super) fn memcached_due(&self) -> Option<Duration> {
        let due = self.memcached.as_ref()?.client.deadline()?;
        // One millisecond more, so that the limit has passed when the wait ends.
        Some(due.saturating_duration_since(Instant::now()) + Duration::from_millis(1))
    }

    /// Checks the time limit at the end of a turn, after all received data has been processed.
    pub(super) fn check_memcached_timeout(&mut self) {
        let due = self.memcached.as_ref().and_then(|memcached| memcached.client.deadline());
        if due.is_some_and(|due| due <= self.sessions.shared.now) {
            self.with_memcached(|client, now| client.check_timeout(now));
            self.run_session_tasks();
        }
    }
}
