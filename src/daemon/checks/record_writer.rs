//! Keeps the record of the primary in its file, and in the store of the members.
//!
//! A thread writes the file, so that a slow disk delays no check. `promotion::sharing` describes the way to the store.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};
use std::{io, thread};

use base::log;
use base::sys::{clock, twin_file};
use cluster::promotion::{Record, SharedRecord};

/// How long a new primary waits for its record. A disk that hangs must not prevent a failover.
pub(super) const WRITE_LIMIT: Duration = Duration::from_secs(2);

pub(super) struct RecordWriter {
    path: PathBuf,
    jobs: Sender<Record>,
    results: Receiver<io::Result<()>>,
    /// The error of the last completed write.
    pub(super) error: Option<String>,
    /// Start and revision of the write in progress. There is at most one.
    writing: Option<(Instant, u64)>,
    /// The last record, and a number that differs after each change of its roles.
    last: Record,
    revision: u64,
    /// The revision in the file; `None` after a failed write.
    written: Option<u64>,
    /// The members keep the record in their store, so the file is only a copy.
    pub(super) uses_store: bool,
    /// The last answer of the store.
    pub(super) stored: Option<SharedRecord>,
    /// Epoch of the stored record that was merged last.
    epoch: u64,
}

impl RecordWriter {
    /// Starts the thread. `last`: the content of the file.
    pub(super) fn start(path: PathBuf, last: Record) -> io::Result<RecordWriter> {
        let (jobs, records) = mpsc::channel();
        let (done, results) = mpsc::channel();
        let file = path.clone();
        thread::Builder::new().name("record".to_owned()).spawn(move || write_all(&file, &records, &done))?;
        // Differs from the revisions of other processes.
        let revision = clock::micros(clock::since_epoch());
        let written = Some(revision);
        Ok(RecordWriter {
            path,
            jobs,
            results,
            error: None,
            writing: None,
            last,
            revision,
            written,
            uses_store: false,
            stored: None,
            epoch: 0,
        })
    }

    /// Writes the file again, which tests the disk and reserves the space.
    pub(super) fn rewrite(&mut self) {
        self.written = None;
        self.begin_write();
        self.take_result(true);
    }

    /// Writes the record if it has changed. Waits for the disk if the roles have, unless there is a store.
    /// `with_position`: a new position of the primary is a change, too.
    pub(super) fn write(&mut self, record: &Record, with_position: bool) {
        let has_new_roles = record.differs_in_roles(&self.last);
        let has_new_position = with_position && *record != self.last;
        self.revision += u64::from(has_new_roles);
        self.last.clone_from(record);
        let waits = has_new_roles && !self.uses_store;
        self.take_result(waits);
        if self.writing.is_none() && (has_new_position || self.written != Some(self.revision)) {
            self.begin_write();
            self.take_result(waits);
        }
    }

    /// True if the roles of this record outlast a crash, and no earlier write can replace them. Follows `write`.
    /// With a store, that takes a round or two, and happens only on the leader.
    pub(super) fn is_stored(&self, record: &Record) -> bool {
        let durable = if self.uses_store { self.stored.as_ref().map(|it| it.revision) } else { self.written };
        durable == Some(self.revision) && !record.differs_in_roles(&self.last)
    }

    /// Returns the record in the file if another program has changed its roles.
    pub(super) fn read_changed_file(&mut self) -> Option<Record> {
        let record = Record::load(&self.path).ok().filter(|record| record.differs_in_roles(&self.last))?;
        self.last.clone_from(&record);
        Some(record)
    }

    /// Returns the stored record. The caller must merge it into the record of the next `write`.
    pub(super) fn read_store(&mut self) -> Option<&Record> {
        if !self.uses_store {
            return None;
        }
        let stored = self.stored.as_ref()?;
        self.epoch = stored.epoch;
        Some(&stored.record)
    }

    /// Returns the record of the last `write` for the store, if there is one.
    pub(super) fn offer(&self) -> Option<SharedRecord> {
        let RecordWriter { epoch, revision, .. } = *self;
        self.uses_store.then(|| SharedRecord {
            record: self.last.clone(),
            epoch,
            revision,
            writer: String::new(),
        })
    }

    fn begin_write(&mut self) {
        self.writing = self.jobs.send(self.last.clone()).ok().map(|()| (Instant::now(), self.revision));
    }

    /// The limit counts from the start of the write, so a disk that hangs causes only one delay.
    fn take_result(&mut self, waits: bool) {
        let Some((begun, revision)) = self.writing else { return };
        let limit = if waits { WRITE_LIMIT.saturating_sub(begun.elapsed()) } else { Duration::ZERO };
        match self.results.recv_timeout(limit) {
            Ok(result) => {
                self.writing = None;
                self.written = result.is_ok().then_some(revision);
                self.error = result.err().map(|error| error.to_string());
            }
            Err(_) if waits => {
                log!(Warning, "the disk of work_dir is slow: the record of the primary is not written yet")
            }
            Err(_) => {}
        }
    }
}

fn write_all(path: &Path, records: &Receiver<Record>, done: &Sender<io::Result<()>>) {
    let mut has_failed = false;
    for record in records {
        let result = twin_file::write(path, &record.to_bytes());
        if let Err(error) = &result
            && !has_failed
        {
            log::Line::new(log::Level::Warning, format!("could not write {}: {error}", path.display()))
                .detail("After a restart, an operator may have to choose the primary.")
                .hint("Make work_dir writable.")
                .emit();
        }
        has_failed = result.is_err();
        if has_failed {
            // Without the mark, the next start still notices a file that it cannot write.
            let _ = twin_file::mark_outdated(path);
        }
        // The receiver is gone after an upgrade.
        let _ = done.send(result);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_counts_as_stored_only_after_its_write() {
        let dir = tempfile::tempdir().unwrap();
        let mut json = serde_json::json!(Record::default());
        json["names"]["a:1"] = "a".into();
        let record = Record::parse(json.to_string().as_bytes()).unwrap();
        let mut writer = RecordWriter::start(dir.path().join("later/file"), Record::default()).unwrap();
        writer.write(&record, false);
        assert!(!writer.is_stored(&record));
        std::fs::create_dir(dir.path().join("later")).unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        while !writer.is_stored(&record) {
            assert!(Instant::now() < deadline, "the write is repeated");
            writer.write(&record, false);
        }
        writer.uses_store = true;
        assert!(!writer.is_stored(&record));
        writer.stored = writer.offer();
        assert!(writer.is_stored(&record) && !writer.is_stored(&Record::default()));
        writer.write(&Record::default(), false);
        writer.write(&record, false);
        assert!(!writer.is_stored(&record), "the other one may be on its way");
    }
}
