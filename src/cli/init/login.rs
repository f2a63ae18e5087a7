//! Login to the servers. The password comes from PGPASSWORD, the password file or a prompt, never from the
//! command line.

use std::env;
use std::time::Duration;

use zeroize::Zeroizing;

use super::super::passfile;
use super::address::Address;
use super::server_trust::ServerTrust;
use crate::auth::pool_passwd::Secret;
use crate::auth::server_login::LoginError;
use crate::config::BackendSslmode;
use crate::pgclient::client::{Client, ClientError, Target};
use crate::sys::terminal;
use crate::tls::INVALID_AUTHORIZATION;

/// User if neither `-U` nor PGUSER is set.
pub(super) const DEFAULT_USER: &str = "pgbalancer";

/// Database with the views that are read; `sr_check_database` has the same default.
const DATABASE: &str = "postgres";

const TIME_LIMIT: Duration = Duration::from_secs(5);

/// User and password for all servers.
pub(super) struct Login {
    pub(super) user: String,
    /// `None` if the servers ask for none.
    pub(super) password: Option<Zeroizing<String>>,
    pub(super) trust: ServerTrust,
}

impl Login {
    pub(super) fn new(user: Option<String>) -> Result<Login, String> {
        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        let user = user.or_else(|| variable("PGUSER")).unwrap_or_else(|| DEFAULT_USER.to_owned());
        // Such a name could not be written to the files.
        if user.is_empty() || user.contains(|letter: char| "'\\:#\"".contains(letter) || letter.is_control())
        {
            return Err(format!("user name \"{}\" cannot be used", user.escape_debug()));
        }
        Ok(Login {
            user,
            password: variable("PGPASSWORD").map(Zeroizing::new),
            trust: ServerTrust::from_environment()?,
        })
    }

    /// Logs in, and asks for the password if the server needs one. Also returns the strictest mode that works.
    pub(super) fn connect(&mut self, address: &Address) -> Result<(Client, BackendSslmode), ClientError> {
        if self.password.is_none() {
            let fields = [&*address.host, &address.port.to_string(), DATABASE, &self.user];
            let path = passfile::path("PGPASSFILE", ".pgpass");
            let found = path.and_then(|path| passfile::password(&path, &fields));
            self.password = found.map(Zeroizing::new);
        }
        match self.connect_with_password(address) {
            Err(ClientError::Login(LoginError::NoSecret { .. })) if self.password.is_none() => {
                let prompt = format!("Password for user {}: ", self.user);
                let typed = terminal::read_hidden(&prompt).ok().filter(|typed| !typed.is_empty());
                self.password = typed.map(Zeroizing::new);
                self.connect_with_password(address)
            }
            result => result,
        }
    }

    fn connect_with_password(&self, address: &Address) -> Result<(Client, BackendSslmode), ClientError> {
        let secret = self.password.as_ref().map(|password| Secret::Plain(password.clone()));
        let connect = |tls| {
            let target = Target {
                host: address.host.clone(),
                port: address.port,
                user: self.user.clone(),
                database: DATABASE.to_owned(),
                application_name: "pgbalancer init",
                tls,
                password_command: None,
                kerberos: None,
                require_auth: self.trust.require_auth(),
            };
            Client::connect(&target, secret.as_ref(), TIME_LIMIT)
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
            ClientError::Login(LoginError::NoSecret { .. }) => {
                return format!(
                    "could not log in to {address}: the server asks for the password of \"{user}\"\n\
                     Set PGPASSWORD, or add a line to ~/.pgpass."
                );
            }
            ClientError::Server { code, .. } if code == "28P01" || code == "28000" => format!(
                "Check the password in PGPASSWORD or ~/.pgpass, and pg_hba.conf of the server. To create the role, \
                 run as superuser on the primary:\n\
                 CREATE ROLE \"{user}\" LOGIN PASSWORD '…';\n{}",
                crate::pgclient::auth_query::setup_sql(user).trim_end()
            ),
            ClientError::Login(LoginError::Forbidden(method)) => format!(
                "Use scram-sha-256 in pg_hba.conf of the server, or list \"{method}\" and the methods of your users in \
                 PGREQUIREAUTH."
            ),
            ClientError::Tls { .. } => "Check PGSSLROOTCERT and the certificate of the server.".to_owned(),
            ClientError::Server { .. } | ClientError::Login(_) => "See the log of the server.".to_owned(),
            _ => "Check the host name and the port, and listen_addresses of the server.".to_owned(),
        };
        format!("could not log in to {address}: {error}\n{remedy}")
    }
}
