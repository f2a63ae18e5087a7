//! Log pipe, which the supervisor keeps open while log collectors are replaced, and the end of the log.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::event_loop::Supervisor;
use super::process_table::{Role, State};
use admin::ipc::child_context::LogSource;
use admin::ipc::message::Answer;
use base::log;
use base::sys::pipe;
use base::sys::signals::{Number, Signals};
use state::config::Config;

/// Time limit for the collector to write the rest of the log.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The log pipe and the original standard error.
pub(super) struct Collector {
    /// Kept open here, so that a restarted collector continues where the dead one stopped.
    read: OwnedFd,
    /// Write end; `None` once standard output and standard error are redirected to it.
    write: Option<OwnedFd>,
    stderr: OwnedFd,
    lost: &'static AtomicU64,
}

impl Collector {
    /// Creates the pipe if `logging_collector` is on. The log then goes to the pipe and to standard error.
    pub(super) fn open(config: &Config) -> io::Result<Option<Collector>> {
        if !config.logging_collector {
            return Ok(None);
        }
        let (read, write) = pipe::pipe()?;
        let lost = pipe::shared_counter()?;
        log::add_collector(log::Pipe { write: write.try_clone()?, lost });
        Ok(Some(Collector { read, write: Some(write), stderr: pipe::keep_stderr()?, lost }))
    }

    /// The original standard error.
    pub(super) fn stderr(&self) -> BorrowedFd<'_> {
        self.stderr.as_fd()
    }

    /// Redirects standard output and standard error to the pipe, which then gets each record only once.
    pub(super) fn redirect(&mut self, config: &Config) -> io::Result<()> {
        log::Line::new(log::Level::Log, "redirecting log output to logging collector process")
            .hint(format!("Future log output will appear in directory \"{}\".", config.log_directory))
            .emit();
        // A daemon has detached from the terminal by now.
        self.stderr = pipe::keep_stderr()?;
        if let Some(write) = self.write.take() {
            pipe::redirect_output(write)?;
        }
        log::use_collector_only();
        Ok(())
    }
}

impl Supervisor {
    /// Called in a new child: returns the input of the log collector, `None` in other processes.
    ///
    /// The collector's own errors go to the original standard error.
    pub(super) fn log_source(&mut self, role: &Role) -> Option<LogSource> {
        let Collector { read, stderr, lost, .. } = self.collector.take()?;
        if !role.is_logger {
            return None;
        }
        log::buffer_records();
        // Otherwise its errors would come back to it through the pipe, and the pipe would never close.
        if let Err(error) = pipe::redirect_output(stderr) {
            base::log!(Warning, "could not redirect standard error of the log collector: {error}");
        }
        Some(LogSource { pipe: read, lost })
    }

    pub(super) fn rotate_log(&self) -> Answer {
        if !self.processes.any_running(|role| role.is_logger) {
            return Answer::Refused("there is no log collector".to_owned());
        }
        self.processes.signal(Number::SIGUSR1, |role| role.is_logger);
        Answer::Done
    }

    /// Stops the log collector after the last message. Waits until it has written all, up to `DRAIN_TIMEOUT`.
    pub(super) fn stop_log_collector(&mut self) {
        // If the collector has died, its replacement writes what is left in the pipe.
        self.processes.fork_now();
        self.fork_due();
        let Some(Collector { stderr, .. }) = self.collector.take() else { return };
        let _ = pipe::redirect_output(stderr);
        log::to_stderr();
        for slot in &mut self.processes.slots {
            if let State::Running(child) = &mut slot.state {
                // The closed socket tells the collector to exit.
                child.socket = None;
            }
        }
        self.processes.stop_forking(false);
        let end = Instant::now() + DRAIN_TIMEOUT;
        while self.processes.any_running(|_| true) && Instant::now() < end {
            self.wait_for_child(end);
            self.reap();
        }
        self.processes.signal(Number::SIGKILL, |_| true);
    }

    fn wait_for_child(&self, until: Instant) {
        let Some(signals) = &self.signals else { return };
        let left = until.saturating_duration_since(Instant::now());
        let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
        let mut fds = [PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
        let _ = poll(&mut fds, timeout);
        while self.signals.as_ref().and_then(Signals::read).is_some() {}
    }
}
