//! Several clusters behind one port: which cluster has a name, and what its file gets from the main file.
//!
//! The main file has the port, the certificate and the table of databases. `database_clusterN = 'billing'` gives a row to the
//! cluster in `clusters/billing/pgbalancer.conf`. The servers of the main file, if it has any, are the cluster `main`.
//!
//! The processes of a further cluster never read the main file, which an operator may be editing. The main supervisor writes the
//! [`MainSettings`] that are in force to a private file.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::lines::unreadable;
use super::load::{self, ConfigBuilder, Loaded};
use super::param::{Group, Param};
use super::table::{PARAMETERS, of_group};
use super::value::Value;
use super::{Config, ConfigError, InvalidConfig, Note, show};
use base::net::inbox::{ClusterFile, Inboxes};

/// Name of the cluster that has the servers of the main file.
pub const MAIN_CLUSTER: &str = "main";

/// The name is a part of the paths of sockets, which have about 100 bytes.
const MAX_NAME: usize = 32;

/// Parameters of the whole service, besides those for TLS and the table of databases.
const OF_SERVICE: [&str; 13] = [
    "listen_addresses",
    "port",
    "read_only_port",
    "unix_socket_directories",
    "unix_socket_group",
    "unix_socket_permissions",
    "proxy_protocol_networks",
    "pid_file_name",
    "work_dir",
    "total_memory_limit",
    "drain_timeout",
    "upgrade_drain_delay",
    "delegate_ip",
];

/// Parameters of the service for which another value is an error. To ignore it could admit further clients, or lose state.
const NEVER_IGNORED: [&str; 10] = [
    "listen_addresses",
    "unix_socket_group",
    "unix_socket_permissions",
    "ssl_ca_cert",
    "ssl_ca_cert_dir",
    "ssl_crl_file",
    "ssl_min_protocol_version",
    "proxy_protocol_networks",
    "work_dir",
    "delegate_ip",
];

/// Passed parameters with a path that begins at the directory of their file.
const PATHS: [&str; 9] = [
    "ssl_key",
    "ssl_cert",
    "ssl_ca_cert",
    "ssl_ca_cert_dir",
    "ssl_crl_file",
    "ssl_dh_params_file",
    "mqtt_tls_ca_file",
    "mqtt_tls_cert_file",
    "mqtt_tls_key_file",
];

fn is_of_service(param: &Param) -> bool {
    param.group == Group::Tls || OF_SERVICE.contains(&param.name)
}

/// True if the value of the main file applies unless the file of the cluster has one.
fn is_passed_as_default(param: &Param) -> bool {
    matches!(param.group, Group::Profile | Group::Log | Group::Traces | Group::Mqtt)
        || ["pcp_port", "rest_api_port", "rest_api_exporter_metrics"].contains(&param.name)
}

/// True if the further clusters get the value of this parameter from the main file.
pub fn is_passed_to_clusters(name: &str) -> bool {
    show::find(name).is_some_and(|(param, _)| is_of_service(param) || is_passed_as_default(param))
}

/// Checks the value of `database_clusterN`.
pub(super) fn check_cluster_name(name: &str) -> Result<String, String> {
    let is_allowed =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'_' | b'-');
    if name.len() <= MAX_NAME && name.bytes().all(is_allowed) {
        Ok(name.to_owned())
    } else {
        Err(format!("the name of a cluster has up to {MAX_NAME} of the characters a to z, 0 to 9, _ and -"))
    }
}

impl Config {
    /// Returns the cluster of a row in the table of databases.
    pub fn cluster_of_row(&self, row: usize) -> &str {
        match self.database_cluster.get(row).as_str() {
            "" => MAIN_CLUSTER,
            name => name,
        }
    }

    /// Returns the cluster for the name that a client asks for. The main cluster refuses the names without a row.
    pub fn cluster_of(&self, database: &str) -> &str {
        self.find_in_all_clusters(database).map_or(MAIN_CLUSTER, |row| self.cluster_of_row(row))
    }

    /// True if the servers of this configuration have the database of a row.
    pub fn is_own_row(&self, row: usize) -> bool {
        self.cluster_of_row(row) == self.cluster.as_deref().unwrap_or(MAIN_CLUSTER)
    }

    /// Returns the names in the table of databases, each with its cluster.
    pub fn names_with_clusters(&self) -> BTreeSet<(String, String)> {
        self.database_name
            .own_values()
            .map(|(row, name)| (name.clone(), self.cluster_of_row(row).to_owned()))
            .collect()
    }

    /// Returns the clusters that have files of their own.
    pub fn further_clusters(&self) -> BTreeSet<&str> {
        self.database_cluster
            .ids()
            .map(|row| self.cluster_of_row(row))
            .filter(|name| *name != MAIN_CLUSTER)
            .collect()
    }

    /// Returns the clusters that operators see, `main` first. Empty unless this is a main file with further clusters.
    pub fn listed_clusters(&self) -> Vec<String> {
        if !self.has_gateway() {
            return Vec::new();
        }
        let mut names: Vec<String> = self.further_clusters().into_iter().map(str::to_owned).collect();
        if !names.is_empty() && !self.is_only_gateway() {
            names.insert(0, MAIN_CLUSTER.to_owned());
        }
        names
    }

    /// Returns the names in the table of databases that lead to a cluster.
    pub fn databases_of(&self, cluster: &str) -> Vec<String> {
        self.names_with_clusters().into_iter().filter(|(_, it)| it == cluster).map(|(name, _)| name).collect()
    }

    /// Returns the number of clusters among which the processors and the memory are divided.
    pub fn cluster_count(&self) -> usize {
        if self.cluster.is_none() {
            return 1;
        }
        let clusters: BTreeSet<&str> = self.database_name.ids().map(|row| self.cluster_of_row(row)).collect();
        clusters.len().max(1)
    }

    /// True if the service has several clusters, or gets them with its next start.
    pub fn has_clusters(&self) -> bool {
        self.cluster.is_some() || !self.further_clusters().is_empty()
    }

    /// True for the main file of a service with several clusters.
    pub fn has_gateway(&self) -> bool {
        self.cluster.as_deref() == Some(MAIN_CLUSTER)
    }

    /// True for a main file without servers of its own.
    pub fn is_only_gateway(&self) -> bool {
        self.has_gateway() && self.backend_hostname.ids().next().is_none() && !self.has_external_manager()
    }

    /// True for the file of a cluster other than `main`.
    pub fn is_further_cluster(&self) -> bool {
        self.cluster.is_some() && !self.has_gateway()
    }

    /// Returns the configuration file of a further cluster. Its other files are next to it.
    pub fn cluster_file(&self, cluster: &str) -> PathBuf {
        self.path("clusters").join(cluster).join("pgbalancer.conf")
    }

    /// Returns the private directory of a service with this main file.
    pub fn inbox_directory(&self) -> PathBuf {
        self.path(&self.pid_file_name).with_extension("clusters")
    }

    /// Loads the file of a further cluster, as a service with this main file would.
    ///
    /// # Errors
    /// The file cannot be read, or is invalid.
    pub fn load_cluster(&self, cluster: &str) -> Result<Loaded, InvalidConfig> {
        let directory =
            Inboxes::get().map_or_else(|| self.inbox_directory(), |inboxes| inboxes.directory.clone());
        load::load_with(&self.cluster_file(cluster), Some(&MainSettings::new(self, cluster, &directory)))
    }

    /// Takes the current table of databases in a further cluster. A name must leave it even if its own file is faulty or gone.
    pub fn follow_main_table(&mut self) {
        // The reload that follows reports an error.
        let Ok(Some(main)) = MainSettings::of_process() else { return };
        main.replace_table(self);
    }

    /// Returns the value of a parameter with an absolute path.
    fn absolute_value(&self, param: &Param) -> Value {
        match (param.field)(self).get(None) {
            Value::Text(name) if PATHS.contains(&param.name) && !name.is_empty() => {
                Value::Text(self.path(&name).display().to_string())
            }
            value => value,
        }
    }
}

/// Returns the main file and the name of the cluster, if `path` is `clusters/NAME/pgbalancer.conf` beside a main file.
pub fn find_main_file(path: &Path) -> Option<(PathBuf, String)> {
    let path = std::path::absolute(path).ok()?;
    let name = check_cluster_name(path.parent()?.file_name()?.to_str()?).ok()?;
    if name == MAIN_CLUSTER || !path.ends_with(format!("clusters/{name}/pgbalancer.conf")) {
        return None;
    }
    let directory = path.ancestors().nth(3)?;
    // Tools run commands of the file, and anyone could have put one into a public directory.
    if base::sys::state_file::is_open_to_all(&directory.metadata().ok()?) {
        return None;
    }
    let candidates = ["pgbalancer.conf", "pgpool.conf"].map(|file| directory.join(file));
    Some((candidates.into_iter().find(|file| file.exists())?, name))
}

/// Loads a file for a check. The file of a further cluster gets the settings of its main file.
///
/// # Errors
/// One of these files cannot be read, or is invalid.
pub fn load_with_main_file(path: &Path) -> Result<Loaded, InvalidConfig> {
    match find_main_file(path) {
        Some((main, name)) if Inboxes::get().is_none() => load::load(&main)?.config.load_cluster(&name),
        _ => load::load(path),
    }
}

/// The settings that a further cluster gets from the main file.
#[derive(Serialize, Deserialize)]
pub struct MainSettings {
    cluster: String,
    /// Names and values, as in a file. A version skips those that it does not know.
    values: Vec<(String, String)>,
}

impl MainSettings {
    /// Derives the settings of a cluster. `directory`: the private directory of the service.
    pub fn new(main: &Config, cluster: &str, directory: &Path) -> MainSettings {
        let derived = Config {
            pid_file_name: ClusterFile::Pid.path(directory, cluster).display().to_string(),
            work_dir: main.path(&main.work_dir).join("clusters").join(cluster).display().to_string(),
            log_directory: format!("{}/{cluster}", main.log_directory),
            mqtt_topic_prefix: format!("{}/clusters/{cluster}", main.mqtt_topic_prefix),
            mqtt_client_id: format!("{}-{cluster}", main.mqtt_client_id),
            // The address of the service can follow only one watchdog.
            delegate_ip: String::new(),
            ..main.clone()
        };
        let mut values = Vec::new();
        for param in PARAMETERS.iter().filter(|param| is_of_service(param) || is_passed_as_default(param)) {
            values
                .push((param.name.to_owned(), param.spec.kind.format_plain(&derived.absolute_value(param))));
        }
        for param in of_group(Group::Databases) {
            let field = (param.field)(main);
            // A cluster with the row `*` must know which names the others have.
            let is_for_all = matches!(param.name, "database_name" | "database_cluster");
            for row in
                field.ids().into_iter().filter(|row| is_for_all || main.cluster_of_row(*row) == cluster)
            {
                values.push((param.name_of(Some(row)), param.spec.kind.format_plain(&field.get(Some(row)))));
            }
        }
        MainSettings { cluster: cluster.to_owned(), values }
    }

    /// Reads the settings if this process belongs to a further cluster.
    pub(super) fn of_process() -> Result<Option<MainSettings>, ConfigError> {
        let Some(inboxes) = Inboxes::get().filter(|inboxes| inboxes.cluster != MAIN_CLUSTER) else {
            return Ok(None);
        };
        let path = inboxes.path(&inboxes.cluster, ClusterFile::Settings);
        let read = || base::stored::from_json(&std::fs::read(&path)?);
        read().map(Some).map_err(|error| unreadable(&path, &error))
    }

    fn values(&self) -> impl Iterator<Item = (&'static Param, Option<usize>, Value)> {
        self.values.iter().filter_map(|(name, text)| {
            let (param, row) = show::find(name)?;
            Some((param, row, param.spec.kind.parse(text).ok()?))
        })
    }

    fn replace_table(&self, config: &mut Config) {
        for param in of_group(Group::Databases) {
            let field = (param.field_mut)(config);
            for row in field.ids() {
                field.set(Some(row), None);
            }
        }
        for (param, row, value) in self.values().filter(|(_, row, _)| row.is_some()) {
            (param.field_mut)(config).set(row, Some(value));
        }
    }

    /// Adds the settings to those of the cluster's own file, before the defaults of the profile.
    pub(super) fn apply(&self, builder: &mut ConfigBuilder) {
        builder.config.cluster = Some(self.cluster.clone());
        for param in of_group(Group::Databases) {
            for row in (param.field)(&builder.config).ids() {
                let text =
                    format!("{}: the table of databases belongs in the main file", param.name_of(Some(row)));
                builder
                    .errors
                    .push(ConfigError { place: builder.place_of(param.name, Some(row)).cloned(), text });
            }
        }
        self.replace_table(&mut builder.config);
        for (param, _, value) in self.values().filter(|(_, row, _)| row.is_none()) {
            let has_other_value =
                builder.place(param.name).is_some() && builder.config.absolute_value(param) != value;
            if has_other_value {
                if is_passed_as_default(param) {
                    continue;
                }
                report_other_value(builder, param);
            }
            builder.inherit(param, value);
        }
    }
}

fn report_other_value(builder: &mut ConfigBuilder, param: &'static Param) {
    let name = param.name;
    let place = builder.place(name).cloned();
    let is_restriction = match name {
        "listen_addresses" => builder.config.listen_addresses != ["*"],
        _ => (param.field)(&builder.config).get(None) != param.spec.kind.default_value(),
    };
    if NEVER_IGNORED.contains(&name) && is_restriction {
        let text =
            format!("{name} cannot differ between the clusters of a service: set it only in the main file");
        builder.errors.push(ConfigError { place, text });
    } else {
        builder
            .notes
            .push(Note { place, text: format!("{name} is ignored: the main file sets it for all clusters") });
    }
}

/// Leaves PCP and the REST API of a further cluster without sockets, unless its file gives them ports of their own.
pub(super) fn close_shared_ports(builder: &mut ConfigBuilder) {
    let has_pcp_port = !builder.is_inherited("pcp_port");
    let has_rest_port = !builder.is_inherited("rest_api_port") && builder.config.rest_api_enabled;
    let config = &mut builder.config;
    if !has_pcp_port {
        config.pcp_listen_addresses.clear();
        config.pcp_socket_dir.clear();
    }
    config.rest_api_enabled = has_rest_port;
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAIN: &str = "profile = recommended\nport = 6432\nssl_ca_cert = 'ca.crt'\nlog_connections = on\ntotal_memory_limit = 1GB
        database_name0 = shop\ndatabase_user0 = app\ndatabase_password0 = secret
        database_name1 = '*'\ndatabase_cluster1 = rest\ndatabase_pool_size1 = 3";

    fn load(own: &str) -> Result<Loaded, InvalidConfig> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("main.conf");
        std::fs::write(&path, MAIN).unwrap();
        let main = load::load(&path).unwrap().config;
        assert_eq!([main.cluster_of("shop"), main.cluster_of("other")], ["main", "rest"]);
        std::fs::create_dir_all(directory.path().join("clusters/rest")).unwrap();
        std::fs::write(main.cluster_file("rest"), own).unwrap();
        main.load_cluster("rest")
    }

    #[test]
    fn cluster_gets_its_own_rows_and_its_share_of_the_host() {
        let config = load("port = 7000\nlog_connections = off").unwrap().config;
        assert_eq!([config.find_database("shop"), config.find_database("other")], [None, Some(1)]);
        assert_eq!(config.database_password.get(0), "");
        assert_eq!(config.for_database("other").default_pool_size, 3);
        assert_eq!(config.port, 6432);
        assert_eq!(config.total_memory(), 512 << 20);
        assert!(!config.log_connections && !config.has_pcp() && !config.rest_api_enabled);
        assert!(load("pcp_port = 7001").unwrap().config.has_pcp());
    }

    #[test]
    fn setting_that_cannot_work_in_a_cluster_is_refused() {
        for name in ["ssl_ca_cert", "listen_addresses", "database_name5", "delegate_ip", "work_dir"] {
            let errors = load(&format!("{name} = 'ca.crt'")).unwrap_err().errors;
            assert!(errors[0].text.starts_with(name) && errors[0].place.is_some(), "{errors:?}");
        }
    }
}
