//! Loading waits for no table lock, needs no connection of the pool, and is done once for all.

use super::{Application, NEEDS_PRIMARY, PRIMARY, STANDBY, one_connection, pin};
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, ConnectTarget, crashes, databases, grown_schema, shared, wait};

const MIGRATION: &str = "BEGIN; ALTER TABLE tenant_1.orders ADD note text";

/// The lock outlasts all statements, so a statement that waits for it fails the test.
#[test]
fn exclusive_lock_of_one_tenant_delays_no_other() {
    let application = Application::start(shared(), "", Conf::with_fixed_read_node);
    let mut migration = application.direct();
    migration.run(&[
        MIGRATION,
        "SET search_path = tenant_1",
        "LOCK customers, items, audit_log, open_orders",
    ]);
    let mut client = application.client();
    client.run(&["SET search_path = tenant_2, public"]);
    for _ in 0..2 {
        client.run(&["TABLE open_orders", "SELECT turnover()", "INSERT INTO customers VALUES (3)"]);
        client.run(&["INSERT INTO orders VALUES (3, 3)", "DELETE FROM customers WHERE id = 3"]);
        application.wait_for_standby(&mut client, "open_orders");
        client.run(&["ALTER TABLE orders ADD IF NOT EXISTS note text"]);
    }
}

#[test]
fn migration_pins_no_reader_with_a_statement_timeout() {
    let application = Application::start(shared(), "", one_connection);
    let mut migration = application.direct();
    migration.run(&[MIGRATION]);
    for client in &mut [application.client(), application.client()] {
        client.run(&["SET search_path = tenant_2", "SET statement_timeout = '3s'", "TABLE open_orders"]);
        assert_eq!(pin(client), "");
    }
}

#[test]
fn union_of_300_tables_needs_few_catalog_queries() {
    let each = |sql: &str| (0..300).map(|n| sql.replace('#', &n.to_string())).collect::<Vec<_>>();
    let application =
        Application::start(shared(), &each("CREATE TABLE part_# AS SELECT 1 AS n").join(";"), |conf| conf);
    let log = &shared().primary().log;
    let since = log.position();
    let sql = format!("SELECT sum(n) FROM ({}) AS parts", each("SELECT n FROM part_#").join(" UNION ALL "));
    assert_eq!(application.client().query_value(&sql), "300");
    let statements = log.statements(since, &application.database).len();
    assert!(statements < 100, "{statements} statements");
}

#[test]
fn first_schema_cache_takes_three_round_trips() {
    let application = Application::start(shared(), "", one_connection);
    let log = &shared().primary().log;
    let since = log.position();
    application.client().run(&["TABLE tenant_1.open_orders"]);
    let round_trips = wait::until("the end of the first check", wait::LIMIT, || {
        let statements = log.statements_of(since, &application.database, "pgbalancer catalog");
        statements.iter().position(|sql| sql.ends_with("COMMIT")).map(|index| index + 1)
    });
    assert_eq!(round_trips, 3);
}

/// Returns the rows that the primary reads for pgbalancer and its clients, from its start to its end.
fn rows_read(database: &str, work: impl FnOnce(&ConnectTarget)) -> u64 {
    let count = || {
        // A server process reports its numbers at the latest when it ends.
        let sessions = format!("SELECT count(*) FROM pg_stat_activity WHERE datname = '{database}'");
        wait::until_true("the end of all sessions", || shared().on_primary("postgres", &sessions) == "0");
        let sql = format!("SELECT tup_returned FROM pg_stat_database WHERE datname = '{database}'");
        shared().on_primary("postgres", &sql).parse::<u64>().unwrap()
    };
    let before = count();
    work(&Balancer::start(one_connection(Conf::of(shared()))).target(database));
    count() - before
}

/// Returns the rows of the large catalogs: about those that one load reads.
fn catalog_rows(database: &str) -> u64 {
    let counts =
        ["class", "attribute", "proc", "type", "depend"].map(|it| format!("(SELECT count(*) FROM pg_{it})"));
    shared().on_primary(database, &format!("SELECT {}", counts.join(" + "))).parse().unwrap()
}

#[test]
fn first_reads_of_all_tenants_share_one_load() {
    const TENANTS: usize = 40;
    let database = grown_schema::create(shared(), "first_reads", TENANTS);
    let rows = rows_read(&database, |target| {
        let mut clients = [(); TENANTS].map(|()| Client::connect(target));
        for (number, client) in (1..).zip(&mut clients) {
            client.simple(&format!("SELECT id FROM tenant_{number}.orders")).send();
        }
        for client in &mut clients {
            assert_eq!(client.read_until_ready().succeeded().rows().len(), 2);
        }
    });
    let catalog = catalog_rows(&database);
    assert!(rows < 10 * catalog, "{rows} rows were read; the catalog has {catalog}");
}

#[test]
fn migrations_do_not_read_the_catalog_after_each_step() {
    const STEPS: u64 = 60;
    let database = grown_schema::create(shared(), "migrations", 10);
    let rows = rows_read(&database, |target| {
        let mut client = Client::connect(target);
        for step in 0..STEPS {
            let create = format!("CREATE TABLE step_{step} (n int)");
            let insert = format!("INSERT INTO step_{step} VALUES (1)");
            client.run(&["BEGIN", &create, &insert, "COMMIT", "SELECT count(*) FROM tenant_1.orders"]);
        }
    });
    let catalog = catalog_rows(&database);
    assert!(rows < STEPS * catalog / 2, "{rows} rows were read; the catalog has {catalog}");
}

#[test]
fn code_that_is_too_long_to_read_runs_on_the_primary() {
    let more = "DO $$ BEGIN
        EXECUTE format('CREATE FUNCTION long_source() RETURNS int STABLE LANGUAGE sql AS %L', 'SELECT 1' || repeat(' ', 300000));
        EXECUTE format('CREATE VIEW long_tree AS SELECT length(%L) AS n', repeat('x', 1200000));
        EXECUTE format('CREATE FUNCTION long_path() RETURNS int STABLE LANGUAGE sql SET search_path = %s AS ''SELECT 1''',
            (SELECT string_agg('s' || md5(n::text), ',') FROM generate_series(1, 200) n));
        END $$;
        CREATE VIEW calls_long_source AS SELECT long_source()";
    let application = Application::start(shared(), more, |conf| conf);
    for from in ["long_source()", "long_tree", "long_path()", "calls_long_source"] {
        let mut client = application.client();
        application.wait_for_standby(&mut client, "countries");
        assert_eq!(application.node_of(&mut client, from), PRIMARY, "{from}");
        assert_eq!(pin(&mut client), "", "{from}");
    }
}

/// A source that cannot be converted to UTF-8 makes each check fail that reads it.
#[test]
fn code_of_temporary_objects_is_not_read() {
    let database = format!("temporary_code_{}", std::process::id());
    let create = format!("CREATE DATABASE {database} TEMPLATE template0 ENCODING 'WIN1252' LOCALE 'C'");
    Client::connect(&shared().target(PRIMARY, "postgres")).run(&[&create]);
    databases::drop_at_end(shared().target(PRIMARY, &database));
    let mut owner = Client::connect(&shared().target(PRIMARY, &database));
    owner.run(&[
        "CREATE TABLE items ()",
        "DO $$ BEGIN
         EXECUTE format('CREATE FUNCTION pg_temp.f() RETURNS int LANGUAGE sql AS %L', 'SELECT 1 -- ' || chr(129));
         EXECUTE format('CREATE TEMP VIEW v AS SELECT 1 FROM items AS %I', chr(129));
         END $$",
    ]);
    shared().catch_up();
    let balancer = Balancer::start(Conf::of(shared()).without_node(2).set("backend_weight0", "0"));
    let application = Application { cluster: shared(), database, balancer };
    application.wait_for_standby(&mut application.client(), "items");
}

#[test]
fn schema_cache_is_loaded_while_the_pool_is_full() {
    let application = Application::start(shared(), "", |conf| {
        conf.with_fixed_read_node().set("num_init_children", "1").set("default_pool_size", "1")
    });
    let (mut holder, mut reader) = (application.client(), application.client());
    holder.run(&["CREATE VIEW added AS TABLE countries", "BEGIN", "LOCK counters IN SHARE MODE"]);
    shared().catch_up();
    assert_eq!(application.node_of(&mut reader, "added, tenant_1.open_orders"), STANDBY);
}

#[test]
fn schema_cache_is_loaded_if_the_check_user_cannot_connect() {
    let more =
        "REVOKE CONNECT ON DATABASE :database FROM PUBLIC; GRANT CONNECT ON DATABASE :database TO alice;
        GRANT CREATE ON SCHEMA public TO alice";
    let application = Application::start(shared(), more, |conf| conf.set("sr_check_user", "'bob'"));
    let mut client = application.client_as("alice");
    application.wait_for_standby(&mut client, "tenant_1.open_orders");
    client.run(&["CREATE VIEW probe AS SELECT 1::bigint AS n"]);
    application.wait_for_standby(&mut client, "probe");
    client.run(&[&format!("CREATE OR REPLACE VIEW probe AS {NEEDS_PRIMARY}")]);
    application.wait_for_standby(&mut client, "countries");
    assert_eq!(application.node_of(&mut client, "probe"), PRIMARY);
}

#[test]
fn loaded_database_can_be_copied_and_dropped() {
    let application = Application::start(shared(), "", |conf| conf);
    let mut client = application.client();
    application.wait_for_standby(&mut client, "countries");
    client.terminate();
    let mut owner = Client::connect(&application.balancer.target("postgres"));
    for sql in ["CREATE DATABASE #_copy TEMPLATE #", "DROP DATABASE #_copy", "DROP DATABASE #"] {
        owner.run(&[&sql.replace('#', &application.database)]);
    }
}

#[test]
fn schema_cache_is_loaded_if_the_roles_are_hidden() {
    let more = "REVOKE SELECT ON pg_roles, pg_auth_members, pg_database FROM PUBLIC";
    let application = Application::start(shared(), more, |conf| conf.set("sr_check_user", "'bob'"));
    let mut client = application.client_as("alice");
    client.run(&["SET search_path = tenant_1"]);
    application.wait_for_standby(&mut client, "open_orders");
}

#[test]
fn ddl_counts_across_a_crash_of_the_catalog_process() {
    let application = Application::start(shared(), "CREATE VIEW probe AS SELECT 1::bigint AS n", |conf| conf);
    let mut client = application.client();
    application.wait_for_standby(&mut client, "probe");
    let process = application.balancer.child_titled("catalog process").unwrap();
    crashes::kill(process);
    client.run(&[&format!("CREATE OR REPLACE VIEW probe AS {NEEDS_PRIMARY}"), "CREATE TABLE added ()"]);
    assert_eq!(application.node_of(&mut client, "probe"), PRIMARY);
    application.wait_for_standby(&mut client, "added");
    assert_eq!(application.node_of(&mut client, "probe"), PRIMARY);
}
