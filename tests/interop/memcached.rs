//! `memqcache_method = memcached`: results are never stale or wrong, whatever happens to memcached.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use crate::cases::fixture::Fixture;
use crate::cases::query_cache::{cache_hits, fixture_with_counters, is_cached, run_writers_and_readers};
use crate::harness::balancer::Conf;
use crate::harness::memcached::{Memcached, enable_cache_at};
use crate::harness::seeds::short_or_full;
use crate::harness::{Balancer, Client, ports, process, rest, wait};

const READ: &str = "SELECT n FROM t";

/// Number of log messages that report memcached as unavailable.
fn outage_messages(balancer: &Balancer) -> usize {
    balancer.log().matches("is unavailable: ").count()
}

fn on_the_primary(conf: Conf) -> Conf {
    conf.weights([1, 0, 0])
}

#[test]
fn memcached_results_are_not_used_by_other_instances() {
    let memcached = Memcached::start();
    let mut fixture = Fixture::new("memcached", |conf| memcached.enable_cache(on_the_primary(conf)));
    let mut client = fixture.client();
    assert!(is_cached(&mut client, READ));
    assert_eq!(cache_hits(&mut client), 1);
    let mut other_session = fixture.client();
    assert_eq!((other_session.query_value(READ).as_str(), cache_hits(&mut client)), ("1", 2));
    let names = memcached.wait_keys(1);
    assert!(names[0].starts_with("pgbalancer:") && names[0].len() == 75, "{names:?}");

    // Another pgbalancer does not use these results, because it does not see writes through the first one.
    let other = Balancer::start(memcached.enable_cache(on_the_primary(Conf::of(fixture.cluster))));
    client.query("UPDATE t SET n = 2").succeeded();
    let mut elsewhere = Client::connect(&other.target(&fixture.database));
    assert_eq!((elsewhere.query_value(READ).as_str(), cache_hits(&mut elsewhere)), ("2", 0));
    assert_eq!((client.query_value(READ), client.query_value(READ)), ("2".to_owned(), "2".to_owned()));
    fixture.balancer.stop();
    fixture.cluster.prepare(&fixture.database, "UPDATE t SET n = 3");
    fixture.balancer.start_again(&["-C"]);
    let mut client = fixture.client();
    assert_eq!((client.query_value(READ).as_str(), cache_hits(&mut client)), ("3", 0));
}

#[test]
fn memcached_can_be_used_over_a_unix_socket() {
    let dir = process::server_dir("memcached");
    let path = dir.path().join("socket");
    let _memcached = Memcached::start_at(&path);
    let fixture = Fixture::new("memcached_socket", |conf| {
        enable_cache_at(0, on_the_primary(conf))
            .set("memqcache_memcached_host", &format!("'{}'", path.display()))
    });
    assert!(is_cached(&mut fixture.client(), READ));
}

#[test]
fn forged_memcached_entries_are_not_served() {
    let memcached = Memcached::start();
    let fixture = Fixture::new("memcached_forged", |conf| memcached.enable_cache(on_the_primary(conf)));
    let mut client = fixture.client();
    let texts = ["SELECT n FROM t", "SELECT n + 1 FROM t"];
    assert!(texts.iter().all(|text| is_cached(&mut client, text)));
    let names = memcached.wait_keys(2);
    let value = |name: &str| {
        let answer = memcached.ask(&format!("get {name}\r\n"), "END");
        let (_, value) = answer.split_once("\r\n").unwrap();
        value.strip_suffix("\r\nEND\r\n").unwrap().to_owned()
    };
    let values: Vec<String> = names.iter().map(|name| value(name)).collect();
    assert_eq!(values.len(), 2);
    let mut set = |name: &str, forged: &str| {
        let mut stream = TcpStream::connect(("127.0.0.1", memcached.port())).unwrap();
        let bytes: Vec<u8> = forged.chars().map(|byte| byte as u8).collect();
        write!(stream, "set {name} 0 0 {}\r\n", bytes.len()).unwrap();
        stream.write_all(&[&bytes[..], b"\r\n"].concat()).unwrap();
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer).unwrap();
        assert_eq!(answer, "STORED\r\n");
        let before = cache_hits(&mut client);
        assert_eq!(texts.map(|text| client.query_value(text)), ["1", "2"]);
        let served = cache_hits(&mut client) - before;
        if served < 2 {
            // pgbalancer stores the new result after the client has it, and could overwrite the next forgery.
            wait::until_true("the result to be kept again", || value(name) != forged);
        }
        served
    };
    assert_eq!(set(&names[0], &values[0]), 2, "the entry that pgbalancer has written");
    assert_eq!(set(&names[0], &values[1]), 1, "the result of another statement");
    let changed = format!("{}9", &values[0][..values[0].len() - 1]);
    assert_eq!(set(&names[0], &changed), 1);
    assert_eq!(set(&names[0], ""), 1);
    assert_eq!(outage_messages(&fixture.balancer), 0);
}

#[test]
fn memcached_results_can_be_invalidated_manually() {
    let memcached = Memcached::start();
    let fixture = Fixture::new("memcached_by_hand", |conf| {
        memcached
            .enable_cache(on_the_primary(conf))
            .set("rest_api_enabled", "on")
            .set("memqcache_maxcache", "2000")
    });
    let (mut client, other) = (fixture.client(), "SELECT n + 1 FROM t");
    assert!(is_cached(&mut client, READ) && is_cached(&mut client, other));
    // Written directly on the primary, so that pgbalancer does not invalidate the result itself.
    fixture.cluster.prepare(&fixture.database, "UPDATE t SET n = 2");
    assert_eq!([client.query_value(READ), client.query_value(other)], ["1", "2"]);
    let reply = client.query("PGPOOL SET CACHE DELETE 'SELECT n FROM t'");
    assert_eq!(reply.notices()[0].message, "query cache deleted. query: \"SELECT n FROM t\"");
    assert_eq!([client.query_value(READ), client.query_value(other)], ["2", "2"]);
    rest::post(&fixture.balancer, "/api/v1/cache/invalidate", "").success_json();
    assert_eq!([client.query_value(READ), client.query_value(other)], ["2", "3"]);
    assert!(!is_cached(&mut client, "SELECT repeat('x', 2000) FROM t"), "too large");
    wait::until_true("the stored results to be counted", || {
        let stats = rest::get(&fixture.balancer, "/api/v1/cache/stats").success_json();
        assert_eq!((stats["enabled"].as_bool(), stats["entries"].as_u64()), (Some(true), Some(0)), "{stats}");
        stats["stored"].as_u64() == Some(5)
    });
}

#[test]
fn hung_memcached_is_bypassed_until_it_answers() {
    let memcached = Memcached::start();
    let fixture = Fixture::new("memcached_hangs", |conf| memcached.enable_cache(on_the_primary(conf)));
    let mut client = fixture.client();
    assert!(is_cached(&mut client, READ));
    process::stop(memcached.pid());
    let begin = Instant::now();
    let mut slow = 0;
    while begin.elapsed() < Duration::from_secs(4) {
        let asked = Instant::now();
        assert_eq!(client.query_value(READ), "1");
        assert!(asked.elapsed() < Duration::from_secs(2), "{:?}", asked.elapsed());
        slow += usize::from(asked.elapsed() >= Duration::from_millis(200));
    }
    // Only the first read waits for memcached; another one may be slow for other reasons.
    assert!((1..=2).contains(&slow), "{slow} reads have waited");
    assert_eq!(outage_messages(&fixture.balancer), 1);
    client.query("UPDATE t SET n = 2").succeeded();
    process::resume(memcached.pid());
    wait::until_true("a hit", || is_cached(&mut client, READ));
    assert_eq!(client.query_value(READ), "2");
    assert!(fixture.balancer.log_contains("is available again"));
}

#[test]
fn no_read_is_stale_while_memcached_stops_and_restarts() {
    let mut memcached = Memcached::start();
    let fixture = fixture_with_counters("memcached_fresh", |conf| memcached.enable_cache(conf));
    let mut client = fixture.client();
    let over = AtomicBool::new(false);
    let reads = run_writers_and_readers(&fixture.target(), &over, || {
        let mut more_hits = |what: &str| {
            let before = cache_hits(&mut client);
            wait::until_true(what, || over.load(Ordering::Relaxed) || cache_hits(&mut client) > before + 300);
        };
        more_hits("hits");
        for _ in 0..short_or_full(1, 3) {
            process::stop(memcached.pid());
            std::thread::sleep(Duration::from_millis(400));
            process::resume(memcached.pid());
            more_hits("hits after a pause");
            memcached.kill();
            std::thread::sleep(Duration::from_millis(100));
            memcached.start_again();
            more_hits("hits after a restart");
        }
    });
    assert!(reads > short_or_full(900, 2000), "{reads}");
}

/// Fake memcached that answers `version` correctly, and each `get` with the next of these responses.
fn fake_memcached(
    port: u16,
    answers: &'static [&'static [u8]],
    told: Arc<AtomicUsize>,
) -> mpsc::Receiver<()> {
    let (listener, (over, end)) = (TcpListener::bind(("127.0.0.1", port)).unwrap(), mpsc::channel());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let stream = stream.unwrap();
            let mut reader = BufReader::new(stream.try_clone().unwrap());
            let mut line = Vec::new();
            while reader.read_until(b'\n', &mut line).is_ok_and(|length| length > 0) {
                if line.starts_with(b"version") {
                    // pgbalancer may have closed the connection by then. The same holds below.
                    let _ = (&stream).write_all(b"VERSION 1.6.18\r\n");
                } else if line.starts_with(b"get") {
                    let Some(answer) = answers.get(told.fetch_add(1, Ordering::SeqCst)) else {
                        drop(over);
                        return;
                    };
                    let _ = (&stream).write_all(answer);
                    if answer.is_empty() {
                        break;
                    }
                }
                line.clear();
            }
        }
    });
    end
}

#[test]
fn invalid_memcached_responses_never_break_reads() {
    const ANSWERS: &[&[u8]] = &[
        b"",
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        b"ERROR\r\n",
        b"VALUE pgbalancer:0 0 3\r\nabc\r\nEND\r\n",
        b"VALUE x 0 99999999999\r\n",
        b"VALUE x 0 500\r\nhalf of it",
        &[0; 100_000],
        b"END\r\nEND\r\nEND\r\n",
    ];
    let (port, told) = (ports::free(), Arc::new(AtomicUsize::new(0)));
    let end = fake_memcached(port, ANSWERS, Arc::clone(&told));
    let fixture = Fixture::new("memcached_impostor", |conf| enable_cache_at(port, on_the_primary(conf)));
    let mut client = fixture.client();
    // After each invalid response pgbalancer does not use memcached for a second.
    wait::until("all answers to be given", 3 * wait::LIMIT, || {
        let asked = Instant::now();
        assert_eq!(client.query_value(READ), "1", "answer {}", told.load(Ordering::SeqCst));
        assert!(asked.elapsed() < Duration::from_secs(10), "{:?}", asked.elapsed());
        (end.try_recv() == Err(mpsc::TryRecvError::Disconnected)).then_some(())
    });
    assert_eq!(client.query_value(READ), "1", "without memcached");
}
