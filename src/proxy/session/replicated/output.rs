//! Sends a request to the nodes as fast as they read it.
//!
//! The session keeps the messages of a request until all nodes have executed them. If it handed them to a connection at once,
//! the output queue would hold a second copy of up to 256 MiB.

use std::rc::Rc;

use super::{NodeProgress, Replicated};
use crate::session::client::Ctx;
use base::net::HIGH_WATER;
use base::types::NodeId;

/// Bytes that a connection gets at a time.
const PART: usize = 256 << 10;

/// Output for a node that waits until the node has read the earlier parts.
pub(super) struct Unsent {
    messages: Rc<Vec<u8>>,
    /// Length of the part of `messages` that the connection has got.
    sent: usize,
    /// Further messages for the node, such as an internal COMMIT.
    following: Vec<u8>,
}

impl Replicated {
    /// Begins to send the client's messages to a node that awaits them. `send_unsent` continues.
    pub(super) fn send_request(&mut self, ctx: &mut Ctx<'_>, node: NodeId, messages: &Rc<Vec<u8>>) {
        // The node has no progress if its connection was lost.
        if let Some(run) = self.progress_of(node) {
            run.unsent = Some(Unsent { messages: Rc::clone(messages), sent: 0, following: Vec::new() });
        }
        self.send_unsent(ctx);
    }

    /// Sends messages to a node, behind those of the client.
    pub(super) fn send_to_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId, messages: &[u8]) {
        match self.progress_of(node).and_then(|run| run.unsent.as_mut()) {
            Some(unsent) => unsent.following.extend_from_slice(messages),
            None => self.core.servers.send_to(ctx, node, messages),
        }
    }

    /// Fills the output queues of the nodes. The session is woken when a full queue has become empty.
    pub(super) fn send_unsent(&mut self, ctx: &mut Ctx<'_>) {
        let Some(request) = &mut self.request else { return };
        for run in &mut request.working_nodes {
            while let Some(unsent) = &mut run.unsent
                && let Some(conn) = self.core.servers.backend(ctx.pool, run.node).map(|backend| backend.conn)
                && ctx.wire.queued(conn) <= HIGH_WATER
            {
                let end = unsent.messages.len().min(unsent.sent + PART);
                ctx.wire.send(conn, &unsent.messages[unsent.sent..end]);
                unsent.sent = end;
                if end == unsent.messages.len() {
                    ctx.wire.send(conn, &unsent.following);
                    run.unsent = None;
                }
            }
        }
    }

    /// Drops the output for a lost connection. A new connection to that node must not get the rest of a message.
    pub(super) fn drop_unsent(&mut self, node: NodeId) {
        if let Some(run) = self.progress_of(node) {
            run.unsent = None;
        }
    }

    fn progress_of(&mut self, node: NodeId) -> Option<&mut NodeProgress> {
        self.request.as_mut()?.working_nodes.iter_mut().find(|run| run.node == node)
    }
}
