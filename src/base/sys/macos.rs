//! What only macOS needs, mostly in place of `/proc`. No test runs this file: `scripts/check-macos` compiles it.

use std::ffi::{CStr, c_int};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::errno::Errno;

use super::process::{ProcessId, own_id};

/// Reads a number of 32 or 64 bits from sysctl(3).
pub(super) fn sysctl(name: &CStr) -> Option<u64> {
    let mut value = 0_u64;
    let mut length = size_of::<u64>();
    // SAFETY: the kernel writes at most `length` bytes. All Macs are little-endian, so a shorter number stays valid.
    let result = unsafe {
        libc::sysctlbyname(name.as_ptr(), (&raw mut value).cast(), &raw mut length, std::ptr::null_mut(), 0)
    };
    (result == 0).then_some(value)
}

/// Returns the resource usage of a process of this user, also of a zombie.
pub(super) fn usage(pid: ProcessId) -> Option<libc::rusage_info_v0> {
    let mut info = MaybeUninit::<libc::rusage_info_v0>::zeroed();
    // SAFETY: the flavour names the type of the buffer, which consists of integers.
    unsafe {
        (libc::proc_pid_rusage(pid, libc::RUSAGE_INFO_V0, info.as_mut_ptr().cast()) == 0)
            .then(|| info.assume_init())
    }
}

/// Returns the name of the program of a process of this user, and the time of its start.
pub(super) fn name_and_start(pid: ProcessId) -> Option<(String, SystemTime)> {
    let mut info = MaybeUninit::<libc::proc_bsdinfo>::zeroed();
    let size = size_of::<libc::proc_bsdinfo>() as c_int;
    // SAFETY: the flavour names the type of the buffer, which consists of integers.
    let info = unsafe {
        (libc::proc_pidinfo(pid, libc::PROC_PIDTBSDINFO, 0, info.as_mut_ptr().cast(), size) == size)
            .then(|| info.assume_init())
    }?;
    let name =
        info.pbi_comm.iter().take_while(|byte| **byte != 0).map(|byte| char::from(byte.cast_unsigned()));
    Some((name.collect(), UNIX_EPOCH + Duration::from_secs(info.pbi_start_tvsec)))
}

/// Ends this process soon after it exceeds `bytes`. `RLIMIT_DATA` cannot be set below the gigabytes that malloc reserves.
pub(super) fn limit_memory(bytes: u64) -> io::Result<()> {
    static LIMIT: AtomicU64 = AtomicU64::new(0);
    if LIMIT.swap(bytes.max(1), Relaxed) != 0 {
        return Ok(());
    }
    super::backend::spawn_small_thread("memory", || {
        while usage(own_id()).is_none_or(|it| it.ri_phys_footprint <= LIMIT.load(Relaxed)) {
            std::thread::sleep(Duration::from_millis(20));
        }
        super::process::exit_now(1);
    })
}

/// Reads an option of the level `SOL_SOCKET` that is an `int`.
pub(super) fn socket_option(socket: &impl AsRawFd, name: c_int) -> Option<usize> {
    let mut value: c_int = 0;
    let mut length = size_of::<c_int>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `value`.
    let result = unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, name, (&raw mut value).cast(), &raw mut length)
    };
    Errno::result(result).ok().and_then(|_| value.try_into().ok())
}

/// Lets a non-blocking write of up to `bytes` fail, unless all of it fits.
pub(super) fn forbid_partial_writes(socket: &impl AsRawFd, bytes: usize) -> io::Result<()> {
    let value = c_int::try_from(bytes).unwrap_or(c_int::MAX);
    let length = size_of::<c_int>() as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes, which is the size of `value`.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_SNDLOWAT,
            (&raw const value).cast(),
            length,
        )
    };
    Ok(Errno::result(result).map(drop)?)
}

/// Returns the groups of a user; empty if there are more than 1,024.
pub(super) fn groups_of(name: &CStr, group: u32) -> Vec<u32> {
    let mut groups = vec![0_u32; 1024];
    let mut count = 1024;
    // SAFETY: the buffer has room for `count` numbers.
    let result = unsafe {
        libc::getgrouplist(name.as_ptr(), group.cast_signed(), groups.as_mut_ptr().cast(), &raw mut count)
    };
    groups.truncate(if result < 0 { 0 } else { count.unsigned_abs() as usize });
    groups
}
