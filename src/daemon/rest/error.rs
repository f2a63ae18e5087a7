//! REST error responses.

use schemars::JsonSchema;
use serde::Serialize;

use admin::AdminError;

/// Error response with a status of 400 or more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    pub status: u16,
    /// Cause and remedy.
    pub message: String,
    /// For 405: value of the `Allow` header.
    pub allow: Option<&'static str>,
    /// For 429 and 503: seconds until the next attempt.
    pub retry_after: Option<u64>,
}

/// Error response.
#[derive(Serialize, JsonSchema)]
pub struct ErrorBody {
    /// Short title of the status.
    pub error: &'static str,
    /// Cause and remedy.
    pub message: String,
    /// HTTP status.
    pub status: u16,
}

impl ApiError {
    pub fn new(status: u16, message: impl Into<String>) -> ApiError {
        ApiError { status, message: message.into(), allow: None, retry_after: None }
    }

    /// Error 400 for a malformed request.
    pub(crate) fn bad_request(message: impl Into<String>) -> ApiError {
        ApiError::new(400, message)
    }

    /// Returns the response body.
    pub fn body(&self) -> ErrorBody {
        ErrorBody { error: title(self.status), message: self.message.clone(), status: self.status }
    }
}

/// Titles of all error statuses.
pub(super) const TITLES: &[(u16, &str)] = &[
    (400, "Bad request"),
    (401, "Unauthorized"),
    (403, "Forbidden"),
    (404, "Not found"),
    (405, "Method not allowed"),
    (408, "Request timeout"),
    (409, "Conflict"),
    (413, "Body too large"),
    (426, "HTTPS required"),
    (429, "Too many requests"),
    (503, "Unavailable"),
];

fn title(status: u16) -> &'static str {
    TITLES.iter().find(|(known, _)| *known == status).map_or("Error", |(_, title)| *title)
}

impl From<AdminError> for ApiError {
    fn from(error: AdminError) -> ApiError {
        let status = match error {
            AdminError::InvalidWeight(_) | AdminError::NoStatement | AdminError::LongReason => 400,
            AdminError::NotPermitted => 403,
            AdminError::InvalidSessionId(_)
            | AdminError::UnknownSession(_)
            | AdminError::UnknownParameter(_)
            | AdminError::UnknownNode { .. }
            | AdminError::UnknownProcess(_) => 404,
            AdminError::NotInUse { .. }
            | AdminError::FailoverForbidden { .. }
            | AdminError::AlreadyPrimary { .. }
            | AdminError::NotStreaming { .. }
            | AdminError::Recovery(_)
            | AdminError::RecoveryInProgress
            | AdminError::NoCollector
            | AdminError::NoCache
            | AdminError::NoWatchdog
            | AdminError::NotPaused
            | AdminError::InvalidRule(_)
            | AdminError::Unchanged
            | AdminError::Draining
            | AdminError::NotSaved(_)
            | AdminError::PauseInTransaction
            | AdminError::Signal(_)
            | AdminError::Refused(_) => 409,
            AdminError::NoReply(_) => 503,
        };
        let message = match &error {
            AdminError::UnknownNode { end, .. } => {
                format!("{error}; GET /api/v1/nodes lists them (below {end})")
            }
            AdminError::UnknownProcess(_) => format!("{error}; GET /api/v1/processes lists the running ones"),
            AdminError::UnknownParameter(_) => format!("{error}; GET /api/v1/config lists all"),
            AdminError::NotInUse { .. } => format!("{error}: attach it first"),
            _ => error.to_string(),
        };
        ApiError::new(status, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::json;
    use state::shm::NodeStatus;

    #[test]
    fn admin_errors_have_a_status() {
        for (error, status) in [
            (AdminError::UnknownNode { number: 7, end: 2 }, 404),
            (AdminError::UnknownProcess(1), 404),
            (AdminError::NotInUse { node: 1, status: NodeStatus::Down }, 409),
            (AdminError::NoCache, 409),
            (AdminError::Refused("no".to_owned()), 409),
            (AdminError::NoReply("silence".to_owned()), 503),
        ] {
            let refusal = ApiError::from(error);
            assert_eq!(refusal.status, status);
            assert_ne!(refusal.body().error, "Error");
        }
        let text = json::text(&ApiError::bad_request("what?").body());
        assert_eq!(text, "{\"error\":\"Bad request\",\"message\":\"what?\",\"status\":400}");
    }
}
