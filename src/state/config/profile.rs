//! Defaults of `profile = recommended`. The parameter table says which parameter has which one.

use std::path::Path;

use super::param::Param;
use super::value::Value;
use super::{ClusteringMode, Config, LoadBalanceAlgorithm, Profile};
use base::sys::host;

/// Default of a parameter in the recommended profile.
#[derive(Clone, Copy, Debug)]
pub enum Recommended {
    /// A value as in a file, without quotes.
    Fixed(&'static str),
    /// A description, and a function for a value that depends on the host or on earlier parameters.
    Derived(&'static str, fn(&Config) -> String),
}

/// More workers would rarely be busy, and each one makes batches smaller and moves of connections more frequent.
pub(super) const MAX_WORKERS: usize = 8;

/// One worker carries over 12,000 statements a second, which keep several processors of a server busy.
const PROCESSORS_PER_WORKER: usize = 4;

const SESSIONS_PER_PROCESSOR: usize = 5000;

/// Configuration directory of the service.
pub const SERVICE_CONFIG_DIR: &str = "/etc/pgbalancer";

/// `work_dir` of the service.
pub const SERVICE_STATE_DIR: &str = "/var/lib/pgbalancer";

pub(super) const WORKERS: Recommended =
    Recommended::Derived("one per 4 processors, 2 to 8; 1 with one processor", |config| {
        workers_for(processors_of(config)).to_string()
    });

pub(super) const SESSIONS: Recommended =
    Recommended::Derived("its part of 5000 per processor (up to 8), at least 5000", |config| {
        let workers = usize::try_from(config.num_init_children).unwrap_or(1);
        sessions_for(processors_of(config), workers).to_string()
    });

/// Returns the part of the processors that this cluster has.
fn processors_of(config: &Config) -> usize {
    if config.is_only_gateway() { 1 } else { host::processors().div_ceil(config.cluster_count()) }
}

fn workers_for(processors: usize) -> usize {
    processors.div_ceil(PROCESSORS_PER_WORKER).clamp(2, MAX_WORKERS).min(processors)
}

/// Returns the clients of each worker. With fewer workers than the default, a worker gets no further clients.
fn sessions_for(processors: usize, workers: usize) -> usize {
    let total = SESSIONS_PER_PROCESSOR * processors.min(MAX_WORKERS);
    total.div_ceil(workers.max(workers_for(processors))).max(SESSIONS_PER_PROCESSOR)
}

pub(super) const CHECK_USER: Recommended =
    Recommended::Derived("sr_check_user", |config| config.sr_check_user.clone());

pub(super) const CHECK_PERIOD: Recommended =
    Recommended::Derived("1s, if there is a user for checks", |config| {
        let has_user = !config.sr_check_user.is_empty() || !config.health_check_user.get(0).is_empty();
        u8::from(has_user).to_string()
    });

/// `adaptive` chooses a node for each read, so it would override `statement_level_load_balance = off`.
pub(super) const ALGORITHM: Recommended =
    Recommended::Derived("adaptive, if statement_level_load_balance is on", |config| {
        if config.statement_level_load_balance { "adaptive" } else { "weighted_random" }.to_owned()
    });

/// True if the algorithm chooses a node for each read, by load or latency. pgpool-II keeps a session on one node, so its reads
/// never go back in time. With these algorithms they would, unless `monotonic_reads` and `read_after_write` are on.
pub(super) fn moves_reads_by_load(config: &Config) -> bool {
    config.balance_algorithm() != LoadBalanceAlgorithm::WeightedRandom
}

/// True if no periodic replication check would notice that another server has taken over the primary's address. Only TCP
/// keepalives can then end the wait for the former host.
pub(super) fn lacks_replication_check(config: &Config) -> bool {
    config.backend_clustering_mode == ClusteringMode::StreamingReplication && config.sr_check_period.is_none()
}

/// `auth_query` with the function that `pgbalancer init --print-sql` creates.
pub const RECOMMENDED_QUERY: &str = "SELECT pgbalancer.password_of($1)";

pub(super) const AUTH_QUERY: Recommended = Recommended::Derived(RECOMMENDED_QUERY, |config| {
    if config.auth_user.is_empty() { "" } else { RECOMMENDED_QUERY }.to_owned()
});

pub(super) const PID_FILE: Recommended =
    Recommended::Derived("pgbalancer.pid; for /etc/pgbalancer: /run/pgpool/pgbalancer.pid", |config| {
        service_directory(config, "/run/pgpool")
            .map_or("pgbalancer.pid".to_owned(), |run| format!("{run}/pgbalancer.pid"))
    });

pub(super) const WORK_DIR: Recommended =
    Recommended::Derived("directory of the file; for /etc/pgbalancer: /var/lib/pgbalancer", |config| {
        let own = || std::path::absolute(&config.base_dir).unwrap_or_default().display().to_string();
        service_directory(config, SERVICE_STATE_DIR).map_or_else(own, str::to_owned)
    });

/// Returns `directory` if the configuration is that of the service, and a package has created the directory.
fn service_directory(config: &Config, directory: &'static str) -> Option<&'static str> {
    let is_service =
        std::path::absolute(&config.base_dir).is_ok_and(|base| base == Path::new(SERVICE_CONFIG_DIR));
    (is_service && Path::new(directory).is_dir()).then_some(directory)
}

impl Param {
    /// Returns the value that the profile of `config` has instead of pgpool-II's default.
    pub(super) fn profile_value(&self, config: &Config) -> Option<Value> {
        if config.profile != Profile::Recommended && !(self.spec.recommended_if)(config) {
            return None;
        }
        match self.spec.recommended? {
            Recommended::Fixed(text) => self.spec.kind.parse(text).ok(),
            Recommended::Derived(_, derive) => self.spec.kind.parse(&derive(config)).ok(),
        }
    }

    /// Returns the default in the profile of `config`.
    pub(super) fn default_in(&self, config: &Config) -> Value {
        self.profile_value(config).unwrap_or_else(|| self.spec.kind.default_value())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::table::PARAMETERS;
    use crate::config::{PoolMode, ReadAfterWrite, parse_text};

    fn read(text: &str) -> Config {
        parse_text(text, Path::new("/x/p.conf"), &|_| Err(std::io::ErrorKind::NotFound.into()))
            .unwrap()
            .config
    }

    #[test]
    fn few_workers_share_the_clients_of_all_processors() {
        let processors = [1, 2, 4, 8, 16, 64];
        assert_eq!(processors.map(workers_for), [1, 2, 2, 2, 4, 8]);
        let sessions = processors.map(|count| sessions_for(count, workers_for(count)));
        assert_eq!(sessions, [5000, 5000, 10_000, 20_000, 10_000, 5000]);
        assert_eq!([1, 4, 16].map(|workers| sessions_for(8, workers)), [20_000, 10_000, 5000]);
    }

    #[test]
    fn adaptive_is_recommended_unless_sessions_keep_a_node() {
        assert!(read("profile = recommended").is_adaptive());
        assert!(!read("profile = recommended\nstatement_level_load_balance = off").is_adaptive());
        assert!(!read("statement_level_load_balance = on").is_adaptive());
    }

    #[test]
    fn balancing_by_load_turns_on_the_guarantees_for_reads() {
        use ReadAfterWrite::{Global, Off, Session};
        for (text, expected) in [
            ("statement_level_load_balance = on", (Off, false)),
            ("ai_load_balancing = on", (Global, true)),
            ("load_balance_algorithm = adaptive", (Global, true)),
            ("load_balance_algorithm = least_connections", (Global, true)),
            ("load_balance_mode_algo = heuristic", (Off, false)),
            ("read_after_write = session\nai_load_balancing = on", (Session, true)),
            ("ai_load_balancing = on\nmonotonic_reads = off", (Global, false)),
        ] {
            let config = read(text);
            assert_eq!((config.read_after_write, config.monotonic_reads), expected, "{text}");
        }
    }

    #[test]
    fn only_the_default_global_follows_other_instances() {
        let recommended = |text: &str| read(&format!("profile = recommended\n{text}"));
        assert!(recommended("").follows_instances && read("ai_load_balancing = on").follows_instances);
        assert!(!recommended("read_after_write = global").follows_instances && !read("").follows_instances);
        let rows = recommended("database_name0 = a\ndatabase_name1 = b\ndatabase_read_after_write1 = global");
        assert_eq!(["a", "b"].map(|name| rows.for_database(name).follows_instances), [true, false]);

        // A lease can stop writes, so only an explicit `members` asks for one.
        let member = "use_watchdog = on\nhostname0 = a\nwd_port0 = 9000\nwd_authkey = k\nwd_leader_election = kubernetes";
        assert!(recommended(member).shares_writes() && !recommended(member).uses_write_lease());
        assert!(recommended(&format!("{member}\nread_after_write = members")).uses_write_lease());
    }

    #[test]
    fn recommended_values_are_valid_and_differ() {
        let config = read("profile = recommended\nsr_check_user = ann");
        for param in PARAMETERS.iter().filter(|param| param.spec.recommended.is_some()) {
            assert_ne!((param.field)(&config).get(None), param.spec.kind.default_value(), "{}", param.name);
        }
        assert_eq!((config.health_check_user.get(1).as_str(), config.work_dir.as_str()), ("ann", "/x"));
    }

    #[test]
    fn health_check_gets_the_password_together_with_the_user() {
        for (lines, expected) in [
            ("health_check_password = ''", "secret"),
            ("health_check_password = own", "own"),
            ("health_check_user = bob", ""),
            ("health_check_user1 = bob", ""),
        ] {
            let config = read(&format!(
                "profile = recommended\nsr_check_user = ann\nsr_check_password = secret\n{lines}"
            ));
            assert_eq!(config.health_check_password.get(1), expected, "{lines}");
        }
    }

    #[test]
    fn settings_override_the_profile_in_any_order() {
        let config = read(
            "sr_check_user = a\npool_mode = session\nhealth_check_period1 = 0\nprofile = recommended\nauto_failback = off",
        );
        assert_eq!((config.pool_mode, config.auto_failback), (PoolMode::Session, false));
        assert!(config.health_check_period.get(0).is_some() && config.health_check_period.get(1).is_none());
    }
}
