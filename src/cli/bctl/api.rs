//! Authenticated access to the REST API. Sends the stored token; if the server rejects it and a password file
//! is configured, logs in again.

use std::io::{self, BufRead, IsTerminal};

use serde_json::{Value, json};
use ureq::Body;
use ureq::http::Response;
use zeroize::Zeroizing;

use super::client::{ApiResponse, Client, ResponseTimeout};
use super::failure::Failure;
use super::secret_files;
use super::settings::Settings;
use super::tokens::{Token, Tokens};
use base::sys::{clock, terminal};

/// Lifetime of a token in seconds if the server does not report one.
const DEFAULT_TOKEN_LIFETIME: u64 = 3600;

/// REST API of a server, with the credentials of the user.
pub(super) struct Api<'a> {
    client: Client,
    pub(super) settings: &'a Settings,
    /// The token is from an earlier login. The server may have changed its secret since.
    uses_stored_token: bool,
    /// True if the stored token of an earlier login is no longer valid.
    has_expired_token: bool,
}

/// Error for a request without a token if there was one. The server only reports that it needs a token.
const EXPIRED: &str = r#"{"error":"Unauthorized","message":"the stored token has expired","status":401}"#;

impl<'a> Api<'a> {
    /// Uses the token of the settings, or the token from an earlier login.
    pub(super) fn new(settings: &'a Settings) -> Result<Api<'a>, Failure> {
        let mut api = Api::without_token(settings)?;
        let token = match &settings.token {
            Some(token) => Some(token.clone()),
            None => api.stored_token()?,
        };
        api.uses_stored_token = settings.token.is_none() && token.is_some();
        api.client.set_token(token);
        if settings.ask_password {
            api.log_in()?;
        }
        api.client.may_use_socket = settings.username.is_none();
        Ok(api)
    }

    /// Returns the stored token of an earlier login, unless it has expired.
    fn stored_token(&mut self) -> Result<Option<String>, Failure> {
        let settings = self.settings;
        let Some(tokens) = tokens(settings)? else { return Ok(None) };
        let kept = tokens.find(&settings.server.to_string(), settings.username.as_deref());
        self.has_expired_token = kept.is_some_and(|kept| kept.expires_at <= clock::unix_seconds());
        if self.has_expired_token {
            return Ok(None);
        }
        Ok(kept.map(|kept| kept.token.clone()))
    }

    pub(super) fn without_token(settings: &'a Settings) -> Result<Api<'a>, Failure> {
        let mut client = Client::new(&settings.server, settings.tls.as_ref(), settings.verbose)?;
        client.cluster.clone_from(&settings.cluster);
        Ok(Api { client, settings, uses_stored_token: false, has_expired_token: false })
    }

    /// Sends the following requests to this cluster.
    pub(super) fn select_cluster(&mut self, name: &str) {
        self.client.cluster = Some(name.to_owned());
    }

    pub(super) fn get(&mut self, path: &str) -> Result<ApiResponse, Failure> {
        self.with_login(|client| client.get(path))
    }

    /// Sends a POST request with an optional body.
    pub(super) fn post(
        &mut self,
        path: &str,
        body: Option<&Value>,
        timeout: ResponseTimeout,
    ) -> Result<ApiResponse, Failure> {
        self.with_login(|client| client.request("POST", path, body, timeout))
    }

    /// Opens the event stream.
    pub(super) fn stream(&mut self, path: &str) -> Result<Response<Body>, Failure> {
        self.with_login(|client| client.stream(path))
    }

    /// True if a login needs no prompt.
    pub(super) fn has_password(&self) -> bool {
        self.settings.password_file.is_some() && self.settings.username.is_some()
    }

    /// Sends a request, and again if it was refused: after a login, or without a stale token, which the server may not
    /// need. That is safe: a refused request was not executed.
    fn with_login<T>(&mut self, request: impl Fn(&Client) -> Result<T, Failure>) -> Result<T, Failure> {
        let mut result = request(&self.client);
        if let Err(Failure::Refused(status @ (401 | 403), _)) = result {
            if self.has_password() && (status == 401 || !self.client.has_token()) {
                self.log_in()?;
                return request(&self.client);
            }
            if status == 401 && std::mem::take(&mut self.uses_stored_token) {
                self.has_expired_token = true;
                self.client.set_token(None);
                result = request(&self.client);
            }
        }
        match result {
            Err(Failure::Refused(401, _)) if self.has_expired_token => {
                Err(Failure::Refused(401, EXPIRED.to_owned()))
            }
            other => other,
        }
    }

    /// Logs in and stores the token. Without a user name the request has no body, which some servers allow.
    pub(super) fn log_in(&mut self) -> Result<ApiResponse, Failure> {
        let user = match &self.settings.username {
            None if io::stdin().is_terminal() => Some(prompt_user_name()?),
            other => other.clone(),
        };
        let body = match &user {
            Some(user) => Some(json!({ "username": user, "password": *self.password()? })),
            None if self.settings.password_file.is_some() || self.settings.ask_password => {
                return Err(Failure::Usage("a password needs a user name: use -U".to_owned()));
            }
            None => None,
        };
        self.client.set_token(None);
        let answer = self.client.request("POST", "/auth/login", body.as_ref(), ResponseTimeout::Default)?;
        let Some(token) = answer.value.get("token").and_then(Value::as_str) else {
            return Err(Failure::Local("the server has accepted the login but sent no token".to_owned()));
        };
        self.client.set_token(Some(token.to_owned()));
        if let Some(mut tokens) = tokens(self.settings)? {
            let life =
                answer.value.get("expires_in").and_then(Value::as_u64).unwrap_or(DEFAULT_TOKEN_LIFETIME);
            let now = clock::unix_seconds();
            let token = Token {
                server: self.settings.server.to_string(),
                user: user.unwrap_or_default(),
                token: token.to_owned(),
                expires_at: now.saturating_add(life),
            };
            tokens.store(token, now)?;
        }
        Ok(answer)
    }

    /// Asks the server to end this token.
    pub(super) fn log_out(&mut self, token: String) -> Result<ApiResponse, Failure> {
        self.client.set_token(Some(token));
        self.client.request("POST", "/auth/logout", None, ResponseTimeout::Default)
    }

    fn password(&self) -> Result<Zeroizing<String>, Failure> {
        match &self.settings.password_file {
            Some(path) if !self.settings.ask_password => secret_files::password(path),
            _ => prompt_password("Password: "),
        }
    }
}

/// Reads the stored tokens; `None` if there is no home directory.
pub(super) fn tokens(settings: &Settings) -> Result<Option<Tokens>, Failure> {
    settings.home.as_deref().map(Tokens::read).transpose()
}

/// Reads a password without echo.
pub(super) fn prompt_password(prompt: &str) -> Result<Zeroizing<String>, Failure> {
    let read = terminal::read_hidden(prompt);
    read.map(Zeroizing::new).map_err(|error| Failure::Local(format!("could not read the password: {error}")))
}

fn prompt_user_name() -> Result<String, Failure> {
    eprint!("Username: ");
    let mut line = String::new();
    let read = io::stdin().lock().read_line(&mut line);
    read.map_err(|error| Failure::Local(format!("could not read the user name: {error}")))?;
    match line.trim() {
        "" => Err(Failure::Usage("no user name given".to_owned())),
        name => Ok(name.to_owned()),
    }
}
