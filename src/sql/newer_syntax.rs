//! Parses texts with syntax that is newer than the grammar, as if they were written in older syntax.
//!
//! Replacements have the length of the original, so positions in the parse tree are valid in both texts. The
//! older text is only classified, never executed.

use super::tokens::{Mark, all_marks};
use crate::pg_parse::{self, Node, Refusal};

/// Value that stands for NULL in SET. Unlike an empty string, it empties a list of names.
pub(super) const NULL_SETTING: &str = "\u{1}\u{2}";

/// Like [`pg_parse::with_statements`], also for newer syntax.
pub(super) fn with_statements<T>(text: &str, read: impl Fn(&[Node<'_>]) -> T) -> Result<T, Refusal> {
    match pg_parse::with_statements(text, &read) {
        Err(Refusal::Syntax) => {
            let older = to_older_syntax(text).ok_or(Refusal::Syntax)?;
            pg_parse::with_statements(&older, read)
        }
        parsed => parsed,
    }
}

/// Returns the text in older syntax; `None` if it contains no newer one.
fn to_older_syntax(text: &str) -> Option<String> {
    let marks = all_marks(text)?;
    let mut out = OlderText { text, marks: &marks, bytes: text.as_bytes().to_vec() };
    for at in 0..marks.len() {
        out.replace_null_treatment(at);
        out.replace_conflict_select(at);
        out.replace_null_setting(at);
        out.replace_copy_format(at);
    }
    if out.bytes == text.as_bytes() { None } else { String::from_utf8(out.bytes).ok() }
}

struct OlderText<'a> {
    text: &'a str,
    marks: &'a [Mark],
    bytes: Vec<u8>,
}

impl OlderText<'_> {
    fn is_word(&self, at: usize, word: &str) -> bool {
        self.marks.get(at).is_some_and(|mark| mark.is_word(self.text, word))
    }

    /// Overwrites a part of the text with `new` and spaces.
    fn replace(&mut self, start: usize, end: usize, new: &str) {
        if let Some(part) = self.bytes.get_mut(start..end).filter(|part| part.len() >= new.len()) {
            part.fill(b' ');
            part.iter_mut().zip(new.bytes()).for_each(|(old, new)| *old = new);
        }
    }

    /// `lag(a) IGNORE NULLS OVER ()` → `lag(a) OVER ()` (19).
    fn replace_null_treatment(&mut self, at: usize) {
        let is_treatment = (self.is_word(at, "ignore") || self.is_word(at, "respect"))
            && self.is_word(at + 1, "nulls")
            && at.checked_sub(1).and_then(|before| self.marks.get(before)).is_some_and(Mark::is_close);
        if is_treatment
            && let Some(first) = self.marks.get(at)
            && let Some(last) = self.marks.get(at + 1)
        {
            self.replace(first.start, last.end, "");
        }
    }

    /// `ON CONFLICT (a) DO SELECT FOR UPDATE WHERE b RETURNING c` → `RETURNING b, c` (19).
    fn replace_conflict_select(&mut self, at: usize) {
        if !(self.is_word(at, "on") && self.is_word(at + 1, "conflict")) {
            return;
        }
        let Some(first) = self.marks.get(at).copied() else { return };
        let behind = self.marks.iter().enumerate().skip(at);
        let clause: Vec<(usize, Mark)> = behind
            .take_while(|(_, mark)| mark.depth >= first.depth && !(mark.is_end() && mark.depth == 0))
            .filter(|(_, mark)| mark.depth == first.depth)
            .map(|(at, mark)| (at, *mark))
            .collect();
        let is_select = |at: usize| self.is_word(at, "do") && self.is_word(at + 1, "select");
        let Some(select) = clause.iter().position(|(at, _)| is_select(*at)) else { return };
        let find = |word: &str| clause.iter().skip(select).find(|(at, _)| self.is_word(*at, word));
        let Some((_, returning)) = find("returning").copied() else { return };
        match find("where").copied().filter(|(_, condition)| condition.start < returning.start) {
            Some((_, condition)) => {
                self.replace(first.start, condition.end, "RETURNING");
                self.replace(returning.start, returning.end, ",");
            }
            None => self.replace(first.start, returning.start, ""),
        }
    }

    /// Returns the position of the first word of the statement.
    fn first_word(&self, at: usize) -> usize {
        self.marks.iter().take(at).rposition(Mark::is_end).map_or(0, |end| end + 1)
    }

    /// `COPY a TO STDOUT (FORMAT json)` → `(FORMAT csv)` (19).
    fn replace_copy_format(&mut self, at: usize) {
        let is_format = self.is_word(at, "format")
            && self.is_word(at + 1, "json")
            && self.is_word(self.first_word(at), "copy");
        if is_format && let Some(value) = self.marks.get(at + 1).copied() {
            self.replace(value.start, value.end, "csv");
        }
    }

    /// `SET a = NULL` → `SET a = '…'`, with [`NULL_SETTING`] (19).
    fn replace_null_setting(&mut self, at: usize) {
        let Some(value) = self.marks.get(at).copied() else { return };
        if !self.is_word(at, "null") {
            return;
        }
        let first = self.first_word(at);
        let name = at.checked_sub(1).and_then(|before| self.marks.get(before));
        let is_assigned = name.is_some_and(|name| {
            name.is_word(self.text, "to")
                || self.text.get(name.end..value.start).is_some_and(|sign| sign.trim() == "=")
        });
        if is_assigned && (self.is_word(first, "set") || self.is_word(first, "alter")) {
            self.replace(value.start, value.end, &format!("'{NULL_SETTING}'"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_syntax_is_replaced_in_place() {
        for (text, expected) in [
            ("SELECT lag(é) IGNORE NULLS OVER ()", "SELECT lag(é)              OVER ()"),
            ("SELECT (lag(1) respect nulls OVER w)", "SELECT (lag(1)               OVER w)"),
            (
                "INSERT INTO t VALUES (1) ON CONFLICT (i) DO SELECT RETURNING i; SELECT 1",
                "INSERT INTO t VALUES (1)                           RETURNING i; SELECT 1",
            ),
            (
                "WITH w AS (INSERT INTO t VALUES (1) ON CONFLICT DO SELECT FOR UPDATE WHERE i > 0 RETURNING i) TABLE w",
                "WITH w AS (INSERT INTO t VALUES (1) RETURNING                              i > 0 ,         i) TABLE w",
            ),
            ("SET search_path = NULL", "SET search_path = '\u{1}\u{2}'"),
            ("COPY t TO STDOUT (FORMAT json)", "COPY t TO STDOUT (FORMAT csv )"),
            ("SELECT 1; SET LOCAL a.b TO NULL", "SELECT 1; SET LOCAL a.b TO '\u{1}\u{2}'"),
            ("ALTER ROLE r SET search_path TO NULL", "ALTER ROLE r SET search_path TO '\u{1}\u{2}'"),
        ] {
            let older = to_older_syntax(text).unwrap();
            assert_eq!(older, expected);
            assert!(pg_parse::with_statements(&older, |_| ()).is_ok(), "{older}");
        }
        for same in [
            "SELECT ignore nulls",
            "UPDATE t SET a = NULL",
            "INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING",
            "SELECT 'f() IGNORE NULLS'",
            "SELECT '",
        ] {
            assert_eq!(to_older_syntax(same), None, "{same}");
        }
    }
}
