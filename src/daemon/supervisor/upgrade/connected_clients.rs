//! Keeps the old program in service if this one would refuse its clients when they connect again (`auth/local_trust.rs`).
//!
//! The old program may be a release that passes a server's trust on to other hosts, or the file may have lost `enable_pool_hba`.
//! Its shared memory names the clients, but not how they were admitted, so we ask the servers on this host for their method.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use admin::pgbouncer::CONSOLE;
use auth::local_trust::{is_other_host, remedy};
use auth::pgclient::client::{Client, ClientError, Target};
use base::sys::host::leads_to_this_host;
use base::wire::startup::PHYSICAL_REPLICATION;
use state::config::{Backend, Config, is_in_networks};
use state::shm::{Segment, SessionStatus};

/// Time limit for a login or a query.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after which no further login begins. A site with thousands of users must still start within `READY_TIMEOUT`.
const CHECK_TIME: Duration = Duration::from_secs(20);

/// Checks the clients of the old program. Starts no thread that outlives the call, unless it fails.
///
/// # Errors
/// A client would be refused, or a server does not tell.
pub(in crate::supervisor) fn check_connected_clients(
    config: &Config,
    segment: Segment,
) -> Result<(), String> {
    if config.enable_pool_hba {
        return Ok(());
    }
    let clients = clients_of_other_hosts(config, segment);
    if clients.is_empty() {
        return Ok(());
    }
    let deadline = Instant::now() + CHECK_TIME;
    let all = config.backends();
    let local: Vec<&Backend> = all.iter().filter(|backend| leads_to_this_host(&backend.hostname)).collect();
    for ((user, name), host) in &clients {
        let target = config.database_target(config.find_database(name), name);
        // pgbalancer itself checks the passwords of these clients.
        if target.user.is_some() || (name == CONSOLE && config.has_console()) {
            continue;
        }
        if Instant::now() > deadline {
            base::log!(Warning, "upgrade: could not check the logins of all connected clients in time");
            break;
        }
        // Our client cannot log in for replication, so the rule for an ordinary database stands in.
        let is_physical = name == PHYSICAL_REPLICATION;
        let database = if is_physical { &config.sr_check_database } else { &target.dbname };
        // A standby decides about logins only for read-only endpoints, or if the primary is not on another host.
        let counts_standby = target.is_read_only || config.read_only_port != 0 || local.len() == all.len();
        let client = format!("the connected client of user \"{user}\" on host \"{host}\"");
        for backend in local.iter().filter(|backend| segment.nodes.get(backend.id).status.is_used()) {
            let node = backend.id;
            let is_refused =
                decides_by_local_trust(backend, user, database, counts_standby).map_err(|error| {
                    format!("could not check on node {node} whether {client} can log in again: {error}")
                })?;
            if is_refused {
                return Err(format!(
                    "{client} could not log in again, because node {node} asks for no password, which admits only clients \
                     of this host: {}",
                    remedy(host.parse().ok(), is_physical)
                ));
            }
        }
    }
    Ok(())
}

/// Returns one host for each pair of user and database with which clients of other hosts have logged in.
fn clients_of_other_hosts(config: &Config, segment: Segment) -> BTreeMap<(String, String), String> {
    let sessions = segment.sessions;
    let former = segment.sizes().workers..segment.workers.count_with_former();
    let rows =
        former.flat_map(|worker| (0..sessions.used(worker)).map(move |slot| sessions.get(worker, slot)));
    let mut hosts = HashMap::new();
    let mut clients = BTreeMap::new();
    for row in rows {
        // A client of the Unix socket has no port.
        if matches!(row.status, SessionStatus::WaitForConnection | SessionStatus::Connecting)
            || row.client_port == 0
        {
            continue;
        }
        let host = row.client_host.as_str();
        let is_proxied = host.parse().is_ok_and(|ip| is_in_networks(&config.proxy_protocol_networks, ip));
        if *hosts.entry(host.to_owned()).or_insert_with(|| is_other_host(host, is_proxied)) {
            clients.insert((row.user.to_string(), row.database.to_string()), host.to_owned());
        }
    }
    clients
}

/// True if the server would decide about this login, and admits it because it comes from the same host.
fn decides_by_local_trust(
    backend: &Backend,
    user: &str,
    database: &str,
    counts_standby: bool,
) -> Result<bool, ClientError> {
    // Without credentials, the login ends as soon as the server asks for some.
    let target = Target { password_command: None, kerberos: None, ..Target::of(backend, user, database) };
    match Client::connect(&target, None, STEP_TIMEOUT) {
        Ok(mut client) if client.has_local_trust() => Ok(counts_standby
            || client.rows("SELECT WHERE pg_catalog.pg_is_in_recovery()", STEP_TIMEOUT)?.is_empty()),
        Err(error) if !error.is_refusal() && !error.is_server_closed() => Err(error),
        _ => Ok(false),
    }
}
