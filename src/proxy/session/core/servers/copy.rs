//! COPY FROM STDIN: the data goes to the node that runs the statement.

use crate::pool::{CopyStart, OutstandingRequest, ServerConn};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::Requests;
use crate::session::halt::{Halt, Step};
use base::types::{NodeId, PoolSlot};
use base::wire::frame::{self, Header};
use base::wire::frontend;

impl Core {
    /// Sends COPY data to the node that runs the COPY. Data that comes before CopyInResponse, or after the
    /// server has rejected the rest, goes to the node that works for the client: servers ignore it outside of
    /// COPY. Waiting for the response could last forever, since a server may send it only after the Sync that
    /// follows the data.
    #[inline(never)]
    pub(crate) fn copy_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        if rest.len() < header.length {
            if header.kind != frontend::COPY_DATA {
                return Err(Halt::Incomplete);
            }
            self.send_copy_part(ctx, frame::body(rest));
            return Ok(ctx.client.stream_copy_data(header, rest));
        }
        let node = self.requests.copy_in().or_else(|| self.busy_node(ctx));
        if header.kind != frontend::COPY_DATA
            && self.requests.end_copy().is_none()
            && let Some(node) = node
        {
            self.forward(ctx, node, rest.get(..header.length).unwrap_or(rest), OutstandingRequest::CopyEnd);
            return Ok(header.length);
        }
        let Some(node) = node else { return Ok(ctx.client.skip_or_stream(header, rest, None)) };
        let header = match header.kind {
            // All complete CopyData messages go in one piece, unless each of them is logged.
            frontend::COPY_DATA if !ctx.config.log_client_messages => {
                let length = frame::run_length(frontend::COPY_DATA, rest);
                Header {
                    length: if length > rest.len() { frame::complete_length(rest) } else { length },
                    ..header
                }
            }
            _ => header,
        };
        self.send_frame(ctx, node, header, rest)
    }

    /// Sends a part of a CopyData message as a complete one; their boundaries have no meaning. The server may end the COPY
    /// at any time, and must then be ready for internal queries and other sessions.
    pub(super) fn send_copy_part(&mut self, ctx: &mut Ctx<'_>, part: &[u8]) {
        let node = self.requests.copy_in().or_else(|| self.busy_node(ctx));
        let Some(node) = node else { return };
        let Ok(length) = u32::try_from(part.len() + 4) else { return };
        self.requests.exclude_last_request();
        let [a, b, c, d] = length.to_be_bytes();
        self.send_to_node(ctx, node, &[frontend::COPY_DATA, a, b, c, d]);
        self.send_to_node(ctx, node, part);
    }

    /// Returns the node that has not answered the client's last messages yet.
    fn busy_node(&self, ctx: &Ctx<'_>) -> Option<NodeId> {
        let busy = |backend: PoolSlot| ctx.pool.peek(backend).is_some_and(ServerConn::has_client_request);
        let node = || self.servers.links.iter().find(|link| busy(link.pool_slot)).map(|link| link.node);
        if self.requests.skip_to_sync() { None } else { self.requests.sync_group_node().or_else(node) }
    }

    /// Ends a COPY FROM STDIN with an error.
    pub(crate) fn fail_copy(&mut self, ctx: &mut Ctx<'_>, reason: &str) {
        let Some(node) = self.requests.end_copy() else { return };
        let mut out = Vec::new();
        frontend::put_copy_fail(&mut out, reason);
        self.send_to_node(ctx, node, &out);
    }
}

/// Handles the start of a COPY FROM STDIN.
/// The server ignores Syncs until the end of the data. Those sent ahead get no response, unless the
/// client has sent the end of its data ahead of them.
pub(crate) fn begin_copy_in(ctx: &mut Ctx<'_>, requests: &mut Requests, node: NodeId, slot: PoolSlot) {
    let backend = ctx.pool.held(slot);
    let is_simple = backend.outstanding.front() == Some(&OutstandingRequest::Query);
    let (start, ignored_syncs) = backend.on_copy_in();
    for _ in 0..ignored_syncs {
        requests.ignore_sync(node);
    }
    match start {
        CopyStart::HasEnded => {}
        CopyStart::Interrupted => {
            // The internal Sync precedes a message that is not allowed in a COPY: end it like the server.
            let mut out = Vec::new();
            frontend::put_copy_fail(&mut out, "unexpected message type during COPY from stdin");
            frontend::put_sync(&mut out);
            ctx.wire.send(backend.conn, &out);
        }
        CopyStart::AwaitsData => requests.begin_copy(node),
    }
    if !is_simple {
        ctx.client.wake();
    }
}
