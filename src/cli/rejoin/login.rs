//! Logins of PostgreSQL's programs to other servers, and the protection of their passwords.
//!
//! The address of a server comes from the REST API. A false server there could ask for the password in clear. So that method is
//! refused unless a certificate proves the server, or the operator has a rule of their own.

use std::process::Command;
use std::time::Duration;

use zeroize::Zeroizing;

use super::server::{LocalServer, output};
use super::{Address, Result};
use auth::pgclient::client::{Client, ClientError, Target};
use auth::pgclient::conninfo::{self, Fence};
use auth::server_login::LoginError;
use base::sys::host::is_below_public_directory;
use base::tls::{ServerTlsConfig, SslMode};
use state::config::RequireAuth;
use state::shm::Purpose;

/// Without these, a silent host would block the start of the server for hours.
const TIME_LIMITS: &str = "connect_timeout=5 keepalives_idle=10 keepalives_interval=5 tcp_user_timeout=30000";
/// Time for asking a server how it checks the password.
const METHOD_LIMIT: Duration = Duration::from_secs(5);
/// The settings of `primary_conninfo` that prove the identity of the primary.
const TRUST_SETTINGS: [&str; 4] = ["sslmode", "sslrootcert", "sslcrl", "sslcrldir"];

/// Keys and values of a connection string. Later ones replace earlier ones.
pub(super) type Settings = Vec<(String, String)>;

/// Returns the settings of the login for pg_rewind. `options`: the connection string of `--login`.
pub(super) fn rewind_settings(server: &LocalServer, options: &str) -> Result<Settings> {
    let mut settings = conninfo::settings(Fence::split(&server.conninfo).1).unwrap_or_default();
    settings.retain(|(key, _)| TRUST_SETTINGS.contains(&key.as_str()));
    for (key, variable, default) in [
        ("user", "PGUSER", Some("postgres")),
        ("dbname", "PGDATABASE", Some("postgres")),
        ("password", "PGPASSWORD", None),
    ] {
        let value = std::env::var(variable).ok().or(default.map(str::to_owned));
        settings.extend(value.map(|value| (key.to_owned(), value)));
    }
    settings.extend(conninfo::settings(options).ok_or("--login is no connection string")?);
    Ok(settings)
}

/// A connection string. Its password is passed in the environment, because all users can read command lines.
pub(super) struct Login {
    conninfo: String,
    pub(super) password: Option<Zeroizing<String>>,
    /// `require_auth`. It is passed in the environment, too, since libpq before version 16 refuses the key.
    methods: Option<String>,
    /// The same login for pgbalancer's own client.
    target: Target,
}

impl Login {
    pub(super) fn new(mut settings: Settings, address: &Address) -> Result<Login> {
        let get = |key: &str| settings.iter().rfind(|(name, _)| name == key).map(|(_, value)| value.clone());
        let get_or_inherit = |key: &str, variable: &str| get(key).or_else(|| std::env::var(variable).ok());
        let sslmode = get_or_inherit("sslmode", "PGSSLMODE").unwrap_or_default();
        // libpq would try each part as a host.
        if address.host.contains(',') {
            return Err(format!("\"{}\" is no single host", address.host));
        }
        let is_private_socket =
            address.host.starts_with('/') && !is_below_public_directory(address.host.as_ref());
        let is_proven = sslmode.starts_with("verify") || is_private_socket;
        let methods = get_or_inherit("require_auth", "PGREQUIREAUTH")
            .unwrap_or_else(|| if is_proven { "" } else { "!password" }.to_owned());
        let target = Target {
            host: address.host.clone(),
            port: address.port,
            user: get("user").unwrap_or_default(),
            database: get("dbname").unwrap_or_default(),
            application_name: "pgbalancer_rejoin",
            purpose: Purpose::Other,
            tls: (sslmode != "disable").then(|| ServerTlsConfig::unverified(SslMode::Prefer)),
            password_command: None,
            kerberos: None,
            require_auth: RequireAuth::parse(&methods).map_err(|why| format!("require_auth: {why}"))?,
            options: String::new(),
        };
        let password = get("password").map(Zeroizing::new);
        settings.retain(|(key, _)| {
            !["password", "require_auth", "host", "hostaddr", "port"].contains(&key.as_str())
        });
        settings.extend([
            ("host".to_owned(), address.host.clone()),
            ("port".to_owned(), address.port.to_string()),
        ]);
        // Under the name of the standby, pg_basebackup would count as a synchronous standby.
        let conninfo = format!(
            "{TIME_LIMITS} {} application_name={}",
            conninfo::text(settings.into_iter()),
            target.application_name
        );
        Ok(Login { conninfo, password, methods: RequireAuth::for_libpq(&methods), target })
    }

    /// As `new`, and fails if the server asks for a forbidden method. That is tested without the password, since libpq before
    /// version 16 would send it.
    pub(super) fn checked(settings: Settings, address: &Address) -> Result<Login> {
        let login = Login::new(settings, address)?;
        let tested = login.methods.is_some().then(|| Client::connect(&login.target, None, METHOD_LIMIT));
        match tested {
            Some(Err(ClientError::Login(LoginError::Forbidden(method)))) => Err(format!(
                "{address} asks for the authentication method \"{method}\", and gets no password; prove the server with \
                 sslmode=verify-full, or allow the method with PGREQUIREAUTH"
            )),
            _ => Ok(login),
        }
    }

    /// Returns a program with the connection string as the value of this option.
    pub(super) fn command(&self, server: &LocalServer, program: &str, option: &str) -> Command {
        let mut command = server.program(program);
        command.args([option, &self.conninfo]).env_remove("PGUSER").env_remove("PGPASSWORD");
        command.envs(self.password.iter().map(|password| ("PGPASSWORD", password.as_str())));
        match &self.methods {
            Some(methods) => command.env("PGREQUIREAUTH", methods),
            None => command.env_remove("PGREQUIREAUTH"),
        };
        command
    }

    pub(super) fn run(&self, server: &LocalServer, statements: &[&str]) -> Result<String> {
        let mut psql = self.command(server, "psql", "--dbname");
        psql.env("LC_ALL", "C").args(["-XAtqw", "--set=ON_ERROR_STOP=1"]);
        output(psql.args(statements.iter().flat_map(|statement| ["--command", statement])))
    }

    pub(super) fn query(&self, server: &LocalServer, sql: &str) -> Result<String> {
        self.run(server, &["SET search_path = pg_catalog", sql])
    }
}
