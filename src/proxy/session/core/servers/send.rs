//! Sends messages to the attached nodes, and keeps their responses in order.

use super::Servers;
use crate::pool::{InternalQuery, OutstandingRequest, Reply, ServerConn};
use crate::session::client::{Ctx, logs_messages};
use crate::session::core::Core;
use crate::session::halt::{ErrorReply, Halt, Step, WaitFor};
use base::log;
use base::net::HIGH_WATER;
use base::types::{NodeId, PoolSlot};
use base::wire::frame::{self, Header};
use base::wire::{frontend, sqlstate};

/// Raises an error on any server; the savepoints of the transaction are kept.
pub(crate) const FAIL_TRANSACTION_SQL: &str = "ROLLBACK TO refused_by_pgbalancer";

impl Servers {
    /// Sends messages of pgbalancer to an attached node. `put` writes them, and records the responses to expect.
    #[inline(never)]
    pub(crate) fn send_own(
        &self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        put: impl FnOnce(&mut ServerConn, &mut Vec<u8>),
    ) {
        let backend = self.connection(ctx.pool, node);
        let mut out = Vec::new();
        put(backend, &mut out);
        if !out.is_empty() {
            ctx.wire.send(backend.conn, &out);
        }
    }

    #[inline(always)]
    pub(crate) fn send_to(&self, ctx: &mut Ctx<'_>, node: NodeId, bytes: &[u8]) {
        let server = self.links.iter().find(|link| link.node == node);
        if let Some(backend) = server.and_then(|link| ctx.pool.peek(link.pool_slot)) {
            ctx.wire.send(backend.conn, bytes);
        }
    }

    /// True if no other node has outstanding requests, so that responses stay in order.
    fn is_only_busy_node(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        self.links
            .iter()
            .filter(|link| link.node != node)
            .all(|link| ctx.pool.peek(link.pool_slot).is_none_or(|backend| !backend.has_client_request()))
    }

    /// Fails the transaction on a node where it is open.
    pub(crate) fn fail_on(&self, ctx: &mut Ctx<'_>, node: NodeId) {
        // The link is gone while a login tests the server of a lost connection.
        if let Some(link) = self.links.iter().find(|link| link.node == node) {
            ctx.run_internal_query(link.pool_slot, FAIL_TRANSACTION_SQL, InternalQuery::FailTransaction);
        }
    }

    /// Logs a message that is being sent to a node. `form`: the kind of message; empty for simple queries.
    pub(crate) fn log_sent_message(&self, ctx: &mut Ctx<'_>, node: NodeId, form: &str, text: &[u8]) {
        if logs_messages(&ctx.config) {
            // A replicated session may have lost the node during its request.
            let pid = self.backend(ctx.pool, node).map_or(0, |backend| backend.pid);
            self.log_for_node(ctx, node, pid, form, text);
        }
    }

    /// Logs the messages of a request that is handled as a unit, as if they were sent one by one to the process `pid`.
    #[cold]
    pub(crate) fn log_sent_messages(
        &self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        pid: i32,
        messages: &[u8],
        text: &[u8],
    ) {
        for (header, message) in frame::messages(messages) {
            ctx.client.log_further_messages(&ctx.config, message);
            match header.kind {
                frontend::QUERY => self.log_for_node(ctx, node, pid, "", text),
                frontend::PARSE => self.log_for_node(ctx, node, pid, "Parse: ", text),
                frontend::BIND => self.log_for_node(ctx, node, pid, "Bind: ", text),
                frontend::DESCRIBE => self.log_for_node(ctx, node, pid, "", b"D message"),
                frontend::EXECUTE => self.log_for_node(ctx, node, pid, "Execute: ", text),
                _ => {}
            }
        }
    }

    fn log_for_node(&self, ctx: &mut Ctx<'_>, node: NodeId, pid: i32, form: &str, text: &[u8]) {
        if ctx.config.log_per_node_statement {
            let text = String::from_utf8_lossy(text);
            base::log!(Log, "DB node id: {} backend pid: {} statement: {}{}", node, pid, form, text);
        }
        if ctx.config.notice_per_node_statement {
            let text = format!("DB node id: {node} statement: {form}{}", String::from_utf8_lossy(text));
            let notice = log::ClientNotice { level: log::Level::Notice, text, detail: None, hint: None };
            ctx.send_notices(vec![notice], self.is_mid_message(ctx));
        }
    }

    /// Pauses reading from the server if its client reads too slowly; returns whether it does.
    pub(crate) fn pause_server_if_backlogged(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
    ) -> bool {
        // The last message of the server may have made the session close the connection.
        if ctx.is_client_backlogged()
            && let Some(backend) = ctx.pool.peek(slot)
            && let Some(link) = self.links.iter_mut().find(|link| link.node == node)
        {
            link.paused = true;
            ctx.wire.pause(backend.conn);
            return true;
        }
        false
    }

    /// True if a server must read before it gets more.
    pub(crate) fn is_backlogged(&self, ctx: &Ctx<'_>) -> bool {
        self.links
            .iter()
            .filter_map(|link| ctx.pool.peek(link.pool_slot))
            .any(|backend| ctx.wire.queued(backend.conn) > HIGH_WATER)
    }

    /// True if no message may follow the last request yet, since its result may still be replaced by an error.
    pub(crate) fn may_reject_last_request(&self, ctx: &Ctx<'_>) -> bool {
        self.links
            .iter()
            .filter_map(|link| ctx.pool.peek(link.pool_slot))
            .any(ServerConn::may_reject_last_request)
    }

    /// Resumes reading from the servers, since the client has read everything.
    pub(crate) fn resume_reading(&mut self, ctx: &mut Ctx<'_>) {
        for link in &mut self.links {
            if std::mem::take(&mut link.paused) {
                ctx.wire.resume(ctx.pool.held(link.pool_slot).conn);
            }
        }
    }
}

impl Core {
    /// Runs an internal query on an attached node. It may contain names from a text of the client, so it gets that encoding.
    pub(crate) fn run_on(&self, ctx: &mut Ctx<'_>, node: NodeId, sql: &str, purpose: InternalQuery) {
        let slot = self.servers.link(node).pool_slot;
        ctx.run_described_query(slot, &self.state.gucs().encoding().name(sql), sql, purpose);
    }

    #[inline(always)]
    pub(crate) fn send_to_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId, bytes: &[u8]) {
        self.requests.note_sent(bytes);
        ctx.wire.send(self.servers.connection(ctx.pool, node).conn, bytes);
    }

    /// Sends a message of the client's request, queues an entry for its reply, and keeps the message for a replay.
    #[inline(always)]
    pub(crate) fn forward(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        message: &[u8],
        entry: OutstandingRequest,
    ) {
        self.requests.note_sent(message);
        self.servers.connection(ctx.pool, node).send(ctx.wire, message, [entry]);
    }

    /// Sends the received part of a message to a node; the rest will be streamed.
    pub(crate) fn send_frame(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        header: Header,
        rest: &[u8],
    ) -> Step {
        let received = rest.get(..header.length.min(rest.len())).unwrap_or_default();
        self.send_to_node(ctx, node, received);
        Ok(ctx.client.skip_or_stream(header, rest, Some(node)))
    }

    /// Waits until all requests are answered, so that pgbalancer can answer the next one itself without overtaking them.
    pub(crate) fn drain_all(&mut self, ctx: &mut Ctx<'_>) -> Result<(), Halt> {
        ctx.may_wait_here()?;
        self.drain(ctx, None)
    }

    /// Waits for what must finish before a statement goes to `node`, or to none.
    /// That is a sync group on another node, which is ended here, or responses of other nodes, which would
    /// otherwise get out of order. Nothing is pipelined after a simple query, since it may be a COPY, or after a
    /// failed request, since it may be retried on another node.
    pub(crate) fn drain(&mut self, ctx: &mut Ctx<'_>, node: Option<NodeId>) -> Result<(), Halt> {
        let must_wait = match self.requests.sync_group_node() {
            Some(group_node) if Some(group_node) == node => false,
            Some(group_node) => {
                self.end_sync_group(ctx, group_node);
                true
            }
            None => {
                self.requests.outstanding() > 0
                    && (self.requests.last_was_simple()
                        || self.requests.query_failed()
                        || node.is_none_or(|node| !self.servers.is_only_busy_node(ctx, node)))
            }
        };
        if must_wait { Err(WaitFor::Responses.into()) } else { Ok(()) }
    }

    /// True if all messages of the sync group are answered without an error; otherwise requests the responses.
    /// A server skips a simple query after an error in the sync group, so its response is unknown before.
    pub(crate) fn is_sync_group_answered(&mut self, ctx: &mut Ctx<'_>, node: NodeId) -> bool {
        if self.requests.unanswered_messages() == 0 && !self.requests.query_failed() {
            return true;
        }
        if self.requests.take_flush() {
            let mut out = Vec::new();
            frontend::put_flush(&mut out);
            self.send_to_node(ctx, node, &out);
        }
        false
    }

    /// Waits until all messages of the sync group are answered. False: one has failed, so the server skips the rest.
    pub(crate) fn await_sync_group_answers(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
    ) -> Result<bool, WaitFor> {
        ctx.may_wait_here()?;
        let is_answered = self.is_sync_group_answered(ctx, node);
        if is_answered || self.requests.query_failed() { Ok(is_answered) } else { Err(WaitFor::Responses) }
    }

    /// Ends the sync group on its current node with an internal Sync.
    ///
    /// That Sync never commits a write or a setting: the client expects a later error of its sync group to undo it. The group fails instead.
    pub(crate) fn end_sync_group(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        if self.requests.own_sync_sent()
            || !self.requests.would_commit_write(self.state.transaction().is_some())
        {
            return self.send_own_sync(ctx, node);
        }
        ctx.client.message_mut().has_failed_group = true;
        let text = "this statement cannot follow a change in the same pipeline; send Sync before it, or use a transaction";
        self.fail_sync_group(
            ctx,
            node,
            &ErrorReply::Local(sqlstate::FEATURE_NOT_SUPPORTED.into(), text.to_owned()),
        );
    }

    fn send_own_sync(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        if self.requests.own_sync_sent() {
            return;
        }
        let end = OutstandingRequest::Sync { reply: Reply::Hide };
        self.requests.close(&end);
        let mut out = Vec::new();
        frontend::put_sync(&mut out);
        self.forward(ctx, node, &out, end);
    }

    /// Ends the sync group with this error, so that the server rolls it back. The client gets an earlier error instead, if there is one.
    pub(crate) fn fail_sync_group(&mut self, ctx: &mut Ctx<'_>, node: NodeId, error: &ErrorReply) {
        let mut message = Vec::new();
        error.put(&mut message);
        self.servers
            .send_own(ctx, node, |backend, out| backend.put_rejection(out, frame::body(&message).into()));
        self.send_own_sync(ctx, node);
    }

    /// True if the client must get responses before a Terminate ends the session. PostgreSQL reads that
    /// message only after it has completed the earlier ones.
    pub(crate) fn must_answer_before_end(&mut self, ctx: &mut Ctx<'_>) -> bool {
        if self.requests.copy_in().is_some() {
            return false;
        }
        self.requests.outstanding() > 0
            || self
                .requests
                .sync_group_node()
                .is_some_and(|node| !self.requests.query_failed() && !self.is_sync_group_answered(ctx, node))
    }

    /// Forwards or drops the next part of a long message; returns its length.
    pub(crate) fn stream(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> usize {
        let (part, node, is_copy_data) = ctx.client.next_part(rest);
        match node {
            Some(node) => self.send_to_node(ctx, node, part),
            None if is_copy_data => self.send_copy_part(ctx, part),
            None => {}
        }
        part.len()
    }
}
