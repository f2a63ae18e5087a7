//! One parser process, and both ends of its protocol.
//!
//! It is a new execution of this program, without the sockets and the shared memory of its parent. Its standard input is
//! a socket. A request is a task in JSON and a text, the answer is JSON; each of them follows its length.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, parent_id};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::{Answer, Task};
use base::sys;
use state::config::Config;
use state::shm::{ParserReservation, Segment};

/// `argv[0]` of a parser process.
pub const TITLE: &str = "pgbalancer: parser";

/// Length up to which texts have their own quarter of the memory for parsers, so that they never wait for long ones.
const MAX_SHORT_TEXT: usize = 64 << 10;

/// Memory that is reserved for a process, and for each byte of its text. A long INSERT needs about 30 for each.
const BASE_MEMORY: u64 = 4 << 20;
const MEMORY_PER_BYTE: u64 = 256;

/// Longest wait for memory. A stopped worker may hold it.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits for one text.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    time: Duration,
    /// In bytes.
    memory: u64,
    is_long: bool,
    /// Memory of the whole program for such texts.
    capacity: u64,
}

impl Limits {
    /// Returns the limits for a text of this length: the configured ones for each started MiB, within
    /// `total_memory_limit`.
    pub(super) fn new(config: &Config, length: usize) -> Limits {
        let factor = u32::try_from(length.div_ceil(1 << 20).max(1)).unwrap_or(u32::MAX);
        let configured = (config.parser_memory_limit.unsigned_abs() << 10).saturating_mul(factor.into());
        let is_long = length > MAX_SHORT_TEXT;
        let capacity = config.memory_for_parsers() / 4 * if is_long { 3 } else { 1 };
        let share = (BASE_MEMORY + MEMORY_PER_BYTE * length as u64).clamp(capacity / 8, capacity);
        Limits {
            time: config.parser_timeout.saturating_mul(factor),
            memory: configured.min(share),
            is_long,
            capacity,
        }
    }

    /// Waits until the parser processes of the whole program leave enough memory.
    pub(super) fn reserve(&self, segment: &Segment, row: usize) -> io::Result<ParserReservation> {
        let error = || io::Error::other("other texts use all memory for parsers (total_memory_limit)");
        let reservation =
            segment.memory.reserve_parser_memory(row, self.is_long, self.memory).ok_or_else(error)?;
        let deadline = Instant::now() + MEMORY_TIMEOUT;
        while !reservation.is_granted(self.capacity) {
            if Instant::now() >= deadline {
                return Err(error());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(reservation)
    }
}

/// A running parser process. It is killed when this value is dropped, or when the thread that started it ends.
pub(super) struct ParserProcess {
    child: Child,
    socket: UnixStream,
}

impl ParserProcess {
    pub(super) fn start() -> io::Result<ParserProcess> {
        let (socket, theirs) = UnixStream::pair()?;
        let mut command = Command::new(sys::process::own_program()?);
        // Other variables may contain passwords.
        command.env_clear().envs(std::env::vars_os().filter(|(name, _)| name == "LD_LIBRARY_PATH"));
        // In a group of its own, even a stopped process is woken when its worker dies, and can then end.
        command.process_group(0);
        // The tests must see a panic. Otherwise a process that reads hostile texts gets no access to the log.
        command.stderr(if cfg!(debug_assertions) { Stdio::inherit() } else { Stdio::null() });
        command.arg0(TITLE).stdin(OwnedFd::from(theirs)).stdout(Stdio::null());
        Ok(ParserProcess { child: command.spawn()?, socket })
    }

    pub(super) fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Waits for the answer to a task. After an error the process is unusable.
    pub(super) fn run(&mut self, task: &Task, text: &[u8], limits: Limits) -> io::Result<Answer> {
        self.socket.set_read_timeout(Some(limits.time))?;
        self.socket.set_write_timeout(Some(limits.time))?;
        send(&self.socket, &[&serde_json::to_vec(&(task, limits.memory))?, text])?;
        Ok(serde_json::from_slice(&receive(&self.socket, limits.memory)?)?)
    }
}

impl Drop for ParserProcess {
    fn drop(&mut self) {
        // These fail only if the process is gone already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the reason for the log after an error of a parser process.
pub(super) fn describe(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::WouldBlock => "parser_timeout has expired".to_owned(),
        ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => {
            "the parser process has crashed or exceeded parser_memory_limit".to_owned()
        }
        _ => error.to_string(),
    }
}

/// Runs a parser process, until an error.
///
/// # Errors
/// The input has ended or is invalid, the answer cannot be sent, or the limits cannot be set.
pub fn serve() -> io::Result<()> {
    sys::process::kill_with_parent(parent_id().cast_signed())?;
    sys::limits::prefer_for_oom_kill();
    // A client must not be able to fill the disk with core files.
    sys::process::set_undumpable()?;
    sql::allow_long_texts();
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    loop {
        let (task, memory): (Task, u64) = serde_json::from_slice(&receive(&socket, u64::MAX)?)?;
        sys::limits::limit_memory(memory)?;
        let text = receive(&socket, memory)?;
        let is_long = text.len() > MAX_SHORT_TEXT;
        send(&socket, &[&serde_json::to_vec(&task.run(&text))?])?;
        if is_long {
            // The reservation has ended.
            drop(text);
            sys::memory::release_freed();
        }
    }
}

fn send(mut socket: &UnixStream, parts: &[&[u8]]) -> io::Result<()> {
    let mut out = Vec::new();
    for part in parts {
        out.extend_from_slice(&part.len().to_ne_bytes());
        out.extend_from_slice(part);
    }
    socket.write_all(&out)
}

fn receive(mut socket: &UnixStream, max_length: u64) -> io::Result<Vec<u8>> {
    let mut length = [0; size_of::<usize>()];
    socket.read_exact(&mut length)?;
    let length = usize::from_ne_bytes(length);
    if length as u64 > max_length {
        return Err(ErrorKind::OutOfMemory.into());
    }
    let mut bytes = vec![0; length];
    socket.read_exact(&mut bytes)?;
    Ok(bytes)
}
