//! Variables of pgbouncer's images, which users set beside `DATABASE_URL`. Each is the name of a setting of pgbouncer in
//! upper case: as it is in `edoburu/pgbouncer`, or after `PGBOUNCER_` in `bitnami/pgbouncer`.
//!
//! Only the pool mode, sizes and timeouts are converted, so `AUTH_TYPE=trust` or `CLIENT_TLS_SSLMODE=disable` cannot
//! weaken a login. But ignoring a stricter setting would weaken it, too. Those are applied, or stop the start.

use super::variables::Variables;
use crate::init::Options;
use crate::migrate::pgbouncer::{client_limit, convert_setting, setting_names};

const PREFIX: &str = "PGBOUNCER_";

const ZERO: [&str; 2] = ["0", "0.0"];

/// The settings that become one parameter each.
const CONVERTED: [&str; 18] = [
    "pool_mode",
    "default_pool_size",
    "min_pool_size",
    "reserve_pool_size",
    "reserve_pool_timeout",
    "max_db_connections",
    "max_db_client_connections",
    "max_user_connections",
    "max_user_client_connections",
    "query_timeout",
    "query_wait_timeout",
    "transaction_timeout",
    "idle_transaction_timeout",
    "client_idle_timeout",
    "client_login_timeout",
    "server_connect_timeout",
    "server_idle_timeout",
    "server_lifetime",
];

/// Settings whose names are common as variables with another meaning.
const AMBIGUOUS: [&str; 3] = ["user", "job_name", "service_name"];

/// Variables of `edoburu/pgbouncer` that are not named after a setting of the section `[pgbouncer]`.
const OTHER_VARIABLES: [&str; 9] = [
    "CLIENT_ENCODING",
    "DATABASE_URLS",
    "DB_HOST",
    "DB_NAME",
    "DB_PASSWORD",
    "DB_PORT",
    "DB_USER",
    "POOL_SIZE",
    "TIMEZONE",
];

/// Returns the names and values of the parameters that the variables set, and warns about those that set none.
pub(super) fn read(variables: &mut Variables, options: &mut Options) -> Vec<(String, String)> {
    let mut settings = Vec::new();
    for key in CONVERTED {
        // For pgbouncer, 0 means "use each connection once" and "no reserve". Our parameters would do the opposite.
        let time = if key == "reserve_pool_size" { "reserve_pool_timeout" } else { key };
        if matches!(time, "server_lifetime" | "reserve_pool_timeout")
            && find_value(variables, time, &ZERO).is_some()
        {
            continue;
        }
        let Some((variable, value)) = find(variables, key) else { continue };
        match convert_setting(key, &value) {
            Some((name, value)) => settings.push((name.to_owned(), value)),
            None => {
                variables.mistakes.push(format!("{variable}: must be a time in seconds, not \"{value}\""))
            }
        }
    }
    if let Some((variable, value)) = find(variables, "max_client_conn") {
        match value.parse::<u32>() {
            Ok(most) => settings.extend(
                client_limit(most.into(), 1).map(|(name, value)| (name.to_owned(), value.to_string())),
            ),
            Err(_) => variables.mistakes.push(format!("{variable}: must be a whole number, not \"{value}\"")),
        }
    }
    keep_server_tls(variables, options);
    if options.own_rules.is_none() {
        refuse_stricter_logins(variables);
    }
    warn_about_others(variables);
    settings
}

/// Returns the name and the value of the variable for a setting, and marks that variable as used.
fn find(variables: &mut Variables, key: &str) -> Option<(String, String)> {
    names_of(key).into_iter().find_map(|name| variables.plain(&name).map(|value| (name, value)))
}

/// Returns the name of the variable that gives a setting one of these values.
fn find_value(variables: &Variables, key: &str, values: &[&str]) -> Option<String> {
    let is_wanted = |value: &str| values.iter().any(|wanted| wanted.eq_ignore_ascii_case(value));
    names_of(key).into_iter().find(|name| variables.peek(name).is_some_and(is_wanted))
}

fn names_of(key: &str) -> [String; 2] {
    let name = key.to_ascii_uppercase();
    [format!("{PREFIX}{name}"), name]
}

/// Passes a demand for TLS to the servers on as if libpq's variables had it. The URL can still name another mode.
fn keep_server_tls(variables: &mut Variables, options: &mut Options) {
    let strict = find_value(variables, "server_tls_sslmode", &["require", "verify-ca", "verify-full"]);
    let Some(mode) = strict.and_then(|name| variables.plain(&name)) else { return };
    options.libpq_defaults.push(("PGSSLMODE", mode.to_ascii_lowercase()));
    for (key, libpq_name) in [
        ("server_tls_ca_file", "PGSSLROOTCERT"),
        ("server_tls_cert_file", "PGSSLCERT"),
        ("server_tls_key_file", "PGSSLKEY"),
    ] {
        if let Some((_, path)) = find(variables, key) {
            options.libpq_defaults.push((libpq_name, path));
        }
    }
}

/// Our rules admit everyone who knows a password. A pgbouncer with one of these values has demanded more.
fn refuse_stricter_logins(variables: &mut Variables) {
    let stricter = [
        find_value(variables, "auth_type", &["hba", "cert", "pam", "ldap"]),
        find_value(variables, "client_tls_sslmode", &["verify-ca", "verify-full"]),
    ];
    for variable in stricter.into_iter().flatten() {
        variables.mistakes.push(format!(
            "{variable} is not supported, and ignoring its value would admit more clients: mount your access rules as \
             /config/pool_hba.conf"
        ));
    }
}

/// With these values, pgbouncer ends a `SET app.tenant` with its transaction. We keep it until the client disconnects, so the
/// application's next request on that connection would see the rows of that tenant.
///
/// Session pooling is not affected, so `options` must have the settings from all sources.
pub(super) fn refuse_resets_between_transactions(variables: &mut Variables, options: &Options) {
    let pool_mode = options.settings.iter().rev().find_map(|setting| setting.strip_prefix("pool_mode="));
    if pool_mode.is_some_and(|mode| mode.eq_ignore_ascii_case("session")) {
        return;
    }
    let resets = [
        find_value(variables, "server_reset_query_always", &["1"]),
        find_value(variables, "server_lifetime", &ZERO),
    ];
    for variable in resets.into_iter().flatten() {
        // This counts as a use, so no warning follows.
        variables.plain(&variable);
        variables.mistakes.push(format!(
            "{variable} is not supported, and without it a SET would outlast its transaction: use SET LOCAL in the \
             application, and remove the variable"
        ));
    }
}

fn warn_about_others(variables: &mut Variables) {
    let mut names = variables.names(PREFIX);
    // Kubernetes sets such variables for a Service with the name pgbouncer.
    names.retain(|name| !name.starts_with("PGBOUNCER_SERVICE_") && !name.starts_with("PGBOUNCER_PORT_"));
    names.extend(setting_names().filter(|key| !AMBIGUOUS.contains(key)).map(str::to_ascii_uppercase));
    names.extend(OTHER_VARIABLES.map(str::to_owned));
    for name in names {
        if variables.is_unused(&name) {
            variables
                .warnings
                .push(format!("environment variable {name} is for pgbouncer, and has no effect here"));
        }
    }
}
