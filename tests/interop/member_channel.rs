//! Three instances act as one: cancel requests, commands, the query cache, connection limits and reports.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use base::tls::SharedKey;
use openssl::ssl::SslStream;
use serde_json::{Value, json};

use crate::cases::upgrade::UpgradeFixture;
use crate::harness::balancer::Conf;
use crate::harness::history::{LEDGER, Workload};
use crate::harness::instances::{Instances, System};
use crate::harness::{
    Balancer, Client, Cluster, POOL_ACTIVITY, crashes, pcp, process, rest, shared, tools, wait,
};

fn conf(cluster: &Cluster) -> Conf {
    Conf::of(cluster).set("default_pool_size", "6")
}

fn start(system: System, conf: &Conf) -> Instances {
    let instances = Instances::start(system, conf);
    wait_for_channel(&instances.all);
    instances
}

fn wait_for_channel(all: &[Balancer]) {
    let is_there = |it: &&Value| it["reachable"] == true && it["status"] != "lost";
    for member in all {
        wait::until_equal(3, || list(member, "members").iter().filter(is_there).count());
    }
}

fn wait_for_pause(member: &Balancer) {
    wait::until_true("the pause", || list(member, "members").iter().all(|it| it["paused"] == true));
}

fn get(member: &Balancer, path: &str) -> Value {
    rest::get(member, &format!("/api/v1/{path}")).success_json()
}

fn list(member: &Balancer, name: &str) -> Vec<Value> {
    get(member, name)[name].as_array().unwrap().clone()
}

#[track_caller]
fn bctl(member: &Balancer, line: &str) -> String {
    let port = member.rest_port().to_string();
    tools::run(Command::new(tools::own_tool("bctl")).args(["--yes", "-p", &port]).args(line.split(' ')))
        .succeeded()
        .out
}

fn channel_process(member: &Balancer) -> i32 {
    member.child_titled("member channel").unwrap()
}

fn channel_port(member: &Balancer, id: usize) -> u16 {
    let (text, start) =
        (std::fs::read_to_string(member.conf_path()).unwrap(), format!("wd_channel_port{id} = "));
    text.lines().find_map(|line| line.strip_prefix(&start)).unwrap().parse().unwrap()
}

/// Stops a member, and keeps its port silent, as that of a dead host.
fn silence(all: &mut [Balancer], id: usize) -> TcpListener {
    all[id].stop();
    TcpListener::bind(("127.0.0.1", channel_port(&all[id], id))).unwrap()
}

fn count_processes(database: &str, condition: &str) -> u32 {
    let sql = format!(
        "SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{database}' AND backend_type = 'client backend' AND {condition}"
    );
    shared().on_primary("postgres", &sql).parse().unwrap()
}

fn sessions_are_reached_through_any_member(all: &[Balancer], database: &str) {
    let mut client = Client::connect(&all[0].target(database));
    let sleep = |client: &mut Client| {
        client.simple("SELECT pg_sleep(60)").send();
        wait::until_equal(1, || count_processes(database, "wait_event = 'PgSleep'"));
    };
    for other in &all[1..] {
        sleep(&mut client);
        client.cancel_through(other.port, &client.key.iter().map(|byte| !byte).collect::<Vec<_>>());
        assert_eq!(count_processes(database, "wait_event = 'PgSleep'"), 1);
        client.cancel_through(other.port, &client.key);
        assert_eq!(client.read_until_ready().error_code(), "57014");
        sleep(&mut client);
        assert_eq!(
            Client::connect(&other.target(database))
                .query_value(&format!("SELECT pg_cancel_backend({})", client.pid)),
            "t"
        );
        assert_eq!(client.read_until_ready().error_code(), "57014");
    }
    sleep(&mut client);
    let session = wait::until("the statement in the list of another member", wait::LIMIT, || {
        let found = rest::over_unix(&all[1], "GET", "/api/v1/sessions").success_json();
        found["sessions"].as_array()?.iter().find(|it| it["statement"] == "SELECT pg_sleep(60)").cloned()
    });
    let (id, name) = (session["id"].as_str().unwrap(), session["member"].as_str().unwrap());
    assert_eq!((&get(&all[0], "sessions")["member"], &session["state"]), (&json!(name), &json!("active")));
    wait::until_true("the session in bctl", || bctl(&all[2], "sessions").contains(id));
    assert!(bctl(&all[2], "members").contains(&format!("Member {name}:")));
    bctl(&all[1], &format!("sessions cancel {id}"));
    assert_eq!(client.read_until_ready().error_code(), "57014");
    bctl(&all[2], &format!("sessions terminate {id}"));
    assert_eq!(client.read_until('E').error_code(), "57P01");
    rest::post(&all[2], "/api/v1/sessions/1-1-1/cancel", "").error_message(404);
    let of_user: Vec<Client> =
        all.iter().map(|it| Client::connect(&it.target(database).with_user("alice"))).collect();
    bctl(&all[1], "sessions terminate --of-user alice");
    for mut client in of_user {
        assert_eq!(client.read_until('E').error_code(), "57P01");
    }
}

fn writes_invalidate_all_caches(all: &[Balancer], database: &str) {
    const READ: &str = "SELECT n FROM t";
    const WRITE: &str = "UPDATE t SET n = n + 1 RETURNING n";
    let mut reader = Client::connect(&all[0].target(database));
    // Only a cached result hides a direct write. Returns the hidden value.
    let fill_cache = |reader: &mut Client| {
        wait::until("a cached result", wait::LIMIT, || {
            reader.query_value(READ);
            let hidden = shared().on_primary(database, WRITE);
            (reader.query_value(READ) != hidden).then_some(hidden)
        })
    };
    for other in all[1..].iter().cycle().take(4) {
        fill_cache(&mut reader);
        let written = Client::connect(&other.target(database)).query_value(WRITE);
        wait::until_equal(written, || reader.query_value(READ));
    }
    let hidden = fill_cache(&mut reader);
    bctl(&all[1], "cache invalidate");
    assert_eq!(reader.query_value(READ), hidden);

    let (hidden, silent) = (fill_cache(&mut reader), channel_process(&all[2]));
    process::stop(silent);
    let error = rest::post(&all[0], "/api/v1/nodes/2/weight", r#"{"weight": 0}"#).error_message(409);
    assert!(error.contains("does not answer"), "{error}");
    assert_eq!(reader.query_value(READ), hidden);
    assert_eq!(shared().on_primary(database, WRITE), reader.query_value(READ));
    wait::until_equal(1, || get(&all[0], "sessions")["unreachable"].as_array().unwrap().len());
    crashes::kill(silent);
    wait_for_channel(all);
    fill_cache(&mut reader);
}

fn limits_hold_in_sum(all: &[Balancer]) {
    const LOCK: &str = "SELECT pg_advisory_xact_lock_shared(1)";
    let database = shared().database("member_limits");
    let mut holder = Client::connect(&shared().target(0, &database));
    holder.query("SELECT pg_advisory_lock(1)").succeeded();
    let blocked = || count_processes(&database, "wait_event = 'advisory'");
    let mut clients = Vec::new();
    // The only busy member gets all but one connection for each other member.
    for (member, least) in all.iter().zip([4, 5, 6]) {
        let mut own: Vec<_> = (0..6).map(|_| Client::connect(&member.target(&database))).collect();
        own.iter_mut().for_each(|client| _ = client.simple(LOCK).send());
        clients.append(&mut own);
        wait::until_true("a share of the limit", || blocked() >= least);
    }
    let waiting = |member: &Balancer| {
        let (name, sessions) = (get(member, "sessions")["member"].clone(), list(&all[0], "sessions"));
        sessions.iter().filter(|it| it["wait"] == "connection" && it["member"] == name).count()
    };
    let state = || (blocked(), all.iter().map(waiting).collect::<Vec<_>>());
    wait::until_equal((6, vec![2, 5, 5]), state);
    holder.query("SELECT pg_advisory_unlock(1)").succeeded();
    clients.iter_mut().for_each(|client| _ = client.read_until_ready().succeeded());

    holder.query("SELECT pg_advisory_lock(1)").succeeded();
    clients.iter_mut().for_each(|client| _ = client.simple(LOCK).send());
    // The first member has given up its surplus.
    wait::until_equal((6, vec![4; 3]), state);
    holder.query("SELECT pg_advisory_unlock(1)").succeeded();
    clients.iter_mut().for_each(|client| _ = client.read_until_ready().succeeded());
}

fn commands_reach_all_members(all: &mut [Balancer], late: usize, database: &str) {
    let (first, second) = ((late + 1) % 3, (late + 2) % 3);
    let state = |member: &Balancer| {
        let blocked = get(member, "statements/blocked")["statements"].as_array().unwrap().clone();
        let blocked: Vec<_> = blocked.iter().map(|it| it["fingerprint"].clone()).collect();
        let (nodes, paused) = (list(member, "nodes"), get(member, "status")["paused"].clone());
        json!([blocked, nodes[1]["weight"], paused])
    };
    let is_detached = |member: &Balancer| list(member, "nodes")[2]["status"] == "down";
    bctl(&all[first], "statements block SELECT(1)");
    assert_eq!(Client::connect(&all[late].target(database)).query("SELECT(1)").error_code(), "57B01");
    let before = state(&all[late]);
    all[late].stop();
    wait::until_true("the end of a member", || {
        list(&all[first], "members").iter().filter(|it| it["status"] != "lost").count() == 2
    });
    for line in [
        "statements unblock SELECT(1)",
        "statements block VALUES(1)",
        "nodes detach 2",
        "nodes weight 1 3",
        "pause",
    ] {
        bctl(&all[first], line);
    }
    let expected = state(&all[first]);
    assert!((0..3).all(|part| expected[part] != before[part]), "{expected}");
    assert_eq!(state(&all[second]), expected);
    all[late].start_again(&[]);
    wait_for_channel(all);
    all.iter().for_each(|member| {
        wait::until_equal((expected.clone(), true), || (state(member), is_detached(member)))
    });
    // Earlier answers of the restarted member do not show that its port is open.
    all.iter().for_each(wait_for_pause);
    bctl(&all[late], "resume");
    bctl(&all[second], "nodes attach 2");
    for member in &*all {
        assert_eq!(Client::connect(&member.target(database)).query_value("SELECT(1)"), "1");
        wait::until_true("the attached node", || !is_detached(member));
    }
}

fn members_act_as_one(system: System) {
    let database = shared().database("members");
    shared().prepare(&database, "CREATE TABLE t AS SELECT 0 AS n");
    let conf =
        conf(shared()).weights([1, 0, 0]).set("memory_cache_enabled", "on").set("memqcache_expire", "3600");
    let mut instances = start(system, &conf);
    limits_hold_in_sum(&instances.all);
    sessions_are_reached_through_any_member(&instances.all, &database);
    writes_invalidate_all_caches(&instances.all, &database);
    let follower = (instances.leader() + 1) % 3;
    commands_reach_all_members(&mut instances.all, follower, &database);
}

fn pause_prevents_a_failover(system: System) {
    let cluster = Cluster::private();
    cluster.prepare("postgres", LEDGER);
    let conf = conf(&cluster).set("failover_by_sql", "on").set("default_pool_size", "15");
    let conf = conf
        .set("health_check_period", "1")
        .set("health_check_user", "'postgres'")
        .set("health_check_max_retries", "0");
    let instances = start(system, &conf);
    let (all, leader) = (&instances.all, instances.leader());
    if system != System::Watchdog {
        let error = rest::post(&all[(leader + 1) % 3], "/api/v1/nodes/0/detach", "").error_message(409);
        assert!(error.contains("does not lead"), "{error}");
    }
    let targets: Vec<_> = all.iter().map(|member| member.target("postgres")).collect();
    let workload = Workload::start(&targets, 1, cluster.targets());
    let mut open = Client::connect(&targets[leader]);
    open.query("BEGIN; SELECT txid_current()").succeeded();
    std::thread::scope(|scope| {
        let pause = scope.spawn(|| bctl(&all[(leader + 1) % 3], "pause"));
        wait_for_pause(&all[leader]);
        assert!(!pause.is_finished(), "a transaction is open on another member");
        open.query("COMMIT").succeeded();
    });
    cluster.primary().stop();
    all.iter().for_each(|member| member.wait_log("node 0 does not respond, but stays in use"));
    cluster.primary().start();
    cluster.wait_streaming(0, 2);
    bctl(&all[(leader + 2) % 3], "resume");
    workload.wait_writes();
    let verdict = workload.finish(0);
    verdict.assert_durable();
    verdict.assert_only_open_transactions_failed(0);
    assert!(verdict.two_primaries.is_empty() && verdict.not_following.is_empty(), "{verdict:?}");
}

macro_rules! with_each_system {
    ($($module:ident: $system:ident),*) => {$(
        mod $module {
            #[test]
            fn members_act_as_one() {
                super::members_act_as_one(super::System::$system);
            }

            #[test]
            fn pause_on_one_member_prevents_a_failover() {
                super::pause_prevents_a_failover(super::System::$system);
            }
        }
    )*};
}

with_each_system!(kubernetes: Kubernetes, watchdog: Watchdog);

mod long {
    use super::*;

    // The channel is the same with both stores, and the other cases use etcd.
    with_each_system!(etcd: Etcd);
}

#[test]
fn session_pooling_counts_the_sessions_of_all_members() {
    let database = shared().database("member_sessions");
    let conf = Conf::drop_in(shared()).set("num_init_children", "3");
    let instances = start(System::Watchdog, &conf.set("max_db_connections", "2"));
    let connect = |member: usize| Client::try_connect(&instances.all[member].target(&database), &[]);
    let (first, _second) = (connect(0).unwrap(), connect(1).unwrap());
    wait::until_true("the limit", || connect(2).is_err_and(|error| error.code == "53300"));
    first.terminate();
    wait::until_true("a free connection", || connect(2).is_ok());
}

#[test]
fn dropped_rule_stays_dropped_after_all_restarts() {
    let mut instances = start(System::Watchdog, &conf(shared()));
    let all = &mut instances.all;
    let is_saved = |member: &Balancer| {
        std::fs::read_to_string(member.dir.path().join("pgbalancer_settings"))
            .is_ok_and(|it| it.contains("block"))
    };
    let has_rule = |member: &Balancer| get(member, "statements/blocked")["statements"] != json!([]);
    bctl(&all[0], "statements block SELECT(1)");
    wait::until_true("the saved rule", || is_saved(&all[2]));
    all[2].stop();
    wait::until_true("the end of a member", || {
        list(&all[0], "members").iter().any(|it| it["status"] == "lost")
    });
    bctl(&all[0], "statements unblock SELECT(1)");
    all[..2].iter_mut().for_each(Balancer::stop);
    all.iter_mut().for_each(|member| member.start_again(&[]));
    wait::until_true("the end of the rule", || !has_rule(&all[2]));
    assert!(!all.iter().any(has_rule));
}

#[test]
fn upgraded_member_takes_over_the_channel() {
    let database = shared().database("member_upgrade");
    let mut instances = start(System::Watchdog, &conf(shared()).weights([1, 0, 0]));
    let fixture = UpgradeFixture { balancer: instances.all.remove(0) };
    let (upgraded, other) = (&fixture.balancer, &instances.all[0]);
    let mut client = Client::connect(&upgraded.target(&database));
    client.simple("SELECT pg_sleep(60)").send();
    wait::until_equal(1, || count_processes(&database, "wait_event = 'PgSleep'"));
    bctl(other, "nodes weight 1 3");
    let old_channel = channel_process(upgraded);
    fixture.upgrade();
    wait::until_true("the end of the old channel", || !process::is_alive(old_channel));
    wait::until_equal(list(other, "nodes")[1]["weight"].clone(), || {
        list(upgraded, "nodes")[1]["weight"].clone()
    });
    wait::until_true("a cancel request for a session of the old program", || {
        client.cancel_through(other.port, &client.key);
        count_processes(&database, "wait_event = 'PgSleep'") == 0
    });
    assert_eq!(client.read_until_ready().error_code(), "57014");
}

#[test]
fn isolated_member_reports_no_success_of_a_pause() {
    let mut instances = start(System::Watchdog, &conf(shared()));
    let _silent = [1, 2].map(|id| silence(&mut instances.all, id));
    let post = |path: &str| rest::post(&instances.all[0], &format!("/api/v1/{path}"), "");
    wait::until_true("the refusal", || post("control/pause").json().to_string().contains("no majority"));
    assert!(post("sessions/1-1-1/cancel").error_message(409).contains("does not answer"));
}

#[test]
fn pause_names_a_lost_member() {
    let mut instances = start(System::Watchdog, &conf(shared()));
    let _silent = silence(&mut instances.all, 2);
    let post = |path: &str, body| rest::post(&instances.all[0], &format!("/api/v1/{path}"), body);
    wait::until_true("a member that is lost, but may run", || {
        post("nodes/2/weight", r#"{"weight": 0}"#).status == 200
            && post("sessions/1-1-1/cancel", "").status == 409
    });
    assert!(post("control/pause", "").error_message(409).contains("member \"2\" does not answer"));
}

#[test]
fn dead_member_counts_as_stopped_after_its_lease() {
    let database = shared().database("member_dead");
    let mut instances =
        start(System::Watchdog, &conf(shared()).weights([1, 0, 0]).set("failover_command", "'true'"));
    let dead = (instances.leader() + 1) % 3;
    let (_silent, member) = (silence(&mut instances.all, dead), &instances.all[(dead + 1) % 3]);
    member.wait_log("counts as stopped");
    bctl(member, "pause");
    bctl(member, "resume");
    let mut clients: Vec<_> = (0..5).map(|_| Client::connect(&member.target(&database))).collect();
    clients.iter_mut().for_each(|client| _ = client.query("BEGIN; SELECT txid_current()").succeeded());
}

#[test]
fn detached_primary_and_paused_database_apply_to_all() {
    let database = shared().database("member_database");
    let mut instances = start(System::Etcd, &conf(shared()).set("pgbouncer_admin_users", "'postgres'"));
    process::write(&instances.all[0].dir.path().join("pool_hba.conf"), "host all all all trust\n");
    process::write(&instances.all[0].dir.path().join(pcp::CONF.0), pcp::CONF.1);
    instances.all[0].rewrite(|conf| conf.set("enable_pool_hba", "on"));
    instances.all[0].stop();
    instances.all[0].start_again(&[]);
    wait_for_channel(&instances.all);
    wait::until_true("the primary", || instances.is_ready(0));
    let all = &instances.all;
    pcp::tool(&all[0], "pcp_detach_node 0").succeeded();
    assert!(all.iter().all(|member| list(member, "nodes")[0]["status"] == "down"));
    bctl(&all[0], "nodes attach 0");
    for member in all {
        wait::until_equal(json!("primary"), || list(member, "nodes")[0]["role"].clone());
    }

    // A member that has left the election still has clients.
    bctl(&all[2], "watchdog stop");
    wait::until_equal(2, || list(&all[0], "members").len());
    let mut open = Client::connect(&all[2].target(&database));
    open.query("BEGIN; SELECT txid_current()").succeeded();
    let mut console = Client::connect(&all[0].target("pgbouncer"));
    console.simple(&format!("PAUSE {database}")).send();
    open.query("SELECT pg_sleep(1)").succeeded();
    assert!(!console.has_unread_data());
    open.query("COMMIT").succeeded();
    console.read_until_ready().succeeded();
}

#[test]
fn hostile_input_changes_nothing_and_locks_no_member_out() {
    let instances = start(System::Watchdog, &conf(shared()));
    let (member, pid) = (&instances.all[0], channel_process(&instances.all[0]));
    let port = channel_port(member, 0);
    let open = || TcpStream::connect(("127.0.0.1", port)).unwrap();
    let secure = |secret: &str, receiver: &str| -> Option<SslStream<TcpStream>> {
        SharedKey::derive(secret).unwrap().connect(receiver).unwrap().connect(open()).ok()
    };
    let frame = |body: &str| [&(body.len() as u32).to_be_bytes(), body.as_bytes()].concat();
    let adopt = |setting: Value, time: u64, value: &str| {
        frame(&json!({"Adopt": [setting, {"time": time, "value": value}]}).to_string())
    };
    let mut plain = open();
    plain.write_all(&adopt(json!("Pause"), 1, "")).unwrap();
    _ = plain.read_to_end(&mut Vec::new());
    assert!(secure("wrong", "channel 0").is_none() && secure("secret", "channel 1").is_none());
    for (bytes, is_answered) in [
        (vec![255; 4], false),
        (frame(""), false),
        (frame(&"[".repeat(8000)), false),
        (frame(r#"{"Stop": "Fast"}"#), false),
        (frame(r#"{"Cancel": {"pid": 0, "key": []}}"#), true),
        (adopt(json!("Pause"), u64::MAX, ""), true),
        (adopt(json!({"Weight": "1"}), 1, "NaN"), true),
        (adopt(json!({"Detached": "99999"}), 1, ""), true),
    ] {
        let mut stream = secure("secret", "channel 0").unwrap();
        stream.write_all(&bytes).unwrap();
        assert_eq!(stream.read_exact(&mut [0; 4]).is_ok(), is_answered, "{bytes:?}");
    }
    assert_eq!(get(member, "status")["paused"], false);
    assert_eq!(list(member, "nodes")[1]["weight"], list(member, "nodes")[2]["weight"]);
    let _silent: Vec<_> = (0..200).map(|_| open()).collect();
    bctl(&instances.all[1], "pause");
    assert_eq!((&get(member, "status")["paused"], channel_process(member)), (&json!(true), pid));
}
