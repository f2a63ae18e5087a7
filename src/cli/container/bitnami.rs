//! Variables of the image `bitnami/pgpool` and its successors. Their list, with the defaults:
//! <https://github.com/bitnami/containers/tree/main/bitnami/pgpool>.

use std::fmt::Write;
use std::path::PathBuf;

use nix::unistd::{AccessFlags, access};

use super::files::{Files, Key, Places};
use super::variables::Variables;
use auth::{hba, md5};

pub(super) const NODES: &str = "PGPOOL_BACKEND_NODES";

const BASE_DIRECTORY: &str = "/opt/bitnami/pgpool";

/// Variable, parameter, and default; an empty default keeps the parameter's default.
const SETTINGS: &[(&str, &str, &str)] = &[
    ("PGPOOL_PORT_NUMBER", "port", "5432"),
    ("PGPOOL_CONNECT_TIMEOUT", "connect_timeout", "10000"),
    ("PGPOOL_MAX_POOL", "max_pool", "15"),
    ("PGPOOL_NUM_INIT_CHILDREN", "num_init_children", ""),
    ("PGPOOL_RESERVED_CONNECTIONS", "reserved_connections", ""),
    ("PGPOOL_CHILD_MAX_CONNECTIONS", "child_max_connections", ""),
    ("PGPOOL_CHILD_LIFE_TIME", "child_life_time", ""),
    ("PGPOOL_CONNECTION_LIFE_TIME", "connection_life_time", ""),
    ("PGPOOL_CLIENT_IDLE_LIMIT", "client_idle_limit", ""),
    ("PGPOOL_SR_CHECK_PERIOD", "sr_check_period", "30"),
    ("PGPOOL_SR_CHECK_DATABASE", "sr_check_database", "postgres"),
    ("PGPOOL_HEALTH_CHECK_PERIOD", "health_check_period", "30"),
    ("PGPOOL_HEALTH_CHECK_TIMEOUT", "health_check_timeout", "10"),
    ("PGPOOL_HEALTH_CHECK_MAX_RETRIES", "health_check_max_retries", "5"),
    ("PGPOOL_HEALTH_CHECK_RETRY_DELAY", "health_check_retry_delay", "5"),
    ("PGPOOL_DISABLE_LOAD_BALANCE_ON_WRITE", "disable_load_balance_on_write", "transaction"),
    ("PGPOOL_LOG_LINE_PREFIX", "log_line_prefix", ""),
    ("PGPOOL_PASSWD_FILE", "pool_passwd", ""),
    ("PGPOOL_CLIENT_MIN_MESSAGES", "client_min_messages", ""),
];

/// Variable with yes or no, parameter, and default.
const SWITCHES: &[(&str, &str, bool)] = &[
    ("PGPOOL_ENABLE_LOAD_BALANCING", "load_balance_mode", true),
    ("PGPOOL_ENABLE_STATEMENT_LOAD_BALANCING", "statement_level_load_balance", false),
    ("PGPOOL_ENABLE_CONNECTION_CACHE", "connection_cache", true),
    // The health check of the original image attaches servers that have returned, also without auto_failback.
    ("PGPOOL_AUTO_FAILBACK", "auto_failback", true),
    ("PGPOOL_FAILOVER_ON_BACKEND_SHUTDOWN", "failover_on_backend_shutdown", true),
    ("PGPOOL_FAILOVER_ON_BACKEND_ERROR", "failover_on_backend_error", false),
    ("PGPOOL_ENABLE_LOG_CONNECTIONS", "log_connections", false),
    ("PGPOOL_ENABLE_LOG_HOSTNAME", "log_hostname", false),
    ("PGPOOL_ENABLE_LOG_PER_NODE_STATEMENT", "log_per_node_statement", false),
    ("PGPOOL_ENABLE_LOG_PCP_PROCESSES", "log_pcp_processes", true),
];

/// Variables that need no parameter.
const WITHOUT_EFFECT: [&str; 6] = [
    // Added to the command line by packaging/container/entrypoint.sh.
    "PGPOOL_EXTRA_FLAGS",
    "PGPOOL_TIMEOUT",
    "PGPOOL_HEALTH_CHECK_PSQL_TIMEOUT",
    "PGPOOL_WORK_DIR",
    "PGPOOL_DAEMON_USER",
    "PGPOOL_DAEMON_GROUP",
];

pub(super) fn read(variables: &mut Variables, files: &mut Files) {
    choose_places(variables, files);
    files.key =
        Some(variables.get("PGPOOL_AES_KEY").map_or(Key::ExistingOrRandom, |key| Key::Given(key.into())));
    files.set("listen_addresses", "*");
    files.set("search_primary_node_timeout", "0");
    for (variable, parameter, default) in SETTINGS {
        let value = variables.get(variable).unwrap_or_else(|| (*default).to_owned());
        if !value.is_empty() {
            files.set(parameter, value);
        }
    }
    for (variable, parameter, default) in SWITCHES {
        files.set(parameter, on_or_off(variables.switch(variable, *default)));
    }
    for variable in WITHOUT_EFFECT {
        variables.get(variable);
    }
    set_nodes(variables, files);
    set_users(variables, files);
    let with_certificates = set_tls(variables, files);
    set_rules(variables, files, with_certificates);
    files.include = variables.file("PGPOOL_USER_CONF_FILE");
    files.own_rules = variables.file("PGPOOL_USER_HBA_FILE");
    if let Some(profile) = variables.plain(super::parameters::PROFILE) {
        files.set("profile", profile);
    }
}

/// Puts the files where the original has them, because start scripts and `kubectl exec … pg_md5` name those paths.
///
/// With a read-only root file system, those directories may lack a volume. The files then stay beside the sockets.
fn choose_places(variables: &mut Variables, files: &mut Files) {
    let base = PathBuf::from(variables.plain("PGPOOL_BASE_DIR").unwrap_or_else(|| BASE_DIRECTORY.to_owned()));
    let directory = files.places.directory.clone();
    let [conf, etc] = ["conf", "etc"].map(|name| {
        let place = base.join(name);
        if access(&place, AccessFlags::W_OK).is_ok() {
            return place;
        }
        if place.exists() {
            variables.warnings.push(format!(
                "{} is not writable, so the files in it are not used; pgbalancer writes its own to {}",
                place.display(),
                directory.display()
            ));
        }
        directory.clone()
    });
    files.places = Places::new(&directory, &conf, &etc);
}

fn on_or_off(value: bool) -> &'static str {
    if value { "on" } else { "off" }
}

/// Reads `number:host[:port[:weight[:directory[:flag]]]]` for each node.
fn set_nodes(variables: &mut Variables, files: &mut Files) {
    variables.required(NODES);
    let nodes = variables.list(NODES);
    let names = variables.list("PGPOOL_BACKEND_APPLICATION_NAMES");
    if !names.is_empty() && names.len() != nodes.len() {
        let text = format!(
            "PGPOOL_BACKEND_APPLICATION_NAMES has {} names for {} nodes in {NODES}",
            names.len(),
            nodes.len()
        );
        variables.mistakes.push(text);
    }
    for (at, node) in nodes.iter().enumerate() {
        let mut parts = node.split(':');
        let number = parts.next().filter(|number| number.parse::<u16>().is_ok());
        let host = parts.next().filter(|host| !host.is_empty());
        let (Some(number), Some(host)) = (number, host) else {
            variables.mistakes.push(format!(
                "{NODES}: \"{node}\" must have the form number:host[:port[:weight[:directory[:flag]]]]"
            ));
            continue;
        };
        files.set(&format!("backend_hostname{number}"), host);
        for (parameter, default) in [
            ("backend_port", "5432"),
            ("backend_weight", "1"),
            ("backend_data_directory", ""),
            ("backend_flag", "ALLOW_TO_FAILOVER"),
        ] {
            let value = parts.next().filter(|value| !value.is_empty()).unwrap_or(default);
            if !value.is_empty() {
                files.set(&format!("{parameter}{number}"), value);
            }
        }
        if let Some(name) = names.get(at) {
            files.set(&format!("backend_application_name{number}"), name);
        }
    }
}

fn set_users(variables: &mut Variables, files: &mut Files) {
    let administrator = variables.required("PGPOOL_ADMIN_USERNAME");
    let password = variables.required("PGPOOL_ADMIN_PASSWORD");
    files.administrator = Some((administrator, md5::hex_digest(password.as_bytes(), b"")));

    let superuser = variables.get("PGPOOL_POSTGRES_USERNAME").unwrap_or_else(|| "postgres".to_owned());
    let superuser_password = variables.required("PGPOOL_POSTGRES_PASSWORD");
    files.user(superuser.clone(), superuser_password.clone());

    let is_required = variables.get("PGPOOL_SR_CHECK_PERIOD").is_none_or(|period| period != "0");
    let user = "PGPOOL_SR_CHECK_USER";
    let password = "PGPOOL_SR_CHECK_PASSWORD";
    let (user, password) = match variables.get(user) {
        Some(user) => (user, variables.required(password)),
        None if is_required => (variables.required(user), variables.required(password)),
        None => (superuser, superuser_password),
    };
    let health_user = variables.get("PGPOOL_HEALTH_CHECK_USER").unwrap_or_else(|| user.clone());
    let health_password = variables.get("PGPOOL_HEALTH_CHECK_PASSWORD").unwrap_or_else(|| password.clone());
    files.set("sr_check_user", &user);
    files.set("health_check_user", &health_user);
    for (name, password) in [(user, password), (health_user, health_password)] {
        if !name.is_empty() && !files.users.iter().any(|(known, _)| *known == name) {
            files.user(name, password);
        }
    }

    let names = variables.list("PGPOOL_POSTGRES_CUSTOM_USERS");
    let passwords = variables.list("PGPOOL_POSTGRES_CUSTOM_PASSWORDS");
    if names.len() != passwords.len() {
        variables.mistakes.push(format!(
            "PGPOOL_POSTGRES_CUSTOM_USERS has {} names, but PGPOOL_POSTGRES_CUSTOM_PASSWORDS {} passwords",
            names.len(),
            passwords.len()
        ));
    }
    for (name, password) in names.into_iter().zip(passwords) {
        files.user(name, password);
    }
}

/// Returns true if clients log in with certificates.
fn set_tls(variables: &mut Variables, files: &mut Files) -> bool {
    let is_on = variables.switch("PGPOOL_ENABLE_TLS", false);
    let prefers_server = variables.switch("PGPOOL_TLS_PREFER_SERVER_CIPHERS", true);
    let authority = variables.file("PGPOOL_TLS_CA_FILE");
    let paths = ["PGPOOL_TLS_CERT_FILE", "PGPOOL_TLS_KEY_FILE"].map(|name| {
        if is_on {
            variables.required(name);
        }
        variables.file(name)
    });
    if !is_on {
        return false;
    }
    files.set("ssl", "on");
    files.set("ssl_prefer_server_ciphers", on_or_off(prefers_server));
    let [certificate, key] = paths;
    let with_authority = authority.is_some();
    for (parameter, path) in [("ssl_cert", certificate), ("ssl_key", key), ("ssl_ca_cert", authority)] {
        if let Some(path) = path {
            files.set(parameter, path);
        }
    }
    with_authority
}

fn set_rules(variables: &mut Variables, files: &mut Files, with_certificates: bool) {
    const METHOD: &str = "PGPOOL_AUTHENTICATION_METHOD";
    let has_rules = variables.switch("PGPOOL_ENABLE_POOL_HBA", true);
    let has_passwords = variables.switch("PGPOOL_ENABLE_POOL_PASSWD", true);
    let method = variables.get(METHOD).unwrap_or_else(|| "scram-sha-256".to_owned());
    if !["scram-sha-256", "md5", "trust"].contains(&method.as_str()) {
        variables.mistakes.push(format!("{METHOD}: must be scram-sha-256, md5 or trust, not \"{method}\""));
    }
    if !has_passwords && method == "scram-sha-256" {
        variables
            .mistakes
            .push(format!("PGPOOL_ENABLE_POOL_PASSWD: scram-sha-256 in {METHOD} needs the passwords"));
    }
    let directory_service = ldap_method(variables);
    files.set("enable_pool_hba", on_or_off(has_rules));
    files.set("allow_clear_text_frontend_auth", on_or_off(!has_rules));
    if !has_passwords {
        files.set("pool_passwd", "");
    }
    files.rules.push("local all all trust".to_owned());
    if with_certificates {
        files.rules.push("hostssl all all all cert".to_owned());
    }
    match directory_service {
        Some(ldap) => {
            let users: Vec<_> = files.users.iter().map(|(name, _)| hba::quote(name)).collect();
            files.rules.push(format!("host all {} all {method}", users.join(",")));
            files.rules.push(format!("host all all all {ldap}"));
        }
        None => files.rules.push(format!("host all all all {method}")),
    }
}

/// Returns the method for users without a password in the variables, if a directory service knows them.
fn ldap_method(variables: &mut Variables) -> Option<String> {
    if !variables.switch("PGPOOL_ENABLE_LDAP", false) {
        return None;
    }
    let server = variables.required("LDAP_URI");
    let base = variables.required("LDAP_BASE");
    let mut method =
        format!("ldap ldapurl={}", hba::quote_value(&format!("{}/{base}", server.trim_end_matches('/'))));
    for (variable, option) in [("LDAP_BIND_DN", "ldapbinddn"), ("LDAP_BIND_PASSWORD", "ldapbindpasswd")] {
        if let Some(value) = variables.get(variable) {
            let _ = write!(method, " {option}={}", hba::quote_value(&value));
        }
    }
    match variables.get("LDAP_SEARCH_FILTER") {
        Some(filter) => {
            let _ = write!(
                method,
                " ldapsearchfilter={}",
                hba::quote_value(&format!("(&{filter}(uid=$username))"))
            );
        }
        None => method.push_str(" ldapsearchattribute=uid"),
    }
    Some(method)
}
