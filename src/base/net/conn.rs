//! A connection: socket, output queue and read state.

use std::io;
use std::time::Instant;

use super::buffer_pool::BufferPool;
use super::{HIGH_WATER, Owner, Socket};

/// Size from which on bytes are written directly instead of queued, which saves a copy of bulk data.
const WRITE_THROUGH: usize = 16 * 1024;

/// A connection, or an attempt to connect.
pub(super) struct Conn {
    pub(super) socket: Socket,
    pub(super) owner: Owner,
    pub(super) generation: u32,
    /// Output queue; the first `sent` bytes have already been written.
    pub(super) out: Vec<u8>,
    sent: usize,
    pub(super) connecting: bool,
    /// The last write was short: wait until the socket is writable.
    pub(super) blocked: bool,
    /// The queue has exceeded `HIGH_WATER` since it was last empty, so `Drained` must be reported.
    exceeded_high_water: bool,
    pub(super) paused: bool,
    /// The kernel reported the socket as readable and it has not been drained since.
    pub(super) readable: bool,
    /// The peer has shut down its side: read until end of file, even after a short read.
    pub(super) read_closed: bool,
    /// The end of the client's input was reported, and the connection is still open for output.
    pub(super) is_half_closed: bool,
    /// True if the connection is scheduled for processing.
    pub(super) is_scheduled: bool,
    /// True if the connection is scheduled for the next flush.
    pub(super) dirty: bool,
    /// The last measurement has found no buffered data, and there was no event or output since.
    pub(super) is_quiet: bool,
    pub(super) closing: bool,
    pub(super) close_deadline: Option<Instant>,
    /// Error of a failed write, reported to the owner in the next iteration.
    pub(super) write_error: Option<io::Error>,
}

impl Conn {
    pub(super) fn new(socket: Socket, owner: Owner, generation: u32, connecting: bool) -> Self {
        Conn {
            socket,
            owner,
            generation,
            out: Vec::new(),
            sent: 0,
            connecting,
            blocked: false,
            exceeded_high_water: false,
            paused: false,
            readable: false,
            read_closed: false,
            is_half_closed: false,
            is_scheduled: false,
            dirty: false,
            is_quiet: false,
            closing: false,
            close_deadline: None,
            write_error: None,
        }
    }

    pub(super) fn queued(&self) -> usize {
        self.out.len() - self.sent
    }

    /// Queues `bytes`, or writes them directly if they are many and the queue is empty.
    pub(super) fn send(&mut self, bytes: &[u8], spare: &mut BufferPool) {
        if self.write_error.is_some() {
            return;
        }
        self.is_quiet = false;
        let mut rest = bytes;
        if bytes.len() >= WRITE_THROUGH && !self.blocked && !self.connecting {
            self.flush();
            if self.out.is_empty() && self.write_error.is_none() {
                let (written, end) = write_some(&self.socket, bytes);
                rest = bytes.get(written..).unwrap_or_default();
                if let Err(e) = end {
                    self.on_write_error(e);
                    if self.write_error.is_some() {
                        return;
                    }
                }
            }
        }
        if self.out.capacity() == 0 && !rest.is_empty() {
            self.out = spare.take();
        }
        self.out.extend_from_slice(rest);
        self.exceeded_high_water |= self.queued() > HIGH_WATER;
    }

    /// Must be called after appending to the queue; writes the added bytes at once if they are many.
    pub(super) fn on_output_added(&mut self, added: usize) {
        self.is_quiet = false;
        if added >= WRITE_THROUGH && !self.blocked {
            self.flush();
        }
        self.exceeded_high_water |= self.queued() > HIGH_WATER;
    }

    /// True once after the queue has exceeded `HIGH_WATER` and is empty again.
    pub(super) fn has_drained(&mut self) -> bool {
        self.queued() == 0 && self.write_error.is_none() && std::mem::take(&mut self.exceeded_high_water)
    }

    /// Writes as much of the queue as the kernel accepts.
    pub(super) fn flush(&mut self) {
        if self.connecting || self.write_error.is_some() {
            return;
        }
        let (written, end) = write_some(&self.socket, self.out.get(self.sent..).unwrap_or_default());
        self.sent += written;
        if let Err(e) = end {
            self.on_write_error(e);
        }
        if self.sent == self.out.len() || self.write_error.is_some() {
            self.out.clear();
            self.sent = 0;
        } else if self.sent >= 1 << 20 {
            self.out.drain(..self.sent);
            self.sent = 0;
        }
    }

    /// Waits for a socket that accepts nothing more now; reports other errors to the owner later.
    #[cold]
    fn on_write_error(&mut self, error: io::Error) {
        match error.kind() {
            io::ErrorKind::WouldBlock => self.blocked = true,
            _ => self.write_error = Some(error),
        }
    }
}

/// Writes until the kernel accepts nothing more; returns the number of written bytes.
#[inline]
fn write_some(socket: &Socket, bytes: &[u8]) -> (usize, io::Result<()>) {
    let mut written = 0;
    while written < bytes.len() {
        match socket.write(bytes.get(written..).unwrap_or_default()) {
            Ok(count) => written += count,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return (written, Err(e)),
        }
    }
    (written, Ok(()))
}
