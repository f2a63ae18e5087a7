//! Passes the shared memory to the new program, which reports the sessions of the old ones.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use serde::{Deserialize, Serialize};

use base::sys::inherited_fds;
use state::shm::{Directory, FormerSegment, Segment, Sizes};

/// Environment variable with a list of [`Description`].
pub(super) const VARIABLE: &str = "PGBALANCER_FORMER_MEMORY";

/// Memory of a segment.
pub(in crate::supervisor) struct SharedMemory {
    fd: OwnedFd,
    directory: Directory,
}

/// Memory that a program has passed.
#[derive(Serialize, Deserialize)]
struct Description {
    fd: RawFd,
    directory: Directory,
}

impl SharedMemory {
    /// Creates the segment of this program. Returns it with its memory, followed by that of the former programs.
    pub(in crate::supervisor) fn create(sizes: Sizes) -> io::Result<(Segment, Vec<SharedMemory>)> {
        let mut all = Vec::new();
        let mut former = Vec::new();
        if let Err(error) = SharedMemory::open_former(&mut all, &mut former) {
            base::log!(Warning, "upgrade: could not open the shared memory of the old program: {error}");
            former.push(FormerSegment::default());
        }
        let (segment, fd) = Segment::create_shared(sizes, former)?;
        auth::pgclient::cost::count_in(segment);
        base::sys::host_addresses::keep_answers_in(segment.host_names);
        if let Some(warning) = segment.upgrade.unreadable() {
            base::log!(Warning, "upgrade: {warning}");
        }
        all.insert(0, SharedMemory { fd, directory: segment.directory().clone() });
        Ok((segment, all))
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    /// Returns the value of `VARIABLE`.
    pub(super) fn describe(all: &[SharedMemory]) -> String {
        let describe =
            |one: &SharedMemory| Description { fd: one.fd.as_raw_fd(), directory: one.directory.clone() };
        serde_json::to_string(&all.iter().map(describe).collect::<Vec<_>>()).unwrap_or_default()
    }

    /// Takes and maps the memory of the former programs that are named in the environment.
    fn open_former(all: &mut Vec<SharedMemory>, former: &mut Vec<FormerSegment>) -> io::Result<()> {
        let Some(value) = inherited_fds::take_variable(VARIABLE) else { return Ok(()) };
        for Description { fd, directory } in serde_json::from_str::<Vec<_>>(&value.to_string_lossy())? {
            all.push(SharedMemory { fd: inherited_fds::take_inherited_fd(fd)?, directory });
        }
        for one in all {
            former.push(FormerSegment::open(&one.fd, one.directory.clone())?);
        }
        Ok(())
    }
}

#[test]
fn description_of_1_5_0_keeps_each_value() {
    let sample = include_bytes!("../../../../tests/data/stored/1.5.0/messages/memory.json");
    let read: Vec<Description> = base::stored::from_json(sample).unwrap();
    assert_eq!(serde_json::json!(read), serde_json::from_slice::<serde_json::Value>(sample).unwrap());
}
