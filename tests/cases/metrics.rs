//! `/metrics`: the page is valid for Prometheus, and its counters match the activity.

use super::rest::start;
use crate::harness::balancer::Conf;
use crate::harness::promtool::Page;
use crate::harness::rest::{get, post, request};
use crate::harness::{Balancer, Client, crashes, shared, wait};

fn page(balancer: &Balancer) -> Page {
    Page::parse(&get(balancer, "/metrics").body)
}

/// Waits until the sum of the samples of this name has grown by `by`.
fn grows(balancer: &Balancer, before: &Page, name: &str, by: f64) {
    wait::until_equal((name, before.sum(name) + by), || (name, page(balancer).sum(name)));
}

#[test]
fn metrics_page_is_valid_for_prometheus() {
    let balancer = start(|conf| {
        conf.set("health_check_period", "1")
            .set("health_check_user", "'postgres'")
            .set("rest_api_exporter_metrics", "on")
    });
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query("SELECT 1").succeeded();
    client.query("SELECT 1/0").error().unwrap();
    client.query("PGPOOL RULE 'r' USER 'nobody' MAX_CONCURRENT 1").succeeded();
    post(&balancer, "/api/v1/nodes/2/detach", "").success_json();
    wait::until_true("a health check", || {
        page(&balancer).sum("pgbalancer_health_check_duration_seconds_count") > 0.0
    });
    let answer = request(&balancer, "GET", "/metrics", "Accept: text/plain\r\n", "");
    assert!(
        answer.header("content-type").unwrap().starts_with("text/plain; version=0.0.4"),
        "{}",
        answer.head
    );
    let page = Page::parse(&answer.body);
    assert_eq!(page.faults, [""; 0]);
    assert!(page.samples.len() > 150, "{}", page.samples.len());
    assert_eq!(page.sum("pgpool2_pool_nodes_status"), 2.0);
    assert!(page.sum("process_resident_memory_bytes") > 1e6 && page.sum("process_cpu_seconds_total") > 0.0);
}

/// Returns the sample whose first label has this value.
fn labelled(page: &Page, name: &str, label: &str) -> f64 {
    page.samples.iter().find(|(there, labels, _)| there == name && labels[0].1 == label).unwrap().2
}

#[test]
fn killed_workers_are_counted_and_keep_their_cpu_time() {
    let balancer = start(|conf| conf.set("num_init_children", "1"));
    let of_workers = |name: &str| labelled(&page(&balancer), name, "worker");
    assert_eq!(of_workers("pgbalancer_process_crashes_total"), 0.0);
    for count in [1.0, 2.0] {
        let client = Client::connect(&balancer.target("postgres"));
        let before = of_workers("pgbalancer_process_cpu_seconds_total");
        crashes::kill(balancer.worker_of(&client));
        wait::until_equal(count, || of_workers("pgbalancer_process_crashes_total"));
        wait::until_true("the next measurement", || {
            let after = of_workers("pgbalancer_process_cpu_seconds_total");
            assert!(after >= before, "{before} s, then {after} s");
            after > before
        });
    }
    assert_eq!(labelled(&page(&balancer), "pgbalancer_events_total", "process_crash"), 2.0);
    wait::until_equal(1.0, || of_workers("pgbalancer_processes"));
    wait::until_true("the memory of the worker", || of_workers("pgbalancer_process_memory_bytes") > 0.0);
}

#[test]
fn only_a_start_after_a_crash_is_a_recovery() {
    let mut balancer = start(|conf| conf);
    balancer.kill();
    balancer.start_again(&[]);
    assert!(page(&balancer).sum("pgbalancer_supervisor_recovery_time_seconds") > 0.0);
    balancer.stop();
    balancer.start_again(&[]);
    assert_eq!(page(&balancer).sum("pgbalancer_supervisor_recovery_time_seconds"), 0.0);
}

#[test]
fn metrics_parser_detects_invalid_pages() {
    let good = "# HELP a_total A.\n# TYPE a_total counter\na_total{x=\"1\\\"2\"} 1\n";
    assert_eq!(Page::parse(good).faults, [""; 0]);
    let histogram = |buckets: &str| format!("# HELP h A.\n# TYPE h histogram\n{buckets}h_sum 1\nh_count 3\n");
    let [one, all] = ["h_bucket{le=\"1\"} 2\n", "h_bucket{le=\"+Inf\"} 3\n"];
    assert_eq!(Page::parse(&histogram(&format!("{one}{all}"))).faults, [""; 0]);
    for wrong in [
        "a_total 1\n",
        "# TYPE a_total counter\n# HELP a_total A.\na_total 1\n",
        "# HELP a A.\n# TYPE a counter\na 1\n",
        "# HELP a_total A.\n# TYPE a_total gauge\na_total 1\n",
        "# HELP a A.\n# TYPE a gauge\na 1\na 1\n",
        "# HELP a A.\n# TYPE a gauge\nb 1\n",
        "# HELP a A.\n# TYPE a gauge\n",
        "# HELP a A.\n# TYPE a gauge\na{x=\"1\"2\"} 1\n",
        "# HELP a A.\n# TYPE a gauge\na 1",
        &histogram(one),
        &histogram(&format!("{all}{one}")),
        &histogram(&format!("{}{all}", one.replace("} 2", "} 4"))),
        &histogram(&format!("{one}{}", all.replace("} 3", "} 4"))),
    ] {
        assert_ne!(Page::parse(wrong).faults, [""; 0], "{wrong}");
    }
}

#[test]
fn transactions_and_connections_are_counted() {
    let balancer = start(|conf| {
        conf.with_fixed_read_node()
            .set("pool_mode", "session")
            .weights([1, 0, 0])
            .set("num_init_children", "1")
    });
    let database = shared().database("metrics");
    let before = page(&balancer);
    let target = balancer.target(&database);
    let mut client = Client::connect(&target);
    client.query("SELECT 1").succeeded();
    client.query("SELECT 1/0").error().unwrap();
    client.query("BEGIN").succeeded();
    client.query("SELECT 1").succeeded();
    client.query("ROLLBACK").succeeded();
    client.query("BEGIN; SELECT 1; COMMIT").succeeded();
    let status = |page: &Page, wanted: &str| {
        let all = page.samples.iter().filter(|(name, _, _)| name == "pgbalancer_transactions_total");
        all.filter(|(_, labels, _)| labels[0].1 == wanted).map(|(_, _, count)| *count).sum::<f64>()
    };
    wait::until_equal([2.0, 2.0], || {
        let now = page(&balancer);
        ["committed", "aborted"].map(|wanted| status(&now, wanted) - status(&before, wanted))
    });
    grows(&balancer, &before, "pgbalancer_pool_misses_total", 1.0);
    // No server runs the plain BEGIN as a statement of its own.
    grows(&balancer, &before, "pgbalancer_query_duration_seconds_count", 5.0);
    client.terminate();
    let mut client = Client::connect(&target);
    client.query("SELECT 1").succeeded();
    grows(&balancer, &before, "pgbalancer_pool_hits_total", 1.0);
    grows(&balancer, &before, "pgbalancer_pool_misses_total", 1.0);
}

/// Returns the reads on the primary by routing rule, without those that have not increased.
fn primary_reads(balancer: &Balancer, before: &Page) -> Vec<(String, f64)> {
    let count = |page: &Page, wanted: &str| {
        let samples = page.samples.iter().filter(|(name, _, _)| name == "pgbalancer_primary_reads_total");
        samples.filter(|(_, labels, _)| labels[0].1 == wanted).map(|(_, _, count)| *count).sum::<f64>()
    };
    let page = page(balancer);
    let samples = page.samples.iter().filter(|(name, _, _)| name == "pgbalancer_primary_reads_total");
    let rules = samples.map(|(_, labels, _)| labels[0].1.clone());
    rules
        .map(|rule| (rule.clone(), count(&page, &rule) - count(before, &rule)))
        .filter(|(_, count)| *count > 0.0)
        .collect()
}

#[test]
fn reads_on_the_primary_are_counted_by_rule() {
    let database = shared().database("rules");
    shared().prepare(&database, "CREATE SEQUENCE s; CREATE TABLE t (n int)");
    // Without the statement log, repeated statements are sent in one piece.
    for change in [|conf| conf, Conf::with_statement_log] {
        let balancer = start(change);
        let mut client = Client::connect(&balancer.target(&database));
        let sql = "SELECT nextval('s')";
        let rule = client.query(&format!("PGPOOL EXPLAIN ROUTE {sql}")).succeeded().column("rule").remove(0);
        let before = page(&balancer);
        for _ in 0..4 {
            client.query("SELECT 1").succeeded();
            client.query(sql).succeeded();
        }
        client.query("BEGIN").succeeded();
        client.query("INSERT INTO t VALUES (1)").succeeded();
        for _ in 0..3 {
            client.query("SELECT 1").succeeded();
        }
        client.query("COMMIT").succeeded();
        let mut expected = vec![(rule, 4.0), ("transaction_wrote".to_owned(), 3.0)];
        let mut found = primary_reads(&balancer, &before);
        expected.sort_by(|one, other| one.0.cmp(&other.0));
        found.sort_by(|one, other| one.0.cmp(&other.0));
        assert_eq!(found, expected);
    }
}
