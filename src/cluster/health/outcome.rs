//! Classifies the result of an attempt by the health check.

use auth::pgclient::client::ClientError;
use auth::server_login::LoginError;

/// Result of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// A login has succeeded, or the kept connection has answered.
    LoggedIn,
    /// The server is running, but refused this login.
    Refused(String),
    /// The kept connection has answered, but a new login is too slow or fails.
    LoginFailed(String),
    /// The server is not running, or accepts no logins.
    Failed {
        reason: String,
        /// `health_check_timeout` was exceeded.
        timed_out: bool,
    },
    /// No attempt was possible, because this host lacks resources; nothing is known about the server.
    NotMade(String),
    /// The login succeeded, but a test declares the node dead (`health_check_test`).
    DeclaredDown,
}

impl Outcome {
    /// Classifies a failed login to a server whose kept connection answers; `None` if this host has caused the failure.
    pub fn beside_answer(error: ClientError) -> Option<Outcome> {
        match error.into() {
            Outcome::NotMade(_) => None,
            Outcome::Failed { reason, .. } => Some(Outcome::LoginFailed(reason)),
            other => Some(other),
        }
    }

    /// Returns the reason of a failure; empty if the login succeeded.
    pub fn reason(&self) -> &str {
        match self {
            Outcome::LoggedIn => "",
            Outcome::Refused(text) | Outcome::LoginFailed(text) | Outcome::NotMade(text) => text,
            Outcome::Failed { reason, .. } => reason,
            Outcome::DeclaredDown => "declared down in backend_down_request",
        }
    }
}

/// Classifies a login.
impl<T> From<Result<T, ClientError>> for Outcome {
    fn from(result: Result<T, ClientError>) -> Outcome {
        result.map_or_else(Outcome::from, |_| Outcome::LoggedIn)
    }
}

/// Classifies a failed login attempt.
impl From<ClientError> for Outcome {
    fn from(error: ClientError) -> Outcome {
        if matches!(error, ClientError::Shortage(_)) {
            return Outcome::NotMade(error.to_string());
        }
        let is_running = match &error {
            ClientError::Server { code, .. } => is_login_specific(code),
            ClientError::Login(LoginError::OutOfOrder) => false,
            // The server requires a secret or TLS settings that are not configured.
            ClientError::Login(_) | ClientError::Tls { .. } => true,
            _ => false,
        };
        if is_running {
            Outcome::Refused(error.to_string())
        } else {
            Outcome::Failed { reason: error.to_string(), timed_out: error.is_timeout() }
        }
    }
}

/// True if a server that refuses a login with this SQLSTATE may accept others.
/// Examples are a wrong password or database, a missing privilege, and too many connections. False if it is
/// starting or shutting down (57), has I/O or internal errors (58, XX), is out of memory or disk space (53
/// except 53300), or violates the protocol (08).
fn is_login_specific(code: &str) -> bool {
    const DATABASE_DROPPED: &str = "57P04";
    const TOO_MANY_CONNECTIONS: &str = "53300";
    let is_code = code.len() == 5 && code.bytes().all(|letter| letter.is_ascii_alphanumeric());
    if code == DATABASE_DROPPED || code == TOO_MANY_CONNECTIONS {
        return true;
    }
    is_code && !matches!(code.get(..2), Some("08" | "53" | "57" | "58" | "XX" | "F0"))
}
