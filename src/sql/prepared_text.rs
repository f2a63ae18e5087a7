//! Finds the parts of prepared statements, PREPARE and EXECUTE that the parse tree gives no positions for.

use super::newer_syntax::with_statements;
use super::tokens::{marks, token_end};
use crate::pg_parse::Node;

/// Returns where the inner statement of a PREPARE begins, and the number of declared parameter types.
pub fn inner_of_prepare(text: &str) -> Option<(usize, usize)> {
    let declared = with_statements(text, |statements| match statements {
        [Node::PrepareStmt(prepare)] => Some(prepare.argtypes().iter().count()),
        _ => None,
    });
    let marks = marks(text)?;
    let name_end = marks.iter().position(|mark| mark.is_word(text, "prepare"))? + 1;
    let start = marks.get(name_end..)?.iter().find(|mark| mark.is_word(text, "as"))?.end;
    Some((start, declared.ok().flatten()?))
}

/// Returns the highest number of a parameter such as `$1`, or 0 without one. `None`: the text is incomplete, or its strings
/// depend on `standard_conforming_strings`.
pub fn highest_parameter(text: &str) -> Option<u16> {
    if text.contains('\\') {
        return None;
    }
    let mut at = 0;
    let mut depth = 0;
    let mut marks = Vec::new();
    let mut highest = 0;
    while at < text.len() {
        let end = token_end(text, at, &mut depth, &mut marks)?;
        if text.get(at..end) == Some("$") {
            let digits = text.get(end..)?.split(|letter: char| !letter.is_ascii_digit()).next()?;
            highest = highest.max(digits.parse::<u16>().ok()?);
        }
        at = end;
    }
    Some(highest)
}

/// True unless the text is complete and has no RETURNING outside of parentheses.
pub fn may_have_returning(text: &str) -> bool {
    marks(text).is_none_or(|marks| marks.iter().any(|mark| mark.is_word(text, "returning")))
}

/// Returns an EXECUTE statement with additional arguments at the end.
pub fn with_arguments(text: &str, arguments: &[String]) -> Option<String> {
    let marks = marks(text)?;
    let added = arguments.join(", ");
    let end = marks.iter().find(|mark| mark.is_end()).map_or(text.len(), |mark| mark.start);
    let (at, added) = match marks.iter().find(|mark| mark.is_close()) {
        Some(close) => (close.start, format!(", {added}")),
        // The line break ends a comment.
        None => (end, format!("\n({added})")),
    };
    Some([text.get(..at)?, &added, text.get(at..)?].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inner_statement_and_arguments_are_found() {
        for (text, inner, declared) in [
            ("PREPARE p AS SELECT 1", " SELECT 1", 0),
            (
                "prepare \"as\" (int, numeric(3, 1)) as INSERT INTO t VALUES ($1)",
                " INSERT INTO t VALUES ($1)",
                2,
            ),
        ] {
            let (start, types) = inner_of_prepare(text).unwrap();
            assert_eq!((&text[start..], types), (inner, declared));
        }
        assert_eq!(inner_of_prepare("SELECT 1"), None);
        let added = ["a()".to_owned(), "b".to_owned()];
        for (text, expected) in [
            ("EXECUTE p", "EXECUTE p\n(a(), b)"),
            ("EXECUTE \"p\" -- c", "EXECUTE \"p\" -- c\n(a(), b)"),
            ("EXECUTE p (1, f(2)) ;", "EXECUTE p (1, f(2), a(), b) ;"),
        ] {
            assert_eq!(with_arguments(text, &added).as_deref(), Some(expected));
        }
    }
}
