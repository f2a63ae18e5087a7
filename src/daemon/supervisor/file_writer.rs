//! Writes the files of the supervisor in short-lived processes, so that a disk that hangs stops no failover.
//!
//! A thread is no option, because the supervisor forks. The supervisor waits a moment for each write, so on a sound disk a file
//! is current when a command returns. While a write is overdue, nothing waits: later contents are queued, one for each file.
//! The content of a failed write is kept for a retry; `unsaved_state.rs` decides when, and reports the failure.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::stored;
use base::sys::process::{self, ProcessId};
use base::sys::signals::Number;
use base::sys::{file, poll};

/// Time after which the supervisor continues beside a write.
const OVERDUE_TIME: Duration = Duration::from_millis(500);

/// Time limit if the result is needed, and for the last writes before the exit.
pub(super) const RESULT_LIMIT: Duration = Duration::from_secs(3);

/// Time after which a write that is still running counts as failed.
const STALL_TIME: Duration = Duration::from_secs(30);

const STALLED: &str = "the disk does not complete writes";

/// The answer of a process that has written its file. Any other one is an error message.
const DONE: &str = "done";

/// The next content of a file.
#[derive(Clone)]
pub(super) struct FileUpdate {
    pub(super) path: PathBuf,
    pub(super) content: Vec<u8>,
    pub(super) mode: u32,
    /// Name of the file in the log.
    pub(super) label: &'static str,
}

/// Runs one write at a time, so that an old content never replaces a newer one.
#[derive(Default)]
pub(super) struct FileWriter {
    running: RefCell<Option<(Job, FileUpdate)>>,
    queue: RefCell<VecDeque<FileUpdate>>,
    /// The files whose last write has failed, with the content and the error.
    failed: RefCell<BTreeMap<PathBuf, (FileUpdate, String)>>,
}

impl FileWriter {
    /// Replaces a file, now or when the disk works again.
    pub(super) fn replace(&self, update: FileUpdate) {
        let is_idle = self.advance(Duration::ZERO);
        let path = update.path.clone();
        self.queue.borrow_mut().retain(|queued| queued.path != path);
        self.queue.borrow_mut().push_back(update);
        if is_idle && !self.advance(OVERDUE_TIME) {
            base::log!(Log, "the disk is slow: {} is written in the background", path.display());
        }
    }

    /// Starts the failed writes again, without waiting for them. A file with a newer content on its way is left out.
    pub(super) fn retry_failed(&self) {
        for (update, _) in self.failed.borrow().values() {
            if !self.is_writing(&update.path) {
                self.queue.borrow_mut().push_back(update.clone());
            }
        }
        self.poll();
    }

    /// True if a write of this file is running or queued.
    pub(super) fn is_writing(&self, path: &Path) -> bool {
        let running = self.running.borrow();
        let queue = self.queue.borrow();
        running.iter().map(|(_, update)| update).chain(queue.iter()).any(|update| update.path == path)
    }

    /// Returns the error for each file whose last write has failed or is stalled.
    pub(super) fn failures(&self) -> BTreeMap<PathBuf, String> {
        let mut failures: BTreeMap<_, _> =
            self.failed.borrow().iter().map(|(path, (_, error))| (path.clone(), error.clone())).collect();
        if let Some((job, update)) = &*self.running.borrow()
            && job.started_at.elapsed() >= STALL_TIME
        {
            failures.insert(update.path.clone(), STALLED.to_owned());
        }
        failures
    }

    /// Continues with the queue; called once per loop. The end of a process wakes the loop by SIGCHLD.
    pub(super) fn poll(&self) {
        self.advance(Duration::ZERO);
    }

    /// Completes the writes or gives them up, before another program uses the files.
    pub(super) fn finish(&self) {
        if !self.advance(RESULT_LIMIT) {
            self.queue.take();
            if let Some((job, _)) = self.running.take() {
                job.kill();
            }
            base::log!(Warning, "could not write the last state to work_dir: {STALLED}");
        }
    }

    /// Returns true if all writes have ended within the limit.
    fn advance(&self, limit: Duration) -> bool {
        let end = Instant::now() + limit;
        let mut running = self.running.borrow_mut();
        loop {
            if let Some((job, update)) = running.take() {
                let Some(result) = job.wait(end.saturating_duration_since(Instant::now())) else {
                    *running = Some((job, update));
                    return false;
                };
                self.record_result(update, result);
            }
            let mut queue = self.queue.borrow_mut();
            let Some(FileUpdate { path, content, mode, .. }) = queue.front() else { return true };
            let write =
                || stored::check_file(path).and_then(|()| file::replace_durably(path, content, *mode));
            match Job::start(write) {
                Ok(job) => *running = queue.pop_front().map(|update| (job, update)),
                // The update stays in the queue for the next loop.
                Err(error) => {
                    base::log!(Debug1, "could not fork: {error}");
                    return false;
                }
            }
        }
    }

    /// Logs only the first failure of a file, because the retries would fill the log.
    fn record_result(&self, update: FileUpdate, result: io::Result<()>) {
        let mut failed = self.failed.borrow_mut();
        let had_failed = failed.remove(&update.path).is_some();
        if let Err(error) = result {
            if !had_failed {
                base::log!(Warning, "could not write {} {}: {error}", update.label, update.path.display());
            }
            failed.insert(update.path.clone(), (update, error.to_string()));
        }
    }

    /// Notes the end of a child, whose ID may be used again from now on.
    pub(super) fn reaped(&self, pid: ProcessId) {
        if let Some((job, _)) = &mut *self.running.borrow_mut() {
            job.pid.take_if(|own| *own == pid);
        }
    }
}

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
struct Job {
    started_at: Instant,
    pid: Option<ProcessId>,
    answer: PipeReader,
}

impl Job {
    fn start(write: impl FnOnce() -> io::Result<()>) -> io::Result<Job> {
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
