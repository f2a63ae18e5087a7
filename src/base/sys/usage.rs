//! Resources that another process uses, also one that is protected from debuggers. `None`: it has ended, or the system does not tell.

#![forbid(unsafe_code)]

use std::fs;

use super::host::kibibytes;
use super::process::ProcessId;

/// Returns the CPU time of all its threads in microseconds.
#[cfg(target_os = "linux")]
pub fn cpu_micros(pid: ProcessId) -> Option<u64> {
    let time = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid)).ok()?.now().ok()?;
    Some(super::clock::micros(time.into()))
}

/// Only Linux has a clock for the CPU time of another process.
#[cfg(not(target_os = "linux"))]
pub fn cpu_micros(_: ProcessId) -> Option<u64> {
    None
}

/// Returns the CPU time of the children that it has reaped, in microseconds.
pub fn reaped_cpu_micros(pid: ProcessId) -> Option<u64> {
    /// Position of `cutime` and `cstime` behind the name, and their unit: see proc_pid_stat(5).
    const POSITION: usize = 13;
    const TICK_MICROS: u64 = 10_000;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(POSITION);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some((user + system) * TICK_MICROS)
}

/// Returns its resident memory in bytes, without files and shared memory, which all processes would count again.
pub fn memory(pid: ProcessId) -> Option<u64> {
    #[cfg(target_os = "macos")]
    if let Some(usage) = super::macos::usage(pid) {
        return Some(usage.ri_phys_footprint);
    }
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    Some(kibibytes(&status, "RssAnon:")? * 1024)
}

/// Returns the number of its descriptors. Only root may list them, but since Linux 6.2 their number is the size of the directory.
pub fn descriptors(pid: ProcessId) -> Option<u64> {
    let count = fs::metadata(format!("/proc/{pid}/fd")).ok()?.len();
    (count > 0).then_some(count)
}
