//! Converts pgcat.toml.

use std::fmt::Write;

use toml::{Table, Value};

use super::output::Converted;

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
    /// No counterpart, and the reason or replacement.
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
        (
            "idle_client_in_transaction_timeout",
            Missing("set idle_in_transaction_session_timeout in PostgreSQL"),
        ),
        ("idle_timeout", Millis("connection_life_time")),
        ("log_client_connections", Same("log_connections")),
        ("log_client_disconnections", Same("log_disconnections")),
        ("port", Together),
        ("prepared_statements_cache_size", Needless),
        ("prometheus_exporter_port", Together),
        ("server_lifetime", Missing("no counterpart; idle_timeout has one")),
        ("server_round_robin", Needless),
        ("server_tls", Together),
        ("shutdown_timeout", Needless),
        ("tcp_keepalives_count", Same("tcp_keepalives_count")),
        ("tcp_keepalives_idle", Same("tcp_keepalives_idle")),
        ("tcp_keepalives_interval", Same("tcp_keepalives_interval")),
        ("tcp_user_timeout", Missing("no counterpart; tcp_keepalives_idle has one")),
        ("tls_certificate", Same("ssl_cert")),
        ("tls_private_key", Same("ssl_key")),
        ("validate_config", Needless),
        ("verify_server_certificate", Together),
        ("worker_threads", Together),
    ]
};

/// Settings of a pool that are converted, or that pgbalancer does not need.
const OF_POOL: &[&str] = &[
    "cleanup_server_connections",
    "default_role",
    "load_balancing_mode",
    "pool_mode",
    "prepared_statements_cache_size",
    "primary_reads_enabled",
    "query_parser_enabled",
    "query_parser_max_length",
    "query_parser_read_write_splitting",
    "shards",
    "users",
];

/// A server with its role.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Server {
    host: String,
    port: i64,
    is_primary: bool,
}

/// Converts the text of a file.
pub(super) fn convert(text: &str) -> Result<Converted, String> {
    let file: Table = text.parse().map_err(|error: toml::de::Error| error.to_string())?;
    let mut out = Converted::default();
    let empty = Table::new();
    let general = table(&file, "general").unwrap_or(&empty);
    let mut pools: Vec<(&str, &Table)> = table(&file, "pools")
        .into_iter()
        .flatten()
        .filter_map(|(name, pool)| Some((name.as_str(), pool.as_table()?)))
        .collect();
    // The others belong to the cluster of the largest pool if they have a server of it.
    pools.sort_by_key(|(_, pool)| std::cmp::Reverse(pool_servers(pool).len()));
    servers(general, &pools, &mut out);
    clients(general, &mut out);
    logins(general, &pools, &mut out);
    pooling(&pools, &mut out);
    other_settings(general, &mut out);
    for name in file.keys().filter(|name| !matches!(name.as_str(), "general" | "pools")) {
        out.note(format_args!("[{name}]"), "no counterpart");
    }
    Ok(out)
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
fn pool_servers(pool: &Table) -> Vec<Server> {
    let server = |value: &Value| {
        let [host, port, role] = value.as_array()?.as_slice() else { return None };
        let is_primary = role.as_str()?.eq_ignore_ascii_case("primary");
        Some(Server { host: host.as_str()?.to_owned(), port: port.as_integer()?, is_primary })
    };
    let shards = table(pool, "shards").into_iter().flat_map(Table::values).filter_map(Value::as_table);
    shards.filter_map(|shard| shard.get("servers")?.as_array()).flatten().filter_map(server).collect()
}

/// Writes the servers of the first pool, and those of the others if they belong to the same cluster.
fn servers(general: &Table, pools: &[(&str, &Table)], out: &mut Converted) {
    out.section("Servers of [pools]; pgbalancer finds the primary");
    let mut known: Vec<Server> = Vec::new();
    for (name, pool) in pools {
        let servers = pool_servers(pool);
        if table(pool, "shards").is_some_and(|shards| shards.len() > 1) {
            out.note(format_args!("pool {name}"), "pgbalancer has no sharding: start one for each shard");
        }
        let is_same = known.is_empty() || servers.iter().any(|server| known.contains(server));
        if !is_same {
            out.note(format_args!("pool {name}"), "it has other servers: start another pgbalancer for them");
            continue;
        }
        for server in servers {
            if !known.iter().any(|one| (&one.host, one.port) == (&server.host, server.port)) {
                known.push(server);
            }
        }
        pool_options(name, pool, out);
    }
    if known.is_empty() {
        out.note("[pools]", "there is no server: set backend_hostname0 and backend_port0");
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
}

/// Notes the options of a pool that are not converted.
fn pool_options(name: &str, pool: &Table, out: &mut Converted) {
    for key in pool.keys().filter(|key| !OF_POOL.contains(&key.as_str())) {
        out.note(format_args!("pool {name}, {key}"), "no counterpart for a single pool");
    }
    for shard in table(pool, "shards").into_iter().flat_map(Table::values).filter_map(Value::as_table) {
        if let Some(database) = text(shard, "database").filter(|database| *database != name) {
            out.note(format_args!("pool {name}"), format_args!("clients must use the name \"{database}\""));
        }
        if shard.contains_key("mirrors") {
            out.note(format_args!("pool {name}, mirrors"), "no counterpart");
        }
    }
}

fn clients(general: &Table, out: &mut Converted) {
    out.section("Clients");
    let host = text(general, "host").unwrap_or("0.0.0.0");
    out.set_text("listen_addresses", if host == "0.0.0.0" { "*" } else { host });
    out.set("port", general.get("port").and_then(Value::as_integer).unwrap_or(6432));
    out.set("num_init_children", general.get("worker_threads").and_then(Value::as_integer).unwrap_or(4));
    if general.contains_key("tls_certificate") {
        out.set("ssl", "on");
    }
    if is_on(general, "enable_prometheus_exporter") {
        out.set_text("rest_api_listen_addresses", "*");
        out.set(
            "rest_api_port",
            general.get("prometheus_exporter_port").and_then(Value::as_integer).unwrap_or(9930),
        );
    }
}

fn logins(general: &Table, pools: &[(&str, &Table)], out: &mut Converted) {
    out.section("Authentication: pool_hba.conf and pool_passwd");
    let _ = writeln!(out.hba, "local all all md5\nhost all all all md5");
    let login = |of: &Table, user: &str, password: &str| {
        Some((text(of, user)?.to_owned(), text(of, password).unwrap_or_default().to_owned()))
    };
    if let Some((user, password)) = login(general, "admin_username", "admin_password") {
        out.add_user(&user, &password);
        out.set_text("pgbouncer_admin_users", &user);
    }
    let mut sources = std::iter::once(general).chain(pools.iter().map(|(_, pool)| *pool));
    let with_query = sources.find(|of| of.contains_key("auth_query"));
    let mut checker = None;
    if let Some(of) = with_query
        && let Some((user, password)) = login(of, "auth_query_user", "auth_query_password")
    {
        out.add_user(&user, &password);
        out.set_text("auth_user", &user);
        out.set_text("auth_query", text(of, "auth_query").unwrap_or_default());
        checker = Some(user);
    } else {
        out.set_text("auth_query", "");
    }
    for (pool, users) in pools.iter().filter_map(|(name, pool)| Some((name, table(pool, "users")?))) {
        for user in users.values().filter_map(Value::as_table) {
            let Some((name, password)) = login(user, "username", "password") else { continue };
            out.add_user(&name, &password);
            if text(user, "server_username").is_some_and(|server| server != name) {
                out.note(
                    format_args!("user {name}, server_username"),
                    "clients log in to the server as themselves",
                );
            }
            if let Some(size) = user.get("pool_size") {
                let text = format!("pool {pool}: use ALTER ROLE \"{name}\" CONNECTION LIMIT {}", shown(size));
                out.note(format_args!("user {name}, pool_size"), text);
            }
            if user.contains_key("statement_timeout") {
                let text = format!("use ALTER ROLE \"{name}\" SET statement_timeout");
                out.note(format_args!("user {name}, statement_timeout"), text);
            }
            checker.get_or_insert(name);
        }
    }
    if let Some(user) = checker {
        out.set_text("sr_check_user", &user);
        out.note(format_args!("sr_check_user = {user}"), "grant pg_monitor to this user");
    }
}

fn pooling(pools: &[(&str, &Table)], out: &mut Converted) {
    out.section("Connection pooling and load balancing");
    let first = |key: &str| pools.iter().find_map(|(_, pool)| text(pool, key));
    out.set("pool_mode", first("pool_mode").unwrap_or("transaction"));
    let splits = |pool: &Table| {
        is_on(pool, "query_parser_enabled") && is_on(pool, "query_parser_read_write_splitting")
    };
    let is_balanced = pools.iter().any(|(_, pool)| splits(pool));
    out.set("load_balance_mode", if is_balanced { "on" } else { "off" });
    if !is_balanced && first("default_role").is_some_and(|role| role == "replica") {
        out.note(
            "default_role = replica",
            "all statements go to the primary: set load_balance_mode = on for reads",
        );
    }
}

fn other_settings(general: &Table, out: &mut Converted) {
    out.section("Other settings");
    for (key, value) in general {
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
                out.note(format_args!("{key} = {}", shown(value)), "unknown setting or value");
            }
        }
    }
}
