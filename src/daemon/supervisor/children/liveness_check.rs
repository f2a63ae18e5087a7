//! Finds child processes that hang, and replaces such workers and gateways. A *gateway* exists only if pgbalancer serves several
//! clusters, and passes each client to its cluster. The children that have no clients are called *services*.
//!
//! In each turn of its event loop, a child writes a heartbeat to shared memory. Every 3.5 s the supervisor
//! collects these heartbeats in a *liveness check*. It *pings* a child that has left none: it sends a wake-up
//! signal, which makes a healthy child run one turn. For example, a worker begins to hang at second 0:
//!
//! | Second | Liveness check |
//! |---|---|
//! | 2 | collects the worker's last heartbeat, `Awake` |
//! | 5.5 | finds no heartbeat, and pings the worker |
//! | 12.5 | misses the answer for the second time, so an incident begins |
//! | 65 | kills the worker, which is then replaced as after a crash |
//!
//! * **Idle children stay asleep,** because there may be thousands of them, and a child whose last heartbeat
//!   is `Resting` runs no code that could hang. All children are pinged while the kernel reports a stopped
//!   child, or a worker has not answered a ping. The kernel does not report a debugger or a frozen cgroup, so
//!   resting children are also pinged in turn.
//! * **Silence is counted in checks,** and not by the clock. If the whole program was frozen, that counts as
//!   a single check, and no child is blamed for it.
//! * **A starved child is never killed.** Waiting for a processor or a disk causes an incident, but does not
//!   count towards the minute.
//! * **Slow work is not silence.** Workers and gateways also write a heartbeat for each event, because one
//!   turn may have a thousand events, each of which waits for a slow reader of the log.
//! * **Other services are only reported.** They serve no client, and may be in the middle of an online
//!   recovery.

use std::time::{Duration, Instant};

use super::table::{Child, State};
use super::{Children, Role};
use admin::incident::{Now, SilentGroup, SilentProcessDetector};
use admin::ipc::service_command::{CheckCommand, ServiceCommand};
use base::sys::process::send_signal;
use base::sys::run_state::{self, RunState};
use base::sys::signals::{Number, WAKE};
use base::sys::{clock, host};
use state::config::Config;
use state::shm::{Heartbeats, IncidentNote};

/// Time after which a resting service is pinged.
const MAX_SERVICE_REST: Duration = Duration::from_secs(140);

/// Names of the two kinds of process without which this instance cannot serve clients.
const WORKER: &str = "worker";
const GATEWAY: &str = "gateway";

/// The state that is kept between two liveness checks.
pub(super) struct LivenessCheck {
    due: Instant,
    /// Alternates, because only every second check pings the worker that has rested longest.
    pings_resting_worker: bool,
    detector: SilentProcessDetector,
}

impl LivenessCheck {
    pub(super) fn new(now: Instant) -> LivenessCheck {
        LivenessCheck { due: now, pings_resting_worker: true, detector: SilentProcessDetector::default() }
    }

    pub(super) fn due(&self) -> Instant {
        self.due
    }
}

impl Children {
    /// Runs a liveness check if one is due: collects the heartbeats, and pings the children that need it. Returns the silent ones,
    /// which must be passed to [`Children::report_silence`].
    pub(in crate::supervisor) fn check_liveness(&mut self) -> Option<Vec<SilentGroup>> {
        if Instant::now() < self.liveness_check.due {
            return None;
        }
        let heartbeats = self.segment.heartbeats;
        let mut children: Vec<(&Role, &mut Child)> = Vec::new();
        for (place, slot) in self.table.slots.iter_mut().enumerate() {
            // The services of a program that stops may wait for their last work. The shutdown limits that.
            if (!self.is_stopping || slot.role.has_clients())
                && let State::Running(child) = &mut slot.state
            {
                child.liveness.note_check(heartbeats.heartbeat_slot(place).take());
                if child.liveness.is_late() {
                    examine(slot.role, child);
                }
                children.push((slot.role, child));
            }
        }
        self.liveness_check.pings_resting_worker = !self.liveness_check.pings_resting_worker;
        if self.liveness_check.pings_resting_worker {
            ping_resting_worker(&mut children);
        }
        ping_suspects(&mut children);
        let groups = silent_groups(&children);

        self.liveness_check.due = Instant::now() + Heartbeats::INTERVAL;
        Some(groups)
    }

    /// Begins and ends the incidents (the problems that operators are shown) for children that do not answer their pings, and
    /// publishes in shared memory whether this instance can still serve clients. Returns the gateway if that is silent.
    pub(in crate::supervisor) fn report_silence(
        &mut self,
        mut groups: Vec<SilentGroup>,
        accepts_clients: bool,
        config: &Config,
        note_incident: impl FnMut(IncidentNote),
    ) -> Option<SilentGroup> {
        if !accepts_clients {
            // An upgrade has handed the service to a new program. The prefix keeps our groups from matching `WORKER` and
            // `GATEWAY` below, so their silence does not count as an outage.
            for group in &mut groups {
                group.name.insert_str(0, "old ");
            }
        }
        self.liveness_check.detector.update(&groups, Now::read()).into_iter().for_each(note_incident);
        let heartbeats = self.segment.heartbeats;
        heartbeats.note_liveness_check(groups.iter().any(|group| group.name == WORKER && group.is_outage()));
        if !config.has_gateway() {
            return None;
        }
        let gateway = groups.into_iter().find(|group| group.name == GATEWAY);
        heartbeats.set_gateway_silent(gateway.as_ref().is_some_and(SilentGroup::is_outage));
        gateway
    }
}

/// Asks the kernel why a child has not answered its ping, and kills a worker or gateway that has hung for too
/// long.
fn examine(role: &Role, child: &mut Child) {
    let state = RunState::of(child.pid);
    child.liveness.note_state(state, host::load());
    if role.has_clients() && child.liveness.is_lost() {
        base::log!(
            Warning,
            "killing {} {}: it has given no sign of life for a minute",
            name_of(role),
            child.pid
        );
        // A child that has exited is reaped next.
        let _ = send_signal(child.pid, Number::SIGKILL);
    }
}

/// Pings the worker that has rested longest, so that a frozen idle worker is found sooner or later.
fn ping_resting_worker(children: &mut [(&Role, &mut Child)]) {
    let workers = children.iter_mut().filter(|(role, _)| role.serves_clients());
    if let Some((_, child)) = workers.max_by_key(|(_, child)| child.liveness.rest())
        && child.liveness.rest().is_some()
    {
        ping(child);
    }
}

/// Pings the children whose heartbeat is missing, and services that have rested for long. If a child is stopped or a worker has not
/// answered its ping, the cause may affect others, too, so all children are pinged.
fn ping_suspects(children: &mut [(&Role, &mut Child)]) {
    let pings_all = run_state::has_stopped_child()
        || children.iter().any(|(role, child)| role.serves_clients() && child.liveness.is_late());
    for (role, child) in children {
        let has_rested_long = !role.serves_clients() && child.liveness.rest() >= Some(MAX_SERVICE_REST);
        if pings_all || has_rested_long || child.liveness.is_missing() {
            ping(child);
        }
    }
}

fn ping(child: &mut Child) {
    child.liveness.note_ping();
    // A child that has exited is reaped next.
    let _ = send_signal(child.pid, WAKE);
}

/// Groups the silent children by their kind, so that many hanging workers are reported together. The first silent child of a group
/// supplies the cause and the duration.
fn silent_groups(children: &[(&Role, &mut Child)]) -> Vec<SilentGroup> {
    let mut groups: Vec<SilentGroup> = Vec::new();
    for (role, child) in children {
        let Some((silence, state)) = child.liveness.silence() else { continue };
        let name = name_of(role);
        if let Some(group) = groups.iter_mut().find(|group| group.name == name) {
            group.silent += 1;
            continue;
        }
        groups.push(SilentGroup {
            name: name.to_owned(),
            silent: 1,
            total: children.iter().filter(|(other, _)| other.process == role.process).count(),
            cause: format!("Process {} {}.", child.pid, describe(state)),
            silent_millis: clock::micros(silence) / 1000,
            seen_at: clock::monotonic_micros(),
        });
    }
    groups
}

/// Returns the name of a kind of process as the documentation has it. For workers and the replication check, `role.label` will not
/// do, because it has the name from pgpool-II's log.
fn name_of(role: &Role) -> &'static str {
    if role.serves_clients() {
        WORKER
    } else if role.has_clients() {
        GATEWAY
    } else if role.process == CheckCommand::PROCESS {
        "replication check"
    } else {
        role.label
    }
}

fn describe(state: RunState) -> &'static str {
    match state {
        RunState::Runnable(_) => "computes without a pause, or the host gives it no CPU time",
        RunState::Blocked => "hangs in a system call, or its cgroup is frozen",
        RunState::InDiskWait => "waits for a disk, or for swapped memory",
        RunState::Stopped => "was stopped by a signal or a debugger",
        RunState::Unknown => "does not answer the supervisor",
    }
}
