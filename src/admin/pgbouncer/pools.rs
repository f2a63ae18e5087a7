//! Clients and server connections by database and user: `SHOW POOLS`, `DATABASES`, `USERS` and `LISTS`.

use std::collections::{BTreeMap, BTreeSet};

use foldhash::HashMap;

use super::super::{Context, connection_slots, is_paused};
use super::CONSOLE;
use super::connections::{clients, servers};
use super::table::{NULL, Row, row};
use state::config::{Budget, OTHER_DATABASES, limits_by_name};
use state::shm::{OTHERS, SessionStatus};

/// Connections of a user to a database.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pool {
    active_clients: u64,
    pub(super) waiting_clients: u64,
    active_servers: u64,
    idle_servers: u64,
    /// Longest current wait of a client, in microseconds.
    max_wait: u64,
    /// The waiting clients that are in the queue of a rule.
    pub(super) queued_clients: u64,
    /// Longest wait of the others.
    pub(super) max_server_wait: u64,
    /// Longest wait of those that wait for a connection, and not for a primary or the end of a pause.
    pub(super) max_connection_wait: u64,
}

impl Pool {
    pub(super) fn clients(&self) -> u64 {
        self.active_clients + self.waiting_clients
    }

    fn servers(&self) -> u64 {
        self.active_servers + self.idle_servers
    }

    fn add(&mut self, other: &Pool) {
        self.active_clients += other.active_clients;
        self.waiting_clients += other.waiting_clients;
        self.active_servers += other.active_servers;
        self.idle_servers += other.idle_servers;
        self.max_wait = self.max_wait.max(other.max_wait);
        self.queued_clients += other.queued_clients;
        self.max_server_wait = self.max_server_wait.max(other.max_server_wait);
        self.max_connection_wait = self.max_connection_wait.max(other.max_connection_wait);
    }
}

/// Returns the connections by database and user; users without connections are listed until the next start.
pub(super) fn pools(context: &Context<'_>) -> BTreeMap<(String, String), Pool> {
    let segment = context.segment;
    let mut pools: BTreeMap<(String, String), Pool> = BTreeMap::new();
    let of_client = |database: &str, user: &str| {
        let row = if database == CONSOLE { None } else { context.config.find_database(database) };
        let fixed = context.config.database_target(row, database).user;
        (database.to_owned(), fixed.unwrap_or_else(|| user.to_owned()))
    };
    for worker in 0..segment.sizes().workers {
        for totals in
            segment.traffic.session_totals(worker).filter(|totals| totals.database.as_str() != OTHERS)
        {
            pools.entry(of_client(totals.database.as_str(), totals.user.as_str())).or_default();
        }
    }
    // Many clients have the same names, and their pool is looked up only once.
    let mut by_names: HashMap<_, Pool> = HashMap::default();
    for client in clients(context).filter(|client| client.is_authenticated()) {
        let pool = by_names.entry((client.row.database, client.row.user)).or_default();
        match client.wait_micros {
            Some(micros) => {
                pool.waiting_clients += 1;
                pool.max_wait = pool.max_wait.max(micros);
                match client.row.status {
                    SessionStatus::AwaitingPermit => pool.queued_clients += 1,
                    _ => pool.max_server_wait = pool.max_server_wait.max(micros),
                }
                if client.row.status == SessionStatus::AwaitingConnection {
                    pool.max_connection_wait = pool.max_connection_wait.max(micros);
                }
            }
            None if client.row.is_abandoned() => {}
            None => pool.active_clients += 1,
        }
    }
    for ((database, user), pool) in &by_names {
        pools.entry(of_client(database.as_str(), user.as_str())).or_default().add(pool);
    }
    for server in servers(context) {
        let pool = pools.entry((server.row.database.to_string(), server.row.user.to_string())).or_default();
        match server.session {
            Some(_) => pool.active_servers += 1,
            None => pool.idle_servers += 1,
        }
    }
    pools
}

/// Rows of `SHOW POOLS`.
pub(super) fn pool_rows(context: &Context<'_>) -> Vec<Row> {
    let mut console = Pool::default();
    let mut rows = vec![Row::new()];
    for ((database, user), pool) in pools(context) {
        match database.as_str() {
            CONSOLE => console.add(&pool),
            _ => rows.push(pool_row(
                &database,
                &user,
                &pool,
                context.config.pool_mode_of(&database, &user).word(),
            )),
        }
    }
    // pgbouncer assigns all users of the console to one pool, and lists it first.
    rows[0] = pool_row(CONSOLE, CONSOLE, &console, "statement");
    rows
}

fn pool_row(database: &str, user: &str, pool: &Pool, mode: &str) -> Row {
    row![
        database,
        user,
        pool.active_clients,
        pool.waiting_clients,
        0_u64,
        0_u64,
        pool.active_servers,
        0_u64,
        0_u64,
        pool.idle_servers,
        0_u64,
        0_u64,
        0_u64,
        pool.max_wait / 1_000_000,
        pool.max_wait % 1_000_000,
        mode,
        NULL,
    ]
}

/// Maximum number of clients, and so of server connections of a pool to a node.
pub(super) fn capacity(context: &Context<'_>) -> u64 {
    let sizes = context.segment.sizes();
    sizes.workers.saturating_mul(sizes.sessions_per_worker) as u64
}

/// Maximum number of server connections of a user to a database, on each node. Without a limit, each client may have
/// one.
pub(super) fn pool_size(context: &Context<'_>, configured: u64) -> u64 {
    match configured {
        0 => capacity(context),
        size => size,
    }
}

/// Rows of `SHOW DATABASES`.
pub(super) fn database_rows(context: &Context<'_>) -> Vec<Row> {
    let held = context.segment.database_holds.all().map(|hold| (hold.database.to_string(), Pool::default()));
    let mut databases: BTreeMap<String, Pool> = held.collect();
    let listed = context
        .config
        .database_name
        .own_values()
        .filter(|(row, name)| *name != OTHER_DATABASES && context.config.is_own_row(*row));
    databases.extend(listed.map(|(_, name)| (name.clone(), Pool::default())));
    for ((database, _), pool) in pools(context) {
        databases.entry(database).or_default().add(&pool);
    }
    let config = context.config;
    let backends = context.config.backends();
    let host = backends.iter().map(|backend| backend.hostname.as_str()).collect::<Vec<_>>().join(",");
    let port = backends.first().map_or(0, |backend| u64::from(backend.port));
    let console = databases.remove(CONSOLE).unwrap_or_default();
    let server_limits = limits_by_name(&config.max_db_connections_list);
    let client_limits = limits_by_name(&config.max_db_client_connections_list);
    let budget = Budget::from_config(config);
    let row = |name: &str, pool: &Pool| {
        let is_console = name == CONSOLE;
        let listed = server_limits.get(name).copied();
        let hold = context.segment.database_holds.all().find(|hold| hold.database.as_str() == name);
        let number = if is_console { None } else { config.find_database(name) };
        let target = config.database_target(number, name);
        let sizes = budget.database_sizes(name);
        let mode = number.and_then(|number| config.database_pool_mode.own(number)).map(|mode| mode.word());
        let reserve = if is_console { 0 } else { sizes.reserve };
        let clients = client_limits.get(name).copied();
        row![
            name,
            (!is_console).then_some(host.as_str()),
            if is_console { config.port.unsigned_abs() } else { port },
            target.dbname.as_str(),
            is_console.then_some(CONSOLE).or(target.user.as_deref()),
            if is_console { 0 } else { pool_size(context, sizes.max) },
            if is_console { 0 } else { sizes.min },
            reserve,
            config.server_lifetime.map_or(0, |life| life.as_secs()),
            is_console.then_some("statement").or(mode),
            NULL,
            listed.unwrap_or(config.max_db_connections.unsigned_abs()),
            pool.servers(),
            clients.unwrap_or(config.max_db_client_connections.unsigned_abs()),
            pool.clients(),
            !is_console && (is_paused(context) || hold.is_some_and(|hold| hold.is_paused)),
            hold.is_some_and(|hold| hold.is_disabled),
        ]
    };
    let others = databases.iter().map(|(name, pool)| row(name, pool));
    std::iter::once(row(CONSOLE, &console)).chain(others).collect()
}

/// Rows of `SHOW USERS`.
pub(super) fn user_rows(context: &Context<'_>) -> Vec<Row> {
    let mut users: BTreeMap<String, Pool> = BTreeMap::new();
    for ((_, user), pool) in pools(context) {
        users.entry(user).or_default().add(&pool);
    }
    let config = context.config;
    let server_limits = limits_by_name(&config.max_user_connections_list);
    let client_limits = limits_by_name(&config.max_user_client_connections_list);
    let user_pools = config.user_pools();
    let row = |(name, pool): (&String, &Pool)| {
        let listed = server_limits.get(name).copied();
        let clients = client_limits.get(name).copied();
        let own = user_pools.get(name).copied().unwrap_or_default();
        // For a size that is not set, pgbouncer sends an empty string, which pgbouncer_fdw cannot convert to an integer.
        let [size, reserve] = [own.size, own.reserve].map(|it| it.map(|size| size.to_string()));
        row![
            name.as_str(),
            size,
            reserve,
            own.mode.map(|mode| mode.word()),
            listed.unwrap_or(config.max_user_connections.unsigned_abs()),
            pool.servers(),
            clients.unwrap_or(config.max_user_client_connections.unsigned_abs()),
            pool.clients()
        ]
    };
    users.iter().map(row).collect()
}

/// Rows of `SHOW LISTS`.
pub(super) fn list_rows(context: &Context<'_>) -> Vec<Row> {
    let pools = pools(context);
    let count = |names: BTreeSet<&String>| names.len() as u64;
    let (used_clients, logins) = clients(context).fold((0_u64, 0_u64), |(all, logins), client| {
        (all + 1, logins + u64::from(!client.is_authenticated()))
    });
    let used_servers: u64 = pools.values().map(Pool::servers).sum();
    let has_console = pools.keys().any(|(database, _)| database == CONSOLE);
    let lists = [
        (
            "databases",
            count(pools.keys().map(|(database, _)| database).collect())
                + u64::from(!has_console && !context.config.is_further_cluster()),
        ),
        ("users", count(pools.keys().map(|(_, user)| user).collect())),
        ("peers", 0),
        ("pools", 1 + pools.keys().filter(|(database, _)| database != CONSOLE).count() as u64),
        ("peer_pools", 0),
        ("free_clients", capacity(context).saturating_sub(used_clients)),
        ("used_clients", used_clients),
        ("login_clients", logins),
        ("free_servers", connection_slots(context).saturating_sub(used_servers)),
        ("used_servers", used_servers),
        ("dns_names", 0),
        ("dns_zones", 0),
        ("dns_queries", 0),
        ("dns_pending", 0),
    ];
    lists.into_iter().map(|(list, items)| row![list, items]).collect()
}
