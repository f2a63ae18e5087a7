//! Statements that are named by their content outlive their sessions, but must behave like newly prepared ones.

use crate::harness::balancer::Conf;
use crate::harness::message::Reply;
use crate::harness::{Balancer, Client, ConnectTarget, server_version, shared};

/// Starts a balancer with one server connection, to the primary.
fn start(topic: &str) -> (Balancer, ConnectTarget) {
    let database = shared().database(topic);
    shared().prepare(&database, "CREATE TABLE t AS SELECT 'a'::text AS v");
    let conf = Conf::of(shared()).weights([1, 0, 0]).set("num_init_children", "1");
    let balancer = Balancer::start(conf.set("default_pool_size", "1").set("auto_prepare", "off"));
    balancer.wait_roles();
    let target = balancer.target(&database);
    (balancer, target)
}

/// Prepares a statement, and runs it after another session has used the connection. The sixth execution is shared.
fn prepare_and_run([client, other]: &mut [Client; 2], name: &str, sql: &str) -> Reply {
    client.parse(name, sql).describe('S', name).sync().send().read_until_ready().succeeded();
    other.query(sql).succeeded();
    for _ in 0..5 {
        client.bind("", name, &[]).execute("", 0).sync().send().read_until_ready();
    }
    client.bind("", name, &[]).execute("", 0).sync().send().read_until_ready()
}

#[test]
fn time_literal_is_not_older_than_its_statement() {
    let (_balancer, target) = start("shared_time");
    for sql in ["SELECT 'now'::timestamptz FROM t", "UPDATE t SET v = 'now'::timestamptz RETURNING v"] {
        let mut clients = [(); 2].map(|()| Client::connect(&target));
        let [first, second] =
            ["a", "b"].map(|name| prepare_and_run(&mut clients, name, sql).succeeded().value());
        assert_ne!(first, second, "{sql}");
    }
}

#[test]
fn statement_can_be_prepared_again_for_a_new_collation() {
    let (_balancer, target) = start("shared_collation");
    let mut clients = [(); 2].map(|()| Client::connect(&target));
    prepare_and_run(&mut clients, "a", "TABLE t").succeeded();
    shared().prepare(&target.database, "ALTER TABLE t ALTER v TYPE text COLLATE \"POSIX\"");
    // The error for the old plan lets the client prepare the statement again.
    clients[0].bind("", "a", &[]).execute("", 0).sync().send().read_until_ready();
    prepare_and_run(&mut clients, "b", "TABLE t").succeeded();
}

#[test]
fn statement_prepared_after_ddl_uses_the_new_object() {
    let (_balancer, target) = start("shared_renewal");
    // The schema with the name of the user precedes public in search_path.
    shared().prepare(
        &target.database,
        "CREATE SCHEMA postgres AUTHORIZATION alice;
         CREATE FUNCTION public.f(numeric) RETURNS text IMMUTABLE LANGUAGE sql AS $$SELECT 'a'$$",
    );
    let mut clients = [(); 2].map(|()| Client::connect(&target));
    for (sql, ddl) in [
        ("SELECT v FROM t", "CREATE TABLE postgres.t AS SELECT 'b'::text AS v"),
        (
            "SELECT f(1)",
            "CREATE FUNCTION postgres.f(int) RETURNS text IMMUTABLE LANGUAGE sql AS $$SELECT 'b'$$",
        ),
    ] {
        assert_eq!(prepare_and_run(&mut clients, &format!("old {sql}"), sql).value().unwrap(), "a");
        // Another user has its own pool: the connection that runs DDL is reset anyway.
        let mut migration = Client::connect(&target.with_user("alice"));
        migration.query(ddl).succeeded();
        assert_eq!(prepare_and_run(&mut clients, &format!("new {sql}"), sql).value().unwrap(), "b", "{ddl}");
    }
}

#[test]
fn statement_prepared_after_ddl_has_new_parameter_types() {
    let (_balancer, target) = start("shared_parameters");
    let [mut client, mut other] = [(); 2].map(|()| Client::connect(&target));
    for (kind, stored) in [("real", "1.2345679e+06"), ("numeric", "1234567.89")] {
        other.query(&format!("ALTER TABLE t ALTER v TYPE {kind} USING 0")).succeeded();
        client.parse(kind, "UPDATE t SET v = $1").sync().send().read_until_ready().succeeded();
        other.query("TABLE t").succeeded();
        client.bind("", kind, &["1234567.89"]).execute("", 0).sync().send().read_until_ready().succeeded();
        assert_eq!(other.query_value("TABLE t"), stored);
    }
}

#[test]
fn renewal_during_unknown_code_leaves_the_connection_to_others() {
    let (_balancer, target) = start("shared_renewal");
    let [mut client, mut other] = [(); 2].map(|()| Client::connect(&target));
    client.parse("s", "UPDATE t SET v = $1").sync().send().read_until_ready().succeeded();
    for _ in 0..2 {
        other.query("TABLE t").succeeded();
        client.bind("", "s", &["b"]).execute("", 0).sync().send().read_until_ready().succeeded();
    }
    other.query("CREATE TABLE u ()").succeeded();
    // Connections drop their statements once a second.
    other.query("DO 'BEGIN PERFORM pg_sleep(1.5); END'").succeeded();
    assert_eq!(client.query_value("TABLE t"), "b");
}

#[test]
fn transactions_of_two_sessions_share_one_plan() {
    if !server_version::has_or_skips(14, "the counts of plans in pg_prepared_statements") {
        return;
    }
    let (_balancer, target) = start("shared_transactions");
    // A read of the view itself would close the shared statements first.
    shared().prepare(
        &target.database,
        "CREATE FUNCTION runs(text) RETURNS bigint STABLE LANGUAGE sql AS $$
            SELECT max(generic_plans + custom_plans) FROM pg_prepared_statements WHERE statement = $1 $$",
    );
    let mut clients = [(); 2].map(|()| Client::connect(&target));
    for (sql, pipelined) in [
        ("SELECT v FROM t WHERE v = $1", 1),
        ("UPDATE t SET v = $1 RETURNING v", 1),
        ("SELECT v, now() FROM t WHERE v = $1", 1),
        ("SELECT v, 2 FROM t WHERE v = $1", 2),
        ("UPDATE t SET v = $1", 2),
    ] {
        for (number, client) in clients.iter_mut().enumerate() {
            client.parse(&format!("{number} {sql}"), sql).sync().send().read_until_ready().succeeded();
        }
        for number in [0, 1].repeat(15) {
            let client = &mut clients[number];
            client.run(&["BEGIN"]);
            for _ in 0..pipelined {
                client.bind("", &format!("{number} {sql}"), &["a"]).execute("", 0);
            }
            assert_eq!(client.sync().send().read_until_ready().succeeded().tags().len(), pipelined);
            client.run(&["COMMIT"]);
        }
        // The first five executions of each session have their own plans. In a pipeline, the own copy also serves
        // while the columns of the shared one are being checked. A write prefers its own copy, so in a pipeline
        // that copy also serves the sixth execution of each session.
        let own = match (pipelined, sql.starts_with("SELECT")) {
            (1, _) => 10,
            (_, true) => 11,
            (_, false) => 12,
        };
        assert_eq!(
            clients[0].query_value(&format!("SELECT runs('{sql}')")),
            (30 * pipelined - own).to_string(),
            "{sql}"
        );
    }
}

#[test]
fn copy_with_other_columns_returns_and_writes_nothing() {
    let (_balancer, target) = start("shared_columns");
    let [mut client, mut other] = [(); 2].map(|()| Client::connect(&target));
    let texts = ["SELECT * FROM t WHERE v <> $1", "UPDATE t SET v = $1 RETURNING *"];
    for sql in texts {
        client.parse(sql, sql).describe('S', sql).sync().send().read_until_ready().succeeded();
    }
    other.run(&["ALTER TABLE t ADD w int"]);
    // The second round finds the route in the cache, so that the copy travels with its Bind.
    for sql in texts.repeat(4) {
        for status in ['I', 'E'] {
            if status == 'E' {
                client.run(&["BEGIN"]);
            }
            let reply = client.bind("", sql, &["b"]).execute("", 0).sync().send().read_until_ready();
            assert_eq!(
                (&*reply.kinds(), &*reply.error_code(), reply.status()),
                ("EZ", "0A000", status),
                "{sql}"
            );
            client.run(&["COMMIT"]);
            assert_eq!(other.query_value("SELECT v FROM t"), "a");
        }
    }
}

#[test]
fn tenants_with_other_collations_share_no_copy() {
    let (_balancer, target) = start("shared_tenants");
    shared()
        .prepare(&target.database, "CREATE SCHEMA other; CREATE TABLE other.t (v text COLLATE \"POSIX\")");
    let mut client = Client::connect(&target);
    for (number, schema) in ["public", "other"].repeat(3).into_iter().enumerate() {
        let name = number.to_string();
        client.run(&["BEGIN", &format!("SET LOCAL search_path = {schema}")]);
        client.parse(&name, "SELECT v FROM t WHERE v = $1").sync().send().read_until_ready().succeeded();
        for _ in 0..7 {
            client.bind("", &name, &["a"]).execute("", 0).sync().send().read_until_ready().succeeded();
        }
        client.run(&["COMMIT"]);
    }
}
