//! Resource limits.

use std::io;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Raises the limit of open files to the hard limit and returns it: a worker has thousands of sockets.
///
/// # Errors
/// The kernel refuses the limit.
pub fn raise_open_files() -> io::Result<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    // macOS refuses its own hard limit, which is "unlimited".
    #[cfg(target_os = "macos")]
    let hard = hard.min(super::macos::sysctl(c"kern.maxfilesperproc").unwrap_or(soft));
    if soft < hard {
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    }
    Ok(hard)
}

/// Returns the number of descriptors that this process may have.
pub fn open_files() -> usize {
    getrlimit(Resource::RLIMIT_NOFILE)
        .ok()
        .and_then(|(soft, _)| usize::try_from(soft).ok())
        .unwrap_or(usize::MAX)
}

/// Lets the stack of the main thread grow to the usual 8 MiB, if the soft limit is lower: the SQL grammar recurses.
pub fn ensure_usual_stack() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_STACK) {
        // Cannot fail up to the hard limit.
        let _ = setrlimit(Resource::RLIMIT_STACK, soft.max(8 << 20).min(hard), hard);
    }
}

/// Lets allocations of this process fail beyond a total of `bytes`.
///
/// # Errors
/// The kernel refuses the limit.
pub fn limit_memory(bytes: u64) -> io::Result<()> {
    cfg_select! {
        target_os = "macos" => { super::macos::limit_memory(bytes) }
        _ => {
            let (_, hard) = getrlimit(Resource::RLIMIT_DATA)?;
            Ok(setrlimit(Resource::RLIMIT_DATA, bytes.min(hard), hard)?)
        }
    }
}

/// Asks the kernel to kill this process first if memory runs out. Does nothing without a writable /proc.
pub fn prefer_for_oom_kill() {
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
}

/// Makes malloc keep up to `bytes` of freed memory for reuse. Does nothing except with glibc.
///
/// Large buffers of bulk data are then not requested from the kernel, and cleared by it, each time.
pub fn keep_freed_memory(bytes: u32) {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: mallopt changes settings of malloc and takes any value; it returns zero for those it cannot
    // use.
    unsafe {
        libc::mallopt(libc::M_TRIM_THRESHOLD, i32::try_from(bytes).unwrap_or(i32::MAX));
    }
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    let _ = bytes;
}
