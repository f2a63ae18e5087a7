//! Misbehaving clients of the REST API delay neither its other clients nor SQL sessions.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::rest::start;
use crate::harness::balancer::Conf;
use crate::harness::rest::{get, open, over_unix, post, read_to_end, request, send_raw};
use crate::harness::{Balancer, Client, process, wait};

/// Checks that SQL and REST requests are served and that the REST process was not replaced.
struct Watch {
    client: Client,
    pid: i32,
}

impl Watch {
    fn new(balancer: &Balancer) -> Watch {
        let client = Client::connect(&balancer.target("postgres"));
        Watch { client, pid: balancer.child_titled("REST API").expect("the REST API process") }
    }

    #[track_caller]
    fn check(&mut self, balancer: &Balancer) {
        assert_eq!(self.client.query_value("SELECT 1"), "1");
        assert_eq!(get(balancer, "/api/v1/status").status, 200);
        assert_eq!(balancer.child_titled("REST API"), Some(self.pid));
        let memory = process::data_memory_kib(self.pid);
        assert!(memory < 48 * 1024, "{memory} KiB");
    }
}

/// Waits until the server closes the connection, and returns everything received before.
fn until_closed(stream: &mut TcpStream) -> String {
    String::from_utf8_lossy(&read_to_end(stream)).into_owned()
}

#[test]
fn slow_requests_time_out() {
    let balancer = start(|conf| conf);
    let mut watch = Watch::new(&balancer);
    let mut slow: Vec<TcpStream> = (0..50).map(|_| open(&balancer)).collect();
    for (number, stream) in slow.iter_mut().enumerate() {
        let text = match number % 3 {
            0 => "",
            1 => "GET /api/v1/status HTTP/1.1\r\nHost: loc",
            _ => "POST /api/v1/nodes/1/detach HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n{",
        };
        stream.write_all(text.as_bytes()).unwrap();
    }
    watch.check(&balancer);
    for (number, stream) in slow.iter_mut().enumerate() {
        let response = until_closed(stream);
        if number % 3 == 2 {
            assert!(response.starts_with("HTTP/1.1 408"), "{response}");
        }
    }
    watch.check(&balancer);
}

#[test]
fn header_and_body_sizes_are_limited() {
    let balancer = start(|conf| conf);
    let mut watch = Watch::new(&balancer);
    let post = "POST /api/v1/nodes/1/detach HTTP/1.1\r\nHost: localhost\r\n";
    send_raw(&balancer, &format!("{post}Content-Length: 1000000000\r\n\r\n")).error_message(413);
    send_raw(&balancer, &format!("{post}Content-Length: 1048577\r\n\r\n")).error_message(413);
    let mut stream = open(&balancer);
    write!(stream, "{post}Transfer-Encoding: chunked\r\n\r\n").unwrap();
    let chunk = format!("10000\r\n{}\r\n", "x".repeat(0x10000));
    // The connection may be closed while the test still writes.
    for _ in 0..20 {
        if stream.write_all(chunk.as_bytes()).is_err() {
            break;
        }
    }
    let response = until_closed(&mut stream);
    assert!(response.is_empty() || response.starts_with("HTTP/1.1 413"), "{response}");
    let long = format!("X: {}\r\n", "x".repeat(100_000));
    // The manual states the limit of 32 KiB, which includes the empty line.
    for (length, status) in [(32 * 1024, "200"), (32 * 1024 + 1, "431"), (40 * 1024, "431")] {
        let start = "GET /api/v1/status HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nX: ";
        let head = format!("{start}{}\r\n\r\n", "x".repeat(length - start.len() - 4));
        let mut stream = open(&balancer);
        let _ = stream.write_all(head.as_bytes());
        let response = until_closed(&mut stream);
        let is_reset = status == "431" && response.is_empty();
        assert!(is_reset || response.starts_with(&format!("HTTP/1.1 {status}")), "{length}: {response}");
    }
    let many: String = (0..500).map(|number| format!("X{number}: y\r\n")).collect();
    for lines in [long, many] {
        let mut stream = open(&balancer);
        let _ = write!(stream, "GET /api/v1/status HTTP/1.1\r\nHost: localhost\r\n{lines}\r\n");
        let response = until_closed(&mut stream);
        assert!(response.is_empty() || response.starts_with("HTTP/1.1 431"), "{response}");
    }
    request(&balancer, "GET", &format!("/api/v1/status?{}", "x".repeat(10_000)), "", "").error_message(400);
    // Empty lines do not begin a request, so the server waits for one. An HTTP/2 client would not understand
    // a response.
    for (text, is_answered) in [
        ("\r\n\r\n", false),
        ("GET\r\n\r\n", true),
        ("\u{16}\u{3}\u{1}\r\n\r\n", true),
        ("GET / HTTP/9.9\r\n\r\n", true),
        ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", false),
    ] {
        let mut stream = open(&balancer);
        stream.write_all(text.as_bytes()).unwrap();
        let response = until_closed(&mut stream);
        let whole = response.starts_with("HTTP/1.1 400") && response.ends_with("\r\n\r\n");
        assert_eq!((response.is_empty(), whole), (!is_answered, is_answered), "{text:?}: {response}");
    }
    watch.check(&balancer);
}

#[test]
fn many_long_bodies_do_not_delay_other_requests() {
    let balancer = start(|conf| conf);
    let mut watch = Watch::new(&balancer);
    let half = "x".repeat(600_000);
    let mut there = Vec::new();
    for _ in 0..150 {
        let mut stream = open(&balancer);
        stream.set_nonblocking(true).unwrap();
        let _ = write!(
            stream,
            "POST /api/v1/auth/login HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n{half}"
        );
        there.push(stream);
    }
    let login = "{\"username\":\"operator\",\"password\":\"operator_secret\"}";
    assert_eq!(post(&balancer, "/api/v1/auth/login", login).status, 200);
    let long_login = format!("{login}{}", " ".repeat(100_000));
    assert_eq!(post(&balancer, "/api/v1/auth/login", &long_login).status, 200);
    watch.check(&balancer);
}

#[test]
fn requests_that_wait_for_their_client_do_not_close_the_port() {
    let balancer = start(|conf| conf);
    let mut watch = Watch::new(&balancer);
    let without_body = "POST /api/v1/auth/login HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 50\r\n\r\n";
    let unread = "GET /api/v1/config HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(20);
    for (text, status) in [(without_body, b"HTTP/1.1 100"), (unread.as_str(), b"HTTP/1.1 200")] {
        let mut held = Vec::new();
        for _ in 0..520 {
            let mut stream = open(&balancer);
            stream.write_all(text.as_bytes()).unwrap();
            // The start of the answer proves that the request has begun.
            let mut first = [0; 12];
            stream.read_exact(&mut first).unwrap();
            assert_eq!(&first, status);
            held.push(stream);
        }
        assert_eq!((get(&balancer, "/healthz").status, get(&balancer, "/readyz").status), (200, 200));
        over_unix(&balancer, "GET", "/api/v1/config").success_json();
        watch.check(&balancer);
    }
}

#[test]
fn thousands_of_silent_connections_block_no_requests() {
    let balancer = start(|conf| conf);
    let mut watch = Watch::new(&balancer);
    let mut there = Vec::new();
    for number in 0..2000 {
        there.push(open(&balancer));
        if number % 500 == 499 {
            watch.check(&balancer);
        }
    }
    balancer.wait_log("REST API connections were closed: there are more than 512 at once");
    watch.check(&balancer);
    drop(there);
    watch.check(&balancer);
}

#[test]
fn event_streams_are_limited_and_end_with_their_clients() {
    let balancer = start(|conf: Conf| conf);
    let mut watch = Watch::new(&balancer);
    let mut streams: Vec<TcpStream> = Vec::new();
    for _ in 0..64 {
        let mut stream = open(&balancer);
        write!(stream, "GET /api/v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let mut first = [0; 12];
        stream.read_exact(&mut first).unwrap();
        assert_eq!(&first, b"HTTP/1.1 200");
        streams.push(stream);
    }
    let refused = get(&balancer, "/api/v1/events");
    assert_eq!(refused.header("retry-after"), Some("10"));
    refused.error_message(503);
    watch.check(&balancer);
    drop(streams);
    wait::until_true("a free event stream", || {
        let mut stream = open(&balancer);
        write!(stream, "GET /api/v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let mut first = [0; 12];
        stream.read_exact(&mut first).unwrap();
        &first == b"HTTP/1.1 200"
    });
}
