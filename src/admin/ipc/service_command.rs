//! Commands from the supervisor to the service processes. Each service has its own type, which is also its address.

use serde::{Deserialize, Serialize};

use super::message::{RequestId, SharedCommand, Ticket};
use crate::ipc::idle_filter::IdleFilter;
use base::types::NodeId;
use cluster::promotion::SharedRecord;
use cluster::watchdog::ClusterCommand;
use cluster::watchdog::payload::Proposal;

/// The commands of one service.
pub trait ServiceCommand: Serialize {
    /// Name of the receiving process in the table of roles.
    const PROCESS: &str;
}

/// Commands for the catalog process.
#[derive(Serialize, Deserialize)]
pub enum CatalogCommand {
    /// Close these connections: a server has no room for a client, or a statement needs a database to itself.
    CloseIdle(IdleFilter),
}

impl ServiceCommand for CatalogCommand {
    const PROCESS: &str = "catalog";
}

/// Commands for the channel process.
#[derive(Serialize, Deserialize)]
pub enum ChannelCommand {
    /// Have the other members follow this command.
    Share(RequestId, Box<SharedCommand>),
    /// Pass a cancel request to the other members.
    Cancel {
        /// Process number of the cancel request.
        pid: i32,
        /// Key of the cancel request.
        key: Vec<u8>,
        /// Sent back when it is done.
        ticket: Ticket,
    },
    /// The cancel request of another member has been carried out.
    Cancelled(Ticket),
}

impl ServiceCommand for ChannelCommand {
    const PROCESS: &str = "member_channel";
}

/// Commands for the health checks of all nodes.
#[derive(Serialize, Deserialize)]
pub enum HealthCommand {
    /// Log in to this node now: a login for a client has failed, or is slow.
    CheckLogins(NodeId),
    /// Close these connections: a statement needs a database to itself.
    CloseIdle(IdleFilter),
}

impl ServiceCommand for HealthCommand {
    const PROCESS: &str = "health_check";
}

/// Commands for the replication check.
#[derive(Serialize, Deserialize)]
pub enum CheckCommand {
    /// Check the nodes now.
    CheckNodes,
    /// Close these connections: a server has no room for a client, or a statement needs a database to itself.
    CloseIdle(IdleFilter),
    /// Accept this node as the next primary.
    AcceptPrimary(NodeId),
    /// An operator has chosen the accepted node, whatever it lacks.
    AcceptLoss,
    /// An operator has accepted the loss of the logical slots of this former primary.
    GiveUpSlots(NodeId),
    /// The new program of an upgrade writes the record of the primary from now on.
    StopRecording,
    /// The store has this record of the primary.
    StoredRecord(Option<Box<SharedRecord>>),
}

impl ServiceCommand for CheckCommand {
    const PROCESS: &str = "sr_check_worker";
}

/// Commands for the watchdog process.
#[derive(Serialize, Deserialize)]
pub enum WatchdogCommand {
    /// Send this command to the other members.
    Broadcast(ClusterCommand),
    /// Store this record of the primary while this member leads.
    OfferRecord(Box<SharedRecord>),
    /// Propose a change of a node to the other members.
    Propose(Proposal),
}

impl ServiceCommand for WatchdogCommand {
    const PROCESS: &str = "watchdog";
}
