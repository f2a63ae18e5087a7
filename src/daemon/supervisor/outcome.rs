//! What becomes of a child's request: an answer, or a wait for one. `commands/replies.rs` keeps the waiting requests.

use std::path::PathBuf;
use std::time::Duration;

use admin::Command;
use admin::ipc::message::{Answer, RequestId};
use base::sys::clock::Monotonic;
use base::types::NodeId;
use cluster::failover::{self, Ticket};

/// Result of handling a request.
pub(super) enum Outcome {
    Answered(Answer),
    /// The answer follows after this wait, which may have a time limit.
    Deferred(Wait, Option<Duration>),
}

/// The event that gives a request its answer.
#[derive(PartialEq, Eq)]
pub(super) enum Wait {
    /// The failover manager ends the planned change with this ticket.
    Manager(Ticket),
    /// The node states of the watchdog's leader show the result of this request.
    Leader(Box<failover::Request>),
    /// The replication check ends a round that began after this time. Then the command to promote a node is executed.
    Roles(Box<Command>, Monotonic),
    /// The command is executed, and takes effect with a round of the replication check that begins after this time.
    Round(Monotonic),
    /// The transactions from before the pause end.
    Drain,
    /// The last connection to this detached node is closed.
    NodeDrain(NodeId),
    /// The channel process reports the answers of the other members to this request.
    Members(RequestId),
    /// A setting changes after this revision.
    Settings(u64),
    /// The command is executed, and the writes of these files end.
    Saved(Vec<PathBuf>),
}
