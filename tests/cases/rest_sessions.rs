//! Sessions with their statements, waits and blockers, and the blocking chains of all servers.

use std::time::Duration;

use serde_json::{Value, json};

use super::rest_access::{login, token};
use crate::harness::balancer::Conf;
use crate::harness::rest::{get, over_unix, post, request};
use crate::harness::tools::{self, own_tool};
use crate::harness::{Balancer, Client, Cluster, pcp, shared, wait};

fn start(change: impl FnOnce(Conf) -> Conf) -> Balancer {
    let conf = Conf::drop_in(shared()).weights([1, 0, 0]).set("rest_api_enabled", "on");
    Balancer::start_with(change(conf), &[pcp::CONF])
}

fn sessions(balancer: &Balancer, filter: &str) -> Vec<Value> {
    let found = over_unix(balancer, "GET", &format!("/api/v1/sessions{filter}")).success_json();
    found["sessions"].as_array().unwrap().clone()
}

/// Waits until a session of this client has a wait reason, and returns it.
pub(super) fn waiting(balancer: &Balancer, client: &Client, reason: &str) -> Value {
    let address = format!("127.0.0.1:{}", client.local_port());
    wait::until(&format!("a session that waits for {reason}"), wait::LIMIT, || {
        let mut all = sessions(balancer, "").into_iter();
        all.find(|session| session["client"] == *address && session["wait"] == reason)
    })
}

pub(super) fn bctl(balancer: &Balancer, words: &[&str]) -> tools::CommandOutput {
    let port = balancer.rest_port().to_string();
    let home = tempfile::tempdir().unwrap();
    let mut command = std::process::Command::new(own_tool("bctl"));
    tools::run(command.args(["-p", &port]).args(words).env("HOME", home.path()))
}

#[test]
fn blocked_session_shows_its_statement_and_blocker() {
    let database = shared().database("blocked");
    shared().prepare(&database, "CREATE TABLE t (n int); INSERT INTO t VALUES (1)");
    let balancer = start(|conf| conf);
    balancer.wait_roles();
    let [mut one, mut two, mut three] = [(); 3].map(|()| Client::connect(&balancer.target(&database)));
    let pids =
        [&mut one, &mut two, &mut three].map(|client| client.query_value("SELECT pg_backend_pid() + 0"));
    let [first, second, third] = pids.map(|pid| pid.parse::<i64>().unwrap());
    one.query("BEGIN; UPDATE t SET n = 2").succeeded();
    two.simple("UPDATE t SET n = 3 /* second */").send();
    let blocked = waiting(&balancer, &two, "lock");
    assert_eq!((&blocked["backend_pid"], &blocked["backend_node"]), (&json!(second), &json!(0)), "{blocked}");
    assert_eq!((&blocked["blocked_by"], &blocked["state"]), (&json!([first]), &json!("active")), "{blocked}");
    assert!(blocked["statement"].as_str().unwrap().contains("/* second */"), "{blocked}");
    assert!(blocked["duration"].as_f64().unwrap() < 60.0, "{blocked}");
    let blocker = waiting(&balancer, &one, "client");
    assert_eq!((&blocker["state"], &blocker["blocked_by"]), (&json!("idle in transaction"), &json!([])));

    let only = sessions(&balancer, &format!("?backend_pid={second}"));
    assert_eq!((only.len(), &only[0]["id"]), (1, &blocked["id"]));
    let shown = bctl(&balancer, &["sessions", "--backend-pid", &second.to_string()]).succeeded().out;
    assert!(shown.contains("Wait: lock\n") && shown.contains("Total Sessions: 1\n"), "{shown}");

    three.simple("DELETE FROM t").send();
    waiting(&balancer, &three, "lock");
    let locks = get(&balancer, "/api/v1/locks").success_json()["locks"].clone();
    let own: Vec<&Value> =
        locks.as_array().unwrap().iter().filter(|lock| lock["database"] == *database).collect();
    let row = |lock: &Value| (lock["backend_pid"].as_i64(), lock["depth"].as_u64(), lock["client"].clone());
    let address = |client: &Client| json!(format!("127.0.0.1:{}", client.local_port()));
    assert_eq!(row(own[0]), (Some(first), Some(0), address(&one)), "{locks}");
    assert_eq!(row(own[1]), (Some(second), Some(1), address(&two)), "{locks}");
    assert_eq!((own.len(), row(own[2]).0, &own[2]["client"]), (3, Some(third), &address(&three)), "{locks}");
    let shown = bctl(&balancer, &["locks"]).succeeded().out;
    let line =
        |pid: i64| shown.lines().find(|line| line.contains(&format!("process {pid},"))).unwrap_or_default();
    assert!(line(first).starts_with("node 0") && line(second).starts_with("  node 0"), "{shown}");
    assert!(line(second).contains("waits for ShareLock on transactionid"), "{shown}");
    // The table is not in the database of the checks.
    wait::until_true("the name of the table", || {
        let shown = bctl(&balancer, &["locks"]).succeeded().out;
        let mut own = shown.lines().filter(|line| line.contains(&format!("database {},", &*database)));
        own.any(|line| line.contains(", a row of public.t:"))
            && own.any(|line| line.contains("on tuple public.t:"))
    });
    assert!(line(first).contains(&format!(":{}), process", shared().primary().port)), "{shown}");

    one.query("COMMIT").succeeded();
    two.read_until_ready().succeeded();
    three.read_until_ready().succeeded();
    wait::until_true("no locks", || {
        let locks = get(&balancer, "/api/v1/locks").success_json();
        locks["locks"].as_array().unwrap().iter().all(|lock| lock["database"] != *database)
    });
}

#[test]
fn holder_of_a_row_blocks_all_its_waiters() {
    let database = shared().database("row_queue");
    shared().prepare(&database, "CREATE TABLE t (n int); INSERT INTO t VALUES (1)");
    let balancer = start(|conf| conf);
    balancer.wait_roles();
    let mut holder = Client::connect(&balancer.target(&database));
    let pid: i64 = holder.query_value("SELECT pg_backend_pid() + 0").parse().unwrap();
    holder.query("BEGIN; UPDATE t SET n = 2").succeeded();
    let mut waiters = [(); 4].map(|()| Client::connect(&balancer.target(&database)));
    for waiter in &mut waiters {
        waiter.simple("UPDATE t SET n = n + 1").send();
        assert_eq!(waiting(&balancer, waiter, "lock")["blocked_by"], json!([pid]));
    }
    let locks = get(&balancer, "/api/v1/locks").success_json();
    let own = locks["locks"].as_array().unwrap().iter().filter(|lock| lock["database"] == *database);
    let rows: Vec<Value> = own.map(|lock| json!([lock["depth"], lock["blocks"]])).collect();
    assert_eq!(json!(rows), json!([[0, 4], [1, 0], [1, 0], [1, 0], [1, 0]]), "{locks}");
    let shown = bctl(&balancer, &["locks"]).succeeded().out;
    assert!(shown.contains(&format!("process {pid}, blocks 4 sessions,")), "{shown}");
    holder.query("COMMIT").succeeded();
    for waiter in &mut waiters {
        waiter.read_until_ready().succeeded();
    }
}

#[test]
fn waiting_statement_is_shown_with_its_reason() {
    let balancer = start(|conf| conf);
    balancer.wait_roles();
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query_value("SELECT 1");
    post(&balancer, "/api/v1/control/pause", "").success_json();
    client.simple("SELECT 'held back'").send();
    let paused = waiting(&balancer, &client, "pause");
    assert_eq!((&paused["statement"], &paused["state"]), (&json!("SELECT 'held back'"), &json!("active")));
    post(&balancer, "/api/v1/control/resume", "").success_json();
    client.read_until_ready().succeeded();
    waiting(&balancer, &client, "client");
}

#[test]
fn shared_connection_is_shown_with_its_present_holder() {
    for workers in ["1", "8"] {
        let balancer = start(|conf| {
            conf.set("pool_mode", "transaction")
                .set("default_pool_size", "1")
                .set("sessions_per_child", "4")
                .set("num_init_children", workers)
        });
        balancer.wait_roles();
        let mut clients = [(); 4].map(|()| Client::connect(&balancer.target("postgres")));
        for turn in 0..8 {
            let client = &mut clients[turn % 4];
            client.run(&["BEGIN", "SELECT txid_current()"]);
            let all = sessions(&balancer, "");
            let holders: Vec<_> =
                all.iter().filter(|it| it["servers"] != json!([])).map(|it| &it["client"]).collect();
            assert_eq!(holders, [&json!(format!("127.0.0.1:{}", client.local_port()))], "{workers} workers");
            client.run(&["COMMIT"]);
        }
    }
}

#[test]
fn statements_are_shown_to_operators_only() {
    let database = shared().database("secret_texts");
    let balancer = start(|conf| conf.set("rest_api_trust_local", "off"));
    let mut client = Client::connect(&balancer.target(&database));
    client.simple("SELECT 'a password', pg_sleep(60)").send();
    let operator = format!("Authorization: Bearer {}\r\n", token(login(&balancer, pcp::USER, pcp::PASSWORD)));
    let is_shown = |token: &str| {
        let found = request(&balancer, "GET", "/api/v1/sessions", token, "");
        assert_eq!(found.status, 200, "{}", found.body);
        found.body.contains("a password")
    };
    wait::until("the statement", Duration::from_secs(30), || is_shown(&operator).then_some(()));
    assert!(!is_shown(""));
    let mut bctl = std::process::Command::new(tools::own_tool("bctl"));
    bctl.env_clear().args(["-j", "-p", &balancer.rest_port().to_string(), "sessions"]);
    assert!(tools::run(&mut bctl).succeeded().out.contains("a password"));
    client.cancel();
}

#[test]
fn open_api_shows_literals_only_to_proven_operators() {
    let database = shared().database("secret_literals");
    shared().prepare(&database, "CREATE TABLE t (word text)");
    let balancer = start(|conf| conf);
    let [mut holder, mut waiter] = [(); 2].map(|()| Client::connect(&balancer.target(&database)));
    holder.query("SELECT 'planted'::int").error_code();
    holder.query("BEGIN; LOCK t; INSERT INTO t VALUES ('planted')").succeeded();
    waiter.simple("INSERT INTO t VALUES ('planted')").send();
    waiting(&balancer, &waiter, "lock");
    let bearer = |answer| format!("Authorization: Bearer {}\r\n", token(answer));
    let read = |path: &str, lines: &str| request(&balancer, "GET", path, lines, "").body;
    let operator = bearer(login(&balancer, pcp::USER, pcp::PASSWORD));
    assert!(read("/api/v1/locks", &operator).contains("planted"));
    assert!(bctl(&balancer, &["sessions"]).succeeded().out.contains("planted"));
    // A login without a password proves nothing. The document lists all reports, also future ones.
    let document = get(&balancer, "/api/v1/openapi.json").success_json();
    for lines in [String::new(), bearer(post(&balancer, "/api/v1/auth/login", ""))] {
        for path in document["paths"].as_object().unwrap().keys() {
            let path = path.replace("{pid}", &balancer.worker_of(&waiter).to_string());
            let body = read(&format!("{path}?follow=0"), &lines);
            assert!(!body.contains("planted"), "{path}: {body}");
        }
    }
    assert!(read("/api/v1/sessions", "").contains(&*database));
}

mod hosts {
    use super::*;

    #[test]
    fn write_without_a_primary_waits_for_one() {
        let cluster = Cluster::private();
        let conf = Conf::drop_in(&cluster).set("rest_api_enabled", "on").set("failover_wait_timeout", "60");
        let balancer = Balancer::start(conf);
        let mut client = Client::connect(&balancer.target("postgres"));
        client.query("SELECT 1").succeeded();
        cluster.nodes[0].kill();
        client.simple("CREATE TABLE late (n int)").send();
        let session = waiting(&balancer, &client, "primary");
        assert_eq!(session["statement"], "CREATE TABLE late (n int)", "{session}");
        cluster.nodes[1].promote();
        client.read_until_ready().succeeded();
        waiting(&balancer, &client, "client");
    }
}
