//! Converts pgbouncer.ini with userlist.txt and the file of `auth_hba_file`.

use std::collections::BTreeMap;
use std::path::Path;

use super::databases::{self, Cluster, Database, PoolModes};
use super::ini::{Ini, ReadFile, is_zero, parse_options};
use super::output::{Converted, convert_service};
use super::{access, keepalive, reset, tls};
use sql::quote_literal;
use state::config::OTHER_DATABASES;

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
    /// No counterpart, but results and access stay the same. A value other than the first text gets the second one as a note.
    Noted(&'static str, &'static str),
    /// No counterpart, and results or access would change. A value other than the first text is an error with the second one.
    Refused(&'static str, &'static str),
}

/// Value of a number that a database or user leaves to the common setting.
const NOT_SET: &str = "-1";

/// PostgreSQL has no larger messages, so such a `max_packet_size` refuses nothing.
const LARGEST_MESSAGE: u64 = 1 << 30;

const NO_COMMA: &str = "the name must not contain a comma";
const NO_COUNTERPART: &str = "no counterpart";
const OWN_CHECKS: &str = "pgbalancer has its own checks of servers; see health_check_period";
const OWN_LOOKUPS: &str = "pgbalancer follows changes of host names on its own schedule";
const OWN_TUNING: &str = "pgbalancer manages its memory and its sockets itself";
const SEVERAL_PROCESSES: &str =
    "one pgbalancer uses several cores; connect those on different hosts with use_watchdog";

/// All settings of pgbouncer 1.26, and some older ones.
static RULES: &[(&str, Rule)] = {
    use Rule::*;
    &[
        ("admin_users", Together),
        ("application_name_add_host", Number("application_name_add_host")),
        ("auth_dbname", Together),
        ("auth_file", Together),
        ("auth_hba_file", Together),
        ("auth_ident_file", Together),
        ("auth_ldap_options", Together),
        ("auth_query", Together),
        ("auth_type", Together),
        ("auth_user", Together),
        ("autodb_idle_timeout", Noted("3600", OWN_TUNING)),
        ("cancel_wait_timeout", Noted("10", NO_COUNTERPART)),
        ("client_idle_timeout", Seconds("client_idle_limit", None)),
        ("client_login_timeout", Seconds("authentication_timeout", None)),
        ("client_tls13_ciphers", Together),
        ("client_tls_ca_file", Together),
        ("client_tls_cert_file", Together),
        ("client_tls_ciphers", Together),
        ("client_tls_dheparams", Noted("auto", "see ssl_dh_params_file and ssl_ciphers")),
        ("client_tls_ecdhcurve", Together),
        ("client_tls_key_file", Together),
        ("client_tls_protocols", Together),
        ("client_tls_sslmode", Together),
        ("conffile", Together),
        ("default_pool_size", Together),
        ("disable_pqexec", Refused("0", NO_COUNTERPART)),
        ("dns_max_ttl", Noted("15", OWN_LOOKUPS)),
        ("dns_nxdomain_ttl", Noted("15", OWN_LOOKUPS)),
        ("dns_zone_check_period", Noted("0", OWN_LOOKUPS)),
        ("idle_transaction_timeout", Text("idle_transaction_timeout")),
        ("ignore_startup_parameters", Together),
        ("job_name", Noted("pgbouncer", NO_COUNTERPART)),
        ("listen_addr", Together),
        ("listen_backlog", Noted("128", "pgbalancer uses the maximum of the kernel")),
        ("listen_port", Together),
        ("log_connections", Together),
        ("log_disconnections", Together),
        ("log_pooler_errors", Noted("1", "see log_min_messages")),
        ("log_stats", Noted("0", "read the statistics with SHOW STATS, or from /metrics")),
        ("logfile", Noted("", "pgbalancer logs to standard error; see logging_collector")),
        ("login_notify_message", Noted("", NO_COUNTERPART)),
        ("max_client_conn", Together),
        ("max_db_client_connections", Together),
        ("max_db_connections", Together),
        ("max_packet_size", Together),
        ("max_prepared_statements", Noted("200", "prepared statements work in all pool modes")),
        ("max_user_client_connections", Number("max_user_client_connections")),
        ("max_user_connections", Number("max_user_connections")),
        ("min_pool_size", Number("min_pool_size")),
        ("peer_id", Noted("0", SEVERAL_PROCESSES)),
        ("pidfile", Noted("", "pgbalancer needs its own file; see pid_file_name")),
        ("pkt_buf", Noted("4096", OWN_TUNING)),
        ("pool_idle_timeout", Noted("0", OWN_TUNING)),
        ("pool_mode", Together),
        ("query_timeout", Text("query_timeout")),
        ("query_wait_notify", Seconds("query_wait_notify", None)),
        ("query_wait_timeout", Together),
        ("reserve_pool_size", Number("reserve_pool_size")),
        ("reserve_pool_timeout", Seconds("reserve_pool_timeout", None)),
        (
            "resolv_conf",
            Refused(
                "/etc/resolv.conf",
                "pgbalancer uses the resolver of the system; make the host names known there",
            ),
        ),
        ("sbuf_loopcnt", Noted("5", OWN_TUNING)),
        (
            "scram_iterations",
            Noted("4096", "to keep this count, store SCRAM verifiers instead of passwords in pool_passwd"),
        ),
        ("server_check_delay", Noted("30", OWN_CHECKS)),
        ("server_check_query", Noted("<empty>", OWN_CHECKS)),
        ("server_connect_timeout", Seconds("connect_timeout", Some("15"))),
        ("server_fast_close", Noted("0", NO_COUNTERPART)),
        ("server_idle_timeout", Seconds("connection_life_time", Some("600"))),
        ("server_lifetime", Seconds("server_lifetime", Some("3600"))),
        ("server_login_retry", Noted("15", OWN_CHECKS)),
        ("server_reset_query", Together),
        ("server_reset_query_always", Together),
        ("server_round_robin", Noted("0", "to spread reads, name each server in backend_hostnameN")),
        ("server_tls13_ciphers", Together),
        ("server_tls_ca_file", Together),
        ("server_tls_cert_file", Together),
        ("server_tls_ciphers", Together),
        ("server_tls_key_file", Together),
        ("server_tls_protocols", Together),
        ("server_tls_sslmode", Together),
        ("service_name", Noted("pgbouncer", NO_COUNTERPART)),
        ("so_reuseport", Noted("0", SEVERAL_PROCESSES)),
        ("stats_period", Noted("60", NO_COUNTERPART)),
        ("stats_users", Together),
        ("suspend_timeout", Noted("10", "pgbalancer --upgrade replaces SUSPEND")),
        ("syslog", Together),
        ("syslog_facility", Together),
        ("syslog_ident", Together),
        ("tcp_defer_accept", Noted("1", OWN_TUNING)),
        ("tcp_keepalive", Noted("1", "pgbalancer always sends keepalives")),
        ("tcp_keepcnt", Number("tcp_keepalives_count")),
        ("tcp_keepidle", Seconds("tcp_keepalives_idle", None)),
        ("tcp_keepintvl", Seconds("tcp_keepalives_interval", None)),
        ("tcp_socket_buffer", Noted("0", OWN_TUNING)),
        ("tcp_user_timeout", Together),
        ("track_extra_parameters", Noted("IntervalStyle", "each client keeps all its settings")),
        ("transaction_timeout", Text("transaction_timeout")),
        ("unix_socket_dir", Text("unix_socket_directories")),
        ("unix_socket_group", Text("unix_socket_group")),
        ("unix_socket_mode", Number("unix_socket_permissions")),
        ("user", Noted("", "the service runs as the user of its unit")),
        ("verbose", Noted("0", "see log_min_messages")),
    ]
};

/// Sessions for which another worker process is worthwhile.
const SESSIONS_PER_WORKER: u64 = 500;

/// Maximum of `sessions_per_child`.
const MAX_SESSIONS: u64 = 100_000;

/// Converts the file at `path` to one service, with a cluster for each server.
pub(super) fn convert(text: &str, path: &Path, read: ReadFile<'_>) -> Result<Vec<Converted>, String> {
    let ini = Ini::parse(text, path, read)?;
    let databases = databases::parse(&ini);
    let clusters = databases::divide(&databases);
    let modes = PoolModes::of(&ini, &databases);
    let convert_part = |cluster: Option<&Cluster<'_>>, out: &mut Converted| {
        match cluster {
            Some(cluster) => servers(&ini, cluster, out),
            None => note_divided_limits(&ini, clusters.len(), out),
        }
        clients(&ini, clusters.len(), out);
        tls::convert(&ini, path, out);
        access::convert(&ini, cluster.unwrap_or(&Cluster::default()), path, read, out);
        pooling(&ini, out);
        reset::convert(&ini, modes, out);
        other_settings(&ini, modes, out);
        filters(&ini, out);
        users(&ini, out);
        note_ignored(&ini, path, out);
    };
    convert_service(&clusters, |cluster| cluster.databases.first().map(|it| it.name), convert_part)
}

/// Notes the limits that pgbouncer counts over all servers. Each cluster gets the whole value, because it may have had all the load.
fn note_divided_limits(ini: &Ini, clusters: usize, out: &mut Converted) {
    let text = format!(
        "now counts separately in each of the {clusters} clusters; lower it in their files to keep the sum"
    );
    out.note("max_client_conn (sessions_per_child)", &text);
    for key in ["max_user_connections", "max_user_client_connections"] {
        if let Some(value) = ini.non_empty(key).filter(|value| !is_zero(value)) {
            out.note(format_args!("{key} = {value}"), &text);
        }
        for (user, _) in ini.section("users").filter(|(_, options)| options.contains(key)) {
            out.note(format_args!("user {user}, {key}"), &text);
        }
    }
}

/// Writes the servers and the table of databases.
fn servers(ini: &Ini, cluster: &Cluster<'_>, out: &mut Converted) {
    out.section("Servers");
    let (hosts, port) = &cluster.server;
    let sslmode = tls::server_mode(ini);
    for (id, host) in hosts.split(',').map(str::trim).enumerate() {
        refuse_abstract_socket("host", host, out);
        out.set_text(&format!("backend_hostname{id}"), host);
        out.set(&format!("backend_port{id}"), port);
        out.set(&format!("backend_sslmode{id}"), sslmode);
    }
    if !hosts.contains(',') {
        out.section(
            "The only server is used again as soon as it answers. Remove this line when you add standbys.",
        );
        out.set_text("backend_flag0", "DISALLOW_TO_FAILOVER");
    }
    out.section("[databases]");
    let common_auth_user = cluster.auth_user(ini);
    for database in &cluster.databases {
        let row = out.add_database(database.name);
        database_row(ini, row, database, out);
        connect_query(row, database, out);
        let auth_user = database.setting(ini, "auth_user");
        if auth_user != common_auth_user {
            out.set_text(&format!("database_auth_user{row}"), auth_user.unwrap_or_default());
        }
    }
    database_limits(ini, cluster, out);
}

fn refuse_abstract_socket(key: &str, value: &str, out: &mut Converted) {
    if value.starts_with('@') {
        out.error(format_args!("{key} = {value}"), "pgbalancer has no abstract sockets; name a directory");
    }
}

/// True if pgbouncer behaves as if a database or a user did not have this option.
fn has_no_effect(ini: &Ini, key: &str, value: &str) -> bool {
    match key {
        _ if is_unused_reserve(ini, key) => true,
        // Here, 0 does not lift the common limit, as it would in pgbalancer's lists. pgbouncer also drops a fraction.
        "client_idle_timeout"
        | "idle_transaction_timeout"
        | "max_db_client_connections"
        | "max_db_connections"
        | "max_user_client_connections"
        | "max_user_connections"
        | "query_timeout"
        | "server_lifetime"
        | "transaction_timeout" => value.parse().is_ok_and(|number: f64| number < 1.0),
        _ => value == NOT_SET,
    }
}

/// `reserve_pool_timeout = 0` turns the reserves of pgbouncer off, whereas pgbalancer would use them without any wait.
fn is_unused_reserve(ini: &Ini, key: &str) -> bool {
    key.starts_with("reserve_pool") && ini.is_zero("reserve_pool_timeout")
}

/// Writes the limits for the connections of each database. Those of the line `*` become the common ones.
fn database_limits(ini: &Ini, cluster: &Cluster<'_>, out: &mut Converted) {
    for key in ["max_db_client_connections", "max_db_connections"] {
        let own = |database: &Database<'_>| {
            database.option(key).filter(|value| !has_no_effect(ini, key, value)).map(str::to_owned)
        };
        let of_others = cluster.databases.iter().find(|it| it.name == OTHER_DATABASES).and_then(|it| own(it));
        if let Some(limit) = of_others.as_deref().or(ini.get(key)) {
            out.set(key, limit);
        }
        let mut limits = Vec::new();
        for database in cluster.databases.iter().filter(|it| it.name != OTHER_DATABASES) {
            let name = database.name;
            let common = || of_others.is_some().then(|| ini.get(key).unwrap_or("0").to_owned());
            match own(database).or_else(common) {
                Some(_) if name.contains(',') => out.error(format_args!("database {name}, {key}"), NO_COMMA),
                Some(limit) => limits.push(format!("{name}:{limit}")),
                None => {}
            }
        }
        if !limits.is_empty() {
            out.set_text(&format!("{key}_list"), &limits.join(","));
        }
    }
}

fn database_row(ini: &Ini, row: usize, database: &Database<'_>, out: &mut Converted) {
    let name = database.name;
    for (key, value) in &database.options {
        let setting = format!("database {name}, {key}");
        match key.as_str() {
            "password" | "auth_user" | "auth_query" | "auth_dbname" => {}
            "client_encoding" | "datestyle" | "timezone" | "connect_query" => {}
            "user" | "dbname" if value.is_empty() => out.error(setting, "the value is empty"),
            "user" => out.set_server_user(row, value, database.option("password")),
            _ if key != "dbname" && has_no_effect(ini, key, value) => {}
            "dbname" | "pool_mode" | "pool_size" | "min_pool_size" | "reserve_pool_size"
            | "query_wait_timeout" => out.set_text(&format!("database_{key}{row}"), value),
            "reserve_pool" => out.set_text(&format!("database_reserve_pool_size{row}"), value),
            "max_db_client_connections" | "max_db_connections" => {}
            "application_name" | "load_balance_hosts" | "server_lifetime" => {
                out.note(setting, "no counterpart for a single database");
            }
            _ => out.error(setting, "unknown setting"),
        }
    }
}

/// Writes `client_encoding`, `datestyle`, `timezone` and `connect_query` of a database.
fn connect_query(row: usize, database: &Database<'_>, out: &mut Converted) {
    let mut statements = Vec::new();
    if let Some(encoding) = database.option("client_encoding") {
        // PostgreSQL ignores all other characters in the name of an encoding.
        let name = encoding.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_', "");
        statements.push(format!("SET client_encoding = {name}"));
    }
    for name in ["datestyle", "timezone"] {
        if let Some(value) = database.option(name) {
            statements.push(format!("SET {name} = {}", quote_literal(value)));
        }
    }
    statements.extend(database.option("connect_query").map(str::to_owned));
    if !statements.is_empty() {
        out.set_text(&format!("database_connect_query{row}"), &statements.join("; "));
    }
}

fn users(ini: &Ini, out: &mut Converted) {
    let mut lists: BTreeMap<String, Vec<String>> = BTreeMap::new();
    // The last line for a name counts.
    for (name, text) in BTreeMap::from_iter(ini.section("users")) {
        for (key, value) in BTreeMap::from_iter(parse_options(text)) {
            let setting = format!("user {name}, {key}");
            let mut add =
                |parameter, scope| lists.entry(parameter).or_default().push(format!("{scope}{name}:{value}"));
            match key.as_str() {
                _ if has_no_effect(ini, &key, &value) => {}
                _ if name.contains(',') => out.error(setting, NO_COMMA),
                "max_user_client_connections" | "max_user_connections" => add(format!("{key}_list"), ""),
                "pool_mode" | "pool_size" | "reserve_pool_size" => add(format!("user_{key}_list"), ""),
                "query_timeout"
                | "query_wait_timeout"
                | "transaction_timeout"
                | "idle_transaction_timeout" => add(format!("{key}_list"), "user:"),
                _ => out.error(setting, "no counterpart for a single user"),
            }
        }
    }
    for (parameter, entries) in lists {
        out.set_text(&parameter, &entries.join(","));
    }
}

/// Notes the settings that an operator may expect in the result.
fn note_ignored(ini: &Ini, path: &Path, out: &mut Converted) {
    for (key, place) in ini.resets.iter().filter(|(key, _)| ini.get(key).is_none()) {
        out.note(
            key,
            format_args!("ignored as in pgbouncer, because the header [pgbouncer] at {place} resets it"),
        );
    }
    if let Some(file) = ini.non_empty("conffile").filter(|it| Path::new(it).file_name() != path.file_name()) {
        out.note(
            "conffile",
            format_args!("after a reload pgbouncer uses {file}; convert that file if it differs"),
        );
    }
}

/// Returns the parameters for `max_client_conn = most`, in a service with this number of clusters.
pub(crate) fn client_limit(most: u64, clusters: usize) -> [(&'static str, u64); 3] {
    let workers = most
        .div_ceil(SESSIONS_PER_WORKER)
        .clamp(1, 4)
        .div_ceil(clusters as u64)
        .max((most + 1).div_ceil(MAX_SESSIONS));
    // The reserved connection lets further clients fail instead of wait.
    [
        ("num_init_children", workers),
        ("sessions_per_child", (most + 1).div_ceil(workers)),
        ("reserved_connections", 1),
    ]
}

/// Returns the names of all settings of the section `[pgbouncer]`.
pub(crate) fn setting_names() -> impl Iterator<Item = &'static str> {
    RULES.iter().map(|(key, _)| *key)
}

/// Returns the parameter and its value for a setting that has exactly one counterpart; `None` for an invalid time.
pub(crate) fn convert_setting(key: &'static str, value: &str) -> Option<(&'static str, String)> {
    match RULES.iter().find(|(known, _)| *known == key) {
        Some((_, Rule::Seconds(name, _))) => Some((name, format!("{}s", whole_seconds(value)?))),
        Some((_, Rule::Text(name) | Rule::Number(name))) => Some((name, value.to_owned())),
        _ => Some((key, value.to_owned())),
    }
}

/// Writes addresses, limits and the log of clients.
fn clients(ini: &Ini, clusters: usize, out: &mut Converted) {
    out.section("Clients");
    out.set_text("listen_addresses", ini.get("listen_addr").unwrap_or_default());
    refuse_abstract_socket("unix_socket_dir", ini.get("unix_socket_dir").unwrap_or_default(), out);
    out.set("port", ini.get("listen_port").unwrap_or("6432"));
    let most = ini.get("max_client_conn").unwrap_or("100");
    match most.parse::<u32>() {
        Ok(most @ 1..) => {
            for (name, value) in client_limit(most.into(), clusters) {
                out.set(name, value);
            }
        }
        _ => out.error(format_args!("max_client_conn = {most}"), "must be a number above 0"),
    }
    for name in ["log_connections", "log_disconnections"] {
        out.set(name, if ini.is_zero(name) { "off" } else { "on" });
    }
    if ini.is_on("syslog") {
        out.set_text("log_destination", "syslog");
        let facility = ini.get("syslog_facility").unwrap_or("daemon").to_ascii_uppercase();
        if facility.starts_with("LOCAL") {
            out.set_text("syslog_facility", &facility);
        } else {
            out.note("syslog_facility", format_args!("pgbalancer logs to LOCAL0 instead of {facility}"));
        }
        out.set_text("syslog_ident", ini.get("syslog_ident").unwrap_or("pgbouncer"));
    }
}

fn pooling(ini: &Ini, out: &mut Converted) {
    out.section("Connection pooling");
    out.set("pool_mode", ini.get("pool_mode").unwrap_or("session"));
    out.set("default_pool_size", ini.get("default_pool_size").unwrap_or("20"));
    // Without a limit pgbouncer lets statements wait forever.
    let wait = ini.get("query_wait_timeout").and_then(whole_seconds).unwrap_or(120);
    // The same limit applies while there is no primary, where 0 would mean no time at all.
    out.set("failover_wait_timeout", format_args!("{}s", if wait == 0 { 86_400 } else { wait }));
    out.set_text("query_wait_timeout", ini.get("query_wait_timeout").unwrap_or("120"));
}

/// Converts the settings with which pgbouncer keeps something from the server.
fn filters(ini: &Ini, out: &mut Converted) {
    let names =
        |key| ini.get(key).unwrap_or_default().split([',', ' ', '\t']).filter(|name| !name.is_empty());
    let mut ignored: Vec<_> = names("ignore_startup_parameters").map(str::to_owned).collect();
    if ignored.iter().any(|name| name == "options") {
        ignored.extend(names("track_extra_parameters").map(|name| format!("!{name}")));
    }
    if !ignored.is_empty() {
        out.set_text("ignore_startup_parameters", &ignored.join(","));
    }
    if let Some(size) = ini.non_empty("max_packet_size")
        && !size.parse().is_ok_and(|size: u64| size >= LARGEST_MESSAGE)
    {
        out.error(format_args!("max_packet_size = {size}"), "pgbalancer would pass larger queries and rows");
    }
}

fn other_settings(ini: &Ini, modes: PoolModes, out: &mut Converted) {
    let user_timeout = ini.non_empty("tcp_user_timeout").filter(|text| !is_zero(text));
    if let Some(text) = user_timeout {
        match text.parse() {
            Ok(millis) => {
                let idle = ini.get("tcp_keepidle").and_then(|idle| idle.parse().ok());
                keepalive::convert_user_timeout(millis, idle, out);
            }
            Err(_) => out.error(format_args!("tcp_user_timeout = {text}"), "is not a time in milliseconds"),
        }
    }
    out.section("Other settings");
    for (key, rule) in RULES.iter().filter(|(key, _)| user_timeout.is_none() || !key.starts_with("tcp_keep"))
    {
        let value = ini.get(key);
        // pgbouncer applies this limit only while a client has no server connection.
        if let Some(value) = value.filter(|value| *key == "client_idle_timeout" && !is_zero(value)) {
            let setting = format!("{key} = {value}");
            if !modes.has_shared_pools {
                out.note(
                    setting,
                    "omitted, because in session mode pgbouncer applies it only before the first query",
                );
                continue;
            }
            out.note(setting, "client_idle_limit also disconnects clients that are idle in a transaction or in session mode");
        }
        match (rule, value) {
            _ if is_unused_reserve(ini, key) => {}
            (Rule::Text(name), Some(value)) => out.set_text(name, value),
            (Rule::Number(name), Some(value)) => out.set(name, value),
            (Rule::Seconds(name, default), value) => match value
                .or(*default)
                .map(|text| (text, whole_seconds(text)))
            {
                Some((_, Some(seconds))) => out.set(name, format_args!("{seconds}s")),
                Some((text, None)) => out.error(format_args!("{key} = {text}"), "is not a time in seconds"),
                None => {}
            },
            (Rule::Refused(usual, hint), Some(value)) if differs(value, usual) => {
                out.error(format_args!("{key} = {value}"), hint);
            }
            (Rule::Noted(usual, hint), Some(value)) if differs(value, usual) => {
                out.note(format_args!("{key} = {value}"), hint);
            }
            _ => {}
        }
    }
    for (key, value) in ini.section("pgbouncer") {
        if !RULES.iter().any(|(known, _)| *known == key) {
            out.error(format_args!("{key} = {value}"), "unknown setting");
        }
    }
}

/// True if a value is neither empty nor the usual one. `15.0` is the same as `15`.
fn differs(value: &str, usual: &str) -> bool {
    let is_same_number = value.parse::<f64>().is_ok_and(|number| usual.parse() == Ok(number));
    !(value.is_empty() || value == usual || is_same_number)
}

/// Parses a time that may have a fraction.
fn whole_seconds(text: &str) -> Option<u64> {
    let seconds: f64 = text.parse().ok()?;
    (0.0..1e9).contains(&seconds).then_some(seconds.ceil() as u64)
}
