//! The connections that wait in the gateway for one cluster.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::cancel::CancelRequest;
use super::greeting::Refusal;
use super::places::Place;
use base::net::inbox::{Arrival, ClusterFile, Inboxes};
use base::net::{Peer, Socket};
use base::wire::backend::{self, Notice};
use base::wire::sqlstate;
use base::wire::startup::Startup;

/// Longest wait for a cluster that is being started.
const START_TIME: Duration = Duration::from_secs(15);

/// Shortest and longest pause between two attempts to send. In between, the pause is as long as the inbox has been full.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(50);

/// A connection for a worker: the socket of a client, or one end of a socket pair.
pub(super) struct Waiting {
    pub(super) socket: Socket,
    pub(super) arrival: Arrival,
    /// `None` for a cancel request.
    pub(super) startup: Option<Startup>,
    pub(super) accepted_at: Instant,
    pub(super) place: Place,
}

impl Waiting {
    fn send(&self, inboxes: &Inboxes, cluster: &str) -> io::Result<()> {
        let inbox = if self.startup.is_some() { ClusterFile::Clients } else { ClusterFile::Cancels };
        inboxes.send(cluster, inbox, &self.arrival, self.socket.as_fd())
    }

    pub(super) fn refuse(&self, refusal: &Refusal) {
        if self.startup.is_some() {
            // The client may have left.
            let _ = self.socket.write(&report(self.arrival.peer, refusal));
        }
    }
}

/// Logs a refusal, and returns its ErrorResponse.
pub(super) fn report(peer: Peer, (code, message): &Refusal) -> Vec<u8> {
    base::log!(Log, "connection refused: host={}: {message}", peer.host());
    let mut response = Vec::new();
    backend::put_error(&mut response, &Notice { severity: "FATAL", code, message, detail: None, hint: None });
    response
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) waiting: VecDeque<Waiting>,
    /// Requests that have no copy for this cluster yet, the oldest first.
    pub(super) cancel_requests: VecDeque<Rc<CancelRequest>>,
    pub(super) client_places: Place,
    pub(super) cancel_places: Place,
    /// Since when nothing could be sent.
    blocked_since: Option<Instant>,
}

impl Queue {
    /// Sends the connections in their order. Returns the pause until the next attempt, if any are left.
    pub(super) fn send(&mut self, inboxes: &Inboxes, cluster: &str, now: Instant) -> Option<Duration> {
        let mut at = 0;
        while let Some(first) = self.waiting.get(at) {
            if let Err(error) = first.send(inboxes, cluster) {
                let may_start = || {
                    first.startup.is_some()
                        && now < first.accepted_at + START_TIME
                        && inboxes.failure(cluster).is_none()
                };
                let reason = match error.kind() {
                    ErrorKind::WouldBlock if first.startup.is_none() => {
                        // The inbox of the clients may have room.
                        at += self.waiting.iter().skip(at).take_while(|it| it.startup.is_none()).count();
                        continue;
                    }
                    ErrorKind::WouldBlock => break,
                    ErrorKind::NotFound | ErrorKind::ConnectionRefused if may_start() => break,
                    ErrorKind::NotFound | ErrorKind::ConnectionRefused => {
                        "it does not run; see the log".to_owned()
                    }
                    _ => error.to_string(),
                };
                first.refuse(&(
                    sqlstate::CANNOT_CONNECT_NOW,
                    format!("cluster \"{cluster}\" is not available: {reason}"),
                ));
            }
            self.waiting.remove(at);
            self.blocked_since = None;
        }
        self.waiting.front()?;
        Some(now.duration_since(*self.blocked_since.get_or_insert(now)).clamp(MIN_PAUSE, MAX_PAUSE))
    }
}
