//! Messages of the client that are not handled yet.

use std::time::Instant;

use thin_vec::ThinVec;

use crate::session::WaitFor;
use crate::session::query::parsing::ParserJob;
use crate::types::NodeId;

/// Buffered input of the client.
pub(in crate::session) struct Input {
    /// Received bytes that are not consumed yet.
    pub(in crate::session) bytes: Vec<u8>,
    /// What the message at the head, the login or a replicated request waits for.
    pub(in crate::session) wait: Option<WaitFor>,
    /// That is retried at the end of this step.
    pub(super) is_woken: bool,
    /// Jobs of parser processes for that message.
    pub(in crate::session) parser_jobs: ThinVec<ParserJob>,
    /// The client will send nothing more, but may still read responses.
    pub(in crate::session) has_ended: bool,
    pub(in crate::session) streaming: Streaming,
    /// The rest of the message is not dropped, but sent as CopyData messages of their own.
    pub(in crate::session) is_within_copy_data: bool,
    /// When the client last sent something, or last waited for a response.
    pub(in crate::session) last_active: Instant,
}

impl Input {
    /// True if further input must wait behind the message at the head.
    #[inline]
    pub(in crate::session) fn is_blocked(&self) -> bool {
        self.wait.is_some() || self.is_woken
    }

    /// True if the node has received only a part of a message. Nothing else may be sent to it.
    pub(in crate::session) fn is_mid_message(&self, node: NodeId) -> bool {
        self.streaming.remaining > 0 && self.streaming.to == Some(node)
    }

    /// Creates an empty buffer.
    pub(in crate::session) fn new(now: Instant) -> Input {
        let streaming = Streaming::default();
        Input {
            bytes: Vec::new(),
            wait: None,
            is_woken: false,
            parser_jobs: ThinVec::new(),
            has_ended: false,
            streaming,
            is_within_copy_data: false,
            last_active: now,
        }
    }
}

/// Rest of a long client message, which is streamed or dropped.
#[derive(Default)]
pub(in crate::session) struct Streaming {
    pub(in crate::session) remaining: usize,
    /// Node that receives it; `None`: dropped.
    pub(in crate::session) to: Option<NodeId>,
}
