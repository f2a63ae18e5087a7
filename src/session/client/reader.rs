//! The loop of a session: splits the client's bytes into messages, dispatches them, and turns a `Halt` into a wait, an
//! error or the end. A message that must wait stays in `input`, and nothing else retries it.

use std::time::Instant;

use super::input::{Input, Streaming};
use crate::net::HIGH_WATER;
use crate::pool::{OutstandingRequest, ServerConn};
use crate::session::context::{Ctx, WorkerTask};
use crate::session::halt::{Halt, Step, WaitFor};
use crate::session::limits::memory_exceeded;
use crate::session::{Session, SessionPhase};
use crate::shm::SessionCount;
use crate::types::{NodeId, PoolSlot};
use crate::wire::frame::{self, Header};
use crate::wire::{backend, frontend};

/// Longest statement that is parsed and kept; longer ones are streamed to the primary.
pub(crate) const MAX_STATEMENT_LENGTH: usize = 1 << 20;
/// Replaces longer statements in the log.
pub(crate) const TOO_LONG_STATEMENT: &str = "(statement longer than 1 MiB)";
/// Maximum length of messages that contain names only.
pub(crate) const MAX_SHORT_MESSAGE: usize = 64 * 1024;
/// Size of the buffered input above which reading from the client is paused.
const MAX_INPUT: usize = 64 * 1024;

impl Input {
    /// Returns the length of the received part of a message; the rest will be streamed to `to`, or dropped.
    pub(crate) fn skip_or_stream(&mut self, header: Header, rest: &[u8], to: Option<NodeId>) -> usize {
        let received = header.length.min(rest.len());
        self.streaming = Streaming { remaining: header.length - received, to };
        received
    }
}

impl Session {
    /// Handles an event, and then all that can continue after it.
    #[inline(always)]
    pub(crate) fn step(&mut self, ctx: &mut Ctx<'_>, event: impl FnOnce(&mut Session, &mut Ctx<'_>)) {
        event(self, ctx);
        loop {
            if !self.input.is_woken
                && self.may_have_spare_connection()
                && ctx.pool.settings.transaction_pooling
            {
                self.return_spare_connections(ctx);
            }
            if !self.input.is_woken {
                break;
            }
            self.retry(ctx);
        }
    }

    /// Lets the session retry what it waits for, at the end of this step.
    #[inline]
    pub fn wake(&mut self) {
        self.input.is_woken = true;
    }

    /// Wakes the session if it waits. Otherwise returns the connections that it no longer needs.
    pub(crate) fn wake_or_release(&mut self, ctx: &mut Ctx<'_>) {
        if self.input.is_blocked() { self.wake() } else { self.update_shared_pooling(ctx) }
    }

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
            if !self.input.is_blocked() {
                self.consume_input(ctx);
            }
        }
        // COPY data that the server does not read yet must not pile up in memory.
        if self.requests.copy_in().is_some() && self.is_backlogged(ctx) {
            self.input.wait.get_or_insert(WaitFor::Output);
        }
        if self.input.is_blocked()
            && (self.requests.copy_in().is_some() || self.input.bytes.len() > MAX_INPUT)
        {
            ctx.wire.pause(self.client);
        }
        if self.listening.used().is_some() {
            // The client may have ended a transaction that no server knows of.
            self.deliver_notifications(ctx);
        }
    }

    /// Handles a client that has ended its input, but may still read: completes the received messages, as if
    /// a Terminate followed them.
    pub fn on_client_input_ended(&mut self, ctx: &mut Ctx<'_>) {
        if std::mem::replace(&mut self.input.has_ended, true) {
            // TLS and the socket report their ends separately.
            return;
        }
        let can_complete = matches!(self.phase, SessionPhase::Active)
            && self.input.streaming.remaining == 0
            && !self.replication.is_copying();
        if !can_complete {
            self.on_client_closed(ctx);
            return ctx.wire.close(self.client);
        }
        self.input.bytes.truncate(frame::complete_length(&self.input.bytes));
        frontend::put_terminate(&mut self.input.bytes);
        self.retry(ctx);
        if !self.is_closed()
            && !self.servers.is_mid_message(ctx)
            && let Some((name, value)) = self.state.parameters.iter().next()
        {
            // If the client has closed the connection completely, this makes its host report that. Otherwise
            // it has no effect.
            self.send_to_client(ctx, |out| backend::put_parameter_status(out, name, value));
        }
    }

    /// Retries what the session has waited for.
    #[inline(never)]
    fn retry(&mut self, ctx: &mut Ctx<'_>) {
        (self.input.wait, self.input.is_woken) = (None, false);
        self.stop_waiting_for_connection(ctx.pool);
        match self.phase {
            SessionPhase::Closed => return,
            SessionPhase::AwaitingServer { .. } => return self.attach_first_server(ctx),
            SessionPhase::AwaitingAuthQuery { method, .. } => return self.find_user_secret(ctx, method),
            _ => {}
        }
        if let Some(mut session) = self.replicated() {
            session.resume(ctx);
        }
        self.consume_input(ctx);
        self.drop_unawaited_answers();
        if self.input.wait.is_none() {
            self.servers.shared_pooling.end_wait();
            self.servers.shared_pooling.has_left_write_node = false;
            ctx.wire.resume(self.client);
        }
        if self.requests.outstanding() == 0 && !self.input.is_woken {
            self.update_shared_pooling(ctx);
        }
    }

    /// Drops the answers for a message that has ended without them: they would be too old for a later one.
    fn drop_unawaited_answers(&mut self) {
        if let Some(cache) =
            self.result_cache.used_mut().filter(|_| self.input.wait != Some(WaitFor::Memcached))
        {
            cache.fetch = None;
        }
        if let Some(console) =
            self.console.used_mut().filter(|_| self.input.wait != Some(WaitFor::SuperuserCheck))
        {
            console.superuser_check = None;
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
            let step = if self.is_backlogged(ctx) {
                Err(WaitFor::Output.into())
            } else if at > 0 && self.yield_after_time_slice(ctx, &mut started) {
                Err(WaitFor::Turn.into())
            } else if self.input.streaming.remaining > 0 {
                at += self.stream(ctx, rest);
                continue;
            } else {
                self.handle_message(ctx, rest)
            };
            match step {
                Ok(used) => {
                    at += used;
                    if self.failover.wait.is_some() {
                        self.hide_wait(ctx);
                    }
                    self.consume_bytes(used);
                }
                Err(halt) => {
                    self.on_halt(ctx, halt, rest);
                    break;
                }
            }
        }
        at
    }

    /// Lets a message wait, or ends the session.
    #[inline(never)]
    pub(crate) fn on_halt(&mut self, ctx: &mut Ctx<'_>, halt: Halt, message: &[u8]) {
        match halt {
            Halt::Incomplete => {}
            Halt::Wait(reason) => {
                debug_assert!(
                    reason != WaitFor::Responses || !self.requests.is_all_answered(),
                    "no response will come"
                );
                // The login or a replicated request may wait already, ahead of the message.
                self.input.wait.get_or_insert(reason);
                self.show_wait(ctx, message);
            }
            // The kinds of sessions that can continue after an error have answered it.
            Halt::Reject(error) => {
                let mut out = Vec::new();
                error.put(&mut out);
                self.send_and_close(ctx, &out);
            }
            Halt::Close(error) => self.fatal_with(ctx, error.code, &error.message, None, error.hint),
        }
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
    pub(crate) fn consume_bytes(&mut self, bytes: usize) {
        if !self.input.parser_jobs.is_empty() && !self.replication.is_script_waiting() {
            self.input.parser_jobs.clear();
        }
        if self.requests.is_replaying() {
            self.requests.note_consumed(bytes);
            if !self.requests.is_replaying() {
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
        let may_have_backlog = self.is_walsender() || !self.requests.is_all_answered();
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
        let header = frame::header(rest)?.ok_or(Halt::Incomplete)?;
        match self.phase {
            SessionPhase::Authenticating { .. } => self.password_message(ctx, header, rest),
            // Replicated sessions buffer whole messages, up to a limit of their own.
            SessionPhase::Active
                if self.exceeds_memory_limit(ctx, rest.len().min(header.length))
                    && (!self.is_replicated() || self.exceeds_memory_limit(ctx, 0)) =>
            {
                Err(memory_exceeded(ctx))
            }
            SessionPhase::Active => match self.replicated() {
                Some(mut session) => session.on_message(ctx, header, rest),
                None => self.routed_message(ctx, header, rest),
            },
            SessionPhase::Walsender => self.walsender_message(ctx, header, rest),
            SessionPhase::PgbouncerConsole(_) => self.console_message(ctx, header, rest),
            SessionPhase::AwaitingStartup
            | SessionPhase::AwaitingAuthQuery { .. }
            | SessionPhase::AwaitingServer { .. }
            | SessionPhase::AwaitingExternalCheck { .. } => Err(WaitFor::Login.into()),
            SessionPhase::Cancelling | SessionPhase::Closed => Ok(rest.len()),
        }
    }

    /// Handles a message of a routed session, or answers it with an error.
    fn routed_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        let is_logged = ctx.config.log_client_messages;
        if is_logged {
            self.activity.log_client_message(header, rest);
        }
        let used = match self.dispatch_message(ctx, header, rest) {
            Err(Halt::Reject(error)) => {
                if !matches!(header.kind, b'Q' | b'F') {
                    self.drain(ctx, None)?;
                }
                self.reject_message(ctx, header, *error);
                self.input.skip_or_stream(header, rest, None)
            }
            step => step?,
        };
        if is_logged {
            self.activity.on_client_message_done();
        }
        Ok(used)
    }

    #[inline(always)]
    fn dispatch_message(&mut self, ctx: &mut Ctx<'_>, header: Header, rest: &[u8]) -> Step {
        if header.length > MAX_SHORT_MESSAGE
            && matches!(header.kind, b'D' | b'E' | b'C' | b'S' | b'H' | b'X' | b'c' | b'f')
        {
            return Err(Halt::violation(format!("message of type {:?} is too long", header.kind as char)));
        }

        match header.kind {
            _ if self.state.check.used().is_some()
                && !self.requests.skip_to_sync()
                && self.check_left_state(ctx) =>
            {
                Err(WaitFor::InternalQuery.into())
            }
            _ if self.is_ready_held() => Err(WaitFor::Listener.into()),
            b'X' if self.must_answer_before_end(ctx) => Err(WaitFor::Responses.into()),
            b'X' => {
                self.on_terminate_message(ctx);
                Ok(rest.len())
            }
            // The next message must not become part of the batch that the internal Sync ends, nor be cancelled.
            _ if self.requests.own_sync_sent() => Err(WaitFor::Responses.into()),
            _ if self.requests.awaits_cancel() => Err(WaitFor::Cancel.into()),
            b'Q' | b'F' | b'P' | b'B' | b'D' | b'E' | b'C' if self.must_notify_first() => {
                Err(WaitFor::Responses.into())
            }
            b'Q' | b'F' | b'P' | b'B' | b'D' | b'E' | b'C' | b'H' if self.requests.skip_to_sync() => {
                Ok(self.input.skip_or_stream(header, rest, None))
            }
            b'Q' | b'F' | b'P' | b'B' | b'D' | b'E' | b'C' if self.requests.copy_in().is_some() => {
                self.fail_copy(ctx);
                Ok(self.input.skip_or_stream(header, rest, None))
            }
            b'Q' | b'F' | b'P' | b'B' | b'D' | b'E' | b'C' | b'H' if self.is_aborted() => {
                self.aborted_message(ctx, header, rest)
            }
            b'Q' => self.simple_query(ctx, header, rest),
            b'F' => self.function_call(ctx, header, rest),
            b'P' | b'B' if let Some(length) = self.whole_batch(ctx, rest)? => Ok(length),
            b'P' => self.parse_message(ctx, header, rest),
            b'B' => self.bind_message(ctx, header, rest),
            b'D' | b'E' | b'C' | b'H' | b'S' => match rest.get(..header.length) {
                None => Err(Halt::Incomplete),
                Some(whole) => self.short_message(ctx, header, whole),
            },
            b'd' | b'c' | b'f' => self.copy_message(ctx, header, rest),
            kind => Err(Halt::violation(format!("invalid frontend message type {kind}"))),
        }
    }

    /// Ends a COPY with an error after a message that is not allowed in it; the server drops that message,
    /// too.
    fn fail_copy(&mut self, ctx: &mut Ctx<'_>) {
        let Some(node) = self.requests.end_copy() else { return };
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
                return Err(Halt::Incomplete);
            }
            self.send_copy_part(ctx, frame::body(rest));
            self.input.is_within_copy_data = true;
            return Ok(self.input.skip_or_stream(header, rest, None));
        }
        let node = self.requests.copy_in().or_else(|| self.busy_node(ctx));
        if header.kind != b'd'
            && self.requests.end_copy().is_none()
            && let Some(node) = node
            && let Some(backend) = self.servers.backend(ctx, node)
        {
            backend.outstanding.push_back(OutstandingRequest::CopyEnd);
        }
        let Some(node) = node else { return Ok(self.input.skip_or_stream(header, rest, None)) };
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
        let node = self.requests.copy_in().or_else(|| self.busy_node(ctx));
        let (Some(node), Ok(length)) = (node, u32::try_from(part.len() + 4)) else { return };
        self.requests.exclude_last_request();
        let [a, b, c, d] = length.to_be_bytes();
        self.send_to_node(ctx, node, &[b'd', a, b, c, d]);
        self.send_to_node(ctx, node, part);
    }

    /// Returns the node that has not answered the client's last messages yet.
    fn busy_node(&self, ctx: &Ctx<'_>) -> Option<NodeId> {
        let busy = |backend: PoolSlot| ctx.pool.peek(backend).is_some_and(ServerConn::has_client_request);
        let node = || self.servers.links.iter().find(|link| busy(link.pool_slot)).map(|link| link.node);
        self.requests.batch_node().or_else(node).filter(|_| !self.requests.skip_to_sync())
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
        Ok(self.input.skip_or_stream(header, rest, Some(node)))
    }

    pub(crate) fn send_to_node(&mut self, ctx: &mut Ctx<'_>, node: NodeId, bytes: &[u8]) {
        let Some(link) = self.servers.links.iter().find(|link| link.node == node) else { return };
        self.requests.note_sent(bytes);
        if let Some(backend) = ctx.pool.peek(link.pool_slot) {
            ctx.wire.send(backend.conn, bytes);
        }
    }

    /// Handles Describe, Execute, Close, Flush and Sync, which are short and therefore complete.
    #[inline(never)]
    fn short_message(&mut self, ctx: &mut Ctx<'_>, header: Header, whole: &[u8]) -> Step {
        let body = frame::body(whole);
        match header.kind {
            b'D' => self.describe_message(ctx, frontend::describe(body)?, whole),
            b'E' => self.execute_message(ctx, frontend::execute(body)?, whole),
            b'C' => self.close_message(ctx, frontend::close(body)?, whole),
            b'S' => self.sync_message(ctx, whole),
            _ => self.flush_message(ctx, whole),
        }
    }
}
