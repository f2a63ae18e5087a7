//! Uses the disk in a short-lived process, so that a disk that hangs cannot stop the supervisor.

use std::io::{self, PipeReader, Read, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use base::sys::poll;
use base::sys::process::{self, ProcessId};
use base::sys::signals::Number;

/// Time limit if the result is needed, and for the last writes before the exit.
pub(super) const RESULT_LIMIT: Duration = Duration::from_secs(3);

/// The answer of a process that has written its file. Any other one is an error message.
const DONE: &str = "done";

/// True if a process completes these reads in time. The files are then in the page cache, so the supervisor can read them, too.
pub(super) fn completes_in_time(read: impl FnOnce()) -> io::Result<bool> {
    let job = Job::start(|| {
        read();
        Ok(())
    })?;
    let has_ended = job.wait(RESULT_LIMIT).is_some();
    if !has_ended {
        job.kill();
    }
    Ok(has_ended)
}

/// A process that uses the disk.
pub(super) struct Job {
    started_at: Instant,
    pid: Option<ProcessId>,
    answer: PipeReader,
}

impl Job {
    pub(super) fn start(write: impl FnOnce() -> io::Result<()>) -> io::Result<Job> {
        let (answer, pipe) = io::pipe()?;
        let parent = process::own_id();
        // A process that hangs in the kernel cannot be killed, and must not keep the ports.
        let pid = process::fork_with_only(pipe.as_fd(), || {
            if matches!(process::kill_with_parent(parent), Ok(false)) {
                return 1;
            }
            let text = write().map_or_else(|error| error.to_string(), |()| DONE.to_owned());
            (&pipe).write_all(text.as_bytes()).is_err().into()
        })?;
        Ok(Job { started_at: Instant::now(), pid: Some(pid), answer })
    }

    /// Returns `None` if the process still writes after the limit.
    pub(super) fn wait(&self, limit: Duration) -> Option<io::Result<()>> {
        poll::readable([self.answer.as_fd()], Some(limit)).ok().filter(|[is_ready]| *is_ready)?;
        let mut text = String::new();
        let read = (&self.answer).read_to_string(&mut text);
        if let Some(pid) = self.pid {
            process::wait_for(pid);
        }
        Some(read.and_then(|_| match text.as_str() {
            DONE => Ok(()),
            "" => Err(io::Error::other("the writing process was killed")),
            error => Err(io::Error::other(error)),
        }))
    }

    pub(super) fn age(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Notes the end of a child, whose ID may be used again from now on.
    pub(super) fn reaped(&mut self, pid: ProcessId) {
        self.pid.take_if(|own| *own == pid);
    }

    pub(super) fn kill(&self) {
        // It may have ended meanwhile.
        let _ = self.pid.map(|pid| process::send_signal(pid, Number::SIGKILL));
    }
}
