//! HTTP client for the REST API, with limits for time and size. `--verbose` prints requests and responses.

use std::io;
use std::time::Duration;

use serde_json::Value;
use ureq::http::{Request, Response};
use ureq::{Agent, AsSendBody, Body, Timeout};

use super::failure::Failure;
use super::server::ApiAddress;
use super::settings::Tls;
use super::{json, token_tls, unix};
use base::escape::escape_control;
use base::http_client::{self, root_certificates};
use daemon::rest::{CLUSTER_HEADER, SOCKET_HEADER};

/// Maximum size of a response in bytes.
const MAX_RESPONSE_SIZE: u64 = 64 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Time limit for a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseTimeout {
    /// 30 seconds.
    Default,
    /// No limit.
    Unlimited,
}

/// Successful response.
#[derive(Debug)]
pub(super) struct ApiResponse {
    /// 200, or 202 if the action continues in the background.
    pub(super) status: u16,
    /// JSON as received.
    pub(super) text: String,
    /// Parsed JSON.
    pub(super) value: Value,
    /// The service has several clusters, and the report covers only `main`.
    pub(super) is_partial: bool,
}

/// Connection settings for one server.
pub(super) struct Client {
    agent: Agent,
    server: ApiAddress,
    uses_https: bool,
    verbose: bool,
    token: Option<String>,
    pub(super) cluster: Option<String>,
    /// Requests may be repeated on the Unix socket, with the rights of the user of this process.
    pub(super) may_use_socket: bool,
}

impl Client {
    /// Fails if the file with CA certificates cannot be used.
    pub(super) fn new(server: &ApiAddress, tls: Option<&Tls>, verbose: bool) -> Result<Client, Failure> {
        let ca_file = if let Some(Tls::Https { cacert }) = tls { cacert.as_deref() } else { None };
        let trusted = root_certificates(ca_file).map_err(|why| Failure::Usage(format!("cacert {why}")))?;
        let config = http_client::configure(trusted, None)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .user_agent(concat!("bctl/", env!("CARGO_PKG_VERSION")))
            .build();
        let agent = match (server, tls) {
            (ApiAddress::Tcp(..), Some(Tls::ServerToken(token))) => token_tls::agent(config, token),
            (ApiAddress::Tcp(..), _) => Agent::new_with_config(config),
            (ApiAddress::Unix(path), _) => unix::agent(config, path.clone()),
        };
        Ok(Client {
            agent,
            server: server.clone(),
            uses_https: matches!(tls, Some(Tls::Https { .. })),
            verbose,
            token: None,
            cluster: None,
            may_use_socket: false,
        })
    }

    /// Sets the token for the following requests.
    pub(super) fn set_token(&mut self, token: Option<String>) {
        self.token = token;
    }

    pub(super) fn has_token(&self) -> bool {
        self.token.is_some()
    }

    pub(super) fn get(&self, path: &str) -> Result<ApiResponse, Failure> {
        self.request("GET", path, None, ResponseTimeout::Default)
    }

    /// Sends a request to a path below `/api/v1` and reads the response. An error status is a failure.
    pub(super) fn request(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
        timeout: ResponseTimeout,
    ) -> Result<ApiResponse, Failure> {
        let mut response = self.send(method, path, body, timeout, &[])?;
        let status = response.status().as_u16();
        let read = response.body_mut().with_config().limit(MAX_RESPONSE_SIZE).read_to_vec();
        let text = String::from_utf8(read.map_err(|error| self.request_error(&error))?).unwrap_or_default();
        self.show_answer(status, &text);
        let is_partial = response.headers().contains_key(CLUSTER_HEADER);
        let value = serde_json::from_str::<Value>(&text).ok();
        match value.filter(Value::is_object) {
            Some(value) if matches!(status, 200..=299) => Ok(ApiResponse { status, text, value, is_partial }),
            Some(_) => Err(Failure::Refused(status, text)),
            None => Err(self.not_json_error(status)),
        }
    }

    /// Opens the event stream. An error response is read like any other response.
    pub(super) fn stream(&self, path: &str) -> Result<Response<Body>, Failure> {
        let accept = [("Accept", "text/event-stream")];
        let mut response = self.send("GET", path, None, ResponseTimeout::Unlimited, &accept)?;
        let status = response.status().as_u16();
        if status == 200 {
            self.show_answer(status, "");
            return Ok(response);
        }
        let read = response.body_mut().with_config().limit(MAX_RESPONSE_SIZE).read_to_string();
        let text = read.map_err(|error| self.request_error(&error))?;
        self.show_answer(status, &text);
        match serde_json::from_str::<Value>(&text) {
            Ok(_) => Err(Failure::Refused(status, text)),
            Err(_) => Err(self.not_json_error(status)),
        }
    }

    fn send(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
        timeout: ResponseTimeout,
        headers: &[(&str, &str)],
    ) -> Result<Response<Body>, Failure> {
        let prefix = match &self.cluster {
            // Logins and the list belong to the service.
            Some(name) if !["/auth/login", "/clusters"].contains(&path) => {
                format!("/clusters/{}", percent_encode(name))
            }
            _ => String::new(),
        };
        let url = format!("{}{prefix}/api/v1{path}", self.server.base_url(self.uses_https));
        self.show_request(method, &url, body);
        let mut request = Request::builder().method(method).uri(&url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if body.is_some() {
            request = request.header("Content-Type", "application/json");
        }
        if let Some(token) = &self.token {
            request = request.header("Authorization", format!("Bearer {token}"));
        }
        let limit = (timeout == ResponseTimeout::Default).then_some(REQUEST_TIMEOUT);
        let sent = if method == "GET" {
            request.body(()).map(|request| self.run(request, limit))
        } else {
            let body = body.map(Value::to_string).unwrap_or_default();
            request.body(body).map(|request| self.run(request, limit))
        };
        let sent = sent.map_err(|error| Failure::Usage(format!("invalid request: {error}")))?;
        let response = sent.map_err(|error| self.request_error(&error))?;
        // Both kinds of requests have changed nothing.
        match self.better_socket(&response) {
            Some(socket) if method == "GET" || matches!(response.status().as_u16(), 401 | 426) => {
                let client =
                    Client { cluster: self.cluster.clone(), ..Client::new(&socket, None, self.verbose)? };
                client.send(method, path, body, timeout, headers)
            }
            _ => Ok(response),
        }
    }

    /// Returns the Unix socket of the server, if the user has more rights there.
    fn better_socket(&self, response: &Response<Body>) -> Option<ApiAddress> {
        let socket = self.owned_socket(response)?;
        if self.may_use_socket && !self.has_token() { Some(socket) } else { None }
    }

    /// Asks the server for its Unix socket, without any credentials. `None` unless that belongs to this user.
    pub(super) fn find_owned_socket(&self) -> Result<Option<ApiAddress>, Failure> {
        Ok(self.owned_socket(&self.send("GET", "/status", None, ResponseTimeout::Default, &[])?))
    }

    fn owned_socket(&self, response: &Response<Body>) -> Option<ApiAddress> {
        let named = response.headers().get(SOCKET_HEADER)?;
        self.server.owned_socket(std::str::from_utf8(named.as_bytes()).ok()?).map(ApiAddress::Unix)
    }

    fn run(
        &self,
        request: Request<impl AsSendBody>,
        limit: Option<Duration>,
    ) -> Result<Response<Body>, ureq::Error> {
        self.agent.run(self.agent.configure_request(request).timeout_global(limit).build())
    }

    fn request_error(&self, error: &ureq::Error) -> Failure {
        let server = &self.server;
        let cannot = |why: String| {
            Failure::Connection(format!(
                "cannot connect to {server}: {why}; is pgbalancer running there, with rest_api_enabled = on?"
            ))
        };
        match error {
            ureq::Error::HostNotFound => cannot("unknown host name".to_owned()),
            ureq::Error::Timeout(Timeout::Connect | Timeout::Resolve) => {
                cannot(format!("no answer within {} seconds", CONNECT_TIMEOUT.as_secs()))
            }
            ureq::Error::Timeout(_) => Failure::Connection(format!(
                "{server} did not answer within {} seconds; the command may still be executed",
                REQUEST_TIMEOUT.as_secs()
            )),
            ureq::Error::BodyExceedsLimit(_) => Failure::Local(format!(
                "the answer of {server} is larger than {} MiB",
                MAX_RESPONSE_SIZE >> 20
            )),
            ureq::Error::Io(error) if is_connection_lost(error) => Failure::Connection(format!(
                "lost the connection to {server}: {error}; the command may still be executed"
            )),
            ureq::Error::Tls(why) => Failure::Connection(format!("TLS error with {server}: {why}")),
            ureq::Error::NativeTls(why) => cannot(format!("TLS error: {why}")),
            ureq::Error::Io(error) => cannot(error.to_string()),
            ureq::Error::ConnectionFailed => cannot("none of its addresses can be reached".to_owned()),
            other => Failure::Local(format!("invalid HTTP response from {server}: {other}")),
        }
    }

    fn not_json_error(&self, status: u16) -> Failure {
        let text = format!(
            "the answer of {} (status {status}) is not JSON: is this the port of pgbalancer's REST API?",
            self.server
        );
        match status {
            401 | 403 => Failure::Refused(status, serde_json::json!({ "error": text }).to_string()),
            _ => Failure::Local(text),
        }
    }

    fn show_request(&self, method: &str, url: &str, body: Option<&Value>) {
        if !self.verbose {
            return;
        }
        let token = if self.has_token() { "\nAuthorization: Bearer *****" } else { "" };
        let body = body.map_or("(empty)".to_owned(), |body| json::pretty(&without_secrets(body).to_string()));
        eprintln!("Request:\n{method} {url}{token}\n{body}\n");
    }

    fn show_answer(&self, status: u16, body: &str) {
        if !self.verbose {
            return;
        }
        let body = match serde_json::from_str::<Value>(body) {
            _ if body.is_empty() => "(empty)".to_owned(),
            Ok(value) if value.get("token").is_some() => json::pretty(&without_secrets(&value).to_string()),
            Ok(_) => json::pretty(body),
            Err(_) => escape_control(body),
        };
        eprintln!("Response:\nHTTP {status}\n{body}\n");
    }
}

/// True if an established connection broke.
fn is_connection_lost(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof
    )
}

/// Replaces secrets for the output of `--verbose`.
fn without_secrets(value: &Value) -> Value {
    let mut value = value.clone();
    for key in ["password", "token"] {
        if let Some(secret) = value.get_mut(key) {
            *secret = Value::from("*****");
        }
    }
    value
}

/// Percent-encodes a path segment.
pub(super) fn percent_encode(text: &str) -> String {
    let mut out = String::new();
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => out.push(char::from(byte)),
            byte => out.push_str(&format!("%{byte:02X}")),
        }
    }
    // Both would change the path.
    if matches!(out.as_str(), "." | "..") { out.replace('.', "%2E") } else { out }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_segments_are_percent_encoded() {
        for (text, path) in
            [("12-0-7", "12-0-7"), ("a/b?c#d %", "a%2Fb%3Fc%23d%20%25"), ("..", "%2E%2E"), ("é", "%C3%A9")]
        {
            assert_eq!(percent_encode(text), path);
        }
    }

    #[test]
    fn secrets_are_hidden_in_verbose_output() {
        let value = serde_json::json!({ "username": "a", "password": "b", "token": "c" });
        let shown = without_secrets(&value).to_string();
        assert_eq!(shown, r#"{"password":"*****","token":"*****","username":"a"}"#);
    }
}
