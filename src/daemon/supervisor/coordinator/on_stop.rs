//! The steps of a shutdown that concern several parts, and the last work before the exit.

use std::os::fd::AsFd;
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::Supervisor;
use crate::supervisor::shutdown::{DrainStep, Progress, print_gain};
use crate::supervisor::upgrade::Duty;
use admin::ipc::message::StopMode;
use base::sys::signals::{Number, Signals};
use base::types::exit;
use cluster::failover::Input;

impl Supervisor {
    /// Starts a shutdown, or switches one in progress to a faster mode.
    pub(super) fn stop(&mut self, mode: StopMode, exit: u8) {
        let progress = self.shutdown.begin(
            mode,
            exit,
            &mut self.children,
            &mut self.upgrade,
            &mut self.presence,
            &mut self.clusters,
        );
        if let Progress::StopFailover = progress {
            self.stop_failover();
        }
    }

    pub(super) fn start_draining(&mut self) {
        if self.segment.pause.is_draining() {
            return;
        }
        self.segment.pause.set_draining();
        self.stop(StopMode::Smart, exit::OK);
        self.shutdown.limit_by_draining(&self.config);
    }

    /// Takes the next step of a shutdown. Returns the exit code once it is complete.
    pub(super) fn continue_shutdown(&mut self) -> Option<u8> {
        let now = Instant::now();
        match self.shutdown.continue_draining(now, &self.config, &self.children) {
            Some(DrainStep::Begin) => self.start_draining(),
            Some(DrainStep::GiveUp) => self.stop(StopMode::Fast, exit::OK),
            None => {}
        }
        match self.shutdown.advance(now, &self.children, &self.upgrade, &mut self.clusters, &self.failover) {
            Progress::Nothing => {}
            Progress::StopFailover => self.stop_failover(),
            Progress::Exit(code) => return Some(code),
        }
        None
    }

    /// Stops the manager and terminates the scripts, because the program is about to exit.
    fn stop_failover(&mut self) {
        self.step_manager(Input::Retire);
        self.failover.scripts_mut().end_all(Instant::now());
    }

    /// Does the last work of a complete shutdown.
    pub(super) fn finish(&mut self) {
        self.adaptive_state.save(&self.config, &self.work_dir, &self.upgrade);
        self.work_dir.finish(&self.upgrade);
        self.announcements.log_events();
        self.clean_up();
        let product = if base::identity::is_pool() { "Pgpool-II" } else { "pgbalancer" };
        base::log!(Log, "{product} system is shutdown");
        self.stop_log_collector();
        print_gain(&self.launch, &self.config, &self.segment, &self.upgrade);
    }

    /// Removes the socket files and the pid file.
    pub(super) fn clean_up(&mut self) {
        self.presence.stop_listening(&self.upgrade);
        // After a crash of the service, the pid file of a further cluster may belong to its next start.
        if self.upgrade.has(Duty::Service) && !self.config.is_further_cluster() {
            self.clusters.clean_up();
            self.presence.remove_pid_file();
        }
    }

    /// Stops the log collector after the last message, and waits for a limited time until it has written all.
    fn stop_log_collector(&mut self) {
        self.children.revive_log_collector();
        self.fork_due();
        let Some(end) = self.children.close_log() else { return };
        while self.children.any_running(|_| true) && Instant::now() < end {
            self.wait_for_child(end);
            self.reap();
        }
        self.children.signal(Number::SIGKILL, |_| true);
    }

    fn wait_for_child(&self, until: Instant) {
        let Some(signals) = &self.signals else { return };
        let left = until.saturating_duration_since(Instant::now());
        let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
        let mut fds = [PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
        let _ = poll(&mut fds, timeout);
        while self.signals.as_ref().and_then(Signals::read).is_some() {}
    }
}
