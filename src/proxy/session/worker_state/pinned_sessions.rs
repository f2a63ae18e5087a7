//! Names the pinned sessions in the error of a statement that got no server connection.

use std::time::{Duration, Instant};

use super::WorkerState;
use crate::pool::Key;
use admin::{SessionInfo, pinned_sessions};
use state::shm::PinCause;

/// Maximum number of sessions listed in the error detail.
const MAX_NAMED: usize = 3;

/// The pinned sessions of all workers. Thousands of statements may time out at once, so the list is kept for a second.
#[derive(Default)]
pub(crate) struct PinnedSessions {
    read_at: Option<Instant>,
    sessions: Vec<SessionInfo>,
}

impl WorkerState {
    /// Describes the pinned sessions with this user and database; `None` if there is none.
    pub(crate) fn describe_pinned_sessions(&mut self, key: &Key) -> Option<String> {
        let known = &mut self.pinned_sessions;
        let now = self.now;
        if known.read_at.is_none_or(|at| now.saturating_duration_since(at) >= Duration::from_secs(1)) {
            *known =
                PinnedSessions { read_at: Some(now), sessions: pinned_sessions(&self.segment).collect() };
        }
        let is_own = |it: &&SessionInfo| {
            (key.target.user.is_some() || it.user.as_str() == key.user)
                && it.database.as_str() == key.database
        };
        let sessions = known.sessions.iter().filter(is_own);
        let named = sessions
            .clone()
            .take(MAX_NAMED)
            .filter_map(|it| Some(format!("{} by {}", it.id, it.pinned_by()?)));
        let named: Vec<String> = named.collect();
        let has_tables = sessions.clone().any(|it| it.pin_cause == PinCause::TemporaryObject);
        let advice = if has_tables && !self.common.config.drop_empty_temp_tables {
            " With drop_empty_temp_tables = on, idle sessions give up temporary tables without rows."
        } else {
            ""
        };
        let more = sessions.count().checked_sub(MAX_NAMED + 1).map(|more| format!("; and {} more", more + 1));
        (!named.is_empty())
            .then(|| format!("Pinned sessions: {}{}.{advice}", named.join("; "), more.unwrap_or_default()))
    }
}
