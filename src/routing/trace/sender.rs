//! Thread that sends spans to an OpenTelemetry collector, many in each export request.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use ureq::tls::RootCerts;
use ureq::{Agent, Proxy};

use super::Span;
use super::otlp::{self, Rejection};
use base::http_client;
use base::net::ServerAddress;
use state::config::Config;
use state::shm::Segment;

/// Maximum number of spans in a request.
const EXPORT_LENGTH: usize = 512;

/// Maximum time that a span waits for others.
const EXPORT_DELAY: Duration = Duration::from_secs(1);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a response in bytes.
const MAX_RESPONSE_SIZE: u64 = 1 << 20;

/// Pauses before an export is sent again. Then it is dropped.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(5)];

/// Connection to the collector.
pub(super) struct Exporter {
    agent: Agent,
    url: String,
    headers: Vec<(String, String)>,
    host: String,
    nodes: Vec<ServerAddress>,
    segment: Segment,
    /// Spans of the last export were dropped; this is logged only once.
    is_failing: bool,
}

/// Reason why an export was not accepted.
struct SendError {
    text: String,
    /// Another attempt may succeed.
    is_temporary: bool,
}

impl Exporter {
    pub(super) fn new(config: &Config, segment: Segment) -> Exporter {
        let agent = http_client::configure(RootCerts::PlatformVerifier, None)
            .timeout_global(Some(REQUEST_TIMEOUT))
            // A collector may be outside of the local network.
            .proxy(Proxy::try_from_env())
            .build()
            .new_agent();
        let header = |text: &String| {
            let (name, value) = text.split_once('=')?;
            Some((name.trim().to_owned(), value.trim().to_owned()))
        };
        let mut nodes = Vec::new();
        for backend in config.backends() {
            nodes.resize(backend.id, ServerAddress::default());
            nodes.push(backend.address());
        }
        let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
        Exporter {
            agent,
            url: format!("{}/v1/traces", config.otlp_endpoint.trim_end_matches('/')),
            headers: config.otlp_headers.iter().filter_map(header).collect(),
            host: host.unwrap_or_default(),
            nodes,
            segment,
            is_failing: false,
        }
    }

    /// Sends spans until the queue is disconnected and empty.
    pub(super) fn run(&mut self, spans: &Receiver<Box<Span>>) {
        while let Ok(first) = spans.recv() {
            let mut export = vec![first];
            let until = Instant::now() + EXPORT_DELAY;
            let mut may_wait = true;
            while export.len() < EXPORT_LENGTH {
                match spans.recv_timeout(until.saturating_duration_since(Instant::now())) {
                    Ok(span) => export.push(span),
                    Err(RecvTimeoutError::Timeout) => break,
                    Err(RecvTimeoutError::Disconnected) => {
                        may_wait = false;
                        break;
                    }
                }
            }
            self.deliver(&export, may_wait);
        }
    }

    fn deliver(&mut self, export: &[Box<Span>], may_wait: bool) {
        let body = otlp::request(export, &self.host, &self.nodes);
        let mut sent = self.send(&body);
        for delay in RETRY_DELAYS {
            if !may_wait || !sent.as_ref().is_err_and(|error| error.is_temporary) {
                break;
            }
            thread::sleep(delay);
            sent = self.send(&body);
        }
        let count = export.len() as u64;
        match sent {
            Ok(None) => {
                self.segment.failures.count_spans(count, 0);
                if std::mem::take(&mut self.is_failing) {
                    base::log!(Log, "traces are sent to {} again", self.url);
                }
            }
            Ok(Some(Rejection { spans, reason })) => {
                let rejected = spans.min(count);
                self.segment.failures.count_spans(count - rejected, rejected);
                self.log_failure(&format!(
                    "the collector has rejected {rejected} of {count} spans: {reason:.200}"
                ));
            }
            Err(error) => {
                self.segment.failures.count_spans(0, count);
                self.log_failure(&error.text);
            }
        }
    }

    fn log_failure(&mut self, reason: &str) {
        if !std::mem::replace(&mut self.is_failing, true) {
            base::log!(Warning, "could not send traces to {}: {reason}", self.url);
        }
    }

    fn send(&self, body: &str) -> Result<Option<Rejection>, SendError> {
        let mut request = self.agent.post(&self.url).content_type("application/json");
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        match request.send(body) {
            Ok(mut response) => match response.status().as_u16() {
                200..=299 => {
                    // The status says that the export has arrived, so it is not repeated if the body is unreadable.
                    let body = response.body_mut().with_config().limit(MAX_RESPONSE_SIZE).read_to_vec();
                    Ok(otlp::rejection(&body.unwrap_or_default()))
                }
                status => Err(SendError {
                    text: format!("status {status}"),
                    is_temporary: matches!(status, 429 | 502 | 503 | 504),
                }),
            },
            Err(error) => Err(SendError { text: error.to_string(), is_temporary: true }),
        }
    }
}
