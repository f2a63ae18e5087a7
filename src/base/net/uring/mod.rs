//! io_uring backend: one system call per loop iteration for all connections.
//!
//! Each connection has a multishot receive request. Output is sent at the end of the loop iteration. `pause`
//! cancels the receive request until `resume`; data that arrives meanwhile is kept here.

mod completion;
mod conn;
mod poll_fds;

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::time::{Duration, Instant};

use super::buffer_pool::BufferPool;
use super::{
    Address, BufferOrigin, Chunk, CloseReason, ConnId, Event, Listener, OpenSocket, Owner, Peer, Socket,
    Waker,
};
use crate::base::sys::ring::{Kind, Ring};
use conn::{Conn, Receiving};
use poll_fds::{PolledFd, PolledListener};

/// Time limit for sending the remaining output of a closing connection.
const LINGER: Duration = Duration::from_secs(10);

/// All sockets of one process.
pub(super) struct Uring {
    ring: Ring,
    conns: Vec<Option<Conn>>,
    generations: Vec<u32>,
    free: Vec<u32>,
    /// Connections with an event to report.
    ready: VecDeque<u32>,
    pending: VecDeque<Event>,
    dirty: Vec<u32>,
    listeners: Vec<PolledListener>,
    listening: bool,
    /// Clients that have only ended their input stay connected.
    pub(super) keeps_half_closed: bool,
    poll_fds: Vec<PolledFd>,
    buffer_pool: BufferPool,
    /// See `Net::take_detached`.
    pub(super) detached: Vec<(ConnId, Option<Socket>)>,
}

impl Uring {
    /// Creates the backend over a ring, which must have been created by the same process.
    pub(super) fn new(ring: Ring, listeners: Vec<Listener>) -> Self {
        Uring {
            ring,
            conns: Vec::new(),
            generations: Vec::new(),
            free: Vec::new(),
            ready: VecDeque::new(),
            pending: VecDeque::new(),
            dirty: Vec::new(),
            listeners: listeners.into_iter().map(PolledListener::new).collect(),
            listening: false,
            keeps_half_closed: false,
            poll_fds: Vec::new(),
            buffer_pool: BufferPool::default(),
            detached: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, socket: Socket, owner: Owner) -> io::Result<ConnId> {
        let id = self.insert(socket, owner, false);
        self.receive(id.index);
        Ok(id)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.conns.iter().flatten().all(|conn| conn.is_released)
    }

    pub(super) fn is_closing(&self) -> bool {
        self.conns.iter().flatten().any(|conn| conn.closing && !conn.is_released)
    }

    /// Returns the number of descriptors of connections.
    pub(super) fn count(&self) -> usize {
        self.conns.len() - self.free.len()
    }

    pub(super) fn open_socket(&self, index: u32) -> Option<OpenSocket<'_>> {
        let conn = self.conns.get(index as usize)?.as_ref().filter(|conn| !conn.is_released)?;
        let buffered = conn.queued() + conn.paused_data.iter().map(|data| data.len()).sum::<usize>();
        Some(OpenSocket {
            id: ConnId::new(index, conn.generation),
            socket: &conn.socket,
            buffered,
            is_closing: conn.closing,
        })
    }

    pub(super) fn open_sockets(&self) -> Vec<OpenSocket<'_>> {
        (0..self.conns.len() as u32).filter_map(|index| self.open_socket(index)).collect()
    }

    /// Submits all requests to the kernel and waits for completions.
    pub(super) fn wait(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        while let Some(index) = self.dirty.pop() {
            if let Some(Some(conn)) = self.conns.get_mut(index as usize) {
                conn.dirty = false;
                self.send_output(index);
            }
        }
        self.repeat_polls()?;
        let idle = self.ready.is_empty() && self.pending.is_empty();
        self.ring.enter(if idle { timeout } else { Some(Duration::ZERO) })
    }

    pub(super) fn next_event(&mut self) -> Option<Event> {
        loop {
            if let Some(event) = self.pending.pop_front() {
                return Some(event);
            }
            let event = match self.ring.completion() {
                Some(done) => self.process_completion(done),
                None => {
                    let index = self.ready.pop_front()?;
                    self.next_stored_event(index)
                }
            };
            if event.is_some() {
                return event;
            }
        }
    }

    pub(super) fn recycle(&mut self, chunk: Chunk) {
        if let BufferOrigin::Kernel(number) = chunk.origin {
            self.ring.return_buffer(number, chunk.data);
        }
    }

    pub(super) fn tick(&mut self, now: Instant) {
        for index in 0..self.conns.len() as u32 {
            let Some(Some(conn)) = self.conns.get_mut(index as usize) else { continue };
            if conn.closing && !conn.is_released && *conn.close_deadline.get_or_insert(now + LINGER) <= now {
                self.release(index);
            } else if conn.has_input_ended && !conn.is_released && conn.socket.is_hung_up() {
                let event = self.close_and_report(index, CloseReason::ByPeer);
                self.pending.extend(event);
            }
        }
    }

    /// Writes the remaining output without blocking, before the process ends.
    pub(super) fn finish(&mut self) {
        self.conns.iter_mut().flatten().filter(|conn| !conn.is_released).for_each(Conn::write_out);
    }

    /// Starts a receive request unless there is one.
    fn receive(&mut self, index: u32) {
        let Some(Some(conn)) = self.conns.get_mut(index as usize) else { return };
        let has_ended = conn.has_input_ended || conn.end_reason.is_some();
        let idle = conn.receiving == Receiving::No && !has_ended && !conn.is_released;
        if idle && !conn.connecting && (!conn.paused || conn.closing) {
            match self.ring.receive(conn.socket.as_fd().as_raw_fd(), index) {
                Ok(()) => conn.receiving = Receiving::Yes,
                Err(e) => self.fail(index, CloseReason::Io(e)),
            }
        }
    }

    /// Cancels the receive request, so that further data stays in the peer's send queue.
    fn stop_receiving(&mut self, index: u32) {
        if let Some(Some(conn)) = self.conns.get_mut(index as usize)
            && conn.receiving == Receiving::Yes
            && self.ring.cancel(Kind::Receive, index).is_ok()
        {
            conn.receiving = Receiving::Cancelling;
        }
    }

    /// Sends the queued output unless a send is in progress. Closes a closing connection without output.
    fn send_output(&mut self, index: u32) {
        let Some(Some(conn)) = self.conns.get_mut(index as usize) else { return };
        if conn.connecting || conn.sending.is_some() || conn.is_released {
            return;
        }
        if !conn.out.is_empty() {
            let data = std::mem::take(&mut conn.out);
            self.submit_send(index, data, 0);
        } else if conn.closing {
            self.release(index);
        } else {
            if conn.has_drained() {
                self.pending.push_back(Event::Drained(ConnId::new(index, conn.generation), conn.owner));
            }
            self.buffer_pool.recycle(std::mem::take(&mut conn.out));
        }
    }

    fn submit_send(&mut self, index: u32, data: Vec<u8>, from: usize) {
        let Some(Some(conn)) = self.conns.get_mut(index as usize) else { return };
        let rest = data.len() - from;
        match self.ring.send(conn.socket.as_fd().as_raw_fd(), index, data, from) {
            Ok(()) => conn.sending = Some(rest),
            Err(e) => self.fail(index, CloseReason::Io(e)),
        }
    }

    /// Marks a connection as failed and discards received data. Its owner is told next.
    fn fail(&mut self, index: u32, reason: CloseReason) {
        let Some(Some(conn)) = self.conns.get_mut(index as usize) else { return };
        conn.paused_data = VecDeque::new();
        conn.paused = false;
        conn.end_reason = Some(reason);
        self.schedule(index);
    }

    fn schedule(&mut self, index: u32) {
        if let Some(Some(conn)) = self.conns.get_mut(index as usize)
            && !std::mem::replace(&mut conn.is_scheduled, true)
        {
            self.ready.push_back(index);
        }
    }

    fn insert(&mut self, socket: Socket, owner: Owner, connecting: bool) -> ConnId {
        let index = self.free.pop().unwrap_or_else(|| {
            self.conns.push(None);
            self.generations.push(0);
            (self.conns.len() - 1) as u32
        });
        let generation = self.generations.get(index as usize).copied().unwrap_or(0);
        if let Some(place) = self.conns.get_mut(index as usize) {
            *place = Some(Conn::new(socket, owner, generation, connecting));
        }
        ConnId::new(index, generation)
    }

    /// Closes a connection for its owner. The socket is closed after the kernel has completed its requests.
    fn release(&mut self, index: u32) {
        let Some(Some(conn)) = self.conns.get_mut(index as usize) else { return };
        if std::mem::replace(&mut conn.is_released, true) {
            return;
        }
        if let Some(generation) = self.generations.get_mut(index as usize) {
            *generation = generation.wrapping_add(1);
        }
        // If a cancellation fails, the request ends when the peer closes the connection.
        if conn.connecting {
            let _ = self.ring.cancel(Kind::Ready, index);
        }
        if conn.sending.is_some() {
            let _ = self.ring.cancel(Kind::Send, index);
        }
        self.stop_receiving(index);
        self.free_slot(index);
    }

    /// Frees the slot of a closed connection that has no requests in the kernel.
    fn free_slot(&mut self, index: u32) {
        if let Some(place) = self.conns.get_mut(index as usize)
            && let Some(conn) = place.take_if(|conn| conn.is_released && !conn.is_busy())
        {
            self.buffer_pool.recycle(conn.out);
            self.free.push(index);
            if conn.is_leaving {
                self.detached.push((
                    ConnId::new(index, conn.generation),
                    (!conn.has_lost_bytes).then_some(conn.socket),
                ));
            }
        }
    }

    /// See `Net::detach`. Until its receive request has ended, that could take bytes which are meant for the next process.
    pub(super) fn detach(&mut self, id: ConnId) {
        let Some(conn) = self.conn(id) else { return self.detached.push((id, None)) };
        conn.is_leaving = true;
        conn.has_lost_bytes = conn.queued() > 0 || !conn.paused_data.is_empty();
        self.release(id.index);
    }

    pub(super) fn conn(&mut self, id: ConnId) -> Option<&mut Conn> {
        find(&mut self.conns, id)
    }

    fn mark_dirty(&mut self, id: ConnId) {
        if let Some(conn) = self.conn(id)
            && !std::mem::replace(&mut conn.dirty, true)
        {
            self.dirty.push(id.index);
        }
    }
}

fn find(conns: &mut [Option<Conn>], id: ConnId) -> Option<&mut Conn> {
    let conn = conns.get_mut(id.index as usize)?.as_mut()?;
    (conn.generation == id.generation && !conn.is_released).then_some(conn)
}

/// The operations of `Transport`, for unencrypted bytes.
impl Uring {
    pub(super) fn send(&mut self, id: ConnId, bytes: &[u8]) {
        if let Some(conn) = find(&mut self.conns, id) {
            conn.send(bytes, &mut self.buffer_pool);
            self.mark_dirty(id);
        }
    }

    /// Calls `write` to append to the output queue.
    pub(super) fn append_output<R>(&mut self, id: ConnId, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
        let Some(conn) = find(&mut self.conns, id) else { return write(&mut Vec::new()) };
        let before = conn.out.len();
        let done = self.buffer_pool.append_output(&mut conn.out, write);
        if conn.out.len() > before {
            conn.on_output_added(conn.out.len() - before);
            self.mark_dirty(id);
        }
        done
    }

    pub(super) fn queued(&self, id: ConnId) -> usize {
        match self.conns.get(id.index as usize) {
            Some(Some(conn)) if conn.generation == id.generation && !conn.is_released => conn.queued(),
            _ => 0,
        }
    }

    pub(super) fn pause(&mut self, id: ConnId) {
        if let Some(conn) = self.conn(id) {
            conn.paused = true;
            self.stop_receiving(id.index);
        }
    }

    pub(super) fn resume(&mut self, id: ConnId) {
        if let Some(conn) = self.conn(id)
            && conn.paused
            && !conn.closing
        {
            conn.paused = false;
            if !conn.paused_data.is_empty() || conn.end_reason.is_some() {
                self.schedule(id.index);
            } else {
                self.receive(id.index);
            }
        }
    }

    pub(super) fn close(&mut self, id: ConnId) {
        if let Some(conn) = self.conn(id) {
            conn.write_out();
            self.release(id.index);
        }
    }

    pub(super) fn close_when_sent(&mut self, id: ConnId) {
        if let Some(conn) = self.conn(id) {
            conn.closing = true;
            conn.paused_data = VecDeque::new();
            self.receive(id.index);
            self.mark_dirty(id);
        }
    }

    pub(super) fn connect(&mut self, address: &Address, owner: Owner) -> io::Result<ConnId> {
        let id = self.insert(Socket::connect(address)?, owner, true);
        let Some(Some(conn)) = self.conns.get_mut(id.index as usize) else { return Ok(id) };
        let asked = self.ring.poll_ready(conn.socket.as_fd().as_raw_fd(), id.index, true, false);
        if let Err(e) = asked {
            conn.connecting = false;
            self.release(id.index);
            return Err(e);
        }
        Ok(id)
    }
}
