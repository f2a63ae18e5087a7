//! Configuration parameters, all defined in one table. Loads, checks, reloads and shows them, and renders the
//! sample file and the reference page. Only `load`, `reload`, `migrate`, `profile_switch`, `discovered` and `clusters` read files.
//! Callers log the notes.

mod additions;
mod budget;
mod check;
mod clusters;
mod databases;
mod discovered;
mod election;
mod enums;
pub(crate) mod field;
mod kerberos;
mod legacy_mode;
mod lexer;
mod lines;
mod lists;
mod load;
mod logging;
mod members;
mod memory;
mod migrate;
mod mqtt;
pub mod mqtt_topics;
mod names;
mod own_logins;
pub(crate) mod param;
mod password_command;
mod pattern;
mod pattern_list;
mod profile;
mod profile_conflicts;
mod profile_switch;
mod read_only;
mod reload;
#[cfg(test)]
mod render;
mod require_auth;
mod session_overrides;
mod show;
pub mod table;
mod timeouts;
mod tls;
pub mod unit;
mod user_pools;
pub mod value;
mod work_file;
mod written;

use std::fmt;
use std::path::{Path, PathBuf};

use base::log::{Level, Line};
use base::net::ServerAddress;
use base::sys::clock;
use base::tls::ServerTlsConfig;
use base::types::NodeId;

pub use budget::{Budget, PoolSizes, usage_keys};
pub use check::MIN_JWT_SECRET_LENGTH;
pub use clusters::{MAIN_CLUSTER, MainSettings, find_main_file, is_passed_to_clusters, load_with_main_file};
pub use databases::{DatabaseTarget, MAX_DATABASES, MAX_NAME, OTHER_DATABASES, is_template};
pub use discovered::{DiscoveredNode, read_nodes, write_nodes};
pub use enums::*;
pub use field::PerNode;
pub use kerberos::KerberosLogin;
pub use lexer::quote;
pub use lists::{
    FunctionState, Redirect, RedirectTo, Relationship, is_in_networks, limit_in_list, limits_by_name,
    parse_function_states, parse_redirects, parse_relationships,
};
pub use load::{Loaded, load, parse_text};
pub use logging::{log_levels, log_settings};
pub use migrate::{Migrated, migrate};
pub use mqtt::Broker;
pub use password_command::PasswordCommand;
pub use pattern_list::{PatternError, PatternList};
pub use profile::{RECOMMENDED_QUERY, SERVICE_CONFIG_DIR, SERVICE_STATE_DIR};
pub use profile_switch::{ChangedValue, ProfileSwitch};
pub use reload::{PendingChange, Reloaded, pending_changes, reload};
pub use require_auth::RequireAuth;
pub use session_overrides::{SessionOverrides, SetError};
pub use show::{
    MASK, ParamDescription, PlainSetting, Show, ShowRow, describe_all, describe_one, setting_value, show,
    status,
};
pub use table::Config;
pub use timeouts::{Timeout, Timeouts};
pub use tls::TlsContexts;
pub use user_pools::UserPool;
pub use work_file::WorkFile;

/// Lowest `delay_threshold_by_time` for which the positions of the replication check are exact enough.
pub const MIN_ESTIMATED_DELAY: std::time::Duration = std::time::Duration::from_secs(2);

/// Position in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilePosition {
    /// File name as given.
    pub file: PathBuf,
    /// Line number, from 1.
    pub line: u32,
}

impl fmt::Display for FilePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file.display(), self.line)
    }
}

/// A warning about a file that is used nevertheless.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// Set if the warning is about a line.
    pub place: Option<FilePosition>,
    pub text: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_with_position(f, self.place.as_ref(), &self.text)
    }
}

/// An error that makes a configuration unusable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// Set if the error is about a line.
    pub place: Option<FilePosition>,
    pub text: String,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_with_position(f, self.place.as_ref(), &self.text)
    }
}

impl std::error::Error for ConfigError {}

/// All errors and warnings of an unusable configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidConfig {
    pub errors: Vec<ConfigError>,
    pub notes: Vec<Note>,
    /// The value of this parameter, unless a line with an error may be meant to change it.
    pub pid_file_name: Option<String>,
}

impl InvalidConfig {
    /// Logs the errors at this level and the notes as warnings.
    pub fn log(&self, level: Level) {
        self.notes.iter().for_each(|note| base::log!(Warning, "{note}"));
        self.errors.iter().for_each(|error| Line::new(level, error.to_string()).emit());
    }

    /// Returns the errors in one line.
    pub fn summary(&self) -> String {
        self.errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    }

    /// Returns one line per note and error, notes first.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.notes.iter().map(ToString::to_string).chain(self.errors.iter().map(ToString::to_string))
    }
}

impl From<ConfigError> for InvalidConfig {
    fn from(error: ConfigError) -> Self {
        InvalidConfig { errors: vec![error], notes: Vec::new(), pid_file_name: None }
    }
}

fn write_with_position(f: &mut fmt::Formatter<'_>, place: Option<&FilePosition>, text: &str) -> fmt::Result {
    match place {
        Some(place) => write!(f, "{place}: {text}"),
        None => f.write_str(text),
    }
}

/// A configured backend.
#[derive(Clone, Debug, PartialEq)]
pub struct Backend {
    /// The N of `backend_hostnameN`.
    pub id: NodeId,
    /// Host name or address, or directory of a Unix-domain socket.
    pub hostname: String,
    pub port: u16,
    /// Share of the reads, relative to the other weights.
    pub weight: f64,
    /// Passed to failover and recovery commands.
    pub data_directory: String,
    /// `application_name` with which the standby connects to the primary.
    pub application_name: String,
    /// Host and port with which standbys connect to this server, if they differ from those above.
    pub replication: Option<ServerAddress>,
    /// Rank in a failover among standbys with equal WAL, highest first. A node with 0 is never promoted by one.
    pub priority: u32,
    /// True unless `backend_flag` has `DISALLOW_TO_FAILOVER`.
    pub allow_to_failover: bool,
    /// True if the backend counts as primary regardless of its role.
    pub always_primary: bool,
    /// TLS settings of server connections; `None` without TLS.
    pub tls: Option<ServerTlsConfig>,
    /// Prints the passwords of some users; `None` if there is no command.
    pub password_command: Option<PasswordCommand>,
    /// For a server that asks for a Kerberos ticket.
    pub kerberos: Option<KerberosLogin>,
    /// Authentication methods that the server may ask for.
    pub require_auth: RequireAuth,
    /// `backend_options`.
    pub options: String,
}

impl Backend {
    /// Returns the host and port to which pgbalancer connects.
    pub fn address(&self) -> ServerAddress {
        ServerAddress::new(&self.hostname, self.port)
    }

    /// Returns the host and port that the standbys of this server have in `primary_conninfo`.
    pub fn replication_address(&self) -> ServerAddress {
        self.replication.clone().unwrap_or_else(|| self.address())
    }
}

impl Config {
    /// Returns the configured backends by number. Backends without host name are skipped.
    pub fn backends(&self) -> Vec<Backend> {
        self.backend_hostname.ids().filter_map(|id| self.backend(id)).collect()
    }

    /// Returns `delay_threshold` in bytes and `delay_threshold_by_time` in microseconds; 0: no limit.
    ///
    /// `sr_check_period = 0` disables both, as in pgpool-II: some managed servers cannot report a delay.
    pub fn delay_limits(&self) -> (u64, u64) {
        if self.sr_check_period.is_none() {
            return (0, 0);
        }
        (u64::try_from(self.delay_threshold).unwrap_or(0), clock::micros(self.delay_threshold_by_time))
    }

    fn backend(&self, id: NodeId) -> Option<Backend> {
        let hostname = self.backend_hostname.get(id);
        let port = u16::try_from(*self.backend_port.get(id)).ok()?;
        if hostname.is_empty() || port == 0 {
            return None;
        }
        let flags = self.backend_flag.get(id);
        let has = |flag| flags.split('|').any(|word| word == flag);
        let other_host = self.backend_replication_hostname.get(id);
        let other_host = (!other_host.is_empty()).then_some(other_host);
        let other_port = u16::try_from(*self.backend_replication_port.get(id)).ok().filter(|port| *port != 0);
        Some(Backend {
            id,
            hostname: hostname.clone(),
            port,
            weight: *self.backend_weight.get(id),
            data_directory: self.backend_data_directory.get(id).clone(),
            application_name: self.backend_application_name.get(id).clone(),
            replication: (other_host.is_some() || other_port.is_some())
                .then(|| ServerAddress::new(other_host.unwrap_or(hostname), other_port.unwrap_or(port))),
            priority: u32::try_from(*self.backend_priority.get(id)).unwrap_or(0),
            allow_to_failover: !has("DISALLOW_TO_FAILOVER"),
            always_primary: has("ALWAYS_PRIMARY"),
            tls: self.server_tls(id),
            password_command: self.password_command(id),
            kerberos: self.kerberos_login(),
            require_auth: self.require_auth(),
            options: self.backend_options.get(id).clone(),
        })
    }

    /// Returns `server_sleep_timeout`, unless other servers or other members need the checks.
    pub fn sleep_timeout(&self) -> Option<std::time::Duration> {
        let timeout = self.server_sleep_timeout?;
        let is_alone = !self.use_watchdog && !self.has_external_manager() && self.backends().len() == 1;
        if is_alone { Some(timeout) } else { None }
    }

    /// True if every client on this host is an operator of the REST API, without a credential.
    pub fn is_rest_api_open(&self) -> bool {
        self.rest_api_enabled && self.trusts_local_rest_clients()
    }

    /// True if the REST API listens on an address that other hosts can reach.
    pub fn has_remote_rest_api(&self) -> bool {
        self.rest_api_enabled
            && self.rest_api_listen_addresses.iter().any(|it| !base::sys::host::is_own_address(it))
    }

    /// True if clients of other hosts can connect, and no `pool_hba.conf` decides about them.
    pub fn leaves_other_hosts_to_servers(&self) -> bool {
        !self.enable_pool_hba
            && (self.listen_addresses.iter().any(|it| !base::sys::host::is_own_address(it))
                || !self.proxy_protocol_networks.is_empty())
    }

    /// Returns what clients of the REST API cannot do without a login, if this file does not ask for one itself. `-t` prints it.
    pub fn rest_login_notes(&self) -> impl Iterator<Item = &'static str> {
        let notes = [
            (
                self.has_remote_rest_api()
                    && !self.rest_api_jwt_enabled
                    && self.rest_api_server_token.is_empty(),
                "Other hosts need a login to read the REST API, except for `/metrics`, `/healthz` and `/readyz`.",
            ),
            (
                self.is_rest_api_open(),
                "The REST API shows the statements of sessions and locks only after a login, or to `bctl` as root or as the \
                 user of the service.",
            ),
        ];
        notes.into_iter().filter_map(|(applies, text)| applies.then_some(text))
    }

    /// Like [`Config::is_rest_api_open`], also for a further cluster without a port of its own.
    pub fn trusts_local_rest_clients(&self) -> bool {
        self.rest_api_trust_local
            && self.rest_api_jwt_secret.len() < MIN_JWT_SECRET_LENGTH
            && self.rest_api_auth_file.is_empty()
    }

    /// True if sessions of a worker share server connections, which they release before they end.
    pub fn shares_connections(&self) -> bool {
        self.shares_connections_in(self.pool_mode)
    }

    /// The same for a database with this mode.
    pub fn shares_connections_in(&self, mode: PoolMode) -> bool {
        mode != PoolMode::Session
            && self.sessions_per_child > 1
            && self.connection_cache
            && !self.backend_clustering_mode.replicates()
    }

    /// True if waiting reads are sent together (`read_batch_size`).
    pub fn batches_reads(&self) -> bool {
        self.read_batch_size > 1 && self.shares_connections()
    }

    /// Returns `auth_failure_delay` in microseconds.
    pub fn auth_failure_delay(&self) -> u64 {
        clock::micros(self.auth_failure_delay)
    }

    /// Returns the load balancing algorithm. `ai_load_balancing` counts if `load_balance_algorithm` is
    /// `weighted_random`.
    pub fn balance_algorithm(&self) -> LoadBalanceAlgorithm {
        match self.load_balance_algorithm {
            LoadBalanceAlgorithm::WeightedRandom if self.ai_load_balancing => LoadBalanceAlgorithm::Adaptive,
            algorithm => algorithm,
        }
    }

    /// True if the load balancing algorithm is `adaptive`.
    pub fn is_adaptive(&self) -> bool {
        self.balance_algorithm() == LoadBalanceAlgorithm::Adaptive
    }

    /// Returns `ai_cache_placement`, or `Off` if adaptive load balancing has no choice between nodes.
    pub fn cache_placement(&self) -> CachePlacement {
        let has_choice = self.is_adaptive() && self.load_balance_mode && self.backends().len() > 1;
        if has_choice { self.ai_cache_placement } else { CachePlacement::Off }
    }

    /// Resolves a file name relative to the directory of the configuration file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.base_dir.join(Path::new(name))
    }

    /// True if the database `pgbouncer` is the console.
    pub fn has_console(&self) -> bool {
        !self.pgbouncer_admin_users.is_empty() || !self.pgbouncer_stats_users.is_empty()
    }

    /// True if PCP listens on any address or socket.
    pub fn has_pcp(&self) -> bool {
        let ways = [&self.pcp_listen_addresses, &self.pcp_socket_dir];
        ways.iter().any(|ways| ways.iter().any(|way| !way.is_empty()))
    }
}

/// Shows the parameters that differ from their defaults; secrets are masked.
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut map = f.debug_map();
        for (name, value) in show::changed_from_default(self) {
            map.entry(&name, &value);
        }
        map.finish()
    }
}
