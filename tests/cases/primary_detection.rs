//! Primary detection: role changes made outside of pgbalancer are followed at run time.

use std::time::{Duration, Instant};

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, process, rest, shared, wait};

fn column(balancer: &Balancer, column: &str) -> Vec<String> {
    let mut client = Client::connect(&balancer.target("postgres"));
    let values = client.query("SHOW POOL_NODES").succeeded().column(column);
    client.terminate();
    values
}

fn wait_primary(balancer: &Balancer, node: usize) {
    wait::until_true(&format!("node {node} to be the primary"), || {
        column(balancer, "role").iter().position(|role| role == "primary") == Some(node)
    });
}

#[test]
fn always_primary_flag_overrides_the_detected_role() {
    let balancer = Balancer::start(Conf::of(shared()).set("backend_flag1", "'ALWAYS_PRIMARY'"));
    assert_eq!(column(&balancer, "role"), ["standby", "primary", "standby"]);
    assert_eq!(column(&balancer, "pg_role")[1], "primary");
}

#[test]
fn standby_is_identified_by_its_application_name() {
    let conf = Conf::of(shared()).unset("backend_application_name1");
    let balancer = Balancer::start(conf);
    let names = ["replication_state", "replication_sync_state"];
    wait::until_equal([["", "", "streaming"], ["", "", "async"]].map(|row| row.map(str::to_owned)), || {
        names.map(|name| column(&balancer, name).try_into().unwrap())
    });
}

#[test]
fn replication_delay_command_reports_delays_and_times_out() {
    let conf = Conf::of(shared())
        .set("log_standby_delay", "'always'")
        .set("delay_threshold_by_time", "1")
        .set("replication_delay_source_cmd", "'echo 0 1500 -1; echo >&2 beside the matter'")
        .set("replication_delay_source_timeout", "3");
    let mut balancer = Balancer::start(conf);
    let delays = |balancer: &Balancer| column(balancer, "replication_delay");
    wait::until_equal("1.500000 second".to_owned(), || delays(&balancer)[1].clone());
    assert_eq!(delays(&balancer)[0], "0.000000 second");
    balancer.wait_log(
        "Replication of node: 1 is behind 1.500000 second(s) from the primary server (node: 0) (external command)",
    );
    assert!(!balancer.log_contains("Replication of node: 2 is"));

    let change = |balancer: &mut Balancer, command: &str| {
        balancer.rewrite(|conf| conf.set("replication_delay_source_cmd", &format!("'{command}'")));
        balancer.reload();
    };
    // As from pgpool-II, the command gets the address of each standby.
    let arguments = balancer.dir.path().join("arguments");
    change(&mut balancer, &format!("echo 0 0; echo >{}", arguments.display()));
    let address = |node: usize| format!("127.0.0.1:{}", shared().nodes[node].port);
    wait::until_equal(format!("{} {}\n", address(1), address(2)), || {
        std::fs::read_to_string(&arguments).unwrap_or_default()
    });
    change(&mut balancer, "echo 1 2 3 4 #");
    balancer.wait_log("WARNING:  replication_delay_source_cmd: 4 numbers for 3 nodes (or 2 standbys)");
    wait::until_equal(String::new(), || delays(&balancer)[1].clone());
    change(&mut balancer, "exit 3 #");
    balancer.wait_log("WARNING:  replication_delay_source_cmd: exit status: 3");
    let sleeper = format!("sleep {}", 1_000_000 + std::process::id());
    change(&mut balancer, &format!("{sleeper} & wait #"));
    balancer.wait_log("WARNING:  replication_delay_source_cmd: killed after 3 seconds");
    // No further check runs, so the result must be applied as soon as the command ends.
    balancer.rewrite(|conf| conf.set("sr_check_period", "3600"));
    change(&mut balancer, "sleep 0.5; echo 700 800 #");
    wait::until_equal(["0.000000", "0.700000", "0.800000"].map(|delay| format!("{delay} second")), || {
        delays(&balancer).try_into().unwrap()
    });
    wait::until_equal(Vec::<i32>::new(), || process::processes_with_title(&sleeper));
    assert_eq!(balancer.log().matches("replication_delay_source_cmd: ").count(), 3, "each once");
}

/// The replication check has no login, or one that the servers refuse. The primary is the second node.
#[test]
fn first_write_finds_primary_without_role_check() {
    let cluster = shared();
    let database = cluster.database("found_primary");
    cluster.prepare(&database, "CREATE TABLE written (port int)");
    let [primary, standby, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let insert = "INSERT INTO written SELECT inet_server_port() RETURNING port";
    for (user, begins) in [("''", false), ("''", true), ("'missing'", false), ("'missing'", true)] {
        let conf = Conf::drop_in_with(&[standby, primary, third]).set("sr_check_user", user);
        let balancer = Balancer::start_unready(conf);
        let mut client = Client::connect(&balancer.target(&database));
        let begun = Instant::now();
        if begins {
            client.query("BEGIN").succeeded();
        }
        assert_eq!(client.query_value(insert), primary.port.to_string(), "{user}");
        assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
        if begins {
            client.query("COMMIT").succeeded();
        }
        // The next rounds of the replication check keep the primary.
        balancer.reload();
        let mut other = Client::connect(&balancer.target(&database));
        let reply = other.extended(insert, &[]).succeeded();
        assert_eq!(reply.value(), Some(primary.port.to_string()), "{user}");
        assert_eq!(column(&balancer, "role"), ["standby", "primary", "standby"], "{user}");
    }
}

#[test]
fn roles_are_queried_with_the_login_of_the_health_check() {
    let conf = Conf::drop_in(shared()).unset("sr_check_user").set("health_check_user", "postgres");
    let balancer = Balancer::start_unready(conf);
    assert_eq!(column(&balancer, "pg_role"), ["primary", "standby", "standby"]);
}

#[test]
fn guessed_primary_is_not_published() {
    let [primary, standby, _] = &shared().nodes[..] else { panic!("three nodes") };
    let conf = Conf::drop_in_with(&[standby, primary]).unset("sr_check_user");
    let balancer =
        Balancer::start_unready(conf.set("rest_api_enabled", "on").set("rest_api_trust_local", "on"));
    let announced = || {
        let events = rest::get(&balancer, "/api/v1/events?since=0&follow=0").success_json();
        let of_roles = events["events"].as_array().unwrap().iter().filter(|event| event["kind"] == "role");
        of_roles.map(|event| event["node"].to_string()).collect::<Vec<_>>()
    };
    assert_eq!(column(&balancer, "role"), ["unknown", "unknown"]);
    assert!(rest::get(&balancer, "/api/v1/status").success_json()["primary"].is_null());
    assert!(announced().is_empty(), "{:?}", announced());
    Client::connect(&balancer.target("postgres")).run(&["CREATE TEMP TABLE written ()"]);
    wait::until_equal(vec!["1".to_owned()], announced);
}

#[test]
fn replication_check_ignores_the_settings_of_its_role() {
    let database = shared().database("check_role");
    for setting in ["default_transaction_isolation = serializable", "role = alice"] {
        shared().prepare("postgres", &format!("ALTER ROLE postgres IN DATABASE {database} SET {setting}"));
    }
    let conf = Conf::of(shared()).set("sr_check_database", &format!("'{database}'"));
    let balancer = Balancer::start(conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    wait::until_true("the roles", || {
        client.query("SHOW POOL_NODES").column("pg_role") == ["primary", "standby", "standby"]
    });
}

mod hosts {
    use super::*;

    #[test]
    fn externally_promoted_standby_stays_the_primary() {
        let cluster = Cluster::private();
        let [old, new, third] = &cluster.nodes[..] else { panic!("three nodes") };
        // The old primary stays attached, so it must be its role that keeps statements away from it.
        let conf = Conf::of(&cluster).weights([1, 1, 1]).set("backend_flag0", "'DISALLOW_TO_FAILOVER'");
        let mut balancer = Balancer::start(conf);
        old.kill();
        new.promote();
        let promoted = Instant::now();
        balancer.wait_log("failover: set new primary node: 1");
        let took = promoted.elapsed();
        assert!(took < Duration::from_secs(5), "{took:?} with a period of a second");
        balancer.wait_log("LOG:  find_primary_node: primary node is 1");
        let log = balancer.log();
        let mut details = log.lines().filter(|line| line.contains("DETAIL:  node 0 does not answer: "));
        assert!(details.any(|line| line.ends_with("; node 1 is not in recovery, timeline 2")), "{log}");
        let mut client = Client::connect(&balancer.target("postgres"));
        client.query("CREATE TABLE written (port int)").succeeded();
        let port = "INSERT INTO written SELECT inet_server_port() RETURNING port";
        assert_eq!(client.query_value(port), new.port.to_string());

        // The old primary is started again as it was, while the other standby follows the new one.
        third.rebuild_as_standby(new, "node");
        old.start();
        balancer.wait_log("node 0 says it is a primary, and so does node 1: keeping node 1");
        balancer.wait_log("DETAIL:  All standbys follow node 1. No reads are sent to node 0");
        // It stays attached, but gets no reads.
        wait::until_equal("quarantine".to_owned(), || column(&balancer, "status").remove(0));
        for _ in 0..20 {
            let mut reader = Client::connect(&balancer.target("postgres"));
            assert_ne!(reader.query_value("SELECT inet_server_port()"), old.port.to_string());
            reader.terminate();
        }
        wait_primary(&balancer, 1);
        assert_eq!(client.query_value(port), new.port.to_string());

        let allowed = "'ALLOW_TO_FAILOVER'";
        balancer.rewrite(|conf| conf.set("detach_false_primary", "on").set("backend_flag0", allowed));
        balancer.reload();
        balancer.wait_log("verify_backend_node_status: primary 0 owns only 0 standbys out of 1");
        balancer.wait_log("DETAIL:  Node 1 is the true primary: all standbys follow node 1.");
        balancer.wait_log("received degenerate backend request for node_id: 0 from pid");
        balancer.wait_log("DETAIL:  false primary: all standbys follow node 1");
        wait_primary(&balancer, 1);
    }

    /// No session has lost a server connection.
    #[test]
    fn primary_that_became_a_standby_gets_no_writes() {
        let cluster = Cluster::private();
        cluster.prepare("postgres", "CREATE TABLE written (port int)");
        let conf = Conf::of(&cluster).set("sr_check_period", "3600").set("num_init_children", "1");
        let balancer = Balancer::start(conf.set("backend_flag0", "'DISALLOW_TO_FAILOVER'"));
        wait::until_equal(vec!["up".to_owned(); 3], || column(&balancer, "status"));
        let [old, new, _] = &cluster.nodes[..] else { panic!("three nodes") };
        old.stop();
        new.promote();
        old.rebuild_as_standby(new, "node");
        cluster.wait_streaming(1, 1);
        let mut client = Client::connect(&balancer.target("postgres"));
        let begun = Instant::now();
        let port = client.query_value("INSERT INTO written SELECT inet_server_port() RETURNING port");
        let took = begun.elapsed();
        assert_eq!(port, new.port.to_string());
        assert!(took < Duration::from_secs(15), "{took:?}");
        balancer.wait_log("find_primary_node: primary node is 1");
    }

    /// A standby is promoted by mistake: the primary still runs, and the other standby follows it.
    #[test]
    fn second_primary_does_not_replace_the_first() {
        let cluster = Cluster::private();
        let balancer = Balancer::start(
            Conf::of(&cluster).with_fixed_read_node().weights([0, 1, 0]).set("detach_false_primary", "on"),
        );
        let mut client = Client::connect(&balancer.target("postgres"));
        client.query("CREATE TABLE written (n int)").succeeded();
        cluster.nodes[1].promote();
        balancer.wait_log("node 1 says it is a primary, and so does node 0: keeping node 0");
        balancer.wait_log("verify_backend_node_status: primary 1 owns only 0 standbys out of 1");
        balancer.wait_log("received degenerate backend request for node_id: 1 from pid");
        client.query("INSERT INTO written VALUES (1)").succeeded();
        assert_eq!(cluster.on_node(0, "postgres", "SELECT count(*) FROM written"), "1");
        wait_primary(&balancer, 0);
        balancer.wait_log("failover: set new primary node");
        assert_eq!(balancer.log().matches("failover: set new primary node").count(), 1);
    }
}
