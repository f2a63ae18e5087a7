//! POSIX record locks on whole files. Unlike flock(2), they tell which process holds them, and children do not inherit them.
#![forbid(unsafe_code)]

use std::fs::File;
use std::io;

use nix::fcntl::{FcntlArg, fcntl};

use super::process::ProcessId;

const WHOLE_FILE: libc::flock =
    libc::flock { l_type: libc::F_WRLCK as _, l_whence: libc::SEEK_SET as _, l_start: 0, l_len: 0, l_pid: 0 };

/// Locks a file that is open for writing. The lock ends when this process closes **any** descriptor of that file.
///
/// # Errors
/// Another process holds a lock, or the file system has no locks.
pub fn lock(file: &File) -> io::Result<()> {
    fcntl(file, FcntlArg::F_SETLK(&WHOLE_FILE))?;
    Ok(())
}

/// Returns the other process that has locked the file.
pub fn holder(file: &File) -> Option<ProcessId> {
    let mut found = WHOLE_FILE;
    fcntl(file, FcntlArg::F_GETLK(&mut found)).ok()?;
    // Without a lock, the kernel leaves the 0 in place.
    Some(found.l_pid).filter(|pid| *pid > 0)
}
