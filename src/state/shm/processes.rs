//! The processes of this program by kind, for the metrics. The supervisor writes at each start and end of a child.

use super::encoding::row;
use super::fixed_str::FixedStr;
use super::region::{Entries, Row, Table, Word, record, region};
use base::sys::process::ProcessId;

/// Room for kinds; half of it is used. A further kind would have no metrics.
const MAX_KINDS: usize = 32;

/// Room for the processes that are neither workers nor health checks.
const MAX_OTHERS: usize = 64;

/// Number of a kind of process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessKind(usize);

/// The running processes of one kind, and its counts since the start.
#[derive(Debug)]
pub struct ProcessGroup {
    pub kind: ProcessKind,
    pub name: String,
    pub pids: Vec<ProcessId>,
    pub crashes: u64,
    pub panics: u64,
    /// CPU time of ended processes. None of them is in `pids`.
    pub ended_cpu_micros: u64,
}

row! {
    struct KindName {
        pub text: FixedStr<32>,
    }
}

record! {
    struct KindRecord {
        name: Row<KindName>,
        crashes: Word,
        panics: Word,
        ended_cpu_micros: Word,
        shown_cpu_micros: Word,
    }
}

record! {
    struct SlotRecord {
        /// The same for all processes that ever have the slot.
        kind: Word,
        /// 0: no process.
        pid: Word<i32>,
    }
}

region! {
    /// The supervisor and its children.
    pub struct ProcessRegion(sizes) {
        /// Unix time of the start, if the run before had no shutdown; otherwise 0.
        recovered_at: &'static Word,
        used_kinds: &'static Word,
        kinds: Table<KindRecord> = [MAX_KINDS],
        /// The supervisor, followed by the slots of its children.
        slots: Table<SlotRecord> = [sizes.workers.saturating_add(sizes.nodes).saturating_add(MAX_OTHERS)],
    }
}

impl ProcessRegion {
    /// Name of the kind of the supervisor.
    pub const SUPERVISOR: &'static str = "supervisor";

    /// Returns the kind with this name. Only the supervisor may pass a new name.
    pub fn kind(&self, name: &str) -> ProcessKind {
        let known = self.kinds.up_to(self.used_kinds.get());
        if let Some(index) = known.iter().position(|it| it.name.get().text.as_str() == name) {
            return ProcessKind(index);
        }
        self.kinds.with(known.len(), |it| it.name.set(&KindName { text: name.into() }));
        self.used_kinds.increment();
        ProcessKind(known.len())
    }

    /// Records the supervisor, and returns its kind.
    pub fn note_supervisor(&self, pid: ProcessId) -> ProcessKind {
        let kind = self.kind(Self::SUPERVISOR);
        self.set_slot(0, kind, pid);
        kind
    }

    /// Records the start of the child in a slot of the supervisor.
    pub fn note_start(&self, slot: usize, kind: ProcessKind, pid: ProcessId) {
        self.set_slot(slot + 1, kind, pid);
    }

    /// Records its end, and keeps its CPU time.
    pub fn note_end(&self, slot: usize, kind: ProcessKind, cpu_micros: u64) {
        // `groups` reads in the opposite order, so it never counts the time twice.
        self.set_slot(slot + 1, kind, 0);
        self.kinds.with(kind.0, |it| it.ended_cpu_micros.set(it.ended_cpu_micros.get() + cpu_micros));
    }

    fn set_slot(&self, index: usize, kind: ProcessKind, pid: ProcessId) {
        self.slots.with(index, |slot| {
            slot.kind.set(kind.0 as u64);
            slot.pid.set(pid);
        });
    }

    /// Counts a process that was killed, or has exited with an error.
    pub fn count_crash(&self, kind: ProcessKind) {
        self.kinds.with(kind.0, |it| it.crashes.increment());
    }

    /// Records that this start follows a run without a shutdown.
    pub fn note_recovery(&self, unix_seconds: u64) {
        self.recovered_at.set(unix_seconds);
    }

    /// Returns the time of that start; 0 after a planned one.
    pub fn recovered_at(&self) -> u64 {
        self.recovered_at.get()
    }

    /// Counts a panic. For any process.
    pub fn count_panic(&self, kind: ProcessKind) {
        self.kinds.with(kind.0, |it| it.panics.increment());
    }

    /// Returns the highest CPU time that was measured for a kind. A measurement misses a child that ends meanwhile, and
    /// Prometheus would take the lower value for a restart.
    pub fn raise_cpu_micros(&self, kind: ProcessKind, measured: u64) -> u64 {
        self.kinds.with(kind.0, |it| {
            it.shown_cpu_micros.raise(measured);
            it.shown_cpu_micros.get()
        })
    }

    /// Returns each kind that has been started.
    pub fn groups(&self) -> Vec<ProcessGroup> {
        let mut groups = Vec::new();
        for (index, it) in self.kinds.up_to(self.used_kinds.get()).iter().enumerate() {
            groups.push(ProcessGroup {
                kind: ProcessKind(index),
                name: it.name.get().text.to_string(),
                pids: Vec::new(),
                crashes: it.crashes.get(),
                panics: it.panics.get(),
                ended_cpu_micros: it.ended_cpu_micros.get(),
            });
        }
        for slot in self.slots {
            let pid = slot.pid.get();
            if pid != 0
                && let Some(group) = groups.get_mut(slot.kind.get() as usize)
            {
                group.pids.push(pid);
            }
        }
        groups
    }
}

#[cfg(test)]
mod tests {
    use crate::shm::{Segment, Sizes};

    #[test]
    fn cpu_time_of_a_kind_outlasts_its_processes() {
        let processes = Segment::create(Sizes::default()).unwrap().processes;
        processes.note_supervisor(10);
        let kind = processes.kind("worker");
        processes.note_start(0, kind, 11);
        processes.note_start(1, processes.kind("worker"), 12);
        processes.note_end(0, kind, 500);
        let found: Vec<_> = processes.groups().into_iter().map(|it| (it.pids, it.ended_cpu_micros)).collect();
        assert_eq!(found, [(vec![10], 0), (vec![12], 500)]);
        assert_eq!([700, 200, 800].map(|micros| processes.raise_cpu_micros(kind, micros)), [700, 700, 800]);
    }
}
