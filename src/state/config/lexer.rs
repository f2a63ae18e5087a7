//! Parses the lines of a configuration file: `name = value`, `include 'file'` and comments. Does not depend
//! on the parameters. As in pgpool-II the `=` is optional, and quoted values are literal: a backslash or a
//! doubled quote only keeps the quote from closing.

/// A parsed line.
#[derive(Debug, PartialEq)]
pub(super) enum Line<'a> {
    /// Empty line or comment.
    Empty,
    /// Setting, with the value without its quotes.
    Set {
        /// Name as written in the file.
        name: &'a str,
        value: &'a str,
        /// Text after the value that is not a comment. pgpool-II ignores it.
        ignored: &'a str,
        /// The value has double quotes, which pgpool-II does not remove.
        is_double_quoted: bool,
    },
    /// Name of a parameter without a value.
    NoValue(&'a str),
    /// Name of an included file.
    Include(&'a str),
}

/// Parses one line.
pub(super) fn parse_line(text: &str) -> Result<Line<'_>, String> {
    let text = text.trim();
    if text.is_empty() || text.starts_with('#') {
        return Ok(Line::Empty);
    }
    let (name, rest) = text.split_at(text.find(|c: char| !is_name(c)).unwrap_or(text.len()));
    if !name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
        return Err(format!("the line does not begin with the name of a parameter: \"{}\"", short(text)));
    }
    let rest = rest.trim_start();
    let rest = rest.strip_prefix('=').unwrap_or(rest).trim_start();
    let is_include = name.eq_ignore_ascii_case("include");
    if rest.is_empty() || rest.starts_with('#') {
        return if is_include { Err(format!("{name} has no value")) } else { Ok(Line::NoValue(name)) };
    }
    let is_double_quoted = rest.starts_with('"');
    let (value, rest) = parse_value(name, rest)?;
    let rest = rest.trim_start();
    let ignored = if rest.starts_with('#') { "" } else { rest };
    Ok(if is_include { Line::Include(value) } else { Line::Set { name, value, ignored, is_double_quoted } })
}

fn is_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-')
}

/// Returns the value at the start of `text`, and the rest of the line.
fn parse_value<'a>(name: &str, text: &'a str) -> Result<(&'a str, &'a str), String> {
    Ok(match text.strip_prefix('\'') {
        Some(inside) => {
            let end = closing_quote(inside).ok_or_else(|| format!("the quote after {name} is not closed"))?;
            (inside.get(..end).unwrap_or_default(), inside.get(end + 1..).unwrap_or_default())
        }
        None if text.starts_with('"') => {
            let inside = text.get(1..).unwrap_or_default();
            inside.split_once('"').ok_or_else(|| format!("the quote after {name} is not closed"))?
        }
        None => text.split_at(text.find([' ', '\t', '#', '\'']).unwrap_or(text.len())),
    })
}

/// Returns the position of the closing quote.
fn closing_quote(text: &str) -> Option<usize> {
    let mut bytes = text.bytes().enumerate().peekable();
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'\\' => {
                bytes.next();
            }
            b'\'' if bytes.next_if(|(_, next)| *next == b'\'').is_none() => return Some(at),
            _ => {}
        }
    }
    None
}

/// Shortens a text for a message.
fn short(text: &str) -> String {
    text.chars().take(40).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn lines() {
        let set = |name, value| Ok(Line::Set { name, value, ignored: "", is_double_quoted: false });
        for (text, expected) in [
            ("", Ok(Line::Empty)),
            ("  \t# port = 1", Ok(Line::Empty)),
            ("port = 5432", set("port", "5432")),
            ("port 5432 # why", set("port", "5432")),
            ("port=5432#why\r", set("port", "5432")),
            (" Backend_Flag0='A|B'", set("Backend_Flag0", "A|B")),
            ("listen_addresses = ''", set("listen_addresses", "")),
            ("x = 'it''s # \\' fine' # comment", set("x", "it''s # \\' fine")),
            ("listen_addresses = *", set("listen_addresses", "*")),
            ("client_idle_limit_in_recovery = -1", set("client_idle_limit_in_recovery", "-1")),
            (
                "x = %m: %a # b",
                Ok(Line::Set { name: "x", value: "%m:", ignored: "%a # b", is_double_quoted: false }),
            ),
            ("x = 'a' b", Ok(Line::Set { name: "x", value: "a", ignored: "b", is_double_quoted: false })),
            (
                "x = \"a b\" # c",
                Ok(Line::Set { name: "x", value: "a b", ignored: "", is_double_quoted: true }),
            ),
            ("port", Ok(Line::NoValue("port"))),
            ("port = # 5", Ok(Line::NoValue("port"))),
            ("include 'more.conf'", Ok(Line::Include("more.conf"))),
            ("include = 'more.conf'", Ok(Line::Include("more.conf"))),
        ] {
            assert_eq!(parse_line(text), expected, "{text}");
        }
    }

    #[test]
    fn invalid_lines() {
        for (text, part) in [
            ("= 5", "does not begin with the name"),
            ("9port = 5", "does not begin with the name"),
            ("include", "include has no value"),
            ("x = 'abc", "not closed"),
            ("x = 'C:\\'", "not closed"),
            ("x = \"abc", "not closed"),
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
        fn no_line_panics(text in "\\PC*") {
            let _ = parse_line(&text);
        }

        #[test]
        fn quoted_values_are_literal(value in "[^'\\\\\\x00-\\x1f]*") {
            let text = format!("x = '{value}' # end");
            prop_assert_eq!(parse_line(&text), Ok(Line::Set { name: "x", value: &value, ignored: "", is_double_quoted: false }));
        }
    }
}
