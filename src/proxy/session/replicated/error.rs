//! Error messages for failed replication, for the client and the log.

use super::flow::FlowError;
use base::log;
use base::wire::backend::{self, Notice};
use base::wire::error_origin::{self, ErrorCode};
use base::wire::sqlstate;

/// Hint of pgpool-II for diverged nodes.
const CHECK_DATA_HINT: &str = "check data consistency between master and other db node";

impl FlowError {
    /// True if the request has failed only because a node was lost, which ends the session.
    pub(super) fn is_fatal(&self) -> bool {
        matches!(self, FlowError::ConnectionLost(_) | FlowError::NodeNotDetached)
    }

    /// Builds the ErrorResponse and logs it. `statement`: beginning of the last statement.
    pub(super) fn error_response(&self, statement: &[u8]) -> Vec<u8> {
        let statement = String::from_utf8_lossy(statement);
        let error = |code: &str, message: &str, hint: Option<&str>| {
            log_and_build(self.is_fatal(), code.into(), message, hint)
        };
        match self {
            FlowError::ServerError(frame) => frame.clone(),
            FlowError::ResultsDiffer { only_row_counts: true } => error(
                sqlstate::DATA_CORRUPTED,
                &format!(
                    "pgpool detected difference of the number of inserted, updated or deleted tuples. Possible \
                     last query was: \"{statement}\""
                ),
                Some(CHECK_DATA_HINT),
            ),
            FlowError::ResultsDiffer { only_row_counts: false } => error(
                sqlstate::DATA_CORRUPTED,
                &format!("kind mismatch among backends. Possible last query was: \"{statement}\""),
                Some(CHECK_DATA_HINT),
            ),
            FlowError::ConnectionLost(node) => {
                error(sqlstate::CONNECTION_FAILURE, &format!("connection to backend {node} was lost"), None)
            }
            FlowError::LockTimeout => error(
                sqlstate::SERIALIZATION_FAILURE,
                "could not take a snapshot or commit: timed out waiting for other transactions",
                Some("A node may hang that the health check has not detached yet."),
            ),
            FlowError::Cancelled => log_and_build(
                self.is_fatal(),
                error_origin::STATEMENT_CANCELED,
                "canceling statement due to user request",
                None,
            ),
            FlowError::NotParsed => error(
                sqlstate::FEATURE_NOT_SUPPORTED,
                "a statement that cannot be parsed is not replicated, because its values could differ by node",
                None,
            ),
            FlowError::NodeNotDetached => error(
                sqlstate::CANNOT_CONNECT_NOW,
                "cannot write while a lost backend is still attached",
                Some("Detach the backend, or let the health check detach it."),
            ),
        }
    }
}

fn log_and_build(is_fatal: bool, code: ErrorCode<'_>, message: &str, hint: Option<&str>) -> Vec<u8> {
    let (level, severity) =
        if is_fatal { (log::Level::Fatal, "FATAL") } else { (log::Level::Error, "ERROR") };
    let line = log::Line::new(level, message);
    hint.into_iter().fold(line, log::Line::hint).emit();
    let mut out = Vec::new();
    backend::put_error_from(
        &mut out,
        &Notice { severity, code: code.sqlstate, message, detail: None, hint },
        code.origin,
    );
    out
}
