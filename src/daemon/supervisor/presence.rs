//! How the outside finds the service: the listening sockets, the pid file, and systemd.
//!
//! This part decides when the start counts as complete, when systemd's watchdog is fed, and which files are removed at the end.
//! A program that has no [`Duty::Service`] leaves these files alone, because they belong to the other program of an upgrade.

use std::io;
use std::time::{Duration, Instant};

use super::children::Children;
use super::listen;
use super::pidfile::PidFile;
use super::upgrade::{Duty, Upgrade};
use admin::ipc::child_context::{Listener, ListenerPurpose};
use base::sys::notify::Notifier;

/// Longest time that the start message waits for the state of the nodes.
const START_MESSAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval at which the state of the nodes is looked at meanwhile.
const START_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The sockets and files of the service, and the progress of its start.
pub(super) struct Presence {
    listeners: Vec<Listener>,
    pid_file: PidFile,
    notifier: Notifier,
    /// When systemd gets the next `WATCHDOG=1`.
    next_watchdog_ping: Option<Instant>,
    /// Deadline of the start message; `None` once it is logged.
    start_deadline: Option<Instant>,
}

impl Presence {
    pub(super) fn new(listeners: Vec<Listener>, pid_file: PidFile, notifier: Notifier) -> Presence {
        Presence {
            listeners,
            pid_file,
            next_watchdog_ping: notifier.watchdog_interval().map(|_| Instant::now()),
            notifier,
            start_deadline: Some(Instant::now() + START_MESSAGE_TIMEOUT),
        }
    }

    pub(super) fn due(&self) -> Option<Instant> {
        let start = self.start_deadline.map(|_| Instant::now() + START_CHECK_INTERVAL);
        start.into_iter().chain(self.next_watchdog_ping).min()
    }

    /// True until the start message.
    pub(super) fn is_starting(&self) -> bool {
        self.start_deadline.is_some()
    }

    /// Ends the start when `is_ready` says so, or at its deadline, provided that `ask` then allows it. Returns true in the one call
    /// that ends it.
    pub(super) fn end_start(&mut self, is_ready: impl FnOnce() -> bool, ask: impl FnOnce() -> bool) -> bool {
        self.start_deadline.take_if(|deadline| (*deadline <= Instant::now() || is_ready()) && ask()).is_some()
    }

    pub(super) fn notify_systemd(&self, tell: impl FnOnce(&Notifier) -> io::Result<()>) {
        if let Err(error) = tell(&self.notifier) {
            base::log!(Warning, "could not notify the service manager: {error}");
        }
    }

    /// Sends `WATCHDOG=1` to systemd while workers exist. Without it, systemd restarts the service.
    pub(super) fn notify_watchdog(&mut self, is_stopping: bool, children: &Children, upgrade: &Upgrade) {
        let now = Instant::now();
        if self.next_watchdog_ping.is_none_or(|due| due > now) {
            return;
        }
        self.next_watchdog_ping = self.notifier.watchdog_interval().map(|every| now + every);
        let lives = is_stopping || children.workers().next().is_some();
        if lives && upgrade.has(Duty::Service) {
            self.notify_systemd(Notifier::ping_watchdog);
        }
    }

    pub(super) fn listeners(&self) -> &[Listener] {
        &self.listeners
    }

    /// Returns the listening sockets that a forked process needs, and closes the others.
    pub(super) fn take_listeners(&mut self, purpose: Option<ListenerPurpose>) -> Vec<Listener> {
        self.listeners.retain(|listener| Some(listener.purpose) == purpose);
        std::mem::take(&mut self.listeners)
    }

    pub(super) fn stop_listening(&mut self, upgrade: &Upgrade) {
        if upgrade.has(Duty::Service) {
            listen::remove_files(&self.listeners);
        }
        self.listeners.clear();
    }

    /// Writes the pid file.
    ///
    /// # Errors
    /// The text for the log.
    pub(super) fn write_pid_file(&mut self) -> Result<(), String> {
        self.pid_file
            .write()
            .map_err(|error| format!("could not write {}: {error}", self.pid_file.path().display()))
    }

    /// Rewrites the pid file with the same pid. `--upgrade` sees the new inode and reports the failure.
    pub(super) fn report_failed_upgrade(&mut self, upgrade: &Upgrade) {
        if upgrade.has(Duty::Service)
            && let Err(text) = self.write_pid_file()
        {
            base::log!(Warning, "{text}");
        }
    }

    pub(super) fn remove_pid_file(&self) {
        self.pid_file.remove();
    }
}
