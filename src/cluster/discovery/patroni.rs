//! Answers of Patroni's REST API.
//!
//! Patroni passes on what its members and operators have stored, so any field may be missing or have another type. On
//! Kubernetes, for example, a pending pod is a member with `"api_url": null` and no host. Each field is therefore read by
//! itself, and a bad one never costs the rest of the answer.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

use super::{Leader, LockTiming, Member, Topology};

/// States in which a new replica can be used. All other states mean that it is starting or being created. Patroni before
/// 3.0.4 knows only the first.
const READY_STATES: [&str; 3] = ["running", "streaming", "in archive recovery"];

/// Roles of the member that holds the leader lock; the last one is that of old versions.
const LEADER_ROLES: [&str; 3] = ["leader", "standby_leader", "master"];

/// Answer to `GET /cluster`.
#[derive(Debug, Deserialize)]
pub struct Cluster {
    members: Vec<Value>,
    /// Maintenance mode: a failed primary is not replaced, and Patroni may be stopped.
    #[serde(default)]
    pause: Value,
}

impl Cluster {
    /// Returns the members that have an address, and the leader.
    pub fn topology(&self) -> Topology {
        let leader = match self.lock_holder() {
            _ if is_on(&self.pause) => Leader::Unmanaged,
            Some(name) => Leader::Member(name.to_owned()),
            None => Leader::None,
        };
        Topology { members: self.members.iter().filter_map(listed_member).collect(), leader }
    }

    /// Returns the base URLs of the members' REST APIs, that of the leader first.
    pub fn api_urls(&self) -> Vec<String> {
        let (leaders, others): (Vec<_>, Vec<_>) = self.members.iter().partition(|member| is_leader(member));
        let urls = leaders.into_iter().chain(others).filter_map(|member| base_url(&member["api_url"]));
        urls.map(str::to_owned).collect()
    }

    /// True if this URL belongs to the leader.
    pub fn is_of_leader(&self, url: &str) -> bool {
        self.members.iter().any(|member| is_leader(member) && base_url(&member["api_url"]) == Some(url))
    }

    /// Returns the name of the member that holds the leader lock.
    pub fn lock_holder(&self) -> Option<&str> {
        self.members.iter().find(|member| is_leader(member))?["name"].as_str()
    }
}

fn is_leader(member: &Value) -> bool {
    member["role"].as_str().is_some_and(|role| LEADER_ROLES.contains(&role))
}

fn base_url(api_url: &Value) -> Option<&str> {
    api_url.as_str()?.strip_suffix("/patroni")
}

fn listed_member(fields: &Value) -> Option<Member> {
    let port = match &fields["port"] {
        // `postgresql.connect_address` has no port.
        Value::Null => 5432,
        port => port.as_u64()?.try_into().ok()?,
    };
    Some(member(fields["name"].as_str()?, fields["host"].as_str()?, port, fields))
}

/// Returns a member with the state and the tags in `fields`, which the REST API and etcd have in common.
pub(super) fn member(name: &str, host: &str, port: u16, fields: &Value) -> Member {
    Member {
        name: name.to_owned(),
        host: host.to_owned(),
        port,
        takes_reads: !is_truthy(&fields["tags"]["noloadbalance"]),
        is_ready: fields["state"].as_str().is_some_and(|state| READY_STATES.contains(&state)),
    }
}

/// True if a tag is set. Patroni applies Python's `bool()` to it (`Tags.noloadbalance`), so even the text "false" sets it.
fn is_truthy(tag: &Value) -> bool {
    match tag {
        Value::Null => false,
        Value::Bool(is_set) => *is_set,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

/// True if a setting such as `pause` is on, by the rule of Patroni's `parse_bool`.
pub(super) fn is_on(setting: &Value) -> bool {
    ["on", "true", "yes", "1"].contains(&text(setting).to_lowercase().as_str())
}

/// Returns a value without quotes. Patroni accepts numbers and booleans as strings, too.
fn text(setting: &Value) -> String {
    setting.as_str().map_or_else(|| setting.to_string(), str::to_owned)
}

/// Answer to `GET /config`. Missing settings have their defaults.
#[derive(Debug, Deserialize)]
pub struct Settings(Value);

impl Settings {
    /// Returns the timing of the leader lock.
    pub fn lock_timing(&self) -> LockTiming {
        let default = LockTiming::default();
        LockTiming {
            ttl: self.seconds("ttl").unwrap_or(default.ttl),
            renewal_interval: self.seconds("loop_wait").unwrap_or(default.renewal_interval),
        }
    }

    fn seconds(&self, name: &str) -> Option<Duration> {
        Duration::try_from_secs_f64(text(&self.0[name]).parse().ok()?).ok()
    }
}

/// Answer to `GET /failsafe`, and the value of the key `failsafe`: the REST API of each member, by name.
///
/// With `failsafe_mode`, a leader that has lost etcd stays the primary as long as all these members answer it, and none of
/// them is promoted. Its lock and its own key expire meanwhile, so only this list still leads to it.
#[derive(Debug, Default, Deserialize)]
pub struct FailsafeMembers(BTreeMap<String, Value>);

impl FailsafeMembers {
    /// Returns name and base URL of the members that may lead in this way. While the lock exists, only its holder can.
    pub fn candidates(&self, lock_holder: Option<&str>) -> impl Iterator<Item = (&str, &str)> {
        let members = self.0.iter().filter_map(|(name, api_url)| Some((name.as_str(), base_url(api_url)?)));
        members.filter(move |(name, _)| lock_holder.is_none_or(|holder| holder == *name))
    }
}

/// Successful answer to `GET /primary`.
#[derive(Debug, Deserialize)]
pub struct PrimaryStatus {
    /// All members have agreed that this one stays the leader. Without that, the success means only that the agent has not
    /// given up yet, although its lock may be about to expire.
    #[serde(default)]
    pub failsafe_mode_is_active: bool,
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
    fn unusable_member_does_not_hide_the_others() {
        let pending =
            r#"{"name":"node3","role":"replica","state":"","api_url":null,"lsn":"unknown","lag":"unknown"}"#;
        for odd in [pending, r#"{"name":"node3","host":"h3","port":70000,"tags":null}"#, "null"] {
            let cluster: Cluster =
                serde_json::from_str(&ANSWER.replacen('[', &format!("[{odd},"), 1)).unwrap();
            let complete: Cluster = serde_json::from_str(ANSWER).unwrap();
            assert_eq!((cluster.topology(), cluster.api_urls()), (complete.topology(), complete.api_urls()));
        }
    }

    #[test]
    fn any_true_value_sets_a_tag() {
        let takes_reads = |value: &str| {
            let cluster: Cluster = serde_json::from_str(&ANSWER.replace("true", value)).unwrap();
            cluster.topology().members[1].takes_reads
        };
        assert_eq!(["1", "0.5", r#""yes""#, r#""false""#, "[0]"].map(takes_reads), [false; 5]);
        assert_eq!(["false", "0", r#""""#, "null", "{}"].map(takes_reads), [true; 5]);
    }

    #[test]
    fn only_the_holder_of_a_lock_may_lead_in_failsafe_mode() {
        let text = r#"{"a": "http://a:8008/patroni", "b": "http://b:8008/patroni", "pending": null}"#;
        let members: FailsafeMembers = serde_json::from_str(text).unwrap();
        let candidates = |holder| members.candidates(holder).collect::<Vec<_>>();
        assert_eq!(candidates(None), [("a", "http://a:8008"), ("b", "http://b:8008")]);
        assert_eq!(candidates(Some("b")), [("b", "http://b:8008")]);
    }

    #[test]
    fn lock_timing_has_defaults() {
        let timing = |text| serde_json::from_str::<Settings>(text).unwrap().lock_timing();
        assert_eq!(timing("{}"), LockTiming::default());
        assert_eq!(timing(r#"{"ttl":20,"loop_wait":2}"#).ttl, Duration::from_secs(20));
        assert_eq!(timing(r#"{"ttl":"20"}"#).ttl, Duration::from_secs(20));
        assert_eq!(timing(r#"{"ttl":-1}"#), LockTiming::default());
    }
}
