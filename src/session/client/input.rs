//! Messages of the client that are not handled yet.

use std::time::Instant;

use thin_vec::ThinVec;

use crate::session::halt::WaitFor;
use crate::session::query::ParserJob;
use crate::types::NodeId;

/// Buffered input of the client.
pub(crate) struct Input {
    /// Received bytes that are not consumed yet.
    pub(crate) bytes: Vec<u8>,
    /// What the message at the head, the login or a replicated request waits for.
    pub(crate) wait: Option<WaitFor>,
    /// That is retried at the end of this step.
    pub(super) is_woken: bool,
    /// Jobs of parser processes for that message.
    pub(crate) parser_jobs: ThinVec<ParserJob>,
    /// The client will send nothing more, but may still read responses.
    pub(crate) has_ended: bool,
    pub(crate) streaming: Streaming,
    /// The rest of the message is not dropped, but sent as CopyData messages of their own.
    pub(crate) is_within_copy_data: bool,
    /// When the client last sent something, or last waited for a response.
    pub(crate) last_active: Instant,
}

impl Input {
    /// True if further input must wait behind the message at the head.
    #[inline]
    pub(crate) fn is_blocked(&self) -> bool {
        self.wait.is_some() || self.is_woken
    }

    /// True if the node has received only a part of a message. Nothing else may be sent to it.
    pub(crate) fn is_mid_message(&self, node: NodeId) -> bool {
        self.streaming.remaining > 0 && self.streaming.to == Some(node)
    }

    /// Creates an empty buffer.
    pub(crate) fn new(now: Instant) -> Input {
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
pub(crate) struct Streaming {
    pub(crate) remaining: usize,
    /// Node that receives it; `None`: dropped.
    pub(crate) to: Option<NodeId>,
}
