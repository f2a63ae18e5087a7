//! One client causes as much work as it can, with harmless texts. Another one of the same worker measures its waits.
//!
//! The limit is 100 ms, on a quiet machine. This command shows the waits:
//! `cargo nextest run --release --test tests --profile all --no-capture noisy_client`.

use std::collections::VecDeque;
use std::thread;
use std::time::{Duration, Instant};

use crate::cases::fixture::Fixture;
use crate::harness::{Client, ConnectTarget, wait};

/// Longest accepted wait. The target is that for a release build.
const MAX_WAIT: Duration = Duration::from_millis(if cfg!(debug_assertions) { 1500 } else { 100 });

/// Minimum duration of each kind of work.
const DURATION: Duration = Duration::from_secs(2);

/// Queries: name, start, a part in which # becomes a number, how often it is repeated, and end.
const QUERIES: [(&str, &str, &str, usize, &str); 14] = [
    ("long list", "SELECT 1 IN (0", ", #", 120_000, ")"),
    ("long INSERT", "INSERT INTO t VALUES (0)", ", (#)", 100_000, ""),
    ("long DO", "DO $$ BEGIN ", "PERFORM #;", 60_000, "END $$"),
    ("text above 1 MiB", "SELECT 1 IN (0", ", #", 400_000, ")"),
    ("slow statement", "SELECT pg_sleep(1)", "", 0, ""),
    ("many SELECT", "", "SELECT #;", 10_000, ""),
    ("too many SELECT", "", "SELECT #;", 70_000, ""),
    ("many SET of one name", "", "SET a.b = #;", 10_000, ""),
    ("many SET", "", "SET a.b# = 1;", 4000, ""),
    ("many savepoints", "BEGIN;", "SET a.b# = 1; SAVEPOINT s;", 4000, ""),
    ("many transactions", "", "BEGIN; SET a.b# = 1; COMMIT;", 3000, ""),
    ("many PREPARE", "", "PREPARE s# AS SELECT 'a'; EXECUTE s#;", 5000, ""),
    ("many LISTEN", "", "LISTEN c#;", 10_000, ""),
    ("many cursors", "", "DECLARE c# CURSOR WITH HOLD FOR SELECT; COMMIT;", 3000, ""),
];

#[test]
fn noisy_client_hardly_delays_another_one() {
    let fixture = Fixture::new("noisy_client", |conf| {
        conf.set("num_init_children", "1").set("sessions_per_child", "300")
    });
    let quiet = format!("ALTER DATABASE {} SET log_statement = none", fixture.database);
    fixture.cluster.prepare(&fixture.database, &quiet);
    let target = &fixture.target();
    let mut waits = Vec::new();
    let mut run = |name: &str, work: &(dyn Fn(&mut Client) + Sync)| {
        let (statement, login) = longest_waits(target, work);
        eprintln!("{name:<24} longest statement {statement:>8.1?}, longest login {login:>8.1?}");
        waits.push((statement, name.to_owned()));
    };
    for (name, start, part, count, end) in QUERIES {
        let parts: String = (0..count).map(|n| part.replace('#', &n.to_string())).collect();
        run(name, &|client| drop(client.query(&format!("{start}{parts}{end}")).succeeded()));
    }
    run("long batch", &|client| {
        for n in 0..5000 {
            client.parse("", &format!("SET a.b = '{n}'")).bind("", "", &[]).execute("", 0);
        }
        client.sync().send().read_until_ready().succeeded();
    });
    run("console commands", &|client| {
        (0..2000).fold(&mut *client, |client, _| client.simple("PGPOOL SET client_idle_limit = 100")).send();
        (0..2000).for_each(|_| drop(client.read_until_ready()));
    });
    run("memory limit", &|client| {
        let text = "x".repeat(1_000_000);
        let has_ended = |n| {
            !client
                .try_query(&format!("PREPARE s{n} AS SELECT '{text}'"))
                .is_ok_and(|reply| reply.error().is_none())
        };
        assert!((0..300).any(has_ended));
    });
    run("logins", &|_| ());
    run("unfinished logins", &|_| {
        let mut open = VecDeque::new();
        for _ in 0..2000 {
            open.push_front(Client::open(target));
            open.truncate(500);
        }
    });
    waits.retain(|(wait, _)| *wait >= MAX_WAIT);
    assert_eq!(waits, []);
}

/// Repeats the work in new sessions. Returns the longest statement and the longest login of other clients meanwhile.
fn longest_waits(target: &ConnectTarget, work: &(dyn Fn(&mut Client) + Sync)) -> (Duration, Duration) {
    let mut client = Client::connect(target);
    client.query("SELECT 1").succeeded();
    let started = Instant::now();
    let repeat_work = || {
        while started.elapsed() < DURATION {
            work(&mut Client::connect(target));
        }
    };
    thread::scope(|scope| {
        let noisy = scope.spawn(repeat_work);
        let longest = |step: &mut dyn FnMut()| {
            let mut longest = Duration::ZERO;
            while !noisy.is_finished() {
                let before = Instant::now();
                step();
                longest = longest.max(before.elapsed());
                wait::hold(Duration::from_millis(2));
            }
            longest
        };
        thread::scope(|scope| {
            let logins = scope.spawn(|| longest(&mut || Client::connect(target).terminate()));
            (longest(&mut || drop(client.query("SELECT 1").succeeded())), logins.join().unwrap())
        })
    })
}
