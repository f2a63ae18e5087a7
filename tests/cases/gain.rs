//! The report of what pgbalancer has gained, and of the reads that could gain more.

use serde_json::Value;

use super::rest_sessions::bctl;
use crate::harness::balancer::Conf;
use crate::harness::crowd::Crowd;
use crate::harness::{Client, rest, wait};

/// Its planning takes far longer than its execution.
const JOIN: &str = "SELECT a.v FROM t a JOIN t b USING (n) JOIN t c USING (n) JOIN t d USING (n) JOIN t e USING (n) JOIN t f USING (n) WHERE a.v = 0";
const TIES: &str = "SELECT n FROM t ORDER BY v LIMIT 5 OFFSET 5";

/// Returns such reads with different fingerprints. On a busy host, delays can pause the preparation of any single one.
pub(super) fn new_joins() -> impl Iterator<Item = String> {
    (0..u32::MAX).map(|number| JOIN.replace("t f", &format!("t f{number}")))
}

fn start(change: impl FnOnce(Conf) -> Conf) -> Crowd {
    Crowd::with("gain", 0, |conf| change(conf.set("auto_prepare", "on")))
}

fn report(crowd: &Crowd) -> Value {
    rest::get(&crowd.balancer, "/api/v1/gain").success_json()
}

fn figure(crowd: &Crowd, name: &str) -> f64 {
    report(crowd)[name].as_f64().unwrap()
}

fn own_queries(crowd: &Crowd, purpose: &str) -> u64 {
    let report = report(crowd);
    let work = report["own_work"].as_array().unwrap().iter().find(|it| it["purpose"] == purpose);
    work.unwrap()["queries"].as_u64().unwrap()
}

#[test]
fn savings_stand_beside_the_counts_of_own_work() {
    let mut crowd = start(|conf| conf);
    let first = bctl(&crowd.balancer, &["gain"]).succeeded().out;
    assert!(first.starts_with("Saved ") && first.contains("  login checks "), "{first}");
    let mut reads = new_joins();
    wait::until_true("saved plans", || {
        let (read, before) = (reads.next().unwrap(), figure(&crowd, "saved_plans"));
        (0..40).for_each(|_| drop(crowd.holder.query(&read).succeeded()));
        figure(&crowd, "saved_plans") > before
    });
    assert!(figure(&crowd, "client_statements") >= 39.0);
    // pgbalancer cannot see the CPU time of a server, so it claims no saved time.
    let report = report(&crowd);
    assert!(
        report.get("saved_plans_ms").is_none() && !report["summary"].to_string().contains("about"),
        "{report}"
    );
    wait::until_true("an empty transaction without a server", || {
        let before = figure(&crowd, "saved_round_trips");
        crowd.holder.run(&["BEGIN", "COMMIT"]);
        figure(&crowd, "saved_round_trips") == before + 2.0
    });
}

#[test]
fn short_sessions_save_logins_and_connections() {
    let crowd = start(|conf| conf);
    let before = report(&crowd);
    let mut clients: Vec<_> = (0..20).map(|_| Client::connect(&crowd.target)).collect();
    clients.iter_mut().for_each(|client| drop(client.query(TIES).succeeded()));
    wait::until_true("the peak", || report(&crowd)["peak_clients"].as_u64() >= Some(21));
    let after = report(&crowd);
    let growth = |name: &str| after[name].as_u64().unwrap() - before[name].as_u64().unwrap();
    assert_eq!((growth("client_logins"), growth("server_logins")), (20, 0));
    assert!((1..=3).contains(&after["peak_connections"].as_u64().unwrap()), "{after}");
    assert!(growth("saved_logins") > 0, "{after}");
}

#[test]
fn connections_to_several_servers_are_not_added_up() {
    let mut crowd = start(|conf| conf.weights([0, 1, 0]));
    wait::until_true("a read on the standby", || {
        crowd.holder.run(&["UPDATE t SET v = v WHERE false", TIES]);
        crowd.holder.query("SHOW POOL_NODES").column("select_cnt")[1] != "0"
    });
    let peak = report(&crowd)["peak_connections"].as_u64().unwrap();
    let nodes = rest::get(&crowd.balancer, "/api/v1/nodes").success_json();
    let open = |node: usize| nodes["nodes"][node]["connections"].as_u64().unwrap();
    assert!((1..open(0) + open(1)).contains(&peak), "{peak}: {nodes}");
}

#[test]
fn failed_speculations_and_resets_are_costs() {
    let mut crowd = start(|conf| conf.set("debug_batches", "on"));
    for read in ["SELECT v / (n - n) FROM t WHERE n = 1", "SELECT now(), v / (n - n) FROM t WHERE n = 1"] {
        let before = figure(&crowd, "failed_attempts_ms");
        let queries = own_queries(&crowd, "attempts");
        wait::until_true(read, || {
            crowd.holder.query(read).error().is_some() && figure(&crowd, "failed_attempts_ms") > before
        });
        assert!(own_queries(&crowd, "attempts") > queries, "{read}");
    }
    wait::until_true("a reset", || {
        let mut client = Client::connect(&crowd.target);
        client.query("CREATE TEMPORARY TABLE own ()").succeeded();
        client.terminate();
        own_queries(&crowd, "resets") > 0
    });
}

#[test]
fn unprepared_reads_of_all_workers_are_named_with_remedies() {
    let mut crowd = start(|conf| conf.with_8_workers().set("debug_batches", "on"));
    wait::until_true("the model", || {
        crowd.holder.query(&format!("PGPOOL EXPLAIN ROUTE {TIES}")).column("not_prepared_because")[0]
            .starts_with("ties")
    });
    for mut client in crowd.balancer.clients_of_workers(3, |_| Client::connect(&crowd.target)) {
        // From its sixth execution, a statement that the client has prepared counts as prepared.
        client
            .parse("own", "SELECT n, v FROM t")
            .describe('S', "own")
            .sync()
            .send()
            .read_until_ready()
            .succeeded();
        for _ in 0..5 {
            client.bind("", "own", &[]).execute("", 0).sync().send().read_until_ready().succeeded();
        }
        for _ in 0..5 {
            for sql in [TIES, JOIN, "UPDATE t SET v = v WHERE n = 1", r"SELECT n, E'\n' FROM t"] {
                client.query(sql).succeeded();
            }
            client
                .parse("", "SELECT v FROM t")
                .bind("p", "", &[])
                .execute("p", 0)
                .sync()
                .send()
                .read_until_ready()
                .succeeded();
            client.bind("p", "own", &[]).execute("p", 0).sync().send().read_until_ready().succeeded();
        }
    }
    let report = report(&crowd);
    let candidates = report["candidates"].as_array().unwrap();
    assert!(candidates.iter().rev().is_sorted_by_key(|it| it["share"].as_f64()), "{report}");
    let mut found: Vec<_> = candidates
        .iter()
        .map(|it| (it["obstacle"].as_str().unwrap(), it["calls"].as_u64().unwrap()))
        .collect();
    found.sort_unstable();
    assert_eq!(found, [("protocol", 15), ("text", 15), ("ties", 15)], "{report}");
    assert!(
        bctl(&crowd.balancer, &["gain"]).succeeded().out.contains("End its ORDER BY with the primary key")
    );
    let shown = crowd.holder.query("SHOW POOL_STATEMENTS").succeeded();
    assert_eq!(shown.column("not_prepared_because").iter().filter(|it| !it.is_empty()).count(), 3);
}

#[test]
fn read_after_a_write_gets_no_advice_about_the_protocol() {
    let mut crowd =
        start(|conf| conf.weights([0, 1, 0]).set("read_after_write", "strict").set("debug_batches", "on"));
    for _ in 0..30 {
        crowd.holder.run(&["UPDATE t SET v = v WHERE n = 1", JOIN]);
    }
    let reasons = crowd.holder.query("SHOW POOL_STATEMENTS").succeeded().column("not_prepared_because");
    assert!(!reasons.iter().any(|it| it.starts_with("protocol")), "{reasons:?}");
}
