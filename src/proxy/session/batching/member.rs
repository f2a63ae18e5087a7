//! One read in a batch, and what its session does when the answer arrives. A *batch* consists of reads of several sessions that
//! were waiting for a connection, and are sent to a server together.
//!
//! Until the answer arrives, the request stays in the session's input, and nothing about it is recorded. So a batch that is given
//! up leaves nothing to undo. With the answer, the session records the whole request at once, from its begin to its end.

use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::session::auto_prepare::HeldRead;
use crate::session::client::{Ctx, logs_messages};
use crate::session::core::Core;
use crate::session::core::requests::StatementKind;
use base::types::{NodeId, SessionSlot};
use base::wire::{backend, frame};
use routing::route::adaptive::RunningStatement;
use sql::ParsedQuery;
use state::config::LogBackendMessages;
use state::shm::{SessionCount, StatementCount};

/// A read in a batch.
pub(crate) struct BatchedStatement {
    pub(super) session: SessionSlot,
    /// Number of the batch. The session compares it, because it may have left this batch and joined another one meanwhile.
    pub(super) number: u64,
    pub(super) query: Rc<ParsedQuery>,
    pub(super) read: HeldRead,
    /// The server process that runs the batch.
    pub(super) pid: i32,
    /// Length of the request in the session's input.
    pub(super) length: usize,
    /// Measures the response time of the whole batch, from which adaptive load balancing learns how fast the node is. Only the
    /// first read has it.
    pub(super) measurement: Option<RunningStatement>,
}

/// The part of a batch's response that belongs to one read.
#[derive(Clone, Copy)]
pub(crate) struct BatchAnswer<'a> {
    pub(super) node: NodeId,
    pub(super) messages: &'a [u8],
    /// This read's share of the time of the batch.
    pub(super) duration: Duration,
}

impl BatchAnswer<'_> {
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }
}

impl BatchedStatement {
    pub(crate) fn session(&self) -> SessionSlot {
        self.session
    }

    pub(crate) fn query(&self) -> &Rc<ParsedQuery> {
        &self.query
    }

    /// Returns the length of the request in the session's input.
    pub(crate) fn length(&self) -> usize {
        self.length
    }

    /// Returns the SQL text of the read. `input` is the session's input, which begins with the request.
    pub(crate) fn text<'a>(&'a self, input: &'a [u8]) -> &'a [u8] {
        match self.read.prepared() {
            Some(prepared) => prepared.text(),
            None => input.get(frame::HEADER_LENGTH..self.length - 1).unwrap_or_default(),
        }
    }

    /// Takes the session out of the batch, and returns the response for its client, as two slices to be sent one after the other.
    ///
    /// Returns `None` if the answer cannot be used, for example because it has other columns than the client expects. The request
    /// is then handled again, and runs alone. Also returns `None` if the session has left the batch earlier, and no longer wants
    /// the answer.
    pub(crate) fn accept<'a>(
        &self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        answer: BatchAnswer<'a>,
    ) -> Option<[&'a [u8]; 2]> {
        match self.read.response(ctx, answer.messages) {
            Ok(response) if core.servers.leave_batch(self.number) => Some(response),
            _ => {
                let counters = ctx.shared.segment.counters.of(ctx.shared.worker, answer.node);
                counters.repeated_reads.fetch_add(1, Relaxed);
                core.repeat_batched(ctx, self.number, true);
                None
            }
        }
    }

    /// Adds the read to the statistics and the log, as part of the session's open request. `rule` is the number of the routing
    /// rule that has chosen its node.
    pub(crate) fn count(
        &self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        input: &[u8],
        answer: BatchAnswer<'_>,
        rule: u8,
    ) {
        let BatchAnswer { node, messages, duration } = answer;
        let text = self.text(input);
        let mut call = ctx.begin_call(&self.query, text, Some((node, rule)));
        if let Some(call) = &mut call {
            call.add(StatementCount::Batched, 1);
            if self.read.has_substitute() {
                call.count_prepared();
            }
        }
        if logs_messages(&ctx.config) {
            let request = input.get(..self.length).unwrap_or_default();
            core.servers.log_sent_messages(ctx, node, self.pid, request, text);
        }
        let kind = match self.read.prepared() {
            Some(prepared) => StatementKind::Execute(Some(Rc::clone(prepared))),
            None => StatementKind::Simple(Rc::clone(&self.query)),
        };
        core.requests.time_batched(ctx, node, kind, duration, call);
        core.requests.count_rows(Some(backend::response_rows(messages)));
        core.requests.count_answer_bytes(messages.len(), ctx.shared.now);
    }

    /// Sends the result of `accept` to the client, after the session has finished the request.
    pub(crate) fn send_response(&self, ctx: &mut Ctx<'_>, core: &Core, node: NodeId, response: [&[u8]; 2]) {
        if let Some(prepared) = self.read.prepared()
            && !prepared.name().is_empty()
        {
            prepared.note_execution();
            ctx.client.count(SessionCount::Binds, 1);
        }

        let mut out = std::mem::take(ctx.shared.scratch.messages_mut());
        out.clear();
        for part in response {
            out.extend_from_slice(part);
        }
        // The server sends one ReadyForQuery for the whole batch, but each client needs its own.
        backend::put_ready(&mut out, core.state.status());
        if ctx.config.log_backend_messages != LogBackendMessages::None {
            for (header, _) in frame::messages(&out) {
                ctx.client.log_server_message(ctx.config.log_backend_messages, node, header.kind);
            }
        }
        ctx.forward(&out);
        *ctx.shared.scratch.messages_mut() = out;
    }

    /// Passes on the ParameterStatus messages that the server has sent within the response to the batch, unless the session has
    /// left the batch.
    pub(super) fn forward_settings(&self, ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, messages: &[u8]) {
        for (_, message) in frame::messages(messages) {
            if core.servers.is_in_batch(self.number)
                && core.state.settings_mut().on_parameter(ctx, node, frame::body(message), false)
            {
                ctx.forward(message);
            }
        }
    }
}
