//! `load_balance_algorithm`: nodes are chosen by response time, errors and running statements.
//! The statistics are shown, kept over a restart, and reset on request.

use std::ops::RangeInclusive;
use std::process::Command;
use std::time::Duration;

use super::upgrade::UpgradeFixture;
use crate::harness::balancer::Conf;
use crate::harness::rest::{get, post};
use crate::harness::{Balancer, Client, ConnectTarget, crashes, shared, tools, wait};

/// Two standbys that share the reads of a database by the given algorithm.
struct BalancingFixture {
    balancer: Balancer,
    door: ConnectTarget,
    ports: [String; 2],
}

impl BalancingFixture {
    fn new(topic: &str, algorithm: &str, change: impl FnOnce(Conf) -> Conf) -> BalancingFixture {
        let cluster = shared();
        let database = cluster.database(topic);
        let ports = [1, 2].map(|id: usize| cluster.nodes[id].port.to_string());
        let function = |name: &str, on_first: &str| {
            format!(
                "CREATE FUNCTION {name}() RETURNS int STABLE LANGUAGE plpgsql AS $$ BEGIN
                 IF inet_server_port() = {} THEN {on_first}; END IF; RETURN inet_server_port(); END $$",
                ports[0]
            )
        };
        for sql in [
            function("slow", "PERFORM pg_sleep(0.2)"),
            function("failing", "RAISE EXCEPTION USING ERRCODE = '53100'"),
            function("alike", "NULL"),
            function("stuck", "PERFORM pg_sleep(60)"),
            "CREATE FUNCTION nap() RETURNS void STABLE LANGUAGE sql AS 'SELECT pg_sleep(60)'".to_owned(),
        ] {
            cluster.prepare(&database, &sql);
        }
        let conf = Conf::of(cluster)
            .with_fixed_read_node()
            .weights([0, 1, 1])
            .set("load_balance_algorithm", algorithm);
        let conf = conf.set("rest_api_enabled", "on").set("num_init_children", "4");
        let balancer = Balancer::start(change(conf));
        balancer.wait_roles();
        let target = balancer.target(&database);
        BalancingFixture { balancer, door: target, ports }
    }

    fn client(&self) -> Client {
        Client::connect(&self.door)
    }

    fn reload_with(&mut self, name: &str, value: &str) {
        self.balancer.rewrite(|conf| conf.set(name, value));
        self.balancer.reload();
    }

    /// Waits until the first standby gets this many of 20 reads in a row. Only that standby fails reads.
    fn wait_reads_on_first(&self, sql: &str, expected: RangeInclusive<usize>) {
        let mut client = self.client();
        wait::until_true(&format!("{expected:?} of 20 reads on the first standby"), || {
            let is_on_first = |_: &i32| client.query(sql).value().as_ref() != Some(&self.ports[1]);
            expected.contains(&(0..20).filter(is_on_first).count())
        });
    }
}

/// Returns a column of `SHOW POOL_AI` for the two standbys.
fn standby_column(client: &mut Client, column: &str) -> [f64; 2] {
    let column = client.query("SHOW POOL_AI").column(column);
    [1, 2].map(|node: usize| column[node].parse().unwrap())
}

/// Returns how many reads have been sent to a node, without the explorations.
///
/// An avoided node is still explored about once a second, so the number of explorations depends on the speed of the machine.
/// Only the other reads show the node's share.
fn regular_reads(client: &mut Client, node: usize) -> i64 {
    let shown = client.query("SHOW POOL_AI");
    let count = |column| shown.column(column)[node].parse::<i64>().unwrap();
    count("chosen_queries") - count("exploration_queries")
}

/// Repeats a read until the node gets none of 300 in a row, apart from explorations.
fn wait_reads_avoid(client: &mut Client, node: usize, sql: &str) {
    wait::until_true("the reads to avoid the slow node", || {
        let before = regular_reads(client, node);
        (0..300).for_each(|_| drop(client.query_value(sql)));
        regular_reads(client, node) == before
    });
}

#[test]
fn reads_of_a_slow_node_are_measured_and_shown() {
    for algorithm in ["adaptive", "peak_ewma"] {
        let fixture = BalancingFixture::new("learned_slow", algorithm, |conf| conf);
        let mut client = fixture.client();
        // `simulation::balancer` tests in virtual time that the slow node loses its reads.
        let mut on = [0, 0];
        wait::until_true("a read on the slow node", || {
            on[usize::from(client.query_value("SELECT slow()") != fixture.ports[0])] += 1;
            on[0] > 0
        });
        assert!(standby_column(&mut client, "avg_response_time")[0] > 0.0);
        let queries = standby_column(&mut client, "total_queries");
        assert!(queries[0] >= on[0] as f64 && queries[1] >= on[1] as f64, "{queries:?}");
        assert_eq!(standby_column(&mut client, "in_flight"), [0.0, 0.0]);
        if algorithm != "adaptive" {
            continue;
        }
        // PGPOOL EXPLAIN ROUTE and the REST API both show how nodes are scored. They are asked about another read, because
        // slow() counts as a long read once it has taken 250 ms, and then has only one candidate.
        let explained = client.query("PGPOOL EXPLAIN ROUTE SELECT alike()");
        let scores = explained.column("scores")[0].clone();
        assert!(scores.contains("node 1: score ") && scores.contains("node 2: score "), "{scores}");
        let stats = get(&fixture.balancer, "/api/ai-stats").success_json();
        assert_eq!((&stats["enabled"], &stats["algorithm"]), (&true.into(), &"adaptive".into()));
        assert!(stats["ai_routed_queries"].as_u64().unwrap() >= (on[0] + on[1]) as u64, "{stats}");
        assert_eq!(stats["backends"].as_array().unwrap().len(), 3, "{stats}");
        let route = post(&fixture.balancer, "/api/v1/route", "{\"sql\":\"SELECT alike()\"}").success_json();
        assert!(route["scores"][0]["expected_ms"].as_f64().unwrap() > 0.0, "{route}");
    }
}

#[test]
fn failing_node_gets_few_reads_and_counts_its_errors() {
    let fixture = BalancingFixture::new("learned_failing", "adaptive", |conf| conf);
    let mut client = fixture.client();
    let failed = (0..80).filter(|_| client.query("SELECT failing()").error().is_some()).count();
    assert!(failed < 20, "{failed} of 80 failed");
    // An error caused by the statement itself does not count against the node.
    assert_eq!(client.query("SELECT 1/0").error_code(), "22012");
    assert_eq!(standby_column(&mut client, "failed_queries"), [failed as f64, 0.0]);
    // The failing node is reported as an event and in the log.
    wait::until_true("the event", || {
        client.query("SELECT failing()");
        let events = get(&fixture.balancer, "/api/v1/events?follow=0&readings=1").success_json();
        let is_it = |event: &serde_json::Value| {
            (&event["kind"], &event["node"], &event["new"]) == (&"ai".into(), &1.into(), &"failing".into())
        };
        events["events"].as_array().unwrap().iter().any(is_it)
    });
    fixture.balancer.wait_log("adaptive routing considers node 1 failing: its health score is 0.");
    assert_eq!(standby_column(&mut client, "in_flight"), [0.0, 0.0]);
}

/// Reads of a node, of 20, if it is avoided, and if it has its share of one half.
const AVOIDED: RangeInclusive<usize> = 0..=0;
const SHARED: RangeInclusive<usize> = 6..=14;

/// Creates a fixture whose measurements outlast the test, so that only a parameter can change the shares.
fn with_long_memory(topic: &str, change: impl FnOnce(Conf) -> Conf) -> BalancingFixture {
    BalancingFixture::new(topic, "adaptive", |conf| change(conf.set("ai_learning_rate", "0.001")))
}

#[test]
fn ai_response_time_weight_0_gives_a_slow_node_its_share() {
    let mut fixture = with_long_memory("weight_of_time", |conf| conf);
    fixture.wait_reads_on_first("SELECT slow()", AVOIDED);
    fixture.reload_with("ai_response_time_weight", "0");
    fixture.wait_reads_on_first("SELECT slow()", SHARED);
}

#[test]
fn ai_health_weight_0_gives_a_failing_node_its_share() {
    let mut fixture = with_long_memory("weight_of_health", |conf| conf);
    fixture.wait_reads_on_first("SELECT failing()", AVOIDED);
    fixture.reload_with("ai_health_weight", "0");
    fixture.wait_reads_on_first("SELECT failing()", SHARED);
}

#[test]
fn ai_load_weight_moves_reads_away_from_a_busy_node() {
    // The response time is left out, because it also rises with statements that do not end.
    let mut fixture = with_long_memory("weight_of_load", |conf| {
        conf.set("ai_response_time_weight", "0").set("ai_load_weight", "0").set("default_pool_size", "40")
    });
    let (mut asker, mut sleepers) = (fixture.client(), Vec::new());
    wait::until_true("a busy node", || {
        let mut sleeper = fixture.client();
        sleeper.simple("SELECT stuck()").send();
        sleepers.push(sleeper);
        standby_column(&mut asker, "in_flight")[0] >= 10.0
    });
    fixture.wait_reads_on_first("SELECT alike()", SHARED);
    fixture.reload_with("ai_load_weight", "1");
    wait::until_true("200 reads on the idle node", || {
        (0..200).all(|_| asker.query_value("SELECT alike()") == fixture.ports[1])
    });
    sleepers.iter().for_each(Client::cancel);
}

/// Of the reads after a pause, one in 80 tests the slow node at the highest rate, and one in 4,000 at the lowest.
#[test]
fn ai_exploration_rate_sets_how_often_slow_nodes_are_tested() {
    for (rate, is_frequent) in [("0.01", false), ("0.5", true)] {
        let fixture = with_long_memory("exploration", |conf| conf.set("ai_exploration_rate", rate));
        fixture.wait_reads_on_first("SELECT slow()", AVOIDED);
        let (mut client, mut reads) = (fixture.client(), 0..1500);
        let is_tested = |_: &i32| {
            // A node is tested only after half a second without a measurement.
            wait::hold(Duration::from_millis(510));
            reads.any(|_| client.query_value("SELECT slow()") == fixture.ports[0])
        };
        let tests = (0..5).take_while(is_tested).count();
        assert_eq!(tests == 5, is_frequent, "{tests} tests at the rate {rate}");
    }
}

#[test]
fn ai_learning_rate_sets_how_soon_errors_are_forgotten() {
    let quick =
        BalancingFixture::new("learning_quick", "adaptive", |conf| conf.set("ai_learning_rate", "0.1"));
    let slow = with_long_memory("learning_slow", |conf| conf.set("ai_exploration_rate", "0.01"));
    for fixture in [&slow, &quick] {
        let mut client = fixture.client();
        wait::until_true("an error", || client.query("SELECT failing()").error().is_some());
    }
    // No read succeeds on the node meanwhile, so only time improves its health.
    let health = |fixture: &BalancingFixture| standby_column(&mut fixture.client(), "health_score")[0];
    wait::until_true("the error to be forgotten", || health(&quick) > 0.97);
    assert!(health(&slow) < 0.9, "{}", health(&slow));
    quick.wait_reads_on_first("SELECT alike()", SHARED);
    slow.wait_reads_on_first("SELECT failing()", AVOIDED);
}

#[test]
fn least_connections_forgets_aborted_statements() {
    let fixture = BalancingFixture::new("learned_least", "least_connections", |conf| {
        conf.set("sessions_per_child", "1").set("num_init_children", "8")
    });
    let mut asker = fixture.client();
    for ending in ["cancel", "leave", "kill"] {
        let mut sleeper = fixture.client();
        sleeper.simple("SELECT nap()").send();
        wait::until_equal(1.0, || standby_column(&mut asker, "in_flight").iter().sum::<f64>());
        let busy = usize::from(standby_column(&mut asker, "in_flight")[0] == 0.0);
        for _ in 0..10 {
            assert_ne!(asker.query_value("SELECT alike()"), fixture.ports[busy], "{ending}");
        }
        match ending {
            "cancel" => wait::until_true("the statement to be cancelled", || {
                sleeper.cancel();
                sleeper.has_unread_data()
            }),
            "leave" => drop(sleeper),
            _ => {
                crashes::kill(fixture.balancer.worker_of(&sleeper));
            }
        }
        wait::until_equal([0.0, 0.0], || standby_column(&mut asker, "in_flight"));
    }
}

#[test]
fn a_transaction_reads_on_one_node() {
    let fixture = BalancingFixture::new("learned_transaction", "adaptive", |conf| conf);
    let mut client = fixture.client();
    let mut seen = std::collections::BTreeSet::new();
    wait::until_true("both nodes to be chosen", || {
        client.query("BEGIN").succeeded();
        let first = client.query_value("SELECT alike()");
        for _ in 0..5 {
            assert_eq!(client.query_value("SELECT alike()"), first);
        }
        client.query("COMMIT").succeeded();
        seen.insert(first);
        seen.len() == 2
    });
}

#[test]
fn ai_state_file_keeps_statistics_until_reset() {
    let mut fixture =
        BalancingFixture::new("learned_kept", "adaptive", |conf| conf.set("ai_state_file", "'learned'"));
    let file = fixture.balancer.dir.path().join("learned");
    let mut client = fixture.client();
    (0..30).for_each(|_| drop(client.query_value("SELECT alike()")));
    drop(client);
    fixture.balancer.stop();
    assert!(std::fs::read_to_string(&file).unwrap().starts_with("pgbalancer-ai 1 "));
    fixture.balancer.start_again(&[]);
    fixture.balancer.wait_log("loaded the state of adaptive routing from ");
    fixture.balancer.wait_roles();
    let mut client = fixture.client();
    assert_eq!(standby_column(&mut client, "total_queries"), [0.0, 0.0], "the counters start at zero");
    assert!(standby_column(&mut client, "avg_response_time").iter().any(|time| *time > 0.0));
    assert_eq!(client.query("PGPOOL AI RESET").succeeded().tags(), ["AI"]);
    assert_eq!(standby_column(&mut client, "avg_response_time"), [0.0, 0.0]);
    client.query_value("SELECT alike()");
    let mut bctl = Command::new(tools::own_tool("bctl"));
    bctl.args(["-p", &fixture.balancer.rest_port().to_string(), "ai", "reset"]);
    let reset = tools::run(bctl.env("HOME", fixture.balancer.dir.path()));
    assert_eq!(reset.succeeded().out, "Adaptive load balancing data reset\n");
    assert_eq!(standby_column(&mut client, "avg_response_time"), [0.0, 0.0]);
    drop(client);
    fixture.balancer.stop();
    std::fs::write(&file, "nonsense").unwrap();
    fixture.balancer.start_again(&[]);
    fixture.balancer.wait_log("adaptive routing starts anew: the first line is not");
}

#[test]
fn measurements_survive_by_default_but_only_for_their_server() {
    let fixture = BalancingFixture::new("learned_default_file", "adaptive", |conf| conf);
    let BalancingFixture { balancer, door, .. } = fixture;
    let mut service = UpgradeFixture { balancer };
    let measured = || standby_column(&mut Client::connect(&door), "avg_response_time").map(|time| time > 0.0);
    let learn = || {
        wait::until_true("measurements of both standbys", || {
            let mut client = Client::connect(&door);
            (0..30).for_each(|_| drop(client.query_value("SELECT alike()")));
            standby_column(&mut client, "total_queries").iter().all(|count| *count >= 30.0)
        })
    };
    // Another address is all that pgbalancer can know of another server.
    let move_node = |balancer: &mut Balancer, node: usize| {
        balancer.rewrite(|conf| conf.set(&format!("backend_hostname{node}"), "'localhost'"))
    };
    learn();
    service.balancer.stop();
    move_node(&mut service.balancer, 1);
    service.balancer.start_again(&[]);
    assert_eq!(measured(), [false, true]);

    learn();
    service.upgrade();
    let state = || get(&service.balancer, "/api/v1/ai-stats").success_json();
    wait::until_true("the new program", || state()["total_queries"] == 0);
    assert_eq!(measured(), [true, true]);

    move_node(&mut service.balancer, 2);
    service.balancer.command(&["reload"]).output().unwrap();
    wait::until_true("the moved node to be forgotten", || measured() == [true, false]);
}

#[test]
fn reload_enables_collection_of_statistics() {
    let mut fixture = BalancingFixture::new("learned_off", "weighted_random", |conf| conf);
    let mut client = fixture.client();
    (0..5).for_each(|_| drop(client.query_value("SELECT alike()")));
    assert_eq!(standby_column(&mut client, "total_queries"), [0.0, 0.0]);
    assert_eq!(client.query("PGPOOL EXPLAIN ROUTE SELECT alike()").column("scores"), [""]);
    fixture
        .balancer
        .rewrite(|conf| conf.set("load_balance_algorithm", "heuristic").set("ai_load_balancing", "on"));
    fixture.balancer.reload();
    wait::until_true("statements to be counted", || {
        client.query_value("SELECT alike()");
        standby_column(&mut client, "total_queries").iter().sum::<f64>() > 0.0
    });
    wait::until_true("the reload of the REST API", || {
        get(&fixture.balancer, "/api/v1/status").success_json()["ai_enabled"] == true
    });
}

/// Returns the share of each node in 600 reads, in percent.
fn percentages(client: &mut Client, sql: &str) -> [u32; 3] {
    let mut reads = [0; 3];
    (0..600).for_each(|_| reads[shared().node_of_port(&client.query_value(sql))] += 1);
    reads.map(|count| count / 6)
}

#[test]
fn default_keeps_weights_until_a_node_is_slow() {
    let mut fixture = BalancingFixture::new("learned_default", "adaptive", |_| {
        Conf::of(shared()).weights([1, 2, 1]).set("monotonic_reads", "off")
    });
    let mut client = fixture.client();
    // Other tests slow the servers down at times. With `monotonic_reads`, their writes would hold the session on a node.
    wait::until_true("the shares of the weights", || {
        let shares = percentages(&mut client, "SELECT alike()");
        eprintln!("shares: {shares:?}");
        shares.into_iter().zip([25, 50, 25]).all(|(share, weight)| share.abs_diff(weight) <= 10)
    });
    fixture.balancer.rewrite(|conf| conf.unset("monotonic_reads"));
    fixture.balancer.reload();
    wait::until_true("a read on the slow node", || client.query_value("SELECT slow()") == fixture.ports[0]);
    wait_reads_avoid(&mut client, 1, "SELECT slow()");
    assert!(standby_column(&mut client, "total_queries")[0] > 0.0);
}

#[test]
fn single_node_is_not_measured() {
    let conf = Conf::of(shared()).without_node(1).without_node(2).set("load_balance_algorithm", "adaptive");
    let balancer = Balancer::start(conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    client.query_value("SELECT 1");
    assert_eq!(client.query("SHOW POOL_AI").column("total_queries"), ["0"]);
}

mod hosts {
    use super::*;
    use crate::harness::Cluster;

    #[test]
    fn restart_without_a_detach_begins_a_slow_start() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let standby = &cluster.nodes[1];
        cluster.prepare(
            "postgres",
            "CREATE FUNCTION cold() RETURNS bool STABLE LANGUAGE plpgsql AS $$ BEGIN
             IF pg_is_in_recovery() THEN PERFORM pg_sleep(0.1); END IF; RETURN pg_is_in_recovery(); END $$",
        );
        // Nothing detaches the standby, and its measurements outlast the test.
        let conf = Conf::drop_in(&cluster)
            .set("load_balance_algorithm", "adaptive")
            .set("ai_learning_rate", "0.001")
            .set("ai_exploration_rate", "0.5")
            .set("failover_on_backend_error", "off");
        let balancer = Balancer::start(conf);
        balancer.wait_roles();
        let target = balancer.target("postgres");
        let mut client = Client::connect(&target);
        let is_on_standby =
            |client: &mut Client| client.query("SELECT cold()").value().as_deref() == Some("t");
        wait::until_true("a read on the standby", || is_on_standby(&mut client));
        wait_reads_avoid(&mut client, 1, "SELECT cold()");
        drop(client);

        standby.stop();
        standby.start();
        // An exploration opens the connection that reveals the restart.
        let mut client = Client::connect(&target);
        let before = regular_reads(&mut client, 1);
        wait::until_true("reads on the slow standby", || {
            (0..100).for_each(|_| _ = is_on_standby(&mut client));
            regular_reads(&mut client, 1) >= before + 10
        });
    }
}

mod long {
    use serde_json::Value;

    use super::*;
    use crate::harness::load::{self, Load};

    #[test]
    fn standby_that_becomes_slow_is_an_incident_with_a_low_health_score() {
        let fixture =
            BalancingFixture::new("node_slow", "adaptive", |conf| conf.set("ai_exploration_rate", "0.5"));
        let set_delay = |seconds: &str| {
            let sql = format!(
                "CREATE OR REPLACE FUNCTION alike() RETURNS int STABLE LANGUAGE plpgsql AS $$ BEGIN
                 IF inet_server_port() = {} THEN PERFORM pg_sleep({seconds}); END IF; RETURN 1; END $$",
                fixture.ports[0]
            );
            shared().prepare(&fixture.door.database, &sql);
        };
        let incident = |state: &str| -> Value {
            wait::until(&format!("the incident to be {state}"), 2 * wait::LIMIT, || {
                let events = get(&fixture.balancer, "/api/v1/events?follow=0").success_json();
                let is_it = |it: &&Value| it["kind"] == "node_slow" && it["node"] == 1 && it["new"] == state;
                events["events"].as_array().unwrap().iter().find(is_it).map(|it| it["incident"].clone())
            })
        };
        let _reads =
            Load::start(&fixture.door, 1, |client, _, _| load::run(client, "SELECT alike()").map(drop));
        let mut client = fixture.client();
        wait::until_true("reads on the standby", || standby_column(&mut client, "total_queries")[0] > 100.0);
        // The detector must see the usual speed first. It looks once a second, and shows nothing of that.
        wait::hold(Duration::from_secs(5));
        set_delay("0.5");
        let begun = incident("ongoing");
        assert!(begun["summary"].as_str().unwrap().starts_with("node 1 answers "), "{begun}");
        assert!(standby_column(&mut client, "health_score")[0] < 0.5);
        fixture.balancer.wait_log("times slower than node 2");
        set_delay("0");
        assert_eq!(incident("ended")["id"], begun["id"]);
    }
}
