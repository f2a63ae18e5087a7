//! Requests to the REST APIs of Patroni's members. All of them block.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::source::{REQUEST_TIMEOUT, Report, first_answer};
use base::http_client::{HttpClient, client_certificate};
use cluster::discovery::patroni::{Cluster, FailsafeMembers, PrimaryStatus, Settings};
use cluster::discovery::{Leader, LockTiming};
use state::config::Config;

/// Interval for reading the timing of the leader lock.
const TIMING_INTERVAL: Duration = Duration::from_secs(30);

/// Time for which an agent is not asked for the cluster after it has exceeded the time limit.
///
/// Without etcd, each such request occupies a thread of the agent for `retry_timeout`, by default 10 s, and Patroni 4.1 has
/// only five of them. One request a second would leave none for `/primary`, or for the calls that `failsafe_mode` depends on.
const PAUSE: Duration = Duration::from_secs(5);

/// What one query of Patroni passes on to the next.
#[derive(Clone, Debug, Default)]
pub(super) struct Memory {
    /// URLs of the members' REST APIs, the leader first.
    api_urls: Vec<String>,
    /// Timing of the leader lock, and when it was read.
    timing: Option<(LockTiming, Instant)>,
    /// The URLs that have their [`PAUSE`], and its start.
    timeouts: BTreeMap<String, Instant>,
}

impl Memory {
    pub(super) fn timing(&self) -> LockTiming {
        self.timing.map(|(timing, _)| timing).unwrap_or_default()
    }
}

/// A client for the REST APIs.
pub(super) struct PatroniApi(HttpClient);

impl PatroniApi {
    /// Reads the certificates that the configuration names.
    ///
    /// # Errors
    /// A file cannot be used.
    pub(super) fn configured(config: &Config) -> Result<PatroniApi, String> {
        let file = |name: &str| (!name.is_empty()).then(|| config.path(name));
        let pair = file(&config.backend_discovery_cert_file).zip(file(&config.backend_discovery_key_file));
        let identity = pair.map(|(cert, key)| client_certificate(&cert, &key)).transpose()?;
        let ca_file = file(&config.backend_discovery_ca_file);
        HttpClient::new(REQUEST_TIMEOUT, ca_file.as_deref(), identity).map(PatroniApi)
    }

    /// Asks the known members for the cluster, and then the configured URLs. The leader comes first, because its answer also
    /// shows that it can renew its lock.
    ///
    /// # Errors
    /// None of them gives a usable answer.
    pub(super) fn query(&self, configured: &[String], memory: &mut Memory) -> Result<Report, String> {
        let mut urls = memory.api_urls.clone();
        urls.extend(configured.iter().filter(|url| !memory.api_urls.contains(url)).cloned());
        memory.timeouts.retain(|_, since| since.elapsed() < PAUSE);
        let (url, asked_at, cluster) = first_answer(&urls, |url| {
            let asked_at = Instant::now();
            Ok((url, asked_at, self.get_cluster(url, memory)?))
        })?;
        memory.api_urls = cluster.api_urls();
        if memory.timing.is_none_or(|(_, read_at)| read_at.elapsed() >= TIMING_INTERVAL)
            && let Ok(settings) = self.0.get::<Settings>(&format!("{url}/config"))
        {
            memory.timing = Some((settings.lock_timing(), asked_at));
        }
        let mut report =
            Report { topology: cluster.topology(), is_confirmed: cluster.is_of_leader(url), asked_at };

        // A cluster that has never had `failsafe_mode` answers with an error.
        if !report.is_confirmed
            && report.topology.leader != Leader::Unmanaged
            && let Ok(members) = self.0.get::<FailsafeMembers>(&format!("{url}/failsafe"))
            && let Some(leader) = self.find_failsafe_leader(members.candidates(cluster.lock_holder()))
        {
            report.topology.leader = leader;
            report.is_confirmed = true;
        }
        Ok(report)
    }

    fn get_cluster(&self, url: &str, memory: &mut Memory) -> Result<Cluster, String> {
        if memory.timeouts.contains_key(url) {
            return Err(format!("{url}/cluster: no answer in time"));
        }
        let asked_at = Instant::now();
        let answer = self.0.get(&format!("{url}/cluster"));
        // The timer of the socket may end a little early.
        if answer.is_err() && asked_at.elapsed() >= REQUEST_TIMEOUT / 2 {
            memory.timeouts.insert(url.to_owned(), Instant::now());
        }
        answer
    }

    /// Asks these members, given by name and URL, whether one of them leads without etcd (`failsafe_mode`).
    pub(super) fn find_failsafe_leader<'a>(
        &self,
        mut candidates: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Option<Leader> {
        let (name, _) = candidates.find(|(_, url)| {
            self.0.get::<PrimaryStatus>(&format!("{url}/primary")).is_ok_and(|it| it.failsafe_mode_is_active)
        })?;
        Some(Leader::Member(name.to_owned()))
    }
}
