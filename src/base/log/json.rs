//! `log_format = json`: formats a record, including DETAIL and HINT, as a JSON object on one line.

use serde::Serialize;

use super::prefix::PrefixValues;
use crate::sys::clock;

#[derive(Serialize)]
struct Record<'a> {
    /// Local time in the format of `%m`.
    time: String,
    /// Time of the record in milliseconds since 1970 UTC.
    epoch_ms: u64,
    pid: i32,
    process: &'a str,
    /// Number of the record within its process.
    line: u64,
    severity: &'a str,
    message: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<&'a str>,
    /// File and line of the source, with `log_error_verbosity = verbose`.
    #[serde(skip_serializing_if = "Option::is_none")]
    location: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    application: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    database: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<&'a str>,
}

/// Formats a record; `more` has its further lines with their labels.
pub(super) fn render(
    values: &PrefixValues<'_>,
    severity: &str,
    text: &str,
    more: &[(&'static str, String)],
) -> String {
    let labelled = |label| more.iter().find(|(name, _)| *name == label).map(|(_, text)| text.as_str());
    let record = Record {
        time: format!("{}.{:03}", clock::local_text(values.now.as_secs()), values.now.subsec_millis()),
        epoch_ms: u64::try_from(values.now.as_millis()).unwrap_or(u64::MAX),
        pid: values.pid,
        process: values.process,
        line: values.line,
        severity,
        message: text,
        detail: labelled("DETAIL"),
        hint: labelled("HINT"),
        context: labelled("CONTEXT"),
        location: labelled("LOCATION"),
        application: values.client.map(|client| client.application.as_str()),
        user: values.client.map(|client| client.user.as_str()),
        database: values.client.map(|client| client.database.as_str()),
        host: values.client.map(|client| client.host.as_str()),
    };
    // Strings and numbers can always be serialised; the plain text is only a fallback.
    serde_json::to_string(&record).unwrap_or_else(|_| text.replace('\n', " "))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::Client;
    use super::*;

    #[test]
    fn record_is_one_line_whatever_it_contains() {
        let client = Client { user: "ann\"\n".into(), ..Client::default() };
        let now = Duration::from_millis(1_700_000_000_042);
        let facts = PrefixValues { process: "child", client: Some(&client), pid: 42, line: 7, now };
        let more = [
            ("DETAIL", "line 1\nline 2".to_owned()),
            ("HINT", "none".to_owned()),
            ("LOCATION", "a.rs:7".to_owned()),
        ];
        let line = render(&facts, "ERROR", "it's \"this\"\n\u{1}", &more);
        assert!(!line.contains('\n'), "{line}");
        let read: serde_json::Value = serde_json::from_str(&line).unwrap();
        for (key, value) in [
            ("message", "it's \"this\"\n\u{1}"),
            ("detail", "line 1\nline 2"),
            ("hint", "none"),
            ("location", "a.rs:7"),
            ("user", "ann\"\n"),
            ("severity", "ERROR"),
            ("process", "child"),
        ] {
            assert_eq!(read[key], value, "{key}");
        }
        assert_eq!(read["epoch_ms"], 1_700_000_000_042_u64);
        assert_eq!((&read["pid"], &read["line"]), (&42.into(), &7.into()));
    }

    #[test]
    fn unknown_fields_are_omitted() {
        let facts = PrefixValues { process: "main", client: None, pid: 1, line: 1, now: Duration::ZERO };
        let read: serde_json::Value = serde_json::from_str(&render(&facts, "LOG", "a", &[])).unwrap();
        for key in ["detail", "hint", "context", "location", "user", "database", "host", "application"] {
            assert!(read.get(key).is_none(), "{key}");
        }
    }
}
