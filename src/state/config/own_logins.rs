//! Time limits and schedule of pgbalancer's own logins to the servers.

use std::time::Duration;

use super::field::ConfigField;
use super::value::Value;
use super::{ClusteringMode, Config, Profile, ReadAfterWrite, is_template};
use base::types::NodeId;

impl Config {
    /// Returns the time limit for a name lookup, for a login, and for the queries of a check; `None`: no limit.
    ///
    /// `connect_timeout` limits only the TCP handshake, for which some milliseconds can be enough. A higher value than its
    /// default says that the server is slow, so it extends this limit, too.
    pub fn login_timeout(&self, node: NodeId) -> Option<Duration> {
        let least = Duration::from_secs(if self.profile == Profile::Recommended { 3 } else { 10 });
        self.connect_timeout.get(node).map(|limit| limit.max(least))
    }

    /// True if a feature relies on the roles and WAL positions of the last second. The replication check then runs whatever
    /// `sr_check_period` says, and keeps its connection on a full server.
    pub fn needs_current_roles(&self) -> bool {
        self.failover_by_sql
            || self.needs_write_lease()
            || self.read_after_write != ReadAfterWrite::Off
            // Shared connections renew their statements when a standby has replayed the last DDL.
            || self.shares_connections()
    }

    /// True if the replication check runs only at the start, after a failure and for a command.
    pub fn checks_roles_on_demand(&self) -> bool {
        self.sr_check_period.is_none() && !self.needs_current_roles()
    }

    /// False if a primary must be expected although all nodes are standbys, because pgbalancer, another member or a cluster manager
    /// will provide one. pgpool-II always expects one.
    pub fn may_have_only_standbys(&self) -> bool {
        !(self.failover_by_sql
            || self.uses_write_lease()
            || self.has_external_manager()
            || self.pgpool_quirks)
    }

    /// Returns the user and the database of each check that keeps a connection to the node.
    pub fn kept_check_logins(&self, node: NodeId) -> Vec<(String, String)> {
        let mut logins = Vec::new();
        if self.backend_clustering_mode == ClusteringMode::StreamingReplication
            && !self.checks_roles_on_demand()
        {
            logins.push((self.sr_check_user.clone(), self.sr_check_database.clone()));
        }
        if self.profile == Profile::Recommended && self.health_check_period.get(node).is_some() {
            let database = self.health_check_database.get(node);
            let database = if database.is_empty() { "postgres" } else { database };
            logins.push((self.health_check_user.get(node).clone(), database.to_owned()));
        }
        logins.retain(|(user, database)| !user.is_empty() && !is_template(database));
        logins
    }

    /// Gives the health check the password of the replication check, unless it has its own. Called if it has the same user by default.
    pub(super) fn borrow_replication_check_password(&mut self) {
        let has_users_per_node = self.health_check_user.ids().next().is_some();
        let has_password = ConfigField::get(&self.health_check_password, None) != Value::Text(String::new());
        if !has_users_per_node && !has_password {
            self.health_check_password.set(None, Some(Value::Text(self.sr_check_password.clone())));
        }
    }

    /// Lets the replication check use the login of the health check, if it has none. `names_database`: the file sets
    /// `sr_check_database`.
    pub(super) fn borrow_health_check_login(&mut self, names_database: bool) {
        let node = self.backend_hostname.ids().next().unwrap_or(0);
        let user = self.health_check_user.get(node);
        let database = self.health_check_database.get(node);
        // The sample file of older versions of pgpool-II has this name.
        let is_placeholder = user == "nobody" && self.health_check_period.get(node).is_none();
        if !self.sr_check_user.is_empty() || user.is_empty() || is_placeholder {
            return;
        }
        self.sr_check_user.clone_from(user);
        self.sr_check_password.clone_from(self.health_check_password.get(node));
        if !names_database && !database.is_empty() {
            self.sr_check_database.clone_from(database);
        }
    }
}
