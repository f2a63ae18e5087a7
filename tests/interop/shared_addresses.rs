//! An address that is not one server: a pooler in transaction mode, or a balancer before several standbys.

use std::path::Path;
use std::process::Command;

use crate::harness::balancer::{Conf, Program};
use crate::harness::haproxy::Haproxy;
use crate::harness::pgbouncer::Pgbouncer;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, shared, tools, wait};

/// Returns a pgbouncer in transaction mode before the primary, and the target for its clients.
fn pooler(topic: &str, settings: &str) -> (Pgbouncer, ConnectTarget) {
    let direct = shared().target(0, &shared().database(topic));
    let text = format!(
        "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nauth_type = trust\nauth_file = users\n\
         pool_mode = transaction\n{settings}",
        direct.port
    );
    let pgbouncer =
        Pgbouncer::start(Path::new("/usr/sbin/pgbouncer"), &text, &[("users", "\"postgres\" \"\"\n")]);
    let target = ConnectTarget { port: pgbouncer.port, ..direct };
    (pgbouncer, target)
}

fn behind(pooler: &ConnectTarget) -> Conf {
    let database = format!("'{}'", pooler.database);
    let conf =
        Conf::of(shared()).without_node(1).without_node(2).set("backend_port0", &pooler.port.to_string());
    conf.set("sr_check_database", &database).set("auth_dbname", &database)
}

#[test]
fn own_queries_leave_nothing_in_the_sessions_of_a_pooler() {
    let (_pgbouncer, target) = pooler("bystander", "default_pool_size = 1");
    let mut bystander = Client::connect(&target);
    bystander.run(&["CREATE TABLE item ()", "PREPARE own AS SELECT 1"]);
    // pgbouncer sets the first five for each client, and each transaction resets its isolation level.
    let state = "SELECT concat((SELECT array_agg(name) FROM pg_settings WHERE source = 'session' \
        AND name !~* '^(application_name|client_encoding|datestyle|timezone|standard_conforming_strings|transaction_isolation)$'), \
        (SELECT array_agg(name) FROM pg_prepared_statements))";
    let balancer = Balancer::start(behind(&target).set("pool_mode", "session"));
    // These need the catalog and auth_query.
    let mut client = Client::connect(&balancer.target(&target.database));
    assert_eq!(client.query_value("SELECT count(*) FROM item"), "0");
    let mut psql = tools::psql(&balancer.target(&target.database).with_user("scram_user"));
    tools::run(psql.args(["-c", "SELECT 1"]).env("PGPASSWORD", "wrong"));
    assert_eq!(bystander.query_value(state), "{own}");
}

#[test]
fn pooler_in_transaction_mode_is_refused_for_shared_pools() {
    let (_pgbouncer, target) = pooler("refused_pooler", "min_pool_size = 4\nserver_round_robin = 1");
    let Program::Pgbalancer(program) = Program::under_test() else { panic!("needs pgbalancer") };
    let url = format!("postgres://postgres@127.0.0.1:{}/{}?sslmode=disable", target.port, target.database);
    let started = tools::run(Command::new("timeout").arg("20").arg(program).arg(url));
    assert!(!started.ok && started.err.contains("use the direct address"), "{}", started.err);

    let balancer = Balancer::start_unready(behind(&target).set("failover_wait_timeout", "1"));
    balancer.wait_log("node 0 is not used: it is a pooler in transaction mode");
    wait::until_true("the refusal of clients", || {
        Client::try_connect(&balancer.target(&target.database), &[]).is_err()
    });
}

#[test]
fn standbys_behind_one_address_give_no_stale_reads() {
    let cluster = Cluster::private();
    cluster.prepare("postgres", "CREATE TABLE counter AS SELECT 0 AS n");
    Client::connect(&cluster.target(1, "postgres"))
        .run(&["ALTER SYSTEM SET recovery_min_apply_delay = '400ms'", "SELECT pg_reload_conf()"]);
    let service = Haproxy::before(&cluster.targets()[1..], "");
    let conf = Conf::of(&cluster).weights([1, 2, 0]).without_node(2).unset("backend_application_name1");
    let conf = conf.set("backend_port1", &service.target.port.to_string()).set("num_init_children", "8");
    let balancer = Balancer::start(conf.with_weighted_reads());
    let mut clients: Vec<Client> = (0..8).map(|_| Client::connect(&balancer.target("postgres"))).collect();
    let (mut reads, mut on_standbys, mut current) = (0, 0, Client::connect(&cluster.target(2, "postgres")));
    // With separate addresses, the standby that is not delayed would serve a third.
    wait::until_true("0.8 of that share", || {
        for turn in 0..100 {
            let written = clients[turn % 8].query_value("UPDATE counter SET n = n + 1 RETURNING n");
            wait::until_equal(written.clone(), || current.query_value("SELECT n FROM counter"));
            let read = clients[(turn + 1) % 8]
                .query("SELECT n, inet_server_port() AS port FROM counter")
                .succeeded();
            assert_eq!(read.column("n"), [written]);
            on_standbys += usize::from(cluster.node_of_port(&read.column("port")[0]) != 0);
            reads += 1;
        }
        reads >= 300 && on_standbys * 30 >= reads * 8
    });
}
