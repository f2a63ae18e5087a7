//! What the parameters mean for instances that share their servers.

use sha2::{Digest, Sha256};

use super::{BackendDiscovery, ClusteringMode, Config, Profile, WdLeaderElection};
use base::sys::host;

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

    /// True for a file of pgpool-II: the scripts and operators of the site choose the primary, and pgbalancer only warns.
    pub fn defers_to_site(&self) -> bool {
        self.profile == Profile::Pgpool
            && !self.failover_by_sql
            && self.backend_discovery == BackendDiscovery::Off
    }

    /// True if the operator has declared that only the instance on this very host promotes.
    pub fn is_only_instance(&self) -> bool {
        !self.only_instance.is_empty()
            && !self.use_watchdog
            && self.only_instance == base::sys::host::identity()
    }

    /// True if this program maintains the replication slots of the nodes.
    pub fn keeps_slots(&self) -> bool {
        self.failover_by_sql && self.promotes()
    }

    /// True if this member votes on write leases. pgpool-II grants none, so that needs the member channel or a store.
    pub fn grants_write_leases(&self) -> bool {
        (self.has_member_store() || (self.has_channel() && self.failover_when_quorum_exists))
            && self.promotes()
    }

    /// True if sessions may use the primary only with a lease. That can stop writes, so a file of pgpool-II must ask for it.
    pub fn needs_write_lease(&self) -> bool {
        self.grants_write_leases()
            && (self.wd_write_leases || self.failover_by_sql || self.has_member_store())
    }

    /// True if sessions use the primary only with a lease: for promotions, or because the readers must know all writers.
    pub fn uses_write_lease(&self) -> bool {
        self.needs_write_lease() || (self.has_member_store() && self.demands_member_writes())
    }

    /// Returns a danger of promotions with these parameters, and the setting that removes it.
    pub fn promotion_warning(&self) -> Option<(&'static str, &'static str)> {
        const LOSS: &str = "a member that is cut off may confirm commits on an old primary, which are lost";
        const ERRORS: &str = "writes stop while the store of the members is down, and fail in a switchover";
        const CHANNEL: &str = "wd_authkey, wd_auth_method = tls and wd_channel_port";
        let members = self.hostname.ids().count();
        let removal = self.wd_lost_node_removal_timeout.or(self.wd_no_show_node_removal_timeout);
        if !self.use_watchdog || !self.promotes() {
            None
        } else if self.has_member_store() {
            (!self.has_channel()).then_some((ERRORS, CHANNEL))
        } else if !self.has_channel() {
            Some((LOSS, CHANNEL))
        } else if !self.failover_when_quorum_exists {
            Some((LOSS, "failover_when_quorum_exists = on"))
        } else if !self.needs_write_lease() {
            Some((LOSS, "wd_write_leases = on"))
        } else if self.enable_consensus_with_half_votes && members.is_multiple_of(2) {
            Some((LOSS, "an odd number of members"))
        } else if members == 2 {
            Some(("writes stop while one of the two members is down", "three members"))
        } else if removal.is_some() {
            Some((LOSS, "wd_lost_node_removal_timeout = 0 and wd_no_show_node_removal_timeout = 0"))
        } else {
            None
        }
    }

    /// Returns a text that differs between running instances, and is equal after a restart or an upgrade.
    pub fn instance_id(&self) -> String {
        let digest =
            Sha256::digest(format!("{} {} {:?}", host::network_id(), self.port, self.listen_addresses));
        digest.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn promotion_without_safe_leases_is_reported() {
        let promoting = "use_watchdog = on\nhostname0 = a\nwd_port0 = 9000\nfailover_by_sql = on\n";
        for (text, remedy) in [
            ("", Some("wd_authkey,")),
            ("failover_by_sql = off", None),
            ("wd_leader_election = kubernetes", Some("wd_authkey,")),
            ("wd_authkey = k", None),
            ("wd_authkey = k\nfailover_by_sql = off\nfailover_command = x", Some("wd_write_leases")),
            ("wd_authkey = k\nfailover_by_sql = off\nfailover_command = x\nwd_write_leases = on", None),
            ("wd_authkey = k\nfailover_by_sql = off\nfailover_command = x\nprofile = recommended", None),
            ("wd_authkey = k\nwd_port0 = 9010", Some("wd_authkey,")),
            ("wd_authkey = k\nfailover_when_quorum_exists = off", Some("failover_when_quorum_exists")),
            ("wd_authkey = k\nwd_lost_node_removal_timeout = 9", Some("wd_lost_node_removal_timeout")),
        ] {
            let none = |_: &std::path::Path| Err(std::io::ErrorKind::NotFound.into());
            let parsed = crate::config::parse_text(&format!("{promoting}{text}"), "/p.conf".as_ref(), &none);
            let warning = parsed.unwrap().config.promotion_warning();
            assert_eq!(warning.and_then(|(_, text)| text.split(' ').next()), remedy, "{text}");
        }
    }
}
