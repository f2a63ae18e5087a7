//! LISTEN with shared server connections (`pool_mode`).

use crate::harness::balancer::Conf;
use crate::harness::message::Message;
use crate::harness::{
    Balancer, Client, Cluster, ConnectTarget, POOL_ACTIVITY, server_version, shared, tools, wait,
};
use crate::hosts::failover::{conf, start};

/// One worker with many sessions, all on the primary.
fn sharing(sessions: usize) -> Conf {
    Conf::of(shared())
        .weights([1, 0, 0])
        .set("num_init_children", "1")
        .set("sessions_per_child", &sessions.to_string())
        .set("pool_mode", "transaction")
}

fn clients(target: &ConnectTarget, count: usize) -> Vec<Client> {
    (0..count).map(|_| Client::connect(target)).collect()
}

/// Returns the sender, and channel and payload of a notification.
fn notification(message: &Message) -> (i32, String) {
    assert_eq!(message.kind, 'A', "{message:?}");
    let text = String::from_utf8_lossy(&message.body[4..message.body.len() - 1]).replace('\0', ":");
    (i32::from_be_bytes(message.body[..4].try_into().unwrap()), text)
}

fn next_notification(client: &mut Client) -> String {
    notification(&client.read().unwrap()).1
}

/// Processes on the primary that match a condition.
fn count_processes(database: &str, condition: &str) -> usize {
    let sql = format!("SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{database}' AND {condition}");
    shared().on_primary("postgres", &sql).parse().unwrap()
}

#[test]
fn two_hundred_listeners_need_one_connection() {
    let database = shared().database("listeners");
    let balancer = Balancer::start(sharing(210));
    let mut listeners = clients(&balancer.target(&database), 200);
    for (number, client) in listeners.iter_mut().enumerate() {
        client.query(&format!("LISTEN c{}", number % 10)).succeeded();
    }
    assert_eq!(count_processes(&database, "application_name = 'pgbalancer listener'"), 1);
    let mut sender = Client::connect(&balancer.target(&database));
    for channel in 0..10 {
        sender.query(&format!("NOTIFY c{channel}, 'p{channel}'")).succeeded();
    }
    for (number, client) in listeners.iter_mut().enumerate() {
        let channel = number % 10;
        assert_eq!(next_notification(client), format!("c{channel}:p{channel}"));
        assert!(!client.has_unread_data());
    }
    listeners.into_iter().for_each(Client::terminate);
    let listener = || count_processes(&database, "application_name = 'pgbalancer listener'");
    wait::until_equal(0, listener);
}

#[test]
fn flood_reaches_all_listeners_in_order() {
    let database = shared().database("flooded_listeners");
    let balancer = Balancer::start(sharing(30));
    let mut listeners = clients(&balancer.target(&database), 20);
    for client in &mut listeners {
        client.query("LISTEN c0; LISTEN c1").succeeded();
    }
    // This is several turns of work, and more than the worker reads ahead.
    let padding = "x".repeat(2000);
    let flood =
        format!("SELECT count(pg_notify('c' || n % 2, n || '{padding}')) FROM generate_series(1, 1000) n");
    Client::connect(&balancer.target(&database)).query(&flood).succeeded();
    for client in &mut listeners {
        for number in 1..=1000 {
            assert_eq!(next_notification(client), format!("c{}:{number}{padding}", number % 2));
        }
    }
}

/// Statements of one session; lines that begin with `>` run in another session.
const SCRIPTS: &[&str] = &[
    "LISTEN a; NOTIFY a, 'self'; >NOTIFY a, 'other'; NOTIFY b; UNLISTEN a; NOTIFY a; >NOTIFY a",
    "LISTEN a; BEGIN; NOTIFY a, '1'; >NOTIFY a, '2'; SELECT 1; NOTIFY a, '3'; COMMIT; SELECT 2",
    "LISTEN a; BEGIN; NOTIFY a, '1'; ROLLBACK; NOTIFY a, '2'",
    "BEGIN; LISTEN a; NOTIFY a, '1'; COMMIT; NOTIFY a, '2'",
    "BEGIN; LISTEN a; ROLLBACK; NOTIFY a, '1'; >NOTIFY a, '2'",
    "LISTEN a; BEGIN; UNLISTEN a; ROLLBACK; NOTIFY a, '1'",
    "LISTEN a; BEGIN; UNLISTEN *; NOTIFY a, '1'; COMMIT; NOTIFY a, '2'",
    "BEGIN; LISTEN a; SAVEPOINT s; LISTEN b; ROLLBACK TO s; LISTEN c; COMMIT; NOTIFY a; NOTIFY b; NOTIFY c",
    "LISTEN a; BEGIN; SAVEPOINT s; NOTIFY a, '1'; ROLLBACK TO s; NOTIFY a, '2'; COMMIT",
    "LISTEN a; BEGIN; LISTEN b; SELECT 1/0; COMMIT; NOTIFY a; NOTIFY b",
    "LISTEN a; LISTEN b; DISCARD ALL; NOTIFY a; LISTEN b; NOTIFY b",
    "LISTEN Mixed; NOTIFY MIXED; LISTEN \"Mixed\"; NOTIFY \"Mixed\"; NOTIFY mixed; LISTEN \"a \"\"b\"; NOTIFY \"a \"\"b\"",
    "LISTEN a; SELECT pg_notify('a', repeat('x', 7999)); SELECT pg_notify('a', repeat('x', 8000))",
    "LISTEN ü; NOTIFY ü, 'ö'",
    "LISTEN a; INSERT INTO t VALUES (1); UPDATE t SET n = 2",
    "LISTEN b; LISTEN a; SELECT * FROM pg_listening_channels() ORDER BY 1; UNLISTEN a; SELECT pg_listening_channels()",
    "LISTEN a; BEGIN; SELECT pg_listening_channels(); LISTEN b; SELECT pg_listening_channels(); COMMIT",
    "DO 'BEGIN LISTEN a; END'; NOTIFY a, '1'; LISTEN b; NOTIFY a, '2'; NOTIFY b, '3'; >NOTIFY a; UNLISTEN a; NOTIFY a",
    "BEGIN; LISTEN a; PREPARE TRANSACTION 'p'; NOTIFY a",
    "LISTEN a; NOTIFY a, '1'; NOTIFY a, '1'; BEGIN; NOTIFY a, '1'; NOTIFY a, '1'; NOTIFY a, '2'; COMMIT",
];

/// Describes a message; the process ID of the session itself is `own`.
fn describe(message: &Message, pid: i32) -> String {
    match message.kind {
        'A' => {
            let (sender, text) = notification(message);
            format!("A {} {text}", if sender == pid { "own" } else { "other" })
        }
        'E' => format!("E {}", message.report().message),
        kind => format!("{kind} {}", message.body.escape_ascii()),
    }
}

/// Runs a script and returns what the session receives.
fn play(target: &ConnectTarget, script: &str, is_extended: bool) -> Vec<String> {
    let (mut client, mut other) = (Client::connect(target), Client::connect(target));
    let mut received = Vec::new();
    for sql in script.split("; ").chain([">NOTIFY last", "LISTEN last", ">NOTIFY last"]) {
        if let Some(sql) = sql.strip_prefix('>') {
            other.query(sql).succeeded();
            continue;
        }
        let reply = if is_extended { client.extended(sql, &[]) } else { client.query(sql) };
        received.push(format!("-- {sql}"));
        received.extend(reply.messages.iter().map(|message| describe(message, client.pid)));
    }
    // Everything before it has arrived then.
    while received.last().is_none_or(|last| last != "A other last:") {
        let message = client.read().unwrap();
        received.push(describe(&message, client.pid));
    }
    client.terminate();
    other.terminate();
    // A notification of another session may arrive before or after the next statement.
    received.sort_by_key(|line| line.starts_with("A other"));
    received
}

#[test]
fn listening_sessions_get_what_a_direct_connection_gets() {
    let cluster = shared();
    let trigger = "CREATE TABLE t (n int);
        CREATE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN PERFORM pg_notify(''a'', TG_OP); RETURN NULL; END';
        CREATE TRIGGER tell AFTER INSERT OR UPDATE ON t FOR EACH ROW EXECUTE FUNCTION tell()";
    let databases = ["listen_direct", "listen_through"].map(|topic| cluster.database(topic));
    databases.iter().for_each(|database| cluster.prepare(database, trigger));
    let direct = cluster.target(0, &databases[0]);
    let balancer = Balancer::start(sharing(8).set("pool_mode", "transaction"));
    let through = balancer.target(&databases[1]);
    for script in SCRIPTS {
        for is_extended in [false, true] {
            let [expected, got] = [&direct, &through].map(|target| play(target, script, is_extended));
            assert_eq!(got, expected, "{script}, extended: {is_extended}");
        }
    }
}

/// Checks that the client is told of lost notifications on these channels.
fn read_loss(client: &mut Client, channels: &[&str]) {
    let notice = client.read().unwrap();
    assert_eq!((notice.kind, notice.report().code.as_str()), ('N', "01000"));
    for channel in channels {
        assert_eq!(notification(&client.read().unwrap()), (0, format!("{channel}:")));
    }
}

#[test]
fn lost_listener_ends_its_sessions_by_default() {
    let database = shared().database("lost_listener");
    let balancer = Balancer::start(sharing(4));
    let mut client = Client::connect(&balancer.target(&database));
    client.run(&["LISTEN a"]);
    let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE application_name = 'pgbalancer listener' AND datname = current_database()";
    assert_eq!(shared().on_primary(&database, terminate), "t");
    assert_eq!(client.read().unwrap().report().code, "57P01");
}

#[test]
fn listeners_survive_the_end_of_their_connection() {
    let database = shared().database("terminated_listener");
    let balancer = Balancer::start(sharing(12).set("notification_loss_policy", "notify"));
    let target = balancer.target(&database);
    let mut listeners = clients(&target, 3);
    let mut other = Client::connect(&target);
    for client in &mut listeners {
        client.query("LISTEN a").succeeded();
    }
    listeners[1].query("LISTEN b").succeeded();
    listeners[2].query("BEGIN; SELECT 1").succeeded();
    for turn in 0..3 {
        let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
            WHERE application_name = 'pgbalancer listener' AND datname = current_database()";
        assert_eq!(shared().on_primary(&database, terminate), "t");
        read_loss(&mut listeners[0], &["a"]);
        read_loss(&mut listeners[1], &["a", "b"]);
        other.query(&format!("NOTIFY a, '{turn}'")).succeeded();
        for client in &mut listeners[..2] {
            assert_eq!(next_notification(client), format!("a:{turn}"));
        }
    }
    // In a transaction, the client is not told before its end.
    assert!(!listeners[2].has_unread_data());
    assert_eq!(listeners[2].query("COMMIT").kinds(), "CNAAAAZ");
}

#[test]
fn slow_client_is_told_of_dropped_notifications() {
    let database = shared().database("slow_listener");
    let balancer = Balancer::start(sharing(6).set("notification_loss_policy", "notify"));
    let target = balancer.target(&database);
    let (mut slow, mut fast, mut sender) =
        (Client::connect(&target), Client::connect(&target), Client::connect(&target));
    for client in [&mut slow, &mut fast] {
        client.query("LISTEN a").succeeded();
    }
    let send = "SELECT count(pg_notify('a', n || repeat('x', 7990))) FROM generate_series(1, 100) n";
    slow.query("BEGIN; SELECT 1").succeeded();
    for _ in 0..30 {
        sender.query(send).succeeded();
        for _ in 0..100 {
            next_notification(&mut fast);
        }
    }
    slow.query("COMMIT").succeeded();
    sender.query("NOTIFY a, 'end'").succeeded();
    let mut received = 0;
    while next_notification(&mut slow) != "a:end" {
        received += 1;
    }
    assert!(received < 2000, "{received}");
}

#[test]
fn function_sends_own_notifications_while_all_reads_run_on_the_primary() {
    let database = shared().database("own_function");
    for load_balance in ["on", "off"] {
        let balancer = Balancer::start(sharing(4).set("load_balance_mode", load_balance));
        let mut client = Client::connect(&balancer.target(&database));
        // After this block, only the primary knows the settings.
        for sql in ["BEGIN", "DO 'BEGIN PERFORM 1; END'", "COMMIT", "LISTEN a"] {
            client.query(sql).succeeded();
        }
        let reply = client.query("SELECT pg_notify('a', 'b')").succeeded();
        let received: Vec<_> = reply.messages.iter().filter(|it| it.kind == 'A').map(notification).collect();
        assert_eq!(received, [(client.pid, "a:b".to_owned())], "{load_balance}");
    }
}

#[test]
fn notifications_of_other_sessions_are_never_own() {
    let database = shared().database("listen_senders");
    let balancer = Balancer::start(sharing(6));
    let target = balancer.target(&database);
    let (mut listener, mut other) = (Client::connect(&target), Client::connect(&target));
    listener.query("LISTEN a").succeeded();
    // Both use the same server connection in turn.
    for turn in 0..300 {
        other.query(&format!("NOTIFY a, 'other {turn}'")).succeeded();
        let reply = listener.query(&format!("NOTIFY a, 'own {turn}'")).succeeded();
        let mut received: Vec<(i32, String)> =
            reply.messages.iter().filter(|message| message.kind == 'A').map(notification).collect();
        assert_eq!(received.len(), 2, "{received:?}");
        let (sender, text) = received.remove(0);
        assert!(text == format!("a:other {turn}") && sender != listener.pid, "{text} from {sender}");
        assert_eq!(received, [(listener.pid, format!("a:own {turn}"))]);
    }
}

#[test]
fn listener_outlives_the_idle_session_timeout_of_its_role() {
    if !server_version::has_or_skips(14, "idle_session_timeout") {
        return;
    }
    let database = shared().database("idle_listener");
    shared().prepare(
        "postgres",
        &format!("ALTER ROLE alice IN DATABASE {database} SET idle_session_timeout = '1s'"),
    );
    let balancer = Balancer::start(sharing(5));
    let target = balancer.target(&database).with_user("alice");
    let mut client = Client::try_connect(&target, &[("client_encoding", "UTF8")]).unwrap();
    client.query("LISTEN jobs").succeeded();
    // A later connection reaches the limit.
    assert_eq!(
        Client::connect(&shared().target(0, &database).with_user("alice")).read().unwrap().report().code,
        "57P05"
    );
    shared().prepare(&database, "NOTIFY jobs, 'next'");
    assert_eq!(next_notification(&mut client), "jobs:next");
    assert_eq!(count_processes(&database, "application_name = 'pgbalancer listener'"), 1);
}

mod hosts {
    use super::*;

    #[test]
    fn listeners_follow_a_new_primary() {
        let cluster = Cluster::private();
        cluster.prepare("postgres", "CREATE DATABASE news");
        cluster.catch_up();
        let conf = conf(&cluster).set("failover_by_sql", "on").set("pool_mode", "transaction");
        let balancer = start(conf.set("num_init_children", "1").set("notification_loss_policy", "notify"));
        let target = balancer.target("news");
        let mut listeners = clients(&target, 5);
        for client in &mut listeners {
            client.query("LISTEN a").succeeded();
        }
        cluster.nodes[0].kill();
        listeners.iter_mut().for_each(|client| read_loss(client, &["a"]));
        listeners[0].query("NOTIFY a, 'new primary'").succeeded();
        for client in &mut listeners[1..] {
            assert_eq!(next_notification(client), "a:new primary");
        }
    }
}

mod interop {
    use super::*;

    #[test]
    fn drivers_receive_notifications() {
        let database = shared().database("listen_drivers");
        let balancer = Balancer::start(sharing(8));
        let target = balancer.target(&database);
        let mut command = tools::python(&target, "listen.py");
        let running = std::thread::spawn(move || tools::run(&mut command));
        let mut sender = Client::connect(&target);
        sender.query("LISTEN news").succeeded();
        while next_notification(&mut sender) != "news:from psycopg" {}
        sender.query("NOTIFY news, 'end'").succeeded();
        let out = running.join().unwrap().succeeded().out;
        let of = |driver: &str| -> Vec<String> {
            out.lines().filter_map(|line| line.strip_prefix(driver)).map(str::to_owned).collect()
        };
        let asyncpg = [" news 'from asyncpg' own", " news 'from psycopg' other", " news 'end' other"];
        assert_eq!(of("asyncpg"), asyncpg);
        assert_eq!(of("psycopg"), [" news 'from psycopg' own", " news 'end' other"]);
    }
}
