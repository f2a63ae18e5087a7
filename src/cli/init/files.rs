//! Writes the configuration files.

use std::fmt::Write;
use std::fs::{self, DirBuilder};
use std::io;
use std::net::TcpListener;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};
use zeroize::Zeroizing;

use super::address::DEFAULT_PORT;
use super::login::Login;
use super::promotion::{Promoter, Promotion};
use super::server_trust::CA_FILE;
use super::servers::Server;
use crate::auth::md5;
use crate::config::{BackendSslmode, RECOMMENDED_QUERY, SERVICE_CONFIG_DIR};
use crate::identity::SERVICE_USER;
use crate::supervisor::Launch;
use crate::sys::{file, random};

/// User of the PCP tools.
const OPERATOR: &str = "admin";

/// Only the owner may read the files: they contain passwords and hashes.
const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// Parameters for ports, with their defaults.
const PORTS: [(&str, u16); 3] = [("port", 9999), ("pcp_port", 9898), ("rest_api_port", 8080)];

/// Files to write.
pub(super) struct Plan {
    config: PathBuf,
    port: u16,
    rest_port: u16,
    /// The configuration file is the last one, so that it never names missing files.
    files: Vec<(PathBuf, Zeroizing<String>)>,
}

/// Paths of all files, in the order in which they are written.
fn paths(launch: &Launch) -> [PathBuf; 5] {
    let config = &launch.config_path;
    [
        config.with_file_name("pool_passwd"),
        config.with_file_name("pool_hba.conf"),
        config.with_file_name("pcp.conf"),
        config.with_file_name("pcppass"),
        config.clone(),
    ]
}

/// Checks that no file would be lost.
pub(super) fn check_paths(launch: &Launch, replaces_files: bool) -> Result<(), String> {
    let existing: Vec<String> = paths(launch)
        .iter()
        .filter(|path| !replaces_files && fs::symlink_metadata(path).is_ok())
        .map(|path| path.display().to_string())
        .collect();
    match existing.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "{} exists already\nChoose another directory with -f DIRECTORY/pgbalancer.conf, or replace the files with \
             --force.",
            existing.join(", ")
        )),
    }
}

impl Plan {
    pub(super) fn new(
        launch: &Launch,
        replaces_files: bool,
        servers: &[Server],
        login: &Login,
        promotion: &Promotion,
    ) -> Result<Plan, String> {
        check_paths(launch, replaces_files)?;
        let [port, pcp_port, rest_port] = free_ports(PORTS.map(|(_, port)| port));
        let mut key = [0; 16];
        random::fill(&mut key);
        let password = md5::hex_digest(&key, &[]);
        let texts = [
            pool_passwd(login)?,
            Zeroizing::new(pool_hba(servers, &login.user)),
            Zeroizing::new(format!("{OPERATOR}:{}\n", *md5::hex_digest(password.as_bytes(), &[]))),
            Zeroizing::new(format!("*:{pcp_port}:{OPERATOR}:{}\n", *password)),
            Zeroizing::new(config_text([port, pcp_port, rest_port], servers, login, promotion)),
        ];
        let files = ca_file(launch, replaces_files, servers, login)?
            .into_iter()
            .chain(paths(launch).into_iter().zip(texts))
            .collect();
        Ok(Plan { config: launch.config_path.clone(), port, rest_port, files })
    }

    /// Writes the files.
    pub(super) fn write(&self) -> Result<(), String> {
        let files = self.files.iter().map(|(path, text)| (path.clone(), text.as_str()));
        write_all(&self.config, files)
    }

    pub(super) fn print_next_step(&self) {
        let (config, port, rest_port) = (self.config.display(), self.port, self.rest_port);
        let service = match self.config.parent() == Some(Path::new(SERVICE_CONFIG_DIR)) {
            true => "as a service:\n\n    systemctl start pgbalancer\n\nOr ",
            false => "",
        };
        eprintln!(
            "\nStart pgbalancer {service}in the foreground:\n\n    pgbalancer -f {config} -n\n\nThen connect:\n\n    \
             psql -h localhost -p {port} -U USER -d DATABASE\n\nDashboard: http://localhost:{rest_port}/\n\n\
             bctl works as root and as the user that runs \
             pgbalancer.\nOthers, and the dashboard, log in as {OPERATOR} with the password in {}.",
            self.config.with_file_name("pcppass").display()
        );
    }
}

/// Writes new files beside the configuration file, and that file itself, which has no name here.
pub(in crate::cli) fn write_files(config: &Path, files: &[(&str, &str)]) -> Result<(), String> {
    let path = |name: &str| if name.is_empty() { config.to_owned() } else { config.with_file_name(name) };
    let existing = files.iter().map(|(name, _)| path(name)).find(|path| fs::symlink_metadata(path).is_ok());
    if let Some(path) = existing {
        return Err(format!("{} exists already: choose another directory with -f FILE", path.display()));
    }
    write_all(config, files.iter().map(|(name, text)| (path(name), *text)))
}

/// Writes files to the directory of the configuration file. As root, gives them to the user of the service.
fn write_all<'a>(config: &Path, files: impl Iterator<Item = (PathBuf, &'a str)>) -> Result<(), String> {
    let directory = config.parent().unwrap_or(Path::new("/"));
    let failed = |path: &Path, error: io::Error| {
        format!("could not write {}: {error}\nChoose another place with -f FILE.", path.display())
    };
    let is_new = !directory.exists();
    DirBuilder::new()
        .recursive(true)
        .mode(DIRECTORY_MODE)
        .create(directory)
        .map_err(|error| failed(directory, error))?;
    let owner = owner(directory);
    let give = |path: &Path| match owner {
        Some((user, group)) => chown(path, Some(user), Some(group)).map_err(|error| failed(path, error)),
        None => Ok(()),
    };
    if is_new {
        give(directory)?;
    }
    for (path, text) in files {
        file::replace(&path, text.as_bytes(), FILE_MODE).map_err(|error| failed(&path, error))?;
        give(&path)?;
        eprintln!("wrote {}", path.display());
    }
    Ok(())
}

/// Owner of the files if this process is root: that of the directory, or else the user of the service.
fn owner(directory: &Path) -> Option<(u32, u32)> {
    if !Uid::effective().is_root() {
        return None;
    }
    let of_directory = fs::metadata(directory).ok().map(|file| (file.uid(), file.gid()));
    let service = || User::from_name(SERVICE_USER).ok().flatten();
    of_directory
        .filter(|(user, _)| *user != 0)
        .or_else(|| service().map(|user| (user.uid.as_raw(), user.gid.as_raw())))
}

/// Returns free ports, each the first one from the usual one on.
fn free_ports(usual: [u16; 3]) -> [u16; 3] {
    let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
    usual.map(|first| (first..first.saturating_add(50)).find(is_free).unwrap_or(first))
}

/// Returns the copy of the user's CA certificates, if a server needs it.
fn ca_file(
    launch: &Launch,
    replaces_files: bool,
    servers: &[Server],
    login: &Login,
) -> Result<Option<(PathBuf, Zeroizing<String>)>, String> {
    let needed = login.trust.own_certificates.clone().filter(|_| servers.iter().any(Server::is_verified));
    let Some(text) = needed else { return Ok(None) };
    let path = launch.config_path.with_file_name(CA_FILE);
    if !replaces_files && path.exists() && !fs::read_to_string(&path).is_ok_and(|old| old == text) {
        return Err(format!("{} exists already\nReplace it with --force.", path.display()));
    }
    Ok(Some((path, Zeroizing::new(text))))
}

/// Accepts md5 hashes and SCRAM verifiers, whatever the roles have. Rejects the user of the checks, unless it is a
/// superuser: administrators need that role.
fn pool_hba(servers: &[Server], user: &str) -> String {
    let rejection = match servers.iter().any(|server| server.is_superuser) {
        true => String::new(),
        false => format!(
            "# The role of pgbalancer can read password hashes: it is not for clients.
local   all       \"{user}\"       reject
host    all       \"{user}\"  all  reject

"
        ),
    };
    format!(
        "# Clients log in with their PostgreSQL passwords. The first matching line applies.
# TYPE  DATABASE  USER  ADDRESS  METHOD
{rejection}local   all       all            md5
host    all       all   all      md5
"
    )
}

fn pool_passwd(login: &Login) -> Result<Zeroizing<String>, String> {
    let Some(password) = &login.password else { return Ok(Zeroizing::default()) };
    if password.contains(['\n', '\r']) {
        return Err("the password contains a line break, which pool_passwd cannot store".to_owned());
    }
    Ok(Zeroizing::new(format!("{}:TEXT{}\n", login.user, **password)))
}

/// Quotes cannot be written in values.
pub(super) fn is_plain(value: &str) -> bool {
    !value.contains(['\'', '\\', '\n'])
}

/// Returns the configuration file. It names no directory of this host, so that it can be moved.
fn config_text(ports: [u16; 3], servers: &[Server], login: &Login, promotion: &Promotion) -> String {
    let mut text =
        "# Written by `pgbalancer init`. All parameters: pgbalancer.conf.sample, doc/ref/configuration.md
profile = recommended
listen_addresses = '*'
"
        .to_owned();
    for ((name, _), port) in PORTS.into_iter().zip(ports).filter(|((_, default), port)| default != port) {
        let _ = writeln!(text, "{name} = {port}");
    }
    text.push_str(&server_lines(servers, promotion.promoter));
    let _ = write!(
        text,
        "\n{}\n# Checks the servers, and looks up the passwords of clients\nsr_check_user = '{}'\n",
        promotion.lines, login.user
    );
    if let Some(primary) = servers.first().filter(|primary| primary.auth_query != RECOMMENDED_QUERY) {
        let _ = writeln!(text, "auth_query = '{}'", primary.auth_query);
    }
    text + &login.trust.config_lines(servers.iter().any(Server::is_verified))
}

fn server_lines(servers: &[Server], promoter: Promoter) -> String {
    let mut text = String::new();
    let is_unique = |name: &&String| {
        servers.iter().filter(|server| server.application_name.as_ref() == Some(*name)).count() == 1
    };
    for (id, server) in servers.iter().enumerate() {
        let mut set = |name: &str, value: &str| {
            let _ = writeln!(text, "backend_{name}{id} = {value}");
        };
        if promoter != Promoter::Patroni {
            set("hostname", &format!("'{}'", server.address.host));
            if let Some(host) = &server.replication_host {
                set("replication_hostname", &format!("'{host}'"));
            }
            if server.address.port != DEFAULT_PORT {
                set("port", &server.address.port.to_string());
            }
            if let Some(name) =
                server.application_name.as_ref().filter(is_unique).filter(|name| is_plain(name))
            {
                set("application_name", &format!("'{name}'"));
            }
        }
        if server.sslmode != BackendSslmode::Auto {
            set("sslmode", &format!("'{}'", server.sslmode.word()));
        }
    }
    if text.is_empty() {
        text
    } else {
        format!("\n# Servers, in any order: pgbalancer finds the primary\n{text}")
    }
}
