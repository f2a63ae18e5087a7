//! What ends a session or a transaction, and what does not.

use super::{await_sleep, clients, direct, on_both, one_connection, start};
use crate::cases::fixture::reads_on_node_1;
use crate::harness::client::assert_closed;
use crate::harness::{Client, shared, wait};

const TERMINATE_BUSY: &str = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE datname = current_database()
    AND (state = 'idle in transaction' OR wait_event = 'PgSleep') AND application_name NOT LIKE 'pgbalancer%'";

#[test]
fn time_limit_of_the_database_ends_a_leaked_transaction() {
    let limit = "ALTER DATABASE :database SET idle_in_transaction_session_timeout = '1s'";
    on_both(limit, reads_on_node_1, |target| {
        let mut all: [Client; 5] = clients(target);
        all[0].run(&["SET idle_in_transaction_session_timeout = 0"]);
        let firsts = [&["TABLE t"][..], &["TABLE t"], &[], &["SELECT 1"], &["INSERT INTO t VALUES (2)"]];
        for (client, statements) in all.iter_mut().zip(firsts) {
            client.run(&["BEGIN"]);
            client.run(statements);
        }
        all[1..].iter_mut().for_each(|client| client.assert_ends("25P03"));
        all[0].run(&["COMMIT"]);
    });
}

#[test]
fn termination_ends_the_session_that_uses_the_process() {
    on_both("", one_connection, |target| {
        let [mut writer, mut sleeper, mut other] = clients(target);
        writer.run(&["BEGIN", "INSERT INTO t VALUES (2)"]);
        assert_eq!(direct(target).query_value(TERMINATE_BUSY), "1");
        writer.assert_ends("57P01");
        sleeper.simple("SELECT pg_sleep(60)").send();
        await_sleep(target);
        direct(target).run(&[TERMINATE_BUSY]);
        sleeper.assert_ends("57P01");
        assert_eq!(other.query_value("SELECT count(*) FROM t"), "1");
    });
}

#[test]
fn transaction_that_moves_to_the_primary_leaves_no_lock_on_the_standby() {
    let fixture = start("", reads_on_node_1);
    let locks = || {
        shared().on_node(
            1,
            &fixture.database,
            "SELECT count(*) FROM pg_locks l JOIN pg_database d ON d.oid = l.database
        WHERE datname = current_database() AND relation = 't'::regclass AND mode = 'AccessShareLock'",
        )
    };
    let mut client = fixture.client();
    wait::until_true("a read on the standby", || {
        client.run(&["ROLLBACK", "BEGIN", "SELECT 1", "TABLE t"]);
        locks() == "1"
    });
    client.run(&["SET LOCAL work_mem = '77MB'", "SAVEPOINT s", "DELETE FROM t"]);
    wait::until_equal("0".to_owned(), locks);
    client.run(&["ROLLBACK TO s"]);
    assert_eq!(client.query_value("SELECT current_setting('work_mem') FROM t"), "77MB");
    assert_eq!(client.query("COMMIT").tags(), ["COMMIT"]);
}

#[test]
fn setting_that_cannot_be_restored_ends_the_session() {
    let fixture = start("CREATE TEXT SEARCH CONFIGURATION own (COPY = simple)", one_connection);
    let [mut client, mut other] = clients(&fixture.target());
    client.run(&["SET default_text_search_config = 'public.own'"]);
    other.run(&["DROP TEXT SEARCH CONFIGURATION own"]);
    client.simple("TABLE t").send().assert_ends("57P01");
}

#[test]
fn listener_with_a_former_password_is_told() {
    let fixture = start("CREATE ROLE :database LOGIN PASSWORD 'secret'", |conf| {
        conf.set("failover_wait_timeout", "600")
    });
    let role = &fixture.database;
    let mut listener = Client::connect(&fixture.target().with_user(role));
    listener.run(&["LISTEN jobs"]);
    let terminate =
        format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}'");
    direct(&fixture.target()).run(&[&format!("ALTER ROLE {role} NOLOGIN PASSWORD 'new'"), &terminate]);
    listener.assert_ends("57P01");
}

#[test]
fn pause_of_a_database_does_not_wait_for_logical_replication() {
    let fixture = start("", |conf| conf.set("pgbouncer_admin_users", "'postgres'"));
    let mut consumer = Client::try_connect(&fixture.target(), &[("replication", "database")]).unwrap();
    Client::connect(&fixture.balancer.target("pgbouncer")).run(&[&format!("PAUSE {}", fixture.database)]);
    consumer.run(&["IDENTIFY_SYSTEM"]);
}

#[test]
fn transaction_that_reads_is_not_idle() {
    on_both(
        "CREATE FUNCTION nap() RETURNS void STABLE LANGUAGE sql AS 'SELECT pg_sleep(2.2)'",
        reads_on_node_1,
        |target| {
            Client::connect(target).run(&[
                "SET idle_in_transaction_session_timeout = '2s'",
                "BEGIN",
                "SELECT nap() FROM t",
                "DELETE FROM t",
                "COMMIT",
            ]);
        },
    );
}

#[test]
fn terminate_before_the_login_gets_no_answer() {
    on_both("", one_connection, |target| {
        let mut client = Client::open(target);
        client.send_raw(b"X\0\0\0\x04");
        assert_closed(client.read_bytes(1));
    });
}
