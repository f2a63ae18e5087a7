//! What sessions ask their worker to do.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use crate::pool::ServerConn;
use crate::session::report_job::ReportJob;
use admin::ipc::cluster_request::ConsoleRound;
use admin::ipc::idle_filter::IdleFilter;
use admin::{Actor, Command};
use auth::external::LookupRequest;
use auth::pgclient::auth_query::LookupError;
use auth::pgclient::locks::LockCheck;
use auth::pgclient::ports::PortCheck;
use auth::pgclient::superuser::SuperuserCheck;
use auth::pgclient::user_record::{Source, Subject, UserRecord};
use base::net::{Address, ConnId};
use base::types::{NodeId, PoolSlot, SessionSlot, Ticket};
use routing::cache::EntryName;
use routing::catalog::named_ddl::DdlReport;
use routing::catalog::request::CheckRequest;
use routing::parser::{Job, Requester};
use state::shm::Cause;

/// A request of a session to its worker.
#[derive(Debug)]
pub enum WorkerTask {
    /// Forward a cancel request; the connection of the client in this slot stays open until it is done.
    Cancel { client: SessionSlot, pid: i32, key: Vec<u8> },
    /// The servers have ended the cancel requests with this ticket.
    CancelEnded(Ticket),
    /// Cancel what the session with this process ID runs on nodes other than that of the process.
    CancelOnOtherNodes(i32),
    /// Report an unreachable node to the supervisor.
    Unreachable { node: NodeId, reason: String, cause: Cause },
    /// Have the supervisor execute a command of the session with this number in this slot.
    Command { client: SessionSlot, session: u64, number: u64, actor: Actor, command: Command },
    /// Look up the name of the client in this slot, for `log_hostname`.
    FindHostName { client: SessionSlot, ip: IpAddr },
    /// Run `auth_query` for a new client.
    RunAuthQuery(Arc<UserLookup>),
    /// Wake the channel process, because a read waits for the other members.
    AskMembers,
    /// Ask the catalog process for a check.
    CheckCatalog(Box<CheckRequest>),
    /// Tell the catalog process which relations a transaction has changed.
    ReportDdl(Box<DdlReport>),
    /// Check on the servers whether the user of a session is a superuser.
    CheckSuperuser(Arc<SuperuserCheck>),
    /// Find the servers that have stopped.
    CheckPorts(Arc<PortCheck>),
    /// Find the processes of a server that wait for a lock.
    CheckLocks(Arc<LockCheck>),
    /// Ask another thread (DNS, PAM, LDAP) on behalf of the session with this number in this slot.
    RunExternalCheck { client: SessionSlot, session: u64, request: LookupRequest },
    /// Send an authentication error after `auth_failure_delay`; the session has ended already.
    SendErrorLater { client: ConnId, from: Option<IpAddr>, bytes: Vec<u8> },
    /// Have the node roles checked: the presumed primary has rejected a write as read-only, or it sleeps.
    CheckNodeRoles,
    /// The host name of this node has another address: the other workers look it up, too.
    NodeMoved(NodeId),
    /// Report the primary to the supervisor: the replication check cannot find it.
    ReportPrimary(NodeId),
    /// Report to the supervisor that a node with status `waiting` has accepted a connection.
    ReportResponding(NodeId),
    /// Close idle connections of all workers to free server slots.
    CloseIdleConnections(IdleFilter),
    /// End the sessions of all workers in this database.
    DatabaseDropped(String),
    /// Fetch a result from memcached for the session with this number in this slot.
    Fetch { client: SessionSlot, session: u64, name: EntryName },
    /// Run a job in a parser process, and then resume the session with this number in this slot.
    Parse { client: SessionSlot, session: u64, requester: Requester, job: Arc<Job> },
    /// Resume the session with this number in this slot after the events of the others.
    Resume { client: SessionSlot, session: u64 },
    /// Build a report in a thread, and then resume the session with this number in this slot.
    BuildReport { client: SessionSlot, session: u64, job: ReportJob },
    /// Call `SessionTable::resume_notifications` after the events of the other sessions.
    ResumeNotifications,
    /// Pass a command of the console to further clusters, and then resume its session.
    AskClusters { client: SessionSlot, session: u64, round: Arc<ConsoleRound> },
    /// Store a result in memcached.
    StoreCachedResult { name: EntryName, value: Vec<u8> },
    /// Cancel the statements of the session in this slot, and tell it when that is done.
    CancelStatements { client: Option<SessionSlot>, targets: Vec<CancelTarget> },
    /// Wake this worker: its sessions may pass the snapshot lock.
    Wake(usize),
}

/// Where to send a cancel request, and its contents.
#[derive(Debug)]
pub struct CancelTarget {
    /// Pool slot of the connection that runs the statement.
    pub pool_slot: PoolSlot,
    pub address: Address,
    /// Node that provides the TLS settings, if that connection uses TLS.
    pub tls: Option<NodeId>,
    /// Process ID and secret key from the server's BackendKeyData.
    pub pid: i32,
    pub key: Vec<u8>,
    /// True if the session must wait for the server to confirm the request, however long that takes. A request that arrived
    /// after the session had given up on it could abort a transaction that the client never wanted to cancel.
    pub must_be_confirmed: bool,
}

/// The lookup of one user, which a session shares with the thread that runs it.
#[derive(Debug)]
pub struct UserLookup {
    pub subject: Subject,
    pub source: Source,
    /// Microseconds of CLOCK_MONOTONIC.
    asked_at: u64,
    answer: OnceLock<Result<UserRecord, LookupError>>,
}

impl CancelTarget {
    /// Returns the target for what the connection in this slot runs.
    pub(crate) fn of(pool_slot: PoolSlot, connection: &ServerConn) -> Option<CancelTarget> {
        Some(CancelTarget {
            pool_slot,
            address: connection.login.address.clone()?,
            tls: connection.is_encrypted().then_some(connection.node),
            must_be_confirmed: false,
            pid: connection.pid,
            key: connection.login.cancel_key.clone(),
        })
    }
}

impl UserLookup {
    pub(crate) fn new(subject: Subject, source: Source, asked_at: u64) -> UserLookup {
        UserLookup { subject, source, asked_at, answer: OnceLock::new() }
    }

    pub(crate) fn asked_at(&self) -> u64 {
        self.asked_at
    }

    pub(crate) fn answer(&self) -> &OnceLock<Result<UserRecord, LookupError>> {
        &self.answer
    }

    /// Stores the answer, unless there is one already.
    pub fn complete(&self, answer: Result<UserRecord, LookupError>) {
        self.answer.get_or_init(|| answer);
    }
}
