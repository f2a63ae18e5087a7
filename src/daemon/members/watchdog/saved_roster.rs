//! Copy of the record of the members in `work_dir`, for a restart while the store is down.
//!
//! It must never be older than the term that the member has confirmed. It needs no `fsync`: a reboot changes the ID of the instance.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use admin::ipc::message::ToSupervisor;
use base::stored;
use base::sys::state_file;
use cluster::watchdog::lease::Roster;
use state::config::{Config, WorkFile};

/// More bytes than the record of the largest cluster has.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// The file with the copy.
pub(super) struct SavedRoster {
    path: PathBuf,
    /// True if the last write has failed, so that the next answer of the store must be saved even if it is unchanged.
    pub(super) has_failed: bool,
}

impl SavedRoster {
    pub(super) fn configured(config: &Config) -> SavedRoster {
        SavedRoster { path: config.work_file(WorkFile::Members(config.port)), has_failed: false }
    }

    /// Ignores a file that another user can write, and one that could not have been replaced.
    pub(super) fn load(&self) -> Option<Roster> {
        let roster = stored::from_json(&state_file::read(&self.path, MAX_FILE_BYTES).ok()?).ok()?;
        self.write(&roster).ok().map(|()| roster)
    }

    /// Errors are only reported, because only the next start needs the file.
    pub(super) fn save(&mut self, roster: &Roster, supervisor: &ToSupervisor) {
        let error = self.write(roster).err().map(|error| error.to_string());
        if let Some(error) = &error
            && !self.has_failed
        {
            base::log!(Warning, "could not write {}: {error}", self.path.display());
        }
        self.has_failed = error.is_some();
        supervisor.report_write(&self.path, error);
    }

    fn write(&self, roster: &Roster) -> io::Result<()> {
        self.remove();
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&self.path)?;
        file.write_all(&serde_json::to_vec(roster)?)
    }

    pub(super) fn remove(&self) {
        // `load` ignores a file that cannot be removed.
        let _ = fs::remove_file(&self.path);
    }
}
