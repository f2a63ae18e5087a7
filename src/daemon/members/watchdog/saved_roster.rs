//! Copy of the record of the members in `work_dir`, for a restart while the store is down.
//!
//! It must never be older than the term that the member has confirmed. It needs no `fsync`: a reboot changes the ID of the instance.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use base::sys::state_file;
use cluster::watchdog::lease::Roster;
use state::config::{Config, WorkFile};

/// Path of the copy.
pub(super) struct SavedRoster(PathBuf);

impl SavedRoster {
    pub(super) fn configured(config: &Config) -> SavedRoster {
        SavedRoster(config.work_file(WorkFile::Members(config.port)))
    }

    /// Ignores a file that another user can write, and one that could not have been replaced.
    pub(super) fn load(&self) -> Option<Roster> {
        let file = state_file::open(&self.0, File::options().read(true)).ok()?;
        let roster = serde_json::from_reader(BufReader::new(file)).ok()?;
        self.write(&roster).ok().map(|()| roster)
    }

    /// Errors are only logged, because only the next start needs the file.
    pub(super) fn save(&self, roster: &Roster) {
        if let Err(error) = self.write(roster) {
            base::log!(Warning, "could not write {}: {error}", self.0.display());
        }
    }

    fn write(&self, roster: &Roster) -> io::Result<()> {
        self.remove();
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&self.0)?;
        file.write_all(&serde_json::to_vec(roster)?)
    }

    pub(super) fn remove(&self) {
        // `load` ignores a file that cannot be removed.
        let _ = fs::remove_file(&self.0);
    }
}
