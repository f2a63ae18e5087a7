//! Classifies statements that the grammar does not accept, by their words.
//!
//! The words only separate statements with limited effects from those that may change anything in the session.

use std::ops::Range;

use super::code::Code;
use super::statement::{Kind, Statement};
use super::tokens::{Mark, all_marks, scan};

/// Commands that change definitions, not the session.
const DEFINITIONS: [&str; 10] =
    ["alter", "comment", "create", "drop", "grant", "import", "reassign", "refresh", "revoke", "security"];

/// Commands that change the session only through the functions that they call.
const QUERIES: [&str; 18] = [
    "analyze", "call", "cluster", "copy", "delete", "do", "explain", "insert", "lock", "merge", "notify",
    "reindex", "select", "table", "truncate", "update", "values", "with",
];

/// Splits a text into its statements, without empty ones. `None`: a quote, comment or parenthesis is not
/// closed.
pub(crate) fn split_statements(text: &str) -> Option<Vec<&str>> {
    let marks = all_marks(text)?;
    let mut parts = Vec::new();
    let mut from = 0;
    let mut first = 0;
    // Open BEGIN ATOMIC and CASE in the body of an SQL function, which contains semicolons.
    let mut open = 0_usize;
    for (at, mark) in marks.iter().enumerate() {
        let is_word = |word: &str| mark.is_word(text, word);
        let follows =
            |word: &str| at > first && marks.get(at - 1).is_some_and(|mark| mark.is_word(text, word));
        if (is_word("atomic") && follows("begin")) || (open > 0 && is_word("case")) {
            open += 1;
        } else if open > 0 && is_word("end") {
            open -= 1;
        } else if mark.is_end() && mark.depth == 0 && open == 0 {
            if at > first {
                parts.push(text.get(from..mark.start)?);
            }
            from = mark.end;
            first = at + 1;
        }
    }
    if marks.len() > first {
        parts.push(text.get(from..)?);
    }
    Some(parts)
}

/// Returns the positions of the statements; `None` if the text cannot be split into `count` of them.
pub fn statement_ranges(text: &str, count: usize) -> Option<Vec<Range<usize>>> {
    let range = |part: &str| {
        let start = part.as_ptr().addr() - text.as_ptr().addr();
        start..start + part.len()
    };
    Some(split_statements(text).filter(|parts| parts.len() == count)?.into_iter().map(range).collect())
}

/// Classifies a command that the grammar does not know; `None` if it is not known here either.
pub(super) fn newer_command(text: &str) -> Option<Statement> {
    let marks = all_marks(text)?;
    let is_word = |at: usize, word: &str| marks.get(at).is_some_and(|mark| mark.is_word(text, word));
    let kind = if is_word(0, "wait") && is_word(1, "for") && is_word(2, "lsn") {
        Kind::WaitForLsn { on_standby: !text.to_ascii_lowercase().contains("primary_flush") }
    } else if is_word(0, "repack") {
        Kind::Vacuum
    } else if is_word(0, "checkpoint") {
        Kind::Checkpoint
    } else {
        return None;
    };
    Some(Statement::new(kind))
}

/// Classifies a statement that could not be parsed. `is_start`: the text is only its beginning.
pub(super) fn unparsed_statement(text: &str, is_start: bool) -> Statement {
    let (marks, is_complete) = scan(text);
    let is_one_of = |mark: &Mark, words: &[&str]| words.iter().any(|word| mark.is_word(text, word));
    let may_change_session = |mark: &Mark| {
        let word = text.get(mark.start..mark.end).unwrap_or_default().to_ascii_lowercase();
        matches!(&*word, "set_config" | "temp" | "temporary")
            || word.starts_with("pg_temp")
            || word.contains("advisory")
    };
    let first = if is_complete || is_start { marks.first() } else { None };
    Statement::new(match first {
        _ if marks.iter().any(may_change_session) => Kind::Unknown,
        Some(first) if is_one_of(first, &DEFINITIONS) => Kind::Ddl,
        Some(first) if is_one_of(first, &QUERIES) => {
            return Statement::with_code(Kind::Other, Code::scan(text));
        }
        _ => Kind::Unknown,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_split_at_the_ends_of_statements() {
        for (text, expected) in [
            ("a; b", &["a", " b"][..]),
            (" ;; a ';' /* ; */; -- b;\n;", &[" a ';' /* ; */"]),
            ("CREATE RULE r DO (a; b); c", &["CREATE RULE r DO (a; b)", " c"]),
            (
                "CREATE FUNCTION f() BEGIN ATOMIC SELECT CASE a WHEN b THEN c END; d; END; BEGIN; e",
                &["CREATE FUNCTION f() BEGIN ATOMIC SELECT CASE a WHEN b THEN c END; d; END", " BEGIN", " e"],
            ),
            ("(SELECT 1);", &["(SELECT 1)"]),
            ("", &[]),
        ] {
            assert_eq!(split_statements(text).unwrap(), expected, "{text}");
        }
        assert_eq!(split_statements("a; 'b"), None);
        assert_eq!(statement_ranges("a;; b ;c", 3), Some(vec![0..1, 3..6, 7..8]));
        assert_eq!(statement_ranges("a; b", 3), None);
    }

    #[test]
    fn statements_are_classified_by_their_words() {
        for (text, kind) in [
            ("SELECT new syntax", Kind::Other),
            ("(SELECT new syntax)", Kind::Other),
            ("/* a */ insert new syntax 'temp'", Kind::Other),
            ("SELECT new syntax set_config('role', a, false)", Kind::Unknown),
            ("SELECT new syntax pg_try_advisory_lock(1)", Kind::Unknown),
            ("CREATE new syntax", Kind::Ddl),
            ("CREATE TEMP new syntax", Kind::Unknown),
            ("SET new syntax", Kind::Unknown),
            ("PREPARE a AS SELECT new syntax", Kind::Unknown),
            ("SELECT 'not closed", Kind::Unknown),
            ("", Kind::Unknown),
        ] {
            assert_eq!(unparsed_statement(text, false).kind, kind, "{text}");
        }
        assert_eq!(unparsed_statement("INSERT INTO t VALUES ('temp", true).kind, Kind::Other);
    }
}
