//! What the session knows of the login: TLS, passwords, time limit.

use std::rc::Rc;
use std::time::Instant;

use super::startup::Tls;
use crate::auth::pool_passwd::Secret;
use crate::pool::{ClientPassword, LoginNeed};

/// State of the login, and the credentials for server connections.
#[derive(Default)]
pub(crate) struct Login {
    /// End of `authentication_timeout`.
    pub(crate) deadline: Option<Instant>,
    /// When the client was asked to authenticate itself.
    pub(crate) asked_at: Option<Instant>,
    pub(crate) tls: Tls,
    /// Host name that also resolves to the client's address, once looked up for pool_hba.conf.
    pub(crate) verified_host: Option<Option<String>>,
    /// Cleartext password of the client, for the servers.
    pub(crate) sent_password: Option<ClientPassword>,
    /// Why that password is wrong. The server is asked nevertheless, so that the time does not reveal which
    /// users are in pool_passwd.
    pub(crate) password_error: Option<String>,
    /// SCRAM keys or password that the client has proved, used to log in to the servers.
    pub(crate) proved_secret: Option<Rc<Secret>>,
    /// Password or verifier from `auth_query`, until the client is authenticated.
    pub(crate) auth_query_secret: Option<Rc<Secret>>,
    pub(crate) need: LoginNeed,
    /// When connections of pgbalancer were last found to fill a limit of the server.
    pub(super) filled_limit_at: Option<Instant>,
}

impl Login {
    /// True if the client has proved a secret that logs in to the servers, too.
    pub(crate) fn is_needed_for_servers(&self) -> bool {
        self.sent_password.is_some() || self.proved_secret.is_some() || self.auth_query_secret.is_some()
    }
}
