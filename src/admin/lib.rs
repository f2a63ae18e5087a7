//! Defines what operators can ask and order: the reports and commands of all management interfaces.
//!
//! The SQL console, PCP and REST only translate, and add no logic. Reports read the shared memory and the configuration.
//! Commands are checked here, and executed by the supervisor. Each request to the supervisor has an ID, so a request that
//! waits delays no other answer.
//!
//! * **Main types:** [`handle`] turns a [`Request`] into a [`Reply`], which is a table. Typed reports such as [`NodeReport`]
//!   have their own functions. A [`Command`] is a change. `ipc` has the messages between the supervisor and its children.
//! * **Must not know:** `proxy` and `daemon`, which have the connections of clients. Sessions are only rows in shared memory
//!   here.
//! * **Read first:** `admin/nodes.rs` for a report, `admin/operator_command.rs` for the commands.
//!
//! # Commands
//!
//! | Question | File |
//! |---|---|
//! | Which commands exist, and when is a command refused? | `admin/operator_command.rs` |
//! | Which access levels exist? | `admin/access.rs` |
//! | Where are `SHOW POOL_…` and `PGPOOL …` parsed? | `admin/console/commands.rs` |
//! | Where is pgbouncer's console? | `admin/console/pgbouncer.rs`; its reports in `admin/pgbouncer/mod.rs` |
//! | How does a pause or a weight reach all members, and which change wins? | `admin/operator/mod.rs` |
//! | How do I add such a setting of operators? | `admin/operator/setting.rs`, and `enforce` in `daemon/supervisor/settings/effects.rs` |
//! | What can a child ask the supervisor, and the supervisor a service? | `admin/ipc/message.rs`, `admin/ipc/service_command.rs` |
//!
//! # Reports
//!
//! | Question | File |
//! |---|---|
//! | How do I add a field? | the `report!` of the report, here or in `daemon/rest`; `base/report.rs` has an example |
//! | Is this instance ready for clients? | `admin/overview.rs` |
//! | Which faults of a server do reports show? | `admin/node_fault.rs` |
//! | What is reported about statements, errors and locks? | `admin/statements.rs`, `admin/errors.rs`, `admin/activity.rs`, `admin/locks.rs` |
//! | What has pgbalancer saved, and which internal queries has it sent? | `admin/gain.rs` |
//! | Why has a node its share of the reads, and why are the standbys idle? | `admin/read_shares.rs`, `admin/standby_use.rs` |
//! | How does an incident become an event? | `admin/incident/mod.rs` |
//! | When is lag, a series of refused logins or a blocked pool an incident? | `admin/incident/lag.rs`, `admin/incident/logins.rs`, `admin/incident/pools.rs` |
//! | What else makes `bctl health` warn? | `admin/faults.rs` |
//! | What does the incident say about reads that a standby has cancelled? | `admin/incident/conflicts.rs` |
//! | Which DDL counts as one migration? | `admin/incident/migrations.rs` |
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod access;
mod activity;
mod adaptive;
mod cache;
mod client_urls;
mod columns;
pub mod console;
mod errors;
mod faults;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
mod gain;
mod health;
pub mod incident;
mod incidents;
pub mod ipc;
mod leases;
mod locks;
mod members;
mod node_fault;
mod nodes;
pub mod operator;
mod operator_command;
mod overview;
pub mod pgbouncer;
mod placement;
mod pool_totals;
mod processes;
mod read_shares;
mod replication;
mod route;
mod rule_effects;
mod sessions;
mod signal;
mod standby_use;
mod statement_rules;
mod statements;
mod traffic;
mod waiting;
pub mod watch_report;
mod watchdog;

use std::borrow::Cow;

use thiserror::Error;

pub use access::AccessLevel;
pub use activity::{
    ACTIVITY_SQL, MemberSessions, ServerProcess, SessionReport, SessionServer, SessionSnapshot,
    running_calls, session_activity, session_snapshots,
};
pub use adaptive::{
    AdaptiveReport, NodeScore, StatementCosts, adaptive_report, adaptive_summary, scores_text,
};
pub use cache::{CacheReport, cache};
pub use client_urls::{ClientLogin, ClientUrl, ClientUrls, client_url_forms, client_urls};
pub use errors::{ErrorList, ErrorReport, errors};
pub use faults::{Fault, faults};
pub use gain::{GainReport, gain, own_work};
pub use health::{HealthReport, health};
pub use incidents::{IncidentReport, current_problems, recent_incidents};
pub use leases::{LeaseDemand, lease_demand, lease_wait};
pub use locks::{LockReport, locks, skip_mere_waiters};
pub use members::{Instance, instances, own_member_name};
pub use node_fault::NodeFault;
pub use nodes::{
    NodeReport, ROLE_CHECK_WAIT, Role, needs_role_check, node_names, nodes, pg_status_text, status_text,
};
pub use operator_command::{
    Actor, Command, DatabaseChange, MAX_WEIGHT, ReloadReport, StopMode, Weight, audit, check, check_goal,
    find_node,
};
pub use overview::{
    FailoverRefusal, Overview, clients_of_old_program, needs_reserved_connections, overview, primary,
    readiness, service_readiness,
};
pub use placement::{NodeBuffers, PlacedGroup, PlacementReport, placement, placement_reason};
pub use pool_totals::{PoolTotals, pool_totals};
pub use processes::{
    ConnectionCounts, PoolReport, connection_counts, connection_slots, connections_by_process, find_process,
    pools, process_workers, worker_pids, workers,
};
pub use replication::{REPLICATION_SQL, ReplicationReport, ServerReplication, replication};
pub use route::{ImagineSession, ImaginedSession, RouteReport, RouteRequest, RouteStep};
pub use sessions::{
    SessionId, SessionInfo, find_session, pinned_sessions, sessions, sessions_in, state_text,
};
pub use signal::{Signal, SignalError};
pub use standby_use::StandbyUse;
pub use statement_rules::{
    BlockedStatement, RuleDefinition, RuleReport, StatementFingerprint, blocked_statements, describe_rule,
    statement_rules,
};
pub use statements::{
    MainCause, NodeCalls, StatementKey, StatementReport, TrackedStatement, statement_texts, statement_times,
    statements, tracked_statements,
};
pub use traffic::{Latency, NodeLatency, TrafficReport, TrafficRow, traffic};
pub use waiting::{WaitReport, waiting_clients};
pub use watchdog::{WatchdogReport, watchdog};

use base::identity;
use base::report::{Report, show_table, time_text};
use base::types::NodeId;
use cluster::recovery::RecoveryError;
use state::config::{self, Config, Show, ShowRow};
use state::shm::{NodeStatus, Segment, SessionStatus};

/// A report to show.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    ShowNodes,
    ShowProcesses,
    ShowPools,
    ShowStatements,
    ShowSessions,
    ShowTraffic,
    ShowBlockedStatements,
    ShowRules,
    ShowCache,
    ShowVersion,
    ShowStatus,
    ShowBackendStats,
    ShowHealthCheckStats,
    ShowAdaptive,
    ShowAdaptiveStatements,
    ShowBuffers,
    ShowPlacement,
    /// A parameter, a group of parameters, or `all`.
    ConfigShow(String),
}

impl Request {
    /// Returns the columns of a report whose work grows with the number of sessions, connections or statements; `None` for the
    /// other reports. Such a report may take too long for an event loop.
    pub fn columns_of_long_report(&self) -> Option<Vec<String>> {
        let Reply::Table { columns, .. } = match self {
            Request::ShowProcesses => table(columns::PROCESSES, Vec::new()),
            Request::ShowPools => table(columns::POOLS, Vec::new()),
            Request::ShowStatements => own_table(None::<StatementReport>),
            Request::ShowAdaptiveStatements => own_table(None::<StatementCosts>),
            Request::ShowSessions => own_table(None::<SessionReport>),
            Request::ShowTraffic => own_table(None::<TrafficRow>),
            _ => return None,
        };
        Some(columns)
    }
}

/// Result of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Every row has as many values as there are columns.
    Table { columns: Vec<String>, rows: Vec<Vec<String>> },
}

/// Error of a request or command, reported to the client.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AdminError {
    #[error("config variable \"{0}\" not found")]
    UnknownParameter(String),
    /// `end`: the highest node number plus 1.
    #[error("there is no node {number}")]
    UnknownNode { number: i64, end: usize },
    #[error("process {0} is not a worker process")]
    UnknownProcess(i64),
    #[error("node {node} is {}", status_text(*.status))]
    NotInUse { node: NodeId, status: NodeStatus },
    #[error("failover is disallowed on node {node}")]
    FailoverForbidden { node: NodeId },
    #[error("node {node} is the primary already")]
    AlreadyPrimary { node: NodeId },
    #[error("node {node} cannot be promoted: nodes have roles in streaming replication only")]
    NotStreaming { node: NodeId },
    #[error("{}", recovery_text(.0))]
    Recovery(RecoveryError),
    #[error("another node is being recovered")]
    RecoveryInProgress,
    #[error(
        "logging_collector is off, so there is no log file to rotate: set logging_collector = on, and restart"
    )]
    NoCollector,
    #[error("there is no query cache: set memory_cache_enabled = on, and restart")]
    NoCache,
    #[error("there is no watchdog: set use_watchdog = on, and restart")]
    NoWatchdog,
    #[error(
        "\"{0}\" is not a session ID: the format is <process>-<place>-<number>, as in SHOW POOL_SESSIONS"
    )]
    InvalidSessionId(String),
    #[error("session {0} does not exist (any more); SHOW POOL_SESSIONS lists the current sessions")]
    UnknownSession(SessionId),
    #[error("weight must be a number from 0 to {most}, not {0}", most = operator_command::MAX_WEIGHT)]
    InvalidWeight(String),
    #[error("no statement was given: name its fingerprint, or the statement itself")]
    NoStatement,
    #[error("the reason must have at most {} characters", state::shm::MAX_RULE_REASON)]
    LongReason,
    #[error("invalid rule: {0}")]
    InvalidRule(&'static str),
    #[error("nothing is paused")]
    NotPaused,
    /// The goal of the command held already. Only for interfaces that send their commands as goals, which report a success.
    #[error("nothing changed")]
    Unchanged,
    /// The pause is in effect, but running transactions have not ended in time.
    #[error("paused, but earlier transactions are still running; RESUME ends the pause")]
    Draining,
    /// The command has taken effect, but its state file could not be written. Interfaces show this as a warning.
    #[error("the change is in force, but was not saved and would be lost in a restart: could not write {0}")]
    NotSaved(String),
    #[error("PAUSE waits for all transactions to end, so it cannot run inside one")]
    PauseInTransaction,
    #[error("permission denied: superusers only, except for sessions of the same user")]
    NotPermitted,
    #[error(transparent)]
    Signal(SignalError),
    /// Refused by the supervisor, with its reason.
    #[error("{0}")]
    Refused(String),
    /// The supervisor did not report a result, or could not be reached.
    #[error("{0}")]
    NoReply(String),
}

fn recovery_text(error: &RecoveryError) -> String {
    match error.detail() {
        _ if *error == RecoveryError::NoUser => format!("{error}. {}", error.hint()),
        detail if detail.is_empty() => error.to_string(),
        detail => format!("{error}: {detail}"),
    }
}

/// Data that a request may read.
pub struct Context<'a> {
    pub segment: &'a Segment,
    pub config: &'a Config,
    /// Level of the reader.
    pub access: AccessLevel,
    /// The session that sent the request, if it came from one.
    pub session: Option<RequestingSession>,
    /// Unix seconds.
    pub now: u64,
}

impl Context<'_> {
    fn visible_config(&self) -> Cow<'_, Config> {
        self.config.as_seen_by(self.is_privileged())
    }

    /// Returns the status that a report shows for the session in a slot. The session that has requested the report is running a
    /// statement, although no server has one of it.
    fn shown_status(&self, slot: (usize, usize), status: SessionStatus) -> SessionStatus {
        if self.session.is_some_and(|own| own.slot == slot) { SessionStatus::ExecuteCommand } else { status }
    }
}

/// Properties of the requesting session that reports show.
#[derive(Debug, Clone, Copy, Default)]
pub struct RequestingSession {
    /// The session's load balance node.
    pub balance_node: Option<NodeId>,
    /// Worker and slot of the session; see `SessionRegion::get`.
    pub slot: (usize, usize),
}

/// Executes a request.
///
/// # Errors
/// The request names an unknown parameter, or requires a higher access level.
pub fn handle(request: Request, context: &Context<'_>) -> Result<Reply, AdminError> {
    if !context.has_access(request.access()) {
        return Err(AdminError::NotPermitted);
    }
    Ok(match request {
        Request::ShowNodes => table(columns::NODES, rows(nodes(context), |node| node.values(context))),
        Request::ShowBackendStats => table(columns::BACKEND_STATS, nodes::backend_stats(context)),
        Request::ShowHealthCheckStats => {
            table(columns::HEALTH_CHECK_STATS, rows(health(context), |report| report.values()))
        }
        Request::ShowAdaptive => own_table(adaptive_summary(context).backends),
        Request::ShowAdaptiveStatements => own_table(adaptive_report(context).statements),
        Request::ShowBuffers => own_table(placement(context).nodes),
        Request::ShowPlacement => own_table(placement(context).groups),
        Request::ShowProcesses => table(columns::PROCESSES, processes::processes(context)),
        Request::ShowPools => {
            table(columns::POOLS, pools(context).map(|pool| pool.values(context)).collect())
        }
        Request::ShowStatements => own_table(statements(context, usize::MAX)),
        Request::ShowSessions => own_table(sessions(context).map(SessionReport::from)),
        Request::ShowTraffic => own_table(traffic(context).traffic),
        Request::ShowRules => own_table(statement_rules(context)),
        Request::ShowBlockedStatements => own_table(blocked_statements(context)),
        Request::ShowCache => table(columns::CACHE, vec![cache(context).values()]),
        Request::ShowVersion => table(columns::VERSION, vec![vec![identity::pool_version()]]),
        Request::ShowStatus => table(columns::PARAMETERS, parameters(status(context))),
        Request::ConfigShow(name) => match config::show(&context.visible_config(), &name) {
            Some(Show::One { name, value }) => Reply::Table { columns: vec![name], rows: vec![vec![value]] },
            Some(Show::Rows(rows)) => table(columns::PARAMETERS, parameters(rows)),
            None => return Err(AdminError::UnknownParameter(name)),
        },
    })
}

/// Returns a table that pgpool-II does not have, with the columns that its report declares.
fn own_table(reports: impl IntoIterator<Item = impl Report>) -> Reply {
    let (columns, rows) = show_table(reports);
    Reply::Table { columns, rows }
}

/// Returns a table in a format of pgpool-II.
fn table(columns: &[&str], rows: Vec<Vec<String>>) -> Reply {
    Reply::Table { columns: columns.iter().map(|name| (*name).to_owned()).collect(), rows }
}

fn rows<T>(reports: impl IntoIterator<Item = T>, values: impl Fn(T) -> Vec<String>) -> Vec<Vec<String>> {
    reports.into_iter().map(values).collect()
}

/// True if an operator has paused new transactions.
pub fn is_paused(context: &Context<'_>) -> bool {
    context.segment.pause.number().is_some()
}

/// Returns all parameters; the state of each backend follows its data directory.
pub fn status(context: &Context<'_>) -> Vec<ShowRow> {
    let backends = context.config.backends();
    let mut rows = Vec::new();
    for mut row in config::status(&context.visible_config()) {
        if let Some(share) = row.item.strip_prefix("backend_weight").and_then(|id| nodes::share(context, id))
        {
            row.value = format!("{share:.6}");
        }
        let id = row.item.strip_prefix("backend_data_directory").and_then(|id| id.parse().ok());
        rows.push(row);
        let of = backends.iter().find(|backend| Some(backend.id) == id);
        rows.extend(of.into_iter().flat_map(|backend| nodes::state(context, backend)));
    }
    rows.push(ShowRow {
        item: "paused".to_owned(),
        value: u8::from(is_paused(context)).to_string(),
        description: "Whether new transactions wait for RESUME.",
    });
    rows
}

fn parameters(rows: Vec<ShowRow>) -> Vec<Vec<String>> {
    rows.into_iter().map(|row| vec![row.item, row.value, row.description.to_owned()]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{NOW, config, context, segment};
    use state::shm::{PoolRow, SessionRow, SessionStatus, WorkerRow};

    /// Returns the values of some columns, one line for each row.
    fn show(request: Request, context: &Context<'_>, wanted: &[&str]) -> Vec<String> {
        let Reply::Table { columns, rows } = handle(request, context).unwrap();
        assert!(rows.iter().all(|row| row.len() == columns.len()));
        let place = |name: &&str| columns.iter().position(|column| column == name).unwrap();
        let places: Vec<usize> = wanted.iter().map(place).collect();
        rows.iter()
            .map(|row| places.iter().map(|at| row[*at].as_str()).collect::<Vec<_>>().join("|"))
            .collect()
    }

    #[test]
    fn show_pool_nodes_matches_pgpool() {
        let segment = segment(1);
        let session = Some(RequestingSession { balance_node: Some(1), ..RequestingSession::default() });
        let names = ["node_id", "hostname", "port", "status", "pg_status", "lb_weight", "role", "pg_role"];
        let more = ["select_cnt", "load_balance_node", "replication_delay", "replication_state"];
        let cases = [
            ("", NOW, "1|/run|5433|waiting|up|0.750000|standby|standby", "0|true|4096|streaming"),
            (
                "delay_threshold_by_time = 1",
                NOW,
                "1|/run|5433|waiting|up|0.750000|standby|standby",
                "0|true|2.500000 second|streaming",
            ),
            (
                "backend_clustering_mode = raw",
                NOW,
                "1|/run|5433|waiting|up|0.750000|replica|replica",
                "0|true|4096|streaming",
            ),
            ("", NOW + 1000, "1|/run|5433|waiting|unknown|0.750000|standby|unknown", "0|true||"),
        ];
        for (conf, now, first, second) in cases {
            let config = config(conf);
            let context =
                Context { segment: &segment, config: &config, access: AccessLevel::User, session, now };
            assert_eq!(show(Request::ShowNodes, &context, &names)[1], first, "{conf}");
            assert_eq!(show(Request::ShowNodes, &context, &more)[1], second, "{conf}");
            // Without roles there is no check of them that reports the server.
            let pg_status = if conf.contains("raw") { "up" } else { "unknown" };
            let first = format!("0|one|5432|up|{pg_status}|0.250000|");
            assert!(show(Request::ShowNodes, &context, &names)[0].starts_with(&first), "{conf}");
        }
    }

    #[test]
    fn statement_counts_of_all_workers_are_added() {
        let segment = segment(1);
        let config = config("");
        let relaxed = std::sync::atomic::Ordering::Relaxed;
        segment.counters.of(0, 1).select.fetch_add(2, relaxed);
        segment.counters.of(1, 1).select.fetch_add(3, relaxed);
        segment.counters.of(1, 1).error.fetch_add(1, relaxed);
        let context = context(&segment, &config);
        let names = ["node_id", "role", "select_cnt", "insert_cnt", "error_cnt"];
        assert_eq!(show(Request::ShowBackendStats, &context, &names), ["0|primary|0|0|0", "1|standby|5|0|1"]);
        assert_eq!(
            show(Request::ShowNodes, &context, &["select_cnt", "load_balance_node"]),
            ["0|false", "5|false"]
        );
    }

    fn client(user: &str, status: SessionStatus) -> SessionRow {
        SessionRow {
            user: user.into(),
            database: "db".into(),
            client_port: 7,
            status,
            admission: state::shm::Admission::In,
            ..SessionRow::default()
        }
    }

    fn lent(user: &str) -> PoolRow {
        PoolRow {
            session_plus_1: 1,
            user: user.into(),
            database: "db".into(),
            backend_connected_at: NOW,
            client_connected_at: NOW,
            pool_counter: 4,
            backend_pid: 99,
            major: 3,
            ..PoolRow::default()
        }
    }

    #[test]
    fn idle_used_process_shows_time_until_restart() {
        let config = config("child_life_time = 300\n");
        let segment = segment(1);
        let shown = |sessions, left_at| {
            let row = WorkerRow {
                pid: 10,
                started_at: NOW,
                client_connections: 3,
                sessions,
                left_at,
                ..WorkerRow::default()
            };
            segment.workers.set(0, &row);
            let names = ["start_time", "client_connection_count"];
            let row = show(Request::ShowProcesses, &context(&segment, &config), &names).remove(0);
            row.strip_prefix(&time_text(NOW)).unwrap().to_owned()
        };
        assert_eq!([shown(0, 0), shown(1, NOW - 5)], ["|3", "|2"]);
        assert_eq!(shown(0, NOW - 5), " (4:55 before process restarting)|3");
    }

    #[test]
    fn processes_and_pools_show_clients_and_connections() {
        let config = config("");
        let names = ["pool_pid", "database", "username", "pool_counter", "status"];
        for sessions in [1, 3] {
            let segment = segment(sessions);
            let context = context(&segment, &config);
            assert!(show(Request::ShowProcesses, &context, &names).is_empty(), "no worker has started");
            for (index, pid) in [(0, 10), (1, 11)] {
                segment.workers.set(index, &WorkerRow { pid, started_at: NOW, ..WorkerRow::default() });
            }
            segment.sessions.set(1, 0, &client("ann", SessionStatus::ExecuteCommand));
            segment.connections.set(1, 0, 0, &lent("ann"));
            let idle = PoolRow { session_plus_1: 0, client_disconnected_at: NOW, ..lent("bob") };
            segment.connections.set(1, 1, 0, &idle);
            let expected = ["10||||Wait for connection", "11|db|ann|4|Execute command"];
            assert_eq!(show(Request::ShowProcesses, &context, &names), expected);
            let names = [
                "pool_pid",
                "pool_id",
                "backend_id",
                "username",
                "pool_backendpid",
                "pool_connected",
                "status",
            ];
            let rows = show(Request::ShowPools, &context, &names);
            let ann = "11|0|0|ann|99|1|Execute command";
            let bob = "11|1|0|bob|99|0|";
            if sessions == 1 {
                assert_eq!(rows.len(), 2 * 2 * 2);
                assert_eq!(rows[0], "10|0|0||0|0|Wait for connection");
                assert_eq!([&rows[4], &rows[6]], [ann, &format!("{bob}Execute command")]);
            } else {
                assert_eq!(rows, [ann, &format!("{bob}Wait for connection")]);
            }
        }
    }

    #[test]
    fn every_client_of_a_worker_has_a_row() {
        let segment = segment(3);
        let config = config("");
        segment.workers.set(0, &WorkerRow { pid: 10, ..WorkerRow::default() });
        segment.sessions.set(0, 0, &client("ann", SessionStatus::Idle));
        segment.sessions.set(0, 2, &client("bob", SessionStatus::IdleInTransaction));
        let context = context(&segment, &config);
        let rows = show(Request::ShowProcesses, &context, &["username", "status"]);
        assert_eq!(rows, ["ann|Idle", "bob|Idle in transaction"]);
    }

    #[test]
    fn long_reports_know_their_columns() {
        use Request::*;
        let segment = segment(1);
        let config = config("");
        for request in
            [ShowProcesses, ShowPools, ShowStatements, ShowAdaptiveStatements, ShowSessions, ShowTraffic]
        {
            let Reply::Table { columns, .. } = handle(request.clone(), &context(&segment, &config)).unwrap();
            assert_eq!(request.columns_of_long_report(), Some(columns));
        }
    }

    #[test]
    fn parameters_and_version() {
        let segment = segment(1);
        let config = config("port = 9998");
        let context = context(&segment, &config);
        assert_eq!(show(Request::ConfigShow("port".into()), &context, &["port"]), ["9998"]);
        let rows = show(Request::ConfigShow("backend".into()), &context, &["item", "value"]);
        assert_eq!(rows[0], "backend_hostname0|one");
        assert!(show(Request::ShowStatus, &context, &["item", "value"]).contains(&"port|9998".to_owned()));
        assert!(show(Request::ShowVersion, &context, &["pool_version"])[0].starts_with("4.7.2 (pgbalancer "));
        let unknown = handle(Request::ConfigShow("nosuch".into()), &context).unwrap_err();
        assert_eq!(unknown.to_string(), "config variable \"nosuch\" not found");
    }
}
