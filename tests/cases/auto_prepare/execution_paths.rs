//! Each way in which drivers send a read is prepared, and gets the answers of a direct connection.

use super::*;

const READ: &str = "SELECT s FROM u JOIN t USING (n) WHERE n = $1";

/// Its generic plan divides by zero, and the plan for the value 0 does not.
const FAILS_IF_PREPARED: &str = "SELECT CASE WHEN $1 = 0 THEN n ELSE 100 / 0 END FROM t WHERE n = 1";

fn add_execution<'a>(client: &'a mut Client, sql: &str, value: &str) -> &'a mut Client {
    client.parse("", sql).bind("", "", &[value]).describe('P', "").execute("", 0)
}

impl Pair {
    /// Compares the replies up to a message of type `last`, or up to an error. Returns false after an error.
    fn compare_until(&mut self, last: char, count: usize, add: impl Fn(&mut Client)) -> bool {
        let [ours, expected] = [&mut self.crowd.clients[0], &mut self.direct].map(|client| {
            add(client);
            client.send();
            let mut messages = Vec::new();
            let mut left = count;
            while left > 0 {
                let message = client.read().unwrap();
                if message.kind == last {
                    left -= 1;
                } else if message.kind == 'E' && last != 'Z' {
                    left = 0;
                }
                messages.push(message);
            }
            messages
        });
        assert_eq!(ours, expected);
        ours.iter().all(|message| message.kind != 'E')
    }
}

#[test]
fn read_that_is_bound_after_a_flush_is_prepared() {
    let mut pair = Pair::forced();
    let run = |pair: &mut Pair, sql: &str, value: &str| {
        for repeats_parse in [false, true].repeat(4) {
            pair.compare_until('T', 1, |client| _ = client.parse("", sql).describe('S', "").flush());
            assert!(pair.compare_until('Z', 1, |client| {
                if repeats_parse {
                    client.parse("", sql);
                }
                client.bind("", "", &[value]).execute("", 0).sync();
            }));
        }
    };
    for _ in ["autocommit", "transaction"] {
        assert_eq!(pair.count_prepared(|pair| run(pair, READ, "7")), 8);
        run(&mut pair, FAILS_IF_PREPARED, "0");
        pair.run("BEGIN");
    }
}

/// postgres.js sends no Flush once it knows that the values are numbers.
#[test]
fn read_that_is_described_and_bound_at_once_is_prepared() {
    let mut pair = Pair::forced();
    let run = |pair: &mut Pair, sql: &str, value: &str| {
        for _ in 0..8 {
            pair.compare_until('Z', 1, |client| {
                client.parse("", sql).describe('S', "").bind("", "", &[value]).execute("", 0).sync();
            });
        }
    };
    for next in ["BEGIN", "ROLLBACK"] {
        assert_eq!(pair.count_prepared(|pair| run(pair, READ, "7")), 8);
        run(&mut pair, FAILS_IF_PREPARED, "0");
        run(&mut pair, "SELECT v FROM t WHERE n > $1 ORDER BY n LIMIT 2 OFFSET 2", "1");
        // The session still has the statement.
        assert!(pair.compare_until('Z', 1, |client| _ = client.bind("", "", &["5"]).execute("", 0).sync()));
        run(&mut pair, "SELECT v FROM t WHERE n = $1", "x");
        pair.run(next);
    }
}

#[test]
fn described_read_has_the_parameter_types_of_a_direct_migration() {
    let mut pair = Pair::forced();
    let run = |pair: &mut Pair| {
        assert!(pair.compare_until('Z', 1, |client| {
            client.parse("", "SELECT v FROM t WHERE n = $1").describe('S', "");
            client.bind("", "", &["7"]).execute("", 0).sync();
        }));
    };
    // The speculative execution has no transaction, begins one, or has a savepoint.
    for (new_type, start) in
        [("int8", vec![]), ("int2", vec!["BEGIN"]), ("int4", vec!["BEGIN", "SELECT now()"])]
    {
        wait::until_true("a prepared read", || pair.count_prepared(run) == 1);
        pair.direct.query(&format!("ALTER TABLE t ALTER n TYPE {new_type}")).succeeded();
        for sql in start {
            pair.run(sql);
        }
        run(&mut pair);
        pair.run("COMMIT");
    }
}

/// The failed speculative execution releases the lock of the first Parse, for which the migration waits.
#[test]
fn original_after_a_migration_returns_no_other_types() {
    let mut pair = Pair::forced();
    let sql = "SELECT v FROM t WHERE n > $1 LIMIT 2";
    let waiting = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = '{}' AND wait_event_type = 'Lock'",
        pair.crowd.target.database
    );
    let client = &mut pair.crowd.clients[0];
    client.parse("", sql).describe('S', "").flush().send().read_until('T');
    pair.direct.simple("ALTER TABLE t ALTER v TYPE real").send();
    wait::until_equal("1".to_owned(), || shared().on_primary("postgres", &waiting));
    let reply = client.parse("", sql).bind("", "", &["1"]).execute("", 0).sync().send().read_until_ready();
    assert_eq!((&*reply.kinds(), &*reply.error_code()), ("1EZ", "0A000"));
}

#[test]
fn pipeline_of_reads_is_prepared_and_others_name_the_reason() {
    let mut pair = Pair::forced();
    let reads = |client: &mut Client| {
        for number in 0..1000 {
            add_execution(client, READ, &number.to_string());
        }
        client.sync();
    };
    for _ in ["autocommit", "transaction"] {
        assert_eq!(pair.count_prepared(|pair| assert!(pair.compare_until('Z', 1, reads))), 1000);
        pair.run("BEGIN");
    }
    pair.run("COMMIT");
    let other = "SELECT v FROM t WHERE n = $1";
    let mixed = |client: &mut Client| {
        add_execution(client, other, "1");
        add_execution(client, "UPDATE t SET v = v WHERE n = $1", "1").sync();
    };
    assert_eq!(pair.count_prepared(|pair| assert!(pair.compare_until('Z', 1, mixed))), 0);
    let reasons = pair.crowd.holder.query("SHOW POOL_STATEMENTS").column("not_prepared_because");
    assert!(reasons.iter().any(|reason| reason.starts_with("pipeline")), "{reasons:?}");
}

/// Each sequence is a sync group with up to three Flush messages. Its writes must survive a failed speculative execution.
#[test]
fn prepared_sequences_get_direct_answers_in_pipelines() {
    const STATEMENTS: [(&str, &str); 9] = [
        (READ, "1"),
        (READ, "2"),
        (READ, "x"),
        (FAILS_IF_PREPARED, "0"),
        (FAILS_IF_PREPARED, "0"),
        ("SELECT 1 / (n - 3) FROM t WHERE n <= $1 ORDER BY n", "2"),
        ("SELECT n FROM u WHERE m = 'glad' AND at < now() AND n = $1", "3"),
        ("SELECT count(*) FROM log WHERE who = current_setting('app.who') AND n > $1", "0"),
        ("INSERT INTO log VALUES (current_setting('app.who'), $1)", "1"),
    ];
    let mut pair = Pair::forced();
    pair.crowd.holder.run(&["CREATE TABLE log (who text, n int)"]);
    pair.crowd.clients[0].run(&["SET app.who = ours"]);
    pair.direct.run(&["SET app.who = direct"]);
    let first = number("PREPARED_SEQUENCES_SEED").unwrap_or(0);
    for seed in first..first + 4 * sequence_count() {
        eprintln!("sequence {seed}");
        // Otherwise the reads of the log would get slower with each sequence.
        if seed % 500 == 499 {
            pair.direct.run(&["DELETE FROM log", "VACUUM log"]);
        }
        let random = &mut Rng::new(seed);
        let is_transaction = random.chance(40);
        if is_transaction {
            pair.run("BEGIN");
        }
        for flushes in (0..=random.below(4)).rev() {
            let statements: Vec<_> = (0..=random.below(3)).map(|_| *random.pick(&STATEMENTS)).collect();
            let add = |client: &mut Client| {
                for (sql, value) in &statements {
                    add_execution(client, sql, value);
                }
                _ = if flushes == 0 { client.sync() } else { client.flush() };
            };
            if flushes == 0 {
                pair.compare_until('Z', 1, add);
            } else if !pair.compare_until('C', statements.len(), add) {
                pair.compare_until('Z', 1, |client| _ = add_execution(client, READ, "1").sync());
                break;
            }
        }
        if is_transaction {
            pair.compare_until('Z', 1, |client| _ = client.simple("COMMIT"));
        }
    }
    assert!(pair.prepared_calls() > sequence_count());
}

#[test]
fn time_limit_in_a_pipeline_skips_the_rest_of_its_sync_group() {
    let mut pair = Pair::forced();
    let free = "SELECT v FROM t WHERE n = $1";
    let client = &mut pair.crowd.clients[0];
    client.run(&["SET lock_timeout = 50"]);
    for sql in [free, READ] {
        client.extended(sql, &["1"]).succeeded();
    }
    pair.direct.run(&["BEGIN", "LOCK u"]);
    for status in ['I', 'E'] {
        add_execution(client, free, "1");
        let reply = add_execution(client, READ, "1").flush().send().read_until('E');
        assert_eq!((&*reply.kinds(), &*reply.error_code()), ("12TDCE", "55P03"));
        let reply = add_execution(client, "DELETE FROM t WHERE n = $1", "1").sync().send().read_until_ready();
        assert_eq!((&*reply.kinds(), reply.status()), ("Z", status));
        client.run(&["ROLLBACK", "BEGIN"]);
    }
}

#[test]
fn lone_read_that_waits_for_a_lock_is_not_cancelled() {
    let mut pair = Pair::forced();
    let read = "SELECT n FROM u WHERE n = 1";
    let waiting = format!(
        "SELECT query FROM pg_stat_activity WHERE datname = '{}' AND wait_event_type = 'Lock' AND query_start < now() - interval '1.5 s'",
        pair.crowd.target.database
    );
    pair.run(read);
    let since = shared().primary().log.position();
    pair.direct.run(&["BEGIN", "LOCK u"]);
    pair.crowd.clients[0].simple(read).send();
    // After a cancel request, the original text would wait.
    wait::until_equal(read.replace('1', "$1"), || shared().on_primary("postgres", &waiting));
    pair.direct.run(&["COMMIT"]);
    assert_eq!(pair.crowd.clients[0].read_until_ready().value().unwrap(), "1");
    assert_eq!(pair.crowd.batched(), 0);
    // A login to this database would exceed the size of the pool.
    let statements = shared().primary().log.statements(since, &pair.crowd.target.database);
    assert!(!statements.iter().any(|sql| sql.contains("pg_locks WHERE NOT granted")), "{statements:?}");
}

#[test]
fn logs_and_patterns_do_not_prevent_preparation() {
    let mut crowd = Crowd::with("prepare_logged", 1, |conf| {
        conf.set("auto_prepare", "on")
            .set("debug_batches", "on")
            .set("primary_routing_query_pattern_list", "'.*n = 13'")
            .set("log_min_messages", "debug1")
            .set("log_client_messages", "on")
            .set("log_backend_messages", "verbose")
            .set("notice_per_node_statement", "on")
            .set("log_per_node_statement", "on")
            .set("read_after_write", "off")
            .weights([0, 1, 0])
    });
    let client = &mut crowd.clients[0];
    for (number, node) in [(12, 1), (13, 0), (14, 1)] {
        let reply = client.query(&format!("SELECT v FROM t WHERE n = {number}")).succeeded();
        assert!(format!("{:?}", reply.notices()).contains(&format!("DB node id: {node}")), "{number}");
    }
    assert!(client.query("SHOW POOL_STATEMENTS").column("prepared").contains(&"3".to_owned()));
}

#[test]
fn reads_of_a_listening_session_are_prepared() {
    let mut pair = Pair::forced();
    let read = "SELECT v FROM t WHERE n = 1";
    pair.crowd.clients[0].run(&["LISTEN news", read]);
    assert_eq!(pair.count_prepared(|pair| pair.compare(read)), 8);
    pair.run("BEGIN");
    shared().on_primary(&pair.crowd.target.database, "SELECT pg_notify('news', '') IS NULL");
    // The Sync of a speculative execution must not deliver the notification within the transaction.
    assert_eq!(pair.count_prepared(|pair| pair.compare(read)), 8);
    pair.crowd.clients[0].simple("COMMIT").send().read_until('A');
}
