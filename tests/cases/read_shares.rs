//! The reports tell why a node has its share of the reads, and why the standbys are idle.

use serde_json::Value;

use super::rest_sessions::bctl;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, rest, shared, tools, wait};

fn start(conf: Conf) -> Balancer {
    let balancer = Balancer::start(conf.set("rest_api_enabled", "on"));
    balancer.wait_roles();
    balancer
}

fn standbys(balancer: &Balancer) -> Value {
    rest::get(balancer, "/api/v1/gain").success_json()["standbys"].take()
}

fn nodes(balancer: &Balancer) -> Value {
    rest::get(balancer, "/api/v1/ai-stats").success_json()["backends"].take()
}

#[test]
fn standby_with_one_slow_statement_does_not_look_healthy() {
    let database = shared().database("shares_slow");
    let function = format!(
        "CREATE FUNCTION slow() RETURNS void STABLE LANGUAGE sql AS 'SELECT pg_sleep(0.3) WHERE inet_server_port() = {}'",
        shared().nodes[1].port
    );
    shared().prepare(&database, &function);
    let balancer = start(Conf::of(shared()).weights([0, 1, 1]).set("monotonic_reads", "off"));
    let mut client = Client::connect(&balancer.target(&database));
    wait::until_true("the slow statement in the reports", || {
        for sql in ["SELECT slow()", "SELECT slow()", "SELECT 1"].repeat(20) {
            client.query(sql).succeeded();
        }
        let report = rest::get(&balancer, "/api/v1/ai-stats").success_json();
        let figure = |node: usize, name: &str| report["backends"][node][name].as_f64().unwrap();
        let mut statements = report["statements"].as_array().unwrap().iter();
        statements.any(|it| it["nodes"][1]["is_slow"] == true && it["nodes"][2]["is_slow"] == false)
            && report["backends"][1]["share_reason"] == "slow"
            && figure(1, "read_share") < 0.35
            && figure(1, "health_score") < 0.5
            && figure(1, "avg_response_time") > figure(2, "avg_response_time")
    });
    assert_eq!(client.query("SHOW POOL_AI").column("share_reason")[0], "no_weight");
    assert!(
        client.query("SHOW POOL_AI_STATEMENTS").column("statement").contains(&"SELECT slow()".to_owned())
    );
    let shown = bctl(&balancer, &["ai"]).succeeded().out;
    assert!(shown.contains("Reason: has the weight 0") && shown.contains("Share by Node: 0: "), "{shown}");
}

mod hosts {
    use super::*;
    use crate::harness::Cluster;
    use crate::harness::replay::Replay;

    #[test]
    fn notifications_lag_and_a_detach_are_told_apart() {
        let cluster = Cluster::private_with_standbys(None, 1);
        cluster.prepare("postgres", "CREATE TABLE products AS SELECT 1 AS price; CREATE TABLE jobs (id int)");
        let mut balancer = start(Conf::of(&cluster).set("delay_threshold_by_time", "0"));
        let [mut listener, mut sender, mut reader] =
            [(); 3].map(|()| Client::connect(&balancer.target("postgres")));
        listener.query("LISTEN jobs").succeeded();
        let read = "SELECT inet_server_port() FROM products";
        wait::until_true("a read on the standby", || cluster.node_of_port(&reader.query_value(read)) == 1);

        Replay::of(&cluster).pause();
        wait::until_true("the notifications as the obstacle", || {
            for _ in 0..20 {
                sender.query("INSERT INTO jobs VALUES (1)").succeeded();
                sender.query("NOTIFY jobs").succeeded();
                listener.query("SET application_name = 'worker'").succeeded();
                (0..5).for_each(|_| drop(reader.query_value(read)));
            }
            standbys(&balancer)["obstacle"]["name"] == "notified"
        });
        assert!(bctl(&balancer, &["gain"]).out.contains("Give the queue that uses NOTIFY its own database"));

        // The standby also lacks a write to the table itself, so the queue is not to blame.
        sender.query("UPDATE products SET price = 2").succeeded();
        wait::until_true("the write as the obstacle", || {
            (0..100).for_each(|_| drop(reader.query_value(read)));
            standbys(&balancer)["obstacle"]["name"] == "not_replayed"
        });

        balancer.rewrite(|conf| conf.set("delay_threshold", "1"));
        balancer.reload();
        wait::until_true("the lag", || {
            let standby = &nodes(&balancer)[1];
            standby["share_reason"] == "lagging" && standby["health_score"] == 0.0
        });
        rest::post(&balancer, "/api/v1/nodes/1/detach", "{}").success_json();
        assert_eq!(nodes(&balancer)[1]["share_explanation"], "is detached");
    }
}

mod interop {
    use super::*;

    #[test]
    fn default_transactions_of_psycopg_are_the_obstacle() {
        let balancer = start(Conf::of(shared()).with_weighted_reads());
        let run = |mode: &str| {
            tools::run(tools::python(&balancer.target("postgres"), "default_transactions.py").arg(mode))
                .succeeded()
        };
        run("default");
        let report = standbys(&balancer);
        assert_eq!(
            (&report["share"], &report["obstacle"]["name"]),
            (&0.0.into(), &"writable_transaction".into())
        );
        assert_eq!(nodes(&balancer)[0]["share_reason"], "needs_primary");
        for command in ["gain", "doctor"] {
            let shown = bctl(&balancer, &[command]).out;
            for text in [
                "standbys have served 0 % of the last 100 reads",
                "transaction may write",
                "read_only = True",
            ] {
                assert!(shown.contains(text), "{command}: {shown}");
            }
        }
        wait::until_true("the remedy to work", || {
            run("read_only");
            standbys(&balancer)["share"].as_f64() > Some(0.2)
        });
    }
}
