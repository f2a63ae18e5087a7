//! Node discovery: which servers a cluster has, and which of them may get writes, as reported by an external source.
//!
//! Interprets answers without I/O; `daemon::discovery` sends the requests and applies the results.

pub mod address;
pub mod aurora;
pub mod etcd;
mod lock;
mod node_table;
pub mod patroni;

pub use lock::{LockTiming, LockWatch};
pub use node_table::NodeTable;

use base::net::join_port;

/// Maximum length of a host name in DNS.
const MAX_HOST_LENGTH: usize = 253;

/// Maximum length of `application_name` in PostgreSQL, which is the name of the member.
const MAX_NAME_LENGTH: usize = 63;

/// A server of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Unique name.
    pub name: String,
    pub host: String,
    pub port: u16,
    /// False if the source excludes the server from load balancing.
    pub takes_reads: bool,
    /// True if the server can be used. A new member may still be copying its data.
    pub is_ready: bool,
}

impl Member {
    /// Returns a member that can be used, named by its address.
    pub fn at(host: &str, port: u16) -> Member {
        Member { name: join_port(host, port), host: host.to_owned(), port, takes_reads: true, is_ready: true }
    }

    /// True if name and address can be used. They come from outside; a host that starts with a slash would be the
    /// directory of a Unix socket.
    fn is_valid(&self) -> bool {
        let is_host = |c: char| c.is_ascii_alphanumeric() || "-_.:%".contains(c);
        let is_name = |c: char| c.is_ascii_graphic() && !"'\"\\".contains(c);
        let fits = |text: &str, length: usize| !text.is_empty() && text.len() <= length;
        self.port != 0
            && fits(&self.host, MAX_HOST_LENGTH)
            && self.host.chars().all(is_host)
            && fits(&self.name, MAX_NAME_LENGTH)
            && self.name.chars().all(is_name)
    }
}

/// The member that may get writes, according to the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Leader {
    /// The source knows no roles, or leaves them alone at the moment: the servers are queried for them.
    Unmanaged,
    /// No member holds the leader lock.
    None,
    /// The member with this name.
    Member(String),
}

/// Answer of a source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    pub members: Vec<Member>,
    pub leader: Leader,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_with_unusable_addresses_are_invalid() {
        assert!(Member::at("db1.example.com", 5432).is_valid());
        assert_eq!(Member::at("fd00::1", 5432).name, "[fd00::1]:5432");
        assert!(Member::at("fd00::1", 5432).is_valid());
        for (host, port) in [("", 5432), ("/tmp", 5432), ("db1", 0), ("a b", 1), ("a'", 1)] {
            assert!(!Member::at(host, port).is_valid(), "{host}");
        }
        assert!(!Member { name: "x".repeat(64), ..Member::at("db1", 5432) }.is_valid());
    }
}
