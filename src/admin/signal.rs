//! `pg_cancel_backend()` and `pg_terminate_backend()` for a session that has a process ID of its own.

use serde::{Deserialize, Serialize};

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

impl Signal {
    /// Reason of the refusal if the ID does not match exactly one session.
    pub const NO_SESSION: &str = "no session has this process ID";
    /// Reason of the refusal if the caller lacks the right.
    pub const DENIED: &str = "permission denied";

    /// Returns the session of this member that is meant.
    ///
    /// # Errors
    /// One of the two reasons above.
    pub fn target(&self, segment: &Segment, config: &Config) -> Result<SessionId, &'static str> {
        let all = sessions_in(segment).filter_map(|it| Some((it.id, find_session(segment, it.id)?.1)));
        let mut found = all.filter(|(_, row)| row.cancel_pid == self.pid);
        let (id, row) = found.next().ok_or(Signal::NO_SESSION)?;
        if found.next().is_some() {
            return Err(Signal::NO_SESSION);
        }
        let database = row.database.as_str();
        let forced = config.database_target(config.find_database(database), database).user;
        let role = forced.as_deref().unwrap_or(row.user.as_str());
        // A provider may map `postgres.project` or `postgres@server` to `postgres`. That is a guess, so it only denies.
        let is_meant = |name: &String| {
            role.strip_prefix(name.as_str())
                .is_some_and(|rest| rest.is_empty() || (self.are_exceptions && rest.starts_with(['.', '@'])))
        };
        if self.roles.iter().any(is_meant) == self.are_exceptions { Err(Signal::DENIED) } else { Ok(id) }
    }
}
