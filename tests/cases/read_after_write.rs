//! Reads that must see earlier writes: of the same transaction, the same session, or any session.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::fixture::{Fixture, PRIMARY, STANDBY, reads_on_node_1};
use crate::harness::balancer::Conf;
use crate::harness::seeds::short_or_full;
use crate::harness::{Balancer, Client, Cluster, wait};

const WRITE: &str = "UPDATE written SET n = n + 1 RETURNING n";
/// A trigger writes the table that is read.
const WRITE_BY_TRIGGER: &str = "UPDATE counted SET n = n + 1 RETURNING n";
const READ: &str = "SELECT current_setting('port') || ' ' || n FROM written";

/// Counts of the reads by all readers.
#[derive(Debug, Default)]
struct ReadCounts {
    reads: AtomicUsize,
    stale: AtomicUsize,
    /// Reads served by a standby: of the written table, and of another table.
    written_by_standby: AtomicUsize,
    quiet_by_standby: AtomicUsize,
}

/// Starts a cluster with these apply delays on its standbys.
pub(crate) fn delayed(delays: [&str; 2]) -> Cluster {
    let cluster = Cluster::private();
    cluster.prepare(
        "postgres",
        "CREATE TABLE written (n int); INSERT INTO written VALUES (0);
         CREATE TABLE counted (n int); INSERT INTO counted VALUES (0);
         CREATE FUNCTION count_up() RETURNS trigger LANGUAGE plpgsql AS
         'BEGIN UPDATE written SET n = NEW.n; RETURN NEW; END';
         CREATE TRIGGER up AFTER UPDATE ON counted FOR EACH ROW EXECUTE FUNCTION count_up();
         CREATE TABLE quiet (n int); INSERT INTO quiet VALUES (0);
         CREATE FUNCTION read_written() RETURNS int STABLE LANGUAGE sql AS 'SELECT n FROM written'",
    );
    cluster.catch_up();
    for (node, delay) in [(1, delays[0]), (2, delays[1])] {
        cluster.on_node(node, "postgres", &format!("ALTER SYSTEM SET recovery_min_apply_delay = '{delay}'"));
        cluster.on_node(node, "postgres", "SELECT pg_reload_conf()");
        wait::until_true("the delay", || {
            cluster.on_node(node, "postgres", "SHOW recovery_min_apply_delay") == delay
        });
    }
    cluster
}

/// One session increments a counter and publishes each committed value. Reads of other sessions that return
/// less than the published value are stale.
fn read_while_written(cluster: &Cluster, mode: &str, write: &str, reads: usize) -> ReadCounts {
    let conf = Conf::of(cluster)
        .weights([0, 1, 1])
        .with_weighted_reads()
        .set("read_after_write", mode)
        .set("monotonic_reads", "off")
        .set("num_init_children", "2")
        .set("sessions_per_child", "8");
    let balancer = Balancer::start(conf);
    let target = balancer.target("postgres");
    let told = AtomicI64::new(cluster.on_primary("postgres", "SELECT n FROM written").parse().unwrap());
    let (seen, over) = (ReadCounts::default(), AtomicBool::new(false));
    let on_standby = |port: &str| cluster.node_of_port(port) != 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut client = Client::connect(&target);
            for turn in 0.. {
                if over.load(Ordering::Relaxed) {
                    break;
                }
                let n = match turn % 3 {
                    0 => client.query_value(write),
                    1 => client.extended(write, &[]).value().unwrap(),
                    _ => {
                        client.query("BEGIN").succeeded();
                        let n = client.query_value(write);
                        client.query("COMMIT").succeeded();
                        n
                    }
                };
                told.store(n.parse().unwrap(), Ordering::SeqCst);
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        let readers: Vec<_> = (0..6)
            .map(|reader| {
                let (target, seen, told) = (&target, &seen, &told);
                scope.spawn(move || {
                    let mut client = Client::connect(target);
                    while seen.reads.fetch_add(1, Ordering::Relaxed) < reads {
                        let least = told.load(Ordering::SeqCst);
                        let row = match reader {
                            0 => {
                                client.query_value("SELECT current_setting('port') || ' ' || read_written()")
                            }
                            1 => client.extended(READ, &[]).value().unwrap(),
                            _ => client.query_value(READ),
                        };
                        let (port, n) = row.split_once(' ').unwrap();
                        seen.stale
                            .fetch_add(usize::from(n.parse::<i64>().unwrap() < least), Ordering::Relaxed);
                        seen.written_by_standby.fetch_add(usize::from(on_standby(port)), Ordering::Relaxed);
                        let port = client.query_value("SELECT current_setting('port') FROM quiet");
                        seen.quiet_by_standby.fetch_add(usize::from(on_standby(&port)), Ordering::Relaxed);
                    }
                })
            })
            .collect();
        readers.into_iter().for_each(|reader| reader.join().unwrap());
        over.store(true, Ordering::Relaxed);
    });
    seen
}

#[test]
fn dml_adaptive_reads_written_tables_on_the_primary() {
    let fixture = Fixture::new("adaptive", |conf| {
        reads_on_node_1(conf)
            .set("disable_load_balance_on_write", "'dml_adaptive'")
            .set("dml_adaptive_object_relationship_list", "'t:tied,put():kept'")
    });
    fixture.cluster.prepare(
        &fixture.database,
        "CREATE TABLE other (n int); CREATE TABLE tied (n int); CREATE TABLE kept (n int);
         CREATE VIEW v AS SELECT n FROM t;
         CREATE FUNCTION put() RETURNS int LANGUAGE sql AS 'INSERT INTO kept VALUES (1) RETURNING n'",
    );
    fixture.cluster.catch_up();
    fixture.expect(&[
        ("BEGIN", &[0, 1]),
        ("INSERT INTO t VALUES (7)", PRIMARY),
        ("SELECT n FROM other", STANDBY),
        ("SELECT n FROM t", PRIMARY),
        ("SELECT n FROM v", PRIMARY),
        ("SELECT n FROM tied", PRIMARY),
        ("SELECT n FROM kept", STANDBY),
        ("SELECT put()", PRIMARY),
        ("SELECT n + 1 FROM kept", PRIMARY),
        ("SAVEPOINT a", PRIMARY),
        ("ROLLBACK TO a", PRIMARY),
        ("SELECT n + 1 FROM t", PRIMARY),
        ("SELECT n + 1 FROM other", STANDBY),
        ("DO 'BEGIN NULL; END'", PRIMARY),
        ("SELECT n + 2 FROM other", PRIMARY),
        ("COMMIT", PRIMARY),
        ("SELECT n + 2 FROM t", STANDBY),
    ]);
}

#[test]
fn dml_adaptive_global_routes_written_tables_to_primary() {
    let fixture = Fixture::new("adaptive_global", |conf| {
        reads_on_node_1(conf)
            .set("disable_load_balance_on_write", "'dml_adaptive_global'")
            .set("track_table_mutation_cold_start_duration", "0")
            .set("track_table_mutation_max_staleness", "1500")
            // With an unknown delay, that limit applies. Without any delay, writes count only for 100 ms.
            .set("backend_flag0", "'ALWAYS_PRIMARY'")
            .set("sr_check_user", "'nobody'")
            .set("sr_check_period", "0")
            .set("num_init_children", "2")
    });
    fixture.cluster.prepare(&fixture.database, "CREATE TABLE other (n int)");
    fixture.cluster.catch_up();
    let since = fixture.log_positions();
    let (mut writer, mut reader) = (fixture.client(), fixture.client());
    let place = |client: &mut Client, statement: &str| {
        client.query(statement).succeeded();
        fixture.nodes_that_ran(statement, &since)
    };
    assert_eq!(place(&mut reader, "SELECT n FROM t"), STANDBY);
    writer.query("BEGIN").succeeded();
    writer.query("INSERT INTO t VALUES (2)").succeeded();
    assert_eq!(place(&mut reader, "SELECT n + 1 FROM t"), STANDBY, "not committed");
    writer.query("COMMIT").succeeded();
    assert_eq!(place(&mut reader, "SELECT n + 2 FROM t"), PRIMARY);
    assert_eq!(place(&mut writer, "SELECT n + 3 FROM t"), PRIMARY);
    assert_eq!(place(&mut reader, "SELECT n FROM other"), STANDBY);
    let mut number = 10;
    wait::until_true("the table to be forgotten", || {
        number += 1;
        place(&mut reader, &format!("SELECT n + {number} FROM t")) == STANDBY
    });
    writer.query("DO 'BEGIN NULL; END'").succeeded();
    assert_eq!(place(&mut reader, "SELECT n + 1 FROM other"), PRIMARY, "it may have written anything");
}

#[test]
fn dml_adaptive_global_reads_on_primary_after_start() {
    let fixture = Fixture::new("cold", |conf| {
        reads_on_node_1(conf)
            .set("disable_load_balance_on_write", "'dml_adaptive_global'")
            .set("track_table_mutation_cold_start_duration", "60000")
    });
    fixture.expect(&[("SELECT n FROM t", PRIMARY)]);
}

/// A client that writes and reads one table. Nearly all reads are drawn for node 1, but the primary is not ruled out.
struct LoneClient {
    fixture: Fixture,
    client: Client,
    written: String,
    reads: usize,
}

impl LoneClient {
    fn start(topic: &str, mode: &str, pool_size: &str, check_user: &str) -> LoneClient {
        let fixture = Fixture::new(&format!("{topic}_{mode}_{pool_size}"), |conf| {
            conf.weights([1, 10_000, 0])
                .with_weighted_reads()
                .with_statement_log()
                .set("read_after_write", mode)
                .set("default_pool_size", pool_size)
                .set("auto_prepare", "off")
                .set("backend_flag0", "'ALWAYS_PRIMARY'")
                .set("sr_check_user", check_user)
                .set("delay_threshold_by_time", "0")
                .set("num_init_children", "1")
        });
        LoneClient { client: fixture.client(), fixture, written: String::new(), reads: 0 }
    }

    fn write(&mut self) {
        self.written = self.client.query_value("UPDATE t SET n = n + 1 RETURNING n");
    }

    /// Checks that a read sees the last write, and returns true if it has run on the standby.
    fn reads_on_standby(&mut self) -> bool {
        self.reads += 1;
        let read = format!("SELECT current_setting('port') || ' ' || n FROM t WHERE n > -{}", self.reads);
        let row = self.client.query_value(&read);
        let (port, n) = row.split_once(' ').unwrap();
        assert_eq!(n, self.written);
        self.fixture.cluster.node_of_port(port) == 1
    }

    /// Returns how many position queries the client has waited for.
    fn waits(&mut self) -> usize {
        // The log is written in the background, so a last statement shows when it is complete.
        self.reads += 1;
        let marker = format!("SET application_name = 'marker {}'", self.reads);
        self.client.query(&marker).succeeded();
        self.fixture.balancer.wait_log(&marker);
        self.fixture.balancer.log().matches("_lsn()").count()
    }

    /// Repeats a scene until it has succeeded without a wait. A busy machine can make any refresh come too late.
    fn succeeds_without_waiting(&mut self, what: &str, scene: impl Fn(&mut LoneClient) -> bool) {
        wait::until_true(what, || {
            let before = self.waits();
            scene(self) && self.waits() == before
        });
    }
}

#[test]
fn reads_reach_the_standby_without_waiting_for_positions() {
    for mode in ["global", "session"] {
        // The replication check cannot log in, so all positions come from the connections of the client.
        let mut lone = LoneClient::start("refresh", mode, "5", "nobody");
        lone.succeeds_without_waiting("a return to the standby", |lone| {
            lone.write();
            wait::until_true("a read on the standby", || lone.reads_on_standby());
            true
        });
        lone.succeeds_without_waiting("the first read after a write and a pause on the standby", |lone| {
            lone.write();
            wait::hold(Duration::from_millis(100));
            lone.reads_on_standby()
        });
    }
}

#[test]
fn busy_session_returns_to_the_standby_also_in_a_full_pool() {
    for pool_size in ["5", "1"] {
        // The positions of the replication check cannot bring the session back, because it has read again before they arrive.
        // But the check must work: after each failed one, pgbalancer forgets what the standby has replayed, and the session leaves.
        let mut lone = LoneClient::start("busy", "global", pool_size, "postgres");
        for _ in 0..2 {
            wait::until_true("a lasting return to the standby in a series without pauses", || {
                lone.write();
                let reads: Vec<bool> = (0..300).map(|_| lone.reads_on_standby()).collect();
                !reads[0] && reads[299] && reads.is_sorted()
            });
        }
    }
}

#[test]
fn foreign_table_is_read_on_the_primary_without_a_rule() {
    let fixture = Fixture::new("foreign", |conf| conf.weights([0, 1, 0]));
    let (database, port) = (&fixture.database, fixture.cluster.target(0, "").port);
    fixture.cluster.prepare(
        database,
        &format!(
            "CREATE EXTENSION postgres_fdw;
             CREATE SERVER own FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '{port}', dbname '{database}');
             CREATE USER MAPPING FOR PUBLIC SERVER own; CREATE FOREIGN TABLE far (n int) SERVER own OPTIONS (table_name 't');
             CREATE VIEW v AS TABLE far; CREATE FUNCTION named() RETURNS SETOF int STABLE LANGUAGE sql AS 'TABLE far';
             CREATE FUNCTION dynamic() RETURNS SETOF int STABLE LANGUAGE plpgsql AS
             $$BEGIN RETURN QUERY EXECUTE 'TABLE f' || 'ar'; END$$"
        ),
    );
    let node_of = |client: &mut Client, from: &str| {
        fixture.cluster.node_of_port(&client.query_value(&format!("SELECT inet_server_port() FROM {from}")))
    };
    let mut client = fixture.client();
    for from in ["far", "v", "named()", "dynamic()"] {
        wait::until_equal(1, || node_of(&mut client, "t"));
        assert_eq!(node_of(&mut client, from), 0, "{from}");
    }

    let without_guarantees = Balancer::start(reads_on_node_1(Conf::of(fixture.cluster)));
    let mut other = Client::connect(&without_guarantees.target(database));
    wait::until_equal(1, || node_of(&mut other, "far"));
    client.run(&[&format!("PGPOOL RULE 'far' DATABASE '{database}' NODES '1'")]);
    wait::until_equal(1, || node_of(&mut client, "far"));
}

mod hosts {
    use super::*;

    #[test]
    fn read_after_write_global_prevents_stale_reads() {
        let cluster = delayed(["30ms", "3ms"]);
        let reads = short_or_full(2_000, 8_000);
        let began = Instant::now();
        let seen = read_while_written(&cluster, "global", WRITE, reads);
        let share = |of: &AtomicUsize| of.load(Ordering::Relaxed) * 100 / reads;
        eprintln!(
            "{} reads in {:?}: standbys served {}% of the table that is written every 10 ms, {}% of the other",
            2 * reads,
            began.elapsed(),
            share(&seen.written_by_standby),
            share(&seen.quiet_by_standby)
        );
        assert_eq!(seen.stale.load(Ordering::Relaxed), 0, "{seen:?}");
        assert!(share(&seen.quiet_by_standby) > 90, "{seen:?}");
        assert!(seen.written_by_standby.load(Ordering::Relaxed) > 0, "{seen:?}");
        cluster.on_primary("postgres", "UPDATE counted SET n = (SELECT n FROM written)");
        let seen = read_while_written(&cluster, "global", WRITE_BY_TRIGGER, reads / 4);
        assert_eq!(seen.stale.load(Ordering::Relaxed), 0, "{seen:?}");
        // With read_after_write = off there must be stale reads, otherwise the checks above prove nothing.
        let seen = read_while_written(&cluster, "off", WRITE, reads / 4);
        assert!(seen.stale.load(Ordering::Relaxed) > 0, "{seen:?}");
    }

    #[test]
    fn read_after_write_session_shows_own_writes() {
        let cluster = delayed(["20ms", "0"]);
        let stale = |mode: &str| {
            let conf = Conf::of(&cluster).weights([0, 1, 0]).set("read_after_write", mode);
            let balancer = Balancer::start(conf.set("monotonic_reads", "off"));
            let mut client = Client::connect(&balancer.target("postgres"));
            let (mut stale, mut by_standby) = (0, 0);
            for turn in 0..100 {
                let written: i64 = match turn % 3 {
                    0 => client.query_value(WRITE).parse().unwrap(),
                    1 => client.extended(WRITE, &[]).value().unwrap().parse().unwrap(),
                    _ => {
                        client.query("BEGIN").succeeded();
                        let n = client.query_value(WRITE).parse().unwrap();
                        client.query("COMMIT").succeeded();
                        n
                    }
                };
                for _ in 0..2 {
                    let row = client.query_value(READ);
                    let (port, n) = row.split_once(' ').unwrap();
                    stale += usize::from(n.parse::<i64>().unwrap() < written);
                    by_standby += usize::from(cluster.node_of_port(port) == 1);
                }
                if turn % 10 == 0 {
                    // Lets the standby catch up.
                    wait::until_true("the standby to serve again", || {
                        let port = client.query_value("SELECT current_setting('port') FROM written");
                        cluster.node_of_port(&port) == 1
                    });
                }
            }
            (stale, by_standby)
        };
        let (off, _) = stale("off");
        assert!(off > 0, "no stale read even with read_after_write = off");
        let (own, by_standby) = stale("session");
        eprintln!("of 200 reads behind writes a standby served {by_standby}");
        assert_eq!(own, 0);
    }

    /// After a crash, a standby accepts connections before it has replayed all commits that it had before.
    #[test]
    fn restarted_standby_serves_no_older_data() {
        let cluster = Cluster::private();
        cluster.prepare("postgres", "CREATE TABLE written AS SELECT 0 AS n");
        let conf = Conf::of(&cluster).weights([0, 1, 0]).set("read_after_write", "global");
        let balancer = Balancer::start(conf.set("failover_on_backend_error", "off"));
        let mut client = Client::connect(&balancer.target("postgres"));
        client.query(WRITE).succeeded();
        let on_standby = format!("{} 1", cluster.nodes[1].port);
        wait::until_true("a read on the standby", || client.query_value(READ) == on_standby);
        // Takes effect at the restart.
        cluster.on_node(1, "postgres", "ALTER SYSTEM SET recovery_min_apply_delay = '1h'");
        cluster.nodes[1].kill();
        cluster.nodes[1].start();
        let read = client.query_value(READ);
        assert!(read.ends_with(" 1"), "{read}");
    }
}
