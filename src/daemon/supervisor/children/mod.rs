//! The child processes: when they are forked and replaced, what they inherit, and how they are reached.
//!
//! Each child has a *slot* in a table, whose position is its *place*, and a [`Role`] that says what it runs. This part knows
//! nothing of the content of requests and commands.
//!
//! # Example
//!
//! A worker crashes.
//!
//! 1. The supervisor reaps the process, and handles the requests that [`Children::receive`] still finds in its socket.
//! 2. [`Children::note_exit`] logs the crash, clears the worker's rows in shared memory, and makes its slot due. If the workers of
//!    this slot keep dying within a second, that time is up to 3 s away (`table.rs`).
//! 3. [`Children::due_forks`] returns the slot. In the new process, [`Children::run_role`] keeps only the descriptors that a
//!    worker needs (`fork.rs`).
//!
//! `messages.rs` sends commands and answers, `liveness_check.rs` finds children that hang, `spare_workers.rs` adapts the number of
//! workers, and `log_collector.rs` keeps the log pipe.

mod fork;
mod liveness;
mod liveness_check;
mod log_collector;
mod messages;
mod spare_workers;
mod table;

use std::io;
use std::time::Instant;

use admin::ipc::exit_code::{NO_RESTART, RESTART};
use base::sys::process::{Ending, ProcessId, Reaped};
use base::sys::signals::Number;
use fork::Inheritance;
use liveness_check::LivenessCheck;
use spare_workers::SpareChildren;
use state::config::Config;
use state::shm::{EventKind, Segment};
use table::ProcessTable;

pub(super) use fork::{NewChild, count_panics};
pub(super) use log_collector::Collector;
pub(super) use messages::Incoming;
pub use table::Role;
pub(crate) use table::SLOW_CHECK;
pub(super) use table::log_ending;

/// All child processes that have a role.
pub(super) struct Children {
    segment: Segment,
    table: ProcessTable,
    inheritance: Inheritance,
    /// Only with `logging_collector = on`.
    collector: Option<Collector>,
    liveness_check: LivenessCheck,
    /// Adapts the number of idle workers (`process_management_mode = dynamic`).
    spare: SpareChildren,
    /// From the beginning of a shutdown, only the log collector is replaced.
    is_stopping: bool,
}

impl Children {
    pub(super) fn new(
        roles: &'static [Role],
        config: &Config,
        segment: Segment,
        collector: Option<Collector>,
    ) -> io::Result<Children> {
        let now = Instant::now();
        Ok(Children {
            segment,
            table: ProcessTable::new(roles, config, now),
            inheritance: Inheritance::new(config, segment.sizes().workers)?,
            collector,
            liveness_check: LivenessCheck::new(now),
            spare: SpareChildren::new(now),
            is_stopping: false,
        })
    }

    /// Returns when this part has work without an event. There is always a next liveness check.
    pub(super) fn due(&self, config: &Config) -> Instant {
        let times = [self.table.next_due(), self.next_spare_check(config), self.next_answer_retry()];
        times.into_iter().flatten().fold(self.liveness_check.due(), Instant::min)
    }

    /// Adds the children that a reloaded configuration needs.
    pub(super) fn grow(&mut self, config: &Config) {
        if !self.is_stopping {
            self.table.grow(config, Instant::now());
        }
    }

    /// Begins a shutdown.
    pub(super) fn stop_replacing(&mut self) {
        self.is_stopping = true;
        self.table.stop_forking(true);
    }

    /// Returns the place of the child with this process id.
    pub(super) fn find(&self, pid: ProcessId) -> Option<usize> {
        self.table.find(pid)
    }

    /// Returns the indexes of the running workers.
    pub(super) fn workers(&self) -> impl Iterator<Item = usize> {
        self.table.workers().map(|(index, _)| index)
    }

    /// True if a child is running with a role that satisfies `wanted`.
    pub(super) fn any_running(&self, wanted: impl Fn(&Role) -> bool) -> bool {
        self.table.any_running(wanted)
    }

    /// Sends a signal to all children with a role that satisfies `wanted`.
    pub(super) fn signal(&self, signal: Number, wanted: impl Fn(&Role) -> bool) {
        self.table.signal(signal, wanted);
    }

    /// Wakes the children for which `Role::watches` has a new value.
    pub(super) fn wake_watchers(&mut self) {
        self.table.wake_watchers(&self.segment);
    }

    /// Records the end of the child in this place, and decides when it is replaced. Returns its role.
    pub(super) fn note_exit(&mut self, place: usize, reaped: &Reaped) -> Option<&'static Role> {
        let Reaped { pid, ending, cpu_micros } = *reaped;
        let slot = self.table.slots.get_mut(place)?;
        let role = slot.role;
        if !self.is_stopping || ending != Ending::Exited(0) {
            log_ending(role.label, pid, ending);
        }
        self.segment.processes.note_end(place, role.metrics_kind(&self.segment), cpu_micros);
        (role.clear)(&self.segment, slot.index);
        slot.exited(Instant::now(), ending, !self.is_stopping || role.is_logger);
        self.note_crash(role, pid, ending);
        Some(role)
    }

    /// Records an event for the end of a child, unless it has exited normally.
    fn note_crash(&self, role: &Role, pid: ProcessId, ending: Ending) {
        let how = match ending {
            Ending::Exited(0 | RESTART | NO_RESTART) => return,
            Ending::Exited(code) => format!("exited with status {code}"),
            Ending::Killed(signal) => format!("ended by signal {signal}"),
        };
        self.note_process(EventKind::ProcessCrash, role, &how, pid);
        self.segment.processes.count_crash(role.metrics_kind(&self.segment));
    }

    fn note_process(&self, kind: EventKind, role: &Role, how: &str, pid: ProcessId) {
        let pid = u64::try_from(pid).unwrap_or(0);
        self.segment.events.note_with_values(kind, None, ["", role.label, how], [pid, 0, 0, 0, 0, 0]);
    }
}
