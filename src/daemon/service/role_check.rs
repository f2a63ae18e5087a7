//! Lets a report of PCP or the REST API wait for a round of the replication check, if no periodic one runs.

use std::time::{Duration, Instant};

use admin::ipc::child_context::ChildContext;
use admin::ipc::message::Request;
use admin::{ROLE_CHECK_WAIT, needs_role_check};
use base::sys::clock;

/// Time between two calls of [`RoleCheck::is_running`].
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A requested round.
pub(crate) struct RoleCheck {
    /// `None`: no round was needed, or the request has failed.
    until: Option<Instant>,
}

impl RoleCheck {
    /// Asks for a round unless the roles are current.
    pub(crate) fn request(context: &ChildContext) -> RoleCheck {
        let is_requested = is_needed(context) && context.supervisor.send(&Request::CheckRoles).is_ok();
        RoleCheck { until: is_requested.then(|| Instant::now() + ROLE_CHECK_WAIT) }
    }

    /// True while the report should wait.
    pub(crate) fn is_running(&self, context: &ChildContext) -> bool {
        self.until.is_some_and(|until| Instant::now() < until) && is_needed(context)
    }
}

fn is_needed(context: &ChildContext) -> bool {
    needs_role_check(&context.segment, &context.config, clock::unix_seconds())
}
