//! Worker memory does not grow with the number of statements and clients served, nor much with the files for logins.

use crate::harness::balancer::Conf;
use crate::harness::process::{self, data_memory_kib, memory_kib};
use crate::harness::{Balancer, Client, shared, wait};

/// Tolerated growth, which the allocator causes.
const SLACK_KIB: u64 = 512;

/// Starts pgbalancer with one worker of so many sessions.
fn worker(sessions: &str) -> Balancer {
    let conf = Conf::of(shared()).set("num_init_children", "1").set("sessions_per_child", sessions);
    Balancer::start(conf)
}

fn size(balancer: &Balancer) -> u64 {
    let title = "wait for connection request";
    let worker = balancer.child_titled(title).or_else(|| balancer.children().first().copied());
    memory_kib(worker.expect("a worker"))
}

/// Sends new statement texts in the simple and the extended protocol, in batches of 50.
fn statements(client: &mut Client, numbers: std::ops::Range<usize>) {
    for batch in numbers.collect::<Vec<_>>().chunks(50) {
        for number in batch {
            client.simple(&format!("SELECT {number} AS simple{number}"));
            let name = format!("s{}", number % 7);
            client.parse(&name, &format!("SELECT $1::int AS named{number}"));
            client.bind("", &name, &["1"]).describe('P', "").execute("", 0).close('S', &name).sync();
            client.parse("", "SELECT 1").bind("", "", &[]).execute("", 0).sync();
        }
        client.send();
        for _ in 0..batch.len() * 3 {
            client.read_until_ready().succeeded();
        }
    }
}

/// Connects clients that terminate, disconnect without Terminate, or are refused.
fn clients(balancer: &Balancer, database: &str, count: usize) {
    let target = balancer.target(database);
    for number in 0..count {
        match number % 8 {
            0 => drop(Client::connect(&target)),
            1 => drop(Client::try_connect(&target.with_database("no_such_database"), &[])),
            2 => drop(Client::open(&target)),
            _ => {
                let mut client = Client::connect(&target);
                assert_eq!(client.query_value("SELECT 1"), "1");
                client.terminate();
            }
        }
    }
}

/// After a session has transferred two megabytes, neither the session nor the worker keeps the memory.
#[test]
fn sessions_release_large_buffers() {
    let balancer = worker("20");
    let target = balancer.target(&shared().database("buffers"));
    let mut clients: Vec<Client> = (0..12).map(|_| Client::connect(&target)).collect();
    let large = "x".repeat(900_000);
    let exchange = |client: &mut Client| {
        assert_eq!(client.query_value(&format!("SELECT length('{large}')")), "900000");
        assert_eq!(client.query_value("SELECT repeat('y', 1200000)").len(), 1_200_000);
    };
    clients.iter_mut().take(2).for_each(exchange);
    let before = size(&balancer);
    clients.iter_mut().for_each(exchange);
    let after = size(&balancer);
    assert!(after <= before + 4 * SLACK_KIB, "{before} KiB became {after} KiB");
}

/// Each worker reads these files again in a reload, so a site with many workers pays many times for each byte.
#[test]
fn large_login_files_take_little_memory_after_a_reload() {
    const LINES: u64 = 4000;
    let memory_with = |count: u64| {
        let rules: String = (0..count).map(|it| format!("host db_{it} user_{it} 10.0.0.0/8 md5\n")).collect();
        let rules = rules + "local all all trust\nhost all all all trust\n";
        let users: String = (0..count).map(|it| format!("user_{it}:md5{it:032}\n")).collect();
        let conf = Conf::of(shared()).set("num_init_children", "1").set("enable_pool_hba", "on");
        let files =
            [("pool_hba.conf", "include rules.conf"), ("rules.conf", &rules), ("pool_passwd", &users)];
        let balancer = Balancer::start_with(conf.set("pool_passwd", "'pool_passwd'"), &files);
        let target = balancer.target("postgres");
        let mut client = Client::connect(&target);
        process::write(
            &balancer.conf_path().with_file_name("rules.conf"),
            format!("host all all all reject\n{rules}"),
        );
        balancer.reload();
        wait::until_true("the new rules", || Client::try_connect(&target, &[]).is_err());
        client.run(&["SELECT 1"]);
        data_memory_kib(balancer.worker_of(&client))
    };
    let small = memory_with(1);
    let large = memory_with(LINES);
    // The worker has the rules of the supervisor and the changed ones, at 250 bytes each, and 70 bytes for each user.
    assert!(large <= small + LINES, "{small} KiB became {large} KiB");
}

mod long {
    use super::*;

    #[test]
    fn worker_memory_is_constant_over_many_statements() {
        let balancer = worker("10");
        let mut client = Client::connect(&balancer.target(&shared().database("flat")));
        // The caches of texts, templates and routes reach their sizes within 9,000 rounds. Their hash tables may then double
        // once more, because removed entries leave tombstones.
        statements(&mut client, 0..50_000);
        let before = size(&balancer);
        statements(&mut client, 50_000..70_000);
        let after = size(&balancer);
        assert!(after <= before + SLACK_KIB, "{before} KiB became {after} KiB");
    }

    #[test]
    fn worker_memory_is_constant_over_many_clients() {
        let balancer = worker("10");
        let database = shared().database("flat_clients");
        clients(&balancer, &database, 400);
        let before = size(&balancer);
        clients(&balancer, &database, 1600);
        let after = size(&balancer);
        assert!(after <= before + SLACK_KIB, "{before} KiB became {after} KiB");
    }
}
