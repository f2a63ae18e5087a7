//! Limits what HTTP clients can hold: connections, memory for bodies, and event streams.
//!
//! A client decides how long its TLS handshake, its request and the reading of the response take. If new clients were refused at
//! a limit, a stranger could close the port by never finishing these steps. So an existing connection is closed instead: one of the
//! address that holds the most, and among those the one that has waited longest for its client.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Instant;

use tokio::sync::Notify;

use crate::service::displacement::AddressCounts;

/// Maximum number of connections.
const MAX_CONNECTIONS: usize = 512;

/// Maximum number of event streams.
pub(super) const MAX_STREAMS: usize = 64;

/// Connections of one address up to which none is closed while we work on its request.
const FAIR_SHARE: usize = MAX_CONNECTIONS / 8;

/// Length up to which a body does not count towards `MAX_BUFFERED`.
pub(super) const MAX_SHORT_BODY: usize = 32 * 1024;

/// Bytes of long bodies that may wait for their clients. One body counts with at most a quarter of that.
const MAX_BUFFERED: usize = 16 << 20;

/// Open connection.
pub(super) struct HttpConnection {
    /// Address of the client; `None` on the Unix socket.
    address: Option<IpAddr>,
    /// Number of requests without a complete response.
    requests: Cell<usize>,
    /// Number of [`ClientWait`]s.
    waits: Cell<usize>,
    /// True after the first complete response.
    has_asked: Cell<bool>,
    /// True while the response is an event stream.
    is_stream: Cell<bool>,
    /// Start or end of the last request, or the time of the connection.
    last_activity: Cell<Instant>,
    /// The incomplete body of a request, or the body of a long response. It is kept here so that closing the connection frees it
    /// at once: hundreds of other tasks may run, and fill their buffers, before the task of this connection ends.
    pub(super) buffer: RefCell<Vec<u8>>,
    /// Notified when the connection must be closed. Its buffer may be gone by then, so it must not be served any further.
    pub(super) close_requested: Notify,
}

/// Marks a connection as busy until it is dropped.
pub(super) struct ActiveRequest(Rc<HttpConnection>);

impl ActiveRequest {
    pub(super) fn new(connection: &Rc<HttpConnection>) -> ActiveRequest {
        connection.requests.set(connection.requests.get() + 1);
        connection.last_activity.set(Instant::now());
        ActiveRequest(Rc::clone(connection))
    }

    pub(super) fn connection(&self) -> &HttpConnection {
        &self.0
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.requests.set(self.0.requests.get().saturating_sub(1));
        self.0.has_asked.set(true);
        self.0.is_stream.set(false);
        self.0.last_activity.set(Instant::now());
        self.0.buffer.take();
    }
}

/// Until it is dropped, a request waits for its client to send or to read. Its connection may be closed like an idle one.
pub(super) struct ClientWait(Rc<HttpConnection>);

impl ClientWait {
    pub(super) fn new(connection: &Rc<HttpConnection>) -> ClientWait {
        connection.waits.set(connection.waits.get() + 1);
        ClientWait(Rc::clone(connection))
    }
}

impl Drop for ClientWait {
    fn drop(&mut self) {
        self.0.waits.set(self.0.waits.get().saturating_sub(1));
    }
}

impl HttpConnection {
    fn is_busy(&self) -> bool {
        self.requests.get() > 0
    }

    fn waits_for_client(&self) -> bool {
        !self.is_busy() || self.waits.get() > 0
    }

    /// True before the first request.
    pub(super) fn is_unused(&self) -> bool {
        !self.has_asked.get() && !self.is_busy()
    }

    /// Returns the bytes that count towards `MAX_BUFFERED`.
    fn buffered(&self) -> usize {
        match self.buffer.borrow().capacity() {
            ..=MAX_SHORT_BODY => 0,
            bytes => bytes.min(MAX_BUFFERED / 4),
        }
    }
}

/// All open connections.
#[derive(Default)]
pub(super) struct ConnectionLimit {
    connections: RefCell<Vec<Rc<HttpConnection>>>,
    /// Why a connection was last closed or refused, until that is logged.
    shortage: Cell<Option<String>>,
}

impl ConnectionLimit {
    /// Adds a connection, if necessary by closing another one; `None` if none may be closed.
    pub(super) fn add(&self, address: Option<IpAddr>) -> Option<Rc<HttpConnection>> {
        if self.connections.borrow().len() >= MAX_CONNECTIONS {
            self.shortage.set(Some(format!("there are more than {MAX_CONNECTIONS} at once")));
            // Strangers can also send requests that wait for us, such as logins. Those count beyond the fair share.
            self.displace(|_| true, |other, held| other.waits_for_client() || held > FAIR_SHARE)?;
        }
        let connection = Rc::new(HttpConnection {
            address,
            requests: Cell::new(0),
            waits: Cell::new(0),
            has_asked: Cell::new(false),
            is_stream: Cell::new(false),
            last_activity: Cell::new(Instant::now()),
            buffer: RefCell::default(),
            close_requested: Notify::new(),
        });
        self.connections.borrow_mut().push(Rc::clone(&connection));
        Some(connection)
    }

    /// Called after the buffer of a connection has grown. Closes others while all buffers together are too large.
    pub(super) fn make_room_for_buffer(&self, connection: &Rc<HttpConnection>) {
        if connection.buffered() == 0 {
            return;
        }
        while self.connections.borrow().iter().map(|it| it.buffered()).sum::<usize>() > MAX_BUFFERED {
            let megabytes = MAX_BUFFERED >> 20;
            self.shortage
                .set(Some(format!("unfinished requests and unread responses exceed {megabytes} MB")));
            if self
                .displace(|other| other.buffered() > 0, |other, _| !Rc::ptr_eq(other, connection))
                .is_none()
            {
                return;
            }
        }
    }

    /// Counts the current request as an event stream; returns false if there are too many.
    ///
    /// A stream never ends by itself, so it gives way only to an address that has fewer streams. Otherwise clients that
    /// reconnect would keep displacing each other.
    pub(super) fn admit_stream(&self, connection: &HttpConnection) -> bool {
        let streams: Vec<Option<IpAddr>> =
            self.connections.borrow().iter().filter(|it| it.is_stream.get()).map(|it| it.address).collect();
        if streams.len() >= MAX_STREAMS {
            let own = AddressCounts::new(streams.into_iter()).get(connection.address);
            if self.displace(|other| other.is_stream.get(), |_, held| held > own + 1).is_none() {
                return false;
            }
            self.shortage.set(Some(format!("there are more than {MAX_STREAMS} event streams")));
        }
        connection.is_stream.set(true);
        true
    }

    /// Closes one of the connections that hold a resource; `None` if none may be closed.
    ///
    /// `may_close` gets a connection, and the number of holders that have its address.
    fn displace(
        &self,
        is_holder: impl Fn(&HttpConnection) -> bool,
        may_close: impl Fn(&Rc<HttpConnection>, usize) -> bool,
    ) -> Option<()> {
        let mut connections = self.connections.borrow_mut();
        let holders = || connections.iter().enumerate().filter(|(_, it)| is_holder(it));
        let counts = AddressCounts::new(holders().map(|(_, it)| it.address));
        let (place, ..) = holders()
            .map(|(place, it)| (place, it, counts.get(it.address)))
            .filter(|(_, it, held)| may_close(it, *held))
            .max_by_key(|(_, it, held)| (*held, it.waits_for_client(), Reverse(it.last_activity.get())))?;
        let closed = connections.swap_remove(place);
        closed.buffer.take();
        closed.close_requested.notify_one();
        Some(())
    }

    /// Returns why connections were closed or refused since the last call, if any were.
    pub(super) fn take_shortage(&self) -> Option<String> {
        self.shortage.take()
    }

    /// Removes a connection that has ended.
    pub(super) fn remove(&self, connection: &Rc<HttpConnection>) {
        self.connections.borrow_mut().retain(|there| !Rc::ptr_eq(there, connection));
    }

    /// Closes all connections that are idle after a request.
    pub(super) fn close_idle(&self) {
        self.connections
            .borrow()
            .iter()
            .filter(|connection| !connection.is_busy() && !connection.is_unused())
            .for_each(|connection| connection.close_requested.notify_one());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.connections.borrow().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn host(number: usize) -> Option<IpAddr> {
        Some(IpAddr::V4(u32::try_from(number).unwrap().into()))
    }

    /// Opens connections with a running request, the oldest one first.
    fn open_busy(limit: &ConnectionLimit, hosts: impl Iterator<Item = usize>) -> Vec<ActiveRequest> {
        let start = Instant::now();
        let mut requests = Vec::new();
        for (age, number) in (0..).zip(hosts) {
            let request = ActiveRequest::new(&limit.add(host(number)).unwrap());
            request.0.last_activity.set(start + Duration::from_nanos(age));
            requests.push(request);
        }
        requests
    }

    fn closed(limit: &ConnectionLimit, requests: &[ActiveRequest]) -> Vec<usize> {
        let open = limit.connections.borrow();
        (0..requests.len()).filter(|at| !open.iter().any(|it| Rc::ptr_eq(it, &requests[*at].0))).collect()
    }

    #[test]
    fn request_is_displaced_only_while_it_waits_for_its_client() {
        let limit = ConnectionLimit::default();
        let requests = open_busy(&limit, 0..MAX_CONNECTIONS);
        drop(ClientWait::new(&requests[0].0));
        assert!(limit.add(None).is_none());
        let _waits = [ClientWait::new(&requests[9].0), ClientWait::new(&requests[7].0)];
        assert!(limit.add(None).is_some());
        assert_eq!(closed(&limit, &requests), [7]);
    }

    #[test]
    fn flood_displaces_its_own_connections() {
        let limit = ConnectionLimit::default();
        let probe = open_busy(&limit, [1].into_iter());
        let _wait = ClientWait::new(&probe[0].0);
        let flood = open_busy(&limit, std::iter::repeat_n(2, MAX_CONNECTIONS + 1));
        assert_eq!((closed(&limit, &probe), closed(&limit, &flood)), (vec![], vec![0, 1]));
    }

    #[test]
    fn long_body_displaces_the_oldest_one_of_a_flood() {
        let limit = ConnectionLimit::default();
        let requests = open_busy(&limit, [1, 2, 2, 2, 2].into_iter());
        for request in &requests {
            request.0.buffer.borrow_mut().reserve(MAX_BUFFERED);
            limit.make_room_for_buffer(&request.0);
        }
        assert_eq!(closed(&limit, &requests), [1]);
        assert_eq!(requests[1].0.buffered(), 0);
    }

    #[test]
    fn stream_gives_way_only_to_an_address_with_fewer() {
        let limit = ConnectionLimit::default();
        let flood = open_busy(&limit, std::iter::repeat_n(1, MAX_STREAMS + 1));
        assert_eq!(flood.iter().filter(|request| limit.admit_stream(&request.0)).count(), MAX_STREAMS);
        assert!(limit.admit_stream(&limit.add(None).unwrap()));
        assert_eq!(closed(&limit, &flood), [0]);
    }
}
