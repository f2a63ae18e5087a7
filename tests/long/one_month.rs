//! One month in ten minutes: two pods of the Helm chart go through the usual changes under a light load:
//! new passwords, tokens and certificates, the loss of a standby, and a rolling update.
//!
//! No read may be stale, and no client may get an error, apart from the end of a drained session.

use std::process::Command;
use std::time::Instant;
use std::{fs, thread};

use crate::harness::certs::Authority;
use crate::harness::chart::{Pod, Release, Service, target};
use crate::harness::history::{LEDGER, Workload};
use crate::harness::instances::{Store, System};
use crate::harness::replay::Replay;
use crate::harness::{Client, Cluster, load, tools, wait};

const WRITERS: usize = 4;

struct Month {
    pods: Vec<Pod>,
    release: Release,
    service: Service,
    cluster: Cluster,
    authority: Authority,
    _store: Store,
}

impl Month {
    fn start(values: &str) -> Month {
        let (cluster, authority) = (Cluster::private(), Authority::new());
        let setup = tools::run(Command::new(env!("CARGO_BIN_EXE_pgbalancer")).args(["init", "--print-sql"]))
            .succeeded()
            .out;
        for sql in [
            "CREATE ROLE pgbalancer LOGIN PASSWORD 'secret'; CREATE ROLE app LOGIN PASSWORD 'first'; CREATE ROLE job LOGIN",
            &setup,
            LEDGER,
            "CREATE TABLE jobs (n int); GRANT ALL ON ledger, jobs TO app, job",
        ] {
            cluster.prepare("postgres", sql);
        }
        // A read that is sent to this standby too early is stale.
        for sql in ["ALTER SYSTEM SET recovery_min_apply_delay = '100ms'", "SELECT pg_reload_conf()"] {
            cluster.on_node(2, "postgres", sql);
        }
        authority.secure(&cluster);
        authority.demand_certificate(&cluster, "pgbalancer,app,job");
        let store = Store::start(System::Kubernetes, "127.0.0.1");
        let servers = cluster
            .nodes
            .iter()
            .map(|node| format!("servers[{0}].host=localhost,servers[{0}].port={1}", node.id, node.port));
        let release = Release::new(&[
            &format!("--set={}", servers.collect::<Vec<_>>().join(",")),
            &store.kubernetes.as_ref().unwrap().chart_option(),
            "--set=serverCA.secret=ca,tlsSecret=tls,clientCertificateSecret=client,memberSecret=members,drainSeconds=8",
            &format!("--set={values}"),
        ]);
        release.put("Secret/pgbalancer-login/username", "pgbalancer");
        release.put("Secret/pgbalancer-login/password", "secret");
        release.put("Secret/members/password", "key");
        release.put("Secret/ca/ca.crt", fs::read(authority.cert()).unwrap());
        release.put_pair("tls", &authority.sign("own", "localhost", "IP:127.0.0.1"));
        release.put_pair("client", &authority.sign("client", "client", "DNS:client"));
        let pods = vec![release.start_pod(), release.start_pod()];
        let service = Service::start(&[pods[0].port, pods[1].port]);
        Month { pods, release, service, cluster, authority, _store: store }
    }

    /// Changes a password, and returns two sessions of each pod that have the new one.
    fn change_password(&self, user: &str, password: &str) -> Vec<Client> {
        self.cluster.prepare("postgres", &format!("ALTER ROLE {user} PASSWORD '{password}'"));
        // For `auth_query_cache_expiry`, a pod may still offer SCRAM with the old hash.
        wait::hold(std::time::Duration::from_millis(1100));
        let connect = |pod: &Pod| Client::with_password(&target(pod.port, user), password).unwrap();
        self.pods.iter().flat_map(|pod| [connect(pod), connect(pod)]).collect()
    }

    /// Changes the password of the checks and of `auth_query`.
    fn change_own_password(&self) {
        self.cluster.prepare("postgres", "ALTER ROLE pgbalancer PASSWORD 'new'");
        self.release.put("Secret/pgbalancer-login/password", "new");
        for pod in &self.pods {
            self.release.update_volumes(pod);
            wait::until_true("the new password", || pod.log().contains("reload config files"));
        }
    }

    /// Replaces the certificates of pods and servers by those of a new authority, and renews the client certificate.
    fn renew_certificates(&self, new: &Authority) {
        self.release
            .put("Secret/ca/ca.crt", [&self.authority, new].map(|it| fs::read(it.cert()).unwrap()).concat());
        self.release.put_pair("tls", &new.sign("own", "localhost", "IP:127.0.0.1"));
        self.release.put_pair("client", &self.authority.sign("renewed", "client", "DNS:client"));
        self.pods.iter().for_each(|pod| self.release.update_volumes(pod));
        for pod in &self.pods {
            let mut psql = tools::psql(&target(pod.port, "app"));
            psql.args(["-c", ""])
                .env("PGPASSWORD", "second")
                .env("PGSSLMODE", "verify-full")
                .env("PGSSLROOTCERT", new.cert());
            wait::until_true("the new certificate", || tools::run(&mut psql).ok);
        }
        new.secure(&self.cluster);
    }

    /// Replaces a pod as a Deployment does: the old one gets SIGTERM when its successor is ready.
    fn replace_oldest_pod(&mut self, workload: &Workload) {
        self.pods.push(self.release.start_pod());
        self.service.set_endpoints(&[self.pods[1].port, self.pods[2].port]);
        // In place of preStop: no client is in its login after this.
        workload.wait_writes();
        self.pods.remove(0).terminate();
        workload.wait_writes();
    }
}

/// Lets all sessions work at once, so that those with old passwords need new server connections.
fn work(sessions: &mut [Client]) {
    let statements = [
        "SELECT count(*) FROM jobs",
        "BEGIN",
        "INSERT INTO jobs VALUES (1)",
        "SELECT pg_sleep(0.2)",
        "COMMIT",
    ];
    thread::scope(|scope| {
        for session in sessions {
            scope.spawn(|| session.run(&statements));
        }
    });
}

fn live_through_a_month(values: &str) {
    let mut month = Month::start(values);
    *load::PASSWORD.lock().unwrap() = Some("first".to_owned());
    let workload = Workload::start(&[target(month.service.port, "app")], WRITERS, month.cluster.targets());
    // The times of the report count from a moment before this one.
    let started = Instant::now();

    eprintln!("password rotation");
    month.change_own_password();
    let mut sessions = month.change_password("app", "second");
    *load::PASSWORD.lock().unwrap() = Some("second".to_owned());
    work(&mut sessions);
    workload.wait_writes();

    eprintln!("expiring tokens");
    for token in ["a", "b", "c"] {
        sessions.extend(month.change_password("job", token));
        work(&mut sessions);
    }
    for pod in &month.pods {
        wait::until_true("the end of an old token", || {
            Client::with_password(&target(pod.port, "job"), "b").is_err()
        });
    }

    eprintln!("renewed certificates");
    let authority = Authority::new();
    month.renew_certificates(&authority);
    sessions.extend(month.change_password("job", "d"));
    work(&mut sessions);

    eprintln!("a standby goes down");
    // A transaction that reads there at this moment would fail, as on a direct connection. No read uses a standby that lags.
    Replay::of(&month.cluster).pause();
    workload.wait_writes();
    month.cluster.nodes[1].stop();
    workload.wait_writes();

    eprintln!("rolling update, at first without that standby");
    let update_began = started.elapsed();
    month.replace_oldest_pod(&workload);
    month.cluster.nodes[1].start();
    month.replace_oldest_pod(&workload);
    sessions.iter_mut().for_each(|session| session.assert_ends("57P01"));
    wait::until_true("a read on the standby that has returned", || {
        let mut client = Client::with_password(&target(month.pods[0].port, "app"), "second").unwrap();
        month.cluster.node_of_port(&client.query_value("SELECT inet_server_port() FROM jobs LIMIT 1")) == 1
    });

    let verdict = workload.finish(0);
    verdict.assert_sound();
    let load::LoadReport { errors, disconnects, .. } = verdict.clients;
    assert!(errors.is_empty(), "{errors:?}");
    // Two further clients only read. Each client can be drained by both old pods.
    assert!(disconnects.len() <= 2 * (WRITERS + 2), "{disconnects:?}");
    assert!(disconnects.iter().all(|(at, _)| *at >= update_began), "{disconnects:?}");
}

#[test]
fn month_with_the_default_values_disturbs_no_client() {
    live_through_a_month("replicas=2");
}

/// With the values for managed servers, except that the clients of the harness have no TLS.
#[test]
fn month_without_password_hashes_disturbs_no_client() {
    live_through_a_month("parameters.auth_query=,poolHba=host all all all password");
}
