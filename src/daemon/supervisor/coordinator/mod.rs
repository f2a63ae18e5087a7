//! `Supervisor`, which owns the parts and calls them in the right order, and its event loop. Only its poll() may block.
//!
//! A part returns what it cannot do itself, because that concerns parts that it must not know. The methods here pass such results
//! on. They are grouped by what they handle: `start.rs`, `on_child.rs`, `on_command.rs`, `on_failover.rs`, `on_setting.rs`,
//! `on_reload.rs`, `on_upgrade.rs` and `on_stop.rs`.

mod on_child;
mod on_command;
mod on_failover;
mod on_reload;
mod on_setting;
mod on_stop;
mod on_upgrade;
mod start;

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::adaptive_state::AdaptiveState;
use super::announcements::Announcements;
use super::children::Children;
use super::clusters::Clusters;
use super::commands::Commands;
use super::config_files::ConfigFiles;
use super::failover::Failover;
use super::launch::Launch;
use super::presence::Presence;
use super::settings::Settings;
use super::shutdown::Shutdown;
use super::upgrade::Upgrade;
use super::work_dir::WorkDir;
use admin::ipc::message::StopMode;
use base::sys::signals::{Signal, Signals};
use base::types::exit;
use cluster::failover::Input;
use state::config::Config;
use state::shm::{NodeKeys, Segment};

pub use start::start;

struct Supervisor {
    config: Config,
    launch: Launch,
    segment: Segment,
    node_keys: NodeKeys,
    /// Opened by `run`; a child drops its copy.
    signals: Option<Signals>,

    config_files: ConfigFiles,
    children: Children,
    upgrade: Upgrade,
    presence: Presence,
    clusters: Clusters,
    work_dir: WorkDir,
    announcements: Announcements,
    adaptive_state: AdaptiveState,
    failover: Failover,
    settings: Settings,
    commands: Commands,
    shutdown: Shutdown,
}

impl Supervisor {
    /// Runs until everything has stopped; returns the exit code.
    fn run(mut self) -> u8 {
        self.adaptive_state.load(&self.config);
        match Signals::without_thread() {
            Ok(signals) => self.signals = Some(signals),
            Err(error) => {
                base::log!(Fatal, "could not create signal descriptor: {error}");
                self.clean_up();
                return exit::FATAL;
            }
        }
        // Before the first client: it may have to wait for a server that has not answered yet.
        self.step_manager(Input::Time);
        self.clusters.configure(&self.config, &self.upgrade);
        loop {
            self.do_due_work();
            if let Some(code) = self.continue_shutdown() {
                self.finish();
                return code;
            }
            self.report_state();
            let places = self.wait();
            // Signals first: a node that fails during a shutdown must not start a failover.
            while let Some(signal) = self.signals.as_ref().and_then(Signals::read) {
                self.on_signal(signal);
            }
            if let Some(input) = self.failover.check_lease(&self.config, &self.children, &mut self.upgrade) {
                self.step_manager(input);
            }
            for place in places {
                self.handle_requests(place);
            }
            self.handle_upgrade_messages();
            self.upgrade.share_lease(&self.config, &self.children);
            self.poll_failover();
            self.work_dir.poll();
        }
    }

    /// Does what has become due, by the clock or by the events of the last turn.
    fn do_due_work(&mut self) {
        self.maintain_settings();
        if let Some(note) = self.work_dir.watch_unsaved_state(&self.upgrade) {
            self.announcements.note_incident(&note, &self.upgrade);
        }
        let needs_reload = self.config_files.update_derived_files(&self.launch);
        if needs_reload {
            // Errors are in the log.
            let _ = self.reload();
        }
        self.check_replies();
        self.children.adjust_spare_workers(Instant::now(), &self.config);
        self.children.discard_stale_mail();
        self.fork_due();
        let has_service_ended = self.clusters.check_main_supervisor();
        if has_service_ended {
            self.stop(StopMode::Fast, exit::FATAL);
        }
        let output = self.children.original_stderr();
        self.clusters.maintain(
            &self.config,
            &self.segment,
            &self.launch,
            &self.upgrade,
            &self.presence,
            output,
        );
        self.complete_start();
        self.upgrade.answer_successor(self.failover.manager());
    }

    /// Tells systemd, operators and the readers of shared memory what has changed, before the loop sleeps.
    fn report_state(&mut self) {
        self.presence.notify_watchdog(self.shutdown.has_begun(), &self.children, &self.upgrade);
        self.adaptive_state.update(&self.config, &self.node_keys, &self.work_dir, &self.upgrade);
        self.announce_primary();
        self.check_liveness();
        self.announcements.expire_incidents(&self.upgrade);
        self.announcements.log_events();
        self.children.wake_watchers();
    }

    fn on_signal(&mut self, signal: Signal) {
        match signal {
            Signal::Child => self.reap(),
            Signal::Hangup if self.launch.ends_with_terminal && !base::sys::terminal::is_attached() => {
                self.stop(StopMode::Fast, exit::OK)
            }
            // Errors are in the log.
            Signal::Hangup => {
                let _ = self.reload();
            }
            Signal::Terminate if self.launch.is_container => self.start_draining(),
            Signal::Terminate => self.stop(StopMode::Smart, exit::OK),
            Signal::Interrupt => self.stop(StopMode::Fast, exit::OK),
            Signal::Quit => self.stop(StopMode::Immediate, exit::OK),
            Signal::User1 if self.config.is_further_cluster() => self.start_draining(),
            // pgpool-II's children send SIGUSR1 for requests; children of pgbalancer use a socket.
            Signal::User1 => {}
            Signal::User2 => self.start_upgrade(),
        }
    }

    /// Waits for signals and requests; returns the slots with a readable request socket.
    fn wait(&self) -> Vec<usize> {
        let Some(signals) = &self.signals else { return Vec::new() };
        let mut places = Vec::new();
        let mut fds = vec![PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
        let others = self
            .upgrade
            .links()
            .chain(self.failover.scripts().pipes())
            .chain(self.clusters.main_supervisor());
        fds.extend(others.map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        let others = fds.len();
        for (place, socket) in self.children.sockets() {
            places.push(place);
            fds.push(PollFd::new(socket, PollFlags::POLLIN));
        }
        if poll(&mut fds, self.timeout()).is_err() {
            return Vec::new();
        }
        let ready = fds.iter().skip(others).map(|fd| fd.any().unwrap_or(false));
        places.into_iter().zip(ready).filter(|(_, ready)| *ready).map(|(place, _)| place).collect()
    }

    fn timeout(&self) -> PollTimeout {
        let times = [
            self.config_files.due(),
            self.upgrade.due(),
            self.presence.due(),
            self.clusters.due(),
            self.announcements.due(),
            self.adaptive_state.due(),
            self.failover.due(&self.config),
            self.settings.due(),
            self.commands.due(),
            self.shutdown.due(&self.config),
        ];
        let next = times.into_iter().flatten().fold(self.children.due(&self.config), Instant::min);
        // One millisecond more, so that the deadline has passed when poll returns.
        let wait = next.saturating_duration_since(Instant::now()).saturating_add(Duration::from_millis(1));
        PollTimeout::try_from(wait).unwrap_or(PollTimeout::MAX)
    }
}
