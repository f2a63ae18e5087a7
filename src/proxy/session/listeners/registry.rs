//! The shared listening connections of a worker, one per user and database.
//!
//! Users share none: the user of a connection sees its channels in `pg_stat_activity`, and may terminate it.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::listener::{Connection, Listener};
use crate::pool::{Key, ListenerId, Pool};
use auth::pgclient::settings::own_settings;
use base::net::Transport;
use base::types::{NodeId, PoolSlot, SessionSlot};
use base::wire::frame;
use state::shm::Purpose;
use state::view::ClusterView;

/// Minimum time between two attempts to open a connection.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which an unanswered query means that the server hangs.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection with its schedule.
#[derive(Debug)]
pub(crate) struct ListenerEntry {
    /// Stands for the connection in the pool.
    id: ListenerId,
    listener: Listener,
    /// No attempt to open the connection before this moment.
    retry_at: Instant,
    /// When the last connection was lost, unless the server listens on all channels again.
    lost_at: Option<Instant>,
    /// Attempts that have failed since the connection was open.
    failures: usize,
    /// When the oldest unanswered query was seen by `tick`.
    busy_since: Option<Instant>,
}

/// All shared listening connections of a worker.
#[derive(Debug, Default)]
pub struct Listeners {
    entries: Vec<ListenerEntry>,
    last_id: u32,
}

/// Result of a subscription.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Subscription {
    /// The server listens on the channel.
    Active,
    /// The server will listen once the connection is open and has answered.
    Waiting,
    /// The connection could not be opened a moment ago.
    Unavailable,
}

impl Listeners {
    /// True if there is no listening connection.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Subscribes a session to a channel.
    pub(crate) fn subscribe(
        &mut self,
        key: &Key,
        channel: &str,
        session: SessionSlot,
        now: Instant,
    ) -> Subscription {
        let at = self.entries.iter().position(|entry| entry.listener.serves(key));
        let at = at.unwrap_or_else(|| self.add(key, now));
        let Some(entry) = self.entries.get_mut(at) else { return Subscription::Unavailable };
        if entry.listener.connection == Connection::Closed && entry.retry_at > now {
            return Subscription::Unavailable;
        }
        if entry.listener.subscribe(channel, session) { Subscription::Active } else { Subscription::Waiting }
    }

    fn add(&mut self, key: &Key, now: Instant) -> usize {
        self.last_id = self.last_id.wrapping_add(1);
        self.entries.push(ListenerEntry {
            id: ListenerId(self.last_id),
            listener: Listener::new(key),
            retry_at: now,
            lost_at: None,
            failures: 0,
            busy_since: None,
        });
        self.entries.len() - 1
    }

    /// Returns the connection for a login.
    pub(crate) fn of_login(&mut self, key: &Key) -> Option<&mut Listener> {
        self.entries.iter_mut().map(|entry| &mut entry.listener).find(|listener| listener.serves(key))
    }

    /// Returns the connection with this number.
    pub(crate) fn get(&mut self, id: ListenerId) -> Option<&mut ListenerEntry> {
        self.entries.iter_mut().find(|entry| entry.id == id)
    }

    /// Starts to open the connection for a login, if it is closed and not needed to wait; returns its number.
    pub(crate) fn begin_to_open(&mut self, key: &Key, now: Instant) -> Option<ListenerId> {
        let entry = self.entries.iter_mut().find(|entry| entry.listener.serves(key))?;
        if entry.listener.connection != Connection::Closed || entry.retry_at > now {
            return None;
        }
        entry.listener.connection = Connection::Opening;
        entry.retry_at = now + RETRY_INTERVAL;
        Some(entry.id)
    }

    /// Allows attempts to open the connections at once, since the cluster has changed.
    pub(crate) fn retry_now(&mut self, now: Instant) {
        for entry in &mut self.entries {
            entry.retry_at = now;
        }
    }

    /// Returns a session for each closed connection that may be opened now. Another attempt uses another session,
    /// since the login of the last one may have failed.
    pub(crate) fn sessions_to_open(&self, view: &ClusterView, now: Instant) -> Vec<SessionSlot> {
        let is_due = |entry: &&ListenerEntry| {
            entry.listener.connection == Connection::Closed
                && entry.retry_at <= now
                && !view.is_database_paused(&entry.listener.database)
        };
        self.entries.iter().filter(is_due).filter_map(|entry| entry.listener.member(entry.failures)).collect()
    }

    /// Returns the numbers of the connections for which `predicate` is true.
    pub(crate) fn find(&self, predicate: impl Fn(&Listener) -> bool) -> Vec<ListenerId> {
        self.entries.iter().filter(|entry| predicate(&entry.listener)).map(|entry| entry.id).collect()
    }

    /// Keeps a pause from counting towards `failover_wait_timeout`.
    pub(crate) fn exclude_pauses(&mut self, view: &ClusterView, now: Instant) {
        for entry in self.entries.iter_mut().filter(|entry| view.is_paused(&entry.listener.database)) {
            // The pause may last until the next tick.
            if let Some(lost_at) = &mut entry.lost_at {
                *lost_at = now + RETRY_INTERVAL;
            }
        }
    }

    /// Returns the sessions whose connection was lost before this moment and not replaced.
    pub(crate) fn sessions_without_connection(&self, since: Instant) -> Vec<SessionSlot> {
        let is_late = |entry: &&ListenerEntry| entry.lost_at.is_some_and(|at| at <= since);
        self.entries.iter().filter(is_late).flat_map(|entry| entry.listener.sessions()).collect()
    }

    /// Returns the numbers of the connections whose server has not answered for too long.
    pub(crate) fn find_hung(&mut self, now: Instant) -> Vec<ListenerId> {
        let mut hung = Vec::new();
        for entry in &mut self.entries {
            if !entry.listener.is_busy() {
                entry.busy_since = None;
            } else if now.saturating_duration_since(*entry.busy_since.get_or_insert(now)) > RESPONSE_TIMEOUT {
                hung.push(entry.id);
            }
        }
        hung
    }

    /// Removes a session that has ended, and closes the connection if it was the last one.
    pub(crate) fn remove_session(&mut self, pool: &mut Pool, wire: &mut dyn Transport, session: SessionSlot) {
        for entry in &mut self.entries {
            entry.listener.remove_session(session);
        }
        self.close_unused(pool, wire);
        self.send(pool, wire);
    }

    /// Closes the connections that no session needs. They would prevent DROP DATABASE.
    pub(crate) fn close_unused(&mut self, pool: &mut Pool, wire: &mut dyn Transport) {
        self.entries.retain(|entry| {
            if let Connection::Open { pool_slot, .. } = entry.listener.connection
                && entry.listener.is_unused()
            {
                pool.close_connection(wire, pool_slot);
            }
            !entry.listener.is_unused()
        });
    }

    /// Sends the queries of all connections.
    pub(crate) fn send(&mut self, pool: &Pool, wire: &mut dyn Transport) {
        for listener in self.entries.iter_mut().map(|entry| &mut entry.listener) {
            if let Connection::Open { pool_slot, .. } = listener.connection
                && !listener.out.is_empty()
                && let Some(connection) = pool.peek(pool_slot)
            {
                wire.send(connection.conn, &listener.out);
                pool.count_own_queries(Purpose::Other, frame::messages(&listener.out).count());
                listener.out.clear();
            }
        }
    }
}

impl ListenerEntry {
    pub(crate) fn listener(&self) -> &Listener {
        &self.listener
    }

    /// Handles a connection that is open now.
    pub(crate) fn on_open(&mut self, pool_slot: PoolSlot, node: NodeId, pid: i32) {
        self.failures = 0;
        self.listener.on_open(pool_slot, node, pid);
    }

    /// Returns the session with the login for the current attempt to replace a lost connection.
    pub(crate) fn session_with_lost_channels(&self) -> Option<SessionSlot> {
        if self.listener.was_lost { self.listener.member(self.failures) } else { None }
    }

    /// Handles a connection that could not be opened.
    pub(crate) fn on_open_failed(&mut self, reason: &str) {
        self.failures += 1;
        self.listener.connection = Connection::Closed;
        if self.failures == 1 {
            base::log!(
                Log,
                "could not open the listening connection to database \"{}\": {}",
                self.listener.database,
                reason
            );
        }
    }

    pub(crate) fn listener_mut(&mut self) -> &mut Listener {
        &mut self.listener
    }

    /// Handles the loss of the connection; returns the sessions whose requests will not be answered.
    pub(crate) fn on_closed(&mut self, now: Instant) -> Vec<SessionSlot> {
        let unanswered = self.listener.on_closed();
        if self.listener.was_lost {
            self.lost_at.get_or_insert(now);
        }
        unanswered
    }

    /// Records that the server listens on all channels again.
    pub(crate) fn on_recovered(&mut self) {
        self.lost_at = None;
    }
}

/// Returns the key of a listening connection. Payloads arrive in UTF-8. The settings also keep it from taking a pooled
/// connection of the sessions.
pub(crate) fn listener_key(login: &Key, major_version: u32) -> Rc<Key> {
    let settings = own_settings(major_version).chain([("client_encoding", "UTF8")]);
    let mut options: Vec<_> = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    options.sort();
    let mut key = Key { options, ..login.clone() };
    key.target.connect_query = None;
    Rc::new(key)
}
