//! HTTP client for JSON, with limits for time and size. Blocks: only for threads.

use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::Response;
use ureq::tls::{PemItem, RootCerts, TlsConfig, TlsProvider, parse_pem};
use ureq::{Agent, Body};

/// Maximum size of a response in bytes.
const MAX_RESPONSE_SIZE: u64 = 4 << 20;

/// HTTP client for JSON.
pub(super) struct HttpClient(Agent);

impl HttpClient {
    /// Creates a client. `limit`: time for a request and its response; `ca_file`: accepted certificates, or those of the
    /// system.
    ///
    /// # Errors
    /// The file cannot be used.
    pub(super) fn new(limit: Duration, ca_file: Option<&Path>) -> Result<HttpClient, String> {
        let tls = TlsConfig::builder()
            .provider(TlsProvider::NativeTls)
            .root_certs(root_certificates(ca_file)?)
            .build();
        let config = Agent::config_builder()
            .tls_config(tls)
            .timeout_global(Some(limit))
            .max_redirects(0)
            .proxy(None)
            .user_agent(concat!("pgbalancer/", env!("CARGO_PKG_VERSION")))
            .build();
        Ok(HttpClient(Agent::new_with_config(config)))
    }

    /// Sends a GET request.
    ///
    /// # Errors
    /// There is no usable answer in time.
    pub(super) fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T, String> {
        read(url, self.0.get(url).call())
    }

    /// Sends a POST request.
    ///
    /// # Errors
    /// There is no usable answer in time.
    pub(super) fn post<T: DeserializeOwned>(&self, url: &str, body: &Value) -> Result<T, String> {
        read(url, self.0.post(url).content_type("application/json").send(body.to_string()))
    }
}

fn read<T: DeserializeOwned>(url: &str, response: Result<Response<Body>, ureq::Error>) -> Result<T, String> {
    let read = |mut response: Response<Body>| {
        response.body_mut().with_config().limit(MAX_RESPONSE_SIZE).read_to_vec()
    };
    let body = response.and_then(read).map_err(|error| format!("{url}: {error}"))?;
    serde_json::from_slice(&body).map_err(|error| format!("{url}: unexpected answer: {error}"))
}

/// Reads the CA certificates of a file; without one, those of the system count.
///
/// # Errors
/// The file cannot be read, or has no certificates.
pub(crate) fn root_certificates(file: Option<&Path>) -> Result<RootCerts, String> {
    let Some(path) = file else { return Ok(RootCerts::PlatformVerifier) };
    let text = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let certificates = parse_pem(&text).filter_map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(Ok(certificate)),
        Ok(_) => None,
        Err(error) => Some(Err(format!("{}: {error}", path.display()))),
    });
    let certificates = certificates.collect::<Result<Vec<_>, _>>()?;
    match certificates.is_empty() {
        true => Err(format!("{}: contains no certificate", path.display())),
        false => Ok(certificates.into()),
    }
}
