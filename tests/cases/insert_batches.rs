//! Single inserts of several sessions that share a transaction (`insert_batches`).
//!
//! On a busy machine an insert may run alone. So each scenario is repeated until it has met a batch.

use std::time::Duration;

use crate::harness::balancer::Conf;
use crate::harness::crowd::{AddMessages, Crowd};
use crate::harness::message::Reply;
use crate::harness::{Client, Cluster, shared, wait};

const CLIENTS: usize = 8;
/// The client whose insert is special.
const ODD: usize = 5;
const ROLLED_BACK: &str = "pgbalancer_repeated_inserts_total";

/// A row with a word as its note acts on it. `act` claims to be immutable, as only such functions of users are batched.
const SCHEMA: &str = "CREATE FUNCTION act(note text) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
        IF note = 'talk' THEN RAISE NOTICE 'hello'; END IF;
        IF note = 'sleep' THEN PERFORM pg_sleep(30); END IF;
        RETURN note <> 'fail'; END $$;
    CREATE TABLE e (id bigserial, at timestamptz DEFAULT now(), client int, note text CHECK (act(note)));
    CREATE UNIQUE INDEX ON e (note) WHERE note = 'unique'";

fn crowd_on(cluster: &Cluster, topic: &str, change: impl FnOnce(Conf) -> Conf) -> (Crowd, Client) {
    let mut crowd = Crowd::on(cluster, topic, CLIENTS, change);
    crowd.counter = "pgbalancer_batched_inserts_total";
    cluster.prepare(&crowd.target.database, SCHEMA);
    let direct = Client::connect(&cluster.target(0, &crowd.target.database));
    (crowd, direct)
}

/// Lets batches grow however slow the machine is.
fn forced(conf: Conf) -> Conf {
    conf.set("debug_batches", "on")
}

fn crowd(topic: &str) -> (Crowd, Client) {
    crowd_on(shared(), topic, forced)
}

/// Returns inserts of which that of client `ODD` has this note.
fn inserts(note: &str) -> impl Fn(&mut Client, usize) {
    move |client, number| {
        let note = if number == ODD { note } else { "" };
        let length = if note == "long" { 2_000_000 } else { 0 };
        client.simple(&format!(
            "INSERT INTO e (client, note) VALUES ({number}, '{note}') RETURNING client, repeat('x', {length})"
        ));
    }
}

/// Repeats a scenario on the empty table until the counter has risen by `rise`.
fn until_counted(
    crowd: &mut Crowd,
    direct: &mut Client,
    (counter, rise): (&str, usize),
    scenario: impl Fn(&mut Crowd, &mut Client),
) {
    wait::until_true(counter, || {
        // Batches grow with each round.
        (0..3).for_each(|_| crowd.warm_up(&inserts("")));
        direct.query("DELETE FROM e").succeeded();
        let before = crowd.metric(counter);
        scenario(crowd, direct);
        crowd.metric(counter) >= before + rise as u64
    });
}

/// Checks that each client has its own result and one row, apart from `ODD`, if that gets this error.
fn assert_inserted(replies: &[Reply], direct: &mut Client, error: Option<&str>) {
    let mut expected = String::new();
    for (number, reply) in replies.iter().enumerate() {
        assert_eq!(reply.error().map(|error| error.code).as_deref(), error.filter(|_| number == ODD));
        assert_eq!(reply.status(), 'I');
        if reply.error().is_none() {
            assert_eq!(reply.column("client"), [number.to_string()]);
            expected += &number.to_string();
        }
    }
    assert_eq!(direct.query_value("SELECT string_agg(client::text, '' ORDER BY client) FROM e"), expected);
}

fn replies(crowd: &mut Crowd) -> Vec<Reply> {
    crowd.clients.iter_mut().map(Client::read_until_ready).collect()
}

/// Returns the process of this database that waits for the event, as soon as there is one.
fn await_event(direct: &mut Client, event: &str) -> String {
    let sql = format!(
        "SELECT coalesce(max(pid), 0) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = '{event}'"
    );
    let mut pid = String::new();
    wait::until_true(event, || {
        pid = direct.query_value(&sql);
        pid != "0"
    });
    pid
}

#[test]
fn inserts_share_a_transaction_and_each_client_gets_its_own_result() {
    let (mut crowd, mut direct) = crowd("insert_batches");
    let text = "INSERT INTO e (client) VALUES ($1) RETURNING client";
    let extended = |client: &mut Client, number: usize| {
        client.parse("", text).bind("", "", &[&number.to_string()]).describe('P', "").execute("", 0).sync();
    };
    let prepared = |client: &mut Client, number: usize| {
        client
            .bind("", &format!("p{number}"), &[&number.to_string()])
            .describe('P', "")
            .execute("", 0)
            .sync();
    };
    for (number, client) in crowd.clients.iter_mut().enumerate() {
        client.parse(&format!("p{number}"), text).sync().send().read_until_ready().succeeded();
    }
    let forms: [(&str, AddMessages<'_>); 3] =
        [("TDCZ", &inserts("other")), ("12TDCZ", &extended), ("2TDCZ", &prepared)];
    for (kinds, send) in forms {
        wait::until_true(kinds, || {
            direct.query("DELETE FROM e").succeeded();
            let replies = crowd.run(send);
            assert_inserted(&replies, &mut direct, None);
            assert!(replies.iter().all(|reply| reply.kinds() == kinds), "{replies:?}");
            direct.query_value("SELECT count(DISTINCT xmin::text) <= 2 FROM e") == "t"
        });
    }
    assert_eq!(crowd.clients[0].query_value("SHOW lock_timeout"), "0");
}

#[test]
fn failed_insert_affects_no_other_and_its_class_leaves_the_batches() {
    let (mut crowd, mut direct) = crowd_on(shared(), "insert_batch_error", |conf| conf);
    until_counted(&mut crowd, &mut direct, (ROLLED_BACK, 2), |crowd, direct| {
        assert_inserted(&crowd.run(&inserts("fail")), direct, Some("23514"));
    });
    let before = crowd.metric(ROLLED_BACK);
    (0..25).for_each(|_| drop(crowd.run(&inserts("fail"))));
    assert_eq!(crowd.metric(ROLLED_BACK), before);
}

#[test]
fn notice_goes_to_its_own_client_and_causes_no_repeat() {
    let (mut crowd, mut direct) = crowd("insert_batch_notice");
    wait::until_true("a committed batch", || {
        direct.query("DELETE FROM e").succeeded();
        let replies = crowd.run(&inserts("talk"));
        assert_inserted(&replies, &mut direct, None);
        let told: Vec<usize> =
            (0..CLIENTS).flat_map(|number| vec![number; replies[number].notices().len()]).collect();
        assert_eq!(told, [ODD]);
        direct.query_value("SELECT count(DISTINCT xmin::text) <= 2 FROM e") == "t"
    });
}

#[test]
fn long_answer_is_not_kept() {
    let (mut crowd, mut direct) = crowd("insert_batch_long");
    until_counted(&mut crowd, &mut direct, (ROLLED_BACK, 2), |crowd, direct| {
        let replies = crowd.run(&inserts("long"));
        assert_inserted(&replies, direct, None);
        assert_eq!(replies[ODD].column("repeat")[0].len(), 2_000_000);
    });
}

/// The lock is held for less time than that after which a batch is cancelled.
#[test]
fn batch_does_not_wait_for_a_lock() {
    let (mut crowd, mut direct) = crowd("insert_batch_lock");
    until_counted(&mut crowd, &mut direct, (ROLLED_BACK, 2), |crowd, direct| {
        direct.query("BEGIN; INSERT INTO e (note) VALUES ('unique')").succeeded();
        crowd.send_all(&inserts("unique"));
        direct.query("SELECT pg_sleep(0.1); ROLLBACK").succeeded();
        assert_inserted(&replies(crowd), direct, None);
    });
}

#[test]
fn cancel_affects_only_its_own_insert() {
    let (mut crowd, mut direct) = crowd("insert_batch_cancel");
    until_counted(&mut crowd, &mut direct, (ROLLED_BACK, 2), |crowd, direct| {
        crowd.send_all(&inserts("sleep"));
        await_event(direct, "PgSleep");
        // A server ignores a cancel request that arrives before the repeated insert.
        wait::until_true("the error", || {
            crowd.clients[ODD].cancel();
            crowd.clients[ODD].has_unread_data()
        });
        assert_inserted(&replies(crowd), direct, Some("57014"));
    });
}

#[test]
fn time_limit_affects_only_its_own_insert() {
    let (mut crowd, mut direct) =
        crowd_on(shared(), "insert_batch_limit", |conf| forced(conf).set("query_timeout", "2s"));
    until_counted(&mut crowd, &mut direct, (ROLLED_BACK, 2), |crowd, direct| {
        assert_inserted(&crowd.run(&inserts("sleep")), direct, Some("57014"));
    });
}

#[test]
fn later_messages_wait_for_the_commit() {
    let (mut crowd, mut direct) = crowd("insert_batch_pipeline");
    let counter = crowd.counter;
    until_counted(&mut crowd, &mut direct, (counter, 2), |crowd, direct| {
        let inserted = crowd.run(&|client, number| {
            inserts("")(client, number);
            client.simple(&format!("SELECT count(*) FROM e WHERE client = {number}"));
        });
        assert_inserted(&inserted, direct, None);
        assert!(replies(crowd).iter().all(|reply| reply.value().as_deref() == Some("1")));
    });
}

#[test]
fn sessions_with_other_settings_share_no_transaction() {
    let (mut crowd, mut direct) = crowd("insert_batch_settings");
    crowd.clients[ODD].query("SET synchronous_commit = off").succeeded();
    for _ in 0..5 {
        crowd.warm_up(&inserts(""));
    }
    let sql = format!(
        "SELECT count(*) FROM e, e AS other WHERE e.xmin = other.xmin AND e.client = {ODD} AND other.client <> {ODD}"
    );
    assert_eq!(direct.query_value(&sql), "0");
}

#[test]
fn parameter_turns_insert_batches_off() {
    let (mut crowd, _) = crowd_on(shared(), "insert_batch_off", |conf| conf.set("insert_batches", "off"));
    crowd.run_unbatched(&inserts(""));
    assert!(crowd.metric_with("pgbalancer_unbatched_statements_total", "configuration") >= CLIENTS as u64);
}

#[test]
fn explain_and_metrics_name_the_obstacle() {
    let (mut crowd, mut direct) = crowd_on(shared(), "insert_batch_obstacles", Conf::with_late_transactions);
    let schema = "CREATE TABLE parent (n int PRIMARY KEY); CREATE TABLE child (n int REFERENCES parent);
        CREATE TABLE generated (n int, id int GENERATED ALWAYS AS IDENTITY, u uuid DEFAULT gen_random_uuid());
        CREATE TABLE deferred (n int UNIQUE DEFERRABLE);
        CREATE TABLE deferred_key (n int PRIMARY KEY REFERENCES deferred_key DEFERRABLE);
        CREATE TABLE ruled (n int); CREATE RULE r AS ON INSERT TO ruled DO ALSO NOTHING;
        CREATE TABLE guarded (n int); ALTER TABLE guarded ENABLE ROW LEVEL SECURITY;
        CREATE TABLE parts (n int) PARTITION BY LIST (n); CREATE TABLE part PARTITION OF parts DEFAULT;
        CREATE TABLE triggered (n int) PARTITION BY LIST (n); CREATE TABLE leaf PARTITION OF triggered DEFAULT;
        CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
        CREATE TRIGGER g BEFORE INSERT ON leaf FOR EACH ROW EXECUTE FUNCTION pass();
        CREATE FUNCTION own() RETURNS int STABLE LANGUAGE sql AS 'SELECT 1';
        CREATE TABLE own_default (n int DEFAULT own()); CREATE TABLE outbox (n int, x bigint DEFAULT txid_current());
        CREATE DOMAIN stamp AS bigint DEFAULT txid_current(); CREATE TABLE stamped (n int, x stamp);
        CREATE VIEW viewed AS SELECT n FROM child";
    direct.query(schema).succeeded();
    let into = |tables: &'static str, obstacle| {
        tables.split(' ').map(move |table| (format!("INSERT INTO {table} VALUES (1)"), obstacle, "write"))
    };
    let others = [
        ("INSERT INTO e DEFAULT VALUES", "", "write"),
        ("INSERT INTO e VALUES (nextval('e_id_seq'), DEFAULT), (2, NULL)", "", "write"),
        ("INSERT INTO e (note) VALUES (now())", "transaction_time", "write"),
        ("INSERT INTO e VALUES (1) ON CONFLICT DO NOTHING", "insert_form", "write"),
        (&format!("INSERT INTO e AS {} VALUES (1)", "a".repeat(64)), "insert_form", "write"),
        (&format!("INSERT INTO e (note) VALUES ('{}')", "a".repeat(64)), "", "write"),
        ("INSERT INTO e SELECT 1", "insert_form", "write"),
        ("INSERT INTO e VALUES ((SELECT max(id) FROM e))", "insert_form", "write"),
        ("WITH d AS (DELETE FROM t) INSERT INTO e VALUES (1)", "insert_form", "write"),
        ("INSERT INTO e VALUES (own())", "function", "write"),
        ("INSERT INTO e VALUES (1) RETURNING txid_current()", "function", "write"),
        ("INSERT INTO e VALUES (currval('e_id_seq'))", "function", "write"),
        ("SELECT v FROM t", "", ""),
        ("SELECT 1", "no_table", ""),
        ("SELECT version()", "no_table", "no_table"),
        ("SELECT own() FROM t", "function", "function"),
        ("SELECT now() FROM t", "transaction_time", "transaction_time"),
        ("SELECT v FROM t FOR SHARE", "write", "write"),
        ("SAVEPOINT s", "command", "command"),
    ];
    let rows = into("parent child generated parts deferred deferred_key guarded", "")
        .chain(into("ruled triggered own_default outbox stamped viewed", "table_code"))
        .chain(others.map(|(sql, batch, start)| (sql.to_owned(), batch, start)));
    for (sql, batch, start) in rows {
        let reply = crowd.clients[0].query(&format!("PGPOOL EXPLAIN ROUTE {sql}")).succeeded();
        let name = |column| reply.column(column)[0].split(':').next().unwrap().to_owned();
        assert_eq!(["not_batched_because", "starts_transaction_because"].map(name), [batch, start], "{sql}");
    }
    for sql in ["INSERT INTO parts VALUES (1)", "INSERT INTO e VALUES (nextval('e_id_seq'), DEFAULT)"] {
        crowd.warm_up(&|client, _| _ = client.simple(sql));
    }
    crowd.run_unbatched(&|client, _| _ = client.simple("INSERT INTO triggered VALUES (1)"));
    assert!(crowd.metric_with("pgbalancer_unbatched_statements_total", "table_code") >= CLIENTS as u64);
    for sql in ["BEGIN", "SELECT v FROM t", "SELECT now() FROM t", "COMMIT"] {
        crowd.clients[0].query(sql).succeeded();
    }
    assert_eq!(crowd.metric_with("pgbalancer_late_transaction_starts_total", "transaction_time"), 1);
}

#[test]
fn reads_on_the_primary_are_counted_with_their_own_rule() {
    let (mut crowd, _) = crowd_on(shared(), "true_rules", |conf| conf.weights([1, 1, 1]));
    for sql in [
        "SELECT v FROM t FOR SHARE",
        "BEGIN",
        "DELETE FROM e",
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
    use crate::harness::members;

    /// Needs the primary, but writes nothing.
    const WITHOUT_COMMIT: &str = "SELECT 1 FROM t WHERE false FOR SHARE";

    /// The statement that finds out that the pool is full runs alone, so it is no insert.
    fn only_batched_inserts(client: &mut Client, number: usize) {
        if number == 0 {
            client.simple(WITHOUT_COMMIT);
        } else {
            inserts("")(client, number);
        }
    }

    /// Lets commits wait for a standby that does not exist, or ends their wait.
    fn hold_commits(direct: &mut Client, holds: bool) {
        let names = if holds { "absent" } else { "" };
        direct.query(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'")).succeeded();
        // The checkpointer applies this parameter.
        direct.query("SELECT pg_reload_conf(), pg_sleep(0.1); CHECKPOINT").succeeded();
    }

    /// Returns clients of which all but the first wait for the commit of one batch, and its server process.
    fn committing_batch(cluster: &Cluster, change: fn(Conf) -> Conf) -> (Crowd, Client, String) {
        let (mut crowd, mut direct) = crowd_on(cluster, "insert_batch_commit", |conf| forced(change(conf)));
        crowd.hold = WITHOUT_COMMIT;
        let mut pid = String::new();
        wait::until_true("a complete batch", || {
            (0..3).for_each(|_| crowd.warm_up(&inserts("")));
            direct.query("DELETE FROM e").succeeded();
            hold_commits(&mut direct, true);
            let pending = |crowd: &Crowd| crowd.batched().wrapping_sub(crowd.metric(ROLLED_BACK));
            let before = pending(&crowd);
            crowd.send_all(&only_batched_inserts);
            pid = await_event(&mut direct, "SyncRep");
            let is_complete = pending(&crowd).wrapping_sub(before) == CLIENTS as u64 - 1;
            if !is_complete {
                hold_commits(&mut direct, false);
                replies(&mut crowd);
            }
            is_complete
        });
        crowd.clients.remove(0);
        (crowd, direct, pid)
    }

    #[test]
    fn nobody_is_answered_before_the_commit_which_is_never_cancelled() {
        let cluster = Cluster::private();
        let (mut crowd, mut direct, pid) = committing_batch(&cluster, |conf| conf);
        let mut impatient = crowd.clients.remove(0);
        impatient.cancel();
        assert_eq!(impatient.read_until_ready().error_code(), "08007");
        // The end of the input makes a session retry its message.
        let mut leaving = crowd.clients.remove(0);
        leaving.end_input();
        std::thread::sleep(Duration::from_millis(300));
        assert!(!crowd.clients.iter().any(Client::has_unread_data));
        assert_eq!(await_event(&mut direct, "SyncRep"), pid);
        hold_commits(&mut direct, false);
        assert!(replies(&mut crowd).iter().all(|reply| reply.kinds() == "TDCZ"));
        leaving.read_until_ready().succeeded();
        assert_eq!(impatient.query_value("SELECT count(*) FROM e"), (CLIENTS - 1).to_string());
    }

    #[test]
    fn unknown_commit_is_reported_to_all_and_not_repeated() {
        let cluster = Cluster::private();
        let (mut crowd, mut direct, pid) = committing_batch(&cluster, |conf| conf);
        direct.query(&format!("SELECT pg_terminate_backend({pid})")).succeeded();
        assert!(
            replies(&mut crowd).iter().all(|reply| reply.kinds() == "EZ" && reply.error_code() == "08007")
        );
        hold_commits(&mut direct, false);
        assert_eq!(crowd.clients[0].query_value("SELECT count(*) FROM e"), (CLIENTS - 1).to_string());
    }

    #[test]
    fn commit_after_the_end_of_the_lease_is_not_confirmed() {
        let cluster = Cluster::private();
        let (mut crowd, mut direct, _) = committing_batch(&cluster, members::with_lease);
        let replies: Vec<_> = members::after_lease(&crowd.balancer, || {
            hold_commits(&mut direct, false);
            crowd.clients.iter_mut().map(Client::read_until_ready).collect()
        });
        assert!(replies.iter().all(|reply| reply.error_code() == "08007"));
    }

    #[test]
    fn commit_on_a_detached_primary_is_not_confirmed() {
        let cluster = Cluster::private();
        let (mut crowd, ..) = committing_batch(&cluster, |conf| conf);
        crate::harness::pcp::tool(&crowd.balancer, "pcp_detach_node 0").succeeded();
        assert!(replies(&mut crowd).iter().all(|reply| reply.error_code() == "08007"));
    }

    #[test]
    fn reads_of_others_see_a_batch_although_the_standby_lags() {
        let cluster = Cluster::private();
        let (mut crowd, mut direct) = crowd_on(&cluster, "insert_batch_global", |conf| {
            forced(conf).weights([0, 1, 0]).set("read_after_write", "global")
        });
        crowd.hold = WITHOUT_COMMIT;
        let (counter, count) = (crowd.counter, "SELECT count(*) FROM e");
        until_counted(&mut crowd, &mut direct, (counter, CLIENTS - 1), |crowd, _| {
            cluster.catch_up();
            assert_eq!(Client::connect(&crowd.target).query_value(count), "0");
            cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
            crowd.run(&only_batched_inserts);
            assert_eq!(Client::connect(&crowd.target).query_value(count), (CLIENTS - 1).to_string());
            cluster.on_node(1, "postgres", "SELECT pg_wal_replay_resume()");
        });
    }
}

#[test]
fn forced_batch_needs_no_partner() {
    let (mut crowd, mut direct) = crowd("forced_batches");
    // Only a real field selection may call a function.
    let insert = |note: &str| format!("INSERT INTO e (client, note) VALUES (1, '{note}')");
    wait::until_true("a batch", || {
        crowd.clients[0].query(&insert("(a).b")).succeeded();
        crowd.metric(crowd.counter) > 0
    });
    direct.query("DELETE FROM e").succeeded();
    assert_eq!(crowd.clients[0].query(&insert("fail")).error_code(), "23514");
    assert_eq!(direct.query_value("SELECT count(*) FROM e"), "0");
}
