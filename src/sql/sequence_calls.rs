//! Finds the calls of `lastval()` and `currval()` in a text, so that a saved value can take their place.

use std::ops::Range;

use super::tokens::{Mark, all_marks};

/// Words in an argument that may be evaluated twice.
const PLAIN_WORDS: [&str; 6] = ["pg_catalog", "pg_get_serial_sequence", "regclass", "text", "cast", "as"];

/// A call in a text.
#[derive(Debug)]
pub struct SequenceCall<'a> {
    pub range: Range<usize>,
    /// The argument of `currval`; `None` for `lastval`.
    pub argument: Option<&'a str>,
}

/// Returns the calls in their order; `None` unless an expression may stand in the place of each.
pub fn sequence_calls(text: &[u8]) -> Option<Vec<SequenceCall<'_>>> {
    // The meaning of a backslash before a quote depends on a setting.
    let text = std::str::from_utf8(text).ok().filter(|it| !it.contains("\\'"))?;
    let marks = all_marks(text)?;
    let is_any = |mark: &Mark, words: &[&str]| words.iter().any(|word| mark.is_word(text, word));
    let mut calls = Vec::new();
    for (at, name) in marks.iter().enumerate() {
        if !is_any(name, &["lastval", "currval"]) {
            continue;
        }
        let Some(inside) = text.get(name.end..)?.trim_ascii_start().strip_prefix('(') else { continue };
        let behind = marks.get(at + 1..)?;
        let close = behind.iter().find(|it| it.is_close() && it.depth == name.depth)?;
        let is_plain = behind
            .iter()
            .take_while(|it| it.start < close.start)
            .all(|it| it.is_close() || is_any(it, &PLAIN_WORDS));
        let before = text.get(..name.start)?;
        let before = strip_suffix(before, "pg_catalog.").unwrap_or(before);
        if !is_plain || before.trim_ascii_end().ends_with('.') {
            return None;
        }
        let argument = text.get(text.len() - inside.len()..close.start)?;
        calls.push(SequenceCall {
            range: before.len()..close.end,
            argument: name.is_word(text, "currval").then_some(argument),
        });
    }
    Some(calls)
}

/// Removes a suffix in any case.
fn strip_suffix<'a>(text: &'a str, suffix: &str) -> Option<&'a str> {
    let (start, end) = text.split_at_checked(text.len().checked_sub(suffix.len())?)?;
    end.eq_ignore_ascii_case(suffix).then_some(start)
}

#[test]
fn calls_are_found_only_where_an_expression_may_stand() {
    for (text, expected) in [
        ("SELECT LASTVAL() AS lastval, 'lastval()'", Some("LASTVAL()")),
        ("SELECT 1 FROM t WHERE id = pg_catalog.currval ($1)", Some("pg_catalog.currval ($1)")),
        (
            "SELECT currval(pg_get_serial_sequence('t', 'id'))",
            Some("currval(pg_get_serial_sequence('t', 'id'))"),
        ),
        ("SELECT 1 FROM t WHERE id IN (PG_CATALOG.lastval())", Some("PG_CATALOG.lastval()")),
        ("SELECT * FROM t, lastval()", Some("lastval()")),
        ("SELECT other.lastval()", None),
        ("SELECT currval(f())", None),
    ] {
        let found = sequence_calls(text.as_bytes());
        let found = found.map(|all| all.into_iter().map(|it| &text[it.range]).collect::<String>());
        assert_eq!(found.as_deref(), expected, "{text}");
    }
}
