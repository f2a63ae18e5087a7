//! Logs protocol messages of clients (`log_client_messages`) and servers (`log_backend_messages`). Called
//! only if the parameter is on. Names and formats are pgpool-II's.

use super::Client;
use super::input::{MAX_STATEMENT_LENGTH, TOO_LONG_STATEMENT};
use base::log::{Level, Line};
use base::types::NodeId;
use base::wire::backend;
use base::wire::frame::{self, Header};
use base::wire::frontend::{self, Target};
use state::config::{Config, LogBackendMessages};

/// Counts repeated messages, which share a line of the log.
#[derive(Default)]
pub(crate) struct ProtocolLogState {
    /// Number of CopyData messages since the start of the COPY, logged at its end.
    copied: u64,
    /// With `terse`: last message of a server, and how often it was repeated.
    last_server_message: Option<(NodeId, u8)>,
    repeated: u64,
}

share_default!(ProtocolLogState);

impl Client {
    /// Logs the message at the head of the input, as soon as enough of it is received.
    pub(crate) fn log_client_message(&mut self, header: Header, rest: &[u8]) {
        if self.message.is_logged {
            return;
        }
        let received = rest.get(..header.length.min(rest.len())).unwrap_or_default();
        let body = frame::body(received);
        let is_whole = received.len() == header.length;
        let found = match header.kind {
            // Streamed, and therefore never complete in the buffer.
            frontend::QUERY if header.length > MAX_STATEMENT_LENGTH => {
                Some(("Query", Some(format!("query: \"{TOO_LONG_STATEMENT}\""))))
            }
            frontend::PARSE if header.length > MAX_STATEMENT_LENGTH => {
                Some(("Parse", Some(format!("query: \"{TOO_LONG_STATEMENT}\""))))
            }
            kind => describe(kind, body, is_whole),
        };
        let Some((name, detail)) = found else {
            // Incomplete or unknown message.
            self.message.is_logged = is_whole;
            return;
        };
        self.message.is_logged = true;
        match header.kind {
            frontend::COPY_DATA => {
                self.activity.protocol_log.copied += 1;
                return;
            }
            frontend::COPY_DONE | frontend::COPY_FAIL if self.activity.protocol_log.copied > 0 => {
                let count = std::mem::take(&mut self.activity.protocol_log.copied);
                log_frontend_message("CopyData", Some(format!("count: {count}")));
            }
            _ => {}
        }
        log_frontend_message(name, detail);
    }

    /// Logs a message of a server.
    pub(crate) fn log_server_message(&mut self, mode: LogBackendMessages, node: NodeId, kind: u8) {
        if mode == LogBackendMessages::Verbose {
            return base::log!(Log, "{} message from backend {}", backend_name(kind), node);
        }
        if self.activity.protocol_log.last_server_message == Some((node, kind)) {
            self.activity.protocol_log.repeated += 1;
            return;
        }
        self.log_repeated_messages();
        self.activity.protocol_log.last_server_message = Some((node, kind));
        base::log!(Log, "{} message from backend {}", backend_name(kind), node);
    }

    /// Logs how often the last message of a server was repeated.
    pub(super) fn log_repeated_messages(&mut self) {
        let Some(state) = self.activity.protocol_log.used_mut() else { return };
        let repeated = std::mem::take(&mut state.repeated);
        if let Some((node, kind)) = state.last_server_message.take()
            && repeated > 0
        {
            let name = backend_name(kind);
            base::log!(Log, "last {} message from backend {} repeated {} times", name, node, repeated);
        }
    }

    /// Logs the messages after the first, which is logged already (`log_client_messages`).
    pub(crate) fn log_further_messages(&mut self, config: &Config, messages: &[u8]) {
        let mut rest = messages;
        while config.log_client_messages
            && let Ok(Some(header)) = frame::header(rest)
        {
            self.log_client_message(header, rest);
            self.message.is_logged = false;
            rest = rest.get(header.length..).unwrap_or_default();
        }
    }
}

/// Logs a cancel request, which arrives on a connection without a session.
pub(crate) fn log_cancel_request(pid: i32) {
    log_frontend_message("Cancel", Some(format!("process id: {pid}")));
}

fn log_frontend_message(name: &str, detail: Option<String>) {
    let line = Line::new(Level::Log, format!("{name} message from frontend."));
    match detail {
        Some(detail) => line.detail(detail).emit(),
        None => line.emit(),
    }
}

/// Returns name and DETAIL of a message, once enough of it is received.
fn describe(kind: u8, body: &[u8], is_whole: bool) -> Option<(&'static str, Option<String>)> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let target = |target: Target<'_>| {
        let what = if target.kind == frontend::STATEMENT { "statement" } else { "portal" };
        format!("{what}: \"{}\"", text(target.name))
    };
    Some(match kind {
        frontend::QUERY if is_whole => {
            ("Query", Some(format!("query: \"{}\"", text(frontend::query(body).ok()?))))
        }
        frontend::PARSE if is_whole => {
            let parse = frontend::parse(body).ok()?;
            let name = text(parse.name);
            let query = text(parse.text);
            ("Parse", Some(format!("statement: \"{name}\", query: \"{query}\"")))
        }
        frontend::BIND => {
            let head = frontend::bind_head(body).ok()??;
            let portal = text(head.portal);
            let statement = text(head.statement);
            ("Bind", Some(format!("portal: \"{portal}\", statement: \"{statement}\"")))
        }
        frontend::DESCRIBE if is_whole => ("Describe", Some(target(frontend::describe(body).ok()?))),
        frontend::CLOSE if is_whole => ("Close", Some(target(frontend::close(body).ok()?))),
        frontend::EXECUTE if is_whole => {
            let execute = frontend::execute(body).ok()?;
            ("Execute", Some(format!("portal: \"{}\"", text(execute.portal))))
        }
        frontend::FUNCTION_CALL => {
            let oid = u32::from_be_bytes(*body.first_chunk()?);
            ("FunctionCall", Some(format!("oid: \"{oid}\"")))
        }
        frontend::SYNC => ("Sync", None),
        frontend::FLUSH => ("Flush", None),
        frontend::TERMINATE => ("Terminate", None),
        frontend::COPY_DATA => ("CopyData", None),
        frontend::COPY_DONE => ("CopyDone", None),
        frontend::COPY_FAIL => ("CopyFail", None),
        _ => return None,
    })
}

fn backend_name(kind: u8) -> &'static str {
    match kind {
        backend::PARSE_COMPLETE => "ParseComplete",
        backend::BIND_COMPLETE => "BindComplete",
        backend::CLOSE_COMPLETE => "CloseComplete",
        backend::NOTIFICATION_RESPONSE => "NotificationResponse",
        backend::COMMAND_COMPLETE => "CommandComplete",
        backend::DATA_ROW => "DataRow",
        backend::ERROR_RESPONSE => "ErrorResponse",
        backend::COPY_IN_RESPONSE => "CopyInResponse",
        backend::COPY_OUT_RESPONSE => "CopyOutResponse",
        backend::EMPTY_QUERY_RESPONSE => "EmptyQueryResponse",
        backend::BACKEND_KEY_DATA => "BackendKeyData",
        backend::NOTICE_RESPONSE => "NoticeResponse",
        backend::AUTHENTICATION => "AuthenticationRequest",
        backend::PARAMETER_STATUS => "ParameterStatus",
        backend::ROW_DESCRIPTION => "RowDescription",
        backend::FUNCTION_CALL_RESPONSE => "FunctionCallResponse",
        backend::COPY_BOTH_RESPONSE => "CopyBothResponse",
        backend::READY_FOR_QUERY => "ReadyForQuery",
        backend::NO_DATA => "NoData",
        backend::PORTAL_SUSPENDED => "PortalSuspended",
        backend::PARAMETER_DESCRIPTION => "ParameterDescription",
        backend::NEGOTIATE_PROTOCOL_VERSION => "NegotiateProtocolVersion",
        backend::COPY_DONE => "CopyDone",
        backend::COPY_DATA => "CopyData",
        _ => "Unknown",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_messages_are_logged_with_their_arguments() {
        let cases: [(u8, &[u8], &str, Option<&str>); 12] = [
            (b'Q', b"SELECT 1\0", "Query", Some("query: \"SELECT 1\"")),
            (b'P', b"s\0SELECT 1\0\0\0", "Parse", Some("statement: \"s\", query: \"SELECT 1\"")),
            (b'B', b"p\0s\0\0\0\0\0\0\0", "Bind", Some("portal: \"p\", statement: \"s\"")),
            (b'D', b"Ss\0", "Describe", Some("statement: \"s\"")),
            (b'C', b"Pp\0", "Close", Some("portal: \"p\"")),
            (b'E', b"p\0\0\0\0\0", "Execute", Some("portal: \"p\"")),
            (b'F', &[0, 0, 5, 117, 9], "FunctionCall", Some("oid: \"1397\"")),
            (b'S', b"", "Sync", None),
            (b'H', b"", "Flush", None),
            (b'X', b"", "Terminate", None),
            (b'c', b"", "CopyDone", None),
            (b'f', b"no\0", "CopyFail", None),
        ];
        for (kind, body, name, detail) in cases {
            assert_eq!(describe(kind, body, true), Some((name, detail.map(str::to_owned))), "{name}");
        }
        for (kind, body) in
            [(b'Q', &b"SEL"[..]), (b'P', b"s\0SE"), (b'B', b"p\0s"), (b'F', b"\0"), (b'?', b"")]
        {
            assert_eq!(describe(kind, body, false), None, "{}", kind as char);
        }
    }
}
