//! Messages of the client that are not handled yet.

use std::time::Instant;

use super::Client;
use super::context::Ctx;
use crate::session::halt::{Halt, WaitFor};
use crate::session::worker_state::WorkerTask;
use base::types::NodeId;
use base::wire::frame::{self, Header};
use base::wire::frontend;

/// Longest statement that is parsed and kept; longer ones are streamed to the primary.
pub(crate) const MAX_STATEMENT_LENGTH: usize = 1 << 20;
/// Replaces longer statements in the log.
pub(crate) const TOO_LONG_STATEMENT: &str = "(statement longer than 1 MiB)";
/// Maximum length of messages that contain names only.
pub(crate) const MAX_SHORT_MESSAGE: usize = 64 * 1024;

/// Buffered input of the client.
pub(crate) struct Input {
    /// Received bytes that are not consumed yet.
    bytes: Vec<u8>,
    /// What the message at the head, the login or a replicated request waits for.
    pub(super) wait: Option<WaitFor>,
    /// True if the waiting message, login or replicated request is retried at the end of this step.
    pub(super) is_woken: bool,
    /// A message has waited for the catalog, and nothing was received since.
    pub(super) has_awaited_catalog: bool,
    /// The client will send nothing more, but may still read responses.
    pub(super) has_ended: bool,
    streaming: Streaming,

    /// When the client last sent something, or last waited for a response.
    last_active: Instant,
}

/// Rest of a long client message, which is streamed or dropped.
#[derive(Default)]
pub(crate) struct Streaming {
    remaining: usize,
    /// Node that receives it; `None`: dropped.
    to: Option<NodeId>,
    /// The rest is not dropped, but sent as CopyData messages of their own.
    is_copy_data: bool,
}

impl Client {
    /// True if further input must wait behind the message at the head.
    #[inline]
    pub(crate) fn is_blocked(&self) -> bool {
        self.input.wait.is_some() || self.input.is_woken
    }

    /// True if the node has received only a part of a message. Nothing else may be sent to it.
    pub(crate) fn is_mid_message(&self, node: NodeId) -> bool {
        self.input.streaming.remaining > 0 && self.input.streaming.to == Some(node)
    }

    /// Returns the length of the received part of a message; the rest will be streamed to `to`, or dropped.
    pub(crate) fn skip_or_stream(&mut self, header: Header, rest: &[u8], to: Option<NodeId>) -> usize {
        let received = header.length.min(rest.len());
        self.input.streaming = Streaming { remaining: header.length - received, to, is_copy_data: false };
        received
    }

    /// Returns the received bytes that are not consumed yet.
    #[inline]
    pub(crate) fn input(&self) -> &[u8] {
        &self.input.bytes
    }

    /// Appends received bytes.
    #[inline]
    pub(crate) fn buffer(&mut self, bytes: &[u8]) {
        self.input.bytes.extend_from_slice(bytes);
    }

    /// Takes the input, to handle it. `put_back` must follow.
    pub(crate) fn take_input(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.input.bytes)
    }

    /// Puts messages before the buffered input, without the first `used` bytes. Idle sessions keep no buffer.
    pub(crate) fn put_back(&mut self, mut messages: Vec<u8>, used: usize) {
        if used < messages.len() {
            messages.drain(..used);
            messages.append(&mut self.input.bytes);
            self.input.bytes = messages;
        }
    }

    /// Drops the message that waits at the head of the input; returns its type and its received length.
    pub(crate) fn drop_waiting_message(&mut self) -> Option<(u8, usize)> {
        if !self.is_blocked() {
            return None;
        }
        let header = frame::header(self.input()).ok().flatten()?;
        let input = self.take_input();
        let received = self.skip_or_stream(header, &input, None);
        self.put_back(input, received);
        Some((header.kind, received))
    }

    /// Records that the client will send nothing more; returns false if that is known already.
    pub(crate) fn end_input(&mut self) -> bool {
        !std::mem::replace(&mut self.input.has_ended, true)
    }

    /// Lets a Terminate follow the complete messages.
    pub(crate) fn append_terminate(&mut self) {
        self.input.bytes.truncate(frame::complete_length(&self.input.bytes));
        frontend::put_terminate(&mut self.input.bytes);
    }

    /// True if the next bytes are the rest of a long message.
    #[inline]
    pub(crate) fn is_streaming(&self) -> bool {
        self.input.streaming.remaining > 0
    }

    /// Consumes the next part of a long message. Returns it, its node, and whether it is COPY data.
    pub(crate) fn next_part<'a>(&mut self, rest: &'a [u8]) -> (&'a [u8], Option<NodeId>, bool) {
        let streaming = &mut self.input.streaming;
        let part = rest.get(..streaming.remaining).unwrap_or(rest);
        streaming.remaining -= part.len();
        (part, streaming.to, streaming.is_copy_data)
    }

    /// Like `skip_or_stream`, for a CopyData message.
    pub(crate) fn stream_copy_data(&mut self, header: Header, rest: &[u8]) -> usize {
        let received = self.skip_or_stream(header, rest, None);
        self.input.streaming.is_copy_data = true;
        received
    }

    /// Called when the requests of a lost node are replayed. If the last one was being streamed there, its message begins again.
    pub(crate) fn restart_streaming(&mut self, node: NodeId) {
        if self.input.streaming.to == Some(node) {
            self.input.streaming = Streaming::default();
        }
    }

    /// Estimates the memory of the input in bytes. Each parser job has a copy of the text.
    pub(crate) fn input_memory(&self) -> usize {
        self.input.bytes.capacity() + self.message.rare.parser_jobs.len() * self.input.bytes.len()
    }

    /// Returns when the client last sent something, or last waited for a response.
    pub(crate) fn last_active(&self) -> Instant {
        self.input.last_active
    }

    pub(crate) fn note_activity(&mut self, now: Instant) {
        self.input.last_active = now;
    }
}

impl Input {
    /// Creates an empty buffer.
    pub(super) fn new(now: Instant) -> Input {
        let streaming = Streaming::default();
        Input {
            bytes: Vec::new(),
            wait: None,
            is_woken: false,
            has_awaited_catalog: false,
            has_ended: false,
            streaming,

            last_active: now,
        }
    }
}

impl Ctx<'_> {
    /// Lets the other sessions run first if this one has used its time slice; returns whether it has.
    #[inline(never)]
    pub(crate) fn yield_after_time_slice(&mut self, started: &mut Option<Instant>) -> bool {
        let Some(slice) = self.shared.time_slice else { return false };
        let now = Instant::now();
        let is_over = now.duration_since(*started.get_or_insert(now)) >= slice;
        if is_over {
            self.shared
                .tasks
                .push(WorkerTask::Resume { client: self.client.slot(), session: self.client.number() });
        }
        is_over
    }
}

/// Returns the names at the start of a Bind message, of which `rest` may have only a part.
pub(crate) fn bind_names(header: Header, rest: &[u8]) -> Result<frontend::BindHead<'_>, Halt> {
    let body = rest.get(5..header.length.min(rest.len())).unwrap_or_default();
    frontend::bind_head(body)?.ok_or_else(|| {
        if rest.len() < header.length {
            Halt::Incomplete
        } else {
            Halt::violation("Bind message ends within its names")
        }
    })
}
