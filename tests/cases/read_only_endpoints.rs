//! Read-only endpoints, and the nodes of a database.

use std::collections::BTreeSet;

use super::fixture::Fixture;
use crate::harness::balancer::Conf;
use crate::harness::{
    Balancer, Client, Cluster, ConnectTarget, pcp, ports, server_version, shared, tools, wait,
};

const PORT: &str = "SELECT current_setting('port')";
const SCHEMA: &str = "CREATE TABLE t AS SELECT 1 AS n; CREATE TABLE u AS TABLE t; CREATE SEQUENCE s;
    CREATE FUNCTION total() RETURNS bigint VOLATILE LANGUAGE sql AS 'SELECT count(*) FROM t'";
const REPORT: [&str; 16] = [
    "SELECT * FROM t",
    "SELECT total(), random()",
    "SET work_mem = '8MB'",
    "BEGIN",
    "SET LOCAL statement_timeout = '1h'",
    "DECLARE c CURSOR WITH HOLD FOR SELECT * FROM t",
    "SAVEPOINT p",
    "FETCH 1 FROM c",
    "COMMIT",
    "FETCH ALL FROM c",
    "CLOSE c",
    "DO $$BEGIN EXECUTE 'SELECT ' || 1; END$$",
    "EXPLAIN ANALYZE SELECT count(*) FROM pg_class",
    "/*NO LOAD BALANCE*/ SELECT now()",
    "PGPOOL SET log_statement = off",
    "DISCARD ALL",
];

fn node_of(cluster: &Cluster, client: &mut Client) -> usize {
    cluster.node_of_port(&client.query_value(PORT))
}

fn assert_writes_fail(client: &mut Client) {
    for sql in [
        "INSERT INTO t VALUES (2)",
        "SELECT nextval('s')",
        "SELECT * FROM t FOR UPDATE",
        "CREATE TEMP TABLE x ()",
        "BEGIN READ WRITE",
        "SELECT set_config('default_transaction_read_only', 'off', false)",
        "PREPARE w AS SELECT set_config('default_transaction_read_only', 'off', false)",
        "SELECT pg_notify('c', '')",
        "LOCK t",
        "LISTEN c",
        "ANALYZE t",
    ] {
        assert_eq!(client.query(sql).error_code(), "25006", "{sql}");
        assert_eq!(client.extended(sql, &[]).error_code(), "25006", "{sql}");
    }
    assert_eq!(
        client
            .query("SET default_transaction_read_only = off; COMMIT; INSERT INTO t VALUES (2)")
            .error_code(),
        "25006"
    );
}

#[test]
fn reports_and_dumps_cause_no_statement_on_the_primary() {
    let cluster = shared();
    let database = cluster.database("read_only");
    cluster.prepare(&database, SCHEMA);
    let since = cluster.primary().log.position();
    let script = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&script, REPORT[..11].join(";\n")).unwrap();
    let port = ports::free();
    let by_port = Balancer::start(
        Conf::drop_in(cluster).set("num_init_children", "6").set("read_only_port", &port.to_string()),
    );
    let by_name = Balancer::start(
        Conf::of(cluster)
            .set("read_after_write", "strict")
            .set("memory_cache_enabled", "on")
            .set("min_pool_size", "1")
            .set("database_name0", "reports")
            .set("database_dbname0", &database)
            .set("database_read_only0", "on")
            .set("database_name1", "'*'"),
    );
    let targets = [ConnectTarget { port, ..by_port.target(&database) }, by_name.target("reports")];

    tools::run(
        tools::psql(&ConnectTarget { port, ..by_port.unix_target(&database) }).args(["-c", REPORT[1]]),
    )
    .succeeded();
    for target in targets {
        let mut client = Client::connect(&target);
        REPORT.iter().for_each(|sql| drop(client.query(sql).succeeded()));
        assert_writes_fail(&mut client);
        assert_eq!(client.query("PGPOOL EXPLAIN ROUTE SELECT 1").column("target"), ["read-only endpoint"]);
        client.terminate();
        let load = ["-n", "-c4", "-t5", "-Mextended", "-f"];
        tools::run(tools::pgbench(&target).args(load).arg(script.path())).succeeded();
        let dump = tempfile::tempdir().unwrap();
        tools::run(tools::pg_dump(&target).args(["-Fd", "-j3", "-f"]).arg(dump.path())).succeeded();
        for (wanted, is_it) in
            [("standby", true), ("read-only", true), ("primary", false), ("read-write", false)]
        {
            if wanted != "read-write"
                && !server_version::has_or_skips(14, "most values of target_session_attrs")
            {
                continue;
            }
            let psql = tools::psql(&target).env("PGTARGETSESSIONATTRS", wanted).args(["-c", PORT]).output();
            assert_eq!(psql.unwrap().status.success(), is_it, "{wanted}");
        }
    }
    assert_eq!(cluster.primary().log.statements(since, &database), [""; 0]);
    for balancer in [by_port, by_name] {
        let mut client = Client::connect(&balancer.target(&database));
        let explained = client.query("PGPOOL EXPLAIN ROUTE DELETE FROM u");
        assert_eq!(explained.column("leaves_state"), [""], "the model is that of the primary now");
        client.query("DELETE FROM u").succeeded();
    }
    assert!(cluster.primary().log.statements(since, &database).contains(&"DELETE FROM u".to_owned()));
}

#[test]
fn reads_follow_the_nodes_of_their_database() {
    let port = ports::free();
    let mut fixture = Fixture::new("listed_nodes", |conf| {
        conf.weights([1, 1, 0])
            .set("read_only_port", &port.to_string())
            .set("read_after_write", "off")
            .set("monotonic_reads", "off")
            .set("database_name0", "'*'")
            .set("database_nodes0", "'2'")
    });
    let cluster = fixture.cluster;
    let read_only = ConnectTarget { port, ..fixture.target() };
    let reader = Client::connect(&read_only);
    let mut clients = [fixture.client(), reader];
    let nodes = |client: &mut Client| (0..10).map(|_| node_of(cluster, client)).collect::<BTreeSet<_>>();
    clients[0].query("INSERT INTO t VALUES (2)").succeeded();
    clients.iter_mut().for_each(|client| assert_eq!(nodes(client), [2].into()));
    fixture.balancer.rewrite(|conf| conf.set("database_nodes0", "'1'"));
    fixture.balancer.reload();
    clients.iter_mut().for_each(|client| wait::until_equal([1].into(), || nodes(client)));
}

#[test]
fn primary_steps_in_only_if_allowed_and_stays_read_only() {
    for pool_mode in ["transaction", "session"] {
        let (cluster, port) = (shared(), ports::free());
        let database = cluster.database("fallback");
        cluster.prepare(&database, SCHEMA);
        let conf =
            Conf::of(cluster).without_node(2).set("pool_mode", pool_mode).set("num_init_children", "1");
        let mut balancer = Balancer::start_with(
            conf.set("read_only_port", &port.to_string()).set("failover_wait_timeout", "0"),
            &[pcp::CONF],
        );
        let target = ConnectTarget { port, ..balancer.target(&database) };
        wait::until_true("a known standby", || Client::try_connect(&target, &[]).is_ok());
        let mut client = Client::connect(&target);
        client.query("BEGIN; DECLARE c CURSOR FOR TABLE t").succeeded();
        pcp::tool(&balancer, "pcp_detach_node 1").succeeded();
        wait::until_true("a refused login", || {
            Client::try_connect(&target, &[]).is_err_and(|it| it.code == "57P03")
        });
        assert_eq!(client.query_value("FETCH c"), "1");
        client.query("COMMIT").succeeded();
        client.assert_query_ends(PORT, "57P03");

        balancer.rewrite(|conf| conf.set("read_only_fallback", "on"));
        balancer.reload();
        let mut client = wait::until("the fallback", wait::LIMIT, || Client::try_connect(&target, &[]).ok());
        assert_writes_fail(&mut client);
        let replication = Client::try_connect(&target, &[("replication", "database")]);
        assert_eq!(replication.err().map(|error| error.code).as_deref(), Some("57P03"));
        if server_version::has_or_skips(14, "reports of default_transaction_read_only") {
            let hidden = "DO $$BEGIN SET default_transaction_read_only = off; END$$";
            let error = tools::run(tools::psql(&target).args(["-c", hidden, "-c", "DELETE FROM t"])).err;
            assert!(error.contains("cannot turn off"), "{error}");
        }
        assert_eq!(client.query_value("TABLE t"), "1");
        client.query("SELECT pg_advisory_lock(1)").succeeded();
        let mut unpinned = Client::connect(&target);
        assert_eq!(node_of(cluster, &mut unpinned), 0);
        pcp::tool(&balancer, "pcp_attach_node 1").succeeded();
        wait::until_equal(1, || node_of(cluster, &mut unpinned));
        assert_eq!(client.query_value("SELECT pg_advisory_unlock(1)"), "t");
        wait::until_equal(1, || node_of(cluster, &mut client));
    }
}

mod hosts {
    use super::*;
    use crate::harness::load::{self, WorkError};

    #[test]
    fn sessions_survive_their_standby_and_the_primary() {
        let (cluster, port) = (Cluster::private(), ports::free());
        let conf = Conf::of(&cluster).weights([1, 1, 0]).set("failover_wait_timeout", "0");
        let balancer = Balancer::start(conf.set("read_only_port", &port.to_string()));
        let target = ConnectTarget { port, ..balancer.target("postgres") };
        wait::until_true("a known standby", || Client::try_connect(&target, &[]).is_ok());
        let mut clients = [(); 3].map(|()| Client::connect(&target));
        clients.iter_mut().for_each(|client| wait::until_equal(1, || node_of(&cluster, client)));
        let [mut idle, mut reading, mut in_transaction] = clients;
        idle.query("SET work_mem = '7MB'").succeeded();
        idle.query("PREPARE p AS SELECT current_setting('work_mem')").succeeded();
        in_transaction.query("BEGIN; DECLARE c CURSOR FOR SELECT 1").succeeded();
        let first = cluster.target(1, "postgres").port;
        reading.simple(&format!("{PORT} FROM pg_sleep((({PORT}) = '{first}')::int * 600)")).send();
        let sleepers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        wait::until_true("the running read", || cluster.on_node(1, "postgres", sleepers) == "1");

        cluster.nodes[1].kill();
        assert_eq!(cluster.node_of_port(&reading.read_until_ready().succeeded().value().unwrap()), 2);
        assert_eq!(idle.query_value("EXECUTE p"), "7MB");
        in_transaction.assert_ends("08006");
        let mut in_transaction = Client::connect(&target);
        in_transaction.query("BEGIN; DECLARE c CURSOR FOR SELECT 1").succeeded();

        cluster.primary().kill();
        wait::until_true("the detached primary", || {
            // A write reports the loss.
            drop(
                Client::try_connect(&balancer.target("postgres"), &[])
                    .map(|mut it| it.try_query("CHECKPOINT")),
            );
            idle.query("SHOW POOL_NODES").column("status")[0] == "down"
        });
        assert_eq!(node_of(&cluster, &mut Client::connect(&target)), 2);
        cluster.nodes[2].promote();
        wait::until_true(
            "no standby",
            || matches!(load::run(&mut idle, PORT), Err(WorkError::ErrorResponse(it)) if it.code == "57P03"),
        );
        assert_eq!(in_transaction.query_value("FETCH c"), "1");
    }
}
