//! Settings changed by functions: other nodes get those that the server reports. After a change of other ones, reads
//! stay on the primary.

use super::fixture::{Fixture, reads_on_node_1};
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, server_version};

const SETUP: &str = "
    CREATE SCHEMA one; CREATE TABLE one.own (name text); INSERT INTO one.own VALUES ('one');
    CREATE SCHEMA two; CREATE TABLE two.own (name text); INSERT INTO two.own VALUES ('two');
    CREATE FUNCTION enter(tenant text) RETURNS void LANGUAGE plpgsql AS
    $$BEGIN PERFORM set_config('search_path', tenant || ', public', false); END$$;
    CREATE FUNCTION enter_local(tenant text) RETURNS void LANGUAGE plpgsql AS
    $$BEGIN PERFORM set_config('search_path', tenant || ', public', true); END$$";

#[test]
fn reads_see_settings_that_functions_have_changed() {
    let changes = [
        "SELECT enter('2')",
        "SELECT enter_indirectly('2')",
        "SELECT n FROM t WHERE enter('2') IS NULL",
        "CALL enter_by_call('2')",
        "DO $$BEGIN PERFORM enter('2'); END$$",
        "DO $$BEGIN SET app.tenant = '2'; END$$",
        "DO $$BEGIN UPDATE t SET n = n; SET app.tenant = '2'; END$$",
        "SELECT enter_atomically('2')",
        "INSERT INTO t SELECT 1 WHERE enter('2') IS NOT NULL",
        "EXPLAIN ANALYZE SELECT enter('2')",
        "EXPLAIN ANALYZE SELECT set_config('app.tenant', '2', false)",
    ];
    for mode in ["session", "transaction"] {
        let fixture = Fixture::new("hidden_settings", |conf| reads_on_node_1(conf).set("pool_mode", mode));
        fixture.cluster.prepare(
            &fixture.database,
            "CREATE FUNCTION enter(tenant text) RETURNS text LANGUAGE plpgsql AS
             $$BEGIN PERFORM set_config('app.tenant', tenant, false); RETURN NULL; END$$;
             CREATE FUNCTION enter_indirectly(tenant text) RETURNS text LANGUAGE sql AS 'SELECT enter (tenant)';
             CREATE PROCEDURE enter_by_call(tenant text) LANGUAGE plpgsql AS
             $$BEGIN EXECUTE 'SET app.tenant = ' || tenant; END$$",
        );
        let has_atomic = server_version::has_or_skips(14, "BEGIN ATOMIC");
        if has_atomic {
            fixture.cluster.prepare(
                &fixture.database,
                "CREATE FUNCTION enter_atomically(tenant text) RETURNS text
                 BEGIN ATOMIC SELECT set_config('app.tenant', tenant, false); END",
            );
        }
        for change in changes.into_iter().filter(|change| has_atomic || !change.contains("atomically")) {
            for is_extended in [false, true] {
                let run = |client: &mut Client, sql: &str| {
                    let reply = if is_extended { client.extended(sql, &[]) } else { client.query(sql) };
                    reply.succeeded().value().unwrap_or_default()
                };
                for begin in [&[][..], &["BEGIN", "UPDATE t SET n = n"]] {
                    let mut client = fixture.client();
                    client.query("SET app.tenant = '1'").succeeded();
                    let read = "SELECT current_setting('app.tenant') FROM t";
                    assert_eq!(run(&mut client, read), "1");
                    for sql in begin {
                        run(&mut client, sql);
                    }
                    run(&mut client, change);
                    client.query("COMMIT").succeeded();
                    assert_eq!(run(&mut client, read), "2", "{change}, {begin:?}, pool_mode = {mode}");
                    client.query("DISCARD ALL").succeeded();
                    let port = run(&mut client, "SELECT inet_server_port() FROM t");
                    assert_eq!(fixture.cluster.node_of_port(&port), 1, "reads are balanced again");
                }
            }
        }
    }
}

#[test]
fn setting_of_a_function_survives_an_earlier_rollback() {
    let fixture = Fixture::new("rolled_back", reads_on_node_1);
    let function =
        "CREATE FUNCTION enter(text) RETURNS text LANGUAGE sql AS $$SELECT set_config('app.a', $1, false)$$";
    fixture.cluster.prepare(&fixture.database, function);
    let mut client = fixture.client();
    client.query("BEGIN").succeeded();
    client.query("SET app.b = 'rolled back'").succeeded();
    assert_eq!(client.query("SELECT 1/0").error_code(), "22012");
    client.query("COMMIT; SET app.a = 'first'; SELECT enter('second')").succeeded();
    assert_eq!(client.query_value("SELECT current_setting('app.a') FROM t"), "second");
}

mod interop {
    use super::*;

    #[test]
    fn search_path_set_by_a_function_applies_on_standbys() {
        let cluster = Cluster::private_with_standbys(Some(18), 1);
        cluster.prepare("postgres", SETUP);
        for mode in ["session", "transaction"] {
            let conf =
                Conf::of(&cluster).with_fixed_read_node().set("backend_weight0", "0").set("pool_mode", mode);
            let balancer = Balancer::start(conf);
            let mut client = Client::connect(&balancer.target("postgres"));
            let mut read = |changes: &[&str], expected: &str| {
                for change in changes {
                    client.query(change).succeeded();
                }
                let sql = "SELECT name FROM own";
                let replies = [client.query(sql), client.extended(sql, &[])];
                for reply in replies {
                    let value = reply.succeeded().value();
                    assert_eq!(value.as_deref(), Some(expected), "{changes:?}, pool_mode = {mode}");
                }
                client.query_value("SELECT current_setting('port') FROM own")
            };
            read(&["SET search_path TO one, public"], "one");
            read(&["SELECT enter('two')"], "two");
            read(&["BEGIN", "SELECT enter('one')", "ROLLBACK"], "two");
            read(&["BEGIN", "SELECT enter_local('one')", "COMMIT"], "two");
            read(&["BEGIN", "SELECT enter('one')", "COMMIT"], "one");
            // Reads are balanced although the statement does not show the value.
            let port = read(&["SELECT set_config('search_path', lower('TWO'), false)"], "two");
            assert_eq!(cluster.node_of_port(&port), 1, "pool_mode = {mode}");
        }
    }
}
