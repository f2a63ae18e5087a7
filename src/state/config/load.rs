//! Loads a `Config`: has `lines.rs` read the files, interprets names and values, then checks the whole.
//! Reports all errors at once. `parse_text` reads files only through the function that it is given.

use std::io;
use std::path::{Path, PathBuf};

use super::clusters::{self, MAIN_CLUSTER, MainSettings};
use super::legacy_mode::OldMode;
use super::lexer::{self, Quoting};
use super::lines::{Mistake, Read, Setting, TAKEN_AS_ON, error_at, read_lines, unreadable};
use super::names::{self, Meaning, Naming, UnknownName};
use super::param::Param;
use super::table::{self, Config};
use super::value::Value;
use super::written::{Places, Written};
use super::{ConfigError, FilePosition, InvalidConfig, Note, Profile, check, discovered};
use base::sys::command_user::read_config;

/// A valid configuration, with the warnings about its files.
#[derive(Debug)]
pub struct Loaded {
    pub config: Config,
    /// Warnings.
    pub notes: Vec<Note>,
    /// The lines whose doubled quotes version 1.4 has kept. They are correct, so only `-t` names them.
    pub doubled_quotes: Vec<Note>,
    /// True if the files set `pool_passwd`.
    pub names_pool_passwd: bool,
    /// The values of the files, and their lines.
    pub(super) written: Written,
    /// The lines with unknown names, which only a file without the recommended profile may have.
    pub(super) unknown_names: Vec<Note>,
    /// Rules by which the names in the files were interpreted.
    pub(super) naming: Naming,
    /// True if the clustering mode comes from parameters of older versions.
    pub(super) old_mode: bool,
    /// True if a file with current names would need pgpool_node_id, which does not exist.
    pub(super) needs_node_id: bool,
    /// Lines with older defaults that a migrated file must set explicitly.
    pub(super) old_defaults: Vec<String>,
}

/// Loads the configuration file. If it does not exist, all parameters have their defaults, with a warning.
///
/// # Errors
/// The file exists but cannot be read, or the configuration is invalid.
pub fn load(path: &Path) -> Result<Loaded, InvalidConfig> {
    load_with(path, MainSettings::of_process()?.as_ref())
}

/// Like [`load`]. With `main`, the file is that of a further cluster, and must exist.
pub(super) fn load_with(path: &Path, main: Option<&MainSettings>) -> Result<Loaded, InvalidConfig> {
    match read_config(path) {
        Ok(text) => {
            let mut loaded = parse(&text, path, &read_config, main)?;
            let note = discovered::apply(&mut loaded.config);
            loaded.notes.extend(note);
            Ok(loaded)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound && main.is_none() => {
            let mut loaded = parse("", path, &read_config, None)?;
            let text = format!(
                "could not open configuration file: \"{}\": using default configuration parameter values",
                path.display()
            );
            loaded.notes.push(Note { place: None, text });
            Ok(loaded)
        }
        Err(error) => Err(unreadable(path, &error).into()),
    }
}

/// As [`parse_text`], with the paths that apply on this host.
pub(super) fn parse(
    text: &str,
    path: &Path,
    read: Read<'_>,
    main: Option<&MainSettings>,
) -> Result<Loaded, InvalidConfig> {
    let mut loaded = build(text, path, read, main).map_err(|mut invalid| {
        if let Some(name) = &mut invalid.pid_file_name {
            relocate_default_pid_file(name);
        }
        invalid
    })?;
    relocate_default_pid_file(&mut loaded.config.pid_file_name);
    // Daemons change their working directory.
    if let Ok(base) = std::path::absolute(&loaded.config.base_dir) {
        loaded.config.base_dir = base;
    }
    Ok(loaded)
}

/// Packages create the directory of the default pid file. Without it, the file is next to the configuration.
fn relocate_default_pid_file(name: &mut String) {
    if *name == Config::default().pid_file_name && !Path::new(name).parent().is_some_and(Path::exists) {
        *name = "pgpool.pid".to_owned();
    }
}

/// Parses the configuration `text` of `file`. Other files are read only through `read`: included ones, and
/// `pgpool_node_id` next to `file`.
///
/// # Errors
/// The configuration is invalid, or an included file cannot be read.
pub fn parse_text(text: &str, file: &Path, read: Read<'_>) -> Result<Loaded, InvalidConfig> {
    build(text, file, read, None)
}

fn build(
    text: &str,
    file: &Path,
    read: Read<'_>,
    main: Option<&MainSettings>,
) -> Result<Loaded, InvalidConfig> {
    let lines = read_lines(text, file, read);
    let base_dir = match file.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent.to_owned(),
        _ => PathBuf::from("."),
    };
    let own = read_member_number(&base_dir, read);
    let own_member = own.clone().ok().flatten().unwrap_or(0);
    let config = Config { base_dir, own_member, ..Config::default() };
    let names = lines.settings.iter().map(|one| one.name.as_str());
    let naming = Naming::new(names, own_member);
    let mut builder = ConfigBuilder {
        config,
        places: Places::new(),
        inherited: Vec::new(),
        unknown_names: Vec::new(),
        mistakes: lines.mistakes,
        notes: lines.notes,
        errors: lines.errors,
        old_names_identify_member: false,
        old_mode: false,
        old_defaults: Vec::new(),
    };
    builder.apply_settings(&lines.settings, &naming);
    if let Some(main) = main {
        main.apply(&mut builder);
    } else if !builder.config.further_clusters().is_empty() {
        builder.config.cluster = Some(MAIN_CLUSTER.to_owned());
    }
    let unknown_names = builder.report_unknown_names();
    builder.report_mistakes();
    let doubled_quotes = builder.check_doubled_quotes(&lines.settings);
    builder.apply_old_watchdog_defaults(own_member);
    if file.starts_with(DEBIAN_CONFIG_DIR) {
        builder.apply_debian_defaults();
    }
    let written = Written {
        config: builder.config,
        places: builder.places.clone(),
        inherited: builder.inherited.clone(),
    };
    builder.config = written.complete();
    if main.is_some() {
        clusters::close_shared_ports(&mut builder);
    }
    let needs_node_id = builder.old_names_identify_member && own == Ok(None);
    check::check_all(&mut builder, own);
    let names_pool_passwd = builder.place("pool_passwd").is_some();
    let ConfigBuilder { config, notes, errors, old_mode, old_defaults, .. } = builder;
    if errors.is_empty() {
        Ok(Loaded {
            config,
            notes,
            doubled_quotes,
            names_pool_passwd,
            written,
            unknown_names,
            naming,
            old_mode,
            needs_node_id,
            old_defaults,
        })
    } else {
        // After an error in a line that decides about the pid file, the name that remains may belong to another instance.
        let is_in_doubt = lines.first_words.iter().any(|(place, word)| {
            errors.iter().any(|error| error.place.as_ref() == Some(place)) && names::may_move_pid_file(word)
        });
        let pid_file_name = (!is_in_doubt).then(|| config.pid_file_name.clone());
        Err(InvalidConfig { notes, errors, pid_file_name })
    }
}

/// Returns the number of this watchdog member, `None` if there is no file with it.
fn read_member_number(base: &Path, read: Read<'_>) -> Result<Option<usize>, String> {
    for name in ["pgpool_node_id", "pgbalancer_node_id"] {
        let path = base.join(name);
        let text = match read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(unreadable(&path, &error).text),
        };
        let number = text.trim().parse().ok().filter(|number| *number < base::types::MAX_NODES);
        return number.map(Some).ok_or_else(|| {
            format!("\"{}\" must hold one number from 0 to {}", path.display(), base::types::MAX_NODES - 1)
        });
    }
    Ok(None)
}

/// Interprets the settings.
pub(super) struct ConfigBuilder {
    pub(super) config: Config,
    places: Places,
    /// Parameters that have their values from the main file of the service, or from the package.
    inherited: Vec<&'static str>,
    /// Unknown names, which are reported as soon as the profile is known.
    unknown_names: Vec<(UnknownName, FilePosition)>,
    /// These also wait for the profile.
    mistakes: Vec<Mistake>,
    pub(super) notes: Vec<Note>,
    pub(super) errors: Vec<ConfigError>,
    /// True if old names, which need no number, identify this watchdog member.
    pub(super) old_names_identify_member: bool,
    /// True if the clustering mode comes from old names.
    old_mode: bool,
    old_defaults: Vec<String>,
}

/// Configuration directory of Debian's pgpool-II package, which is built with the defaults below.
const DEBIAN_CONFIG_DIR: &str = "/etc/pgpool2";
const DEBIAN_DEFAULTS: [(&str, &str); 6] = [
    ("unix_socket_directories", "/var/run/postgresql"),
    ("pcp_socket_dir", "/var/run/postgresql"),
    ("wd_ipc_socket_dir", "/var/run/postgresql"),
    ("pid_file_name", "/var/run/postgresql/pgpool.pid"),
    ("work_dir", "/var/log/postgresql"),
    // The package contains the tools of version 4.3.
    ("pcp_node_info_format", "4.3"),
];

impl ConfigBuilder {
    fn apply_settings(&mut self, settings: &[Setting], naming: &Naming) {
        let mut mode = OldMode::default();
        let has = |is_it: fn(&str) -> bool| settings.iter().any(|one| is_it(&one.name));
        // If members have numbers, only `wd_hostname` identifies this one.
        self.old_names_identify_member = has(|name| name.eq_ignore_ascii_case("wd_hostname"))
            || (has(names::is_old_member) && !has(names::is_numbered_member));
        for setting in settings {
            match naming.meaning(&setting.name) {
                Meaning::Param(param, id, note) => {
                    self.note(&setting.place, note);
                    self.set(param, id, setting);
                }
                Meaning::Mode(part) => {
                    if let Err(text) = mode.set(part, &setting.value) {
                        let text = format!("{}: {text}", setting.name);
                        self.errors.push(error_at(setting.place.clone(), text));
                    }
                    mode.place = Some(setting.place.clone());
                }
                Meaning::Obsolete(reason) => {
                    self.note(&setting.place, Some(names::obsolete_warning(&setting.name, reason)));
                }
                Meaning::Unknown(name) => self.unknown_names.push((name, setting.place.clone())),
                Meaning::Wrong(text) => self.errors.push(error_at(setting.place.clone(), text)),
            }
        }
        self.convert_old_mode(mode);
    }

    fn set(&mut self, param: &'static Param, id: Option<usize>, setting: &Setting) {
        let is_read_by_pgpool = setting.quoting != Quoting::None || lexer::is_word_of_pgpool(&setting.value);
        self.places.insert((param.name, id), setting.place.clone());
        match param.spec.kind.parse(&setting.value) {
            Ok(value) => (param.field_mut)(&mut self.config).set(id, Some(value)),
            // pgpool-II takes every other text as on, e.g. log_statement = 'all'.
            Err(text) if param.is_switch_of_pgpool() && is_read_by_pgpool => {
                let fault = format!("{}: {text}", setting.name);
                self.mistakes.push(Mistake { place: setting.place.clone(), fault, effect: TAKEN_AS_ON });
                (param.field_mut)(&mut self.config).set(id, Some(Value::Bool(true)));
            }
            Err(_) if param.spec.hidden => {
                self.errors.push(error_at(setting.place.clone(), format!("{}: wrong value", setting.name)));
            }
            Err(text) => {
                self.errors.push(error_at(setting.place.clone(), format!("{}: {text}", setting.name)))
            }
        }
    }

    fn note(&mut self, place: &FilePosition, text: Option<String>) {
        self.notes.extend(text.map(|text| Note { place: Some(place.clone()), text }));
    }

    /// Converts the three old parameters to `backend_clustering_mode`, unless that is set itself.
    fn convert_old_mode(&mut self, mode: OldMode) {
        let Some(place) = &mode.place else { return };
        if self.place("backend_clustering_mode").is_some() {
            let text =
                "the old parameters of the clustering mode are ignored: backend_clustering_mode is set";
            return self.note(&place.clone(), Some(text.to_owned()));
        }
        match mode.clustering_mode() {
            Ok(new) => {
                self.old_mode = true;
                let text = format!(
                    "parameters of older versions are taken as backend_clustering_mode = '{}'{}",
                    new.word(),
                    if mode.is_on() { "" } else { ": neither replication_mode nor master_slave_mode is on" },
                );
                self.note(&place.clone(), Some(text));
                self.config.backend_clustering_mode = new;
            }
            Err(text) => self.errors.push(error_at(place.clone(), text)),
        }
        let quorum = self.place("failover_when_quorum_exists").cloned();
        if mode.replication == Some(true)
            && let Some(place) = quorum
            && self.config.failover_when_quorum_exists
        {
            let text = "failover_when_quorum_exists cannot be on together with replication_mode";
            self.errors.push(error_at(place, text.to_owned()));
        }
    }

    /// Applies the defaults of the older watchdog names, which the current ones do not have.
    fn apply_old_watchdog_defaults(&mut self, own: usize) {
        if !self.old_names_identify_member || !self.config.use_watchdog {
            return;
        }
        let place = self.place("use_watchdog").cloned();
        let listens = self.config.wd_listen_port > 0;
        for (name, default) in [("wd_port", 9000), ("heartbeat_port", 9694)] {
            let Some(param) = table::find(name) else { continue };
            if self.places.contains_key(&(param.name, Some(own))) || (name == "wd_port" && listens) {
                continue;
            }
            (param.field_mut)(&mut self.config).set(Some(own), Some(Value::Int(default)));
            let name = param.name_of(Some(own));
            let text = format!("{name} is not set: using {default}, the default of older versions");
            self.notes.push(Note { place: place.clone(), text });
            self.old_defaults.push(format!("{name} = {default}  # the default of older versions"));
        }
    }

    /// Reports unknown names as errors with the recommended profile, as PostgreSQL does. pgpool-II ignores them, so a file that was
    /// written for it only gets warnings. Returns the errors that these would become.
    fn report_unknown_names(&mut self) -> Vec<Note> {
        let mut tolerated = Vec::new();
        for (name, place) in std::mem::take(&mut self.unknown_names) {
            if self.config.profile == Profile::Recommended || name.is_malformed() {
                self.errors.push(error_at(place, name.error()));
            } else {
                self.note(&place, Some(name.warning()));
                tolerated.push(Note { place: Some(place), text: name.error() });
            }
        }
        tolerated
    }

    fn report_mistakes(&mut self) {
        for Mistake { place, fault, effect } in std::mem::take(&mut self.mistakes) {
            if self.config.profile == Profile::Recommended {
                self.errors.push(error_at(place, fault));
            } else {
                self.note(&place, Some(format!("{fault}; {effect}")));
            }
        }
    }

    /// Returns a note for each value with a doubled quote. Without the recommended profile that is an error, as in pgpool-II.
    fn check_doubled_quotes(&mut self, settings: &[Setting]) -> Vec<Note> {
        let mut notes = Vec::new();
        for Setting { name, place, .. } in settings.iter().filter(|one| one.quoting == Quoting::Doubled) {
            if self.config.profile == Profile::Recommended {
                let text = format!("{name}: a doubled quote stands for one quote; version 1.4 kept both");
                notes.push(Note { place: Some(place.clone()), text });
            } else {
                let text = format!(
                    "{name}: a doubled quote is a syntax error, as in pgpool-II: for a quote in a value, write E'it''s'"
                );
                self.errors.push(error_at(place.clone(), text));
            }
        }
        notes
    }

    fn apply_debian_defaults(&mut self) {
        for (name, default) in DEBIAN_DEFAULTS {
            let Some(param) = table::find(name).filter(|param| !self.is_set(param.name)) else { continue };
            let Ok(value) = param.spec.kind.parse(default) else { continue };
            self.inherit(param, value);
            let default = lexer::quote(default);
            self.old_defaults.push(format!("{name} = {default}  # the default of Debian's pgpool-II"));
        }
    }

    /// Sets a value that has no line in these files, and that the profile must not replace.
    pub(super) fn inherit(&mut self, param: &'static Param, value: Value) {
        (param.field_mut)(&mut self.config).set(None, Some(value));
        self.inherited.push(param.name);
    }

    pub(super) fn is_inherited(&self, name: &'static str) -> bool {
        self.inherited.contains(&name)
    }

    fn is_set(&self, name: &'static str) -> bool {
        self.place(name).is_some() || self.is_inherited(name)
    }

    /// Returns where a parameter was set last.
    pub(super) fn place(&self, name: &'static str) -> Option<&FilePosition> {
        self.place_of(name, None)
    }

    /// Returns where the parameter of a node was set last.
    pub(super) fn place_of(&self, name: &'static str, id: Option<usize>) -> Option<&FilePosition> {
        self.places.get(&(name, id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn debian_config_uses_debian_directories() {
        let places = |file: &str| {
            let read = read_from(&[]);
            let config = parse_text("logdir = '/srv'", Path::new(file), &read).unwrap().config;
            (config.unix_socket_directories, config.pid_file_name, config.work_dir)
        };
        let sockets = "/var/run/postgresql";
        let pid_file = "/var/run/postgresql/pgpool.pid";
        let debians = (vec![sockets.to_owned()], pid_file.to_owned(), "/srv".to_owned());
        assert_eq!(places("/etc/pgpool2/pgpool.conf"), debians);
        assert_ne!(places("/etc/pgpool2.conf"), debians);
    }

    /// Returns a function that reads from the given files.
    fn read_from<'a>(files: &'a [(&'a str, &'a str)]) -> impl Fn(&Path) -> io::Result<String> + 'a {
        |path| {
            let found = files.iter().find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| (*text).to_owned()).ok_or_else(|| io::ErrorKind::NotFound.into())
        }
    }

    fn parse_with(text: &str, files: &[(&str, &str)]) -> Result<Loaded, InvalidConfig> {
        parse_text(text, Path::new("/etc/x/p.conf"), &read_from(files))
    }

    fn loaded(text: &str) -> Loaded {
        parse_with(text, &[]).unwrap()
    }

    fn notes(loaded: &Loaded) -> Vec<String> {
        loaded.notes.iter().map(ToString::to_string).collect()
    }

    fn errors(text: &str, files: &[(&str, &str)]) -> Vec<String> {
        parse_with(text, files).unwrap_err().errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn etcd_credentials_without_https_are_reported() {
        for name in ["wd_etcd_addresses", "backend_discovery = etcd\nbackend_discovery_addresses"] {
            let addresses = format!("{name} = 'https://a/lock, b'");
            assert!(errors(&format!("{addresses}\netcd_ca_file = ca"), &[])[0].contains("needs https://"));
            let with_password = loaded(&format!("{addresses}\netcd_user = a\netcd_password = b"));
            assert!(notes(&with_password)[0].contains("in clear"));
        }
    }

    #[test]
    fn certificate_for_patroni_needs_its_key_and_https() {
        let lines =
            "backend_discovery = patroni\nbackend_discovery_cert_file = c\nbackend_discovery_addresses =";
        assert!(errors(&format!("{lines} 'https://a'"), &[])[0].contains("must be set together"));
        assert!(
            errors(&format!("{lines} a\nbackend_discovery_key_file = k"), &[])[0].contains("needs https://")
        );
    }

    #[test]
    fn invalid_mqtt_parameters_are_rejected() {
        for (lines, says) in [
            ("mqtt_broker = 'http://b'", "is not mqtt"),
            ("mqtt_topic_prefix = 'a/#'", "is not a topic prefix"),
            ("mqtt_topic_prefix = ''", "is not a topic prefix"),
            ("mqtt_client_id = ''", "must not be empty"),
            ("mqtt_version = '4.0'", "3.1.1"),
            ("mqtt_enabled = on\nmqtt_password = 'x'", "needs mqtt_username"),
            ("mqtt_enabled = on\nmqtt_tls_cert_file = 'x'", "must be set together"),
        ] {
            let errors = errors(lines, &[]);
            assert!(errors.len() == 1 && errors[0].contains(says), "{lines}: {errors:?}");
        }
        for good in [
            "memory_cache_enabled = on\nmemqcache_method = memcached",
            "mqtt_password = 'x'",
            "mqtt_enabled = on\nmqtt_version = 5\nmqtt_password = 'x'",
            "enable_mqtt = on\nmqtt_broker_address = 'mqtts://b:1'\nmqtt_publish_connection = off",
        ] {
            assert_eq!(parse_with(good, &[]).map(drop).map_err(|wrong| wrong.errors), Ok(()), "{good}");
        }
    }

    /// Sample from the README; some names are older than pgpool-II 4.2.
    const README: &str = "\
# Connection settings
listen_addresses = '*'
port = 5432
socket_dir = '/tmp'
pcp_listen_addresses = '*'
pcp_port = 9898
# Backend PostgreSQL servers
backend_hostname0 = 'localhost'
backend_port0 = 5433
backend_weight0 = 1
backend_data_directory0 = '/usr/local/pgsql/data1'
backend_flag0 = 'ALLOW_TO_FAILOVER'
backend_hostname1 = 'localhost'
backend_port1 = 5434
backend_weight1 = 1
backend_data_directory1 = '/usr/local/pgsql/data2'
backend_flag1 = 'ALLOW_TO_FAILOVER'
# Connection pooling
num_init_children = 32
max_pool = 4
child_life_time = 300
child_max_connections = 0
connection_cache = on
reset_query_list = 'ABORT; DISCARD ALL'
# Load balancing
load_balance_mode = on
ignore_leading_white_space = on
# Health checking
health_check_period = 30
health_check_timeout = 20
health_check_user = 'postgres'
health_check_password = 'postgres'
health_check_database = 'postgres'
health_check_max_retries = 3
# Failover and failback
failover_on_backend_error = off
detach_false_primary = on
# Watchdog
use_watchdog = on
wd_hostname = 'localhost'
wd_port = 9000
# AI Load Balancing (NEW)
ai_load_balancing = on
ai_learning_rate = 0.01
ai_exploration_rate = 0.1
ai_health_weight = 0.4
ai_response_time_weight = 0.3
ai_load_weight = 0.3
# REST API Server (NEW)
rest_api_enabled = on
rest_api_port = 8080
rest_api_jwt_secret = 'your-secret-key-here'
rest_api_jwt_expiry = 3600
# MQTT Event Publishing (NEW)
mqtt_enabled = on
mqtt_broker = 'localhost'
mqtt_port = 1883
mqtt_client_id = 'pgbalancer'
mqtt_topic_prefix = 'pgbalancer'
";

    #[test]
    fn readme_sample_loads() {
        let loaded = loaded(README);
        assert_eq!(
            notes(&loaded),
            [
                "/etc/x/p.conf:4: socket_dir is an old name: taken as unix_socket_directories",
                "/etc/x/p.conf:40: wd_hostname is an old name: taken as hostname0",
                "/etc/x/p.conf:41: wd_port is an old name: taken as wd_port0",
                "/etc/x/p.conf:39: heartbeat_port0 is not set: using 9694, the default of older versions",
            ]
        );
        let config = loaded.config;
        assert_eq!((config.port, config.listen_addresses.as_slice()), (5432, &["*".to_owned()][..]));
        assert_eq!(config.reset_query_list, ["ABORT", "DISCARD ALL"]);
        assert_eq!((config.hostname.get(0).as_str(), *config.wd_port.get(0)), ("localhost", 9000));
        assert_eq!(*config.health_check_period.get(7), Some(std::time::Duration::from_secs(30)));
        assert!(config.rest_api_enabled && !config.failover_on_backend_error);
        let backends = config.backends();
        assert_eq!(backends.iter().map(|backend| backend.port).collect::<Vec<_>>(), [5433, 5434]);
        assert_eq!(config.path("pool_passwd"), Path::new("/etc/x/pool_passwd"));
        assert_eq!(config.path("/run/x.pid"), Path::new("/run/x.pid"));
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        let text = "port = x\n\
            rest_api_enabled = ai\n\
            Health_Check_Period1 = 5parsecs\n\
            log_min_messages = loud # why not\n\
            backend_flag0 = 'ALLOW_TO_FAILOVER|DISALLOW_TO_FAILOVER'\n\
            write_function_list = 'a('\n\
            log_destination = 'paper'\n\
            include\n\
            ai_load_weight = 2\n\
            backend_port = 5432\n";
        assert_eq!(
            errors(text, &[]),
            [
                "/etc/x/p.conf:8: include has no value",
                "/etc/x/p.conf:1: port: \"x\" is not a whole number",
                "/etc/x/p.conf:2: rest_api_enabled: \"ai\" is not a boolean: use on or off",
                "/etc/x/p.conf:3: Health_Check_Period1: \"5parsecs\" has an unknown unit: use us, ms, s, min, h, d",
                "/etc/x/p.conf:4: log_min_messages: \"loud\" is not one of debug5, debug4, debug3, debug2, debug1, \
                 info, notice, warning, error, log, fatal, panic",
                "/etc/x/p.conf:5: backend_flag0: ALLOW_TO_FAILOVER and DISALLOW_TO_FAILOVER exclude each other",
                "/etc/x/p.conf:6: write_function_list: \"a(\" is not a valid regular expression: unclosed group",
                "/etc/x/p.conf:7: log_destination: \"paper\" is not stderr, syslog or both, separated by a comma",
                "/etc/x/p.conf:9: ai_load_weight: \"2\" is outside of the range 0 to 1",
                "/etc/x/p.conf:10: backend_port needs a number, as in backend_port0",
            ]
        );
    }

    #[test]
    fn last_value_wins_and_unknown_names_are_reported() {
        let loaded = loaded("port = 5000\nPORT = 5001\nlisten_adresses = '*'\nfrobnicate = 1\n");
        assert_eq!(loaded.config.port, 5001);
        assert_eq!(
            notes(&loaded),
            [
                "/etc/x/p.conf:3: unknown parameter listen_adresses is ignored: did you mean listen_addresses?",
                "/etc/x/p.conf:4: unknown parameter frobnicate is ignored",
            ]
        );
    }

    #[test]
    fn unknown_names_are_errors_with_the_recommended_profile() {
        let text = "default_poolsize = 5\ninclude 'more.conf'\nenable_pool_hab\nprofile = recommended";
        assert_eq!(
            errors(text, &[("/etc/x/more.conf", "frobnicate = 1")]),
            [
                "/etc/x/p.conf:1: unknown parameter default_poolsize: did you mean default_pool_size?",
                "/etc/x/more.conf:1: unknown parameter frobnicate",
                "/etc/x/p.conf:3: unknown parameter enable_pool_hab: did you mean enable_pool_hba?",
            ]
        );
        // Names that were once valid are no typing errors.
        assert_eq!(loaded("profile = recommended\nprint_timestamp = on\nlogdir = /x").notes.len(), 2);
    }

    #[test]
    fn mistyped_values_are_refused_unless_pgpool_needs_them() {
        for (line, is_tolerated) in [
            ("log_statement = none", true),
            ("memory_cache_enabled = ‘off’", true),
            ("sr_check_user = “ann”", true),
            ("child_life_time = 5 min", true),
            ("log_hostname", true),
            ("failover_command =", true),
            ("memory_cache_enabled = off;", false),
            ("memory_cache_enabled: off", false),
            ("memory_cache_enabled = off!", false),
            ("memory-cache-enabled = off", false),
            ("child_life_time =", false),
            ("query_timeout = 5 min", false),
        ] {
            let is_first_line = |text: &String| text.starts_with("/etc/x/p.conf:1: ");
            assert!(
                errors(&format!("{line}\nprofile = recommended"), &[]).iter().all(is_first_line),
                "{line}"
            );
            let said = if is_tolerated { notes(&loaded(line)) } else { errors(line, &[]) };
            assert!(said.iter().any(is_first_line), "{line}: {said:?}");
        }
    }

    #[test]
    fn quotes_in_values_are_read_as_meant_or_refused() {
        let doubled = "reset_query_list = 'SET search_path = ''sales'''";
        assert!(errors(doubled, &[])[0].contains("write E'it''s'"));
        // `--migrate` of version 1.4 has written the last form.
        for (line, is_named) in [
            (doubled, true),
            ("reset_query_list = E'SET search_path = ''sales'''", false),
            ("reset_query_list = \"SET search_path = 'sales'\"", false),
        ] {
            let loaded = loaded(&format!("{line}\nprofile = recommended"));
            assert_eq!(loaded.config.reset_query_list, ["SET search_path = 'sales'"]);
            assert_eq!(
                (loaded.notes.len(), loaded.doubled_quotes.len()),
                (0, usize::from(is_named)),
                "{line}"
            );
        }
    }

    #[test]
    fn files_include_files() {
        let files = [
            ("/etc/x/more/a.conf", "max_pool = 1\ninclude 'b.conf'\nport = x"),
            ("/etc/x/more/b.conf", "max_pool = 2"),
        ];
        assert_eq!(
            errors("include 'more/a.conf'\ninclude 'c.conf'", &files),
            [
                "/etc/x/p.conf:2: cannot read \"/etc/x/c.conf\": entity not found",
                "/etc/x/more/a.conf:3: port: \"x\" is not a whole number",
            ]
        );
        let loaded = parse_with("max_pool = 9\ninclude = more/b.conf", &files).unwrap();
        assert_eq!(loaded.config.max_pool, 2);
    }

    #[test]
    fn recursive_include_is_rejected() {
        let text = "include 'p.conf'\ninclude './p.conf'\n";
        let errors = errors(text, &[("/etc/x/p.conf", text)]);
        assert_eq!(errors, ["/etc/x/p.conf:1: files include each other more than 10 levels"]);
    }

    #[test]
    fn names_of_older_versions_take_effect() {
        let text = "delegate_IP = '10.0.0.9'\nlogdir = /var/log\nfail_over_on_backend_error = off\n\
            black_function_list = 'nextval, setval'\nwhite_function_list = 'get_.*'\n\
            black_query_pattern_list = 'a;b'\nfollow_master_command = 'x'\n\
            black_memqcache_table_list = 't'\nwhite_memqcache_table_list = 'u'\nrelcache_query_target = master\n\
            other_pgpool_hostname0 = 'b'\nother_pgpool_port0 = 9999\nother_wd_port0 = 9000\n\
            heartbeat_destination0 = 'b'\nheartbeat_destination_port0 = 9694\nheartbeat_device0 = 'eth0'\n";
        let loaded = loaded(text);
        assert_eq!(loaded.notes.len(), 15);
        let config = loaded.config;
        assert_eq!((config.delegate_ip.as_str(), config.work_dir.as_str()), ("10.0.0.9", "/var/log"));
        assert!(!config.failover_on_backend_error);
        assert_eq!(config.write_function_list, ["nextval", "setval"]);
        assert_eq!(config.primary_routing_query_pattern_list, ["a", "b"]);
        assert_eq!((config.hostname.get(1).as_str(), *config.wd_port.get(1)), ("b", 9000));
        assert_eq!(config.heartbeat_hostname.get(1), "b");
        assert_eq!(config.heartbeat_device.get(1), "eth0");
        assert!(!config.heartbeat_device.is_set(0));
    }

    #[test]
    fn member_number_is_read_from_its_file() {
        let text = "use_watchdog = on\nwd_hostname = 'me'\nwd_port = 9000\nother_pgpool_hostname0 = 'b'\n";
        let loaded = parse_with(text, &[("/etc/x/pgpool_node_id", "1\n")]).unwrap();
        assert_eq!(
            (loaded.config.hostname.get(0).as_str(), loaded.config.hostname.get(1).as_str()),
            ("b", "me")
        );
        let bad = errors(text, &[("/etc/x/pgpool_node_id", "one")]);
        assert_eq!(bad, ["/etc/x/p.conf:1: \"/etc/x/pgpool_node_id\" must hold one number from 0 to 127"]);
        // A single old name among current ones does not identify this member.
        let mixed = "use_watchdog = on\nhostname0 = 'a'\nhostname1 = 'b'\nwd_port = 9000\nwd_port1 = 9000\n";
        assert!(errors(mixed, &[])[0].contains("use_watchdog needs this member's number"));
        // Without settings for this member the old defaults apply.
        for text in ["wd_port = 9002\n", ""] {
            let text = format!("use_watchdog = on\nother_pgpool_hostname0 = 'b'\n{text}");
            let loaded = parse_with(&text, &[]).unwrap();
            let port = if text.contains("wd_port") { 9002 } else { 9000 };
            assert_eq!(*loaded.config.wd_port.get(0), port);
            assert_eq!((*loaded.config.heartbeat_port.get(0), loaded.needs_node_id), (9694, true));
            assert!(notes(&loaded).iter().any(|note| note.contains("heartbeat_port0 is not set: using")));
        }
        let new = "use_watchdog = on\nhostname0 = 'a'\nhostname1 = 'b'\nwd_port0 = 9000\nwd_port1 = 9000\n";
        let bad = errors(new, &[]);
        assert_eq!(
            bad,
            ["/etc/x/p.conf:1: use_watchdog needs this member's number in \"/etc/x/pgpool_node_id\""]
        );
        let bad = errors("use_watchdog = on\nhostname0 = 'a'", &[]);
        assert_eq!(bad, ["/etc/x/p.conf:1: use_watchdog needs wd_port0, the port of this member"]);
    }

    #[test]
    fn old_clustering_mode_parameters_are_converted() {
        use crate::config::ClusteringMode::*;
        for (text, mode) in [
            ("", StreamingReplication),
            ("replication_mode = off", Raw),
            ("master_slave_sub_mode = stream", Raw),
            ("replication_mode = on", NativeReplication),
            ("master_slave_mode = on", StreamingReplication),
            ("master_slave_mode = on\nmaster_slave_sub_mode = 'logical'", LogicalReplication),
            ("master_slave_sub_mode = SLONY\nmaster_slave_mode = on", Slony),
            ("master_slave_mode = off\nreplication_mode = off", Raw),
            ("master_slave_mode = off\nbackend_clustering_mode = 'snapshot_isolation'", SnapshotIsolation),
            ("backend_clustering_mode = slony", Slony),
        ] {
            assert_eq!(loaded(text).config.backend_clustering_mode, mode, "{text}");
        }
        for text in [
            "replication_mode = on\nmaster_slave_mode = on",
            "replication_mode = on\nfailover_when_quorum_exists = on",
            "master_slave_sub_mode = x",
            "replication_mode = maybe",
        ] {
            assert_eq!(errors(text, &[]).len(), 1, "{text}");
        }
    }

    #[test]
    fn inconsistent_parameters_are_reported() {
        for (text, error) in [
            (
                "process_management_mode = dynamic\nmax_spare_children = 40",
                "/etc/x/p.conf:2: process_management_mode = dynamic needs min_spare_children (5) < \
                 max_spare_children (40) <= num_init_children (32)",
            ),
            (
                "recovery_1st_stage_command = 'x'\nbackend_hostname0 = 'a'\nbackend_port0 = 5432",
                "/etc/x/p.conf:1: recovery_1st_stage_command needs backend_data_directory0",
            ),
        ] {
            assert_eq!(errors(text, &[]), [error]);
        }
        let half = loaded("backend_hostname3 = 'a'");
        assert_eq!(notes(&half), ["/etc/x/p.conf:1: backend_port3 is not set: using 5432"]);
        let backend = &half.config.backends()[0];
        assert_eq!((backend.id, backend.port, backend.weight), (3, 5432, 1.0));
        let text = "/etc/x/p.conf:1: backend 3 is not used: there is backend_port3, but no backend_hostname3";
        assert_eq!(notes(&loaded("backend_port3 = 5433")), [text]);
        let by_time = "backend_hostname0 = a\nbackend_port0 = 5432\nbackend_application_name0 = a\n\
            backend_hostname1 = b\nbackend_port1 = 5432\ndelay_threshold_by_time = 1";
        let text = "/etc/x/p.conf:6: delay_threshold_by_time needs backend_application_name1: ";
        assert!(notes(&loaded(by_time))[0].starts_with(text));
    }

    #[test]
    fn missing_file_and_other_encodings() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p.conf");
        let loaded = load(&path).unwrap();
        assert_eq!(loaded.config.base_dir, dir.path());
        assert!(
            loaded.notes.len() == 1 && notes(&loaded)[0].starts_with("could not open configuration file: ")
        );
        std::fs::write(&path, b"\xef\xbb\xbfport = 5000 # caf\xe9\r\nwd_authkey = 'caf\xe9'\r\n").unwrap();
        let errors = load(&path).unwrap_err().errors;
        assert_eq!(
            errors[0].to_string(),
            format!("{}:2: the value holds a zero byte or is not UTF-8", path.display())
        );
        assert_eq!(errors.len(), 1);
        let errors = load(dir.path()).err().unwrap().errors;
        assert!(errors[0].text.contains("Is a directory"), "{errors:?}");
    }

    #[test]
    fn secrets_are_not_printed() {
        let config = loaded(README).config;
        let text = format!("{config:?}");
        assert!(text.contains("\"port\": \"5432\"") && !text.contains("your-secret"), "{text}");
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "\\PC*") {
            let _ = parse_with(&text, &[("/etc/x/a", "include a")]);
        }

        #[test]
        fn no_setting_panics(lines in proptest::collection::vec(
            ("[a-z_]{1,4}|backend_(port|flag|weight)|wd_port|port|include|other_wd_port|write_function_list|delay_threshold",
             "[0-9]{0,4}", "[ =]{0,2}", "'?[0-9a-zA-Z()*|.,-]{0,6}'?"), 0..8)
        ) {
            let text: String = lines.iter().map(|(a, b, c, d)| format!("{a}{b}{c}{d}\n")).collect();
            let _ = parse_with(&text, &[]);
        }
    }
}
