//! Requests to an OpenID provider. They block, and always use TLS with a verified certificate.

use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};
use ureq::tls::RootCerts;

use super::jwt::Key;
use crate::password::Password;
use base::http_client::{HttpClient, HttpError, parse_certificates};
use state::shm::ResultSlot;

/// Time limit for one request.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);

pub(super) const NO_INTROSPECTION: &str = "the provider names no introspection_endpoint";

/// Maximum length of the metadata as JSON. The rest of its slot is for the state of the cache.
const MAX_METADATA: usize = ResultSlot::CAPACITY - 1024;

const OPENID_PATH: &str = "/.well-known/openid-configuration";
const OAUTH_PATH: &str = "/.well-known/oauth-authorization-server";

/// Characters that are escaped in the credentials of a client (RFC 6749, 2.3.1).
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The provider of a rule.
pub struct Provider {
    issuer: String,
    discovery_url: String,
    /// Hash of its address and the trusted certificates. Rules with the same ID share their keys.
    pub(super) id: u64,
    /// Authorization header for introspection.
    credentials: Option<Password>,
    /// Has the authorities that were read with the rule.
    first_client: HttpClient,
    /// Read for each request, so that it can be renewed.
    pub(crate) ca_file: Option<PathBuf>,
}

/// What a provider publishes.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Metadata {
    pub(super) keys: Vec<Key>,
    pub(super) introspection_endpoint: Option<String>,
}

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: Option<String>,
    introspection_endpoint: Option<String>,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

impl Provider {
    /// As in PostgreSQL, `url` is the issuer or its discovery document. `authorities` (PEM) replace the system's CA certificates.
    pub(crate) fn new(url: &str, authorities: Option<&str>) -> Result<Provider, String> {
        require_https(url)?;
        let (issuer, discovery_url) = match [OPENID_PATH, OAUTH_PATH].iter().find(|path| url.contains(**path))
        {
            Some(path) => (url.replacen(path, "", 1), url.to_owned()),
            None => (url.to_owned(), format!("{}{OPENID_PATH}", url.trim_end_matches('/'))),
        };
        let trusted = match authorities {
            Some(text) => {
                parse_certificates(text.as_bytes()).map_err(|why| format!("ca_file: {why}"))?.into()
            }
            None => RootCerts::PlatformVerifier,
        };
        let hash = Sha256::digest(format!("{url}\0{}", authorities.unwrap_or_default()));
        let id = hash.iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte));
        Ok(Provider {
            issuer,
            discovery_url,
            id,
            credentials: None,
            first_client: HttpClient::trusting(TIMEOUT, trusted, None),
            ca_file: None,
        })
    }

    fn http(&self) -> HttpClient {
        let current =
            self.ca_file.as_deref().and_then(|file| HttpClient::new(TIMEOUT, Some(file), None).ok());
        current.unwrap_or_else(|| self.first_client.clone())
    }

    /// Sets pgbalancer's own account at the provider.
    pub(crate) fn enable_introspection(&mut self, client_id: &str, secret: &str) {
        let [id, secret] = [client_id, secret].map(|text| utf8_percent_encode(text, RESERVED));
        let header = format!("Basic {}", STANDARD.encode(format!("{id}:{secret}")));
        self.credentials = Some(Password::new(header.into()));
    }

    /// Returns the value that tokens have in claim `iss`.
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    pub(super) fn discovery_url(&self) -> &str {
        &self.discovery_url
    }

    pub(super) fn can_introspect(&self) -> bool {
        self.credentials.is_some()
    }

    /// Makes each request that logins need. Returns the difference between the provider's clock and that of this
    /// host, if the provider tells its time.
    ///
    /// # Errors
    /// Tokens cannot be checked.
    pub fn examine(&self) -> Result<Option<Duration>, String> {
        let (metadata, clock_offset) = self.fetch()?;
        if self.can_introspect() {
            self.introspect(&metadata.introspection_endpoint.ok_or(NO_INTROSPECTION)?, "pgbalancer-doctor")?;
        } else if metadata.keys.is_empty() {
            return Err(
                "it publishes no key for RSA with at least 2048 bits, ES256, ES384 or EdDSA".to_owned()
            );
        }
        Ok(clock_offset)
    }

    /// Returns the metadata, and the difference between the clocks.
    pub(super) fn fetch(&self) -> Result<(Metadata, Option<Duration>), String> {
        let (found, time) = self.http().get_dated::<Discovery>(&self.discovery_url)?;
        let clock_offset =
            time.map(|it| SystemTime::now().duration_since(it).unwrap_or_else(|ahead| ahead.duration()));
        if found.issuer != self.issuer {
            return Err(format!("{} names another issuer: {:?}", self.discovery_url, found.issuer));
        }
        let keys = match &found.jwks_uri {
            Some(url) => {
                self.http().get::<KeySet>(require_https(url)?)?.keys.iter().filter_map(Key::parse).collect()
            }
            None => Vec::new(),
        };
        let metadata = Metadata { keys, introspection_endpoint: found.introspection_endpoint };
        match serde_json::to_vec(&metadata) {
            Ok(json) if json.len() <= MAX_METADATA => Ok((metadata, clock_offset)),
            _ => Err(format!("its {} keys need more than {MAX_METADATA} bytes", metadata.keys.len())),
        }
    }

    /// Returns what the provider knows about a token.
    pub(super) fn introspect(&self, endpoint: &str, token: &str) -> Result<Value, String> {
        let form = [("token", token), ("token_type_hint", "access_token")];
        let credentials = self.credentials.as_deref().unwrap_or_default();
        match self.http().post_form::<Value>(require_https(endpoint)?, credentials, &form) {
            Ok(answer) if answer["active"].is_boolean() => Ok(answer),
            Ok(_) => Err(format!("{endpoint}: unexpected answer")),
            Err(HttpError::Refused(401 | 403, _)) => {
                Err(format!("{endpoint} refuses client_id or its secret"))
            }
            // The text of the response may repeat the token.
            Err(HttpError::Refused(status, _)) => Err(format!("{endpoint}: HTTP status {status}")),
            Err(HttpError::Failed(why)) => Err(why),
        }
    }
}

fn require_https(url: &str) -> Result<&str, String> {
    if url.starts_with("https://") { Ok(url) } else { Err(format!("{url:?} is not an https URL")) }
}

impl PartialEq for Provider {
    fn eq(&self, other: &Provider) -> bool {
        self.id == other.id && self.credentials == other.credentials
    }
}

impl Eq for Provider {}

impl fmt::Debug for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.issuer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issuer_and_discovery_url_follow_from_each_other() {
        let expand = |text: &str| format!("https://{}", text.replace('*', OPENID_PATH));
        for [url, issuer, discovery] in
            [["a/b", "a/b", "a/b*"], ["a/", "a/", "a*"], ["a*", "a", "a*"], ["a*/", "a/", "a*/"]]
        {
            let provider = Provider::new(&expand(url), None).unwrap();
            assert_eq!((provider.issuer, provider.discovery_url), (expand(issuer), expand(discovery)));
        }
    }
}
