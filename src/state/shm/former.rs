//! Reads the segments of the programs before an upgrade, which still have sessions.
//!
//! Two releases rarely have the same layout: each new word moves all regions behind it. So the old program passes a
//! [`Directory`] with its memory. It has the name, version and start of each [`Versioned`] region, and the [`Sizes`] of the
//! tables. The new program looks up each region by its name, and declares it at that start if the versions are equal.
//! No other region matters, and the memory is mapped read-only.
//!
//! For example, release 2 adds a counter to the nodes and a field to `PoolRow`, so `connections` gets version 2. After an
//! upgrade from release 1 it still shows the old workers and sessions. The old connections are missing, and
//! [`UpgradeRegion::unreadable`] says so until the old program has ended.
//!
//! Former workers have the numbers after those of this program, so that reports need no other code for them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::AtomicU64;

use serde::{Deserialize, Serialize};

use super::connections::ConnectionTables;
use super::memory_use::MemoryTable;
use super::region::{Allocator, Word, region};
use super::segment::{Sizes, map};
use super::sessions::SessionTables;
use super::workers::WorkerTable;

/// A region that the next program reads. It consists of tables, which are empty if the region cannot be read.
pub(super) trait Versioned: Copy + 'static {
    /// Name in the directory and in messages.
    const NAME: &str;
    /// Must increase with each change of the layout or of its meaning. A test in this file notices changes of the layout.
    const VERSION: u32;
    const DECLARE: fn(&mut Allocator) -> Self;
}

/// Tells another program where the versioned regions of a segment are. All releases must understand its JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Directory {
    pub(super) sizes: Sizes,
    regions: BTreeMap<String, Location>,
}

impl Directory {
    pub(super) fn new(sizes: Sizes) -> Directory {
        Directory { sizes, regions: BTreeMap::new() }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Location {
    version: u32,
    /// Number of the first word.
    start: usize,
}

/// The segment of a former program. The default stands for one that could not be opened.
#[derive(Default)]
pub struct FormerSegment {
    words: &'static [AtomicU64],
    directory: Directory,
}

impl FormerSegment {
    /// Maps the memory for reading.
    ///
    /// # Errors
    /// The descriptor does not refer to a segment.
    pub fn open(fd: &OwnedFd, directory: Directory) -> io::Result<FormerSegment> {
        let bytes = File::from(fd.try_clone()?).metadata()?.len();
        let words = usize::try_from(bytes).map_err(io::Error::other)? / size_of::<AtomicU64>();
        Ok(FormerSegment { words: map(words, Some(fd), false)?, directory })
    }

    /// Returns a region; `None` if it is missing, has another version, or does not fit into the memory.
    fn region<R: Versioned>(&self) -> Option<R> {
        let location = self.directory.regions.get(R::NAME).filter(|it| it.version == R::VERSION)?;
        let mut memory = Allocator::new(self.words, location.start, self.directory.sizes);
        let region = R::DECLARE(&mut memory);
        (memory.position <= self.words.len()).then_some(region)
    }
}

region! {
    /// The other programs of an upgrade. Written by the supervisor.
    pub struct UpgradeRegion(_, former: &'static [FormerSegment]) {
        have_former_ended: &'static Word<bool>,
        /// Process ID of the program that an upgrade has started; 0: none.
        successor: &'static Word<i32>,
        has_other_program: &'static Word<bool>,
        awaits_takeover: &'static Word<bool>,
    }
}

impl UpgradeRegion {
    /// Records that the former programs have ended. Only for the supervisor.
    pub fn forget_former(&self) {
        self.have_former_ended.set(true);
    }

    /// True while an older or newer program may confirm writes, which the commit log of this one lacks.
    pub fn has_other_program(&self) -> bool {
        self.has_other_program.get()
    }

    /// Records the start or the end of such a program. Only for the supervisor.
    pub fn set_other_program(&self, is_running: bool) {
        self.has_other_program.set(is_running);
    }

    /// True in the new program of an upgrade, as long as the old one is in service.
    pub fn awaits_takeover(&self) -> bool {
        self.awaits_takeover.get()
    }

    /// Records the start or the end of that time. Only for the supervisor.
    pub fn set_awaits_takeover(&self, is_waiting: bool) {
        self.awaits_takeover.set(is_waiting);
    }

    /// Records the process that is to replace this program. Only for the supervisor.
    pub fn set_successor(&self, pid: Option<i32>) {
        self.successor.set(pid.unwrap_or(0));
    }

    /// Returns the process that is to replace this program, or that has replaced it.
    pub fn successor(&self) -> Option<i32> {
        let pid = self.successor.get();
        (pid != 0).then_some(pid)
    }

    /// Returns a warning if a former program still runs, and some of its regions cannot be read.
    pub fn unreadable(&self) -> Option<String> {
        let names = [
            self.missing::<WorkerTable>(),
            self.missing::<SessionTables>(),
            self.missing::<ConnectionTables>(),
            self.missing::<MemoryTable>(),
        ];
        let names = names.into_iter().flatten().collect::<Vec<_>>().join(", ");
        (!names.is_empty()).then(|| {
            format!(
                "could not read the shared memory of the old program ({names}): \
                 reports and limits leave these out until it has ended"
            )
        })
    }

    /// True if the number of sessions of a former program is unknown.
    pub fn has_unknown_workers(&self) -> bool {
        self.missing::<WorkerTable>().is_some()
    }

    fn missing<R: Versioned>(&self) -> Option<&'static str> {
        self.running().iter().any(|former| former.region::<R>().is_none()).then_some(R::NAME)
    }

    fn running(&self) -> &'static [FormerSegment] {
        if self.former.is_empty() || self.have_former_ended.get() { &[] } else { self.former }
    }
}

/// A versioned region of this program, and the same region of each former one.
#[derive(Clone, Copy)]
pub(super) struct WithFormer<R: 'static> {
    /// The only one that may be written.
    pub(super) own: R,
    pub(super) sizes: Sizes,
    former: &'static [R],
    upgrade: UpgradeRegion,
}

impl<R: Versioned> WithFormer<R> {
    /// Declares the region, adds it to the directory, and finds it in the former segments.
    pub(super) fn declare(memory: &mut Allocator, upgrade: UpgradeRegion) -> Self {
        memory.align();
        memory
            .directory
            .regions
            .insert(R::NAME.into(), Location { version: R::VERSION, start: memory.position });
        let empty = R::DECLARE(&mut Allocator::new(&[], 0, Sizes::default()));
        let former: Vec<R> = upgrade.former.iter().map(|it| it.region().unwrap_or(empty)).collect();
        WithFormer { own: R::DECLARE(memory), sizes: memory.directory.sizes, former: former.leak(), upgrade }
    }

    /// Number of workers, including those of former programs.
    pub(super) fn all_workers(&self) -> usize {
        self.upgrade.running().iter().fold(self.sizes.workers, |sum, it| sum + it.directory.sizes.workers)
    }

    /// Returns the region that has a worker, for reading, and the number of the worker there.
    #[inline]
    pub(super) fn find(&self, worker: usize) -> (&R, usize) {
        self.find_former(worker).map_or((&self.own, worker), |(region, _, number)| (region, number))
    }

    /// Returns the sizes of the segment that has a worker.
    pub(super) fn sizes_of(&self, worker: usize) -> Sizes {
        self.find_former(worker).map_or(self.sizes, |(_, sizes, _)| *sizes)
    }

    #[inline]
    fn find_former(&self, worker: usize) -> Option<(&R, &Sizes, usize)> {
        let mut number = worker.checked_sub(self.sizes.workers)?;
        for (region, segment) in self.former.iter().zip(self.upgrade.running()) {
            let sizes = &segment.directory.sizes;
            if number < sizes.workers {
                return Some((region, sizes, number));
            }
            number -= sizes.workers;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use sha2::{Digest, Sha256};

    use super::*;
    use crate::shm::segment::create_file;
    use crate::shm::{
        ConnectionRegion, MemoryRegion, MemoryUse, PoolRow, Segment, SessionRegion, SessionRow,
        SessionStatus, WorkerRegion, WorkerRow,
    };

    fn session() -> SessionRow {
        let mut row = SessionRow { user: "ann".into(), status: SessionStatus::Idle, ..SessionRow::default() };
        row.set_key(5, b"key");
        row
    }

    /// Returns the segment of a program that has other regions, another order and other sizes than this one.
    fn other_release() -> FormerSegment {
        let sizes =
            Sizes { workers: 3, sessions_per_worker: 5, pools_per_worker: 7, nodes: 2, ..Sizes::default() };
        let fd = create_file(20_000).unwrap();
        let memory = &mut Allocator::new(map(20_000, Some(&fd), true).unwrap(), 0, sizes);
        let unknown_region =
            |memory: &mut Allocator| memory.take::<Word>(&[77]).iter().for_each(|it| it.set(u64::MAX));
        unknown_region(memory);
        let upgrade = UpgradeRegion::declare(memory, &[]);
        let tables = WithFormer::declare(memory, upgrade);
        ConnectionRegion::declare(memory, tables).set(
            1,
            6,
            1,
            &PoolRow { backend_pid: 9, ..PoolRow::default() },
        );
        unknown_region(memory);
        let tables = WithFormer::declare(memory, upgrade);
        MemoryRegion::declare(memory, tables).set(1, MemoryUse { used: 8, largest_session: 1 });
        let tables = WithFormer::declare(memory, upgrade);
        SessionRegion::declare(memory, tables).set(1, 4, &session());
        let tables = WithFormer::declare(memory, upgrade);
        WorkerRegion::declare(memory, tables).set(1, &WorkerRow { pid: 7, ..WorkerRow::default() });
        let mut json = serde_json::to_value(&memory.directory).unwrap();
        json["regions"]["unknown"] = serde_json::json!({ "version": 3, "start": 0, "more": 1 });
        json["sizes"] = serde_json::json!({ "workers": 3, "sessions_per_worker": 5, "pools_per_worker": 7, "nodes": 2, "more": 1 });
        FormerSegment::open(&fd, serde_json::from_value(json).unwrap()).unwrap()
    }

    fn upgrade_from(former: Vec<FormerSegment>) -> Segment {
        Segment::create_shared(Sizes { workers: 2, nodes: 3, ..Sizes::default() }, former).unwrap().0
    }

    #[test]
    fn former_programs_with_another_layout_are_read() {
        let new = upgrade_from(vec![other_release(), other_release()]);
        assert_eq!((new.workers.count_with_former(), new.upgrade.unreadable()), (8, None));
        for worker in [3, 6] {
            assert_eq!((new.workers.get(worker).pid, new.sessions.get(worker, 4)), (7, session()));
            assert_eq!((new.connections.get(worker, 6, 1).backend_pid, new.memory.get(worker).used), (9, 8));
        }
        new.clear_worker(3);
        assert_eq!(new.sessions.count(|row| row.user.as_str() == "ann"), 2, "they are never written");
        assert_eq!((new.workers.get(1).pid, new.workers.get(9).pid), (0, 0));
        new.upgrade.forget_former();
        assert_eq!((new.workers.count_with_former(), new.workers.get(3).pid), (2, 0));
    }

    #[test]
    fn unreadable_region_is_reported_and_hides_no_other() {
        let changes: [fn(&mut Location); 3] =
            [|it| it.version += 1, |it| it.start = 19_990, |it| it.start = usize::MAX];
        for change in changes {
            let mut former = other_release();
            change(former.directory.regions.get_mut("connections").unwrap());
            let new = upgrade_from(vec![former]);
            assert_eq!((new.sessions.get(3, 4), new.connections.used(3, 1)), (session(), 0));
            assert!(new.upgrade.unreadable().unwrap().contains("(connections)"));
            new.upgrade.forget_former();
            assert_eq!(new.upgrade.unreadable(), None);
        }
        let warning = upgrade_from(vec![FormerSegment::default()]).upgrade.unreadable().unwrap();
        assert!(
            Segment::create(Sizes::default())
                .unwrap()
                .directory()
                .regions
                .keys()
                .all(|name| warning.contains(name))
        );
    }

    /// Returns name, version, and a hash of the fields, the numbers of codes and the words of sample rows.
    fn format_of<R: Versioned>() -> String {
        let FormerSegment { words, directory } = other_release();
        let start = directory.regions[R::NAME].start;
        let mut memory = Allocator::new(words, start, directory.sizes);
        R::DECLARE(&mut memory);
        let mut hash = Sha256::new_with_prefix(&memory.shape);
        words[start..memory.position]
            .iter()
            .for_each(|word| hash.update(word.load(Ordering::Relaxed).to_le_bytes()));
        format!(
            "{} {} {:08x}",
            R::NAME,
            R::VERSION,
            u32::from_be_bytes(hash.finalize()[..4].try_into().unwrap())
        )
    }

    #[test]
    fn changed_region_has_a_new_version() {
        // Only add entries: programs with each of these formats may be running.
        let known =
            ["workers 1 c62f47aa", "sessions 2 4fac328b", "connections 1 5c047bea", "memory use 1 f23e3a75"];
        let versions: std::collections::BTreeSet<_> =
            known.iter().map(|it| it.rsplit_once(' ').unwrap().0).collect();
        let current = [
            format_of::<WorkerTable>(),
            format_of::<SessionTables>(),
            format_of::<ConnectionTables>(),
            format_of::<MemoryTable>(),
        ];
        assert_eq!(current.len(), Segment::create(Sizes::default()).unwrap().directory().regions.len());
        let changed: Vec<_> = current.iter().filter(|it| !known.contains(&it.as_str())).collect();
        assert!(changed.is_empty(), "increase VERSION of these regions, then add their formats: {changed:?}");
        assert_eq!(versions.len(), known.len(), "two formats of a region have the same version");
    }
}
