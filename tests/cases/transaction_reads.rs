//! Transactions read on one node, and PostgreSQL's rules for transactions hold although several nodes take part.

use super::fixture::{Fixture, PRIMARY, STANDBY, reads_on_node_1};
use crate::harness::Client;
use crate::harness::message::Reply;

const POOL_MODES: [&str; 2] = ["session", "transaction"];

fn fixture(pool_mode: &str) -> Fixture {
    Fixture::new("tx_reads", |conf| reads_on_node_1(conf).set("pool_mode", pool_mode))
}

/// Adds a statement without Sync to the next request.
fn put_statement(client: &mut Client, sql: &str) {
    client.parse("", sql).bind("", "", &[]).describe('P', "").execute("", 0);
}

/// Runs a statement in either protocol.
fn run(client: &mut Client, is_extended: bool, sql: &str) -> Reply {
    if is_extended { client.extended(sql, &[]) } else { client.query(sql) }
}

#[test]
fn first_read_in_the_batch_of_begin_is_balanced() {
    for pool_mode in POOL_MODES {
        let fixture = fixture(pool_mode);
        let since = fixture.log_positions();
        let mut client = fixture.client();
        for (number, begin) in
            ["BEGIN", "BEGIN READ ONLY", "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"].iter().enumerate()
        {
            client.parse("", begin).bind("", "", &[]).execute("", 0);
            put_statement(&mut client, &format!("SELECT n + {number} FROM t"));
            let reply = client.sync().send().read_until_ready().succeeded();
            assert_eq!((reply.kinds().as_str(), reply.status()), ("12C12TDCZ", 'T'));
            client.extended(&format!("SELECT n - {number} FROM t"), &[]).succeeded();
            assert_eq!(client.extended("COMMIT", &[]).succeeded().status(), 'I');
            for sign in ["+", "-"] {
                let sql = format!("SELECT n {sign} {number} FROM t");
                assert_eq!(fixture.nodes_that_ran(&sql, &since), STANDBY, "{begin}: {sql}, {pool_mode}");
            }
        }
    }
}

#[test]
fn chained_transaction_sees_its_writes_in_the_same_batch() {
    for pool_mode in POOL_MODES {
        let fixture = fixture(pool_mode);
        let mut client = fixture.client();
        for end in ["COMMIT", "ROLLBACK"] {
            client.query("BEGIN").succeeded();
            client.query("SELECT n FROM t").succeeded();
            put_statement(&mut client, &format!("{end} AND CHAIN"));
            put_statement(&mut client, "INSERT INTO t VALUES (7)");
            client.sync().send().read_until_ready().succeeded();
            assert_eq!(client.query_value("SELECT count(*) FROM t WHERE n = 7"), "1", "{end}, {pool_mode}");
            client.query("ROLLBACK").succeeded();
        }
    }
}

#[test]
fn reads_follow_a_read_that_needs_the_primary() {
    for (name, value) in
        [("pool_mode", "session"), ("pool_mode", "transaction"), ("statement_level_load_balance", "on")]
    {
        for is_extended in [false, true] {
            let fixture = Fixture::new("tx_follow", |conf| reads_on_node_1(conf).set(name, value));
            let since = fixture.log_positions();
            let mut client = fixture.client();
            let statements = [
                "BEGIN",
                "SELECT n FROM t",
                "SELECT count(*) > 0 FROM pg_class",
                "SELECT n + 1 FROM t",
                "COMMIT",
            ];
            for sql in statements.iter().chain(&["SELECT n + 2 FROM t"]) {
                run(&mut client, is_extended, sql).succeeded();
            }
            for (sql, node) in [
                ("SELECT n FROM t", STANDBY),
                ("SELECT n + 1 FROM t", PRIMARY),
                ("SELECT n + 2 FROM t", STANDBY),
            ] {
                assert_eq!(fixture.nodes_that_ran(sql, &since), node, "{sql}, {name} = {value}");
            }
        }
    }
}

#[test]
fn reads_of_a_transaction_stay_on_one_standby() {
    let fixture = Fixture::new("tx_one_standby", |conf| {
        conf.with_fixed_read_node()
            .weights([0, 1, 1])
            .with_weighted_reads()
            .set("statement_level_load_balance", "on")
    });
    let mut client = fixture.client();
    for is_extended in [false, true] {
        for _ in 0..5 {
            client.query("BEGIN").succeeded();
            let mut port = || run(&mut client, is_extended, "SELECT inet_server_port() FROM t").value();
            let first = port();
            assert!((0..8).all(|_| port() == first), "another standby may lag behind the first one");
            client.query("COMMIT").succeeded();
        }
    }
}

#[test]
fn start_transaction_keeps_its_command_tag() {
    let fixture = Fixture::new("tx_tag", reads_on_node_1);
    let mut client = fixture.client();
    for is_extended in [false, true] {
        for begin in ["START TRANSACTION", "start transaction read only", "BEGIN"] {
            let tag = if begin == "BEGIN" { begin } else { "START TRANSACTION" };
            assert_eq!(run(&mut client, is_extended, begin).succeeded().tags(), [tag]);
            client.query("COMMIT").succeeded();
        }
    }
}

#[test]
fn set_transaction_after_a_read_on_a_standby_fails() {
    for pool_mode in POOL_MODES {
        let fixture = fixture(pool_mode);
        for is_extended in [false, true] {
            for (begin, sql) in [
                ("BEGIN READ ONLY", "SET TRANSACTION READ WRITE"),
                ("BEGIN READ ONLY", "SET transaction_read_only = off"),
                ("BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"),
                ("BEGIN", "SET TRANSACTION DEFERRABLE"),
            ] {
                let mut client = fixture.client();
                run(&mut client, is_extended, begin).succeeded();
                run(&mut client, is_extended, "SELECT n FROM t").succeeded();
                assert_eq!(run(&mut client, is_extended, sql).error_code(), "25001", "{sql}");
                assert_eq!(run(&mut client, is_extended, "ROLLBACK").succeeded().status(), 'I');
            }
            let mut client = fixture.client();
            for sql in
                ["BEGIN", "SELECT n FROM t", "SET TRANSACTION READ WRITE", "UPDATE t SET n = n", "COMMIT"]
            {
                run(&mut client, is_extended, sql).succeeded();
            }
        }
    }
}

#[test]
fn rollback_to_before_a_read_in_one_string_works() {
    for pool_mode in POOL_MODES {
        let fixture = Fixture::new("tx_savepoint", |conf| {
            reads_on_node_1(conf).set("disable_load_balance_on_write", "'off'").set("pool_mode", pool_mode)
        });
        let mut client = fixture.client();
        for sql in ["BEGIN", "INSERT INTO t VALUES (7)", "SAVEPOINT a"] {
            client.query(sql).succeeded();
        }
        assert_eq!(client.query("SELECT 1/0 FROM t").error_code(), "22012");
        assert_eq!(client.query("ROLLBACK TO a; SELECT 1").succeeded().status(), 'T');
        assert_eq!(client.query("COMMIT").succeeded().tags(), ["COMMIT"]);
        assert_eq!(client.query_value("SELECT n FROM t WHERE n = 7 FOR UPDATE"), "7");
    }
}

#[test]
fn next_client_starts_outside_the_open_transaction() {
    for list in ["'ABORT'", "'ABORT; DISCARD ALL'"] {
        let fixture = Fixture::new("tx_leak", |conf| {
            reads_on_node_1(conf).set("reset_query_list", list).set("num_init_children", "1")
        });
        for _ in 0..3 {
            let mut client = fixture.client();
            let sql = "SELECT now() = statement_timestamp() FROM t";
            assert_eq!(client.query_value(sql), "t", "the transaction of the last client is open: {list}");
            client.query("BEGIN").succeeded();
            client.query("SELECT n FROM t").succeeded();
            client.terminate();
        }
        assert!(!fixture.balancer.log_contains("could not reset"), "the connection is reused: {list}");
    }
}

#[test]
fn start_time_of_a_transaction_is_the_same_on_all_nodes() {
    for pool_mode in POOL_MODES {
        let fixture = Fixture::new("tx_time", |conf| reads_on_node_1(conf).set("pool_mode", pool_mode));
        fixture.cluster.prepare(
            &fixture.database,
            "CREATE VIEW moment AS SELECT now() FROM t;
             CREATE FUNCTION moment() RETURNS timestamptz STABLE LANGUAGE sql AS 'SELECT now()'",
        );
        for is_extended in [false, true] {
            for time in ["SELECT now() FROM t", "SELECT now FROM moment", "SELECT moment() FROM t"] {
                let mut client = fixture.client();
                // Outside of a transaction, the read may run anywhere.
                run(&mut client, is_extended, time).succeeded();
                run(&mut client, is_extended, "BEGIN").succeeded();
                run(&mut client, is_extended, "SELECT n FROM t").succeeded();
                let read = run(&mut client, is_extended, time).succeeded().value();
                let sql = "UPDATE t SET n = n RETURNING CURRENT_TIMESTAMP";
                assert_eq!(run(&mut client, is_extended, sql).succeeded().value(), read, "{time}");
                client.query("COMMIT").succeeded();
            }
        }
    }
}

#[test]
fn transaction_settings_are_shown_by_every_node() {
    for pool_mode in POOL_MODES {
        let fixture = fixture(pool_mode);
        let mut client = fixture.client();
        client.query("SET default_transaction_read_only = on").succeeded();
        assert_eq!(client.query_value("SHOW default_transaction_read_only"), "on");
        client.query("RESET default_transaction_read_only").succeeded();
        assert_eq!(client.query_value("SHOW default_transaction_read_only"), "off");
        client.query("BEGIN DEFERRABLE").succeeded();
        assert_eq!(client.query_value("SHOW transaction_deferrable"), "on");
        client.query("COMMIT").succeeded();
        assert_eq!(client.query_value("SHOW transaction_deferrable"), "off");
    }
}

#[test]
fn pg_prepared_statements_lists_all_statements() {
    for pool_mode in POOL_MODES {
        let fixture = fixture(pool_mode);
        for is_extended in [false, true] {
            let mut client = fixture.client();
            client.parse("read", "SELECT n FROM t").bind("", "read", &[]).execute("", 0);
            client.sync().send().read_until_ready().succeeded();
            client.query("PREPARE other AS SELECT n + 1 FROM t").succeeded();
            client.parse("gone", "SELECT n FROM t WHERE n = 0").sync().send().read_until_ready().succeeded();
            client.close('S', "gone").sync().send().read_until_ready().succeeded();
            let sql = "SELECT string_agg(name || from_sql, ',' ORDER BY name) FROM pg_prepared_statements";
            let names = run(&mut client, is_extended, sql).succeeded().value();
            assert_eq!(names.as_deref(), Some("othertrue,readfalse"), "{pool_mode}");
        }
    }
}
