//! Large values and slow readers: memory stays bounded, and other clients are not delayed.

use std::time::{Duration, Instant};

use super::directly_and_proxied;
use crate::harness::balancer::Conf;
use crate::harness::process::{peak_growth_kib, peak_memory_kib};
use crate::harness::{Balancer, Client, ConnectTarget, shared};

const MIB: usize = 1 << 20;

/// Maximum memory growth of a worker for one session, whatever the size of the data.
const MAX_GROWTH_KIB: u64 = 32 * 1024;

#[test]
fn value_of_64_mib_does_not_grow_worker_memory() {
    let balancer = Balancer::start(Conf::of(shared()).weights([1, 0, 0]));
    let mut client = Client::connect(&balancer.target("postgres"));
    let worker = balancer.worker_of(&client);
    client.query("SELECT 1").succeeded();
    let before = peak_memory_kib(worker);
    assert_eq!(read_one_value(&mut client, 64 * MIB), 64 * MIB);
    let grown = peak_growth_kib(worker, before);
    assert!(grown < MAX_GROWTH_KIB, "the worker grew by {grown} KiB");
}

/// Reads one value of this size in pieces and discards it; returns the length that its header announced.
fn read_one_value(client: &mut Client, size: usize) -> usize {
    client.simple(&format!("SELECT repeat('x', {size})")).send();
    assert_eq!(client.read_until('T').kinds(), "T");
    // Type D, message length, number of columns, length of the column.
    let head = client.read_bytes(1 + 4 + 2 + 4).unwrap();
    assert_eq!(head[0], b'D');
    let length = u32::from_be_bytes(head[7..].try_into().unwrap()) as usize;
    let mut left = length;
    while left > 0 {
        left -= client.read_bytes(left.min(MIB)).unwrap().len();
    }
    client.read_until_ready().succeeded();
    length
}

/// Two hundred megabytes in rows of a kilobyte.
const MANY_ROWS: &str = "SELECT repeat('x', 1000) FROM generate_series(1, 200000)";

#[test]
fn slow_reader_blocks_only_its_own_server_connection() {
    let conf =
        Conf::of(shared()).weights([1, 0, 0]).set("num_init_children", "2").set("sessions_per_child", "10");
    let balancer = Balancer::start(conf);
    let target = balancer.target("postgres");
    let mut slow = Client::connect(&target);
    let worker = balancer.worker_of(&slow);
    slow.query("SELECT 1").succeeded();
    let before = peak_memory_kib(worker);
    slow.simple(MANY_ROWS).send();

    // Other clients, some of them in the same worker, are served while the response waits.
    serve_others(&target, Duration::from_secs(1));
    let grown = peak_growth_kib(worker, before);
    assert!(grown < MAX_GROWTH_KIB, "the worker grew by {grown} KiB while the client did not read");

    let mut rows = 0;
    loop {
        match slow.read().unwrap().kind {
            'D' => rows += 1,
            'Z' => break,
            _ => {}
        }
    }
    assert_eq!(rows, 200_000);
    let grown = peak_growth_kib(worker, before);
    assert!(grown < MAX_GROWTH_KIB, "the worker grew by {grown} KiB");
}

fn serve_others(target: &ConnectTarget, time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        let mut others: Vec<Client> = (0..8).map(|_| Client::connect(target)).collect();
        for other in &mut others {
            assert_eq!(other.query_value("SELECT 'served'"), "served");
        }
        others.into_iter().for_each(Client::terminate);
    }
}

#[test]
fn client_that_does_not_read_is_throttled() {
    let balancer = Balancer::start(Conf::of(shared()).weights([1, 0, 0]));
    let mut client = Client::connect(&balancer.target("postgres"));
    let worker = balancer.worker_of(&client);
    client.query("SELECT 1").succeeded();
    let before = peak_memory_kib(worker);
    // A pipeline with 100 MB of responses; the client reads only after it has sent everything.
    for _ in 0..100 {
        client.parse("", "SELECT repeat('y', 1000000)").bind("", "", &[]).execute("", 0).sync();
    }
    client.send();
    for _ in 0..100 {
        client.read_until_ready().succeeded();
    }
    let grown = peak_growth_kib(worker, before);
    assert!(grown < MAX_GROWTH_KIB, "the worker grew by {grown} KiB");
}

fn assert_transferred_unchanged(size: usize) {
    directly_and_proxied("big", |target| {
        let mut client = Client::connect(target);
        // Other tests read the server log, so keep the value out of it.
        client.query("SET log_statement = 'none'").succeeded();
        let reply = client.extended(&format!("SELECT repeat('ab', {size} / 2)"), &[]).succeeded();
        let value = reply.value().unwrap();
        assert_eq!(value.len(), size);
        let reply =
            client.extended("SELECT length($1), md5($1), md5(repeat('ab', length($1) / 2))", &[&value]);
        let row = reply.succeeded().rows().remove(0);
        assert_eq!(row[0], Some(size.to_string()));
        assert_eq!(row[1], row[2]);
        let literal = format!("SELECT length('{value}')");
        assert_eq!(client.query_value(&literal), size.to_string());
    });
}

/// Messages above 1 MiB are streamed in both directions.
#[test]
fn value_of_2_mib_is_transferred_unchanged() {
    assert_transferred_unchanged(2 * MIB);
}

mod long {
    use super::*;

    #[test]
    fn value_of_one_gib_does_not_grow_worker_memory() {
        // Maximum size of a value in PostgreSQL.
        let size = 1024 * MIB - 64;
        let balancer = Balancer::start(Conf::of(shared()).weights([1, 0, 0]));
        let mut client = Client::connect(&balancer.target("postgres"));
        let worker = balancer.worker_of(&client);
        client.query("SELECT 1").succeeded();
        let before = peak_memory_kib(worker);
        assert_eq!(read_one_value(&mut client, size), size);
        let grown = peak_growth_kib(worker, before);
        assert!(grown < MAX_GROWTH_KIB, "the worker grew by {grown} KiB");
        assert_eq!(client.query_value("SELECT 1"), "1");
    }

    #[test]
    fn value_of_64_mib_is_transferred_unchanged() {
        assert_transferred_unchanged(64 * MIB);
    }
}
