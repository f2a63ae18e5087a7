//! Promotes, restarts and re-points PostgreSQL servers by SQL, without scripts and ssh.
//!
//! Executes the tasks that the failover manager decides on. Each one blocks, so it runs in a process of its own
//! (`daemon/supervisor/failover/server_task.rs`). Its output is logged line by line; the last line is the result.

mod demote;
pub mod link_check;
mod permission;
mod prepare;
mod primary_liveness;
pub mod privileges;
mod quorum;
mod reconcile;
mod recovery_targets;
mod replace;
mod restart;
pub mod retry_interval;
mod senders;
mod servers;
mod slots;
mod sql_servers;
mod standby;
mod standby_settings;

use std::fs::File;
use std::io::Write;
use std::thread;
use std::time::Duration;

use crate::failover::{ServerLogin, ServerTask};
use crate::promotion::{Policy, Record, Refusal};
use auth::pgclient::client::{Client, ClientError, Limits, Target};
use auth::pool_passwd::Secret;
use base::types::NodeId;
use state::config::Backend;
use state::shm::Segment;

pub use demote::{RESTART_FILE, WATCH_FILE};
pub use reconcile::{Reconciliation, reconcile};
pub use recovery_targets::{RECOVERY_TARGETS, recovery_targets_sql};
pub use replace::{promote, replace_primary};
pub use restart::RestartGrace;
pub use servers::{ChangeError, Servers};
pub use slots::change_slot;
use sql_servers::SqlServers;
pub use standby_settings::choose_name;

/// Exit code of a task that failed.
pub const FAILED: i32 = 1;
/// Exit code of a task that this login or server does not allow. It has changed nothing.
pub const UNABLE: i32 = 2;
/// Exit code of a failover that has promoted no server. The result is a [`Refusal`] in JSON.
pub const REFUSED: i32 = 3;

/// Limit for a query that needs no work. A server under full load may take seconds for it.
const LIMIT: Duration = Duration::from_secs(5);
const APPLICATION_NAME: &str = "pgbalancer failover";

/// Limits for a login. A host that is down delays a failover only by `connect`.
const LOGIN_LIMITS: Limits = Limits { connect: Duration::from_secs(1), whole: LIMIT };
/// Interval for checking the state of a server.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// First version in which a standby follows another server without a restart.
pub const MIN_VERSION: u32 = 13;

/// Returns a row if the login has the privileges for a failover. It needs PostgreSQL 15.
pub const MAY_PROMOTE_SQL: &str = "SELECT 1 FROM pg_roles WHERE rolname = current_user \
    AND has_function_privilege('pg_promote'::regproc, 'EXECUTE') \
    AND has_function_privilege('pg_reload_conf'::regproc, 'EXECUTE') \
    AND has_parameter_privilege('primary_conninfo', 'ALTER SYSTEM') \
    AND has_parameter_privilege('default_transaction_read_only', 'ALTER SYSTEM') \
    AND has_parameter_privilege('synchronous_standby_names', 'ALTER SYSTEM') \
    AND has_parameter_privilege('wal_receiver_timeout', 'ALTER SYSTEM') AND has_table_privilege('pg_file_settings', 'SELECT') \
    AND pg_has_role('pg_signal_backend', 'USAGE') \
    AND (coalesce(current_setting('synchronized_standby_slots', true), '') = '' \
        OR has_parameter_privilege('synchronized_standby_slots', 'ALTER SYSTEM')) \
    AND (rolreplication OR NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical'))";

/// Lets a primary write a commit record, which waits for no standby and reaches no logical consumer. It needs no privilege.
pub const WRITE_WAL_RECORD: &str = "SET synchronous_commit = local; SELECT pg_catalog.txid_current()";

/// Why a task ended without success.
#[derive(Debug)]
enum TaskError {
    Failed(String),
    Unable(String),
    Refused(Refusal),
}

impl From<String> for TaskError {
    fn from(why: String) -> TaskError {
        TaskError::Failed(why)
    }
}

/// Servers of the cluster, and all that a task needs to know about them.
pub struct ServerControl {
    pub backends: Vec<Backend>,
    /// Nodes that are attached.
    pub usable: Vec<NodeId>,
    pub record: Record,
    pub policy: Policy,
    /// No parameter lets pgbalancer promote, so a task exists only because of an operator's command.
    pub is_on_request: bool,
    /// The replication check maintains the slots.
    pub keeps_slots: bool,
    /// `server_restart_command` is set.
    pub has_restart_command: bool,
    pub login: ServerLogin,
    pub secret: Option<Secret>,
    pub segment: Segment,
    /// Set if the task waits for a primary that was shut down cleanly.
    pub grace: Option<RestartGrace>,
    /// Gets progress and result.
    pub output: File,
}

impl ServerControl {
    /// Executes a task and returns the exit code of its process.
    pub fn run(&self, task: &ServerTask) -> i32 {
        if let Some(grace) = &self.grace {
            grace.await_check(&self.segment);
        }
        let done = |()| "done".to_owned();
        let servers = &mut SqlServers::new(self);
        let result = self.check_permission(task).map_err(TaskError::Failed).and_then(|()| match task {
            ServerTask::Prepare { old, new, accepts_slot_loss } => {
                self.prepare(*old, *new, *accepts_slot_loss).map(done)
            }
            ServerTask::Demote { old, new, restart } => self.demote(*old, *new, restart).map(done),
            ServerTask::Replace(task) => replace_primary(servers, task, &self.record, self.policy)
                .map(|node| node.to_string())
                .map_err(TaskError::Refused),
            ServerTask::SetQuorum(change) => self.set_quorum(change).map_err(TaskError::Failed),
            ServerTask::Promote { node } => {
                promote(servers, *node, self.policy.is_sole_promoter).map(done).map_err(TaskError::Failed)
            }
            ServerTask::Restore { old, new } => self.restore(servers, *old, *new).map(done),
            ServerTask::Follow { nodes, primary } => self.reconcile(
                servers,
                Reconciliation {
                    nodes,
                    primary: *primary,
                    kept: &[],
                    misdirected: &[],
                    is_new_primary: true,
                },
            ),
            ServerTask::Repair { nodes, primary, kept, misdirected } => self.reconcile(
                servers,
                Reconciliation { nodes, primary: *primary, kept, misdirected, is_new_primary: false },
            ),
        });
        let (text, code) = match result {
            Ok(text) => (text, 0),
            Err(TaskError::Failed(why)) => (why, FAILED),
            Err(TaskError::Unable(why)) => (why, UNABLE),
            Err(TaskError::Refused(refusal)) => {
                (serde_json::to_string(&refusal).unwrap_or_default(), REFUSED)
            }
        };
        self.say(&text);
        code
    }

    fn reconcile(&self, servers: &mut SqlServers, task: Reconciliation) -> Result<String, TaskError> {
        let result = reconcile(servers, task, &self.record);
        if !self.keeps_slots {
            self.drop_old_slots(task.nodes, task.primary);
        }
        Ok(result.map(|()| "done".to_owned())?)
    }

    /// Writes a line of output. The supervisor may have stopped reading.
    fn say(&self, text: &str) {
        let _ = (&self.output).write_all(format!("{}\n", text.replace('\n', " ")).as_bytes());
    }

    fn backend(&self, node: NodeId) -> Result<&Backend, String> {
        let found = self.backends.iter().find(|backend| backend.id == node);
        found.ok_or_else(|| format!("there is no node {node}"))
    }

    fn try_connect(&self, node: NodeId) -> Result<Client, ClientError> {
        self.connect_within(node, LOGIN_LIMITS)
    }

    fn connect_within(&self, node: NodeId, limits: Limits) -> Result<Client, ClientError> {
        self.log_in(node, APPLICATION_NAME, limits)
    }

    fn log_in(
        &self,
        node: NodeId,
        application_name: &'static str,
        limits: Limits,
    ) -> Result<Client, ClientError> {
        let backend = self.backend(node).map_err(|_| ClientError::Closed)?;
        let target =
            Target { application_name, ..Target::of(backend, &self.login.user, &self.login.database) };
        Client::connect(&target, self.secret.as_ref(), limits)
    }

    fn connect(&self, node: NodeId) -> Result<Client, String> {
        self.connect_as(node, APPLICATION_NAME)
    }

    fn connect_as(&self, node: NodeId, application_name: &'static str) -> Result<Client, String> {
        if self.login.user.is_empty() {
            return Err("there is no login for the servers: set recovery_user".to_owned());
        }
        self.log_in(node, application_name, LOGIN_LIMITS)
            .map_err(|error| format!("could not log in to node {node}: {error}"))
    }

    /// Runs `work` for several nodes in parallel, because some of them may hang.
    fn on_each<T: Send>(&self, nodes: &[NodeId], work: impl Fn(NodeId) -> T + Sync) -> Vec<(NodeId, T)> {
        let work = &work;
        thread::scope(|scope| {
            let threads: Vec<_> =
                nodes.iter().map(|node| (*node, scope.spawn(move || work(*node)))).collect();
            threads.into_iter().filter_map(|(node, thread)| Some((node, thread.join().ok()?))).collect()
        })
    }
}

/// Runs a query and returns the first value; empty if there is none.
fn value(client: &mut Client, query: &str) -> Result<String, ClientError> {
    value_within(client, query, LIMIT)
}

fn value_within(client: &mut Client, query: &str, limit: Duration) -> Result<String, ClientError> {
    let rows = client.rows(query, limit)?;
    Ok(rows.into_iter().next().and_then(|row| row.into_iter().next()).flatten().unwrap_or_default())
}

fn is_in_recovery(client: &mut Client) -> Result<bool, ClientError> {
    Ok(value(client, "SELECT pg_catalog.pg_is_in_recovery()")? == "t")
}

/// Quotes a text for SQL. Unlike `sql::quote_literal`, the result is a constant in any encoding, as ALTER SYSTEM
/// and COPY require.
pub fn constant(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}
