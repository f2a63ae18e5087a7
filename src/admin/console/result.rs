//! Console results as messages of the PostgreSQL protocol.

use super::rows::EncodedRows;
use crate::{AdminError, Reply};
use base::wire::backend::{self, Column, Notice};
use state::config::SetError;

/// OID of type `text`. pgpool-II sends 0, which confuses drivers that decode by type.
const TEXT_OID: u32 = 25;

/// Result of a console command, for the simple and the extended protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsoleResult {
    /// Column names, and rows of the same length.
    Table { columns: Vec<String>, rows: EncodedRows },
    /// Command tag.
    CommandComplete(&'static str),
    /// An error.
    Error { message: String, detail: Option<String> },
}

/// Columns of `PGPOOL EXPLAIN ROUTE`.
pub fn explain_columns() -> Vec<String> {
    [
        "node_id",
        "target",
        "reason",
        "rule",
        "candidates",
        "relations",
        "functions",
        "counts_as_write",
        "scores",
        "may_be_batched",
        "leaves_state",
        "pinned_by",
        "not_batched_because",
        "not_prepared_because",
        "passed_over",
        "statement_rules",
        "assumed",
        "placed_on",
    ]
    .map(str::to_owned)
    .into()
}

impl From<Result<Reply, AdminError>> for ConsoleResult {
    fn from(result: Result<Reply, AdminError>) -> ConsoleResult {
        match result {
            Ok(Reply::Table { columns, rows }) => {
                ConsoleResult::Table { columns, rows: EncodedRows::of_texts(rows) }
            }
            Err(error) => ConsoleResult::Error { message: error.to_string(), detail: None },
        }
    }
}

impl From<Result<&'static str, AdminError>> for ConsoleResult {
    fn from(result: Result<&'static str, AdminError>) -> ConsoleResult {
        match result {
            Ok(tag) => ConsoleResult::CommandComplete(tag),
            Err(error) => ConsoleResult::Error { message: error.to_string(), detail: None },
        }
    }
}

impl From<Result<&'static str, SetError>> for ConsoleResult {
    fn from(result: Result<&'static str, SetError>) -> ConsoleResult {
        match result {
            Ok(tag) => ConsoleResult::CommandComplete(tag),
            Err(error) => {
                let message = error.to_string();
                let detail = match error {
                    SetError::Invalid { why, .. } => Some(why),
                    _ => None,
                };
                ConsoleResult::Error { message, detail }
            }
        }
    }
}

/// Appends the response to a simple query; the session adds ReadyForQuery.
pub fn encode(answer: &ConsoleResult, out: &mut Vec<u8>) {
    match answer {
        ConsoleResult::Table { columns, rows } => {
            put_columns(columns, &[], out);
            let (count, messages) = rows.remaining();
            out.extend_from_slice(messages);
            backend::put_command_complete(out, &format!("SELECT {count}"));
        }
        ConsoleResult::CommandComplete(tag) => backend::put_command_complete(out, tag),
        ConsoleResult::Error { message, detail } => put_error(message, detail.as_deref(), out),
    }
}

/// Appends a RowDescription. `formats` are the result formats of Bind: none, one for all columns, or one for
/// each.
pub fn put_columns(columns: &[String], formats: &[i16], out: &mut Vec<u8>) {
    let format = |at: usize| match formats {
        [all] => *all,
        each => each.get(at).copied().unwrap_or(0),
    };
    let column = |(at, name)| Column { name, type_oid: TEXT_OID, type_len: -1, format: format(at) };
    let columns: Vec<Column<'_>> = columns.iter().map(String::as_str).enumerate().map(column).collect();
    backend::put_row_description(out, &columns);
}

/// Appends an error with SQLSTATE XX000 (internal_error), as pgpool-II does.
fn put_error(message: &str, detail: Option<&str>, out: &mut Vec<u8>) {
    let notice = Notice { severity: "ERROR", code: "XX000", message, detail, hint: None };
    backend::put_error(out, &notice);
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::wire::frame;

    fn kinds(bytes: &[u8]) -> Vec<u8> {
        frame::messages(bytes).map(|(header, _)| header.kind).collect()
    }

    #[test]
    fn results_are_encoded_as_messages() {
        let columns = vec!["a".to_owned(), "b".to_owned()];
        let row = vec!["1".to_owned(), String::new()];
        let mut out = Vec::new();
        encode(&Ok(Reply::Table { columns, rows: vec![row.clone(), row] }).into(), &mut out);
        assert_eq!(kinds(&out), b"TDDC");
        assert!(out.ends_with(b"SELECT 2\0"));
        out.clear();
        encode(&Err::<Reply, _>(AdminError::UnknownParameter("nosuch".to_owned())).into(), &mut out);
        assert_eq!(kinds(&out), b"E");
        assert!(out.windows(36).any(|text| text == b"config variable \"nosuch\" not found\0\0"));
    }
}
