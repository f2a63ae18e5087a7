//! Reads that a standby cancels for a conflict with recovery are repeated on the primary.

use std::process::Command;
use std::time::{Duration, Instant};

use crate::harness::balancer::Conf;
use crate::harness::conflicts::Conflicts;
use crate::harness::message::Reply;
use crate::harness::seeds::short_or_full;
use crate::harness::{Balancer, Client, Cluster, ports, rest, tools, wait};

const REPORT: &str = "SELECT stall() + count(*) FROM t WHERE n > 0";
/// The server sends the first rows before it stalls.
const EXPORT: &str = "SELECT repeat('x', 1000), CASE WHEN n = 100 THEN stall() END FROM t";
const PORT: &str = "SELECT inet_server_port() FROM t WHERE n = 1";
const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";

/// A primary that may serve reads, and a standby that gets almost all of them.
struct Site {
    balancer: Balancer,
    conflicts: Conflicts,
    database: String,
    cluster: Cluster,
}

impl Site {
    fn new(change: impl FnOnce(Conf) -> Conf) -> Site {
        Site::with(|cluster| {
            change(
                Conf::of(cluster)
                    .with_weighted_reads()
                    .with_balanced_transactions()
                    .set("delay_threshold_by_time", "0"),
            )
        })
    }

    fn with(conf: impl FnOnce(&Cluster) -> Conf) -> Site {
        let cluster = Cluster::private_with_standbys(None, 1);
        let database = cluster.database("conflicts");
        cluster.prepare(&database, "CREATE TABLE t AS SELECT n FROM generate_series(1, 100) AS n");
        let conflicts = Conflicts::prepare(&cluster, &database);
        let conf = conf(&cluster).set("backend_weight0", "1").set("backend_weight1", "100000000");
        let balancer = Balancer::start(conf.set("rest_api_enabled", "on").set("rest_api_trust_local", "on"));
        balancer.wait_roles();
        Site { balancer, conflicts, database, cluster }
    }

    fn restart_with(&mut self, name: &str, value: &str) {
        self.balancer.stop();
        self.balancer.rewrite(|conf| conf.set(name, value));
        self.balancer.start_again(&[]);
        self.balancer.wait_roles();
    }

    /// Returns a client whose reads run on the standby.
    fn client(&self) -> Client {
        let mut client = Client::connect(&self.balancer.target(&self.database));
        self.wait_for_standby(&mut client);
        client
    }

    fn wait_for_standby(&self, client: &mut Client) {
        wait::until_equal(1, || self.cluster.node_of_port(&client.query_value(PORT)));
    }

    /// Sends the buffered messages, and returns their response after a conflict.
    fn cancel(&mut self, client: &mut Client) -> Reply {
        client.send();
        self.conflicts.wait_stalled(1);
        self.conflicts.cancel_snapshots();
        client.read_until_ready()
    }

    /// Checks the messages and the value of a report that has a conflict.
    #[track_caller]
    fn assert_repeated(&mut self, client: &mut Client, kinds: &str) {
        let reply = self.cancel(client);
        assert_eq!(reply.error(), None);
        assert_eq!((&*reply.kinds(), reply.value().as_deref()), (kinds, Some("100")));
    }

    /// Checks that the report fails with a conflict, and that this does not move it to the primary.
    #[track_caller]
    fn assert_stays_on_standby(&mut self, client: &mut Client, report: &str) {
        for _ in 0..2 {
            assert_eq!(self.cancel(client.simple(report)).error_code(), "40001");
        }
    }
}

fn execute<'a>(client: &'a mut Client, portal: &str, statement: &str) -> &'a mut Client {
    client.bind(portal, statement, &[]).describe('P', portal).execute(portal, 0)
}

#[test]
fn reads_behind_a_blocked_replay_move_and_slow_ones_stay() {
    let mut site =
        Site::new(|conf| conf.with_8_workers().set("read_after_write", "off").set("monotonic_reads", "off"));
    let mut standby = Client::connect(&site.cluster.target(1, &site.database));
    standby.run(&["ALTER SYSTEM SET max_standby_streaming_delay = -1", "SELECT pg_reload_conf()"]);
    let [mut simple, mut parsing, mut reading, mut slow, mut later] = [(); 5].map(|()| site.client());
    reading.run(&["BEGIN READ ONLY", "TABLE gate"]);
    standby.run(&["BEGIN", "TABLE t"]);
    site.cluster.on_primary(&site.database, "LOCK t; UPDATE churn SET n = 1");
    wait::until_true("the wait of the replay", || {
        standby.query_value("SELECT count(*) FROM pg_locks WHERE NOT granted") == "1"
    });

    slow.simple("SELECT stall()").send();
    // It would avoid the standby if another read showed the blocked replay first.
    site.conflicts.wait_stalled(1);
    simple.simple(PORT).send();
    reading.simple(PORT).send();
    parsing.parse("s", PORT).describe('S', "s").flush().send().read_until('T');
    execute(&mut parsing, "", "s").sync().send();
    later.simple("SELECT inet_server_port()").send();
    for client in [&mut simple, &mut reading, &mut parsing, &mut later] {
        assert_eq!(site.cluster.node_of_port(&client.read_until_ready().succeeded().value().unwrap()), 0);
    }
    site.conflicts.wait_stalled(1);
    standby.run(&["COMMIT"]);
    site.wait_for_standby(&mut later);
    assert!(!slow.has_unread_data());
}

#[test]
fn restart_of_a_standby_repeats_the_reads_of_transactions() {
    let mut site = Site::new(|conf| conf);
    let starts = [&["BEGIN READ ONLY", PORT][..], &[SNAPSHOT], &[SNAPSHOT, PORT]];
    let [mut committed, mut first, mut second] = starts.map(|start| {
        let mut client = site.client();
        client.run(start);
        client.simple(REPORT).send();
        client
    });
    site.conflicts.wait_stalled(3);
    site.cluster.nodes[1].stop();
    for client in [&mut committed, &mut first] {
        let reply = client.read_until_ready().succeeded();
        assert_eq!((reply.value().as_deref(), reply.status()), (Some("100"), 'T'));
    }
    second.assert_ends("08006");
}

#[test]
fn report_succeeds_each_time_and_the_incident_tells_why() {
    let mut site = Site::new(|conf| conf);
    let mut client = site.client();
    for _ in 0..short_or_full(3, 16) {
        site.assert_repeated(client.simple(REPORT), "TDCZ");
        site.wait_for_standby(&mut client);
    }
    let incident = wait::until("the incident", wait::LIMIT, || {
        let events = rest::get(&site.balancer, "/api/v1/events?follow=0").success_json();
        events["events"].as_array().unwrap().iter().find(|it| it["kind"] == "recovery_conflict").cloned()
    });
    let mut doctor = Command::new(tools::own_tool("bctl"));
    let diagnosis = tools::run(doctor.args(["doctor", "--file"]).arg(site.balancer.conf_path())).out;
    let mut init = Command::new(site.balancer.program_path());
    let primary = format!("127.0.0.1:{}", site.cluster.primary().port);
    init.arg("-f").arg(site.balancer.dir.path().join("new/pgbalancer.conf"));
    let advice =
        tools::run(init.args(["init", "-U", "postgres", "--primary", &primary]).env("PGPASSWORD", "x")).err;
    for text in [incident["incident"]["cause"].to_string(), diagnosis, advice] {
        assert!(text.contains("hot_standby_feedback = on") && text.contains("keeps dead rows"), "{text}");
    }
}

#[test]
fn read_is_repeated_in_each_protocol() {
    let mut site = Site::new(|conf| conf.set("default_pool_size", "1"));
    for debug_batches in ["off", "on"] {
        site.restart_with("debug_batches", debug_batches);
        site.assert_repeated(site.client().simple(REPORT), "TDCZ");

        let mut client = site.client();
        client.parse("", REPORT);
        site.assert_repeated(execute(&mut client, "", "").sync(), "12TDCZ");

        let mut client = site.client();
        client.parse("s", REPORT).describe('S', "s").sync().send().read_until_ready().succeeded();
        site.assert_repeated(execute(&mut client, "", "s").sync(), "2TDCZ");

        // A pipeline with a second request.
        let mut client = site.client();
        execute(client.parse("", REPORT), "", "").sync();
        execute(client.parse("", "SELECT max(n) FROM t"), "", "").sync();
        site.assert_repeated(&mut client, "12TDCZ");
        assert_eq!(client.read_until_ready().value().as_deref(), Some("100"));

        // A sync group that lacks its Sync.
        let mut client = site.client();
        execute(client.parse("", REPORT), "", "").flush().send();
        site.conflicts.wait_stalled(1);
        site.conflicts.cancel_snapshots();
        assert_eq!(client.read_until('C').kinds(), "12TDC");
        assert_eq!(client.sync().send().read_until_ready().kinds(), "Z");
    }
}

/// With `debug_batches`, the read is a speculative execution behind a savepoint, where a conflict is a FATAL error.
#[test]
fn read_of_a_transaction_is_repeated() {
    let mut site = Site::new(|conf| conf);
    for (name, value) in [("debug_batches", "off"), ("debug_batches", "on")] {
        site.restart_with(name, value);
        let begins: [&[&str]; 5] = [
            &["BEGIN"],
            &["BEGIN", PORT],
            &["BEGIN READ ONLY", PORT],
            &["SET app.tenant = 7", "BEGIN", PORT],
            &[SNAPSHOT],
        ];
        for begin in begins {
            let mut client = site.client();
            client.run(begin);
            site.assert_repeated(client.simple(REPORT), "TDCZ");
            let tenant =
                client.query("SELECT coalesce(current_setting('app.tenant', true), '') FROM t LIMIT 1");
            let expected = if begin.len() == 3 { "7" } else { "" };
            assert_eq!((tenant.value().as_deref(), tenant.status()), (Some(expected), 'T'), "{begin:?}");
            assert_eq!(client.query("COMMIT").tags(), ["COMMIT"]);
        }
        let mut client = site.client();
        client.run(&["BEGIN", PORT]);
        client.parse("", REPORT);
        site.assert_repeated(execute(&mut client, "cursor", "").sync(), "12TDCZ");
        client.run(&["INSERT INTO t VALUES (0)", "COMMIT"]);
    }
}

#[test]
fn read_that_cannot_be_repeated_uses_the_primary_next_time() {
    let mut site = Site::new(Conf::with_8_workers);
    let mut clients = site.balancer.clients_of_workers(2, |_| site.client());
    let [first, second] = &mut clients[..] else { unreachable!() };

    let reply = site.cancel(first.simple(EXPORT));
    assert!(reply.error_code() == "40001" && !reply.rows().is_empty());
    assert_eq!(second.query(EXPORT).succeeded().rows().len(), 100);
    assert_eq!(second.query(&format!("PGPOOL EXPLAIN ROUTE {EXPORT}")).column("rule"), ["recovery_conflict"]);

    // The first read has taken the snapshot, so the next transaction must begin on the primary.
    first.run(&[SNAPSHOT, PORT]);
    assert_eq!(site.cancel(first.simple(REPORT)).error_code(), "40001");
    first.run(&["ROLLBACK"]);
    second.run(&[SNAPSHOT, PORT, REPORT, "COMMIT"]);
    site.wait_for_standby(second);

    // A conflict between two fetches.
    let fetch = |client: &mut Client| client.execute("cursor", 10).sync().send().read_until_ready();
    let open = |client: &mut Client| {
        client.run(&["BEGIN READ ONLY"]);
        client.parse("", "SELECT inet_server_port() FROM t").bind("cursor", "", &[]);
        fetch(client).value().unwrap()
    };
    site.wait_for_standby(first);
    assert_eq!(site.cluster.node_of_port(&open(first)), 1);
    site.conflicts.cancel_snapshots();
    first.assert_ends("40001");
    assert_eq!(site.cluster.node_of_port(&open(second)), 0);
}

#[test]
fn repeats_of_all_workers_queue_behind_one_limit() {
    let mut site = Site::new(Conf::with_8_workers);
    let mut clients = site.balancer.clients_of_workers(4, |_| site.client());
    for client in &mut clients {
        client.simple(REPORT).send();
    }
    site.conflicts.wait_stalled(4);
    // The lock has a transaction ID, which is newer than the snapshots and the dead row.
    let mut gate = Client::connect(&site.cluster.target(0, &site.database));
    gate.run(&["UPDATE churn SET n = 0", "BEGIN", "LOCK gate"]);
    site.conflicts.cancel_snapshots();
    let queued = || {
        let sessions = rest::get(&site.balancer, "/api/v1/sessions").success_json();
        sessions["sessions"].as_array().unwrap().iter().filter(|it| it["wait"] == "rule").count()
    };
    let running = "SELECT count(*) FROM pg_locks WHERE relation = 'gate'::regclass AND NOT granted";
    // A pool of 5 has room for 2 repeats.
    wait::until_equal(("2".to_owned(), 2), || (gate.query_value(running), queued()));
    site.client().run(&["INSERT INTO t VALUES (0)"]);
    gate.run(&["COMMIT"]);
    for client in &mut clients {
        assert_eq!(client.read_until_ready().value().as_deref(), Some("100"));
    }
}

#[test]
fn statement_timeout_ends_repeats_that_wait_in_the_queue() {
    check_timeout_of_moved_reads(2);
}

#[test]
fn statement_timeout_ends_a_repeat_on_the_primary() {
    check_timeout_of_moved_reads(1);
}

/// Moves three reads with a timeout away from a blocked standby, while `holders` other repeats keep one of the two permits each.
fn check_timeout_of_moved_reads(holders: usize) {
    let mut site = Site::new(|conf| conf.set("read_after_write", "off").set("monotonic_reads", "off"));
    let mut unlimited: Vec<Client> = (0..holders).map(|_| site.client()).collect();
    let [mut simple, mut extended, mut reading] = [(); 3].map(|()| site.client());
    simple.run(&["SET statement_timeout = '3s'"]);
    extended.run(&["SET statement_timeout = '3s'"]);
    reading.run(&["BEGIN READ ONLY", "SET LOCAL statement_timeout = '3s'"]);

    unlimited.iter_mut().for_each(|client| _ = client.simple(REPORT).send());
    site.conflicts.wait_stalled(holders);
    let mut gate = Client::connect(&site.cluster.target(0, &site.database));
    gate.run(&["UPDATE churn SET n = 0", "BEGIN", "LOCK gate"]);
    site.conflicts.cancel_snapshots();
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    wait::until_equal(holders.to_string(), || gate.query_value(waiting));

    let mut standby = Client::connect(&site.cluster.target(1, &site.database));
    standby.run(&["ALTER SYSTEM SET max_standby_streaming_delay = -1", "SELECT pg_reload_conf()"]);
    standby.run(&["BEGIN", "TABLE churn"]);
    site.cluster.on_primary(&site.database, "LOCK churn; UPDATE churn SET n = 1");
    wait::until_equal("1".to_owned(), || standby.query_value(waiting));

    let read = "SELECT stall() FROM churn";
    let sent = Instant::now();
    simple.simple(read).send();
    execute(extended.parse("", read), "", "").sync().send();
    reading.simple(read).send();
    for (client, status) in [(&mut simple, 'I'), (&mut extended, 'I'), (&mut reading, 'E')] {
        let reply = client.read_until_ready();
        assert_eq!(reply.error().unwrap().message, "canceling statement due to statement timeout");
        assert_eq!(reply.status(), status);
        assert!(sent.elapsed() >= Duration::from_millis(2900));
    }

    // The next statements have their whole time again.
    reading.run(&["ROLLBACK"]);
    gate.run(&["COMMIT"]);
    for client in [&mut simple, &mut extended, &mut reading] {
        client.run(&["SELECT pg_sleep(0.1)"]);
    }
    for client in &mut unlimited {
        assert_eq!(client.read_until_ready().value().as_deref(), Some("100"));
    }
}

#[test]
fn reads_that_must_use_a_standby_get_the_conflict() {
    let port = ports::free();
    let mut site = Site::new(|conf| {
        conf.set("read_only_port", &port.to_string())
            .set("app_name_redirect_preference_list", "'export:standby'")
    });
    let mut target = site.balancer.target(&site.database);
    let mut redirected = Client::try_connect(&target, &[("application_name", "export")]).unwrap();
    site.wait_for_standby(&mut redirected);
    site.assert_stays_on_standby(&mut redirected, REPORT);

    target.port = port;
    site.assert_stays_on_standby(&mut Client::connect(&target), REPORT);

    let mut client = site.client();
    let tagged = format!("{REPORT} /*a='b'*/");
    client.run(&["PGPOOL RULE 'r' TAG 'a=b' ROUTE 'standby'"]);
    let explain = format!("PGPOOL EXPLAIN ROUTE {tagged}");
    wait::until_true("the rule", || client.query(&explain).column("rule") == ["operator_route"]);
    site.assert_stays_on_standby(&mut client, &tagged);

    // None of these conflicts has marked the report for other sessions.
    site.assert_repeated(site.client().simple(REPORT), "TDCZ");

    site.balancer.rewrite(|conf| conf.set("backend_weight0", "0"));
    site.balancer.reload();
    let explain = format!("PGPOOL EXPLAIN ROUTE {REPORT}");
    wait::until_true("the weight", || client.query(&explain).column("candidates") == ["1"]);
    site.assert_stays_on_standby(&mut client, REPORT);
}

/// The read pins a page that the replay needs, and then asks for a lock that the replay holds.
#[test]
fn read_is_repeated_after_a_deadlock_with_recovery() {
    // A function that visibly reads pg_stat_activity runs on the primary. With a function list, dynamic SQL does not.
    let mut site = Site::with(|cluster| Conf::drop_in(cluster).set("write_function_list", "nextval"));
    let function = "CREATE FUNCTION pin() RETURNS int STABLE LANGUAGE plpgsql AS $$
        DECLARE rows CURSOR FOR SELECT n FROM t; first int; is_blocking bool := false;
        BEGIN
            OPEN rows; FETCH rows INTO first;
            WHILE pg_is_in_recovery() AND NOT is_blocking LOOP
                EXECUTE format('SELECT pg_sleep(0.05), pg_%s_clear_snapshot()', 'stat');
                EXECUTE format('SELECT EXISTS (SELECT FROM pg_%s_activity WHERE wait_event = $1)', 'stat')
                    INTO is_blocking USING 'BufferPin';
            END LOOP;
            IF pg_is_in_recovery() THEN PERFORM FROM gate; END IF;
            RETURN 100;
        END $$; DELETE FROM t WHERE n > 50";
    site.cluster.prepare(&site.database, function);
    let mut standby = Client::connect(&site.cluster.target(1, "postgres"));
    standby.run(&["ALTER SYSTEM SET max_standby_streaming_delay = -1", "SELECT pg_reload_conf()"]);
    let mut client = site.client();
    let mut gate = Client::connect(&site.cluster.target(0, &site.database));
    gate.run(&["BEGIN", "LOCK gate"]);
    let flush = "UPDATE churn SET n = 0";
    site.cluster.prepare(&site.database, flush);
    client.simple("SELECT pin()").send();
    site.conflicts.wait_stalled(1);
    Client::connect(&site.cluster.target(0, &site.database)).run(&["VACUUM (TRUNCATE off) t", flush]);
    assert_eq!(client.read_until_ready().succeeded().value().as_deref(), Some("100"));
    site.balancer.wait_log("closed after a conflict with recovery");
}
