//! Log collector: reads the log of all processes from one pipe and writes it to a rotating file.
//!
//! Started first and stopped last. It ignores stop signals, as systemd and terminals send them to every
//! process; it ends when the supervisor has closed its socket or died and the pipe is empty.

mod fallback;
mod file;
mod rotation;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use admin::ipc::child_context::ChildContext;
use admin::ipc::exit_code::FAILED;
use admin::ipc::message::FromSupervisor;
use base::log::{self, Assembler};
use base::sys::signals::{Signal, Signals};
use base::sys::{clock, process};
use file::LogFile;
use rotation::Settings;
use state::config::Config;
use state::shm::Heartbeat;

/// Maximum bytes per read from the pipe.
const READ_SIZE: usize = 64 * 1024;

/// Reads before a write. This bounds the loss if the collector is killed, and the excess over
/// `log_rotation_size`.
const READS_PER_TURN: usize = 4;

/// Maximum wait for the rest of a line or record, and interval for retrying the file after an error.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Once the supervisor has exited, this much silence on the pipe is taken to mean that all other children have, too.
const FINAL_SILENCE: Duration = Duration::from_millis(200);

/// Runs the collector until the supervisor has ended.
pub fn run(mut context: ChildContext) -> ! {
    let code = match context.log_source.take() {
        Some(source) => match Logger::new(context, source.pipe, source.lost) {
            Ok(mut logger) => logger.serve(),
            Err(_) => FAILED,
        },
        None => FAILED,
    };
    process::exit_now(code)
}

struct Logger {
    context: ChildContext,
    signals: Signals,
    pipe: OwnedFd,
    lost: &'static AtomicU64,
    assembler: Assembler,
    file: LogFile,
    /// Complete lines to write.
    out: Vec<u8>,
    /// True if no process has the pipe open for writing.
    closed: bool,
}

impl Logger {
    fn new(context: ChildContext, pipe: OwnedFd, lost: &'static AtomicU64) -> io::Result<Logger> {
        let file = LogFile::new(settings(&context.config), clock::current_second());
        let signals = Signals::new()?;
        let assembler = Assembler::default();
        let out = Vec::new();
        Ok(Logger { context, signals, pipe, lost, assembler, file, out, closed: false })
    }

    fn serve(&mut self) -> i32 {
        let mut ending = false;
        loop {
            let has_data = self.read();
            if ending && (self.closed || !has_data) {
                self.assembler.finish(&mut self.out);
                self.write();
                return 0;
            }
            if !has_data {
                self.assembler.flush_stale(process::is_alive, &mut self.out);
            }
            self.write();
            if self.closed && !ending {
                // The supervisor keeps both ends of the pipe open, so it has died.
                return 0;
            }
            ending = ending || self.supervisor_is_gone();
            self.context.heartbeat_slot.note(Heartbeat::Resting);
            self.wait(ending);
            self.context.heartbeat_slot.note(Heartbeat::Awake);
            self.handle_signals();
        }
    }

    /// Reads from the pipe up to a limit; returns true if there was data.
    fn read(&mut self) -> bool {
        let mut buffer = vec![0; READ_SIZE];
        for turn in 0..READS_PER_TURN {
            match nix::unistd::read(&self.pipe, &mut buffer) {
                Ok(0) => {
                    self.closed = true;
                    return turn > 0;
                }
                Ok(length) => {
                    self.assembler.feed(buffer.get(..length).unwrap_or_default(), &mut self.out);
                }
                Err(Errno::EINTR) => {}
                Err(_) => return turn > 0,
            }
        }
        true
    }

    /// Writes complete lines and the log messages of this process.
    fn write(&mut self) {
        let lost = self.lost.load(Ordering::Relaxed);
        if lost > 0 {
            log::Line::new(log::Level::Warning, format!("{lost} log records were lost"))
                .detail("They arrived faster than the log collector could write them.")
                .emit();
        }
        self.out.extend_from_slice(&log::take_buffered_records());
        self.file.write(&self.out, clock::current_second());
        // Only after the write: if the collector is killed in between, the next one reports the loss.
        self.lost.fetch_sub(lost, Ordering::Relaxed);
        // Errors of the write have been logged by now.
        let more = log::take_buffered_records();
        if !more.is_empty() {
            self.file.write(&more, clock::current_second());
        }
        self.out.clear();
        self.out.shrink_to(READ_SIZE);
    }

    fn supervisor_is_gone(&self) -> bool {
        std::iter::from_fn(|| self.context.supervisor.recv())
            .any(|incoming| incoming == FromSupervisor::Disconnected)
    }

    /// Sleeps until a descriptor is readable or an action is due.
    fn wait(&self, ending: bool) {
        let rotation = self
            .file
            .next_rotation()
            .map(|at| clock::time_between(clock::current_second(), at).max(Duration::from_millis(1)));
        let look = (self.assembler.is_waiting() || self.file.is_in_trouble()).then_some(CHECK_INTERVAL);
        let end = ending.then_some(FINAL_SILENCE);
        let timeout = [rotation, look, end].into_iter().flatten().min();
        let timeout =
            timeout.map_or(PollTimeout::NONE, |wait| PollTimeout::try_from(wait).unwrap_or(PollTimeout::MAX));
        let pipe = self.pipe.as_fd();
        let signals = self.signals.as_fd();
        let mut fds = vec![PollFd::new(pipe, PollFlags::POLLIN), PollFd::new(signals, PollFlags::POLLIN)];
        if !ending {
            fds.push(PollFd::new(self.context.supervisor.as_fd(), PollFlags::POLLIN));
        }
        // After an error the loop just continues.
        let _ = poll(&mut fds, timeout);
    }

    fn handle_signals(&mut self) {
        while let Some(signal) = self.signals.read() {
            match signal {
                Signal::Hangup => {
                    self.context.reload();
                    self.file.reload(settings(&self.context.config), clock::current_second());
                }
                Signal::User1 => self.file.rotate(clock::current_second()),
                Signal::Terminate | Signal::Interrupt | Signal::Quit | Signal::User2 | Signal::Child => {}
            }
        }
    }
}

fn settings(config: &Config) -> Settings {
    Settings {
        // Relative to the working directory (/ for a daemon), as in pgpool-II.
        directory: config.log_directory.clone().into(),
        pattern: config.log_filename.clone(),
        mode: u32::try_from(config.log_file_mode).unwrap_or(0o600) & 0o777,
        age: config.log_rotation_age,
        size: u64::try_from(config.log_rotation_size).unwrap_or(0).saturating_mul(1024),
        truncate: config.log_truncate_on_rotation,
    }
}
