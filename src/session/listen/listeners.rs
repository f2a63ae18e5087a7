//! The shared listening connections of a worker, one per user and database.
//!
//! Users share none: the user of a connection sees its channels in `pg_stat_activity`, and may terminate it.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::listener::{Connection, Listener};
use crate::cluster::view::ClusterView;
use crate::net::Transport;
use crate::pgclient::settings::own_settings;
use crate::pool::{Key, ListenerId, Pool};
use crate::types::SessionSlot;

/// Minimum time between two attempts to open a connection.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which an unanswered query means that the server hangs.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection with its schedule.
#[derive(Debug)]
pub(super) struct Entry {
    /// Stands for the connection in the pool.
    pub(super) id: ListenerId,
    pub(super) listener: Listener,
    /// No attempt to open the connection before this moment.
    retry_at: Instant,
    /// When the last connection was lost, unless the server listens on all channels again.
    pub(super) lost_at: Option<Instant>,
    /// Attempts that have failed since the connection was open.
    pub(super) failures: usize,
    /// When the oldest unanswered query was seen by `tick`.
    busy_since: Option<Instant>,
}

/// All shared listening connections of a worker.
#[derive(Debug, Default)]
pub struct Listeners {
    entries: Vec<Entry>,
    last_id: u32,
}

/// Result of a subscription.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Subscription {
    /// The server listens on the channel.
    Active,
    /// It will, when the connection is open and has answered.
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
    pub(super) fn subscribe(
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
        match entry.listener.subscribe(channel, session) {
            true => Subscription::Active,
            false => Subscription::Waiting,
        }
    }

    fn add(&mut self, key: &Key, now: Instant) -> usize {
        self.last_id = self.last_id.wrapping_add(1);
        self.entries.push(Entry {
            id: ListenerId(self.last_id),
            listener: Listener::new(&key.user, &key.database),
            retry_at: now,
            lost_at: None,
            failures: 0,
            busy_since: None,
        });
        self.entries.len() - 1
    }

    /// Returns the connection for a login.
    pub(super) fn of_login(&mut self, key: &Key) -> Option<&mut Listener> {
        self.entries.iter_mut().map(|entry| &mut entry.listener).find(|listener| listener.serves(key))
    }

    /// Returns the connection with this number.
    pub(super) fn get(&mut self, id: ListenerId) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.id == id)
    }

    /// Starts to open the connection for a login, if it is closed and not needed to wait; returns its number.
    pub(super) fn begin_to_open(&mut self, key: &Key, now: Instant) -> Option<ListenerId> {
        let entry = self.entries.iter_mut().find(|entry| entry.listener.serves(key))?;
        if entry.listener.connection != Connection::Closed || entry.retry_at > now {
            return None;
        }
        entry.listener.connection = Connection::Opening;
        entry.retry_at = now + RETRY_INTERVAL;
        Some(entry.id)
    }

    /// Allows attempts to open the connections at once, since the cluster has changed.
    pub(super) fn retry_now(&mut self, now: Instant) {
        self.entries.iter_mut().for_each(|entry| entry.retry_at = now);
    }

    /// Returns a session for each closed connection that may be opened now. Another attempt uses another session,
    /// since the login of the last one may have failed.
    pub(super) fn sessions_to_open(&self, view: &ClusterView, now: Instant) -> Vec<SessionSlot> {
        let is_due = |entry: &&Entry| {
            entry.listener.connection == Connection::Closed
                && entry.retry_at <= now
                && !view.is_database_paused(&entry.listener.database)
        };
        self.entries.iter().filter(is_due).filter_map(|entry| entry.listener.member(entry.failures)).collect()
    }

    /// Returns the numbers of the connections for which `predicate` is true.
    pub(super) fn find(&self, predicate: impl Fn(&Listener) -> bool) -> Vec<ListenerId> {
        self.entries.iter().filter(|entry| predicate(&entry.listener)).map(|entry| entry.id).collect()
    }

    /// Keeps a pause from counting towards `failover_wait_timeout`.
    pub(super) fn exclude_pauses(&mut self, view: &ClusterView, now: Instant) {
        for entry in self.entries.iter_mut().filter(|entry| view.is_paused(&entry.listener.database)) {
            // The pause may last until the next tick.
            entry.lost_at = entry.lost_at.map(|_| now + RETRY_INTERVAL);
        }
    }

    /// Returns the sessions whose connection was lost before this moment and not replaced.
    pub(super) fn sessions_without_connection(&self, since: Instant) -> Vec<SessionSlot> {
        let is_late = |entry: &&Entry| entry.lost_at.is_some_and(|at| at <= since);
        self.entries.iter().filter(is_late).flat_map(|entry| entry.listener.sessions()).collect()
    }

    /// Returns the numbers of the connections whose server has not answered for too long.
    pub(super) fn find_hung(&mut self, now: Instant) -> Vec<ListenerId> {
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
        self.entries.iter_mut().for_each(|entry| entry.listener.remove_session(session));
        self.close_unused(pool, wire);
        self.send(pool, wire);
    }

    /// Closes the connections that no session needs. They would prevent DROP DATABASE.
    pub(super) fn close_unused(&mut self, pool: &mut Pool, wire: &mut dyn Transport) {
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
    pub(super) fn send(&mut self, pool: &Pool, wire: &mut dyn Transport) {
        for listener in self.entries.iter_mut().map(|entry| &mut entry.listener) {
            if let Connection::Open { pool_slot, .. } = listener.connection
                && !listener.out.is_empty()
                && let Some(connection) = pool.peek(pool_slot)
            {
                wire.send(connection.conn, &listener.out);
                listener.out.clear();
            }
        }
    }
}

/// Returns the key of a listening connection. Payloads arrive in UTF-8. The settings also keep it from taking a pooled
/// connection of the sessions.
pub(super) fn listener_key(user: &str, database: &str, major_version: u32) -> Rc<Key> {
    let settings = own_settings(major_version).chain([("client_encoding", "UTF8")]);
    let mut options: Vec<_> = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    options.sort();
    Rc::new(Key { user: user.to_owned(), database: database.to_owned(), options })
}
