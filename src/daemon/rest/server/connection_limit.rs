//! Limits the number of open HTTP connections; closes the longest-idle one when full.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Instant;

use tokio::sync::Notify;

/// Maximum number of connections.
pub(super) const MAX_CONNECTIONS: usize = 512;

/// Open connection.
pub(super) struct HttpConnection {
    /// Number of requests without a complete response.
    requests: Cell<usize>,
    /// True after the first complete response.
    has_asked: Cell<bool>,
    /// End of the last request, or the time of the connection.
    idle_since: Cell<Instant>,
    /// Notified when the connection must be closed.
    pub(super) close_requested: Notify,
}

/// Marks a connection as busy until it is dropped.
pub(super) struct ActiveRequest(Rc<HttpConnection>);

impl ActiveRequest {
    pub(super) fn new(connection: &Rc<HttpConnection>) -> ActiveRequest {
        connection.requests.set(connection.requests.get() + 1);
        ActiveRequest(Rc::clone(connection))
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.requests.set(self.0.requests.get().saturating_sub(1));
        self.0.has_asked.set(true);
        self.0.idle_since.set(Instant::now());
    }
}

impl HttpConnection {
    fn is_busy(&self) -> bool {
        self.requests.get() > 0
    }

    /// True before the first request.
    pub(super) fn is_unused(&self) -> bool {
        !self.has_asked.get() && !self.is_busy()
    }

    /// Order in which idle connections are closed: first those without any request, so that silent clients
    /// cannot block the port; then the longest idle.
    fn rank(&self) -> (bool, Instant) {
        (self.has_asked.get(), self.idle_since.get())
    }
}

/// All open connections.
#[derive(Default)]
pub(super) struct ConnectionLimit {
    connections: RefCell<Vec<Rc<HttpConnection>>>,
}

impl ConnectionLimit {
    /// Adds a connection, if necessary by closing an idle one; `None` if all are busy.
    pub(super) fn add(&self, displaced: &Cell<u64>) -> Option<Rc<HttpConnection>> {
        let mut connections = self.connections.borrow_mut();
        if connections.len() >= MAX_CONNECTIONS {
            displaced.set(displaced.get() + 1);
            let idle = connections.iter().enumerate().filter(|(_, connection)| !connection.is_busy());
            let (place, _) = idle.min_by_key(|(_, connection)| connection.rank())?;
            connections.swap_remove(place).close_requested.notify_one();
        }
        let connection = Rc::new(HttpConnection {
            requests: Cell::new(0),
            has_asked: Cell::new(false),
            idle_since: Cell::new(Instant::now()),
            close_requested: Notify::new(),
        });
        connections.push(Rc::clone(&connection));
        Some(connection)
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
    use super::*;

    #[test]
    fn unused_then_longest_idle_connections_are_closed_first() {
        let limit = ConnectionLimit::default();
        let displaced = Cell::new(0);
        let all: Vec<Rc<HttpConnection>> =
            (0..MAX_CONNECTIONS).map(|_| limit.add(&displaced).unwrap()).collect();
        let busy: Vec<ActiveRequest> = all.iter().skip(3).map(ActiveRequest::new).collect();
        drop(ActiveRequest::new(&all[1]));
        drop(ActiveRequest::new(&all[0]));
        let is_there = |connection: &Rc<HttpConnection>| {
            limit.connections.borrow().iter().any(|there| Rc::ptr_eq(there, connection))
        };
        let mut newcomers = Vec::new();
        for leaves in [2, 1, 0] {
            let newcomer = limit.add(&displaced).unwrap();
            newcomers.push(ActiveRequest::new(&newcomer));
            assert!(!is_there(&all[leaves]), "{leaves}");
        }
        assert!(limit.add(&displaced).is_none());
        assert_eq!((displaced.get(), limit.connections.borrow().len()), (4, MAX_CONNECTIONS));
        drop(busy);
        assert!(limit.add(&displaced).is_some());
        limit.remove(&all[7]);
        assert!(!is_there(&all[7]) && !limit.is_empty());
    }
}
