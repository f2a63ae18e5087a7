//! Connected clients outlive their password, as in PostgreSQL.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, wait};

const WRITE: &str = "SELECT txid_current()";

/// A role with clients in several workers.
struct Site<'a> {
    cluster: &'a Cluster,
    balancer: Balancer,
    target: ConnectTarget,
}

impl Site<'_> {
    /// `password_user` sends its password, as with a token. `scram_user` proves it.
    fn start<'a>(cluster: &'a Cluster, user: &str, conf: Conf) -> Site<'a> {
        let conf = if user == "scram_user" { conf } else { conf.without_auth_query() };
        let conf = conf.set("auth_query_cache_expiry", "0").set("login_cache_ttl", "1");
        let rules = "local all all trust\nhost all password_user all password\n\
            host all scram_user all scram-sha-256\nhost all all all trust\n";
        let conf = conf
            .set("auth_failure_delay", "0")
            .set("num_init_children", "4")
            .set("pgbouncer_admin_users", "postgres");
        let balancer = Balancer::start_with(conf, &[("pool_hba.conf", rules)]);
        Site { cluster, target: balancer.target("postgres").with_user(user), balancer }
    }

    fn connect(&self, password: &str) -> Client {
        Client::with_password(&self.target, password).unwrap()
    }

    fn clients(&self) -> Vec<Client> {
        let (mut clients, mut workers) = (Vec::new(), BTreeSet::new());
        while clients.len() < 4 || workers.len() < 2 {
            clients.push(self.connect(&format!("{}_secret", self.target.user)));
            workers.extend(clients.last().map(|it| self.balancer.worker_of(it)));
        }
        clients
    }

    /// `@` stands for the role.
    fn run(&self, sql: &str) -> String {
        self.cluster.on_primary("postgres", &sql.replace('@', &self.target.user))
    }

    fn close_connections(&self) {
        Client::connect(&self.balancer.target("pgbouncer")).run(&["RECONNECT"]);
        wait::until_true("no connection", || {
            self.run("SELECT count(*) FROM pg_stat_activity WHERE usename = '@'") == "0"
        });
    }
}

/// Lets all clients need a connection at the same time.
fn write_at_once(clients: &mut [Client]) {
    for client in &mut *clients {
        client.simple(&format!("{WRITE}, pg_sleep(0.05)")).send();
    }
    clients.iter_mut().for_each(|client| drop(client.read_until_ready().succeeded()));
}

fn final_error(client: &mut Client) -> String {
    let message = client.simple(WRITE).send().read().unwrap();
    assert_eq!(message.kind, 'E');
    message.report().code
}

#[test]
fn sessions_follow_the_password_of_their_own_role() {
    let cluster = Cluster::without_standbys();
    for user in ["password_user", "scram_user"] {
        let site = Site::start(&cluster, user, Conf::of(&cluster).set("default_pool_size", "2"));
        let mut old = site.clients();
        for password in ["second", "third"] {
            site.run(&format!("ALTER ROLE @ PASSWORD '{password}'"));
            site.connect(password).terminate();
            site.close_connections();
            write_at_once(&mut old);
        }
        old[0].run(&["LISTEN news"]);
        wait::until_true("the end of the old password", || {
            write_at_once(&mut old);
            Client::with_password(&site.target, &format!("{user}_secret")).is_err()
        });
        old.remove(0).terminate();

        site.run("ALTER ROLE @ NOLOGIN");
        site.close_connections();
        assert_eq!(final_error(&mut old[0]), "28000", "{user}");

        // The sessions know this password, and the pool has a connection.
        site.run("DROP ROLE @; CREATE ROLE @ LOGIN PASSWORD 'third'");
        site.connect("third").run(&[WRITE]);
        for client in &mut old[1..] {
            assert_eq!(final_error(client), "28P01", "{user}");
        }
    }
}

#[test]
fn sessions_keep_their_connections_without_a_new_password() {
    let cluster = Cluster::without_standbys();
    let conf = Conf::of(&cluster).set("connection_life_time", "1").set("server_lifetime", "1");
    let site = Site::start(&cluster, "password_user", conf);
    let mut old = site.clients();
    let processes =
        || site.run("SELECT array_agg(pid ORDER BY pid) FROM pg_stat_activity WHERE usename = '@'");
    let newest = || site.run("SELECT max(backend_start) FROM pg_stat_activity WHERE usename = '@'");
    let first = newest();
    wait::until_true("a replaced connection", || newest() > first);

    site.run("ALTER ROLE @ VALID UNTIL '2000-01-01'");
    wait::until_true("a refusal", || site.balancer.log_contains("refuses the password of connected clients"));
    write_at_once(&mut old);
    wait::hold(Duration::from_millis(2500));
    write_at_once(&mut old);
    assert_eq!(Client::with_password(&site.target, "password_user_secret").err().unwrap().code, "28P01");

    old.into_iter().for_each(Client::terminate);
    wait::until_equal(String::new(), processes);
}

/// Returns clients of several workers that share one connection, and whose password has been replaced by `second`.
/// The first one keeps that connection by an advisory lock.
fn pinned_after_a_change(site: &Site<'_>) -> Vec<Client> {
    let mut clients = site.clients();
    // The logins may have left several connections.
    site.close_connections();
    clients[0].run(&["SELECT pg_advisory_lock(1)"]);
    site.run("ALTER ROLE @ PASSWORD 'second'");
    clients
}

#[test]
fn stalled_pool_ends_one_session_to_get_the_new_password() {
    let cluster = Cluster::without_standbys();
    let site = Site::start(&cluster, "password_user", Conf::of(&cluster).set("query_wait_notify", "0"));
    let mut in_transaction = site.connect("password_user_secret");
    let began = Instant::now();
    let mut waiting = pinned_after_a_change(&site);
    let mut pinned = waiting.remove(0);
    in_transaction.run(&["BEGIN"]);
    in_transaction.simple(WRITE).send();
    for client in &mut waiting {
        client.simple(WRITE).send();
    }
    let ended = wait::until("an error", wait::LIMIT, || waiting.iter().position(Client::has_unread_data));
    assert!(began.elapsed() >= Duration::from_secs(10));
    waiting.remove(ended).assert_ends("28P01");
    // Each worker checks its sessions once a second.
    wait::hold(Duration::from_millis(1500));

    site.connect("second").run(&[WRITE]);
    for client in waiting.iter_mut().chain([&mut in_transaction]) {
        client.read_until_ready().succeeded();
    }
    assert_eq!(pinned.query_value("SELECT pg_advisory_unlock(1)"), "t");
}

mod long {
    use super::*;

    /// Longer than the time after which a stall ends a session.
    const WAIT_TIMEOUT: &str = "15";

    fn start<'a>(cluster: &'a Cluster, user: &str, conf: Conf) -> Site<'a> {
        Site::start(cluster, user, conf.set("query_wait_notify", "0").set("query_wait_timeout", WAIT_TIMEOUT))
    }

    #[test]
    fn stalled_pool_ends_a_transaction_only_at_its_time_limit() {
        let cluster = Cluster::without_standbys();
        let site = start(&cluster, "scram_user", Conf::of(&cluster));
        let mut clients = pinned_after_a_change(&site);
        clients[1].run(&["BEGIN"]);
        let began = Instant::now();
        // The session repeats its login after 10 s, which must not restart the time limit.
        clients[1].simple(WRITE).send().assert_ends("28P01");
        assert!(began.elapsed() >= Duration::from_secs(15));
    }

    #[test]
    fn stalled_pool_at_its_size_ends_no_session() {
        let cluster = Cluster::without_standbys();
        let site = start(&cluster, "password_user", Conf::of(&cluster).set("default_pool_size", "2"));
        let mut clients = pinned_after_a_change(&site);
        clients[1].simple(WRITE).send();
        site.balancer.wait_log("refuses the password of connected clients");
        let mut balancer = site.balancer;
        balancer.rewrite(|conf| conf.set("default_pool_size", "1"));
        balancer.reload();
        clients[1].assert_ends("53Q01");
    }

    #[test]
    fn moving_queue_without_a_password_ends_no_session() {
        let cluster = Cluster::without_standbys();
        let site = start(&cluster, "password_user", Conf::of(&cluster));
        let mut clients = site.clients();
        clients.extend(site.clients());
        site.run("ALTER ROLE @ PASSWORD 'second'");
        let began = Instant::now();
        std::thread::scope(|scope| {
            for client in &mut clients {
                scope.spawn(move || {
                    while began.elapsed() < Duration::from_secs(15) {
                        client.run(&[&format!("{WRITE}, pg_sleep(0.5)")]);
                    }
                });
            }
        });
        assert!(site.balancer.log_contains("refuses the password of connected clients"));
    }
}
