//! Converts pgcat.toml.

use std::collections::BTreeSet;

use toml::{Table, Value};

use super::keepalive;
use super::output::{Converted, convert_service};
use admin::pgbouncer::CONSOLE;
use auth::hba::quote;

/// How a setting of the section `general` is converted.
enum Rule {
    /// Value of the same meaning.
    Same(&'static str),
    /// Time in milliseconds.
    Millis(&'static str),
    /// Converted together with other settings.
    Together,
    /// No counterpart needed.
    Needless,
    /// No counterpart and no effect on clients, and the reason or replacement.
    Missing(&'static str),
}

static GENERAL: &[(&str, Rule)] = {
    use Rule::*;
    &[
        ("admin_password", Together),
        ("admin_username", Together),
        ("auth_query", Together),
        ("auth_query_password", Together),
        ("auth_query_user", Together),
        ("autoreload", Missing("run bctl reload after a change")),
        ("ban_time", Needless),
        ("connect_timeout", Millis("connect_timeout")),
        ("dns_cache_enabled", Needless),
        ("dns_max_ttl", Needless),
        ("enable_prometheus_exporter", Together),
        ("healthcheck_delay", Needless),
        ("healthcheck_timeout", Millis("health_check_timeout")),
        ("host", Together),
        ("idle_client_in_transaction_timeout", Millis("idle_transaction_timeout")),
        ("idle_timeout", Millis("connection_life_time")),
        ("log_client_connections", Same("log_connections")),
        ("log_client_disconnections", Same("log_disconnections")),
        ("port", Together),
        ("prepared_statements_cache_size", Needless),
        ("prometheus_exporter_port", Together),
        ("server_lifetime", Millis("server_lifetime")),
        ("server_round_robin", Needless),
        ("server_tls", Together),
        ("shutdown_timeout", Needless),
        ("tcp_keepalives_count", Same("tcp_keepalives_count")),
        ("tcp_keepalives_idle", Same("tcp_keepalives_idle")),
        ("tcp_keepalives_interval", Same("tcp_keepalives_interval")),
        ("tcp_user_timeout", Together),
        ("tls_certificate", Same("ssl_cert")),
        ("tls_private_key", Same("ssl_key")),
        ("validate_config", Needless),
        ("verify_server_certificate", Together),
        ("worker_threads", Together),
    ]
};

/// Settings of a pool that are converted, or that pgbalancer does not need.
const OF_POOL: &[&str] = &[
    "auth_query",
    "auth_query_password",
    "auth_query_user",
    "cleanup_server_connections",
    "default_role",
    "load_balancing_mode",
    "pool_mode",
    "prepared_statements_cache_size",
    "primary_reads_enabled",
    "query_parser_enabled",
    "query_parser_max_length",
    "query_parser_read_write_splitting",
    "sharding_function",
    "shards",
    "users",
];

/// Settings of a user that are converted, or that pgbalancer does not need.
const OF_USER: &[&str] = &[
    "auth_type",
    "min_pool_size",
    "password",
    "pool_mode",
    "pool_size",
    "server_lifetime",
    "server_password",
    "server_username",
    "statement_timeout",
    "username",
];

/// A pool with its name.
type Pool<'a> = (&'a str, &'a Table);

/// A server with its role.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PgcatServer {
    host: String,
    port: i64,
    is_primary: bool,
}

/// Converts the text of a file to the files of one service.
pub(super) fn convert(text: &str) -> Result<Vec<Converted>, String> {
    let file: Table = text.parse().map_err(|error: toml::de::Error| error.to_string())?;
    let empty = Table::new();
    let general = table(&file, "general").unwrap_or(&empty);
    let pools: Vec<Pool<'_>> = table(&file, "pools")
        .into_iter()
        .flatten()
        .filter_map(|(name, pool)| Some((name.as_str(), pool.as_table()?)))
        .collect();
    let clusters = divide(pools);
    let convert_part = |pools: Option<&Vec<Pool<'_>>>, out: &mut Converted| {
        clients(general, clusters.len(), out);
        logins(general, pools.map(Vec::as_slice).unwrap_or_default(), out);
        if let Some(pools) = pools {
            let nodes = servers(general, pools, out);
            pooling(pools, &nodes, out);
        }
        other_settings(general, out);
        for name in file.keys().filter(|name| !matches!(name.as_str(), "general" | "pools")) {
            out.error(format_args!("[{name}]"), "no counterpart");
        }
    };
    convert_service(&clusters, |pools| pools.first().map(|(name, _)| *name), convert_part)
}

/// Divides pools into clusters. Pools with a common server belong to the same one.
fn divide(pools: Vec<Pool<'_>>) -> Vec<Vec<Pool<'_>>> {
    let mut clusters: Vec<Vec<Pool<'_>>> = Vec::new();
    for pool in pools {
        let own = pool_servers(pool.1);
        let related = clusters.extract_if(.., |cluster| {
            cluster.iter().flat_map(|(_, pool)| pool_servers(pool)).any(|server| own.contains(&server))
        });
        let merged = related.flatten().chain([pool]).collect();
        clusters.push(merged);
    }
    clusters
}

/// Returns the users or shards of a pool.
fn members<'a>(pool: &'a Table, key: &str) -> Vec<&'a Table> {
    table(pool, key).into_iter().flat_map(Table::values).filter_map(Value::as_table).collect()
}

fn table<'a>(of: &'a Table, key: &str) -> Option<&'a Table> {
    of.get(key)?.as_table()
}

fn text<'a>(of: &'a Table, key: &str) -> Option<&'a str> {
    of.get(key)?.as_str()
}

fn is_on(of: &Table, key: &str) -> bool {
    of.get(key).and_then(Value::as_bool).unwrap_or_default()
}

/// Returns a value as text; lists and tables are omitted.
fn shown(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Integer(number) => number.to_string(),
        Value::Float(number) => number.to_string(),
        Value::Boolean(on) => on.to_string(),
        Value::Datetime(_) | Value::Array(_) | Value::Table(_) => "…".to_owned(),
    }
}

/// Returns the servers of a pool.
fn pool_servers(pool: &Table) -> Vec<PgcatServer> {
    let server = |value: &Value| {
        let [host, port, role] = value.as_array()?.as_slice() else { return None };
        let is_primary = role.as_str()?.eq_ignore_ascii_case("primary");
        Some(PgcatServer { host: host.as_str()?.to_owned(), port: port.as_integer()?, is_primary })
    };
    let shards = members(pool, "shards").into_iter();
    shards.filter_map(|shard| shard.get("servers")?.as_array()).flatten().filter_map(server).collect()
}

/// Writes the servers, and returns them in the order of their node numbers.
fn servers(general: &Table, pools: &[Pool<'_>], out: &mut Converted) -> Vec<PgcatServer> {
    out.section("Servers of [pools]; pgbalancer finds the primary");
    let mut known: Vec<PgcatServer> = Vec::new();
    for server in pools.iter().flat_map(|(_, pool)| pool_servers(pool)) {
        if !known.iter().any(|one| (&one.host, one.port) == (&server.host, server.port)) {
            known.push(server);
        }
    }
    if known.is_empty() {
        out.error("[pools]", "a pool has no server");
    }
    let reads_on_primary = pools.iter().any(|(_, pool)| is_on(pool, "primary_reads_enabled"));
    let has_standby = known.iter().any(|server| !server.is_primary);
    let sslmode = match (is_on(general, "server_tls"), is_on(general, "verify_server_certificate")) {
        (false, _) => "disable",
        (true, false) => "require",
        (true, true) => "verify-full",
    };
    for (id, server) in known.iter().enumerate() {
        out.set_text(&format!("backend_hostname{id}"), &server.host);
        out.set(&format!("backend_port{id}"), server.port);
        let has_reads = reads_on_primary || !server.is_primary || !has_standby;
        out.set(&format!("backend_weight{id}"), u8::from(has_reads));
        out.set(&format!("backend_sslmode{id}"), sslmode);
    }
    known
}

/// Keeps the reads of a pool away from the servers that only other pools have.
fn limit_nodes(row: usize, pool: &Table, nodes: &[PgcatServer], out: &mut Converted) {
    let mut own = pool_servers(pool);
    if own.len() >= nodes.len() {
        return;
    }
    if !is_on(pool, "primary_reads_enabled") && own.iter().any(|server| !server.is_primary) {
        own.retain(|server| !server.is_primary);
    }
    let id = |server: &PgcatServer| {
        nodes.iter().position(|node| node.host == server.host && node.port == server.port)
    };
    let ids: Vec<_> = own.iter().filter_map(id).map(|id| id.to_string()).collect();
    out.set_text(&format!("database_nodes{row}"), &ids.join(", "));
}

/// Writes a pool as a row in the table of databases.
fn database_row((name, pool): Pool<'_>, nodes: &[PgcatServer], out: &mut Converted) {
    let users = members(pool, "users");
    let place = format!("pool {name}");
    let of_users = users.iter().flat_map(|user| user.keys()).filter(|key| !OF_USER.contains(&key.as_str()));
    for key in pool.keys().filter(|key| !OF_POOL.contains(&key.as_str())).chain(of_users) {
        out.error(format_args!("{place}, {key}"), "no counterpart for a single pool");
    }
    let row = out.add_database(name);
    limit_nodes(row, pool, nodes, out);
    match members(pool, "shards").as_slice() {
        [shard] if shard.contains_key("mirrors") => out.error(&place, "pgbalancer has no mirrors"),
        [shard] => out.set_text(&format!("database_dbname{row}"), text(shard, "database").unwrap_or(name)),
        _ => out.error(&place, "pgbalancer has no sharding: write one pool for each shard"),
    }
    let prefers_standbys = text(pool, "default_role") == Some("replica") && !splits_reads(pool);
    if prefers_standbys || pool_servers(pool).iter().all(|server| !server.is_primary) {
        out.set(&format!("database_read_only{row}"), "on");
    }
    let treatments: BTreeSet<_> = users
        .iter()
        .map(|user| {
            let mode = text(user, "pool_mode").or(text(pool, "pool_mode")).unwrap_or("transaction");
            (mode.to_ascii_lowercase(), server_login(user))
        })
        .collect();
    if treatments.len() > 1 {
        out.error(&place, "its users differ in pool_mode or in their server login: write one pool for each");
    } else if let Some((mode, login)) = treatments.first() {
        out.set(&format!("database_pool_mode{row}"), mode);
        if let Some((user, password)) = login {
            out.set_server_user(row, user, *password);
        }
    }
    for (key, parameter, unit) in
        [("pool_size", "pool_size", ""), ("statement_timeout", "query_timeout", "ms")]
    {
        let limits = users.iter().filter_map(|user| user.get(key)?.as_integer());
        let limits: BTreeSet<_> = limits.collect();
        if let Some(lowest) = limits.range(1..).next() {
            out.set_text(&format!("database_{parameter}{row}"), &format!("{lowest}{unit}"));
        }
        if limits.len() > 1 {
            out.note(format_args!("{place}, {key}"), "the lowest limit applies to all users");
        }
    }
}

/// Returns user and password for the servers, unless they are those of the client.
fn server_login(user: &Table) -> Option<(&str, Option<&str>)> {
    let own = (text(user, "username")?, text(user, "password"));
    let login = (text(user, "server_username").unwrap_or(own.0), text(user, "server_password").or(own.1));
    (login != own).then_some(login)
}

fn splits_reads(pool: &Table) -> bool {
    is_on(pool, "query_parser_enabled") && is_on(pool, "query_parser_read_write_splitting")
}

fn clients(general: &Table, clusters: usize, out: &mut Converted) {
    out.section("Clients");
    let host = text(general, "host").unwrap_or("0.0.0.0");
    out.set_text("listen_addresses", if host == "0.0.0.0" { "*" } else { host });
    out.set("port", general.get("port").and_then(Value::as_integer).unwrap_or(6432));
    let workers = general.get("worker_threads").and_then(Value::as_integer).unwrap_or(4);
    out.set("num_init_children", workers.unsigned_abs().div_ceil(clusters as u64));
    if general.contains_key("tls_certificate") {
        out.set("ssl", "on");
    }
    if is_on(general, "enable_prometheus_exporter") {
        out.note(
            "enable_prometheus_exporter",
            "for other hosts set rest_api_listen_addresses, which also opens the REST API",
        );
        out.set(
            "rest_api_port",
            general.get("prometheus_exporter_port").and_then(Value::as_integer).unwrap_or(9930),
        );
    }
}

fn logins(general: &Table, pools: &[Pool<'_>], out: &mut Converted) {
    out.section("Authentication: pool_hba.conf and pool_passwd");
    if out.serves_console()
        && let Some(user) = text(general, "admin_username")
    {
        out.add_user(user, text(general, "admin_password").unwrap_or_default());
        out.add_rule(CONSOLE, &quote(user), "md5");
        out.set_text("pgbouncer_admin_users", user);
    }
    let mut checker = None;
    let mut lookups = BTreeSet::new();
    let mut looked_up = Vec::new();
    for (database, pool) in pools {
        for user in members(pool, "users") {
            let Some(name) = text(user, "username") else { continue };
            let is_trusted =
                text(user, "auth_type").is_some_and(|method| method.eq_ignore_ascii_case("trust"));
            out.add_rule(&quote(database), &quote(name), if is_trusted { "trust" } else { "md5" });
            if let Some(password) = text(user, "password") {
                out.add_user(name, password);
                checker = checker.or(server_login(user).is_none().then_some(name));
            } else if !is_trusted {
                let keys = ["auth_query", "auth_query_user", "auth_query_password"];
                lookups.insert(keys.map(|key| text(pool, key).or(text(general, key))));
                looked_up.push(name);
            }
        }
    }
    for name in looked_up {
        if out.passwords.lines().any(|line| line.split(':').next() == Some(name)) {
            out.error(format_args!("user {name}"), "give it a password in all pools or in none");
        }
    }
    match *Vec::from_iter(lookups) {
        [] => out.set_text("auth_query", ""),
        [[Some(query), Some(user), password]] => {
            out.add_user(user, password.unwrap_or_default());
            out.set_text("auth_user", user);
            // PgCat inserts the name into the text.
            out.set_text("auth_query", &query.replace("'$1'", "$1"));
            out.note("auth_query", "runs in the database postgres (auth_dbname)");
            checker = Some(user);
        }
        _ => out.error("auth_query", "all users without a password need the same query and auth_query_user"),
    }
    if let Some(user) = checker {
        out.set_text("sr_check_user", user);
        out.note(format_args!("sr_check_user = {user}"), "grant pg_monitor to this user");
    }
}

fn pooling(pools: &[Pool<'_>], nodes: &[PgcatServer], out: &mut Converted) {
    out.section("Connection pooling and load balancing");
    let is_balanced = pools.iter().any(|(_, pool)| splits_reads(pool));
    out.set("load_balance_mode", if is_balanced { "on" } else { "off" });
    for pool in pools {
        database_row(*pool, nodes, out);
    }
}

fn other_settings(general: &Table, out: &mut Converted) {
    let number = |key| general.get(key).and_then(Value::as_integer).map(i64::unsigned_abs);
    let user_timeout = number("tcp_user_timeout").filter(|millis| *millis > 0);
    if let Some(millis) = user_timeout {
        keepalive::convert_user_timeout(millis, number("tcp_keepalives_idle"), out);
    }
    out.section("Other settings");
    for (key, value) in
        general.iter().filter(|(key, _)| user_timeout.is_none() || !key.starts_with("tcp_keep"))
    {
        let rule = GENERAL.iter().find(|(known, _)| known == key).map(|(_, rule)| rule);
        match (rule, value) {
            (Some(Rule::Same(name)), Value::String(text)) => out.set_text(name, text),
            (Some(Rule::Same(name)), Value::Boolean(on)) => out.set(name, if *on { "on" } else { "off" }),
            (Some(Rule::Same(name)), value) => out.set(name, shown(value)),
            (Some(Rule::Millis(name)), Value::Integer(millis)) => {
                out.set(name, format_args!("{}s", millis.unsigned_abs().div_ceil(1000)));
            }
            (Some(Rule::Together | Rule::Needless), _) => {}
            (Some(Rule::Missing(hint)), value) => out.note(format_args!("{key} = {}", shown(value)), hint),
            (Some(Rule::Millis(_)) | None, value) => {
                out.error(format_args!("{key} = {}", shown(value)), "unknown setting or value");
            }
        }
    }
}
