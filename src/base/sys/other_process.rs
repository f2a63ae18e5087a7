//! Facts about a process that is no part of pgbalancer, from `/proc`.

#![forbid(unsafe_code)]

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::sys::signal::kill;
use nix::unistd::Pid;

use super::process::ProcessId;

/// Where Linux describes each process. Other systems, also those of the servers, may lack it.
pub const PROCESS_DIRECTORY: &str = "/proc/";

/// True if a process of this user has this working directory, or hides which one it has.
pub fn may_run_in(pid: ProcessId, directory: &Path) -> bool {
    match fs::read_link(format!("/proc/{pid}/cwd")) {
        Ok(found) => found == directory,
        Err(error) if error.kind() == ErrorKind::NotFound && Path::new("/proc/self").exists() => false,
        Err(_) => kill(Pid::from_raw(pid), None).is_ok(),
    }
}

/// Returns the name of the program of a process, and the time of its start. The name may be cut after 15 bytes.
#[cfg(target_os = "macos")]
pub fn name_and_start(pid: ProcessId) -> Option<(String, SystemTime)> {
    super::macos::name_and_start(pid)
}

/// Returns the name of the program of a process, and the time of its start. The name may be cut after 15 bytes.
///
/// Linux only knows the age of a process, so the result moves when the clock is set. The link `exe` would tell more than the
/// name, but only root can read it for a process that protects its memory, as the supervisor does.
#[cfg(not(target_os = "macos"))]
pub fn name_and_start(pid: ProcessId) -> Option<(String, SystemTime)> {
    use nix::time::{ClockId, clock_gettime};
    use std::time::Duration;

    // See proc_pid_stat(5).
    const FIELDS_BEFORE_START: usize = 19;
    const TICK_MILLIS: u64 = 10;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
    let ticks: u64 = fields.split_whitespace().nth(FIELDS_BEFORE_START)?.parse().ok()?;
    let now = SystemTime::now();
    let uptime = Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME).ok()?);
    let age = uptime.saturating_sub(Duration::from_millis(ticks.saturating_mul(TICK_MILLIS)));
    Some((name.to_owned(), now.checked_sub(age)?))
}

/// Returns the systemd service that contains the process.
pub fn service(pid: ProcessId) -> Option<String> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    groups.rsplit(['/', '\n']).find(|name| name.ends_with(".service")).map(str::to_owned)
}

/// Returns the file that gets its standard error.
pub fn error_file(pid: ProcessId) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/fd/2")).ok().filter(|path| path.is_file())
}

/// Returns the children of a process without threads whose program file was replaced since their start.
pub fn outdated_children(pid: ProcessId) -> Vec<ProcessId> {
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    let is_outdated = |child: &ProcessId| {
        fs::read_link(format!("/proc/{child}/exe"))
            .is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)"))
    };
    children.split_whitespace().filter_map(|child| child.parse().ok()).filter(is_outdated).collect()
}
