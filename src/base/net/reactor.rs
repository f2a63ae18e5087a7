//! `Net`: all sockets of a process. It adds TLS and mail to the plain sockets of `epoll.rs`.

use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use openssl::ssl::Ssl;

use super::epoll::Epoll;
use super::tls::TlsStreams;
use super::{
    Address, BufferOrigin, Buffered, Chunk, CloseReason, ConnId, Event, HIGH_WATER, Listener, Mailbox, Owner,
    Peer, Socket, Transport, Waker,
};
use crate::sys::memory;

/// All sockets of one process.
pub struct Net {
    pub(super) sockets: Epoll,
    tls_streams: TlsStreams,
    pub(super) mailbox: Option<Box<Mailbox>>,
}

impl Net {
    /// Creates a `Net` without connections. Must be called after the fork.
    ///
    /// # Errors
    /// If the process has no free descriptor.
    pub fn new(listeners: Vec<Listener>) -> io::Result<Net> {
        Ok(Net { sockets: Epoll::new(listeners)?, tls_streams: TlsStreams::default(), mailbox: None })
    }

    /// Reports `Watched(number)` when `fd` is readable. The caller must keep `fd` open and read it until it
    /// is empty.
    ///
    /// # Errors
    /// Errors of epoll_ctl.
    pub fn watch(&mut self, fd: impl AsFd, number: usize) -> io::Result<()> {
        self.sockets.watch(fd.as_fd(), number)
    }

    /// Ends [`Net::watch`]. Closing is not enough if another process has the descriptor too.
    ///
    /// # Errors
    /// Errors of epoll_ctl.
    pub fn unwatch(&mut self, fd: impl AsFd) -> io::Result<()> {
        self.sockets.unwatch(fd.as_fd())
    }

    /// Creates a waker with which another thread triggers `Watched(number)`.
    ///
    /// # Errors
    /// If the process has no free descriptor.
    pub fn waker(&mut self, number: usize) -> io::Result<Waker> {
        let waker = Waker::new()?;
        self.sockets.watch_waker(waker.clone(), number)?;
        Ok(waker)
    }

    /// Reports clients that have only ended their input with `InputEnded` instead of `Closed`.
    pub fn keep_half_closed(&mut self) {
        self.tls_streams.keeps_half_closed = true;
        self.sockets.keeps_half_closed = true;
    }

    /// Starts or stops accepting clients. Idle processes wait on the same sockets; the kernel wakes one of
    /// them.
    ///
    /// # Errors
    /// Errors of the poller.
    pub fn listen(&mut self, on: bool) -> io::Result<()> {
        self.sockets.listen(on)
    }

    /// Queues an `Incoming` event for each listening socket: a client may be waiting there.
    pub fn check_listeners(&mut self) {
        self.sockets.check_listeners();
    }

    /// Closes the listening sockets, so that new clients are refused instead of kept waiting.
    pub fn stop_listening(&mut self) {
        self.sockets.stop_listening();
    }

    /// True if a client waits to be accepted.
    pub fn has_waiting_client(&self) -> bool {
        self.sockets.has_waiting_client()
    }

    /// Accepts a waiting client; `None` if there is none or another process was faster.
    ///
    /// # Errors
    /// Errors of accept, such as EMFILE.
    pub fn accept(&mut self, listener: usize) -> io::Result<Option<(Socket, Peer)>> {
        self.sockets.accept(listener)
    }

    /// Adds a client's socket.
    ///
    /// # Errors
    /// Errors of the poller.
    pub fn add(&mut self, socket: Socket, owner: Owner) -> io::Result<ConnId> {
        self.sockets.add(socket, owner)
    }

    pub(super) fn is_open(&self, id: ConnId) -> bool {
        self.sockets.peek(id).is_some_and(|conn| !conn.closing)
    }

    /// True if the connection has TLS.
    pub fn is_encrypted(&self, id: ConnId) -> bool {
        self.tls_streams.contains(id)
    }

    /// Gives up a connection without TLS, and returns its socket unless output was lost.
    pub fn take_socket(&mut self, id: ConnId) -> Option<Socket> {
        self.flush();
        self.sockets.take_socket(id)
    }

    /// Sends the bytes of one connection to another one. If that is backlogged, the first is paused until `resume`.
    pub fn forward(&mut self, from: ConnId, to: ConnId, bytes: &[u8]) {
        self.send(to, bytes);
        if self.queued(to) > HIGH_WATER {
            self.pause(from);
        }
    }

    /// Tells a peer without TLS that nothing more is sent. Returns false if output is still queued.
    pub(crate) fn end_output(&mut self, id: ConnId) -> bool {
        self.flush();
        self.sockets.peek(id).is_some_and(|conn| {
            conn.queued() == 0 && rustix::net::shutdown(&conn.socket, rustix::net::Shutdown::Write).is_ok()
        })
    }

    /// True if a closing connection still has output to send, so `tick` must be called.
    pub fn is_closing(&self) -> bool {
        self.sockets.is_closing()
    }

    /// Returns the number of descriptors of connections, including those that are being closed.
    pub fn count(&self) -> usize {
        self.sockets.count()
    }

    /// Returns the connections that have buffered data. Each socket costs a system call, so most quiet ones are left out:
    /// those that were empty last time, and have had no event or output since.
    pub fn measure_buffers(&mut self) -> HashMap<ConnId, Buffered> {
        self.sockets.measure_buffers()
    }

    /// Makes the next `measure_buffers` look at all sockets.
    pub fn include_quiet_sockets(&mut self) {
        self.sockets.include_quiet_sockets();
    }

    /// Closes the connections that only wait for their peer to read the last output.
    pub fn drop_closing(&mut self) {
        let closing: Vec<ConnId> =
            self.sockets.all().filter(|(_, conn)| conn.closing).map(|(id, _)| id).collect();
        for id in closing {
            self.discard_backlog_at_close(id);
            self.close(id);
        }
    }

    /// Lets a connection end with a reset if its peer does not read. Otherwise the kernel keeps the output for minutes.
    pub fn discard_backlog_at_close(&self, id: ConnId) {
        if let Some(conn) = self.sockets.peek(id)
            && memory::of_socket(conn.socket.as_fd()).is_some_and(|[_, unsent]| unsent > HIGH_WATER)
        {
            // After a failure the memory is only freed later.
            let _ = rustix::net::sockopt::set_socket_linger(&conn.socket, Some(Duration::ZERO));
        }
    }

    /// Waits for events, at most `timeout`; does not block if there are unprocessed events.
    ///
    /// # Errors
    /// Errors of the poller, except EINTR.
    pub fn wait(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        self.flush();
        let timeout = if self.tls_streams.pending.is_empty() { timeout } else { Some(Duration::ZERO) };
        self.sockets.wait(timeout)
    }

    /// Returns the next event; `None` at the end of the loop iteration.
    pub fn next_event(&mut self) -> Option<Event> {
        if self.tls_streams.is_unused() {
            return self.sockets.next_event();
        }
        loop {
            if let Some(event) = self.tls_streams.next_event() {
                return Some(event);
            }
            match self.sockets.next_event()? {
                Event::Received(id, _, chunk) if self.tls_streams.contains(id) => {
                    self.decrypt(id, Some(chunk))
                }
                event => {
                    self.tls_streams.on_event(&event);
                    return Some(event);
                }
            }
        }
    }

    /// Decrypts received data; without any, starts the handshake.
    fn decrypt(&mut self, id: ConnId, encrypted: Option<Chunk>) {
        let Net { sockets, tls_streams, .. } = self;
        let (encrypted, ended) = sockets.append_output(id, |queue| tls_streams.receive(id, encrypted, queue));
        if let Some(chunk) = encrypted {
            self.recycle(chunk);
        }
        if let Some((owner, reason)) = ended {
            self.tls_streams.remove(id);
            self.sockets.close(id);
            self.tls_streams.pending.push_back(Event::Closed(id, owner, reason));
        }
    }

    /// Encrypts the data that sessions have sent in this loop iteration.
    fn encrypt_output(&mut self) {
        let Net { sockets, tls_streams, .. } = self;
        while let Some(id) = tls_streams.next_dirty() {
            sockets.append_output(id, |queue| tls_streams.encrypt_pending(id, queue));
        }
    }

    /// Ends TLS on a connection: encrypts the remaining data and the close_notify alert.
    fn close_tls(&mut self, id: ConnId) {
        let Net { sockets, tls_streams, .. } = self;
        sockets.append_output(id, |queue| tls_streams.finish(id, queue));
    }

    /// Returns a buffer for reuse.
    #[inline(always)]
    pub fn recycle(&mut self, chunk: Chunk) {
        match chunk.origin {
            BufferOrigin::Tls => self.tls_streams.recycle(chunk.data),
            BufferOrigin::Unpooled => {}
            BufferOrigin::Reader => self.sockets.recycle(chunk),
        }
    }

    /// Drops closing connections if the peer does not read the output, and those to silent servers. Called once a second.
    pub fn tick(&mut self, now: Instant) {
        self.forget_closed_origins();
        self.sockets.tick(now);
    }

    /// Sends the queued output as far as possible without blocking. `wait` does that, too.
    pub fn flush(&mut self) {
        self.encrypt_output();
        self.sockets.flush();
    }
}

impl Transport for Net {
    fn send(&mut self, id: ConnId, bytes: &[u8]) {
        let Net { sockets, tls_streams, .. } = self;
        if tls_streams.contains(id) {
            sockets.append_output(id, |queue| tls_streams.send(id, bytes, queue));
        } else {
            sockets.send(id, bytes);
        }
    }

    /// Does not include data that is not encrypted yet: it is less than a record, and `Drained` depends only
    /// on the socket's queue.
    fn queued(&self, id: ConnId) -> usize {
        self.sockets.queued(id)
    }

    fn pause(&mut self, id: ConnId) {
        self.sockets.pause(id);
    }

    fn resume(&mut self, id: ConnId) {
        self.sockets.resume(id);
    }

    fn close(&mut self, id: ConnId) {
        self.close_tls(id);
        self.sockets.close(id);
    }

    fn close_when_sent(&mut self, id: ConnId) {
        self.close_tls(id);
        self.sockets.close_when_sent(id);
    }

    fn secure(&mut self, id: ConnId, owner: Owner, ssl: Ssl, received: &[u8]) {
        if let Err(reason) = self.tls_streams.add(id, owner, ssl) {
            self.sockets.close(id);
            self.tls_streams.pending.push_back(Event::Closed(id, owner, CloseReason::Tls(reason)));
            return;
        }
        let data: Box<[u8]> = received.into();
        let encrypted =
            (!data.is_empty()).then_some(Chunk { length: data.len(), data, origin: BufferOrigin::Unpooled });
        self.decrypt(id, encrypted);
    }

    fn connect(&mut self, address: &Address, owner: Owner) -> io::Result<ConnId> {
        self.sockets.connect(address, owner)
    }

    fn send_mail(&mut self, worker: usize, message: Vec<u8>, connection: Option<ConnId>) {
        self.mail(worker, &message, connection);
    }

    fn set_owner(&mut self, id: ConnId, owner: Owner) {
        self.tls_streams.set_owner(id, owner);
        if let Some(conn) = self.sockets.conn(id) {
            conn.owner = owner;
        }
    }
}
