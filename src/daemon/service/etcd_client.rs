//! Requests to etcd's JSON gateway, with a password and a client certificate. Blocks: only for threads.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use base::http_client::{HttpClient, HttpError, client_certificate};
use state::config::Config;

/// The last login of this process, and its token. A login costs etcd a slow hash of the password.
static TOKEN: Mutex<Option<(Value, Option<String>)>> = Mutex::new(None);

/// The `etcd_*` parameters. The files are read for each request, so that they can be renewed.
#[derive(Clone)]
pub(crate) struct EtcdClient {
    limit: Duration,
    ca_file: Option<PathBuf>,
    /// Client certificate and its key.
    identity: Option<(PathBuf, PathBuf)>,
    /// Body of the request for a token.
    login: Option<Value>,
}

impl EtcdClient {
    /// Creates a client. `limit`: time for each HTTP request.
    pub(crate) fn configured(config: &Config, limit: Duration) -> EtcdClient {
        let file = |name: &str| (!name.is_empty()).then(|| config.path(name));
        let login = json!({ "name": config.etcd_user, "password": config.etcd_password });
        EtcdClient {
            limit,
            ca_file: file(&config.etcd_ca_file).or_else(|| file(&config.backend_discovery_ca_file)),
            identity: file(&config.etcd_cert_file).zip(file(&config.etcd_key_file)),
            login: (!config.etcd_user.is_empty()).then_some(login),
        }
    }

    /// Sends a request such as `kv/range` to the server at `base`. Logs in if there is no valid token.
    ///
    /// # Errors
    /// There is no usable answer in time.
    pub(crate) fn post<T: DeserializeOwned>(
        &self,
        base: &str,
        path: &str,
        body: &Value,
    ) -> Result<T, String> {
        let identity = self.identity.as_ref().map(|(cert, key)| client_certificate(cert, key)).transpose()?;
        let http = HttpClient::new(self.limit, self.ca_file.as_deref(), identity)?;
        let url = format!("{base}/v3/{path}");
        let Some(login) = &self.login else { return Ok(http.post(&url, None, body)?) };
        let cache = || TOKEN.lock().unwrap_or_else(PoisonError::into_inner);
        let known = cache().clone().filter(|(used, _)| used == login);
        match known.map(|(_, token)| http.post(&url, token.as_deref(), body)) {
            None | Some(Err(HttpError::Refused(..))) => {}
            Some(result) => return Ok(result?),
        }
        let token = match http.post::<Value>(&format!("{base}/v3/auth/authenticate"), None, login) {
            // Clients get their passwords before etcd starts to require them.
            Err(HttpError::Refused(_, text)) if is_authentication_disabled(&text) => None,
            answer => answer?["token"].as_str().map(str::to_owned),
        };
        *cache() = Some((login.clone(), token.clone()));
        Ok(http.post(&url, token.as_deref(), body)?)
    }
}

/// True if etcd has refused a login because it requires none. Other errors have the same status, so only the text shows this.
fn is_authentication_disabled(response: &str) -> bool {
    response.contains("authentication is not enabled")
}
