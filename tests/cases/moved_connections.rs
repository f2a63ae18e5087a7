//! Server connections move between workers. With TLS, the worker that has opened a connection relays it.

use std::collections::BTreeSet;
use std::sync::Mutex;

use nix::sys::signal::Signal;

use super::small_pool::compete;
use super::upgrade::UpgradeFixture;
use crate::harness::balancer::Conf;
use crate::harness::node_log::LogPosition;
use crate::harness::{Balancer, Client, Cluster, crashes, process, shared_with_tls, tools, wait};

const WORKERS: usize = 8;
const PROCESS: &str = "SELECT pg_backend_pid() + 0";
const HBA: &str = "local all all trust\nhost all postgres all trust\nhost all all all scram-sha-256\n";

/// Eight workers in front of the primary. Clients and workers log in by SCRAM.
pub(super) struct Setup {
    pub(super) cluster: &'static Cluster,
    pub(super) database: String,
    balancer: Balancer,
    user: String,
    /// Position in the log of the primary from which logins are counted.
    since: LogPosition,
}

impl Setup {
    pub(super) fn start(has_tls: bool, settings: &[(&str, &str)]) -> Setup {
        eprintln!("---- TLS: {has_tls}, {settings:?}");
        let cluster = shared_with_tls();
        let database = cluster.database("moved");
        let conf = Conf::of(cluster).with_8_workers().with_server_tls(has_tls).weights([1, 0, 0]);
        let conf = conf.set("login_cache_ttl", "600").set("query_wait_notify", "0");
        let conf = settings.iter().fold(conf, |conf, (name, value)| conf.set(name, value));
        let balancer = Balancer::start_with(conf, &[("pool_hba.conf", HBA)]);
        balancer.wait_roles();
        let since = cluster.primary().log.position();
        Setup { cluster, database, balancer, user: "scram_user".to_owned(), since }
    }

    pub(super) fn client(&self) -> Client {
        let target = self.balancer.target(&self.database).with_user(&self.user);
        Client::with_password(&target, "scram_user_secret").unwrap()
    }

    /// Returns a client of each worker.
    pub(super) fn clients(&self) -> Vec<Client> {
        self.balancer.clients_of_workers(WORKERS, |_| self.client())
    }

    /// Counts the logins of the user at the primary.
    pub(super) fn logins(&self) -> usize {
        let start = format!("connection authorized: user={} ", self.user);
        let entries = self.cluster.primary().log.entries(self.since, &self.database);
        entries
            .iter()
            .filter(|it| it.text.contains(&start) && !it.text.contains("pgbalancer catalog"))
            .count()
    }

    /// Returns a client in a transaction, the worker that relays its connection, and further clients of all workers.
    fn begin_relayed_transaction(&self) -> (Client, i32, Vec<Client>) {
        let mut clients = self.clients();
        let port = clients[0].query_value("SELECT inet_client_port()");
        let relay = self.balancer.child_with_socket(port.parse().unwrap(), self.cluster.primary().port);
        let at = clients.iter().position(|client| self.balancer.worker_of(client) != relay).unwrap();
        let mut client = clients.remove(at);
        client.run(&["BEGIN", "CREATE TEMP TABLE own AS SELECT 7"]);
        assert_eq!(client.query_value("SELECT inet_client_port()"), port);
        (client, relay, clients)
    }
}

/// Lets the clients compete with transactions, and returns the server processes that have run them.
fn contend(clients: Vec<Client>, rounds: usize) -> BTreeSet<String> {
    let processes = Mutex::new(BTreeSet::new());
    compete(clients, rounds, |_, client| {
        let process = client.query_value("SELECT pg_backend_pid() + 0, pg_sleep(0.002)");
        processes.lock().unwrap().insert(process);
    });
    processes.into_inner().unwrap()
}

/// Opens `size` connections at the same time.
fn fill_pool(clients: &mut [Client], size: usize) -> BTreeSet<String> {
    let begin = |client: &mut Client| client.query_value(&format!("BEGIN; {PROCESS}, txid_current()"));
    let processes = clients[..size].iter_mut().map(begin).collect();
    clients[..size].iter_mut().for_each(|client| client.run(&["COMMIT"]));
    processes
}

#[test]
fn full_pool_needs_no_logins_at_any_limit() {
    for (limit, has_tls) in [
        ("default_pool_size", false),
        ("default_pool_size", true),
        ("max_user_connections", true),
        ("max_db_connections", false),
        ("backend_max_connections", true),
    ] {
        let mut setup = Setup::start(has_tls, &[("default_pool_size", "20"), (limit, "3")]);
        let mut clients = setup.clients();
        clients.extend(setup.clients());
        let pool = fill_pool(&mut clients, 3);
        setup.since = setup.cluster.primary().log.position();
        assert_eq!((contend(clients, 10), setup.logins()), (pool, 0));
    }
}

#[test]
fn connections_move_at_the_connection_limit_of_a_role() {
    let mut setup = Setup::start(true, &[("default_pool_size", "20")]);
    setup.user = setup.database.clone();
    let role = format!("CREATE ROLE {} LOGIN PASSWORD 'scram_user_secret' CONNECTION LIMIT 3", setup.user);
    setup.cluster.prepare("postgres", &role);
    let mut clients = setup.clients();
    let pool = fill_pool(&mut clients, 3);
    // Only a refused login shows this limit, so logins are not counted.
    assert_eq!(contend(clients, 10), pool);
}

#[test]
fn sessions_pass_on_the_connections_of_a_full_session_pool() {
    for has_tls in [false, true] {
        let mut setup = Setup::start(has_tls, &[("pool_mode", "session"), ("default_pool_size", "2")]);
        // A worker logs in for each client that arrives before it knows what the server reports to this user.
        setup.clients().into_iter().for_each(Client::terminate);
        setup.since = setup.cluster.primary().log.position();
        let visit = || {
            let mut client = setup.client();
            client.run(&["SET work_mem = '7MB'", "SELECT pg_sleep(0.005)"]);
            client.terminate();
        };
        std::thread::scope(|scope| {
            for _ in 0..WORKERS {
                scope.spawn(|| (0..8).for_each(|_| visit()));
            }
        });
        let logins = setup.logins();
        assert!(logins <= WORKERS / 2, "{logins} logins for {} sessions", 8 * WORKERS);
    }
}

#[test]
fn visitor_with_a_set_in_each_session_reuses_connections() {
    for (workers, has_tls) in [("2", false), ("16", true)] {
        let setup = Setup::start(has_tls, &[("num_init_children", workers), ("default_pool_size", "40")]);
        for _ in 0..70 {
            let mut client = setup.client();
            client.run(&["SET TimeZone = 'Europe/Paris'"]);
            assert_eq!(client.query_value("SELECT current_setting('TimeZone')"), "Europe/Paris");
            client.terminate();
        }
        let logins = setup.logins();
        assert!((1..=3).contains(&logins), "{logins} logins");
    }
}

#[test]
fn workers_that_ask_often_get_connections_of_their_own() {
    let setup = Setup::start(true, &[("num_init_children", "3"), ("default_pool_size", "40")]);
    let mut clients = setup.balancer.clients_of_workers(3, |_| setup.client());
    let workers: Vec<i32> = clients.iter().map(|client| setup.balancer.worker_of(client)).collect();
    let server_port = setup.cluster.primary().port;
    // One connection would be enough for all these statements.
    wait::until_equal(workers, || {
        for _ in 0..10 {
            clients.iter_mut().for_each(|client| client.run(&[PROCESS]));
        }
        let mut owners = Vec::new();
        for client in &mut clients {
            let port = client.query_value("BEGIN; SELECT inet_client_port(), txid_current()");
            owners.push(setup.balancer.child_with_socket(port.parse().unwrap(), server_port));
            client.run(&["COMMIT"]);
        }
        owners
    });
}

#[test]
fn cancel_request_hits_only_its_own_statement() {
    for has_tls in [false, true] {
        let setup = Setup::start(has_tls, &[("default_pool_size", "2")]);
        let mut clients = setup.clients();
        setup.cluster.prepare(&setup.database, "CREATE TABLE t (n int); GRANT ALL ON t TO PUBLIC");
        let pool = fill_pool(&mut clients, 2);
        let mut locker = Client::connect(&setup.cluster.target(0, &setup.database));
        let waiting = "SELECT count(*) FROM pg_locks WHERE relation = 't'::regclass AND NOT granted";
        for _ in 0..WORKERS / 2 {
            clients.rotate_left(2);
            let [cancelled, bystander, former_users @ ..] = &mut clients[..] else { unreachable!() };
            locker.run(&["BEGIN", "LOCK t IN SHARE MODE"]);
            for client in [&mut *cancelled, &mut *bystander] {
                client.simple("UPDATE t SET n = 1").send();
            }
            wait::until_equal("2".to_owned(), || locker.query_value(waiting));
            former_users.iter().for_each(Client::cancel);
            cancelled.cancel();
            assert_eq!(cancelled.read_until_ready().error_code(), "57014");
            locker.run(&["COMMIT"]);
            bystander.read_until_ready().succeeded();
        }
        assert_eq!(fill_pool(&mut clients, 2), pool);
    }
}

#[test]
fn state_of_a_session_does_not_move_to_another() {
    for has_tls in [false, true] {
        let setup = Setup::start(has_tls, &[("default_pool_size", "1")]);
        let objects = "CREATE SEQUENCE s; GRANT ALL ON s TO PUBLIC; GRANT alice TO scram_user";
        setup.cluster.prepare(&setup.database, objects);
        let mut clients = setup.clients();
        let process = clients[0].query_value(PROCESS);
        let check = "SELECT pg_backend_pid() + 0, current_setting('work_mem'), current_user";
        // Each combination of a setting, a role and a statement from PREPARE occurs once.
        let mut expected = Vec::new();
        for (number, client) in clients.iter_mut().enumerate() {
            let mut row = [process.clone(), "4MB".to_owned(), "scram_user".to_owned(), number.to_string()];
            if number & 1 > 0 {
                row[1] = format!("{}kB", 100 + number);
                client.run(&[&format!("SET work_mem = '{}'", row[1])]);
            }
            if number & 2 > 0 {
                row[2] = "alice".to_owned();
                client.run(&["SET ROLE alice"]);
            }
            if number & 4 > 0 {
                client.run(&[&format!("PREPARE other AS SELECT {number}")]);
            }
            client.parse("own", &format!("{check}, {number}")).sync().send().read_until_ready().succeeded();
            expected.push(row.map(Some));
        }
        for _ in 0..2 {
            for (number, client) in clients.iter_mut().enumerate() {
                let reply = client.bind("", "own", &[]).execute("", 0).sync().send().read_until_ready();
                assert_eq!(reply.succeeded().rows(), [expected[number].clone()]);
                let reply = client.query("EXECUTE other");
                match number & 4 {
                    0 => assert_eq!(reply.error_code(), "26000"),
                    _ => assert_eq!(reply.value(), Some(number.to_string())),
                }
            }
        }
        clients[0].run(&["SELECT nextval('s')"]);
        for client in &mut clients[1..] {
            assert_eq!(client.query("SELECT lastval()").error_code(), "55000");
        }
    }
}

#[test]
fn connection_with_a_scram_proof_serves_no_client_without() {
    for has_tls in [false, true] {
        let setup = Setup::start(has_tls, &[("default_pool_size", "1")]);
        // pool_hba.conf trusts these clients, but the server wants a password that pgbalancer does not have.
        let trusted = setup.balancer.unix_target(&setup.database).with_user("scram_user");
        for client in &mut setup.clients() {
            client.run(&[PROCESS]);
            let ran = tools::run(tools::psql(&trusted).args(["-w", "-c", "SELECT 1"]));
            assert!(!ran.ok && ran.err.contains("password"), "{}{}", ran.out, ran.err);
        }
    }
}

/// Checks that a relayed transaction survives. `end` makes the workers end when their clients have left.
fn outlive_relay(settings: &[(&str, &str)], end: impl FnOnce(Setup, &mut Vec<Client>) -> UpgradeFixture) {
    let setup = Setup::start(true, &[&[("default_pool_size", "1")], settings].concat());
    let (mut client, relay, mut others) = setup.begin_relayed_transaction();
    let workers: Vec<i32> = others.iter().map(|other| setup.balancer.worker_of(other)).collect();
    let _running = end(setup, &mut others);
    others.into_iter().for_each(Client::terminate);
    wait::until_true("the end of the workers that relay nothing", || {
        workers.iter().all(|worker| *worker == relay || !process::is_alive(*worker))
    });
    assert_eq!(client.query_value("TABLE own"), "7");
    client.run(&["COMMIT"]);
    // The session is pinned to its connection.
    assert_eq!(client.query_value("TABLE own"), "7");
    client.terminate();
    wait::until_true("the end of the relay", || !process::is_alive(relay));
}

#[test]
fn relay_at_child_max_connections_breaks_no_session() {
    outlive_relay(&[("child_max_connections", "6"), ("log_connections", "on")], |setup, others| {
        // Each worker still has a client, so none is replaced before all have reached the limit. Some clients may exceed it.
        let served = setup.balancer.log().matches("connection received").count();
        others.extend((served..WORKERS * 7).map(|_| setup.client()));
        UpgradeFixture { balancer: setup.balancer }
    });
}

#[test]
fn relay_at_child_life_time_breaks_no_session() {
    outlive_relay(&[("child_life_time", "1")], |setup, _| UpgradeFixture { balancer: setup.balancer });
}

#[test]
fn relay_in_an_upgrade_breaks_no_session() {
    outlive_relay(&[], |setup, _| {
        let fixture = UpgradeFixture { balancer: setup.balancer };
        fixture.upgrade();
        fixture
    });
}

#[test]
fn relay_in_a_smart_shutdown_breaks_no_session() {
    outlive_relay(&[], |setup, _| {
        setup.balancer.signal(Signal::SIGTERM);
        UpgradeFixture { balancer: setup.balancer }
    });
}

#[test]
fn killed_relay_detaches_no_node() {
    let settings =
        [("default_pool_size", "1"), ("failover_on_backend_error", "on"), ("auto_failback", "off")];
    let setup = Setup::start(true, &settings);
    let (mut client, relay, mut others) = setup.begin_relayed_transaction();
    others.retain(|other| setup.balancer.worker_of(other) != relay);
    crashes::kill(relay);
    setup.balancer.wait_log(&format!("child process with pid: {relay} was terminated"));
    assert!(!client.try_query("TABLE own").is_ok_and(|reply| reply.error().is_none()));
    drop(client);
    others.iter_mut().for_each(|other| other.run(&["SELECT txid_current()"]));
    let mut operator = Client::connect(&setup.balancer.target("postgres"));
    assert!(!operator.query("SHOW POOL_NODES").succeeded().column("status").contains(&"down".to_owned()));
}
