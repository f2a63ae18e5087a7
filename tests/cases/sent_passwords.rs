//! Pooling without password hashes: the server checks the passwords that clients send.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, POOL_ACTIVITY, ports, shared, tools, wait};

fn start(conf: Conf) -> Balancer {
    let conf = conf.without_auth_query().set("auth_failure_delay", "0");
    Balancer::start_with(
        conf,
        &[("pool_hba.conf", "local all all trust\nhost all postgres all trust\nhost all all all password\n")],
    )
}

/// Returns the SQLSTATE of a login; empty if it succeeds.
fn refusal(target: &ConnectTarget, password: &str) -> String {
    Client::with_password(target, password)
        .map(Client::terminate)
        .err()
        .map(|error| error.code)
        .unwrap_or_default()
}

fn server_process(client: &mut Client) -> String {
    client.query_value("SELECT pid FROM pg_stat_activity WHERE pid = pg_backend_pid()")
}

#[test]
fn clients_share_a_pool_that_wrong_passwords_cannot_touch() {
    let conf = Conf::of(shared()).set("default_pool_size", "1").set("load_balance_mode", "off");
    let balancer = start(conf.set("num_init_children", "1").set("login_cache_ttl", "1h"));
    let database = shared().database("sent_passwords");
    for user in ["scram_user", "md5_user", "password_user"] {
        let target = balancer.target(&database).with_user(user);
        let (mut clients, mut processes) = (Vec::new(), HashSet::new());
        for _ in 0..5 {
            clients.push(Client::with_password(&target, &format!("{user}_secret")).unwrap());
            assert_eq!(refusal(&target, "wrong"), "28P01");
            processes.extend(clients.iter_mut().map(server_process));
        }
        assert_eq!(processes.len(), 1, "{user}");
        clients[0].run(&["LISTEN news"]);
        clients[1].run(&["NOTIFY news"]);
        clients[0].read_until('A');
    }
    assert!(!balancer.log_contains("_secret"));
}

/// Fills a limit with four idle connections. Then 16 clients at once send a wrong password, and another user logs in.
fn guess_at_limit(conf: Conf, limit: &str, start: fn(Conf) -> Balancer) {
    let balancer = start(conf.set(limit, "4").set("load_balance_mode", "off"));
    let database = shared().database(limit);
    let target = balancer.target(&database).with_user("scram_user");
    let mut clients = [(); 4].map(|()| Client::with_password(&target, "scram_user_secret").unwrap());
    for sql in ["BEGIN", "SELECT txid_current()", "COMMIT"] {
        clients.iter_mut().for_each(|client| client.run(&[sql]));
    }
    let sql = format!(
        "SELECT string_agg(pid::text, ',' ORDER BY pid) FROM {POOL_ACTIVITY} \
         WHERE datname = '{database}' AND usename = 'scram_user' AND query <> ''"
    );
    let processes = || shared().on_primary("postgres", &sql);
    wait::until_equal(4, || processes().split(',').count());
    let before = processes();
    // The pool protects younger connections anyway.
    wait::hold(Duration::from_millis(250));
    std::thread::scope(|scope| {
        for number in 0..16 {
            let target = target.with_user(["scram_user", "password_user"][number % 2]);
            scope.spawn(move || assert_eq!(refusal(&target, &format!("wrong{number}")), "28P01"));
        }
    });
    assert_eq!(processes(), before, "{limit}");
    let mut other =
        Client::with_password(&target.with_user("password_user"), "password_user_secret").unwrap();
    other.run(&["SELECT txid_current()"]);
}

#[test]
fn wrong_passwords_at_a_limit_close_no_connection() {
    for limit in ["max_db_connections", "max_user_connections", "backend_max_connections"] {
        guess_at_limit(Conf::of(shared()).with_8_workers(), limit, start);
    }
}

/// The server is first asked for its method, by a login without a password.
#[test]
fn logins_without_pool_hba_close_no_connection() {
    let conf = Conf::of(shared()).without_pool_hba().set("allow_clear_text_frontend_auth", "on");
    guess_at_limit(conf.set("auth_failure_delay", "0"), "max_db_connections", Balancer::start);
}

#[test]
fn trust_of_a_server_is_passed_on_only_if_allowed() {
    let strict = start(Conf::of(shared()));
    let lenient = start(Conf::of(shared()).set("allow_server_trust", "on"));
    // The later rounds find known logins and pooled connections.
    for _ in 0..3 {
        assert_eq!(refusal(&strict.target("postgres").with_user("alice"), "any"), "28P01");
        let mut trusted = Client::connect(&lenient.target("postgres").with_user("alice"));
        assert_eq!(trusted.query_value("SELECT current_user"), "alice");
        let checked = lenient.target("postgres").with_user("scram_user");
        assert_eq!([refusal(&checked, "scram_user_secret"), refusal(&checked, "wrong")], ["", "28P01"]);
    }
}

mod hosts {
    use super::*;

    #[test]
    fn one_unproven_login_at_a_time_exceeds_a_limit() {
        let cluster = Cluster::without_standbys();
        let balancer = start(Conf::of(&cluster).with_8_workers().set("max_db_connections", "1"));
        let target = balancer.target("postgres").with_user("scram_user");
        let mut holder = Client::with_password(&target, "scram_user_secret").unwrap();
        holder.run(&["BEGIN", "SELECT txid_current()"]);
        cluster.on_primary("postgres", "ALTER SYSTEM SET pre_auth_delay = 1");
        cluster.on_primary("postgres", "SELECT pg_reload_conf()");
        let begun = Instant::now();
        std::thread::scope(|scope| {
            for user in ["scram_user", "password_user", "nobody"] {
                let target = target.with_user(user);
                scope.spawn(move || assert_eq!(refusal(&target, "wrong"), "28P01"));
            }
        });
        assert!(begun.elapsed() >= Duration::from_secs(3), "{:?}", begun.elapsed());
    }

    #[test]
    fn full_primary_leaves_no_password_to_a_standby() {
        let cluster = Cluster::private_with_standbys(None, 1);
        cluster.on_primary("postgres", "ALTER SYSTEM SET max_connections = 20");
        cluster.on_primary("postgres", "ALTER SYSTEM SET superuser_reserved_connections = 19");
        cluster.primary().stop();
        cluster.primary().start();
        cluster.wait_streaming(0, 1);
        let _last_place = Client::connect(&cluster.target(0, "postgres"));
        let balancer = start(Conf::of(&cluster).set("failover_wait_timeout", "1"));
        balancer.wait_roles();
        let target = balancer.target("postgres").with_user("scram_user");
        assert_eq!([(); 2].map(|()| refusal(&target, "scram_user_secret")), ["53300"; 2]);
    }

    #[test]
    fn old_password_ends_in_each_mode_and_on_a_lagging_standby() {
        let cluster = Cluster::private_with_standbys(None, 1);
        let balancers = ["transaction", "session"].map(|mode| {
            let port = ports::free();
            let conf = Conf::of(&cluster).set("pool_mode", mode).set("login_cache_ttl", "1");
            (start(conf.set("read_only_port", &port.to_string()).set("read_only_fallback", "off")), port)
        });
        let targets = balancers.each_ref().map(|(balancer, port)| {
            let writer = balancer.target("postgres").with_user("scram_user");
            [ConnectTarget { port: *port, ..writer.clone() }, writer]
        });
        cluster.prepare("postgres", "ALTER ROLE scram_user REPLICATION");
        let replicate = || {
            let mut psql = tools::psql(&targets[0][0]);
            psql.args(["-d", "dbname=postgres replication=database", "-c", "SELECT pg_is_in_recovery()"]);
            tools::run(psql.env("PGPASSWORD", "scram_user_secret"))
        };
        assert_eq!(replicate().succeeded().out, "t\n");
        let mut connected = Vec::new();
        for [reader, writer] in &targets {
            let mut pair =
                [reader, writer].map(|target| Client::with_password(target, "scram_user_secret").unwrap());
            assert_eq!(pair[0].query_value("SELECT pg_is_in_recovery()"), "t");
            pair[1].run(&["SELECT txid_current()"]);
            connected.push(pair);
        }
        cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
        cluster.on_primary("postgres", "ALTER ROLE scram_user PASSWORD 'new'");
        for [reader, writer] in &targets {
            wait::until_true("the end of the old password", || {
                assert_eq!(refusal(writer, "new"), "");
                [reader, writer].map(|target| refusal(target, "scram_user_secret")) == ["28P01"; 2]
            });
        }
        assert!(replicate().err.contains("password authentication failed"));
        for [_, writer] in &mut connected {
            writer.run(&["SELECT txid_current()"]);
        }
        cluster.on_primary("postgres", "ALTER ROLE scram_user NOLOGIN");
        wait::until_true("the lock", || targets.iter().all(|[_, writer]| !refusal(writer, "new").is_empty()));
    }
}
