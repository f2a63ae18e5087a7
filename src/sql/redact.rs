//! Comments of a text, and the text without its literals, for traces and statistics.

use std::borrow::Cow;

use super::ParseOutcome;
use super::fingerprint::{is_before_value, is_value_word};
use super::tokens::{Mark, any_of, first_byte, is_letter, is_name_byte, token_end};

/// Splits the first token off a text. If a quote or comment is not closed, the token is the whole text.
///
/// `marks` is only a buffer for `token_end`.
fn split_token<'a>(text: &'a str, marks: &mut Vec<Mark>) -> Option<(&'a str, &'a str)> {
    marks.clear();
    let length = match text.as_bytes().first()? {
        // A closing parenthesis without an opening one is no error here.
        b' ' | b',' | b'.' | b'=' | b')' => 1,
        _ => token_end(text, 0, &mut 0, marks).unwrap_or(text.len()),
    };
    text.split_at_checked(length)
}

/// Returns the tokens of a text.
fn tokens(mut text: &str) -> impl Iterator<Item = &str> {
    let mut marks = Vec::new();
    std::iter::from_fn(move || {
        let (token, rest) = split_token(text, &mut marks)?;
        text = rest;
        Some(token)
    })
}

/// Splits a text before the first token that may be a literal, a comment or the word SET.
///
/// Most of a statement consists of other words and signs. Copying them in one piece is much faster than judging each of them.
fn split_plain_start(text: &str) -> (&str, &str) {
    let mut rest = text.as_bytes();
    loop {
        rest = match rest {
            [] | [b'0'..=b'9' | b'\'' | b'"' | b'$' | b'-' | b'/', ..] | [b'e' | b'E', b'\'', ..] => break,
            [first, ..] if is_letter(*first) => {
                let (word, behind) =
                    rest.split_at(rest.iter().take_while(|byte| is_name_byte(**byte)).count());
                if is_value_word(word) || word.eq_ignore_ascii_case(b"set") {
                    break;
                }
                behind
            }
            [_, behind @ ..] => behind,
        };
    }
    text.split_at_checked(text.len() - rest.len()).unwrap_or(("", text))
}

fn is_comment(token: &str) -> bool {
    matches!(token.as_bytes(), [b'/', b'*', ..] | [b'-', b'-', ..])
}

/// Returns the comments of a text.
pub fn comments(text: &str) -> Vec<&str> {
    tokens(text).filter(|token| is_comment(token)).collect()
}

/// Returns a text with `?` in place of its literals and of the values of settings, and without comments.
pub fn without_literals(text: &str) -> String {
    let mut result = String::with_capacity(text.len());
    let mut is_number = false;
    let mut has_set = false;
    let mut rest = text;
    let mut marks = Vec::new();
    while let Some((token, behind)) = split_token(rest, &mut marks) {
        has_set |= token.eq_ignore_ascii_case("set");
        let is_digit = token.as_bytes().first().is_some_and(u8::is_ascii_digit);
        // Exponents, fractions and other bases belong to a number. Parameters such as `$1` stay.
        let continues = is_number
            && (is_digit || token == "." || token.starts_with(['e', 'E', 'x', 'X', 'o', 'O', 'b', 'B', '_']));
        let is_parameter =
            is_digit && result.ends_with(|letter: char| letter == '$' || letter.is_ascii_digit());
        match token {
            _ if is_comment(token) => result.push(' '),
            _ if continues => {}
            _ if is_parameter => result.push_str(token),
            _ if is_digit || is_string(token) => result.push('?'),
            _ if is_value_word(token.as_bytes())
                && result.trim_end().bytes().next_back().is_some_and(is_before_value) =>
            {
                result.push('?')
            }
            _ => result.push_str(token),
        }
        is_number = continues || (is_digit && !is_parameter);
        // Settings and the encoding decide whether this quote ends the string, so the rest may be part of it.
        if is_string(token) && !token.starts_with('$') && token.contains("\\'") {
            break;
        }
        let plain;
        (plain, rest) = if is_number { ("", behind) } else { split_plain_start(behind) };
        result.push_str(plain);
    }
    if has_set { without_setting_values(result.trim()) } else { result.trim().to_owned() }
}

/// Replaces the values of settings, which need no quotes: all from the `=` of a SET to the end of its statement.
/// That includes the SET clauses of ALTER ROLE, ALTER SYSTEM and CREATE FUNCTION. The text has no comments.
fn without_setting_values(text: &str) -> String {
    #[derive(Clone, Copy, PartialEq)]
    enum Place {
        Start,
        Definition,
        Name,
        Value,
        OtherCommand,
    }
    let mut result = String::with_capacity(text.len());
    let mut place = Place::Start;
    for token in tokens(text) {
        let is_any = |words: &[&str]| words.iter().any(|word| token.eq_ignore_ascii_case(word));
        place = match place {
            _ if token == ";" => Place::Start,
            _ if token.trim().is_empty() => place,
            Place::Start | Place::Definition if is_any(&["set"]) => Place::Name,
            Place::Start if is_any(&["alter", "create", "pgpool"]) => Place::Definition,
            Place::Start => Place::OtherCommand,
            // Options of a table, or the default of a column.
            Place::Name if token == "(" => Place::Definition,
            Place::Name if is_any(&["=", "to"]) => {
                result.truncate(result.trim_end().len());
                result.push_str(" = ?");
                Place::Value
            }
            Place::Name if is_any(&["role", "authorization", "zone"]) && !result.ends_with('.') => {
                result.extend([token, " ?"]);
                Place::Value
            }
            _ => place,
        };
        if place != Place::Value {
            result.push_str(token);
        }
    }
    result
}

/// Returns a text without literals in one line of at most `max` bytes.
pub fn summary(text: &[u8], parse: ParseOutcome, max: usize) -> String {
    // The strict check of UTF-8 is several times faster than the lossy conversion.
    let text = str::from_utf8(text).map_or_else(|_| String::from_utf8_lossy(text), Cow::Borrowed);
    let text = without_literals(&text);
    if parse == ParseOutcome::Failed {
        // Literals may have wrong quotes.
        let command = text.split(|letter: char| !letter.is_ascii_alphabetic()).next().unwrap_or_default();
        return shorten(&format!("{command} ... (not parsed)"), max);
    }
    let is_one_line = first_byte(text.as_bytes(), |block| any_of(block, b"\t\n\x0c\r")).is_none();
    if is_one_line && text.len() <= max && !text.contains("  ") {
        return text;
    }
    let mut line = String::with_capacity(text.len());
    for word in text.split_ascii_whitespace() {
        if !line.is_empty() {
            line.push(' ');
        }
        line.push_str(word);
    }
    shorten(&line, max)
}

/// Returns what rules and statistics need of a text that is too long to keep: its comments, and then its summary.
pub fn outline(text: &str) -> String {
    /// Bytes of comments that are kept from each end of the text, where libraries put their tags.
    const MAX_COMMENTS: usize = 32 << 10;
    const MAX_SUMMARY: usize = 4096;
    let mut comments = comments(text);
    comments.retain(|it| it.contains('=') && it.len() <= MAX_COMMENTS);
    let total: usize = comments.iter().map(|it| it.len()).sum();
    let mut end = 0;
    comments.retain(|it| {
        end += it.len();
        end <= MAX_COMMENTS || total - end < MAX_COMMENTS
    });
    comments.join("\n") + "\n" + &shorten(&without_literals(text), MAX_SUMMARY)
}

/// Cuts a text to `max` bytes. Keeps its start, its end and its outer FROM, which may follow a long list of columns.
pub fn shorten(text: &str, max: usize) -> String {
    const GAP: &str = " ... ";
    if text.len() <= max {
        return text.to_owned();
    }
    let start = |text: &str, length| text.split_at(text.floor_char_boundary(length)).0.to_owned() + GAP;
    let end = |length| text.split_at(text.ceil_char_boundary(text.len() - length)).1;
    let half = max.saturating_sub(GAP.len()) / 2;
    let third = max.saturating_sub(2 * GAP.len()) / 3;
    match outer_from(text).filter(|tables| tables.len() > half && text.len() - tables.len() > third) {
        None => start(text, half) + end(half),
        Some(tables) if tables.len() <= 2 * third => start(text, third) + tables,
        Some(tables) => start(text, third) + &start(tables, third) + end(third),
    }
}

/// Returns the text from its first FROM outside of parentheses on.
fn outer_from(text: &str) -> Option<&str> {
    let mut at = 0;
    let mut depth = 0_isize;
    for token in tokens(text) {
        depth += isize::from(token == "(") - isize::from(token == ")");
        if depth == 0 && token.eq_ignore_ascii_case("from") {
            return text.get(at..);
        }
        at += token.len();
    }
    None
}

/// True for a string, also for one that is not closed.
#[inline]
fn is_string(token: &str) -> bool {
    match token.as_bytes() {
        [b'"', .., b'"'] => false,
        [b'"' | b'\'', ..] | [b'e' | b'E', b'\'', ..] | [b'$', _, ..] => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literals_and_comments_are_removed() {
        for (text, expected) in [
            (
                "SELECT a1, 'x''y' FROM t WHERE n = 1.5e3 AND m=$12",
                "SELECT a1, ? FROM t WHERE n = ? AND m=$12",
            ),
            ("/* a */ ALTER ROLE \"x 1\" PASSWORD E'a\\'b' -- end", "ALTER ROLE \"x 1\" PASSWORD ?"),
            ("SELECT $$secret$$, $t$ $$ $t$, 7", "SELECT ?, ?, ?"),
            ("INSERT INTO t VALUES ('secret", "INSERT INTO t VALUES (?"),
            ("SELECT 0xCAFE, 1_234, 0b11", "SELECT ?, ?, ?"),
            ("SELECT 'a\\' secret', 'secret'", "SELECT ?"),
            ("SELECT a = true, NULL, b IS NULL", "SELECT a = ?, ?, b IS NULL"),
            ("SELECT $$secret", "SELECT ?"),
            (
                "BEGIN;SET LOCAL a.role TO secret, 'x'; SET ROLE secret",
                "BEGIN;SET LOCAL a.role = ?; SET ROLE ?",
            ),
            ("ALTER ROLE a SET b=secret; UPDATE t SET a = b", "ALTER ROLE a SET b = ?; UPDATE t SET a = b"),
            ("SELECT 1) 'secret'", "SELECT ?) ?"),
            ("SELECT \"x 'secret'", "SELECT ?"),
            ("SELECT 'é' /* secret", "SELECT ?"),
        ] {
            assert_eq!(without_literals(text), expected, "{text}");
        }
    }

    #[test]
    fn summary_keeps_the_tables() {
        let text = format!(
            "SELECT extract(day FROM a){} FROM orders WHERE {}z",
            ", b".repeat(3000),
            "c AND ".repeat(99)
        );
        let short = summary(text.as_bytes(), ParseOutcome::Ok, 100);
        assert!(short.len() <= 100 && short.contains(" FROM orders ") && short.ends_with("AND z"), "{short}");
    }

    #[test]
    fn summary_is_one_short_line() {
        for text in ["SET a=secret", "SET a = secret", "SET/**/a TO \"secret\""] {
            assert_eq!(summary(text.as_bytes(), ParseOutcome::Ok, 99), "SET a = ?");
        }
        assert_eq!(summary(b"a://u:secret@h", ParseOutcome::Failed, 99), "a ... (not parsed)");
        assert_eq!(
            summary("SELECT\n éé, b, c FROM t".as_bytes(), ParseOutcome::Ok, 21),
            "SELECT  ... c FROM t"
        );
        assert_eq!(
            summary(b"ALTER ROLE a PASSWORD secret", ParseOutcome::Failed, 99),
            "ALTER ... (not parsed)"
        );
    }

    #[test]
    fn comments_are_found_outside_of_quotes() {
        assert_eq!(comments("a /* b /* c */ */ '/* d */' -- e\n f"), ["/* b /* c */ */", "-- e"]);
        assert_eq!(comments("a /* b"), ["/* b"]);
    }
}
