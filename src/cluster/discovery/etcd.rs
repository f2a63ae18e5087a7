//! Patroni's keys in etcd, read through etcd's JSON gateway: keys and values are in base64, numbers are strings.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use serde_json::{Value, json};

use super::address::split_port;
use super::patroni::{self, FailsafeMembers};
use super::{Leader, Member, Topology};

/// Remaining lifetime of the leader lock from which on its holder gets no more writes. The next answer may come a second
/// later, and the workers need a moment.
const MIN_LOCK_TTL: Duration = Duration::from_secs(5);

/// Answer to a range request.
#[derive(Debug, Deserialize)]
pub struct RangeAnswer {
    #[serde(default)]
    kvs: Vec<KeyValue>,
}

impl RangeAnswer {
    /// True if no key has the prefix. Patroni keeps some keys even while all members are stopped.
    pub fn is_empty(&self) -> bool {
        self.kvs.is_empty()
    }
}

#[derive(Debug, Deserialize)]
struct KeyValue {
    key: String,
    #[serde(default)]
    value: String,
    #[serde(default)]
    lease: String,
}

/// Answer to a query of a lease.
#[derive(Debug, Deserialize)]
pub struct LeaseAnswer {
    #[serde(rename = "TTL", default)]
    ttl: String,
}

impl LeaseAnswer {
    /// Returns the remaining lifetime; zero if the lease has expired.
    pub fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl.parse().unwrap_or(0))
    }
}

/// Returns the body of a request for all keys that start with `prefix`.
pub fn range_request(prefix: &str) -> Value {
    let mut end = prefix.as_bytes().to_vec();
    // The first key after all that start with the prefix.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    json!({ "key": BASE64.encode(prefix), "range_end": BASE64.encode(end) })
}

/// Returns the prefix of a cluster's keys. `path`: namespace and scope, such as `service/demo`.
pub fn key_prefix(path: &str) -> String {
    format!("/{path}/")
}

/// Keys of a Patroni cluster.
#[derive(Debug, Default)]
pub struct ClusterKeys {
    members: Vec<Member>,
    /// Name of the leader, and the lease of its lock.
    leader: Option<(String, String)>,
    is_paused: bool,
    failsafe: FailsafeMembers,
}

impl ClusterKeys {
    /// Reads the keys that start with `prefix`. Keys that cannot be read are skipped.
    pub fn read(answer: &RangeAnswer, prefix: &str) -> ClusterKeys {
        let text = |base64: &str| BASE64.decode(base64).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let mut keys = ClusterKeys::default();
        for row in &answer.kvs {
            let Some(key) = text(&row.key) else { continue };
            let Some(value) = text(&row.value) else { continue };
            match key.strip_prefix(prefix) {
                Some("leader") => keys.leader = Some((value, row.lease.clone())),
                Some("config") => {
                    let config = serde_json::from_str::<Value>(&value).unwrap_or_default();
                    keys.is_paused = patroni::is_on(&config["pause"]);
                }
                Some("failsafe") => keys.failsafe = serde_json::from_str(&value).unwrap_or_default(),
                Some(key) => keys
                    .members
                    .extend(key.strip_prefix("members/").and_then(|name| read_member(name, &value))),
                None => {}
            }
        }
        keys
    }

    /// Returns the lease of the leader lock.
    pub fn leader_lease(&self) -> Option<&str> {
        self.leader.as_ref().map(|(_, lease)| lease.as_str())
    }

    /// Returns name and base URL of the members that may lead in `failsafe_mode`.
    pub fn failsafe_candidates(&self) -> impl Iterator<Item = (&str, &str)> {
        self.failsafe.candidates(self.leader.as_ref().map(|(name, _)| name.as_str()))
    }

    /// Returns members and leader. `lock_ttl`: remaining lifetime of the leader lock.
    pub fn topology(&self, lock_ttl: Duration) -> Topology {
        let leader = match &self.leader {
            _ if self.is_paused => Leader::Unmanaged,
            Some((name, _)) if lock_ttl >= MIN_LOCK_TTL => Leader::Member(name.clone()),
            _ => Leader::None,
        };
        Topology { members: self.members.clone(), leader }
    }
}

fn read_member(name: &str, value: &str) -> Option<Member> {
    let fields: Value = serde_json::from_str(value).ok()?;
    // postgres://host:port/database
    let (_, rest) = fields["conn_url"].as_str()?.split_once("://")?;
    let authority = rest.split('/').next()?;
    let address = authority.rsplit('@').next()?;
    let (host, port) = split_port(address, 5432);
    Some(patroni::member(name, host, port, &fields))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(rows: &[(&str, &str)]) -> RangeAnswer {
        let row = |(key, value): &(&str, &str)| json!({"key": BASE64.encode(key), "value": BASE64.encode(value), "lease": "77"});
        let rows: Vec<Value> = rows.iter().map(row).collect();
        serde_json::from_value(json!({ "kvs": rows, "count": "3" })).unwrap()
    }

    const NODE0: &str =
        r#"{"conn_url":"postgres://h0:5432/postgres","state":"running","role":"primary","timeline":1}"#;
    const NODE1: &str = r#"{"conn_url":"postgres://[fd00::1]:5433/postgres","state":"running","role":"replica",
        "replication_state":"streaming","tags":{"noloadbalance":true}}"#;

    #[test]
    fn members_and_leader_are_read() {
        let rows = [
            ("/service/demo/leader", "node0"),
            ("/service/demo/members/node0", NODE0),
            ("/service/demo/members/node1", NODE1),
            ("/service/demo/members/node2", r#"{"conn_url":"postgres://h2/x","state":"creating replica"}"#),
            ("/service/demo/members/node3", "{"),
            ("/service/demo/status", "{}"),
        ];
        let read = |ttl| {
            let keys = ClusterKeys::read(&answer(&rows), "/service/demo/");
            assert_eq!(keys.leader_lease(), Some("77"));
            keys.topology(Duration::from_secs(ttl))
        };
        let Topology { members, leader } = read(20);
        assert_eq!(leader, Leader::Member("node0".to_owned()));
        let seen: Vec<_> =
            members.iter().map(|one| (&*one.host, one.port, one.takes_reads, one.is_ready)).collect();
        assert_eq!(
            seen,
            [("h0", 5432, true, true), ("fd00::1", 5433, false, true), ("h2", 5432, true, false)]
        );
        assert_eq!(read(4).leader, Leader::None, "the lock is about to expire");
    }

    #[test]
    fn standby_of_patroni_3_0_2_is_ready() {
        let value = r#"{"conn_url":"postgres://h1:5432/postgres","api_url":"http://h1:8008/patroni","state":"running",
            "role":"replica","version":"3.0.2","xlog_location":67108960,"timeline":1}"#;
        assert!(read_member("node1", value).unwrap().is_ready);
    }

    #[test]
    fn roles_are_free_in_a_pause() {
        for (value, leader) in [
            ("true", Leader::Unmanaged),
            ("1", Leader::Unmanaged),
            (r#""Yes""#, Leader::Unmanaged),
            (r#""off""#, Leader::None),
        ] {
            let config = format!(r#"{{"pause": {value}}}"#);
            let keys = ClusterKeys::read(
                &answer(&[("/a/b/config", &config), ("/a/b/members/node0", NODE0)]),
                "/a/b/",
            );
            assert_eq!(keys.topology(Duration::ZERO).leader, leader, "{value}");
        }
    }

    #[test]
    fn requests_cover_exactly_one_cluster() {
        let request = range_request(&key_prefix("service/demo"));
        let text = |name: &str| BASE64.decode(request[name].as_str().unwrap()).unwrap();
        assert_eq!(
            (text("key"), text("range_end")),
            (b"/service/demo/".to_vec(), b"/service/demo0".to_vec())
        );
    }
}
