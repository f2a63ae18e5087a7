//! The files in `work_dir` that keep the state for the next start.
//!
//! Other parts pass in the content of their files. This part decides whether this program may write them, writes them without
//! waiting for a slow disk, and repeats the writes that fail.
//!
//! # Example
//!
//! An operator detaches a node while the disk is full.
//!
//! 1. [`WorkDir::save_status`] has the status file written by a short-lived process (`file_writer.rs`), which fails.
//! 2. [`WorkDir::confirm_save`] turns the answer to the operator into `Answer::NotSaved`. The node stays detached.
//! 3. [`WorkDir::watch_unsaved_state`] repeats the write every few seconds, and reports an incident until it succeeds
//!    (`unsaved_state.rs`).
//!
//! `status_file.rs` and `scram_salts.rs` have the formats of two files.

mod file_writer;
mod scram_salts;
mod status_file;
mod unsaved_state;

use std::io;
use std::path::Path;

use super::upgrade::{Duty, Upgrade};
use admin::incident::{SavedEvents, SilentGroup};
use base::net::inbox::{ClusterFile, Inboxes};
use base::stored;
use base::sys::process::ProcessId;
use base::sys::state_file;
use cluster::failover::NodeStates;
use file_writer::FileWriter;
use state::config::{Config, MAIN_CLUSTER, WorkFile};
use unsaved_state::UnsavedState;

pub(super) use file_writer::FileUpdate;
pub(super) use scram_salts::secret as load_salt_secret;
pub(super) use status_file::load as load_status;
pub(super) use unsaved_state::files_of;

/// Bytes of the file of events that are read. Full rings need less than half.
const MAX_FILE_SIZE: u64 = 8 << 20;

/// The writes that are running, waiting or have failed.
#[derive(Default)]
pub(super) struct WorkDir {
    file_writer: FileWriter,
    unsaved: UnsavedState,
}

impl WorkDir {
    /// Replaces a file, unless the other program of an upgrade is in service and writes it. Returns false in that case.
    pub(super) fn save(&self, update: FileUpdate, upgrade: &Upgrade) -> bool {
        let is_own = upgrade.has(Duty::StateFiles);
        if is_own {
            self.file_writer.replace(update);
        }
        is_own
    }

    /// Replaces a file that each program of an upgrade may write.
    pub(super) fn replace(&self, update: FileUpdate) {
        self.file_writer.replace(update);
    }

    /// Saves which nodes are down.
    pub(super) fn save_status(&self, states: NodeStates, config: &Config, upgrade: &Upgrade) {
        for update in status_file::updates(config, states.nodes) {
            self.save(update, upgrade);
        }
    }

    /// Describes a silent gateway to the other clusters of the service, since it affects them all.
    pub(super) fn save_gateway_silence(&self, gateway: &SilentGroup) {
        if let Some(inboxes) = Inboxes::get()
            && let Ok(text) = serde_json::to_string(gateway)
        {
            let path = inboxes.path(MAIN_CLUSTER, ClusterFile::Silence);
            self.replace(FileUpdate {
                path,
                content: text.into_bytes(),
                mode: 0o600,
                label: "report on the gateway",
            });
        }
    }

    /// Continues with the waiting writes; called once per loop.
    pub(super) fn poll(&self) {
        self.file_writer.poll();
    }

    /// Notes the end of a child, which may have been a writing process.
    pub(super) fn reaped(&self, pid: ProcessId) {
        self.file_writer.reaped(pid);
    }

    /// Completes the writes or gives them up, before another program uses the files. Failed writes get a last attempt, unless
    /// that program runs already.
    pub(super) fn finish(&self, upgrade: &Upgrade) {
        if upgrade.has(Duty::StateFiles) {
            self.file_writer.retry_failed();
        }
        self.file_writer.finish();
    }
}

/// Reads the events of the last run. An unusable file does not prevent the start.
pub(super) fn load_events(directory: &Path, config: &Config) -> SavedEvents {
    let path = directory.join(WorkFile::Events(config.port).name());
    let saved = state_file::read(&path, MAX_FILE_SIZE).and_then(|json| stored::from_json(&json));
    saved.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            base::log!(Warning, "could not read the earlier events in {}: {error}", path.display());
        }
        SavedEvents::default()
    })
}
