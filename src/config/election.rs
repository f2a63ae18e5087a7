//! What the parameters mean for instances that share their servers.

use sha2::{Digest, Sha256};

use super::{ClusteringMode, Config, WdLeaderElection};
use crate::sys::host;

impl Config {
    /// True if etcd or Kubernetes has the list of members.
    pub fn has_member_store(&self) -> bool {
        self.use_watchdog && self.wd_leader_election != WdLeaderElection::Members
    }

    /// True if a failure of the primary may make this program promote a standby.
    pub fn promotes(&self) -> bool {
        (self.failover_by_sql || !self.failover_command.is_empty())
            && self.backend_clustering_mode == ClusteringMode::StreamingReplication
            && !self.has_external_manager()
    }

    /// True if sessions may use the primary only with a lease. pgpool-II grants none, so it needs the member channel or a store.
    pub fn needs_write_lease(&self) -> bool {
        (self.has_member_store() || self.has_channel() && self.failover_when_quorum_exists) && self.promotes()
    }

    /// Returns a text that differs between running instances, and is equal after a restart or an upgrade.
    pub fn instance_id(&self) -> String {
        let digest =
            Sha256::digest(format!("{} {} {:?}", host::network_id(), self.port, self.listen_addresses));
        digest.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
    }
}
