//! A connection of the io_uring backend: output queue, requests in the kernel, and data kept during a pause.

use std::collections::VecDeque;
use std::io;
use std::time::Instant;

use super::super::buffer_pool::BufferPool;
use super::super::{CloseReason, HIGH_WATER, Owner, Socket};

/// Size from which on bytes are written directly instead of queued, which saves a copy of bulk data.
const WRITE_THROUGH: usize = 16 * 1024;

/// State of the receive request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Receiving {
    No,
    Yes,
    /// Being cancelled.
    Cancelling,
}

/// A connection, or an attempt to connect. Exists until the kernel has completed its last request.
pub(in crate::base::net) struct Conn {
    pub(super) socket: Socket,
    pub(in crate::base::net) owner: Owner,
    pub(super) generation: u32,
    pub(super) connecting: bool,
    pub(super) receiving: Receiving,
    /// The last received data filled its buffer.
    pub(super) is_bulk: bool,
    /// Output queued for the end of the current send or of the loop iteration.
    pub(super) out: Vec<u8>,
    /// Number of bytes in the current send request.
    pub(super) sending: Option<usize>,
    /// The queue has exceeded `HIGH_WATER` since it was last empty, so `Drained` must be reported.
    exceeded_high_water: bool,
    /// Data received while paused. A list of pieces, since a growing buffer would be copied repeatedly.
    pub(super) paused_data: VecDeque<Box<[u8]>>,
    /// Reason why the connection has ended; reported after `held`.
    pub(super) end_reason: Option<CloseReason>,
    /// The peer has ended its input.
    pub(super) has_input_ended: bool,
    pub(super) paused: bool,
    /// True if the connection is in the list of those with an event to report.
    pub(super) is_scheduled: bool,
    /// True if the connection is in the list of those with output to send before the next wait.
    pub(super) dirty: bool,
    /// The connection closes when the output queue is empty.
    pub(super) closing: bool,
    pub(super) close_deadline: Option<Instant>,
    /// Closed by its owner; kept only until its requests have completed.
    pub(super) is_released: bool,
    /// Its socket is not closed then, but goes to another worker.
    pub(super) is_leaving: bool,
    /// Bytes were dropped since its release.
    pub(super) has_lost_bytes: bool,
}

impl Conn {
    pub(super) fn new(socket: Socket, owner: Owner, generation: u32, connecting: bool) -> Self {
        Conn {
            socket,
            owner,
            generation,
            connecting,
            receiving: Receiving::No,
            is_bulk: false,
            out: Vec::new(),
            sending: None,
            exceeded_high_water: false,
            paused_data: VecDeque::new(),
            end_reason: None,
            has_input_ended: false,
            paused: false,
            is_scheduled: false,
            dirty: false,
            closing: false,
            close_deadline: None,
            is_released: false,
            is_leaving: false,
            has_lost_bytes: false,
        }
    }

    pub(super) fn queued(&self) -> usize {
        self.out.len() + self.sending.unwrap_or(0)
    }

    /// True if the kernel has a request of this connection.
    pub(super) fn is_busy(&self) -> bool {
        self.connecting || self.sending.is_some() || self.receiving != Receiving::No
    }

    /// Queues `bytes`, or writes them directly if they are many and the queue is empty.
    pub(super) fn send(&mut self, bytes: &[u8], spare: &mut BufferPool) {
        let mut rest = bytes;
        if bytes.len() >= WRITE_THROUGH && self.sending.is_none() && !self.connecting {
            self.write_out();
            if self.out.is_empty() {
                rest = write_some(&mut self.socket, bytes);
            }
        }
        spare.append_output(&mut self.out, |out| out.extend_from_slice(rest));
        self.exceeded_high_water |= self.queued() > HIGH_WATER;
    }

    /// Must be called after appending to the queue; writes the added bytes at once if they are many.
    pub(super) fn on_output_added(&mut self, added: usize) {
        if added >= WRITE_THROUGH {
            self.write_out();
        }
        self.exceeded_high_water |= self.queued() > HIGH_WATER;
    }

    /// Writes as much of the queue as the kernel accepts, unless a send is in progress.
    pub(super) fn write_out(&mut self) {
        if !self.out.is_empty() && self.sending.is_none() && !self.connecting {
            let sent = self.out.len() - write_some(&mut self.socket, &self.out).len();
            self.out.drain(..sent);
        }
    }

    /// True once after the queue has exceeded `HIGH_WATER` and is empty again.
    pub(super) fn has_drained(&mut self) -> bool {
        self.queued() == 0 && std::mem::take(&mut self.exceeded_high_water)
    }
}

/// Returns the bytes that the kernel did not accept. Errors are ignored: the next send gets them again.
fn write_some<'a>(socket: &mut Socket, mut bytes: &'a [u8]) -> &'a [u8] {
    while !bytes.is_empty() {
        match socket.write(bytes) {
            Ok(n) => bytes = bytes.get(n..).unwrap_or_default(),
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => break,
        }
    }
    bytes
}
