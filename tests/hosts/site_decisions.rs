//! With a file of pgpool-II, the scripts and operators of the site choose the primary.
//! All cases also pass with `PGBALANCER_PROGRAM=/usr/sbin/pgpool`.

use std::time::Duration;

use super::safe_failover::assert_contains;
use crate::harness::balancer::{Conf, Program};
use crate::harness::cluster::Node;
use crate::harness::pcp::{self, tool};
use crate::harness::process::as_server_user;
use crate::harness::{Balancer, Client, Cluster, rest, tools, wait};

const WRITE: &str = "INSERT INTO public.t VALUES (1) RETURNING current_setting('port')";
const READ: &str = "SELECT current_setting('port') FROM (SELECT count(*) FROM public.t) AS x";

/// False for pgpool-II, which has no warnings, events or refusals in these cases.
fn is_pgbalancer() -> bool {
    matches!(Program::under_test(), Program::Pgbalancer(_))
}

fn cluster_with(standbys: usize) -> Cluster {
    let cluster = Cluster::private_with_standbys(None, standbys);
    cluster.prepare("postgres", "CREATE TABLE t (n int); CREATE ROLE checker LOGIN");
    cluster
}

fn conf(cluster: &Cluster) -> Conf {
    Conf::drop_in(cluster).set("num_init_children", "3").set("search_primary_node_timeout", "3")
}

fn with_health_check(cluster: &Cluster) -> Conf {
    conf(cluster).set("health_check_period", "1").set("health_check_user", "'postgres'")
}

/// The script promotes node 1 after a failure of node 0.
fn with_script(cluster: &Cluster) -> Conf {
    let new = &cluster.nodes[1];
    let command =
        format!("'[ %d != 0 ] || {}/pg_ctl -D {} -w -s promote'", new.bin.display(), new.data().display());
    with_health_check(cluster).set("failover_command", &command)
}

fn start(conf: Conf) -> Balancer {
    let balancer = Balancer::start_with(conf, &[pcp::CONF]);
    balancer.wait_roles();
    balancer
}

fn try_query(balancer: &Balancer, sql: &str) -> Option<String> {
    let answer = tools::run(tools::psql(&balancer.target("postgres")).args(["-qAt", "-c", sql]));
    answer.ok.then(|| answer.out.trim().to_owned())
}

/// Returns the node that runs the statement of a new session.
fn node_of(sql: &str, balancer: &Balancer, cluster: &Cluster) -> usize {
    cluster.node_of_port(&wait::until(sql, wait::LIMIT, || try_query(balancer, sql)))
}

fn wait_status(balancer: &Balancer, node: usize, status: &str) {
    wait::until_equal(Some(status.to_owned()), || {
        let text = std::fs::read_to_string(balancer.dir.path().join("pgpool_status")).ok()?;
        Some(text.lines().nth(node)?.split(' ').next()?.to_owned())
    });
}

/// Runs a PCP command that makes a node the primary. pgpool-II answers before it has done that.
fn choose(command: &str, node: usize, balancer: &Balancer, cluster: &Cluster) {
    let answer = tool(balancer, &format!("{command} -n {node}"));
    assert!(answer.out.contains("Command Successful"), "{}", answer.err);
    if is_pgbalancer() {
        let port = Client::connect(&balancer.target("postgres")).query_value(WRITE);
        assert_eq!(cluster.node_of_port(&port), node);
    }
    wait::until_equal(node, || node_of(WRITE, balancer, cluster));
}

/// Stops the program, and returns its saved events.
fn stop_for_events(balancer: &mut Balancer) -> String {
    let file = format!("pgbalancer_events.{}", balancer.target("").port);
    balancer.stop();
    String::from_utf8_lossy(&std::fs::read(balancer.dir.path().join(file)).unwrap()).into_owned()
}

fn set(cluster: &Cluster, node: usize, setting: &str) {
    let mut client = Client::connect(&cluster.target(node, "postgres"));
    client.query(&format!("ALTER SYSTEM SET {setting}")).succeeded();
    client.query("SELECT pg_reload_conf()").succeeded();
}

fn repoint(cluster: &Cluster, standby: usize, primary: usize) {
    let port = cluster.nodes[primary].port;
    set(
        cluster,
        standby,
        &format!(
            "primary_conninfo = 'host=127.0.0.1 port={port} user=postgres application_name=node{standby}'"
        ),
    );
}

/// Runs `pg_upgrade` to the same version on a stopped server, and starts it.
fn upgrade(node: &Node) {
    let script = r#"cd "$2/.." && mv "$2" old && "$1/initdb" -N -U postgres -E UTF8 --locale=C.UTF-8 -D "$2" &&
        "$1/pg_upgrade" -N -U postgres -b "$1" -B "$1" -d old -D "$2" && cp old/*.conf "$2""#;
    let mut shell = as_server_user("sh".as_ref());
    tools::run(shell.args(["-c", script, "sh"]).arg(&node.bin).arg(node.data())).succeeded();
    node.start();
}

fn fail_over(balancer: &Balancer, cluster: &Cluster) {
    cluster.nodes[0].kill();
    balancer.wait_log("set new primary node: 1");
    assert_eq!(node_of(WRITE, balancer, cluster), 1);
}

#[test]
fn upgraded_primary_serves_beside_an_old_standby() {
    let cluster = cluster_with(1);
    let mut balancer = start(conf(&cluster).set("backend_weight0", "0"));
    balancer.stop();
    cluster.nodes[0].stop();
    upgrade(&cluster.nodes[0]);
    balancer.start_again(&[]);
    assert_eq!(node_of(WRITE, &balancer, &cluster), 0);
    if is_pgbalancer() {
        balancer.wait_log("WARNING:  node 0 is used as the primary, but has another system identifier");
        assert_eq!(node_of(READ, &balancer, &cluster), 0, "the standby has the old data");
    }
}

#[test]
fn replaced_primary_returns_by_an_attach() {
    let cluster = cluster_with(1);
    let mut balancer = start(with_script(&cluster).set("follow_primary_command", "'echo follow %d'"));
    fail_over(&balancer, &cluster);
    cluster.nodes[0].start();
    if is_pgbalancer() {
        balancer.wait_log("node 0 runs as a primary, but was replaced");
        for line in ["pcp_attach_node 0", "pcp_promote_node 0"] {
            assert_contains(&tool(&balancer, line).err, "stop and detach the other primary");
        }
    }
    cluster.nodes[1].kill();
    balancer.wait_log("no valid backend node found");
    choose("pcp_attach_node", 0, &balancer, &cluster);
    if is_pgbalancer() {
        assert!(!balancer.log_contains("echo follow 1"), "the script could overwrite the lost commits");
        assert_contains(&stop_for_events(&mut balancer), "has are lost (at least ");
        cluster.nodes[1].start();
        balancer.start_again(&["-D"]);
        assert_eq!(node_of(WRITE, &balancer, &cluster), 0, "the choice lasts");
    }
}

#[test]
fn drill_moves_no_writes_until_an_operator_chooses() {
    let cluster = cluster_with(1);
    let mut balancer =
        start(if is_pgbalancer() { conf(&cluster).set("rest_api_enabled", "on") } else { conf(&cluster) });
    cluster.nodes[1].promote();
    if is_pgbalancer() {
        balancer.wait_log("says it is a primary");
    }
    assert_eq!(node_of(WRITE, &balancer, &cluster), 0);
    if is_pgbalancer() {
        balancer.wait_log("pcp_promote_node -n 1");
        assert_contains(&rest::post(&balancer, "/api/v1/nodes/1/promote", "").body, "to accept their loss");
        assert_eq!([WRITE, READ].map(|sql| node_of(sql, &balancer, &cluster)), [0, 0]);
    }
    choose("pcp_promote_node", 1, &balancer, &cluster);
    if is_pgbalancer() {
        let events = stop_for_events(&mut balancer);
        assert_contains(&events, "node 1 was promoted, but the writes stay on node 0");
        assert_contains(&events, "has are lost");
    }
}

#[test]
fn hint_keeps_a_read_on_the_primary() {
    let cluster = cluster_with(1);
    let balancer = start(conf(&cluster).set("backend_weight0", "0"));
    wait::until_equal(1, || node_of(READ, &balancer, &cluster));
    assert_eq!(node_of(&format!("/*NO LOAD BALANCE*/ {READ}"), &balancer, &cluster), 0);
}

#[test]
fn second_instance_does_not_hold_back_the_script() {
    let cluster = cluster_with(1);
    let balancers = [(); 2].map(|()| start(with_script(&cluster)));
    if is_pgbalancer() {
        balancers.iter().for_each(|it| it.wait_log("another instance uses the same servers"));
    }
    fail_over(&balancers[0], &cluster);
    assert_eq!(node_of(WRITE, &balancers[1], &cluster), 1);
    assert_eq!(balancers[0].log_contains("two instances may promote different standbys"), is_pgbalancer());
}

/// The slow login keeps the check from seeing the return at once, as after a real start.
#[test]
fn standby_that_is_back_stays_attached() {
    let cluster = cluster_with(1);
    let balancer = start(conf(&cluster).set("backend_weight1", "0"));
    set(&cluster, 1, "pre_auth_delay = 2");
    cluster.nodes[1].kill();
    if is_pgbalancer() {
        balancer.wait_log("Connection refused");
    }
    cluster.nodes[1].start();
    tool(&balancer, "pcp_attach_node 1").succeeded();
    wait::until_true("the answer of the standby", || {
        let mut client = Client::connect(&balancer.target("postgres"));
        client.query("SHOW POOL_NODES").succeeded().column("pg_role")[1] == "standby" || !is_pgbalancer()
    });
    assert!(!balancer.log_contains("degenerate backend request"));
}

#[test]
fn standby_gets_reads_after_a_failover_without_pg_monitor() {
    let cluster = cluster_with(2);
    let balancer = start(with_script(&cluster).set("sr_check_user", "'checker'").weights([0, 0, 1]));
    // A written page would update the control file.
    set(&cluster, 2, "bgwriter_lru_maxpages = 0");
    fail_over(&balancer, &cluster);
    repoint(&cluster, 2, 1);
    wait::until_equal(2, || node_of(READ, &balancer, &cluster));
    assert_eq!(
        cluster.on_node(2, "postgres", "SELECT min_recovery_end_timeline FROM pg_control_recovery()"),
        "1"
    );
}

mod interop {
    use super::*;

    /// The listener accepts the connection of the WAL receiver, and never answers.
    #[test]
    fn standby_that_only_tries_to_connect_gets_no_reads() {
        let cluster = Cluster::private_with_standbys(Some(19), 1);
        cluster.prepare("postgres", "CREATE TABLE t (n int); CREATE ROLE checker LOGIN");
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        set(
            &cluster,
            1,
            &format!("primary_conninfo = 'host=127.0.0.1 port={}'", silent.local_addr().unwrap().port()),
        );
        wait::until_equal("connecting".to_owned(), || {
            cluster.on_node(1, "postgres", "SELECT max(status) FROM pg_stat_wal_receiver")
        });
        cluster.on_primary("postgres", "INSERT INTO t VALUES (1)");
        let balancer = start(conf(&cluster).set("sr_check_user", "'checker'").set("backend_weight0", "0"));
        wait::until_equal(0, || node_of(READ, &balancer, &cluster));
        repoint(&cluster, 1, 0);
        drop(silent);
        wait::until_equal(1, || node_of(READ, &balancer, &cluster));
    }
}

mod long {
    use super::*;
    use crate::harness::members::{leader, members};
    use crate::harness::process;

    #[test]
    fn choices_reach_all_watchdog_members() {
        let cluster = cluster_with(1);
        let conf = with_health_check(&cluster).set("failover_command", "'true'");
        let mut all = if is_pgbalancer() {
            members(&conf.set("wd_write_leases", "on"), 3, &[])
        } else {
            members(&conf, 3, &[0, 1, 2])
        };
        for member in &mut all {
            process::write(&member.dir.path().join(pcp::CONF.0), pcp::CONF.1);
            member.start_prepared();
        }
        let follower = &all[(leader(&all) + 1) % 3];
        let wait_writes =
            |node| all.iter().for_each(|it| wait::until_equal(node, || node_of(WRITE, it, &cluster)));
        wait_writes(0);
        cluster.nodes[1].promote();
        wait::hold(Duration::from_secs(3));
        wait_writes(0);
        tool(follower, "pcp_promote_node 1").succeeded();
        wait_writes(1);
        cluster.nodes[1].kill();
        all[leader(&all)].wait_log("no valid backend node found");
        tool(follower, "pcp_attach_node 0").succeeded();
        wait_writes(0);
    }

    #[test]
    fn primary_that_was_upgraded_under_watch_serves_again() {
        let cluster = cluster_with(1);
        let balancer = start(with_health_check(&cluster));
        cluster.nodes[0].stop();
        wait_status(&balancer, 0, "down");
        upgrade(&cluster.nodes[0]);
        if !is_pgbalancer() {
            tool(&balancer, "pcp_attach_node 0").succeeded();
        }
        assert_eq!(node_of(WRITE, &balancer, &cluster), 0);
    }

    #[test]
    fn primary_from_an_older_copy_serves_again() {
        let cluster = cluster_with(1);
        let primary = &cluster.nodes[0];
        let copy = primary.data().with_extension("copy");
        primary.stop();
        tools::run(as_server_user("cp".as_ref()).arg("-a").arg(primary.data()).arg(&copy)).succeeded();
        primary.start();
        cluster.prepare("postgres", "INSERT INTO t SELECT generate_series(1, 10000)");
        let balancer = start(with_health_check(&cluster));
        primary.kill();
        wait_status(&balancer, 0, "down");
        std::fs::remove_dir_all(primary.data()).unwrap();
        std::fs::rename(copy, primary.data()).unwrap();
        primary.start();
        if !is_pgbalancer() {
            tool(&balancer, "pcp_attach_node 0").succeeded();
        }
        assert_eq!(node_of(WRITE, &balancer, &cluster), 0);
    }

    #[test]
    fn replaced_primary_needs_more_than_a_discarded_status() {
        for command in ["pcp_attach_node", "pcp_promote_node"] {
            let cluster = cluster_with(1);
            let mut balancer = start(with_script(&cluster));
            fail_over(&balancer, &cluster);
            balancer.stop();
            cluster.nodes[1].kill();
            cluster.nodes[0].start();
            balancer.start_again(&["-D"]);
            if is_pgbalancer() {
                balancer.wait_log("node 0 runs as a primary, but was replaced");
                assert_eq!(try_query(&balancer, WRITE), None);
                choose(command, 0, &balancer, &cluster);
                balancer.wait_log("has are lost");
            }
            assert_eq!(node_of(WRITE, &balancer, &cluster), 0);
        }
    }

    #[test]
    fn replaced_primary_returns_right_after_its_start() {
        // pgpool-II promotes no detached node.
        for command in
            ["pcp_attach_node", if is_pgbalancer() { "pcp_promote_node" } else { "pcp_attach_node" }]
        {
            let cluster = cluster_with(2);
            let balancer = start(with_script(&cluster));
            fail_over(&balancer, &cluster);
            repoint(&cluster, 2, 1);
            cluster.wait_streaming(1, 1);
            cluster.nodes[1].kill();
            wait_status(&balancer, 1, "down");
            cluster.nodes[0].start();
            tool(&balancer, &format!("{command} 0")).succeeded();
            assert_eq!(node_of(WRITE, &balancer, &cluster), 0);
        }
    }

    #[test]
    fn drill_outlasts_a_restart() {
        // With a further standby, pgpool-II starts with the last of two primaries.
        for standbys in 1..=if is_pgbalancer() { 2 } else { 1 } {
            let cluster = cluster_with(standbys);
            let mut balancer = start(conf(&cluster).set("sr_check_user", "'checker'"));
            cluster.nodes[1].promote();
            wait::hold(Duration::from_secs(3));
            balancer.stop();
            balancer.start_again(&["-D"]);
            assert_eq!(node_of(WRITE, &balancer, &cluster), 0);
            choose("pcp_promote_node", 1, &balancer, &cluster);
        }
    }

    /// Node 2 follows the new primary, and node 3 the old one. pgpool-II does not tell them apart.
    #[test]
    fn only_standbys_of_the_new_primary_get_reads_under_load() {
        let cluster = cluster_with(3);
        // Both primaries write at the same rate, so node 2 needs its name.
        let conf = with_script(&cluster).set("backend_application_name2", "'node2'");
        let balancer = start(conf.set("sr_check_user", "'checker'").weights([0, 0, 1]));
        set(&cluster, 2, "bgwriter_lru_maxpages = 0");
        fail_over(&balancer, &cluster);
        repoint(&cluster, 2, 1);
        cluster.wait_streaming(1, 1);
        cluster.nodes[0].start();
        cluster.wait_streaming(0, 1);
        let mut writers = [0, 1].map(|node| Client::connect(&cluster.target(node, "postgres")));
        for writer in &mut writers {
            writer.simple("DO 'BEGIN LOOP INSERT INTO t VALUES (1); COMMIT; PERFORM pg_sleep(0.002); END LOOP; END'").send();
        }
        let mut reads = 0;
        wait::until_true("reads on node 2", || {
            let node = node_of(READ, &balancer, &cluster);
            assert!(node != 3 || !is_pgbalancer());
            reads += usize::from(node == 2);
            reads == if is_pgbalancer() { 40 } else { 1 }
        });
    }
}
