//! Settings that all members should have in common. The leader logs differences but rejects no member, like
//! pgpool-II.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::member::members;
use base::types::NodeId;
use state::config::unit::Unit;
use state::config::value::{Kind, Value};
use state::config::{Config, table};

/// Parameters sent to the leader. pgpool-II ignores settings that lack one of its own; the last four belong
/// to 4.4 and later.
const SENT_PARAMETERS: [&str; 34] = [
    "num_init_children",
    "listen_backlog_multiplier",
    "child_life_time",
    "connection_life_time",
    "child_max_connections",
    "client_idle_limit",
    "max_pool",
    "enable_pool_hba",
    "load_balance_mode",
    "allow_clear_text_frontend_auth",
    "replication_stop_on_mismatch",
    "failover_if_affected_tuples_mismatch",
    "replicate_select",
    "connection_cache",
    "health_check_timeout",
    "health_check_period",
    "health_check_max_retries",
    "health_check_retry_delay",
    "failover_on_backend_error",
    "recovery_timeout",
    "search_primary_node_timeout",
    "client_idle_limit_in_recovery",
    "insert_lock",
    "memory_cache_enabled",
    "use_watchdog",
    "clear_memqcache_on_escalation",
    "wd_priority",
    "failover_when_quorum_exists",
    "failover_require_consensus",
    "allow_multiple_failover_requests_from_node",
    "min_spare_children",
    "max_spare_children",
    "process_management_mode",
    "process_management_strategy",
];
/// Sent, but may differ between members.
const MEMBER_SPECIFIC: [&str; 2] = ["wd_priority", "pgpool_node_id"];
/// Minimum time that a vote counts, in seconds.
const MIN_VOTE_LIFETIME: i64 = 15;

/// Settings of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Integers and booleans by parameter name.
    #[serde(flatten)]
    values: BTreeMap<String, Json>,
    #[serde(default)]
    health_check_params: Vec<HealthCheckParams>,
    backend_desc: Vec<BackendAddress>,
    wd_nodes: Vec<MemberAddress>,
}

/// Health check parameters of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct HealthCheckParams {
    health_check_timeout: i64,
    health_check_period: i64,
    health_check_max_retries: i64,
    health_check_retry_delay: i64,
    connect_timeout: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct BackendAddress {
    backend_hostname: String,
    backend_port: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MemberAddress {
    hostname: String,
    wd_port: i64,
    pgpool_port: i64,
}

impl Settings {
    pub fn configured(config: &Config) -> Settings {
        let mut values: BTreeMap<String, Json> = SENT_PARAMETERS
            .iter()
            .filter_map(|name| Some(((*name).to_owned(), parameter_value(config, name)?)))
            .collect();
        values.insert("pgpool_node_id".to_owned(), config.own_member.into());
        // pgpool-II requires it, and sends 0 itself in every mode.
        values.insert("replication_mode".to_owned(), 0.into());
        // The list is indexed by node number, which may have gaps.
        let servers = config.backends().last().map_or(0, |last| last.id + 1);
        Settings {
            values,
            health_check_params: (0..servers).map(|id| HealthCheckParams::configured(config, id)).collect(),
            backend_desc: (0..servers).map(|id| BackendAddress::configured(config, id)).collect(),
            wd_nodes: members(config)
                .into_iter()
                .map(|member| MemberAddress {
                    hostname: member.host,
                    wd_port: member.wd_port.into(),
                    pgpool_port: member.pgpool_port.into(),
                })
                .collect(),
        }
    }

    /// Describes the settings that differ, ignoring those that only one member has.
    pub fn differences(&self, theirs: &Settings) -> Vec<String> {
        let differ = |what: &str, their: &dyn std::fmt::Display, own: &dyn std::fmt::Display| {
            format!("{what} is {their} there and {own} here")
        };
        let mut found = Vec::new();
        for (name, own) in self.values.iter().filter(|(name, _)| !MEMBER_SPECIFIC.contains(&name.as_str())) {
            if let Some(own) = number(own)
                && let Some(their) = theirs.values.get(name).and_then(number)
                && own != their
            {
                found.push(differ(name, &their, &own));
            }
        }
        for (what, own, their) in [
            ("the number of nodes", self.backend_desc.len(), theirs.backend_desc.len()),
            ("the number of members", self.wd_nodes.len(), theirs.wd_nodes.len()),
        ] {
            if own != their {
                found.push(differ(what, &their, &own));
            }
        }
        for (id, (own, their)) in self.backend_desc.iter().zip(&theirs.backend_desc).enumerate() {
            if own != their {
                found.push(differ(&format!("node {id}"), &their.shown(), &own.shown()));
            }
        }
        found
    }

    /// How long a vote counts: until the slowest health check has found the same failure.
    pub fn vote_lifetime(&self) -> Duration {
        let slowest =
            self.health_check_params.iter().map(HealthCheckParams::detection_time).max().unwrap_or(0);
        Duration::from_secs(slowest.max(MIN_VOTE_LIFETIME).unsigned_abs())
    }
}

impl HealthCheckParams {
    fn configured(config: &Config, id: NodeId) -> HealthCheckParams {
        let seconds = |time| Unit::Seconds.from_duration(time);
        HealthCheckParams {
            health_check_timeout: seconds(config.health_check_timeout.get(id).unwrap_or_default()),
            health_check_period: seconds(config.health_check_period.get(id).unwrap_or_default()),
            health_check_max_retries: *config.health_check_max_retries.get(id),
            health_check_retry_delay: seconds(*config.health_check_retry_delay.get(id)),
            connect_timeout: Unit::Milliseconds
                .from_duration(config.connect_timeout.get(id).unwrap_or_default()),
        }
    }

    /// Seconds that the check needs to find that a node has failed.
    fn detection_time(&self) -> i64 {
        let pauses = self.health_check_max_retries.saturating_mul(self.health_check_retry_delay);
        self.health_check_period.saturating_add(pauses)
    }
}

impl BackendAddress {
    fn configured(config: &Config, id: NodeId) -> BackendAddress {
        let backend_hostname = config.backend_hostname.get(id).clone();
        BackendAddress { backend_hostname, backend_port: *config.backend_port.get(id) }
    }

    fn shown(&self) -> String {
        let host: String =
            self.backend_hostname.chars().filter(|letter| !letter.is_control()).take(80).collect();
        format!("{host}:{}", self.backend_port)
    }
}

/// Value of a parameter as a number: booleans are 0 or 1, enum values count from 1.
fn parameter_value(config: &Config, name: &str) -> Option<Json> {
    let param = table::find(name)?;
    Some(match ((param.field)(config).get(None), &param.spec.kind) {
        (Value::Bool(is_on), _) => i64::from(is_on).into(),
        (Value::Word(word), Kind::Words { words, .. }) => {
            (words.iter().position(|known| known.word == word)? + 1).into()
        }
        (value, kind) => kind.to_number(&value)?.into(),
    })
}

fn number(value: &Json) -> Option<i64> {
    value.as_i64().or_else(|| value.as_bool().map(i64::from))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::watchdog::payload::{from_json, to_json};
    use state::config::parse_text;

    /// Sent by pgpool-II 4.3.5.
    const REAL: &str = r#"{"num_init_children":2,"listen_backlog_multiplier":2,"child_life_time":300,
        "connection_life_time":0,"child_max_connections":0,"client_idle_limit":0,"max_pool":2,"replication_mode":0,
        "enable_pool_hba":0,"load_balance_mode":1,"allow_clear_text_frontend_auth":0,"replication_stop_on_mismatch":0,
        "failover_if_affected_tuples_mismatch":0,"replicate_select":0,"connection_cache":1,"health_check_timeout":20,
        "health_check_period":0,"health_check_max_retries":0,"health_check_retry_delay":1,"failover_on_backend_error":1,
        "recovery_timeout":90,"search_primary_node_timeout":1,"client_idle_limit_in_recovery":0,"insert_lock":1,
        "memory_cache_enabled":0,"use_watchdog":1,"clear_memqcache_on_escalation":1,"wd_priority":1,"pgpool_node_id":0,
        "failover_when_quorum_exists":1,"failover_require_consensus":1,"allow_multiple_failover_requests_from_node":0,
        "health_check_params": [{"health_check_timeout":20,"health_check_period":0,"health_check_max_retries":0,
        "health_check_retry_delay":1,"connect_timeout":10000}],
        "backend_desc": [{"backend_hostname":"localhost","backend_port":15432}],
        "wd_nodes": [{"hostname":"localhost","wd_port":13000,"pgpool_port":11000},
        {"hostname":"localhost","wd_port":13001,"pgpool_port":11001}]}"#;
    const SAME: &str = "num_init_children = 2\nmax_pool = 2\nsearch_primary_node_timeout = 1\nuse_watchdog = on\n\
        backend_hostname0 = 'localhost'\nbackend_port0 = 15432\nhostname0 = 'localhost'\nwd_port0 = 13000\n\
        hostname1 = 'localhost'\nwd_port1 = 13001\n";

    fn settings(text: &str) -> Settings {
        let read = |path: &Path| {
            if path.ends_with("pgpool_node_id") {
                Ok("1\n".to_owned())
            } else {
                Err(std::io::ErrorKind::NotFound.into())
            }
        };
        Settings::configured(&parse_text(text, Path::new("/etc/x/p.conf"), &read).unwrap().config)
    }

    #[test]
    fn members_with_equal_configuration_do_not_differ() {
        let real = from_json::<Settings>(REAL.as_bytes()).unwrap();
        let own = settings(SAME);
        assert_eq!(own.differences(&real), Vec::<String>::new());
        assert_eq!(real.differences(&own), Vec::<String>::new());
        assert_eq!(from_json::<Settings>(&to_json(&own)), Some(own.clone()));
        // pgpool-II ignores settings that lack one of its own.
        let lacking: Vec<&String> =
            real.values.keys().filter(|name| !own.values.contains_key(*name)).collect();
        assert_eq!(lacking, Vec::<&String>::new());
        assert_eq!(own.values.len(), SENT_PARAMETERS.len() + 2);
    }

    #[test]
    fn differences_are_described() {
        let other = settings(&format!(
            "{SAME}max_pool = 5\nload_balance_mode = off\nwd_priority = 7\nprocess_management_strategy = lazy\n\
             backend_port0 = 5555\nbackend_hostname2 = 'c'\nbackend_port2 = 5432\nhostname2 = 'c'\nwd_port2 = 9000\n",
        ));
        let found = settings(SAME).differences(&other);
        let expected = [
            "load_balance_mode is 0 there and 1 here",
            "max_pool is 5 there and 2 here",
            "process_management_strategy is 3 there and 2 here",
            "the number of nodes is 3 there and 1 here",
            "the number of members is 3 there and 2 here",
            "node 0 is localhost:5555 there and localhost:15432 here",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn vote_lasts_as_long_as_the_slowest_health_check() {
        let seconds = |text: &str| settings(&format!("{SAME}{text}")).vote_lifetime().as_secs();
        assert_eq!(seconds(""), 15);
        let slow = "health_check_period = 10\nhealth_check_period0 = 20\nhealth_check_max_retries = 3\n\
            health_check_retry_delay = 7";
        assert_eq!(seconds(slow), 41);
    }
}
