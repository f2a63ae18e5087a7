//! poll(2) for processes with a handful of descriptors.
#![forbid(unsafe_code)]

use std::io;
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// Waits until a descriptor is readable or closed, at most for `limit`.
///
/// Returns which descriptors are readable.
///
/// # Errors
/// poll(2) fails for another reason than a signal.
pub fn readable<const N: usize>(fds: [BorrowedFd<'_>; N], limit: Option<Duration>) -> io::Result<[bool; N]> {
    wait(fds, PollFlags::POLLIN, limit)
}

/// Waits until a descriptor is writable or has failed. Returns false after `limit`.
///
/// # Errors
/// poll(2) fails for another reason than a signal.
pub fn writable(fd: BorrowedFd<'_>, limit: Duration) -> io::Result<bool> {
    Ok(wait([fd], PollFlags::POLLOUT, Some(limit))? == [true])
}

fn wait<const N: usize>(
    fds: [BorrowedFd<'_>; N],
    event: PollFlags,
    limit: Option<Duration>,
) -> io::Result<[bool; N]> {
    // Rounded up, because waking up a fraction of a millisecond early would cause a busy loop.
    let rounded = |limit: Duration| limit.saturating_add(Duration::from_millis(1));
    let timeout = match limit {
        Some(limit) => PollTimeout::try_from(rounded(limit)).unwrap_or(PollTimeout::MAX),
        None => PollTimeout::NONE,
    };
    let mut polled = fds.map(|fd| PollFd::new(fd, event));
    let begun = Instant::now();
    match poll(&mut polled, timeout) {
        Ok(_) => Ok(polled.map(|fd| fd.any().unwrap_or(false))),
        Err(Errno::EINTR) => wait(fds, event, limit.map(|limit| limit.saturating_sub(begun.elapsed()))),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::fd::AsFd;

    #[test]
    fn readable_descriptors_are_reported_within_the_limit() {
        let (first, _quiet) = io::pipe().unwrap();
        let (second, mut writer) = io::pipe().unwrap();
        let begun = Instant::now();
        let limit = Duration::from_millis(20);
        assert_eq!(readable([first.as_fd(), second.as_fd()], Some(limit)).unwrap(), [false; 2]);
        assert!(begun.elapsed() >= limit);
        writer.write_all(&[0]).unwrap();
        assert_eq!(readable([first.as_fd(), second.as_fd()], None).unwrap(), [false, true]);
    }
}
