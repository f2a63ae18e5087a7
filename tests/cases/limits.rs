//! Limits on the number of clients and on the lifetime of clients, connections and workers.
//! Limits that pgpool-II has as well are also tested with pgpool-II.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::harness::balancer::{Conf, Program};
use crate::harness::client::PROTOCOL_3_0;
use crate::harness::message::Report;
use crate::harness::process::{self, is_alive, title};
use crate::harness::{Balancer, Client, POOL_ACTIVITY, shared, wait};

/// Runs the check with pgbalancer and with Debian's pgpool-II, both with the same configuration.
fn with_pgpool_as_well(conf: &Conf, check: impl Fn(&Balancer)) {
    for program in [Program::under_test(), Program::Pgpool(PathBuf::from("/usr/sbin/pgpool"))] {
        let balancer = Balancer::start_program(program, conf.clone(), &[]);
        balancer.wait_roles();
        check(&balancer);
    }
}

fn workers(balancer: &Balancer) -> Vec<i32> {
    let is_worker = |pid: &i32| title(*pid).ends_with(": wait for connection request");
    balancer.children().into_iter().filter(is_worker).filter(|pid| !title(*pid).contains("PCP")).collect()
}

/// Waits until this number of workers have started and are idle, and returns them.
fn wait_workers(balancer: &Balancer, count: usize) -> Vec<i32> {
    wait::until("idle workers", wait::LIMIT, || {
        let pids = workers(balancer);
        (pids.len() == count && pids.iter().all(|pid| process::is_sleeping(*pid))).then_some(pids)
    })
}

#[test]
fn reserved_connections_apply_within_one_worker() {
    let conf = Conf::drop_in(shared()).set("num_init_children", "1").set("sessions_per_child", "3");
    let balancer = Balancer::start(conf.set("reserved_connections", "1"));
    let target = balancer.target("postgres");
    let mut kept = vec![];
    wait::until_true("two connections", || {
        kept.extend(Client::try_connect(&target, &[]).ok());
        kept.len() == 2
    });
    assert_eq!(Client::try_connect(&target, &[]).err().map(|report| report.code).as_deref(), Some("53300"));
    assert_eq!(kept[0].query_value("SELECT 1"), "1");
}

#[test]
fn child_max_connections_lets_open_sessions_finish() {
    let conf = Conf::drop_in(shared()).set("num_init_children", "1").set("sessions_per_child", "10");
    // Reached by two clients of this test and the client of wait_roles().
    let balancer = Balancer::start(conf.set("child_max_connections", "3"));
    let target = balancer.target("postgres");
    let mut first = Client::connect(&target);
    let second = Client::connect(&target);
    let worker = balancer.worker_of(&first);
    assert_eq!(worker, balancer.worker_of(&second));
    second.terminate();
    assert_eq!(first.query_value("SELECT 1"), "1");
    assert!(is_alive(worker));
    first.terminate();
    wait::until_true("the first worker to be gone", || !is_alive(worker));
    let mut third = Client::connect(&target);
    assert_eq!(third.query_value("SELECT 1"), "1");
    assert_ne!(balancer.worker_of(&third), worker);
}

#[test]
fn child_max_connections_of_all_workers_stops_no_login() {
    for mode in ["static", "dynamic"] {
        let conf = Conf::of(shared()).set("process_management_mode", mode).set("child_life_time", "1");
        let conf = conf.set("min_spare_children", "1").set("max_spare_children", "2");
        let balancer = Balancer::start(conf.set("child_max_connections", "3"));
        let target = balancer.target("postgres");
        let mut clients: Vec<Client> = (0..20).map(|_| Client::connect(&target)).collect();
        for client in &mut clients {
            assert_eq!(client.query_value("SELECT 1"), "1");
        }
        let workers: Vec<i32> = clients.iter().map(|client| balancer.worker_of(client)).collect();
        clients.into_iter().for_each(Client::terminate);
        wait::until_true("the end of the workers", || !workers.iter().any(|worker| is_alive(*worker)));
    }
}

#[test]
fn child_max_connections_leaves_clients_to_other_workers() {
    let balancer = Balancer::start(Conf::of(shared()).set("child_max_connections", "8"));
    let connect = || Client::connect(&balancer.target("postgres"));
    // Both workers reach the limit. The second client keeps its worker alive, and the other worker is replaced.
    let mut kept = balancer.clients_of_workers(2, |_| connect());
    let workers = [0, 1].map(|at| balancer.worker_of(&kept[at]));
    let mut others: Vec<Client> = (0..20).map(|_| connect()).collect();
    others.push(kept.remove(0));
    others.into_iter().for_each(Client::terminate);
    wait::until_true("the end of one worker", || !is_alive(workers[0]));
    // The old worker soon has fewer clients than the new one, and still gets none.
    let mut clients = Vec::new();
    wait::until_true("a client of the new worker", || {
        clients = vec![connect()];
        balancer.worker_of(&clients[0]) != workers[1]
    });
    clients.extend((0..5).map(|_| connect()));
    assert!(clients.iter().all(|client| balancer.worker_of(client) != workers[1]));
}

#[test]
fn child_life_time_keeps_unused_workers() {
    let conf = Conf::drop_in(shared()).set("num_init_children", "2").set("child_life_time", "1");
    let balancer = Balancer::start(conf);
    let client = Client::connect(&balancer.target("postgres"));
    let worker = balancer.worker_of(&client);
    wait::until_true("one idle worker", || workers(&balancer).len() == 1);
    let fresh = workers(&balancer)[0];
    client.terminate();
    wait::until_true("the one that served to be replaced", || {
        let now = workers(&balancer);
        now.len() == 2 && !now.contains(&worker)
    });
    let served = balancer.log().matches("exits with status 256").count();
    assert!(is_alive(fresh) || served > 1, "{}", balancer.log());
}

#[test]
fn burst_of_clients_is_spread_evenly_over_workers() {
    let conf = Conf::drop_in(shared()).weights([1, 0, 0]).set("num_init_children", "3");
    let balancer = Balancer::start(conf.set("sessions_per_child", "100"));
    wait_workers(&balancer, 3);
    let target = balancer.target("postgres");
    let connect = || (0..11).map(|_| Client::connect(&target)).collect::<Vec<_>>();
    let clients: Vec<Client> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..3).map(|_| scope.spawn(connect)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    let mut counts = BTreeMap::new();
    clients.iter().for_each(|client| *counts.entry(balancer.worker_of(client)).or_insert(0) += 1);
    let (most, least) = (counts.values().max().unwrap(), counts.values().min().unwrap());
    assert!(counts.len() == 3 && most - least <= 4, "{counts:?}");
}

#[test]
fn stuck_worker_gets_no_new_clients() {
    let conf = Conf::drop_in(shared()).weights([1, 0, 0]).set("num_init_children", "2");
    let balancer = Balancer::start(conf.set("sessions_per_child", "100"));
    let target = balancer.target("postgres");
    let idle = wait_workers(&balancer, 2);
    let first = Client::connect(&target);
    let busy = balancer.worker_of(&first);
    let stuck = *idle.iter().find(|pid| **pid != busy).unwrap();
    process::stop(stuck);
    let start = Instant::now();
    let clients: Vec<Client> = (0..20).map(|_| Client::connect(&target)).collect();
    let took = start.elapsed();
    process::resume(stuck);
    assert!(took < Duration::from_secs(10), "{took:?}");
    assert!(clients.iter().all(|client| balancer.worker_of(client) == busy));
}

/// Dynamic process management with this maximum of workers, one or two of them idle.
fn dynamic(most: &str) -> Balancer {
    let conf = Conf::drop_in(shared())
        .set("process_management_mode", "dynamic")
        .set("process_management_strategy", "aggressive")
        .set("num_init_children", most)
        .set("min_spare_children", "1")
        .set("max_spare_children", "2");
    Balancer::start(conf)
}

/// Number of workers, busy or idle.
fn all_workers(balancer: &Balancer) -> usize {
    balancer
        .children()
        .into_iter()
        .filter(|pid| ![" process", "PCP", "incident watch"].iter().any(|other| title(*pid).contains(other)))
        .count()
}

/// Dynamic mode keeps a few idle workers, starts more on demand, and never exceeds num_init_children.
#[test]
fn dynamic_mode_starts_workers_on_demand() {
    let balancer = dynamic("12");
    let target = balancer.target("postgres");
    let workers = || all_workers(&balancer);
    // Other children count as workers until they have set their titles.
    wait::until_equal(2, || all_workers(&balancer));
    // Faster than the cycle of two seconds: each client needs a worker, and only two exist.
    let mut clients: Vec<Client> = (0..12).map(|_| Client::connect(&target)).collect();
    assert!(clients.iter_mut().all(|client| client.query_value("SELECT 1") == "1"));
    assert_eq!(workers(), 12);
    // The next client waits until another one disconnects.
    let mut late = Client::open(&target);
    clients.pop().unwrap().terminate();
    late.send_startup(&target, PROTOCOL_3_0, &[]).expect("the connection of the client that left");
    assert_eq!(late.query_value("SELECT 1"), "1");
}

/// pgpool-II refuses clients at the limit before it reads their first packet. pgbalancer reads the packet
/// first, so that a cancel request works even if all connections are in use.
#[test]
fn cancel_request_works_at_the_connection_limit() {
    let conf = Conf::drop_in(shared()).set("num_init_children", "2").set("reserved_connections", "1");
    let balancer = Balancer::start(conf);
    let target = balancer.target("postgres");
    let mut client =
        wait::until("the only connection", wait::LIMIT, || Client::try_connect(&target, &[]).ok());
    assert_eq!(Client::try_connect(&target, &[]).err().map(|report| report.code).as_deref(), Some("53300"));
    client.simple("DO $$ BEGIN RAISE NOTICE 'runs'; PERFORM pg_sleep(60); END $$").send().read_until('N');
    client.cancel();
    assert_eq!(client.read_until_ready().error_code(), "57014");
}

#[test]
fn worker_sleeps_again_after_its_last_connection() {
    let balancer =
        Balancer::start(Conf::drop_in(shared()).set("num_init_children", "1").set("connection_cache", "off"));
    let worker = wait_workers(&balancer, 1)[0];
    Client::connect(&balancer.target("postgres")).terminate();
    wait::until_true("more than a second without a wake-up", || {
        let before = process::context_switches(worker);
        wait::hold(std::time::Duration::from_millis(1300));
        process::context_switches(worker) == before
    });
}

/// There is no thundering herd: eight workers wait, and one wakes up for each client.
#[test]
#[cfg_attr(feature = "portable", ignore = "only Linux can wake just one of the waiting workers")]
fn serialize_accept_does_not_change_worker_wakeups() {
    for value in ["on", "off"] {
        let conf = Conf::drop_in(shared()).set("num_init_children", "8").set("child_life_time", "0");
        let balancer = Balancer::start(conf.set("serialize_accept", value));
        let workers = wait_workers(&balancer, 8);
        let rest = || {
            wait::until_true("the workers to rest", || workers.iter().all(|pid| process::is_sleeping(*pid)));
        };
        rest();
        let count = || workers.iter().map(|pid| process::context_switches(*pid)).collect::<Vec<_>>();
        let mut woken = 0;
        for _ in 0..10 {
            let before = count();
            let client = Client::connect(&balancer.target("postgres"));
            // A wakeup is counted when the worker sleeps again, and the serving worker may still be awake.
            wait::until_true("a wakeup", || count() != before);
            rest();
            woken += before.iter().zip(count()).filter(|(before, after)| *before != after).count();
            client.terminate();
            rest();
        }
        // One wakeup for each client, and those of the workers' timers, which expire once a second.
        assert!((10..=30).contains(&woken), "serialize_accept = {value}: {woken}");
    }
}

mod long {
    use super::*;

    /// A client that was just assigned to a terminating worker is passed on to another worker.
    #[test]
    fn terminating_worker_loses_no_client() {
        let balancer = dynamic("8");
        let target = balancer.target("postgres");
        let workers = || all_workers(&balancer);
        let clients: Vec<Client> = (0..8).map(|_| Client::connect(&target)).collect();
        clients.into_iter().for_each(Client::terminate);
        assert_eq!(workers(), 8);
        // Workers end after 25 cycles of two seconds with too many idle ones. Clients keep connecting meanwhile.
        wait::until("surplus idle workers to end", Duration::from_secs(90), || {
            Client::connect(&target).terminate();
            // Not always exactly two: the connecting clients keep one or the other worker busy.
            (workers() < 6).then_some(())
        });
        Client::connect(&target).terminate();
    }
}

mod interop {
    use super::*;

    #[test]
    fn clients_beyond_unreserved_connections_are_refused() {
        let conf = Conf::drop_in(shared()).set("num_init_children", "3").set("reserved_connections", "1");
        with_pgpool_as_well(&conf, |balancer| {
            let target = balancer.target("postgres");
            // The client of wait_roles() may still be counted for a moment.
            let mut kept = vec![];
            wait::until_true("two connections", || {
                kept.extend(Client::try_connect(&target, &[]).ok());
                kept.len() == 2
            });
            let told = Report {
                severity: "FATAL".to_owned(),
                code: "53300".to_owned(),
                message: "Sorry, too many clients already".to_owned(),
            };
            for _ in 0..3 {
                assert_eq!(Client::try_connect(&target, &[]).err(), Some(told.clone()));
            }
            kept.remove(0).terminate();
            wait::until_true("the connection to be free again", || Client::try_connect(&target, &[]).is_ok());
            assert!(balancer.log_contains("ERROR:  Sorry, too many clients already"));
        });
    }

    #[test]
    fn client_idle_limit_closes_idle_clients() {
        let conf = Conf::drop_in(shared()).set("client_idle_limit", "1");
        with_pgpool_as_well(&conf, |balancer| {
            for begin in ["SELECT 1", "BEGIN"] {
                let mut client = Client::connect(&balancer.target("postgres"));
                // The time of a running statement does not count.
                assert!(client.query("SELECT pg_sleep(2.5)").error().is_none());
                client.query(begin).succeeded();
                let report = client.read().unwrap().report();
                assert_eq!((report.code.as_str(), report.message.as_str()), ("57000", "unable to read data"));
                assert!(client.is_closed_within(Duration::from_secs(5)));
            }
            balancer.wait_log("child connection forced to terminate due to client_idle_limit:1 is reached");
        });
    }

    #[test]
    fn child_max_connections_replaces_the_worker() {
        let conf = Conf::drop_in(shared()).set("num_init_children", "1").set("child_max_connections", "2");
        with_pgpool_as_well(&conf, |balancer| {
            let served = |_| {
                let client = Client::connect(&balancer.target("postgres"));
                let worker = balancer.worker_of(&client);
                client.terminate();
                worker
            };
            // Each worker serves two clients. The first one has already served the client of wait_roles().
            let mut counts = BTreeMap::new();
            (0..9).map(served).for_each(|worker| *counts.entry(worker).or_insert(0) += 1);
            assert!(counts.len() >= 4 && counts.values().all(|count| *count <= 2), "{counts:?}");
            balancer.wait_log("child exiting, 2 connections reached");
        });
    }

    #[test]
    fn child_life_time_replaces_idle_workers() {
        let conf = Conf::drop_in(shared()).set("num_init_children", "3").set("child_life_time", "1");
        with_pgpool_as_well(&conf, |balancer| {
            let client = Client::connect(&balancer.target("postgres"));
            let worker = balancer.worker_of(&client);
            wait::until_true("two idle workers", || workers(balancer).len() == 2);
            client.terminate();
            wait::until_true("the worker to be replaced", || {
                let now = workers(balancer);
                now.len() == 3 && !now.contains(&worker)
            });
        });
    }

    #[test]
    fn connection_life_time_closes_pooled_connections() {
        let cluster = shared();
        let conf = Conf::drop_in(cluster).weights([1, 0, 0]).set("connection_life_time", "1");
        with_pgpool_as_well(&conf.set("num_init_children", "2"), |balancer| {
            let database = cluster.database("age");
            let mut client = Client::connect(&balancer.target(&database));
            assert_eq!(client.query_value("SELECT 1"), "1");
            let count = format!("SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{database}'");
            assert_eq!(cluster.on_primary("postgres", &count), "1");
            client.terminate();
            wait::until_true("no connection", || cluster.on_primary("postgres", &count) == "0");
        });
    }

    /// The kernel accepts one connection more than the backlog while all processes are stopped.
    #[test]
    fn listen_backlog_multiplier_sets_the_backlog() {
        for (multiplier, expected) in [("1", 4), ("3", 10)] {
            let conf = Conf::drop_in(shared())
                .set("num_init_children", "3")
                .set("listen_backlog_multiplier", multiplier);
            with_pgpool_as_well(&conf, |balancer| {
                let all: Vec<i32> = std::iter::once(balancer.pid()).chain(balancer.children()).collect();
                all.iter().for_each(|pid| process::stop(*pid));
                let address = std::net::SocketAddr::from(([127, 0, 0, 1], balancer.port));
                let connect =
                    || std::net::TcpStream::connect_timeout(&address, Duration::from_millis(300)).ok();
                let mut waiting = vec![];
                while let Some(client) = connect() {
                    waiting.push(client);
                }
                all.iter().for_each(|pid| process::resume(*pid));
                assert_eq!(waiting.len(), expected, "listen_backlog_multiplier = {multiplier}");
            });
        }
    }
}
