//! Long reads wait for a standby, and rules name the nodes of reads and the lag that they accept.

use serde_json::json;

use super::fixture::Fixture;
use super::rest_sessions::bctl;
use crate::harness::rest::{get, post};
use crate::harness::{Client, shared, wait};

const READ: &str = "SELECT inet_server_port() FROM t";

fn node_of_read(client: &mut Client) -> usize {
    shared().node_of_port(&client.query_value(READ))
}

#[test]
fn rule_keeps_its_server_when_the_nodes_are_renumbered() {
    let mut fixture =
        Fixture::new("rule_nodes", |conf| conf.weights([1, 1, 0]).set("rest_api_enabled", "on"));
    fixture.balancer.wait_roles();
    let set = |nodes: &str| {
        let rule = ["rules", "set", "--database", &fixture.database, "--no-primary", "--nodes", nodes];
        bctl(&fixture.balancer, &rule)
    };
    assert!(set("2,7").err.contains('7'));
    let contradiction = json!({"user": "bi", "route": "primary", "nodes": [1]});
    assert_eq!(post(&fixture.balancer, "/api/v1/statements/rules", &contradiction.to_string()).status, 409);
    set("2").succeeded();
    let mut client = fixture.client();
    wait::until_equal(2, || node_of_read(&mut client));

    // A transaction that has read the catalog on the primary still runs its report on the node of the rule.
    client.run(&["BEGIN", "SELECT count(*) FROM pg_class"]);
    assert_eq!(node_of_read(&mut client), 2);
    client.run(&["UPDATE t SET n = 2", "COMMIT"]);
    assert_eq!(client.query_value("SELECT n FROM t"), "2");

    let port = |node: usize| shared().nodes[node].port.to_string();
    fixture.balancer.rewrite(|conf| conf.set("backend_port1", &port(2)).set("backend_port2", &port(1)));
    fixture.balancer.reload();
    wait::until_equal(json!([[1], "on node 1, never on the primary"]), || {
        let rules = get(&fixture.balancer, "/api/v1/statements/rules").success_json();
        json!([rules["rules"][0]["nodes"], rules["rules"][0]["actions"]])
    });
    assert_eq!(node_of_read(&mut fixture.client()), 2, "the same server");
}

mod hosts {
    use super::super::read_after_write::delayed;
    use super::*;
    use crate::harness::balancer::Conf;
    use crate::harness::{Balancer, Cluster};

    const WRITE: &str = "UPDATE written SET n = n + 1 RETURNING n";
    const SHORT: &str = "SELECT current_setting('port') || ' ' || n FROM written";
    /// Its first row waits in the server's buffer while it runs.
    const REPORT: &str = "SELECT current_setting('port') || ' ' || n FROM written UNION ALL SELECT nap()";

    /// Starts a cluster whose standbys never have a commit at once.
    fn lagging_cluster() -> Cluster {
        let cluster = delayed(["20ms", "20ms"]);
        let nap = "CREATE FUNCTION nap() RETURNS text STABLE LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.6); RETURN ''''; END'";
        cluster.prepare("postgres", nap);
        cluster.catch_up();
        cluster
    }

    /// Returns the node that has given an answer, and the number in the table.
    fn split(cluster: &Cluster, answer: &str) -> (usize, String) {
        let (port, number) = answer.split_once(' ').unwrap();
        (cluster.node_of_port(port), number.to_owned())
    }

    /// Writes, and returns the node of a read that must see that write.
    fn node_after_write(cluster: &Cluster, client: &mut Client, read: fn(&mut Client) -> String) -> usize {
        let written = client.query_value(WRITE);
        let (node, seen) = split(cluster, &read(client));
        assert_eq!(seen, written, "a stale read on node {node}");
        node
    }

    fn pause_replay(cluster: &Cluster) {
        for node in [1, 2] {
            cluster.on_node(node, "postgres", "SELECT pg_wal_replay_pause()");
        }
    }

    #[test]
    fn long_read_waits_for_the_first_standby_but_not_for_ever() {
        let cluster = lagging_cluster();
        let mut balancer = Balancer::start(Conf::of(&cluster).weights([100, 1, 1]));
        balancer.wait_roles();
        let mut client = Client::connect(&balancer.target("postgres"));
        let simple = |client: &mut Client| client.query_value(REPORT);
        let as_jdbc = |client: &mut Client| {
            client.parse("", "BEGIN READ ONLY").bind("", "", &[]).execute("", 0);
            client.parse("", REPORT).bind("", "", &[]).describe('P', "").execute("", 0).sync().send();
            let answer = client.read_until_ready().succeeded().value().unwrap();
            client.run(&["COMMIT"]);
            answer
        };
        for read in [simple, as_jdbc] {
            wait::until_equal(1, || node_after_write(&cluster, &mut client, read));
        }
        drop(client);
        balancer.stop();
        balancer.start_again(&[]);
        balancer.wait_roles();
        let mut client = Client::connect(&balancer.target("postgres"));
        wait::until_true("the read to be known as long after a restart, before it has run again", || {
            let rule = client.query(&format!("PGPOOL EXPLAIN ROUTE {REPORT}")).column("rule");
            rule == ["long_read"] || rule == ["catch_up"]
        });

        pause_replay(&cluster);
        client.query_value(WRITE);
        let explained = client.query(&format!("PGPOOL EXPLAIN ROUTE {REPORT}"));
        assert!(explained.column("candidates")[0].starts_with('0'), "the primary may have to run it");
        assert_eq!(node_after_write(&cluster, &mut client, simple), 0);
    }

    #[test]
    fn read_that_has_waited_by_its_rule_survives_a_conflict() {
        let cluster = lagging_cluster();
        cluster.on_node(1, "postgres", "ALTER SYSTEM SET max_standby_streaming_delay = 0");
        cluster.on_node(1, "postgres", "SELECT pg_reload_conf()");
        let balancer = Balancer::start(Conf::of(&cluster).weights([0, 1, 0]).with_weighted_reads());
        balancer.wait_roles();
        let mut client = Client::connect(&balancer.target("postgres"));
        client.run(&["PGPOOL RULE 'r' DATABASE 'postgres' ROUTE 'standby'"]);
        wait::until_equal(1, || node_after_write(&cluster, &mut client, |client| client.query_value(REPORT)));

        // The standby cancels the report when it replays the lock.
        let mut standby = Client::connect(&cluster.target(1, "postgres"));
        let mut primary = Client::connect(&cluster.target(0, "postgres"));
        wait::until_true("a conflict", || {
            // A read that finds the standby current has not waited. So the replay pauses until the read has asked for it twice.
            standby.run(&["SELECT pg_wal_replay_pause()"]);
            let written = client.query_value(WRITE);
            client.simple(REPORT).send();
            for _ in 0..2 {
                let since = standby.query_value("SELECT now()");
                let asked = format!(
                    "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND \
                     application_name <> 'pgbalancer' AND pid <> pg_backend_pid() AND state_change > '{since}'"
                );
                wait::until_true("a query of the position", || {
                    standby.query_value(&asked) != "0" || client.has_unread_data()
                });
            }
            standby.run(&["SELECT pg_wal_replay_resume()"]);
            wait::until_true("the report to begin", || {
                standby.query_value("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
                    == "1"
                    || client.has_unread_data()
            });
            let is_running = !client.has_unread_data();
            primary.run(&["BEGIN; LOCK written; UPDATE quiet SET n = n + 1; COMMIT"]);
            let (node, seen) = split(&cluster, &client.read_until_ready().succeeded().value().unwrap());
            assert_eq!(seen, written);
            is_running && node == 0
        });
    }

    #[test]
    fn rule_accepts_its_lag_and_no_more() {
        let cluster = lagging_cluster();
        let conf = Conf::of(&cluster)
            .with_real_lag_limit()
            .set("sr_check_period", "1")
            .set("failover_wait_timeout", "1");
        let balancer = Balancer::start(conf.set("rest_api_enabled", "on"));
        balancer.wait_roles();
        let target = balancer.target("postgres");
        let connect = || Client::try_connect(&target, &[("application_name", "bi")]).unwrap();
        let [mut shop, mut bi] = [Client::connect(&target), connect()];
        let set_rule = |options: &str| {
            Client::connect(&target).run(&[&format!("PGPOOL RULE 'bi' APPLICATION 'bi' NODES '2' {options}")])
        };
        let read = |client: &mut Client| split(&cluster, &client.query_value(SHORT));
        set_rule("MAX_LAG_SECONDS 3600");
        wait::until_equal(2, || read(&mut bi).0);

        pause_replay(&cluster);
        let written = bi.query_value(WRITE);
        assert_eq!([read(&mut bi), read(&mut shop)], [(2, "0".to_owned()), (0, written.clone())]);
        let explain = |client: &mut Client| {
            let reply = client.query(&format!("PGPOOL EXPLAIN ROUTE {SHORT}"));
            let route = ["route", "--database", "postgres", "--application", "bi", SHORT];
            let explained = [reply.column("node_id"), reply.column("rule")].concat();
            let has_same_rule = bctl(&balancer, &route).succeeded().out.contains(&explained[1]);
            if has_same_rule { explained } else { Vec::new() }
        };
        assert_eq!(explain(&mut bi), ["2", "operator_route"]);

        set_rule("MAX_LAG_SECONDS 1");
        wait::until_equal((0, written), || read(&mut bi));
        assert_eq!(explain(&mut bi), ["0", "no_rule_node"]);

        // The primary does not take over, even if it is the only node.
        set_rule("MAX_LAG_SECONDS 1 NO_PRIMARY");
        wait::until_equal(vec![String::new(), "no_rule_node".to_owned()], || explain(&mut bi));
        bi.assert_query_ends(SHORT, "57P03");
        for node in ["1", "2"] {
            bctl(&balancer, &["nodes", "detach", node]).succeeded();
        }
        connect().assert_query_ends(SHORT, "57P03");
        assert_eq!(read(&mut shop).0, 0);
    }
}
