//! Writes the files of the supervisor in short-lived processes, so that a disk that hangs stops no failover.
//!
//! A thread is no option, because the supervisor forks. The supervisor waits a moment for each write, so on a sound disk a file
//! is current when a command returns. While a write is overdue, nothing waits: later contents are queued, one for each file.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use base::sys::process::{self, ProcessId};
use base::sys::signals::Number;
use base::sys::{file, poll};

/// Time after which the supervisor continues beside a write.
const OVERDUE_TIME: Duration = Duration::from_millis(500);

/// Time limit if the result is needed, and for the last writes before the exit.
const RESULT_LIMIT: Duration = Duration::from_secs(3);

/// The answer of a process that has written its file. Any other one is an error message.
const DONE: &str = "done";

/// The next content of a file.
pub(super) struct FileUpdate {
    pub(super) path: PathBuf,
    pub(super) text: String,
    pub(super) mode: u32,
    /// Name of the file in the log.
    pub(super) label: &'static str,
}

/// Runs one write at a time, so that an old content never replaces a newer one.
#[derive(Default)]
pub(super) struct FileWriter {
    running: RefCell<Option<Job>>,
    queue: RefCell<VecDeque<FileUpdate>>,
}

impl FileWriter {
    /// Replaces a file, now or when the disk works again. Errors are only logged, because only the next start needs it.
    pub(super) fn replace(&self, update: FileUpdate) {
        let is_idle = self.advance(Duration::ZERO);
        let path = update.path.clone();
        self.queue.borrow_mut().retain(|queued| queued.path != path);
        self.queue.borrow_mut().push_back(update);
        if is_idle && !self.advance(OVERDUE_TIME) {
            base::log!(Log, "the disk is slow: {} is written in the background", path.display());
        }
    }

    /// Runs a write whose result is needed. It fails at once while another one is overdue.
    pub(super) fn run(&self, write: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let stalled = || io::Error::other("the disk does not complete writes");
        if !self.advance(Duration::ZERO) {
            return Err(stalled());
        }
        let job = Job::start("to work_dir".to_owned(), write)?;
        job.wait(RESULT_LIMIT).unwrap_or_else(|| {
            job.kill();
            self.running.replace(Some(job));
            Err(stalled())
        })
    }

    /// Continues with the queue; called once per loop. The end of a process wakes the loop by SIGCHLD.
    pub(super) fn poll(&self) {
        self.advance(Duration::ZERO);
    }

    /// Completes the writes or gives them up, before another program uses the files.
    pub(super) fn finish(&self) {
        if !self.advance(RESULT_LIMIT) {
            self.queue.take();
            if let Some(job) = self.running.take() {
                job.kill();
            }
            base::log!(
                Warning,
                "could not write the last state to work_dir: the disk does not complete writes"
            );
        }
    }

    /// Returns true if all writes have ended within the limit.
    fn advance(&self, limit: Duration) -> bool {
        let end = Instant::now() + limit;
        let mut running = self.running.borrow_mut();
        loop {
            if let Some(job) = &*running {
                let Some(result) = job.wait(end.saturating_duration_since(Instant::now())) else {
                    return false;
                };
                if let Err(error) = result {
                    base::log!(Warning, "could not write {}: {error}", job.name);
                }
            }
            *running = None;
            let mut queue = self.queue.borrow_mut();
            let Some(FileUpdate { path, text, mode, label }) = queue.front() else { return true };
            let write = || file::replace_durably(path, text.as_bytes(), *mode);
            match Job::start(format!("{label} {}", path.display()), write) {
                Ok(job) => *running = Some(job),
                // The update stays in the queue for the next loop.
                Err(error) => {
                    base::log!(Debug1, "could not fork: {error}");
                    return false;
                }
            }
            queue.pop_front();
        }
    }

    /// Notes the end of a child, whose ID may be used again from now on.
    pub(super) fn reaped(&self, pid: ProcessId) {
        if let Some(job) = &mut *self.running.borrow_mut() {
            job.pid.take_if(|own| *own == pid);
        }
    }
}

/// True if a process completes these reads in time. The files are then in the page cache, so the supervisor can read them, too.
pub(super) fn completes_in_time(read: impl FnOnce()) -> io::Result<bool> {
    let job = Job::start(String::new(), || {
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
struct Job {
    name: String,
    pid: Option<ProcessId>,
    answer: PipeReader,
}

impl Job {
    fn start(name: String, write: impl FnOnce() -> io::Result<()>) -> io::Result<Job> {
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
        Ok(Job { name, pid: Some(pid), answer })
    }

    /// Returns `None` if the process still writes after the limit.
    fn wait(&self, limit: Duration) -> Option<io::Result<()>> {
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

    fn kill(&self) {
        // It may have ended meanwhile.
        let _ = self.pid.map(|pid| process::send_signal(pid, Number::SIGKILL));
    }
}
