//! What a session needs to survive the loss of a node.

use super::primary_search::PrimarySearch;
use super::read_only_error::ReadOnlyError;
use super::replay::Replay;
use super::wait::FailoverWait;
use crate::session::on_demand::OnDemand;

/// Requests that can be replayed, and what the message at the head of the input waits for.
#[derive(Default)]
pub(crate) struct Failover {
    /// Since when the message at the head of the input waits for the cluster.
    pub(crate) wait: Option<Box<FailoverWait>>,

    pub(crate) replay: Option<Box<Replay>>,
    pub(crate) read_only_error: Option<Box<ReadOnlyError>>,
    pub(crate) primary_search: OnDemand<PrimarySearch>,
}
