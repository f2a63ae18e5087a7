//! Runs a former primary as a standby while the command waits, so that pgbalancer learns its position.
//!
//! `default_transaction_read_only` would be no fence, but a server in recovery accepts no writes. It stays on its own timeline, and
//! removes no WAL. Its WAL and its settings are saved first nevertheless.
//!
//! `standby.signal` gets a mark, by which a later run knows that the server was a primary and may need a rewind. Only a promotion
//! removes that file.

use std::time::{Duration, Instant};

use super::decision::Role;
use super::server::LocalServer;
use super::{Result, rebuild, saved, say};

/// The first option of such a start. It has this spelling in no other one.
pub(super) const FIRST_OPTION: &str = "--wal-keep-size=1000TB";

/// Time after which a server that has stopped is started again.
const RESTART_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the content of `standby.signal` for a former primary. It ends when the server streams a later timeline.
pub(super) fn mark(timeline: u32) -> String {
    format!("pgbalancer rejoin: former primary of timeline {timeline}\n")
}

/// The server, which may not run yet. It is stopped when this is dropped.
pub(super) struct WaitingStandby<'a> {
    server: &'a LocalServer,
    started_at: Option<Instant>,
}

impl WaitingStandby<'_> {
    /// Stops the server if a run that was killed has left it running.
    pub(super) fn new(server: &LocalServer) -> Result<WaitingStandby<'_>> {
        if server.was_started_to_wait && server.role == Role::FormerPrimary && server.postmaster()?.is_some()
        {
            server.stop("immediate")?;
        }
        Ok(WaitingStandby { server, started_at: None })
    }

    pub(super) fn is_running(&self) -> bool {
        self.started_at.is_some()
    }

    pub(super) fn is_promoted(&self) -> bool {
        self.is_running() && matches!(self.server.data.join("standby.signal").try_exists(), Ok(false))
    }

    /// Starts the server, unless it runs.
    pub(super) fn keep_running(&mut self) -> Result<()> {
        let server = self.server;
        let log = self.server.saved().path.join("standby.log");
        if self.started_at.is_some_and(|at| at.elapsed() < RESTART_INTERVAL) || server.postmaster()?.is_some()
        {
            return Ok(());
        }
        if self.started_at.is_none() {
            rebuild::save(server, None)?;
            server.clear_recovery_targets()?;
            saved::write(&server.data, "standby.signal", mark(server.branch.timeline).as_bytes())?;
        }
        say(&format!(
            "there was a later primary: the server answers as a standby until pgbalancer has one; its log is {}",
            log.display()
        ));
        let mut options = vec![FIRST_OPTION, "--hot-standby=on", "--recovery-target-timeline=current"];
        // A restored server would replay the rest of its timeline.
        options.push("--restore-command=");
        // It would archive the WAL behind the fork, too.
        if server.setting("archive_mode")? == "always" {
            options.push("--archive-mode=on");
        }
        self.started_at = Some(Instant::now());
        server.start(&options, &log)
    }

    /// Stops the server with this mode of `pg_ctl`, if it was started here.
    pub(super) fn stop(&mut self, mode: &str) -> Result<()> {
        let Some(started_at) = self.started_at.take() else { return Ok(()) };
        // A server that has just been started has no PID file yet.
        while self.server.postmaster()?.is_none() && started_at.elapsed() < RESTART_INTERVAL {
            std::thread::sleep(super::POLL_INTERVAL);
        }
        if self.server.postmaster()?.is_some() {
            self.server.stop(mode)?;
        }
        self.server.restore_arguments()
    }
}

impl Drop for WaitingStandby<'_> {
    fn drop(&mut self) {
        self.stop("immediate").unwrap_or_else(|why| say(&format!("warning: {why}")));
    }
}
