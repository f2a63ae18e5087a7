//! Contents of the configuration files. Writes nothing.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use super::Options;
use super::address::DEFAULT_PORT;
use super::login::{DEFAULT_DATABASE, Login};
use super::promotion::{Promoter, Promotion};
use super::server_trust::{MODES, verifies};
use super::servers::{Absent, FoundServer, numbered};
use super::service::{self, Service};
use crate::rejoin::Setup;
use admin::{ClientLogin, ClientUrl, client_urls};
use auth::pool_passwd::stored_text;
use auth::{hba, md5};
use base::net::join_port;
use base::sys::host::{self, is_wildcard};
use base::sys::random;
use base::sys::shell::quote_if_needed;
use base::sys::user_file;
use base::tls::create_self_signed;
use state::config::{self, BackendSslmode, Config, RECOMMENDED_QUERY, SERVICE_CONFIG_DIR, quote};

/// User of the PCP tools.
pub(super) const OPERATOR: &str = "admin";

/// Parameters for ports, with their defaults.
const PORTS: [(&str, u16); 3] = [("port", 9999), ("pcp_port", 9898), ("rest_api_port", 8080)];

const CERTIFICATE_FILE: &str = "pgbalancer.crt";
const KEY_FILE: &str = "pgbalancer.key";

/// The method `md5` accepts md5 hashes and SCRAM verifiers, whatever the roles have.
const RULES_WITH_HASHES: &str = "\
# Other hosts need TLS.
local   all       all                md5
host    all       all   127.0.0.0/8  md5
host    all       all   ::1/128      md5
hostssl all       all   all          md5
";

const RULES_WITH_HASHES_WITHOUT_TLS: &str = "\
local   all       all            md5
host    all       all   all      md5
";

const RULES_WITHOUT_HASHES: &str = "\
# The server checks the passwords. They never cross the network without TLS.
local   all       all                password
host    all       all   127.0.0.0/8  password
host    all       all   ::1/128      password
hostssl all       all   all          password
";

const RULES_WITHOUT_HASHES_OR_TLS: &str = "\
# The server checks the passwords. They may cross the network in clear text.
local   all       all            password
host    all       all   all      password
";

const SLEEP_LINES: &str = "
# Without clients, the server gets no connections, so that a provider can let it sleep
server_sleep_timeout = 60
";

/// The command that needs the files.
#[derive(Clone, Copy)]
pub(super) enum Purpose<'a> {
    Init,
    /// With the servers that have not answered.
    Serve(&'a [Absent]),
}

type File = (PathBuf, Zeroizing<String>);

/// The configuration files that `init` has generated, but not written yet.
pub(super) struct Draft {
    pub(super) config: Config,
    /// The configuration file is the last one, so that it never names missing files.
    pub(super) files: Vec<File>,
    /// pool_hba.conf admits no client with the user of the login.
    pub(super) rejects_own_role: bool,
    /// True if the generated pool_hba.conf is in force, and admits other hosts only with TLS.
    pub(super) requires_tls: bool,
    /// Set for a further cluster.
    pub(super) service: Option<Service>,
}

/// Returns the paths of the files that every draft has.
pub(super) fn paths(config: &Path) -> [PathBuf; 5] {
    let beside = |name| config.with_file_name(name);
    [beside("pool_passwd"), beside("pool_hba.conf"), beside("pcp.conf"), beside("pcppass"), config.to_owned()]
}

impl Draft {
    /// Describes the files beside the configuration file `path`. The first server is the primary.
    pub(super) fn new(
        purpose: Purpose<'_>,
        path: &Path,
        options: &Options,
        servers: &[FoundServer],
        login: &Login,
        promotion: &Promotion,
    ) -> Result<Draft, String> {
        let absent = if let Purpose::Serve(absent) = purpose { absent } else { &[] };
        let auth_query = servers.first().and_then(|primary| primary.auth_query);
        // A superuser stays a client: administrators need that role.
        let rejects_own_role = (auth_query.is_some() || promotion.promoter == Promoter::Pgbalancer)
            && servers.first().is_some_and(|primary| !primary.is_superuser);
        let modes: Vec<_> =
            servers.iter().map(|it| it.sslmode).chain(absent.iter().map(|it| it.sslmode)).collect();
        let may_sleep = options.has_urls() && modes.len() == 1 && promotion.promoter != Promoter::Patroni;
        let service = Service::find(path)?;
        let text = Zeroizing::new(format!(
            "{}{}{}\n{}{}{}{}",
            if service.is_some() { service::FIRST_LINES.to_owned() } else { listener_lines(purpose, path) },
            server_lines((servers, absent), &modes, login, promotion.promoter),
            if may_sleep { SLEEP_LINES } else { "" },
            promotion.lines,
            if promotion.access.is_some() && service.is_none() { "rest_api_ssl = on\n" } else { "" },
            *login_lines(auth_query, login),
            login.trust.config_lines(purpose, path, modes.iter().copied().any(verifies))
        ));
        let text = with_options(&text, options)?;
        let mut config = config::parse_text(&text, path, &user_file::read_text)
            .map_err(|rejected| rejected.lines().collect::<Vec<_>>().join("\n") + "\nCheck the options.")?
            .config;
        if let Some(Service { main, .. }) = &service {
            // The servers ask the port of the service.
            config.rest_api_port = main.rest_api_port;
            config.rest_api_ssl = main.rest_api_ssl;
        }
        let (pcp_conf, pcppass) = administrator_files(options, config.pcp_port);
        // `auth_user` has no parameter for its password.
        let stored = if auth_query.is_some() { login.password.as_ref() } else { None };
        let line =
            |name: &str, password: &str| Zeroizing::new(format!("{name}:{}\n", *stored_text(password)));
        let mut passwords = stored.map(|it| line(&login.user, it)).unwrap_or_default();
        let mut rejected: Vec<&String> = Vec::new();
        if rejects_own_role {
            rejected.push(&login.user);
        }
        let mut files = certificate_files(path, &config)?;
        if let Some(access) = &promotion.access {
            passwords.push_str(&line(&access.admin.name, &access.admin.password));
            rejected.extend([&access.admin.name, &access.rewind.name]);
            files.push((path.with_file_name(Setup::FILE), access.setup(login, &config).to_text().into()));
        }
        let rules = match auth_query {
            Some(_) if options.allows_plaintext => RULES_WITH_HASHES_WITHOUT_TLS,
            Some(_) => RULES_WITH_HASHES,
            None if options.allows_plaintext => RULES_WITHOUT_HASHES_OR_TLS,
            None => RULES_WITHOUT_HASHES,
        };
        let texts = [passwords, pool_hba(rules, &rejected, login).into(), pcp_conf, pcppass, text];
        let copies = login.trust.files.iter().filter(|file| file.original(purpose).is_none());
        files.extend(copies.map(|file| (path.with_file_name(file.name), file.text.clone())));
        files.extend(paths(path).into_iter().zip(texts));
        let requires_tls = config.enable_pool_hba && !options.allows_plaintext && options.own_rules.is_none();
        Ok(Draft { config, files, rejects_own_role, requires_tls, service })
    }

    pub(super) fn dashboard_url(&self) -> String {
        let scheme = if self.config.rest_api_ssl { "https" } else { "http" };
        format!("{scheme}://{}/", join_port(self.dashboard_host(), self.config.rest_api_port))
    }

    pub(super) fn dashboard_host(&self) -> &str {
        // Other names would have to be in `rest_api_allowed_hosts`.
        self.config
            .rest_api_listen_addresses
            .first()
            .filter(|it| !is_wildcard(it))
            .map_or("localhost", |it| it)
    }

    /// Returns the URLs that replace the server's URL in an application.
    pub(super) fn client_urls(&self, login: &Login) -> Vec<ClientUrl> {
        let Login { user, database, for_clients: parameters, .. } = login;
        client_urls(&self.config, &ClientLogin { host: &host::name(), user, database, parameters })
    }

    /// Returns a line for each of these URLs.
    pub(super) fn describe_clients(&self, login: &Login) -> String {
        let urls = self.client_urls(login);
        let mut text = String::new();
        for (title, form) in ["Clients:"].into_iter().chain(std::iter::repeat("")).zip(urls) {
            let _ = writeln!(text, "{title:11}{}    ({})", form.url, form.drivers);
        }
        text
    }

    pub(super) fn print_next_step(&self, path: &Path) {
        if let Some(service) = &self.service {
            eprintln!("{}", service.next_steps(&self.config));
            return;
        }
        let config = quote_if_needed(path.display());
        let port = self.config.port;
        let dashboard = self.dashboard_url();
        let service = if path.parent() == Some(Path::new(SERVICE_CONFIG_DIR)) {
            "as a service:\n\n    systemctl enable --now pgbalancer\n\nOr "
        } else {
            ""
        };
        eprintln!(
            "\nStart pgbalancer {service}in the foreground:\n\n    pgbalancer -f {config} -n\n\nThen connect:\n\n    \
             psql -h localhost -p {port} -U USER -d DATABASE\n\nDashboard: {dashboard}\n\n\
             bctl works as root and as the user that runs \
             pgbalancer.\nOthers, and the dashboard, log in as {OPERATOR} with the password in {}.",
            path.with_file_name("pcppass").display()
        );
    }
}

/// Returns the texts of pcp.conf and pcppass. A password that the user has chosen is stored only as a hash.
fn administrator_files(options: &Options, pcp_port: impl Display) -> (Zeroizing<String>, Zeroizing<String>) {
    let line = |name: &str, password: &str| {
        format!("{name}:{}\n", *md5::hex_digest(password.as_bytes(), &[])).into()
    };
    if let Some((name, password)) = &options.administrator {
        return (line(name, password), Zeroizing::default());
    }
    let password = random_password();
    (line(OPERATOR, &password), format!("*:{pcp_port}:{OPERATOR}:{}\n", *password).into())
}

/// Returns 128 random bits as 32 hexadecimal digits.
pub(crate) fn random_password() -> Zeroizing<String> {
    let mut key = [0; 16];
    random::fill(&mut key);
    md5::hex_digest(&key, &[])
}

/// Returns the path with which the configuration file `config` names a file beside it.
///
/// The path is absolute, because tools such as Ansible validate a copy of the configuration file in another directory. Only if the
/// directory has a name that is not UTF-8, the path is relative.
pub(super) fn path_beside(config: &Path, name: &str) -> String {
    config.with_file_name(name).to_str().unwrap_or(name).to_owned()
}

/// Returns a new certificate and key, unless others are named. Those of an earlier run stay: clients may verify them.
fn certificate_files(path: &Path, config: &Config) -> Result<Vec<File>, String> {
    let has_own_certificate = config.ssl_cert == path_beside(path, CERTIFICATE_FILE);
    if has_own_certificate != (config.ssl_key == path_beside(path, KEY_FILE)) {
        return Err(
            "a certificate needs its key\nUse both --set ssl_cert=FILE and --set ssl_key=FILE.".to_owned()
        );
    }
    let paths = [CERTIFICATE_FILE, KEY_FILE].map(|name| path.with_file_name(name));
    if !has_own_certificate || paths.iter().all(|path| path.exists()) {
        return Ok(Vec::new());
    }
    let own = host::name();
    let mut hosts = vec!["localhost", "127.0.0.1", "::1", &own];
    hosts.extend(config.listen_addresses.iter().map(String::as_str));
    hosts.retain(|host| !host.is_empty() && host.is_ascii() && !is_wildcard(host));
    hosts.sort_unstable();
    hosts.dedup();
    let texts =
        create_self_signed(&hosts).map_err(|error| format!("could not create a certificate: {error}"))?;
    Ok(paths.into_iter().zip(texts).collect())
}

/// `rejected`: the roles of pgbalancer that have special privileges.
fn pool_hba(rules: &str, rejected: &[&String], login: &Login) -> String {
    let mut own_rules = String::new();
    for user in rejected.iter().map(|user| hba::quote(user)) {
        let _ = writeln!(
            own_rules,
            "# This role of pgbalancer has special privileges: it is not for clients.
local   all       {user}       reject
host    all       {user}  all  reject
"
        );
    }
    // With a plain password in pool_passwd, the method `md5` would not use SCRAM.
    let has_hashes = [RULES_WITH_HASHES, RULES_WITH_HASHES_WITHOUT_TLS].contains(&rules);
    if has_hashes && login.needs_binding && !rejected.contains(&&login.user) {
        let _ = writeln!(own_rules, "hostssl all       {}  all  scram-sha-256", hba::quote(&login.user));
    }
    format!(
        "# Clients log in with their PostgreSQL passwords. The first matching line applies.
# TYPE  DATABASE  USER  ADDRESS  METHOD
{own_rules}{rules}"
    )
}

/// Returns the start of the configuration file.
fn listener_lines(purpose: Purpose<'_>, path: &Path) -> String {
    let addresses = match purpose {
        Purpose::Init => "listen_addresses = '*'".to_owned(),
        Purpose::Serve(_) => format!(
            "unix_socket_directories = ''\npcp_listen_addresses = ''\npcp_socket_dir = {}",
            quote(&path.parent().unwrap_or(path).to_string_lossy())
        ),
    };
    let [certificate, key] = [CERTIFICATE_FILE, KEY_FILE].map(|name| quote(&path_beside(path, name)));
    let mut text = format!(
        "# Written by `pgbalancer init`. All parameters: pgbalancer.conf.sample, doc/ref/configuration.md
profile = recommended
{addresses}
ssl = on
ssl_cert = {certificate}
ssl_key = {key}
"
    );
    for (name, usual) in PORTS {
        let free = (usual..usual + 50).find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
        text.extend(free.filter(|port| *port != usual).map(|port| format!("{name} = {port}\n")));
    }
    text
}

fn login_lines(auth_query: Option<&str>, login: &Login) -> Zeroizing<String> {
    let mut text = Zeroizing::new("\n# Login of pgbalancer itself\n".to_owned());
    let mut set = |name: &str, value: &str| {
        let _ = writeln!(text, "{name} = {}", quote(value));
    };
    set("sr_check_user", &login.user);
    if login.database != DEFAULT_DATABASE {
        for name in ["sr_check_database", "health_check_database", "auth_dbname", "recovery_database"] {
            set(name, &login.database);
        }
    }
    match auth_query {
        Some(RECOMMENDED_QUERY) => {}
        Some(query) => set("auth_query", query),
        None => {
            set("auth_user", "");
            // A password in pool_passwd would also open server connections for the clients of this user.
            if let Some(password) = &login.password {
                set("sr_check_password", &stored_text(password));
                set("health_check_password", &stored_text(password));
            }
        }
    }
    text
}

/// Replaces or adds the parameters that the options set.
fn with_options(text: &str, options: &Options) -> Result<Zeroizing<String>, String> {
    let operators = options.operators.join(",");
    let operators = (!operators.is_empty()).then_some(operators);
    let named = [
        ("listen_addresses", options.listen.clone()),
        ("port", options.port.map(|port| port.to_string())),
        ("operator_users", operators),
    ];
    let mut settings: Vec<(&str, String)> =
        named.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    for setting in &options.settings {
        let is_name = |name: &str| name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
        let (name, value) =
            setting.split_once('=').filter(|(name, _)| is_name(name)).ok_or("--set needs NAME=VALUE")?;
        // In the file, a relative path would count from another directory.
        let is_path = ["ssl_cert", "ssl_key", "ssl_ca_cert"].contains(&name);
        let path = if is_path { std::path::absolute(value).ok() } else { None };
        settings.retain(|(earlier, _)| *earlier != name);
        settings.push((name, path.map_or_else(|| value.to_owned(), |path| path.display().to_string())));
    }
    let is_kept = |line: &&str| settings.iter().all(|(name, _)| line.split(' ').next() != Some(name));
    let mut text = Zeroizing::new(text.split_inclusive('\n').filter(is_kept).collect::<String>());
    if !settings.is_empty() {
        text.push_str("\n# From the command line\n");
    }
    for (name, value) in settings {
        let _ = writeln!(text, "{name} = {}", quote(&value));
    }
    Ok(text)
}

/// Returns the servers. Those that are added later get the common `backend_sslmode`.
fn server_lines(
    (servers, absent): (&[FoundServer], &[Absent]),
    used_modes: &[BackendSslmode],
    login: &Login,
    promoter: Promoter,
) -> String {
    let mut modes = MODES.into_iter().filter(|mode| used_modes.contains(mode));
    // With Patroni the numbers of the nodes are not known, so one mode must suit all.
    let common = if promoter == Promoter::Patroni { modes.next_back() } else { modes.next() };
    let mut text = String::new();
    if let Some(mode) = common.filter(|mode| *mode != BackendSslmode::Auto) {
        let _ = writeln!(text, "backend_sslmode = {}", quote(mode.word()));
    }
    let is_unique = |name: &&String| {
        servers.iter().filter(|server| server.application_name.as_ref() == Some(*name)).count() == 1
    };
    if promoter != Promoter::Patroni {
        let answering = numbered(servers, absent).map(|(id, it)| (id, (&it.address, it.sslmode, Some(it))));
        let nodes: BTreeMap<_, _> =
            answering.chain(absent.iter().map(|it| (it.id, (&it.address, it.sslmode, None)))).collect();
        for (id, (address, sslmode, server)) in nodes {
            let mut set = |name: &str, value: &str| {
                let _ = writeln!(text, "backend_{name}{id} = {value}");
            };
            set("hostname", &quote(&address.host));
            if let Some(host) = server.and_then(|it| it.replication_host.as_ref()) {
                set("replication_hostname", &quote(host));
            }
            if address.port != DEFAULT_PORT {
                set("port", &address.port.to_string());
            }
            let name = server.and_then(|it| it.application_name.as_ref());
            if let Some(name) = name.filter(is_unique) {
                set("application_name", &quote(name));
            }
            if Some(sslmode) != common {
                set("sslmode", &quote(sslmode.word()));
            }
            if !login.endpoint(address).is_empty() {
                set("options", &quote(login.endpoint(address)));
            }
        }
    }
    if text.is_empty() {
        text
    } else {
        format!("\n# Servers, in any order: pgbalancer finds the primary\n{text}")
    }
}
