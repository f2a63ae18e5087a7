//! Incidents: an operator who comes late finds what happened, when and why.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base::sys::host;
use nix::sys::signal::Signal;
use serde_json::Value;

use super::upgrade::UpgradeFixture;
use crate::harness::balancer::Conf;
use crate::harness::load::{self, Load};
use crate::harness::rest::get;
use crate::harness::{Balancer, Client, Cluster, pcp, process, shared, tools, wait};

const SCHEMA: &str =
    "CREATE TABLE orders (id int PRIMARY KEY, note text); CREATE INDEX by_note ON orders (note);
    INSERT INTO orders SELECT generate_series(0, 99); CREATE TABLE scratch (id serial PRIMARY KEY)";

fn start(cluster: &Cluster) -> Balancer {
    let conf =
        Conf::of(cluster).with_real_lag_limit().set("rest_api_enabled", "on").set("auth_failure_delay", "0");
    let balancer = Balancer::start(conf.set("default_pool_size", "2"));
    balancer.wait_roles();
    balancer
}

fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
}

fn events(balancer: &Balancer) -> Vec<Value> {
    get(balancer, "/api/v1/events?follow=0").success_json()["events"].as_array().unwrap().clone()
}

/// Waits for an incident in this state.
pub(crate) fn incident(balancer: &Balancer, kind: &str, state: &str) -> Value {
    let find = || events(balancer).into_iter().find(|event| event["kind"] == kind && event["new"] == state);
    wait::until(&format!("{kind} {state}"), 2 * wait::LIMIT, find)["incident"].clone()
}

fn bctl(balancer: &Balancer, command: &str) -> String {
    let mut bctl = Command::new(tools::own_tool("bctl"));
    tools::run(bctl.env("BCTL_PORT", balancer.rest_port().to_string()).arg(command)).succeeded().out
}

fn event_file(balancer: &Balancer) -> PathBuf {
    balancer.dir.path().join(format!("pgbalancer_events.{}", balancer.port))
}

#[test]
fn only_instance_of_another_host_is_an_incident() {
    let conf = Conf::of(shared()).set("rest_api_enabled", "on").set("only_instance", "'0123456789abcdef'");
    let mut balancer = Balancer::start(conf);
    incident(&balancer, "only_instance_off", "ongoing");
    let remedy = format!("'{}'", host::identity());
    balancer.wait_log(&format!("set only_instance = {remedy} and reload"));
    balancer.rewrite(|conf| conf.set("only_instance", &remedy));
    balancer.reload();
    incident(&balancer, "only_instance_off", "ended");
    assert_eq!(balancer.log().matches("WARNING:  only_instance has no effect").count(), 1);
}

#[test]
fn missing_listen_address_is_skipped_and_reported() {
    // The range is reserved for documentation (RFC 5737).
    let addresses = "'203.0.113.77,127.0.0.1'";
    let conf = Conf::of(shared()).set("rest_api_enabled", "on").set("rest_api_listen_addresses", addresses);
    let conf = conf.set("listen_addresses", addresses).set("pcp_listen_addresses", addresses);
    let balancer = Balancer::start_with(conf, &[pcp::CONF]);
    assert_eq!(Client::connect(&balancer.target("postgres")).query_value("SELECT 1"), "1");
    pcp::tool(&balancer, "pcp_node_count").succeeded();
    let status = get(&balancer, "/api/v1/status").success_json().to_string();
    for port in [balancer.port, balancer.pcp_port(), balancer.rest_port()] {
        balancer.wait_log(&format!("WARNING:  could not listen on 203.0.113.77:{port}"));
        assert!(status.contains(&format!("not listening on 203.0.113.77:{port}")), "{status}");
    }
    let urls = get(&balancer, "/api/v1/urls").success_json().to_string();
    assert!(urls.contains("@127.0.0.1:") && !urls.contains("203.0.113.77"), "{urls}");
}

/// Makes logins that the server refuses.
pub(crate) fn refuse_logins(balancer: &Balancer, count: usize) {
    for _ in 0..count {
        assert_eq!(Client::try_connect(&balancer.target("no\nsuch"), &[]).err().unwrap().code, "3D000");
    }
}

/// Causes four incidents at once, and looks at them this long after their end.
fn find_incidents_after(delay: Duration) {
    let cluster = Cluster::private();
    let database = cluster.database("shop");
    cluster.prepare(&database, SCHEMA);
    let balancer = start(&cluster);
    let _writes = Load::start(&cluster.target(0, &database), 1, |client, _, _| {
        load::run(client, "INSERT INTO scratch SELECT FROM pg_sleep(0.2)").map(drop)
    });
    let mut clients = [(); 3].map(|()| Client::connect(&balancer.target(&database)));
    let mut blocker =
        Client::try_connect(&cluster.target(0, &database), &[("application_name", "billing")]).unwrap();
    // The first read loads the catalog.
    clients[0].run(&["SELECT FROM orders"]);
    let begun = now();
    cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
    clients[0].run(&["DROP INDEX by_note", "ALTER TABLE orders ADD secret text DEFAULT 'secret'"]);
    blocker.run(&["BEGIN", "UPDATE orders SET note = 'secret'"]);
    for client in &mut clients {
        client.simple("UPDATE orders SET note = 'secret' WHERE id = 1").send();
    }
    for _ in 0..176 {
        let login = Client::with_password(&balancer.target(&database).with_user("scram_user"), "secret");
        assert_eq!(login.err().unwrap().code, "28P01");
    }
    incident(&balancer, "blocked_pool", "ongoing");
    incident(&balancer, "lag", "ongoing");
    let health = bctl(&balancer, "health");
    assert!(health.contains("degraded") && health.contains("behind the primary, ongoing"), "{health}");
    assert!(health.find("Problems:").unwrap() < health.rfind("Health Checks:").unwrap(), "{health}");
    assert_eq!(get(&balancer, "/readyz").status, 200);
    assert_eq!(get(&balancer, "/api/v1/health").success_json()["severity"], "critical");
    assert!(bctl(&balancer, "nodes").contains("Problem: node 1 up to "));
    assert!(
        get(&balancer, "/metrics").body.contains(r#"pgbalancer_problems{kind="lag",severity="warning"} 1"#)
    );
    let repaired = now();
    blocker.run(&["COMMIT"]);
    cluster.on_node(1, "postgres", "SELECT pg_wal_replay_resume()");
    wait::until_true("the end of all incidents", || {
        events(&balancer).iter().all(|it| it["new"] != "ongoing")
    });
    let ended = now();
    wait::hold(delay);

    let reports = [bctl(&balancer, "events"), bctl(&balancer, "health"), balancer.log()];
    for (kind, summary, cause, least_seconds) in [
        ("lag", "node 1 up to", "Replay is paused", 10.0),
        ("blocked_pool", "blocked: 1 client waited", "application billing", 4.0),
        ("refused_logins", "176 logins refused", "wrong password, last from 127.0.0.1 as scram_user@", 0.0),
        ("migration", "migration in database", r#"Dropped an index of "orders". Altered "orders"."#, 0.0),
    ] {
        let found = incident(&balancer, kind, "ended");
        let [start, end] = ["started_at", "ended_at"].map(|key| found[key].as_f64().unwrap());
        assert!(
            begun - 2.0 < start && start < repaired && start + least_seconds <= end && end < ended,
            "{found}"
        );
        for report in &reports {
            assert!(report.contains(summary) && report.contains(cause), "{kind}: {report}");
        }
        assert_eq!(events(&balancer).iter().filter(|it| it["kind"] == kind).count(), 1, "{kind}");
    }
    assert!(reports[1].contains("healthy") && !reports[0].contains("secret"));
    assert_eq!(reports[2].matches("login refused: host=127.0.0.1 user=\"scram_user\"").count(), 176);
    assert!(!reports[2].contains("Replication of node"), "{}", reports[2]);
}

#[test]
fn new_client_of_a_blocked_pool_causes_an_incident() {
    let conf = Conf::of(shared()).set("default_pool_size", "1").set("login_cache_ttl", "1");
    let balancer = Balancer::start(conf);
    let target = balancer.target(&shared().database("newcomer"));
    let mut holder = Client::connect(&target);
    holder.run(&["BEGIN", "CREATE TEMP TABLE own ()"]);
    // After `login_cache_ttl`, the next client needs a login to the server, for which the pool has no room.
    wait::hold(Duration::from_millis(1100));
    let mut newcomer = Client::connect(&target);
    newcomer.simple("CREATE TEMP TABLE own ()").send();
    balancer.wait_log("blocked: 1 client waited");
}

#[test]
fn blocked_pool_names_a_migration_that_joins_the_chain_later() {
    let database = shared().database("lock_chain");
    shared().prepare(&database, SCHEMA);
    let balancer =
        Balancer::start(Conf::of(shared()).set("rest_api_enabled", "on").set("default_pool_size", "1"));
    let [mut shop, mut next] = [(); 2].map(|()| Client::connect(&balancer.target(&database)));
    let [mut report, mut migration] = ["report", "migration"].map(|name| {
        Client::try_connect(&shared().target(0, &database), &[("application_name", name)]).unwrap()
    });
    report.run(&["BEGIN", "SELECT count(*) FROM orders"]);
    shop.run(&["BEGIN", "INSERT INTO scratch DEFAULT VALUES"]);
    next.simple("INSERT INTO scratch DEFAULT VALUES").send();
    incident(&balancer, "blocked_pool", "ongoing");

    migration.simple("ALTER TABLE orders ADD paid bool").send();
    let is_queued = "SELECT count(*) FROM pg_locks WHERE relation = 'orders'::regclass AND NOT granted";
    wait::until_equal("1".to_owned(), || report.query_value(is_queued));
    shop.simple("UPDATE orders SET note = 'paid' WHERE id = 1").send();
    let cause = wait::until("the migration in the cause", 2 * wait::LIMIT, || {
        let cause = incident(&balancer, "blocked_pool", "ongoing")["cause"].to_string();
        cause.contains("application migration").then_some(cause)
    });
    let parts = [
        "application report",
        "application migration",
        "waiting for AccessExclusiveLock",
        "their RowExclusiveLock",
    ];
    let places = parts.map(|part| cause.find(part));
    assert!(places[0].is_some() && places.is_sorted(), "{cause}");
    report.run(&["COMMIT"]);
    migration.read_until_ready().succeeded();
    shop.read_until_ready().succeeded();
}

#[test]
fn incidents_are_logged_without_the_rest_api() {
    let database = shared().database("incidents");
    shared().prepare(&database, SCHEMA);
    let balancer = Balancer::start(Conf::of(shared()));
    let mut client = Client::connect(&balancer.target(&database));
    // Only the last statement is a migration, and no other statement follows it.
    client.run(&[
        "TRUNCATE scratch",
        "VACUUM FULL scratch",
        "CREATE TEMP TABLE own (id int)",
        "DROP INDEX by_note",
    ]);
    balancer.wait_log("DETAIL:  Dropped an index of \"orders\".\n");
    refuse_logins(&balancer, 10);
    balancer.wait_log("10 × unknown database, last from 127.0.0.1 as postgres@no?such.");
}

#[test]
fn events_survive_a_crash_a_restart_and_an_upgrade() {
    let mut balancer = start(shared());
    // Other tests cause incidents on the shared servers, too.
    let is_own = |event: &Value| event.to_string().contains("unknown database");
    let cause_incident = |balancer: &Balancer| {
        wait::until_true("a saved open incident", || {
            refuse_logins(balancer, 2);
            let saved = std::fs::read_to_string(event_file(balancer)).unwrap_or_default();
            serde_json::from_str(&saved).is_ok_and(|saved: Value| is_own(&saved["open_incidents"]))
                && events(balancer).iter().any(|it| is_own(it) && it["new"] == "ongoing")
        })
    };
    let count = |balancer: &Balancer, key: &str, value: &str| {
        events(balancer).iter().filter(|it| is_own(it) && it[key] == value).count()
    };
    cause_incident(&balancer);
    balancer.kill();
    balancer.start_again(&[]);
    assert_eq!(count(&balancer, "new", "interrupted"), 1);
    let before = events(&balancer);
    balancer.stop();
    balancer.start_again(&[]);
    // A busy disk may cost the events of the last second.
    assert_eq!((&events(&balancer)[0], count(&balancer, "new", "interrupted")), (&before[0], 1));
    cause_incident(&balancer);
    let fixture = UpgradeFixture { balancer };
    fixture.upgrade();
    wait::until_equal([2, 0], || {
        ["interrupted", "ongoing"].map(|state| count(&fixture.balancer, "new", state))
    });
}

#[test]
fn corrupt_file_of_events_is_reported_and_replaced() {
    let mut balancer = start(shared());
    balancer.stop();
    process::write(&event_file(&balancer), b"{\"events\":[\xff");
    balancer.start_again(&[]);
    balancer.wait_log("could not read the earlier events");
    wait::until_true("a new file", || std::fs::read_to_string(event_file(&balancer)).is_ok());
}

#[test]
fn shutdown_does_not_wait_for_a_hanging_writer() {
    let mut balancer = Balancer::start(Conf::of(shared()));
    let writer = wait::until("the process", wait::LIMIT, || balancer.child_titled("incident watch"));
    process::stop(writer);
    assert!(balancer.stop_by_command("fast").1.success());
    assert!(!balancer.log_contains("signal 9"), "{}", balancer.log());
    // Linux kills the writer when its parent exits. With the portable system layer, the writer must run again to notice that.
    process::signal_with_children(writer, Signal::SIGCONT);
    wait::until_true("the writer to exit", || !process::is_alive(writer));
}

mod hosts {
    use super::*;

    #[test]
    fn incidents_are_found_after_their_end() {
        find_incidents_after(Duration::ZERO);
    }
}

mod long {
    use super::*;

    #[test]
    fn incidents_are_found_two_minutes_after_their_end() {
        find_incidents_after(Duration::from_secs(120));
    }

    /// `CALM_SECONDS` sets the duration.
    #[test]
    fn calm_load_gives_no_event() {
        let seconds = std::env::var("CALM_SECONDS").map_or(120, |text| text.parse().unwrap());
        let cluster = Cluster::private();
        let database = cluster.database("calm");
        cluster.prepare(&database, SCHEMA);
        let (balancer, begun) = (start(&cluster), now());
        let load = Load::start(&balancer.target(&database), 4, |client, number, round| {
            wait::hold(Duration::from_millis(50));
            let sql = match round % 500 {
                0 => "TRUNCATE scratch".to_owned(),
                1 => "ANALYZE orders".to_owned(),
                _ if round.is_multiple_of(10) => {
                    format!("UPDATE orders SET note = '{round}' WHERE id = {number}")
                }
                _ => format!("SELECT note FROM orders WHERE id = {}", round % 100),
            };
            load::run(client, &sql).map(drop)
        });
        wait::hold(Duration::from_secs(seconds));
        assert!(load.completed_rounds() > seconds);
        // The start and the first use of each node are events.
        let is_new =
            |it: &Value| it["at"].as_f64() > Some(begun) && it["kind"] != "start" && it["new"] != "up";
        assert_eq!(Vec::from_iter(events(&balancer).into_iter().filter(is_new)), [Value::Null; 0]);
    }
}
