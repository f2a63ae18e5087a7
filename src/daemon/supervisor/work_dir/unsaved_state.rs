//! Tells operators when the state for the next start could not be saved, for example because `work_dir` is full.
//!
//! A failed write never undoes a change: a node must be detached even if the disk is full. But the change would be lost in a
//! restart, so three things happen:
//!
//! * The process that writes a file repeats the write until it succeeds. For the supervisor's own files, `FileWriter` does that.
//! * The incident `state_unsaved` lasts while any file is outdated. Children report each of their writes with `Request::NoteWrite`.
//! * A command whose effect belongs in one of these files is answered with `Answer::NotSaved`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::WorkDir;
use crate::supervisor::upgrade::{Duty, Upgrade};
use admin::Command;
use admin::ipc::message::Answer;
use base::sys::clock;
use state::config::{Config, WorkFile};
use state::shm::{EventKind, IncidentNote};

/// Minimum time between two retries. No timer is needed for them, because the liveness check wakes the loop every few seconds.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The failed writes of children, and the progress of the incident.
#[derive(Default)]
pub(super) struct UnsavedState {
    /// The error for each file whose last write has failed.
    child_failures: BTreeMap<PathBuf, String>,
    /// The last note of the incident, while it is open.
    incident: Option<IncidentNote>,
    last_retry: Option<Instant>,
}

/// Returns the files that keep the effect of a command for the next start.
pub(in crate::supervisor) fn files_of(command: &Command, config: &Config) -> Vec<PathBuf> {
    let files: &[WorkFile] = match command {
        Command::Attach { .. } | Command::Detach { .. } | Command::ForceDetach { .. } => {
            &[WorkFile::Status, WorkFile::StatusAddresses]
        }
        Command::Promote { .. } | Command::AcceptLoss { .. } => {
            &[WorkFile::Status, WorkFile::StatusAddresses, WorkFile::PrimaryRecord]
        }
        Command::BlockStatement { .. }
        | Command::UnblockStatement { .. }
        | Command::SetRule(_)
        | Command::DropRule(_) => &[WorkFile::Settings],
        Command::ResetAdaptive => return Vec::from_iter(config.adaptive_state_file()),
        _ => &[],
    };
    files.iter().map(|file| config.work_file(*file)).collect()
}

impl WorkDir {
    /// Records the result of a write by a child.
    pub(in crate::supervisor) fn note_write(&mut self, path: PathBuf, error: Option<String>) {
        match error {
            Some(error) => self.unsaved.child_failures.insert(path, error),
            None => self.unsaved.child_failures.remove(&path),
        };
    }

    /// Returns the answer to an executed command that is saved in these files, or `None` while a write still has time to end.
    pub(in crate::supervisor) fn confirm_save(&self, files: &[PathBuf], is_late: bool) -> Option<Answer> {
        let not_saved = |path: &Path, error| Answer::NotSaved(format!("{}: {error}", path.display()));
        if let Some(path) = files.iter().find(|path| self.file_writer.is_writing(path)) {
            return is_late.then(|| not_saved(path, "the disk has not completed the write yet"));
        }
        let failures = self.write_failures();
        let failure = files.iter().find_map(|path| Some(not_saved(path, failures.get(path)?.as_str())));
        Some(failure.unwrap_or(Answer::Done))
    }

    /// Repeats failed writes; called once per loop. Returns the note that begins, renews or ends the incident.
    pub(in crate::supervisor) fn watch_unsaved_state(&mut self, upgrade: &Upgrade) -> Option<IncidentNote> {
        if upgrade.has(Duty::RepeatWrites)
            && self.unsaved.last_retry.is_none_or(|at| at.elapsed() >= RETRY_INTERVAL)
        {
            self.unsaved.last_retry = Some(Instant::now());
            self.file_writer.retry_failed();
        }

        let failures = self.write_failures();
        let now = clock::unix_millis();
        let earlier = self.unsaved.incident.take();
        let Some((path, error)) = failures.first_key_value() else {
            return earlier.map(|note| IncidentNote { ended_at_millis: Some(now), ..note });
        };
        let others = if failures.len() > 1 { " and other files" } else { "" };
        let note = IncidentNote {
            kind: EventKind::StateUnsaved,
            summary: "could not save the state for the next start".to_owned(),
            cause: format!(
                "Could not write {}{others}: {error}. Recent changes would be lost in a restart. Free some disk space or \
                 make the directory writable, and pgbalancer saves them by itself.",
                path.display()
            ),
            started_at_millis: earlier.map_or(now, |note| note.started_at_millis),
            ..IncidentNote::default()
        };
        self.unsaved.incident = Some(note.clone());
        Some(note)
    }

    /// Returns the error for each outdated file, whichever process writes it.
    fn write_failures(&self) -> BTreeMap<PathBuf, String> {
        let mut failures = self.file_writer.failures();
        failures.extend(self.unsaved.child_failures.clone());
        failures
    }
}
