//! Messages between children and the supervisor: one JSON document a datagram.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::service_command::ServiceCommand;
pub use crate::admin::StopMode;
use crate::admin::{DatabaseChange, MoveOptions, ReloadReport, SessionId, Weight};
use crate::cluster::failover;
use crate::cluster::probe::succession::{Record, SharedRecord};
use crate::cluster::shared_settings::{Setting, Version};
use crate::config::ClusterMove;
use crate::pool::{IdleFilter, YieldRequest};
use crate::shm::{EventNote, StatementRule};
use crate::sys::socket::{receive_packet, send_packet};
use crate::types::NodeId;
use crate::watchdog::ClusterCommand;

/// Requests of a child.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Pass a cancel request to the worker that has the session.
    Cancel {
        /// Worker that has the session; `None` if no worker of this program does.
        worker: Option<usize>,
        /// Process number of the cancel request.
        pid: i32,
        /// Key of the cancel request.
        key: Vec<u8>,
        /// Identifies the client that waits for the end of the cancel request.
        ticket: Ticket,
    },
    /// A cancel request has been carried out.
    Cancelled(Ticket),
    /// The kernel woke only this worker for a new client, and it has no free session slot.
    ClientWaits,
    /// This worker has no free session slot left.
    WorkerFull,
    /// A command for a node or an observation about it, for the failover manager.
    Failover(failover::Request),
    /// Node states decided by the watchdog leader.
    NodeStates(failover::NodeStates),
    /// The assumed primary refused a write: check the roles now.
    CheckRoles,
    /// The host name of this node has another address. Repeated by each worker that notices it.
    NodeMoved(NodeId),
    /// DNS has a new address for the host name of this node.
    AddressChanged(NodeId),
    /// Close these idle connections in all workers.
    CloseIdle(IdleFilter),
    /// End the sessions in this database, which a client has dropped by force.
    DatabaseDropped(String),
    /// Let each worker with more connections than its share close one.
    YieldConnections(YieldRequest),
    /// Cancel what the session with this process ID runs on nodes other than that of the process.
    CancelOnOtherNodes(i32),
    /// Reload the configuration in all processes.
    Reload,
    /// Start a new log file.
    RotateLog,
    /// Stop the whole program.
    Stop(StopMode),
    /// Cancel the running statement of a session.
    CancelSession(SessionId),
    /// Terminate a session.
    TerminateSession(SessionId),
    /// Cancel or terminate the session with a process ID, if the caller has the right.
    Signal(crate::admin::Signal),
    /// Hold new transactions back; answered when the running ones have ended.
    Pause,
    /// End the pause.
    Resume,
    /// Pause, close or clear a database.
    ChangeDatabase {
        /// Name of the database.
        database: String,
        /// What to do.
        change: DatabaseChange,
    },
    /// Add or replace a rule for statements.
    SetRule(Box<StatementRule>),
    /// Remove the rule with this name.
    DropRule(String),
    /// Change the load-balancing weight of a node.
    SetWeight {
        /// The node.
        node: NodeId,
        /// Its new weight.
        weight: Weight,
    },
    /// Forget what adaptive routing has learned.
    ResetAdaptive,
    /// A step of a move to another cluster.
    Move(MoveRequest),
    /// Make the watchdog process join (true) or leave the watchdog cluster.
    SetWatchdogMembership(bool),
    /// Execute this here and on all other members of the watchdog cluster.
    ClusterCommand(ClusterCommand),
    /// Invalidate all results in the query cache.
    InvalidateCache,
    /// Put a setting of another member in force; without a value, undo it.
    Adopt(Setting, Version),
    /// Tell whether the pause of this database, or of all, has left no running work.
    ConfirmPause(Option<String>),
    /// Result of `ChannelCommand::Share`.
    Shared(failover::Ticket, Answer),
    /// Record an event. The only request without a reply.
    NoteEvent(EventNote),
    /// Keep this record of the replication check for the next failover. Not answered.
    NoteRecord(Box<Record>),
    /// Pass `WatchdogCommand::OfferRecord` on. Not answered.
    OfferRecord(Box<SharedRecord>),
    /// Pass `CheckCommand::StoredRecord` on. Not answered.
    StoredRecord(Option<Box<SharedRecord>>),
}

/// Requests about a move to another cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveRequest {
    /// Pass the command of an operator to the move process.
    Start(MoveOptions),
    /// Undo the running move, unless it has switched.
    Cancel,
    /// Put a stage in force here. The answer is `Draining` until this member is ready for the next one.
    Adopt(Box<ClusterMove>),
    /// Put a stage in force on all other members.
    Share(Box<ClusterMove>),
}

/// The reply to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// Done or started.
    Done,
    /// Not done, for this reason.
    Refused(String),
    /// In force, but running transactions have not ended yet.
    Draining,
    /// The configuration was reloaded.
    Reloaded(ReloadReport),
    /// No member has this session.
    UnknownSession(SessionId),
}

/// The part of a cluster command that this member executes itself.
impl From<ClusterCommand> for Request {
    fn from(what: ClusterCommand) -> Request {
        match what {
            ClusterCommand::Reload => Request::Reload,
            ClusterCommand::RotateLog => Request::RotateLog,
            ClusterCommand::Stop(letter) => Request::Stop(StopMode::of_letter(letter)),
        }
    }
}

/// Commands from the supervisor to a worker. Those for the services are in `service_command`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChildCommand {
    /// Send a cancel request to the servers of the session with this key.
    Cancel {
        /// Process number of the cancel request.
        pid: i32,
        /// Key of the cancel request.
        key: Vec<u8>,
        /// Sent back when it is done.
        ticket: Ticket,
    },
    /// The cancel request that this worker passed on has been carried out.
    Cancelled(Ticket),
    /// Cancel the running statement of this session, if it still has this slot.
    CancelSession {
        /// Slot in the worker.
        place: u32,
        /// Number of the session.
        number: u64,
    },
    /// Terminate this session, if it still has this slot.
    TerminateSession {
        /// Slot in the worker.
        place: u32,
        /// Number of the session.
        number: u64,
    },
    /// Replace the server connections to this database, or all, as soon as sessions do not need them.
    ReplaceServers(Option<String>),
    /// Terminate all sessions in this database.
    EndDatabaseSessions(String),
    /// Look up the host name of this node again.
    RefreshAddress(NodeId),
    /// Close these connections if they are idle.
    CloseIdle(IdleFilter),
    /// Close one connection, if there are more than the share of this worker.
    YieldConnections(YieldRequest),
    /// Cancel what the session with this process ID, if it is here, runs on nodes other than that of the process.
    CancelOnOtherNodes(i32),
    /// Exit, unless a client has connected.
    ExitIfIdle,
    /// Close this percentage of all sessions, each between two transactions.
    Drain(u8),
    /// Node states or query holds have changed; retry the sessions that wait for this.
    ClusterChanged,
    /// A client may be waiting at the listening sockets without a wakeup by the kernel.
    AcceptClients,
}

/// Identifies a cancel request. Its client waits for the end, so that no later statement is cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// Worker that has the client.
    pub worker: usize,
    /// Number within that worker.
    pub number: u64,
}

impl Ticket {
    /// Worker number in the tickets of the channel process.
    pub const OF_CHANNEL: usize = usize::MAX - 1;
}

/// Messages that a child receives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromSupervisor<C = ChildCommand> {
    /// Reply to the oldest request without one.
    Answer(Answer),
    /// A command.
    Command(C),
    /// The supervisor is dead: exit.
    #[serde(skip)]
    Disconnected,
}

/// The longest datagram; requests are a few hundred bytes.
const MAX_PACKET: usize = 64 * 1024;

/// A child's end of its request socket. Never blocks; poll the descriptor.
pub struct ToSupervisor {
    fd: OwnedFd,
}

impl ToSupervisor {
    pub(crate) fn new(fd: OwnedFd) -> ToSupervisor {
        ToSupervisor { fd }
    }

    /// Sends a request.
    ///
    /// # Errors
    /// The supervisor is gone, or does not keep up (`WouldBlock`).
    pub fn send(&self, request: &Request) -> io::Result<()> {
        send_packet(&self.fd, &serde_json::to_vec(request)?)
    }

    /// Returns the next message, if there is one.
    pub fn recv(&self) -> Option<FromSupervisor> {
        self.recv_as()
    }

    /// Returns the next message for a process with the commands `C`, if there is one.
    pub fn recv_as<C: DeserializeOwned>(&self) -> Option<FromSupervisor<C>> {
        match receive(&self.fd) {
            Received::Message(incoming) => Some(incoming),
            Received::Nothing => None,
            Received::Closed => Some(FromSupervisor::Disconnected),
        }
    }
}

impl AsFd for ToSupervisor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Result of reading a request socket.
pub(crate) enum Received<T> {
    Message(T),
    Nothing,
    Closed,
}

/// Reads the next message; skips messages that cannot be parsed.
pub(crate) fn receive<T: DeserializeOwned>(fd: &OwnedFd) -> Received<T> {
    let mut buffer = vec![0; MAX_PACKET];
    loop {
        match receive_packet(fd, &mut buffer) {
            Ok(0) => return Received::Closed,
            Ok(length) => match serde_json::from_slice(buffer.get(..length).unwrap_or_default()) {
                Ok(message) => return Received::Message(message),
                Err(error) => crate::log!(Warning, "could not parse a message from another process: {error}"),
            },
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Received::Nothing,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => return Received::Closed,
        }
    }
}

/// Socket pair for tests of child code: the child's end and the supervisor's end.
#[cfg(test)]
pub(crate) fn socket_pair() -> (ToSupervisor, OwnedFd) {
    let (ours, theirs) = crate::sys::socket::seqpacket_pair().unwrap_or_else(|error| panic!("{error}"));
    (ToSupervisor::new(theirs), ours)
}

/// Sends a command to a service; returns false if the process is gone or does not keep up.
pub(crate) fn send_to_service(fd: &OwnedFd, command: impl ServiceCommand) -> bool {
    serde_json::to_vec(&FromSupervisor::Command(command)).is_ok_and(|packet| send_packet(fd, &packet).is_ok())
}

/// Sends a reply to a child, or a command to a worker.
///
/// # Errors
/// The child is gone, or does not keep up (`WouldBlock`).
pub(crate) fn send_to_child(fd: &OwnedFd, message: &FromSupervisor) -> io::Result<()> {
    send_packet(fd, &serde_json::to_vec(message)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::EventKind;
    use crate::sys::socket::seqpacket_pair;

    #[test]
    fn requests_and_answers_go_through_the_socket() {
        let (ours, theirs) = seqpacket_pair().unwrap();
        let child = ToSupervisor::new(theirs);
        let requests = [
            Request::Cancel {
                worker: Some(3),
                pid: -5,
                key: vec![0, 255, 7],
                ticket: Ticket { worker: 1, number: 2 },
            },
            Request::Failover(failover::Request::Failed {
                node: 1,
                reason: "connection refused".into(),
                cause: failover::Cause::HealthCheck,
            }),
            Request::Failover(failover::Request::Promote {
                node: 1,
                switchover: true,
                gracefully: false,
                accepts_slot_loss: false,
            }),
            Request::Failover(failover::Request::NodeResponding { node: 127, streams: true }),
            Request::Failover(failover::Request::Primary { node: None }),
            Request::Failover(failover::Request::Primary { node: Some(0) }),
            Request::Failover(failover::Request::Quarantine { node: 1, reason: "no majority".into() }),
            Request::Reload,
            Request::RotateLog,
            Request::Stop(StopMode::Fast),
            Request::TerminateSession(SessionId { pid: 5, place: 7, number: u64::MAX }),
            Request::SetWeight { node: 1, weight: Weight::new(0.1).unwrap() },
            Request::NoteEvent(EventNote {
                kind: EventKind::HealthCheck,
                node: Some(2),
                new: "up".into(),
                values: [1, 2, 3, 4, 5, u64::MAX],
                ..EventNote::default()
            }),
        ];
        for request in &requests {
            child.send(request).unwrap();
        }
        for request in requests {
            assert!(matches!(receive::<Request>(&ours), Received::Message(got) if got == request));
        }
        assert!(matches!(receive::<Request>(&ours), Received::Nothing));
        assert_eq!(child.recv(), None);
        let told = [
            FromSupervisor::Answer(Answer::Refused("no".into())),
            FromSupervisor::Command(ChildCommand::Cancelled(Ticket { worker: 1, number: 2 })),
        ];
        for message in told {
            send_to_child(&ours, &message).unwrap();
            assert_eq!(child.recv(), Some(message));
        }
        drop(ours);
        assert_eq!(child.recv(), Some(FromSupervisor::Disconnected));
    }

    #[test]
    fn unknown_messages_are_skipped() {
        let (ours, theirs) = seqpacket_pair().unwrap();
        send_packet(&theirs, b"{\"Reboot\":1}").unwrap();
        send_packet(&theirs, b"\"Reload\"").unwrap();
        assert!(matches!(receive::<Request>(&ours), Received::Message(Request::Reload)));
    }
}
