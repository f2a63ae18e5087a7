//! Guesses which value of a read selects its rows, such as the 7 in `WHERE status = 'open' AND customer_id = 7`. Pure.
//!
//! The guess only decides which server is preferred for the read, so a wrong one costs cache hits and nothing else. Texts that
//! differ in their literals share a parse result, which therefore cannot have the value. So this takes one pass over the bytes.

use super::fingerprint::{after_blank_or_comment, after_number, after_string};
use super::tokens::{is_letter, is_name_byte};

/// The value that a condition compares with a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelectingValue<'a> {
    /// A number without its sign, or a string without its quotes.
    Literal(&'a [u8]),
    /// The parameter with this number, counted from 1.
    Parameter(u16),
}

/// Returns the first value after WHERE that `=`, IN or BETWEEN compares with a column. A column that is named like a key takes
/// precedence, because a flag or a status has too few values to divide a table.
pub fn selecting_value(text: &[u8]) -> Option<SelectingValue<'_>> {
    let mut rest = text;
    let mut is_in_condition = false;
    // The name that was the last token, and the column whose comparison still lacks its value.
    let mut name = None;
    let mut compared: Option<&[u8]> = None;
    let mut first = None;
    while let Some((&byte, behind)) = rest.split_first() {
        if let Some(next) = after_blank_or_comment(rest) {
            rest = next;
            continue;
        }
        let next = match byte {
            b'\'' => after_string(behind, false),
            b'"' => memchr::memchr(b'"', behind).and_then(|end| behind.get(end + 1..)).unwrap_or_default(),
            b'0'..=b'9' | b'$' => after_number(behind),
            _ if is_letter(byte) => {
                behind.get(behind.iter().take_while(|it| is_name_byte(**it)).count()..).unwrap_or_default()
            }
            _ => behind,
        };
        let token = rest.get(..rest.len() - next.len())?;
        rest = next;

        let is = |word: &str| token.eq_ignore_ascii_case(word.as_bytes());
        if !is_in_condition {
            is_in_condition = is("where");
        } else if let Some(value) = value_of(token) {
            match compared.take() {
                Some(column) if is_named_like_key(column) => return Some(value),
                Some(_) => first = first.or(Some(value)),
                None => {}
            }
            name = None;
        } else if is("=") || is("in") || is("between") {
            compared = name.take();
        } else if !(matches!(byte, b'(' | b')' | b'[' | b'-') || is("any") || is("array")) {
            name = ((is_letter(byte) || byte == b'"') && !is("not")).then_some(token);
            compared = None;
        }
    }
    first
}

fn value_of(token: &[u8]) -> Option<SelectingValue<'_>> {
    match token {
        [b'\'', content @ .., b'\''] => Some(SelectingValue::Literal(content)),
        [b'0'..=b'9', ..] => Some(SelectingValue::Literal(token)),
        [b'$', number @ ..] => str::from_utf8(number).ok()?.parse().ok().map(SelectingValue::Parameter),
        _ => None,
    }
}

fn is_named_like_key(column: &[u8]) -> bool {
    let column = column.strip_suffix(b"\"").unwrap_or(column);
    column.last_chunk::<2>().is_some_and(|end| end.eq_ignore_ascii_case(b"id"))
        || column.last_chunk::<3>().is_some_and(|end| end.eq_ignore_ascii_case(b"key"))
}

#[cfg(test)]
mod tests {
    use super::SelectingValue::{Literal, Parameter};
    use super::*;

    #[test]
    fn value_of_a_key_is_preferred_to_earlier_values() {
        for (condition, expected) in [
            ("id = 7", Some(Literal(b"7"))),
            ("status = 'open' AND \"o\".\"customerId\"=$2 LIMIT 5", Some(Parameter(2))),
            ("(lower(email) = 'a@b') AND tenant = 3", Some(Literal(b"a@b"))),
            ("id BETWEEN 10 AND 20", Some(Literal(b"10"))),
            ("/* id = 1 */ s.key = ANY (ARRAY[-4, 5])", Some(Literal(b"4"))),
            ("a.id = b.id AND n IN (8, 9)", Some(Literal(b"8"))),
            ("id >= 1 AND id != 2 AND id NOT IN (3) AND id = n + 4", None),
            ("id = '", None),
        ] {
            let text = format!("SELECT 'where id = 0', id = 1 FROM t WHERE {condition}");
            assert_eq!(selecting_value(text.as_bytes()), expected, "{condition}");
        }
    }
}
