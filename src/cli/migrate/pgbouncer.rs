//! Converts pgbouncer.ini with userlist.txt and the file of `auth_hba_file`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

use super::ini::{Ini, ReadFile, beside, parse_options, parse_users};
use super::output::Converted;
use crate::auth::hba;
use crate::pgclient::auth_query::DIRECT_QUERY;

/// How a setting of the section `pgbouncer` is converted.
enum Rule {
    /// Text of the same meaning.
    Text(&'static str),
    /// Number of the same meaning.
    Number(&'static str),
    /// Time in seconds, and the default of pgbouncer if it differs.
    Seconds(&'static str, Option<&'static str>),
    /// Converted together with other settings.
    Together,
    /// No counterpart needed.
    Needless,
    /// No counterpart, and the reason or replacement.
    Missing(&'static str),
}

const BY_SERVER: &str = "set it in PostgreSQL with ALTER DATABASE … SET or ALTER ROLE … SET";

/// All settings of pgbouncer 1.26, and some older ones.
static RULES: &[(&str, Rule)] = {
    use Rule::*;
    &[
        ("admin_users", Text("pgbouncer_admin_users")),
        ("application_name_add_host", Missing("no counterpart")),
        ("auth_dbname", Text("auth_dbname")),
        ("auth_file", Together),
        ("auth_hba_file", Together),
        ("auth_ident_file", Missing("write user name maps to pool_ident.conf")),
        ("auth_ldap_options", Missing("add a line with the method ldap to pool_hba.conf")),
        ("auth_query", Together),
        ("auth_type", Together),
        ("auth_user", Together),
        ("autodb_idle_timeout", Needless),
        ("cancel_wait_timeout", Needless),
        ("client_idle_timeout", Seconds("client_idle_limit", None)),
        ("client_login_timeout", Seconds("authentication_timeout", None)),
        ("client_tls13_ciphers", Missing("no counterpart")),
        ("client_tls_ca_file", Together),
        ("client_tls_cert_file", Text("ssl_cert")),
        ("client_tls_ciphers", Together),
        ("client_tls_dheparams", Needless),
        ("client_tls_ecdhcurve", Needless),
        ("client_tls_key_file", Text("ssl_key")),
        ("client_tls_protocols", Together),
        ("client_tls_sslmode", Together),
        ("default_pool_size", Together),
        ("disable_pqexec", Missing("no counterpart")),
        ("dns_max_ttl", Needless),
        ("dns_nxdomain_ttl", Needless),
        ("dns_zone_check_period", Needless),
        ("idle_transaction_timeout", Text("idle_transaction_timeout")),
        ("ignore_startup_parameters", Needless),
        ("job_name", Needless),
        ("listen_addr", Together),
        ("listen_backlog", Needless),
        ("listen_port", Together),
        ("log_connections", Together),
        ("log_disconnections", Together),
        ("log_pooler_errors", Needless),
        ("log_stats", Missing("read the statistics with SHOW STATS, or from /metrics")),
        ("logfile", Missing("pgbalancer logs to standard error; see logging_collector")),
        ("login_notify_message", Missing("no counterpart")),
        ("max_client_conn", Together),
        ("max_db_client_connections", Number("max_db_client_connections")),
        ("max_db_connections", Number("max_db_connections")),
        ("max_packet_size", Needless),
        ("max_prepared_statements", Needless),
        ("max_user_client_connections", Number("max_user_client_connections")),
        ("max_user_connections", Number("max_user_connections")),
        ("min_pool_size", Number("min_pool_size")),
        ("peer_id", Needless),
        ("pidfile", Missing("pgbalancer needs its own file; see pid_file_name")),
        ("pkt_buf", Needless),
        ("pool_idle_timeout", Needless),
        ("pool_mode", Together),
        ("query_timeout", Text("query_timeout")),
        ("query_wait_notify", Seconds("query_wait_notify", None)),
        ("query_wait_timeout", Together),
        ("reserve_pool_size", Number("reserve_pool_size")),
        ("reserve_pool_timeout", Seconds("reserve_pool_timeout", None)),
        ("resolv_conf", Needless),
        ("sbuf_loopcnt", Needless),
        ("scram_iterations", Needless),
        ("server_check_delay", Needless),
        ("server_check_query", Needless),
        ("server_connect_timeout", Seconds("connect_timeout", Some("15"))),
        ("server_fast_close", Needless),
        ("server_idle_timeout", Seconds("connection_life_time", Some("600"))),
        ("server_lifetime", Seconds("server_lifetime", Some("3600"))),
        ("server_login_retry", Needless),
        ("server_reset_query", Together),
        ("server_reset_query_always", Needless),
        ("server_round_robin", Needless),
        ("server_tls13_ciphers", Missing("no counterpart")),
        ("server_tls_ca_file", Together),
        ("server_tls_cert_file", Missing("pgbalancer sends no client certificate to servers")),
        ("server_tls_ciphers", Needless),
        ("server_tls_key_file", Missing("pgbalancer sends no client certificate to servers")),
        ("server_tls_protocols", Needless),
        ("server_tls_sslmode", Together),
        ("service_name", Needless),
        ("so_reuseport", Needless),
        ("stats_period", Needless),
        ("stats_users", Text("pgbouncer_stats_users")),
        ("suspend_timeout", Needless),
        ("syslog", Together),
        ("syslog_facility", Together),
        ("syslog_ident", Together),
        ("tcp_defer_accept", Needless),
        ("tcp_keepalive", Needless),
        ("tcp_keepcnt", Number("tcp_keepalives_count")),
        ("tcp_keepidle", Seconds("tcp_keepalives_idle", None)),
        ("tcp_keepintvl", Seconds("tcp_keepalives_interval", None)),
        ("tcp_socket_buffer", Needless),
        ("tcp_user_timeout", Missing("no counterpart; tcp_keepidle has one")),
        ("track_extra_parameters", Needless),
        ("transaction_timeout", Text("transaction_timeout")),
        ("unix_socket_dir", Text("unix_socket_directories")),
        ("unix_socket_group", Text("unix_socket_group")),
        ("unix_socket_mode", Number("unix_socket_permissions")),
        ("user", Missing("the service runs as the user of its unit")),
        ("verbose", Needless),
    ]
};

/// Directory of the servers' sockets in Debian and Red Hat.
const SOCKET_DIRECTORY: &str = "/var/run/postgresql";

/// Sessions for which another worker process is worthwhile.
const SESSIONS_PER_WORKER: u64 = 500;

/// A database of the section `databases`.
struct Database<'a> {
    name: &'a str,
    options: Vec<(String, String)>,
}

impl Database<'_> {
    fn option(&self, key: &str) -> Option<&str> {
        self.options.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    /// Hosts and port of the server. Without a host pgbouncer uses the directory of its own socket.
    fn server(&self, sockets: &str) -> (String, String) {
        let host = self.option("host").unwrap_or(sockets).to_owned();
        (host, self.option("port").unwrap_or("5432").to_owned())
    }
}

/// Converts the file at `path`.
pub(super) fn convert(text: &str, path: &Path, read: ReadFile<'_>) -> Result<Converted, String> {
    let ini = Ini::parse(text, path, read)?;
    let mut out = Converted::default();
    servers(&ini, &mut out);
    clients(&ini, &mut out);
    logins(&ini, path, read, &mut out);
    pooling(&ini, &mut out);
    other_settings(&ini, &mut out);
    users(&ini, &mut out);
    Ok(out)
}

fn databases(ini: &Ini) -> Vec<Database<'_>> {
    ini.section("databases").map(|(name, text)| Database { name, options: parse_options(text) }).collect()
}

/// Writes the server of most databases, since a pgbalancer serves only one cluster.
fn servers(ini: &Ini, out: &mut Converted) {
    let sockets = ini.get("unix_socket_dir").filter(|dir| !dir.is_empty()).unwrap_or(SOCKET_DIRECTORY);
    let databases = databases(ini);
    let mut counts: BTreeMap<(String, String), usize> = BTreeMap::new();
    databases.iter().for_each(|database| *counts.entry(database.server(sockets)).or_default() += 1);
    let first = databases.iter().map(|database| database.server(sockets)).next();
    let most = counts.values().max().copied().unwrap_or_default();
    // The first one if several serve as many databases.
    let main = first.filter(|server| counts.get(server) == Some(&most));
    let main =
        main.or_else(|| counts.iter().find(|(_, count)| **count == most).map(|(server, _)| server.clone()));
    out.section("[databases]");
    let Some((hosts, port)) = main else {
        return out.note("[databases]", "there is no database: set backend_hostname0 and backend_port0");
    };
    let sslmode = ini.get("server_tls_sslmode").unwrap_or("prefer");
    for (id, host) in hosts.split(',').map(str::trim).enumerate() {
        out.set_text(&format!("backend_hostname{id}"), host);
        out.set(&format!("backend_port{id}"), &port);
        out.set(&format!("backend_sslmode{id}"), sslmode);
    }
    if !hosts.contains(',') {
        out.section(
            "The only server is used again as soon as it answers. Remove this line when you add standbys.",
        );
        out.set_text("backend_flag0", "DISALLOW_TO_FAILOVER");
    }
    let mut limits = Limits::default();
    for database in &databases {
        if database.server(sockets) != (hosts.clone(), port.clone()) {
            let (host, port) = database.server(sockets);
            let text = format!(
                "the server {host}:{port} was not converted: add it if it is a standby of {hosts}, or start \
                 another pgbalancer for it"
            );
            out.note(format_args!("database {}", database.name), text);
        }
        database_options(database, &mut limits, out);
    }
    limits.write(["max_db_client_connections_list", "max_db_connections_list"], out);
}

/// Limits for single databases or users, as `name:limit`.
#[derive(Default)]
struct Limits {
    clients: Vec<String>,
    servers: Vec<String>,
}

impl Limits {
    fn write(&self, parameters: [&str; 2], out: &mut Converted) {
        for (parameter, limits) in parameters.into_iter().zip([&self.clients, &self.servers]) {
            if !limits.is_empty() {
                out.set_text(parameter, &limits.join(","));
            }
        }
    }
}

fn database_options(database: &Database<'_>, limits: &mut Limits, out: &mut Converted) {
    let name = database.name;
    for (key, value) in &database.options {
        let hint = match key.as_str() {
            "host" | "port" | "password" => continue,
            "dbname" if value == name => continue,
            "dbname" => format!("clients must use the name \"{value}\""),
            "user" => "clients log in to the server as themselves".to_owned(),
            "max_db_client_connections" => {
                limits.clients.push(format!("{name}:{value}"));
                continue;
            }
            "max_db_connections" => {
                limits.servers.push(format!("{name}:{value}"));
                continue;
            }
            "pool_size" => {
                format!("add \"{name}:{value}\" to max_db_connections_list, which counts all users")
            }
            "client_encoding" | "datestyle" | "timezone" | "connect_query" => BY_SERVER.to_owned(),
            _ => "no counterpart for a single database".to_owned(),
        };
        out.note(format_args!("database {name}, {key}"), hint);
    }
}

/// Time limits that a user can have.
const USER_TIMEOUTS: [&str; 3] = ["query_timeout", "transaction_timeout", "idle_transaction_timeout"];

fn users(ini: &Ini, out: &mut Converted) {
    let mut limits = Limits::default();
    let mut timeouts: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, text) in ini.section("users") {
        for (key, value) in parse_options(text) {
            let hint = match key.as_str() {
                "max_user_client_connections" => {
                    limits.clients.push(format!("{name}:{value}"));
                    continue;
                }
                "max_user_connections" => {
                    limits.servers.push(format!("{name}:{value}"));
                    continue;
                }
                key if USER_TIMEOUTS.contains(&key) => {
                    timeouts.entry(format!("{key}_list")).or_default().push(format!("user:{name}:{value}"));
                    continue;
                }
                "pool_size" => {
                    format!("add \"{name}:{value}\" to max_user_connections_list, which counts all databases")
                }
                _ => "no counterpart for a single user".to_owned(),
            };
            out.note(format_args!("user {name}, {key}"), hint);
        }
    }
    limits.write(["max_user_client_connections_list", "max_user_connections_list"], out);
    for (parameter, entries) in timeouts {
        out.set_text(&parameter, &entries.join(","));
    }
}

/// Writes addresses, limits and TLS for clients.
fn clients(ini: &Ini, out: &mut Converted) {
    out.section("Clients");
    out.set_text("listen_addresses", ini.get("listen_addr").unwrap_or_default());
    out.set("port", ini.get("listen_port").unwrap_or("6432"));
    let most: u64 = ini.get("max_client_conn").and_then(|text| text.parse().ok()).unwrap_or(100);
    let workers = most.div_ceil(SESSIONS_PER_WORKER).clamp(1, 4);
    out.set("num_init_children", workers);
    // The reserved connection lets further clients fail instead of wait.
    out.set("sessions_per_child", (most + 1).div_ceil(workers));
    out.set("reserved_connections", 1);
    let sslmode = ini.get("client_tls_sslmode").unwrap_or("disable");
    if sslmode != "disable" {
        out.set("ssl", "on");
        if sslmode.starts_with("verify") {
            out.note(
                "client_tls_sslmode",
                "use the method cert in pool_hba.conf to require client certificates",
            );
        }
    }
    match (ini.get("client_tls_ca_file"), ini.get("server_tls_ca_file")) {
        (Some(clients), Some(servers)) if clients != servers => {
            out.set_text("ssl_ca_cert", clients);
            out.note("server_tls_ca_file", "add its certificates to the file in ssl_ca_cert");
        }
        (clients, servers) => {
            clients.or(servers).into_iter().for_each(|file| out.set_text("ssl_ca_cert", file));
        }
    }
    match ini.get("client_tls_ciphers") {
        None | Some("default" | "secure" | "fast" | "normal" | "all") => {}
        Some(ciphers) => out.set_text("ssl_ciphers", ciphers),
    }
    match ini.get("client_tls_protocols") {
        Some("tlsv1.3") => out.set("ssl_min_protocol_version", "TLSv1.3"),
        Some("all" | "legacy") => out.set("ssl_min_protocol_version", "TLSv1"),
        _ => {}
    }
    for name in ["log_connections", "log_disconnections"] {
        out.set(name, if ini.get(name) == Some("0") { "off" } else { "on" });
    }
    if ini.get("syslog") == Some("1") {
        out.set_text("log_destination", "syslog");
        let facility = ini.get("syslog_facility").unwrap_or("daemon").to_ascii_uppercase();
        out.set_text("syslog_facility", &facility);
        out.set_text("syslog_ident", ini.get("syslog_ident").unwrap_or("pgbouncer"));
    }
}

/// Writes the authentication, and the logins of the checks.
fn logins(ini: &Ini, path: &Path, read: ReadFile<'_>, out: &mut Converted) {
    out.section("Authentication: pool_hba.conf and pool_passwd");
    if let Some(file) = ini.get("auth_file").filter(|file| !file.is_empty()) {
        match read(&beside(path, file)) {
            Ok(text) => parse_users(&text).iter().for_each(|(user, password)| out.add_user(user, password)),
            Err(error) => out.note(format_args!("auth_file = {file}"), error),
        }
    }
    match ini.get("auth_user").filter(|user| !user.is_empty()) {
        Some(user) => {
            out.set_text("auth_user", user);
            out.set_text("auth_query", ini.get("auth_query").unwrap_or(DIRECT_QUERY));
            if ini.get("auth_query").is_some_and(|query| !query.contains('.') && !query.contains("pg_")) {
                out.note(
                    "auth_query",
                    "runs with search_path = pg_catalog: name the schema of its function or table",
                );
            }
            if ini.get("auth_dbname").is_none() {
                out.note(
                    "auth_query",
                    "runs in the database postgres (auth_dbname): grant its privileges there",
                );
            }
            out.set_text("sr_check_user", user);
        }
        None => {
            out.set_text("auth_query", "");
            out.note(
                "sr_check_user",
                "set it to a user with pg_monitor, so that pgbalancer notices failures before clients do",
            );
        }
    }
    let method = match ini.get("auth_type").unwrap_or("md5") {
        "hba" => return convert_hba(ini, path, read, out),
        method @ ("md5" | "scram-sha-256" | "pam" | "cert" | "trust") => method,
        "any" => {
            out.note("auth_type = any", "converted to trust: clients log in to the server as themselves");
            "trust"
        }
        "plain" => "password",
        other => {
            out.note(format_args!("auth_type = {other}"), "converted to scram-sha-256: see pool_hba.conf");
            "scram-sha-256"
        }
    };
    let requires_tls =
        ini.get("client_tls_sslmode").is_some_and(|mode| mode == "require" || mode.starts_with("verify"));
    let host = if requires_tls || method == "cert" { "hostssl" } else { "host" };
    let local = if method == "cert" { "scram-sha-256" } else { method };
    let _ = writeln!(out.hba, "local all all {local}\n{host} all all all {method}");
}

/// Copies the rules; those that pgbalancer does not support become comments.
fn convert_hba(ini: &Ini, path: &Path, read: ReadFile<'_>, out: &mut Converted) {
    let file = beside(path, ini.get("auth_hba_file").unwrap_or_default());
    let text = match read(&file) {
        Ok(text) => text,
        Err(error) => return out.note(format_args!("auth_hba_file = {}", file.display()), error),
    };
    let name = file.display().to_string();
    let errors = hba::parse(&text, &name, &mut |name| read(&beside(&file, name))).err().unwrap_or_default();
    for (number, line) in (1..).zip(text.lines()) {
        let error = errors.iter().find(|error| error.line == number);
        if let Some(error) = error {
            out.notes.push(error.to_string());
        }
        let _ = writeln!(out.hba, "{}{line}", if error.is_some() { "# " } else { "" });
    }
}

fn pooling(ini: &Ini, out: &mut Converted) {
    out.section("Connection pooling");
    let mode = ini.get("pool_mode").unwrap_or("session");
    out.set("pool_mode", if mode == "statement" { "transaction" } else { mode });
    if mode == "statement" {
        out.note("pool_mode = statement", "converted to transaction: transactions are allowed");
    }
    let size = if mode == "session" { "0" } else { ini.get("default_pool_size").unwrap_or("20") };
    out.set("default_pool_size", size);
    // Without a limit pgbouncer lets statements wait forever.
    let wait = ini.get("query_wait_timeout").and_then(whole_seconds).unwrap_or(120);
    // The same limit applies while there is no primary, where 0 would mean no time at all.
    out.set("failover_wait_timeout", format_args!("{}s", if wait == 0 { 86_400 } else { wait }));
    out.set_text("query_wait_timeout", ini.get("query_wait_timeout").unwrap_or("120"));
    match ini.get("server_reset_query") {
        None | Some("DISCARD ALL" | "") => {}
        Some(query) => out.set_text("reset_query_list", &format!("ABORT;{query}")),
    }
}

fn other_settings(ini: &Ini, out: &mut Converted) {
    out.section("Other settings");
    for (key, rule) in RULES {
        let value = ini.get(key);
        match (rule, value) {
            (Rule::Text(name), Some(value)) => out.set_text(name, value),
            (Rule::Number(name), Some(value)) => out.set(name, value),
            (Rule::Seconds(name, default), value) => match value
                .or(*default)
                .map(|text| (text, whole_seconds(text)))
            {
                Some((_, Some(seconds))) => out.set(name, format_args!("{seconds}s")),
                Some((text, None)) => out.note(format_args!("{key} = {text}"), "is not a time in seconds"),
                None => {}
            },
            (Rule::Missing(hint), Some(value)) => out.note(format_args!("{key} = {value}"), hint),
            _ => {}
        }
    }
    for (key, value) in ini.section("pgbouncer") {
        if !RULES.iter().any(|(known, _)| *known == key) {
            out.note(format_args!("{key} = {value}"), "unknown setting");
        }
    }
}

/// Parses a time that may have a fraction.
fn whole_seconds(text: &str) -> Option<u64> {
    let seconds: f64 = text.parse().ok()?;
    (0.0..1e9).contains(&seconds).then_some(seconds.ceil() as u64)
}
