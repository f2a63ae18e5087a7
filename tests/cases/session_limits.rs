//! Limits for the memory and the work that one client causes in its worker.

use std::time::Duration;

use super::fixture::{Fixture, reads_on_node_1};
use crate::harness::balancer::Conf;
use crate::harness::crowd::Crowd;
use crate::harness::process::data_memory_kib;
use crate::harness::{Balancer, Client, shared, wait};

/// Sends the queued messages; returns the SQLSTATE of an error.
fn error_of_request(client: &mut Client) -> Option<String> {
    // The session may end before it has read everything.
    let _ = client.try_send();
    loop {
        let message = client.read().unwrap();
        match message.kind {
            'E' => return Some(message.report().code),
            'Z' => return None,
            _ => {}
        }
    }
}

#[test]
fn session_above_its_memory_limit_ends_alone() {
    let fixture = Fixture::new("memory_limit", |conf| {
        conf.set("num_init_children", "1").set("session_memory_limit", "4096")
    });
    let long = "x".repeat(50_000);
    let read = format!("SELECT 1 /* {long} */");
    let mut other = fixture.client();
    for kind in ["Parse", "PREPARE", "console", "portal", "SET", "savepoint"] {
        let mut client = fixture.client();
        client.query("BEGIN; SET LOCAL log_statement = none; INSERT INTO t VALUES (2)").succeeded();
        let error = (0..100).find_map(|n| {
            match kind {
                "Parse" => client.parse(&format!("s{n}"), &read).sync(),
                "PREPARE" => client.simple(&format!("PREPARE s{n} AS {read}")),
                "console" => client.parse(&format!("{n}{long}"), "SHOW pool_version").sync(),
                "portal" => client.parse("", "SELECT 1").bind(&format!("{n}{long}"), "", &[]).sync(),
                "SET" => client.simple(&format!("SET a.b{n} = '{long}'")),
                _ => client.simple(&format!("SET a.b = '{long}'; SAVEPOINT s")),
            };
            error_of_request(&mut client).map(|code| (code, n > 10))
        });
        assert_eq!(error, Some(("53400".to_owned(), true)), "{kind}");
    }
    // Freed memory does not count.
    for _ in 0..100 {
        assert_eq!(error_of_request(other.parse("s", &read).close('S', "s").sync()), None);
    }
    assert_eq!(other.query_value("SELECT count(*) FROM t"), "1");
}

#[test]
fn long_bind_for_the_console_is_not_buffered() {
    let fixture = Fixture::new("console_bind", |conf| conf);
    let mut client = fixture.client();
    assert_eq!(error_of_request(client.parse("", "SHOW pool_version").sync()), None);
    client.send_raw(b"B\x10\0\0\0\0\0\0\0");
    assert_eq!(error_of_request(&mut client).unwrap(), "08P01");
}

#[test]
fn thousands_of_settings_take_little_time_and_stay_set() {
    let fixture = Fixture::new("many_settings", reads_on_node_1);
    for names in [1, 4000] {
        let mut client = fixture.client();
        let worker = fixture.balancer.worker_of(&client);
        let before = cpu_time(worker);
        client
            .query(&(0..4000).map(|n| format!("SET a.b{} = {n};", n % names)).collect::<String>())
            .succeeded();
        let read = format!("SELECT current_setting('a.b{}', true)", names - 1);
        assert_eq!(client.query_value(&read), "3999");
        let time = cpu_time(worker) - before;
        assert!(time < Duration::from_secs(1), "{time:?}");
        assert_eq!(fixture.client().query(&read).value().unwrap_or_default(), "");
    }
}

/// Returns the CPU time of the main thread in user mode.
fn cpu_time(pid: i32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/stat")).unwrap();
    let ticks: u64 = stat.rsplit(')').next().unwrap().split_whitespace().nth(11).unwrap().parse().unwrap();
    Duration::from_millis(10 * ticks)
}

#[test]
fn unfinished_logins_cannot_take_all_slots() {
    let fixture = Fixture::new("unfinished_logins", |conf| {
        conf.set("num_init_children", "1").set("sessions_per_child", "20").set("max_unfinished_logins", "5")
    });
    let mut silent: Vec<Client> = (0..40).map(|_| Client::open(&fixture.target())).collect();
    assert_eq!(fixture.client().query_value("SELECT 1"), "1");
    assert_eq!(error_of_request(&mut silent[0]).unwrap(), "53300");
    // With free slots, the others beyond the limit end after some seconds.
    wait::until_equal(5, || silent[1..].iter().filter(|client| !client.has_unread_data()).count());
}

#[test]
fn stalled_logins_cannot_take_all_small_workers() {
    for reserved in [0, 1] {
        let fixture = Fixture::new(&format!("stalled_logins_{reserved}"), |conf| {
            conf.set("num_init_children", "3")
                .set("sessions_per_child", "1")
                .set("reserved_connections", &reserved.to_string())
                .set("authentication_timeout", "0")
        });
        let silent: Vec<Client> = (reserved..3).map(|_| Client::open(&fixture.target())).collect();
        if reserved > 0 {
            // New clients are refused instead of queued.
            wait::until_true("a free slot", || silent.iter().any(|client| client.has_unread_data()));
        }
        wait::until_true("a login", || Client::try_connect(&fixture.target(), &[]).is_ok());
    }
}

#[test]
fn long_password_message_is_not_buffered() {
    let conf = Conf::of(shared()).set("enable_pool_hba", "on");
    let balancer = Balancer::start_with(
        conf,
        &[("pool_hba.conf", "host all ann all scram-sha-256\nhost all all all trust\n")],
    );
    let mut client = Client::open(&balancer.target("postgres"));
    client.send_packet(b"\0\x03\0\0user\0ann\0\0");
    client.read_until('R');
    client.send_raw(b"p\0\0\x10\0");
    assert_eq!(error_of_request(&mut client).unwrap(), "08P01");
}

#[test]
fn sessions_share_the_texts_of_their_prepared_statements() {
    let mut crowd = Crowd::new("shared_texts", 90);
    let worker = crowd.balancer.worker_of(&crowd.holder);
    let padding = "x".repeat(600);
    let prepare = |clients: &mut [Client]| {
        for (owner, client) in clients.iter_mut().enumerate() {
            for number in 0..50 {
                // The same text has different names.
                let name = format!("s{}", (owner + number) % 50);
                let text = format!("SELECT v AS c{number} FROM t WHERE n = $1 /* {padding} */");
                client.parse(&name, &text).describe('S', &name).sync().send().read_until_ready().succeeded();
            }
        }
        data_memory_kib(worker)
    };
    let before = prepare(&mut crowd.clients[..10]);
    let each = prepare(&mut crowd.clients[10..]).saturating_sub(before) / 80;
    eprintln!("{each} kB for the statements of a client");
    assert!(each <= 16, "{each} kB");
}
