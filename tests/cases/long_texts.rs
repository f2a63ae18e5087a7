//! Long texts are parsed in other processes, while only their session waits. All texts here are harmless.

use std::io::Write;

use serde_json::json;

use super::fixture::{Fixture, PRIMARY, STANDBY, reads_on_node_1};
use crate::harness::balancer::{Conf, Program};
use crate::harness::{Balancer, Client, crashes, process, rest, shared, wait};

fn one_worker(conf: Conf) -> Conf {
    reads_on_node_1(conf).set("num_init_children", "1")
}

/// Returns a read of 5 kB that tells whether it runs on a standby.
fn long_read(name: &str) -> String {
    format!(
        "SELECT inet_server_port() = {} AS {name} WHERE '{}' <> ''",
        shared().nodes[1].port,
        "x".repeat(5000)
    )
}

/// Stops the only parser process of the program, and returns its ID.
fn stop_parser(balancer: &Balancer) -> i32 {
    let threads = |pid| std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let all = balancer.children().into_iter().flat_map(threads);
    let children: String =
        all.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok()).collect();
    let pid = children.trim().parse().expect("one parser process");
    assert_eq!(process::title(pid), "pgbalancer: parser");
    process::stop(pid);
    pid
}

#[test]
fn hung_or_killed_parser_affects_only_one_statement() {
    crashes::expect_of_parsers();
    let fixture = Fixture::new("parser_killed", one_worker);
    let (mut waiting, mut other) = (fixture.client(), fixture.client());
    assert_eq!(waiting.query_value(&long_read("a")), "t");
    let parser = stop_parser(&fixture.balancer);
    assert_eq!(other.query_value(&long_read("a")), "t", "cached");
    waiting.simple(&long_read("b")).send();
    assert_eq!(other.query_value("SELECT 1"), "1");
    other.simple(&long_read("c")).send();
    // One of the texts gets a second process.
    wait::until_true("an answer", || waiting.has_unread_data() || other.has_unread_data());
    if waiting.has_unread_data() {
        std::mem::swap(&mut waiting, &mut other);
    }
    assert_eq!(other.read_until_ready().value().unwrap(), "t");
    assert!(!waiting.has_unread_data());
    crashes::kill(parser);
    assert_eq!(waiting.read_until_ready().value().unwrap(), "f");
    fixture.balancer.wait_log("the parser process has crashed");
    assert_eq!(other.query_value(&long_read("b")), "t", "the failure is not cached");

    let parser = stop_parser(&fixture.balancer);
    crashes::kill(parser);
    wait::until_true("the end of the idle parser", || !process::is_alive(parser));
    assert_eq!(other.extended(&long_read("d"), &[]).value().unwrap(), "t");
}

#[test]
fn wait_for_the_parser_can_be_cancelled() {
    let fixture = Fixture::new("parser_cancel", one_worker);
    let mut client = fixture.client();
    client.query(&long_read("a")).succeeded();
    let parser = stop_parser(&fixture.balancer);
    client.simple(&long_read("b")).send().cancel();
    assert_eq!(client.read_until_ready().error_code(), "57014");
    assert_eq!(client.query_value("SELECT 1"), "1");
    crashes::kill(fixture.balancer.worker_of(&client));
    wait::until_true("the parser to end with its worker", || !process::is_alive(parser));
}

#[test]
fn text_beyond_a_limit_of_the_parser_runs_on_the_primary() {
    crashes::expect_of_parsers();
    for (name, value) in [("parser_timeout", "1"), ("parser_memory_limit", "1024")] {
        let fixture = Fixture::new(name, |conf| one_worker(conf).set(name, value));
        let text = format!("{} AND 1 IN (1{})", long_read("a"), ", 2".repeat(50_000));
        assert_eq!(fixture.client().query_value(&text), "f", "{name}");
        fixture.balancer.wait_log(if name == "parser_timeout" {
            "parser_timeout has expired"
        } else {
            "exceeded parser_memory_limit"
        });
    }
}

#[test]
fn long_views_and_functions_are_followed() {
    let fixture = Fixture::new("long_views", |conf| one_worker(conf).set("rest_api_enabled", "on"));
    let long = "x".repeat(40_000);
    let objects = format!(
        "CREATE VIEW plain AS SELECT n FROM t WHERE '{long}' <> ''; CREATE SEQUENCE s;
         CREATE VIEW writes AS SELECT '{long}' <> '' AS a, nextval('s');
         CREATE FUNCTION f() RETURNS text LANGUAGE sql AS $$ /* {long} */ SELECT set_config('a.b', 'c', false) $$"
    );
    fixture.cluster.prepare(&fixture.database, &objects);
    for (sql, nodes) in [("TABLE plain", STANDBY), ("TABLE writes", PRIMARY)] {
        fixture.expect(&[(sql, nodes)]);
        let body = json!({"sql": sql, "database": fixture.database}).to_string();
        assert_eq!(rest::post(&fixture.balancer, "/api/v1/route", &body).success_json()["node"], nodes[0]);
    }
    // After DDL, the function is looked up when the transaction has ended.
    let mut client = fixture.client();
    client.query("CREATE TABLE u (); SELECT f()").succeeded();
    assert_eq!(client.query_value("SELECT current_setting('a.b')"), "c");
}

#[test]
fn route_endpoint_does_not_block_other_requests() {
    let balancer = Balancer::start(one_worker(Conf::of(shared())).set("rest_api_enabled", "on"));
    let body = json!({"sql": long_read("a")}).to_string();
    assert_eq!(rest::post(&balancer, "/api/v1/route", &body).success_json()["node"], 1);
    let parser = stop_parser(&balancer);
    let mut waiting = rest::open(&balancer);
    let head = "POST /api/v1/route HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json";
    write!(waiting, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    assert_eq!(rest::get(&balancer, "/healthz").status, 200);
    process::resume(parser);
    assert!(rest::read_to_end(&mut waiting).starts_with(b"HTTP/1.1 200"));
}

#[test]
fn parser_starts_after_the_program_file_was_removed() {
    let mut balancer = Balancer::prepare(Program::under_test(), one_worker(Conf::of(shared())));
    let directory = process::server_dir("program");
    let copy = directory.path().join("pgbalancer");
    std::fs::copy(balancer.program_path(), &copy).unwrap();
    balancer.start_as(&copy);
    balancer.wait_roles();
    std::fs::remove_file(copy).unwrap();
    assert_eq!(Client::connect(&balancer.target("postgres")).query_value(&long_read("a")), "t");
}
