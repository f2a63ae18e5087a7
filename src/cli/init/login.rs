//! Login to the servers. The password comes from a URL, PGPASSWORD, the password file or a prompt.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use nix::unistd::{Uid, User};
use zeroize::Zeroizing;

use super::super::passfile;
use super::address::Address;
use super::server_trust::{ServerTrust, needs_binding};
use super::url::Connection;
use auth::pgclient::client::{Client, ClientError, Limits, Target};
use auth::pool_passwd::Secret;
use auth::server_login::LoginError;
use base::sys::terminal;
use base::tls::{INVALID_AUTHORIZATION, NegotiationError};
use state::config::BackendSslmode;
use state::shm::Purpose;

/// User if neither `-U` nor PGUSER nor a URL is given.
pub(crate) const DEFAULT_USER: &str = "pgbalancer";

/// Default of `sr_check_database` and of similar parameters.
pub(super) const DEFAULT_DATABASE: &str = "postgres";

/// A managed server may have to wake up first.
const LIMITS: Limits = Limits { connect: Duration::from_secs(5), whole: Duration::from_secs(15) };

const CHECK_ADDRESS: &str =
    "Check the host name and the port, the firewall, and listen_addresses of the server.";

const INVALID_PASSWORD: &str = "28P01";
const UNKNOWN_DATABASE: &str = "3D000";
const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// User, password and database for all servers.
pub(super) struct Login {
    pub(super) user: String,
    /// `None` if the servers ask for none.
    pub(super) password: Option<Zeroizing<String>>,
    pub(super) database: String,
    /// Tried if the first server refuses a `database` that the user has not named.
    other_database: Option<String>,
    pub(super) password_file: Option<PathBuf>,
    pub(super) trust: ServerTrust,
    /// The user comes from a URL, so an application logs in with it, too.
    pub(super) is_of_application: bool,
    endpoints: BTreeMap<Address, String>,
    /// The parameters of the URL that belong to clients.
    pub(super) for_clients: Vec<(String, String)>,
    /// The URL has `channel_binding=require`, so its clients probably do, too.
    pub(super) needs_binding: bool,
}

impl Login {
    /// `user` is the value of `-U`. With a URL, libpq's defaults apply.
    pub(super) fn new(user: Option<&str>, connection: &Connection) -> Result<Login, String> {
        let has_url = !connection.addresses.is_empty();
        let is_of_application = has_url && user.is_none();
        let system_user = match User::from_uid(Uid::effective()) {
            Ok(Some(account)) if has_url => Some(account.name),
            _ => None,
        };
        let user = user.or(connection.get("user")).or(system_user.as_deref()).unwrap_or(DEFAULT_USER);
        let (database, other_database) = match connection.get("dbname") {
            Some(name) => (name, None),
            None if has_url => (user, Some(DEFAULT_DATABASE)),
            None => (DEFAULT_DATABASE, Some(user)),
        };
        // pool_passwd could not store such a name. One with a colon may contain the password.
        if user.is_empty() || user.contains([':', '#']) || user.contains(char::is_control) {
            return Err("the user name cannot be used\nName a role without : and #.".to_owned());
        }
        Ok(Login {
            is_of_application,
            endpoints: connection.endpoints.clone(),
            for_clients: connection.for_clients.clone(),
            user: user.to_owned(),
            password: connection.get("password").map(|it| it.to_owned().into()),
            database: database.to_owned(),
            other_database: other_database.map(str::to_owned),
            password_file: connection
                .get("passfile")
                .map(PathBuf::from)
                .or_else(|| passfile::path("PGPASSFILE", ".pgpass")),
            trust: ServerTrust::new(connection)?,
            needs_binding: needs_binding(connection)?,
        })
    }

    /// Logs in, and asks for the password if the server needs one. Also returns the strictest mode that works.
    pub(super) fn connect(&mut self, address: &Address) -> Result<(Client, BackendSslmode), ClientError> {
        let result = self.connect_to_database(address);
        let has_answered = result.as_ref().err().is_none_or(ClientError::is_refusal);
        if has_answered
            && let Some(other) = self.other_database.take()
            && let Err(ClientError::Server { code, .. }) = &result
            && [UNKNOWN_DATABASE, INSUFFICIENT_PRIVILEGE, INVALID_AUTHORIZATION].contains(&code.as_str())
        {
            self.database = other;
            return self.connect_to_database(address).or(result);
        }
        result
    }

    /// True if the URL names no database, and no server has told yet which default it has.
    pub(super) fn is_database_unknown(&self) -> bool {
        self.other_database.is_some()
    }

    /// Returns the words of `options` by which a provider finds the server.
    pub(super) fn endpoint(&self, address: &Address) -> &str {
        self.endpoints.get(address).map_or("", String::as_str)
    }

    /// True if the server admits the user without a password.
    pub(super) fn is_trusted_by(&self, address: &Address) -> bool {
        self.connect_with(address, None).is_ok()
    }

    /// Takes the password from the password file, unless there is one already.
    pub(super) fn read_password_file(&mut self, address: &Address) {
        if let Some(path) = &self.password_file
            && self.password.is_none()
        {
            let find = |host| {
                passfile::password(path, &[host, &address.port.to_string(), &self.database, &self.user])
            };
            let mut password = find(&address.host);
            if password.is_none() && address.host.starts_with('/') {
                password = find("localhost");
            }
            self.password = password.map(Zeroizing::new);
        }
    }

    fn connect_to_database(&mut self, address: &Address) -> Result<(Client, BackendSslmode), ClientError> {
        self.read_password_file(address);
        match self.connect_with(address, self.password.clone()) {
            Err(ClientError::Login(LoginError::NoSecret { .. })) if self.password.is_none() => {
                let prompt = format!("Password for user {}: ", self.user);
                let typed = terminal::read_hidden(&prompt).ok().filter(|typed| !typed.is_empty());
                self.password = typed.map(Zeroizing::new);
                self.connect_with(address, self.password.clone())
            }
            result => result,
        }
    }

    fn connect_with(
        &self,
        address: &Address,
        password: Option<Zeroizing<String>>,
    ) -> Result<(Client, BackendSslmode), ClientError> {
        let secret = password.map(Secret::Plain);
        let connect = |tls| {
            let target = Target {
                host: address.host.clone(),
                port: address.port,
                user: self.user.clone(),
                database: self.database.clone(),
                application_name: "pgbalancer init",
                purpose: Purpose::Other,
                tls,
                password_command: None,
                kerberos: None,
                require_auth: self.trust.require_auth(),
                options: self.endpoint(address).to_owned(),
            };
            Client::connect(&target, secret.as_ref(), LIMITS)
        };
        let mut result = Err(ClientError::Closed);
        for (mode, tls) in self.trust.attempts(&address.host) {
            result = connect(tls).map(|client| (client, mode));
            match &result {
                Err(ClientError::Tls { .. }) => {}
                // pg_hba.conf may accept only connections without TLS.
                Err(ClientError::Server { code, .. }) if code == INVALID_AUTHORIZATION => {}
                _ => break,
            }
        }
        result
    }

    /// Describes a failed login with its remedy.
    pub(super) fn describe(&self, address: &Address, error: &ClientError) -> String {
        let user = &self.user;
        let remedy = match error {
            ClientError::Connect { source, .. } => return format!("could not connect to {address}: {source}\n{CHECK_ADDRESS}"),
            ClientError::Login(LoginError::NoSecret { .. }) => {
                return format!(
                    "could not log in to {address}: the server asks for the password of \"{user}\"\n\
                     Set PGPASSWORD, or add a line to ~/.pgpass."
                );
            }
            ClientError::Server { code, .. } if code == INVALID_PASSWORD => {
                "Check the user name, and the password in the URL, PGPASSWORD or ~/.pgpass. Any role that may log in is enough.".to_owned()
            }
            ClientError::Server { code, .. } if code == INVALID_AUTHORIZATION => {
                "Check the user name, and that pg_hba.conf of the server admits this host with this sslmode.".to_owned()
            }
            ClientError::Server { code, .. } if code == UNKNOWN_DATABASE || code == INSUFFICIENT_PRIVILEGE => {
                format!("Name a database that \"{user}\" may use, at the end of the URL or in PGDATABASE.")
            }
            ClientError::Login(LoginError::Forbidden(method)) => format!(
                "Use scram-sha-256 in pg_hba.conf of the server, or list \"{method}\" and the methods of your users in \
                 PGREQUIREAUTH."
            ),
            ClientError::Tls { reason: NegotiationError::NotSupported, .. } => {
                return format!(
                    "could not log in to {address}: the server does not support TLS\n\
                     Set ssl = on there, or use sslmode=disable (PGSSLMODE) in a trusted network."
                );
            }
            ClientError::Tls { .. } if self.trust.has_own_authority => "Check that your CA file (sslrootcert) has signed the certificate of \
                 the server, that the certificate has this host name, and that both sides share a TLS version.".to_owned(),
            ClientError::Tls { .. } => "Name the CA file of the server with ?sslrootcert=FILE in the URL or with PGSSLROOTCERT, and use a host \
                 name that its certificate has.".to_owned(),
            ClientError::Server { .. } | ClientError::Login(_) => "See the log of the server.".to_owned(),
            _ => CHECK_ADDRESS.to_owned(),
        };
        format!("could not log in to {address}: {error}\n{remedy}")
    }
}
