//! Sessions and locks with data of the servers. Statements may contain secrets, so only operators see them.

use schemars::JsonSchema;
use serde::Serialize;

use super::ReportContext;
use super::error::ApiError;
use super::request::MatchedEndpoint;
use crate::service::json::LazyList;
use admin::{LockReport, ReplicationReport, ServerProcess, ServerReplication, SessionReport};

/// Data of the servers.
pub struct ServerActivity {
    pub processes: Vec<ServerProcess>,
    pub replication: Vec<ServerReplication>,
    pub elsewhere: admin::MemberSessions,
}

/// All client sessions.
#[derive(Serialize, JsonSchema)]
pub(super) struct Sessions<List = Vec<SessionReport>> {
    /// List of sessions.
    pub sessions: List,
    /// Member that has answered this request; only with a member channel.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// Members whose sessions are missing, if there are any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<String>,
    /// Set while data of the program before an upgrade is missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Replication of all standbys that answer.
#[derive(Serialize, JsonSchema)]
pub(super) struct Replication {
    /// List of standbys.
    pub standbys: Vec<ReplicationReport>,
}

/// Blocking chains of all nodes.
#[derive(Serialize, JsonSchema)]
pub(super) struct Locks {
    /// Processes; each is followed by those that it blocks.
    pub locks: Vec<LockReport>,
}

pub(super) fn sessions(
    view: &ReportContext<'_>,
    matched: &MatchedEndpoint,
    activity: &ServerActivity,
) -> Result<Sessions<impl Serialize>, ApiError> {
    let wanted = matched.query_number("backend_pid")?.map(i32::try_from).transpose();
    let wanted = wanted.map_err(|_| ApiError::bad_request("backend_pid is not a process ID"))?;
    let is_wanted = move |found: &SessionReport| {
        wanted.is_none_or(|pid| found.servers.iter().any(|server| server.pid == pid))
    };
    let all = admin::session_activity(&view.admin, &activity.processes, &activity.elsewhere.sessions);
    Ok(Sessions {
        sessions: LazyList::new(all.filter(is_wanted)),
        member: admin::own_member_name(view.admin.segment, view.admin.config),
        unreachable: activity.elsewhere.unreachable.clone(),
        warning: view.admin.segment.upgrade.unreadable(),
    })
}

pub(super) fn locks(
    view: &ReportContext<'_>,
    _: &MatchedEndpoint,
    activity: &ServerActivity,
) -> Result<Locks, ApiError> {
    Ok(Locks { locks: admin::locks(&view.admin, &activity.processes, &activity.elsewhere.sessions) })
}

pub(super) fn replication(
    view: &ReportContext<'_>,
    _: &MatchedEndpoint,
    activity: &ServerActivity,
) -> Result<Replication, ApiError> {
    Ok(Replication { standbys: admin::replication(&view.admin, &activity.replication) })
}
