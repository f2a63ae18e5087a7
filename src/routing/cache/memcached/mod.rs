//! Memcached client of a worker, without I/O: requests of sessions, received bytes and timeouts go in,
//! actions come out.
//!
//! Each `get` is answered within `REPLY_TIMEOUT`, with no value if necessary. After a timeout or a protocol error,
//! the server is not used for `PAUSE`. Then it is asked for its version, and used again only after it has
//! replied.

mod reply;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::EntryName;
use reply::Reply;

/// Timeout for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_millis(250);

/// Time without requests after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum bytes of unanswered requests, as a multiple of the largest value.
const MAX_OUTSTANDING_VALUES: usize = 4;

/// Longest expiration time in seconds; memcached interprets larger numbers as Unix time.
const MAX_EXPIRE_SECONDS: u64 = 30 * 24 * 3600;

/// Client state. `W` identifies the session that waits for a value.
pub struct Memcached<W> {
    connection: ConnectionState,
    /// The server has not failed since its last reply, so requests are sent to it.
    is_available: bool,
    /// Unanswered requests; the server replies in this order.
    outstanding: VecDeque<PendingRequest<W>>,
    /// Total bytes of the unanswered requests.
    outstanding_bytes: usize,
    /// Requests to be sent when the connection is established.
    unsent: Vec<u8>,
    /// Beginning of an incomplete reply.
    input: Vec<u8>,
    /// The timeout has passed once. Input is read again before the server is given up: the worker itself may
    /// have been delayed.
    is_overdue: bool,
    /// Maximum size of a value in bytes.
    max_value_size: usize,
    /// Expiration time of values in seconds; 0: none.
    expire_seconds: u64,
    actions: VecDeque<Action<W>>,
}

enum ConnectionState {
    /// Not opened again before this time.
    Closed(Option<Instant>),
    Opening,
    Open,
}

struct PendingRequest<W> {
    kind: RequestKind<W>,
    length: usize,
    /// Deadline for the reply.
    deadline: Instant,
}

enum RequestKind<W> {
    Get(EntryName, W),
    Set,
    Version,
}

/// Action for the caller.
#[derive(Debug, PartialEq, Eq)]
pub enum Action<W> {
    /// Open a connection.
    Connect,
    /// Send these bytes.
    Send(Vec<u8>),
    /// Close the connection.
    Close,
    /// Give the waiting session the value with this name, or `None`.
    Answer(W, EntryName, Option<Vec<u8>>),
    /// A value was stored.
    Stored,
    /// A value was not stored, for this reason.
    NotStored(String),
    /// The server has failed, for this reason.
    Failed(String),
    /// The server works again.
    Recovered,
}

impl<W> Memcached<W> {
    /// Creates a client for values of at most `most` bytes that expire after `expire` seconds (0: never).
    pub fn new(max_value_size: usize, expire: u64) -> Memcached<W> {
        Memcached {
            connection: ConnectionState::Closed(None),
            is_available: true,
            outstanding: VecDeque::new(),
            outstanding_bytes: 0,
            unsent: Vec::new(),
            input: Vec::new(),
            is_overdue: false,
            max_value_size,
            expire_seconds: if expire <= MAX_EXPIRE_SECONDS { expire } else { 0 },
            actions: VecDeque::new(),
        }
    }

    /// Returns the next action.
    pub fn next_action(&mut self) -> Option<Action<W>> {
        self.actions.pop_front()
    }

    /// Requests a value; [`Action::Answer`] will follow.
    pub fn get(&mut self, name: EntryName, waiter: W, now: Instant) {
        let request = format!("get {}\r\n", name.as_str()).into_bytes();
        if let Err(RequestKind::Get(name, waiter)) =
            self.try_send(RequestKind::Get(name, waiter), request, now)
        {
            self.actions.push_back(Action::Answer(waiter, name, None));
        }
    }

    /// Stores a value, unless the server is unavailable or busy.
    pub fn set(&mut self, name: &EntryName, value: &[u8], now: Instant) {
        let mut request =
            format!("set {} 0 {} {}\r\n", name.as_str(), self.expire_seconds, value.len()).into_bytes();
        request.extend_from_slice(value);
        request.extend_from_slice(b"\r\n");
        // If it is not sent, the query will run again and store its result then.
        let _ = self.try_send(RequestKind::Set, request, now);
    }

    /// Sends a request, or returns it as an error if the server cannot take it now.
    fn try_send(
        &mut self,
        kind: RequestKind<W>,
        request: Vec<u8>,
        now: Instant,
    ) -> Result<(), RequestKind<W>> {
        if let ConnectionState::Closed(until) = self.connection {
            if until.is_some_and(|until| now < until) {
                return Err(kind);
            }
            self.connection = ConnectionState::Opening;
            self.actions.push_back(Action::Connect);
            if !self.is_available {
                self.send(RequestKind::Version, b"version\r\n".to_vec(), now);
            }
        }
        if !self.is_available
            || self.outstanding_bytes + request.len()
                > self.max_value_size.saturating_mul(MAX_OUTSTANDING_VALUES)
        {
            return Err(kind);
        }
        self.send(kind, request, now);
        Ok(())
    }

    fn send(&mut self, kind: RequestKind<W>, request: Vec<u8>, now: Instant) {
        self.outstanding.push_back(PendingRequest {
            kind,
            length: request.len(),
            deadline: now + REPLY_TIMEOUT,
        });
        self.outstanding_bytes += request.len();
        match self.connection {
            ConnectionState::Open => self.actions.push_back(Action::Send(request)),
            ConnectionState::Opening | ConnectionState::Closed(_) => self.unsent.extend(request),
        }
    }

    /// True while a connection is being opened; if that fails, the caller may try another address.
    pub fn is_opening(&self) -> bool {
        matches!(self.connection, ConnectionState::Opening)
    }

    /// Sends the waiting requests over the new connection.
    pub fn on_connected(&mut self) {
        if self.is_opening() {
            self.connection = ConnectionState::Open;
            self.actions.push_back(Action::Send(std::mem::take(&mut self.unsent)));
        }
    }

    /// Handles a closed or failed connection. One without outstanding requests is simply reopened when
    /// needed.
    pub fn on_closed(&mut self, reason: &str, now: Instant) {
        if self.outstanding.is_empty() {
            self.connection = ConnectionState::Closed(None);
        } else {
            self.fail(reason.to_owned(), now);
        }
        self.input = Vec::new();
    }

    /// Handles received bytes.
    pub fn on_received(&mut self, bytes: &[u8], now: Instant) {
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        let mut at = 0;
        while at < input.len() && matches!(self.connection, ConnectionState::Open) {
            match Reply::read(input.get(at..).unwrap_or_default(), self.max_value_size) {
                Ok(None) => {
                    input.drain(..at);
                    self.input = input;
                    return;
                }
                Ok(Some((reply, length))) => {
                    at += length;
                    self.on_reply(&reply, now);
                }
                Err(text) => self.fail(text, now),
            }
        }
    }

    fn on_reply(&mut self, reply: &Reply<'_>, now: Instant) {
        let Some(PendingRequest { kind, length, deadline }) = self.outstanding.pop_front() else {
            return self.fail("unexpected reply without a request".to_owned(), now);
        };
        self.is_overdue = false;
        self.outstanding_bytes -= length;
        let action = match (kind, reply) {
            (RequestKind::Get(name, waiter), Reply::Value { name: received_name, bytes })
                if *received_name == name.as_str().as_bytes() =>
            {
                Action::Answer(waiter, name, Some(bytes.to_vec()))
            }
            (RequestKind::Get(name, waiter), Reply::NotFound | Reply::Rejected(_)) => {
                Action::Answer(waiter, name, None)
            }
            (RequestKind::Set, Reply::Stored) => Action::Stored,
            (RequestKind::Set, Reply::Rejected(why)) => Action::NotStored(why.escape_ascii().to_string()),
            (RequestKind::Version, Reply::Version) => {
                self.is_available = true;
                Action::Recovered
            }
            (kind, _) => {
                self.outstanding.push_front(PendingRequest { kind, length, deadline });
                return self.fail("the reply does not match the request".to_owned(), now);
            }
        };
        self.actions.push_back(action);
    }

    /// Returns the time at which `check_timeout` must be called if nothing is received before.
    pub fn deadline(&self) -> Option<Instant> {
        self.outstanding.front().map(|asked| asked.deadline)
    }

    /// Checks for a timeout; must be called after all received bytes have been handled.
    pub fn check_timeout(&mut self, now: Instant) {
        if self.deadline().is_none_or(|due| now < due) {
            return;
        }
        if !std::mem::replace(&mut self.is_overdue, true) {
            return;
        }
        self.fail(format!("no answer within {} ms", REPLY_TIMEOUT.as_millis()), now);
    }

    fn fail(&mut self, reason: String, now: Instant) {
        self.connection = ConnectionState::Closed(Some(now + RETRY_DELAY));
        self.actions.push_back(Action::Close);
        for asked in self.outstanding.drain(..) {
            if let RequestKind::Get(name, waiter) = asked.kind {
                self.actions.push_back(Action::Answer(waiter, name, None));
            }
        }
        self.unsent = Vec::new();
        self.input = Vec::new();
        self.outstanding_bytes = 0;
        self.is_overdue = false;
        if std::mem::take(&mut self.is_available) {
            self.actions.push_back(Action::Failed(reason));
        }
    }
}

#[cfg(test)]
mod tests;
