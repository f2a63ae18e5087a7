//! The pid file, and the proof that the process in it is this service.
//!
//! A crash leaves the file behind, and any other process may get that number later. So the supervisor locks the file for as
//! long as it runs, and the kernel tells a command which process holds the lock.
//!
//! pgpool-II takes no lock. It writes a decimal number and a NUL byte, with mode 0600. We add a second NUL byte, which means
//! "valid only while locked", and which pgpool-II and init scripts ignore. For a file without that mark, the process must have
//! the name of pgpool-II, and must have been running when the file was written.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::sys::file::Draft;
use base::sys::process::{self, ProcessId, is_alive, own_id};
use base::sys::signals::Number;
use base::sys::{file_lock, other_process};

/// Follows the number in a file that its process has locked.
const LOCK_MARK: &str = "\0\0";

/// Some file systems round the time of a file down by this much.
const TIME_TOLERANCE: Duration = Duration::from_secs(2);

/// Pid file of the supervisor.
///
/// The supervisor must not read its own file after writing it, because closing the file would end the lock.
#[derive(Debug)]
pub struct PidFile {
    path: PathBuf,
    /// Keeps the lock, if this process has written the file.
    locked: Option<Draft>,
}

/// State of the pid file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PidFileState {
    /// There is no file.
    Nothing,
    /// The file cannot be read, or has no process id.
    Unreadable,
    /// The service that had this process id has ended. Another process may have the id now.
    Stale(ProcessId),
    /// The service is running with this process id.
    Running(ProcessId),
}

impl PidFile {
    /// `name` is `pid_file_name`; a relative one counts from the directory of the configuration file.
    pub fn new(name: &str, config_path: &Path) -> PidFile {
        PidFile::at(config_path.parent().unwrap_or(Path::new("/")).join(name))
    }

    /// Names the file by its path.
    pub fn at(path: PathBuf) -> PidFile {
        PidFile { path, locked: None }
    }

    /// Reads the process id without any proof. Use [`Self::check`] unless the file is known to be from the running service.
    pub fn read(&self) -> Option<ProcessId> {
        parse(&fs::read_to_string(&self.path).ok()?)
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

    /// Checks whether the process that has written the file is still running.
    pub fn check(&self) -> PidFileState {
        let Ok(mut file) = File::open(&self.path) else {
            return if self.path.exists() { PidFileState::Unreadable } else { PidFileState::Nothing };
        };
        let mut text = String::new();
        let Some(pid) = file.read_to_string(&mut text).ok().and_then(|_| parse(&text)) else {
            return PidFileState::Unreadable;
        };
        let is_running = if text.ends_with(LOCK_MARK) {
            file_lock::holder(&file) == Some(pid)
        } else {
            is_written_by_pgpool(pid, &file)
        };
        if is_running { PidFileState::Running(pid) } else { PidFileState::Stale(pid) }
    }

    /// Writes the id of this process, and keeps the file locked.
    pub(super) fn write(&mut self) -> io::Result<()> {
        let draft = Draft::create(&self.path, 0o600)?;
        file_lock::lock(draft.file())?;
        publish(&draft, own_id())?;
        self.locked = Some(draft);
        Ok(())
    }

    /// Detaches from the terminal, and returns in the new process.
    ///
    /// The parent writes the file before it exits, because scripts look for the file at once. Only the parent can still report
    /// an error, so it calls `on_failure` and exits with the result.
    pub(super) fn write_as_daemon(&mut self, on_failure: impl FnOnce(io::Error) -> u8) -> io::Result<()> {
        let draft = Draft::create(&self.path, 0o600)?;
        // The child closes the pipe when it has the lock. Until then, the file would look stale.
        let (mut reader, writer) = io::pipe()?;
        let mut writer = Some(writer);
        process::daemonise(|child| {
            writer.take();
            let written = reader.read_to_end(&mut Vec::new()).and_then(|_| {
                if file_lock::holder(draft.file()) == Some(child) {
                    publish(&draft, child)
                } else {
                    Err(io::Error::other("the new process could not lock the file"))
                }
            });
            let Err(error) = written else { return 0 };
            // It may have ended already.
            let _ = process::send_signal(child, Number::SIGKILL);
            i32::from(on_failure(error))
        })?;
        file_lock::lock(draft.file())?;
        self.locked = Some(draft);
        Ok(())
    }

    /// Path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

fn parse(text: &str) -> Option<ProcessId> {
    text.split('\0').next()?.trim().parse().ok().filter(|pid| *pid > 0)
}

fn publish(draft: &Draft, pid: ProcessId) -> io::Result<()> {
    draft.publish(format!("{pid}{LOCK_MARK}").as_bytes())
}

/// True if the process is a pgpool-II that has written this file. A process that got the id after the writer's end is
/// younger than the file.
fn is_written_by_pgpool(pid: ProcessId, file: &File) -> bool {
    let written = file.metadata().and_then(|about| about.modified());
    let (Some((name, started)), Ok(written)) = (other_process::name_and_start(pid), written) else {
        return false;
    };
    // In a container the supervisor gets the same process id at each start.
    pid != own_id() && is_alive(pid) && name.starts_with("pgpool") && started <= written + TIME_TOLERANCE
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn pid_file_has_a_format_that_pgpool_reads() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = PidFile::new("run.pid", &dir.path().join("pgbalancer.conf"));
        assert_eq!(file.check(), PidFileState::Nothing);
        file.write().unwrap();
        assert_eq!(fs::read_to_string(file.path()).unwrap(), format!("{}\0\0", own_id()));
        assert_eq!(fs::metadata(file.path()).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(file.read(), Some(own_id()));
        file.remove();
        assert_eq!(file.check(), PidFileState::Nothing);
    }

    #[test]
    fn pid_file_without_proof_is_not_running() {
        let dir = tempfile::tempdir().unwrap();
        let file = PidFile::new(dir.path().join("x.pid").to_str().unwrap(), Path::new("/etc/p.conf"));
        for (content, found) in [
            ("1\0\0".to_owned(), PidFileState::Stale(1)),
            ("1\0".to_owned(), PidFileState::Stale(1)),
            ("1\n".to_owned(), PidFileState::Stale(1)),
            (format!("{}\0", own_id()), PidFileState::Stale(own_id())),
            ("0\0".to_owned(), PidFileState::Unreadable),
            ("-1\0".to_owned(), PidFileState::Unreadable),
            ("what\0".to_owned(), PidFileState::Unreadable),
            (String::new(), PidFileState::Unreadable),
        ] {
            fs::write(file.path(), &content).unwrap();
            assert_eq!(file.check(), found, "{content:?}");
        }
    }
}
