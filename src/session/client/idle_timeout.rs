//! Ends sessions that are idle for too long (`client_idle_limit`, `client_idle_limit_in_recovery`).

use std::time::{Duration, Instant};

use crate::session::context::{Ctx, WorkerState};
use crate::session::halt::WaitFor;
use crate::session::{Session, SessionPhase};

impl Session {
    /// Returns how long the client has been idle, also in a transaction; `None` if it waits for a response.
    /// Called once a second.
    pub fn idle_for(&mut self, now: Instant) -> Option<Duration> {
        let waits = matches!(self.phase, SessionPhase::Active)
            && self.requests.is_all_answered()
            && matches!(self.input.wait, None | Some(WaitFor::Output));
        if !waits {
            self.input.last_active = now;
            return None;
        }
        Some(now.saturating_duration_since(self.input.last_active))
    }

    /// True if this idle time exceeds `client_idle_limit`.
    pub fn is_too_idle(&self, shared: &WorkerState, idle: Duration) -> bool {
        self.console.config(shared).config.client_idle_limit.is_some_and(|limit| idle >= limit)
    }

    /// True if the session must end for the second stage of a recovery (`client_idle_limit_in_recovery`).
    pub fn must_end_for_recovery(&self, shared: &WorkerState, idle: Duration) -> bool {
        let limit = self.console.config(shared).config.client_idle_limit_in_recovery;
        shared.segment.are_clients_blocked() && limit.is_some_and(|limit| idle >= limit)
    }

    /// Ends an idle session for the recovery of a node.
    pub fn end_for_recovery(&mut self, ctx: &mut Ctx<'_>) {
        self.fatal(ctx, "57000", "connection terminated due to online recovery");
    }

    /// Ends a session that was idle for too long. The text is pgpool-II's, but FATAL instead of ERROR: the
    /// connection ends, and drivers rely on the severity.
    pub fn end_idle(&mut self, ctx: &mut Ctx<'_>) {
        let limit = ctx.config.client_idle_limit.unwrap_or_default().as_secs();
        let detail =
            format!("child connection forced to terminate due to client_idle_limit:{limit} is reached");
        self.fatal_with(ctx, "57000", "unable to read data", Some(&detail), None);
    }
}
