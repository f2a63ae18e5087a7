//! What the parameters mean for the member channel.

use super::{ClusteringMode, Config, ReadAfterWrite, WdLeaderElection};
use crate::shm::AddressHashes;
use base::net::ServerAddress;
use base::sys::host;
use base::types::NodeId;

impl ReadAfterWrite {
    /// True if a standby needs only the commits that have written the tables of a read.
    pub fn follows_tables(self) -> bool {
        matches!(self, ReadAfterWrite::Global | ReadAfterWrite::Members)
    }

    /// True if a read must see commits of other sessions.
    pub fn sees_other_sessions(self) -> bool {
        !matches!(self, ReadAfterWrite::Off | ReadAfterWrite::Session)
    }

    /// True if a read must see commits through other instances.
    pub fn sees_other_instances(self) -> bool {
        matches!(self, ReadAfterWrite::Members | ReadAfterWrite::Strict)
    }
}

impl Config {
    /// True if this member reports all its writes, and asks for those of the others.
    pub fn shares_writes(&self) -> bool {
        self.demands_member_writes() || (self.follows_instances && self.has_channel())
    }

    /// True if the file sets `read_after_write = members`. Unlike the default, that puts correct reads before availability: reads
    /// wait while there is no primary, and a member writes only while the others know it.
    pub fn demands_member_writes(&self) -> bool {
        let of_rows = self.database_read_after_write.own_values().map(|(_, mode)| *mode);
        self.has_channel()
            && self.backend_clustering_mode == ClusteringMode::StreamingReplication
            && of_rows.chain([self.read_after_write]).any(|mode| mode == ReadAfterWrite::Members)
    }

    /// True if the parameters ask for a member channel.
    pub fn has_channel(&self) -> bool {
        self.use_watchdog && self.members_need_tls() && self.channel_port(self.own_member) != 0
    }

    /// Returns the port of a member's channel; 0 means none. A file of pgpool-II may use the default port for the watchdog.
    pub fn channel_port(&self, member: usize) -> u32 {
        let port = *self.wd_channel_port.get(member);
        let is_taken = self.wd_port.own_values().any(|(_, wd_port)| *wd_port == port);
        if is_taken { 0 } else { u32::try_from(port).unwrap_or(0) }
    }

    /// True if the protocol of the watchdog gives all members the node states of the leader.
    pub fn watchdog_copies_nodes(&self) -> bool {
        self.wd_leader_election == WdLeaderElection::Members && !self.has_external_manager()
    }

    /// Returns the hashes by which other members recognize the nodes of this one. With discovery there are none, because
    /// the names of the nodes are their addresses.
    pub fn address_hashes(&self) -> AddressHashes {
        if self.has_external_manager() { AddressHashes::new() } else { self.server_hashes() }
    }

    /// Returns a hash of the address of each node, which identifies its server on all members.
    pub fn server_hashes(&self) -> AddressHashes {
        let hash = |ServerAddress { host: name, port }| {
            // If members run on the hosts of the servers, a local address means another server to each of them.
            let is_local = name.is_empty()
                || name.starts_with(['/', '@'])
                || name == "localhost"
                || name.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback());
            let place = if is_local { host::name() } else { String::new() };
            // FNV-1a, because all versions of the program must compute the same value.
            format!("{place} {name} {port}").bytes().fold(0xcbf2_9ce4_8422_2325_u64, |sum, byte| {
                (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
            })
        };
        self.node_addresses().into_iter().map(|(id, address)| (id, hash(address))).collect()
    }

    /// Returns the nodes with the names by which members refer to them: the address with discovery, and otherwise the number.
    /// The receiver of a number translates it with the sender's [`Config::address_hashes`].
    pub fn shared_node_names(&self) -> Vec<(NodeId, String)> {
        let named = self.backends().into_iter().map(|node| {
            if self.has_external_manager() {
                (node.id, format!("{}:{}", node.hostname, node.port))
            } else {
                (node.id, node.id.to_string())
            }
        });
        named.collect()
    }

    /// Returns the name that a node has on all members.
    pub fn shared_node_name(&self, node: NodeId) -> Option<String> {
        self.shared_node_names().into_iter().find(|(id, _)| *id == node).map(|(_, name)| name)
    }

    /// Returns the node that another member has named.
    pub fn node_with_shared_name(&self, name: &str) -> Option<NodeId> {
        self.shared_node_names().into_iter().find(|(_, known)| known == name).map(|(id, _)| id)
    }
}
