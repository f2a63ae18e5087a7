//! Log pipe that never blocks its writers, redirection of output to it, and a shared counter.

use std::io;
use std::num::NonZeroUsize;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::AtomicU64;

use nix::fcntl::{FcntlArg, OFlag, fcntl, open};
use nix::sys::mman::{MapFlags, ProtFlags, mmap_anonymous};
use nix::sys::stat::{Mode, SFlag, fstat};
use nix::unistd::{dup2_stderr, dup2_stdout};

/// Writes up to this size are atomic: complete or refused, and never mixed with others.
pub(crate) const MAX_ATOMIC_WRITE: usize = libc::PIPE_BUF;

/// Wanted capacity: a burst of some thousand lines. The kernel refuses more to ordinary users.
#[cfg(target_os = "linux")]
const ROOM: i32 = 1 << 20;

/// Creates a pipe and returns its read end and write end. Both are non-blocking and closed on exec.
///
/// # Errors
/// No descriptor is available.
pub fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let (read, write) = output_pipe()?;
    fcntl(&write, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    enlarge(&write);
    Ok((read, write))
}

/// Creates a pipe of which only the read end is non-blocking, because scripts do not expect that a write fails.
pub(super) fn output_pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let (read, write) = io::pipe()?;
    fcntl(&read, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok((read.into(), write.into()))
}

fn enlarge(_pipe: &OwnedFd) {
    // If the kernel refuses, the pipe keeps its default size, which is enough for a quiet log.
    #[cfg(target_os = "linux")]
    let _ = fcntl(_pipe, FcntlArg::F_SETPIPE_SZ(ROOM));
}

/// Returns a non-blocking descriptor of standard error if it is a pipe or a socket.
///
/// The reader may be slow and must not block the writer.
pub(crate) fn nonblocking_stderr() -> Option<OwnedFd> {
    let stderr = io::stderr();
    let kind = SFlag::from_bits_truncate(fstat(&stderr).ok()?.st_mode) & SFlag::S_IFMT;
    if kind != SFlag::S_IFIFO && kind != SFlag::S_IFSOCK {
        return None;
    }
    // Opened again, standard error has its own flags. This fails for sockets, and may be forbidden by the
    // owner of the pipe. Then the flag changes for all processes that share the descriptor.
    let flags = OFlag::O_WRONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let own = open("/proc/self/fd/2", flags, Mode::empty()).ok();
    let fd = own.or_else(|| {
        let fd = keep_stderr().ok()?;
        let flags = OFlag::from_bits_retain(fcntl(&fd, FcntlArg::F_GETFL).ok()?);
        fcntl(&fd, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK)).ok().map(|_| fd)
    })?;
    enlarge(&fd);
    Some(fd)
}

/// Duplicates the descriptor of standard error, to keep it before a redirection.
///
/// # Errors
/// No descriptor is available.
pub fn keep_stderr() -> io::Result<OwnedFd> {
    io::stderr().as_fd().try_clone_to_owned()
}

/// Redirects standard output and standard error of this process and its children to `fd`.
///
/// # Errors
/// The kernel refuses to duplicate `fd`.
pub fn redirect_output(fd: impl AsFd) -> io::Result<()> {
    dup2_stdout(&fd)?;
    dup2_stderr(&fd)?;
    Ok(())
}

/// Creates a counter that this process shares with all its later children. Never freed.
///
/// # Errors
/// No memory is available.
pub fn shared_counter() -> io::Result<&'static AtomicU64> {
    let length = NonZeroUsize::MIN.saturating_add(size_of::<AtomicU64>() - 1);
    // SAFETY: a new mapping at an address that the kernel chooses does not affect existing memory.
    let area = unsafe {
        mmap_anonymous(None, length, ProtFlags::PROT_READ | ProtFlags::PROT_WRITE, MapFlags::MAP_SHARED)?
    };
    // SAFETY: the mapping is page-aligned, zeroed (a valid AtomicU64), longer than it, and never unmapped.
    // Other processes write to it through this type only.
    Ok(unsafe { area.cast::<AtomicU64>().as_ref() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::process::fork;
    use nix::sys::wait::waitpid;
    use nix::unistd::{Pid, write};
    use std::sync::atomic::Ordering;

    #[test]
    fn full_pipe_rejects_whole_writes() {
        let (_read, end) = pipe().unwrap();
        let chunk = [b'x'; MAX_ATOMIC_WRITE];
        let mut chunks = 0;
        let error = loop {
            match write(&end, &chunk) {
                Ok(written) => assert_eq!(written, MAX_ATOMIC_WRITE),
                Err(error) => break error,
            }
            chunks += 1;
        };
        assert_eq!(error, nix::errno::Errno::EAGAIN);
        assert!(chunks >= 16, "{chunks}");
    }

    #[test]
    fn counter_is_shared_with_children() {
        let counter = shared_counter().unwrap();
        let pid = fork(|| {
            counter.fetch_add(3, Ordering::Relaxed);
            0
        })
        .unwrap();
        waitpid(Pid::from_raw(pid), None).unwrap();
        assert_eq!(counter.load(Ordering::Relaxed), 3);
    }
}
