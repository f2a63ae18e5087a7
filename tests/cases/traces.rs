//! Traces for OpenTelemetry: their content, a real collector's schema, and collectors that fail.

use std::process::{Command, Stdio};

use serde_json::Value;

use super::rest::start;
use crate::harness::balancer::Conf;
use crate::harness::http::{FakeApiServer, RecordedRequest};
use crate::harness::promtool::Page;
use crate::harness::rest::get;
use crate::harness::{Balancer, Client, tools, wait};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const PARENT: &str = "b7ad6b7169203331";

/// Decodes a request with the official schema, which knows no other fields.
const DECODE: &str = "
import sys
from google.protobuf import json_format
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
json_format.Parse(sys.stdin.read(), ExportTraceServiceRequest())
";

fn with_collector(conf: Conf, port: u16, rate: &str) -> Conf {
    conf.set("otlp_endpoint", &format!("'http://127.0.0.1:{port}'"))
        .set("otlp_sample_rate", rate)
        .set("otlp_headers", "'X-Key=secret'")
}

/// Returns the spans of the requests that have arrived since the last call.
fn spans(requests: &[RecordedRequest]) -> Vec<Value> {
    let of_request = |request: &RecordedRequest| {
        let body: Value = serde_json::from_str(&request.body).unwrap();
        body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap().clone()
    };
    requests.iter().flat_map(of_request).collect()
}

fn attribute<'a>(span: &'a Value, key: &str) -> &'a str {
    let found = span["attributes"].as_array().unwrap().iter().find(|attribute| attribute["key"] == key);
    let value = &found.unwrap_or_else(|| panic!("no {key}: {span}"))["value"];
    value["stringValue"].as_str().or(value["intValue"].as_str()).unwrap()
}

fn span_counts(balancer: &Balancer) -> [f64; 2] {
    let page = Page::parse(&get(balancer, "/metrics").body);
    ["sent", "dropped"].map(|result| {
        let is_it = |labels: &[(String, String)]| labels[0].1 == result;
        let found =
            page.samples.iter().find(|(name, labels, _)| name == "pgbalancer_spans_total" && is_it(labels));
        found.unwrap().2
    })
}

fn check_schema(body: &str) {
    let python = tools::installed("venv/bin/python3");
    let mut decoder = Command::new(python).args(["-c", DECODE]).stdin(Stdio::piped()).spawn().unwrap();
    std::io::Write::write_all(&mut decoder.stdin.take().unwrap(), body.as_bytes()).unwrap();
    assert!(decoder.wait().unwrap().success(), "{body}");
}

#[test]
fn rejected_spans_are_counted_and_delay_no_statement() {
    let collector = FakeApiServer::start(|_| (400, "{}".to_owned()));
    let balancer = start(|conf| with_collector(conf, collector.port, "1"));
    let mut client = Client::connect(&balancer.target("postgres"));
    for _ in 0..10 {
        client.query("SELECT 1").succeeded();
    }
    wait::until_equal([0.0, 10.0], || span_counts(&balancer));
    balancer.wait_log("could not send traces to http://127.0.0.1:");
}

#[test]
fn spans_that_a_successful_response_rejects_count_as_dropped() {
    let responses = [
        r#"{"partialSuccess": {"rejectedSpans": "1", "errorMessage": "too old"}}"#,
        r#"{"partialSuccess": {"rejectedSpans": 9}}"#,
        r#"{"partialSuccess": {"rejectedSpans": "0", "errorMessage": "only a warning"}}"#,
    ]
    .into_iter();
    let responses = std::sync::Mutex::new(responses);
    let collector =
        FakeApiServer::start(move |_| (200, responses.lock().unwrap().next().unwrap().to_owned()));
    let balancer = start(|conf| with_collector(conf, collector.port, "1"));
    let mut client = Client::connect(&balancer.target("postgres"));
    for counts in [[0.0, 1.0], [0.0, 2.0], [1.0, 2.0]] {
        client.query("SELECT 1").succeeded();
        wait::until_equal(counts, || span_counts(&balancer));
    }
    balancer.wait_log("the collector has rejected 1 of 1 spans: too old");
}

#[test]
fn statement_that_was_not_parsed_is_sent_without_its_text() {
    let collector = FakeApiServer::start(|_| (200, "{}".to_owned()));
    let balancer = start(|conf| with_collector(conf, collector.port, "1"));
    let mut client = Client::connect(&balancer.target("postgres"));
    let mistakes = ["ALTER ROLE a PASSWORD hidden", "SELECT 'it's hidden', 1", "hidden"];
    for sql in mistakes {
        client.query(sql).error().unwrap();
    }
    let mut requests = Vec::new();
    wait::until_true("all spans", || {
        requests.extend(collector.take_requests());
        spans(&requests).len() >= mistakes.len()
    });
    for span in spans(&requests) {
        assert_eq!(attribute(&span, "db.response.status_code"), "42601");
        assert!(!span.to_string().to_lowercase().contains("hidden"), "{span}");
    }
}

mod interop {
    use super::*;

    #[test]
    fn statements_are_sent_as_spans_in_the_trace_of_the_client() {
        let collector = FakeApiServer::start(|_| (200, "{}".to_owned()));
        let balancer = start(|conf| with_collector(conf, collector.port, "0"));
        let mut client = Client::connect(&balancer.target("postgres"));
        client.query("SELECT 'not sampled'").succeeded();
        let traced = format!("SELECT 1/0, 'secret' /*traceparent='00-{TRACE}-{PARENT}-01'*/");
        client.query(&traced).error().unwrap();
        let parameterized = format!("SELECT $1::int /*traceparent='00-{TRACE}-{PARENT}-01'*/");
        client.extended(&parameterized, &["7"]).succeeded();
        let mut requests = Vec::new();
        wait::until_true("both spans", || {
            requests.extend(collector.take_requests());
            spans(&requests).len() >= 2
        });
        let found = spans(&requests);
        assert_eq!(found.len(), 2, "{found:#?}");
        for span in &found {
            assert_eq!((&span["traceId"], &span["parentSpanId"]), (&TRACE.into(), &PARENT.into()));
            assert_eq!(
                (attribute(span, "db.namespace"), attribute(span, "user.name")),
                ("postgres", "postgres")
            );
            assert_eq!(attribute(span, "pgbalancer.node_id"), "1");
            let time = |key: &str| span[key].as_str().unwrap().parse::<u128>().unwrap();
            assert!(time("startTimeUnixNano") <= time("endTimeUnixNano"));
        }
        assert_eq!(attribute(&found[0], "db.query.text"), "SELECT ?/?, ?");
        assert_eq!(attribute(&found[0], "db.response.status_code"), "22012");
        assert_eq!(attribute(&found[1], "db.query.text"), "SELECT $1::int");
        assert!(found[1]["status"].is_null());
        assert_eq!(requests[0].line, "POST /v1/traces");
        assert_eq!(requests[0].headers["content-type"], "application/json");
        assert_eq!(requests[0].headers["x-key"], "secret");
        check_schema(&requests[0].body);
        wait::until_equal([2.0, 0.0], || span_counts(&balancer));
    }
}
