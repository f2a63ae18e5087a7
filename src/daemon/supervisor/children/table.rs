//! Table of the child processes and the rules for restarting them.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use super::liveness::Liveness;
use super::spare_workers::workers_at_start;
use admin::ipc::child_context::{ChildContext, ListenerPurpose};
use admin::ipc::exit_code::{NO_RESTART, RESTART};
use admin::ipc::message::FromSupervisor;
use base::sys::process::{Ending, ProcessId, send_signal};
use base::sys::signals::{Number, WAKE};
use state::config::Config;
use state::shm::{ProcessKind, Segment};

/// A kind of child process.
pub struct Role {
    /// Its name in log prefixes (`%a`).
    pub process: &'static str,
    /// Its name in start and exit messages: `LABEL process with pid: …`.
    pub label: &'static str,
    /// Its title in ps until it sets another.
    pub title: &'static str,
    /// Index of each child, for example the row of a worker or the node of a health check.
    ///
    /// A reload may add some.
    pub indexes: fn(&Config) -> Vec<usize>,
    /// Purpose of the listening sockets that it gets. Every shutdown makes it close them.
    pub listener_purpose: Option<ListenerPurpose>,
    /// True for the log collector: it exits after all others, and not by a signal.
    pub is_logger: bool,
    /// The process writes the file of events. A shutdown waits for it only briefly, because the disk may hang.
    pub saves_events: bool,
    /// True if it finishes its work when the supervisor dies; other children are killed.
    pub outlives_supervisor: bool,
    /// True if the child keeps `CAP_NET_ADMIN` and `CAP_NET_RAW`, because it runs commands of the site that may need them.
    /// All other children drop them right after the fork, and a reload cannot bring them back.
    ///
    /// The supervisor always keeps them. A reload may add a failover script or a cluster with a virtual IP, and the new
    /// program of an upgrade inherits its capabilities from the old supervisor, not from systemd.
    pub keeps_network_capabilities: fn(&Config) -> bool,
    /// Clears what a dead child with this index left in the segment.
    pub clear: fn(&Segment, usize),
    /// Reads a value in shared memory. The supervisor wakes the child when that value has changed.
    pub watches: fn(&Segment) -> u64,
    /// Main function, called after the fork.
    pub run: fn(ChildContext) -> !,
}

impl Role {
    /// True for the workers and the gateway. A smart shutdown waits for them.
    pub(crate) fn has_clients(&self) -> bool {
        matches!(self.listener_purpose, Some(ListenerPurpose::Clients | ListenerPurpose::Gateway))
    }

    /// Returns its kind in the metrics.
    pub(super) fn metrics_kind(&self, segment: &Segment) -> ProcessKind {
        segment.processes.kind(if self.serves_clients() { "worker" } else { self.process })
    }

    /// True for workers, which serve PostgreSQL clients.
    pub(crate) fn serves_clients(&self) -> bool {
        self.listener_purpose == Some(ListenerPurpose::Clients)
    }
}

/// Interval at which a reader of shared memory looks without a wake-up, since the writer may have crashed before it.
pub(crate) const SLOW_CHECK: Duration = Duration::from_secs(1);

/// Slot for a child process.
pub(super) struct Slot {
    pub(super) role: &'static Role,
    pub(super) index: usize,
    pub(super) state: State,
    /// Number of children started in this slot.
    start_count: u64,
    /// Consecutive children that died within `MIN_LIFETIME`.
    early_exits: u32,
    /// Last value of `Role::watches`.
    watched: u64,
}

/// State of a slot.
pub(super) enum State {
    /// No child; fork one at this time.
    Due(Instant),
    /// A running child.
    Running(Child),
    /// No child, and none is due.
    Empty,
}

/// A running child.
pub(super) struct Child {
    pub(super) pid: ProcessId,
    /// The supervisor's end of the request socket; `None` after the child has closed its end.
    pub(super) socket: Option<OwnedFd>,
    pub(super) since: Instant,
    /// Replies for which its socket had no room.
    pub(super) replies: VecDeque<FromSupervisor>,
    pub(super) liveness: Liveness,
}

impl Child {
    pub(super) fn new(pid: ProcessId, socket: Option<OwnedFd>, since: Instant) -> Child {
        Child { pid, socket, since, replies: VecDeque::new(), liveness: Liveness::default() }
    }
}

/// All slots.
pub(super) struct ProcessTable {
    roles: &'static [Role],
    pub(super) slots: Vec<Slot>,
}

impl ProcessTable {
    pub(super) fn new(roles: &'static [Role], config: &Config, now: Instant) -> ProcessTable {
        let mut tree = ProcessTable { roles, slots: Vec::new() };
        tree.grow(config, now);
        let at_start = workers_at_start(config);
        // In dynamic mode the other workers start on demand.
        for slot in tree.slots.iter_mut().filter(|slot| slot.role.serves_clients() && slot.index >= at_start)
        {
            slot.state = State::Empty;
        }
        tree
    }

    /// Adds the slots that the configuration needs and that are missing; their children are due now.
    pub(super) fn grow(&mut self, config: &Config, now: Instant) {
        let wanted = self
            .roles
            .iter()
            .flat_map(|role| (role.indexes)(config).into_iter().map(move |index| (role, index)));
        for (role, index) in wanted {
            let exists = |slot: &Slot| slot.role.process == role.process && slot.index == index;
            if !self.slots.iter().any(exists) {
                self.slots.push(Slot {
                    role,
                    index,
                    state: State::Due(now),
                    start_count: 0,
                    early_exits: 0,
                    watched: 0,
                });
            }
        }
    }

    /// Slots with a child to fork now.
    pub(super) fn due(&self, now: Instant) -> Vec<usize> {
        let is_due = |slot: &Slot| matches!(slot.state, State::Due(at) if at <= now);
        self.slots.iter().enumerate().filter(|(_, slot)| is_due(slot)).map(|(place, _)| place).collect()
    }

    /// Time of the next fork.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let times = self.slots.iter().filter_map(|slot| match slot.state {
            State::Due(at) => Some(at),
            _ => None,
        });
        times.min()
    }

    /// Slot of the child with this process id.
    pub(super) fn find(&self, pid: ProcessId) -> Option<usize> {
        self.slots.iter().position(|slot| matches!(&slot.state, State::Running(child) if child.pid == pid))
    }

    /// Running worker with this index.
    pub(super) fn worker(&self, index: usize) -> Option<&Child> {
        self.workers().find(|(of, _)| *of == index).map(|(_, child)| child)
    }

    /// Running workers with their index.
    pub(super) fn workers(&self) -> impl Iterator<Item = (usize, &Child)> {
        self.slots.iter().filter_map(|slot| match &slot.state {
            State::Running(child) if slot.role.serves_clients() => Some((slot.index, child)),
            _ => None,
        })
    }

    /// True if a child is running with a role that satisfies `wanted`.
    pub(super) fn any_running(&self, wanted: impl Fn(&Role) -> bool) -> bool {
        self.slots.iter().any(|slot| matches!(slot.state, State::Running(_)) && wanted(slot.role))
    }

    /// Sends a signal to all children with a role that satisfies `wanted`.
    pub(super) fn signal(&self, signal: Number, wanted: impl Fn(&Role) -> bool) {
        for slot in self.slots.iter().filter(|slot| wanted(slot.role)) {
            if let State::Running(child) = &slot.state {
                // A child that has exited is reaped next.
                let _ = send_signal(child.pid, signal);
            }
        }
    }

    /// Wakes the children for which `Role::watches` has a new value.
    pub(super) fn wake_watchers(&mut self, segment: &Segment) {
        for slot in &mut self.slots {
            let value = (slot.role.watches)(segment);
            if std::mem::replace(&mut slot.watched, value) != value
                && let State::Running(child) = &slot.state
            {
                // A child that has exited is reaped next.
                let _ = send_signal(child.pid, WAKE);
            }
        }
    }

    /// Cancels all pending forks; with `but_logger`, except for the log collector.
    pub(super) fn stop_forking(&mut self, but_logger: bool) {
        for slot in &mut self.slots {
            if matches!(slot.state, State::Due(_)) && !(but_logger && slot.role.is_logger) {
                slot.state = State::Empty;
            }
        }
    }

    /// Makes all pending forks due now.
    pub(super) fn fork_now(&mut self) {
        let now = Instant::now();
        for slot in &mut self.slots {
            if matches!(slot.state, State::Due(_)) {
                slot.state = State::Due(now);
            }
        }
    }

    /// Clears the table in a child, which must not keep its siblings' sockets.
    pub(super) fn forget(&mut self) {
        self.slots.clear();
    }
}

impl Slot {
    /// Records a new child; returns how many the slot has had.
    pub(super) fn started(&mut self, child: Child) -> u64 {
        self.start_count += 1;
        self.state = State::Running(child);
        self.start_count
    }

    /// Records the end of a child and decides when the next one starts.
    pub(super) fn exited(&mut self, now: Instant, ending: Ending, restart: bool) {
        let State::Running(child) = &self.state else { return };
        let was_quick =
            now.saturating_duration_since(child.since) < MIN_LIFETIME && ending != Ending::Exited(RESTART);
        self.early_exits = if was_quick { self.early_exits.saturating_add(1) } else { 0 };
        self.state = if restart && ending != Ending::Exited(NO_RESTART) {
            State::Due(now + restart_delay(self.early_exits))
        } else {
            State::Empty
        };
    }
}

/// A child that lived shorter than this counts as a quick death.
const MIN_LIFETIME: Duration = Duration::from_secs(1);

/// Delay before a restart. It grows with quick deaths, so that a crash loop does not load the machine.
fn restart_delay(early_exits: u32) -> Duration {
    match early_exits {
        0 | 1 => Duration::ZERO,
        many => Duration::from_millis(100 << (many - 2).min(5)).min(Duration::from_secs(3)),
    }
}

/// Logs the end of a child, in pgpool-II's wording.
pub(in crate::supervisor) fn log_ending(label: &str, pid: ProcessId, ending: Ending) {
    const SEGMENTATION_FAULT: i32 = Number::SIGSEGV as i32;
    // Also sent by the kernel when memory runs out.
    const KILL: i32 = Number::SIGKILL as i32;
    match ending {
        Ending::Killed(SEGMENTATION_FAULT) => {
            base::log!(Warning, "{label} process with pid: {pid} was terminated by segmentation fault");
        }
        Ending::Killed(KILL) => {
            base::log!(Warning, "{label} process with pid: {pid} was terminated by sigkill");
        }
        Ending::Killed(signal) => {
            base::log!(Log, "{label} process with pid: {pid} exits with status {signal} by signal {signal}");
        }
        // The status as wait(2) returns it: the exit code is in the second byte.
        Ending::Exited(code) => {
            base::log!(Log, "{label} process with pid: {pid} exits with status {}", code << 8);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROLE: Role = Role {
        process: "child",
        label: "child",
        title: "",
        indexes: |config| (0..config.backends().len()).collect(),
        listener_purpose: Some(ListenerPurpose::Clients),
        is_logger: false,
        saves_events: false,
        outlives_supervisor: false,
        keeps_network_capabilities: |_| false,
        clear: |_, _| {},
        watches: |_| 0,
        run: |_| base::sys::process::exit_now(0),
    };

    static ROLES: [Role; 1] = [ROLE];

    fn slot(now: Instant) -> Slot {
        let child = Child::new(1, None, now);
        Slot {
            role: &ROLES[0],
            index: 0,
            state: State::Running(child),
            start_count: 1,
            early_exits: 0,
            watched: 0,
        }
    }

    /// One more node adds one slot; the other slots keep their children.
    #[test]
    fn reload_adds_missing_slots() {
        let config = |nodes: usize| {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("pgbalancer.conf");
            let lines = (0..nodes).map(|id| format!("backend_hostname{id} = 'a'\nbackend_port{id} = 5432\n"));
            std::fs::write(&path, lines.collect::<String>()).unwrap();
            state::config::load(&path).ok().unwrap().config
        };
        let now = Instant::now();
        let mut tree = ProcessTable::new(&ROLES, &config(2), now);
        tree.slots[0].started(Child::new(7, None, now));
        for (nodes, places, due) in [(2, 2, 1), (3, 3, 2), (1, 3, 2)] {
            tree.grow(&config(nodes), now);
            assert_eq!((tree.slots.len(), tree.due(now).len(), tree.find(7)), (places, due, Some(0)));
        }
    }

    #[test]
    fn restart_delay_grows_with_quick_deaths() {
        let start = Instant::now();
        let mut slot = slot(start);
        let mut pauses = Vec::new();
        for _ in 0..9 {
            slot.exited(start, Ending::Killed(9), true);
            let State::Due(at) = slot.state else { panic!("not due") };
            pauses.push((at - start).as_millis());
            slot.state = State::Running(Child::new(1, None, start));
        }
        assert_eq!(pauses, [0, 100, 200, 400, 800, 1600, 3000, 3000, 3000]);
        slot.exited(start + MIN_LIFETIME, Ending::Killed(9), true);
        assert!(matches!(slot.state, State::Due(at) if at == start + MIN_LIFETIME));
    }

    #[test]
    fn child_without_restart_leaves_an_empty_slot() {
        let now = Instant::now();
        for (ending, restart) in [(Ending::Exited(NO_RESTART), true), (Ending::Exited(0), false)] {
            let mut slot = slot(now);
            slot.exited(now, ending, restart);
            assert!(matches!(slot.state, State::Empty));
        }
    }

    #[test]
    fn child_that_exits_for_renewal_is_replaced_at_once() {
        let now = Instant::now();
        let mut slot = slot(now);
        for _ in 0..9 {
            slot.exited(now, Ending::Exited(RESTART), true);
            assert!(matches!(slot.state, State::Due(at) if at == now));
            slot.state = State::Running(Child::new(1, None, now));
        }
    }
}
