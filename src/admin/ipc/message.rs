//! Messages between children and the supervisor: one JSON document a datagram.

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::service_command::ServiceCommand;
pub use crate::StopMode;
use crate::ipc::idle_filter::IdleFilter;
use crate::operator::Entry;
use crate::{Command, ReloadReport, SessionId, SignalError};
use base::sys::process::{self, ProcessId};
use base::sys::signals::WAKE;
use base::sys::socket::{receive_packet, send_packet};
use base::types::NodeId;
pub use base::types::Ticket;
use cluster::failover;
use cluster::promotion::{Record, SharedRecord};
use cluster::watchdog::ClusterCommand;
use routing::catalog::confirmation::PoolQuery;
use state::shm::{Cause, EventNote, IncidentNote};

/// Identifies a request that needs an answer. Answers may come in any order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// The child that waits.
    pub pid: ProcessId,
    /// Number of the request within that child.
    pub number: u64,
}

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
    /// A certificate, key or authority has changed.
    RenewCertificates,
    /// The host name of this node has another address. Repeated by each worker that notices it.
    NodeMoved(NodeId),
    /// A login for a client has failed on this node, or is slow.
    CheckLogins(NodeId),
    /// Pass a query of the catalog process to this worker.
    QueryPool(usize, PoolQuery),
    /// DNS has a new address for the host name of this node.
    AddressChanged(NodeId),
    /// Close these idle connections in all workers.
    CloseIdle(IdleFilter),
    /// End the sessions in this database, which a client has dropped by force.
    DatabaseDropped(String),
    /// Cancel what the session with this process ID runs on nodes other than that of the process.
    CancelOnOtherNodes(i32),
    /// Execute the command of an operator.
    Operator(Command),
    /// The same, but answer with [`Answer::Unchanged`] if the state that the command asks for holds already.
    Goal(Command),
    /// Put a setting of another member in force, unless a later change is known.
    Adopt(Entry),
    /// Answer with [`Answer::Settings`] as soon as there are changes after this revision.
    WatchSettings(u64),
    /// Tell whether the pause of this database, or of all, has left no running work.
    ConfirmPause(Option<String>),
    /// Result of `ChannelCommand::Share`.
    Shared(RequestId, Answer),
    /// Record an event.
    NoteEvent(EventNote),
    /// Begin, update or end an incident. An open one needs a note at least every 20 s.
    NoteIncident(IncidentNote),
    /// The result of the last write of a state file. After an error, the child repeats the write until it succeeds.
    NoteWrite { path: PathBuf, error: Option<String> },
    /// Keep this record of the replication check for the next failover.
    NoteRecord(Box<Record>),
    /// The replication check has sent all results of the round with this start (CLOCK_MONOTONIC in microseconds).
    NoteRound { begun_at: u64 },
    /// Pass `WatchdogCommand::OfferRecord` on.
    OfferRecord(Box<SharedRecord>),
    /// Pass `CheckCommand::StoredRecord` on.
    StoredRecord(Option<Box<SharedRecord>>),
}

/// What workers observe about nodes. They know nothing else of the failover manager.
impl Request {
    /// Reports that a session has found the node unusable.
    pub fn node_failed(node: NodeId, reason: String, cause: Cause) -> Request {
        Request::Failover(failover::Request::Failed { node, reason, cause })
    }

    /// Reports that a session has found the primary.
    pub fn primary_found(node: NodeId) -> Request {
        Request::Failover(failover::Request::Primary { node: Some(node) })
    }

    /// Reports that the node has answered a session.
    pub fn node_responding(node: NodeId) -> Request {
        Request::Failover(failover::Request::NodeResponding { node, streams: false })
    }
}

/// A command of an operator that this member has executed, and that the other members must follow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedCommand {
    pub command: Command,
    /// The setting that the command has changed, if any.
    pub entry: Option<Entry>,
}

/// The reply to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// Done or started.
    Done,
    /// The state that a [`Request::Goal`] asks for held already.
    Unchanged,
    /// Not done, for this reason.
    Refused(String),
    /// In force, but running transactions have not ended yet.
    Draining,
    /// In force, but not saved for the next start. The text has the file and the error.
    NotSaved(String),
    /// The configuration was reloaded.
    Reloaded(ReloadReport),
    /// No member has this session.
    UnknownSession(SessionId),
    /// A call of `pg_cancel_backend()` or `pg_terminate_backend()` has reached no session.
    NotSignaled(SignalError),
    /// The node to promote is the primary.
    AlreadyPrimary(base::types::NodeId),
    /// Changed settings, and the revision of the last one.
    Settings(Vec<Entry>, u64),
}

impl From<failover::Reply> for Answer {
    fn from(reply: failover::Reply) -> Answer {
        match reply {
            failover::Reply::Done => Answer::Done,
            failover::Reply::Refused(why) => Answer::Refused(why),
        }
    }
}

/// The part of a cluster command that this member executes itself.
impl From<ClusterCommand> for Request {
    fn from(what: ClusterCommand) -> Request {
        Request::Operator(match what {
            ClusterCommand::Reload => Command::Reload,
            ClusterCommand::RotateLog => Command::RotateLog,
            ClusterCommand::Stop(letter) => Command::Stop(StopMode::of_letter(letter)),
        })
    }
}

/// Commands from the supervisor to a worker. Those for the services are in `service_command`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerCommand {
    /// Look for changes of a catalog on an idle connection.
    QueryPool(PoolQuery),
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
    /// Terminate all sessions of this user, and close its server connections.
    EndUserSessions(String),
    /// Look up the host name of this node again.
    RefreshAddress(NodeId),
    /// Close these connections if they are idle.
    CloseIdle(IdleFilter),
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

/// Messages that a child receives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromSupervisor<C = WorkerCommand> {
    /// Reply to [`ToSupervisor::ask`].
    Answer(RequestId, Answer),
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
    next_number: AtomicU64,
}

impl ToSupervisor {
    pub fn new(fd: OwnedFd) -> ToSupervisor {
        ToSupervisor { fd, next_number: AtomicU64::new(0) }
    }

    /// Sends a request that gets no answer.
    ///
    /// # Errors
    /// The supervisor is gone, or does not keep up (`WouldBlock`).
    pub fn send(&self, request: &Request) -> io::Result<()> {
        self.send_with(None, request)
    }

    /// Reports the result of writing a state file, so that the supervisor can begin or end the incident `state_unsaved`.
    pub fn report_write(&self, path: &Path, error: Option<String>) {
        if let Err(error) = self.send(&Request::NoteWrite { path: path.to_owned(), error }) {
            base::log!(Debug1, "could not report the write of {}: {error}", path.display());
        }
    }

    /// Sends a request, and returns the ID that its answer will have.
    ///
    /// # Errors
    /// The request is too long, or the supervisor is gone or does not keep up (`WouldBlock`).
    pub fn ask(&self, request: &Request) -> io::Result<RequestId> {
        let id =
            RequestId { pid: process::own_id(), number: self.next_number.fetch_add(1, Ordering::Relaxed) };
        self.send_with(Some(id), request).map(|()| id)
    }

    fn send_with(&self, id: Option<RequestId>, request: &Request) -> io::Result<()> {
        let packet = serde_json::to_vec(&(id, request))?;
        if packet.len() > MAX_PACKET {
            return Err(io::Error::other(format!("it has more than {MAX_PACKET} bytes")));
        }
        send_packet(&self.fd, &packet)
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

/// A request as the supervisor receives it; with an ID if it needs an answer.
pub type Envelope = (Option<RequestId>, Request);

/// Result of reading a request socket.
pub enum Received<T> {
    Message(T),
    Nothing,
    Closed,
}

/// Reads the next message; skips messages that cannot be parsed.
pub fn receive<T: DeserializeOwned>(fd: &OwnedFd) -> Received<T> {
    thread_local! {
    /// Most calls find nothing, and clearing a new buffer would be most of their work.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_PACKET]);
    }
    BUFFER.with_borrow_mut(|buffer| receive_into(fd, buffer))
}

fn receive_into<T: DeserializeOwned>(fd: &OwnedFd, buffer: &mut [u8]) -> Received<T> {
    loop {
        match receive_packet(fd, buffer) {
            Ok(0) => return Received::Closed,
            Ok(length) => match base::stored::from_json(buffer.get(..length).unwrap_or_default()) {
                Ok(message) => return Received::Message(message),
                Err(error) => base::log!(Warning, "could not parse a message from another process: {error}"),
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
    let (ours, theirs) = base::sys::socket::seqpacket_pair().unwrap_or_else(|error| panic!("{error}"));
    (ToSupervisor::new(theirs), ours)
}

/// Sends a command to a service; returns false if the process is gone or does not keep up.
pub fn send_to_service(fd: &OwnedFd, command: &impl ServiceCommand) -> bool {
    serde_json::to_vec(&FromSupervisor::Command(command)).is_ok_and(|packet| send_packet(fd, &packet).is_ok())
}

/// Sends a reply to a child, or a command to a worker.
///
/// # Errors
/// The child is gone, or does not keep up (`WouldBlock`).
pub fn send_to_child(fd: &OwnedFd, message: &FromSupervisor) -> io::Result<()> {
    send_packet(fd, &serde_json::to_vec(message)?)
}

/// Makes the supervisor look at the shared memory.
pub fn wake_supervisor() {
    // After the death of the supervisor, the new parent refuses or ignores the signal.
    let _ = process::send_signal(nix::unistd::getppid().as_raw(), WAKE);
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::sys::socket::seqpacket_pair;
    use state::shm::EventKind;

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
                cause: Cause::HealthCheck,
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
            Request::Operator(Command::Stop(StopMode::Fast)),
            Request::Operator(Command::SetRule(Box::default())),
            Request::Operator(Command::TerminateSession {
                session: SessionId { pid: 5, place: 7, number: u64::MAX },
            }),
            Request::Operator(Command::SetWeight { node: 1, weight: crate::Weight::new(0.1).unwrap() }),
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
            assert!(matches!(receive::<Envelope>(&ours), Received::Message((None, got)) if got == request));
        }
        assert!(matches!(receive::<Request>(&ours), Received::Nothing));
        assert_eq!(child.recv(), None);
        let told = [
            FromSupervisor::Answer(RequestId { pid: 1, number: 2 }, Answer::Refused("no".into())),
            FromSupervisor::Command(WorkerCommand::Cancelled(Ticket { worker: 1, number: 2 })),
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
        send_packet(&theirs, b"\"CheckRoles\"").unwrap();
        assert!(matches!(receive::<Request>(&ours), Received::Message(Request::CheckRoles)));
    }
}
