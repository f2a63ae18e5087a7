//! Processes completions and turns them into events.

use std::collections::VecDeque;
use std::io;

use super::conn::{Conn, Receiving};
use super::{ConnId, Event, Uring};
use crate::base::net::{BufferOrigin, Chunk, CloseReason, Owner};
use crate::base::sys::ring::{Completion, Kind, ReceiveResult};

impl Uring {
    pub(super) fn process_completion(&mut self, done: Completion) -> Option<Event> {
        match done {
            Completion::Received { number, result: arrived, more } => self.on_received(number, arrived, more),
            Completion::Sent { number, data, result } => self.on_sent(number, data, result),
            Completion::Ready { number, result } => self.on_poll_completed(number, result),
            Completion::CancelFailed { kind, number } => {
                self.cancel_again(kind, number);
                None
            }
        }
    }

    /// Returns the next piece of data kept during a pause, or the end of the connection.
    pub(super) fn next_stored_event(&mut self, index: u32) -> Option<Event> {
        let conn = self.conns.get_mut(index as usize)?.as_mut()?;
        conn.is_scheduled = false;
        if conn.is_released || (conn.paused && !conn.closing) {
            return None;
        }
        if let Some(data) = conn.paused_data.pop_front() {
            let event =
                received_event(index, conn, Chunk { length: data.len(), data, origin: BufferOrigin::Reader });
            if conn.paused_data.is_empty() && conn.end_reason.is_none() {
                conn.paused_data = VecDeque::new();
                self.receive(index);
            } else {
                self.schedule(index);
            }
            return Some(event);
        }
        if conn.closing && conn.queued() > 0 {
            return None;
        }
        let reason = conn.end_reason.take()?;
        self.report_end(index, reason)
    }

    fn on_received(&mut self, index: u32, arrived: ReceiveResult, more: bool) -> Option<Event> {
        let conn = self.conns.get_mut(index as usize)?.as_mut()?;
        if !more {
            conn.receiving = Receiving::No;
        }
        match arrived {
            ReceiveResult::Bytes { number, data, length } => {
                conn.is_bulk = length == data.len();
                let chunk = Chunk { data, length, origin: BufferOrigin::Kernel(number) };
                if conn.is_released || conn.closing {
                    // Received data is read and dropped: closing a socket with unread data sends a reset, and
                    // the peer would lose our last output.
                    conn.has_lost_bytes = true;
                    self.ring.return_buffer(number, chunk.data);
                } else if conn.paused || !conn.paused_data.is_empty() {
                    conn.paused_data.push_back(chunk.bytes().into());
                    self.ring.return_buffer(number, chunk.data);
                    self.stop_receiving(index);
                } else {
                    let event = received_event(index, conn, chunk);
                    self.receive(index);
                    return Some(event);
                }
            }
            ReceiveResult::End => {
                conn.has_input_ended = true;
                return self.on_receive_end(index, CloseReason::ByPeer);
            }
            // Bulk data uses up any number of buffers, and is faster with a few that stay in the CPU caches.
            ReceiveResult::NoBuffer if conn.is_bulk => {}
            ReceiveResult::NoBuffer => self.ring.add_buffers(),
            ReceiveResult::Failed(e) if is_retryable(&e) => {}
            ReceiveResult::Failed(e) => return self.on_receive_end(index, CloseReason::Io(e)),
        }
        let has_stored_data =
            matches!(self.conns.get(index as usize), Some(Some(conn)) if !conn.paused_data.is_empty());
        if !has_stored_data {
            self.receive(index);
        }
        self.free_slot(index);
        None
    }

    /// Handles the end of the peer's data. Reports it at once, or after the data kept during a pause.
    fn on_receive_end(&mut self, index: u32, reason: CloseReason) -> Option<Event> {
        let conn = self.conns.get_mut(index as usize)?.as_mut()?;
        if conn.is_released {
            self.free_slot(index);
            return None;
        }
        if conn.closing || conn.paused || !conn.paused_data.is_empty() {
            conn.end_reason = Some(reason);
            return None;
        }
        self.report_end(index, reason)
    }

    /// Reports the end of the peer's data. A client may still read.
    fn report_end(&mut self, index: u32, reason: CloseReason) -> Option<Event> {
        let conn = self.conns.get(index as usize)?.as_ref()?;
        let may_read = self.keeps_half_closed
            && conn.has_input_ended
            && matches!(conn.owner, Owner::Client(_))
            && !conn.closing
            && !conn.socket.is_hung_up();
        if may_read {
            return Some(Event::InputEnded(ConnId::new(index, conn.generation), conn.owner));
        }
        self.close_and_report(index, reason)
    }

    fn on_sent(&mut self, index: u32, data: Vec<u8>, result: io::Result<usize>) -> Option<Event> {
        let conn = self.conns.get_mut(index as usize)?.as_mut()?;
        let from = data.len() - conn.sending.take().unwrap_or(0).min(data.len());
        let sent = match result {
            Ok(sent) => (from + sent).min(data.len()),
            Err(e) if is_retryable(&e) => from,
            Err(e) if !conn.is_released => return self.close_and_report(index, CloseReason::Io(e)),
            Err(_) => from,
        };
        if conn.is_released {
            // Output queued behind it gets one attempt, if the socket is writable.
            if sent == data.len() {
                conn.write_out();
            }
            self.free_slot(index);
        } else if sent < data.len() {
            self.submit_send(index, data, sent);
        } else if conn.out.is_empty() {
            self.buffer_pool.recycle(data);
            self.send_output(index);
        } else {
            // Swaps two buffers: new ones for each piece of bulk data would cause page faults.
            let mut empty = data;
            empty.clear();
            let next = std::mem::replace(&mut conn.out, empty);
            self.submit_send(index, next, 0);
        }
        None
    }

    /// Repeats a cancellation that missed its request because it was being processed.
    fn cancel_again(&mut self, kind: Kind, index: u32) {
        if kind == Kind::Receive
            && let Some(Some(conn)) = self.conns.get_mut(index as usize)
            && conn.receiving == Receiving::Cancelling
        {
            conn.receiving = Receiving::Yes;
            self.stop_receiving(index);
        }
    }

    /// Handles the end of a connection attempt.
    pub(super) fn on_connected(&mut self, index: u32) -> Option<Event> {
        let conn = self.conns.get_mut(index as usize)?.as_mut()?;
        conn.connecting = false;
        if conn.is_released {
            self.free_slot(index);
            return None;
        }
        let event = Event::Connected(ConnId::new(index, conn.generation), conn.owner);
        let failed = match conn.socket.take_error() {
            Ok(Some(error)) | Err(error) => Some(error),
            Ok(None) if conn.socket.is_connected() => None,
            Ok(None) => Some(io::ErrorKind::NotConnected.into()),
        };
        if let Some(error) = failed {
            return self.close_and_report(index, CloseReason::Io(error));
        }
        self.receive(index);
        self.send_output(index);
        Some(event)
    }

    pub(super) fn close_and_report(&mut self, index: u32, reason: CloseReason) -> Option<Event> {
        let conn = self.conns.get_mut(index as usize)?.as_mut()?;
        let must_report = !conn.closing && !conn.is_released;
        let event = Event::Closed(ConnId::new(index, conn.generation), conn.owner, reason);
        self.release(index);
        must_report.then_some(event)
    }
}

fn received_event(index: u32, conn: &Conn, chunk: Chunk) -> Event {
    Event::Received(ConnId::new(index, conn.generation), conn.owner, chunk)
}

/// True if the connection is fine: the request was cancelled or must be repeated.
fn is_retryable(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ECANCELED | libc::EINTR | libc::EAGAIN | libc::EALREADY))
}
