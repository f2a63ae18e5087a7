//! Members of an Aurora cluster, as its status function reports them.

use super::address::split_port;
use super::{Leader, Member, Topology};
use auth::pgclient::client::Row;

/// Stands for the name of the instance in the pattern of host names.
const INSTANCE: char = '?';

/// Lists the instances, whether each is the writer, and the time of its row in microseconds. Deleted instances stay in the
/// list for some time.
pub const STATUS_SQL: &str = "SELECT server_id, session_id = 'MASTER_SESSION_ID', \
    (pg_catalog.date_part('epoch', last_update_timestamp) * 1000000)::pg_catalog.int8 \
    FROM pg_catalog.aurora_replica_status() \
    WHERE session_id = 'MASTER_SESSION_ID' OR last_update_timestamp IS NULL \
    OR last_update_timestamp > pg_catalog.now() - interval '5 minutes'";

/// Returns the pattern of the instances' addresses, in which `?` stands for the name of the instance. A cluster endpoint
/// has the same domain, with the prefix `cluster-` or `cluster-ro-`.
pub fn address_pattern(addresses: &[String]) -> Option<String> {
    let of_cluster = |address: &String| {
        let (_, domain) = address.split_once('.')?;
        let domain = domain.strip_prefix("cluster-")?;
        Some(format!("{INSTANCE}.{}", domain.strip_prefix("ro-").unwrap_or(domain)))
    };
    let explicit = addresses.iter().find(|address| address.contains(INSTANCE)).cloned();
    explicit.or_else(|| addresses.iter().find_map(of_cluster))
}

/// Returns the addresses that can be connected to.
pub fn endpoints(addresses: &[String]) -> impl Iterator<Item = (&str, u16)> {
    addresses.iter().filter(|address| !address.contains(INSTANCE)).map(|address| split_port(address, 5432))
}

/// Interprets the rows of `STATUS_SQL`.
///
/// After a failover, the row of the former writer may stay for a while. Like the AWS Advanced JDBC Wrapper, we take the
/// writer whose row is the newest, and ignore the other one.
pub fn topology(rows: &[Row], pattern: &str) -> Topology {
    let instances: Vec<Instance<'_>> = rows.iter().filter_map(Instance::read).collect();
    let writers = instances.iter().filter(|instance| instance.is_writer);
    let writer = writers.max_by_key(|instance| instance.updated_at);
    let mut members = Vec::new();
    for instance in &instances {
        if !instance.is_writer || writer == Some(instance) {
            let address = pattern.replace(INSTANCE, instance.name);
            let (host, port) = split_port(&address, 5432);
            members.push(Member { name: instance.name.to_owned(), ..Member::at(host, port) });
        }
    }
    Topology { members, leader: writer.map_or(Leader::None, |writer| Leader::Member(writer.name.to_owned())) }
}

/// A row of `STATUS_SQL`.
#[derive(PartialEq)]
struct Instance<'a> {
    name: &'a str,
    is_writer: bool,
    updated_at: Option<i64>,
}

impl Instance<'_> {
    fn read(row: &Row) -> Option<Instance<'_>> {
        let [Some(name), is_writer, updated_at] = row.as_slice() else { return None };
        Some(Instance {
            name,
            is_writer: is_writer.as_deref() == Some("t"),
            updated_at: updated_at.as_ref().and_then(|micros| micros.parse().ok()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_addresses_follow_from_the_cluster_endpoint() {
        let pattern = |addresses: &[&str]| {
            address_pattern(&addresses.iter().map(|address| (*address).to_owned()).collect::<Vec<_>>())
        };
        let instances = Some("?.abc1.eu-west-1.rds.amazonaws.com:5433".to_owned());
        for kind in ["cluster", "cluster-ro"] {
            assert_eq!(pattern(&[&format!("shop.{kind}-abc1.eu-west-1.rds.amazonaws.com:5433")]), instances);
        }
        assert_eq!(pattern(&["db.example.com", "?.db.example.com"]), Some("?.db.example.com".to_owned()));
        assert_eq!(pattern(&["db.example.com"]), None);
    }

    fn row(name: &str, is_writer: &str, updated_at: Option<&str>) -> Row {
        [Some(name), Some(is_writer), updated_at].map(|value| value.map(str::to_owned)).to_vec()
    }

    #[test]
    fn newest_of_several_writers_counts() {
        let mut rows = [row("new", "t", Some("10")), row("old", "t", Some("9")), row("undated", "t", None)];
        for _ in 0..rows.len() {
            rows.rotate_left(1);
            let found = topology(&rows, "?");
            assert_eq!((found.leader, found.members.len()), (Leader::Member("new".to_owned()), 1));
        }
    }

    #[test]
    fn writer_and_readers_are_read() {
        let found =
            topology(&[row("one", "f", Some("1")), row("two", "t", None), vec![None]], "?.example.com");
        assert_eq!(found.leader, Leader::Member("two".to_owned()));
        let hosts: Vec<_> = found.members.iter().map(|member| (&*member.name, &*member.host)).collect();
        assert_eq!(hosts, [("one", "one.example.com"), ("two", "two.example.com")]);
    }
}
