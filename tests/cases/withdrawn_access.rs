//! Withdrawn access also ends in pgbalancer. Valid users can log in while a server is full or down.

use std::time::{Duration, Instant};

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, server_version, shared, wait};

const MODES: [&str; 2] = ["session", "transaction"];

/// `login_cache_ttl` of the tests, and a little more.
const EXPIRED: Duration = Duration::from_millis(1100);

fn conf(cluster: &Cluster, mode: &str) -> Conf {
    Conf::of(cluster).set("pool_mode", mode).set("login_cache_ttl", "1")
}

/// Creates a database and a role with the same name.
fn create_role(cluster: &Cluster, topic: &str, options: &str) -> String {
    let name = cluster.database(topic);
    cluster.prepare("postgres", &format!("DROP ROLE IF EXISTS {name}; CREATE ROLE {name} LOGIN {options}"));
    name
}

fn target(balancer: &Balancer, name: &str) -> ConnectTarget {
    balancer.target(name).with_user(name)
}

/// Logs in and uses the primary; the error is the SQLSTATE.
fn visit(target: &ConnectTarget) -> Result<(), String> {
    let mut client = Client::try_connect(target, &[]).map_err(|error| error.code)?;
    assert_eq!(client.query_value("/*NO LOAD BALANCE*/ SELECT session_user"), target.user);
    client.terminate();
    Ok(())
}

#[test]
fn locked_role_cannot_use_pooled_connections() {
    let balancers = MODES.map(|mode| Balancer::start(conf(shared(), mode).set("num_init_children", "1")));
    let cases = [
        ("nologin", "ALTER ROLE NAME NOLOGIN", "28000"),
        ("noconnect", "REVOKE CONNECT ON DATABASE NAME FROM PUBLIC", "42501"),
        ("role_limit", "ALTER ROLE NAME CONNECTION LIMIT 0", "53300"),
        ("database_limit", "ALTER DATABASE NAME CONNECTION LIMIT 0", "53300"),
    ];
    let locked = cases.map(|(topic, sql, code)| {
        let name = create_role(shared(), topic, "");
        balancers.iter().for_each(|balancer| visit(&target(balancer, &name)).unwrap());
        shared().on_primary("postgres", &sql.replace("NAME", &name));
        (name, code)
    });
    wait::hold(EXPIRED);
    for (name, code) in locked {
        for (balancer, mode) in balancers.iter().zip(MODES) {
            assert_eq!(visit(&target(balancer, &name)), Err(code.to_owned()), "{name}, {mode}");
        }
    }
}

#[test]
fn pool_that_fills_the_limit_of_its_role_locks_nobody_out() {
    let balancers = MODES.map(|mode| {
        (
            Balancer::start(conf(shared(), mode)),
            create_role(shared(), &format!("one_{mode}"), "CONNECTION LIMIT 1"),
        )
    });
    for _ in 0..3 {
        for (balancer, name) in &balancers {
            assert_eq!(visit(&target(balancer, name)), Ok(()), "{name}");
        }
        wait::hold(EXPIRED);
    }
}

#[test]
fn client_logs_in_while_a_transaction_fills_the_pool() {
    let name = create_role(shared(), "busy_pool", "");
    let balancer = Balancer::start(conf(shared(), "transaction").set("default_pool_size", "1"));
    let mut busy = Client::connect(&target(&balancer, &name));
    busy.query("BEGIN; SELECT txid_current()");
    wait::hold(EXPIRED);
    let _idle = Client::connect(&target(&balancer, &name));
    let count = format!("SELECT count(*) FROM pg_stat_activity WHERE usename = '{name}'");
    wait::until_equal("1".to_owned(), || shared().on_primary("postgres", &count));
}

#[test]
fn storm_of_clients_needs_one_login_per_period() {
    if !server_version::has_or_skips(14, "the count of sessions in pg_stat_database") {
        return;
    }
    let name = create_role(shared(), "storm", "");
    let balancer = Balancer::start(conf(shared(), "transaction").set("num_init_children", "4"));
    let (target, start) = (target(&balancer, &name), Instant::now());
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                while start.elapsed() < 3 * EXPIRED {
                    Client::connect(&target).terminate();
                    wait::hold(Duration::from_millis(2));
                }
            });
        }
    });
    let periods = start.elapsed().as_secs();
    drop(balancer);
    let of_database = |column| {
        shared().on_primary(
            "postgres",
            &format!("SELECT {column} FROM pg_stat_database WHERE datname = '{name}'"),
        )
    };
    wait::until_equal("0".to_owned(), || of_database("numbackends"));
    // Each worker needs the parameters of the server once. Their record has no lock, so one that reads it during a change logs in, too.
    let logins: u64 = of_database("sessions").parse().unwrap();
    assert!((2..=4 + 2 * periods).contains(&logins), "{logins} logins");
}

#[test]
fn demoted_superuser_loses_its_commands_at_once() {
    let name = create_role(shared(), "demoted", "SUPERUSER");
    let balancer = Balancer::start(Conf::of(shared()));
    let mut client = Client::connect(&target(&balancer, &name));
    for command in ["PGPOOL PAUSE", "PGPOOL RESUME"] {
        assert!(client.query(command).error().is_none());
    }
    for (change, says) in [("NOSUPERUSER", "superuser"), ("SUPERUSER NOLOGIN", "not permitted to log in")] {
        shared().on_primary("postgres", &format!("ALTER ROLE {name} {change}"));
        let error = client.query("PGPOOL PAUSE").error().unwrap();
        assert!(error.message.contains(says), "{error:?}");
    }
}

#[test]
fn removed_administrator_loses_its_console() {
    let mut balancer = Balancer::start_with(
        Conf::of(shared()).set("pgbouncer_admin_users", "'alice, bob'").set("enable_pool_hba", "on"),
        &[("pool_hba.conf", "local all all trust\nhost all all all trust\n")],
    );
    let mut console = Client::connect(&balancer.target("pgbouncer").with_user("alice"));
    assert!(console.query("SHOW VERSION").error().is_none());
    balancer.rewrite(|conf| conf.set("pgbouncer_admin_users", "'bob'"));
    balancer.reload();
    wait::until_true("the end of the session", || console.try_query("SHOW VERSION").is_err());
}

mod hosts {
    use std::io::Write;
    use std::process::Stdio;

    use auth::pgclient::auth_query::{RECOMMENDED_QUERY, setup_sql};

    use super::*;
    use crate::harness::tools::{self, CommandOutput};

    const PASSWORD: &str = "scram_user_secret";

    fn with_lookups(cluster: Cluster) -> Cluster {
        cluster.prepare("postgres", &setup_sql("bob"));
        cluster
    }

    fn start(conf: Conf) -> Balancer {
        let conf = conf.set("enable_pool_hba", "on").set("auth_user", "'bob'").set("auth_failure_delay", "0");
        let hba = "local all all trust\nhost all postgres,alice all trust\nhost all all all scram-sha-256\n";
        Balancer::start_with(
            conf.set("auth_query", &format!("'{RECOMMENDED_QUERY}'")),
            &[("pool_hba.conf", hba)],
        )
    }

    fn log_in(balancer: &Balancer, database: &str, password: &str) -> CommandOutput {
        let target = balancer.target(database).with_user("scram_user");
        tools::run(tools::psql(&target).args(["-c", "SELECT 1"]).env("PGPASSWORD", password))
    }

    /// Login triggers need a newer server.
    mod interop {
        use super::*;

        #[test]
        fn expiry_hba_rule_and_login_trigger_end_access() {
            let cluster = with_lookups(Cluster::private_with_standbys(Some(19), 0));
            let balancers = MODES.map(|mode| start(conf(&cluster, mode).set("num_init_children", "1")));
            let hba = cluster.on_primary("postgres", "SHOW hba_file");
            let trigger = "CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''closed''; END';
                       CREATE EVENT TRIGGER refuse ON login EXECUTE FUNCTION refuse()";
            for (topic, sql, says) in [
                ("trigger", trigger, "closed"),
                ("hba", "SELECT pg_reload_conf()", "pg_hba.conf rejects"),
                (
                    "expiry",
                    "ALTER ROLE scram_user VALID UNTIL '2000-01-01'",
                    "password authentication failed",
                ),
            ] {
                let database = cluster.database(topic);
                balancers.iter().for_each(|balancer| drop(log_in(balancer, &database, PASSWORD).succeeded()));
                if topic == "hba" {
                    let rules = std::fs::read_to_string(&hba).unwrap();
                    std::fs::write(&hba, format!("host {database} scram_user all reject\n{rules}")).unwrap();
                }
                cluster.on_primary(&database, sql);
                wait::hold(EXPIRED);
                for (balancer, mode) in balancers.iter().zip(MODES) {
                    let ran = log_in(balancer, &database, PASSWORD);
                    assert!(!ran.ok && ran.err.contains(says), "{topic}, {mode}: {}", ran.err);
                }
            }
        }
    }

    #[test]
    fn new_password_works_and_old_sessions_are_told_to_reconnect() {
        let cluster = with_lookups(Cluster::without_standbys());
        let balancer = start(Conf::of(&cluster).set("auth_query_cache_expiry", "1h"));
        (0..6).for_each(|_| drop(log_in(&balancer, "postgres", PASSWORD).succeeded()));
        let mut psql = tools::psql(&balancer.target("postgres").with_user("scram_user"));
        psql.env("PGPASSWORD", PASSWORD).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut old = psql.spawn().unwrap();
        let mut input = old.stdin.take().unwrap();
        writeln!(input, "ALTER ROLE scram_user PASSWORD 'new' \\; ALTER ROLE scram_user SET jit = off;")
            .unwrap();
        wait::until_equal("1".to_owned(), || {
            cluster.on_primary("postgres", "SELECT count(*) FROM pg_db_role_setting")
        });
        // This attempt gets the salt of the old password.
        assert!(!log_in(&balancer, "postgres", "new").ok);
        (0..6).for_each(|_| drop(log_in(&balancer, "postgres", "new").succeeded()));
        assert!(!log_in(&balancer, "postgres", PASSWORD).ok);
        // No client brings this password, and no connection is left.
        cluster.on_primary("postgres", "ALTER ROLE scram_user PASSWORD 'unknown'");
        let end = "SELECT count(pg_terminate_backend(pid, 5000)) FROM pg_stat_activity WHERE usename = 'scram_user'";
        cluster.on_primary("postgres", end);
        writeln!(input, "SELECT 1;").unwrap();
        drop(input);
        let ran: CommandOutput = old.wait_with_output().unwrap().into();
        assert!(
            ran.err.contains("FATAL:  the password of user \"scram_user\" is no longer valid: reconnect"),
            "{}",
            ran.err
        );
    }

    #[test]
    fn pooled_connections_that_fill_the_server_lock_nobody_out() {
        let cluster = with_lookups(Cluster::without_standbys());
        // The reserve is at most a tenth of the server. With fewer places, it has none for a health check that connects late.
        cluster.on_primary("postgres", "ALTER SYSTEM SET max_connections = 46");
        cluster.primary().stop();
        cluster.primary().start();
        let database = cluster.database("full");
        // Three places are for superusers, two for the checks, and with shared connections four are the reserve.
        for (mode, places) in [("session", 41), ("transaction", 37)] {
            let conf = conf(&cluster, mode).set("default_pool_size", "0").set("query_wait_timeout", "1");
            let balancer = start(conf.set("auth_query_cache_expiry", "0").set("failover_wait_timeout", "1"));
            let write = || {
                let mut client =
                    Client::try_connect(&balancer.target(&database).with_user("alice"), &[]).ok()?;
                client.try_query("CREATE TEMP TABLE t ()").ok()?.error().is_none().then_some(client)
            };
            // A connection that a check sees for a moment takes a place until the next check.
            let mut writers = Vec::new();
            wait::until_true("a full server", || {
                writers.extend(std::iter::from_fn(write).take(46));
                writers.len() >= places
            });
            let err = log_in(&balancer, &database, PASSWORD).err;
            // With shared connections, the reserve is enough for the login.
            let says = if mode == "session" {
                "no free connection for auth_query"
            } else {
                "no server connection became"
            };
            assert!(err.contains(says), "{mode}: {err}");
            writers.into_iter().for_each(Client::terminate);
            log_in(&balancer, &database, PASSWORD).succeeded();
        }
    }

    #[test]
    fn standby_answers_auth_query_and_no_server_is_no_wrong_password() {
        let cluster = with_lookups(Cluster::private_with_standbys(None, 1));
        let balancer =
            start(Conf::of(&cluster).set("auth_query_cache_expiry", "0").set("failover_wait_timeout", "1"));
        cluster.primary().stop();
        let target = balancer.target("postgres").with_user("scram_user");
        tools::run(tools::psql(&target).args(["-c", "SHOW pool_version"]).env("PGPASSWORD", PASSWORD))
            .succeeded();
        cluster.standbys()[0].stop();
        let err = log_in(&balancer, "postgres", PASSWORD).err;
        assert!(err.contains("no server is available for auth_query"), "{err}");
    }
}

#[test]
fn revoked_role_cannot_be_kept_by_a_startup_option() {
    let name = create_role(shared(), "startup_role", "IN ROLE pg_monitor");
    let balancer = Balancer::start(conf(shared(), "transaction").set("num_init_children", "1"));
    let target = target(&balancer, &name);
    let connect = || Client::try_connect(&target, &[("options", "-c role=pg_monitor")]);
    let _connected = connect().unwrap();
    shared().on_primary("postgres", &format!("REVOKE pg_monitor FROM {name}"));
    wait::hold(EXPIRED);
    visit(&target).unwrap();
    assert_eq!(connect().err().map(|error| error.code).as_deref(), Some("42501"));
}
