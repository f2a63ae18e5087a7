//! Destination of records for standard error: standard error itself, or the pipe of the log collector.
//!
//! A slow reader delays a process only for a moment. Records for which there is no room are dropped and
//! counted, and the log reports their number.

use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::pipe_protocol::chunks;
use crate::sys::{pipe, process};

/// Pipe to the log collector.
pub struct Pipe {
    /// Write end.
    pub write: OwnedFd,
    /// Number of records of all processes that were dropped because the pipe was full.
    pub lost: &'static AtomicU64,
}

/// Standard error that is a pipe or a socket and has a reader.
struct StderrPipe {
    /// Non-blocking.
    stderr: OwnedFd,
    /// Number of records dropped since the last one that was written.
    lost: u64,
    /// True if the last write ended in the middle of a record.
    has_partial_record: bool,
}

/// Longest wait for a reader of standard error before records are dropped.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

enum Sink {
    /// A file or a terminal, or closed.
    Stderr,
    StderrPipe(StderrPipe),
    /// During the start: standard error is still read, and the log file gets the records as well.
    Both(Pipe),
    Pipe(Pipe),
    /// In the log collector itself, which writes its own records together with the others.
    Buffer(Vec<u8>),
}

static SINK: Mutex<Sink> = Mutex::new(Sink::Stderr);

fn with_sink<T>(act: impl FnOnce(&mut Sink) -> T) -> T {
    act(&mut SINK.lock().unwrap_or_else(|poisoned| poisoned.into_inner()))
}

/// Sends records to the log collector, in addition to standard error.
pub fn add_collector(pipe: Pipe) {
    with_sink(|sink| *sink = Sink::Both(pipe));
}

/// Sends records only to the log collector, if there is one.
pub fn use_collector_only() {
    with_sink(|sink| {
        *sink = match std::mem::replace(sink, Sink::Stderr) {
            Sink::Both(pipe) => Sink::Pipe(pipe),
            other => other,
        }
    });
}

/// Sends records to the current standard error, and not to the log collector.
pub fn to_stderr() {
    let reader =
        pipe::nonblocking_stderr().map(|stderr| StderrPipe { stderr, lost: 0, has_partial_record: false });
    with_sink(|sink| *sink = reader.map_or(Sink::Stderr, Sink::StderrPipe));
}

/// Keeps records for `take_buffered_records`, because this process is the log collector.
pub fn buffer_records() {
    with_sink(|sink| *sink = Sink::Buffer(Vec::new()));
}

/// Returns the records of the log collector itself since the last call.
pub fn take_buffered_records() -> Vec<u8> {
    with_sink(|sink| match sink {
        Sink::Buffer(records) => std::mem::take(records),
        _ => Vec::new(),
    })
}

/// Writes a record, which must end with a newline. Returns the number of records dropped before it.
pub(super) fn write(record: &[u8]) -> u64 {
    // The lock keeps chunks of different threads apart.
    with_sink(|sink| {
        match sink {
            Sink::Stderr => write_stderr(record),
            Sink::StderrPipe(reader) => return reader.write(record),
            Sink::Both(pipe) => {
                write_stderr(record);
                pipe.write(record);
            }
            Sink::Pipe(pipe) => pipe.write(record),
            Sink::Buffer(records) => records.extend_from_slice(record),
        }
        0
    })
}

fn write_stderr(record: &[u8]) {
    // A full disk or a closed terminal must not stop the program, and the error cannot be reported anywhere.
    let _ = std::io::stderr().write_all(record);
}

impl StderrPipe {
    fn write(&mut self, record: &[u8]) -> u64 {
        // After a dropped record, do not wait again until the reader continues.
        let patience = if self.lost == 0 { WRITE_TIMEOUT } else { Duration::ZERO };
        if (self.has_partial_record && !self.write_all(b"\n", patience)) || !self.write_all(record, patience)
        {
            self.lost += 1;
            return 0;
        }
        std::mem::take(&mut self.lost)
    }

    /// Writes all bytes, in one write if there is room. Returns false if a wait exceeds `patience`.
    fn write_all(&mut self, mut bytes: &[u8], patience: Duration) -> bool {
        while !bytes.is_empty() {
            match nix::unistd::write(&self.stderr, bytes) {
                Ok(written) => {
                    bytes = bytes.get(written..).unwrap_or_default();
                    self.has_partial_record = !bytes.is_empty();
                }
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) if self.has_room(patience) => {}
                Err(_) => return false,
            }
        }
        true
    }

    fn has_room(&self, patience: Duration) -> bool {
        let timeout = PollTimeout::try_from(patience).unwrap_or(PollTimeout::ZERO);
        let mut looked = [PollFd::new(self.stderr.as_fd(), PollFlags::POLLOUT)];
        !patience.is_zero() && poll(&mut looked, timeout).is_ok_and(|ready| ready > 0)
    }
}

impl Pipe {
    fn write(&self, record: &[u8]) {
        for chunk in chunks(process::own_id(), record) {
            if self.write_chunk(&chunk).is_err() {
                self.lost.fetch_add(1, Ordering::Relaxed);
                return;
            }
        }
    }

    fn write_chunk(&self, chunk: &[u8]) -> nix::Result<()> {
        loop {
            match nix::unistd::write(&self.write, chunk) {
                Err(Errno::EINTR) => {}
                // A write of this size is complete or refused.
                other => return other.map(|_| ()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;
    use crate::log::Assembler;

    #[test]
    fn full_pipe_drops_and_counts_records_and_recovers() {
        let (read, write) = pipe::pipe().unwrap();
        let lost = pipe::shared_counter().unwrap();
        let way = Pipe { write, lost };
        let record = vec![b'x'; 100_000];
        let mut written = 0_u64;
        while lost.load(Ordering::Relaxed) < 3 {
            way.write(&record);
            written += 1;
        }
        let mut bytes = Vec::new();
        let mut file = std::fs::File::from(read);
        let error = file.read_to_end(&mut bytes).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
        way.write(b"after\n");
        let _ = file.read_to_end(&mut bytes);
        let mut out = Vec::new();
        Assembler::default().feed(&bytes, &mut out);
        let text = String::from_utf8(out).unwrap();
        let whole = text.lines().filter(|line| line.len() == record.len()).count() as u64;
        assert!(whole > 0 && written > 3);
        assert_eq!(whole + 3, written);
        assert!(text.ends_with("\nafter\n"), "an incomplete record does not absorb the next one");
    }
}
