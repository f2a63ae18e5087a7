//! Segments of the programs before an upgrade, which still have sessions. Workers there have the numbers after
//! those of this program, so that reports need no other code for them.
#![forbid(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use nix::sys::memfd::{MFdFlags, memfd_create};

use super::layout::{self, Layout, Sizes};
use super::segment::{Segment, map};

impl Segment {
    /// As `create`, in memory that another program can open through the returned descriptor.
    ///
    /// # Errors
    /// The sizes are too large, or no memory or descriptor is available.
    pub fn create_shared(sizes: Sizes) -> io::Result<(Segment, OwnedFd)> {
        let layout = Layout::new(sizes).ok_or(io::ErrorKind::OutOfMemory)?;
        let file = File::from(memfd_create(c"pgbalancer", MFdFlags::MFD_CLOEXEC)?);
        file.set_len(bytes(&layout)?)?;
        let fd = OwnedFd::from(file);
        Ok((Segment::begin_at(map(layout.total, Some(&fd), true)?, layout, sizes), fd))
    }

    /// Opens the segment of a former program for reading.
    ///
    /// # Errors
    /// The memory is smaller than `sizes` say.
    pub fn open_former(fd: &OwnedFd, sizes: Sizes) -> io::Result<Segment> {
        let layout = Layout::new(sizes).ok_or(io::ErrorKind::InvalidData)?;
        if File::from(fd.try_clone()?).metadata()?.len() < bytes(&layout)? {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(Segment { words: map(layout.total, Some(fd), false)?, layout, sizes, former: &[] })
    }

    /// Adds the segments of former programs. Must be called before the first fork.
    pub fn with_former(self, former: Vec<Segment>) -> Segment {
        Segment { former: former.leak(), ..self }
    }

    /// Records that the former programs have ended. Only for the supervisor.
    pub fn forget_former(&self) {
        self.store(Some(layout::FORMER_ENDED), 1);
    }

    /// Records the process that is to replace this program. Only for the supervisor.
    pub fn set_successor(&self, pid: Option<i32>) {
        self.store(Some(layout::SUCCESSOR), pid.map_or(0, |pid| pid.unsigned_abs().into()));
    }

    /// Returns the process that is to replace this program, or that has replaced it.
    pub fn successor(&self) -> Option<i32> {
        i32::try_from(self.load(Some(layout::SUCCESSOR))).ok().filter(|pid| *pid != 0)
    }

    /// Number of workers, including those of former programs.
    pub fn all_workers(&self) -> usize {
        self.sizes().workers
            + self.running_former().iter().map(|former| former.sizes().workers).sum::<usize>()
    }

    /// Number of rows of each kind in the segment that has this worker.
    pub fn sizes_of(&self, worker: usize) -> Sizes {
        self.place_of(worker).0.sizes()
    }

    /// Returns the segment that has a worker, and the number of the worker there.
    pub(super) fn place_of(&self, worker: usize) -> (Segment, usize) {
        let Some(mut number) = worker.checked_sub(self.sizes().workers) else { return (*self, worker) };
        for former in self.running_former() {
            match number.checked_sub(former.sizes().workers) {
                Some(rest) => number = rest,
                None => return (*former, number),
            }
        }
        (*self, worker)
    }

    fn running_former(&self) -> &'static [Segment] {
        let has_ended = !self.former.is_empty() && self.load(Some(layout::FORMER_ENDED)) != 0;
        if has_ended { &[] } else { self.former }
    }
}

fn bytes(layout: &Layout) -> io::Result<u64> {
    let bytes = layout.total.checked_mul(size_of::<u64>()).and_then(|bytes| u64::try_from(bytes).ok());
    bytes.ok_or_else(|| io::ErrorKind::OutOfMemory.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::{SessionRow, SessionStatus, WorkerRow};

    #[test]
    fn former_workers_follow_those_of_the_program() {
        let sizes = |workers| Sizes { workers, sessions_per_worker: 2, nodes: 1, ..Sizes::default() };
        let (old, fd) = Segment::create_shared(sizes(3)).unwrap();
        let former = Segment::open_former(&fd, sizes(3)).unwrap();
        assert!(Segment::open_former(&fd, sizes(300_000)).is_err());
        let new = Segment::create(sizes(2)).unwrap().with_former(vec![former]);
        old.set_worker(1, &WorkerRow { pid: 7, ..WorkerRow::default() });
        let row = SessionRow { user: "ann".into(), status: SessionStatus::Idle, ..SessionRow::default() };
        old.set_session(1, 1, &row);
        assert_eq!((new.all_workers(), new.worker(3).pid, new.session(3, 1)), (5, 7, row));
        assert_eq!(new.count_sessions(|row| row.user.as_str() == "ann"), 1);
        assert_eq!((new.worker(1).pid, new.worker(9).pid), (0, 0));
        new.forget_former();
        assert_eq!((new.all_workers(), new.worker(3).pid), (2, 0));
    }
}
