//! What a session logs in to the servers with.

use std::rc::Rc;
use std::time::Duration;

use super::{Client, Ctx};
use crate::pool::{CheckoutRequest, Holder, LoginNeed};
use auth::pool_passwd::Secret;
use state::shm::LoginRefusal;

#[derive(Default)]
pub(super) struct Credentials {
    /// SCRAM keys or password that the client has proved, or the password of `database_user`.
    secret: Option<Rc<Secret>>,
    /// The client has only sent that password, and a server must still check it.
    is_unverified: bool,
    /// The client has asked for a server before its authentication.
    is_anonymous: bool,
    /// Name of the client, if its key has `database_user`.
    pub(super) own_user: Option<Box<str>>,
    /// Method and identity of a single sign-on, as `system_user` of PostgreSQL.
    pub(super) system_user: Option<Box<str>>,
    /// Time from which the session ends between transactions (Unix seconds).
    expiry: Option<u64>,
    /// Why the login is refused, if the SQLSTATE of its error does not tell.
    pub(super) refusal: Option<LoginRefusal>,
}

share_default!(Credentials);

impl Ctx<'_> {
    /// Records the person or service behind the role. It is always logged, because the servers see only the role.
    pub(crate) fn set_system_user(&mut self, method: &str, identity: &str) {
        let identity = identity.replace(char::is_control, "?");
        let client = &mut *self.client;
        let user = client.user();
        let database = &client.key().database;
        let origin = client.origin();
        base::log!(
            Log,
            "connection authenticated: identity={identity:?} method={method} user={user:?} database={database:?} {origin}"
        );
        client.credentials.system_user = Some(format!("{method}:{identity}").into());
    }
}

impl Client {
    pub(crate) fn set_expiry(&mut self, expiry: Option<u64>) {
        self.credentials.expiry = expiry;
    }

    pub(crate) fn has_expiry(&self) -> bool {
        self.credentials.used().is_some_and(|it| it.expiry.is_some())
    }

    /// True if the session must end because its token has expired.
    pub(crate) fn has_expired(&self, unix_now: u64) -> bool {
        self.credentials.used().and_then(|it| it.expiry).is_some_and(|expiry| expiry <= unix_now)
    }

    /// True if the client has sent a password that no server has accepted yet.
    pub(crate) fn has_unverified_password(&self) -> bool {
        self.credentials.used().is_some_and(|it| it.is_unverified)
    }

    /// Returns the client's SCRAM keys or password.
    pub(crate) fn secret(&self) -> Option<&Rc<Secret>> {
        self.credentials.used()?.secret.as_ref()
    }

    pub(crate) fn keep_unverified_password(&mut self, password: Rc<Secret>) {
        self.credentials.secret = Some(password);
        self.credentials.is_unverified = true;
    }

    /// Records that a server has admitted the client. A password that it has not checked proves nothing, and is dropped.
    pub(crate) fn end_password_check(&mut self, was_checked: bool) {
        self.credentials.is_unverified = false;
        if !was_checked {
            self.credentials.secret = None;
        }
    }

    pub(crate) fn keep_secret(&mut self, secret: Option<Rc<Secret>>) {
        if secret.is_some() {
            self.credentials.secret = secret;
        }
    }

    pub(super) fn replace_credentials(&mut self, secret: Option<Secret>) {
        self.credentials.secret = secret.map(Rc::new);
    }

    /// True if the login of the client is complete.
    pub(crate) fn has_logged_in(&self) -> bool {
        self.stage.is_some()
    }

    /// Returns whether the next connection must be a new login to its server.
    pub(crate) fn login_need(&self) -> LoginNeed {
        self.login_need
    }

    pub(crate) fn require_login(&mut self, need: LoginNeed) {
        self.login_need = need;
    }

    /// Records whether the client asks for a server before its authentication.
    pub(crate) fn set_anonymous(&mut self, is_anonymous: bool) {
        // Any write allocates the credentials.
        if self.credentials.is_anonymous != is_anonymous {
            self.credentials.is_anonymous = is_anonymous;
        }
    }

    /// Returns what the pool needs to open a connection for this session.
    pub(crate) fn checkout_request(&self, waited: Duration) -> CheckoutRequest<'_> {
        CheckoutRequest {
            holder: Holder::Session(self.slot),
            application_name: self.application_name(),
            is_unverified: self.has_unverified_password(),
            client_secret: self.secret(),
            waited,
            is_exempt: self.identity.key.is_replication(),
            login_need: self.login_need,
            takes_any_settings: false,
            may_wait_for_move: false,
            has_other_node: false,
            setting_mask: self.setting_mask(),
            is_new_client: !self.has_logged_in(),
            is_anonymous: !self.has_logged_in() && self.credentials.is_anonymous,
        }
    }
}
