//! Keeps the record of the primary in its file. A thread writes it, so that a slow disk delays no check.

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use crate::cluster::probe::succession::Record;
use crate::log;
use crate::sys::file;

/// How long a new primary waits for its record. A disk that hangs must not prevent a failover.
const WRITE_LIMIT: Duration = Duration::from_secs(2);

/// A record to write, and a channel that is closed when it is on the disk.
type Job = (Record, Sender<()>);

pub(super) struct RecordWriter {
    jobs: Sender<Job>,
    last: Record,
}

impl RecordWriter {
    /// Starts the thread. `last`: the content of the file.
    pub(super) fn start(path: PathBuf, last: Record) -> io::Result<RecordWriter> {
        let (jobs, receiver) = mpsc::channel();
        thread::Builder::new().name("record".to_owned()).spawn(move || write_all(&path, &receiver))?;
        Ok(RecordWriter { jobs, last })
    }

    /// Writes the record if it has changed, and waits for the disk if the roles have.
    /// `with_position`: a new position of the primary is a change, too.
    pub(super) fn write(&mut self, record: &Record, with_position: bool) {
        let has_new_roles = record.differs_in_roles(&self.last);
        if !has_new_roles && (!with_position || *record == self.last) {
            return;
        }
        self.last = record.clone();
        let (done, written) = mpsc::channel();
        if self.jobs.send((record.clone(), done)).is_ok() && has_new_roles {
            let _ = written.recv_timeout(WRITE_LIMIT);
        }
    }
}

fn write_all(path: &std::path::Path, jobs: &Receiver<Job>) {
    let mut has_failed = false;
    while let Ok(job) = jobs.recv() {
        let (record, _done) = jobs.try_iter().last().unwrap_or(job);
        let result = file::replace_durably(path, &record.to_bytes(), 0o644);
        if let (Err(error), false) = (&result, has_failed) {
            log::Line::new(log::Level::Warning, format!("could not write {}: {error}", path.display()))
                .detail(
                    "After a restart, a failover may be refused or a replaced primary may not be recognized.",
                )
                .hint("Make work_dir writable.")
                .emit();
        }
        has_failed = result.is_err();
    }
}
