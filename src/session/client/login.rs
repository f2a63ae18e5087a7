//! What the session knows of the login: TLS, passwords, time limit.

use std::rc::Rc;
use std::time::Instant;

use super::startup::Tls;
use crate::auth::pool_passwd::Secret;
use crate::pool::{ClientPassword, LoginNeed};

/// State of the login, and the credentials for server connections.
#[derive(Default)]
pub(in crate::session) struct Login {
    /// End of `authentication_timeout`.
    pub(in crate::session) deadline: Option<Instant>,
    /// When the client was asked to authenticate itself.
    pub(in crate::session) asked_at: Option<Instant>,
    pub(in crate::session) tls: Tls,
    /// Host name that also resolves to the client's address, once looked up for pool_hba.conf.
    pub(in crate::session) verified_host: Option<Option<String>>,
    /// Cleartext password of the client, for the servers.
    pub(in crate::session) sent_password: Option<ClientPassword>,
    /// Why that password is wrong. The server is asked nevertheless, so that the time does not reveal which
    /// users are in pool_passwd.
    pub(in crate::session) password_error: Option<String>,
    /// SCRAM keys or password that the client has proved, used to log in to the servers.
    pub(in crate::session) proved_secret: Option<Rc<Secret>>,
    /// Password or verifier from `auth_query`, until the client is authenticated.
    pub(in crate::session) auth_query_secret: Option<Rc<Secret>>,
    pub(in crate::session) need: LoginNeed,
    /// When connections of pgbalancer were last found to fill a limit of the server.
    pub(super) filled_limit_at: Option<Instant>,
}

impl Login {
    /// True if the client has proved a secret that logs in to the servers, too.
    pub(in crate::session) fn is_needed_for_servers(&self) -> bool {
        self.sent_password.is_some() || self.proved_secret.is_some() || self.auth_query_secret.is_some()
    }
}
