//! The listening connections of a worker process, one for each user and database. Such a connection runs LISTEN on behalf of many
//! sessions, so that they need not keep a server connection each. This module opens them, and replaces those that are lost or
//! lead to the wrong server. It must not depend on the state of a session.
//!
//! Different users never share one, because the user of a connection sees its channels in `pg_stat_activity`, and may
//! terminate it. A connection is opened with the login of one of its sessions, since pgbalancer may have no other password.
//!
//! Nothing here runs a session. A method whose event concerns sessions returns a [`Delivery`] for the caller to pass on.

mod backlog;
mod listener;

use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::pool::{Checkout, Failure, Key, ListenerId, Pool, ServerConn};
use auth::pgclient::settings::own_settings;
use base::net::Transport;
use base::types::{PoolSlot, SessionSlot};
use base::wire::frame;
use listener::{Connection, Event, Listener};
use state::shm::Purpose;
use state::view::ClusterView;

pub(crate) use backlog::Backlog;
pub(crate) use listener::Notification;

/// Minimum time between two tries to open a connection.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A connection that has had unanswered queries for this long is replaced, because its server seems to hang.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// All listening connections of a worker.
#[derive(Debug, Default)]
pub struct Listeners {
    entries: Vec<ListenerEntry>,
    last_id: u32,
}

/// A listening connection with its timers. The entry stays while the connection is being replaced.
#[derive(Debug)]
struct ListenerEntry {
    /// The pool names this as the holder of the connection.
    id: ListenerId,
    listener: Listener,
    /// The connection is not opened before this moment.
    retry_at: Instant,
    /// When the last connection was lost. `None` once a server listens on all channels again.
    lost_at: Option<Instant>,
    /// Number of failed logins since the connection was last open.
    failures: usize,
    /// When `find_hung` first found an unanswered query, if the server has sent nothing since.
    busy_since: Option<Instant>,
}

/// What a listening connection tells a session, or needs from it.
pub(crate) enum ListenerEvent {
    /// A notification has arrived. The number is the process ID of the listening connection.
    Notification(Rc<Notification>, i32),
    /// The server has confirmed a LISTEN, or the connection could not be opened. Either way, a waiting LISTEN can continue.
    Subscribed,
    /// All notifications before the session's `request_sync` have arrived, or will never arrive because the connection is lost.
    Synced,
    /// A new connection has replaced a lost one. The notifications in between are lost.
    Lost,
    /// The server has refused the login of this session for a new connection, with this message.
    Refused(String),
    /// A lost connection could not be replaced within `failover_wait_timeout`.
    Unavailable,
    /// The session must open the connection with its login.
    Open,
}

/// An event, and the sessions that must get it.
pub(crate) type Delivery = (ListenerEvent, Rc<Vec<SessionSlot>>);

/// Result of `Listeners::subscribe`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Subscription {
    /// The server listens on the channel.
    Active,
    /// The server will listen once the connection is open and has answered.
    Waiting,
    /// The connection could not be opened a moment ago.
    Unavailable,
}

/// The methods that a session calls through its `Channels`. `login` is the pool key of that session, whose user and database
/// select the connection.
impl Listeners {
    /// Subscribes a session to a channel. Safe to repeat. The LISTEN goes out with the next call of `send`.
    pub(super) fn subscribe(
        &mut self,
        login: &Key,
        channel: &str,
        session: SessionSlot,
        now: Instant,
    ) -> Subscription {
        if self.of_login(login).is_none() {
            self.last_id = self.last_id.wrapping_add(1);
            self.entries.push(ListenerEntry::new(ListenerId(self.last_id), login, now));
        }
        let entry = self.of_login(login).expect("the login has an entry now");
        if entry.listener.connection == Connection::Closed && entry.retry_at > now {
            return Subscription::Unavailable;
        }
        if entry.listener.subscribe(channel, session) { Subscription::Active } else { Subscription::Waiting }
    }

    pub(super) fn unsubscribe(&mut self, login: &Key, channel: &str, session: SessionSlot) {
        if let Some(entry) = self.of_login(login) {
            entry.listener.unsubscribe(channel, session);
        }
    }

    /// Queues a *sync query*: an empty query, whose response follows all notifications that were committed before it. The session
    /// then gets `ListenerEvent::Synced`. Returns false if the connection is not open.
    pub(super) fn request_sync(&mut self, login: &Key, session: SessionSlot) -> bool {
        self.of_login(login).is_some_and(|entry| entry.listener.request_sync(session))
    }

    /// Returns the ID of the connection if it is closed and may be opened now. The caller must then check a connection out of
    /// the pool, and pass the result to `on_checkout`.
    pub(super) fn begin_to_open(&mut self, login: &Key, now: Instant) -> Option<ListenerId> {
        let entry = self.of_login(login)?;
        if !entry.may_open(now) {
            return None;
        }
        entry.listener.connection = Connection::Opening;
        entry.retry_at = now + RETRY_INTERVAL;
        Some(entry.id)
    }

    /// Takes the result of that checkout, which is `None` if there was no node to connect to.
    pub(super) fn on_checkout(&mut self, pool: &mut Pool, id: ListenerId, checkout: Option<Checkout>) {
        let Some(entry) = self.get(id) else { return };
        match checkout {
            None => entry.on_open_failed("there is no primary"),
            // `on_opened` or `on_open_failed` will follow.
            Some(Checkout::Opening(_)) => {}
            Some(Checkout::Ready(slot)) => entry.on_open(slot, pool.held(slot)),
            Some(Checkout::Full) => entry.on_open_failed("all server connections are in use"),
            Some(Checkout::Failed(failure)) => entry.on_open_failed(&failure.text),
        }
    }

    fn of_login(&mut self, login: &Key) -> Option<&mut ListenerEntry> {
        self.entries.iter_mut().find(|entry| entry.listener.serves(login))
    }
}

/// The methods that the worker calls. An `id` is unknown if all sessions of that connection have ended meanwhile, and its event
/// is then ignored.
impl Listeners {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Called when the login of a connection has succeeded. Sends a LISTEN for each of its channels.
    pub(crate) fn on_opened(
        &mut self,
        pool: &mut Pool,
        wire: &mut dyn Transport,
        id: ListenerId,
        slot: PoolSlot,
    ) {
        match (self.get(id), pool.peek(slot)) {
            (Some(entry), Some(connection)) => entry.on_open(slot, connection),
            _ => pool.close_connection(wire, slot),
        }
        self.send(pool, wire);
    }

    /// Called when the login of a connection has failed.
    pub(crate) fn on_open_failed(&mut self, id: ListenerId, failure: &Failure) -> Vec<Delivery> {
        let Some(entry) = self.get(id) else { return Vec::new() };
        let mut deliveries = Vec::new();
        // The server may refuse the login of one session only, for example because its password has changed. That session would
        // silently miss its notifications, so it must end. The next try uses another session, which may have the new password.
        if failure.is_refusal()
            && entry.listener.was_lost
            && let Some(session) = entry.session_for_login()
        {
            deliveries.push((ListenerEvent::Refused(failure.text.clone()), vec![session].into()));
        }
        entry.on_open_failed(&failure.text);
        deliveries.push((ListenerEvent::Subscribed, entry.listener.sessions().into()));
        deliveries
    }

    /// Handles bytes from a connection. Also returns an error text if the connection must be replaced after the deliveries.
    pub(crate) fn on_data(&mut self, id: ListenerId, bytes: &[u8]) -> (Vec<Delivery>, Option<String>) {
        let mut deliveries = Vec::new();
        let Some(entry) = self.get(id) else { return (deliveries, None) };
        let Connection::Open { pid, .. } = entry.listener.connection else { return (deliveries, None) };
        // Under load, the connection may have an unanswered query at each check, although the server answers all the time.
        entry.busy_since = None;
        for event in entry.listener.on_data(bytes) {
            deliveries.push(match event {
                Event::Notification { notification, sessions } => {
                    (ListenerEvent::Notification(notification, pid), sessions)
                }
                Event::Listening(sessions) => (ListenerEvent::Subscribed, sessions.into()),
                Event::Synced(session) => (ListenerEvent::Synced, vec![session].into()),
                Event::Recovered(sessions) => {
                    entry.lost_at = None;
                    (ListenerEvent::Lost, sessions.into())
                }
                Event::Failed(error) => return (deliveries, Some(error)),
            });
        }
        (deliveries, None)
    }

    /// Closes a connection that must be replaced. Returns true if it was open; the caller must then call `on_closed`.
    pub(crate) fn close(&mut self, pool: &mut Pool, wire: &mut dyn Transport, id: ListenerId) -> bool {
        self.get(id).is_some_and(|entry| entry.close(pool, wire))
    }

    /// Called when a connection is lost or closed. The sessions that wait for a sync query continue without its response.
    pub(crate) fn on_closed(&mut self, id: ListenerId, reason: &str, now: Instant) -> Option<Delivery> {
        let entry = self.get(id)?;
        base::log!(
            Log,
            "lost the listening connection to database \"{}\": {}",
            entry.listener.database,
            reason
        );
        let unanswered = entry.listener.on_closed();
        if entry.listener.was_lost {
            entry.lost_at.get_or_insert(now);
        }
        Some((ListenerEvent::Synced, unanswered.into()))
    }

    /// Lets closed connections be opened without the usual pause, because the cluster has changed and may have a new primary.
    pub(crate) fn retry_now(&mut self, now: Instant) {
        for entry in &mut self.entries {
            entry.retry_at = now;
        }
    }

    /// Chooses one session for each closed connection that may be opened now. That session is asked to open it with its own
    /// login.
    pub(crate) fn sessions_to_open(&self, view: &ClusterView, now: Instant) -> Delivery {
        let is_due = |entry: &&ListenerEntry| {
            entry.may_open(now) && !view.is_database_paused(&entry.listener.database)
        };
        let sessions = self.entries.iter().filter(is_due).filter_map(ListenerEntry::session_for_login);
        (ListenerEvent::Open, Rc::new(sessions.collect()))
    }

    /// Returns the connections that must be closed because of the state of the cluster, each with the reason for the log.
    pub(crate) fn find_unusable(&self, pool: &Pool, view: &ClusterView) -> Vec<(ListenerId, &'static str)> {
        let reason = |listener: &Listener| {
            let Connection::Open { pool_slot, node, .. } = listener.connection else { return None };
            // The pause of a database waits for all its connections to close. But it also waits for the open transactions,
            // and one of them may need the answer to its LISTEN first.
            if view.is_database_paused(&listener.database) && !listener.is_busy() {
                return Some("the database is paused");
            }
            // Notifications are not replicated, so only a connection to the current primary gets them.
            let is_misplaced = view.default_node().is_some_and(|writer| writer != node)
                || pool.peek(pool_slot).is_some_and(|connection| connection.attempt.is_outdated);
            is_misplaced.then_some("the server is no longer the primary, or has moved")
        };
        self.entries.iter().filter_map(|entry| Some((entry.id, reason(&entry.listener)?))).collect()
    }

    /// Returns the connections whose server has not answered for too long. Called once a second. A connection from which the
    /// worker does not read (`is_paused`) cannot answer.
    pub(crate) fn find_hung(
        &mut self,
        now: Instant,
        is_paused: impl Fn(ListenerId) -> bool,
    ) -> Vec<ListenerId> {
        let mut hung = Vec::new();
        for entry in &mut self.entries {
            if !entry.listener.is_busy() || is_paused(entry.id) {
                entry.busy_since = None;
            } else if now.saturating_duration_since(*entry.busy_since.get_or_insert(now)) > RESPONSE_TIMEOUT {
                hung.push(entry.id);
            }
        }
        hung
    }

    /// Returns the sessions whose connection was lost at least `timeout` ago and has not been replaced. These sessions end, since
    /// they would silently miss notifications. The time of an operator's pause does not count, because no connection may be
    /// opened then. Called once a second.
    pub(crate) fn sessions_without_connection(
        &mut self,
        view: &ClusterView,
        now: Instant,
        timeout: Duration,
    ) -> Delivery {
        let mut sessions = Vec::new();
        for entry in &mut self.entries {
            let Some(lost_at) = &mut entry.lost_at else { continue };
            if view.is_paused(&entry.listener.database) {
                // The pause may last until the next call.
                *lost_at = now + RETRY_INTERVAL;
            }
            if now.checked_sub(timeout).is_some_and(|since| *lost_at <= since) {
                sessions.extend(entry.listener.sessions());
            }
        }
        (ListenerEvent::Unavailable, sessions.into())
    }

    /// Removes a session that has ended, and closes its connection if it was the last one.
    pub(crate) fn remove_session(&mut self, pool: &mut Pool, wire: &mut dyn Transport, session: SessionSlot) {
        for entry in &mut self.entries {
            entry.listener.remove_session(session);
        }
        self.close_unused(pool, wire);
        self.send(pool, wire);
    }

    /// Closes the connections that no session needs. They would prevent DROP DATABASE.
    pub(crate) fn close_unused(&mut self, pool: &mut Pool, wire: &mut dyn Transport) {
        for entry in self.entries.extract_if(.., |entry| entry.listener.is_unused()) {
            entry.close(pool, wire);
        }
    }

    /// Sends the queued queries of all connections.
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

    fn get(&mut self, id: ListenerId) -> Option<&mut ListenerEntry> {
        self.entries.iter_mut().find(|entry| entry.id == id)
    }
}

impl ListenerEntry {
    fn new(id: ListenerId, login: &Key, now: Instant) -> ListenerEntry {
        let listener = Listener::new(login);
        ListenerEntry { id, listener, retry_at: now, lost_at: None, failures: 0, busy_since: None }
    }

    fn may_open(&self, now: Instant) -> bool {
        self.listener.connection == Connection::Closed && self.retry_at <= now
    }

    /// Returns the session whose login opens the connection. After each failure it is the next one, because that failure may be
    /// specific to the login.
    fn session_for_login(&self) -> Option<SessionSlot> {
        self.listener.nth_session(self.failures)
    }

    fn on_open(&mut self, slot: PoolSlot, connection: &ServerConn) {
        self.failures = 0;
        self.busy_since = None;
        self.listener.on_open(slot, connection.node, connection.pid);
    }

    /// Only the first failure is logged, because the login is tried again every second.
    fn on_open_failed(&mut self, reason: &str) {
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

    /// Closes the socket, and returns whether there was one.
    fn close(&self, pool: &mut Pool, wire: &mut dyn Transport) -> bool {
        let Connection::Open { pool_slot, .. } = self.listener.connection else { return false };
        pool.close_connection(wire, pool_slot);
        true
    }
}

/// Returns the pool key for the listening connection of a login. Its settings make payloads arrive in UTF-8, and they also keep
/// it from taking a pooled connection of the sessions.
pub(super) fn listener_key(login: &Key, major_version: u32) -> Rc<Key> {
    let settings = own_settings(major_version).chain([("client_encoding", "UTF8")]);
    let mut options: Vec<_> = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    options.sort();
    let mut key = Key { options, ..login.clone() };
    key.target.connect_query = None;
    Rc::new(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::wire::backend::{TxStatus, put_ready};

    #[test]
    fn busy_connection_is_hung_only_if_its_server_is_silent() {
        let mut listeners = Listeners::default();
        let login = Key::new("ann", "db");
        let mut now = Instant::now();
        listeners.subscribe(&login, "jobs", SessionSlot(1), now);
        let id = listeners.entries[0].id;
        listeners.entries[0].listener.on_open(PoolSlot(7), 0, 100);
        let mut answer = Vec::new();
        put_ready(&mut answer, TxStatus::Idle);

        // The next query is always sent before the previous one is answered.
        for _ in 0..3 {
            assert!(listeners.request_sync(&login, SessionSlot(1)));
            listeners.on_data(id, &answer);
            assert_eq!(listeners.find_hung(now, |_| false), []);
            now += RESPONSE_TIMEOUT + Duration::from_secs(1);
        }
        assert_eq!(listeners.find_hung(now, |_| false), [id]);
        assert_eq!(listeners.find_hung(now, |_| true), []);
    }
}
