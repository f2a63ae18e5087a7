//! Reasons why a client message is not handled now. Handlers return a `Halt`; the loop in `proxy/session/mod.rs` retries the
//! message.

use base::types::NodeId;
use base::wire::backend::{self, Notice};
use base::wire::error_origin::ErrorCode;
use base::wire::frame::FrameError;
use base::wire::{ParseError, sqlstate};
use routing::route::InfoQuery;
use state::shm::SessionStatus;

/// Error if no node can run the statement.
pub(crate) const NO_NODE_AVAILABLE: &str = "no backend node can serve this statement now";

/// Error if no standby can run the statement of a read-only session.
pub(crate) const NO_STANDBY: &str = "no standby is usable for the read-only endpoint";

/// Error if a rule keeps a read off the primary, and no standby can run it.
pub(crate) const NO_RULE_NODE: &str =
    "no standby is usable and recent enough for this read, and a rule excludes the primary";

/// Result of handling a client message: the number of consumed bytes.
pub(crate) type Step = Result<usize, Halt>;

/// Why the handling of a message has stopped.
#[must_use]
pub(crate) enum Halt {
    /// More bytes are needed.
    Incomplete,
    /// The message is handled again from its first byte after the wait, so all steps before must be safe to repeat.
    Wait(WaitFor),
    /// An internal query must run first, for example for a WAL position. The session sends that query, and the message
    /// waits.
    QueryFirst(Box<InfoQuery>),
    /// The client gets this error instead of a result.
    Reject(Box<ErrorReply>),
    /// The session ends with this SQLSTATE, message and hint.
    Close(Box<(&'static str, String, Option<&'static str>)>),
}

/// What a session waits for. The event that ends a wait calls `Client::wake`, unless the wait [is polled](Self::is_polled).
///
/// `proxy/session/README.md` lists what works to end each wait, and its time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitFor {
    /// The next step of the login.
    Login,
    /// The client or a server must read what was sent to it.
    Output,
    /// The other sessions of the worker run first.
    Turn,
    /// Responses to earlier messages of the client.
    Responses,
    /// The response to a query of pgbalancer: session state, WAL position, settings or prepared statement.
    InternalQuery,
    /// A WAL position that another session is querying.
    Position,
    /// The next query whether a standby has caught up.
    CatchUp,
    /// The answers of the other watchdog members about their writes (`read_after_write = members`).
    Members,
    /// A connection that is being opened, or that another session will return.
    Connection,
    /// A permit of a statement rule with `max_concurrent`.
    Permit,
    /// The end of a cancel request, which could hit the next statement.
    Cancel,
    /// An answer on the shared connection for LISTEN.
    Listener,
    /// A parser process.
    Parser,
    /// A current schema cache.
    Catalog,
    /// The response of memcached to a lookup in the query cache.
    Memcached,
    /// The result of an operator command.
    Supervisor,
    /// The thread that builds long reports.
    Report,
    /// A server's answer whether the user is a superuser.
    SuperuserCheck,
    /// The test for stopped servers, their detach, or a round of the replication check.
    StoppedNodes,
    /// The running request of a replicated session.
    Replicas,
    /// A change of the cluster.
    Cluster,
    /// Room on a server that has reached its connection limit.
    ConnectionLimit,
    /// The result of `auth_query`, or a change of its node.
    UserLookup,
    /// The thread that derives SCRAM keys from the client's password.
    KeyDerivation,
    /// The end of a pause.
    Resume,
    /// The sessions or server connections of a database must end.
    Database,
}

/// Change of the cluster for which a statement waits until `failover_wait_timeout`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterChange {
    /// There is no node that accepts writes.
    Primary,
    /// A switchover is in progress.
    Switchover,
    /// The node is unreachable; it may recover or be replaced.
    Node(NodeId),
    /// The standby may lack data that the session has read on another one.
    Replay(NodeId),
    /// The node has reached its connection limit.
    ConnectionLimit(NodeId),
}

/// Error for a statement that is not executed.
pub(crate) enum ErrorReply {
    /// SQLSTATE and text.
    Local(ErrorCode<'static>, String),
    /// Complete ErrorResponse, usually of a server.
    FromServer(Vec<u8>),
    /// The statement fails only because it has no server or no connection. A direct connection would be closed by now, and clients
    /// rely on that, so this error ends the session (`proxy/session/failover/connection_loss.rs`).
    Fatal { code: ErrorCode<'static>, message: String, detail: Option<String> },
}

impl WaitFor {
    /// True if the session is woken once a second and after each change of the cluster state.
    pub(super) fn is_polled(self) -> bool {
        matches!(
            self,
            WaitFor::Cluster
                | WaitFor::ConnectionLimit
                | WaitFor::Position
                | WaitFor::CatchUp
                | WaitFor::StoppedNodes
                | WaitFor::Permit
                | WaitFor::UserLookup
                | WaitFor::Resume
                | WaitFor::Database
        )
    }

    /// Returns the status that reports show; `None` if the wait is part of the normal work for a statement.
    pub(super) fn status(self) -> Option<SessionStatus> {
        match self {
            WaitFor::Connection | WaitFor::ConnectionLimit => Some(SessionStatus::AwaitingConnection),
            WaitFor::Cluster | WaitFor::Database => Some(SessionStatus::AwaitingPrimary),
            WaitFor::Permit => Some(SessionStatus::AwaitingPermit),
            WaitFor::Resume => Some(SessionStatus::Paused),
            _ => None,
        }
    }
}

impl Halt {
    /// Rejects the statement with this SQLSTATE.
    pub(super) fn reject(code: impl Into<ErrorCode<'static>>, message: impl Into<String>) -> Halt {
        ErrorReply::Local(code.into(), message.into()).into()
    }

    /// Rejects the statement with an [`ErrorReply::Fatal`]. Unlike `close`, this lets the client get its earlier responses first.
    pub(super) fn fatal(code: &'static str, message: impl Into<String>) -> Halt {
        ErrorReply::fatal(code, message).into()
    }

    /// Ends the session with this SQLSTATE.
    #[cold]
    pub(super) fn close(code: &'static str, message: impl ToString) -> Halt {
        Halt::Close(Box::new((code, message.to_string(), None)))
    }

    /// Ends the session because of a protocol violation.
    pub(super) fn violation(message: impl ToString) -> Halt {
        Halt::close(sqlstate::PROTOCOL_VIOLATION, message)
    }
}

impl ErrorReply {
    /// Error if no node can run the statement.
    pub(super) fn no_node_available() -> ErrorReply {
        ErrorReply::fatal(sqlstate::CANNOT_CONNECT_NOW, NO_NODE_AVAILABLE)
    }

    /// Creates an [`ErrorReply::Fatal`] without a DETAIL.
    pub(super) fn fatal(code: impl Into<ErrorCode<'static>>, message: impl Into<String>) -> ErrorReply {
        ErrorReply::Fatal { code: code.into(), message: message.into(), detail: None }
    }

    pub(super) fn is_fatal(&self) -> bool {
        matches!(self, ErrorReply::Fatal { .. })
    }

    /// Error of pgbalancer that may have a DETAIL.
    pub(super) fn with_detail(code: &str, message: &str, detail: Option<&str>) -> ErrorReply {
        let mut frame = Vec::new();
        backend::put_error(&mut frame, &Notice { severity: "ERROR", code, message, detail, hint: None });
        ErrorReply::FromServer(frame)
    }

    pub(super) fn sqlstate(&self) -> &[u8] {
        match self {
            ErrorReply::Local(code, _) | ErrorReply::Fatal { code, .. } => code.sqlstate.as_bytes(),
            ErrorReply::FromServer(error) => {
                backend::error(base::wire::frame::body(error)).unwrap_or_default().code
            }
        }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        match self {
            ErrorReply::Local(code, message) => {
                let notice =
                    Notice { severity: "ERROR", code: code.sqlstate, message, detail: None, hint: None };
                backend::put_error_from(out, &notice, code.origin);
            }
            ErrorReply::Fatal { code, message, detail } => {
                let notice = Notice {
                    severity: "FATAL",
                    code: code.sqlstate,
                    message,
                    detail: detail.as_deref(),
                    hint: None,
                };
                backend::put_error_from(out, &notice, code.origin);
            }
            ErrorReply::FromServer(frame) => out.extend_from_slice(frame),
        }
    }
}

impl From<WaitFor> for Halt {
    fn from(reason: WaitFor) -> Halt {
        Halt::Wait(reason)
    }
}

impl From<ErrorReply> for Halt {
    fn from(error: ErrorReply) -> Halt {
        Halt::Reject(Box::new(error))
    }
}

impl From<ParseError> for Halt {
    fn from(error: ParseError) -> Halt {
        Halt::violation(error)
    }
}

impl From<FrameError> for Halt {
    fn from(error: FrameError) -> Halt {
        Halt::violation(error)
    }
}

impl From<InfoQuery> for Halt {
    fn from(info_query: InfoQuery) -> Halt {
        Halt::QueryFirst(Box::new(info_query))
    }
}
