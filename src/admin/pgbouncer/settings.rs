//! `SHOW CONFIG`: settings of pgbouncer that have a counterpart in pgbalancer.

use super::super::Context;
use super::pools::{capacity, pool_size};
use super::table::{Row, row};
use state::config::{Timeout, setting_value};

/// Settings of pgbouncer, and the parameter with the same meaning.
const SETTINGS: &[(&str, &str)] = &[
    ("admin_users", "pgbouncer_admin_users"),
    ("auth_dbname", "auth_dbname"),
    ("auth_query", "auth_query"),
    ("auth_user", "auth_user"),
    ("client_idle_timeout", "client_idle_limit"),
    ("client_login_timeout", "authentication_timeout"),
    ("client_tls_ca_file", "ssl_ca_cert"),
    ("client_tls_cert_file", "ssl_cert"),
    ("client_tls_key_file", "ssl_key"),
    ("listen_addr", "listen_addresses"),
    ("listen_port", "port"),
    ("log_connections", "log_connections"),
    ("log_disconnections", "log_disconnections"),
    ("max_db_client_connections", "max_db_client_connections"),
    ("max_db_connections", "max_db_connections"),
    ("max_user_client_connections", "max_user_client_connections"),
    ("max_user_connections", "max_user_connections"),
    ("min_pool_size", "min_pool_size"),
    ("pidfile", "pid_file_name"),
    ("pool_mode", "pool_mode"),
    ("query_wait_notify", "query_wait_notify"),
    ("reserve_pool_size", "reserve_pool_size"),
    ("reserve_pool_timeout", "reserve_pool_timeout"),
    ("server_idle_timeout", "connection_life_time"),
    ("server_lifetime", "server_lifetime"),
    ("server_reset_query", "reset_query_list"),
    ("stats_users", "pgbouncer_stats_users"),
    ("tcp_keepcnt", "tcp_keepalives_count"),
    ("tcp_keepidle", "tcp_keepalives_idle"),
    ("tcp_keepintvl", "tcp_keepalives_interval"),
    ("unix_socket_dir", "unix_socket_directories"),
    ("unix_socket_group", "unix_socket_group"),
    ("unix_socket_mode", "unix_socket_permissions"),
];

/// Rows of `SHOW CONFIG`, by name.
pub(super) fn rows(context: &Context<'_>) -> Vec<Row> {
    let visible = context.visible_config();
    let one = |(key, name): &(&str, &str)| {
        let setting = setting_value(&visible, name)?;
        let changeable = if setting.is_reloadable { "yes" } else { "no" };
        Some(row![*key, setting.value, setting.default, changeable])
    };
    let derived = [
        ("default_pool_size", pool_size(context, context.config.default_pool_size.unsigned_abs())),
        ("max_client_conn", capacity(context)),
    ];
    let limits = context.config.timeouts("", &[], "");
    let limits = [
        ("idle_transaction_timeout", limits.idle_transaction),
        ("query_timeout", limits.query),
        ("query_wait_timeout", limits.query_wait),
        ("transaction_timeout", limits.transaction),
    ];
    let seconds = |limit: Timeout| limit.get().map_or(0.0, |time| time.as_secs_f64()).to_string();
    let mut rows: Vec<Row> = SETTINGS.iter().filter_map(one).collect();
    rows.extend(limits.map(|(key, limit)| row![key, seconds(limit), "0", "yes"]));
    rows.extend(derived.map(|(key, value)| row![key, value.to_string(), "0", "no"]));
    rows.sort();
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{config, context, segment};

    #[test]
    fn settings_have_the_names_and_units_of_pgbouncer() {
        let segment = segment(3);
        let config = config("authentication_timeout = 2min\nlog_connections = on\nquery_timeout = '1500ms'");
        let rows = rows(&context(&segment, &config));
        let shown = |key: &str| {
            let row = rows.iter().find(|row| row[0].as_deref() == Some(key)).unwrap();
            row[1..].iter().map(|value| value.clone().unwrap()).collect::<Vec<_>>().join("|")
        };
        assert_eq!(shown("client_login_timeout"), "120|60|no");
        assert_eq!(shown("log_connections"), "1|0|yes");
        assert_eq!(shown("max_client_conn"), "6|0|no");
        assert_eq!([shown("query_timeout"), shown("transaction_timeout")], ["1.5|0|yes", "0|0|yes"]);
        assert_eq!(rows.len(), SETTINGS.len() + 6);
    }
}
