//! A read sees each write that reaches its tables in any way, and other writes do not keep it from a standby.

use super::{Application, PRIMARY, TENANTS};
use crate::cases::query_cache::is_cached;
use crate::harness::{Client, grown_schema, server_version, shared, wait};

/// A write, and a read by `alice` that has another result after it.
const RELATED: &[(&str, &str)] = &[
    // Policies.
    ("DELETE FROM members", "SELECT count(*) FROM documents"),
    ("DELETE FROM members", "SELECT count(*) FROM notes"),
    ("CALL join_team(2, 'alice')", "SELECT count(*) FROM documents"),
    // Functions.
    ("DELETE FROM members", "SELECT sum(t.member_count) FROM teams t"),
    ("DELETE FROM members", "SELECT sum((t).member_count) FROM teams t"),
    ("DELETE FROM members", "SELECT sum(size) FROM team_sizes"),
    ("DELETE FROM tenant_2.items", "SELECT tenant_2.turnover()"),
    // Cascades.
    ("TRUNCATE products CASCADE", "SELECT count(*) FROM prices"),
    ("TRUNCATE teams CASCADE", "SELECT count(*) FROM members"),
    ("TRUNCATE tenant_1.customers CASCADE", "SELECT count(*) FROM tenant_1.items"),
    ("UPDATE teams SET id = id + 10", "SELECT sum(team) FROM members"),
    ("DELETE FROM tenant_1.customers", "SELECT count(*) FROM tenant_1.items"),
    ("DELETE FROM tenant_1.customers", "SELECT count(*) FROM tenant_1.audit_log"),
    ("INSERT INTO teams VALUES (1) ON CONFLICT (id) DO UPDATE SET id = 9", "SELECT sum(team) FROM members"),
    ("MERGE INTO teams USING counters ON id = n WHEN MATCHED THEN DELETE", "SELECT count(*) FROM members"),
    ("WITH gone AS (DELETE FROM teams) SELECT 1", "SELECT count(*) FROM members"),
    // Views, rules and defaults.
    ("UPDATE tenant_1.orders SET state = 'sent'", "SELECT count(*) FROM tenant_1.open_orders"),
    ("INSERT INTO tenant_1.open_orders VALUES (3, 1)", "SELECT count(*) FROM tenant_1.audit_log"),
    ("REFRESH MATERIALIZED VIEW revenue", "TABLE revenue"),
    ("DELETE FROM card_payments", "SELECT count(*) FROM refunds"),
    ("INSERT INTO payments (total) VALUES (1)", "TABLE counters"),
    // Partitions and children. An UPDATE that moves a row fires the triggers of an INSERT.
    ("INSERT INTO visits VALUES (2025, 2)", "SELECT count(*) FROM visits_new_rest"),
    ("INSERT INTO visits_new_rest VALUES (2025, 2)", "SELECT count(*) FROM visits"),
    ("INSERT INTO visits VALUES (2025, 1)", "TABLE counters"),
    ("UPDATE visits SET year = 2025", "TABLE counters"),
    ("TRUNCATE visits", "SELECT count(*) FROM visits_old"),
    ("INSERT INTO card_payments VALUES (3, 5)", "SELECT count(*) FROM payments"),
    ("UPDATE payments SET total = 0", "SELECT total FROM card_payments"),
];

/// Returns the cases of `RELATED` with a stale read. `keep_old_rows` runs before each write.
fn stale_reads(
    application: &Application,
    mut keep_old_rows: impl FnMut(&mut Client),
) -> Vec<(&'static str, &'static str)> {
    let (mut writer, mut reader) = (application.client(), application.client_as("alice"));
    let mut direct =
        Client::connect(&application.cluster.target(PRIMARY, &application.database).with_user("alice"));
    let is_stale = |(write, read): &(&str, &str)| {
        writer.run(&[&grown_schema::rows(TENANTS)]);
        keep_old_rows(&mut reader);
        let old = reader.query_value(read);
        writer.run(&[write]);
        let new = direct.query_value(read);
        assert_ne!(old, new, "{write}; {read}");
        reader.query_value(read) != new
    };
    let can_run =
        |(write, _): &(&str, &str)| !write.starts_with("MERGE") || server_version::has_or_skips(15, "MERGE");
    RELATED.iter().copied().filter(can_run).filter(is_stale).collect()
}

#[test]
fn cached_result_ends_with_each_related_write() {
    let application = Application::start(shared(), "", |conf| {
        super::one_connection(conf).set("memory_cache_enabled", "on")
    });
    let stale = stale_reads(&application, |reader| {
        wait::until_true("a cached result", || is_cached(reader, "SELECT code FROM countries"));
    });
    assert!(stale.is_empty(), "{stale:#?}");
}

const TWINS: &str = r#"CREATE TABLE tenant_1.twin (n int); CREATE TABLE tenant_2.twin (n int); CREATE TABLE late (n int);
    CREATE FUNCTION add() RETURNS int LANGUAGE plpgsql AS 'BEGIN INSERT INTO twin VALUES (1); RETURN 1; END';
    CREATE FUNCTION escaped() RETURNS void LANGUAGE sql AS 'INSERT INTO tenant_2.U&"\0074win" VALUES (1)';
    CREATE FUNCTION add_second() RETURNS int LANGUAGE sql AS 'INSERT INTO tenant_2.twin VALUES (1) RETURNING 1';
    CREATE TABLE with_default (n int DEFAULT add_second());
    CREATE FUNCTION evaluate(code text) RETURNS void STABLE LANGUAGE plpgsql AS $$BEGIN EXECUTE 'SELECT ' || code; END$$;
    CREATE FUNCTION on_late() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM public.add(); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER late AFTER INSERT ON late INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION on_late()"#;

/// Checks that statements, which are separated by semicolons, end a cached read of `tenant_2.twin`.
fn assert_writes_twin(application: &Application, writer: &mut Client, statements: &str) {
    let (mut reader, read) = (application.client_as("alice"), "SELECT count(*) FROM tenant_2.twin");
    wait::until_true("a cached result", || is_cached(&mut reader, read));
    let old = reader.query_value(read);
    writer.run(&statements.split(';').collect::<Vec<_>>());
    assert_ne!(reader.query_value(read), old, "{statements}");
}

#[test]
fn write_counts_for_the_table_that_the_server_finds() {
    let application = Application::start(shared(), TWINS, |conf| conf.set("memory_cache_enabled", "on"));
    for statements in [
        "BEGIN; INSERT INTO late VALUES (1); SET LOCAL search_path = tenant_2; COMMIT",
        "BEGIN; DECLARE c CURSOR FOR SELECT add(); SET LOCAL search_path = tenant_2; FETCH c; COMMIT",
        "SET search_path = tenant_2, pg_temp; CREATE TEMP TABLE twin (n int); INSERT INTO twin VALUES (1)",
        "SET search_path = tenant_2; BEGIN; SELECT set_config('search_path', 'tenant_1', true) WHERE false; INSERT INTO twin VALUES (1); COMMIT",
        "SELECT escaped()",
        "CREATE TEMP TABLE x (n int DEFAULT add_second()); INSERT INTO x DEFAULT VALUES",
        "CREATE TEMP TABLE x (LIKE with_default INCLUDING ALL); INSERT INTO x DEFAULT VALUES",
        "CREATE TEMP VIEW x AS SELECT add_second(); TABLE x",
        "PREPARE p(int) AS SELECT $1; EXECUTE p(add_second())",
        "BEGIN; SELECT evaluate($$set_config('search_path', 'tenant_2', true)$$); INSERT INTO twin VALUES (1); COMMIT",
    ] {
        let mut writer = application.client();
        writer.run(&["SET search_path = tenant_1, public"]);
        assert_writes_twin(&application, &mut writer, statements);
    }
    let mut writer = application.client();
    writer.run(&["CREATE TEMP VIEW twin AS TABLE tenant_2.twin"]);
    assert_writes_twin(&application, &mut writer, "SELECT add()");
}

#[test]
fn new_session_gets_no_connection_with_a_former_default_path() {
    let application = Application::start(shared(), TWINS, |conf| {
        conf.set("login_cache_ttl", "1").set("num_init_children", "1")
    });
    let mut old = [(); 3].map(|()| application.client());
    old.iter_mut().for_each(|client| client.run(&["BEGIN", "DELETE FROM late"]));
    application
        .direct()
        .run(&[&format!("ALTER DATABASE {} SET search_path = tenant_2", application.database)]);
    wait::hold(std::time::Duration::from_millis(1100));
    let mut new = application.client();
    old.iter_mut().for_each(|client| client.run(&["COMMIT"]));
    new.run(&["INSERT INTO twin VALUES (1)"]);
}

mod hosts {
    use super::*;
    use crate::harness::Cluster;
    use crate::harness::replay::Replay;

    /// A write, and a relation that it does not change.
    const UNRELATED: &[(&str, &str)] = &[
        ("INSERT INTO documents VALUES (3, 1)", "countries"),
        ("INSERT INTO visits VALUES (2025, 2)", "countries"),
        ("INSERT INTO visits_old VALUES (2001, 2)", "countries"),
        ("INSERT INTO tenant_1.customers VALUES (3, 'a@b')", "tenant_1.orders"),
        ("INSERT INTO tenant_1.orders VALUES (3, 1)", "tenant_2.open_orders, tenant_2.audit_log"),
        ("INSERT INTO items VALUES (1, 1)", "countries"),
        ("INSERT INTO items VALUES (1, 1)", "items"),
        ("DELETE FROM customers", "items, turnover()"),
        ("CALL join_team(2, 'alice')", "countries"),
        ("UPDATE payments SET total = 1", "documents, team_sizes"),
    ];

    #[test]
    fn write_follows_a_new_default_of_search_path() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let set_default = |schema| {
            for node in 0..2 {
                cluster.on_node(
                    node,
                    "postgres",
                    &format!("ALTER SYSTEM SET search_path = public, {schema}"),
                );
                cluster.on_node(node, "postgres", "SELECT pg_reload_conf()");
            }
        };
        set_default("tenant_1");
        let application = Application::start(&cluster, TWINS, |conf| conf.set("memory_cache_enabled", "on"));
        let mut writer = application.client();
        writer.run(&["INSERT INTO twin VALUES (1)"]);
        set_default("tenant_2");
        wait::hold(std::time::Duration::from_millis(2500));
        assert_writes_twin(&application, &mut writer, "INSERT INTO twin VALUES (1)");
    }

    #[test]
    fn lagging_standby_serves_no_read_after_a_related_write() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let application = Application::start(&cluster, "", |conf| conf);
        let mut replay = Replay::of(&cluster);
        let stale = stale_reads(&application, |reader| {
            replay.catch_up();
            application.wait_for_standby(reader, "countries");
            replay.pause();
        });
        assert!(stale.is_empty(), "{stale:#?}");
    }

    /// Runs each DDL and then its write, which removes the rows of `child`, while the standby lacks that write.
    pub(super) fn assert_cascades_are_seen(version: Option<u32>, cases: &[(&str, &str, &str)]) {
        let cluster = Cluster::private_with_standbys(version, 1);
        let application = Application::start(&cluster, "", |conf| conf);
        let (mut client, mut reader) = (application.client(), application.client());
        let mut replay = Replay::of(&cluster);
        let is_stale = |(key, ddl, write): &&(&str, &str, &str)| {
            client.run(&[&format!(
                "DROP TABLE IF EXISTS rest, child, parent; CREATE TABLE parent (n int PRIMARY KEY) PARTITION BY LIST (n);
                 CREATE TABLE first PARTITION OF parent FOR VALUES IN (1); INSERT INTO parent VALUES (1);
                 CREATE TABLE child (n int CONSTRAINT k REFERENCES parent {key}) PARTITION BY LIST (n);
                 CREATE TABLE rest PARTITION OF child DEFAULT; INSERT INTO child VALUES (1)"
            )]);
            // The effects of the write are known from before the DDL. No statement names the child in between, because that
            // would wait for a check of the catalog.
            client.run(&[&format!("PGPOOL EXPLAIN ROUTE {write}"), ddl]);
            replay.catch_up();
            application.wait_for_standby(&mut reader, "parent");
            replay.pause();
            client.run(&[write]);
            let read = "SELECT count(n) FROM rest";
            assert_eq!(application.direct().query_value(read), "0", "{write}");
            reader.query_value(read) != "0"
        };
        let stale: Vec<_> = cases.iter().filter(is_stale).collect();
        assert!(stale.is_empty(), "{stale:#?}");
    }

    #[test]
    fn write_follows_a_foreign_key_with_or_without_triggers() {
        let index = "CREATE INDEX ON child (n)";
        assert_cascades_are_seen(
            None,
            &[
                (
                    "",
                    "ALTER TABLE parent DISABLE TRIGGER ALL; ALTER TABLE first DISABLE TRIGGER ALL",
                    "TRUNCATE parent CASCADE",
                ),
                ("ON DELETE SET NULL", index, "DELETE FROM first"),
                ("ON DELETE CASCADE", "ALTER TABLE child DETACH PARTITION rest", "DELETE FROM first"),
                (
                    "",
                    "ALTER TABLE child DROP CONSTRAINT k, ADD FOREIGN KEY (n) REFERENCES parent ON DELETE CASCADE",
                    "DELETE FROM first",
                ),
            ],
        );
    }

    #[test]
    fn lagging_standby_serves_reads_after_unrelated_writes() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let application = Application::start(&cluster, "", |conf| conf);
        let (mut writer, mut reader) = (application.client(), application.client());
        writer.run(&["SET search_path = tenant_1, public"]);
        reader.run(&["SET search_path = tenant_2, public"]);
        let mut replay = Replay::of(&cluster);
        let is_on_primary = |(write, from): &&(&str, &str)| {
            replay.catch_up();
            application.wait_for_standby(&mut writer, "countries");
            application.wait_for_standby(&mut reader, from);
            replay.pause();
            writer.run(&[write]);
            application.node_of(&mut reader, from) == PRIMARY
        };
        let on_primary: Vec<_> = UNRELATED.iter().filter(is_on_primary).collect();
        assert!(on_primary.is_empty(), "{on_primary:#?}");
    }
}

mod interop {
    #[test]
    fn write_follows_a_foreign_key_that_was_not_enforced() {
        super::hosts::assert_cascades_are_seen(
            Some(18),
            &[
                ("NOT ENFORCED", "CREATE INDEX ON child (n)", "TRUNCATE parent CASCADE"),
                (
                    "ON DELETE CASCADE NOT ENFORCED",
                    "ALTER TABLE child ALTER CONSTRAINT k ENFORCED",
                    "DELETE FROM parent",
                ),
            ],
        );
    }
}
