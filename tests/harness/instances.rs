//! Three instances that act as one, on this host or on test hosts.

use base64::prelude::{BASE64_STANDARD, Engine};
use std::process::{Child, Command};

use super::balancer::Conf;
use super::kubernetes::Kubernetes;
use super::members::members;
use super::network::{Host, TEST_ADDRESS};
use super::patroni::spawn_etcd;
use super::{Balancer, ports, process, rest, tools, wait};

/// The key in etcd as a JSON field.
pub(crate) const ETCD_KEY: &str = r#""key": "L3BnYmFsYW5jZXI=""#;

/// What elects the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum System {
    Etcd,
    Kubernetes,
    Watchdog,
}

/// etcd, alone or behind Kubernetes, on the host of the test.
pub(crate) struct Store {
    pub(crate) kubernetes: Option<Kubernetes>,
    etcd: Child,
    etcd_port: u16,
    host: &'static str,
    _dir: tempfile::TempDir,
}

impl Store {
    pub(crate) fn start(system: System, host: &'static str) -> Store {
        let (dir, etcd_port) = (process::server_dir("store"), ports::free());
        let etcd = spawn_etcd(dir.path(), host, etcd_port, ports::free());
        let kubernetes =
            (system == System::Kubernetes).then(|| Kubernetes::start(dir.path(), host, etcd_port));
        Store { kubernetes, etcd, etcd_port, host, _dir: dir }
    }

    /// Posts to the JSON gateway of etcd. A range in the path, such as `?[1-9]`, repeats the request.
    pub(crate) fn post(&self, path: &str, body: &str) -> String {
        let url = format!("http://{}:{}/v3/{path}", self.host, self.etcd_port);
        tools::run(Command::new("curl").args(["-s", "--noproxy", "*", "-d", body, &url])).succeeded().out
    }

    /// True if the record of the members, or any Lease of Kubernetes, has this text.
    pub(crate) fn contains(&self, text: &str) -> bool {
        let prefix = if self.kubernetes.is_some() { "/registry/leases" } else { "/pgbalancer" };
        let [key, end] = ["", "~"].map(|end| BASE64_STANDARD.encode(format!("{prefix}{end}")));
        let answer = self.post("kv/range", &format!(r#"{{"key": "{key}", "range_end": "{end}"}}"#));
        let mut values = answer.split('"').filter_map(|word| BASE64_STANDARD.decode(word).ok());
        values.any(|value| String::from_utf8_lossy(&value).contains(text))
    }

    pub(crate) fn configure(&self, conf: Conf) -> Conf {
        let address = format!("'{}:{}/pgbalancer'", self.host, self.etcd_port);
        match &self.kubernetes {
            Some(kubernetes) => kubernetes.configure(conf),
            None => conf.set("wd_leader_election", "etcd").set("wd_etcd_addresses", &address),
        }
    }

    /// Drops its packets to a host, until that is reconnected.
    pub(crate) fn cut_from(&self, host: &Host) {
        let port = self.kubernetes.as_ref().map_or(self.etcd_port, |it| it.port);
        host.run(&format!("nft add rule ip test silence ip saddr {TEST_ADDRESS} tcp sport {port} drop"));
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        let _ = self.etcd.kill();
        let _ = self.etcd.wait();
    }
}

pub(crate) struct Instances {
    pub(crate) all: Vec<Balancer>,
    pub(crate) store: Option<Store>,
}

impl Instances {
    /// Starts them on this host, and waits until they are ready.
    pub(crate) fn start(system: System, conf: &Conf) -> Instances {
        Instances::start_on(system, conf, &[])
    }

    /// As `start`, each one on its host.
    pub(crate) fn start_on(system: System, conf: &Conf, hosts: &[Host]) -> Instances {
        let own = if hosts.is_empty() { "127.0.0.1" } else { TEST_ADDRESS };
        let store = (system != System::Watchdog).then(|| Store::start(system, own));
        let conf =
            store.iter().fold(conf.clone().set("rest_api_enabled", "on"), |conf, it| it.configure(conf));
        let mut all = members(&conf, 3, &[]);
        let place = |conf: Conf, (id, host): (usize, &Host)| {
            let address = format!("'{}'", host.address);
            conf.set(&format!("hostname{id}"), &address)
                .set(&format!("heartbeat_hostname{id}"), &address)
                .set("listen_addresses", "'*'")
        };
        for (id, member) in all.iter_mut().enumerate() {
            member.rewrite(|conf| hosts.iter().enumerate().fold(conf, place));
            match hosts.get(id) {
                Some(host) => member.start_on(host),
                None => member.start_again(&[]),
            }
        }
        let instances = Instances { all, store };
        instances.leader();
        wait::until_true("all members to be ready", || (0..3).all(|id| instances.is_ready(id)));
        instances
    }

    pub(crate) fn is_ready(&self, id: usize) -> bool {
        rest::over_unix(&self.all[id], "GET", "/readyz").status == 200
    }

    /// True if it is ready, or would be with enough synchronous standbys.
    pub(crate) fn uses_a_primary(&self, id: usize) -> bool {
        let response = rest::over_unix(&self.all[id], "GET", "/readyz");
        response.status == 200 || response.body.contains("the primary lacks synchronous standbys")
    }

    /// Waits until all know each other and the same leader, and returns its index in `all`.
    pub(crate) fn leader(&self) -> usize {
        // A stopped member whose last request was too slow stays in the list for a minute.
        wait::until("one leader", wait::LIMIT * 4, || {
            let reports: Vec<_> = self
                .all
                .iter()
                .map(|it| rest::over_unix(it, "GET", "/api/v1/watchdog/info").json())
                .collect();
            let leader = reports[0]["leader"].as_u64()?;
            let agree = reports.iter().all(|it| {
                it["leader"] == leader
                    && it["health"] == "healthy"
                    && it["nodes"].as_array().unwrap().len() == self.all.len()
            });
            reports.iter().position(|it| agree && it["own"] == leader)
        })
    }
}
