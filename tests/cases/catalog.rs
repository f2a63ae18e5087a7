//! Routing of reads by the catalog: views, partitions, temporary objects created inside functions,
//! and DDL of other sessions.

use super::fixture::{BOTH, Fixture, PRIMARY, STANDBY, pinned_reads_on_node_1, reads_on_node_1};
use crate::harness::{Client, wait};

/// Two workers with one session each: a session profits from lookups of another only if they are shared.
fn two_workers(conf: crate::harness::balancer::Conf) -> crate::harness::balancer::Conf {
    reads_on_node_1(conf).set("num_init_children", "2").set("sessions_per_child", "1")
}

#[test]
fn views_are_routed_by_the_relations_they_use() {
    let fixture = Fixture::new("views", reads_on_node_1);
    fixture.cluster.prepare(
        &fixture.database,
        "CREATE UNLOGGED TABLE unlogged (n int); CREATE SEQUENCE s;
         CREATE VIEW plain AS SELECT n FROM t; CREATE VIEW over_unlogged AS SELECT n FROM unlogged;
         CREATE VIEW over_view AS SELECT plain.n FROM plain, over_unlogged;
         CREATE VIEW over_function AS SELECT nextval('s') AS n;
         CREATE VIEW over_catalog AS SELECT relname FROM pg_class;
         CREATE MATERIALIZED VIEW stored AS SELECT random() AS n;
         CREATE TABLE pg_mine (n int);
         CREATE TABLE parts (n int) PARTITION BY LIST (n);
         CREATE TABLE parts_1 PARTITION OF parts FOR VALUES IN (1);
         CREATE TABLE mixed (n int) PARTITION BY LIST (n);
         CREATE UNLOGGED TABLE mixed_1 PARTITION OF mixed FOR VALUES IN (1)",
    );
    fixture.cluster.catch_up();
    fixture.expect(&[
        ("SELECT n FROM plain", STANDBY),
        ("SELECT n FROM stored", STANDBY),
        ("SELECT n FROM parts", STANDBY),
        ("SELECT n FROM pg_mine", STANDBY),
        ("SELECT n FROM over_unlogged", PRIMARY),
        ("SELECT n FROM over_view", PRIMARY),
        ("SELECT n FROM over_function", PRIMARY),
        ("SELECT relname FROM over_catalog", PRIMARY),
        ("SELECT n FROM mixed", PRIMARY),
        ("SELECT last_value FROM s", PRIMARY),
        ("SELECT count(*) FROM information_schema.tables", PRIMARY),
        ("COPY (TABLE over_unlogged) TO STDOUT", PRIMARY),
    ]);
}

#[test]
fn temporary_tables_created_by_functions_are_found() {
    let create = "DO 'BEGIN CREATE TEMP TABLE \"hidden one\" (n int); END'";
    let setup = "CREATE TABLE parent (n int);
        CREATE FUNCTION child() RETURNS int LANGUAGE plpgsql AS
        'BEGIN CREATE TEMP TABLE child () INHERITS (parent); RETURN 1; END'";
    let fixture = Fixture::new("hidden", pinned_reads_on_node_1);
    fixture.cluster.prepare(&fixture.database, setup);
    fixture.cluster.catch_up();
    fixture.expect(&[
        ("SELECT n FROM parent WHERE n = 1", STANDBY),
        (create, PRIMARY),
        ("SELECT n FROM \"hidden one\"", PRIMARY),
        ("SELECT n FROM t", STANDBY),
        ("SELECT child()", PRIMARY),
        // The rows of the temporary child are rows of the parent, for this session.
        ("SELECT n FROM parent WHERE n = 2", PRIMARY),
        ("DROP TABLE \"hidden one\"", PRIMARY),
        ("SELECT n + 1 FROM t", STANDBY),
        ("DISCARD ALL", BOTH),
        ("SELECT n FROM parent WHERE n = 3", STANDBY),
    ]);
}

#[test]
fn temporary_objects_are_recognized_in_any_reference() {
    let fixture = Fixture::new("mentioned", pinned_reads_on_node_1);
    fixture.cluster.prepare(
        &fixture.database,
        "CREATE FUNCTION reads() RETURNS bigint STABLE LANGUAGE plpgsql AS
         'BEGIN RETURN (SELECT count(*) FROM mine); END'",
    );
    fixture.cluster.catch_up();
    fixture.expect(&[
        ("CREATE TEMP TABLE mine (n int)", PRIMARY),
        ("SELECT pg_relation_filepath('mine') IS NULL", PRIMARY),
        ("SELECT row(1)::MINE", PRIMARY),
        ("SELECT reads()", PRIMARY),
        ("CREATE INDEX mine_index ON mine (n)", PRIMARY),
        ("SELECT 'mine_index'::regclass", PRIMARY),
        ("CREATE DOMAIN pg_temp.small AS int", PRIMARY),
        ("SELECT 1::small", PRIMARY),
        ("SELECT n FROM t", STANDBY),
    ]);
}

#[test]
fn rollback_of_create_temp_table_is_tracked() {
    let fixture = Fixture::new("rolled_back", |conf| {
        reads_on_node_1(conf).set("disable_load_balance_on_write", "'off'")
    });
    fixture.expect(&[
        ("BEGIN", &[0]),
        ("CREATE TEMP TABLE gone (n int)", PRIMARY),
        ("SELECT n FROM gone", PRIMARY),
        ("ROLLBACK", &[0]),
        ("CREATE TABLE IF NOT EXISTS gone (n int)", PRIMARY),
        ("SELECT n FROM t", STANDBY),
    ]);
    fixture.cluster.catch_up();
    fixture.expect(&[("SELECT n + 1 FROM gone", STANDBY)]);
}

#[test]
fn ddl_of_one_session_is_known_to_all_workers() {
    let fixture = Fixture::new("ddl", two_workers);
    let since = fixture.log_positions();
    let (mut one, mut two) = (fixture.client(), fixture.client());
    let place = |client: &mut Client, statement: &str| {
        client.query(statement).succeeded();
        fixture.nodes_that_ran(statement, &since)
    };
    one.query("CREATE FUNCTION f() RETURNS int STABLE LANGUAGE sql AS 'SELECT 1'").succeeded();
    one.query("CREATE VIEW v AS SELECT n FROM t").succeeded();
    fixture.cluster.catch_up();
    assert_eq!(place(&mut two, "SELECT f() + 1"), STANDBY);
    assert_eq!(place(&mut two, "SELECT n + 1 FROM v"), STANDBY);
    one.query("BEGIN").succeeded();
    one.query("ALTER FUNCTION f() VOLATILE").succeeded();
    assert_eq!(place(&mut two, "SELECT f() + 2"), STANDBY, "not visible to others before COMMIT");
    one.query("COMMIT").succeeded();
    assert_eq!(place(&mut two, "SELECT f() + 3"), PRIMARY);
    one.query("CREATE OR REPLACE VIEW v AS SELECT f() AS n").succeeded();
    assert_eq!(place(&mut two, "SELECT n + 2 FROM v"), PRIMARY);
    one.query("BEGIN; ALTER FUNCTION f() STABLE; ROLLBACK").succeeded();
    assert_eq!(place(&mut one, "SELECT f() + 4"), PRIMARY);
    one.query("ALTER FUNCTION f() STABLE").succeeded();
    fixture.cluster.catch_up();
    assert_eq!(place(&mut two, "SELECT f() + 5"), STANDBY);
    assert_eq!(place(&mut one, "SELECT f() + 6"), STANDBY);
}

#[test]
fn workers_share_one_schema_cache_despite_relcache_parameters() {
    let fixture = Fixture::new("shared_model", |conf| {
        two_workers(conf)
            .set("enable_shared_relcache", "off")
            .set("relcache_size", "0")
            .set("relcache_query_target", "load_balance_node")
            .set("log_min_messages", "debug1")
    });
    let since = fixture.log_positions();
    for client in &mut [fixture.client(), fixture.client()] {
        client.query("SELECT abs(n) FROM t").succeeded();
    }
    assert_eq!(fixture.nodes_that_ran("SELECT abs(n) FROM t", &since), STANDBY);
    fixture
        .balancer
        .wait_log(&format!("loaded the catalog of database \"{}\" from backend 0", fixture.database));
}

#[test]
fn catalog_lookup_leaves_jit_as_the_client_has_set_it() {
    let fixture = Fixture::new("lookup_jit", reads_on_node_1);
    let mut client = fixture.client();
    client.query("SET jit = on").succeeded();
    for sql in ["SELECT abs(n) FROM t", "BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT sign(n) FROM t"] {
        assert!(client.query(sql).succeeded().messages.iter().all(|message| message.kind != 'N'), "{sql}");
    }
    assert_eq!(client.query_value("SHOW jit"), "on");
}

#[test]
fn locked_catalog_fails_no_statement() {
    let fixture = Fixture::new("slow_catalog", |conf| {
        reads_on_node_1(conf).set("num_init_children", "1").set("sessions_per_child", "4")
    });
    let (mut one, mut two) = (fixture.client(), fixture.client());
    let mut lock = Client::connect(&fixture.cluster.target(0, &fixture.database));
    lock.query("BEGIN; LOCK TABLE pg_policy IN ACCESS EXCLUSIVE MODE").succeeded();
    // If the primary does not answer, the catalog is read on a standby. The standbys learn of the lock from the WAL, but
    // the primary sends that only after some commit has flushed it.
    fixture.cluster.prepare(&fixture.database, "UPDATE t SET n = 1");
    one.simple("SELECT n FROM t").send();
    assert_eq!(two.query_value("SELECT 1"), "1");
    assert_eq!(one.read_until_ready().value().as_deref(), Some("1"));
    let mut reason = || one.query("PGPOOL EXPLAIN ROUTE SELECT n FROM t").column("rule");
    assert_eq!(reason(), ["no_facts"]);
    lock.query("ROLLBACK").succeeded();
    wait::until_true("the model", || reason() == ["read"]);
}
