//! Sessions and locks with data of the servers. Statements may contain secrets, so only operators see them.

use schemars::JsonSchema;
use serde::Serialize;

use super::ReportContext;
use super::error::ApiError;
use super::request::MatchedEndpoint;
use crate::admin::{self, LockReport, ServerProcess, ServerReplication, SessionActivity, SessionServer};

/// Data of the servers.
pub struct ServerActivity {
    pub processes: Vec<ServerProcess>,
    pub replication: Vec<ServerReplication>,
    pub elsewhere: admin::MemberSessions,
}

/// Client session.
#[derive(Serialize, JsonSchema)]
pub(super) struct Session {
    /// Session ID: process, slot and number. It is never reused.
    pub id: String,
    /// Member that has the session; only with a member channel.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// Process ID of the worker.
    pub pid: i32,
    /// User name.
    pub user: String,
    /// Method and identity of a single sign-on, such as oauth:alice; only for such sessions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub system_user: Option<String>,
    /// Database name.
    pub database: String,
    /// Its application_name.
    pub application: String,
    /// Client address and port, or [local].
    pub client: String,
    /// idle, active, idle in transaction or authentication.
    pub state: &'static str,
    /// Time of the connection (unix seconds).
    pub connected_at: u64,
    /// Node for reads, if it was chosen for the whole session.
    pub node: Option<usize>,
    /// Process ID of the server connection that runs the statement.
    pub backend_pid: Option<i32>,
    /// Node of this server connection.
    pub backend_node: Option<usize>,
    /// All server connections of the session.
    pub servers: Vec<SessionServer>,
    /// Running statement, or the last one of an open transaction; null without the role operator.
    pub statement: Option<String>,
    /// Fingerprint of this statement, by which it can be blocked; null if it is unknown.
    pub fingerprint: Option<String>,
    /// Seconds in the current state.
    pub duration: Option<f64>,
    /// What the session waits for. lock: a lock on the server; connection: a server connection; primary: a new
    /// primary, or the end of a switchover; rule: its turn under a rule;
    /// pause: the end of a pause; client: the next statement.
    pub wait: Option<&'static str>,
    /// Process IDs on `backend_node` that hold the lock.
    pub blocked_by: Vec<i32>,
    /// Why the session keeps a server connection between its transactions; null if it does not.
    pub pinned_by: Option<String>,
}

/// All client sessions.
#[derive(Serialize, JsonSchema)]
pub(super) struct Sessions {
    /// List of sessions.
    pub sessions: Vec<Session>,
    /// Member that has answered this request; only with a member channel.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// Members whose sessions are missing, if there are any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<String>,
}

/// Server process that waits for a lock or blocks others.
#[derive(Serialize, JsonSchema)]
pub(super) struct Lock {
    /// Node number.
    pub node: usize,
    /// Process ID on the server; 0: a prepared transaction.
    pub backend_pid: i32,
    /// Number of processes in front of it in its chain; 0 for the one that blocks all others.
    pub depth: usize,
    /// Process IDs that block it.
    pub blocked_by: Vec<i32>,
    /// Lock that it waits for.
    pub lock: Option<String>,
    /// Session ID, if the process serves a client of pgbalancer.
    pub session: Option<String>,
    /// Client address: of the client of pgbalancer, or else as the server knows it.
    pub client: Option<String>,
    /// User name.
    pub user: String,
    /// Database name.
    pub database: String,
    /// Its application_name.
    pub application: String,
    /// State in pg_stat_activity; null if the user of the replication check may not see it.
    pub state: Option<String>,
    /// Seconds in this state.
    pub duration: Option<f64>,
    /// Running or last statement; null without the role operator.
    pub statement: Option<String>,
}

/// Replication of a standby.
#[derive(Serialize, JsonSchema)]
pub(super) struct StandbyReplication {
    /// Node number.
    pub node: usize,
    /// Node that sends the WAL; null if unknown.
    pub upstream: Option<usize>,
    /// WAL in bytes that the standby has not received.
    pub unreceived_bytes: Option<u64>,
    /// WAL in bytes that it has received but not replayed.
    pub unreplayed_bytes: Option<u64>,
    /// Cause of the delay: paused, disconnected, conflict (with a statement on the standby), delayed
    /// (`recovery_min_apply_delay`), transfer or replay; null if there is nothing to explain.
    pub cause: Option<&'static str>,
    /// The cause in words; may be empty.
    pub explanation: String,
}

/// Replication of all standbys that answer.
#[derive(Serialize, JsonSchema)]
pub(super) struct Replication {
    /// List of standbys.
    pub standbys: Vec<StandbyReplication>,
}

/// Blocking chains of all nodes.
#[derive(Serialize, JsonSchema)]
pub(super) struct Locks {
    /// Processes; each is followed by those that it blocks.
    pub locks: Vec<Lock>,
}

pub(super) fn sessions(
    view: &ReportContext<'_>,
    matched: &MatchedEndpoint,
    activity: &ServerActivity,
) -> Result<Sessions, ApiError> {
    let wanted = matched.query_number("backend_pid")?.map(i32::try_from).transpose();
    let wanted = wanted.map_err(|_| ApiError::bad_request("backend_pid is not a process ID"))?;
    let is_wanted = |found: &SessionActivity| {
        wanted.is_none_or(|pid| found.servers.iter().any(|server| server.pid == pid))
    };
    let all = admin::session_activity(&view.admin, &activity.processes, &activity.elsewhere.sessions)
        .into_iter()
        .filter(is_wanted);
    Ok(Sessions {
        sessions: all.map(session).collect(),
        member: admin::own_member_name(view.admin.segment, view.admin.config),
        unreachable: activity.elsewhere.unreachable.clone(),
    })
}

fn session(found: SessionActivity) -> Session {
    let SessionActivity { member, session, servers, statement, fingerprint, duration, wait, blocked_by } =
        found;

    Session {
        pinned_by: session.pinned_by(),
        id: session.id.to_string(),
        member,
        pid: session.pid,
        user: session.user.to_string(),
        system_user: (!session.system_user.is_empty()).then(|| session.system_user.to_string()),
        database: session.database.to_string(),
        application: session.application.to_string(),
        client: session.client,
        state: session.state,
        connected_at: session.connected_at,
        node: session.node,
        backend_pid: servers.first().map(|server| server.pid),
        backend_node: servers.first().map(|server| server.node),
        servers,
        statement,
        fingerprint: fingerprint.map(|it| it.to_string()),
        duration,
        wait,
        blocked_by,
    }
}

pub(super) fn locks(
    view: &ReportContext<'_>,
    _: &MatchedEndpoint,
    activity: &ServerActivity,
) -> Result<Locks, ApiError> {
    let all = admin::locks(&view.admin, &activity.processes, &activity.elsewhere.sessions).into_iter();
    Ok(Locks { locks: all.map(lock).collect() })
}

pub(super) fn replication(
    view: &ReportContext<'_>,
    _: &MatchedEndpoint,
    activity: &ServerActivity,
) -> Result<Replication, ApiError> {
    let all = admin::replication(&view.admin, &activity.replication).into_iter();
    let standby = |found: admin::ReplicationReport| StandbyReplication {
        node: found.node,
        upstream: found.upstream,
        unreceived_bytes: found.unreceived_bytes,
        unreplayed_bytes: found.unreplayed_bytes,
        cause: found.cause.as_ref().map(admin::LagCause::name),
        explanation: found.cause.as_ref().map(admin::LagCause::text).unwrap_or_default(),
    };
    Ok(Replication { standbys: all.map(standby).collect() })
}

fn lock(found: LockReport) -> Lock {
    let LockReport { depth, process, session } = found;
    Lock {
        node: process.node,
        backend_pid: process.pid,
        depth,
        blocked_by: process.blocked_by,
        lock: process.lock,
        client: session.as_ref().map(|session| session.client.clone()).or(process.client),
        // The server knows only the application_name of the connection.
        application: session.as_ref().map_or(process.application, |session| session.application.to_string()),
        session: session.map(|session| session.id.to_string()),
        user: process.user,
        database: process.database,
        state: process.state,
        duration: process.duration,
        statement: process.statement,
    }
}
