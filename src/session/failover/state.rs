//! What a session needs to survive the loss of a node.

use super::primary_search::PrimarySearch;
use super::read_only_error::ReadOnlyError;
use super::replay::Replay;
use super::replay_buffer::ReplayBuffer;
use super::wait::FailoverWait;
use crate::session::on_demand::OnDemand;

/// Requests that can be replayed, and what the message at the head of the input waits for.
#[derive(Default)]
pub(in crate::session) struct Failover {
    /// Since when the message at the head of the input waits for the cluster.
    pub(in crate::session) wait: Option<Box<FailoverWait>>,
    pub(in crate::session) replay_buffer: ReplayBuffer,
    pub(in crate::session) replay: Option<Box<Replay>>,
    pub(in crate::session) read_only_error: Option<Box<ReadOnlyError>>,
    pub(in crate::session) primary_search: OnDemand<PrimarySearch>,
}
