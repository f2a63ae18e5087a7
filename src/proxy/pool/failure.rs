//! The reasons why the pool cannot give a session a server connection, and which of them are temporary.

use super::Limit;
use auth::server_login::RequestedAuth;
use base::wire::backend::{ErrorFields, is_temporary_error};
use base::wire::sqlstate;

/// Why a connection could not be taken from the pool, or opened.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The server's ErrorResponse, forwarded to the client unchanged.
    pub server_error: Option<Vec<u8>>,
    /// For the log.
    pub text: String,
    pub kind: FailureKind,
}

/// Kind of failure; decides whether and how the session tries again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The host did not respond: the node may be down.
    Unreachable,
    /// The server runs but accepts no connections now: starting up, shutting down, in recovery or overloaded.
    Unavailable,
    /// The server has reached this connection limit, and sessions share the existing connections. `None` means that no login was
    /// tried, because the server has reported a limit a moment ago, or because recent logins were slow or refused.
    TooManyConnections(Option<Limit>),
    /// This host lacks file descriptors, memory, ports or threads for the connection; nothing is known about the server.
    Shortage,
    /// The server requires a password in this way, and no suitable one is known.
    NoPassword(RequestedAuth),
    /// Resetting a pooled connection failed; a new connection may succeed.
    Stale,
    /// The server rejects this user or password.
    Denied,
    /// Another attempt would fail in the same way.
    Permanent,
}

impl Failure {
    pub(super) fn unreachable(text: String) -> Self {
        Failure { server_error: None, text, kind: FailureKind::Unreachable }
    }

    pub(super) fn shortage(text: String) -> Self {
        Failure { server_error: None, text, kind: FailureKind::Shortage }
    }

    /// A server that accepts connections but is slow to log sessions in is overloaded, not down: no failover.
    /// The health check finds out if it has died.
    pub(super) fn login_timeout() -> Self {
        let text = "connected to the server, but the login timed out".to_string();
        Failure { server_error: None, text, kind: FailureKind::Unavailable }
    }

    pub(super) fn permanent(text: String) -> Self {
        Failure { server_error: None, text, kind: FailureKind::Permanent }
    }

    pub(super) fn no_password(text: String, requested_auth: RequestedAuth) -> Self {
        Failure { server_error: None, text, kind: FailureKind::NoPassword(requested_auth) }
    }

    pub(super) fn stale(text: String) -> Self {
        Failure { server_error: None, text, kind: FailureKind::Stale }
    }

    /// Returns the failure for a login that was not even tried. It does not make the node count as down.
    pub(super) fn too_many_connections() -> Self {
        let text = "the server has reached its connection limit".to_string();
        Failure { server_error: None, text, kind: FailureKind::TooManyConnections(None) }
    }

    /// Classifies the server's error by SQLSTATE.
    pub(super) fn from_server_error(answer: Vec<u8>, fields: &ErrorFields<'_>) -> Self {
        let kind = match fields.sqlstate() {
            sqlstate::ADMIN_SHUTDOWN | sqlstate::CRASH_SHUTDOWN | sqlstate::CANNOT_CONNECT_NOW => {
                FailureKind::Unavailable
            }
            sqlstate::TOO_MANY_CONNECTIONS => FailureKind::TooManyConnections(Some(exceeded_limit(fields))),
            sqlstate::INVALID_PASSWORD | sqlstate::INVALID_AUTHORIZATION_SPECIFICATION => FailureKind::Denied,
            _ => FailureKind::Permanent,
        };
        Failure { server_error: Some(answer), text: fields.to_string(), kind }
    }

    /// Returns the connection limit that the server has reported.
    pub(crate) fn exceeded_limit(&self) -> Option<Limit> {
        self.fields()
            .filter(|fields| fields.sqlstate() == sqlstate::TOO_MANY_CONNECTIONS)
            .map(|fields| exceeded_limit(&fields))
    }

    /// True if the server will not accept this user, password or database until an administrator acts.
    pub fn is_refusal(&self) -> bool {
        self.kind == FailureKind::Denied
            || self.fields().is_some_and(|fields| !is_temporary_error(fields.code))
    }

    /// Parses the server's ErrorResponse, if there is one. Its first five bytes are the message type and the length.
    pub(super) fn fields(&self) -> Option<ErrorFields<'_>> {
        base::wire::backend::error(self.server_error.as_deref()?.get(5..)?).ok()
    }

    /// True if a later attempt may succeed without any change of configuration.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self.kind,
            FailureKind::Unreachable
                | FailureKind::Unavailable
                | FailureKind::TooManyConnections(_)
                | FailureKind::Shortage
        )
    }
}

/// Returns the limit that a rejected connection has exceeded. All limits have the same SQLSTATE, so they are told apart by the C
/// function that has raised the error. The names are those of PostgreSQL 13 to 18.
fn exceeded_limit(fields: &ErrorFields<'_>) -> Limit {
    match fields.routine {
        Some(b"InitializeSessionUserId") => Limit::User,
        Some(b"CheckMyDatabase") => Limit::Database,
        _ => Limit::Server,
    }
}
