//! Login to the REST API: checks user and password, or the login link, and issues a token.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use hyper::Response;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::RestServer;
use super::connection::Origin;
use super::reply::{self, JSON, ResponseBody};
use crate::rest::action::trim_body;
use crate::rest::{ApiError, LinkBody, LoginBody, LoginResult, parse_body};
use crate::service::json;
use crate::service::reloading_file::ReloadingFile;
use auth::login_link::LinkRefusal;
use auth::pcp_conf;
use auth::rest_users::{self, RestUsers};
use auth::token::{Claims, Role, TokenError};
use base::sys::{clock, random};
use state::config::Config;
use state::shm::CountedFailure;

/// Maximum length of a password; longer ones are rejected.
const MAX_PASSWORD_LENGTH: usize = 1024;

/// Maximum time that a login waits for a free thread.
const THREAD_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The file `rest_api_auth_file`, shared with the threads that check passwords.
#[derive(Clone)]
pub(super) struct AuthFile(Option<Arc<Mutex<ReloadingFile<RestUsers>>>>);

impl AuthFile {
    pub(super) fn of(config: &Config) -> AuthFile {
        let name = &config.rest_api_auth_file;
        let path: Option<PathBuf> = (!name.is_empty()).then(|| config.path(name));
        AuthFile(path.map(|path| Arc::new(Mutex::new(ReloadingFile::new(path, rest_users::load)))))
    }
}

impl RestServer {
    /// Handles a request for a token.
    pub(super) async fn login(
        &self,
        origin: &Origin,
        body: &[u8],
    ) -> Result<Response<ResponseBody>, ApiError> {
        let file = self.auth_file.borrow().clone();
        if trim_body(body).is_empty() {
            // Old scripts send no password. The token permits only what local clients may do without one.
            return match self.account_stamp("") {
                Some(account) if origin.peer.is_local() => self.token(String::new(), Role::Operator, account),
                _ => Err(self.refusal(origin, "user and password are required")),
            };
        }
        let LoginBody { username, password } = parse_body(body)?;
        let password = Zeroizing::new(password);
        self.check_throttle(origin)?;
        // Before the password is checked, since the file may change meanwhile.
        let account = self.account_stamp(&username);
        let role = match file.0 {
            Some(file) => self.check_in_thread(origin, file, username.clone(), password).await?,
            None => {
                self.begin_attempt(origin)?;
                self.is_pcp_user(&username, &password).then_some(Role::Operator)
            }
        };
        let name = username.escape_debug().take(128).collect::<String>();
        match role.zip(account) {
            Some((role, account)) => {
                self.attempts.borrow_mut().withdraw_failure(origin.peer.ip());
                base::log!(Log, "REST user \"{name}\" from {}: login as {}: done", origin.text, role.name());
                self.token(username, role, account)
            }
            None => {
                self.context.borrow().segment.failures.count(CountedFailure::Rest);
                base::log!(Warning, "REST user \"{name}\" from {}: login: refused", origin.text);
                Err(self.refusal(origin, "username and/or password does not match"))
            }
        }
    }

    /// Handles a request for a token that has the secret of the login link.
    pub(super) fn login_by_link(
        &self,
        origin: &Origin,
        body: &[u8],
    ) -> Result<Response<ResponseBody>, ApiError> {
        let LinkBody { secret } = parse_body(body)?;
        self.check_throttle(origin)?;
        let refuse = |refusal: LinkRefusal| {
            self.context.borrow().segment.failures.count(CountedFailure::Rest);
            self.attempts.borrow_mut().record_failure(origin.peer.ip(), Instant::now());
            base::log!(Warning, "refused a login to the dashboard from {}: {refusal}", origin.text);
            ApiError::new(401, refusal.to_string())
        };
        let context = self.context.borrow();
        // The link belongs to a user of pcp.conf. A reload may have replaced these users.
        let link = match &context.login_link {
            Some(link) if self.auth_file.borrow().0.is_none() => link,
            _ => return Err(refuse(LinkRefusal::Unknown)),
        };
        let user = link
            .redeem(&secret, origin.peer.is_local(), (Instant::now(), SystemTime::now()))
            .map_err(refuse)?;
        let account = self.account_stamp(user).ok_or(LinkRefusal::Expired).map_err(refuse)?;
        base::log!(Log, "REST user \"{user}\" from {}: login by link: done", origin.text);
        self.token(user.to_owned(), Role::Operator, account)
    }

    /// Counts a login as failed until its password has proved to be right. A client that disconnects during the slow check
    /// would otherwise not be counted, and could keep the threads busy without any limit.
    fn begin_attempt(&self, origin: &Origin) -> Result<(), ApiError> {
        self.check_throttle(origin)?;
        self.attempts.borrow_mut().record_failure(origin.peer.ip(), Instant::now());
        Ok(())
    }

    /// Returns the error for a failed login: `text`, unless there is no user at all.
    fn refusal(&self, origin: &Origin, text: &str) -> ApiError {
        let context = self.context.borrow();
        let Some(advice) = rest_users::advice_without_users(&context.config, context.files.pcp.path()) else {
            return ApiError::new(401, text);
        };
        // Other hosts must not learn paths.
        let advice = if origin.peer.is_local() {
            advice.as_str()
        } else {
            "add a user to pcp.conf, or to rest_api_auth_file if that is set"
        };
        ApiError::new(401, format!("no login is configured; {advice}"))
    }

    /// Returns the claims of a token that is valid at time `now`, if its user is unchanged and has not logged out.
    pub(super) fn check_token(&self, token: &str, now: SystemTime) -> Result<Claims, TokenError> {
        let claims = self.tokens.borrow().check(token, clock::to_unix_seconds(now))?;
        if self.logouts.borrow().has_ended(&claims) {
            return Err(TokenError::LoggedOut);
        }
        let is_unchanged = self.account_stamp(&claims.sub).is_some_and(|stamp| stamp == claims.account);
        if is_unchanged { Ok(claims) } else { Err(TokenError::Revoked) }
    }

    /// Returns the stamp for the tokens of a user, if it exists. An open API has a user without a name.
    fn account_stamp(&self, user: &str) -> Option<String> {
        let account = match &self.auth_file.borrow().0 {
            _ if user.is_empty() => self.policy.borrow().is_open.then(Zeroizing::default),
            Some(file) => file.lock().unwrap_or_else(PoisonError::into_inner).current().account(user),
            None => self.pcp_users.borrow_mut().current().account(user),
        };
        Some(self.tokens.borrow().stamp(&account?))
    }

    fn check_throttle(&self, origin: &Origin) -> Result<(), ApiError> {
        self.attempts.borrow().check(origin.peer.ip(), Instant::now()).map_err(|seconds| {
            let text = format!("too many failed logins; try again in {seconds} seconds");
            ApiError { retry_after: Some(seconds), ..ApiError::new(429, text) }
        })
    }

    /// Checks a password against the file; returns the role. Runs in a thread, as the hash is slow by design.
    async fn check_in_thread(
        &self,
        origin: &Origin,
        file: Arc<Mutex<ReloadingFile<RestUsers>>>,
        name: String,
        password: Zeroizing<String>,
    ) -> Result<Option<Role>, ApiError> {
        let busy =
            || ApiError { retry_after: Some(5), ..ApiError::new(503, "too many logins at once; try again") };
        let turn = timeout(THREAD_WAIT_TIMEOUT, self.checkers.clone().acquire_owned()).await;
        let Ok(Ok(turn)) = turn else { return Err(busy()) };
        self.begin_attempt(origin)?;
        let checked = spawn_blocking(move || {
            let _turn = turn;
            let users = file.lock().unwrap_or_else(PoisonError::into_inner).current().clone();
            let authenticated = users.authenticate(&name, &password);
            if password.len() <= MAX_PASSWORD_LENGTH { authenticated } else { None }
        });
        checked.await.map_err(|_| busy())
    }

    /// True for users of pcp.conf, which have all rights.
    fn is_pcp_user(&self, name: &str, password: &str) -> bool {
        let mut salt = [0; 4];
        random::fill(&mut salt);
        let response = pcp_conf::response(name.as_bytes(), password.as_bytes(), salt);
        let mut users = self.pcp_users.borrow_mut();
        users.current().is_valid_response(name.as_bytes(), salt, response.as_bytes())
            && password.len() <= MAX_PASSWORD_LENGTH
    }

    fn token(&self, user: String, role: Role, account: String) -> Result<Response<ResponseBody>, ApiError> {
        let expiry = self.context.borrow().config.rest_api_jwt_expiry.as_secs();
        let now = clock::unix_seconds();
        let mut id = [0; 16];
        random::fill(&mut id);
        let jti = format!("{:032x}", u128::from_le_bytes(id));
        let claims = Claims { sub: user, role, account, jti, iat: now, exp: now.saturating_add(expiry) };
        let token = self.tokens.borrow().issue(&claims);
        let token =
            token.map_err(|error| ApiError::new(503, format!("could not create a token: {error}")))?;
        let body = LoginResult { token, expires_in: expiry, token_type: "Bearer", role: role.name() };
        Ok(reply::uncached(200, JSON, json::text(&body)))
    }
}
