//! Tells the end of one server process (`pg_terminate_backend()`, a timeout) from the failure of its server.
//!
//! A node that misses writes must be detached. But if the server still runs, it is enough to end the session:
//! its transaction is then rolled back on all nodes.

use super::Replicated;
use crate::pool::{Checkout, Failure, FailureKind};
use crate::session::client::Ctx;
use crate::session::core::servers::LostConnection;
use crate::session::halt::WaitFor;
use base::types::NodeId;
use base::wire::error_origin::{ErrorCode, Origin};
use base::wire::sqlstate;

/// A lost connection to a node that has the state of the session.
#[derive(Clone)]
pub(super) struct ConnectionLoss {
    pub(super) node: NodeId,
    /// SQLSTATE and text of the server's last error.
    code: String,
    text: String,
    origin: Option<Origin>,
}

impl ConnectionLoss {
    fn end_session(&self, ctx: &mut Ctx<'_>) {
        ctx.fatal(ErrorCode { sqlstate: &self.code, origin: self.origin }, &self.text);
    }
}

impl Replicated {
    /// Handles a lost connection. If its server still runs, the session ends; otherwise it continues with the
    /// remaining nodes.
    pub(super) fn on_replica_lost(&mut self, ctx: &mut Ctx<'_>, node: NodeId, lost: &LostConnection) {
        let request = self.request.as_ref();
        let can_roll_back = request.is_none_or(|request| request.flow.can_be_abandoned());
        let is_replica = self.nodes.contains(&node) && ctx.view.is_usable(node);
        if !can_roll_back || !is_replica {
            return self.on_replica_failed(ctx, node, lost.text());
        }
        let code = if lost.code().is_empty() { sqlstate::ADMIN_SHUTDOWN } else { lost.code() };
        let loss = ConnectionLoss {
            node,
            code: code.to_owned(),
            text: lost.bare_message(),
            origin: lost.session_end_code().origin,
        };
        if !lost.is_server_down() {
            return loss.end_session(ctx);
        }
        self.unclear_losses.push(loss);
        self.check_lost_nodes(ctx);
    }

    /// Opens new connections to the nodes whose connections were lost, to see whether the servers run.
    pub(super) fn check_lost_nodes(&mut self, ctx: &mut Ctx<'_>) {
        while let Some(loss) = self.unclear_losses.first().cloned()
            && !ctx.client.is_closed()
        {
            match self.core.servers.attached_server(loss.node).map(|link| link.opening()) {
                Some(true) => break,
                Some(false) => return loss.end_session(ctx),
                None => match self.core.checkout_server(ctx, loss.node) {
                    Checkout::Ready(slot) => self.core.add_server(ctx, loss.node, slot, false),
                    Checkout::Opening(slot) => self.core.add_server(ctx, loss.node, slot, true),
                    Checkout::Full => break,
                    Checkout::Failed(failure) => {
                        ctx.report_unreachable(loss.node, &failure);
                        self.on_lost_node_checked(ctx, loss.node, &failure);
                    }
                },
            }
        }
        if !self.unclear_losses.is_empty() {
            ctx.client.begin_wait(WaitFor::Connection);
        }
    }

    /// Handles the failure of such a connection. Returns false if it was opened for another purpose.
    pub(super) fn on_lost_node_checked(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        failure: &Failure,
    ) -> bool {
        let Some(loss) = self.unclear_losses.iter().find(|loss| loss.node == node).cloned() else {
            return false;
        };
        if matches!(failure.kind, FailureKind::Unreachable | FailureKind::Unavailable) {
            self.on_replica_failed(ctx, node, &loss.text);
        } else {
            loss.end_session(ctx);
        }
        true
    }
}
