//! Short reads of several sessions that are sent to a server together (`read_batch_size`).

use std::collections::BTreeSet;
use std::time::Duration;

use crate::harness::crowd::{AddMessages, Crowd};
use crate::harness::message::{Body, Reply};
use crate::harness::recording_proxy::RecordingProxy;
use crate::harness::{Client, Cluster, shared, wait};

fn value_of(client: &mut Client, number: usize) {
    client.simple(&format!("SELECT v FROM t WHERE n = {}", number + 1));
}

#[test]
fn each_client_gets_its_own_rows() {
    let mut crowd = Crowd::batching("read_batches", 20);
    let extended = |client: &mut Client, number: usize| {
        client.parse("", "SELECT v FROM t WHERE n = $1").bind("", "", &[&(number + 1).to_string()]);
        client.describe('P', "").execute("", 0).sync();
    };
    let prepared = |client: &mut Client, number: usize| {
        client.bind("", "p", &[&(number + 1).to_string()]).describe('P', "").execute("", 0).sync();
    };
    for client in &mut crowd.clients {
        client.parse("p", "SELECT v FROM t WHERE n = $1").sync().send().read_until_ready().succeeded();
    }
    let forms: [(&str, AddMessages<'_>); 3] =
        [("TDCZ", &value_of), ("12TDCZ", &extended), ("2TDCZ", &prepared)];
    for (kinds, send) in forms {
        crowd.warm_up(send);
        for _ in 0..3 {
            for (number, reply) in crowd.run(send).into_iter().enumerate() {
                assert_eq!(
                    (reply.kinds(), reply.value()),
                    (kinds.to_owned(), Some(((number + 1) * 10).to_string()))
                );
            }
        }
    }
}

#[test]
fn reads_are_batched_over_a_slow_network() {
    let network = RecordingProxy::delayed(&shared().target(0, "postgres"), Duration::from_millis(5));
    let port = network.target().port.to_string();
    Crowd::with("read_batch_delay", 6, |conf| conf.set("backend_port0", &port)).warm_up(&value_of);
}

#[test]
fn reads_with_a_row_limit_are_batched() {
    let mut crowd = Crowd::batching("read_batch_row_limit", 6);
    let first_row = |client: &mut Client, number: usize| {
        client.parse("", "SELECT n FROM t WHERE n <= $1 ORDER BY n DESC");
        client.bind("", "", &[&number.to_string()]).execute("", 1).sync();
    };
    crowd.warm_up(&first_row);
    let replies = crowd.run(&first_row);
    assert_eq!(replies[0].kinds(), "12CZ");
    for (number, reply) in replies.iter().enumerate().skip(1) {
        assert_eq!((reply.kinds(), reply.value()), ("12DsZ".to_owned(), Some(number.to_string())));
    }
    let reply = crowd.clients[5].execute("", 1).sync().send().read_until_ready();
    assert_eq!(reply.error().unwrap().code, "34000", "the portal has ended with its Sync");
}

/// Divides by zero for client 5.
const DIVISION: &str = "SELECT 100 / (n - 6) FROM t WHERE n = ";

#[test]
fn failed_read_does_not_affect_the_others() {
    let mut crowd = Crowd::batching("read_batch_errors", 12);
    let simple = |client: &mut Client, number: usize| {
        client.simple(&format!("{DIVISION}{}", number + 1));
    };
    let extended = |client: &mut Client, number: usize| {
        client.parse("", &format!("{DIVISION}$1")).bind("", "", &[&(number + 1).to_string()]);
        client.execute("", 0).sync();
    };
    let forms: [AddMessages<'_>; 2] = [&simple, &extended];
    for send in forms {
        crowd.warm_up(&|client, _| send(client, 0));
        let before = crowd.metric("pgbalancer_repeated_reads_total");
        // On a busy machine, the read that fails may run alone.
        wait::until_true("repeated reads", || {
            for (number, reply) in crowd.run(send).into_iter().enumerate() {
                if number == 5 {
                    assert_eq!((reply.error_code().as_str(), reply.status()), ("22012", 'I'));
                } else {
                    assert_eq!(reply.succeeded().value(), Some((100 / (number as i32 - 5)).to_string()));
                }
            }
            crowd.metric("pgbalancer_repeated_reads_total") > before
        });
    }
}

#[test]
fn error_position_is_that_of_the_own_text() {
    let mut crowd = Crowd::batching("read_batch_position", 6);
    let text = "SELECT v FROM t WHERE n = 12345678901234567890123456789012345678901::int";
    crowd.warm_up(&|client, _| {
        client.simple("SELECT v FROM t WHERE n = 1::int");
    });
    let direct =
        Client::connect(&shared().target(0, "postgres").with_database(&crowd.target.database)).query(text);
    let replies = crowd.run(&|client, number| {
        client.simple(if number == 3 { text } else { "SELECT v FROM t WHERE n = 2::int" });
    });
    for (number, reply) in replies.into_iter().enumerate() {
        match number {
            3 => assert_eq!(reply.error(), direct.error()),
            _ => assert_eq!(reply.succeeded().value().as_deref(), Some("20")),
        }
    }
}

/// While a batch waits for a lock, one client cancels its read, and another one disconnects.
#[test]
fn clients_leave_a_waiting_batch_without_the_others() {
    let mut crowd = Crowd::batching("read_batch_cancel", 8);
    crowd.warm_up(&value_of);
    let mut locker = Client::connect(&shared().target(0, &crowd.target.database));
    locker.query("BEGIN").succeeded();
    locker.query("LOCK TABLE t").succeeded();
    crowd.send_all(&value_of);
    crowd.clients[2].cancel();
    assert_eq!(crowd.clients[2].read_until_ready().error_code(), "57014");
    drop(crowd.clients.remove(7));
    locker.query("COMMIT").succeeded();
    for number in [0, 1, 3, 4, 5, 6] {
        let reply = crowd.clients[number].read_until_ready();
        assert_eq!(reply.succeeded().value(), Some(((number + 1) * 10).to_string()));
    }
    assert_eq!(crowd.clients[2].query_value("SELECT v FROM t WHERE n = 3"), "30");
}

#[test]
fn changed_table_is_noticed_like_without_a_batch() {
    let mut crowd = Crowd::batching("read_batch_ddl", 6);
    let text = "SELECT * FROM t WHERE n = $1";
    let send = |client: &mut Client, _: usize| {
        client.bind("", "p", &["1"]).execute("", 0).sync();
    };
    let mut direct = Client::connect(&shared().target(0, &crowd.target.database));
    for client in crowd.clients.iter_mut().chain([&mut direct]) {
        client.parse("p", text).describe('S', "p").sync().send().read_until_ready().succeeded();
    }
    crowd.warm_up(&send);
    send(&mut direct, 0);
    direct.send().read_until_ready().succeeded();
    shared().on_primary(&crowd.target.database, "ALTER TABLE t ADD COLUMN w int");
    send(&mut direct, 0);
    let expected = direct.send().read_until_ready().error_code();
    assert_eq!(expected, "0A000");
    for reply in crowd.run(&send) {
        assert_eq!(reply.error_code(), expected);
    }
}

#[test]
fn long_answers_and_slow_reads_are_not_batched() {
    let mut crowd = Crowd::new("read_batch_long", 4);
    for text in ["SELECT repeat('x', 20000 + n) FROM t WHERE n = 1", "SELECT count(*) FROM t, t AS u, t AS w"]
    {
        for _ in 0..5 {
            for reply in crowd.run(&|client, _| {
                client.simple(text);
            }) {
                reply.succeeded();
            }
        }
    }
    // The first two long answers show that there are any.
    assert!(crowd.batched() <= 2, "{}", crowd.batched());
}

#[test]
fn long_requests_are_not_batched() {
    let mut crowd = Crowd::batching("read_batch_long_request", 4);
    let read = |client: &mut Client, length| {
        let value = "x".repeat(length);
        client.parse("", "SELECT v FROM t WHERE n = 1 AND $1 <> ''");
        client.bind("", "", &[&value]).execute("", 0).sync();
    };
    crowd.warm_up(&|client, _| read(client, 1));
    crowd.run_unbatched(&|client, _| read(client, 64 << 10));
}

/// The server reports a name that is too long while it parses the text: before the first read of a simple query runs.
#[test]
fn notice_reaches_only_the_client_that_caused_it() {
    let mut crowd = Crowd::batching("read_batch_notice", 6);
    let text = |number: usize| {
        let name = if number < 3 { "v".to_owned() } else { "v".repeat(70) };
        format!("SELECT v AS {name} FROM t WHERE n = 1")
    };
    let simple = |client: &mut Client, number: usize| {
        client.simple(&text(number));
    };
    let extended = |client: &mut Client, number: usize| {
        client.parse("", &text(number)).bind("", "", &[]).execute("", 0).sync();
    };
    let forms: [AddMessages<'_>; 2] = [&simple, &extended];
    for send in forms {
        let before = crowd.metric("pgbalancer_repeated_reads_total");
        wait::until_true("a notice in a batch", || {
            for (number, reply) in crowd.run(send).into_iter().enumerate() {
                assert_eq!(reply.notices().len(), usize::from(number >= 3), "client {number}");
                assert_eq!(reply.succeeded().value().as_deref(), Some("10"));
            }
            crowd.metric("pgbalancer_repeated_reads_total") > before
        });
    }
}

#[test]
fn each_client_gets_its_own_columns_and_formats() {
    let mut crowd = Crowd::batching("read_batch_formats", 8);
    let send = |client: &mut Client, number: usize| {
        let (column, is_binary) = (["n", "v"][number / 4], number % 2 == 1);
        let bind = Body::default().text("").text("").int16(0).int16(0).int16(1).int16(is_binary.into());
        client.parse("", &format!("SELECT {column} FROM t WHERE n = 7")).message('B', bind);
        client.describe('P', "").execute("", 0).sync();
    };
    crowd.warm_up(&send);
    let mut direct = Client::connect(&shared().target(0, &crowd.target.database));
    let bytes =
        |reply: Reply| -> Vec<_> { reply.messages.into_iter().map(|it| (it.kind, it.body)).collect() };
    for (number, reply) in crowd.run(&send).into_iter().enumerate() {
        send(&mut direct, number);
        assert_eq!(bytes(reply), bytes(direct.send().read_until_ready().succeeded()), "client {number}");
    }
}

#[test]
fn each_read_gets_its_own_time() {
    let mut crowd = Crowd::batching("read_batch_time", 6);
    let function = "CREATE FUNCTION own_now() RETURNS timestamptz STABLE LANGUAGE sql AS 'SELECT now()'";
    shared().prepare(&crowd.target.database, function);
    for time in ["now()", "current_timestamp", "statement_timestamp()", "'now'::timestamptz", "own_now()"] {
        let replies = crowd.run_unbatched(&|client, _| {
            client.simple(&format!("SELECT {time} FROM t WHERE n = 1"));
        });
        let times: BTreeSet<_> = replies.iter().map(Reply::value).collect();
        assert_eq!(times.len(), replies.len(), "{time}");
    }
}

/// A batch keeps its locks until its end. With different tables it could deadlock with DDL.
#[test]
fn reads_of_different_tables_are_in_different_batches() {
    let mut crowd = Crowd::batching("read_batch_tables", 12);
    let tables = "CREATE TABLE u AS TABLE t; CREATE TABLE v AS TABLE t; CREATE TABLE w AS TABLE t";
    shared().prepare(&crowd.target.database, tables);
    let send = |client: &mut Client, number: usize| {
        client.simple(&format!("SELECT n FROM {} WHERE n = 1", ["t", "u", "v", "w"][number % 4]));
    };
    crowd.warm_up(&send);
    for _ in 0..10 {
        crowd.run(&send);
    }
    let (batches, reads) = (crowd.metric("pgbalancer_read_batches_total"), crowd.batched());
    assert!(reads <= 3 * batches, "{reads} reads in {batches} batches, but three clients read each table");
}

#[test]
fn views_and_partitioned_tables_are_batched() {
    let mut crowd = Crowd::batching("read_batch_parts", 6);
    let relations = "CREATE VIEW w AS TABLE t;
        CREATE TABLE p (n int, v int) PARTITION BY RANGE (n); CREATE TABLE p1 PARTITION OF p DEFAULT";
    shared().prepare(&crowd.target.database, relations);
    for relation in ["w", "p"] {
        crowd.warm_up(&|client, _| {
            client.simple(&format!("SELECT v FROM {relation} WHERE n = 1"));
        });
    }
}

/// The error of another read would roll their writes back, and later reads would see their settings.
#[test]
fn reads_that_call_functions_without_their_names_are_not_batched() {
    let function = |value: &str, arguments: &str, result: &str| {
        format!("CREATE FUNCTION f({arguments}) RETURNS {result} LANGUAGE sql AS 'SELECT {value}';")
    };
    let cases = [
        (
            function("1", "int, int", "int")
                + "CREATE OPERATOR ### (function = f, leftarg = int, rightarg = int)",
            "n ### 1",
        ),
        (function("true", "int", "bool") + "CREATE DOMAIN d AS int CHECK (f(VALUE))", "n::d"),
        (function("current_date", "int", "date") + "CREATE CAST (int AS date) WITH FUNCTION f", "n::date"),
        (function("1", "t", "int"), "t.f"),
        (function("1", "int", "int"), "(n).f"),
    ];
    for (definition, call) in cases {
        let mut crowd = Crowd::batching("read_batch_calls", 5);
        shared().prepare(&crowd.target.database, &definition);
        crowd.run_unbatched(&|client, _| {
            client.simple(&format!("SELECT {call} FROM t WHERE n = 1"));
        });
    }
}

#[test]
fn statistics_count_each_read_of_a_batch() {
    let mut crowd = Crowd::batching("read_batch_counts", 10);
    crowd.warm_up(&value_of);
    let selects = |crowd: &mut Crowd| -> usize {
        crowd.holder.query("SHOW POOL_NODES").succeeded().column("select_cnt")[0].parse().unwrap()
    };
    let before = selects(&mut crowd);
    crowd.run(&value_of);
    assert_eq!(selects(&mut crowd) - before, 10);
}

#[test]
fn reads_run_alone_with_a_batch_size_of_one() {
    let mut crowd = Crowd::with("unbatched", 4, |conf| conf.set("read_batch_size", "1"));
    let replies = crowd.run_unbatched(&value_of);
    assert_eq!(replies[3].value().as_deref(), Some("40"));
}

#[test]
fn reads_with_hints_are_not_batched() {
    let mut crowd = Crowd::batching("read_batch_hints", 4);
    crowd.warm_up(&|client, _| _ = client.simple("/* plain */ SELECT n FROM t"));
    crowd.run_unbatched(&|client, _| _ = client.simple("/*+ SeqScan(t) */ SELECT n FROM t"));
}

#[test]
fn batched_are_logged_like_others() {
    for (name, value) in
        [("log_statement", "on"), ("log_min_duration_statement", "0"), ("log_per_node_statement", "on")]
    {
        let mut crowd = Crowd::with(&format!("batched_{name}"), 4, |conf| {
            conf.set(name, value).set("debug_batches", "on")
        });
        let rounds = std::cell::Cell::new(0);
        crowd.warm_up(&|client, number| {
            rounds.set(rounds.get() + usize::from(number == 0));
            value_of(client, number)
        });
        for n in 1..=4 {
            wait::until_equal(rounds.get(), || {
                crowd.balancer.log().matches(&format!("WHERE n = {n}")).count()
            });
        }
    }
}

#[test]
fn named_reads_are_batched_with_the_guarantees_of_the_profile() {
    let mut crowd = Crowd::with("read_batch_profile", 6, |conf| {
        let conf = Crowd::always_batched(conf);
        conf.set("read_after_write", "global").set("monotonic_reads", "on")
    });
    for (number, client) in crowd.clients.iter_mut().enumerate() {
        client
            .parse(&format!("own_{number}"), "SELECT v FROM t WHERE n = $1")
            .sync()
            .send()
            .read_until_ready()
            .succeeded();
    }
    let read = |client: &mut Client, number: usize| {
        client.bind("", &format!("own_{number}"), &[&(number + 1).to_string()]).execute("", 0).sync();
    };
    // The statement is shared from its sixth execution.
    for _ in 0..5 {
        for reply in crowd.run(&read) {
            reply.succeeded();
        }
    }
    crowd.warm_up(&read);
    let answers: Vec<_> =
        crowd.run(&read).iter().map(|reply| (reply.value().unwrap(), reply.status())).collect();
    assert_eq!(answers, [10, 20, 30, 40, 50, 60].map(|value| (value.to_string(), 'I')));

    // The shared statement is invisible, and comes back after it was removed.
    assert_eq!(crowd.holder.query_value("SELECT count(*) FROM pg_prepared_statements"), "0");
    crowd.warm_up(&read);
    crowd.holder.query("DEALLOCATE ALL").succeeded();
    crowd.warm_up(&read);
    crowd.holder.query("ALTER TABLE t ALTER v TYPE text").succeeded();
    assert!(crowd.run(&read).iter().all(|reply| reply.error_code() == "0A000"));
}

#[test]
fn cached_results_are_not_mixed_with_batches() {
    let mut crowd = Crowd::with("read_batch_cache", 4, |conf| conf.set("memory_cache_enabled", "on"));
    crowd.run_unbatched(&value_of);
    crowd.holder.query("UPDATE t SET v = 0").succeeded();
    assert!(crowd.run_unbatched(&value_of).iter().all(|reply| reply.value().as_deref() == Some("0")));
}

#[test]
fn time_limit_ends_only_the_reads_that_exceed_it() {
    let mut crowd = Crowd::with("read_batch_timeout", 4, |conf| conf.set("query_timeout", "2s"));
    crowd.warm_up(&value_of);
    let mut locker = Client::connect(&shared().target(0, &crowd.target.database));
    locker.query("BEGIN; LOCK TABLE t").succeeded();
    crowd.send_all(&value_of);
    // The others wait for the only connection meanwhile.
    let first =
        wait::until("an error", wait::LIMIT, || crowd.clients.iter().position(Client::has_unread_data));
    locker.query("COMMIT").succeeded();
    assert_eq!(crowd.clients.remove(first).read_until_ready().error_code(), "57014");
    crowd.clients.iter_mut().for_each(|client| drop(client.read_until_ready().succeeded()));
}

#[test]
fn client_that_does_not_read_delays_no_other() {
    let mut crowd = Crowd::batching("read_batch_slow_client", 4);
    let text = "SELECT repeat('x', 8000) FROM t WHERE n = 1";
    let send = |client: &mut Client, _: usize| {
        client.simple(text);
    };
    crowd.warm_up(&send);
    let mut slow = Client::connect(&crowd.target);
    // More than the buffers of the sockets hold, one after the other: a pipeline would keep its connection.
    for _ in 0..2000 {
        slow.simple(text).send();
        crowd.clients[..2].iter_mut().for_each(|client| drop(client.query(text).succeeded()));
    }
    crowd.warm_up(&send);
    (0..2000).for_each(|_| assert_eq!(slow.read_until_ready().value().map(|row| row.len()), Some(8000)));
}

#[test]
fn explain_and_metrics_say_why_a_read_is_not_batched() {
    let mut crowd = Crowd::new("batch_obstacles", 8);
    crowd.holder.query("CREATE FUNCTION own() RETURNS int STABLE LANGUAGE sql AS 'SELECT 1'").succeeded();
    let rows = [
        ("INSERT INTO t VALUES (1)", "write"),
        ("SELECT v FROM t", ""),
        ("SELECT 1", "no_table"),
        ("SELECT version()", "no_table"),
        ("SELECT own() FROM t", "function"),
        ("SELECT now() FROM t", "transaction_time"),
        ("SELECT v FROM t FOR SHARE", "write"),
        ("SAVEPOINT s", "command"),
    ];
    for (sql, reason) in rows {
        let reply = crowd.clients[0].query(&format!("PGPOOL EXPLAIN ROUTE {sql}")).succeeded();
        assert_eq!(reply.column("not_batched_because")[0].split(':').next(), Some(reason), "{sql}");
    }
    crowd.run_unbatched(&|client, _| _ = client.simple("INSERT INTO t VALUES (1)"));
    assert!(
        crowd.metric_with("pgbalancer_unbatched_statements_total", "write") >= crowd.clients.len() as u64
    );
}

#[test]
fn reads_on_the_primary_are_counted_with_their_own_rule() {
    let mut crowd = Crowd::with("true_rules", 1, |conf| conf.weights([1, 1, 1]));
    for sql in [
        "SELECT v FROM t FOR SHARE",
        "BEGIN",
        "DELETE FROM t WHERE n = 1",
        "SELECT v FROM t",
        "SELECT n FROM t",
        "COMMIT",
    ]
    .repeat(3)
    {
        crowd.clients[0].extended(sql, &[]).succeeded();
    }
    let counts =
        ["row_locks", "continuation"].map(|rule| crowd.metric_with("pgbalancer_primary_reads_total", rule));
    assert_eq!(counts, [3, 0]);
}

mod hosts {
    use super::*;

    /// The batch has locked one table and waits for the other. Then the standby must replay a lock of the first one.
    #[test]
    fn reads_of_a_batch_are_repeated_after_a_recovery_conflict() {
        let cluster = Cluster::private();
        cluster.on_node(1, "postgres", "ALTER SYSTEM SET max_standby_streaming_delay = 0");
        cluster.on_node(1, "postgres", "SELECT pg_reload_conf()");
        let mut crowd = Crowd::on(&cluster, "read_batch_conflict", 6, |conf| {
            Crowd::always_batched(conf).weights([0, 1, 0])
        });
        crowd.hold = "SELECT 1";
        let database = crowd.target.database.clone();
        cluster.prepare(&database, "CREATE TABLE u AS SELECT 1 AS one");
        // The read that finds out that the pool is full runs alone, so it must not need the locks.
        let send = |client: &mut Client, number: usize| {
            let from = if number == 0 { "(VALUES (1, 10)) AS one (n, v)" } else { "t, u" };
            client.simple(&format!("SELECT v FROM {from} WHERE n = {}", number + 1));
        };
        let (mut locker, mut standby) =
            [0, 1].map(|node| Client::connect(&cluster.target(node, &database))).into();
        // A batch is given up after 250 ms, so the server itself begins the conflict as soon as the batch waits.
        let resume_when_blocked = "DO $$ BEGIN
        WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted) LOOP PERFORM pg_sleep(0.002); END LOOP;
        PERFORM pg_wal_replay_resume(); END $$";
        // Standbys get only WAL that is flushed.
        let flush = || cluster.on_primary("postgres", "SELECT pg_logical_emit_message(true, '', '')");
        // On a busy machine, the first read may run alone.
        wait::until_true("a conflict with a batch", || {
            crowd.warm_up(&send);
            let before = crowd.metric("pgbalancer_repeated_reads_total");
            locker.query("BEGIN; LOCK TABLE u").succeeded();
            flush();
            cluster.catch_up();
            standby.query("SELECT pg_wal_replay_pause()").succeeded();
            locker.query("LOCK TABLE t; COMMIT").succeeded();
            flush();
            standby.simple(resume_when_blocked).send();
            crowd.send_all(&send);
            standby.read_until_ready().succeeded();
            let mut errors = Vec::new();
            for (number, reply) in crowd.clients.iter_mut().map(Client::read_until_ready).enumerate() {
                match reply.value() {
                    Some(value) => assert_eq!(value, ((number + 1) * 10).to_string()),
                    None => errors.push(reply.error_code()),
                }
            }
            assert!(errors.len() <= 1 && errors.iter().all(|code| code.starts_with("40")), "{errors:?}");
            errors.is_empty() && crowd.metric("pgbalancer_repeated_reads_total") > before
        });
    }
}
