//! Sockets as events: bytes received, connection established, output queue drained.
//!
//! `Transport` is the interface for sessions; `Net` implements it with epoll. Must not depend on the PostgreSQL protocol.

mod buffer_pool;
mod conn;
mod dns;
mod epoll;
mod host_port;
pub mod inbox;
mod mail;
mod reactor;
pub mod relays;
mod reverse_dns;
mod socket;
#[cfg(test)]
mod tests;
mod tls;
mod waker;

pub use buffer_pool::BufferPool;
pub use dns::{Resolved, Resolver};
pub use host_port::{ServerAddress, join_port, split_port};
pub use mail::{MAX_MAIL, Mail, Mailbox, Mailboxes};
pub use reactor::Net;
pub use reverse_dns::{HostName, ReverseResolver};
pub use socket::{Listener, Peer, Socket};
pub use waker::Waker;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use openssl::ssl::Ssl;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::tls::TlsInfo;
use crate::types::{PoolSlot, SessionSlot};

/// Length of an output queue from which on its sender must wait for `Drained`.
///
/// With one more chunk of bulk data the buffer is still below 128 KiB, so malloc reuses it. Longer ones would
/// come from the kernel each time, which clears them.
pub const HIGH_WATER: usize = 48 * 1024;

/// Why a connection has ended.
#[derive(Debug, Error)]
pub enum CloseReason {
    /// The end was orderly.
    #[error("connection closed by peer")]
    ByPeer,
    #[error(transparent)]
    Io(io::Error),
    #[error("{0}")]
    Tls(String),
}

impl CloseReason {
    /// True if the host has refused the connection, so nothing listens at the address.
    pub fn is_refused(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused)
    }
}

/// ID of a connection. The generation makes late uses of a closed connection harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConnId {
    index: u32,
    generation: u32,
}

impl ConnId {
    /// An ID that no connection has.
    pub const NONE: ConnId = ConnId { index: u32::MAX, generation: u32::MAX };

    /// Creates an ID; for implementations of [`Transport`].
    pub const fn new(index: u32, generation: u32) -> Self {
        ConnId { index, generation }
    }
}

/// Owner of a connection: given when it is added, returned with every event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// Client connection of the session in this slot.
    Client(SessionSlot),
    /// Server connection in this slot of the pool.
    Backend(PoolSlot),
    /// Connection for a cancel request.
    Cancel,
    /// The process's connection to memcached.
    Memcached,
    /// A side of a connection that this worker relays for another one; its events go to [`Net::relay`].
    Relay,
}

/// Address of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Address {
    /// A TCP address.
    Tcp(SocketAddr),
    /// A Unix socket file.
    Unix(PathBuf),
}

/// Received bytes. Return the buffer with [`Net::recycle`].
pub struct Chunk {
    data: Box<[u8]>,
    length: usize,
    origin: BufferOrigin,
}

/// Pool to which a buffer is returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BufferOrigin {
    /// Receive buffers of the sockets.
    Reader,
    /// Buffers for decrypted data.
    Tls,
    /// None: the buffer is dropped.
    Unpooled,
}

impl Chunk {
    /// Returns the received bytes.
    pub fn bytes(&self) -> &[u8] {
        self.data.get(..self.length).unwrap_or_default()
    }
}

/// Bytes in the buffers of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Buffered {
    /// Bytes in the buffers of this process.
    pub in_process: usize,
    /// Bytes in the buffers of the kernel.
    pub in_kernel: usize,
}

/// An event from the sockets.
pub enum Event {
    /// A client is waiting on this listener; call [`Net::accept`] until it returns `None`.
    Incoming(usize),
    /// An outgoing connection is established.
    Connected(ConnId, Owner),
    /// The TLS handshake is complete.
    Secured(ConnId, Owner, Box<TlsInfo>),
    Received(ConnId, Owner, Chunk),
    /// The output queue had exceeded [`HIGH_WATER`] and is empty now.
    Drained(ConnId, Owner),
    /// A client will send nothing more, but may still read: the connection stays open for output. Reported
    /// only after [`Net::keep_half_closed`]; `Closed` follows if the client stops reading, too.
    InputEnded(ConnId, Owner),
    /// The peer closed the connection or it failed. The ID is no longer valid.
    Closed(ConnId, Owner, CloseReason),
    /// A file descriptor given to [`Net::watch`] is readable.
    Watched(usize),
}

/// Socket operations for sessions and the pool.
pub trait Transport {
    /// Queues bytes. They are sent at the end of the loop iteration; large amounts at once.
    fn send(&mut self, id: ConnId, bytes: &[u8]);
    /// Number of queued bytes not yet accepted by the kernel.
    fn queued(&self, id: ConnId) -> usize;
    /// Stops `Received` events for this connection until `resume`.
    fn pause(&mut self, id: ConnId);
    /// Ends `pause`.
    fn resume(&mut self, id: ConnId);
    /// Closes the connection at once, after one attempt to send the queued bytes.
    fn close(&mut self, id: ConnId);
    /// Closes the connection after the queued bytes have been sent.
    fn close_when_sent(&mut self, id: ConnId);
    /// Starts TLS; `Secured` or `Closed` follows. `already` has handshake bytes that were received before.
    /// Bytes queued meanwhile are sent after the handshake.
    fn secure(&mut self, id: ConnId, owner: Owner, ssl: Ssl, received: &[u8]);
    /// Starts to connect; `Connected` or `Closed` follows.
    ///
    /// # Errors
    /// The attempt fails at once, for example because no descriptor is available.
    fn connect(&mut self, address: &Address, owner: Owner) -> io::Result<ConnId>;
    /// Sends a message of at most [`MAX_MAIL`] bytes to another worker. An idle connection may go with it; its ID is invalid then.
    fn send_mail(&mut self, worker: usize, message: Vec<u8>, connection: Option<ConnId>);
    /// Names the owner of a connection that has come with a [`Mail`].
    fn set_owner(&mut self, id: ConnId, owner: Owner);
}
