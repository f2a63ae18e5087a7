//! Reports on client sessions, and the session IDs for operator commands.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::processes::{sessions_of, shown_sessions_of, workers};
use super::{AdminError, Context};
use base::net::join_port;
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::shm::{FixedStr, PinCause, Segment, SessionRow, SessionStatus, WorkerRow};

/// Identifies a session; never reused: PID of the worker, slot in the worker, and a sequential number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionId {
    pub pid: ProcessId,
    pub place: u32,
    pub number: u64,
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.pid, self.place, self.number)
    }
}

impl FromStr for SessionId {
    type Err = AdminError;

    fn from_str(text: &str) -> Result<SessionId, AdminError> {
        let read = || {
            let mut parts = text.splitn(3, '-');
            let id = SessionId {
                pid: parts.next()?.parse().ok()?,
                place: parts.next()?.parse().ok()?,
                number: parts.next()?.parse().ok()?,
            };
            // Accept only the canonical form, for example no leading zeros.
            (id.to_string() == text).then_some(id)
        };
        read().ok_or_else(|| AdminError::InvalidSessionId(text.chars().take(100).collect()))
    }
}

/// A connected client, as shared memory and the member channel describe it. [`super::SessionReport`] presents it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionInfo {
    pub id: SessionId,
    /// PID of its worker.
    pub pid: ProcessId,
    pub user: FixedStr<64>,
    /// Method and identity of a single sign-on, or empty.
    pub system_user: FixedStr<96>,
    pub database: FixedStr<64>,
    /// `application_name` in the startup message.
    pub application: FixedStr<64>,
    /// Address and port, or `[local]`.
    pub client: String,
    /// State of the session; see [`state_text`].
    #[serde(skip)]
    pub state: &'static str,
    /// The client has gone, and its statement still runs.
    pub is_abandoned: bool,
    /// Unix seconds.
    pub connected_at: u64,
    /// Load balance node, if chosen for the whole session.
    pub node: Option<NodeId>,
    /// Why it keeps a server connection; see [`SessionInfo::pinned_by`].
    pub pin_cause: PinCause,
    pin_detail: FixedStr<96>,
}

/// Returns the clients of all workers that the request may see.
pub fn sessions(context: &Context<'_>) -> impl Iterator<Item = SessionInfo> {
    workers(context.segment).flat_map(move |(index, worker)| {
        let visible = shown_sessions_of(context, index).filter(|(_, row)| context.may_see(row.user.as_str()));
        visible.map(move |(slot, row)| report_of(worker.pid, slot, &row))
    })
}

/// Returns the clients that keep a server connection between their transactions.
pub fn pinned_sessions(segment: &Segment) -> impl Iterator<Item = SessionInfo> {
    matching_sessions(segment, |row| row.pin_cause != PinCause::None)
}

/// Returns the clients of all workers.
pub fn sessions_in(segment: &Segment) -> impl Iterator<Item = SessionInfo> {
    matching_sessions(segment, |_| true)
}

fn matching_sessions(
    segment: &Segment,
    is_match: fn(&SessionRow) -> bool,
) -> impl Iterator<Item = SessionInfo> {
    let of_worker = move |(index, worker): (usize, WorkerRow)| {
        let matching = sessions_of(segment, index).filter(move |(_, row)| is_match(row));
        matching.map(move |(slot, row)| report_of(worker.pid, slot, &row))
    };
    workers(segment).flat_map(of_worker)
}

/// Returns the report on the client in a slot of a worker.
pub(super) fn report_of(pid: ProcessId, place: u32, row: &SessionRow) -> SessionInfo {
    let host = row.client_host.as_str();
    SessionInfo {
        id: SessionId { pid, place, number: row.number },
        pid,
        user: row.user,
        system_user: row.system_user,
        database: row.database,
        application: row.application,
        client: match row.client_port {
            0 => host.to_owned(),
            port => join_port(host, port),
        },
        state: state_text(row.status),
        is_abandoned: row.is_abandoned(),
        connected_at: row.connected_at,
        node: row.balance_node(),
        pin_cause: row.pin_cause,
        pin_detail: row.pin_detail,
    }
}

/// Returns the state as shown in reports, similar to `state` of pg_stat_activity.
pub fn state_text(status: SessionStatus) -> &'static str {
    match status {
        SessionStatus::WaitForConnection | SessionStatus::Connecting => "authentication",
        SessionStatus::Idle => "idle",
        SessionStatus::IdleInTransaction => "idle in transaction",
        SessionStatus::ExecuteCommand
        | SessionStatus::AwaitingPrimary
        | SessionStatus::AwaitingConnection
        | SessionStatus::AwaitingPermit
        | SessionStatus::Paused => "active",
    }
}

impl SessionInfo {
    /// Returns the cause of its pin with the setting or code; `None` if it is not pinned.
    pub fn pinned_by(&self) -> Option<String> {
        self.pin_cause.describe(self.pin_detail.as_str())
    }

    /// Returns [`SessionInfo::pinned_by`] in plain words.
    pub(crate) fn pin_reason(&self) -> Option<String> {
        self.pin_cause.explain(self.pin_detail.as_str())
    }
}

/// Finds the worker and the row of a session, if it is still connected.
pub fn find_session(segment: &Segment, id: SessionId) -> Option<(usize, SessionRow)> {
    let (worker, _) = workers(segment).find(|(_, row)| row.pid == id.pid)?;
    let row = segment.sessions.get(worker, usize::try_from(id.place).ok()?);
    let is_it = row.number == id.number && row.status != SessionStatus::WaitForConnection;
    is_it.then_some((worker, row))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{NOW, config, context, segment};
    use state::shm::WorkerRow;

    #[test]
    fn session_id_has_only_one_valid_form() {
        let id = SessionId { pid: 10, place: 2, number: 77 };
        assert_eq!("10-2-77".parse::<SessionId>(), Ok(id));
        assert_eq!(id.to_string(), "10-2-77");
        for wrong in ["", "10", "10-2", "10-2-", "10-2-77-1", "10-2-077", " 10-2-77", "10-+2-77", "a-b-c"] {
            let error = wrong.parse::<SessionId>().unwrap_err();
            assert_eq!(error, AdminError::InvalidSessionId(wrong.to_owned()));
        }
    }

    #[test]
    fn sessions_are_reported_and_found_by_id() {
        let segment = segment(2);
        let config = config("");
        for (index, pid) in [(0, 10), (1, 11)] {
            segment.workers.set(index, &WorkerRow { pid, ..WorkerRow::default() });
        }
        let mut row = SessionRow {
            status: SessionStatus::IdleInTransaction,
            user: "ann".into(),
            database: "db".into(),
            application: "app".into(),
            client_host: "::1".into(),
            client_port: 7,
            connected_at: NOW,
            number: segment.sessions.next_number(),
            ..SessionRow::default()
        };
        row.set_balance_node(Some(1));
        segment.sessions.set(1, 1, &row);
        let id = SessionId { pid: 11, place: 1, number: 1 };
        let expected = SessionInfo {
            pin_cause: PinCause::None,
            pin_detail: FixedStr::default(),
            system_user: FixedStr::default(),
            id,
            pid: 11,
            user: "ann".into(),
            database: "db".into(),
            application: "app".into(),
            client: "[::1]:7".to_owned(),
            state: "idle in transaction",
            is_abandoned: false,
            connected_at: NOW,
            node: Some(1),
        };
        assert_eq!(sessions(&context(&segment, &config)).collect::<Vec<_>>(), [expected]);
        assert_eq!(find_session(&segment, id).map(|(worker, _)| worker), Some(1));
        for other in [
            SessionId { pid: 10, ..id },
            SessionId { place: 0, ..id },
            SessionId { place: 9, ..id },
            SessionId { number: 2, ..id },
        ] {
            assert_eq!(find_session(&segment, other), None, "{other}");
        }
        segment.sessions.set(1, 1, &SessionRow::default());
        assert_eq!(find_session(&segment, id), None);
    }
}
