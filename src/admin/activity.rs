//! What sessions do on the servers: statements, and locks that they wait for.
//!
//! A server knows the statements and locks of its processes, but not the clients behind pgbalancer. These
//! reports combine both by the process IDs of the server connections.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::nodes::node_names;
use super::processes::{pools_in_use, sessions_of, workers};
use super::sessions::report_of;
use super::{Context, SessionInfo, StatementFingerprint, StatementKey, own_member_name, state_text};
use base::report::report;
use base::types::NodeId;
use state::shm::{SessionStatus, WaitRow};

/// Returns a row for each process of a server that serves a client or waits for a lock.
///
/// Without the role `pg_monitor` the statements of other users are hidden, but not the locks.
/// The first process that waits for a row waits for a transaction. The tuple lock that it holds meanwhile tells the table.
pub const ACTIVITY_SQL: &str = "SELECT a.pid, a.usename, a.datname, a.application_name, host(a.client_addr), a.state, \
    CASE WHEN a.state IS NOT NULL THEN left(a.query, 1000) END, \
    extract(epoch FROM clock_timestamp() - CASE a.state WHEN 'active' THEN a.query_start ELSE a.state_change END), \
    w.lock, CASE WHEN w.pid IS NOT NULL THEN array_to_string(pg_blocking_pids(a.pid), ' ') END, w.relation, w.object \
    FROM pg_stat_activity a LEFT JOIN (SELECT pid, \
    min(concat_ws(' ', mode, 'on', locktype, transactionid::text)) FILTER (WHERE NOT granted) AS lock, \
    min(concat_ws(' ', locktype, database, relation, page, tuple, virtualxid, transactionid, classid, objid, objsubid)) \
    FILTER (WHERE NOT granted) AS object, \
    (array_agg(relation ORDER BY granted) FILTER (WHERE relation IS NOT NULL))[1] AS relation \
    FROM pg_locks WHERE NOT granted OR locktype = 'tuple' GROUP BY pid HAVING NOT bool_and(granted)) w \
    ON w.pid = a.pid WHERE a.pid <> pg_backend_pid() AND a.datname IS NOT NULL";

/// Maximum number of characters of a statement in [`ACTIVITY_SQL`].
const MAX_REPORTED_STATEMENT: usize = 1000;

/// Bytes that a server keeps of a statement with the default of `track_activity_query_size`.
const MAX_TRACKED_STATEMENT: usize = 1023;

/// A process of a server.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServerProcess {
    pub node: NodeId,
    pub pid: i32,
    pub user: String,
    pub database: String,
    pub application: String,
    /// Address of the client as the server knows it.
    pub client: Option<String>,
    /// `state` of pg_stat_activity; `None` if the login of the check may not see it.
    pub state: Option<String>,
    pub statement: Option<String>,
    /// Seconds in this state.
    pub duration: Option<f64>,
    /// Lock that the process waits for.
    pub lock: Option<String>,
    /// OID of the table or index of that lock, in the database of the process.
    pub relation: Option<u32>,
    /// Name of that relation; `None` if its database could not be queried.
    pub relation_name: Option<String>,
    /// What the lock is for. It begins with the `locktype`, and is the same for all processes in one queue.
    pub locked_object: Option<String>,
    /// Processes that it waits for; 0: a prepared transaction. See [`crate::skip_mere_waiters`].
    pub blocked_by: Vec<i32>,
}

impl ServerProcess {
    /// Reads a row of [`ACTIVITY_SQL`].
    pub fn from_row(node: NodeId, row: Vec<Option<String>>) -> Option<ServerProcess> {
        let mut values = row.into_iter();
        let mut next = || values.next().flatten();
        Some(ServerProcess {
            node,
            pid: next()?.parse().ok()?,
            user: next().unwrap_or_default(),
            database: next().unwrap_or_default(),
            application: next().unwrap_or_default(),
            client: next(),
            state: next(),
            statement: next(),
            duration: next().and_then(|text| text.parse().ok()).map(|seconds: f64| seconds.max(0.0)),
            lock: next(),
            blocked_by: next().map_or_else(Vec::new, |text| {
                let pids: BTreeSet<i32> = text.split(' ').filter_map(|pid| pid.parse().ok()).collect();
                pids.into_iter().collect()
            }),
            relation: next().and_then(|oid| oid.parse().ok()),
            relation_name: None,
            locked_object: next(),
        })
    }

    /// Returns the lock that the process waits for, with the name of its relation, or else the OID.
    pub(super) fn lock_text(&self) -> Option<String> {
        let lock = self.lock.clone()?;
        Some(match self.relation_name.clone().or(self.relation.map(|oid| oid.to_string())) {
            Some(table) if lock.contains("transactionid") => format!("{lock}, a row of {table}"),
            Some(relation) => format!("{lock} {relation}"),
            None => lock,
        })
    }
}

/// Server connection of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SessionServer {
    /// Node number.
    pub node: NodeId,
    /// Process ID on the server, as in pg_stat_activity.
    pub pid: i32,
}

report! {
    /// Client session.
    #[derive(Debug, Default)]
    pub struct SessionReport {
        /// Session ID: process, slot and number. It is never reused.
        id: String => bctl(1, "ID").show(1, "session_id"),
        /// Member that has the session; only with a member channel.
        #[serde(skip_serializing_if = "Option::is_none")]
        member: Option<String> => bctl(2, "Member").optional(),
        /// Process ID of the worker.
        pid: i32 => bctl(3, "PID").show(2, "pool_pid").minor(),
        /// User name.
        user: String => bctl(4, "User").show(4, "username"),
        /// Method and identity of a single sign-on, such as oauth:alice; only for such sessions.
        #[serde(skip_serializing_if = "Option::is_none")]
        system_user: Option<String> => bctl(5, "System User").minor().show(10, "system_user").optional(),
        /// Database name.
        database: String => bctl(6, "Database").show(3, "database"),
        /// Its application_name.
        application: String => bctl(7, "Application").show(5, "application_name"),
        /// Client address and port, or `[local]`.
        client: String => bctl(8, "Client").minor().show(6, "client"),
        /// idle, active, idle in transaction, authentication, or abandoned: the client has gone, and its statement still runs.
        state: &'static str => bctl(9, "State").show(7, "status").major(),
        /// Time of the connection (unix seconds).
        connected_at: u64 => bctl(16, "Connected").minor().show(8, "client_connection_time").time(),
        /// Node for reads, if it was chosen for the whole session.
        node: Option<usize> => show(9, "load_balance_node"),
        /// Process ID of the server connection that runs the statement.
        backend_pid: Option<i32> => bctl(13, "Backend PID"),
        /// Node of this server connection.
        backend_node: Option<usize> => bctl(11, "Node"),
        /// `name` of this node.
        backend_node_name: Option<String> => bctl(12, "Host").minor().optional(),
        /// All server connections of the session.
        servers: Vec<SessionServer>,
        /// Running statement, or the last one of an open transaction; null unless an operator has proved who it is.
        statement: Option<String> => bctl(19, "Statement").major(),
        /// `statement` may be only the start of a longer text.
        is_statement_shortened: bool,
        /// Fingerprint of this statement, by which it can be blocked; null if it is unknown.
        fingerprint: Option<String> => bctl(18, "Fingerprint").minor(),
        /// Seconds in the current state.
        duration: Option<f64> => bctl(17, "Duration").major().seconds(),
        /// What the session waits for. lock: a lock on the server; connection: a server connection; primary: a new
        /// primary, or the end of a switchover; rule: its turn under a rule;
        /// pause: the end of a pause; client: the next statement.
        wait: Option<&'static str> => bctl(10, "Wait").major(),
        /// Process IDs on `backend_node` that block it, without those that only wait in front of it for the same lock.
        blocked_by: Vec<i32> => bctl(14, "Blocked By").major(),
        /// Why the session keeps a server connection between its transactions; null if it does not.
        pinned_by: Option<String>,
        /// The same in plain words.
        pin_reason: Option<String> => bctl(15, "Pinned By").major(),
    }
}

impl From<SessionInfo> for SessionReport {
    /// Returns the report without the data of the servers.
    fn from(session: SessionInfo) -> SessionReport {
        SessionReport {
            pinned_by: session.pinned_by(),
            pin_reason: session.pin_reason(),
            id: session.id.to_string(),
            pid: session.pid,
            user: session.user.as_str().to_owned(),
            system_user: (!session.system_user.is_empty()).then(|| session.system_user.to_string()),
            database: session.database.as_str().to_owned(),
            application: session.application.as_str().to_owned(),
            client: session.client,
            state: if session.is_abandoned { "abandoned" } else { session.state },
            connected_at: session.connected_at,
            node: session.node,
            ..SessionReport::default()
        }
    }
}

/// What shared memory tells of a session.
#[derive(Clone, Serialize, Deserialize)]
pub struct SessionSnapshot {
    pub member: Option<String>,
    pub session: SessionInfo,
    pub servers: Vec<SessionServer>,
    status: SessionStatus,
    /// Statement that waits in pgbalancer, and for how many milliseconds.
    waiting: Option<(String, u64)>,
    /// Fingerprint of the statement that was sent last; 0: unknown.
    fingerprint: u64,
}

/// Sessions of the other members.
#[derive(Default)]
pub struct MemberSessions {
    pub sessions: Vec<SessionSnapshot>,
    /// Members that have not answered.
    pub unreachable: Vec<String>,
}

/// Returns the sessions of this instance.
pub fn session_snapshots(context: &Context<'_>) -> impl Iterator<Item = SessionSnapshot> {
    let segment = context.segment;
    let member = own_member_name(segment, context.config);
    workers(segment).flat_map(move |(index, worker)| {
        let mut servers: BTreeMap<u32, Vec<SessionServer>> = BTreeMap::new();
        for (node, row) in pools_in_use(context, index) {
            let server = SessionServer { node, pid: row.backend_pid };
            servers.entry(row.session_plus_1 - 1).or_default().push(server);
        }
        let member = member.clone();
        sessions_of(segment, index).map(move |(slot, row)| {
            let waiting = row.status.is_waiting().then(|| {
                let wait = segment.sessions.wait(index, slot as usize);
                (
                    wait.statement.to_string(),
                    base::sys::clock::unix_millis().saturating_sub(wait.since_millis),
                )
            });
            SessionSnapshot {
                member: member.clone(),
                session: report_of(worker.pid, slot, &row),
                servers: servers.remove(&slot).unwrap_or_default(),
                status: row.status,
                waiting,
                fingerprint: segment.sessions.fingerprint(index, slot as usize),
            }
        })
    })
}

/// Returns the sessions, here and `elsewhere`, that use the wanted server processes, by node and process ID.
pub(super) fn sessions_of_processes(
    context: &Context<'_>,
    elsewhere: &[SessionSnapshot],
    is_wanted: impl Fn((NodeId, i32)) -> bool,
) -> HashMap<(NodeId, i32), SessionInfo> {
    let mut found = HashMap::new();
    for (index, worker) in workers(context.segment) {
        for (node, pool) in pools_in_use(context, index) {
            if !is_wanted((node, pool.backend_pid)) {
                continue;
            }
            let slot = pool.session_plus_1 - 1;
            let row = context.segment.sessions.get(index, slot as usize);
            if row.status != SessionStatus::WaitForConnection {
                found.entry((node, pool.backend_pid)).or_insert_with(|| report_of(worker.pid, slot, &row));
            }
        }
    }
    for snapshot in elsewhere {
        for process in snapshot.servers.iter().map(|it| (it.node, it.pid)).filter(|it| is_wanted(*it)) {
            found.entry(process).or_insert_with(|| snapshot.session.clone());
        }
    }
    found
}

/// Returns the number of calls that run on the servers now, by fingerprint, user and database.
pub fn running_calls(context: &Context<'_>) -> HashMap<StatementKey, u64> {
    let sessions = &context.segment.sessions;
    let mut calls = HashMap::new();
    for (index, _) in workers(context.segment) {
        for slot in 0..sessions.used(index) {
            // Most sessions are idle, and a status costs much less than a row.
            if sessions.status(index, slot) == SessionStatus::ExecuteCommand {
                let row = sessions.get(index, slot);
                let fingerprint = sessions.fingerprint(index, slot);
                *calls.entry((fingerprint, row.user, row.database)).or_default() += 1;
            }
        }
    }
    calls
}

/// Returns what each client does, here and `elsewhere`. `processes` are those of the servers that have answered.
pub fn session_activity(
    context: &Context<'_>,
    processes: &[ServerProcess],
    elsewhere: &[SessionSnapshot],
) -> impl Iterator<Item = SessionReport> {
    let known: HashMap<(NodeId, i32), &ServerProcess> =
        processes.iter().map(|process| ((process.node, process.pid), process)).collect();
    let names = node_names(context.config);
    let combine =
        move |SessionSnapshot { member, mut session, mut servers, status, waiting, fingerprint }| {
            let process = |server: &SessionServer| known.get(&(server.node, server.pid)).copied();
            // The channel carries only the status.
            session.state = state_text(status);
            servers.sort_by_key(|server| process(server).map_or(3, rank));
            let mut activity = SessionReport {
                member,
                wait: wait_reason(status),
                backend_pid: servers.first().map(|server| server.pid),
                backend_node_name: servers.first().and_then(|server| names.get(&server.node).cloned()),
                backend_node: servers.first().map(|server| server.node),
                servers,
                ..SessionReport::from(session)
            };
            let max_bytes = if waiting.is_some() { WaitRow::STATEMENT } else { MAX_TRACKED_STATEMENT };
            if let Some((statement, millis)) = waiting {
                activity.duration = Some(millis as f64 / 1000.0);
                activity.statement = Some(statement);
            } else if let Some(process) = activity.servers.first().and_then(process) {
                activity.duration = process.duration;
                activity.statement =
                    if status == SessionStatus::Idle { None } else { process.statement.clone() };
                if process.lock.is_some() {
                    activity.wait = Some("lock");
                    activity.blocked_by = process.blocked_by.clone();
                }
            }
            // A text is cut at the border of a character, so it may end a little before the limit.
            activity.is_statement_shortened = activity.statement.as_deref().is_some_and(|text| {
                text.chars().count() >= MAX_REPORTED_STATEMENT || text.len() + char::MAX_LEN_UTF8 > max_bytes
            });
            let complete = activity.statement.as_deref().filter(|_| !activity.is_statement_shortened);
            // Servers shorten long texts, and hide those of other users from a role without pg_monitor.
            let is_busy = matches!(status, SessionStatus::ExecuteCommand | SessionStatus::IdleInTransaction);
            let sent = (is_busy && fingerprint != 0).then_some(StatementFingerprint(fingerprint));
            activity.fingerprint = complete.map(StatementFingerprint::of).or(sent).map(|it| it.to_string());
            if !context.may_see_literals(&activity.user) {
                activity.statement = None;
            }
            activity
        };
    session_snapshots(context).chain(elsewhere.iter().cloned()).map(combine)
}

/// Order of the servers of a session.
fn rank(process: &ServerProcess) -> u8 {
    match (&process.lock, process.state.as_deref()) {
        (Some(_), _) => 0,
        (None, Some("active")) => 1,
        _ => 2,
    }
}

pub(super) fn wait_reason(status: SessionStatus) -> Option<&'static str> {
    match status {
        SessionStatus::AwaitingPrimary => Some("primary"),
        SessionStatus::AwaitingConnection => Some("connection"),
        SessionStatus::Paused => Some("pause"),
        SessionStatus::AwaitingPermit => Some("rule"),
        SessionStatus::Idle | SessionStatus::IdleInTransaction => Some("client"),
        SessionStatus::WaitForConnection | SessionStatus::Connecting | SessionStatus::ExecuteCommand => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{NOW, config, context, segment};
    use state::shm::{PoolRow, SessionRow, WaitRow, WorkerRow};

    fn process(node: NodeId, pid: i32, blocked_by: &[i32]) -> ServerProcess {
        let lock = (!blocked_by.is_empty()).then(|| "ShareLock on transactionid 7".to_owned());
        ServerProcess {
            node,
            pid,
            state: Some("active".to_owned()),
            statement: Some(format!("statement of {pid}")),
            duration: Some(1.5),
            lock,
            blocked_by: blocked_by.to_vec(),
            ..ServerProcess::default()
        }
    }

    #[test]
    fn activity_row_is_parsed() {
        let row = |texts: [Option<&str>; 10]| texts.map(|text| text.map(str::to_owned)).to_vec();
        let texts = [
            Some("7"),
            Some("ann"),
            Some("db"),
            Some("app"),
            None,
            Some("active"),
            Some("SELECT 1"),
            Some("-0.1"),
            Some("x"),
            Some("9 8 9"),
        ];
        let read = ServerProcess::from_row(1, row(texts)).unwrap();
        assert_eq!((read.pid, read.duration, read.blocked_by), (7, Some(0.0), vec![8, 9]));
        assert_eq!(ServerProcess::from_row(1, row([None; 10])), None);
        assert_eq!(ServerProcess::from_row(1, Vec::new()), None);
    }

    #[test]
    fn sessions_are_combined_with_their_server_processes() {
        let segment = segment(3);
        let config = config("");
        let context = context(&segment, &config);
        segment.workers.set(0, &WorkerRow { pid: 10, ..WorkerRow::default() });
        for (slot, status) in
            [(0, SessionStatus::ExecuteCommand), (1, SessionStatus::Idle), (2, SessionStatus::Idle)]
        {
            segment.sessions.set(0, slot, &SessionRow { status, connected_at: NOW, ..SessionRow::default() });
        }
        let wait = WaitRow { since_millis: 0, statement: "SELECT waiting".into() };
        segment.sessions.set_wait(0, 2, SessionStatus::Paused, &wait);
        for (pool, node, pid, slot) in [(0, 0, 70, 1), (0, 1, 71, 1), (1, 0, 72, 2)] {
            let row = PoolRow { backend_pid: pid, session_plus_1: slot, ..PoolRow::default() };
            segment.connections.set(0, pool, node, &row);
        }
        let found: Vec<_> =
            session_activity(&context, &[process(1, 71, &[72]), process(0, 72, &[])], &[]).collect();
        assert_eq!(
            found[0].servers,
            [SessionServer { node: 1, pid: 71 }, SessionServer { node: 0, pid: 70 }]
        );
        assert_eq!(
            (found[0].wait, &found[0].blocked_by, found[0].duration),
            (Some("lock"), &vec![72], Some(1.5))
        );
        assert_eq!(found[0].statement.as_deref(), Some("statement of 71"));
        assert_eq!((found[1].wait, &found[1].statement), (Some("client"), &None));
        assert_eq!((found[2].wait, found[2].statement.as_deref()), (Some("pause"), Some("SELECT waiting")));
        assert_eq!(found[2].state, "active");
    }
}
