//! Clients that disconnect without a Terminate message or never send a startup packet.

use std::time::Duration;

use crate::harness::balancer::Conf;
use crate::harness::message::Body;
use crate::harness::{Balancer, Client, ConnectTarget, POOL_ACTIVITY, shared, wait};

/// Number of server processes that still work for this database.
fn active_server_processes(database: &str) -> String {
    let sql =
        format!("SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{database}' AND state <> 'idle'");
    shared().on_primary("postgres", &sql)
}

#[test]
fn work_of_a_disconnected_client_is_rolled_back() {
    let cluster = shared();
    let database = cluster.database("vanish");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let balancer = Balancer::start(Conf::of(cluster).set("num_init_children", "1"));
    let target = balancer.target(&database);
    type Disconnect = fn(&mut Client);
    let leave: [(&str, Disconnect); 4] = [
        ("in a transaction", |client| drop(client.query("BEGIN; INSERT INTO t VALUES (1)"))),
        ("in a failed transaction", |client| {
            drop(client.query("BEGIN; INSERT INTO t VALUES (1); SELECT 1/0"))
        }),
        ("with an answer on its way", |client| {
            client.simple("SELECT repeat('x', 1000) FROM generate_series(1, 50000)").send();
        }),
        ("in the middle of a message", |client| client.send_raw(&[b'Q', 0, 0, 1, 0, b'S'])),
    ];
    for (how, go) in leave {
        let mut client = Client::connect(&target);
        go(&mut client);
        drop(client);
        // There is only one worker, so the next session gets the server connection of the lost client.
        let mut next = Client::connect(&target);
        assert_eq!(next.query("SELECT count(*) FROM t").status(), 'I', "{how}");
        assert_eq!(next.query_value("SELECT count(*) FROM t"), "0", "{how}");
        next.terminate();
        wait::until_true(how, || active_server_processes(&database) == "0");
    }
}

#[test]
fn long_statement_of_a_lost_client_does_not_block_its_worker() {
    let cluster = shared();
    let database = cluster.database("vanish_long");
    let balancer = Balancer::start(Conf::of(cluster).weights([1, 0, 0]).set("num_init_children", "1"));
    let target = balancer.target(&database);
    let mut client = Client::connect(&target);
    client.simple("SELECT pg_sleep(600)").send();
    wait::until_true("the statement to run", || active_server_processes(&database) == "1");
    drop(client);
    assert_eq!(Client::connect(&target).query_value("SELECT 'next'"), "next");
}

#[test]
fn silent_connection_is_closed_after_authentication_timeout() {
    let cluster = shared();
    let conf = Conf::of(cluster).set("num_init_children", "1").set("authentication_timeout", "1");
    let balancer = Balancer::start(conf);
    let target = balancer.target("postgres");
    // Monitoring tests whether the port is open.
    drop(Client::open(&target));
    assert_eq!(Client::connect(&target).query_value("SELECT 1"), "1");
    assert!(!balancer.log_contains("ERROR:  ") && !balancer.log_contains("FATAL:  "), "{}", balancer.log());
    let half_a_packet = &[0, 0, 0, 100, 0, 3, 0, 0, b'u'][..];
    for bytes_sent in [&[][..], &[0, 0], half_a_packet] {
        let mut silent = Client::open(&target);
        silent.send_raw(bytes_sent);
        assert!(silent.is_closed_within(Duration::from_secs(10)), "after {bytes_sent:?}");
        assert_eq!(Client::connect(&target).query_value("SELECT 1"), "1");
    }
}

#[test]
fn silent_connections_do_not_block_their_worker() {
    let conf = Conf::of(shared()).set("num_init_children", "1").set("sessions_per_child", "50");
    let balancer = Balancer::start(conf);
    let target = balancer.target("postgres");
    let _silent: Vec<Client> = (0..20).map(|_| Client::open(&target)).collect();
    assert_eq!(Client::connect(&target).query_value("SELECT 1"), "1");
}

#[test]
fn unfinished_message_blocks_only_its_own_session() {
    let conf = Conf::of(shared()).set("num_init_children", "1").set("sessions_per_child", "10");
    let balancer = Balancer::start(conf);
    let target = balancer.target("postgres");
    let mut stuck = Client::connect(&target);
    stuck.send_raw(&[b'Q', 0, 0, 0, 13, b'S', b'E']);
    assert_eq!(session(&target), "1");
    stuck.send_raw(b"LECT 5\0");
    assert_eq!(stuck.read_until_ready().value().as_deref(), Some("5"));
}

fn session(target: &ConnectTarget) -> String {
    let mut client = Client::connect(target);
    let answer = client.query_value("SELECT 1");
    client.message('X', Body::default()).send();
    answer
}

#[test]
fn requests_before_the_end_of_input_are_answered() {
    let cluster = shared();
    let database = cluster.database("half_closed");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    type End = fn(&mut Client);
    let ends: [(&str, End); 2] = [
        ("Terminate", |client| {
            client.message('X', Body::default()).send();
        }),
        ("half-close", |client| client.send().end_input()),
    ];
    for mode in ["session", "transaction"] {
        let balancer = Balancer::start(Conf::of(cluster).set("pool_mode", mode));
        let target = balancer.target(&database);
        for (what, end) in ends {
            let mut client = Client::connect(&target);
            end(client.simple("SELECT pg_sleep(0.1), 'slow'"));
            assert_eq!(client.read_until_ready().succeeded().rows().len(), 1, "{what}, {mode}");
            assert!(client.is_closed_within(wait::LIMIT), "{what}, {mode}");

            let mut client = Client::connect(&target);
            client.query("BEGIN; INSERT INTO t VALUES (1)").succeeded();
            client.parse("", "COMMIT").bind("", "", &[]).execute("", 0).sync();
            end(client.simple("SELECT 'read'"));
            assert_eq!(client.read_until_ready().succeeded().tags(), ["COMMIT"], "{what}, {mode}");
            assert_eq!(client.read_until_ready().value().as_deref(), Some("read"), "{what}, {mode}");

            let mut client = Client::connect(&target);
            end(client.simple("SELECT repeat('x', 1000) FROM generate_series(1, 20000)"));
            assert_eq!(client.read_until_ready().succeeded().rows().len(), 20_000, "{what}, {mode}");

            let mut client = Client::connect(&target);
            end(client.parse("", "SELECT 'flushed'").bind("", "", &[]).execute("", 0).flush());
            assert_eq!(client.read_until('C').value().as_deref(), Some("flushed"), "{what}, {mode}");
        }
    }
}
