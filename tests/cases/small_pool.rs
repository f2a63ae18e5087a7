//! Progress and fairness if there are far fewer server connections than clients.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Instant;

use super::fixture::{Fixture, reads_on_node_1};
use crate::harness::balancer::Conf;
use crate::harness::message::{Body, Reply};
use crate::harness::seeds::short_or_full;
use crate::harness::{Balancer, Client, ConnectTarget, shared, tools};

const WRITE: &str = "INSERT INTO t VALUES (2)";
const PORT: &str = "SELECT inet_server_port()";

/// Eight workers with one connection per node. Reads go to node 1.
fn start(topic: &str, change: impl FnOnce(Conf) -> Conf) -> Fixture {
    Fixture::new(topic, |conf| {
        let conf = conf.weights([0, 1, 0]).with_8_workers().set("default_pool_size", "1");
        change(conf.set("query_wait_timeout", "8").set("query_wait_notify", "1"))
    })
}

fn run(client: &mut Client, statements: &[&str]) {
    statements.iter().for_each(|statement| drop(client.query(statement).succeeded()));
}

fn named(fixture: &Fixture, name: &str) -> Client {
    Client::try_connect(&fixture.target(), &[("application_name", name)]).unwrap()
}

/// Returns a client whose transaction has only the connection to the standby. It has read no data yet.
fn hold_standby(fixture: &Fixture) -> Client {
    let mut holder = fixture.client();
    holder.parse("", "BEGIN").bind("", "", &[]).execute("", 0).sync().send().read_until_ready();
    assert_eq!(fixture.cluster.node_of_port(&holder.query_value("SHOW port")), 1);
    holder
}

/// Lets all clients repeat a step until each has done so `rounds` times. Returns the highest count.
///
/// Fails if only those that have finished make progress. The total time depends on the machine, and has no limit.
pub(super) fn compete(
    clients: Vec<Client>,
    rounds: usize,
    step: impl Fn(usize, &mut Client) + Sync,
) -> usize {
    let (unfinished, step, progress) = (&AtomicUsize::new(clients.len()), &step, &Mutex::new(Instant::now()));
    thread::scope(|scope| {
        let spawn = |(number, mut client): (usize, Client)| {
            scope.spawn(move || {
                let mut count = 0;
                while unfinished.load(Relaxed) > 0 {
                    let standstill = progress.lock().unwrap().elapsed();
                    assert!(standstill.as_secs() < 20, "client {number} has done {count} steps");
                    step(number, &mut client);
                    count += 1;
                    if count <= rounds {
                        *progress.lock().unwrap() = Instant::now();
                    }
                    unfinished.fetch_sub(usize::from(count == rounds), Relaxed);
                }
                count
            })
        };
        let threads: Vec<_> = clients.into_iter().enumerate().map(spawn).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).max().unwrap()
    })
}

#[test]
fn reads_after_writes_do_not_wait_for_each_other() {
    for scope in ["session", "global", "strict"] {
        let fixture = start(&format!("positions_{scope}"), |conf| {
            conf.set("read_after_write", scope).set("default_pool_size", "2")
        });
        fixture.cluster.prepare(&fixture.database, "CREATE TABLE c AS SELECT generate_series(0, 19) id, 0 n");
        // The standby lags behind such commits.
        let connect = |_| Client::try_connect(&fixture.target(), &[("synchronous_commit", "off")]).unwrap();
        compete((0..20).map(connect).collect(), short_or_full(10, 30), |id, client| {
            let written = client.query_value(&format!("UPDATE c SET n = n + 1 WHERE id = {id} RETURNING n"));
            assert_eq!(client.query_value(&format!("SELECT n FROM c WHERE id = {id}")), written);
        });
    }
}

#[test]
fn waiting_read_returns_the_connection_of_its_catalog_query() {
    let fixture = start("wait_catalog", reads_on_node_1);
    let cases: [&[&str]; 3] =
        [&["LISTEN a"], &["SELECT 1", "BEGIN READ ONLY"], &["SET work_mem = '7MB'", "BEGIN READ ONLY"]];
    for (number, before) in cases.into_iter().enumerate() {
        fixture.cluster.prepare(&fixture.database, &format!("CREATE TABLE new{number} AS SELECT 1"));
        let mut waiter = fixture.client();
        run(&mut waiter, before);
        let mut holder = hold_standby(&fixture);
        waiter.simple(&format!("{PORT} FROM new{number}")).send().read_until('N');
        run(&mut holder, &[WRITE, "COMMIT"]);
        assert_eq!(fixture.cluster.node_of_port(&waiter.read_until_ready().succeeded().value().unwrap()), 1);
    }
}

#[test]
fn read_only_transaction_holds_only_its_standby() {
    let fixture = start("spare_primary", |conf| reads_on_node_1(conf).set("num_init_children", "1"));
    let mut reader = fixture.client();
    run(&mut reader, &["BEGIN READ ONLY"]);
    assert_eq!(fixture.cluster.node_of_port(&reader.query_value(PORT)), 1);
    run(&mut fixture.client(), &[WRITE]);
}

#[test]
fn transactions_on_two_nodes_do_not_wait_for_each_other() {
    let fixture = start("two_nodes", |conf| conf);
    let transactions: [&[&str]; 4] = [
        &["BEGIN", "TABLE t", "COMMIT"],
        &["BEGIN", "TABLE t", WRITE, "ROLLBACK"],
        &["BEGIN", "SELECT 1", "TABLE t", "SELECT now()", "COMMIT"],
        &["BEGIN READ ONLY", "TABLE t", "SELECT count(*) FROM pg_class", "COMMIT"],
    ];
    let clients = (0..8).map(|_| fixture.client()).collect();
    compete(clients, 10, |number, client| run(client, transactions[number % 4]));
}

#[test]
fn session_that_keeps_the_primary_waits_for_no_standby() {
    let fixture = start("kept_primary", |conf| conf.set("read_after_write", "session"));
    let _holder = hold_standby(&fixture);
    let mut pinned = fixture.client();
    run(&mut pinned, &["DECLARE c CURSOR WITH HOLD FOR SELECT 1", PORT, WRITE, "SELECT n FROM t"]);
}

#[test]
fn pinned_session_leaves_the_standby_to_others() {
    let fixture = start("pinned_standby", reads_on_node_1);
    let (mut pinned, mut other) = (fixture.client(), fixture.client());
    run(&mut pinned, &[PORT, "CREATE TEMP TABLE own ()", PORT]);
    run(&mut other, &[PORT]);
    run(&mut pinned, &["TABLE own"]);
}

#[test]
fn connection_that_lacks_a_setting_is_returned() {
    let fixture = start("spare_settings", reads_on_node_1);
    let mut client = hold_standby(&fixture);
    run(&mut client, &["SET work_mem = '7MB'", "COMMIT"]);
    assert_ne!(fixture.client().query_value("SELECT current_setting('work_mem')"), "7MB");
}

#[test]
fn connection_is_returned_after_a_skipped_batch() {
    let fixture = start("spare_batch", reads_on_node_1);
    let mut client = fixture.client();
    for sql in ["SELECT 1 / 0", WRITE] {
        client.parse("", sql).bind("", "", &[]).execute("", 0);
    }
    client.send().read_until('E');
    client.sync().send().read_until_ready();
    run(&mut fixture.client(), &[PORT, WRITE]);
}

#[test]
fn unanswered_password_request_holds_no_connection() {
    let conf = Conf::of(shared()).set("num_init_children", "1").set("default_pool_size", "1");
    let conf = conf.set("query_wait_timeout", "8").set("pool_passwd", "'pool_passwd'");
    let balancer = Balancer::start_with(conf, &[("pool_passwd", "md5_user:TEXTmd5_user_secret\n")]);
    balancer.wait_roles();
    let target = balancer.target("postgres").with_user("md5_user");
    let mut slow = Client::open(&target);
    slow.send_packet(b"\0\x03\0\0user\0md5_user\0database\0postgres\0\0");
    slow.read_until('R');
    tools::run(
        tools::psql(&target).args(["-c", "SELECT txid_current()"]).env("PGPASSWORD", "md5_user_secret"),
    )
    .succeeded();
}

#[test]
fn copy_that_fails_within_a_message_frees_its_connection() {
    let fixture = start("copy_cut", |conf| conf);
    let mut client = fixture.client();
    client.simple("COPY t FROM STDIN").send().read_until('G');
    client.send_raw(b"d\0\0\0\x08bad\nd\0\0\x01\x041\n");
    assert_eq!(client.read_until_ready().error_code(), "22P02");
    run(&mut fixture.client(), &[WRITE]);
    client.send_raw(&b"1\n".repeat(127));
    client.message('c', Body::default());
    assert_eq!(client.query_value("SELECT count(*) FROM t"), "2");
}

#[test]
fn statement_with_a_described_portal_is_prepared_again() {
    let fixture = start("described_portal", reads_on_node_1);
    let mut client = fixture.client();
    // The second statement prevents a query for the types.
    for sql in ["PREPARE p AS SELECT n FROM t", "SET work_mem = '7MB'"] {
        client.parse("", sql).bind("", "", &[]).execute("", 0);
    }
    client.sync().send().read_until_ready().succeeded();
    for _ in 0..2 {
        client
            .bind("", "p", &[])
            .describe('P', "")
            .execute("", 0)
            .sync()
            .send()
            .read_until_ready()
            .succeeded();
        run(&mut fixture.client(), &[PORT]);
    }
}

#[test]
fn application_names_share_one_connection() {
    let fixture = start("names", |conf| conf.weights([1, 0, 0]));
    let names = ["web", r"it's a \ worker", ""];
    let mut clients = names.map(|name| named(&fixture, name));
    let mut processes = BTreeSet::new();
    let changes: [&[&str]; 6] = [
        &[],
        &["BEGIN", "SELECT 1", "ROLLBACK"],
        &["SET application_name = 'other'", "RESET application_name"],
        &["RESET ALL"],
        &["BEGIN", "SET application_name = 'web'", "ROLLBACK"],
        &["DISCARD ALL"],
    ];
    for change in changes {
        clients.iter_mut().for_each(|client| run(client, change));
        for (client, name) in clients.iter_mut().zip(names) {
            assert_eq!(client.query_value("SHOW application_name"), name, "{change:?}");
            assert_eq!(client.parameters["application_name"], name, "{change:?}");
            processes.insert(client.query_value("SELECT pg_backend_pid() + 0"));
        }
    }
    assert_eq!(processes.len(), 1);
    clients[1].extended("SELECT set_config('application_name', $1, false)", &["job 7"]).succeeded();
    assert_eq!(clients[0].query_value("SHOW application_name"), "web");
    assert_eq!(clients[1].query_value("SHOW application_name"), "job 7");
}

#[test]
fn clients_with_their_own_names_get_equal_turns() {
    let fixture = start("turns_names", |conf| {
        reads_on_node_1(conf).set("num_init_children", "1").set("default_pool_size", "2")
    });
    let clients = (0..12).map(|number| named(&fixture, &format!("app{}", number / 2))).collect();
    let most = compete(clients, 100, |number, client| {
        let name = client.query_value("SELECT current_setting('application_name') FROM t");
        assert_eq!(name, format!("app{}", number / 2));
    });
    eprintln!("the fastest client has done {most} reads while the slowest did 100");
    assert!(most < 500, "{most}");
}

#[test]
fn clients_with_other_settings_or_options_get_turns() {
    let fixture = start("turns_keys", |conf| conf.set("default_pool_size", "2"));
    let connect = |number: usize| {
        let size = format!("{}kB", 100 + number / 2);
        let options = [("work_mem", size.as_str())];
        let mut client = Client::try_connect(&fixture.target(), &options[..usize::from(number < 4)]).unwrap();
        if number >= 4 {
            run(&mut client, &[&format!("SET work_mem = '{size}'")]);
        }
        client
    };
    compete((0..12).map(connect).collect(), 20, |number, client| {
        assert_eq!(client.query_value("SHOW work_mem"), format!("{}kB", 100 + number / 2));
    });
}

#[test]
fn worker_with_a_busy_connection_gets_an_idle_one() {
    let fixture =
        start("idle_elsewhere", |conf| conf.set("num_init_children", "2").set("default_pool_size", "2"));
    let mut clients = fixture.balancer.clients_of_workers(2, |_| fixture.client());
    run(&mut clients[0], &["BEGIN", WRITE]);
    run(&mut clients[1], &[WRITE]);
    let worker = fixture.balancer.worker_of(&clients[0]);
    while clients.len() == 2 || fixture.balancer.worker_of(&clients[clients.len() - 1]) != worker {
        clients.push(fixture.client());
    }
    run(clients.last_mut().unwrap(), &[WRITE]);
}

#[test]
fn described_statement_gives_its_connection_to_others() {
    let fixture = start("described", |conf| conf.weights([1, 0, 0]));
    let (mut client, mut other) = (fixture.client(), fixture.client());
    let describe = |client: &mut Client, name: &str, end: char| {
        let sql = if end == 'E' { "SELECT missing FROM t" } else { "SELECT * FROM t WHERE n = $1" };
        client.parse(name, sql).describe('S', name).flush().send().read_until(end);
    };
    let execute = |client: &mut Client, name: &str| {
        client.bind("", name, &["1"]).execute("", 0).sync().send().read_until_ready()
    };
    for name in ["", "named"] {
        describe(&mut client, name, 'T');
        run(&mut other, &[WRITE]);
        let reply = execute(&mut client, name);
        assert_eq!((reply.kinds().as_str(), reply.value().as_deref()), ("2DCZ", Some("1")));
    }

    describe(&mut client, "synced", 'T');
    run(&mut other, &[WRITE]);
    assert_eq!(client.sync().send().read_until_ready().kinds(), "Z");
    assert_eq!(execute(&mut client, "synced").kinds(), "2DCZ");

    // The rest of a failed batch is still skipped.
    describe(&mut client, "", 'E');
    run(&mut other, &[WRITE]);
    assert_eq!(execute(&mut client, "named").kinds(), "Z");

    for name in ["", "changed"] {
        describe(&mut client, name, 'T');
        run(&mut other, &[&format!("ALTER TABLE t ADD added_{name} int")]);
        assert_eq!(execute(&mut client, name).error_code(), "0A000");
    }

    // A portal keeps its connection: the other client gets the notice that it waits.
    client.parse("", "SELECT 7").bind("", "", &[]).flush().send().read_until('2');
    other.simple(WRITE).send().read_until('N');
    assert_eq!(client.execute("", 0).sync().send().read_until_ready().value().as_deref(), Some("7"));
    other.read_until_ready().succeeded();
}

#[test]
fn settings_repeated_after_each_login_cause_no_reset() {
    const VISIT: [&str; 9] = [
        "SET client_min_messages = 'ERROR'",
        "SET datestyle = 'ISO, YMD'",
        "SELECT set_config('TimeZone', 'asia/tokyo', false)",
        "SET standard_conforming_strings = 'on'",
        "SET intervalstyle = iso_8601; SET client_encoding = 'LATIN1'; SET bytea_output = escape",
        "SET statement_timeout = '30s'",
        "SET search_path = wiki, public",
        "SET app.tenant = 7",
        "SELECT current_setting('app.tenant'), '2020-01-02 03:04Z'::timestamptz, '1 day'::interval",
    ];
    const STATE: &str = "SELECT current_setting('TimeZone'), current_setting('DateStyle'), current_schemas(true), \
                         coalesce(current_setting('app.tenant', true), ''), current_setting('bytea_output')";
    let fixture = start("repeated_set", |conf| conf.weights([1, 0, 0]));
    let visit = |target: &ConnectTarget, statements: &[&str]| {
        let mut client = Client::connect(target);
        let replies: Vec<_> = statements.iter().map(|it| format!("{:?}", client.query(it))).collect();
        client.terminate();
        replies
    };
    let direct = fixture.cluster.target(0, &fixture.database);
    let compare = |statements: &[&str]| {
        assert_eq!(visit(&fixture.target(), statements), visit(&direct, statements), "{statements:?}");
    };
    compare(&VISIT);
    let since = fixture.log_positions();
    (0..3).for_each(|_| compare(&VISIT));
    let logged = fixture.cluster.nodes[0].log.statements(since[0], &fixture.database);
    assert!(!logged.iter().any(|it| it.contains("RESET") || it.contains("DISCARD")), "{logged:#?}");

    // Other clients get none of the further settings of the connection.
    for statements in [
        [VISIT[1], STATE],
        [VISIT[2], "SET app.tenant = 8"],
        ["SET datestyle = 'ISO'", STATE],
        ["SET bytea_output = escape; SET timezone = 'nowhere'", STATE],
        [VISIT[7], "BEGIN; SHOW search_path; COMMIT"],
    ] {
        compare(&VISIT);
        compare(&statements);
    }
    compare(&VISIT);
    let mut client = fixture.client();
    client.simple(VISIT[1]).simple("SHOW bytea_output").send().read_until_ready().succeeded();
    assert_eq!(client.read_until_ready().value().as_deref(), Some("hex"));
}

#[test]
fn role_and_prepared_settings_of_each_login_cause_no_reset() {
    const VISIT: [&str; 4] =
        ["SET NAMES 'LATIN1'", "SET TimeZone = 'Asia/Tokyo'", "SET ROLE alice", "SET app.tenant = 7"];
    const STATE: &str =
        "SELECT current_user, current_setting('TimeZone'), coalesce(current_setting('app.tenant', true), '')";
    type Protocol = fn(&mut Client, &str) -> Vec<Reply>;
    let simple: Protocol = |client, sql| vec![client.query(sql)];
    let unnamed: Protocol = |client, sql| vec![client.extended(sql, &[])];
    let like_pdo: Protocol = |client, sql| {
        let parsed = client.parse("s", sql).describe('S', "s").sync().send().read_until_ready();
        let executed = client.bind("", "s", &[]).execute("", 0).sync().send().read_until_ready();
        vec![parsed, executed, client.query("DEALLOCATE s")]
    };
    let fixture = start("repeated_role", |conf| conf.weights([1, 0, 0]));
    let compare = |run: Protocol, statements: &[&str]| {
        let [found, expected] =
            [fixture.target(), fixture.cluster.target(0, &fixture.database)].map(|target| {
                let mut client = Client::connect(&target);
                let replies: Vec<_> = statements.iter().flat_map(|sql| run(&mut client, sql)).collect();
                let state = client.query(STATE);
                client.terminate();
                format!("{replies:?} {state:?}")
            });
        assert_eq!(found, expected, "{statements:?}");
    };
    for run in [simple, unnamed, like_pdo] {
        compare(run, &VISIT);
        let since = fixture.log_positions();
        (0..2).for_each(|_| compare(run, &VISIT));
        let logged = fixture.cluster.nodes[0].log.statements(since[0], &fixture.database);
        assert!(!logged.iter().any(|it| it.contains("RESET") || it.contains("DISCARD")), "{logged:#?}");

        // The role of the connection serves no other statement.
        for statements in [&[VISIT[1]], &[VISIT[3]], &["SET ROLE bob"], &["SET log_statement = 'all'"]] {
            compare(run, statements);
            compare(run, &VISIT);
        }
    }
    let mut client = fixture.client();
    for sql in [VISIT[1], "SELECT current_user"] {
        client.parse("", sql).bind("", "", &[]).execute("", 0);
    }
    assert_eq!(client.sync().send().read_until_ready().value().as_deref(), Some("postgres"));
}

mod interop {
    use super::*;

    #[test]
    fn postgres_js_looks_up_types_in_a_pool_of_one() {
        let fixture = start("postgres_js", |conf| conf.weights([1, 0, 0]));
        let schema = "CREATE TYPE mood AS ENUM ('calm'); CREATE TABLE moods AS SELECT 'calm'::mood AS mood";
        fixture.cluster.prepare(&fixture.database, schema);
        let output = tools::run(&mut tools::node(&fixture.target(), "unknown_enum.js")).succeeded();
        assert_eq!(output.out.trim(), "1".repeat(10));
    }
}
