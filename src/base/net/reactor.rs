//! `Net`: all sockets of a process, with TLS, over epoll or io_uring.

use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use openssl::ssl::Ssl;

use super::epoll::Epoll;
use super::tls::TlsStreams;
#[cfg(target_os = "linux")]
use super::uring::Uring;
use super::{
    Address, BufferOrigin, Buffered, Chunk, CloseReason, ConnId, Event, HIGH_WATER, Listener, Mailbox, Owner,
    Peer, Socket, Transport, Waker,
};
use crate::base::sys::memory;

/// Kernel interface for waiting and for socket I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// One system call per loop iteration.
    IoUring,
    /// Available on every kernel.
    Epoll,
}

/// All sockets of one process.
pub struct Net {
    sockets: Sockets,
    tls_streams: TlsStreams,
    pub(super) mailbox: Option<Box<Mailbox>>,
}

enum Sockets {
    Epoll(Box<Epoll>),
    #[cfg(target_os = "linux")]
    Uring(Box<Uring>),
}

/// Calls the same method of either backend.
macro_rules! either {
    ($sockets:expr, $net:ident => $call:expr) => {
        match $sockets {
            Sockets::Epoll($net) => $call,
            #[cfg(target_os = "linux")]
            Sockets::Uring($net) => $call,
        }
    };
}

impl Net {
    /// Creates the requested backend for about `sockets` sockets. Must be called after the fork.
    ///
    /// If the kernel refuses io_uring, epoll is used instead and `refused` is called with the error.
    ///
    /// # Errors
    /// If the process has no free descriptor.
    pub fn new(
        method: Method,
        sockets: usize,
        mut listeners: Vec<Listener>,
        on_fallback: impl FnOnce(io::Error),
    ) -> io::Result<Net> {
        if method == Method::IoUring {
            match Sockets::open_ring(sockets, &mut listeners) {
                Ok(sockets) => return Ok(Net::with_sockets(sockets)),
                Err(error) => on_fallback(error),
            }
        }
        Ok(Net::with_sockets(Sockets::Epoll(Box::new(Epoll::new(listeners)?))))
    }

    fn with_sockets(sockets: Sockets) -> Net {
        Net { sockets, tls_streams: TlsStreams::default(), mailbox: None }
    }

    /// Checks whether io_uring is available.
    ///
    /// # Errors
    /// The kernel's reason why it is not.
    pub fn probe() -> io::Result<()> {
        Sockets::open_ring(0, &mut Vec::new()).map(drop)
    }

    /// Reports `Watched(number)` when `fd` is readable. The caller must keep `fd` open and read it until it
    /// is empty.
    ///
    /// # Errors
    /// Errors of epoll_ctl.
    pub fn watch(&mut self, fd: impl AsFd, number: usize) -> io::Result<()> {
        match &mut self.sockets {
            Sockets::Epoll(net) => net.watch(fd.as_fd(), number),
            #[cfg(target_os = "linux")]
            Sockets::Uring(net) => {
                net.watch(std::os::fd::AsRawFd::as_raw_fd(&fd.as_fd()), number);
                Ok(())
            }
        }
    }

    /// Creates a waker with which another thread triggers `Watched(number)`.
    ///
    /// # Errors
    /// If the process has no free descriptor.
    pub fn waker(&mut self, number: usize) -> io::Result<Waker> {
        let waker = Waker::new()?;
        match &mut self.sockets {
            Sockets::Epoll(net) => net.watch_waker(waker.clone(), number)?,
            #[cfg(target_os = "linux")]
            Sockets::Uring(net) => net.watch_waker(waker.clone(), number),
        }
        Ok(waker)
    }

    /// Reports clients that have only ended their input with `InputEnded` instead of `Closed`.
    pub fn keep_half_closed(&mut self) {
        self.tls_streams.keeps_half_closed = true;
        either!(&mut self.sockets, net => net.keeps_half_closed = true);
    }

    /// Starts or stops accepting clients. Idle processes wait on the same sockets; the kernel wakes one of
    /// them.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn listen(&mut self, on: bool) -> io::Result<()> {
        either!(&mut self.sockets, net => net.listen(on))
    }

    /// True if a new client may be announced only to a busy worker.
    ///
    /// Other workers must then check the listeners from time to time. With io_uring a poll request stays
    /// active while the worker does other work; with epoll only workers that actually wait are woken.
    pub fn may_miss_clients(&self) -> bool {
        !matches!(self.sockets, Sockets::Epoll(_))
    }

    /// Queues an `Incoming` event for each listening socket: a client may be waiting there.
    pub fn check_listeners(&mut self) {
        either!(&mut self.sockets, net => net.check_listeners());
    }

    /// Closes the listening sockets, so that new clients are refused instead of kept waiting.
    pub fn stop_listening(&mut self) {
        either!(&mut self.sockets, net => net.stop_listening());
    }

    /// True if a client waits to be accepted.
    pub fn has_waiting_client(&self) -> bool {
        either!(&self.sockets, net => net.has_waiting_client())
    }

    /// Accepts a waiting client; `None` if there is none or another process was faster.
    ///
    /// # Errors
    /// Errors of accept, such as EMFILE.
    pub fn accept(&mut self, listener: usize) -> io::Result<Option<(Socket, Peer)>> {
        either!(&mut self.sockets, net => net.accept(listener))
    }

    /// Adds a client's socket.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn add(&mut self, socket: Socket, owner: Owner) -> io::Result<ConnId> {
        either!(&mut self.sockets, net => net.add(socket, owner))
    }

    pub(super) fn is_open(&self, id: ConnId) -> bool {
        either!(&self.sockets, net => net.open_socket(id.index))
            .is_some_and(|open| open.id == id && !open.is_closing)
    }

    /// True if the connection has TLS.
    pub fn is_encrypted(&self, id: ConnId) -> bool {
        self.tls_streams.contains(id)
    }

    /// Ends all events of an idle connection without closing its socket; `take_detached` returns that later.
    pub(super) fn detach(&mut self, id: ConnId) {
        either!(&mut self.sockets, net => net.detach(id));
    }

    /// Returns the connections that the kernel has given up. One has no socket if bytes were lost meanwhile.
    pub(super) fn take_detached(&mut self) -> Vec<(ConnId, Option<Socket>)> {
        either!(&mut self.sockets, net => std::mem::take(&mut net.detached))
    }

    /// Gives up a connection without TLS, and returns its socket unless output was lost. Needs [`Method::Epoll`].
    pub fn take_socket(&mut self, id: ConnId) -> Option<Socket> {
        self.flush();
        self.detach(id);
        self.take_detached().pop()?.1
    }

    /// Sends the bytes of one connection to another one. If that is backlogged, the first is paused until `resume`.
    pub fn forward(&mut self, from: ConnId, to: ConnId, bytes: &[u8]) {
        self.send(to, bytes);
        if self.queued(to) > HIGH_WATER {
            self.pause(from);
        }
    }

    /// Tells a peer without TLS that nothing more is sent. Returns false if output is still queued. Needs [`Method::Epoll`].
    pub fn end_output(&mut self, id: ConnId) -> bool {
        self.flush();
        let open = either!(&self.sockets, net => net.open_socket(id.index));
        self.queued(id) == 0
            && open.is_some_and(|open| {
                open.id == id && rustix::net::shutdown(open.socket, rustix::net::Shutdown::Write).is_ok()
            })
    }

    /// True if there is no connection.
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        either!(&self.sockets, net => net.is_empty())
    }

    /// True if a closing connection still has output to send, so `tick` must be called.
    pub fn is_closing(&self) -> bool {
        either!(&self.sockets, net => net.is_closing())
    }

    /// Returns the number of descriptors of connections, including those that are being closed.
    pub fn count(&self) -> usize {
        either!(&self.sockets, net => net.count())
    }

    /// Returns the connections that have buffered data. Makes one system call for each connection.
    pub fn measure_buffers(&self) -> HashMap<ConnId, Buffered> {
        let measured = either!(&self.sockets, net => net.open_sockets()).into_iter().map(|open| {
            let in_kernel = memory::of_socket(open.socket.as_fd()).into_iter().flatten().sum();
            (open.id, Buffered { in_process: open.buffered, in_kernel })
        });
        measured.filter(|(_, it)| it.in_process + it.in_kernel > 0).collect()
    }

    /// Closes the connections that only wait for their peer to read the last output.
    pub fn drop_closing(&mut self) {
        let closing =
            either!(&self.sockets, net => net.open_sockets()).into_iter().filter(|open| open.is_closing);
        for id in closing.map(|open| open.id).collect::<Vec<_>>() {
            self.discard_backlog_at_close(id);
            self.close(id);
        }
    }

    /// Lets a connection end with a reset if its peer does not read. Otherwise the kernel keeps the output for minutes.
    pub fn discard_backlog_at_close(&self, id: ConnId) {
        if let Some(open) =
            either!(&self.sockets, net => net.open_socket(id.index)).filter(|open| open.id == id)
            && memory::of_socket(open.socket.as_fd()).is_some_and(|[_, unsent]| unsent > HIGH_WATER)
        {
            // After a failure the memory is only freed later.
            let _ = rustix::net::sockopt::set_socket_linger(open.socket, Some(Duration::ZERO));
        }
    }

    /// Waits for events, at most `timeout`; does not block if there are unprocessed events.
    ///
    /// # Errors
    /// Errors of the backend, except EINTR.
    pub fn wait(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        self.flush();
        let timeout = if self.tls_streams.pending.is_empty() { timeout } else { Some(Duration::ZERO) };
        either!(&mut self.sockets, net => net.wait(timeout))
    }

    /// Returns the next event; `None` at the end of the loop iteration.
    pub fn next_event(&mut self) -> Option<Event> {
        if self.tls_streams.is_unused() {
            return either!(&mut self.sockets, net => net.next_event());
        }
        loop {
            if let Some(event) = self.tls_streams.next_event() {
                return Some(event);
            }
            match either!(&mut self.sockets, net => net.next_event())? {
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
            either!(&mut self.sockets, net => net.close(id));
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
            BufferOrigin::Reader | BufferOrigin::Kernel(_) => {
                either!(&mut self.sockets, net => net.recycle(chunk))
            }
        }
    }

    /// Drops closing connections if the peer does not read the output. Called once a second.
    pub fn tick(&mut self, now: Instant) {
        self.forget_closed_origins();
        either!(&mut self.sockets, net => net.tick(now));
    }

    /// Sends the output of this loop iteration. With io_uring that happens in `wait`, with the same system
    /// call.
    pub(super) fn flush(&mut self) {
        self.send_detached();
        self.encrypt_output();
        match &mut self.sockets {
            Sockets::Epoll(net) => net.flush(),
            #[cfg(target_os = "linux")]
            Sockets::Uring(_) => {}
        }
    }

    /// Sends the queued output as far as possible without blocking, before the process ends.
    pub fn finish(&mut self) {
        self.encrypt_output();
        match &mut self.sockets {
            Sockets::Epoll(net) => net.flush(),
            #[cfg(target_os = "linux")]
            Sockets::Uring(net) => net.finish(),
        }
    }
}

impl Sockets {
    /// Opens the io_uring backend. It takes the listeners only if it succeeds.
    #[cfg_attr(not(target_os = "linux"), allow(unused_variables, clippy::ptr_arg))]
    fn open_ring(sockets: usize, listeners: &mut Vec<Listener>) -> io::Result<Sockets> {
        #[cfg(target_os = "linux")]
        if !crate::base::sys::support::IS_PORTABLE {
            let ring = crate::base::sys::ring::Ring::new(sockets)?;
            return Ok(Sockets::Uring(Box::new(Uring::new(ring, std::mem::take(listeners)))));
        }
        Err(io::Error::other("this build has the portable backend; set io_method = auto"))
    }

    /// Calls `write` to append to the output queue of a connection.
    fn append_output<R>(&mut self, id: ConnId, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
        either!(self, net => net.append_output(id, write))
    }
}

impl Transport for Net {
    fn send(&mut self, id: ConnId, bytes: &[u8]) {
        let Net { sockets, tls_streams, .. } = self;
        if tls_streams.contains(id) {
            sockets.append_output(id, |queue| tls_streams.send(id, bytes, queue));
        } else {
            either!(sockets, net => net.send(id, bytes));
        }
    }

    /// Does not include data that is not encrypted yet: it is less than a record, and `Drained` depends only
    /// on the socket's queue.
    fn queued(&self, id: ConnId) -> usize {
        either!(&self.sockets, net => net.queued(id))
    }

    fn pause(&mut self, id: ConnId) {
        either!(&mut self.sockets, net => net.pause(id));
    }

    fn resume(&mut self, id: ConnId) {
        either!(&mut self.sockets, net => net.resume(id));
    }

    fn close(&mut self, id: ConnId) {
        self.close_tls(id);
        either!(&mut self.sockets, net => net.close(id));
    }

    fn close_when_sent(&mut self, id: ConnId) {
        self.close_tls(id);
        either!(&mut self.sockets, net => net.close_when_sent(id));
    }

    fn secure(&mut self, id: ConnId, owner: Owner, ssl: Ssl, received: &[u8]) {
        if let Err(reason) = self.tls_streams.add(id, owner, ssl) {
            either!(&mut self.sockets, net => net.close(id));
            self.tls_streams.pending.push_back(Event::Closed(id, owner, CloseReason::Tls(reason)));
            return;
        }
        let data: Box<[u8]> = received.into();
        let encrypted =
            (!data.is_empty()).then_some(Chunk { length: data.len(), data, origin: BufferOrigin::Unpooled });
        self.decrypt(id, encrypted);
    }

    fn connect(&mut self, address: &Address, owner: Owner) -> io::Result<ConnId> {
        either!(&mut self.sockets, net => net.connect(address, owner))
    }

    fn send_mail(&mut self, worker: usize, message: Vec<u8>, connection: Option<ConnId>) {
        self.mail(worker, message, connection);
    }

    fn set_owner(&mut self, id: ConnId, owner: Owner) {
        self.tls_streams.set_owner(id, owner);
        either!(&mut self.sockets, net => {
            if let Some(conn) = net.conn(id) {
                conn.owner = owner;
            }
        });
    }
}
