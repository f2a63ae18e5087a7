//! Watches a descriptor in a tokio runtime.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Watches a duplicate of `fd` until it is readable.
///
/// The owner of `fd` reads from it, until nothing is left.
///
/// Must be called within a runtime.
///
/// # Errors
/// No descriptor is available, or `fd` cannot be polled.
pub fn watch(fd: &impl AsFd) -> io::Result<AsyncFd<OwnedFd>> {
    let own = fd.as_fd().try_clone_to_owned()?;
    // SAFETY: an `OwnedFd` is open until it is dropped, which the `AsyncFd` does after it has ended the
    // watch, and its number never changes.
    unsafe { AsyncFd::register_with_interest(own, Interest::READABLE) }.map_err(io::Error::from)
}
