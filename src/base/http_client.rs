//! Settings of all HTTP clients, and a client for JSON. Requests block: only for threads and tools.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::config::ConfigBuilder;
use ureq::http::Response;
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, TlsProvider, parse_pem};
use ureq::typestate::AgentScope;
use ureq::{Agent, Body};

use crate::tls::{LastValid, read_private_key};

/// Maximum size of a response in bytes.
const MAX_RESPONSE_SIZE: u64 = 4 << 20;

/// Number of characters of an error response that are reported.
const MAX_ERROR_LENGTH: usize = 200;

/// Time after which a client is created again, so that it gets new authorities of the system.
const MAX_CLIENT_AGE: Duration = Duration::from_secs(60);

/// The recent results of [`HttpClient::new`], each with the hash of its settings and the time of its creation.
/// Leases and discovery ask every second, and a new TLS context parses all certificates of the system.
static RECENT_CLIENTS: Mutex<Vec<(u64, Instant, HttpClient)>> = Mutex::new(Vec::new());

/// Returns the settings of every HTTP client. The caller adds its time limits, and checks the status of responses.
pub fn configure(trusted: RootCerts, identity: Option<ClientCert>) -> ConfigBuilder<AgentScope> {
    let tls = TlsConfig::builder().provider(TlsProvider::NativeTls).root_certs(trusted).client_cert(identity);
    Agent::config_builder()
        .tls_config(tls.build())
        .http_status_as_error(false)
        // Credentials are for the named server only.
        .max_redirects(0)
        .proxy(None)
        .user_agent(concat!("pgbalancer/", env!("CARGO_PKG_VERSION")))
}

/// Why a request has failed.
pub enum HttpError {
    /// The server has answered with this error status.
    Refused(u16, String),
    /// There is no usable answer in time.
    Failed(String),
}

impl From<HttpError> for String {
    fn from((HttpError::Refused(_, text) | HttpError::Failed(text)): HttpError) -> String {
        text
    }
}

/// HTTP client for JSON, with limits for time and size.
#[derive(Clone)]
pub struct HttpClient(Agent);

impl HttpClient {
    /// Creates a client. `limit`: time for a request and its response; `ca_file`: accepted certificates, or those of the
    /// system.
    ///
    /// # Errors
    /// The file cannot be used.
    pub fn new(
        limit: Duration,
        ca_file: Option<&Path>,
        identity: Option<ClientCert>,
    ) -> Result<HttpClient, String> {
        let trusted = root_certificates(ca_file)?;
        let settings = BuildHasherDefault::<DefaultHasher>::new().hash_one((limit, &trusted, &identity));
        let mut recent = RECENT_CLIENTS.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|(_, created, _)| created.elapsed() < MAX_CLIENT_AGE);
        if let Some((.., client)) = recent.iter().find(|(known, ..)| *known == settings) {
            return Ok(client.clone());
        }
        let client = HttpClient::trusting(limit, trusted, identity);
        recent.push((settings, Instant::now(), client.clone()));
        Ok(client)
    }

    /// As `new`, with certificates that are loaded already.
    pub fn trusting(limit: Duration, trusted: RootCerts, identity: Option<ClientCert>) -> HttpClient {
        HttpClient(configure(trusted, identity).timeout_global(Some(limit)).build().new_agent())
    }

    /// Sends a GET request.
    ///
    /// # Errors
    /// There is no usable answer in time.
    pub fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T, String> {
        Ok(read(url, self.0.get(url).call())?)
    }

    /// As `get`; also returns the time on the server's clock, if the response tells it.
    ///
    /// # Errors
    /// There is no usable answer in time.
    pub fn get_dated<T: DeserializeOwned>(&self, url: &str) -> Result<(T, Option<SystemTime>), String> {
        let response = self.0.get(url).call();
        let header = |name: &str| response.as_ref().ok()?.headers().get(name)?.to_str().ok();
        // The date of a cached response may be old.
        let date = if header("Age").is_none() { header("Date") } else { None };
        let time = date.and_then(|date| httpdate::parse_http_date(date).ok());
        Ok((read(url, response)?, time))
    }

    /// As `post`, with the fields of a form.
    ///
    /// # Errors
    /// There is no usable answer in time.
    pub fn post_form<T: DeserializeOwned>(
        &self,
        url: &str,
        token: &str,
        fields: &[(&str, &str)],
    ) -> Result<T, HttpError> {
        read(url, self.0.post(url).header("Authorization", token).send_form(fields.iter().copied()))
    }

    /// Sends a GET request, with `token` as its Authorization header.
    ///
    /// # Errors
    /// There is no usable answer in time.
    pub fn get_as<T: DeserializeOwned>(&self, url: &str, token: &str) -> Result<T, HttpError> {
        read(url, self.0.get(url).header("Authorization", token).call())
    }

    /// Sends a PUT request, with `token` as its Authorization header.
    ///
    /// # Errors
    /// There is no usable answer in time.
    pub fn put<T: DeserializeOwned>(&self, url: &str, token: &str, body: &Value) -> Result<T, HttpError> {
        let request = self.0.put(url).content_type("application/json").header("Authorization", token);
        read(url, request.send(body.to_string()))
    }

    /// Sends a POST request, with `token` as its Authorization header.
    ///
    /// # Errors
    /// There is no usable answer in time.
    pub fn post<T: DeserializeOwned>(
        &self,
        url: &str,
        token: Option<&str>,
        body: &Value,
    ) -> Result<T, HttpError> {
        let mut request = self.0.post(url).content_type("application/json");
        if let Some(token) = token {
            request = request.header("Authorization", token);
        }
        read(url, request.send(body.to_string()))
    }
}

fn read<T: DeserializeOwned>(
    url: &str,
    response: Result<Response<Body>, ureq::Error>,
) -> Result<T, HttpError> {
    let failed = |error| HttpError::Failed(format!("{url}: {error}"));
    let mut response = response.map_err(failed)?;
    let body = response.body_mut().with_config().limit(MAX_RESPONSE_SIZE).read_to_vec().map_err(failed)?;
    if !response.status().is_success() {
        let text = String::from_utf8_lossy(&body);
        let text: String =
            text.chars().filter(|letter| !letter.is_control()).take(MAX_ERROR_LENGTH).collect();
        return Err(HttpError::Refused(
            response.status().as_u16(),
            format!("{url}: {}: {text}", response.status()),
        ));
    }
    serde_json::from_slice(&body)
        .map_err(|error| HttpError::Failed(format!("{url}: unexpected answer: {error}")))
}

/// Reads the CA certificates of a file; without one, the system's certificates apply.
///
/// # Errors
/// The file cannot be read or has no certificates, and was never valid.
pub fn root_certificates(file: Option<&Path>) -> Result<RootCerts, String> {
    static AUTHORITIES: LastValid<PathBuf, RootCerts> = LastValid::new();
    let Some(path) = file else { return Ok(RootCerts::PlatformVerifier) };
    AUTHORITIES.update(path.to_owned(), read_certificates(path).map(RootCerts::from))
}

/// Reads a client certificate with its chain, and its key.
///
/// # Errors
/// The files cannot be used, and were never valid.
pub fn client_certificate(cert: &Path, key: &Path) -> Result<ClientCert, String> {
    static PAIRS: LastValid<[PathBuf; 2], ClientCert> = LastValid::new();
    let pair = read_certificates(cert).and_then(|chain| {
        let pem = read_private_key(key, chain.first().map(Certificate::der).unwrap_or_default())?;
        let private = PrivateKey::from_pem(&pem).map_err(|error| format!("{}: {error}", key.display()))?;
        Ok(ClientCert::new_with_certs(&chain, private))
    });
    PAIRS.update([cert, key].map(Path::to_owned), pair)
}

fn read_certificates(path: &Path) -> Result<Vec<Certificate<'static>>, String> {
    let text = crate::sys::user_file::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    parse_certificates(&text).map_err(|error| format!("{}: {error}", path.display()))
}

/// Returns the certificates in a PEM text, which must have at least one.
///
/// # Errors
/// The text is invalid, or has no certificate.
pub fn parse_certificates(text: &[u8]) -> Result<Vec<Certificate<'static>>, String> {
    let certificates = parse_pem(text).filter_map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(Ok(certificate)),
        Ok(_) => None,
        Err(error) => Some(Err(error.to_string())),
    });
    let certificates = certificates.collect::<Result<Vec<_>, _>>()?;
    if certificates.is_empty() { Err("contains no certificate".to_owned()) } else { Ok(certificates) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_reused_until_its_settings_change() {
        let [first, same, other] =
            [1, 1, 2].map(|limit| HttpClient::new(Duration::from_secs(limit), None, None).unwrap());
        assert!(std::ptr::eq(first.0.config(), same.0.config()));
        assert!(!std::ptr::eq(first.0.config(), other.0.config()));
    }
}
