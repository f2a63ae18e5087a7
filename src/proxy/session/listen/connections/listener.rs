//! The protocol state of one listening connection: its channels, the sessions that subscribe to each, and its unanswered queries.
//! A *listening connection* runs LISTEN on behalf of many sessions, so that they need not keep a server connection each.
//!
//! This file does no I/O. Queries are appended to `out`, and `on_data` turns received bytes into events. The subscriptions outlive
//! the socket, so that a new connection can listen on the same channels again.

use std::collections::{HashMap, VecDeque};
use std::rc::Rc;

use crate::pool::Key;
use base::types::{NodeId, PoolSlot, SessionSlot};
use base::wire::{ResponseReader, backend, frame, frontend};
use sql::quote_ident;

/// Maximum length of a message. PostgreSQL limits payloads to 8000 bytes.
const MAX_MESSAGE: usize = 64 * 1024;

/// A received notification.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Notification {
    /// Process ID of the server process that has sent it.
    sender: i32,
    channel: Box<str>,
    /// The payload, in UTF-8 unless the database has no encoding.
    payload: Box<[u8]>,
}

/// Query on the connection that is not answered yet.
#[derive(Debug)]
enum Request {
    /// The LISTEN for this channel, and its number.
    Listen(Box<str>, u64),
    /// Nothing waits for the response.
    Ignored,
    /// An empty query for the session in this slot. Its response follows all notifications that were committed before it.
    Sync(SessionSlot),
}

/// What a session learns from received messages.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Event {
    Notification {
        notification: Rc<Notification>,
        sessions: Rc<Vec<SessionSlot>>,
    },
    /// The server has confirmed the LISTEN for these sessions.
    Listening(Vec<SessionSlot>),
    /// All notifications committed before the request of this session were received.
    Synced(SessionSlot),
    /// After the loss of a connection, the new one listens on all channels again.
    Recovered(Vec<SessionSlot>),
    /// The connection must be replaced.
    Failed(String),
}

/// Sessions that listen on a channel.
#[derive(Debug, Default)]
struct Channel {
    /// Sorted. The notifications that are not delivered yet share this list, and keep it as it was at their arrival.
    sessions: Rc<Vec<SessionSlot>>,
    /// The server has confirmed the LISTEN on the current connection.
    is_active: bool,
    /// Number of the last LISTEN that was sent for it.
    last_listen: u64,
}

/// State of the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Connection {
    Closed,
    Opening,
    Open { pool_slot: PoolSlot, node: NodeId, pid: i32 },
}

/// The shared connection of one user to one database.
#[derive(Debug)]
pub(super) struct Listener {
    user: String,
    pub(super) database: String,
    /// Name of the database on the servers.
    dbname: String,
    pub(super) connection: Connection,
    channels: HashMap<Box<str>, Channel>,
    requests: VecDeque<Request>,
    /// Number of the last LISTEN.
    last_listen: u64,
    reader: ResponseReader,
    /// Bytes to send.
    pub(super) out: Vec<u8>,
    /// A connection with active channels was lost, and its successor does not listen on all channels yet.
    pub(super) was_lost: bool,
}

impl Notification {
    pub(crate) fn new(sender: i32, channel: &str, payload: &[u8]) -> Notification {
        Notification { sender, channel: channel.into(), payload: payload.into() }
    }

    pub(crate) fn payload(&self) -> &[u8] {
        &self.payload
    }

    pub(crate) fn channel(&self) -> &str {
        &self.channel
    }

    pub(crate) fn sender(&self) -> i32 {
        self.sender
    }

    /// Returns the memory that it needs, approximately.
    pub(crate) fn size(&self) -> usize {
        size_of::<Notification>() + self.channel.len() + self.payload.len()
    }
}

impl Listener {
    pub(super) fn new(key: &Key) -> Listener {
        Listener {
            user: key.user.clone(),
            database: key.database.clone(),
            dbname: key.dbname().to_owned(),
            connection: Connection::Closed,
            channels: HashMap::new(),
            requests: VecDeque::new(),
            last_listen: 0,
            reader: ResponseReader::default(),
            out: Vec::new(),
            was_lost: false,
        }
    }

    /// True if the connection is for the sessions with this login.
    pub(super) fn serves(&self, key: &Key) -> bool {
        self.user == key.user && self.database == key.database && self.dbname == key.dbname()
    }

    /// Adds a session to a channel; returns whether the server listens on it already.
    pub(super) fn subscribe(&mut self, name: &str, session: SessionSlot) -> bool {
        if let Some(channel) = self.channels.get_mut(name) {
            if let Err(at) = channel.sessions.binary_search(&session) {
                Rc::make_mut(&mut channel.sessions).insert(at, session);
            }
            return channel.is_active;
        }
        self.channels.insert(name.into(), Channel { sessions: Rc::new(vec![session]), ..Channel::default() });
        if matches!(self.connection, Connection::Open { .. }) {
            self.put_listen(name);
        }
        false
    }

    /// Removes a session from a channel, and queues an UNLISTEN if it was the last one.
    pub(super) fn unsubscribe(&mut self, name: &str, session: SessionSlot) {
        let Some(channel) = self.channels.get_mut(name) else { return };
        if let Ok(at) = channel.sessions.binary_search(&session) {
            Rc::make_mut(&mut channel.sessions).remove(at);
        }
        if channel.sessions.is_empty() {
            self.channels.remove(name);
            if matches!(self.connection, Connection::Open { .. }) {
                frontend::put_query(&mut self.out, format!("UNLISTEN {}", quote_ident(name)).as_bytes());
                self.requests.push_back(Request::Ignored);
            }
        }
    }

    /// Removes a session from all channels.
    pub(super) fn remove_session(&mut self, session: SessionSlot) {
        let is_member = |channel: &Channel| channel.sessions.binary_search(&session).is_ok();
        let names: Vec<Box<str>> = self
            .channels
            .iter()
            .filter(|(_, channel)| is_member(channel))
            .map(|(name, _)| name.clone())
            .collect();
        for name in names.iter() {
            self.unsubscribe(name, session);
        }
        // Another session may get the slot, and must not mistake the response to this session's empty query for the response to
        // its own.
        for request in &mut self.requests {
            if matches!(request, Request::Sync(slot) if *slot == session) {
                *request = Request::Ignored;
            }
        }
    }

    /// True if a query is not answered yet.
    pub(super) fn is_busy(&self) -> bool {
        !self.requests.is_empty()
    }

    /// True if no session listens, or waits for the answer to its `request_sync`.
    pub(super) fn is_unused(&self) -> bool {
        self.channels.is_empty() && !self.requests.iter().any(|it| matches!(it, Request::Sync(_)))
    }

    /// Returns one of the sessions that listen. Consecutive numbers go through all of them in turn. The caller opens the
    /// connection with that session's login, and tries the next session after a failure.
    pub(super) fn nth_session(&self, number: usize) -> Option<SessionSlot> {
        let sessions = self.sessions();
        sessions.get(number % sessions.len().max(1)).copied()
    }

    /// Returns the sessions that listen.
    pub(super) fn sessions(&self) -> Vec<SessionSlot> {
        let mut sessions: Vec<SessionSlot> =
            self.channels.values().flat_map(|channel| channel.sessions.iter().copied()).collect();
        sessions.sort_unstable();
        sessions.dedup();
        sessions
    }

    /// Queues an empty query for a session that must be sure to have all notifications committed so far. Its response leads to
    /// `Event::Synced`. Returns false if the connection is not open.
    pub(super) fn request_sync(&mut self, session: SessionSlot) -> bool {
        let is_open = matches!(self.connection, Connection::Open { .. });
        if is_open {
            frontend::put_query(&mut self.out, b"");
            self.requests.push_back(Request::Sync(session));
        }
        is_open
    }

    /// Handles a new connection: listens on all channels.
    pub(super) fn on_open(&mut self, pool_slot: PoolSlot, node: NodeId, pid: i32) {
        self.connection = Connection::Open { pool_slot, node, pid };
        let names: Vec<Box<str>> = self.channels.keys().cloned().collect();
        for name in names.iter() {
            self.put_listen(name);
        }
    }

    /// Handles the loss of the connection; returns the sessions whose `request_sync` will not be answered, so that they can stop
    /// waiting.
    pub(super) fn on_closed(&mut self) -> Vec<SessionSlot> {
        self.was_lost |= self.channels.values().any(|channel| channel.is_active);
        self.connection = Connection::Closed;
        for channel in self.channels.values_mut() {
            channel.is_active = false;
        }
        self.reader = ResponseReader::default();
        self.out.clear();
        let syncing = |request| match request {
            Request::Sync(session) => Some(session),
            Request::Listen(..) | Request::Ignored => None,
        };
        std::mem::take(&mut self.requests).into_iter().filter_map(syncing).collect()
    }

    fn put_listen(&mut self, name: &str) {
        frontend::put_query(&mut self.out, format!("LISTEN {}", quote_ident(name)).as_bytes());
        self.last_listen += 1;
        self.channels.get_mut(name).expect("only channels with sessions are listened on").last_listen =
            self.last_listen;
        self.requests.push_back(Request::Listen(name.into(), self.last_listen));
    }

    /// Handles bytes from the server. `Event::Failed` is always the last event.
    pub(super) fn on_data(&mut self, mut bytes: &[u8]) -> Vec<Event> {
        let mut events = Vec::new();
        loop {
            match self.reader.next_whole(&mut bytes, MAX_MESSAGE) {
                Ok(Some((header, message))) => {
                    self.on_message(header.kind, frame::body(&message), &mut events);
                    if header.kind == backend::ERROR_RESPONSE {
                        // The requests behind it stay unanswered, so that `on_closed` reports their sessions.
                        return events;
                    }
                }
                Ok(None) => return events,
                Err(error) => {
                    events.push(Event::Failed(error.to_string()));
                    return events;
                }
            }
        }
    }

    fn on_message(&mut self, kind: u8, body: &[u8], events: &mut Vec<Event>) {
        match kind {
            backend::NOTIFICATION_RESPONSE => events.extend(self.on_notification(body)),
            backend::ERROR_RESPONSE => {
                events.push(Event::Failed(backend::error(body).unwrap_or_default().to_string()))
            }
            backend::READY_FOR_QUERY => {
                events.extend(self.on_ready());
                if self.was_lost && self.channels.values().all(|channel| channel.is_active) {
                    self.was_lost = false;
                    events.push(Event::Recovered(self.sessions()));
                }
            }
            _ => {}
        }
    }

    fn on_notification(&self, body: &[u8]) -> Option<Event> {
        let (sender, channel, payload) = backend::notification(body).ok()?;
        let channel = std::str::from_utf8(channel).ok()?;
        let sessions = Rc::clone(&self.channels.get(channel)?.sessions);
        let notification = Notification::new(sender, channel, payload);
        Some(Event::Notification { notification: Rc::new(notification), sessions })
    }

    /// Handles the end of the oldest query.
    fn on_ready(&mut self) -> Option<Event> {
        match self.requests.pop_front()? {
            Request::Ignored => None,
            Request::Sync(session) => Some(Event::Synced(session)),
            Request::Listen(name, number) => {
                // If an UNLISTEN and another LISTEN follow, the server will stop listening for a moment, so the channel counts as
                // active only after the last LISTEN.
                let channel = self.channels.get_mut(&name).filter(|channel| channel.last_listen == number)?;
                channel.is_active = true;
                Some(Event::Listening(channel.sessions.to_vec()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::wire::backend::{TxStatus, put_notification, put_ready};

    /// A listener with an open connection.
    fn listener() -> Listener {
        let mut listener = Listener::new(&Key::new("ann", "db"));
        listener.on_open(PoolSlot(7), 0, 100);
        listener
    }

    /// Answers this many queries.
    fn answer(listener: &mut Listener, count: usize) -> Vec<Event> {
        let mut bytes = Vec::new();
        for _ in 0..count {
            put_ready(&mut bytes, TxStatus::Idle);
        }
        listener.on_data(&bytes)
    }

    fn notify(channel: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_notification(&mut bytes, 5, channel.as_bytes(), b"payload");
        bytes
    }

    fn sent(listener: &mut Listener) -> Vec<String> {
        let out = std::mem::take(&mut listener.out);
        let texts = out.split(|byte| *byte == 0).filter(|text| text.len() > 2);
        texts
            .map(|text| {
                String::from_utf8_lossy(text).trim_start_matches(|c: char| !c.is_ascii_uppercase()).to_owned()
            })
            .collect()
    }

    #[test]
    fn channel_is_listened_on_once_for_all_sessions() {
        let mut listener = listener();
        assert!(!listener.subscribe("a\"b", SessionSlot(1)));
        assert!(!listener.subscribe("a\"b", SessionSlot(2)));
        assert_eq!(sent(&mut listener), ["LISTEN \"a\"\"b\""]);
        assert_eq!(answer(&mut listener, 1), [Event::Listening(vec![SessionSlot(1), SessionSlot(2)])]);
        assert!(listener.subscribe("a\"b", SessionSlot(3)));
        assert!(listener.request_sync(SessionSlot(1)));
        listener.out.clear();
        listener.remove_session(SessionSlot(1));
        listener.remove_session(SessionSlot(2));
        assert_eq!(sent(&mut listener), [""; 0]);
        assert_eq!(answer(&mut listener, 1), [], "the session has ended");
        let events = listener.on_data(&notify("a\"b"));
        assert!(
            matches!(&events[..], [Event::Notification { sessions, .. }] if **sessions == [3].map(SessionSlot))
        );
        listener.unsubscribe("a\"b", SessionSlot(3));
        assert_eq!(sent(&mut listener), ["UNLISTEN \"a\"\"b\""]);
        assert!(listener.is_unused() && listener.on_data(&notify("a\"b")).is_empty());
    }

    #[test]
    fn unanswered_unlisten_does_not_confirm_next_listen() {
        let mut listener = listener();
        listener.subscribe("a", SessionSlot(1));
        listener.unsubscribe("a", SessionSlot(1));
        assert!(!listener.subscribe("a", SessionSlot(2)));
        assert_eq!(answer(&mut listener, 2), []);
        assert!(!listener.subscribe("a", SessionSlot(3)));
        assert_eq!(answer(&mut listener, 1), [Event::Listening(vec![SessionSlot(2), SessionSlot(3)])]);
    }

    #[test]
    fn loss_is_reported_when_all_channels_are_back() {
        let mut listener = listener();
        listener.subscribe("a", SessionSlot(1));
        listener.subscribe("b", SessionSlot(2));
        answer(&mut listener, 2);
        assert!(listener.request_sync(SessionSlot(1)));
        assert_eq!(listener.on_closed(), [SessionSlot(1)], "its request is not answered");
        assert!(!listener.request_sync(SessionSlot(1)));
        listener.on_open(PoolSlot(8), 1, 101);
        assert_eq!(answer(&mut listener, 1).len(), 1);
        assert_eq!(
            answer(&mut listener, 1).last(),
            Some(&Event::Recovered(vec![SessionSlot(1), SessionSlot(2)]))
        );
        listener.subscribe("c", SessionSlot(1));
        assert_eq!(answer(&mut listener, 1), [Event::Listening(vec![SessionSlot(1)])], "reported once");
    }

    #[test]
    fn connection_without_channels_stays_for_a_sync() {
        let mut listener = listener();
        assert!(listener.request_sync(SessionSlot(1)) && !listener.is_unused());
        assert_eq!(answer(&mut listener, 1), [Event::Synced(SessionSlot(1))]);
        assert!(listener.is_unused());
    }

    #[test]
    fn sync_behind_an_error_is_reported_as_unanswered() {
        let mut listener = listener();
        listener.subscribe("a", SessionSlot(1));
        listener.request_sync(SessionSlot(1));
        let events = listener.on_data(b"E\0\0\0\x05\0Z\0\0\0\x05IZ\0\0\0\x05I");
        assert!(matches!(events[..], [Event::Failed(_)]));
        assert_eq!(listener.on_closed(), [SessionSlot(1)]);
    }

    #[test]
    fn messages_may_arrive_in_parts() {
        let mut listener = listener();
        listener.subscribe("a", SessionSlot(1));
        let bytes = notify("a");
        let events: Vec<Event> = bytes.iter().flat_map(|byte| listener.on_data(&[*byte])).collect();
        assert_eq!(events.len(), 1);
        assert!(matches!(listener.on_data(b"A\0\0\0\0")[..], [Event::Failed(_)]));
        assert!(matches!(listener.on_data(b"A\x7f\0\0\0")[..], [Event::Failed(_)]));
    }
}
