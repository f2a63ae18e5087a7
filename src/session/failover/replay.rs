//! Replays requests of a lost node on another one, if that is harmless: reads outside of a transaction of
//! which the client has received no row, and only once.
//!
//! Requests that were routed to a standby only read. For requests to the primary the catalog must confirm
//! that; it is queried when the statement is routed again, so this costs nothing while no server fails.

use std::rc::Rc;

use super::state::Failover;
use crate::route;
use crate::session::Session;
use crate::session::context::Ctx;
use crate::session::halt::Halt;
use crate::session::server::Attach;
use crate::sql::{Kind, ParsedQuery};
use crate::types::NodeId;

/// Reason for a replay.
pub(crate) struct Replay {
    /// Error for the client, if the replay turns out to be impossible.
    message: String,
    /// Node on which an administrator has terminated the connection. If it still accepts connections, only
    /// this statement was meant, and it is not replayed.
    terminated_node: Option<NodeId>,
}

impl Failover {
    /// Records that the node is unreachable, so the administrator did not mean the statement.
    /// Returns whether that was assumed.
    pub(crate) fn clear_terminated_node(&mut self, node: NodeId) -> bool {
        let suspect = self.replay.as_mut().map(|repeat| &mut repeat.terminated_node);
        suspect.and_then(|suspect| suspect.take_if(|suspect| *suspect == node)).is_some()
    }

    fn reject_replay(&self, code: &'static str, why: &str) -> Halt {
        let message = self.replay.as_ref().map_or("", |replay| &replay.message);
        Halt::reject(code, format!("{message}; {why}"))
    }
}

impl Session {
    /// Replays these messages. `terminated_by_admin`: an administrator has terminated the connection.
    pub(crate) fn replay_messages(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        messages: Vec<u8>,
        message: &str,
        terminated_by_admin: bool,
    ) {
        crate::log!(Debug1, "replaying the requests of backend {}", node);
        let terminated_node = terminated_by_admin.then_some(node);
        self.failover.replay = Some(Box::new(Replay { message: message.to_owned(), terminated_node }));
        self.requeue_messages(ctx, messages);
    }

    /// Checks that a replayed statement may run again.
    pub(crate) fn check_replay(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<(), Halt> {
        self.resolve_read_only_error(ctx)?;
        self.check_terminated_node(ctx)?;
        if !self.requests.must_confirm_read() {
            return Ok(());
        }
        let prepared = match query.single().map(|statement| &statement.kind) {
            Some(Kind::Execute(name)) => {
                self.prepared.statements.get(&self.state.gucs.encoding.name(name)).map(Rc::clone)
            }
            _ => None,
        };
        let (query, text) = prepared.as_ref().map_or((query, text), |known| (&*known.query, &*known.text));
        let reads = self.with_routing_input(ctx, |view, cluster, routes, catalog| {
            route::only_reads(query, text, view, cluster, routes, catalog)
        });
        match reads {
            Ok(true) => Ok(()),
            Ok(false) => Err(self.failover.reject_replay("08007", "whether it took effect is not known")),
            Err(questions) => Err(self.query_first(ctx, questions)),
        }
    }

    /// Rejects the replay of a statement terminated by an administrator, if its node is reachable.
    fn check_terminated_node(&mut self, ctx: &mut Ctx<'_>) -> Result<(), Halt> {
        let Some(node) = self.failover.replay.as_ref().and_then(|replay| replay.terminated_node) else {
            return Ok(());
        };
        if !ctx.shared.view.is_usable(node) {
            self.failover.clear_terminated_node(node);
            return Ok(());
        }
        match self.attach_node(ctx, node) {
            Attach::Wait(reason) => Err(reason.into()),
            Attach::Failed => {
                self.failover.clear_terminated_node(node);
                Ok(())
            }
            Attach::Ready(_) => {
                self.failover.clear_terminated_node(node);
                Err(self
                    .failover
                    .reject_replay("08006", "the statement is not replayed, since the server is running"))
            }
        }
    }
}
