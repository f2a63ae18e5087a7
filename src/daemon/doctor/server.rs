//! Logs in to a server as each user, and reads what the other checks need.

use std::time::{Duration, Instant};

use super::Problem;
use super::logins::{Account, Accounts, quote};
use crate::supervisor::Launch;
use auth::pgclient::auth_query::query_password;
use auth::pgclient::client::{Client, ClientError, Target};
use auth::pgclient::server_defaults::{self, ServerValues};
use auth::server_login::LoginError;
use base::sys::shell::quote_if_needed;
use base::tls::Validity;
use base::types::NodeId;
use cluster::probe::Answer;
use cluster::probe::query::query_node_with_history;
use cluster::server_control::{recovery_targets_sql, retry_interval};
use sql::quote_literal;
use state::config::{Backend, Config, PoolMode};

/// Time limit for a login or a query.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for all checks of a server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of databases that are tried for a user of pool_passwd.
const MAX_DATABASES: usize = 20;

/// Why a login failed.
#[derive(Debug)]
pub(super) enum LoginFailure {
    /// The server refused it, with this SQLSTATE.
    Server { code: String, text: String },
    /// The configuration has no password, or not one that the server accepts.
    Secret(String),
    /// There is no ticket, or the server rejects it.
    Kerberos(String),
    /// The connection failed, or TLS.
    Connection(String),
}

impl From<ClientError> for LoginFailure {
    fn from(error: ClientError) -> LoginFailure {
        match error {
            ClientError::Server { code, text } => LoginFailure::Server { code, text },
            ClientError::Login(LoginError::Scram(error)) => LoginFailure::Connection(error.to_string()),
            ClientError::Login(LoginError::Kerberos(error)) => LoginFailure::Kerberos(error.to_string()),
            ClientError::Login(error @ LoginError::Forbidden(_)) => {
                LoginFailure::Connection(error.to_string())
            }
            ClientError::Login(error) => LoginFailure::Secret(error.to_string()),
            error => LoginFailure::Connection(error.to_string()),
        }
    }
}

/// A role that the configuration names.
#[derive(Debug, Default)]
pub(super) struct Role {
    pub(super) name: String,
    pub(super) can_log_in: bool,
    pub(super) is_expired: bool,
    /// Superuser or member of pg_monitor.
    pub(super) is_monitor: bool,
}

/// Facts about a server.
#[derive(Debug, Default)]
pub(super) struct ServerFacts {
    pub(super) node: NodeId,
    /// Why the server cannot be reached at all.
    pub(super) failure: Option<String>,
    pub(super) successful_accounts: Vec<String>,
    /// The accounts that the server has admitted only because they come from its own host.
    pub(super) locally_trusted: Vec<Account>,
    pub(super) failed_logins: Vec<(Account, LoginFailure)>,
    /// Databases that accept connections, without templates.
    pub(super) databases: Vec<String>,
    /// Role and replication state.
    pub(super) answer: Option<Answer>,
    /// Roles that the configuration names; empty if they are unknown.
    pub(super) roles: Vec<Role>,
    pub(super) max_connections: Option<u64>,
    /// Connections that only superusers or certain roles get.
    pub(super) reserved_connections: u64,
    pub(super) pending_restart: Vec<String>,
    /// The values of the parameters that change results, such as the time zone.
    pub(super) defaults: ServerValues,
    /// The recovery targets with which the server has started, each with whether it is on the command line.
    pub(super) recovery_targets: Vec<(String, bool)>,
    /// True for a standby with `hot_standby_feedback = off`.
    pub(super) lacks_feedback: bool,
    /// True if the server should have a shorter `wal_retrieve_retry_interval`.
    pub(super) retries_slowly: bool,
    /// WAL files that `pgbalancer rejoin` has saved beside the data directory, and could not archive.
    pub(super) unarchived: Vec<String>,
    pub(super) data_directory: Option<String>,
    /// Why `auth_query` fails there.
    pub(super) auth_query_error: Option<String>,
    /// Validity of the server's certificate, if the connection uses TLS.
    pub(super) certificate: Option<Validity>,
}

impl ServerFacts {
    pub(super) fn unreachable(backend: &Backend, failure: String) -> ServerFacts {
        ServerFacts { node: backend.id, failure: Some(failure), ..ServerFacts::default() }
    }

    pub(super) fn successful_logins(&self) -> usize {
        self.successful_accounts.len()
    }

    /// True if the server has no role with this name.
    pub(super) fn has_no_role(&self, name: &str) -> bool {
        !self.roles.is_empty() && self.roles.iter().all(|role| role.name != name)
    }
}

/// Returns a psql command that runs a statement on a server.
pub(super) fn psql(backend: &Backend, statement: &str) -> String {
    // SQL is full of single quotes, so it is easier to read in double quotes. But the shell interprets some characters in those.
    let statement = if statement.contains(['"', '$', '`', '\\', '!']) {
        quote_if_needed(statement)
    } else {
        format!("\"{statement}\"")
    };
    format!("psql -h {} -p {} -U postgres -c {statement}", quote_if_needed(&backend.hostname), backend.port)
}

/// Checks a server, for a limited time.
pub(super) fn examine(config: &Config, backend: &Backend, accounts: &Accounts) -> ServerFacts {
    let deadline = Instant::now() + SERVER_TIMEOUT;
    let mut facts = ServerFacts { node: backend.id, ..ServerFacts::default() };
    let mut databases = vec![config.sr_check_database.clone()];
    for account in accounts.of_node(backend.id) {
        if Instant::now() > deadline {
            let text = format!("the checks took longer than {} s", SERVER_TIMEOUT.as_secs());
            facts.failure = Some(text);
            break;
        }
        match log_in(backend, account, &databases) {
            Ok(mut client) => {
                if facts.answer.is_none() {
                    let names: Vec<&str> =
                        accounts.of_node(backend.id).map(|account| account.user.as_str()).collect();
                    facts.read(&mut client, &names);
                    facts.retries_slowly = retry_interval::is_too_long_sql(config).is_some_and(|sql| {
                        client.rows(&sql, STEP_TIMEOUT).is_ok_and(|rows| !rows.is_empty())
                    });
                    facts.databases = other_databases(&mut client);
                    databases.extend_from_slice(&facts.databases);
                }
                if facts.unarchived.is_empty() {
                    facts.unarchived = unarchived_files(&mut client);
                }
                if account.source == "auth_user" {
                    let answer = query_password(
                        &mut client,
                        &config.auth_query,
                        &account.user,
                        config.auth_dbname.is_empty(),
                    );
                    facts.auth_query_error = answer.err().map(|error| error.text);
                }
                facts.successful_accounts.push(account.user.clone());
                facts.locally_trusted.extend(client.has_local_trust().then(|| account.clone()));
            }
            Err(
                error
                @ (ClientError::Connect { .. } | ClientError::Resolve { .. } | ClientError::Shortage(_)),
            ) => {
                facts.failure = Some(error.to_string());
                break;
            }
            Err(error) if error.is_timeout() => {
                facts.failure = Some(format!("no answer within {} s", STEP_TIMEOUT.as_secs()));
                break;
            }
            Err(error) => facts.failed_logins.push((account.clone(), error.into())),
        }
    }
    facts
}

/// Logs in to the account's database, or else to the first one that accepts the user.
pub(super) fn log_in(
    backend: &Backend,
    account: &Account,
    databases: &[String],
) -> Result<Client, ClientError> {
    let own = account.database.iter();
    let others = if account.database.is_none() { databases } else { &[] };
    let mut first_error = None;
    for database in own.chain(others).take(MAX_DATABASES) {
        let target = Target::of(backend, &account.user, database);
        match Client::connect(&target, account.secret.as_ref(), STEP_TIMEOUT) {
            // Another database may have other rules.
            Err(ClientError::Server { code, text })
                if ["28000", "42501", "3D000"].contains(&code.as_str()) =>
            {
                first_error.get_or_insert(ClientError::Server { code, text });
            }
            other => return other,
        }
    }
    Err(first_error.unwrap_or(ClientError::TimedOut))
}

fn other_databases(client: &mut Client) -> Vec<String> {
    let sql = "SELECT datname FROM pg_catalog.pg_database WHERE datallowconn AND NOT datistemplate ORDER BY datname";
    let rows = client.rows(sql, STEP_TIMEOUT).unwrap_or_default();
    rows.into_iter().flatten().flatten().collect()
}

/// Returns paths. Only a superuser may look outside of the data directory.
fn unarchived_files(client: &mut Client) -> Vec<String> {
    let sql = "SELECT directory || '/' || name FROM (SELECT setting || '.rejoin/unarchived/' || system_identifier \
        FROM pg_catalog.pg_control_system(), pg_catalog.pg_settings \
        WHERE name = 'data_directory') AS place (directory), pg_catalog.pg_ls_dir(directory, true, false) AS name ORDER BY 1";
    let mut values = |sql| client.rows(sql, STEP_TIMEOUT).unwrap_or_default().into_iter().flatten().flatten();
    if values("SHOW is_superuser").eq(["on"]) { values(sql).collect() } else { Vec::new() }
}

impl ServerFacts {
    /// Reads all facts. What the user may not see stays unknown.
    fn read(&mut self, client: &mut Client, users: &[&str]) {
        self.certificate = client.server_certificate();
        self.answer = query_node_with_history(client, STEP_TIMEOUT).ok();
        self.defaults = server_defaults::query(client, STEP_TIMEOUT).unwrap_or_default().values;
        let mut rows = |sql: &str| client.rows(sql, STEP_TIMEOUT).unwrap_or_default();
        let directory = rows("SELECT setting FROM pg_catalog.pg_settings WHERE name = 'data_directory'");
        self.data_directory = directory.into_iter().flatten().flatten().next();
        for row in rows(
            "SELECT name, setting FROM pg_catalog.pg_settings WHERE name IN ('max_connections', \
             'superuser_reserved_connections', 'reserved_connections')",
        ) {
            let [Some(name), Some(value)] = row.as_slice() else { continue };
            let value = value.parse().unwrap_or(0);
            match name.as_str() {
                "max_connections" => self.max_connections = Some(value),
                _ => self.reserved_connections += value,
            }
        }
        self.lacks_feedback = !rows(
            "SELECT WHERE pg_catalog.pg_is_in_recovery() AND pg_catalog.current_setting('hot_standby_feedback') = 'off'",
        )
        .is_empty();
        let pending = rows("SELECT name FROM pg_catalog.pg_settings WHERE pending_restart ORDER BY name");
        self.pending_restart = pending.into_iter().flatten().flatten().collect();
        for row in rows(&recovery_targets_sql()) {
            let [Some(name), Some(is_fixed)] = row.as_slice() else { continue };
            self.recovery_targets.push((name.clone(), is_fixed == "t"));
        }
        let names: Vec<String> = users.iter().map(|user| quote_literal(user)).collect();
        let sql = format!(
            "SELECT rolname, rolcanlogin, coalesce(rolvaliduntil < pg_catalog.now(), false), rolsuper OR \
             pg_catalog.pg_has_role(oid, 'pg_monitor', 'MEMBER') FROM pg_catalog.pg_roles WHERE rolname IN ({})",
            names.join(", ")
        );
        let is_true =
            |value: Option<&Option<String>>| value.is_some_and(|value| value.as_deref() == Some("t"));
        let role = |row: Vec<Option<String>>| Role {
            name: row.first().cloned().flatten().unwrap_or_default(),
            can_log_in: is_true(row.get(1)),
            is_expired: is_true(row.get(2)),
            is_monitor: is_true(row.get(3)),
        };
        self.roles = rows(&sql).into_iter().map(role).collect();
    }
}

/// Returns the problems of the servers themselves.
pub(super) fn problems(launch: &Launch, config: &Config, facts: &[ServerFacts]) -> Vec<Problem> {
    let mut problems = Vec::new();
    let conf = launch.config_path.display();
    for (server, backend) in facts.iter().filter_map(|server| {
        Some((server, config.backends().into_iter().find(|backend| backend.id == server.node)?))
    }) {
        let id = server.node;
        if let Some(first) = server.unarchived.first() {
            let text = format!(
                "the archive lacks {} WAL files from before a failover, so no earlier backup can be restored past them",
                server.unarchived.len()
            );
            problems.push(Problem::of_node(
                id,
                text,
                format!("archive and then remove {first}, and the files beside it"),
            ));
        }
        if let Some(failure) = &server.failure {
            let place = format!("{}:{}", backend.hostname, backend.port);
            let fix = format!(
                "start PostgreSQL on {place}, or correct backend_hostname{id} and backend_port{id} in {conf}"
            );
            problems.push(Problem::of_node(
                id,
                format!("the server {place} does not answer: {failure}"),
                fix,
            ));
        }
        if !server.pending_restart.is_empty() {
            let names = server.pending_restart.join(", ");
            let data = match backend.data_directory.as_str() {
                "" => "DATA_DIRECTORY",
                directory => directory,
            };
            let text = format!("changed parameters take effect only after a restart of the server: {names}");
            problems.push(Problem::of_node(
                id,
                text,
                format!("on {}: pg_ctl restart -D {}", backend.hostname, quote_if_needed(data)),
            ));
        }
        if let Some(text) = server.certificate.and_then(|validity| validity.warning()) {
            let fix = format!(
                "renew the file that ssl_cert_file of the server names, then: {}",
                psql(&backend, "SELECT pg_reload_conf()")
            );
            problems.push(Problem::of_node(id, format!("the certificate of the server {text}"), fix));
        }
        problems.extend(connection_limit(launch, config, server));
    }
    if needs_monitor_role(config) {
        problems.extend(missing_rights(config, facts));
    }
    problems
}

/// Compares `max_connections` with the connections that all workers may open to the server.
fn connection_limit(launch: &Launch, config: &Config, server: &ServerFacts) -> Option<Problem> {
    // In the other modes, sessions wait for a free connection.
    if config.pool_mode != PoolMode::Session {
        return None;
    }
    let count = |number: i64| u64::try_from(number).unwrap_or(0).max(1);
    let clients = count(config.num_init_children).saturating_mul(count(config.sessions_per_child));
    let possible = match config.sessions_per_child {
        // Each process keeps the connections of its earlier clients.
        1 => clients.saturating_mul(count(config.max_pool)),
        _ => clients,
    };
    let limit = server.max_connections?;
    let available = limit.saturating_sub(server.reserved_connections);
    let needed = possible.saturating_add(server.reserved_connections);
    let conf = launch.config_path.display();
    (possible > available).then(|| {
        Problem::of_node(
            server.node,
            format!(
                "pgbalancer may open {possible} connections (num_init_children, sessions_per_child, max_pool), but the \
                 server accepts {available} (max_connections = {limit})"
            ),
            format!(
                "set pool_mode = 'transaction' in {conf}, or lower num_init_children or max_pool there, or set max_connections = \
                 {needed} on the server and restart it"
            ),
        )
    })
}

/// Returns a note if `sr_check_user` lacks pg_monitor, and the configuration works without that role.
pub(super) fn rights_note(config: &Config, facts: &[ServerFacts]) -> Option<String> {
    if needs_monitor_role(config) {
        return None;
    }
    let Problem { text, fix, .. } = missing_rights(config, facts)?;
    Some(format!("{text}, so reports omit it. To see it, run {fix}"))
}

/// True if failover or routing depends on facts that only pg_monitor may see.
fn needs_monitor_role(config: &Config) -> bool {
    let threshold = config.delay_threshold_by_time;
    let needs_exact_delay = !threshold.is_zero() && threshold < state::config::MIN_ESTIMATED_DELAY;
    let promotes = config.failover_by_sql && !config.has_external_manager();
    promotes || config.detach_false_primary || needs_exact_delay
}

/// The replication check needs the role pg_monitor to see the state of the standbys.
fn missing_rights(config: &Config, facts: &[ServerFacts]) -> Option<Problem> {
    let user = &config.sr_check_user;
    let roles = facts.iter().flat_map(|server| &server.roles);
    let is_limited = roles.filter(|role| role.name == *user).any(|role| !role.is_monitor);
    let is_needed = facts.len() > 1
        && config.backend_clustering_mode == state::config::ClusteringMode::StreamingReplication;
    (is_limited && is_needed).then(|| {
        Problem::new(
            format!("user \"{user}\" (sr_check_user) may not see the state of the replication"),
            format!("on the primary: GRANT pg_monitor TO {}", quote(user)),
        )
    })
}
