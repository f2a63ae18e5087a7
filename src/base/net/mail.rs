//! Mail between the workers: short messages, each with at most one idle server connection.
//!
//! The descriptor of a plain connection travels with its message. The state of TLS cannot leave the process that has made the
//! handshake. So that worker keeps the socket, and *relays*: it sends one end of a new socket pair, and copies the bytes between the
//! other end and the server. The receiver treats this end as any plain connection, and may pass it on. When it comes back to the
//! relaying worker, the pair is closed, and the worker uses the server's socket itself again.
//!
//! ```text
//! worker 2 (holder) --- socket pair --- worker 1 (relay) === TLS === server
//! ```
//!
//! A relay ends when either side closes. If its worker dies, the holder sees a lost connection.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixDatagram;

use rustix::net::sockopt;
use serde::{Deserialize, Serialize};

use super::{ConnId, Event, Net, Owner, Socket, Transport};
use crate::sys::process::{ProcessId, own_id};
use crate::sys::socket::{receive_with_descriptor, send_with_descriptor};

/// Maximum length of a message in bytes.
pub const MAX_MAIL: usize = 60 * 1024;

/// Maximum length of a datagram: a message and its envelope.
const MAX_DATAGRAM: usize = MAX_MAIL + 64;

/// Bytes that may wait in a mailbox. The kernel may allow less.
const MAILBOX_BYTES: usize = 1 << 20;

/// A message from another worker.
#[derive(Debug)]
pub struct Mail {
    pub message: Vec<u8>,
    /// The receiver must call [`Transport::set_owner`] or close it. `None` also if the connection was lost on its way.
    pub connection: Option<ConnId>,
    /// The other worker that relays the connection.
    pub relay: Option<usize>,
}

/// Where a relayed connection really ends.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Origin {
    worker: usize,
    /// A successor of that worker has other connections under the same IDs.
    pid: ProcessId,
    server: (u32, u32),
}

/// One socket pair for each worker. The supervisor creates them before the first fork, so only its children can send mail.
#[derive(Default)]
pub struct Mailboxes(Vec<(UnixDatagram, UnixDatagram)>);

impl Mailboxes {
    /// Creates the mailboxes of this many workers.
    ///
    /// # Errors
    /// No descriptor is available.
    pub fn new(workers: usize) -> io::Result<Mailboxes> {
        let pair = |_| {
            let (inbox, outbox) = UnixDatagram::pair()?;
            inbox.set_nonblocking(true)?;
            outbox.set_nonblocking(true)?;
            sockopt::set_socket_recv_buffer_size(&inbox, MAILBOX_BYTES)?;
            sockopt::set_socket_send_buffer_size(&outbox, MAILBOX_BYTES)?;
            Ok((inbox, outbox))
        };
        (0..workers).map(pair).collect::<io::Result<_>>().map(Mailboxes)
    }

    /// Returns what a forked process would have.
    #[cfg(test)]
    pub(super) fn copy(&self) -> Mailboxes {
        Mailboxes(
            self.0
                .iter()
                .map(|(inbox, outbox)| (inbox.try_clone().unwrap(), outbox.try_clone().unwrap()))
                .collect(),
        )
    }

    /// Keeps the ends that one worker needs, and closes the others.
    pub fn into_mailbox(self, worker: usize) -> Option<Mailbox> {
        let (inboxes, outboxes): (Vec<_>, Vec<_>) = self.0.into_iter().unzip();
        Some(Mailbox {
            worker,
            inbox: inboxes.into_iter().nth(worker)?,
            outboxes,
            buffer: vec![0; MAX_DATAGRAM],
            peers: HashMap::new(),
            origins: HashMap::new(),
            max_relays: usize::MAX,
        })
    }

    /// Drops the mail of the workers that do not run. That closes the connections in it.
    pub fn discard(&self, is_running: impl Fn(usize) -> bool) {
        for (_, (inbox, _)) in self.0.iter().enumerate().filter(|(worker, _)| !is_running(*worker)) {
            while receive_with_descriptor(inbox, &mut [0]).is_ok() {}
        }
    }
}

/// The mail of one worker, and its relays.
pub struct Mailbox {
    worker: usize,
    inbox: UnixDatagram,
    outboxes: Vec<UnixDatagram>,
    buffer: Vec<u8>,
    /// The other side of each relayed socket, in both directions.
    peers: HashMap<ConnId, ConnId>,
    /// The connections of this worker that another one relays.
    origins: HashMap<ConnId, Origin>,
    max_relays: usize,
}

impl AsFd for Mailbox {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.inbox.as_fd()
    }
}

impl Mailbox {
    /// Sends a message. If that fails, the connection is closed, and the time limits of both workers apply.
    fn post(&self, worker: usize, message: &[u8], socket: Option<Socket>, origin: Option<Origin>) {
        let Some(outbox) = self.outboxes.get(worker) else { return };
        let datagram = postcard::to_vec(&(origin, message)).map_err(io::Error::other);
        let sent =
            datagram.and_then(|it| send_with_descriptor(outbox, &it, socket.as_ref().map(AsFd::as_fd)));
        if let Err(error) = sent {
            crate::log!(Log, "could not send a message to worker {worker}: {error}");
        }
    }

    /// Forgets a relay, and returns its other side.
    fn end_relay(&mut self, side: ConnId) -> Option<ConnId> {
        self.peers.remove(&side).inspect(|peer| _ = self.peers.remove(peer))
    }
}

impl Net {
    /// Reports `Watched(number)` when mail has arrived.
    ///
    /// # Errors
    /// Errors of the poller.
    pub fn open_mailbox(&mut self, mailbox: Mailbox, number: usize) -> io::Result<()> {
        self.watch(&mailbox, number)?;
        self.mailbox = Some(Box::new(mailbox));
        Ok(())
    }

    /// Returns the number of connections that this worker relays. Each takes two descriptors.
    pub fn relay_count(&self) -> usize {
        self.mailbox.as_ref().map_or(0, |mailbox| mailbox.peers.len() / 2)
    }

    /// Limits the number of relays. A further TLS connection is closed instead of sent.
    pub fn limit_relays(&mut self, most: usize) {
        if let Some(mailbox) = &mut self.mailbox {
            mailbox.max_relays = most;
        }
    }

    /// Returns the next mail. Must be called until it returns `None`.
    pub fn receive_mail(&mut self) -> Option<Mail> {
        let mailbox = self.mailbox.as_mut()?;
        let (length, descriptor) = receive_with_descriptor(&mailbox.inbox, &mut mailbox.buffer).ok()?;
        let datagram = mailbox.buffer.get(..length).unwrap_or_default();
        let (origin, message): (Option<Origin>, &[u8]) = postcard::from_bytes(datagram).unwrap_or_default();
        let mut mail = Mail { message: message.to_vec(), connection: None, relay: None };
        // An idle server only writes if it ends the connection, or after a reload. The bytes in a relay could be incomplete.
        let Some(socket) = descriptor.map(Socket::from).filter(|it| origin.is_none() || !it.has_input())
        else {
            return Some(mail);
        };
        match origin {
            Some(Origin { worker, pid, server: (index, generation) })
                if (worker, pid) == (mailbox.worker, own_id()) =>
            {
                let server = ConnId::new(index, generation);
                if let Some(local) = mailbox.end_relay(server) {
                    self.close(local);
                    mail.connection = self.is_open(server).then_some(server);
                }
            }
            _ => {
                mail.connection = self.add(socket, Owner::Relay).ok();
                mail.relay = origin.map(|origin| origin.worker);
                self.mailbox.as_mut()?.origins.extend(mail.connection.zip(origin));
            }
        }
        Some(mail)
    }

    /// Implements [`Transport::send_mail`].
    pub(super) fn mail(&mut self, worker: usize, message: &[u8], connection: Option<ConnId>) {
        let (socket, origin) = match connection.filter(|id| self.is_open(*id)) {
            Some(id) if self.is_encrypted(id) => self.begin_relay(id).unzip(),
            Some(id) => {
                let origin = self.mailbox.as_mut().and_then(|mailbox| mailbox.origins.remove(&id));
                (self.sockets.take_socket(id), origin)
            }
            None => (None, None),
        };
        if let Some(mailbox) = &self.mailbox {
            mailbox.post(worker, message, socket, origin);
        }
    }

    /// Returns the socket that stands for a TLS connection in other workers. Closes the connection if there is none.
    fn begin_relay(&mut self, server: ConnId) -> Option<(Socket, Origin)> {
        let begun = self.try_relay(server);
        if begun.is_none() {
            self.close(server);
        }
        begun
    }

    fn try_relay(&mut self, server: ConnId) -> Option<(Socket, Origin)> {
        self.mailbox.as_ref().filter(|mailbox| self.relay_count() < mailbox.max_relays)?;
        let (own, theirs) = Socket::pair().ok()?;
        let local = self.add(own, Owner::Relay).ok()?;
        self.set_owner(server, Owner::Relay);
        let mailbox = self.mailbox.as_mut()?;
        mailbox.peers.extend([(server, local), (local, server)]);
        Some((
            theirs,
            Origin { worker: mailbox.worker, pid: own_id(), server: (server.index, server.generation) },
        ))
    }

    /// Handles an event with [`Owner::Relay`]. A side that does not read pauses the other one.
    pub fn relay(&mut self, event: Event) {
        let peer_of = |net: &Net, id| net.mailbox.as_ref()?.peers.get(&id).copied();
        match event {
            Event::Received(id, _, chunk) => {
                if let Some(peer) = peer_of(self, id) {
                    self.forward(id, peer, chunk.bytes());
                }
                self.recycle(chunk);
            }
            Event::Drained(id, _) => {
                if let Some(peer) = peer_of(self, id) {
                    self.resume(peer);
                }
            }
            Event::Closed(id, ..) => {
                if let Some(peer) = self.mailbox.as_mut().and_then(|mailbox| mailbox.end_relay(id)) {
                    self.close_when_sent(peer);
                }
            }
            _ => {}
        }
    }

    /// Forgets the origins of closed connections. Called once a second.
    pub(super) fn forget_closed_origins(&mut self) {
        let Some(mut mailbox) = self.mailbox.take() else { return };
        mailbox.origins.retain(|id, _| self.is_open(*id));
        self.mailbox = Some(mailbox);
    }
}
