//! Plain sockets: at most one wait per loop iteration, one read and one write per forwarded message.
//!
//! Uses edge-triggered events: a short read means that the socket is drained. Connections that are paused or
//! not fully read are remembered here, so callers see level-triggered behavior. A socket is polled for
//! writability only after a short write. In the portable backend of `sys`, mio takes the place of epoll.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use super::buffer_pool::BufferPool;
use super::conn::Conn;
use super::{
    Address, BufferOrigin, Buffered, Chunk, CloseReason, ConnId, Event, Listener, Owner, Peer, Socket, Waker,
};
use crate::sys::memory;
use crate::sys::poller::{Interest, Poller};
use crate::sys::socket::{is_peer_silent, server_silence_limit};

/// Size of a receive buffer: large enough for bulk data, small enough for the L2 cache.
const BUFFER_SIZE: usize = 64 * 1024;

/// Time limit for sending the remaining output of a closing connection.
const LINGER: Duration = Duration::from_secs(10);

/// A quiet socket is part of one in this many measurements: packets out of order take memory, but cause no event.
const QUIET_MEASUREMENTS: usize = 32;

/// Tokens below `FIRST_WATCHED` are listeners, those below `FIRST_CONN` other watched descriptors.
const FIRST_CONN: usize = 4096;
const FIRST_WATCHED: usize = 2048;

/// All sockets of one process.
pub(super) struct Epoll {
    poller: Poller,
    conns: Vec<Option<Conn>>,
    generations: Vec<u32>,
    free: Vec<u32>,
    /// Connections to process before the next wait.
    ready: VecDeque<u32>,
    /// Connections with more to read; processed in the next iteration, after all others.
    unfinished_reads: Vec<u32>,
    pending: VecDeque<Event>,
    dirty: Vec<u32>,
    listeners: Vec<Listener>,
    listening: bool,
    /// Clients that have only ended their input stay connected.
    pub(super) keeps_half_closed: bool,
    buffers: Vec<Box<[u8]>>,
    buffer_pool: BufferPool,
    /// Kept only so that their descriptors stay open.
    wakers: Vec<Waker>,
    /// Selects the quiet sockets of a measurement.
    quiet_turn: usize,
}

impl Epoll {
    /// Creates the poller. Must be called after the fork, since parent and child would share the epoll
    /// instance.
    ///
    /// # Errors
    /// If the process has no free descriptor.
    pub(super) fn new(listeners: Vec<Listener>) -> io::Result<Self> {
        Ok(Epoll {
            poller: Poller::new()?,
            conns: Vec::new(),
            generations: Vec::new(),
            free: Vec::new(),
            ready: VecDeque::new(),
            unfinished_reads: Vec::new(),
            pending: VecDeque::new(),
            dirty: Vec::new(),
            listeners,
            listening: false,
            keeps_half_closed: false,
            buffers: Vec::new(),
            buffer_pool: BufferPool::default(),
            wakers: Vec::new(),
            quiet_turn: 0,
        })
    }

    /// Reports `Watched(number)` when `fd` is readable.
    ///
    /// # Errors
    /// Errors of epoll_ctl.
    pub(super) fn watch(&mut self, fd: BorrowedFd<'_>, number: usize) -> io::Result<()> {
        self.poller.add(fd, FIRST_WATCHED + number, Interest::Readable)
    }

    pub(super) fn unwatch(&mut self, fd: BorrowedFd<'_>) -> io::Result<()> {
        self.poller.delete(fd)
    }

    /// Starts or stops accepting clients. Idle processes wait on the same sockets; the kernel wakes one of
    /// them.
    ///
    /// # Errors
    /// Errors of epoll_ctl.
    pub(super) fn listen(&mut self, on: bool) -> io::Result<()> {
        if on == self.listening {
            return Ok(());
        }
        for (number, listener) in self.listeners.iter().enumerate() {
            if on {
                self.poller.add_listener(listener, number)?;
            } else {
                self.poller.delete(listener)?;
            }
        }
        self.listening = on;
        Ok(())
    }

    /// Queues an `Incoming` event for each listening socket.
    pub(super) fn check_listeners(&mut self) {
        self.pending.extend((0..self.listeners.len()).map(Event::Incoming));
    }

    /// Closes the listening sockets, so that new clients are refused instead of kept waiting.
    pub(super) fn stop_listening(&mut self) {
        // Closing is not enough: a socket that another process has open too would stay in the epoll set.
        if let Err(e) = self.listen(false) {
            crate::log!(Warning, "could not stop waiting for clients: {}", e);
        }
        self.listeners.clear();
    }

    /// Reports `Watched(number)` each time the waker is triggered.
    ///
    /// # Errors
    /// Errors of epoll_ctl.
    pub(super) fn watch_waker(&mut self, waker: Waker, number: usize) -> io::Result<()> {
        self.watch(waker.as_fd(), number)?;
        self.wakers.push(waker);
        Ok(())
    }

    pub(super) fn has_waiting_client(&self) -> bool {
        self.listeners.iter().any(Listener::has_waiting_client)
    }

    /// Accepts a waiting client; `None` if there is none or another process was faster.
    ///
    /// # Errors
    /// Errors of accept, such as EMFILE.
    pub(super) fn accept(&mut self, listener: usize) -> io::Result<Option<(Socket, Peer)>> {
        let Some(listener) = self.listeners.get(listener) else { return Ok(None) };
        listener.accept()
    }

    /// Adds a client's socket.
    ///
    /// # Errors
    /// Errors of epoll_ctl.
    pub(super) fn add(&mut self, socket: Socket, owner: Owner) -> io::Result<ConnId> {
        self.insert(socket, owner, false)
    }

    /// True if a closing connection still has output to send, so `tick` must be called.
    pub(super) fn is_closing(&self) -> bool {
        self.conns.iter().flatten().any(|conn| conn.closing)
    }

    /// Returns the number of descriptors of connections.
    pub(super) fn count(&self) -> usize {
        self.conns.len() - self.free.len()
    }

    pub(super) fn peek(&self, id: ConnId) -> Option<&Conn> {
        self.conns.get(id.index as usize)?.as_ref().filter(|conn| conn.generation == id.generation)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (ConnId, &Conn)> {
        self.conns.iter().enumerate().filter_map(|(index, place)| {
            place.as_ref().map(|conn| (ConnId::new(index as u32, conn.generation), conn))
        })
    }

    /// See `Net::measure_buffers`.
    pub(super) fn measure_buffers(&mut self) -> HashMap<ConnId, Buffered> {
        self.quiet_turn = (self.quiet_turn + 1) % QUIET_MEASUREMENTS;
        let mut measured = HashMap::new();
        for (index, place) in self.conns.iter_mut().enumerate() {
            let Some(conn) = place else { continue };
            if conn.is_quiet && index % QUIET_MEASUREMENTS != self.quiet_turn {
                continue;
            }
            let in_process = conn.out.capacity();
            let in_kernel: usize = memory::of_socket(conn.socket.as_fd()).into_iter().flatten().sum();
            conn.is_quiet = in_process + in_kernel == 0;
            if !conn.is_quiet {
                measured
                    .insert(ConnId::new(index as u32, conn.generation), Buffered { in_process, in_kernel });
            }
        }
        measured
    }

    pub(super) fn include_quiet_sockets(&mut self) {
        for conn in self.conns.iter_mut().flatten() {
            conn.is_quiet = false;
        }
    }

    /// Waits for events, at most `timeout`; does not block if there are unprocessed events.
    ///
    /// # Errors
    /// Errors of epoll_wait, except EINTR.
    pub(super) fn wait(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        if !self.unfinished_reads.is_empty() {
            self.ready.extend(self.unfinished_reads.drain(..));
        }
        let timeout =
            if self.ready.is_empty() && self.pending.is_empty() { timeout } else { Some(Duration::ZERO) };
        for event in self.poller.wait(timeout)? {
            let token = event.token;
            if token < FIRST_WATCHED {
                self.pending.push_back(Event::Incoming(token));
            } else if token < FIRST_CONN {
                self.pending.push_back(Event::Watched(token - FIRST_WATCHED));
            } else if let Some(Some(conn)) = self.conns.get_mut(token - FIRST_CONN) {
                let index = (token - FIRST_CONN) as u32;
                conn.is_quiet = false;
                conn.readable |= event.is_readable;
                conn.read_closed |= event.is_read_closed;
                if event.is_writable {
                    conn.blocked = false;
                }
                if !std::mem::replace(&mut conn.is_scheduled, true) {
                    self.ready.push_back(index);
                }
            }
        }
        Ok(())
    }

    /// Returns the next event; `None` at the end of the loop iteration.
    #[inline]
    pub(super) fn next_event(&mut self) -> Option<Event> {
        if let Some(event) = self.pending.pop_front() {
            return Some(event);
        }
        while let Some(index) = self.ready.pop_front() {
            if let Some(Some(conn)) = self.conns.get_mut(index as usize) {
                conn.is_scheduled = false;
            }
            if let Some(event) = self.process_ready(index) {
                return Some(event);
            }
        }
        None
    }

    /// Schedules a connection for processing before the next wait, unless it already is.
    fn schedule(&mut self, index: u32) {
        if let Some(Some(conn)) = self.conns.get_mut(index as usize)
            && !std::mem::replace(&mut conn.is_scheduled, true)
        {
            self.ready.push_back(index);
        }
    }

    /// Returns a receive buffer for reuse.
    pub(super) fn recycle(&mut self, chunk: Chunk) {
        self.buffers.push(chunk.data);
    }

    /// Drops closing connections if the peer has not read the output within `LINGER`, and ends the connections to servers whose
    /// hosts have gone silent. Called once a second.
    pub(super) fn tick(&mut self, now: Instant) {
        let silence_limit = server_silence_limit();
        for index in 0..self.conns.len() as u32 {
            let Some(Some(conn)) = self.conns.get_mut(index as usize) else { continue };
            if conn.closing && *conn.close_deadline.get_or_insert(now + LINGER) <= now {
                self.remove(index);
            } else if conn.is_half_closed && conn.socket.is_hung_up() {
                let event = self.remove_and_report(index, CloseReason::ByPeer);
                self.pending.extend(event);
            } else if !(conn.is_quiet || conn.connecting || matches!(conn.owner, Owner::Client(_)))
                && silence_limit.is_some_and(|limit| is_peer_silent(conn.socket.as_fd(), limit))
            {
                // A reset drops the unsent data. Otherwise a COMMIT could still reach the server long after its client was
                // told of the loss.
                let _ = rustix::net::sockopt::set_socket_linger(&conn.socket, Some(Duration::ZERO));
                let event = self.remove_and_report(index, CloseReason::Io(io::ErrorKind::TimedOut.into()));
                self.pending.extend(event);
            }
        }
    }

    /// Sends the output queued since the last flush.
    pub(super) fn flush(&mut self) {
        while let Some(index) = self.dirty.pop() {
            let Some(Some(conn)) = self.conns.get_mut(index as usize) else { continue };
            conn.dirty = false;
            if !conn.blocked {
                conn.flush();
            }
            self.after_write(index);
        }
    }

    /// After a write: polls for writability if it was short, otherwise reports `Drained` or closes.
    #[inline(always)]
    fn after_write(&mut self, index: u32) {
        let Some(Some(conn)) = self.conns.get_mut(index as usize) else { return };
        if conn.write_error.is_some() {
            self.schedule(index);
        } else if conn.blocked {
            if let Err(e) = self.poller.modify(&conn.socket, token_of(index), Interest::ReadableOrWritable) {
                conn.write_error = Some(e);
                self.schedule(index);
            }
        } else if conn.closing && conn.queued() == 0 {
            self.remove(index);
        } else {
            if conn.has_drained() {
                self.pending.push_back(Event::Drained(ConnId::new(index, conn.generation), conn.owner));
            }
            if conn.out.is_empty() {
                self.buffer_pool.recycle(std::mem::take(&mut conn.out));
            }
        }
    }

    /// Processes one ready connection and returns its event.
    fn process_ready(&mut self, index: u32) -> Option<Event> {
        let conn = self.conns.get_mut(index as usize)?.as_mut()?;
        let id = ConnId::new(index, conn.generation);
        let owner = conn.owner;
        if let Some(error) = conn.write_error.take() {
            return self.remove_and_report(index, CloseReason::Io(error));
        }
        if conn.connecting {
            return match conn.socket.take_error() {
                Ok(Some(error)) | Err(error) => self.remove_and_report(index, CloseReason::Io(error)),
                Ok(None) if conn.socket.is_connected() => {
                    conn.connecting = false;
                    self.poll_readable_only(index);
                    Some(Event::Connected(id, owner))
                }
                Ok(None) => None,
            };
        }
        if conn.queued() > 0 && !conn.blocked {
            conn.flush();
            // Reading must go on even after a short write: the peer may be blocked until we read.
            let more = conn.readable || conn.read_closed;
            let done = conn.queued() == 0 && conn.write_error.is_none();
            if more {
                self.schedule(index);
            }
            if done {
                self.poll_readable_only(index);
            }
            self.after_write(index);
            return None;
        }
        if conn.paused || !(conn.readable || conn.read_closed) {
            return None;
        }
        self.receive(index)
    }

    /// Polls the connection for readability only.
    fn poll_readable_only(&mut self, index: u32) {
        if let Some(Some(conn)) = self.conns.get_mut(index as usize)
            && let Err(e) = self.poller.modify(&conn.socket, token_of(index), Interest::Readable)
        {
            conn.write_error = Some(e);
            self.schedule(index);
        }
    }

    fn receive(&mut self, index: u32) -> Option<Event> {
        let mut data = self.buffers.pop().unwrap_or_else(|| vec![0; BUFFER_SIZE].into_boxed_slice());
        let conn = self.conns.get_mut(index as usize)?.as_mut()?;
        match conn.socket.read(&mut data) {
            Ok(0) => {
                self.buffers.push(data);
                let is_client = matches!(conn.owner, Owner::Client(_));
                if !(self.keeps_half_closed && is_client) || conn.socket.is_hung_up() {
                    return self.remove_and_report(index, CloseReason::ByPeer);
                }
                conn.readable = false;
                conn.read_closed = false;
                let is_known = std::mem::replace(&mut conn.is_half_closed, true);
                (!is_known).then_some(Event::InputEnded(ConnId::new(index, conn.generation), conn.owner))
            }
            Ok(length) => {
                if length == data.len() || conn.read_closed {
                    if !std::mem::replace(&mut conn.is_scheduled, true) {
                        self.unfinished_reads.push(index);
                    }
                } else {
                    conn.readable = false;
                }
                Some(Event::Received(
                    ConnId::new(index, conn.generation),
                    conn.owner,
                    Chunk { data, length, origin: BufferOrigin::Reader },
                ))
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                conn.readable = false;
                conn.read_closed = false;
                self.buffers.push(data);
                None
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {
                self.schedule(index);
                self.buffers.push(data);
                None
            }
            Err(e) => {
                self.buffers.push(data);
                self.remove_and_report(index, CloseReason::Io(e))
            }
        }
    }

    fn remove_and_report(&mut self, index: u32, reason: CloseReason) -> Option<Event> {
        let conn = self.remove(index)?;
        (!conn.closing).then_some(Event::Closed(ConnId::new(index, conn.generation), conn.owner, reason))
    }

    fn insert(&mut self, socket: Socket, owner: Owner, connecting: bool) -> io::Result<ConnId> {
        let index = self.free.pop().unwrap_or_else(|| {
            self.conns.push(None);
            self.generations.push(0);
            (self.conns.len() - 1) as u32
        });
        let interest = if connecting { Interest::ReadableOrWritable } else { Interest::Readable };
        if let Err(e) = self.poller.add(&socket, token_of(index), interest) {
            self.free.push(index);
            return Err(e);
        }
        let generation = self.generations.get(index as usize).copied().unwrap_or(0);
        if let Some(place) = self.conns.get_mut(index as usize) {
            *place = Some(Conn::new(socket, owner, generation, connecting));
        }
        Ok(ConnId::new(index, generation))
    }

    fn remove(&mut self, index: u32) -> Option<Conn> {
        let conn = self.conns.get_mut(index as usize)?.take()?;
        // Closing the socket would remove it too, so an error does not matter.
        let _ = self.poller.delete(&conn.socket);
        if let Some(generation) = self.generations.get_mut(index as usize) {
            *generation = generation.wrapping_add(1);
        }
        self.free.push(index);
        Some(conn)
    }

    /// Removes a connection. Returns its socket, or closes it if output is still queued.
    pub(super) fn take_socket(&mut self, id: ConnId) -> Option<Socket> {
        self.peek(id)?;
        self.remove(id.index).filter(|conn| conn.queued() == 0).map(|conn| conn.socket)
    }

    pub(super) fn conn(&mut self, id: ConnId) -> Option<&mut Conn> {
        find(&mut self.conns, id)
    }
}

fn token_of(index: u32) -> usize {
    FIRST_CONN + index as usize
}

fn find(conns: &mut [Option<Conn>], id: ConnId) -> Option<&mut Conn> {
    conns.get_mut(id.index as usize)?.as_mut().filter(|conn| conn.generation == id.generation)
}

/// The operations of `Transport`, for unencrypted bytes.
impl Epoll {
    pub(super) fn send(&mut self, id: ConnId, bytes: &[u8]) {
        let Some(conn) = find(&mut self.conns, id) else { return };
        conn.send(bytes, &mut self.buffer_pool);
        if !std::mem::replace(&mut conn.dirty, true) {
            self.dirty.push(id.index);
        }
    }

    /// Calls `write` to append to the output queue.
    pub(super) fn append_output<R>(&mut self, id: ConnId, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
        let Some(conn) = find(&mut self.conns, id) else { return write(&mut Vec::new()) };
        let before = conn.out.len();
        let done = self.buffer_pool.append_output(&mut conn.out, write);
        if conn.out.len() > before {
            conn.on_output_added(conn.out.len() - before);
            if !std::mem::replace(&mut conn.dirty, true) {
                self.dirty.push(id.index);
            }
        }
        done
    }

    pub(super) fn queued(&self, id: ConnId) -> usize {
        self.peek(id).map_or(0, Conn::queued)
    }

    pub(super) fn pause(&mut self, id: ConnId) {
        if let Some(conn) = self.conn(id) {
            conn.paused = true;
        }
    }

    pub(super) fn resume(&mut self, id: ConnId) {
        if let Some(conn) = self.conn(id)
            && conn.paused
            && !conn.closing
        {
            conn.paused = false;
            if conn.readable || conn.read_closed {
                self.schedule(id.index);
            }
        }
    }

    pub(super) fn close(&mut self, id: ConnId) {
        if let Some(conn) = self.conn(id) {
            if !conn.blocked {
                conn.flush();
            }
            self.remove(id.index);
        }
    }

    pub(super) fn close_when_sent(&mut self, id: ConnId) {
        if let Some(conn) = self.conn(id) {
            conn.closing = true;
            conn.paused = true;
            if !std::mem::replace(&mut conn.dirty, true) {
                self.dirty.push(id.index);
            }
        }
    }

    pub(super) fn connect(&mut self, address: &Address, owner: Owner) -> io::Result<ConnId> {
        self.insert(Socket::connect(address)?, owner, true)
    }
}
