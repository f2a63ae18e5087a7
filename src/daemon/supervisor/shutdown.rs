//! Shutdown: smart waits for the clients, fast and immediate do not. All other waits have a time limit.
//!
//! Draining limits a smart shutdown. In the first half of `drain_timeout`, a growing share of the sessions is closed between
//! transactions. The second half is left for running transactions, and a fast shutdown follows.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use super::children::{Children, Role};
use super::clusters::Clusters;
use super::failover::Failover;
use super::launch::Launch;
use super::presence::Presence;
use super::upgrade::{Decider, Duty, Upgrade};
use admin::ipc::message::{StopMode, WorkerCommand};
use admin::{AccessLevel, Context};
use base::sys::notify::Notifier;
use base::sys::signals::Number;
use state::config::Config;
use state::shm::{EventKind, Segment};

/// Time between the signal to exit and SIGKILL.
const KILL_DELAY: Duration = Duration::from_secs(10);

/// How long a shutdown waits for the event file to be saved, counted from the signal to exit.
const SAVE_DELAY: Duration = Duration::from_secs(2);

/// Number of steps in `drain_timeout`.
const DRAIN_STEPS: u8 = 100;

/// A shutdown in progress.
struct Stopping {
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
    fn due(&self, config: &Config) -> Option<Instant> {
        self.save_deadline()
            .filter(|at| *at > Instant::now())
            .or(self.kill_at)
            .or_else(|| self.drain?.next_step(config))
    }

    fn save_deadline(&self) -> Option<Instant> {
        (self.kill_at? + SAVE_DELAY).checked_sub(KILL_DELAY)
    }
}

/// A step of draining that the supervisor must take.
pub(super) enum DrainStep {
    /// `upgrade_drain_delay` has passed, so draining begins.
    Begin,
    /// `drain_timeout` has passed, so a fast shutdown follows.
    GiveUp,
}

/// What the supervisor must do next in a shutdown.
pub(super) enum Progress {
    Nothing,
    /// The children have been told to exit. Nodes that fail from now on must not cause a failover: perhaps the whole host is
    /// shutting down.
    StopFailover,
    /// All processes except the log collector have ended. The supervisor exits with this code.
    Exit(u8),
}

/// The state of the shutdown, if one has begun.
pub(super) struct Shutdown {
    segment: Segment,
    stopping: Option<Stopping>,
}

impl Shutdown {
    pub(super) fn new(segment: Segment) -> Shutdown {
        Shutdown { segment, stopping: None }
    }

    pub(super) fn has_begun(&self) -> bool {
        self.stopping.is_some()
    }

    /// Returns when the shutdown continues without an event.
    pub(super) fn due(&self, config: &Config) -> Option<Instant> {
        self.stopping.as_ref()?.due(config)
    }

    /// Starts a shutdown, or switches one in progress to a faster mode.
    pub(super) fn begin(
        &mut self,
        mode: StopMode,
        exit: u8,
        children: &mut Children,
        upgrade: &mut Upgrade,
        presence: &mut Presence,
        clusters: &mut Clusters,
    ) -> Progress {
        if self.stopping.as_ref().is_some_and(|stopping| stopping.mode >= mode) {
            return Progress::Nothing;
        }
        let signal = mode.signal().number();
        base::log!(Log, "shutting down by signal {}", signal as i32);
        let exit = self.stopping.as_ref().map_or(exit, |stopping| stopping.exit.max(exit));
        // New clients are refused from here on: by the kernel, once the workers have closed their sockets as
        // well.
        presence.stop_listening(upgrade);
        let has_cancelled_upgrade = upgrade.cancel();
        if has_cancelled_upgrade {
            presence.report_failed_upgrade(upgrade);
        }
        upgrade.stop_predecessor(mode);
        if mode == StopMode::Smart && self.segment.pause.is_draining() {
            clusters.stop(Number::SIGUSR1);
        } else {
            clusters.stop(signal);
        }
        if upgrade.has(Duty::Service) {
            presence.notify_systemd(Notifier::stopping);
        }
        children.stop_replacing();
        self.segment.events.note(EventKind::Stop, None, "", mode.name(), "");
        let kill_at = (mode != StopMode::Smart).then(|| Instant::now() + KILL_DELAY);
        if mode == StopMode::Smart && self.segment.pause.is_draining() {
            // The REST API still answers probes.
            children.signal(signal, Role::has_clients);
        } else if mode == StopMode::Smart {
            // Processes with listening sockets close them; the others are needed until the last session ends.
            children.signal(signal, |role| role.listener_purpose.is_some());
        } else {
            base::log!(Log, "terminating all child processes");
            children.signal(signal, |role| !role.is_logger);
        }
        let drain = if upgrade.has(Duty::Clients) { None } else { Some(Drain::Delayed(Instant::now())) };
        self.stopping = Some(Stopping { mode, kill_at, drain, exit });
        if mode == StopMode::Smart { Progress::Nothing } else { Progress::StopFailover }
    }

    /// Limits the smart shutdown that has begun to `drain_timeout`.
    pub(super) fn limit_by_draining(&mut self, config: &Config) {
        base::log!(Log, "draining: closing all sessions within {} s", config.drain_timeout.as_secs());
        if let Some(stopping) = &mut self.stopping {
            stopping.drain = Some(Drain::Running { since: Instant::now(), step: 1 });
        }
    }

    /// Takes the next step of draining, if it is due.
    pub(super) fn continue_draining(
        &mut self,
        now: Instant,
        config: &Config,
        children: &Children,
    ) -> Option<DrainStep> {
        let Some(Stopping { kill_at: None, drain: Some(drain), .. }) = &mut self.stopping else {
            return None;
        };
        if drain.next_step(config).is_none_or(|due| due > now) {
            return None;
        }
        match drain {
            Drain::Delayed(_) => Some(DrainStep::Begin),
            Drain::Running { step: DRAIN_STEPS.., .. } => {
                base::log!(Warning, "draining: terminating the remaining sessions after drain_timeout");
                Some(DrainStep::GiveUp)
            }
            Drain::Running { step, .. } => {
                let percent = (*step * 2).min(100);
                *step += 1;
                children.send_to_workers(&WorkerCommand::Drain(percent));
                None
            }
        }
    }

    /// Takes the next step of a shutdown.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        children: &Children,
        upgrade: &Upgrade,
        clusters: &mut Clusters,
        failover: &Failover,
    ) -> Progress {
        let Some(stopping) = &mut self.stopping else { return Progress::Nothing };
        // After an upgrade the old program lets its scripts finish, because only it gets their result.
        let hears = upgrade.node_decider() == Decider::Successor && stopping.mode == StopMode::Smart;
        let are_scripts_over = !failover.scripts().any_running();
        // Not even SIGKILL ends a process that waits for a hanging disk.
        let may_save = stopping.save_deadline().is_none_or(|at| at > now);
        if !children.any_running(|role| !role.is_logger && (may_save || !role.saves_events))
            && are_scripts_over
            && !clusters.any_running()
        {
            // The service has stopped only when the old program of an upgrade has stopped, too.
            let in_time = stopping.mode == StopMode::Smart || stopping.kill_at.is_none_or(|at| at > now);
            let waits = upgrade.has_old_program() && in_time;
            return if waits { Progress::Nothing } else { Progress::Exit(stopping.exit) };
        }
        match stopping.kill_at {
            None if !children.any_running(Role::has_clients)
                && !clusters.any_running()
                && (are_scripts_over || !hears) =>
            {
                base::log!(Log, "terminating all child processes");
                stopping.kill_at = Some(now + KILL_DELAY);
                children.signal(Number::SIGTERM, |role| !role.is_logger);
                return Progress::StopFailover;
            }
            Some(at) if at <= now => {
                children.signal(Number::SIGKILL, |role| !role.is_logger);
                failover.scripts().kill_all();
                clusters.signal(Number::SIGKILL);
                stopping.kill_at = Some(now + KILL_DELAY);
            }
            _ => {}
        }
        Progress::Nothing
    }
}

/// Prints the gain report of a service that was started from a URL, unless an upgrade has taken over.
pub(super) fn print_gain(launch: &Launch, config: &Config, segment: &Segment, upgrade: &Upgrade) {
    if launch.greeting.is_empty() || !upgrade.has(Duty::Service) {
        return;
    }
    // A log must not get the texts of statements. The manager of a container also records its terminal.
    let is_for_person = io::stdout().is_terminal() && !launch.is_container;
    let access = if is_for_person { AccessLevel::Operator } else { AccessLevel::Viewer };
    let now = base::sys::clock::unix_seconds();
    let report = admin::gain(&Context { segment, config, access, session: None, now });
    if report.client_logins > 0 {
        // Standard output may be closed.
        let _ = write!(io::stdout(), "\n{report}");
    }
}
