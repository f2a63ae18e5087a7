//! Reads and writes the lasting copies of the record of the primary after a start from URLs (`promotion::lasting`).
//!
//! Unlike a failure in `work_dir`, a directory that cannot be written causes only a warning, because many users and
//! containers have none. A thread writes the copies, so that a slow disk delays no check.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;
use std::{io, thread};

use super::record_writer::WRITE_LIMIT;
use base::log::{Level, Line};
use base::types::NodeId;
use cluster::probe::{CheckedNode, Findings, Tracker};
use cluster::promotion::{LastingCopy, LastingRecords, Record};
use state::config::Config;
use state::shm::TimelineState;

/// Time between the attempts to write the copies.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The sender is dropped after the first attempt.
type Job = (LastingCopy, Sender<()>);

pub(super) struct LastingRecord {
    records: LastingRecords,
    jobs: Sender<Job>,
    /// The content of the last job.
    last: Option<LastingCopy>,
    /// Warnings about replaced primaries, until the round has confirmed them.
    warnings: Vec<(NodeId, Line)>,
    has_read_failed: bool,
}

impl LastingRecord {
    /// Starts the thread; `None` after a start with a configuration file.
    pub(super) fn start(config: &Config) -> io::Result<Option<LastingRecord>> {
        let Some(records) = LastingRecords::find(config) else { return Ok(None) };
        let (jobs, received) = mpsc::channel();
        let for_thread = records.clone();
        thread::Builder::new().name("lasting".to_owned()).spawn(move || write_all(&for_thread, &received))?;
        Ok(Some(LastingRecord { records, jobs, last: None, warnings: Vec::new(), has_read_failed: false }))
    }

    /// Gives a tracker without a record the one of an earlier start. This must precede the evaluation of each round,
    /// because only the answers tell the system identifier.
    pub(super) fn recall(&mut self, tracker: &mut Tracker, nodes: &[CheckedNode], config: &Config) {
        if tracker.record().recorded_timeline().is_some() {
            return;
        }
        match self.records.recall(nodes, config) {
            Ok((Some(record), warnings)) => {
                tracker.adopt_record(record);
                self.warnings = warnings;
            }
            Err(why) if !self.has_read_failed => {
                self.has_read_failed = true;
                Line::new(Level::Warning, why).detail("A replaced primary may be used.").emit();
            }
            _ => {}
        }
    }

    /// Writes the copies if they have changed, and waits for the disk, because the primary is announced next.
    pub(super) fn note_round(&mut self, record: &Record, nodes: &[CheckedNode], findings: &mut Findings) {
        // A replaced primary is used after all if an operator has rebuilt the other servers from it.
        for (node, line) in self.warnings.drain(..) {
            if findings
                .probes
                .iter()
                .any(|(id, it)| *id == node && it.timeline_state == TimelineState::Superseded)
            {
                findings.lines.push(line);
            }
        }
        let Some(copy) = record.lasting_copy(nodes).filter(|copy| self.last.as_ref() != Some(copy)) else {
            return;
        };
        self.last = Some(copy.clone());
        let (done, attempt) = mpsc::channel();
        if self.jobs.send((copy, done)).is_ok()
            && attempt.recv_timeout(WRITE_LIMIT) == Err(RecvTimeoutError::Timeout)
        {
            let directory = self.records.directory().display();
            base::log!(
                Warning,
                "the disk of {directory} is slow: the record of the primary is not written yet"
            );
        }
    }
}

fn write_all(records: &LastingRecords, jobs: &Receiver<Job>) {
    let mut failed = None;
    loop {
        let job = match failed {
            Some(_) => jobs.recv_timeout(RETRY_INTERVAL),
            None => jobs.recv().map_err(RecvTimeoutError::from),
        };
        let has_failed = failed.is_some();
        let (copy, _done) = match (job, failed.take()) {
            (Ok((copy, done)), _) => (copy, Some(done)),
            (Err(RecvTimeoutError::Timeout), Some(copy)) => (copy, None),
            (Err(_), _) => return,
        };
        let Err(error) = records.write(&copy) else { continue };
        failed = Some(copy);
        if !has_failed {
            let directory = records.directory().display();
            Line::new(
                Level::Warning,
                format!("could not keep the record of the primary in {directory}: {error}"),
            )
            .detail("After a failover and a restart, writes may reach the replaced primary.")
            .hint("Make that directory writable, or name another one in XDG_STATE_HOME.")
            .emit();
        }
    }
}
