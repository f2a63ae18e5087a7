//! Rules of operators reject, queue, route and limit statements.

use super::rest_sessions::{bctl, waiting};
use crate::harness::balancer::Conf;
use crate::harness::rest::{get, post};
use crate::harness::{Balancer, Client, crashes, shared, wait};

/// Runs as long as another session has the lock of the row.
const UPDATE: &str = "UPDATE t SET n = n + 1";
const LOCK: &str = "BEGIN; SELECT FROM t FOR UPDATE";

struct Setup {
    balancer: Balancer,
    database: String,
}

impl Setup {
    fn new(name: &str, parameters: &[(&str, &str)]) -> Setup {
        let database = shared().database(name);
        shared().prepare(&database, "CREATE TABLE t (n int); INSERT INTO t VALUES (0)");
        let common = [
            ("pool_mode", "transaction"),
            ("rest_api_enabled", "on"),
            ("num_init_children", "2"),
            ("sessions_per_child", "6"),
            ("default_pool_size", "4"),
        ];
        let conf = common
            .iter()
            .chain(parameters)
            .fold(Conf::of(shared()), |conf, (name, value)| conf.set(name, value));
        Setup { balancer: Balancer::start(conf), database }
    }

    fn connect(&self) -> Client {
        Client::connect(&self.balancer.target(&self.database))
    }

    fn rule(&self, options: &str) {
        self.connect().query(&format!("PGPOOL RULE 'r' {options}")).succeeded();
    }

    fn limit(&self, count: u32) {
        self.rule(&format!("STATEMENT '{UPDATE}' MAX_CONCURRENT {count}"));
    }

    fn count(&self, name: &str) -> Option<u64> {
        get(&self.balancer, "/api/v1/statements/rules").success_json()["rules"][0][name].as_u64()
    }

    fn wait_counts(&self, running: u64, waiting: u64) {
        wait::until_equal([running, waiting].map(Some), || ["running", "waiting"].map(|it| self.count(it)));
    }

    fn lock(&self) -> Client {
        let mut client = self.connect();
        client.query(LOCK).succeeded();
        client
    }

    fn update(&self) -> Client {
        let mut client = self.connect();
        client.simple(UPDATE).send();
        client
    }
}

#[test]
fn queued_statements_hold_no_connection() {
    let setup = Setup::new("rule_queue", &[]);
    setup.limit(2);
    let mut holder = setup.lock();
    let mut simple = [(); 3].map(|()| setup.update());
    setup.wait_counts(2, 1);
    let [mut pipelined, mut in_transaction, mut cancelled, mut lost] = [(); 4].map(|()| setup.connect());
    for _ in 0..2 {
        pipelined.parse("", UPDATE).bind("", "", &[]).execute("", 0).sync().send();
    }
    in_transaction.query("BEGIN").succeeded();
    in_transaction.simple(UPDATE).simple("COMMIT").send();
    cancelled.simple(UPDATE).send();
    lost.simple(UPDATE).send();
    setup.wait_counts(2, 5);
    waiting(&setup.balancer, &cancelled, "rule");
    setup.connect().query("DELETE FROM t WHERE false").succeeded();
    cancelled.cancel();
    assert_eq!(cancelled.read_until_ready().error_code(), "57014");
    drop(lost);
    setup.wait_counts(2, 3);
    let running = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state = 'active' AND query = '{UPDATE}'"
    );
    wait::until_equal("2".to_owned(), || cancelled.query_value(&running));
    holder.query("COMMIT").succeeded();
    simple.iter_mut().for_each(|client| _ = client.read_until_ready().succeeded());
    for _ in 0..2 {
        pipelined.read_until_ready().succeeded();
        in_transaction.read_until_ready().succeeded();
    }
    setup.wait_counts(0, 0);
    assert_eq!((&*holder.query_value("SELECT n FROM t FOR SHARE"), setup.count("matched")), ("6", Some(6)));
}

#[test]
fn rule_without_an_effect_says_why() {
    let setup = Setup::new("rule_effect", &[("backend_weight2", "0")]);
    let mut client = setup.connect();
    let no_effect = |client: &mut Client| client.query("SHOW POOL_RULES").column("no_effect").remove(0);
    setup.rule("TAG 'a=b' ROUTE 'standby'");
    wait::until_equal("no statement has met its conditions yet".to_owned(), || no_effect(&mut client));
    for (sql, reason) in [
        ("SELECT random() /*a='b'*/", "all its statements have run on the primary: function … is volatile"),
        ("SELECT 1 /*a='b'*/", ""),
    ] {
        wait::until_equal(reason.to_owned(), || {
            client.query(sql).succeeded();
            no_effect(&mut client)
        });
    }
    for (command, reason) in [
        ("WEIGHT 1 0", "all standbys are down, lag too much or have the weight 0"),
        ("RULE 'p' TAG 'a=b' ROUTE 'primary'", "rule p sends all its reads to the primary"),
        ("RULE 'p' TAG 'a=b' REJECT", "rule p rejects all its statements"),
    ] {
        client.query(&format!("PGPOOL {command}")).succeeded();
        assert_eq!(no_effect(&mut client), reason);
    }
}

#[test]
fn queue_does_not_deadlock_with_locks_of_a_transaction() {
    let setup = Setup::new("rule_locks", &[]);
    setup.limit(1);
    let (mut holder, mut blocked) = (setup.lock(), setup.update());
    setup.wait_counts(1, 0);
    holder.query(UPDATE).succeeded();
    holder.query(UPDATE).succeeded();
    assert_eq!(setup.count("queued"), Some(1));
    holder.query("COMMIT").succeeded();
    blocked.read_until_ready().succeeded();
    setup.wait_counts(0, 0);
}

#[test]
fn rejected_statement_rolls_back_its_pipeline() {
    let setup = Setup::new("rule_pipeline", &[]);
    setup.rule("STATEMENT 'SELECT 1 AS a' REJECT");
    let mut client = setup.connect();
    for (second, code) in [(UPDATE, "57B01"), ("SELECT 1 / 0", "22012"), ("BEGIN", "57B01")] {
        for sql in [UPDATE, second, "SELECT 1 AS a", UPDATE] {
            client.parse("", sql).bind("", "", &[]).execute("", 0);
        }
        client.sync().send();
        assert_eq!(client.read_until_ready().error_code(), code);
        client.query("COMMIT").succeeded();
        assert_eq!(client.query_value("SELECT n FROM t FOR UPDATE"), "0", "{second}");
    }
}

#[test]
fn rule_rejects_a_portal_that_was_bound_before_it() {
    for (name, sql) in [("rule_bound_read", "SELECT n FROM t"), ("rule_bound_write", UPDATE)] {
        let setup = Setup::new(name, &[]);
        let mut client = setup.connect();
        client.parse("", sql).bind("", "", &[]).flush().send();
        client.read_until('2');
        setup.rule(&format!("STATEMENT '{sql}' REJECT"));
        client.execute("", 0).sync().send();
        assert_eq!(client.read_until_ready().error_code(), "57B01", "{sql}");
        assert_eq!(client.query_value("SELECT n FROM t FOR UPDATE"), "0");
    }
}

#[test]
fn rejected_begin_opens_no_transaction_in_any_protocol() {
    let setup = Setup::new("rule_begin", &[]);
    let mut client = setup.connect();
    client.parse("begin", "BEGIN").sync().send().read_until_ready().succeeded();
    setup.rule("STATEMENT 'BEGIN' REJECT");
    let prepared = client.bind("", "begin", &[]).execute("", 0).sync().send().read_until_ready();
    for reply in [prepared, client.extended("BEGIN", &[]), client.query("BEGIN")] {
        assert_eq!((&*reply.error_code(), reply.status()), ("57B01", 'I'));
    }
}

#[test]
fn block_keeps_other_rules_and_new_conditions_reset_counts() {
    let setup = Setup::new("rule_names", &[]);
    let send = |path: &str, more: &str| {
        post(
            &setup.balancer,
            &format!("/api/v1/statements/{path}"),
            &format!(r#"{{"statement": "{UPDATE}"{more}}}"#),
        )
        .success_json()
    };
    setup.limit(1);
    setup.connect().query(UPDATE).succeeded();
    assert_eq!(setup.count("matched"), Some(1));
    setup.rule("USER 'nobody' REJECT");
    assert_eq!(setup.count("matched"), Some(0));
    setup.connect().query("PGPOOL DROP RULE 'r'").succeeded();
    send("rules", r#", "max_concurrent": 2"#);
    send("block", "");
    send("unblock", "");
    assert_eq!(setup.count("max_concurrent"), Some(2));
}

#[test]
fn crashed_worker_and_changed_rule_free_permits() {
    let workers = [("num_init_children", "8"), ("sessions_per_child", "1"), ("default_pool_size", "16")];
    let setup = Setup::new("rule_crash", &workers);
    setup.limit(1);
    let (mut holder, first) = (setup.lock(), setup.update());
    setup.wait_counts(1, 0);
    let others = [(); 3].map(|()| setup.update());
    setup.wait_counts(1, 3);
    crashes::kill(setup.balancer.worker_of(&first));
    setup.wait_counts(1, 2);
    setup.limit(2);
    setup.wait_counts(2, 1);
    setup.connect().query("PGPOOL DROP RULE 'r'").succeeded();
    holder.query("COMMIT").succeeded();
    others.into_iter().for_each(|mut client| _ = client.read_until_ready().succeeded());
}

#[test]
fn time_limits_end_running_and_queued_statements() {
    let setup = Setup::new("rule_time", &[("query_wait_timeout", "'1s'"), ("default_pool_size", "8")]);
    setup.rule(&format!("STATEMENT '{UPDATE}' TIMEOUT_MS 50"));
    let (_holder, mut client) = (setup.lock(), setup.connect());
    assert_eq!(client.query(UPDATE).error_code(), "57014");
    for sql in [UPDATE, "SELECT pg_sleep(0.2)"] {
        client.parse("", sql).bind("", "", &[]).execute("", 0).sync().send();
    }
    assert!(client.read_until_ready().error().unwrap().message.contains("statement timeout"));
    client.read_until_ready().succeeded();
    setup.limit(1);
    let _running = setup.update();
    setup.wait_counts(1, 0);
    client.assert_query_ends(UPDATE, "53Q01");
    setup.wait_counts(1, 0);
}

#[test]
fn limited_read_ends_with_its_client() {
    let setup = Setup::new("rule_lost", &[("backend_weight1", "0"), ("backend_weight2", "0")]);
    setup.rule("STATEMENT 'SELECT f()' MAX_CONCURRENT 1");
    let (mut observer, mut client) = (setup.connect(), setup.connect());
    observer
        .query("CREATE FUNCTION f() RETURNS void STABLE LANGUAGE sql AS 'SELECT pg_sleep(300)'")
        .succeeded();
    let count =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
    client.simple("SELECT f()").send();
    wait::until_equal("1".to_owned(), || observer.query_value(count));
    drop(client);
    wait::until_equal("0".to_owned(), || observer.query_value(count));
    setup.wait_counts(0, 0);
}

#[test]
fn route_moves_only_reads() {
    const READ: &str = "SELECT inet_server_port()";
    for (route, usual) in [("primary", "'.*:standby'"), ("standby", "'.*:primary'")] {
        let setup = Setup::new(
            &format!("rule_{route}"),
            &[
                ("database_redirect_preference_list", usual),
                ("read_after_write", "off"),
                ("monotonic_reads", "off"),
            ],
        );
        setup.balancer.wait_roles();
        let mut client = setup.connect();
        let primary = client.query_value(&format!("{READ} FROM t FOR SHARE"));
        setup.rule(&format!("TAG 'a=b' ROUTE '{route}'"));
        let tagged = format!("{READ} /*a='b'*/");
        wait::until_equal([route == "primary", route == "primary", route != "primary"], || {
            let replies = [client.query(&tagged), client.extended(&tagged, &[]), client.query(READ)];
            replies.map(|reply| reply.value().unwrap() == primary)
        });
        wait::until_true("the reason", || {
            client.query(&format!("PGPOOL EXPLAIN ROUTE {tagged}")).column("rule") == ["operator_route"]
        });
        client.query("BEGIN").succeeded();
        client.query(&format!("{UPDATE} /*a='b'*/")).succeeded();
        assert_eq!(client.query_value(&tagged), primary);
    }
}

#[test]
fn rules_match_texts_that_are_too_long_to_keep() {
    let setup = Setup::new("long_texts", &[("session_memory_limit", "4096")]);
    let value = format!(", '{}'", "x".repeat(996));
    let read = |column: &str, kilobytes: usize, tag: &str| {
        format!("SELECT {column} FROM t WHERE n::text IN ('0'{}) {tag}", value.repeat(kilobytes))
    };
    let mut client = setup.connect();
    for condition in ["STATEMENT 'SELECT n FROM t WHERE n::text IN ($1)'", "TAG 'job=export'"] {
        client.query(&format!("PGPOOL RULE 'r' {condition} REJECT")).succeeded();
        let (blocked, other) = (read("n", 1100, "/*job='export'*/"), read("-n", 1100, "/*job='import'*/"));
        assert_eq!(client.query(&blocked).error_code(), "57B01", "{condition}");
        assert_eq!(client.extended(&blocked, &[]).error_code(), "57B01", "{condition}");
        assert_eq!(client.query_value(&other), "0");
        assert_eq!(client.extended(&other, &[]).succeeded().value().as_deref(), Some("0"));
    }
    assert_eq!(client.query_value(&read("n", 5000, "")), "0");
    setup.balancer.wait_log("bytes with rule \"r\": raise session_memory_limit");
}

#[test]
fn statement_must_meet_all_conditions() {
    let setup = Setup::new("rule_match", &[]);
    let mut alice = Client::connect(&setup.balancer.target(&setup.database).with_user("alice"));
    alice.query("SET application_name = shop").succeeded();
    for (options, is_rejected) in [
        ("USER 'alice' APPLICATION 'shop'", true),
        ("USER 'alice' APPLICATION 'other'", false),
        ("USER 'bob'", false),
        ("DATABASE 'other'", false),
        ("TAG 'route=/a b'", true),
        ("TAG 'route=/a'", false),
        ("TAG 'in=literal'", false),
        ("USER 'alice' COUNT_ONLY", false),
    ] {
        setup.rule(&format!("{options} REJECT"));
        alice.query("BEGIN").succeeded();
        let reply = alice.query("SELECT $$/*in='literal'*/$$ /*x='1',route='%2Fa%20b'*/");
        assert_eq!(reply.error().is_some_and(|error| error.code == "57B01"), is_rejected, "{options}");
        alice.query("ROLLBACK").succeeded();
    }
    assert_eq!(setup.connect().query("SHOW POOL_RULES").column("matched"), ["1"]);
    for command in ["PGPOOL DROP RULE 'r'", "PGPOOL RULE 'r' USER 'bob' REJECT"] {
        assert!(alice.query(command).error().unwrap().message.contains("permission denied"));
    }
    for wrong in
        ["REJECT", "USER 'a'", "USER '' TAG 'a=b' REJECT", "TAG 'a' REJECT", "USER 'a' MAX_CONCURRENT 0"]
    {
        let reply = setup.connect().query(&format!("PGPOOL RULE 'r' {wrong}"));
        assert!(reply.error().unwrap().message.contains("invalid rule"), "{wrong}");
    }
}

#[test]
fn rules_survive_a_restart_and_expire() {
    let mut setup = Setup::new("rule_restart", &[]);
    bctl(&setup.balancer, &["rules", "set", "--client-user", "bob", "--max-concurrent", "7"]).succeeded();
    setup.balancer.stop();
    setup.balancer.start_again(&[]);
    assert!(bctl(&setup.balancer, &["rules"]).out.contains("at most 7 at once"));
    bctl(&setup.balancer, &["rules", "drop", "bob"]).succeeded();
    let rule = r#"{"statement": "SELECT 1", "reject": true, "expires_in_seconds": 1}"#;
    post(&setup.balancer, "/api/v1/statements/rules", rule).success_json();
    wait::until_equal(None, || setup.count("matched"));
    setup.connect().query("SELECT 1").succeeded();
}
