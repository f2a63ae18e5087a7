//! The memory that the program may use, and the memory of a process and of its sockets.

use std::fs::read_to_string;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::Path;
use std::sync::LazyLock;

use super::host::kibibytes;

/// Returns the lowest limit of the program's cgroup and its parents, at most the memory of the host, in bytes.
///
/// It is read only once. `None`: /proc is missing.
pub fn available_to_program() -> Option<u64> {
    static LIMIT: LazyLock<Option<u64>> = LazyLock::new(|| {
        let read = |path| read_to_string(path).unwrap_or_default();
        let host = kibibytes(&read("/proc/meminfo"), "MemTotal:").map(|size| size << 10);
        #[cfg(target_os = "macos")]
        let host = host.or_else(|| super::macos::sysctl(c"hw.memsize"));
        cgroup_limit(Path::new("/sys/fs/cgroup"), &read("/proc/self/cgroup")).into_iter().chain(host).min()
    });
    *LIMIT
}

/// Reads the limits of cgroups of version 1 and 2. In a container, `root` is the container's own group.
fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
    let of_line = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let names: &[&str] = match controllers {
            "" => &["memory.max", "memory.high"],
            _ => &["memory.limit_in_bytes"],
        };
        let folders =
            Path::new(group.trim_start_matches('/')).ancestors().map(|it| root.join(controllers).join(it));
        let files = folders.flat_map(|folder| names.iter().map(move |name| folder.join(name)));
        files.filter_map(|file| read_to_string(file).ok()?.trim().parse::<u64>().ok()).min()
    };
    groups.lines().filter_map(of_line).min()
}

/// Returns the bytes of this process that are neither files nor shared memory.
pub fn of_process() -> Option<u64> {
    #[cfg(target_os = "macos")]
    if let Some(usage) = super::macos::usage(super::process::own_id()) {
        return Some(usage.ri_phys_footprint);
    }
    let status = read_to_string("/proc/self/status").ok()?;
    Some((kibibytes(&status, "RssAnon:")? + kibibytes(&status, "VmSwap:").unwrap_or(0)) << 10)
}

/// Returns the bytes that the kernel holds for a socket: received ones, and those to send. A cgroup counts them, too.
#[cfg(target_os = "linux")]
pub(crate) fn of_socket(socket: BorrowedFd<'_>) -> Option<[usize; 2]> {
    let mut counts = [0_u32; 6];
    let mut length = size_of_val(&counts) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `counts`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            counts.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    let [received, _, in_transit, _, _, queued] = counts;
    (result == 0).then_some([received as usize, queued.max(in_transit) as usize])
}

/// Returns the bytes that the kernel holds for a socket: received ones, and those to send.
#[cfg(target_os = "macos")]
pub(crate) fn of_socket(socket: BorrowedFd<'_>) -> Option<[usize; 2]> {
    let [received, unsent] =
        [libc::SO_NREAD, libc::SO_NWRITE].map(|name| super::macos::socket_option(&socket, name));
    Some([received?, unsent?])
}

/// Lets the kernel keep little output for a TCP peer that does not read, instead of megabytes. Other sockets stay as they are.
pub fn limit_unsent_output(socket: BorrowedFd<'_>) {
    /// From <netinet/tcp.h>; the libc crate lacks it for macOS.
    const TCP_NOTSENT_LOWAT: libc::c_int = if cfg!(target_os = "macos") { 0x201 } else { 25 };
    let bytes: libc::c_int = 32 * 1024;
    let length = size_of_val(&bytes) as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes, which is the size of `bytes`.
    unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            TCP_NOTSENT_LOWAT,
            (&raw const bytes).cast(),
            length,
        );
    }
}

/// Returns all freed memory to the kernel. Does nothing except with glibc.
pub fn release_freed() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: malloc_trim takes the locks of malloc, and touches only free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_a_cgroup_and_its_parents_counts() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("a/memory.max", "500\n"),
            ("a/b/memory.max", "max\n"),
            ("a/c/memory.high", "400\n"),
            ("memory/memory.limit_in_bytes", "300\n"),
        ] {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }
        let limits = ["0::/a/b", "0::/a/c", "4:memory:/docker/x\n0::/", "0::/", ""]
            .map(|it| cgroup_limit(root.path(), it));
        assert_eq!(limits, [Some(500), Some(400), Some(300), None, None]);
    }
}
