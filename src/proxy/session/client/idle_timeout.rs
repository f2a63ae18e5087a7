//! Ends sessions that are idle for too long (`client_idle_limit`, `client_idle_limit_in_recovery`).

use std::time::Instant;

use super::Client;
use crate::session::halt::WaitFor;
use crate::session::worker_state::WorkerState;

impl Client {
    pub(crate) fn has_idle_limit(&self, shared: &WorkerState) -> bool {
        self.endpoint(shared).config.client_idle_limit.is_some()
    }

    /// Returns the message and the detail for a session that has been idle for too long, also in a transaction. Called once a second.
    /// The texts are pgpool-II's.
    pub(crate) fn check_idle_time(
        &mut self,
        shared: &WorkerState,
        now: Instant,
        is_all_answered: bool,
    ) -> Option<(&'static str, Option<String>)> {
        if !(self.is_active() && is_all_answered && matches!(self.wait(), None | Some(WaitFor::Output))) {
            self.note_activity(now);
            return None;
        }
        let idle = now.saturating_duration_since(self.last_active());
        let config = &self.endpoint(shared).config;
        if shared.segment.recovery.are_clients_blocked()
            && config.client_idle_limit_in_recovery.is_some_and(|limit| idle >= limit)
        {
            return Some(("connection terminated due to online recovery", None));
        }
        let limit = config.client_idle_limit.filter(|limit| idle >= *limit)?.as_secs();
        Some((
            "unable to read data",
            Some(format!("child connection forced to terminate due to client_idle_limit:{limit} is reached")),
        ))
    }
}
