//! PCP error responses with pgpool-II's severities and texts.

use std::fmt;

use super::request::Request;
use admin::AdminError;
use base::sys::process::ProcessId;
use base::wire::backend::{self, Notice};
use state::shm::NodeStatus;

/// Maximum length of an error text. pgpool-II cuts at 255 bytes.
const MAX_TEXT_LEN: usize = 2000;

/// Error response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PcpError {
    /// True if the connection ends with this error.
    pub is_fatal: bool,
    pub message: String,
    pub detail: Option<String>,
    /// Hint for the log; the PCP tools do not show it.
    pub hint: Option<String>,
}

impl PcpError {
    pub(super) fn error(message: impl Into<String>, detail: impl Into<String>) -> PcpError {
        PcpError { detail: Some(detail.into()), ..PcpError::without_detail(message) }
    }

    pub(super) fn fatal(message: impl Into<String>, detail: impl Into<String>) -> PcpError {
        PcpError { is_fatal: true, ..PcpError::error(message, detail) }
    }

    fn without_detail(message: impl Into<String>) -> PcpError {
        PcpError { is_fatal: false, message: message.into(), detail: None, hint: None }
    }

    /// Error for a malformed number. pgpool-II reads any text as 0.
    pub(super) fn not_a_number(what: &str, body: &[u8]) -> PcpError {
        let text =
            String::from_utf8_lossy(body.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned();
        PcpError::error("invalid PCP request", format!("\"{}\" is not a {what}", text.escape_debug()))
    }

    /// Error for a failed login; the same for a wrong user and a wrong password.
    pub(super) fn authentication_failed(user: &[u8]) -> PcpError {
        let user = String::from_utf8_lossy(user).into_owned();
        let message = format!("authentication failed for user \"{}\"", user.escape_debug());
        PcpError::fatal(message, "username and/or password does not match")
    }

    /// Error after too many failed logins.
    pub(crate) fn throttled(seconds: u64) -> PcpError {
        let detail = format!("too many failed logins from this address: try again in {seconds} s");
        PcpError::fatal("authentication failed for new PCP connection", detail)
    }

    /// Error if the connection limit is reached.
    pub(crate) fn too_many_connections() -> PcpError {
        PcpError::fatal("PCP connection closed", "there are too many PCP connections")
    }

    /// Error after a timeout.
    pub fn timed_out() -> PcpError {
        PcpError::fatal("PCP connection closed", "client did not complete its login or a request in time")
    }

    /// Translates an error of `admin`. `own` is the process that reports it.
    pub(crate) fn from_admin_error(request: &Request, error: &AdminError, own_pid: ProcessId) -> PcpError {
        match request {
            Request::NodeInfo { .. } => match error {
                AdminError::UnknownNode { number, .. } => {
                    PcpError::error("informing node info failed", format!("invalid node ID : {number}"))
                }
                other => PcpError::without_detail(other.to_string()),
            },
            Request::HealthStats { .. } => match error {
                AdminError::UnknownNode { number, .. } => PcpError::error(
                    "informing health check stats info failed",
                    format!("invalid node ID {number}"),
                ),
                other => PcpError::without_detail(other.to_string()),
            },
            Request::Attach { .. } => match error {
                AdminError::UnknownNode { number, end } => PcpError::without_detail(format!(
                    "invalid failback request, {}",
                    out_of_range(*number, *end)
                )),
                other => PcpError::error("could not process attach request", other.to_string()),
            },
            Request::Detach { .. } => detach_error(error, own_pid),
            Request::Promote { switchover, .. } => promote_error(error, *switchover, own_pid),
            Request::Recover { .. } => recovery_error(error),
            _ => other_error(error),
        }
    }

    /// Appends the error packet.
    pub fn put(&self, out: &mut Vec<u8>) {
        let message = sanitize_text(&self.message);
        let detail = self.detail.as_deref().map(sanitize_text);
        let notice = Notice {
            severity: self.severity(),
            code: "XX000",
            message: &message,
            detail: detail.as_deref(),
            hint: self.hint.as_deref(),
        };
        backend::put_error(out, &notice);
    }

    fn severity(&self) -> &'static str {
        if self.is_fatal { "FATAL" } else { "ERROR" }
    }
}

/// Appends a notice, which the PCP tools show only with `--debug`.
pub fn put_notice(message: &str, out: &mut Vec<u8>) {
    put_message("NOTICE", "00000", message, out);
}

/// Appends a warning. Our PCP tools always show it, and those of pgpool-II only with `--debug`.
pub fn put_warning(message: &str, out: &mut Vec<u8>) {
    put_message("WARNING", base::wire::sqlstate::WARNING, message, out);
}

fn put_message(severity: &'static str, code: &'static str, message: &str, out: &mut Vec<u8>) {
    let message = sanitize_text(message);
    backend::put_notice(out, &Notice { severity, code, message: &message, detail: None, hint: None });
}

impl fmt::Display for PcpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.severity(), self.message)?;
        self.detail.as_ref().map_or(Ok(()), |detail| write!(f, " ({detail})"))
    }
}

/// Prepares a text for pgpool-II's tools. They take a text that starts with S, M or D for another field
/// (`process_error_response` in pcp.c); a leading blank prevents that.
fn sanitize_text(text: &str) -> String {
    let blank = if text.starts_with(['S', 'M', 'D']) { " " } else { "" };
    let text = text.get(..text.floor_char_boundary(MAX_TEXT_LEN)).unwrap_or_default();
    format!("{blank}{text}")
}

fn out_of_range(number: i64, end: usize) -> String {
    let last = end.saturating_sub(1);
    format!("node id: {number} is out of range. node id must be between [0 and {last}]")
}

/// pgpool-II's status numbers. A quarantined node counts as down there.
fn status_number(status: NodeStatus) -> u8 {
    match status {
        NodeStatus::Unused => 0,
        NodeStatus::Waiting => 1,
        NodeStatus::Up => 2,
        NodeStatus::Down | NodeStatus::Quarantine => 3,
    }
}

fn detach_error(error: &AdminError, own_pid: ProcessId) -> PcpError {
    PcpError::without_detail(match error {
        AdminError::UnknownNode { number, end } => {
            format!("invalid degenerate backend request, {}", out_of_range(*number, *end))
        }
        AdminError::NotInUse { node, status } => format!(
            "invalid degenerate backend request, node id : {node} status: [{}] is not valid for failover",
            status_number(*status)
        ),
        AdminError::FailoverForbidden { node } => format!(
            "degenerate backend request for node_id: {node} from pid [{own_pid}] is canceled because failover is \
             disallowed on the node"
        ),
        other => return PcpError::error("could not process detach request", other.to_string()),
    })
}

fn promote_error(error: &AdminError, switchover: bool, own_pid: ProcessId) -> PcpError {
    match error {
        AdminError::UnknownNode { number, .. } => {
            PcpError::error("could not process promote request", format!("node id {number} is not valid"))
        }
        AdminError::NotStreaming { node } => PcpError::fatal(
            "invalid pgpool mode for process promote request",
            format!("not in streaming replication mode, can't promote node id {node}"),
        ),
        AdminError::AlreadyPrimary { node } => PcpError::fatal(
            "invalid promote request",
            format!("specified node is already primary node, can't promote node id {node}"),
        ),
        // pgpool-II begins a switchover with a detach, and reports the error of that.
        AdminError::NotInUse { .. } if switchover => detach_error(error, own_pid),
        AdminError::NotInUse { node, status } => PcpError::without_detail(format!(
            "invalid promote backend request, node id : {node} status: [{}] not valid",
            status_number(*status)
        )),
        other => PcpError::error("could not process promote request", other.to_string()),
    }
}

fn recovery_error(error: &AdminError) -> PcpError {
    match error {
        AdminError::UnknownNode { number, .. } => {
            PcpError::error("process recovery request failed", format!("node id {number} is not valid"))
        }
        AdminError::Recovery(error) => {
            let set = |text: String| (!text.is_empty()).then_some(text);
            let detail = set(error.detail());
            let hint = set(error.hint().to_owned());
            PcpError { is_fatal: false, message: error.to_string(), detail, hint }
        }
        AdminError::RecoveryInProgress => PcpError {
            is_fatal: true,
            ..PcpError::without_detail("pgpool-II is already processing another recovery request.")
        },
        other => PcpError::error("process recovery request failed", other.to_string()),
    }
}

fn other_error(error: &AdminError) -> PcpError {
    match error {
        AdminError::UnknownProcess(pid) => {
            PcpError::error("informing process info failed", format!("invalid process ID : {pid}"))
        }
        AdminError::NoWatchdog => {
            PcpError::error("PCP: informing watchdog info failed", "watchdog is not enabled")
        }
        AdminError::NoCollector => {
            PcpError::error("PCP: log rotation failed", "logging_collector is not enabled")
        }
        AdminError::NoCache => {
            PcpError::error("PCP: invalidating query cache failed", "query cache is not enabled")
        }
        other => PcpError::without_detail(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::recovery::RecoveryError;

    const OWN: ProcessId = 77;

    fn error_text(request: &Request, error: AdminError) -> String {
        PcpError::from_admin_error(request, &error, OWN).to_string()
    }

    /// Texts observed with Debian's pgpool-II, except for the upper end of a range, which is 128 there.
    #[test]
    fn error_texts_equal_those_of_pgpool() {
        let unknown = || AdminError::UnknownNode { number: 9, end: 2 };
        let down = || AdminError::NotInUse { node: 1, status: NodeStatus::Down };
        let detach = Request::Detach { node: 9, gracefully: false };
        let promote = |switchover| Request::Promote { node: 9, switchover, gracefully: false };
        let recover = Request::Recover { node: 9 };
        for (request, error, text) in [
            (
                Request::NodeInfo { node: Some(9) },
                unknown(),
                "ERROR: informing node info failed (invalid node ID : 9)",
            ),
            (
                Request::HealthStats { node: 9 },
                unknown(),
                "ERROR: informing health check stats info failed (invalid node ID 9)",
            ),
            (
                Request::Attach { node: 9 },
                unknown(),
                "ERROR: invalid failback request, node id: 9 is out of range. node id must be between [0 and 1]",
            ),
            (
                detach.clone(),
                unknown(),
                "ERROR: invalid degenerate backend request, node id: 9 is out of range. node id must be between [0 and 1]",
            ),
            (
                detach.clone(),
                down(),
                "ERROR: invalid degenerate backend request, node id : 1 status: [3] is not valid for failover",
            ),
            (
                detach,
                AdminError::FailoverForbidden { node: 1 },
                "ERROR: degenerate backend request for node_id: 1 from pid [77] is canceled because failover is \
                 disallowed on the node",
            ),
            (promote(false), unknown(), "ERROR: could not process promote request (node id 9 is not valid)"),
            (
                promote(false),
                AdminError::NotStreaming { node: 1 },
                "FATAL: invalid pgpool mode for process promote request (not in streaming replication mode, can't \
                 promote node id 1)",
            ),
            (
                promote(true),
                AdminError::AlreadyPrimary { node: 0 },
                "FATAL: invalid promote request (specified node is already primary node, can't promote node id 0)",
            ),
            (
                promote(false),
                down(),
                "ERROR: invalid promote backend request, node id : 1 status: [3] not valid",
            ),
            (
                promote(true),
                down(),
                "ERROR: invalid degenerate backend request, node id : 1 status: [3] is not valid for failover",
            ),
            (recover.clone(), unknown(), "ERROR: process recovery request failed (node id 9 is not valid)"),
            (
                recover.clone(),
                AdminError::Recovery(RecoveryError::Primary),
                "ERROR: process recovery request failed (primary server cannot be recovered by online recovery.)",
            ),
            (
                recover.clone(),
                AdminError::Recovery(RecoveryError::UnsupportedMode),
                "ERROR: process recovery request failed (recovery request is only allowed in replication and \
                 streaming replication modes.)",
            ),
            (
                recover,
                AdminError::Recovery(RecoveryError::Alive(1)),
                "ERROR: node recovery failed, node id: 1 is alive",
            ),
            (
                Request::ProcessInfo { pid: Some(1) },
                AdminError::UnknownProcess(1),
                "ERROR: informing process info failed (invalid process ID : 1)",
            ),
            (
                Request::WatchdogInfo { member: None },
                AdminError::NoWatchdog,
                "ERROR: PCP: informing watchdog info failed (watchdog is not enabled)",
            ),
        ] {
            assert_eq!(error_text(&request, error), text);
        }
    }

    #[test]
    fn error_texts_are_prefixed_and_truncated() {
        assert_eq!(sanitize_text("Mode of the server"), " Mode of the server");
        assert_eq!(sanitize_text("node 1"), "node 1");
        assert_eq!(sanitize_text(&"é".repeat(2000)).len(), MAX_TEXT_LEN);
        let mut out = Vec::new();
        PcpError::error("a", "b").put(&mut out);
        assert_eq!(out, b"E\0\0\0\x20SERROR\0VERROR\0CXX000\0Ma\0Db\0\0");
    }
}
