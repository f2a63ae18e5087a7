//! Messages of the client that are not handled yet.

use std::time::Instant;

use crate::types::NodeId;

/// Buffered input of the client.
pub(in crate::session) struct Input {
    /// Received bytes that are not consumed yet.
    pub(in crate::session) bytes: Vec<u8>,
    /// The message at the head waits for something else.
    pub(in crate::session) is_blocked: bool,
    /// The client will send nothing more, but may still read responses.
    pub(in crate::session) has_ended: bool,
    pub(in crate::session) streaming: Streaming,
    /// When the client last sent something, or last waited for a response.
    pub(in crate::session) last_active: Instant,
}

impl Input {
    /// Creates an empty buffer.
    pub(in crate::session) fn new(now: Instant) -> Input {
        let streaming = Streaming { remaining: 0, to: None };
        Input { bytes: Vec::new(), is_blocked: false, has_ended: false, streaming, last_active: now }
    }
}

/// Rest of a long client message, which is streamed or dropped.
pub(in crate::session) struct Streaming {
    pub(in crate::session) remaining: usize,
    /// Node that receives it; `None`: dropped.
    pub(in crate::session) to: Option<NodeId>,
}
