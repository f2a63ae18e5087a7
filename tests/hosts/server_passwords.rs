//! Server passwords that expire (`backend_password_command`), with real servers.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::harness::balancer::Conf;
use crate::harness::certs::Authority;
use crate::harness::load::{self, Load, WorkError};
use crate::harness::process::quoted;
use crate::harness::{Balancer, Client, Cluster, process, wait};

/// Server user whose password changes. Clients log in to the program without a password.
const USER: &str = "scram_user";

/// A server with TLS, and a command that prints the current password of `USER`.
struct Site {
    cluster: Cluster,
    authority: Authority,
    dir: tempfile::TempDir,
    rotations: AtomicU32,
}

impl Site {
    fn start() -> Site {
        let cluster = Cluster::without_standbys();
        let authority = Authority::new();
        let pair = authority.sign("server", "localhost", "DNS:localhost,IP:127.0.0.1");
        for (name, file) in [("ssl_cert_file", &pair.cert), ("ssl_key_file", &pair.key)] {
            cluster.on_primary("postgres", &format!("ALTER SYSTEM SET {name} = {}", quoted(file)));
        }
        cluster.on_primary("postgres", "ALTER SYSTEM SET ssl = on");
        cluster.on_primary("postgres", "SELECT pg_reload_conf()");
        let site =
            Site { cluster, authority, dir: process::server_dir("passwords"), rotations: AtomicU32::new(0) };
        site.rotate();
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Changes the password. As with tokens, the command prints the new one first.
    fn rotate(&self) -> String {
        let password = format!("token-{}", self.rotations.fetch_add(1, Ordering::Relaxed));
        process::write(&self.path("new"), format!("{password}\n"));
        std::fs::rename(self.path("new"), self.path(USER)).unwrap();
        self.cluster.on_primary("postgres", &format!("ALTER ROLE {USER} PASSWORD '{password}'"));
        password
    }

    /// Number of runs of the command.
    fn runs(&self) -> usize {
        std::fs::read_to_string(self.path("runs")).unwrap_or_default().lines().count()
    }

    fn command(&self) -> String {
        let dir = self.dir.path().display();
        // The run is noted when the password cannot change any more.
        format!("'cat \"{dir}/$PGUSER\"; echo \"$PGHOST:$PGPORT\" >>{dir}/runs'")
    }

    fn balancer(&self, command: &str) -> Balancer {
        let conf = Conf::drop_in(&self.cluster)
            .set("ssl_ca_cert", &quoted(&self.authority.cert()))
            .set("backend_sslmode0", "'verify-full'")
            .set("backend_password_command", command)
            .set("backend_password_users", &format!("'other,{USER}'"))
            .set("enable_pool_hba", "on")
            .set("num_init_children", "3")
            .set("sessions_per_child", "20");
        Balancer::start_with(conf, &[("pool_hba.conf", "host all all all trust\n")])
    }
}

#[test]
fn rotated_password_fails_no_query() {
    let site = Site::start();
    let balancer = site.balancer(&site.command());
    let rounds: Arc<[AtomicU32; 6]> = Arc::default();
    let counts = Arc::clone(&rounds);
    // A client that does not send Terminate gets a new server connection each time.
    let load =
        Load::start(&balancer.target("postgres").with_user(USER), rounds.len(), move |client, number, _| {
            load::run(client, "SELECT current_user")?;
            counts[number].fetch_add(1, Ordering::Relaxed);
            Err(WorkError::ConnectionLost(ErrorKind::ConnectionReset.into()))
        });
    let wait_for_logins = || {
        let before = rounds.each_ref().map(|count| count.load(Ordering::Relaxed));
        wait::until_true("new logins of all clients", || {
            rounds.iter().zip(before).all(|(count, before)| count.load(Ordering::Relaxed) > before + 1)
        });
    };
    wait_for_logins();
    assert_eq!(site.runs(), 1);
    for rotation in 1..=5 {
        site.rotate();
        wait_for_logins();
        assert!(site.runs() > rotation);
    }
    let report = load.finish();
    assert!(report.errors.is_empty(), "{:?}", report.errors);
    assert!(report.disconnects.iter().all(|(_, reason)| reason == "connection reset"), "{report:?}");
    assert!(site.runs() <= 12, "{} runs for 6 passwords", site.runs());
    assert!(!balancer.log_contains("token-"), "a password is in the log");
}

#[test]
fn checks_use_the_password_of_the_command() {
    let site = Site::start();
    site.cluster.on_primary("postgres", &format!("GRANT pg_monitor TO {USER}"));
    let mut balancer = site.balancer(&site.command());
    balancer.rewrite(|conf| {
        conf.set("sr_check_user", &format!("'{USER}'"))
            .set("health_check_user", &format!("'{USER}'"))
            .set("health_check_period", "1")
    });
    balancer.reload();
    let logins = |application: &str| {
        let lines = site.cluster.primary().log.text();
        lines.matches(&format!("|{USER}|postgres|{application}")).count()
    };
    wait::until_true("checks with the new user", || logins("pgbalancer check ") > 3);
    balancer.wait_roles();
    assert_eq!(site.runs(), 1);
}

/// A worker serves other clients while the command hangs.
#[test]
fn failing_command_is_reported_without_its_output() {
    let site = Site::start();
    for (command, reason) in [
        ("'echo secret-1; echo secret-2'", "something else than a single line"),
        ("'echo secret-1; exit 3'", "exit status: 3"),
        ("'sleep 600; echo secret-1'", "no answer within 15 s"),
    ] {
        let balancer = site.balancer(command);
        let mut other = Client::connect(&balancer.target("postgres"));
        let target = balancer.target("postgres").with_user(USER);
        std::thread::scope(|scope| {
            let failed = scope.spawn(|| Client::try_connect(&target, &[]).map(drop).unwrap_err());
            wait::until_true("the refused login", || {
                assert_eq!(other.query_value("SELECT 1"), "1");
                failed.is_finished()
            });
            let error = failed.join().unwrap();
            assert_eq!(
                (error.code.as_str(), error.message.contains("secret")),
                ("28000", false),
                "{error:?}"
            );
        });
        balancer.wait_log(reason);
        assert!(!balancer.log_contains("secret-"), "{command}");
        assert_ne!(other.query("SHOW POOL_NODES").succeeded().column("status"), ["down"]);
    }
}
