//! Members of an Aurora cluster, as its status function reports them.

use super::address::split_port;
use super::{Leader, Member, Topology};
use auth::pgclient::client::Row;

/// Stands for the name of the instance in the pattern of host names.
const INSTANCE: char = '?';

/// Lists the instances and whether each is the writer. Deleted instances stay in the list for some time.
pub const STATUS_SQL: &str = "SELECT server_id, session_id = 'MASTER_SESSION_ID' FROM pg_catalog.aurora_replica_status() \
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
pub fn topology(rows: &[Row], pattern: &str) -> Topology {
    let mut topology = Topology { members: Vec::new(), leader: Leader::None };
    for row in rows {
        let [Some(name), is_writer] = row.as_slice() else { continue };
        let address = pattern.replace(INSTANCE, name);
        let (host, port) = split_port(&address, 5432);
        topology.members.push(Member { name: name.clone(), ..Member::at(host, port) });
        if is_writer.as_deref() == Some("t") {
            topology.leader = Leader::Member(name.clone());
        }
    }
    topology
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

    #[test]
    fn writer_and_readers_are_read() {
        let row = |name: &str, writer: &str| vec![Some(name.to_owned()), Some(writer.to_owned())];
        let found = topology(&[row("one", "f"), row("two", "t"), vec![None]], "?.example.com");
        assert_eq!(found.leader, Leader::Member("two".to_owned()));
        let hosts: Vec<_> = found.members.iter().map(|member| (&*member.name, &*member.host)).collect();
        assert_eq!(hosts, [("one", "one.example.com"), ("two", "two.example.com")]);
    }
}
