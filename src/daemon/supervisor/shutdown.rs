//! Shutdown: smart waits for the clients, fast and immediate do not. All other waits have a time limit.
//!
//! Draining limits a smart shutdown. In the first half of `drain_timeout`, a growing share of the sessions is closed between
//! transactions. The second half is left for running transactions, and a fast shutdown follows.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use super::event_loop::Supervisor;
use super::process_table::Role;
use super::upgrade::ServiceOwner;
use admin::ipc::message::{StopMode, WorkerCommand};
use admin::{AccessLevel, Context};
use base::sys::notify::Notifier;
use base::sys::signals::{Number, Signal};
use state::config::Config;
use state::shm::EventKind;

/// Time between the signal to exit and SIGKILL.
const KILL_DELAY: Duration = Duration::from_secs(10);

/// How long a shutdown waits for the event file to be saved, counted from the signal to exit.
const SAVE_DELAY: Duration = Duration::from_secs(2);

/// Number of steps in `drain_timeout`.
const DRAIN_STEPS: u8 = 100;

/// A shutdown in progress.
pub(super) struct Stopping {
    mode: StopMode,
    /// When the remaining children are killed.
    kill_at: Option<Instant>,
    drain: Option<Drain>,
    exit: u8,
}

/// Progress of draining.
#[derive(Clone, Copy)]
enum Drain {
    /// The new program took over at this time; `upgrade_drain_delay` applies.
    Delayed(Instant),
    Running {
        since: Instant,
        step: u8,
    },
}

impl Drain {
    fn next_step(self, config: &Config) -> Option<Instant> {
        match self {
            Drain::Delayed(since) => Some(since + config.upgrade_drain_delay?),
            Drain::Running { since, step } => {
                Some(since + config.drain_timeout / u32::from(DRAIN_STEPS) * u32::from(step))
            }
        }
    }
}

impl Stopping {
    /// Returns when the shutdown continues without an event.
    pub(super) fn due(&self, config: &Config) -> Option<Instant> {
        self.save_deadline()
            .filter(|at| *at > Instant::now())
            .or(self.kill_at)
            .or_else(|| self.drain?.next_step(config))
    }

    fn save_deadline(&self) -> Option<Instant> {
        (self.kill_at? + SAVE_DELAY).checked_sub(KILL_DELAY)
    }
}

impl Supervisor {
    pub(super) fn stop_by(&mut self, signal: Signal) {
        let mode = match signal {
            Signal::Interrupt => StopMode::Fast,
            Signal::Terminate if self.launch.is_container => return self.start_draining(),
            Signal::Quit => StopMode::Immediate,
            _ => StopMode::Smart,
        };
        self.stop(mode, base::types::exit::OK);
    }

    pub(super) fn start_draining(&mut self) {
        if self.segment.pause.is_draining() {
            return;
        }
        self.segment.pause.set_draining();
        self.stop(StopMode::Smart, base::types::exit::OK);
        base::log!(Log, "draining: closing all sessions within {} s", self.config.drain_timeout.as_secs());
        if let Some(stopping) = &mut self.stopping {
            stopping.drain = Some(Drain::Running { since: Instant::now(), step: 1 });
        }
    }

    /// Takes the next step of draining, if it is due.
    fn continue_draining(&mut self, now: Instant) {
        let Some(Stopping { kill_at: None, drain: Some(drain), .. }) = &mut self.stopping else { return };
        if drain.next_step(&self.config).is_none_or(|due| due > now) {
            return;
        }
        match drain {
            Drain::Delayed(_) => self.start_draining(),
            Drain::Running { step: DRAIN_STEPS.., .. } => {
                base::log!(Warning, "draining: terminating the remaining sessions after drain_timeout");
                self.stop(StopMode::Fast, base::types::exit::OK);
            }
            Drain::Running { step, .. } => {
                let percent = (*step * 2).min(100);
                *step += 1;
                self.send_to_workers(&WorkerCommand::Drain(percent));
            }
        }
    }

    /// Starts a shutdown, or switches one in progress to a faster mode.
    pub(super) fn stop(&mut self, mode: StopMode, exit: u8) {
        if self.stopping.as_ref().is_some_and(|stopping| stopping.mode >= mode) {
            return;
        }
        let signal = mode.signal().number();
        base::log!(Log, "shutting down by signal {}", signal as i32);
        let exit = self.stopping.as_ref().map_or(exit, |stopping| stopping.exit.max(exit));
        // New clients are refused from here on: by the kernel, once the workers have closed their sockets as
        // well.
        self.stop_listening();
        self.drop_successor();
        self.stop_predecessor(mode);
        if mode == StopMode::Smart && self.segment.pause.is_draining() {
            self.clusters.signal(Number::SIGUSR1);
        } else {
            self.clusters.signal(signal);
        }
        self.clusters.check_soon();
        if self.service_owner == ServiceOwner::Current {
            self.notify_systemd(Notifier::stopping);
        }
        self.processes.stop_forking(true);
        self.note_event(EventKind::Stop, mode.name(), "");
        let kill_at = (mode != StopMode::Smart).then(|| Instant::now() + KILL_DELAY);
        if mode == StopMode::Smart && self.segment.pause.is_draining() {
            // The REST API still answers probes.
            self.processes.signal(signal, Role::has_clients);
        } else if mode == StopMode::Smart {
            // Processes with listening sockets close them; the others are needed until the last session ends.
            self.processes.signal(signal, |role| role.listener_purpose.is_some());
        } else {
            base::log!(Log, "terminating all child processes");
            self.processes.signal(signal, |role| !role.is_logger);
            // Nodes that fail from now on must not cause a failover: perhaps the whole host is shutting down.
            self.stop_failover();
        }
        let drain = (self.service_owner == ServiceOwner::New).then(|| Drain::Delayed(Instant::now()));
        self.stopping = Some(Stopping { mode, kill_at, drain, exit });
    }

    /// Prints the gain report of a service that was started from a URL, unless an upgrade has taken over.
    pub(super) fn print_gain(&self) {
        if self.launch.greeting.is_empty() || self.service_owner != ServiceOwner::Current {
            return;
        }
        // A log must not get the texts of statements. The manager of a container also records its terminal.
        let is_for_person = io::stdout().is_terminal() && !self.launch.is_container;
        let access = if is_for_person { AccessLevel::Operator } else { AccessLevel::Viewer };
        let now = base::sys::clock::unix_seconds();
        let report = admin::gain(&Context {
            segment: &self.segment,
            config: &self.config,
            access,
            session: None,
            now,
        });
        if report.client_logins > 0 {
            // Standard output may be closed.
            let _ = write!(io::stdout(), "\n{report}");
        }
    }

    /// Takes the next step of a shutdown. Returns the exit code once it is complete.
    pub(super) fn continue_shutdown(&mut self) -> Option<u8> {
        let now = Instant::now();
        self.continue_draining(now);
        let stopping = self.stopping.as_mut()?;
        // After an upgrade the old program lets its scripts finish, because only it gets their result.
        let hears = self.service_owner == ServiceOwner::New && stopping.mode == StopMode::Smart;
        let are_scripts_over = !self.failover.scripts.any_running();
        // Not even SIGKILL ends a process that waits for a hanging disk.
        let may_save = stopping.save_deadline().is_none_or(|at| at > now);
        if !self.processes.any_running(|role| !role.is_logger && (may_save || !role.saves_events))
            && are_scripts_over
            && !self.clusters.any_running()
        {
            // The service has stopped only when the old program of an upgrade has stopped, too.
            let in_time = stopping.mode == StopMode::Smart || stopping.kill_at.is_none_or(|at| at > now);
            let waits = self.predecessor.is_some() && in_time;
            return (!waits).then_some(stopping.exit);
        }
        match stopping.kill_at {
            None if !self.processes.any_running(Role::has_clients)
                && !self.clusters.any_running()
                && (are_scripts_over || !hears) =>
            {
                base::log!(Log, "terminating all child processes");
                stopping.kill_at = Some(now + KILL_DELAY);
                self.processes.signal(Number::SIGTERM, |role| !role.is_logger);
                self.stop_failover();
            }
            Some(at) if at <= now => {
                self.processes.signal(Number::SIGKILL, |role| !role.is_logger);
                self.failover.scripts.kill_all();
                self.clusters.signal(Number::SIGKILL);
                stopping.kill_at = Some(now + KILL_DELAY);
            }
            _ => {}
        }
        None
    }
}
