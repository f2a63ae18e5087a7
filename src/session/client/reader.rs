//! Splits the client's bytes into messages and dispatches them. A message that must wait stays in `input`.

use std::time::Instant;

use crate::console;
use crate::net::HIGH_WATER;
use crate::pool::{OutstandingRequest, ServerConn};
use crate::session::query::fast_path::FastPath;
use crate::session::{Ctx, Input, Session, SessionPhase, Step, Streaming, WorkerTask};
use crate::shm::SessionCount;
use crate::types::NodeId;
use crate::wire::frame::{self, Header};
use crate::wire::frontend;

/// Longest statement that is parsed and kept; longer ones are streamed to the primary.
pub(in crate::session) const MAX_STATEMENT_LENGTH: usize = 1 << 20;

/// Replaces longer statements in the log.
pub(in crate::session) const TOO_LONG_STATEMENT: &str = "(statement longer than 1 MiB)";

/// Maximum length of messages that contain names only.
pub(in crate::session) const MAX_SHORT_MESSAGE: usize = 64 * 1024;

/// Size of the buffered input above which reading from the client is paused.
const MAX_INPUT: usize = 64 * 1024;

impl Input {
    /// Consumes the received part of a message; the rest will be streamed to `to`, or dropped.
    pub(in crate::session) fn skip_or_stream(
        &mut self,
        header: Header,
        rest: &[u8],
        to: Option<NodeId>,
    ) -> Step {
        let received = header.length.min(rest.len());
        self.streaming = Streaming { remaining: header.length - received, to };
        Step::Done(received)
    }
}

impl Session {
    /// Handles bytes received from the client.
    pub fn on_client_data(&mut self, ctx: &mut Ctx<'_>, bytes: &[u8]) {
        self.activity.count(SessionCount::Received, bytes.len() as u64);
        self.note_request_time(ctx.shared);
        if let Some(node) = self.servers.shutting_down_node.take() {
            // A statement sent to this server now would be lost, and it would be unknown whether it ran.
            self.drop_failed_node(ctx, node, "the server closed the connection");
        }
        if self.input.bytes.is_empty() {
            let used = self.consume(ctx, bytes);
            self.input.bytes.extend_from_slice(bytes.get(used..).unwrap_or_default());
        } else {
            self.input.bytes.extend_from_slice(bytes);
            if !self.input.is_blocked {
                self.consume_input(ctx);
            }
        }
        // COPY data that the server does not read yet must not pile up in memory.
        self.input.is_blocked |= self.pipeline.copy_in.is_some() && self.is_backlogged(ctx);
        if self.input.is_blocked && (self.pipeline.copy_in.is_some() || self.input.bytes.len() > MAX_INPUT) {
            ctx.wire.pause(self.client);
        }
        if self.balance.fast_path == FastPath::Closed && self.listening.used().is_some() {
            // The client may have ended a transaction that no server knows of.
            self.deliver_notifications(ctx);
        }
    }

    /// Retries the buffered input, after an event that its next message may have waited for.
    pub fn process_input(&mut self, ctx: &mut Ctx<'_>) {
        self.input.is_blocked = false;
        self.stop_waiting_for_connection(ctx.pool);
        if let Some(waiting) = &mut self.failover.wait {
            waiting.is_active = false;
        }
        if let Some(mut session) = self.replicated() {
            session.resume(ctx);
        }
        self.consume_input(ctx);
        if !self.input.is_blocked {
            self.servers.shared_pooling.end_wait();
            self.servers.shared_pooling.has_left_write_node = false;
            ctx.wire.resume(self.client);
        }
    }

    fn consume_input(&mut self, ctx: &mut Ctx<'_>) {
        if self.input.bytes.is_empty() {
            return;
        }
        let mut input = std::mem::take(&mut self.input.bytes);
        let used = self.consume(ctx, &input);
        if used == input.len() {
            // Idle sessions keep no input buffer.
            return;
        }
        input.drain(..used);
        self.input.bytes = input;
    }

    /// Handles as many messages as possible; returns the number of consumed bytes.
    fn consume(&mut self, ctx: &mut Ctx<'_>, bytes: &[u8]) -> usize {
        let (mut at, mut started) = (0, None);
        while at < bytes.len() && !self.is_closed() {
            let rest = bytes.get(at..).unwrap_or_default();
            if self.is_backlogged(ctx) || at > 0 && self.yield_after_time_slice(ctx, &mut started) {
                self.input.is_blocked = true;
                break;
            }
            if self.input.streaming.remaining > 0 {
                at += self.stream(ctx, rest);
                continue;
            }
            match self.handle_message(ctx, rest) {
                Step::Done(used) => {
                    at += used;
                    if self.failover.wait.is_some() {
                        self.hide_wait(ctx);
                    }
                    self.consume_bytes(used);
                }
                Step::Incomplete => break,
                Step::Stall => {
                    self.input.is_blocked = true;
                    self.show_wait(ctx, rest);
                    break;
                }
            }
        }
        at
    }

    /// Lets the other sessions run first if this one has used its time slice; returns whether it has.
    #[inline(never)]
    fn yield_after_time_slice(&self, ctx: &mut Ctx<'_>, started: &mut Option<Instant>) -> bool {
        let Some(slice) = ctx.shared.time_slice else { return false };
        let now = Instant::now();
        let is_over = now.duration_since(*started.get_or_insert(now)) >= slice;
        if is_over {
            ctx.shared.tasks.push(WorkerTask::Resume { client: self.slot, session: self.identity.number });
        }
        is_over
    }

    /// Records that this many bytes at the head of the input were consumed.
    #[inline]
    pub(in crate::session) fn consume_bytes(&mut self, bytes: usize) {
        if !self.input.parser_jobs.is_empty() && !self.replication.is_script_waiting() {
            self.input.parser_jobs.clear();
        }
        if self.failover.replay_buffer.is_replaying() {
            self.failover.replay_buffer.note_consumed(bytes);
            if !self.failover.replay_buffer.is_replaying() {
                (self.failover.replay, self.failover.read_only_error) = (None, None);
            }
        }
        if self.failover.wait.is_some() && matches!(self.phase, SessionPhase::Active) {
            self.failover.wait = None;
        }
    }

    /// True if the output queue of the client or of a busy server is too long.
    #[inline(always)]
    fn is_backlogged(&self, ctx: &Ctx<'_>) -> bool {
        let is_long = |conn| ctx.wire.queued(conn) > HIGH_WATER;
        let is_server_backlogged = |slot| ctx.pool.peek(slot).is_some_and(|backend| is_long(backend.conn));
        // Servers that have answered everything have also read everything.
        let may_have_backlog = self.is_replicated() || !self.pipeline.is_all_answered();
        is_long(self.client)
            || (may_have_backlog
                && self.servers.links.iter().any(|link| is_server_backlogged(link.pool_slot)))
    }

    /// Forwards or drops the next part of a long message; returns its length.
    fn stream(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> usize {
        let part = rest.get(..self.input.streaming.remaining.min(rest.len())).unwrap_or_default();
        if let Some(node) = self.input.streaming.to {
            self.send_to_node(ctx, node, part);
        } else if self.input.is_within_copy_data {
            self.input.is_within_copy_data = part.len() < self.input.streaming.remaining;
            self.send_copy_part(ctx, part);
        }
        self.input.streaming.remaining -= part.len();
        part.len()
    }

    fn handle_message(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Step {
        if matches!(self.phase, SessionPhase::AwaitingStartup) {
            return self.first_packet(ctx, rest);
        }
        let header = match frame::header(rest) {
            Ok(Some(header)) => header,
            Ok(None) => return Step::Incomplete,
            Err(e) => {
                self.fatal(ctx, "08P01", &e.to_string());
                return Step::Incomplete;
            }
        };
        match self.phase {
            SessionPhase::Authenticating { .. } => self.password_message(ctx, header, rest),
            // Replicated sessions buffer whole messages, up to a limit of their own.
            SessionPhase::Active
                if self.exceeds_memory_limit(ctx, rest.len().min(header.length))
                    && (!self.is_replicated() || self.exceeds_memory_limit(ctx, 0)) =>
            {
                self.end_for_memory(ctx);
                Step::Incomplete
            }
            SessionPhase::Active => match self.replicated() {
                Some(mut session) => session.on_message(ctx, header, rest),
                None => self.log_and_dispatch(ctx, header, rest),
            },
            SessionPhase::Walsender => self.walsender_message(ctx, header, rest),
            SessionPhase::PgbouncerConsole(_) => self.console_message(ctx, header, rest),
            SessionPhase::AwaitingStartup
            | SessionPhase::AwaitingAuthQuery { .. }
            | SessionPhase::AwaitingServer { .. }
            | SessionPhase::AwaitingExternalCheck { .. } => Step::Stall,
            SessionPhase::Cancelling | SessionPhase::Closed => Step::Done(rest.len()),
        }
    }

    fn log_and_dispatch(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        if !ctx.config.log_client_messages {
            return self.dispatch_message(ctx, header, rest);
        }
        self.activity.log_client_message(header, rest);
        let step = self.dispatch_message(ctx, header, rest);
        if matches!(step, Step::Done(_)) {
            self.activity.on_client_message_done();
        }
        step
    }

    #[inline(always)]
    fn dispatch_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        if header.length > MAX_SHORT_MESSAGE
            && matches!(header.kind, b'D' | b'E' | b'C' | b'S' | b'H' | b'X' | b'c' | b'f')
        {
            self.fatal(ctx, "08P01", &format!("message of type {:?} is too long", header.kind as char));
            return Step::Incomplete;
        }
        let previous_path = std::mem::take(&mut self.balance.fast_path);
        if previous_path == FastPath::Open
            && matches!(header.kind, b'P' | b'B')
            && let Some(step) = self.try_fast_batch(ctx, rest)
        {
            return step;
        }
        match header.kind {
            _ if self.state.check.used().is_some()
                && !self.pipeline.skip_to_sync
                && self.check_left_state(ctx) =>
            {
                Step::Stall
            }
            b'X' if self.must_answer_before_end(ctx) => Step::Stall,
            b'X' => {
                self.on_terminate_message(ctx);
                Step::Done(rest.len())
            }
            // The next message must not become part of the batch that the internal Sync ends, nor be cancelled.
            _ if self.pipeline.own_sync_sent || self.pipeline.awaits_cancel || self.is_ready_held() => {
                Step::Stall
            }
            b'Q' | b'F' | b'P' | b'B' | b'D' | b'E' | b'C' if self.must_notify_first() => Step::Stall,
            b'Q' | b'F' | b'P' | b'B' | b'D' | b'E' | b'C' | b'H' if self.pipeline.skip_to_sync => {
                self.input.skip_or_stream(header, rest, None)
            }
            b'Q' | b'F' | b'P' | b'B' | b'D' | b'E' | b'C' if self.pipeline.copy_in.is_some() => {
                self.fail_copy(ctx);
                self.input.skip_or_stream(header, rest, None)
            }
            b'Q' | b'F' | b'P' | b'B' | b'D' | b'E' | b'C' | b'H' if self.is_aborted() => {
                self.aborted_message(ctx, header, rest)
            }
            b'Q' => self.simple_query(ctx, header, rest, previous_path),
            b'F' => self.function_call(ctx, header, rest),
            b'P' => self.parse_message(ctx, header, rest),
            b'B' => self.bind_message(ctx, header, rest),
            b'D' | b'E' | b'C' | b'H' | b'S' => match rest.get(..header.length) {
                None => Step::Incomplete,
                Some(whole) => self.short_message(ctx, header, whole),
            },
            b'd' | b'c' | b'f' => self.copy_message(ctx, header, rest),
            kind => {
                self.fatal(ctx, "08P01", &format!("invalid frontend message type {kind}"));
                Step::Incomplete
            }
        }
    }

    /// Handles a simple query; `previous_path`: state of the fast path before it.
    #[inline(always)]
    pub(in crate::session) fn simple_query(
        &mut self,
        ctx: &mut Ctx<'_>,
        header: Header,
        rest: &[u8],
        previous_path: FastPath,
    ) -> Step {
        if self.pipeline.outstanding > 0 {
            return Step::Stall;
        }
        if header.length > MAX_STATEMENT_LENGTH {
            return self.long_query(ctx, header, rest);
        }
        let Some(whole) = rest.get(..header.length) else { return Step::Incomplete };
        let text = match frontend::query(whole.get(5..).unwrap_or_default()) {
            Ok(text) => text,
            Err(e) => {
                self.fatal(ctx, "08P01", &e.to_string());
                return Step::Incomplete;
            }
        };
        if let Some(command) = console::parse_console_command(text) {
            if self.must_drain_first(ctx, None) {
                return Step::Stall;
            }
            return match self.answer_console_query(ctx, &command, text) {
                Some(Step::Done(_)) => Step::Done(header.length),
                step => self.or_error_reply(ctx, step, header),
            };
        }
        let Some(query) = self.parse(ctx, text, self.state.gucs.encoding) else { return Step::Stall };
        if previous_path == FastPath::Open
            && let Some(step) = self.try_fast_query(ctx, &query, text, whole)
        {
            return step;
        }
        self.send_simple_query(ctx, header, rest, &query, text, previous_path)
    }

    /// Ends a COPY with an error after a message that is not allowed in it; the server drops that message,
    /// too.
    fn fail_copy(&mut self, ctx: &mut Ctx<'_>) {
        let Some(node) = self.pipeline.copy_in.take() else { return };
        let mut out = Vec::new();
        frontend::put_copy_fail(&mut out, "unexpected message type during COPY from stdin");
        self.send_to_node(ctx, node, &out);
    }

    /// Sends COPY data to the node that runs the COPY. Data that comes before CopyInResponse, or after the
    /// server has rejected the rest, goes to the node that works for the client: servers ignore it outside of
    /// COPY. Waiting for the response could last forever, since a server may send it only after the Sync that
    /// follows the data.
    #[inline(never)]
    fn copy_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        if rest.len() < header.length {
            if header.kind != b'd' {
                return Step::Incomplete;
            }
            self.send_copy_part(ctx, rest.get(frame::HEADER_LENGTH..).unwrap_or_default());
            self.input.is_within_copy_data = true;
            return self.input.skip_or_stream(header, rest, None);
        }
        let node = self.pipeline.copy_in.or_else(|| self.busy_node(ctx));
        if header.kind != b'd'
            && self.pipeline.copy_in.take().is_none()
            && let Some(node) = node
            && let Some(backend) = self.servers.backend(ctx, node)
        {
            backend.outstanding.push_back(OutstandingRequest::CopyEnd);
        }
        let Some(node) = node else { return self.input.skip_or_stream(header, rest, None) };
        let header = match header.kind {
            // All complete CopyData messages go in one piece, unless each of them is logged.
            b'd' if !ctx.config.log_client_messages => {
                let length = frame::run_length(b'd', rest);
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
    fn send_copy_part(&mut self, ctx: &mut Ctx<'_>, part: &[u8]) {
        let node = self.pipeline.copy_in.or_else(|| self.busy_node(ctx));
        let (Some(node), Ok(length)) = (node, u32::try_from(part.len() + 4)) else { return };
        self.failover.replay_buffer.exclude_last_request();
        let [a, b, c, d] = length.to_be_bytes();
        self.send_to_node(ctx, node, &[b'd', a, b, c, d]);
        self.send_to_node(ctx, node, part);
    }

    /// Returns the node that has not answered the client's last messages yet.
    fn busy_node(&self, ctx: &Ctx<'_>) -> Option<NodeId> {
        let busy = |backend: u32| ctx.pool.peek(backend).is_some_and(ServerConn::has_client_request);
        let node = || self.servers.links.iter().find(|link| busy(link.pool_slot)).map(|link| link.node);
        self.pipeline.batch_node.or_else(node).filter(|_| !self.pipeline.skip_to_sync)
    }

    /// Sends the received part of a message to a node; the rest will be streamed.
    pub(in crate::session) fn send_frame(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        header: Header,
        rest: &[u8],
    ) -> Step {
        let received = rest.get(..header.length.min(rest.len())).unwrap_or_default();
        self.send_to_node(ctx, node, received);
        self.input.skip_or_stream(header, rest, Some(node))
    }

    /// Starts to buffer a request to `node`, if it may be replayed.
    pub(in crate::session) fn buffer_request(&mut self, ctx: &Ctx<'_>, node: NodeId) {
        let is_standby = self.write_node(ctx) != Some(node);
        self.failover.replay_buffer.begin_request(node, is_standby || self.transaction.is_none(), is_standby);
    }

    /// Adds an outstanding request, which ends with ReadyForQuery; later messages belong to the next one.
    #[inline(always)]
    pub(in crate::session) fn push_request(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        request: OutstandingRequest,
    ) {
        self.pipeline.last_was_simple = matches!(request, OutstandingRequest::Query);
        if let Some(backend) = self.servers.backend(ctx, node) {
            backend.outstanding.push_back(request);
        }
        self.pipeline.outstanding += 1;
        self.pipeline.request_number += 1;
        self.pipeline.sent_statements = 0;
        self.writes.allow_position_queries();
    }

    pub(in crate::session) fn send_to_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId, bytes: &[u8]) {
        let Some(link) = self.servers.links.iter().find(|link| link.node == node) else { return };
        self.failover.replay_buffer.note_sent(node, bytes);
        if let Some(backend) = ctx.pool.peek(link.pool_slot) {
            ctx.wire.send(backend.conn, bytes);
        }
    }

    /// Handles Describe, Execute, Close, Flush and Sync, which are short and therefore complete.
    #[inline(never)]
    fn short_message(&mut self, ctx: &mut Ctx<'_>, header: Header, whole: &[u8]) -> Step {
        let body = whole.get(5..).unwrap_or_default();
        let step = match header.kind {
            b'D' => frontend::describe(body).map(|target| self.describe_message(ctx, target, whole)),
            b'E' => frontend::execute(body).map(|execute| self.execute_message(ctx, execute, whole)),
            b'C' => frontend::close(body).map(|target| self.close_message(ctx, target, whole)),
            b'S' => Ok(self.sync_message(ctx, whole)),
            _ => Ok(self.flush_message(ctx, whole)),
        };
        step.unwrap_or_else(|e| {
            self.fatal(ctx, "08P01", &e.to_string());
            Step::Incomplete
        })
    }
}
