//! A rule protects other clients from a flood of slow statements.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, shared, wait};

const SLOW: &str = "SELECT pg_sleep(0.1)";

/// Returns the 99th percentile of a short statement during three seconds.
fn p99(client: &mut Client) -> Duration {
    let (start, mut times) = (Instant::now(), Vec::new());
    while start.elapsed() < Duration::from_secs(3) {
        let sent = Instant::now();
        client.query("SELECT pg_sleep(0.002) AS short").succeeded();
        times.push(sent.elapsed());
    }
    times.sort();
    times[times.len() * 99 / 100]
}

#[test]
fn limit_restores_the_latency_of_other_clients() {
    let conf =
        Conf::of(shared()).set("pool_mode", "transaction").set("default_pool_size", "10").weights([1, 0, 0]);
    let balancer = Balancer::start(conf.set("num_init_children", "2").set("sessions_per_child", "40"));
    let connect = || Client::connect(&balancer.target("postgres"));
    let (mut other, has_ended, calls) = (connect(), &AtomicBool::new(false), &AtomicU32::new(0));
    let normal = p99(&mut other);
    thread::scope(|scope| {
        for mut client in [(); 50].map(|()| connect()) {
            scope.spawn(move || {
                while !has_ended.load(Relaxed) && calls.fetch_add(1, Relaxed) < 1000 {
                    client.query(SLOW).succeeded();
                }
            });
        }
        let flooded = p99(&mut other);
        other.query(&format!("PGPOOL RULE 'r' STATEMENT '{SLOW}' MAX_CONCURRENT 2")).succeeded();
        wait::until_true("the queue", || other.query("SHOW POOL_RULES").column("waiting") == ["48"]);
        calls.store(0, Relaxed);
        let (limited, calls) = (p99(&mut other), calls.load(Relaxed));
        has_ended.store(true, Relaxed);
        eprintln!(
            "p99: normal {normal:?}, flooded {flooded:?}, limited {limited:?}; {calls} slow statements"
        );
        assert!(flooded > 2 * normal && limited <= 2 * normal && (45..=64).contains(&calls));
    });
}
