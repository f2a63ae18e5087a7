//! Detaches stopped servers before the first `SHOW POOL_NODES` of a session, in the `pgpool` profile.
//!
//! A login to pgpool-II connects to all nodes, and so detaches those that have stopped. Scripts rely on that. A login
//! to pgbalancer needs one node, so the others are tested only when the session asks for them.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::session::client::Ctx;
use crate::session::halt::WaitFor;
use crate::session::worker_state::WorkerTask;
use auth::pgclient::ports::PortCheck;
use base::types::NodeId;
use state::config::Profile;
use state::shm::{Cause, PgStatus};

/// Limit for the whole wait: the supervisor or the watchdog members may keep the node.
const LIMIT: Duration = Duration::from_secs(2);

/// Progress of a session, with the end of its wait.
#[derive(Default)]
pub(super) enum StoppedNodes {
    #[default]
    Untested,
    Testing(Arc<PortCheck>, Instant),
    Reported(Vec<NodeId>, Instant),
    Done,
}

impl StoppedNodes {
    /// Lets the command wait until the stopped servers are shown as such.
    pub(super) fn detach(&mut self, ctx: &mut Ctx<'_>) -> Result<(), WaitFor> {
        let now = ctx.shared.now;
        let is_up = |node: &NodeId| {
            let row = ctx.shared.segment.nodes.get(*node);
            row.status.is_used() || row.probe.pg_status == PgStatus::Up
        };
        match self {
            StoppedNodes::Untested if may_detach(ctx) => {
                let mut backends = ctx.config.backends();
                backends.retain(|it| {
                    it.allow_to_failover && ctx.shared.segment.nodes.get(it.id).status.is_used()
                });
                let check = Arc::new(PortCheck { backends, stopped: OnceLock::new() });
                ctx.shared.tasks.push(WorkerTask::CheckPorts(Arc::clone(&check)));
                *self = StoppedNodes::Testing(check, now + LIMIT);
            }
            StoppedNodes::Testing(check, until) if now < *until => {
                let stopped = check.stopped.get().ok_or(WaitFor::StoppedNodes)?;
                for (node, reason) in stopped.iter().cloned() {
                    ctx.shared.tasks.push(WorkerTask::Unreachable { node, reason, cause: Cause::Session });
                }
                *self = StoppedNodes::Reported(stopped.iter().map(|(node, _)| *node).collect(), *until);
                return self.detach(ctx);
            }
            StoppedNodes::Reported(nodes, until) if now < *until && nodes.iter().any(is_up) => {}
            _ => {
                *self = StoppedNodes::Done;
                return Ok(());
            }
        }
        Err(WaitFor::StoppedNodes)
    }
}

/// True if a refused connection detaches a node. During a failover, its scripts may restart servers.
fn may_detach(ctx: &Ctx<'_>) -> bool {
    let config = &ctx.config;
    config.profile != Profile::Recommended
        && config.failover_on_backend_error
        && !config.has_external_manager()
        && ctx.view.primary.is_some()
        && !ctx.view.paused
}
