//! A prepared statement keeps its types: after a change of its table, the client gets 0A000 and prepares it
//! again. It must never get rows of other types than it knows.

use super::fixture::{Fixture, reads_on_node_1};
use crate::harness::balancer::Conf;
use crate::harness::message::{Body, Reply};
use crate::harness::{Client, wait};

const MODES: [&str; 2] = ["session", "transaction"];

fn prepare(client: &mut Client, sql: &str) {
    client.parse("s", sql).describe('S', "s").sync().send().read_until_ready().succeeded();
}

/// Executes the statement without a Describe, as drivers do that know its types.
fn execute(client: &mut Client) -> Reply {
    client.bind("", "s", &[]).execute("", 0).sync().send().read_until_ready()
}

/// Closes the statement and prepares it again, as drivers do after 0A000.
fn prepare_again(client: &mut Client, sql: &str) {
    client.close('S', "s").sync().send().read_until_ready().succeeded();
    prepare(client, sql);
}

fn fixture(topic: &str, mode: &str, change: impl FnOnce(Conf) -> Conf) -> Fixture {
    Fixture::new(topic, |conf| {
        let conf = conf.set("num_init_children", "1").set("sessions_per_child", "8");
        change(conf.set("pool_mode", mode))
    })
}

#[test]
fn changed_result_type_of_a_read_reaches_the_client() {
    for mode in MODES {
        let fixture = fixture("types_read", mode, reads_on_node_1);
        let (mut client, mut star) = (fixture.client(), fixture.client());
        prepare(&mut client, "SELECT n FROM t");
        prepare(&mut star, "SELECT * FROM t");
        for _ in 0..3 {
            assert_eq!(execute(&mut client).succeeded().value().as_deref(), Some("1"));
            execute(&mut star).succeeded();
        }
        fixture.cluster.prepare(
            &fixture.database,
            "ALTER TABLE t ALTER n TYPE float4; UPDATE t SET n = 1.5; ALTER TABLE t ADD more text",
        );
        for (client, sql) in [(&mut client, "SELECT n FROM t"), (&mut star, "SELECT * FROM t")] {
            for _ in 0..2 {
                assert_eq!(execute(client).error_code(), "0A000", "{sql}, {mode}");
            }
            prepare_again(client, sql);
            assert_eq!(execute(client).succeeded().value().as_deref(), Some("1.5"), "{sql}, {mode}");
        }
    }
}

#[test]
fn closed_statement_is_removed_from_a_node_that_prepared_it_before_its_description() {
    let fixture = fixture("types_closed", "session", reads_on_node_1);
    let mut client = fixture.client();
    client.query("BEGIN; UPDATE t SET n = n").succeeded();
    client.parse("s", "SELECT 7").sync().send().read_until_ready().succeeded();
    client.query("COMMIT").succeeded();
    // The Describe and the Close go to the standby.
    client.describe('S', "s").sync().send().read_until_ready().succeeded();
    client.parse("", "SELECT 1").bind("", "", &[]).execute("", 0).close('S', "s").sync();
    client.send().read_until_ready().succeeded();
    assert_eq!(execute(&mut client).error_code(), "26000");
}

#[test]
fn changed_type_is_noticed_on_the_next_node() {
    for mode in MODES {
        let fixture = fixture("types_node", mode, reads_on_node_1);
        let mut client = fixture.client();
        prepare(&mut client, "SELECT n FROM t");
        execute(&mut client).succeeded();
        let write_and_read = |client: &mut Client| {
            client.query("BEGIN; UPDATE t SET n = n").succeeded();
            let reply = execute(client);
            let end = client.query("COMMIT").tags();
            (reply, end)
        };
        let (reply, end) = write_and_read(&mut client);
        assert_eq!((reply.succeeded().value().as_deref(), &*end[0]), (Some("1"), "COMMIT"), "{mode}");
        let mut other = fixture.client();
        prepare(&mut other, "SELECT n FROM t");
        fixture.cluster.prepare(&fixture.database, "ALTER TABLE t ALTER n TYPE float4");
        for client in [&mut client, &mut other] {
            let (reply, end) = write_and_read(client);
            assert_eq!(
                (&*reply.error_code(), reply.status(), &*end[0]),
                ("0A000", 'E', "ROLLBACK"),
                "{mode}"
            );
        }
    }
}

#[test]
fn changed_type_is_noticed_on_another_shared_connection() {
    let fixture = fixture("types_shared", "transaction", |conf| conf.weights([1, 0, 0]));
    let mut clients: Vec<Client> = (0..3).map(|_| fixture.client()).collect();
    let [old, new, busy] = &mut clients[..] else { panic!() };
    prepare(old, "SELECT n FROM t");
    execute(old).succeeded();
    fixture.cluster.prepare(&fixture.database, "ALTER TABLE t ALTER n TYPE float4");
    // The connection on which the statement was prepared is in use.
    busy.query("BEGIN; SELECT 1").succeeded();
    prepare(new, "SELECT n FROM t");
    for _ in 0..3 {
        assert_eq!(execute(new).succeeded().value().as_deref(), Some("1"));
        assert_eq!(execute(old).error_code(), "0A000");
    }
    busy.query("COMMIT").succeeded();
    assert_eq!(execute(old).error_code(), "0A000");
    prepare_again(old, "SELECT n FROM t");
    assert_eq!(execute(old).succeeded().value().as_deref(), Some("1"));
}

#[test]
fn parameter_types_are_kept_on_another_connection() {
    let fixture = fixture("types_given", "transaction", |conf| conf.weights([1, 0, 0]));
    let (mut client, mut busy) = (fixture.client(), fixture.client());
    prepare(&mut client, "INSERT INTO t VALUES ($1)");
    fixture.cluster.prepare(&fixture.database, "ALTER TABLE t ALTER n TYPE float4");
    busy.query("BEGIN; SELECT 1").succeeded();
    // The integer 5 in binary format.
    let bind = Body::default().text("").text("s").int16(1).int16(1).int16(1).int32(4).int32(5).int16(0);
    client.message('B', bind).execute("", 0).sync().send().read_until_ready().succeeded();
    busy.query("COMMIT").succeeded();
    assert_eq!(client.query_value("SELECT max(n) FROM t"), "5");
}

#[test]
fn batch_with_changed_type_is_rolled_back() {
    let fixture = fixture("types_batch", "session", reads_on_node_1);
    let mut client = fixture.client();
    prepare(&mut client, "SELECT n FROM t");
    execute(&mut client).succeeded();
    fixture.cluster.prepare(&fixture.database, "ALTER TABLE t ALTER n TYPE float4");
    client.parse("", "INSERT INTO t VALUES (2)").bind("", "", &[]).execute("", 0);
    let reply = client.bind("", "s", &[]).execute("", 0).sync().send().read_until_ready();
    assert_eq!(reply.error_code(), "0A000");
    wait::until_equal("1".to_owned(), || {
        fixture.cluster.on_primary(&fixture.database, "SELECT count(*) FROM t")
    });
}

#[test]
fn execute_fails_like_a_direct_connection_after_ddl() {
    let reads = ["EXECUTE s", "EXPLAIN EXECUTE s", "CREATE TEMP TABLE copy AS EXECUTE s"];
    for mode in MODES {
        let fixture = fixture("types_execute", mode, reads_on_node_1);
        for (sql, is_extended) in reads.into_iter().flat_map(|sql| [(sql, false), (sql, true)]) {
            let run = |client: &mut Client, sql: &str| match is_extended {
                true => client.extended(sql, &[]),
                false => client.query(sql),
            };
            fixture.cluster.prepare(&fixture.database, "ALTER TABLE t ALTER n TYPE int");
            let mut client = fixture.client();
            run(&mut client, "PREPARE s AS SELECT n FROM t").succeeded();
            fixture.cluster.prepare(&fixture.database, "ALTER TABLE t ALTER n TYPE float4");
            // In a transaction that writes, and outside of it, other connections are used.
            client.query("BEGIN; UPDATE t SET n = n").succeeded();
            assert_eq!(run(&mut client, sql).error_code(), "0A000", "{sql}, {mode}");
            assert_eq!(client.query("COMMIT").tags(), ["ROLLBACK"]);
            for _ in 0..2 {
                assert_eq!(run(&mut client, sql).error_code(), "0A000", "{sql}, {mode}");
            }
            run(&mut client, "DEALLOCATE s").succeeded();
            run(&mut client, "PREPARE s AS SELECT n FROM t").succeeded();
            run(&mut client, sql).succeeded();
            run(&mut client, "EXECUTE s").succeeded();
        }
    }
}

#[test]
fn execute_fails_if_ddl_follows_prepare_at_once() {
    for mode in MODES {
        let fixture = fixture("types_at_once", mode, reads_on_node_1);
        let direct = || Client::connect(&fixture.cluster.target(0, &fixture.database));
        let await_waiters = |count: u8| {
            let sql = "SELECT count(*) FROM pg_locks WHERE relation = 't'::regclass AND NOT granted";
            wait::until_equal(count.to_string(), || fixture.cluster.on_primary(&fixture.database, sql));
        };
        // The queue of the lock lets ALTER TABLE run before anything that follows the PREPARE.
        let mut locker = direct();
        locker.run(&["BEGIN", "LOCK t"]);
        let mut client = fixture.client();
        client.simple("PREPARE s AS SELECT n FROM t").send();
        await_waiters(1);
        let mut migration = direct();
        migration.simple("ALTER TABLE t ALTER n TYPE float4").send();
        await_waiters(2);
        locker.run(&["COMMIT"]);
        client.read_until_ready().succeeded();
        migration.read_until_ready().succeeded();
        // This also waits for the standbys.
        fixture.cluster.prepare(&fixture.database, "UPDATE t SET n = 1.5");
        assert_eq!(client.query("EXECUTE s").error_code(), "0A000", "{mode}");
        assert_eq!(client.extended("EXECUTE s", &[]).error_code(), "0A000", "{mode}");
        assert_eq!(execute(&mut client).error_code(), "0A000", "{mode}");
        client.run(&["DEALLOCATE s", "PREPARE s AS SELECT n FROM t"]);
        assert_eq!(client.query_value("EXECUTE s"), "1.5", "{mode}");
    }
}
