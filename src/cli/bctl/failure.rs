//! Errors of a command: message and exit code.

use serde_json::{Value, json};

use super::json;

/// Exit codes of `bctl`.
pub(super) mod code {
    pub(crate) const OK: u8 = 0;
    /// Other failure.
    pub(crate) const FAILED: u8 = 1;
    /// The server cannot be reached, or the connection was lost.
    pub(crate) const CONNECTION: u8 = 2;
    /// Missing or insufficient token.
    pub(crate) const DENIED: u8 = 3;
    /// Wrong options or settings.
    pub(crate) const USAGE: u8 = 4;
}

#[derive(Debug)]
pub(super) enum Failure {
    /// Error response of the server: status and JSON.
    Refused(u16, String),
    /// The server cannot be reached, or the connection was lost.
    Connection(String),
    /// Failure on this host.
    Local(String),
    /// Wrong options or settings.
    Usage(String),
}

impl Failure {
    pub(super) fn code(&self) -> u8 {
        match self {
            Failure::Refused(401 | 403, _) => code::DENIED,
            Failure::Refused(..) | Failure::Local(_) => code::FAILED,
            Failure::Connection(_) => code::CONNECTION,
            Failure::Usage(_) => code::USAGE,
        }
    }

    /// Returns the error message.
    pub(super) fn text(&self) -> String {
        match self {
            Failure::Refused(status, body) => response_error(*status, body),
            Failure::Connection(text) | Failure::Local(text) | Failure::Usage(text) => text.clone(),
        }
    }

    /// Returns the error as JSON: the server's error, or an object of the same form.
    pub(super) fn json(&self) -> String {
        let title = match self {
            Failure::Refused(_, body) => return json::pretty(body),
            Failure::Connection(_) => "Cannot connect",
            Failure::Local(_) => "Failed",
            Failure::Usage(_) => "Wrong usage",
        };
        json::pretty(&json!({ "error": title, "message": self.text() }).to_string())
    }
}

fn response_error(status: u16, body: &str) -> String {
    let value: Value = serde_json::from_str(body).unwrap_or_default();
    let word = |key: &str| value.get(key).and_then(Value::as_str).filter(|text| !text.is_empty());
    match (word("error"), word("message")) {
        (Some(error), Some(message)) => format!("{error}: {message}"),
        (Some(text), None) | (None, Some(text)) => text.to_owned(),
        (None, None) => format!("the server returned status {status}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_have_exit_codes_and_messages() {
        let refused =
            Failure::Refused(404, r#"{"error":"Not found","message":"no node 9","status":404}"#.to_owned());
        assert_eq!((refused.code(), refused.text().as_str()), (1, "Not found: no node 9"));
        assert_eq!(Failure::Refused(401, "{}".to_owned()).code(), 3);
        assert_eq!(Failure::Refused(403, "{}".to_owned()).code(), 3);
        assert_eq!(Failure::Refused(503, "{}".to_owned()).text(), "the server returned status 503");
        let connection = Failure::Connection("no".to_owned());
        assert_eq!(connection.code(), 2);
        let value: Value = serde_json::from_str(&connection.json()).unwrap();
        assert_eq!(value["message"], "no");
    }
}
