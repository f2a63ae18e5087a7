//! Writes the files of the supervisor in short-lived processes, so that a disk that hangs stops no failover.
//!
//! A thread is no option, because the supervisor forks. The supervisor waits a moment for each write, so on a sound disk a file
//! is current when a command returns. While a write is overdue, nothing waits: later contents are queued, one for each file.
//! The content of a failed write is kept for a retry; `unsaved_state.rs` decides when, and reports the failure.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::supervisor::disk_job::{Job, RESULT_LIMIT};
use base::stored;
use base::sys::file;
use base::sys::process::ProcessId;

/// Time after which the supervisor continues beside a write.
const OVERDUE_TIME: Duration = Duration::from_millis(500);

/// Time after which a write that is still running counts as failed.
const STALL_TIME: Duration = Duration::from_secs(30);

const STALLED: &str = "the disk does not complete writes";

/// The next content of a file.
#[derive(Clone)]
pub(in crate::supervisor) struct FileUpdate {
    pub(in crate::supervisor) path: PathBuf,
    pub(in crate::supervisor) content: Vec<u8>,
    pub(in crate::supervisor) mode: u32,
    /// Name of the file in the log.
    pub(in crate::supervisor) label: &'static str,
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
            && job.age() >= STALL_TIME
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
            job.reaped(pid);
        }
    }
}
