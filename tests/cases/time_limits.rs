//! Time limits of statements and transactions: they end the work on the servers. A limit for transactions also ends the session.

use std::time::{Duration, Instant};

use crate::harness::balancer::Conf;
use crate::harness::load::{self, WorkError};
use crate::harness::message::{Body, Reply};
use crate::harness::{Balancer, Client, ConnectTarget, POOL_ACTIVITY, shared, wait};
use crate::hosts::native_replication::independent_servers;

const SLEEP: &str = "SELECT pg_sleep(60)";

fn start(change: impl FnOnce(Conf) -> Conf) -> Balancer {
    let conf = Conf::of(shared()).weights([1, 0, 0]).set("num_init_children", "1");
    Balancer::start(change(conf.set("sessions_per_child", "20").set("pool_mode", "transaction")))
}

/// Runs a statement in the simple or in the extended protocol.
fn run(client: &mut Client, is_simple: bool, sql: &str) -> Reply {
    if is_simple { client.query(sql) } else { client.extended(sql, &[]) }
}

/// Number of server processes that run a statement in this database.
fn active(target: &ConnectTarget, node: usize) -> String {
    let sql = format!(
        "SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{}' AND state <> 'idle'",
        target.database
    );
    shared().on_node(node, "postgres", &sql)
}

#[test]
fn statement_above_query_timeout_is_cancelled() {
    let database = shared().database("query_timeout");
    for mode in ["session", "transaction"] {
        let balancer =
            start(|conf| conf.set("pool_mode", mode).set("query_timeout_list", "'user:alice:200ms'"));
        let target = balancer.target(&database);
        let mut alice = Client::connect(&target.with_user("alice"));
        for is_simple in [true, false] {
            let reply = run(&mut alice, is_simple, SLEEP);
            assert_eq!(reply.error_code(), "57014", "{mode}");
            assert_eq!(reply.error().unwrap().message, "canceling statement due to statement timeout");
            assert_eq!(reply.status(), 'I');
            wait::until_equal("0".to_owned(), || active(&target, 0));
            assert_eq!(alice.query_value("SELECT 1"), "1");
        }
        // Others have no limit.
        Client::connect(&target.with_user("bob")).query("SELECT pg_sleep(0.5)").succeeded();
    }
}

/// Reads the end of a statement that has exceeded a limit, and checks the state of the session.
#[track_caller]
fn assert_ended(reply: &Reply, code: &str, status: char) {
    assert_eq!((reply.error_code().as_str(), reply.status()), (code, status), "{:?}", reply.error());
}

#[test]
fn connection_of_an_ended_transaction_passes_no_setting_on() {
    let database = shared().database("idle_transaction_setting");
    let balancer = start(|conf| conf.set("idle_transaction_timeout", "200ms").set("default_pool_size", "1"));
    let target = balancer.target(&database);
    let (mut idle, mut other) = (Client::connect(&target), Client::connect(&target));
    idle.simple("SET work_mem = '7MB'").simple("BEGIN ISOLATION LEVEL SERIALIZABLE").send();
    idle.read_until_ready().succeeded();
    idle.read_until_ready().succeeded();
    assert_eq!(other.query_value("SHOW work_mem"), "4MB");
}

#[test]
fn idle_transaction_frees_locks_and_connection_at_once() {
    let cluster = shared();
    let database = cluster.database("idle_transaction");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let balancer = start(|conf| conf.set("idle_transaction_timeout", "200ms").set("default_pool_size", "1"));
    let target = balancer.target(&database);
    let mut direct = Client::connect(&cluster.target(0, &database));
    for is_simple in [true, false] {
        let mut idle = Client::connect(&target);
        run(&mut idle, is_simple, "BEGIN").succeeded();
        run(&mut idle, is_simple, "INSERT INTO t VALUES (1)").succeeded();
        direct.query("BEGIN; LOCK TABLE t; COMMIT").succeeded();
        idle.assert_ends("25P03");
    }
    assert_eq!(Client::connect(&target).query_value("SELECT count(*) FROM t"), "0");
}

#[test]
fn failed_idle_transaction_ends_its_session() {
    let database = shared().database("failed_idle");
    let balancer = start(|conf| conf.set("idle_transaction_timeout", "200ms"));
    let target = balancer.target(&database);
    let mut client = Client::connect(&target);
    client.query("BEGIN").succeeded();
    client.query("SELECT pg_advisory_xact_lock(1)").succeeded();
    assert_eq!(client.query("SELECT 1/0").error_code(), "22012");
    wait::until_equal("0".to_owned(), || active(&target, 0));
    client.assert_ends("25P03");
}

#[test]
fn transaction_timeout_ends_running_and_idle_ones() {
    let database = shared().database("transaction_timeout");
    let balancer =
        start(|conf| conf.set("transaction_timeout_list", &format!("'database:{database}:300ms'")));
    let target = balancer.target(&database);
    for is_simple in [true, false] {
        for statements in [&[SLEEP][..], &["BEGIN", SLEEP], &["BEGIN", "SELECT pg_advisory_xact_lock(1)"]] {
            let mut client = Client::connect(&target);
            // All are sent at once. On a busy machine, the limit can end before an answer has arrived.
            for sql in statements {
                if is_simple {
                    client.simple(sql);
                } else {
                    client.parse("", sql).bind("", "", &[]).execute("", 0).sync();
                }
            }
            client.send();
            client.assert_ends("25P04");
            wait::until_equal("0".to_owned(), || active(&target, 0));
        }
        let mut client = Client::connect(&target);
        // Short statements do not extend it.
        run(&mut client, is_simple, "BEGIN").succeeded();
        wait::until_true("the end of the transaction", || client.try_query("SELECT 1").is_err());
    }
}

#[test]
fn batch_without_sync_ends_with_its_transaction() {
    let cluster = shared();
    let database = cluster.database("open_batch");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let balancer = start(|conf| conf.set("transaction_timeout", "300ms"));
    let target = balancer.target(&database);
    for begins in [false, true] {
        let mut client = Client::connect(&target);
        if begins {
            client.query("BEGIN").succeeded();
        }
        client.parse("", "INSERT INTO t VALUES (1)").bind("", "", &[]).execute("", 0);
        client.parse("", "SELECT generate_series(1, 9)").bind("p", "", &[]).execute("p", 2).flush().send();
        assert_eq!(client.read_until('s').rows().len(), 2);
        client.assert_ends("25P04");
        cluster.on_node(0, &database, "BEGIN; LOCK TABLE t; COMMIT");
    }
    assert_eq!(Client::connect(&target).query_value("SELECT count(*) FROM t"), "0");
}

#[test]
fn suspended_portal_ends_with_the_idle_transaction() {
    let database = shared().database("suspended");
    let balancer = start(|conf| conf.set("idle_transaction_timeout", "200ms"));
    let target = balancer.target(&database);
    let mut client = Client::connect(&target);
    client.query("BEGIN").succeeded();
    client.parse("", "SELECT generate_series(1, 9)").bind("p", "", &[]).execute("p", 2).sync().send();
    assert_eq!(client.read_until_ready().rows().len(), 2);
    wait::until_equal("0".to_owned(), || active(&target, 0));
    client.assert_ends("25P03");
}

#[test]
fn copy_ends_with_query_timeout() {
    let cluster = shared();
    let database = cluster.database("copy_timeout");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let balancer = start(|conf| conf.set("query_timeout", "300ms"));
    let mut client = Client::connect(&balancer.target(&database));
    let reply = client.query("COPY (SELECT pg_sleep(0.1) FROM generate_series(1, 1000)) TO STDOUT");
    assert_ended(&reply, "57014", 'I');
    client.simple("COPY t FROM STDIN").send().read_until('G');
    client.message('d', Body(b"1\n".to_vec())).send();
    assert_ended(&client.read_until_ready(), "57014", 'I');
    client.message('d', Body(b"2\n".to_vec())).message('c', Body::default()).send();
    assert_eq!(client.query_value("SELECT count(*) FROM t"), "0");
    client.parse("", "COPY t FROM STDIN").bind("", "", &[]).execute("", 0).flush().send().read_until('G');
    assert_eq!(client.message('d', Body(b"1\n".to_vec())).send().read_until('E').error_code(), "57014");
    client.message('d', Body(b"2\n".to_vec())).message('c', Body::default());
    assert_eq!(client.sync().send().read_until_ready().kinds(), "Z");
    assert_eq!(client.query_value("SELECT count(*) FROM t"), "0");
}

#[test]
fn limits_apply_on_standbys_and_joined_nodes() {
    let cluster = shared();
    let database = cluster.database("joined_timeout");
    cluster.prepare(
        &database,
        "CREATE TABLE t (n int); \
         CREATE FUNCTION nap() RETURNS void STABLE LANGUAGE sql AS 'SELECT pg_sleep(60)'",
    );
    cluster.catch_up();
    let start_with =
        |limit: &str, time: &str| start(|conf| super::fixture::reads_on_node_1(conf).set(limit, time));
    let balancer = start_with("query_timeout", "200ms");
    let mut client = Client::connect(&balancer.target(&database));
    for is_simple in [true, false] {
        assert_ended(&run(&mut client, is_simple, "SELECT nap()"), "57014", 'I');
    }
    let balancer = start_with("idle_transaction_timeout", "400ms");
    let target = balancer.target(&database);
    for is_simple in [true, false] {
        let mut client = Client::connect(&target);
        run(&mut client, is_simple, "BEGIN").succeeded();
        run(&mut client, is_simple, "SELECT count(*) FROM t").succeeded();
        run(&mut client, is_simple, "INSERT INTO t VALUES (1)").succeeded();
        wait::until_equal(["0", "0"].map(str::to_owned), || [active(&target, 0), active(&target, 1)]);
        client.assert_ends("25P03");
    }
    assert_eq!(Client::connect(&target).query_value("SELECT count(*) FROM t"), "0");
}

#[test]
fn timeout_never_cancels_another_statement() {
    let database = shared().database("borderline");
    let balancer = start(|conf| conf.set("query_timeout", "50ms"));
    let target = balancer.target(&database);
    let threads: Vec<_> = (0..6)
        .map(|number| {
            let target = target.clone();
            std::thread::spawn(move || {
                let mut client = Client::connect(&target);
                let mut cancelled = 0;
                for round in 0..60 {
                    // About as long as the limit, so that many cancel requests come too late.
                    let sleep = format!("SELECT pg_sleep(0.0{})", 45 + (round + number) % 40);
                    match load::run(&mut client, &sleep) {
                        Err(WorkError::ErrorResponse(error)) if error.code == "57014" => cancelled += 1,
                        // The function counts as a write, so the cancel request may have hit its commit.
                        Err(WorkError::ErrorResponse(error)) if error.code == "08007" => {
                            client = Client::connect(&target)
                        }
                        result => drop(result.unwrap()),
                    }
                    for is_simple in [true, false, true] {
                        let begun = Instant::now();
                        if let Some(error) = run(&mut client, is_simple, "SELECT 1").error() {
                            // It may exceed the limit itself. A stray cancel request gives another text.
                            assert_eq!(error.message, "canceling statement due to statement timeout");
                            assert!(begun.elapsed() >= Duration::from_millis(50));
                        }
                    }
                }
                cancelled
            })
        })
        .collect();
    assert!(threads.into_iter().map(|thread| thread.join().unwrap()).sum::<usize>() > 0);
}

#[test]
fn limit_of_a_role_applies_to_its_members() {
    let cluster = shared();
    let database = cluster.database("role_timeout");
    cluster.on_primary(
        "postgres",
        "CREATE ROLE hurried; CREATE ROLE hasty; GRANT hurried TO hasty; GRANT hasty TO alice",
    );
    let balancer = start(|conf| {
        conf.set("query_timeout_list", "'role:hurried:200ms,user:postgres:0'").set("query_timeout", "60s")
    });
    let target = balancer.target(&database);
    let alice = Client::connect(&target.with_user("alice")).query(SLEEP);
    assert_ended(&alice, "57014", 'I');
    // A superuser counts as a member only if the role was granted.
    for user in ["bob", "postgres"] {
        Client::connect(&target.with_user(user)).query("SELECT pg_sleep(0.5)").succeeded();
    }
    cluster.on_primary("postgres", "DROP ROLE hurried, hasty");
}

#[test]
fn reload_changes_limits_of_open_sessions() {
    let database = shared().database("reload_timeout");
    let mut balancer = start(|conf| conf);
    let mut client = Client::connect(&balancer.target(&database));
    client.simple(SLEEP).send();
    balancer.rewrite(|conf| conf.set("query_timeout", "200ms"));
    balancer.reload();
    assert_ended(&client.read_until_ready(), "57014", 'I');
    let metrics = balancer.log();
    assert!(metrics.contains("canceling statement due to statement timeout (query_timeout)"), "{metrics}");
}

#[test]
fn batch_without_sync_is_limited_and_frees_its_connection() {
    let database = shared().database("no_sync");
    shared().prepare(&database, "CREATE TABLE t (n int); CREATE TABLE locked (n int)");
    let mut locker = Client::connect(&shared().target(0, &database));
    locker.query("BEGIN; LOCK locked IN SHARE MODE").succeeded();
    let insert = "INSERT INTO t VALUES (1), (2) RETURNING n";
    // (limit, error, statement, rows to execute, with Flush)
    for case @ (limit, code, sql, rows, flushes) in [
        ("query_timeout", "57014", SLEEP, Some(0), true),
        ("query_timeout", "57014", insert, Some(0), true),
        ("query_timeout", "57014", insert, Some(1), true),
        ("query_timeout", "57014", insert, Some(0), false),
        ("query_timeout", "57014", "INSERT INTO locked VALUES (1)", None, true),
        ("idle_transaction_timeout", "25P03", insert, Some(0), true),
    ] {
        let balancer = start(|conf| {
            conf.set(&format!("{limit}_list"), "'user:postgres:500ms'").set("default_pool_size", "1")
        });
        let [mut client, mut other] = [(); 2].map(|()| Client::connect(&balancer.target(&database)));
        client.parse("", sql).bind("", "", &[]);
        if let Some(rows) = rows {
            client.execute("", rows);
        }
        if flushes {
            client.flush();
        }
        assert_eq!(client.send().read_until('E').error_code(), code, "{case:?}");
        assert_eq!(other.query_value("SELECT 1"), "1", "{case:?}");
        if limit == "query_timeout" {
            assert_eq!(client.execute("", 0).sync().send().read_until_ready().kinds(), "Z", "{case:?}");
            assert_eq!(client.query_value("SELECT 1"), "1");
        } else {
            assert!(client.is_closed_within(wait::LIMIT));
        }
        assert_eq!(shared().on_primary(&database, "SELECT count(*) FROM t"), "0", "{case:?}");
    }
}

#[test]
fn idle_limit_of_the_server_keeps_its_sqlstate() {
    let database = shared().database("server_limit");
    shared().prepare(&database, "CREATE TABLE t (n int)");
    let balancer = start(super::fixture::reads_on_node_1);
    let target = balancer.target(&database);
    let mut client = Client::try_connect(&target, &[("idle_in_transaction_session_timeout", "1s")]).unwrap();
    let (read, write) = ("SELECT n FROM t", "INSERT INTO t VALUES (1)");

    // Only the standby is idle here, not the client.
    for sql in ["BEGIN", read, write, "SELECT pg_sleep(1.5)"] {
        client.query(sql).succeeded();
    }
    assert_eq!(client.query("COMMIT").succeeded().tags(), ["COMMIT"]);
    client.query("CREATE TEMP TABLE own (n int)").succeeded();
    client.query("BEGIN; SELECT 1").succeeded();
    assert_eq!(client.read().unwrap().report().code, "25P03", "a pinned session ends");
}

mod hosts {
    use super::*;

    #[test]
    fn replicated_session_ends_with_its_transaction() {
        let cluster = independent_servers(2);
        for node in 0..2 {
            cluster.on_node(node, "postgres", "CREATE TABLE t (n int)");
        }
        let conf = Conf::of(&cluster).set("backend_clustering_mode", "'native_replication'");
        let balancer = Balancer::start_unready(
            conf.set("query_timeout", "300ms").set("idle_transaction_timeout", "300ms"),
        );
        let mut client = Client::connect(&balancer.target("postgres"));
        for is_simple in [true, false] {
            assert_ended(
                &run(&mut client, is_simple, "INSERT INTO t SELECT 1 FROM pg_sleep(60)"),
                "57014",
                'I',
            );
        }
        client.query("BEGIN").succeeded();
        client.query("INSERT INTO t VALUES (1)").succeeded();
        let last = client.read_until('E').error().unwrap();
        assert_eq!((last.severity.as_str(), last.code.as_str()), ("FATAL", "25P03"));
        wait::until_true("the rollback", || {
            (0..2).all(|node| cluster.on_node(node, "postgres", "SELECT count(*) FROM t") == "0")
        });
    }
}
