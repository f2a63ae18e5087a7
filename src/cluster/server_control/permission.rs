//! Checks whether an operator's command may promote a server, if no parameter says that pgbalancer is in charge.

use super::prepare::IS_SUPERUSER;
use super::privileges::FIRST_VERSION;
use super::{MAY_PROMOTE_SQL, ServerControl, value};
use crate::failover::{Replacement, ServerTask};

/// Returns the name of a cluster manager that is connected. Each of them has an agent on every server.
const MANAGER: &str = "SELECT max(substring(lower(application_name) \
    FROM '^(patroni|repmgr|pgautofailover|pg_autoctl|cnpg-instance-manager)')) FROM pg_catalog.pg_stat_activity";

impl ServerControl {
    /// Checks an operator's promotion before the first server is changed, if `failover_by_sql` is off. It
    /// fails if a cluster manager such as Patroni is connected, which would fight our promotion, or if the
    /// login lacks a privilege, which would leave the promotion half done.
    pub(super) fn check_permission(&self, task: &ServerTask) -> Result<(), String> {
        let node = match *task {
            ServerTask::Prepare { new: node, .. }
            | ServerTask::Replace(Replacement { preferred: Some(node), .. })
                if self.is_on_request =>
            {
                node
            }
            _ => return Ok(()),
        };
        let mut client = self.connect(node)?;
        let has_grants = client.major_version() >= FIRST_VERSION;
        let mut query = |sql| value(&mut client, sql).map_err(|error| format!("node {node}: {error}"));
        let manager = query(MANAGER)?;
        if !manager.is_empty() {
            return Err(format!("{manager} manages node {node}: use that program to promote a server"));
        }
        if query(IS_SUPERUSER)? == "t" || (has_grants && !query(MAY_PROMOTE_SQL)?.is_empty()) {
            return Ok(());
        }
        Err(format!(
            "user \"{}\" may not promote a server: set recovery_user to a superuser",
            self.login.user
        ))
    }
}
