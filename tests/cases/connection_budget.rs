//! Limits for server connections (`default_pool_size` and others), over all workers, and the queue for them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::harness::balancer::Conf;
use crate::harness::seeds::short_or_full;
use crate::harness::{
    Balancer, Client, Cluster, ConnectTarget, POOL_ACTIVITY, crashes, process, shared, tools, wait,
};

/// Eight workers with transaction pooling, all on the primary.
fn start(change: impl FnOnce(Conf) -> Conf) -> Balancer {
    let conf = Conf::of(shared())
        .weights([1, 0, 0])
        .with_8_workers()
        .set("sessions_per_child", "100")
        .set("pool_mode", "transaction");
    Balancer::start(change(conf))
}

/// Number of server connections to the database on the primary.
fn connections(cluster: &Cluster, database: &str) -> usize {
    let sql = format!("SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{database}'");
    cluster.on_primary("postgres", &sql).parse().unwrap()
}

fn clients(target: &ConnectTarget, count: usize) -> Vec<Client> {
    (0..count).map(|_| Client::connect(target)).collect()
}

/// Sends a query from all clients at once.
fn send_all(clients: &mut [Client], sql: &str) {
    for client in clients {
        client.simple(sql).send();
    }
}

/// Runs pgbench, and returns the highest number of open connections to the database meanwhile.
fn most_connections(balancer: &Balancer, database: &str, arguments: &[&str]) -> usize {
    let sql = format!(
        "SELECT string_agg(client_port::text, ' ') FROM {POOL_ACTIVITY} WHERE datname = '{database}'"
    );
    // On a busy host, the server process of a closed connection can outlast the next logins. Its socket has no inode.
    let is_open = |port: &&u16| {
        process::socket_inode(**port, shared().primary().port).is_some_and(|inode| inode != "0")
    };
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let watch = scope.spawn(|| {
            let mut most = 0;
            while !is_done.load(Ordering::Relaxed) {
                let ports = shared().on_primary("postgres", &sql);
                let ports: Vec<u16> = ports.split_whitespace().map(|port| port.parse().unwrap()).collect();
                if ports.len() > most {
                    most = most.max(ports.iter().filter(is_open).count());
                }
            }
            most
        });
        let mut bench = tools::pgbench(&balancer.target(database));
        let ran = tools::run(bench.args(["-n", "-j", "2"]).args(arguments));
        is_done.store(true, Ordering::Relaxed);
        let most = watch.join().unwrap();
        // Before version 15, pgbench does not count failed transactions, but exits with an error at the first one.
        let out = ran.succeeded().out;
        assert!(out.contains("failed transactions: 0 ") || !out.contains("failed transactions"), "{out}");
        most
    })
}

#[test]
fn connections_of_a_killed_worker_count_no_more() {
    let database = shared().database("pool_size_killed");
    let balancer = start(|conf| conf.set("default_pool_size", "2"));
    let target = balancer.target(&database);
    let mut holders = clients(&target, 2);
    holders.iter_mut().for_each(|client| drop(client.query("BEGIN; SELECT txid_current()").succeeded()));
    let worker = balancer.worker_of(&holders[0]);
    crashes::kill(worker);
    balancer.wait_log(&format!("child process with pid: {worker} was terminated"));
    let mut next = Client::connect(&target);
    assert_eq!(next.query_value("SELECT 1"), "1");
}

#[test]
fn login_needs_no_server_connection() {
    let cluster = shared();
    let database = cluster.database("login_without_server");
    let balancer = start(|conf| conf.set("num_init_children", "1").set("default_pool_size", "1"));
    let target = balancer.target(&database);
    let mut holder = Client::connect(&target);
    holder.query("BEGIN").succeeded();
    holder.query("CREATE TABLE t (n int)").succeeded();
    let mut others = clients(&target, 20);
    assert_eq!(connections(cluster, &database), 1);
    send_all(&mut others, "SELECT count(*) FROM t");
    holder.query("COMMIT").succeeded();
    for client in &mut others {
        assert_eq!(client.read_until_ready().value().as_deref(), Some("0"));
    }
    assert_eq!(connections(cluster, &database), 1);
}

#[test]
fn sessions_in_the_database_postgres_share_connections() {
    let balancer = start(|conf| {
        conf.set("num_init_children", "1").set("default_pool_size", "1").set("authentication_timeout", "3")
    });
    for mut client in clients(&balancer.target("postgres"), 5) {
        client.query("SELECT 1").succeeded();
    }
    // An idle connection would block CREATE DATABASE.
    let _holder = Client::connect(&balancer.target("template1"));
    let refused = Client::try_connect(&balancer.target("template1"), &[]).err().unwrap();
    assert!(refused.message.contains("no server connection became free"), "{refused:?}");
}

#[test]
fn call_of_a_new_function_does_not_keep_the_connection() {
    let database = shared().database("pool_size_function");
    let function =
        "CREATE FUNCTION twice(int) RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RETURN 2 * $1; END'";
    shared().prepare(&database, &format!("CREATE TABLE t (n int); {function}"));
    let balancer = start(|conf| {
        conf.set("num_init_children", "1").set("default_pool_size", "1").set("query_wait_timeout", "5")
    });
    let [mut caller, mut other] = [(); 2].map(|()| Client::connect(&balancer.target(&database)));
    for statement in ["BEGIN", "INSERT INTO t VALUES (1)", "UPDATE t SET n = twice(n)", "COMMIT"] {
        caller.query(statement).succeeded();
    }
    other.query("SELECT 1").succeeded();
}

#[test]
fn waiting_client_gets_a_notice_and_then_an_error() {
    let database = shared().database("wait_limit");
    let balancer = start(|conf| {
        conf.set("default_pool_size", "1").set("query_wait_notify", "1s").set("query_wait_timeout", "3s")
    });
    let target = balancer.target(&database);
    let (mut holder, mut waiter) = (Client::connect(&target), Client::connect(&target));
    holder.query("BEGIN; CREATE TABLE t ()").succeeded();
    let reply = waiter.simple("SELECT 1").send().read_until('N');
    let notice = reply.messages.iter().find(|message| message.kind == 'N').expect("a notice");
    assert!(String::from_utf8_lossy(&notice.body).contains("all server connections are in use"));
    waiter.assert_ends("53Q01");
    holder.query("COMMIT").succeeded();
    assert_eq!(Client::connect(&target).query_value("SELECT 1"), "1");
}

#[test]
fn waiting_read_moves_to_a_node_with_a_free_connection() {
    let database = shared().database("waiting_read");
    let balancer = start(|conf| {
        conf.with_fixed_read_node()
            .weights([0, 1, 1])
            .set("num_init_children", "1")
            .set("default_pool_size", "1")
    });
    let port = |client: &mut Client| client.query_value("SELECT inet_server_port()");
    let mut clients = clients(&balancer.target(&database), 3);
    let mut ports: Vec<_> = clients.iter_mut().map(|client| (port(client), client)).collect();
    ports.sort_by_key(|(port, _)| port.clone());
    let first = usize::from(ports[0].0 != ports[1].0);
    let [(full, holder), (_, waiter), ..] = &mut ports[first..] else { unreachable!() };
    holder.query("BEGIN").succeeded();
    assert_eq!(port(holder), *full);
    let other = port(waiter);
    assert!(other != *full && shared().node_of_port(&other) != 0, "{other}");
    holder.query("COMMIT").succeeded();
    assert_eq!(port(waiter), other, "the session stays there");
}

#[test]
fn sessions_with_different_settings_share_a_full_pool() {
    let database = shared().database("full_pool_settings");
    let balancer = start(|conf| conf.set("num_init_children", "1").set("default_pool_size", "2"));
    let mut clients = clients(&balancer.target(&database), 12);
    for (number, client) in clients.iter_mut().enumerate() {
        client.query(&format!("SET work_mem = '{}kB'", 100 + number)).succeeded();
    }
    for _ in 0..3 {
        send_all(&mut clients, "SHOW work_mem");
        for (number, client) in clients.iter_mut().enumerate() {
            assert_eq!(client.read_until_ready().value(), Some(format!("{}kB", 100 + number)));
        }
    }
    assert!(connections(shared(), &database) <= 2);
}

#[test]
fn busy_user_leaves_connections_to_others() {
    let database = shared().database("share_of_users");
    let balancer = start(|conf| {
        conf.set("num_init_children", "1").set("backend_max_connections", "4").set("pool_concurrency", "0")
    });
    let target = balancer.target(&database);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..20 {
            scope.spawn(|| {
                let mut client = Client::connect(&target.with_user("alice"));
                while !stop.load(Ordering::Relaxed) {
                    client.query("SELECT pg_sleep(0.02)").succeeded();
                }
            });
        }
        wait::until_true("four connections", || connections(shared(), &database) == 4);
        let mut bob = Client::connect(&target.with_user("bob"));
        // Alice's clients need the connections all the time.
        (0..20).for_each(|_| assert_eq!(bob.query_value("SELECT 1"), "1"));
        stop.store(true, Ordering::Relaxed);
    });
}

#[test]
fn old_connections_are_replaced_and_the_minimum_is_kept() {
    let cluster = shared();
    let database = cluster.database("server_lifetime");
    let balancer = start(|conf| {
        let conf = conf.set("num_init_children", "1").set("min_pool_size", "2");
        conf.set("server_lifetime", "1s").set("connection_life_time", "1s")
    });
    let mut client = Client::connect(&balancer.target(&database));
    let first = client.query_value("SELECT pg_backend_pid() + 0");
    wait::until_true("another server process", || client.query_value("SELECT pg_backend_pid() + 0") != first);
    // A busy client closes an old connection at once, and the next one is opened only a second later.
    wait::until_true("the minimum", || connections(cluster, &database) >= 2);
}

#[test]
fn reload_applies_a_lower_pool_size() {
    let database = shared().database("lower_size");
    let mut balancer = start(|conf| conf.set("default_pool_size", "6"));
    let mut clients = clients(&balancer.target(&database), 6);
    let run = |clients: &mut [Client], sql| clients.iter_mut().for_each(|it| drop(it.query(sql).succeeded()));
    run(&mut clients, "BEGIN; SELECT 1");
    run(&mut clients[3..], "COMMIT");
    balancer.rewrite(|conf| conf.set("default_pool_size", "2"));
    balancer.reload();
    wait::until_equal(3, || connections(shared(), &database));
    run(&mut clients[..3], "COMMIT");
    run(&mut clients, "SELECT 1");
    wait::until_true("the new size", || connections(shared(), &database) <= 2);
}

#[test]
fn minimum_is_opened_on_each_used_node_after_a_login() {
    let database = shared().database("minimum");
    let balancer = start(|conf| conf.weights([0, 1, 0]).set("min_pool_size", "3"));
    let _client = Client::connect(&balancer.target(&database));
    let sql = format!("SELECT count(*) FROM {POOL_ACTIVITY} WHERE datname = '{database}'");
    wait::until_equal(["3", "3", "0"].map(String::from), || {
        [0, 1, 2].map(|node| shared().on_node(node, "postgres", &sql))
    });
}

#[test]
fn empty_query_takes_no_further_connection() {
    let database = shared().database("empty_query");
    shared().prepare(&database, "CREATE TABLE t (n int)");
    let balancer = start(|conf| {
        let conf = conf.weights([0, 1, 0]).set("num_init_children", "1");
        conf.set("default_pool_size", "1").set("query_wait_timeout", "2")
    });
    let [mut pinned, mut first, mut second] = [(); 3].map(|()| Client::connect(&balancer.target(&database)));
    first.query("INSERT INTO t VALUES (1)").succeeded();
    // The only connection to the primary is taken, and that to the standby must stay free.
    pinned.query("CREATE TEMP TABLE own (n int)").succeeded();
    for client in [&mut pinned, &mut first, &mut second] {
        assert_eq!(client.query("-- ping").kinds(), "IZ");
        client.extended("", &[]).succeeded();
    }
}

mod hosts {
    use super::*;

    #[test]
    fn many_clients_never_exceed_the_pool_size() {
        let cluster = shared();
        let database = cluster.database("pool_size");
        tools::run(tools::pgbench(&cluster.target(0, &database)).args(["-i", "-q"])).succeeded();
        let balancer = start(|conf| conf.set("default_pool_size", "5"));
        for arguments in [&["-S", "-M", "simple"][..], &["-S", "-M", "prepared"], &["-N", "-M", "simple"]] {
            let most = most_connections(
                &balancer,
                &database,
                &[arguments, &["-c", "60", "-t", short_or_full("15", "50")]].concat(),
            );
            assert!((1..=5).contains(&most), "{most} connections, {arguments:?}");
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn each_limit_holds_with_1000_clients_and_their_logins() {
        let cluster = shared();
        let limits =
            ["default_pool_size", "max_db_connections", "max_user_connections", "backend_max_connections"];
        let script = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&script, "SELECT pg_sleep(0.001)").unwrap();
        for (limit, database) in limits.map(|limit| (limit, cluster.database(limit))) {
            let balancer = start(|conf| conf.set("sessions_per_child", "1000").set(limit, "5"));
            // Each transaction has a login of its own.
            let arguments = ["-c", "1000", "-t", "2", "-C", "-f", script.path().to_str().unwrap()];
            let most = most_connections(&balancer, &database, &arguments);
            assert!((1..=5).contains(&most), "{most} connections, {limit}");
        }
    }
}
