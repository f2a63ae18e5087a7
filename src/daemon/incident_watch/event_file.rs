//! Saves the events for the next start. A thread writes the file, so a disk that hangs delays no detector.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::service::background_tasks::BackgroundTasks;
use admin::incident::SavedEvents;
use admin::ipc::child_context::ChildContext;
use admin::ipc::message::ToSupervisor;
use base::stored;
use base::sys::file;
use state::config::WorkFile;
use state::shm::{Ring, Segment};

/// Time between two writes without a new event, while an incident is open.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Time after which a failed write is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Time that the process waits for its last write.
const LAST_WRITE_TIME: Duration = Duration::from_secs(1);

/// Runs one write at a time, so that an old content never replaces a newer one.
pub(super) struct EventFile {
    segment: Segment,
    path: PathBuf,
    writes: BackgroundTasks<io::Result<()>>,
    is_writing: bool,
    /// The error of the last write.
    error: Option<String>,
    /// False until the supervisor has been told the result of the last write.
    is_reported: bool,
    /// Number of the last event at the start of the last write.
    saved_number: u64,
    saved_at: Instant,
}

impl EventFile {
    pub(super) fn new(context: &ChildContext) -> EventFile {
        EventFile {
            segment: context.segment,
            path: context.files.work_dir.join(WorkFile::Events(context.config.port).name()),
            writes: BackgroundTasks::new(),
            is_writing: false,
            error: None,
            is_reported: true,
            saved_number: 0,
            saved_at: Instant::now(),
        }
    }

    pub(super) fn save_if_due(&mut self, now: Instant, supervisor: &ToSupervisor) {
        let events = self.segment.events;
        let is_due = events.last(Ring::Events) != self.saved_number
            || (self.error.is_some() && now >= self.saved_at + RETRY_INTERVAL)
            || (!events.open_incidents().is_empty() && now >= self.saved_at + REFRESH_INTERVAL);
        if self.await_write(now) && is_due {
            self.start_write(file::replace_durably);
        }
        if !self.is_reported {
            self.is_reported = true;
            supervisor.report_write(&self.path, self.error.clone());
        }
    }

    /// Saves the last events, unless the disk is too slow.
    pub(super) fn finish(&mut self) {
        let deadline = Instant::now() + LAST_WRITE_TIME;
        if self.await_write(deadline) {
            // The shutdown does not wait for fsync().
            self.start_write(file::replace);
        }
        if !self.await_write(deadline) {
            base::log!(Log, "could not save the last events: the disk does not complete writes");
        }
    }

    fn start_write(&mut self, replace: fn(&std::path::Path, &[u8], u32) -> io::Result<()>) {
        let events = self.segment.events;
        let path = self.path.clone();
        self.saved_number = events.last(Ring::Events);
        self.saved_at = Instant::now();
        let write = move || {
            stored::check_file(&path)?;
            replace(&path, &serde_json::to_vec(&SavedEvents::of(&events, &[Ring::Events]))?, 0o600)
        };
        match self.writes.start("events".to_owned(), write) {
            Ok(()) => self.is_writing = true,
            failure => self.on_result(failure),
        }
    }

    /// Returns false if a write still runs at the deadline.
    fn await_write(&mut self, deadline: Instant) -> bool {
        if self.is_writing
            && let Some(result) = self.writes.wait_result(deadline.saturating_duration_since(Instant::now()))
        {
            self.on_result(result);
        }
        !self.is_writing
    }

    fn on_result(&mut self, result: io::Result<()>) {
        self.is_writing = false;
        self.is_reported = false;
        let is_logged = self.error.is_some();
        self.error = result.err().map(|error| error.to_string());
        if let Some(error) = &self.error
            && !is_logged
        {
            base::log!(Warning, "could not save the events in {}: {error}", self.path.display());
        }
    }
}
