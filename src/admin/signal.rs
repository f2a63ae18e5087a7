//! `pg_cancel_backend()` and `pg_terminate_backend()` for a session that has a process ID of its own.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::SessionId;
use super::sessions::{find_session, sessions_in};
use state::config::Config;
use state::shm::Segment;

/// A call of one of these functions, with the rights of its caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signal {
    pub pid: i32,
    pub terminates: bool,
    /// The caller may signal the sessions of these roles.
    pub roles: Vec<String>,
    /// Inverts `roles`: the caller may signal the sessions of all other roles instead.
    pub are_exceptions: bool,
}

/// Why no session receives a [`Signal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum SignalError {
    /// The process ID does not match exactly one session. Another member may have the session.
    #[error("no session has this process ID")]
    NoSession,
    /// The caller may not signal the sessions of that role.
    #[error("permission denied")]
    Denied,
}

impl Signal {
    /// Returns the session of this member that is meant.
    ///
    /// # Errors
    /// This member has no such session, or the caller may not signal it.
    pub fn target(&self, segment: &Segment, config: &Config) -> Result<SessionId, SignalError> {
        let all = sessions_in(segment).filter_map(|it| Some((it.id, find_session(segment, it.id)?.1)));
        let mut found = all.filter(|(_, row)| row.cancel_pid == self.pid);
        let (id, row) = found.next().ok_or(SignalError::NoSession)?;
        if found.next().is_some() {
            return Err(SignalError::NoSession);
        }
        let database = row.database.as_str();
        let forced = config.database_target(config.find_database(database), database).user;
        let role = forced.as_deref().unwrap_or(row.user.as_str());
        // A provider may map `postgres.project` or `postgres@server` to `postgres`. That is a guess, so it only denies.
        let is_meant = |name: &String| {
            role.strip_prefix(name.as_str())
                .is_some_and(|rest| rest.is_empty() || (self.are_exceptions && rest.starts_with(['.', '@'])))
        };
        if self.roles.iter().any(is_meant) == self.are_exceptions { Err(SignalError::Denied) } else { Ok(id) }
    }
}
