//! Log pipe, which the supervisor keeps open while log collectors are replaced, and the end of the log.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use super::table::State;
use super::{Children, Role};
use admin::ipc::child_context::LogSource;
use admin::ipc::message::Answer;
use base::log;
use base::sys::pipe;
use base::sys::signals::Number;
use state::config::Config;

/// Time limit for the collector to write the rest of the log.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The log pipe and the original standard error.
pub(in crate::supervisor) struct Collector {
    /// Kept open here, so that a restarted collector continues where the dead one stopped.
    read: OwnedFd,
    /// Write end; `None` once standard output and standard error are redirected to it.
    write: Option<OwnedFd>,
    stderr: OwnedFd,
    lost: &'static AtomicU64,
}

impl Collector {
    /// Creates the pipe if `logging_collector` is on. The log then goes to the pipe and to standard error.
    pub(in crate::supervisor) fn open(config: &Config) -> io::Result<Option<Collector>> {
        if !config.logging_collector {
            return Ok(None);
        }
        let (read, write) = pipe::pipe()?;
        let lost = pipe::shared_counter()?;
        log::add_collector(log::Pipe { write: write.try_clone()?, lost });
        Ok(Some(Collector { read, write: Some(write), stderr: pipe::keep_stderr()?, lost }))
    }

    /// Redirects standard output and standard error to the pipe, which then gets each record only once.
    pub(in crate::supervisor) fn redirect(&mut self, config: &Config) -> io::Result<()> {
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

impl Children {
    /// Returns the original standard error if the log collector has replaced it. Other programs get it as their output.
    pub(in crate::supervisor) fn original_stderr(&self) -> Option<BorrowedFd<'_>> {
        self.collector.as_ref().map(|collector| collector.stderr.as_fd())
    }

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

    pub(in crate::supervisor) fn rotate_log(&self) -> Answer {
        if !self.table.any_running(|role| role.is_logger) {
            return Answer::Refused("there is no log collector".to_owned());
        }
        self.table.signal(Number::SIGUSR1, |role| role.is_logger);
        Answer::Done
    }

    /// Makes a log collector that has died due now, so that its replacement writes what is left in the pipe.
    pub(in crate::supervisor) fn revive_log_collector(&mut self) {
        self.table.fork_now();
    }

    /// Tells the log collector, if there is one, to exit when it has written all. Returns the time limit for that.
    pub(in crate::supervisor) fn close_log(&mut self) -> Option<Instant> {
        let Collector { stderr, .. } = self.collector.take()?;
        let _ = pipe::redirect_output(stderr);
        log::to_stderr();
        for slot in &mut self.table.slots {
            if let State::Running(child) = &mut slot.state {
                // The closed socket tells the collector to exit.
                child.socket = None;
            }
        }
        self.table.stop_forking(false);
        Some(Instant::now() + DRAIN_TIMEOUT)
    }
}
