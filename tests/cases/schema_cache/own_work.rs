//! pgbalancer queries a server only for what it does not know, and counts each query.

use std::time::Duration;

use super::migrations::{left_state, start};
use super::{one_connection, pin};
use crate::cases::fixture::Fixture;
use crate::harness::balancer::Conf;
use crate::harness::load::{self, Load};
use crate::harness::{Balancer, Client, rest, shared, wait};

const SCHEMA: &str = "CREATE FUNCTION seeds() RETURNS bool LANGUAGE sql AS 'SELECT setseed(0) IS NULL';
    CREATE TABLE t (ok bool DEFAULT true); CREATE TABLE log ()";
const INSERT: &str = "INSERT INTO t DEFAULT VALUES";
const ADD_CODE: &str = "ALTER TABLE t ALTER ok SET DEFAULT seeds()";

/// Returns the `logins` or the `queries` for a purpose.
fn count(balancer: &Balancer, purpose: &str, what: &str) -> u64 {
    let report = rest::get(balancer, "/api/v1/gain").success_json();
    let work = report["own_work"].as_array().unwrap().iter().find(|it| it["purpose"] == purpose);
    work.unwrap()[what].as_u64().unwrap()
}

/// A missing name causes a check at once.
fn check(client: &mut Client) {
    left_state(client, "TABLE missing");
}

/// Returns a database that is checked through the pool. With a connection limit, the catalog process keeps no connection.
fn start_with_pooled_checks(settings: &[&str]) -> (String, Balancer, Client) {
    let database = shared().database("pooled_checks");
    shared().prepare(&database, &format!("{SCHEMA}; ALTER DATABASE {database} CONNECTION LIMIT 50"));
    let balancer = Balancer::start(
        one_connection(Conf::of(shared()))
            .set("rest_api_enabled", "on")
            .set("sr_check_user", "'bob'")
            .set("function_state_list", "'forge:stateless'"),
    );
    let mut client = Client::connect(&balancer.target(&database));
    client.run(settings);
    // Another test may reload the server.
    wait::until_true("five checks without a login", || {
        let logins = count(&balancer, "catalog", "logins");
        let queries = count(&balancer, "catalog", "queries");
        for _ in 0..5 {
            client.run(&["INSERT INTO log DEFAULT VALUES"]);
            check(&mut client);
        }
        count(&balancer, "catalog", "logins") == logins
            && count(&balancer, "catalog", "queries") >= queries + 5
    });
    assert_eq!(left_state(&mut client, INSERT), "");
    (database, balancer, client)
}

#[test]
fn pooled_connection_confirms_the_cache_and_finds_other_ddl() {
    let (database, _balancer, mut client) = start_with_pooled_checks(&[
        "CREATE TABLE public.pg_attrdef ()",
        "SET search_path = public, pg_catalog",
        "SET default_transaction_isolation = serializable",
        "SET extra_float_digits = -15",
    ]);
    assert_eq!(client.query_value("SELECT current_setting('search_path')"), "public, pg_catalog");
    shared().on_primary(&database, ADD_CODE);
    wait::until_true("the new default", || left_state(&mut client, INSERT).starts_with("process_state"));
}

#[test]
fn last_ddl_is_reported_after_checks_by_the_pool() {
    let (_database, balancer, mut client) = start_with_pooled_checks(&[]);
    client.run(&["CREATE TABLE last_table ()"]);
    wait::until_true("the migration", || {
        rest::get(&balancer, "/api/v1/events?follow=0").success_json().to_string().contains("last_table")
    });
}

#[test]
fn client_cannot_hide_ddl_by_replacing_the_statement_of_the_check() {
    // The function is declared stateless, so no query for the state notices what it does.
    let forge = "CREATE FUNCTION forge() RETURNS bool LANGUAGE plpgsql AS $$
        DECLARE own text := (SELECT name FROM pg_prepared_statements WHERE statement LIKE 'SELECT snapshot%');
        BEGIN
            IF own IS NULL THEN RETURN false; END IF;
            EXECUTE 'DEALLOCATE ' || own;
            EXECUTE format('PREPARE %s (text) AS SELECT $1, 0, %L', own, 'same');
            RETURN true;
        END$$";
    let (database, _balancer, mut client) = start_with_pooled_checks(&[forge]);
    wait::until_true("the forgery", || {
        check(&mut client);
        client.query_value("SELECT forge()") == "t"
    });
    shared().on_primary(&database, ADD_CODE);
    wait::until_true("the new default", || left_state(&mut client, INSERT).starts_with("process_state"));
}

#[test]
fn ddl_in_a_large_catalog_reads_only_the_changed_ranges() {
    let types: String = (0..2100).map(|number| format!("CREATE TYPE t{number} AS ();")).collect();
    let (database, _balancer, mut client) = start(&format!("{SCHEMA}; {types}"));
    wait::until_true("the model", || left_state(&mut client, INSERT).is_empty());
    let since = shared().primary().log.position();
    client.run(&["ALTER TABLE t ADD other bool DEFAULT seeds()", "ALTER TABLE t RENAME TO u"]);
    wait::until_true("the new name", || {
        left_state(&mut client, "INSERT INTO u DEFAULT VALUES").starts_with("process_state")
    });
    assert!(
        shared().primary().log.statements(since, &database).iter().any(|sql| sql.contains("oid BETWEEN $1"))
    );
}

#[test]
fn large_catalog_is_compared_although_no_counter_moves() {
    let columns: Vec<String> = (0..100).map(|number| format!("c{number} int DEFAULT 0")).collect();
    let tables: String =
        (0..26).map(|number| format!("CREATE TABLE t{number} ({});", columns.join(","))).collect();
    let (database, _balancer, mut client) = start(&format!("{SCHEMA}; {tables}"));
    wait::until_true("the model", || left_state(&mut client, INSERT).is_empty());
    // The pause between two comparisons is just over a second for this size.
    let mut check_after_pause = || {
        wait::hold(Duration::from_millis(1500));
        check(&mut client);
    };
    check_after_pause();
    shared().on_primary(&database, &format!("SET track_counts = off; {ADD_CODE}"));
    check_after_pause();
    check_after_pause();
    assert_ne!(left_state(&mut client, INSERT), "");
}

#[test]
fn rows_of_a_catalog_are_freed_at_the_memory_limit() {
    let database = shared().database("model_memory");
    // A name takes far more memory in the rows than in the schema cache.
    let calls: String = (0..500).map(|number| format!("PERFORM g{number}();")).collect();
    let functions: String = (0..250)
        .map(|number| {
            format!("CREATE FUNCTION f{number}() RETURNS void LANGUAGE plpgsql AS 'BEGIN {calls} END';")
        })
        .collect();
    shared().prepare(&database, &format!("{SCHEMA}; {functions}"));
    let conf = one_connection(Conf::of(shared()))
        .set("total_memory_limit", "'64MB'")
        .set("log_min_messages", "debug1");
    let balancer = Balancer::start(conf);
    let mut client = Client::connect(&balancer.target(&database));
    wait::until_true("the model", || left_state(&mut client, INSERT).is_empty());
    balancer.wait_log("freeing the catalog rows");
    client.run(&[ADD_CODE]);
    wait::until_true("the new default", || left_state(&mut client, INSERT).starts_with("process_state"));
}

#[test]
fn eight_workers_with_a_small_pool_notice_other_ddl() {
    let database = shared().database("small_pool_checks");
    shared().prepare(&database, &format!("{SCHEMA}; ALTER DATABASE {database} CONNECTION LIMIT 50"));
    let conf = one_connection(Conf::of(shared())).set("num_init_children", "8").set("default_pool_size", "5");
    let balancer = Balancer::start(conf.set("sr_check_user", "'bob'"));
    let target = balancer.target(&database);
    let writers = Load::start(&target, 12, |client, _, _| {
        load::run(client, "INSERT INTO log DEFAULT VALUES").map(drop)
    });
    let mut client = Client::connect(&target);
    wait::until_true("checks between writes", || {
        check(&mut client);
        writers.completed_rounds() > 500 && left_state(&mut client, INSERT).is_empty()
    });
    shared().on_primary(&database, ADD_CODE);
    wait::until_true("the new default", || left_state(&mut client, INSERT).starts_with("process_state"));
    assert!(writers.finish().errors.is_empty());
}

#[test]
fn burst_of_ddl_needs_few_checks_and_ends_with_one() {
    let (database, _balancer, mut client) = start("CREATE TABLE t (n int)");
    wait::until_true("the model", || left_state(&mut client, "TABLE t").is_empty());
    let log = &shared().primary().log;
    let mut numbers = 0..;
    wait::until_true("three steps without a check", || {
        let since = log.position();
        for number in numbers.by_ref().take(3) {
            client.run(&[&format!("ALTER TABLE t ADD c{number} int"), "UPDATE t SET n = 1"]);
        }
        !log.statements(since, &database).iter().any(|sql| sql.contains("EXECUTE catalog_"))
    });
    wait::until_true("the last model", || left_state(&mut client, "TABLE t").is_empty());
}

#[test]
fn known_locks_and_cursors_need_no_query_for_state() {
    let (_database, balancer, mut client) =
        start("CREATE FUNCTION locks() RETURNS bool LANGUAGE sql AS 'SELECT pg_try_advisory_lock(9)'");
    wait::until_true("the model", || left_state(&mut client, "SELECT locks()").starts_with("advisory_lock"));
    for (sql, queries, cause) in [
        ("SELECT pg_advisory_lock(1)", 0, "advisory_lock"),
        ("SET work_mem = '5MB'", 0, "advisory_lock"),
        ("SELECT pg_advisory_unlock(1)", 0, ""),
        ("SELECT pg_try_advisory_lock(1)", 0, "advisory_lock"),
        ("SELECT pg_advisory_unlock(2)", 0, "advisory_lock"),
        ("SELECT pg_advisory_unlock(1)", 0, ""),
        ("SELECT pg_advisory_lock(NULL)", 0, ""),
        ("SELECT pg_advisory_lock(generate_series(1, 2))", 1, "advisory_lock"),
        ("SELECT pg_advisory_unlock(1)", 1, "advisory_lock"),
        ("SELECT pg_advisory_unlock(2)", 1, ""),
        ("SELECT pg_advisory_lock(1); SELECT 1 / 0", 1, "advisory_lock"),
        ("SELECT pg_advisory_unlock_all()", 0, ""),
        ("DECLARE c CURSOR WITH HOLD FOR SELECT 1", 0, "cursor"),
        ("CLOSE c", 0, ""),
        ("SELECT pg_advisory_lock(1)", 0, "advisory_lock"),
        ("SELECT locks()", 1, "advisory_lock"),
        ("SELECT pg_advisory_unlock(1)", 1, "advisory_lock"),
    ] {
        let before = count(&balancer, "session_state", "queries");
        client.query(sql);
        assert_eq!(pin(&mut client), cause, "{sql}");
        assert!(count(&balancer, "session_state", "queries") - before <= queries, "{sql}");
    }
}

#[test]
fn result_of_a_lock_with_any_key_replaces_the_query_for_state() {
    let (database, balancer, mut client) = start("CREATE TABLE t ()");
    wait::until_true("the model", || left_state(&mut client, "TABLE t").is_empty());
    let mut holder = Client::connect(&shared().target(0, &database));
    holder.run(&["SELECT pg_advisory_lock(5)"]);
    let before = count(&balancer, "session_state", "queries");
    for (sql, key, cause) in [
        ("SELECT pg_try_advisory_lock($1)", "5", ""),
        ("SELECT pg_advisory_lock($1)", "1", "advisory_lock"),
        ("SELECT pg_advisory_lock(hashtext(lower($1)))", "A", "advisory_lock"),
        ("SELECT pg_advisory_unlock($1)", "1", "advisory_lock"),
        ("SELECT pg_advisory_unlock($1)", "1", "advisory_lock"),
        ("SELECT pg_advisory_unlock(hashtext($1))", "a", ""),
    ] {
        client.extended(sql, &[key]).succeeded();
        assert_eq!(pin(&mut client), cause, "{sql}");
        assert_eq!(count(&balancer, "session_state", "queries"), before, "{sql}");
    }

    // The second Execute of a portal calls nothing.
    client.run(&["SELECT pg_advisory_lock(1)"; 2]);
    client.parse("", "SELECT pg_advisory_unlock(1)").bind("", "", &[]).execute("", 0).execute("", 0);
    client.sync().send().read_until_ready().succeeded();
    assert_eq!(pin(&mut client), "advisory_lock");
}

#[test]
fn reset_of_asyncpg_causes_no_query_and_keeps_reads_on_the_standby() {
    let reset = "SELECT pg_advisory_unlock_all();\nCLOSE ALL;\nUNLISTEN *;\nRESET ALL;";
    let read = "SELECT n FROM t";
    for mode in ["global", "session"] {
        let fixture =
            Fixture::new("pool_reset", |conf| conf.weights([0, 1, 0]).set("read_after_write", mode));
        let mut client = fixture.client();
        // The first rounds wait for the schema cache and for the position of the standby.
        wait::until_true("five rounds with only the resets on the primary", || {
            let log = &fixture.cluster.primary().log;
            let since = log.position();
            for _ in 0..5 {
                client.extended(read, &[]).succeeded();
                client.run(&[reset]);
            }
            let statements = log.statements(since, &fixture.database);
            statements.len() == 5 && statements.iter().all(|sql| sql.contains("pg_advisory_unlock_all"))
        });
    }
}

#[test]
fn value_of_a_single_sequence_is_saved_without_a_block() {
    let (database, balancer, mut client) = start(
        "CREATE TABLE one (a serial); CREATE TABLE next (a serial); CREATE TABLE two (a serial, b serial)",
    );
    wait::until_true("the model", || left_state(&mut client, "TABLE one").is_empty());
    let mut other = Client::connect(&balancer.target(&database));
    for (table, needs_block) in [("one", false), ("next", false), ("two", true)] {
        let since = shared().primary().log.position();
        for session in [&mut client, &mut other] {
            session.run(&[
                "BEGIN",
                &format!("INSERT INTO {table} DEFAULT VALUES"),
                "SELECT lastval()",
                "COMMIT",
            ]);
        }
        assert_eq!(client.query_value(&format!("SELECT currval('{table}_a_seq')")), "1");
        let statements = shared().primary().log.statements(since, &database);
        assert_eq!(statements.iter().any(|sql| sql.contains("DO $$")), needs_block, "{table}");
    }
    assert_eq!(other.query_value("SELECT currval('one_a_seq') + currval('two_b_seq')"), "4");
}

#[test]
fn sequence_of_a_table_is_searched_again_only_after_ddl() {
    let (database, balancer, mut client) =
        start("CREATE TABLE t (a serial); CREATE TABLE u (a int); CREATE SEQUENCE other START 100");
    wait::until_true("the model", || left_state(&mut client, "TABLE t").is_empty());
    let mut other = Client::connect(&balancer.target(&database));
    let log = &shared().primary().log;
    // There is one connection, so the second insert makes the first session save its values. Returns the first session's value.
    let insert_twice = |client: &mut Client, other: &mut Client| {
        let [value, _] = [client, other].map(|session| {
            session.run(&["BEGIN", "INSERT INTO t DEFAULT VALUES"]);
            let value = session.query_value("SELECT lastval()");
            session.run(&["COMMIT"]);
            value
        });
        value
    };
    wait::until_true("a saved value without a search", || {
        let since = log.position();
        let value = insert_twice(&mut client, &mut other);
        assert_eq!(client.query_value("SELECT currval('t_a_seq')"), value);
        !log.statements(since, &database).iter().any(|sql| sql.contains("pg_catalog.pg_sequence"))
    });

    // The saved value must not replace a call that follows a default with the same sequence.
    client.run(&["ALTER TABLE u ALTER a SET DEFAULT nextval('t_a_seq')"]);
    insert_twice(&mut client, &mut other);
    assert_eq!(client.query_value("INSERT INTO u DEFAULT VALUES RETURNING a = currval('t_a_seq')"), "t");

    insert_twice(&mut client, &mut other);
    shared().on_primary(&database, "ALTER TABLE t ALTER a SET DEFAULT nextval('t_a_seq') + nextval('other')");
    insert_twice(&mut client, &mut other);
    assert_eq!(client.query_value("SELECT currval('other')"), "100");
}

#[test]
fn check_of_a_login_keeps_the_warm_connection() {
    let conf = one_connection(Conf::of(shared()))
        .set("rest_api_enabled", "on")
        .set("default_pool_size", "5")
        .set("login_cache_ttl", "1");
    let balancer = Balancer::start(conf);
    let target = balancer.target(&shared().database("warm"));
    let mut processes = Vec::new();
    wait::until_true("a check of a login", || {
        let mut client = Client::connect(&target);
        processes.push(client.query_value("SELECT pid FROM pg_stat_activity WHERE query LIKE 'SELECT pid%' AND state = 'active' AND datname = current_database()"));
        client.terminate();
        count(&balancer, "login_checks", "logins") > 0
    });
    assert!(matches!(&processes[..], [.., before, after] if before == after), "{processes:?}");
}
