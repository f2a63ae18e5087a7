//! DDL costs the server few queries of pgbalancer, and still counts at once.

use std::time::Instant;

use super::{one_connection, pin};
use crate::harness::balancer::Conf;
use crate::harness::node_log::LogPosition;
use crate::harness::{Balancer, Client, shared, wait};

/// Returns a new database with these definitions, and a client of pgbalancer.
pub(super) fn start(schema: &str) -> (String, Balancer, Client) {
    let database = shared().database("migrations");
    shared().prepare(&database, schema);
    let balancer = Balancer::start(one_connection(Conf::of(shared())).set("rest_api_enabled", "on"));
    let client = Client::connect(&balancer.target(&database));
    (database, balancer, client)
}

/// Counts the statements with this word, and the executions of prepared statements with it.
fn count_with(word: &str, statements: &[String]) -> usize {
    let names =
        statements.iter().filter(|sql| sql.contains(word)).filter_map(|sql| sql.split_once("; EXECUTE "));
    let executions: Vec<String> =
        names.map(|(_, rest)| format!("EXECUTE {}", rest.split(';').next().unwrap())).collect();
    statements
        .iter()
        .filter(|sql| {
            sql.contains(word) || executions.iter().any(|it| sql.split("; ").any(|part| part == it.as_str()))
        })
        .count()
}

/// Runs the steps ten times, and asserts that only the passing of time causes queries with this word.
#[track_caller]
fn assert_rarely_sent(word: &str, since: LogPosition, database: &str, client: &mut Client, steps: &[&str]) {
    let log = &shared().primary().log;
    let (before, started) = (count_with(word, &log.statements(since, database)), Instant::now());
    (0..10).for_each(|_| client.run(steps));
    let count = (count_with(word, &log.statements(since, database)) - before) as u64;
    // A schema cache is checked each second, and again if that check has met a commit.
    let limit = 4 + 2 * started.elapsed().as_secs();
    assert!(count <= limit, "{count} queries with {word}, more than {limit}");
}

pub(super) fn left_state(client: &mut Client, sql: &str) -> String {
    client.query(&format!("PGPOOL EXPLAIN ROUTE {sql}")).succeeded().column("leaves_state").remove(0)
}

#[test]
fn plain_ddl_without_a_schema_cache_needs_no_query_for_state() {
    let since = shared().primary().log.position();
    let (database, _balancer, mut client) = start("SELECT");
    let steps = [
        "CREATE TYPE mood AS ENUM ('good'); CREATE TABLE t (n int, m mood)",
        "CREATE SEQUENCE s",
        "ALTER SEQUENCE s OWNED BY t.n",
        "ALTER TABLE t ALTER n SET DEFAULT nextval('s')",
        "ALTER TABLE t ADD note text DEFAULT ''::text, ADD at timestamptz DEFAULT now()",
        "BEGIN; CREATE VIEW v AS TABLE t; GRANT SELECT ON v TO PUBLIC; COMMIT",
        "CREATE OR REPLACE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN END'",
        "CREATE TRIGGER f AFTER INSERT ON t EXECUTE FUNCTION f()",
        "DROP TABLE t CASCADE",
        "DROP TYPE mood",
    ];
    assert_rarely_sent("pg_lock_status", since, &database, &mut client, &steps);
}

#[test]
fn writes_after_ddl_without_code_need_no_query_for_state() {
    let since = shared().primary().log.position();
    let (database, _balancer, mut client) = start("CREATE TABLE t (id serial CHECK (id > 0), name varchar)");
    wait::until_true("the model", || left_state(&mut client, "TABLE t").is_empty());
    let steps = [
        "BEGIN",
        "ALTER TABLE t ADD kind text DEFAULT ''",
        "UPDATE t SET kind = lower(name)",
        "ALTER TABLE t ALTER name TYPE varchar(9) USING name::varchar(9), DROP kind",
        "COMMIT",
    ];
    assert_rarely_sent("pg_lock_status", since, &database, &mut client, &steps);
}

#[test]
fn write_after_ddl_with_code_pins_its_session() {
    let (_database, _balancer, mut client) = start(
        "CREATE FUNCTION locks() RETURNS bool LANGUAGE sql AS 'SELECT pg_try_advisory_lock(1)';
        CREATE FUNCTION fires() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM locks(); RETURN NULL; END';
        CREATE TABLE t (ok bool); CREATE TRIGGER fires AFTER INSERT ON t EXECUTE FUNCTION fires();
        ALTER TABLE t DISABLE TRIGGER fires",
    );
    let (insert, plain) = ("INSERT INTO t DEFAULT VALUES", "ALTER TABLE t ADD n int");
    let builtin = "ALTER TABLE t ALTER ok SET DEFAULT pg_try_advisory_lock(1)";
    for (before, ddl, sql) in [
        ("", "ALTER TABLE t ENABLE TRIGGER fires", insert),
        ("", "ALTER TABLE t ALTER ok SET DEFAULT locks()", insert),
        ("", plain, "INSERT INTO t VALUES (locks())"),
        (builtin, plain, insert),
    ] {
        wait::until_true("the model", || left_state(&mut client, "TABLE t").is_empty());
        client.run(&[before, "BEGIN", ddl, sql, "ROLLBACK"]);
        assert_eq!(pin(&mut client), "advisory_lock", "{ddl}");
        client.run(&["SELECT pg_advisory_unlock_all()"]);
    }
}

#[test]
fn fixture_does_not_compare_all_catalogs() {
    let since = shared().primary().log.position();
    let (database, _balancer, mut client) =
        start("CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE whole (n int) PARTITION BY LIST (n)");
    wait::until_true("the model", || left_state(&mut client, "TABLE parent").is_empty());
    let steps = [
        "CREATE TABLE t (id serial PRIMARY KEY, parent int REFERENCES parent ON DELETE CASCADE)",
        "INSERT INTO t DEFAULT VALUES",
        "CREATE INDEX by_parent ON t (parent)",
        "DROP INDEX by_parent",
        "TABLE t",
        "DROP TABLE t",
        "CREATE TABLE part PARTITION OF whole DEFAULT",
        "TABLE whole",
        "DROP TABLE part",
        "CREATE FUNCTION f() RETURNS int LANGUAGE sql AS 'SELECT 1'",
        "SELECT f()",
        "DROP FUNCTION f",
    ];
    assert_rarely_sent("FROM pg_operator", since, &database, &mut client, &steps);
}

#[test]
fn calm_catalog_needs_one_statement_that_finds_other_ddl() {
    let (database, _balancer, mut client) = start(
        "CREATE FUNCTION seeds() RETURNS bool LANGUAGE sql AS 'SELECT setseed(0) IS NULL';
        CREATE FUNCTION later() RETURNS bool LANGUAGE sql AS 'SELECT true';
        CREATE TABLE t (ok bool DEFAULT true); CREATE TABLE log (); CREATE TABLE guarded ();
        ALTER TABLE guarded ENABLE ROW LEVEL SECURITY",
    );
    let log = &shared().primary().log;
    for (ddl, sql) in [
        ("ALTER TABLE t ALTER ok SET DEFAULT seeds()", "INSERT INTO t DEFAULT VALUES"),
        ("CREATE POLICY p ON guarded USING (seeds())", "TABLE guarded"),
        (
            "CREATE OR REPLACE FUNCTION later() RETURNS bool LANGUAGE sql AS 'SELECT seeds()'",
            "SELECT later()",
        ),
    ] {
        wait::until_true("a check of one statement after a write", || {
            client.run(&["INSERT INTO log DEFAULT VALUES"]);
            let since = log.position();
            // A missing name causes a check at once.
            left_state(&mut client, "TABLE missing");
            matches!(&log.statements(since, &database)[..], [only] if only.contains("EXECUTE watch"))
        });
        assert_eq!(left_state(&mut client, sql), "", "{ddl}");
        shared().on_primary(&database, ddl);
        left_state(&mut client, "TABLE missing");
        wait::until_true(ddl, || left_state(&mut client, sql).starts_with("process_state"));
    }
}

#[test]
fn partial_check_finds_all_code_of_a_changed_table() {
    let (database, _balancer, mut client) = start(
        "CREATE FUNCTION seeds() RETURNS bool LANGUAGE sql AS 'SELECT setseed(0) IS NULL';
        CREATE FUNCTION fires() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM seeds(); END';
        CREATE FUNCTION later() RETURNS bool LANGUAGE sql AS 'SELECT true';
        CREATE DOMAIN seeding AS int CHECK (seeds()); CREATE TABLE child (id int);
        CREATE TABLE base (ok bool); CREATE TABLE heir () INHERITS (base); CREATE TABLE top ();
        CREATE TABLE whole (n int) PARTITION BY LIST (n); CREATE TABLE middle PARTITION OF whole DEFAULT PARTITION BY LIST (n);
        CREATE TABLE leaf PARTITION OF middle DEFAULT; CREATE FUNCTION f() RETURNS bool LANGUAGE sql AS 'SELECT true';
        CREATE TRIGGER fires AFTER DELETE ON child EXECUTE FUNCTION fires()",
    );
    let insert = "INSERT INTO t DEFAULT VALUES";
    for (ddl, sql) in [
        ("CREATE TRIGGER fires AFTER INSERT ON t EXECUTE FUNCTION fires()", insert),
        ("ALTER TABLE t ALTER ok SET DEFAULT seeds()", insert),
        ("ALTER TABLE t ADD CHECK (seeds())", insert),
        ("ALTER TABLE t ADD n seeding", insert),
        ("ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON t USING (seeds())", "TABLE t"),
        ("CREATE OR REPLACE VIEW v AS SELECT seeds() AS ok", "TABLE v"),
        ("ALTER TABLE child ADD FOREIGN KEY (id) REFERENCES t ON DELETE CASCADE", "DELETE FROM t"),
        ("ALTER TABLE child INHERIT top", "DELETE FROM top"),
        ("ALTER TABLE base ALTER ok SET DEFAULT seeds()", "INSERT INTO heir DEFAULT VALUES"),
        (
            "CREATE TRIGGER fires AFTER DELETE ON whole FOR EACH ROW EXECUTE FUNCTION fires()",
            "DELETE FROM leaf",
        ),
        ("CREATE OR REPLACE FUNCTION f() RETURNS bool LANGUAGE sql AS 'SELECT seeds()'", "SELECT f()"),
    ] {
        client.run(&[
            "DROP TABLE IF EXISTS t CASCADE; CREATE TABLE t (id int PRIMARY KEY, ok bool)",
            "CREATE OR REPLACE VIEW v AS SELECT true AS ok",
        ]);
        wait::until_true("the model", || left_state(&mut client, sql).is_empty());
        client.run(&[ddl]);
        // Without a schema cache in time, the state is unknown.
        assert_ne!(left_state(&mut client, sql), "", "{ddl}");
    }
    shared().on_primary(&database, "CREATE DOMAIN newer AS int CHECK (seeds())");
    client.run(&["ALTER TABLE t ADD n newer"]);
    assert_ne!(left_state(&mut client, insert), "", "a type that the model lacks");
    shared().on_primary(&database, "CREATE DOMAIN newest AS int CHECK (seeds())");
    client.run(&["CREATE FUNCTION takes(newest) RETURNS bool LANGUAGE sql AS 'SELECT true'"]);
    assert_ne!(left_state(&mut client, "SELECT takes(1)"), "", "the same for a function");
    wait::until_true("the model", || left_state(&mut client, "SELECT later()").is_empty());
    shared().on_primary(
        &database,
        "CREATE OR REPLACE FUNCTION later() RETURNS bool LANGUAGE sql AS 'SELECT seeds()'",
    );
    wait::until_true("a regular check between partial ones", || {
        client.run(&["ALTER TABLE t ALTER ok DROP DEFAULT", "TABLE t"]);
        left_state(&mut client, "SELECT later()").starts_with("process_state")
    });
}

#[test]
fn ddl_for_named_tables_compares_no_catalog() {
    let since = shared().primary().log.position();
    let (database, _balancer, mut client) =
        start("CREATE FUNCTION f() RETURNS bool LANGUAGE sql AS 'SELECT true'; CREATE TABLE t (ok bool)");
    wait::until_true("the model", || left_state(&mut client, "TABLE t").is_empty());
    let add_code = "ALTER TABLE t ALTER ok SET DEFAULT f()";
    let steps = [add_code, "TABLE t", "BEGIN", "CREATE INDEX ON t (ok)", add_code, "COMMIT", "TABLE t"];
    let comparison = format!("SELECT indrelid, sum(xmin::text::int8 + {}) FROM pg_index", 1u64 << 40);
    assert_rarely_sent(&comparison, since, &database, &mut client, &steps);

    // DROP INDEX does not name its table.
    wait::until_true("a comparison", || {
        let since = shared().primary().log.position();
        client.run(&["CREATE INDEX i ON t (ok)", add_code, "DROP INDEX i", "TABLE t"]);
        count_with(&comparison, &shared().primary().log.statements(since, &database)) > 0
    });
}

#[test]
fn ddl_for_named_tables_counts_for_relations_of_other_connections() {
    let (database, _balancer, mut client) = start(
        r#"CREATE FUNCTION seeds() RETURNS bool LANGUAGE sql AS 'SELECT setseed(0) IS NULL';
        CREATE SCHEMA first; CREATE TABLE hidden (ok bool); CREATE TABLE replaced (ok bool);
        CREATE TABLE parent (ok bool) PARTITION BY LIST (ok); CREATE TABLE late (ok bool);
        CREATE FUNCTION fires() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM setseed(0); RETURN NEW; END';
        CREATE TABLE early PARTITION OF parent FOR VALUES IN (true);
        CREATE TABLE "a""b\,'$1}" (ok bool); CREATE TABLE guarded (); ALTER TABLE guarded ENABLE ROW LEVEL SECURITY"#,
    );
    client.run(&["SET search_path = first, public"]);
    let with_default = |table: &str| {
        (
            format!("ALTER TABLE {table} ALTER ok SET DEFAULT seeds()"),
            format!("INSERT INTO {table} DEFAULT VALUES"),
        )
    };
    let trigger = "CREATE TRIGGER t AFTER INSERT ON parent FOR EACH ROW EXECUTE FUNCTION fires()";
    let policy = "CREATE POLICY p ON guarded USING ((TABLE v))";
    for (direct, (ddl, sql)) in [
        ("CREATE TABLE first.hidden (ok bool)", with_default("hidden")),
        ("ALTER TABLE replaced RENAME TO former; CREATE TABLE replaced (ok bool)", with_default("replaced")),
        (r#"CREATE TABLE first."a""b\,'$1}" (ok bool)"#, with_default(r#""a""b\,'$1}""#)),
        ("ALTER TABLE parent ATTACH PARTITION late DEFAULT", (trigger.to_owned(), with_default("late").1)),
        ("CREATE VIEW v AS SELECT seeds()", (policy.to_owned(), "TABLE guarded".to_owned())),
    ] {
        wait::until_true("the model", || left_state(&mut client, &sql).is_empty());
        shared().on_primary(&database, direct);
        // Only a statement with a named table waits for the check, and the cache does not know the new partition before that.
        client.run(&[&ddl, "TABLE parent"]);
        assert_ne!(left_state(&mut client, &sql), "", "{ddl}");
    }
}
