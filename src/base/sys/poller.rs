//! Waits for the readiness of many descriptors: with epoll, or in the portable backend with mio.

pub use super::backend::{Poller, Wakeup};

/// Maximum number of events per wait.
pub(super) const MAX_EVENTS: usize = 512;

/// What a descriptor is watched for. Each change is reported once (edge-triggered).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interest {
    Readable,
    ReadableOrWritable,
}

/// An event of a descriptor.
#[derive(Clone, Copy, Debug)]
pub struct Readiness {
    /// The number with which the descriptor was added.
    pub token: usize,
    pub is_readable: bool,
    /// The peer has ended its output, or the socket has failed.
    pub is_read_closed: bool,
    /// A write would not block. It may fail.
    pub is_writable: bool,
}
