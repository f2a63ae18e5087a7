//! Queries the servers for their processes, locks and replication, with the login of the checks. Blocks, so it runs in a thread.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use super::check_login;
use admin::{ACTIVITY_SQL, REPLICATION_SQL, ServerProcess, ServerReplication};
use auth::pgclient::client::{Client, ClientError, Target};
use auth::pool_passwd::{PoolPasswd, Secret};
use base::types::NodeId;
use state::config::Config;
use state::shm::Segment;

/// Time limit for login and queries; a report does not wait longer for a server that hangs.
pub(crate) const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(1);

/// Lower OIDs belong to the system catalogs, and mean the same in all databases.
const FIRST_USER_OID: u32 = 16384;

/// Returns rows while processes wait for a catalog or a database. Each further login might wait, too, and would keep a slot
/// of the server beyond its timeout.
const CATALOG_WAITS_SQL: &str = "SELECT 1 FROM pg_locks WHERE NOT granted \
    AND (locktype = 'relation' AND relation < 16384 OR locktype = 'object' AND classid = 'pg_database'::regclass)";

/// What the servers do.
#[derive(Clone, Default)]
pub(crate) struct Activity {
    pub(crate) processes: Vec<ServerProcess>,
    pub(crate) replication: Vec<ServerReplication>,
}

/// A node with the user and database for a login.
pub(crate) struct Login {
    pub(crate) node: NodeId,
    pub(crate) target: Target,
    pub(crate) secret: Option<Secret>,
}

/// Returns a login for each node in use.
pub(crate) fn logins(config: &Config, segment: &Segment, passwords: &PoolPasswd) -> Vec<Login> {
    let Some((user, secret)) = check_login::check_users(config, passwords).into_iter().next() else {
        return Vec::new();
    };
    // An open dashboard must not keep the server awake.
    let nodes = &segment.nodes;
    let in_use = config
        .backends()
        .into_iter()
        .filter(|backend| nodes.get(backend.id).status.is_used() && !nodes.is_asleep());
    let login = |target, node| Login { node, target, secret: secret.clone() };
    in_use.map(|backend| login(Target::of(&backend, &user, &config.sr_check_database), backend.id)).collect()
}

/// Returns the activity of the servers that answer in time.
pub(crate) fn query_all(logins: &[Login]) -> Activity {
    thread::scope(|scope| {
        let start = |login| thread::Builder::new().spawn_scoped(scope, move || query_activity(login));
        let threads: Vec<_> = logins.iter().map(start).collect();
        let mut activity = Activity::default();
        for (login, running) in logins.iter().zip(threads) {
            match running.map(|thread| thread.join()) {
                Ok(Ok(Ok((processes, replication)))) => {
                    activity.processes.extend(processes);
                    activity.replication.extend(replication);
                }
                Ok(Ok(Err(error))) => base::log!(Debug1, "activity of node {}: {error}", login.node),
                Ok(Err(_)) | Err(_) => base::log!(Debug1, "activity of node {}: no thread", login.node),
            }
        }
        activity
    })
}

type ServerAnswer = (Vec<ServerProcess>, Option<ServerReplication>);

fn query_activity(login: &Login) -> Result<ServerAnswer, ClientError> {
    let until = Instant::now() + ACTIVITY_TIMEOUT;
    let rest = || until.saturating_duration_since(Instant::now());
    let mut client = Client::connect(&login.target, login.secret.as_ref(), ACTIVITY_TIMEOUT)?;
    let rows = client.rows(ACTIVITY_SQL, rest())?;
    let mut processes: Vec<_> =
        rows.into_iter().filter_map(|row| ServerProcess::from_row(login.node, row)).collect();
    admin::skip_mere_waiters(&mut processes);
    let replication = match client.rows(REPLICATION_SQL, rest()) {
        Ok(rows) => rows.into_iter().next().and_then(|row| ServerReplication::from_row(login.node, row)),
        // Servers before PostgreSQL 11 lack some of the columns.
        Err(ClientError::Server { .. }) => None,
        Err(error) => return Err(error),
    };
    name_relations(login, &mut client, &mut processes, until);
    Ok((processes, replication))
}

/// Finds the names of the relations that processes wait for. `pg_locks` has only OIDs, and only their database knows them.
fn name_relations(login: &Login, client: &mut Client, processes: &mut [ServerProcess], until: Instant) {
    let rest = || until.saturating_duration_since(Instant::now());
    let mut waiting: BTreeMap<String, Vec<&mut ServerProcess>> = BTreeMap::new();
    for process in processes.iter_mut().filter(|process| process.relation.is_some()) {
        waiting.entry(process.database.clone()).or_default().push(process);
    }
    let waits_for_catalog = |process: &&mut ServerProcess| process.relation < Some(FIRST_USER_OID);
    for (database, mut group) in waiting {
        if rest().is_zero() {
            break;
        }
        let named = if database == login.target.database || group.iter().all(waits_for_catalog) {
            query_names(client, &mut group, rest())
        } else if client.rows(CATALOG_WAITS_SQL, rest()).is_ok_and(|rows| rows.is_empty()) {
            let target = Target { database: database.clone(), ..login.target.clone() };
            Client::connect(&target, login.secret.as_ref(), rest())
                .and_then(|mut client| query_names(&mut client, &mut group, rest()))
        } else {
            continue;
        };
        if let Err(error) = named {
            base::log!(Debug1, "could not name the locked tables of database {database:?}: {error}");
        }
    }
}

fn query_names(
    client: &mut Client,
    processes: &mut [&mut ServerProcess],
    limit: Duration,
) -> Result<(), ClientError> {
    let oids: Vec<String> = processes.iter().map(|it| it.relation.unwrap_or(0).to_string()).collect();
    let rows = client.rows(&format!("SELECT unnest('{{{}}}'::oid[])::regclass", oids.join(",")), limit)?;
    for (process, row) in processes.iter_mut().zip(rows) {
        process.relation_name = row.into_iter().next().flatten();
    }
    Ok(())
}
