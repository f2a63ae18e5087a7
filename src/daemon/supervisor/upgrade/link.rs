//! The messages on the socket between the old and the new supervisor. Both may be of different versions.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use serde::{Deserialize, Serialize};

use admin::ipc::message::{self, StopMode, Ticket};
use base::sys::process::ProcessId;
use base::sys::socket::send_packet;
use base::types::NodeId;
use cluster::failover::NodeStates;
use state::shm::{Cause, IncidentNote, NodeAddresses, WriteLease};

/// One end of the socket.
pub(super) struct Link {
    pub(super) fd: OwnedFd,
    /// The nodes of this program, which go with each message. `None` unless the other program is known to read
    /// [`UpgradeMessage::Addressed`], which release 1.5.0 does not.
    pub(super) addresses: Option<NodeAddresses>,
}

impl AsFd for Link {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Messages between the old and the new supervisor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum UpgradeMessage {
    /// A message with the sender's list of nodes, which tells the server that each node number means (`numbering.rs`).
    Addressed(NodeAddresses, Box<UpgradeMessage>),
    /// From the new program: it serves clients, and asks to take over.
    AskTakeover,
    /// From the old program: no failover is in progress, and it begins none from now on.
    GrantTakeover,
    /// From the new program: it has taken over.
    Ready,
    /// From the new program: it could not start, with the reason.
    Failed(String),
    /// From the new program: cancel request for a session that the old program may have.
    Cancel { pid: i32, key: Vec<u8>, ticket: Ticket },
    /// From the new program: request that concerns sessions of the old program.
    SessionCommand(message::Request),
    /// From the old program: the cancel request is done.
    Cancelled(Ticket),
    /// From the old program: a client may be waiting for which the kernel woke no new worker.
    LookForClients,
    /// From the new program: shut down, because the whole service stops.
    Stop(StopMode),
    /// Node states from the program that decides about them, with the number of its query hold.
    Nodes(NodeStates, u64),
    /// From the old program: a reload has changed its list of nodes, so it needs their states again.
    AskNodes,
    /// From the old program: a node failed in one of its sessions.
    NodeFailed { node: NodeId, reason: String, cause: Cause, by: ProcessId },
    /// From the old program: its transactions from before this query hold have ended.
    Quiet(u64),
    /// From the old program: its watchdog process has ended.
    Membership { lease: WriteLease, was_leader: bool },
    /// From the new program: a change of the lease.
    Lease(WriteLease),
    /// From the old program: its workers or its gateway are silent.
    Silence(IncidentNote),
}

pub(super) fn send_message(link: &Link, message: &UpgradeMessage) -> io::Result<()> {
    let addressed = link.addresses.clone().map(|it| UpgradeMessage::Addressed(it, Box::new(message.clone())));
    send_packet(link, &serde_json::to_vec(addressed.as_ref().unwrap_or(message))?)
}

#[test]
fn messages_of_1_5_0_keep_each_value() {
    for line in include_str!("../../../../tests/data/stored/1.5.0/messages/upgrade.jsonl").lines() {
        let message: UpgradeMessage = base::stored::from_json(line.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&message).unwrap(), line);
    }
}
