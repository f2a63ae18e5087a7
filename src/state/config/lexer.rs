//! Parses the lines of a configuration file: `name = value`, `include 'file'` and comments. Also writes values for such lines.
//!
//! Does not depend on the parameters or the profile. A line is an error here only if no file may have it. What depends on the
//! profile is reported to the caller, because `profile` may be the last line of another file.

/// A parsed line.
#[derive(Debug, PartialEq)]
pub(super) enum Line<'a> {
    /// Empty line or comment.
    Empty,
    /// Setting, with the value without its quotes.
    Set {
        /// Name as written in the file.
        name: &'a str,
        value: String,
        quoting: Quoting,
        /// True if further words follow, as in `5 min`. pgpool-II takes them for another, unknown parameter.
        has_more_words: bool,
    },
    /// Name of a parameter without a value.
    NoValue(&'a str),
    /// Name of an included file.
    Include(String),
}

/// How a value is written.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Quoting {
    /// One word without quotes.
    None,
    /// `'text'`. As in pgpool-II, backslashes stay in the value, because regular expressions and shell commands need them.
    Single,
    /// `'it''s'`, as in PostgreSQL. pgpool-II refuses that.
    Doubled,
    /// `"text"`, which is taken literally.
    Double,
    /// `E'it\'s\n'`, as in SQL. This form can hold any text, and has the same meaning with every profile.
    Escaped,
}

/// Returns a value as it must be written in a configuration file, with or without a profile.
pub fn quote(value: &str) -> String {
    if !value.contains(['\'', '\n', '\r']) && !value.ends_with('\\') {
        return format!("'{value}'");
    }
    let escaped = value.replace('\\', "\\\\").replace('\'', "''").replace('\n', "\\n").replace('\r', "\\r");
    format!("E'{escaped}'")
}

/// Parses one line. Errors do not repeat the value, which may be a password.
pub(super) fn parse_line(text: &str) -> Result<Line<'_>, String> {
    let text = text.trim();
    if is_end(text) {
        return Ok(Line::Empty);
    }
    let (name, rest) = split_name(text);
    if !name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
        return Err(format!("the line does not begin with the name of a parameter: \"{}\"", short(text)));
    }
    if rest.trim_start().starts_with(':') || rest.trim_start().starts_with("==") {
        return Err(format!("syntax error after {name}: write {name} = VALUE"));
    }
    let rest = skip_equals_sign(rest);
    let is_include = name.eq_ignore_ascii_case("include");
    if is_end(rest) {
        return if is_include { Err(format!("{name} has no value")) } else { Ok(Line::NoValue(name)) };
    }
    let (value, quoting, rest) = parse_value(rest).map_err(|fault| format!("{name}: {fault}"))?;
    let has_more_words = !is_end(rest);
    if has_more_words && (is_include || !is_read_by_pgpool(rest)) {
        return Err(format!("{name}: {NEEDS_QUOTES}"));
    }
    Ok(if is_include { Line::Include(value) } else { Line::Set { name, value, quoting, has_more_words } })
}

/// The fault of a line that continues after its value.
pub(super) const NEEDS_QUOTES: &str =
    "unexpected text after the value: remove it, or put the whole value in single quotes";

const NOT_CLOSED: &str = "the quote is not closed";

/// Returns the name with which a line begins, which may be empty, and the rest.
pub(super) fn split_name(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    text.split_at(text.find(|c| !is_name(c)).unwrap_or(text.len()))
}

/// True if only blanks or a comment follow.
fn is_end(text: &str) -> bool {
    text.trim_start().chars().next().is_none_or(|first| first == '#')
}

/// As in pgpool-II and PostgreSQL, the sign is optional.
fn skip_equals_sign(text: &str) -> &str {
    let text = text.trim_start();
    text.strip_prefix('=').unwrap_or(text).trim_start()
}

/// True for the characters of a name in pgpool-II, which counts every character outside of ASCII as a letter.
fn is_letter_or_digit(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || !c.is_ascii()
}

/// True if pgpool-II reads this text without quotes as one value.
pub(super) fn is_word_of_pgpool(word: &str) -> bool {
    word.chars().all(|c| is_letter_or_digit(c) || "-.:/".contains(c))
}

/// True if pgpool-II accepts this rest of a line. It expects another setting there, so `min` passes, but `;` does not.
fn is_read_by_pgpool(mut rest: &str) -> bool {
    while !is_end(rest) {
        if !rest.trim_start().starts_with(|c: char| is_letter_or_digit(c) && !c.is_ascii_digit()) {
            return false;
        }
        rest = skip_equals_sign(rest.trim_start().trim_start_matches(is_letter_or_digit));
        if !is_end(rest) {
            let Ok((.., after)) = parse_value(rest) else { return false };
            rest = after;
        }
    }
    true
}

/// A value, its form, and the rest of the line.
type Parsed<'a> = Result<(String, Quoting, &'a str), &'static str>;

/// Parses the value at the start of `text`.
fn parse_value(text: &str) -> Parsed<'_> {
    if let Some(inside) = text.strip_prefix('\'') {
        return parse_single_quoted(inside);
    }
    if let Some(inside) = text.strip_prefix("E'") {
        return parse_escaped(inside);
    }
    if let Some(inside) = text.strip_prefix('"') {
        let (value, rest) = inside.split_once('"').ok_or(NOT_CLOSED)?;
        return Ok((value.to_owned(), Quoting::Double, rest));
    }
    // pgpool-II needs quotes around paths and IP addresses, too. We do not insist on that, because such a word has only one meaning.
    let (word, rest) = text.split_at(text.find([' ', '\t', '#', '\'', '"', ';']).unwrap_or(text.len()));
    if word.is_empty() || word.ends_with(',') {
        return Err(NEEDS_QUOTES);
    }
    Ok((word.trim_end().to_owned(), Quoting::None, rest))
}

/// Parses the text after the opening quote.
fn parse_single_quoted(text: &str) -> Parsed<'_> {
    let mut bytes = text.bytes().enumerate().peekable();
    let mut end = None;
    while let Some((at, byte)) = bytes.next() {
        match byte {
            // As in pgpool-II, a quote after a backslash closes the value only if no later quote does: 'C:\'.
            b'\\' => end = bytes.next().filter(|(_, next)| *next == b'\'').map(|(at, _)| at).or(end),
            b'\'' if bytes.next_if(|(_, next)| *next == b'\'').is_none() => {
                end = Some(at);
                break;
            }
            _ => {}
        }
    }
    let (inside, rest) = text.split_at(end.ok_or(NOT_CLOSED)?);
    let value = inside.replace("''", "'");
    let quoting = if value == inside { Quoting::Single } else { Quoting::Doubled };
    Ok((value, quoting, rest.get(1..).unwrap_or_default()))
}

/// Parses the text after `E'`.
fn parse_escaped(text: &str) -> Parsed<'_> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        value.push(match chars.next().ok_or(NOT_CLOSED)? {
            '\'' if !chars.as_str().starts_with('\'') => {
                return Ok((value, Quoting::Escaped, chars.as_str()));
            }
            '\'' | '\\' => match chars.next() {
                Some('n') => '\n',
                Some('r') => '\r',
                Some(c @ ('\'' | '\\')) => c,
                _ => return Err(r"E'...' has only the escapes \\, \', \n and \r"),
            },
            c => c,
        });
    }
}

/// Shortens a text for a message.
fn short(text: &str) -> String {
    text.chars().take(40).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn set<'a>(name: &'a str, value: &str, quoting: Quoting) -> Line<'a> {
        Line::Set { name, value: value.to_owned(), quoting, has_more_words: false }
    }

    #[test]
    fn lines() {
        let with_more = |value: &str, quoting| Line::Set {
            name: "x",
            value: value.to_owned(),
            quoting,
            has_more_words: true,
        };
        for (text, expected) in [
            ("", Line::Empty),
            ("  \t# port = 1", Line::Empty),
            ("port = 5432", set("port", "5432", Quoting::None)),
            ("port 5432 # why", set("port", "5432", Quoting::None)),
            ("port=5432#why\r", set("port", "5432", Quoting::None)),
            (" Backend_Flag0='A|B'", set("Backend_Flag0", "A|B", Quoting::Single)),
            ("x = ''", set("x", "", Quoting::Single)),
            (r"x = 'it''s # \' fine' # comment", set("x", r"it's # \' fine", Quoting::Doubled)),
            (r"x = 'C:\' # comment", set("x", r"C:\", Quoting::Single)),
            (r"x = E'a''b\'\n\\'", set("x", "a'b'\n\\", Quoting::Escaped)),
            ("x = \"a 'b'\" # c", set("x", "a 'b'", Quoting::Double)),
            ("x = *", set("x", "*", Quoting::None)),
            ("x = ::1,10.0.0.1", set("x", "::1,10.0.0.1", Quoting::None)),
            ("x = -1", set("x", "-1", Quoting::None)),
            ("x = 5 min # b", with_more("5", Quoting::None)),
            ("x = 'a' b c", with_more("a", Quoting::Single)),
            ("port", Line::NoValue("port")),
            ("port = # 5", Line::NoValue("port")),
            ("include 'more.conf'", Line::Include("more.conf".to_owned())),
            ("include = 'more.conf'", Line::Include("more.conf".to_owned())),
        ] {
            assert_eq!(parse_line(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_lines() {
        for (text, part) in [
            ("= 5", "does not begin with the name"),
            ("9port = 5", "does not begin with the name"),
            ("include", "include has no value"),
            ("include my file", "after the value"),
            ("x: off", "write x = VALUE"),
            ("x == off", "write x = VALUE"),
            ("x = off;", "after the value"),
            ("x = a, b", "after the value"),
            ("x = %m: %a", "after the value"),
            ("x = 'abc", "not closed"),
            ("x = \"abc", "not closed"),
            (r"x = E'abc\'", "not closed"),
            (r"x = E'\d'", "only the escapes"),
        ] {
            assert!(
                parse_line(text).is_err_and(|error| error.contains(part)),
                "{text}: {:?}",
                parse_line(text)
            );
        }
    }

    proptest! {
        #[test]
        fn no_line_panics(text in "\\PC*|x ?=? ?[E'\"\\\\é;# ]{0,8}") {
            let _ = parse_line(&text);
        }

        #[test]
        fn every_quoted_value_is_read_back(value in "[ar'\"\\\\n\n\r\t #;é]{0,8}") {
            let text = format!("x = {} # it's", quote(&value));
            let quoting = if text.starts_with("x = E") { Quoting::Escaped } else { Quoting::Single };
            prop_assert!(!text.contains(['\n', '\r']));
            prop_assert_eq!(parse_line(&text), Ok(set("x", &value, quoting)));
        }
    }
}
