//! Effects on clients when a server dies: the table in `src/proxy/session/README.md`, with real servers.
//! Each test has a cluster of its own.

use std::time::Duration;

use super::failover_under_load::promote_script;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, tools, wait};

/// Returns a million rows, more than fit into all buffers between server and client.
const MANY_ROWS: &str = "SELECT a.filler FROM rows a, rows b";

const TABLES: &str = "
    CREATE TABLE t (n int); INSERT INTO t VALUES (1);
    CREATE TABLE rows AS SELECT repeat('x', 200) AS filler FROM generate_series(1, 1000);
    CREATE TABLE slow (n int);
    CREATE FUNCTION dawdle() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(20); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON slow DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION dawdle();
    CREATE ROLE somebody; GRANT SELECT ON t TO somebody;";

struct CrashFixture {
    cluster: Cluster,
    balancer: Balancer,
    /// Sleeps for a minute on the node that serves the reads. read_only_function_list makes it a read.
    long_read: String,
    _scripts: tempfile::TempDir,
}

impl CrashFixture {
    /// Sends all reads to one node. If the primary fails, node 1 replaces it.
    fn new(reads_on: usize, change: impl FnOnce(Conf) -> Conf) -> CrashFixture {
        let cluster = Cluster::private();
        cluster.prepare("postgres", TABLES);
        let (scripts, script) =
            promote_script(&cluster, "[ $1 = $2 ] || exit 0; exec PG_CTL -D \"$3\" -w promote");
        let mut weights = [0; 3];
        weights[reads_on] = 1;
        let mut conf = Conf::drop_in(&cluster)
            .weights(weights)
            .set("num_init_children", "2")
            .set("sessions_per_child", "30")
            .set("read_only_function_list", "'pg_sleep,inet_server_port'")
            .set("failover_command", &format!("'{} %d %P %R'", script.display()));
        for node in &cluster.nodes {
            let name = format!("backend_data_directory{}", node.id);
            conf = conf.set(&name, &format!("'{}'", node.data().display()));
        }
        let balancer = Balancer::start(change(conf));
        let port = cluster.nodes[reads_on].port;
        let long_read =
            format!("SELECT pg_sleep(CASE inet_server_port() WHEN {port} THEN 60 ELSE 0 END), 'read'");
        CrashFixture { cluster, balancer, long_read, _scripts: scripts }
    }

    fn target(&self) -> ConnectTarget {
        self.balancer.target("postgres")
    }

    fn client(&self) -> Client {
        Client::connect(&self.target())
    }

    /// Waits until `count` statements like this run on the node.
    fn wait_running(&self, node: usize, like: &str, count: usize) {
        let sql = format!(
            "SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND query LIKE '{like}' \
             AND pid <> pg_backend_pid()"
        );
        let mut client = Client::connect(&self.cluster.target(node, "postgres"));
        wait::until_equal(count.to_string(), || client.query_value(&sql));
    }
}

/// Opens a session and runs these statements.
fn session_after(fixture: &CrashFixture, statements: &[&str]) -> Client {
    let mut client = fixture.client();
    for sql in statements {
        client.query(sql).succeeded();
    }
    client
}

/// Starts the long read as a simple query, as an extended query, and as a prepared statement.
fn readers(fixture: &CrashFixture) -> Vec<Client> {
    let mut simple = fixture.client();
    simple.simple(&fixture.long_read).send();
    let mut extended = fixture.client();
    extended.parse("", &fixture.long_read).bind("", "", &[]).describe('P', "").execute("", 0).sync().send();
    let mut prepared = fixture.client();
    prepared.parse("p", &fixture.long_read).sync().send().read_until_ready();
    prepared.bind("", "p", &[]).execute("", 0).sync().send();
    vec![simple, extended, prepared]
}

/// Starts a query with many rows and reads only the first one.
fn slow_reader(fixture: &CrashFixture) -> Client {
    let mut client = fixture.client();
    client.simple(MANY_ROWS).send();
    client.read_until('D');
    client
}

fn assert_usable(client: &mut Client) {
    client.query("INSERT INTO t VALUES (2)").succeeded();
    client.query("SELECT n FROM t").succeeded();
}

#[test]
fn killed_standby_affects_clients_as_documented() {
    let fixture = CrashFixture::new(1, |conf| conf);
    let mut idle = session_after(&fixture, &["SET search_path TO public", "SELECT n FROM t"]);
    let mut readers = readers(&fixture);
    let mut rows = slow_reader(&fixture);
    let mut idle_tx = session_after(&fixture, &["BEGIN", "SELECT n FROM t"]);
    let mut busy_tx =
        session_after(&fixture, &["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", "SELECT n FROM t"]);
    busy_tx.simple(&fixture.long_read).send();
    let mut holder =
        session_after(&fixture, &["CREATE TEMP TABLE mine (n int)", "LISTEN x", "SELECT n FROM t"]);
    fixture.wait_running(1, "%pg_sleep%", 4);

    fixture.cluster.nodes[1].kill();

    assert_eq!(idle.query_value("SELECT n FROM t"), "1");
    for (at, reader) in readers.iter_mut().enumerate() {
        let reply = reader.read_until_ready().succeeded();
        let all = ["TDCZ", "12TDCZ", "2DCZ"];
        assert_eq!((reply.kinds().as_str(), reply.rows().len()), (all[at], 1));
    }
    rows.assert_ends("08006");
    busy_tx.assert_ends("08006");
    assert_eq!(idle_tx.query("SELECT n FROM t").succeeded().status(), 'T');
    let end = idle_tx.extended("ROLLBACK", &[]).succeeded();
    assert_eq!((end.kinds().as_str(), end.status()), ("12nCZ", 'I'));
    // Objects on the primary are not affected.
    holder.query("INSERT INTO mine VALUES (1)").succeeded();
    assert_eq!(holder.query_value("SELECT n FROM mine"), "1");
    for client in [&mut idle, &mut idle_tx, &mut holder].into_iter().chain(&mut readers) {
        assert_usable(client);
    }
}

#[test]
fn killed_primary_affects_clients_as_documented() {
    let fixture = CrashFixture::new(0, |conf| conf);
    let mut idle = session_after(&fixture, &["SET search_path TO public", "SET ROLE somebody"]);
    idle.parse("q", "SELECT current_user, current_setting('search_path'), $1::int").sync().send();
    idle.read_until_ready().succeeded();
    let mut readers = readers(&fixture);
    let rows = slow_reader(&fixture);
    let idle_tx = session_after(&fixture, &["BEGIN", "INSERT INTO t VALUES (100)"]);
    let mut busy_tx = session_after(&fixture, &["BEGIN", "INSERT INTO t VALUES (100)"]);
    busy_tx.simple("UPDATE t SET n = n + 1 WHERE pg_sleep(20) IS NULL").send();
    let mut committing = session_after(&fixture, &["BEGIN", "INSERT INTO slow VALUES (1)"]);
    committing.simple("COMMIT").send();
    let mut writer = fixture.client();
    writer.simple("INSERT INTO slow VALUES (2)").send();
    let held = [
        &["CREATE TEMP TABLE mine (n int)"][..],
        &["LISTEN x"],
        &["DECLARE c CURSOR WITH HOLD FOR SELECT n FROM t"],
        &["SELECT pg_advisory_lock(1)"],
    ];
    let mut holders: Vec<Client> =
        held.iter().map(|statements| session_after(&fixture, statements)).collect();
    let given_up = [
        &["CREATE TEMP TABLE mine (n int)", "DROP TABLE mine"][..],
        &["LISTEN x", "UNLISTEN *"],
        &["SELECT pg_advisory_lock(2)", "SELECT pg_advisory_unlock(2)"],
    ];
    let mut others: Vec<Client> =
        given_up.iter().map(|statements| session_after(&fixture, statements)).collect();
    fixture.wait_running(0, "%pg_sleep%", 4);
    fixture.wait_running(0, "COMMIT", 1);
    fixture.wait_running(0, "INSERT INTO slow%", 1);

    fixture.cluster.nodes[0].kill();

    // New clients can log in, and their writes wait for the new primary.
    let mut newcomer = fixture.client();
    newcomer.query("INSERT INTO t VALUES (3)").succeeded();
    assert_eq!(fixture.cluster.on_node(1, "postgres", "SELECT pg_is_in_recovery()"), "f");
    let reply = idle.bind("", "q", &["7"]).execute("", 0).sync().send().read_until_ready().succeeded();
    let row: Vec<String> = reply.rows()[0].iter().map(|value| value.clone().unwrap()).collect();
    assert_eq!(row, ["somebody", "public", "7"]);
    idle.query("RESET ROLE").succeeded();
    for reader in &mut readers {
        assert_eq!(reader.read_until_ready().succeeded().rows().len(), 1);
    }
    for (mut client, code) in
        [(rows, "08006"), (busy_tx, "08006"), (idle_tx, "08006"), (committing, "08007"), (writer, "08007")]
    {
        client.assert_ends(code);
    }
    for holder in &mut holders {
        let last = holder.read_until('E');
        assert_eq!(last.error_code(), "57P01");
        assert!(holder.is_closed_within(Duration::from_secs(5)));
    }
    for client in [&mut idle, &mut newcomer].into_iter().chain(&mut readers).chain(&mut others) {
        assert_usable(client);
    }
    assert_eq!(idle.query_value("SELECT count(*) FROM t WHERE n >= 100"), "0");
}

#[test]
fn psql_script_stops_when_its_transaction_is_lost() {
    let cluster = Cluster::without_standbys();
    cluster.prepare("postgres", "CREATE TABLE live AS SELECT 1 AS n; CREATE TABLE archive (n int)");
    let balancer = Balancer::start(Conf::of(&cluster));
    let script = tempfile::NamedTempFile::new().unwrap();
    let text = "BEGIN; INSERT INTO archive SELECT * FROM live; SELECT pg_sleep(60); COMMIT; TRUNCATE live;";
    std::fs::write(&script, text).unwrap();
    let mut psql = tools::psql(&balancer.target("postgres"));
    let mut psql = psql.args(["-v", "ON_ERROR_STOP=0", "-f"]).arg(script.path()).spawn().unwrap();
    let sleepers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    wait::until_true("the transaction", || cluster.on_primary("postgres", sleepers) == "1");

    cluster.primary().stop();
    cluster.primary().start();

    assert_eq!(psql.wait().unwrap().code(), Some(2));
    assert_eq!(cluster.on_primary("postgres", "SELECT count(*) FROM live"), "1");
}

#[test]
fn writes_wait_for_a_restarted_primary() {
    let fixture = CrashFixture::new(0, |conf| {
        conf.set("failover_on_backend_error", "off").set("log_min_messages", "debug1")
    });
    let mut writer = session_after(&fixture, &["SELECT n FROM t"]);
    let mut late = fixture.client();
    fixture.cluster.nodes[0].kill();
    writer.simple("INSERT INTO t VALUES (2)").send();
    let refused = "is kept: failover_on_backend_error is off";
    wait::until_true("the supervisor to get the failover request", || fixture.balancer.log_contains(refused));
    late.parse("", "INSERT INTO t VALUES (3)").bind("", "", &[]).execute("", 0).sync().send();
    let newcomer = std::thread::spawn({
        let target = fixture.target();
        move || Client::connect(&target).query("INSERT INTO t VALUES (4)").error()
    });
    fixture.cluster.nodes[0].start();
    writer.read_until_ready().succeeded();
    late.read_until_ready().succeeded();
    assert_eq!(newcomer.join().unwrap(), None);
}

#[test]
fn write_fails_after_failover_wait_timeout() {
    let fixture =
        CrashFixture::new(0, |conf| conf.set("failover_wait_timeout", "2").set("failover_command", "''"));
    let mut client = session_after(&fixture, &["SELECT n FROM t"]);
    fixture.cluster.nodes[0].kill();
    fixture.client().assert_query_ends("INSERT INTO t VALUES (2)", "57P03");
    assert_eq!(client.query_value("SELECT n FROM t"), "1");
    // Writes work again when a standby is promoted, however late.
    fixture.cluster.nodes[1].promote();
    wait::until_true("the new primary", || {
        fixture.client().try_query("INSERT INTO t VALUES (2)").is_ok_and(|it| it.error().is_none())
    });
}

#[test]
fn pg_terminate_backend_ends_only_the_sessions_that_use_the_node() {
    let fixture = CrashFixture::new(1, |conf| conf);
    let mut readers = readers(&fixture);
    let mut idle = session_after(&fixture, &["SELECT n FROM t"]);
    fixture.wait_running(1, "%pg_sleep%", 3);
    let end = "SELECT count(pg_terminate_backend(pid, 10000)) FROM pg_stat_activity \
               WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
    fixture.cluster.on_node(1, "postgres", end);
    for reader in &mut readers {
        reader.assert_ends("57P01");
    }
    assert_eq!(idle.query_value("SELECT n FROM t"), "1");
    assert_eq!(
        fixture.cluster.on_node(
            0,
            "postgres",
            "SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%pg_sleep%' AND pid <> pg_backend_pid()"
        ),
        "0"
    );

    assert_eq!(idle.query("SHOW POOL_NODES").column("status")[1], "up");
}

#[test]
fn standby_restart_is_transparent_for_readers() {
    let fixture = CrashFixture::new(1, |conf| conf);
    let mut readers = readers(&fixture);
    let mut idle = session_after(&fixture, &["SELECT n FROM t"]);
    fixture.wait_running(1, "%pg_sleep%", 3);
    fixture.cluster.nodes[1].stop();
    for reader in &mut readers {
        reader.read_until_ready().succeeded();
    }
    assert_eq!(idle.query_value("SELECT n FROM t"), "1");
    fixture.cluster.nodes[1].start();
    readers.iter_mut().for_each(assert_usable);
}

#[test]
fn reads_on_a_hung_standby_move_to_another_node() {
    let fixture = CrashFixture::new(1, |conf| {
        let conf = conf.set("health_check_period", "1").set("health_check_timeout1", "1");
        conf.set("health_check_user", "'postgres'")
    });
    let mut readers = readers(&fixture);
    let mut in_tx = session_after(&fixture, &["BEGIN", "SELECT n FROM t"]);
    in_tx.simple(&fixture.long_read).send();
    fixture.wait_running(1, "%pg_sleep%", 4);
    fixture.cluster.nodes[1].freeze();
    for reader in &mut readers {
        reader.read_until_ready().succeeded();
    }
    assert_eq!(in_tx.read_until_ready().succeeded().status(), 'T');
    in_tx.query("ROLLBACK").succeeded();
    assert_usable(&mut in_tx);
    fixture.cluster.nodes[1].resume();
}

/// As with an external failover manager.
#[test]
fn write_refused_by_former_primary_goes_to_the_new_one() {
    let fixture = CrashFixture::new(2, |conf| conf.set("failover_on_backend_error", "off"));
    let mut writers: Vec<Client> =
        (0..2).map(|_| session_after(&fixture, &["INSERT INTO t VALUES (2)"])).collect();
    let mut in_tx = session_after(&fixture, &["BEGIN", "INSERT INTO t VALUES (5)"]);
    let [old, new, _] = &fixture.cluster.nodes[..] else { panic!("three nodes") };
    new.promote();
    old.rebuild_as_standby(new, "node");
    writers[0].simple("INSERT INTO t VALUES (3)").send();
    writers[1].parse("", "INSERT INTO t VALUES (4)").bind("", "", &[]).execute("", 0).sync().send();
    for writer in &mut writers {
        writer.read_until_ready().succeeded();
    }
    assert_eq!(fixture.cluster.on_node(1, "postgres", "SELECT count(*) FROM t WHERE n IN (3, 4)"), "2");
    // A transaction on the former primary is lost.
    in_tx.assert_ends("08006");
}

#[test]
fn disconnect_policy_closes_sessions_on_the_failed_node() {
    let fixture = CrashFixture::new(1, |conf| conf.set("failover_session_policy", "disconnect"));
    let mut uses_it = session_after(&fixture, &["SELECT n FROM t"]);
    let mut does_not = session_after(&fixture, &["INSERT INTO t VALUES (2)"]);
    fixture.cluster.nodes[1].kill();
    assert_eq!(uses_it.read_until('E').error_code(), "57P01");
    assert!(uses_it.is_closed_within(Duration::from_secs(5)));
    assert_usable(&mut does_not);
    assert!(fixture.balancer.children().len() > 2, "the workers still run");
}
