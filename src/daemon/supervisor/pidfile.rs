//! The pid file: decimal number and a NUL byte, mode 0600, as pgpool-II writes it.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base::sys::file;
use base::sys::process::{ProcessId, is_alive, own_id};

/// Pid file of the supervisor.
#[derive(Clone, Debug)]
pub struct PidFile {
    path: PathBuf,
}

/// State of the pid file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PidFileState {
    /// There is no file.
    Nothing,
    /// Its process is not running, or is this one.
    Stale,
    /// Its process is running.
    Running(ProcessId),
}

impl PidFile {
    /// `name` is `pid_file_name`; a relative one counts from the directory of the configuration file.
    pub fn new(name: &str, config_path: &Path) -> PidFile {
        PidFile { path: config_path.parent().unwrap_or(Path::new("/")).join(name) }
    }

    /// Names the file by its path.
    pub fn at(path: PathBuf) -> PidFile {
        PidFile { path }
    }

    /// Reads the process id.
    pub fn read(&self) -> Option<ProcessId> {
        let bytes = fs::read(&self.path).ok()?;
        let text = bytes.split(|byte| *byte == 0).next()?;
        std::str::from_utf8(text).ok()?.trim().parse().ok().filter(|pid| *pid > 0)
    }

    /// Inode of the file. It changes each time the file is written.
    pub fn inode(&self) -> Option<u64> {
        fs::metadata(&self.path).ok().map(|about| about.ino())
    }

    /// Removes the file.
    pub fn remove(&self) {
        // It may be gone already.
        let _ = fs::remove_file(&self.path);
    }

    /// Checks whether the process in the file is running.
    pub(super) fn check(&self) -> PidFileState {
        match self.read() {
            // In a container the supervisor gets the same process id at each start.
            Some(pid) if pid != own_id() && is_alive(pid) => PidFileState::Running(pid),
            None if !self.path.exists() => PidFileState::Nothing,
            _ => PidFileState::Stale,
        }
    }

    /// Writes the process id.
    pub(super) fn write(&self, pid: ProcessId) -> io::Result<()> {
        file::replace(&self.path, format!("{pid}\0").as_bytes(), 0o600)
    }

    /// Path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn pid_file_has_the_format_of_pgpool() {
        let dir = tempfile::tempdir().unwrap();
        let file = PidFile::new("run.pid", &dir.path().join("pgbalancer.conf"));
        assert_eq!(file.check(), PidFileState::Nothing);
        file.write(4_000_000).unwrap();
        assert_eq!(fs::read(file.path()).unwrap(), b"4000000\0");
        assert_eq!(fs::metadata(file.path()).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!((file.read(), file.check()), (Some(4_000_000), PidFileState::Stale));
        file.remove();
        assert_eq!(file.check(), PidFileState::Nothing);
    }

    #[test]
    fn pid_file_is_live_only_for_other_running_processes() {
        let dir = tempfile::tempdir().unwrap();
        let file = PidFile::new(dir.path().join("x.pid").to_str().unwrap(), Path::new("/etc/p.conf"));
        for (content, found) in [
            ("1\0".to_owned(), PidFileState::Running(1)),
            ("1\n".to_owned(), PidFileState::Running(1)),
            (format!("{}\0", own_id()), PidFileState::Stale),
            ("0\0".to_owned(), PidFileState::Stale),
            ("-1\0".to_owned(), PidFileState::Stale),
            ("what\0".to_owned(), PidFileState::Stale),
            (String::new(), PidFileState::Stale),
        ] {
            fs::write(file.path(), &content).unwrap();
            assert_eq!(file.check(), found, "{content:?}");
        }
    }
}
