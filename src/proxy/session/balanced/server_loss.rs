//! Updates a session after it has lost a server connection. Also closes a connection on purpose if a read is stuck there.
//!
//! The decisions are made in `proxy/session/failover`: `termination.rs` tells whether the session survives a loss, and
//! `blocked_read.rs` whether a read is stuck on a standby.
//!
//! A server sends the same error for a fast shutdown, which the session may survive, as for `pg_terminate_backend()`, which must end
//! it. To tell them apart, the session tries a *test login*: a server that is shutting down accepts none.

use super::Balanced;
use crate::pool::Failure;
use crate::session::client::Ctx;
use crate::session::core::servers::LostConnection;
use crate::session::handler::Handler;
use base::types::NodeId;

impl Balanced {
    /// Handles the loss of a connection. Returns true if the session can continue right now. Otherwise it has ended, or a test login
    /// is finding out whether the server was shut down or only this session was terminated.
    pub(super) fn handle_connection_loss(&mut self, ctx: &mut Ctx<'_>, lost: LostConnection) -> bool {
        let node = lost.node();
        self.cache.stop_recording();
        self.cache.mark_writes_uncertain(ctx);
        self.auto_prepare.on_connection_lost(node);
        let is_busy = lost.client_request_count() > 0 || self.core.requests.sync_group_node() == Some(node);
        if is_busy {
            // The unanswered writes may have been committed, so treat them as committed: other sessions must not get older data
            // from the query cache or a standby.
            self.cache.announce_writes(ctx, &self.core.state, true);
        }
        let Some(link) = self.core.servers.remove_lost(ctx, &lost) else { return false };

        // There can be only one test login at a time. If one is still running for an earlier loss, give it up, and let the
        // session survive that earlier loss.
        self.decide_termination(ctx, false);
        let survived = self.termination.begin(ctx, &self.core, lost, link, is_busy);
        survived.is_some_and(|(lost, link)| {
            self.failover.continue_without(ctx, &mut self.core, &mut self.copies, lost, &link)
        })
    }

    /// Called when a login of the session to `node` has ended. Returns true if it was the test login after a lost connection, which
    /// the caller must then ignore.
    pub(crate) fn on_test_login(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        failure: Option<&Failure>,
    ) -> bool {
        let Some(is_running) = self.termination.judge_login(node, failure) else { return false };
        self.decide_termination(ctx, is_running);
        true
    }

    /// Ends the test login after a lost connection, if there is one, and continues the session if it survives. `is_running` is
    /// true if the server has proved that it is not shutting down.
    pub(super) fn decide_termination(&mut self, ctx: &mut Ctx<'_>, is_running: bool) {
        if let Some((lost, link)) = self.termination.finish(ctx, is_running)
            && self.failover.continue_without(ctx, &mut self.core, &mut self.copies, lost, &link)
        {
            ctx.client.wake();
        }
    }

    /// Called once a second, to notice a read that takes suspiciously long on a standby.
    pub(crate) fn watch_overdue_read(&mut self, ctx: &mut Ctx<'_>) {
        if self.blocked_read.begin(ctx, &self.core) {
            self.check_overdue_read(ctx);
        }
    }

    /// Repeats the read that `watch_overdue_read` has noticed on another node, if it is waiting for a lock behind the WAL replay
    /// of its standby. Closing the connection is what makes the read run again.
    pub(super) fn check_overdue_read(&mut self, ctx: &mut Ctx<'_>) {
        let Some(node) = self.blocked_read.check(ctx, &mut self.core, &self.chooser) else { return };
        // As on a direct connection, the wait for the lock counts towards `statement_timeout`.
        let since = self.core.requests.running_since().unwrap_or(ctx.shared.now);
        self.limits.limit_repeated_read(ctx, &self.core.state, since);
        self.drop_node(ctx, node, "closed because its replay blocks a read, which is repeated", true);
    }
}
