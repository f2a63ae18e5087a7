//! Requests of the OpenTelemetry protocol (OTLP) over HTTP, in its JSON encoding.
//!
//! Attribute names follow OpenTelemetry's semantic conventions for databases. Statements are sent without
//! their literals, which may be secret, and without any text if they were not parsed.

use serde_json::{Value, json};

use super::Span;
use crate::route;
use base::identity::VERSION;
use base::net::ServerAddress;

/// Name of the service and of the library that makes the spans.
const NAME: &str = "pgbalancer";

/// Kind of a span that describes a request to another service.
const CLIENT: u8 = 3;

/// Status code of a failed span.
const ERROR: u8 = 2;

/// Returns the body of a request. `nodes`: addresses by node number.
pub(super) fn request(spans: &[Box<Span>], host: &str, nodes: &[ServerAddress]) -> String {
    let resource = [text("service.name", NAME), text("service.version", VERSION), text("host.name", host)];
    let spans: Vec<Value> = spans.iter().map(|span| encode(span, nodes)).collect();
    let scope = json!({"name": NAME, "version": VERSION});
    json!({"resourceSpans": [{
        "resource": {"attributes": resource},
        "scopeSpans": [{"scope": scope, "spans": spans}],
    }]})
    .to_string()
}

/// The part of an export that a collector has not accepted. OTLP forbids sending it again.
pub(super) struct Rejection {
    pub(super) spans: u64,
    pub(super) reason: String,
}

/// Reads the field `partialSuccess` of a successful response. Returns `None` if all spans were accepted.
pub(super) fn rejection(response: &[u8]) -> Option<Rejection> {
    let response: Value = serde_json::from_slice(response).ok()?;
    let partial = response.get("partialSuccess")?;
    // The JSON form of Protobuf writes a 64-bit integer as a string, but also allows a number.
    let spans = match partial.get("rejectedSpans")? {
        Value::String(digits) => digits.parse().ok()?,
        number => number.as_u64()?,
    };
    let reason = partial.get("errorMessage").and_then(Value::as_str).unwrap_or("no reason given");
    (spans > 0).then(|| Rejection { spans, reason: reason.to_owned() })
}

fn encode(span: &Span, nodes: &[ServerAddress]) -> Value {
    let statement = sql::without_literals(&String::from_utf8_lossy(&span.text));
    let command = statement.split(|letter: char| !letter.is_ascii_alphabetic()).next();
    let command = command.unwrap_or_default().to_ascii_uppercase();
    let rule = route::numbered_rules().nth(usize::from(span.rule)).map_or("", |(_, name)| name);
    let mut attributes = vec![
        text("db.system.name", "postgresql"),
        text("db.namespace", &span.database),
        text("user.name", &span.user),
        text("pgbalancer.routing_rule", rule),
        number("pgbalancer.node_id", span.node),
    ];
    if !statement.is_empty() {
        attributes.extend([text("db.operation.name", &command), text("db.query.text", &statement)]);
    }
    if let Some(ServerAddress { host, port }) = nodes.get(span.node) {
        attributes.extend([text("server.address", host), number("server.port", usize::from(*port))]);
    }
    let mut encoded = json!({
        "traceId": format!("{:032x}", span.trace_id),
        "spanId": format!("{:016x}", span.id),
        "name": format!("{command} {}", span.database).trim_start(),
        "kind": CLIENT,
        "startTimeUnixNano": span.time.0.to_string(),
        "endTimeUnixNano": span.time.1.to_string(),
    });
    if span.parent_id != 0 {
        encoded["parentSpanId"] = json!(format!("{:016x}", span.parent_id));
    }
    if !span.error_code.is_empty() {
        let code = &span.error_code;
        attributes.extend([text("db.response.status_code", code), text("error.type", code)]);
        encoded["status"] = json!({"code": ERROR});
    }
    encoded["attributes"] = Value::Array(attributes);
    encoded
}

fn text(key: &str, value: &str) -> Value {
    json!({"key": key, "value": {"stringValue": value}})
}

/// Returns an integer attribute. The JSON encoding of protobuf writes 64-bit integers as strings.
fn number(key: &str, value: usize) -> Value {
    json!({"key": key, "value": {"intValue": value.to_string()}})
}
