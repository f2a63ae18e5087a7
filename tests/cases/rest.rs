//! REST API: reports match the state of the cluster, and commands take effect.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::harness::balancer::{Conf, Program};
use crate::harness::pcp;
use crate::harness::rest::{get, open, over_unix, post, request, schema_errors, send_raw, shell};
use crate::harness::{Balancer, Client, Cluster, crashes, process, shared, wait};

pub(crate) fn start(change: impl FnOnce(Conf) -> Conf) -> Balancer {
    let conf = Conf::drop_in(shared()).set("rest_api_enabled", "on").weights([0, 1, 0]);
    let balancer = Balancer::start_with(change(conf), &[pcp::CONF]);
    balancer.wait_roles();
    balancer
}

fn node(balancer: &Balancer, id: usize) -> Value {
    get(balancer, &format!("/api/v1/nodes/{id}")).success_json()
}

#[test]
fn reports_match_the_state_of_the_cluster() {
    let balancer = start(|conf| conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query_value("SELECT 1");
    // The session that has waited for the roles may still be counted.
    wait::until_equal(json!(1), || get(&balancer, "/api/status").success_json()["connections"].clone());
    let status = get(&balancer, "/api/v1/status").success_json();
    assert_eq!(status["status"], "running");
    assert_eq!((&status["nodes"], &status["healthy_nodes"]), (&json!(3), &json!(3)), "{status}");
    assert_eq!((&status["processes"], &status["max_connections"]), (&json!(8), &json!(8)));
    assert_eq!((&status["primary"], &status["connections"]), (&json!(0), &json!(1)));
    assert_eq!(status["clustering_mode"], "streaming_replication");
    let nodes = get(&balancer, "/api/v1/nodes/").success_json();
    let of = |id: usize, key: &str| nodes["nodes"][id][key].clone();
    for (id, role, weight) in [(0, "primary", 0.0), (1, "standby", 1.0), (2, "standby", 0.0)] {
        assert_eq!((of(id, "role"), of(id, "weight")), (json!(role), json!(weight)), "{nodes}");
        assert_eq!(of(id, "port"), json!(shared().nodes[id].port));
    }
    assert!(of(1, "select_count").as_u64() >= Some(1) && of(1, "connections") == json!(1), "{nodes}");
    assert_eq!(node(&balancer, 1)["host"], "127.0.0.1");
    let worker = balancer.worker_of(&client);
    let one = get(&balancer, &format!("/api/v1/processes/{worker}")).success_json();
    assert_eq!((&one["sessions"], &one["idle"]), (&json!(1), &json!(false)));
    let lent = |pools: &Value| {
        let pools = pools["pools"].as_array().unwrap().clone();
        pools.into_iter().filter(|pool| pool["connected"] == true && pool["backend_id"] == 1).count()
    };
    assert_eq!((lent(&one), lent(&get(&balancer, "/api/v1/pools").success_json())), (1, 1), "{one}");
    let stats = get(&balancer, "/api/pool-stats").success_json();
    assert_eq!((&stats["total_capacity"], &stats["num_init_children"]), (&json!(8 * 4 * 3), &json!(8)));
    assert_eq!(get(&balancer, "/api/v1/config/num_init_children").success_json()["value"], "8");
    assert_eq!(get(&balancer, "/api/v1/config/rest_api_jwt_secret").success_json()["value"], "*****");
    let health = get(&balancer, "/api/health").success_json();
    assert_eq!((&health["health"], &health["stats"]["total_connections"]), (&json!("healthy"), &json!(1)));
    client.terminate();
    wait::until_equal(json!(0), || get(&balancer, "/api/status").success_json()["connections"].clone());
}

#[test]
fn node_is_detached_and_attached_again() {
    let balancer = start(|conf| conf);
    assert_eq!(balancer.read_node(), 1);
    let done = post(&balancer, "/api/v1/nodes/1/detach", "").success_json();
    assert_eq!(done, json!({"message": "Node detached successfully", "status": "success"}));
    wait::until_equal(json!("down"), || node(&balancer, 1)["status"].clone());
    assert_ne!(balancer.read_node(), 1);
    assert!(
        get(&balancer, "/metrics")
            .body
            .contains("pgbalancer_backend_up{node_id=\"1\",hostname=\"127.0.0.1\",role=\"standby\"} 0")
    );
    let again = post(&balancer, "/api/v1/nodes/1/detach", "{\"gracefully\": true}").success_json();
    assert_eq!(again["message"], "Nothing changed: node 1 is detached already");
    post(&balancer, "/api/v1/nodes/1/attach", "{}").success_json();
    wait::until_equal(1, || balancer.read_node());
    for line in [
        "REST client from 127.0.0.1(",
        "): detach node 1: done",
        "): attach node 1: done",
        "): detach node 1 gracefully: nothing changed",
    ] {
        assert!(balancer.log_contains(line), "{line}");
    }
    let page = get(&balancer, "/metrics").body;
    for line in [
        "pgbalancer_backend_detach_total{node_id=\"1\",hostname=\"127.0.0.1\"} 1",
        "pgbalancer_failback_total 1",
    ] {
        assert!(page.contains(line), "{page}");
    }
    over_unix(&balancer, "POST", "/api/v1/nodes/1/detach").success_json();
    balancer.wait_log("REST client from [local]: detach node 1: done");
}

#[test]
fn a_reload_takes_effect() {
    let mut balancer = start(|conf| conf);
    let listed = |balancer: &Balancer| {
        let all = get(balancer, "/api/v1/config").success_json()["parameters"].as_array().unwrap().clone();
        all.into_iter().find(|one| one["name"] == "client_idle_limit").unwrap()["value"].clone()
    };
    assert_eq!(listed(&balancer), "0");
    balancer.rewrite(|conf| conf.set("client_idle_limit", "77"));
    let done = post(&balancer, "/api/v1/control/reload", "").success_json();
    assert_eq!(done["message"], "Configuration reloaded successfully");
    let shown = || Client::connect(&balancer.target("postgres")).query_value("PGPOOL SHOW client_idle_limit");
    wait::until_equal("77s".to_owned(), shown);
    let value = || get(&balancer, "/api/v1/config/client_idle_limit").success_json()["value"].clone();
    wait::until_equal(json!("77s"), value);
    assert_eq!(listed(&balancer), "77s");
}

#[test]
fn log_rotation_requires_logging_collector() {
    let balancer = start(|conf| conf);
    let refused = post(&balancer, "/api/v1/control/logrotate", "").error_message(409);
    assert!(refused.starts_with("logging_collector is off"), "{refused}");
    let logs = process::server_dir("logs");
    let conf = Conf::of(shared())
        .set("rest_api_enabled", "on")
        .set("logging_collector", "on")
        .set("log_directory", &format!("'{}'", logs.path().display()))
        .set("log_filename", "'%s.log'");
    let mut silent = Balancer::prepare(Program::under_test(), conf);
    silent.start_prepared();
    wait::until_true("the REST port", || TcpStream::connect(("127.0.0.1", silent.rest_port())).is_ok());
    // File names have a resolution of one second.
    wait::until_true("another log file", || {
        post(&silent, "/api/v1/control/logrotate", "").success_json();
        std::fs::read_dir(logs.path()).unwrap().count() > 1
    });
}

#[test]
fn all_ways_to_stop() {
    for (body, waits) in [
        ("", true),
        ("{\"mode\":\"smart\"}", true),
        ("{\"mode\":\"fast\"}", false),
        ("{\"mode\":\"immediate\"}", false),
    ] {
        let mut balancer = start(|conf| conf);
        let mut client = Client::connect(&balancer.target("postgres"));
        assert_eq!(client.query_value("SELECT 1"), "1");
        let mut stream = events(&balancer, "/api/v1/events");
        let done = post(&balancer, "/api/v1/control/stop", body).success_json();
        assert_eq!(done["status"], "success", "{body}");
        assert_eq!(stream.wait("stop")["kind"], "stop");
        if waits {
            assert_eq!(client.query_value("SELECT 2"), "2", "{body}: it waits for its clients");
            client.terminate();
        }
        assert!(balancer.exit().success(), "{body}");
    }
}

#[test]
fn commands_of_disabled_features_return_conflict() {
    let balancer = start(|conf| conf);
    for path in ["/api/v1/cache/invalidate", "/api/v1/watchdog/start", "/api/v1/watchdog/stop"] {
        assert!(post(&balancer, path, "").error_message(409).starts_with("there is no "), "{path}");
    }
    assert_eq!(get(&balancer, "/api/ai-stats").success_json()["enabled"], false);
    assert_eq!(get(&balancer, "/api/v1/watchdog/status").success_json()["status"], "off");
    let refused = post(&balancer, "/api/v1/nodes/1/recovery", "").error_message(409);
    assert!(!refused.is_empty());
    assert!(balancer.log_contains("recover node 1: refused: "));
}

#[test]
fn invalid_requests_are_rejected_with_a_reason() {
    let balancer = start(|conf| conf);
    for (method, path, body, status) in [
        ("GET", "/api/v1/nodes/7", "", 404),
        ("GET", "/api/v1/nodes/abc", "", 400),
        ("GET", "/api/v1/nodes/-1", "", 400),
        ("POST", "/api/v1/nodes/99/attach", "", 404),
        ("POST", "/api/v1/nodes/abc/x/attach", "", 404),
        ("GET", "/api/v1/processes/1", "", 404),
        ("GET", "/api/v1/config/nosuch", "", 404),
        ("GET", "/nowhere", "", 404),
        ("POST", "/api/v1/nodes/1/detach", "{\"gracefully\": 7}", 400),
        ("POST", "/api/v1/nodes/1/detach", "{\"other\": 7}", 400),
        ("POST", "/api/v1/nodes/1/detach", "nonsense", 400),
        ("POST", "/api/v1/nodes/1/detach", "[true]", 400),
        ("POST", "/api/v1/nodes/1/detach", "null", 400),
        ("POST", "/api/v1/control/stop", "{\"mode\":\"now\"}", 400),
        ("GET", "/api/v1/events?follow=7", "", 400),
        ("GET", "/api/v1/status%zz", "", 400),
    ] {
        request(&balancer, method, path, "", body).error_message(status);
    }
    let wrong = request(&balancer, "DELETE", "/api/v1/nodes", "", "");
    assert_eq!(wrong.header("allow"), Some("get, head"));
    wrong.error_message(405);
    let wrong = get(&balancer, "/api/v1/nodes/1/attach");
    assert_eq!(wrong.header("allow"), Some("post"));
    wrong.error_message(405);
    assert_eq!(balancer.read_node(), 1, "nothing has changed");
}

#[test]
fn response_headers_and_conditional_requests() {
    let balancer = start(|conf| conf);
    let status = get(&balancer, "/api/v1/status");
    assert_eq!(status.header("content-type"), Some("application/json"));
    assert_eq!(status.header("cache-control"), Some("no-store"));
    let head = request(&balancer, "HEAD", "/api/v1/version", "", "");
    assert_eq!((head.status, head.body.as_str()), (200, ""));
    let length: usize = head.header("content-length").unwrap().parse().unwrap();
    assert_eq!(length, get(&balancer, "/api/v1/version").body.len());
    let document = get(&balancer, "/api/v1/openapi.json");
    let tag = document.header("etag").unwrap().to_owned();
    let again = request(&balancer, "GET", "/api/v1/openapi.json", &format!("If-None-Match: {tag}\r\n"), "");
    assert_eq!((again.status, again.body.as_str()), (304, ""));
    let other = request(&balancer, "GET", "/api/v1/openapi.json", "If-None-Match: \"0\"\r\n", "");
    assert_eq!(other.status, 200);
    // Several requests on one connection, the second before the first is answered.
    let twice = "GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\nGET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    assert_eq!(send_raw(&balancer, twice).body.matches("HTTP/1.1 200").count(), 1);
}

/// Calls every GET endpoint and checks its response against the OpenAPI document.
#[test]
fn responses_match_the_openapi_document() {
    let balancer = start(|conf| conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query_value("SELECT 1");
    post(&balancer, "/api/v1/nodes/2/detach", "").success_json();
    let worker = balancer.worker_of(&client).to_string();
    let document = get(&balancer, "/api/v1/openapi.json").success_json();
    let mut called = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        let Some(operation) = item.get("get") else { continue };
        let target = path.replace("{id}", "1").replace("{pid}", &worker).replace("{name}", "port");
        let target = if target.ends_with("/events") { format!("{target}?follow=0") } else { target };
        let answer = get(&balancer, &target);
        assert_eq!(answer.status, 200, "{target}: {answer:?}");
        let content = &operation["responses"]["200"]["content"];
        match content.get("application/json") {
            Some(json) => {
                let faults = schema_errors(&answer.json(), &json["schema"], &target);
                assert!(faults.is_empty(), "{faults:#?}");
            }
            None => assert!(content.get("text/plain").is_some(), "{target}"),
        }
        called += 1;
    }
    assert!(called >= 20, "{called}");
    let error = &document["components"]["schemas"]["Error"];
    assert_eq!(schema_errors(&get(&balancer, "/api/v1/nodes/9").json(), error, "error"), [""; 0]);
}

#[test]
fn readme_examples_work() {
    let conf = Conf::of(shared()).set("rest_api_enabled", "on");
    // The MD5 of `secret`.
    let users = ("pcp.conf", "admin:5ebe2294ecd0e0f08eab7690d2a6ee69\n");
    let balancer = Balancer::start_with(conf, &[users]);
    balancer.wait_roles();
    for path in [
        "status",
        "nodes",
        "pool-stats",
        "ai-stats",
        "health",
        "processes",
        "v1/status",
        "v1/nodes",
        "v1/health/stats",
    ] {
        let text = shell(&balancer, &format!("curl -sf http://localhost:8080/api/{path}"));
        assert!(serde_json::from_str::<Value>(&text).unwrap().is_object(), "{path}");
    }
    let token = shell(
        &balancer,
        "curl -sf -X POST http://localhost:8080/api/login -H \"Content-Type: application/json\" \
         -d '{\"username\":\"admin\",\"password\":\"secret\"}'",
    );
    let token: Value = serde_json::from_str(&token).unwrap();
    assert_eq!((&token["expires_in"], &token["token_type"]), (&json!(3600), &json!("Bearer")));
    let token = token["token"].as_str().unwrap();
    shell(
        &balancer,
        &format!("curl -sf -H \"Authorization: Bearer {token}\" http://localhost:8080/api/nodes"),
    );
    for (line, printed) in [
        ("curl -s http://localhost:8080/api/v1/nodes | jq '.nodes | length'", "3\n"),
        ("curl -s http://localhost:8080/api/v1/status | jq -e '.uptime >= 0'", "true\n"),
        ("curl -s http://localhost:8080/api/v1/status | jq -e '.healthy_nodes > 0'", "true\n"),
        (
            "curl -sX POST http://localhost:8080/api/v1/nodes/1/detach | jq -r .message",
            "Node detached successfully\n",
        ),
        (
            "curl -sX POST http://localhost:8080/api/v1/nodes/1/attach | jq -r .message",
            "Node attached successfully\n",
        ),
        (
            "curl -sX POST http://localhost:8080/api/v1/control/reload | jq -r .message",
            "Configuration reloaded successfully\n",
        ),
        (
            "TOKEN=$(curl -s -X POST http://localhost:8080/api/v1/auth/login | jq -r .token); \
             curl -s -H \"Authorization: Bearer $TOKEN\" http://localhost:8080/api/v1/status | jq -r .status",
            "running\n",
        ),
    ] {
        assert_eq!(shell(&balancer, line), printed, "{line}");
    }
}

#[test]
fn readiness_depends_on_free_client_slots() {
    let balancer = start(|conf| conf.set("num_init_children", "1"));
    assert_eq!(get(&balancer, "/healthz").body, "ok\n");
    wait::until_equal(200, || get(&balancer, "/readyz").status);
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query_value("SELECT 1");
    wait::until_equal(503, || get(&balancer, "/readyz").status);
    assert_eq!(get(&balancer, "/readyz").error_message(503), "all client slots are in use");
    assert_eq!(get(&balancer, "/healthz").status, 200);
    client.terminate();
    wait::until_equal(200, || get(&balancer, "/readyz").status);
}

/// A stream of server-sent events.
struct Events(BufReader<TcpStream>);

fn events(balancer: &Balancer, target: &str) -> Events {
    let mut stream = open(balancer);
    write!(stream, "GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let mut events = Events(BufReader::new(stream));
    // The server sends this line when the subscription is active.
    assert!(events.line_with("retry: ").ends_with("1000"));
    events
}

impl Events {
    fn line_with(&mut self, start: &str) -> String {
        loop {
            let mut line = String::new();
            assert!(self.0.read_line(&mut line).unwrap() > 0, "the stream has ended");
            if line.starts_with(start) {
                return line.trim_end().to_owned();
            }
        }
    }

    fn next(&mut self) -> Value {
        let line = self.line_with("data: ");
        serde_json::from_str(line.strip_prefix("data: ").unwrap()).unwrap()
    }

    /// Waits for the next event of this kind.
    fn wait(&mut self, kind: &str) -> Value {
        loop {
            let event = self.next();
            if event["kind"] == kind {
                return event;
            }
        }
    }

    /// Waits for the next status change of this node. Other nodes may report late that they had a first
    /// client.
    fn status_of(&mut self, node: u64) -> Value {
        loop {
            let event = self.wait("node_status");
            if event["node"] == node {
                return event;
            }
        }
    }
}

#[test]
fn events_are_streamed_listed_and_resumed() {
    let balancer = start(|conf| conf);
    let mut stream = events(&balancer, "/api/v1/events");
    post(&balancer, "/api/v1/nodes/2/detach", "").success_json();
    let down = stream.status_of(2);
    assert_eq!(down["new"], "down", "{down}");
    post(&balancer, "/api/v1/nodes/2/attach", "").success_json();
    let back = stream.status_of(2);
    assert!(back["old"] == "down" && back["id"].as_u64() > down["id"].as_u64(), "{down} {back}");
    post(&balancer, "/api/v1/control/reload", "").success_json();
    stream.wait("reload");
    let list = get(&balancer, "/api/v1/events?follow=0").success_json();
    let list = list["events"].as_array().unwrap();
    let kinds: Vec<&str> = list.iter().map(|event| event["kind"].as_str().unwrap()).collect();
    assert!(kinds.starts_with(&["primary"]) || kinds.contains(&"start"), "{kinds:?}");
    assert!(list.contains(&back), "{list:?}");
    let since = down["id"].as_u64().unwrap();
    let behind = list.iter().find(|event| event["id"] == since + 1).expect("numbers without a gap");
    let mut again = events(&balancer, &format!("/api/v1/events?since={since}"));
    assert_eq!(again.next(), *behind);
    let mut stream = open(&balancer);
    write!(stream, "GET /api/v1/events HTTP/1.1\r\nHost: localhost\r\nLast-Event-ID: {since}\r\n\r\n")
        .unwrap();
    assert_eq!(Events(BufReader::new(stream)).next(), *behind);
}

#[test]
fn event_stream_is_woken_and_does_not_poll() {
    let balancer = start(|conf| conf.set("health_check_period", "0"));
    let mut stream = events(&balancer, "/api/v1/events");
    // The commands bypass the REST process. Its slow check alone would deliver two events a second apart.
    let mut client = Client::connect(&balancer.target("postgres"));
    wait::until_true("two events in quick succession", || {
        let begun = Instant::now();
        for command in ["pause", "resume"] {
            client.query(&format!("PGPOOL {command}")).succeeded();
            stream.wait(command);
        }
        begun.elapsed() < Duration::from_millis(700)
    });
    let pid = balancer.child_titled("REST API").unwrap();
    wait::until_true("the REST process to sleep", || {
        let before = process::context_switches(pid);
        wait::hold(Duration::from_millis(300));
        process::context_switches(pid) == before
    });
}

#[test]
fn readings_are_streamed_only_on_request() {
    let balancer = start(|conf| {
        conf.set("health_check_period", "1")
            .set("health_check_user", "'postgres'")
            .set("mqtt_publish_interval", "1")
    });
    let mut stream = events(&balancer, "/api/v1/events?readings=1&since=0");
    let result = stream.wait("health_check");
    assert_eq!((&result["new"], result["node"].is_u64()), (&json!("healthy"), true), "{result}");
    stream.wait("statistics");
    let list = get(&balancer, "/api/v1/events?follow=0&readings=1").success_json();
    let kinds: Vec<&str> =
        list["events"].as_array().unwrap().iter().filter_map(|event| event["kind"].as_str()).collect();
    assert!(kinds.contains(&"process_start") && !kinds.contains(&"start"), "{kinds:?}");
    let list = get(&balancer, "/api/v1/events?follow=0").success_json();
    assert!(!list.to_string().contains("health_check\","), "{list}");
}

#[test]
fn killed_rest_process_is_replaced_and_tokens_stay_valid() {
    let balancer = start(|conf| conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    assert_eq!(client.query_value("SELECT 1"), "1");
    let token =
        post(&balancer, "/api/v1/auth/login", "").success_json()["token"].as_str().unwrap().to_owned();
    let old = balancer.child_titled("REST API").expect("the REST API process");
    crashes::kill(old);
    balancer.wait_log(&format!("REST API process with pid: {old} was terminated by sigkill"));
    let head = format!("Authorization: Bearer {token}\r\n");
    assert_eq!(request(&balancer, "GET", "/api/v1/status", &head, "").status, 200);
    assert_ne!(balancer.child_titled("REST API"), Some(old));
    assert_eq!(client.query_value("SELECT 2"), "2");
}

#[test]
fn route_endpoint_reports_the_node_of_a_statement() {
    let balancer = start(|conf| conf.set("user_redirect_preference_list", "'ann:primary'"));
    let way = |body: Value| post(&balancer, "/api/v1/route", &body.to_string()).success_json();
    let read = way(json!({"sql": "SELECT 1"}));
    assert_eq!((&read["node"], &read["candidates"]), (&json!(1), &json!([1])), "{read}");
    assert_eq!(way(json!({"sql": "SELECT 1", "user": "ann"}))["node"], 0);
    let write = way(json!({"sql": "INSERT INTO t VALUES (1)", "database": "d", "application": "a"}));
    assert_eq!(write["node"], 0);
    let document = get(&balancer, "/api/v1/openapi.json").success_json();
    let schema = &document["paths"]["/api/v1/route"]["post"]["responses"]["200"]["content"]["application/json"]
        ["schema"];
    assert_eq!(schema_errors(&write, schema, "route"), [""; 0]);
    for body in ["", "{}", "{\"sql\": 7}", "{\"sql\": \"SELECT 1\", \"more\": 1}"] {
        post(&balancer, "/api/v1/route", body).error_message(400);
    }
    let deep = format!("SELECT {}1", "1+".repeat(30_000));
    post(&balancer, "/api/v1/route", &json!({"sql": deep}).to_string()).success_json();
    post(&balancer, "/api/v1/route", &json!({"sql": "x".repeat(70_000)}).to_string()).error_message(413);
}

#[test]
fn route_endpoint_needs_a_login_only_for_the_catalog() {
    let conf = Conf::drop_in(shared()).set("rest_api_enabled", "on").set("sr_check_user", "'no_such_role'");
    let balancer = Balancer::start_unready(conf);
    let ask = |sql: &str, user: &str| {
        post(
            &balancer,
            "/api/v1/route",
            &json!({"sql": sql, "user": user, "database": "postgres"}).to_string(),
        )
    };
    ask("INSERT INTO t VALUES (1)", "").success_json();
    let error = ask("SELECT * FROM t", "").error_message(503);
    assert!(error.contains("set sr_check_user"), "{error}");
    balancer.wait_log("role \"no_such_role\" does not exist");
    assert_eq!(ask("SELECT * FROM t", "postgres").success_json()["reason"], "read");
}

mod hosts {
    use super::*;

    #[test]
    fn slow_event_reader_gets_the_number_of_missed_events() {
        let balancer = start(|conf| conf);
        // The event ring holds 1024 events.
        for _ in 0..520 {
            post(&balancer, "/api/v1/control/pause", "").success_json();
            post(&balancer, "/api/v1/control/resume", "").success_json();
        }
        let list = get(&balancer, "/api/v1/events?follow=0&since=1").success_json();
        assert_eq!(list["events"].as_array().unwrap().len(), 1024);
        let missed = list["missed"].as_u64().unwrap();
        assert!(missed > 10, "{missed}");
        let mut stream = events(&balancer, "/api/v1/events?since=1");
        let first = stream.next();
        // On a busy machine, further events may have been lost since.
        let missed_now: u64 = first["new"].as_str().unwrap().parse().unwrap();
        assert!(first["kind"] == "missed" && (missed..missed + 10).contains(&missed_now), "{first}");
        assert_eq!((&first["id"], &stream.next()["id"]), (&json!(missed_now + 1), &json!(missed_now + 2)));
    }

    #[test]
    fn a_node_is_promoted() {
        let cluster = Cluster::private();
        let script =
            crate::hosts::failover_under_load::promote_script(&cluster, "exec PG_CTL -D \"$1\" -w promote");
        let conf = Conf::of(&cluster)
            .with_data_directories(&cluster)
            .set("rest_api_enabled", "on")
            .set("failover_command", &format!("'{} %R'", script.1.display()));
        let balancer = Balancer::start(conf);
        assert_eq!(
            post(&balancer, "/api/v1/nodes/0/promote", "").success_json()["message"],
            "Nothing changed: node 0 is the primary already"
        );
        let mut stream = events(&balancer, "/api/v1/events");
        let done = post(&balancer, "/api/v1/nodes/1/promote", "").success_json();
        assert_eq!(done["message"], "Node promoted to primary");
        assert_eq!(post(&balancer, "/api/v1/nodes/1/promote", "").success_json()["unchanged"], true);
        wait::until_equal(json!("primary"), || node(&balancer, 1)["role"].clone());
        let failover = stream.wait("failover");
        assert_eq!((&failover["old"], &failover["new"]), (&json!("0"), &json!("1")), "{failover}");
        assert!(
            get(&balancer, "/metrics").body.contains("pgbalancer_failover_total{reason=\"operator\"} 1\n")
        );
    }

    #[test]
    fn recovery_runs_in_background_and_blocks_other_recoveries() {
        let cluster = Cluster::private();
        cluster.prepare_recovery();
        // The first stage waits until the test creates a file.
        let (go, real) = (process::server_dir("go"), cluster.primary().data().join("recovery_1st_stage"));
        std::fs::rename(&real, cluster.primary().data().join("real_stage")).unwrap();
        let gate = go.path().join("go");
        let text = format!(
            "#!/bin/sh\nwhile [ ! -e {} ]; do sleep 0.1; done\nexec \"$(dirname \"$0\")/real_stage\" \"$@\"\n",
            gate.display()
        );
        cluster.primary().script("recovery_1st_stage", &text);
        let conf = Conf::of(&cluster)
            .with_data_directories(&cluster)
            .set("rest_api_enabled", "on")
            .set("recovery_user", "'postgres'")
            .set("recovery_1st_stage_command", "'recovery_1st_stage'");
        let balancer = Balancer::start_with(conf, &[pcp::CONF]);
        balancer.wait_roles();
        assert!(post(&balancer, "/api/v1/nodes/1/recovery", "").error_message(409).contains("is alive"));
        for id in [1, 2] {
            post(&balancer, &format!("/api/v1/nodes/{id}/detach"), "").success_json();
        }
        cluster.nodes[1].kill();
        let begun = post(&balancer, "/api/v1/nodes/1/recovery", "");
        assert_eq!((begun.status, &begun.json()["status"]), (202, &json!("accepted")));
        let state = || get(&balancer, "/api/v1/nodes/1/recovery").success_json();
        wait::until_equal(json!(["running", "command of the 1st stage"]), || {
            json!([state()["state"], state()["step"]])
        });
        assert_eq!(get(&balancer, "/api/v1/nodes/2/recovery").success_json()["state"], "none");
        let busy = "another node is being recovered";
        assert_eq!(post(&balancer, "/api/v1/nodes/2/recovery", "").error_message(409), busy);
        let tool = pcp::tool(&balancer, "pcp_recovery_node 2");
        assert!(
            tool.err.contains("already processing another recovery request"),
            "{} {}",
            tool.out,
            tool.err
        );
        assert_eq!(node(&balancer, 1)["status"], "down");
        process::write(&gate, "");
        wait::until("the node to be in use", std::time::Duration::from_secs(90), || {
            (node(&balancer, 1)["status"] != "down").then_some(())
        });
        balancer.wait_log("recover node 1: done");
        wait::until_equal(json!(["done", ""]), || json!([state()["state"], state()["reason"]]));
        assert!(
            state()["ended_at"].as_u64() >= state()["started_at"].as_u64() && state()["started_at"].is_u64()
        );
        assert!(balancer.log_contains("attach node 1: done"));
    }
}
