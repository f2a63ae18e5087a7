//! Safe wrapper around io_uring: multishot receive, send, wait for readiness, cancel.
//!
//! The `Ring` owns all memory that the kernel reads or writes, from the request to its completion, so no
//! caller can free it too early. Each completion returns the caller's number. A descriptor must stay open
//! until its request has completed, else the request may use another file with the same number. Needs Linux
//! 6.1.

mod buffers;
#[cfg(test)]
mod tests;

use std::io;
use std::os::fd::RawFd;
use std::time::Duration;

use io_uring::types::{CancelBuilder, Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue};

use buffers::Buffers;
pub use buffers::SIZE as BUFFER_SIZE;

/// Smallest and largest submission queue. If it is full, requests are submitted early.
const MIN_REQUESTS: u32 = 64;
const MAX_REQUESTS: u32 = 1024;

/// Completion queue entries for each request. The kernel keeps further completions in an overflow list.
const COMPLETIONS: u32 = 4;

/// Kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Receive,
    Send,
    /// Poll for readiness, once.
    Ready,
}

/// Result of a receive.
#[derive(Debug)]
pub enum ReceiveResult {
    /// Bytes in a buffer, which must be returned with `return_buffer`.
    Bytes { number: u16, data: Box<[u8]>, length: usize },
    /// The peer sends no more data.
    End,
    /// No buffer was free.
    NoBuffer,
    /// Cancelled, or the connection failed.
    Failed(io::Error),
}

/// A completion. `more`: the receive continues.
#[derive(Debug)]
pub enum Completion {
    Received {
        number: u32,
        result: ReceiveResult,
        more: bool,
    },
    Sent {
        number: u32,
        data: Vec<u8>,
        result: io::Result<usize>,
    },
    Ready {
        number: u32,
        result: io::Result<()>,
    },
    /// A cancellation failed because the request was being executed.
    CancelFailed {
        kind: Kind,
        number: u32,
    },
}

/// An io_uring instance, used by one thread.
pub struct Ring {
    uring: IoUring,
    buffers: Buffers,
    /// Data being sent, by number.
    sends: Vec<Option<Vec<u8>>>,
    /// Requests without their last completion.
    in_progress: usize,
}

impl Ring {
    /// Creates a ring for about `sockets` sockets, if the kernel supports everything used here.
    ///
    /// Its memory counts as locked (`RLIMIT_MEMLOCK`): 12 KiB for a few sockets, 130 KiB for many.
    ///
    /// # Errors
    /// io_uring is forbidden or too old, or the limit of locked memory is reached.
    pub fn new(sockets: usize) -> io::Result<Ring> {
        let requests = u32::try_from(sockets).unwrap_or(MAX_REQUESTS).clamp(MIN_REQUESTS, MAX_REQUESTS);
        // Deferred completion (Linux 6.1) is the newest feature used here, so creating the ring is the probe.
        let uring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_coop_taskrun()
            .setup_submit_all()
            .setup_cqsize(requests.next_power_of_two() * COMPLETIONS)
            .build(requests)?;
        if !uring.params().is_feature_ext_arg() || !uring.params().is_feature_nodrop() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let buffers = Buffers::new(&uring.submitter())?;
        Ok(Ring { uring, buffers, sends: Vec::new(), in_progress: 0 })
    }

    /// Receives from a socket repeatedly, until a completion without `more`.
    ///
    /// # Errors
    /// The queue is full and cannot be submitted.
    pub fn receive(&mut self, fd: RawFd, number: u32) -> io::Result<()> {
        let entry = opcode::RecvMulti::new(Fd(fd), buffers::GROUP).build();
        self.start(entry, Kind::Receive, number)
    }

    /// Sends all of `data` from offset `from`. Only one send for each number at a time.
    ///
    /// # Errors
    /// A send with this number is in progress, or the queue is full and cannot be submitted.
    pub fn send(&mut self, fd: RawFd, number: u32, data: Vec<u8>, from: usize) -> io::Result<()> {
        let at = number as usize;
        if self.sends.len() <= at {
            self.sends.resize_with(at + 1, || None);
        }
        let rest = data.get(from..).unwrap_or_default();
        let length = u32::try_from(rest.len()).unwrap_or(u32::MAX);
        let flags = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
        let entry = opcode::Send::new(Fd(fd), rest.as_ptr(), length).flags(flags).build();
        match self.sends.get_mut(at) {
            Some(place @ None) => *place = Some(data),
            _ => return Err(io::ErrorKind::ResourceBusy.into()),
        }
        self.start(entry, Kind::Send, number).inspect_err(|_| {
            if let Some(place) = self.sends.get_mut(at) {
                *place = None;
            }
        })
    }

    /// Polls once for `POLLIN` or `POLLOUT`. With `exclusive`, only one of all waiting processes is woken.
    ///
    /// # Errors
    /// The queue is full and cannot be submitted.
    pub fn poll_ready(&mut self, fd: RawFd, number: u32, writable: bool, exclusive: bool) -> io::Result<()> {
        let events = if writable { libc::POLLOUT } else { libc::POLLIN } as u32;
        let exclusive = if exclusive { libc::EPOLLEXCLUSIVE as u32 } else { 0 };
        let entry = opcode::PollAdd::new(Fd(fd), events | exclusive).build();
        self.start(entry, Kind::Ready, number)
    }

    /// Cancels a request. Its completion still follows; `CancelFailed` comes if it could not be cancelled.
    ///
    /// # Errors
    /// The queue is full and cannot be submitted.
    pub fn cancel(&mut self, kind: Kind, number: u32) -> io::Result<()> {
        let entry = opcode::AsyncCancel::new(token(kind, number)).build();
        self.push(entry.flags(squeue::Flags::SKIP_SUCCESS).user_data(CANCEL | token(kind, number)))
    }

    /// Submits the requests and waits for a completion, at most for `timeout`.
    ///
    /// # Errors
    /// The kernel refuses the call. A timeout, a signal and a busy ring are no errors.
    pub fn enter(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        self.buffers.replace_lost();
        let result = match timeout {
            None => self.uring.submit_and_wait(1),
            Some(timeout) => {
                let timeout = Timespec::from(timeout);
                self.uring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&timeout))
            }
        };
        match result {
            Ok(_) => Ok(()),
            Err(error) => match error.raw_os_error() {
                Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN) => Ok(()),
                _ => Err(error),
            },
        }
    }

    /// Returns the next available completion. Does not wait.
    pub fn completion(&mut self) -> Option<Completion> {
        loop {
            let entry = self.uring.completion().next()?;
            if let Some(done) = self.handle_entry(&entry) {
                return Some(done);
            }
        }
    }

    /// Returns a buffer of `ReceiveResult::Bytes` to the kernel.
    pub fn return_buffer(&mut self, number: u16, data: Box<[u8]>) {
        self.buffers.return_buffer(number, data);
    }

    /// Adds receive buffers. Call it after `ReceiveResult::NoBuffer`.
    pub fn add_buffers(&mut self) {
        self.buffers.grow();
    }

    fn handle_entry(&mut self, entry: &cqueue::Entry) -> Option<Completion> {
        let result = entry.result();
        let number = entry.user_data() as u32;
        let more = cqueue::more(entry.flags());
        let kind = kind(entry.user_data())?;
        if entry.user_data() & CANCEL != 0 {
            return (result < 0).then_some(Completion::CancelFailed { kind, number });
        }
        if !more {
            self.in_progress = self.in_progress.saturating_sub(1);
        }
        let outcome = u32::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result));
        Some(match kind {
            Kind::Ready => Completion::Ready { number, result: outcome.map(|_| ()) },
            Kind::Send => {
                let data = self.sends.get_mut(number as usize).and_then(Option::take).unwrap_or_default();
                Completion::Sent { number, data, result: outcome.map(|length| length as usize) }
            }
            Kind::Receive => {
                let buffer = cqueue::buffer_select(entry.flags());
                let taken = buffer.and_then(|buffer| Some((buffer, self.buffers.take(buffer)?)));
                let arrived = match (outcome, taken) {
                    (Ok(length @ 1..), Some((number, data))) => {
                        ReceiveResult::Bytes { number, data, length: length as usize }
                    }
                    (Ok(_), None) => ReceiveResult::End,
                    (outcome, taken) => {
                        if let Some((number, data)) = taken {
                            self.buffers.return_buffer(number, data);
                        }
                        match outcome {
                            Ok(_) => ReceiveResult::End,
                            Err(e) if e.raw_os_error() == Some(libc::ENOBUFS) => ReceiveResult::NoBuffer,
                            Err(e) => ReceiveResult::Failed(e),
                        }
                    }
                };
                Completion::Received { number, result: arrived, more }
            }
        })
    }

    fn start(&mut self, entry: squeue::Entry, kind: Kind, number: u32) -> io::Result<()> {
        self.push(entry.user_data(token(kind, number)))?;
        self.in_progress += 1;
        Ok(())
    }

    fn push(&mut self, entry: squeue::Entry) -> io::Result<()> {
        // SAFETY: all memory that an entry of this module points to is in `sends` or `buffers`, which keep it
        // until the completion has come (`completion`, `drop`).
        while unsafe { self.uring.submission().push(&entry) }.is_err() {
            self.uring.submit()?;
        }
        Ok(())
    }
}

impl Drop for Ring {
    /// Cancels all requests, and then frees the memory. Leaks it if the kernel does not finish them.
    fn drop(&mut self) {
        let _ = self.uring.submit();
        let limit = Timespec::new().sec(1);
        let _ = self.uring.submitter().register_sync_cancel(Some(limit), CancelBuilder::any());
        for _ in 0..64 {
            while self.completion().is_some() {}
            if self.in_progress == 0 {
                self.buffers.release(&self.uring.submitter());
                return;
            }
            let _ = self.enter(Some(Duration::from_millis(20)));
        }
        std::mem::forget(std::mem::take(&mut self.sends));
    }
}

/// Marks the user data of a cancellation.
const CANCEL: u64 = 1 << 63;

fn token(kind: Kind, number: u32) -> u64 {
    let kind = match kind {
        Kind::Receive => 1,
        Kind::Send => 2,
        Kind::Ready => 3,
    };
    kind << 32 | u64::from(number)
}

fn kind(token: u64) -> Option<Kind> {
    match (token & !CANCEL) >> 32 {
        1 => Some(Kind::Receive),
        2 => Some(Kind::Send),
        3 => Some(Kind::Ready),
        _ => None,
    }
}
