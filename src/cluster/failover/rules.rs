//! Parameters of the failover manager.

use std::time::Duration;

use super::request::Command;
use state::config::{ClusteringMode, Config};
use state::shm::Cause;

/// `auto_failback_interval` if another program manages the servers, or if `auto_failback` is off.
const SHORT_FAILBACK_INTERVAL: Duration = Duration::from_secs(1);

/// Login with which the servers are promoted and restarted: `recovery_user`, or else `sr_check_user`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerLogin {
    /// User; empty if there is none.
    pub user: String,
    /// Password parameter of the user; may be empty.
    pub password: String,
    /// Database.
    pub database: String,
}

impl ServerLogin {
    /// Takes the login from the configuration.
    pub fn configured(config: &Config) -> ServerLogin {
        let (user, password, database) = if config.recovery_user.is_empty() {
            (&config.sr_check_user, &config.sr_check_password, &config.sr_check_database)
        } else {
            (&config.recovery_user, &config.recovery_password, &config.recovery_database)
        };
        ServerLogin { user: user.clone(), password: password.clone(), database: database.clone() }
    }
}

/// Parameters of the failover manager.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    /// `backend_clustering_mode = streaming_replication`: nodes have roles.
    /// In other modes the usable node with the lowest ID acts as the primary.
    pub streaming: bool,
    /// Native replication: an attached node with a lower ID becomes the primary at once.
    pub replicates: bool,
    /// Another program manages the servers (`backend_discovery`): pgbalancer promotes none, and uses new nodes at once.
    pub is_managed: bool,
    /// See [`Config::defers_to_site`].
    pub defers_to_site: bool,
    /// Detach a node if a session cannot reach it.
    pub failover_on_backend_error: bool,
    /// Detach a node if its server reports a shutdown.
    pub failover_on_backend_shutdown: bool,
    /// The only node is expected to return by `auto_failback`, but no check has a login to notice that.
    pub keeps_only_node: bool,
    /// Run after a node was detached; empty: none.
    pub failover_command: String,
    /// Without `failover_command`, promote a standby by SQL. Without `follow_primary_command`, re-point the others.
    pub failover_by_sql: bool,
    /// The primary can be restarted as a standby, because there is a login for it.
    pub demotes: bool,
    /// Restarts the server of the old primary during a switchover; empty: the server restarts itself.
    pub server_restart_command: String,
    /// Run after a node was attached; empty: none.
    pub failback_command: String,
    /// Run for each other node after the primary has changed; empty: none, and the nodes stay attached.
    pub follow_primary_command: String,
    /// Time limit of the search for a new primary; `None`: unlimited.
    pub search_primary_node_timeout: Option<Duration>,
    /// Attach detached nodes that are streaming.
    pub auto_failback: bool,
    /// Minimum time between two automatic attachments of a node.
    pub auto_failback_interval: Duration,
    /// Ask the watchdog members before a failed node is detached (`use_watchdog`).
    pub use_watchdog: bool,
    /// A promotion waits for the end of all write leases. With `failover_by_sql`, that needs a majority.
    pub has_leases: bool,
    /// How long a switchover or graceful detach waits for open transactions.
    pub drain_timeout: Duration,
}

impl Rules {
    /// True if a lost primary is replaced by SQL, and not by a script.
    pub(super) fn promotes_by_sql(&self) -> bool {
        self.failover_by_sql && self.failover_command.is_empty()
    }

    /// Minimum time between two automatic attachments of a node, also if `auto_failback` is only implied.
    pub(super) fn failback_interval(&self) -> Duration {
        if self.auto_failback { self.auto_failback_interval } else { SHORT_FAILBACK_INTERVAL }
    }

    /// Returns the parameter whose value `off` keeps a node that has failed in this way. As in pgpool-II, the operator can forbid that
    /// an error in a single session, or a server's shutdown message, detaches a node. That does not apply to the checks.
    pub(super) fn parameter_that_ignores(&self, cause: Cause) -> Option<&'static str> {
        match cause {
            Cause::Session if !self.failover_on_backend_error => Some("failover_on_backend_error"),
            Cause::Shutdown if !self.failover_on_backend_shutdown => Some("failover_on_backend_shutdown"),
            Cause::Session | Cause::Shutdown | Cause::HealthCheck | Cause::FalsePrimary | Cause::Differs => {
                None
            }
        }
    }

    /// Returns the script of a parameter, with its placeholders; empty if there is none.
    pub(super) fn command_line(&self, command: Command) -> &str {
        match command {
            Command::Failover => &self.failover_command,
            Command::Failback => &self.failback_command,
            Command::FollowPrimary => &self.follow_primary_command,
        }
    }

    /// Takes the parameters from the configuration.
    pub fn configured(config: &Config) -> Rules {
        let is_managed = config.has_external_manager();
        let own_command = |line: &String| if is_managed { String::new() } else { line.clone() };
        Rules {
            is_managed,
            defers_to_site: config.defers_to_site(),
            streaming: config.backend_clustering_mode == ClusteringMode::StreamingReplication,
            replicates: config.backend_clustering_mode.replicates(),
            failover_on_backend_error: config.failover_on_backend_error && !is_managed,
            failover_on_backend_shutdown: config.failover_on_backend_shutdown,
            keeps_only_node: config.backends().len() == 1
                && config.auto_failback
                && config.sr_check_user.is_empty()
                && config.failover_command.is_empty()
                && !config.pgpool_quirks,
            failover_command: own_command(&config.failover_command),
            failover_by_sql: config.failover_by_sql && !is_managed,
            demotes: !ServerLogin::configured(config).user.is_empty(),
            server_restart_command: config.server_restart_command.clone(),
            failback_command: config.failback_command.clone(),
            follow_primary_command: own_command(&config.follow_primary_command),
            search_primary_node_timeout: config.search_primary_node_timeout,
            auto_failback: config.auto_failback || is_managed,
            auto_failback_interval: if is_managed {
                SHORT_FAILBACK_INTERVAL
            } else {
                config.auto_failback_interval
            },
            // The members may have other IDs for the nodes, and the manager decides for all of them.
            use_watchdog: config.use_watchdog && !is_managed,
            has_leases: config.grants_write_leases(),
            drain_timeout: drain_timeout(config.failover_wait_timeout, config.recovery_timeout),
        }
    }
}

/// Computes how long open transactions may delay a switchover.
/// New statements wait meanwhile, at most `failover_wait_timeout`, so half of that is left for the switchover
/// itself. `recovery_timeout` is a limit too, as in pgpool-II, which waits for clients to disconnect.
fn drain_timeout(wait: Duration, recovery: Duration) -> Duration {
    if wait.is_zero() { recovery } else { recovery.min(wait / 2) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_timeout_is_half_of_failover_wait_timeout() {
        let seconds = Duration::from_secs;
        for (wait, recovery, limit) in [(30, 90, 15), (30, 10, 10), (0, 90, 90), (1, 0, 0)] {
            assert_eq!(drain_timeout(seconds(wait), seconds(recovery)), seconds(limit), "{wait} {recovery}");
        }
    }
}
