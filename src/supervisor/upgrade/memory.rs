//! Passes the shared memory to the new program, which reports the sessions of the old ones.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use serde::{Deserialize, Serialize};

use crate::shm::{Segment, Sizes, format_id};
use crate::sys::inherited_fds;

/// Environment variable with a list of [`Description`].
pub(super) const VARIABLE: &str = "PGBALANCER_FORMER_MEMORY";

/// Memory of a segment.
pub(in crate::supervisor) struct SharedMemory {
    fd: OwnedFd,
    format: u64,
    sizes: Sizes,
}

/// Memory that a program has passed.
#[derive(Serialize, Deserialize)]
struct Description {
    fd: RawFd,
    format: u64,
    sizes: Sizes,
}

impl SharedMemory {
    /// Creates the segment of this program.
    pub(in crate::supervisor) fn create(sizes: Sizes) -> io::Result<(Segment, SharedMemory)> {
        let (segment, fd) = Segment::create_shared(sizes)?;
        Ok((segment, SharedMemory { fd, format: format_id(), sizes }))
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    /// Returns the value of `VARIABLE`.
    pub(super) fn describe(all: &[SharedMemory]) -> String {
        let describe =
            |one: &SharedMemory| Description { fd: one.fd.as_raw_fd(), format: one.format, sizes: one.sizes };
        serde_json::to_string(&all.iter().map(describe).collect::<Vec<_>>()).unwrap_or_default()
    }

    /// Takes the memory of former programs that are named in the environment.
    pub(in crate::supervisor) fn take() -> Vec<SharedMemory> {
        let Some(value) = inherited_fds::take_variable(VARIABLE) else { return Vec::new() };
        let passed: Vec<Description> = serde_json::from_str(&value.to_string_lossy()).unwrap_or_default();
        let take = |one: Description| {
            let fd = inherited_fds::take_inherited_fd(one.fd).ok()?;
            Some(SharedMemory { fd, format: one.format, sizes: one.sizes })
        };
        passed.into_iter().filter_map(take).collect()
    }

    /// Opens the segments of former programs.
    pub(in crate::supervisor) fn open(all: &[SharedMemory]) -> Vec<Segment> {
        let open = |one: &SharedMemory| match one.format == format_id() {
            true => Segment::open_former(&one.fd, one.sizes),
            false => Err(io::Error::other("its version stores them in another format")),
        };
        let log = |error: &io::Error| {
            crate::log!(Warning, "upgrade: the sessions of the old program cannot be shown: {error}");
        };
        all.iter().filter_map(|one| open(one).inspect_err(log).ok()).collect()
    }
}
