//! Checks that the parameter table cannot express, and checks of parameters against each other.

use super::enums::{
    BackendDiscovery, ClusteringMode, MqttVersion, ProcessManagementMode, WdAuthMethod, WdLeaderElection,
};
use super::load::ConfigBuilder;
use super::{Config, ConfigError, FilePosition, Note, password_command};
use base::sys::support;

/// Checks the whole configuration. `own` is the number of this watchdog member, `None` without
/// pgpool_node_id.
pub(super) fn check_all(builder: &mut ConfigBuilder, own: Result<Option<usize>, String>) {
    let mut errors = Vec::new();
    let config = &builder.config;
    errors
        .extend(check_spare_children(config).map(|text| error_at(builder.place("max_spare_children"), text)));
    errors.extend(check_process_count(config).map(|text| error_at(builder.place("num_init_children"), text)));
    errors.extend(check_recovery(builder));
    errors.extend(check_auth_query(config).map(|text| error_at(builder.place("auth_query"), text)));
    errors.extend(password_command::check(builder));
    errors.extend(check_jwt_secret(config).map(|text| error_at(builder.place("rest_api_jwt_enabled"), text)));
    for (name, token) in [
        ("rest_api_metrics_token", &config.rest_api_metrics_token),
        ("rest_api_server_token", &config.rest_api_server_token),
    ] {
        errors.extend(check_token(name, token).map(|text| error_at(builder.place(name), text)));
    }
    errors.extend(check_mqtt(config).map(|text| error_at(builder.place("mqtt_enabled"), text)));
    errors.extend(
        check_discovery(config).map(|text| error_at(builder.place("backend_discovery"), text.to_owned())),
    );
    errors.extend(super::databases::check(builder));
    errors.extend(super::read_only::check(builder));
    errors.extend(check_system(builder));
    errors.extend(check_pairs(builder));
    errors.extend(check_etcd_tls(builder));
    if config.use_watchdog {
        errors.extend(check_watchdog(builder, own));
    }
    let mut notes: Vec<Note> = incomplete_backends(builder).collect();
    notes.extend(nodes_without_known_delay(builder));
    if builder.config.lacks_certificate() {
        notes.push(Note {
            place: builder.place("ssl").cloned(),
            text: "ssl is on without ssl_cert and ssl_key: only connections to servers are secured, \
                   not those of clients"
                .to_owned(),
        });
    }
    if !builder.config.etcd_user.is_empty() && has_plain_etcd_address(&builder.config) {
        notes.push(Note {
            place: builder.place("etcd_user").cloned(),
            text: "etcd_password is sent in clear to addresses without https://".to_owned(),
        });
    }
    builder.errors.extend(errors);
    builder.notes.extend(notes);
}

fn error_at(place: Option<&FilePosition>, text: String) -> ConfigError {
    ConfigError { place: place.cloned(), text }
}

/// Reports the parameters that need a feature which this operating system lacks.
fn check_system(builder: &ConfigBuilder) -> Vec<ConfigError> {
    let config = &builder.config;
    let tls_users = [
        ("otlp_endpoint", is_https(&config.otlp_endpoint)),
        ("backend_discovery_addresses", config.backend_discovery_addresses.iter().any(|url| is_https(url))),
        ("wd_etcd_addresses", config.wd_etcd_addresses.iter().any(|url| is_https(url))),
        ("wd_leader_election", config.wd_leader_election == WdLeaderElection::Kubernetes),
    ];
    let mut errors = Vec::new();
    for (name, uses_tls) in tls_users {
        if uses_tls && let Err(text) = support::require_system_tls(&format!("HTTPS for {name}")) {
            errors.push(error_at(builder.place(name), text));
        }
    }
    for (id, device) in config.heartbeat_device.own_values() {
        let name = format!("heartbeat_device{id}");
        if config.use_watchdog
            && !device.is_empty()
            && let Err(text) = support::require_device_binding(&name)
        {
            errors.push(error_at(builder.place("use_watchdog"), text));
        }
    }
    errors
}

fn check_auth_query(config: &Config) -> Option<String> {
    let query = &config.auth_query;
    let user = &config.auth_user;
    if query.is_empty() {
        return None;
    }
    if user.is_empty() {
        return Some("auth_query needs auth_user, the user that runs it".to_owned());
    }
    (!query.contains("$1")).then(|| "auth_query needs the parameter $1 for the user name".to_owned())
}

/// Reports credentials for etcd or Patroni of which one half is missing.
fn check_pairs(builder: &ConfigBuilder) -> Option<ConfigError> {
    let Config { etcd_user, etcd_password, etcd_cert_file, etcd_key_file, .. } = &builder.config;
    let Config { backend_discovery_cert_file: cert_file, backend_discovery_key_file: key_file, .. } =
        &builder.config;
    let pairs = [
        ("etcd_user", "etcd_password", etcd_user.is_empty() == etcd_password.is_empty()),
        ("etcd_cert_file", "etcd_key_file", etcd_cert_file.is_empty() == etcd_key_file.is_empty()),
        (
            "backend_discovery_cert_file",
            "backend_discovery_key_file",
            cert_file.is_empty() == key_file.is_empty(),
        ),
    ];
    let (one, other, _) = pairs.into_iter().find(|(.., is_complete)| !is_complete)?;
    Some(error_at(
        builder.place(one).or(builder.place(other)),
        format!("{one} and {other} must be set together"),
    ))
}

/// An address without a scheme means http, which would ignore the certificates.
fn check_etcd_tls(builder: &ConfigBuilder) -> Option<ConfigError> {
    let config = &builder.config;
    let files = [("etcd_ca_file", &config.etcd_ca_file), ("etcd_cert_file", &config.etcd_cert_file)];
    let (name, _) = files.into_iter().find(|(_, file)| !file.is_empty())?;
    has_plain_etcd_address(config)
        .then(|| error_at(builder.place(name), format!("{name} needs https:// in each address of etcd")))
}

fn is_https(url: &str) -> bool {
    url.trim().starts_with("https://")
}

fn has_plain_etcd_address(config: &Config) -> bool {
    let has_plain = |addresses: &[String]| addresses.iter().any(|url| !is_https(url));
    has_plain(&config.wd_etcd_addresses)
        || (config.backend_discovery == BackendDiscovery::Etcd
            && has_plain(&config.backend_discovery_addresses))
}

fn check_discovery(config: &Config) -> Option<&'static str> {
    if !config.has_external_manager() {
        return None;
    }
    if config.backend_clustering_mode != ClusteringMode::StreamingReplication {
        return Some("backend_discovery needs backend_clustering_mode = streaming_replication");
    }
    if config.backend_discovery == BackendDiscovery::Patroni
        && !config.backend_discovery_cert_file.is_empty()
        && !config.backend_discovery_addresses.iter().all(|url| is_https(url))
    {
        return Some("backend_discovery_cert_file needs https:// in each address of Patroni");
    }
    config
        .backend_discovery_addresses
        .is_empty()
        .then_some("backend_discovery needs backend_discovery_addresses")
}

/// Maximum of `num_init_children`: the default of `kernel.pid_max` on Linux.
const MAX_PROCESSES: i64 = 32_768;

fn check_process_count(config: &Config) -> Option<String> {
    (config.num_init_children > MAX_PROCESSES).then(|| {
        format!(
            "num_init_children is {}, but the maximum is {MAX_PROCESSES}: with sessions_per_child a worker serves many \
             clients",
            config.num_init_children
        )
    })
}

fn check_spare_children(config: &Config) -> Option<String> {
    if config.process_management_mode == ProcessManagementMode::Static {
        return None;
    }
    let least = config.min_spare_children;
    let most = config.max_spare_children;
    let all = config.num_init_children;
    (least >= most || most > all).then(|| {
        format!(
            "process_management_mode = dynamic needs min_spare_children ({least}) < max_spare_children ({most}) \
             <= num_init_children ({all})"
        )
    })
}

/// Minimum length of `rest_api_jwt_secret` in bytes: a shorter key could be guessed from one token.
pub const MIN_JWT_SECRET_LENGTH: usize = 32;

fn check_jwt_secret(config: &Config) -> Option<String> {
    let length = config.rest_api_jwt_secret.len();
    (config.rest_api_jwt_enabled && length < MIN_JWT_SECRET_LENGTH).then(|| {
        format!(
            "rest_api_jwt_enabled = on needs a rest_api_jwt_secret of at least {MIN_JWT_SECRET_LENGTH} bytes, it has \
             {length} (openssl rand -hex 32 makes a good one)"
        )
    })
}

fn check_token(name: &str, token: &str) -> Option<String> {
    let length = token.len();
    (1..MIN_JWT_SECRET_LENGTH).contains(&length).then(|| {
        format!(
            "{name} needs at least {MIN_JWT_SECRET_LENGTH} bytes, it has {length} (openssl rand -hex \
             32 makes a good one)"
        )
    })
}

fn check_mqtt(config: &Config) -> Option<String> {
    if !config.mqtt_enabled {
        return None;
    }
    if !cfg!(feature = "mqtt") {
        return Some("mqtt_enabled = on needs a build with the feature mqtt".to_owned());
    }
    if config.mqtt_tls_cert_file.is_empty() != config.mqtt_tls_key_file.is_empty() {
        return Some("mqtt_tls_cert_file and mqtt_tls_key_file must be set together".to_owned());
    }
    let lacks_username = !config.mqtt_password.is_empty() && config.mqtt_username.is_empty();
    (lacks_username && config.mqtt_version == MqttVersion::V3_1_1)
        .then(|| "mqtt_password needs mqtt_username (only MQTT 5 allows a password alone)".to_owned())
}

/// Checks `otlp_endpoint`.
pub(super) fn otlp_endpoint(text: &str) -> Result<String, String> {
    let host = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    let is_plain = |letter: char| letter.is_ascii_graphic() && !matches!(letter, '?' | '#');
    if text.is_empty() || host.is_some_and(|host| !host.is_empty() && host.chars().all(is_plain)) {
        Ok(text.to_owned())
    } else {
        Err(format!("\"{text}\" is not a URL that begins with http:// or https://"))
    }
}

/// Checks `mqtt_broker`.
pub(super) fn mqtt_broker(text: &str) -> Result<String, String> {
    super::mqtt::Broker::parse(text, 1883, false).map(|_| text.to_owned())
}

/// Checks `mqtt_topic_prefix`. The rejected characters have a special meaning in topics.
pub(super) fn mqtt_prefix(text: &str) -> Result<String, String> {
    let is_wrong = |c: char| matches!(c, '+' | '#') || c.is_control();
    if text.is_empty() || text.starts_with(['/', '$']) || text.ends_with('/') || text.contains(is_wrong) {
        return Err(format!(
            "\"{text}\" is not a topic prefix: no + or #, no / or $ at the start, no / at the end"
        ));
    }
    at_most(text, 256)
}

/// Checks `mqtt_client_id`.
pub(super) fn mqtt_client_id(text: &str) -> Result<String, String> {
    if text.is_empty() || text.contains(char::is_control) {
        Err("the client identifier must not be empty and must not contain control characters".to_owned())
    } else {
        at_most(text, 128)
    }
}

fn at_most(text: &str, bytes: usize) -> Result<String, String> {
    if text.len() <= bytes {
        Ok(text.to_owned())
    } else {
        Err(format!("the value is too long: {} bytes, maximum {bytes}", text.len()))
    }
}

/// Checks that the commands of online recovery get the data directory of each backend.
fn check_recovery(builder: &ConfigBuilder) -> Vec<ConfigError> {
    let config = &builder.config;
    let commands = [
        ("recovery_1st_stage_command", &config.recovery_1st_stage_command),
        ("recovery_2nd_stage_command", &config.recovery_2nd_stage_command),
    ];
    let Some((name, _)) = commands.into_iter().find(|(_, command)| !command.is_empty()) else {
        return Vec::new();
    };
    let without = config.backends().into_iter().filter(|backend| backend.data_directory.is_empty());
    without
        .map(|backend| {
            error_at(builder.place(name), format!("{name} needs backend_data_directory{}", backend.id))
        })
        .collect()
}

/// Checks that the number and the port of this watchdog member are known.
fn check_watchdog(builder: &ConfigBuilder, own: Result<Option<usize>, String>) -> Option<ConfigError> {
    let config = &builder.config;
    let place = builder.place("use_watchdog");
    if config.wd_leader_election == WdLeaderElection::Kubernetes {
        return None;
    }
    if config.wd_leader_election == WdLeaderElection::Etcd {
        let has_path = config.wd_etcd_addresses.iter().any(|address| {
            let (_, rest) = address.split_once("://").unwrap_or(("", address));
            rest.split_once('/').is_some_and(|(_, path)| !path.is_empty())
        });
        let text = "wd_leader_election = etcd needs wd_etcd_addresses with a path, such as http://etcd1:2379/pgbalancer";
        return (!has_path).then(|| error_at(place, text.to_owned()));
    }
    if config.wd_auth_method == WdAuthMethod::Tls && config.wd_authkey.is_empty() {
        return Some(error_at(
            builder.place("wd_auth_method"),
            "wd_auth_method = tls needs wd_authkey".to_owned(),
        ));
    }
    let own = match own {
        Err(text) => return Some(error_at(place, text)),
        Ok(Some(own)) => own,
        Ok(None) if config.hostname.ids().count() > 1 && !builder.old_names_identify_member => {
            let file = config.path("pgpool_node_id");
            return Some(error_at(
                place,
                format!("use_watchdog needs this member's number in \"{}\"", file.display()),
            ));
        }
        Ok(None) => 0,
    };
    let missing = *config.wd_port.get(own) == 0 && config.wd_listen_port == 0;
    missing.then(|| error_at(place, format!("use_watchdog needs wd_port{own}, the port of this member")))
}

/// Warns about backends with a host name but no port, which pgpool-II does not use, and about the reverse.
fn incomplete_backends(builder: &ConfigBuilder) -> impl Iterator<Item = Note> {
    (0..base::types::MAX_NODES).filter_map(|id| {
        let place = |name| builder.place_of(name, Some(id));
        let (place, text) = match (place("backend_hostname"), place("backend_port")) {
            (Some(_), None) if builder.config.profile == super::Profile::Recommended => return None,
            (Some(place), None) if !builder.config.backend_hostname.get(id).is_empty() => {
                let port = builder.config.backend_port.get(id);
                (place, format!("backend_port{id} is not set: using {port}"))
            }
            (None, Some(place)) => {
                let text = format!(
                    "backend {id} is not used: there is backend_port{id}, but no backend_hostname{id}"
                );
                (place, text)
            }
            _ => return None,
        };
        Some(Note { place: Some(place.clone()), text })
    })
}

/// Warns about standbys whose delay cannot be compared with `delay_threshold_by_time`: they get few or no reads.
fn nodes_without_known_delay(builder: &ConfigBuilder) -> Option<Note> {
    let config = &builder.config;
    let backends = config.backends();
    let is_needed = !config.delay_threshold_by_time.is_zero()
        && config.delay_threshold_by_time < super::MIN_ESTIMATED_DELAY
        && config.backend_clustering_mode == ClusteringMode::StreamingReplication
        && config.replication_delay_source_cmd.is_empty()
        && backends.len() > 1;
    let unnamed = backends.iter().filter(|backend| is_needed && backend.application_name.is_empty());
    let missing: Vec<String> =
        unnamed.map(|backend| format!("backend_application_name{}", backend.id)).collect();
    let text = format!(
        "delay_threshold_by_time needs {}: without it, a standby gets reads only while it lacks nothing",
        missing.join(", ")
    );
    (!missing.is_empty()).then(|| Note { place: builder.place("delay_threshold_by_time").cloned(), text })
}

/// Checks and normalizes `backend_flag`.
pub(super) fn backend_flags(text: &str) -> Result<String, String> {
    let mut allow = false;
    let mut disallow = false;
    let mut always = false;
    for word in text.split('|').map(str::trim).filter(|word| !word.is_empty()) {
        match word.to_ascii_uppercase().as_str() {
            "ALLOW_TO_FAILOVER" => allow = true,
            "DISALLOW_TO_FAILOVER" => disallow = true,
            "ALWAYS_PRIMARY" | "ALWAYS_MASTER" => always = true,
            _ => {
                let known = "ALLOW_TO_FAILOVER, DISALLOW_TO_FAILOVER, ALWAYS_PRIMARY";
                return Err(format!("\"{word}\" is not one of {known}"));
            }
        }
    }
    if allow && disallow {
        return Err("ALLOW_TO_FAILOVER and DISALLOW_TO_FAILOVER exclude each other".to_owned());
    }
    let first = if disallow { "DISALLOW_TO_FAILOVER" } else { "ALLOW_TO_FAILOVER" };
    Ok(if always { format!("{first}|ALWAYS_PRIMARY") } else { first.to_owned() })
}

/// Checks and normalizes `log_destination`.
pub(super) fn log_destinations(text: &str) -> Result<String, String> {
    let words: Vec<String> = text.split(',').map(|word| word.trim().to_ascii_lowercase()).collect();
    match words.iter().find(|word| !matches!(word.as_str(), "stderr" | "syslog")) {
        Some(_) => Err(format!("\"{text}\" is not stderr, syslog or both, separated by a comma")),
        None => Ok(words.join(",")),
    }
}
