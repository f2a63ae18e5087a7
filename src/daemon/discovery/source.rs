//! Queries of the sources: Patroni's REST API, etcd, DNS, and the status function of Aurora. All of them block.

use std::net::ToSocketAddrs;
use std::time::{Duration, Instant};

use serde_json::json;

use super::patroni_api::{Memory, PatroniApi};
use crate::service::check_login;
use crate::service::etcd_client::EtcdClient;
use auth::pgclient::client::{Client, Target};
use auth::pool_passwd::{PoolPasswd, Secret};
use base::sys::dns;
use cluster::discovery::address::{Url, split_port};
use cluster::discovery::etcd::{ClusterKeys, LeaseAnswer, RangeAnswer, key_prefix, range_request};
use cluster::discovery::{Leader, Member, Topology, aurora};
use state::config::{BackendDiscovery, Config};
use state::shm::Purpose;

/// Time limit for a request. Patroni does not answer for ten seconds if it cannot reach etcd.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

const PATRONI_PORT: u16 = 8008;
const ETCD_PORT: u16 = 2379;
const POSTGRES_PORT: u16 = 5432;

/// Answer of a source.
pub(super) struct Report {
    pub(super) topology: Topology,
    /// The agent of the leader has answered itself, or the source has checked the leader lock.
    pub(super) is_confirmed: bool,
    /// When the request was sent.
    pub(super) asked_at: Instant,
}

/// A source that is ready for one query.
pub(super) enum Source {
    Patroni { api: PatroniApi, urls: Vec<String> },
    Etcd { client: EtcdClient, api: PatroniApi, urls: Vec<Url> },
    Dns(Vec<String>),
    Aurora { targets: Vec<Target>, secret: Option<Secret>, pattern: String },
}

impl Source {
    /// Creates the source that the configuration names.
    ///
    /// # Errors
    /// A parameter cannot be used.
    pub(super) fn configured(config: &Config, passwords: &PoolPasswd) -> Result<Source, String> {
        let addresses = &config.backend_discovery_addresses;
        let urls = |port| addresses.iter().map(move |address| Url::parse(address, port));
        match config.backend_discovery {
            BackendDiscovery::Off => Err("backend_discovery is off".to_owned()),
            BackendDiscovery::Patroni => Ok(Source::Patroni {
                api: PatroniApi::configured(config)?,
                urls: urls(PATRONI_PORT).map(|url| url.base).collect(),
            }),
            BackendDiscovery::Etcd => Ok(Source::Etcd {
                client: EtcdClient::configured(config, REQUEST_TIMEOUT),
                api: PatroniApi::configured(config)?,
                urls: urls(ETCD_PORT).collect(),
            }),
            BackendDiscovery::Dns => Ok(Source::Dns(addresses.clone())),
            BackendDiscovery::Aurora => aurora_source(config, passwords),
        }
    }

    /// Queries the source.
    ///
    /// # Errors
    /// It gives no usable answer.
    pub(super) fn ask(self, memory: &mut Memory) -> Result<Report, String> {
        let asked_at = Instant::now();
        let report = |topology| Report { topology, is_confirmed: true, asked_at };
        match self {
            Source::Patroni { api, urls } => api.query(&urls, memory),
            Source::Etcd { client, api, urls } => query_etcd(&client, &api, &urls).map(report),
            Source::Dns(names) => query_dns(&names).map(report),
            Source::Aurora { targets, secret, pattern } => {
                query_aurora(&targets, secret.as_ref(), &pattern).map(report)
            }
        }
    }
}

/// Calls `ask` with one address after the other until one answers; returns the error of each if none does.
pub(super) fn first_answer<'a, A, T>(
    addresses: &'a [A],
    mut ask: impl FnMut(&'a A) -> Result<T, String>,
) -> Result<T, String> {
    let mut errors = Vec::new();
    for address in addresses {
        match ask(address) {
            Ok(answer) => return Ok(answer),
            Err(error) => errors.push(error),
        }
    }
    Err(if errors.is_empty() { "there is no address to ask".to_owned() } else { errors.join("; ") })
}

fn query_etcd(client: &EtcdClient, api: &PatroniApi, urls: &[Url]) -> Result<Topology, String> {
    let path = urls.iter().map(|url| url.path.as_str()).find(|path| !path.is_empty());
    let path = path.ok_or("the address needs the path of the cluster, such as /service/demo")?;
    let prefix = key_prefix(path);
    first_answer(urls, |url| {
        let answer: RangeAnswer = client.post(&url.base, "kv/range", &range_request(&prefix))?;
        if answer.is_empty() {
            return Err(format!(
                "{}: no key begins with {prefix} (namespace and scope in patroni.yml)",
                url.base
            ));
        }
        let keys = ClusterKeys::read(&answer, &prefix);
        let lock_ttl = match keys.leader_lease() {
            Some(lease) => {
                client.post::<LeaseAnswer>(&url.base, "lease/timetolive", &json!({ "ID": lease }))?.ttl()
            }
            None => Duration::ZERO,
        };
        let mut topology = keys.topology(lock_ttl);
        if topology.leader == Leader::None
            && let Some(leader) = api.find_failsafe_leader(keys.failsafe_candidates())
        {
            topology.leader = leader;
        }
        Ok(topology)
    })
}

/// Looks up all names. A name with an underscore at its beginning is that of a service with SRV records. If a lookup fails,
/// the whole answer is unusable, because it would lack nodes.
fn query_dns(names: &[String]) -> Result<Topology, String> {
    let mut members = Vec::new();
    for name in names {
        let failed = |error: std::io::Error| format!("{name}: {error}");
        if name.starts_with('_') {
            let records = dns::lookup_srv(name).map_err(failed)?;
            members.extend(records.iter().map(|record| Member::at(&record.host, record.port)));
            continue;
        }
        let (host, port) = split_port(name, POSTGRES_PORT);
        let mut found: Vec<_> = (host, port).to_socket_addrs().map_err(failed)?.collect();
        // A server with addresses of both families is still one server.
        let is_ipv4 = found.first().is_some_and(|first| first.is_ipv4());
        found.retain(|address| address.is_ipv4() == is_ipv4);
        found.sort_unstable();
        members.extend(found.iter().map(|address| Member::at(&address.ip().to_string(), port)));
    }
    members.dedup();
    Ok(Topology { members, leader: Leader::Unmanaged })
}

fn aurora_source(config: &Config, passwords: &PoolPasswd) -> Result<Source, String> {
    let addresses = &config.backend_discovery_addresses;
    let pattern = aurora::address_pattern(addresses)
        .ok_or("backend_discovery_addresses needs a cluster endpoint, or a pattern such as ?.example.com")?;
    let user = config.sr_check_user.clone();
    if user.is_empty() {
        return Err("aurora needs sr_check_user".to_owned());
    }
    let backends = config.backends();
    let tls = config.server_tls(0);
    let password_command = config.password_command(0);
    let target = |host: &str, port| Target {
        host: host.to_owned(),
        port,
        user: user.clone(),
        database: config.sr_check_database.clone(),
        application_name: "pgbalancer",
        purpose: Purpose::Other,
        tls: tls.clone(),
        password_command: password_command.clone(),
        kerberos: config.kerberos_login(),
        require_auth: config.require_auth(),
        options: String::new(),
    };
    let known = backends.iter().map(|backend| target(&backend.hostname, backend.port));
    let endpoints = aurora::endpoints(addresses).map(|(host, port)| target(host, port));
    let targets = known.chain(endpoints).collect();
    let secret = check_login::secret(passwords, &user, &config.sr_check_password);
    Ok(Source::Aurora { targets, secret, pattern })
}

fn query_aurora(targets: &[Target], secret: Option<&Secret>, pattern: &str) -> Result<Topology, String> {
    first_answer(targets, |target| {
        let rows = Client::connect(target, secret, REQUEST_TIMEOUT)
            .and_then(|mut client| client.rows(aurora::STATUS_SQL, REQUEST_TIMEOUT));
        rows.map(|rows| aurora::topology(&rows, pattern))
            .map_err(|error| format!("{}:{}: {error}", target.host, target.port))
    })
}
