//! Answers of Patroni's REST API.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Map, Value};

use super::{Leader, LockTiming, Member, Topology};

/// States in which a new replica can be used. All other states mean that it is starting or being created.
const READY_STATES: [&str; 3] = ["running", "streaming", "in archive recovery"];

/// Roles of the member that holds the leader lock; the last one is that of old versions.
const LEADER_ROLES: [&str; 3] = ["leader", "standby_leader", "master"];

/// Answer to `GET /cluster`.
#[derive(Debug, Deserialize)]
pub struct Cluster {
    members: Vec<ClusterMember>,
    /// Maintenance mode: a failed primary is not replaced, and Patroni may be stopped.
    #[serde(default)]
    pause: bool,
}

#[derive(Debug, Deserialize)]
struct ClusterMember {
    name: String,
    role: String,
    state: String,
    #[serde(default)]
    api_url: String,
    #[serde(default)]
    host: String,
    #[serde(default)]
    port: u16,
    #[serde(default)]
    tags: Map<String, Value>,
}

impl Cluster {
    /// Returns the members and the leader.
    pub fn topology(&self) -> Topology {
        let member = |member: &ClusterMember| Member {
            name: member.name.clone(),
            host: member.host.clone(),
            port: member.port,
            takes_reads: !is_on(&member.tags, "noloadbalance"),
            is_ready: READY_STATES.contains(&member.state.as_str()),
        };
        let leader = match self.find_leader() {
            _ if self.pause => Leader::Unmanaged,
            Some(leader) => Leader::Member(leader.name.clone()),
            None => Leader::None,
        };
        Topology { members: self.members.iter().map(member).collect(), leader }
    }

    /// Returns the base URLs of the members' REST APIs, that of the leader first.
    pub fn api_urls(&self) -> Vec<String> {
        let is_leader = |member: &&ClusterMember| LEADER_ROLES.contains(&member.role.as_str());
        let (leaders, others): (Vec<_>, Vec<_>) = self.members.iter().partition(is_leader);
        let base = |member: &ClusterMember| member.api_url.strip_suffix("/patroni").map(str::to_owned);
        leaders.into_iter().chain(others).filter_map(base).collect()
    }

    /// True if this URL belongs to the leader.
    pub fn is_of_leader(&self, url: &str) -> bool {
        self.find_leader().is_some_and(|leader| leader.api_url.strip_suffix("/patroni") == Some(url))
    }

    fn find_leader(&self) -> Option<&ClusterMember> {
        self.members.iter().find(|member| LEADER_ROLES.contains(&member.role.as_str()))
    }
}

/// True if a tag is set. YAML and JSON have several ways to write that.
pub(super) fn is_on(tags: &Map<String, Value>, name: &str) -> bool {
    match tags.get(name) {
        Some(Value::Bool(on)) => *on,
        Some(Value::String(text)) => text.eq_ignore_ascii_case("true") || text.eq_ignore_ascii_case("on"),
        _ => false,
    }
}

/// Answer to `GET /config`. Missing settings have their defaults.
#[derive(Debug, Deserialize)]
pub struct Settings {
    ttl: Option<f64>,
    loop_wait: Option<f64>,
}

impl Settings {
    /// Returns the timing of the leader lock.
    pub fn lock_timing(&self) -> LockTiming {
        let seconds = |value: Option<f64>, default: Duration| {
            value.and_then(|value| Duration::try_from_secs_f64(value).ok()).unwrap_or(default)
        };
        let default = LockTiming::default();
        LockTiming {
            ttl: seconds(self.ttl, default.ttl),
            renewal_interval: seconds(self.loop_wait, default.renewal_interval),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Answers of Patroni 4.1.
    const ANSWER: &str = r#"{"members": [
        {"name":"node0","role":"leader","state":"running","api_url":"http://h0:8008/patroni","host":"h0","port":5432,"timeline":1},
        {"name":"node1","role":"replica","state":"streaming","api_url":"http://h1:8008/patroni","host":"h1","port":5432,
         "timeline":1,"lag":0,"tags":{"noloadbalance":true,"zone":"b"}},
        {"name":"node2","role":"replica","state":"creating replica","api_url":"http://h2:8008/patroni","host":"h2","port":5432,
         "lag":"unknown"}], "scope":"demo"}"#;

    #[test]
    fn members_and_leader_are_read() {
        let cluster: Cluster = serde_json::from_str(ANSWER).unwrap();
        let Topology { members, leader } = cluster.topology();
        assert_eq!(leader, Leader::Member("node0".to_owned()));
        let seen: Vec<_> = members.iter().map(|one| (&*one.host, one.takes_reads, one.is_ready)).collect();
        assert_eq!(seen, [("h0", true, true), ("h1", false, true), ("h2", true, false)]);
        assert_eq!(cluster.api_urls(), ["http://h0:8008", "http://h1:8008", "http://h2:8008"]);
        assert!(cluster.is_of_leader("http://h0:8008") && !cluster.is_of_leader("http://h1:8008"));
    }

    #[test]
    fn nobody_leads_between_two_leaders_and_roles_are_free_in_a_pause() {
        let without = ANSWER.replace("\"leader\"", "\"replica\"");
        let cluster: Cluster = serde_json::from_str(&without).unwrap();
        assert_eq!(cluster.topology().leader, Leader::None);
        let paused = ANSWER.replace("\"scope\"", "\"pause\":true, \"scope\"");
        let cluster: Cluster = serde_json::from_str(&paused).unwrap();
        assert_eq!(cluster.topology().leader, Leader::Unmanaged);
    }

    #[test]
    fn lock_timing_has_defaults() {
        let timing = |text| serde_json::from_str::<Settings>(text).unwrap().lock_timing();
        assert_eq!(timing("{}"), LockTiming::default());
        assert_eq!(timing(r#"{"ttl":20,"loop_wait":2}"#).ttl, Duration::from_secs(20));
        assert_eq!(timing(r#"{"ttl":-1}"#), LockTiming::default());
    }
}
