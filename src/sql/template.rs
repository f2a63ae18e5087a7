//! Recognises a known text with other values, without reading its tokens again. Pure.
//!
//! A template is a text with gaps. `SELECT a FROM t WHERE b = 7 AND c = 'x'` matches each text that has the same bytes around
//! another number and another string. Only plain values fill a gap, so both texts have the same tokens. Any other text must be
//! scanned.

use std::ops::Range;

use memchr::memchr2;

use super::tokens::{any_of, digits, first_byte, is_name_byte};
use super::{has_time_keyword, is_role_setting};

/// A text in which some literals may have other values.
#[derive(Debug)]
pub struct Template {
    text: Box<[u8]>,
    gaps: Box<[Range<usize>]>,
}

impl Template {
    /// Creates a template. `literals`: the places of whole literals in the order of the text; only plain ones become gaps.
    pub fn new(text: &[u8], literals: impl Iterator<Item = Range<usize>>) -> Template {
        let is_plain = |place: &Range<usize>| plain_value(&text[place.clone()]) == Some(place.len());
        Template { text: text.into(), gaps: literals.filter(is_plain).collect() }
    }

    /// Returns the number of gaps.
    pub fn gap_count(&self) -> usize {
        self.gaps.len()
    }

    /// Returns its memory in bytes.
    pub fn memory(&self) -> usize {
        size_of::<Template>() + self.text.len() + size_of_val(&*self.gaps)
    }

    /// True if `text` differs only in the gaps, and `accept` returns true for each of its values. These have their quotes and signs.
    #[inline]
    pub fn matches(&self, mut text: &[u8], mut accept: impl FnMut(&[u8]) -> bool) -> bool {
        let mut start = 0;
        for gap in &self.gaps {
            let Some(rest) = text.strip_prefix(&self.text[start..gap.start]) else { return false };
            let Some(length) = plain_value(rest) else { return false };
            let (value, behind) = rest.split_at(length);
            // A quote or a minus could join the token before it.
            let first = self.text[gap.start];
            let is_same_kind = value[0] == first || (value[0].is_ascii_digit() && first.is_ascii_digit());
            if !is_same_kind || !accept(value) {
                return false;
            }
            text = behind;
            start = gap.end;
        }
        *text == self.text[start..]
    }
}

/// Returns the length of the plain value at the start of a text: a decimal number, or a string that no rule looks into.
#[inline]
pub(super) fn plain_value(text: &[u8]) -> Option<usize> {
    let after_digits = |start: usize| {
        let mut end = start;
        while end < text.len() && text[end].is_ascii_digit() {
            end += 1;
        }
        (end > start).then_some(end)
    };
    let first = *text.first()?;
    if first == b'\'' {
        return plain_string(text);
    }
    let end = after_digits(usize::from(first == b'-'))?;
    if text.get(end) == Some(&b'.') { after_digits(end + 1) } else { Some(end) }
}

fn plain_string(text: &[u8]) -> Option<usize> {
    let mut end = 1;
    loop {
        end += memchr2(b'\'', b'\\', &text[end..])?;
        match text[end..] {
            [b'\\', ..] => return None,
            [_, b'\'', ..] => end += 2,
            _ => break,
        }
    }
    let content = &text[1..end];
    let is_utf8 = content.is_ascii() || std::str::from_utf8(content).is_ok();
    (is_utf8 && !is_special_string(content)).then_some(end + 1)
}

/// True if a string with this content may change the parse result.
#[inline]
pub(super) fn is_special_string(content: &[u8]) -> bool {
    has_time_keyword(content) || is_role_setting(content)
}

/// Returns the start of a text up to its first literal. That is a guess, which only serves to find its templates.
#[inline]
pub(super) fn head(text: &[u8]) -> &[u8] {
    let mut at = 0;
    while let Some(found) = first_byte(&text[at..], |block| any_of(block, b"'") | digits(block)) {
        let start = &text[..at + found];
        if text[start.len()] == b'\'' || !start.last().is_some_and(|byte| is_name_byte(*byte)) {
            return start;
        }
        at = start.len() + 1;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_values_of_the_same_kind_fill_a_gap() {
        let template = Template::new(b"a=7 OR b='x' OR c=1e3", [2..3, 9..12, 18..21].into_iter());
        let matches = |a: &str, b: &str, c: &str| {
            template.matches(format!("a={a} OR b={b} OR c={c}").as_bytes(), |_| true)
        };
        assert!(matches("12.5", "'it''s é'", "1e3") && !matches("7", "'x'", "1"));
        for number in ["", "-1", "'1'", "1.", "1e3", "1 OR f()"] {
            assert!(!matches(number, "'x'", "1e3"), "{number}");
        }
        for string in ["1", "'x", r"'\'", "'Today'", "'in_hot_standby'", "'x' || f('')"] {
            assert!(!matches("7", string, "1e3"), "{string}");
        }
    }

    #[test]
    fn head_does_not_depend_on_the_values() {
        for start in ["SELECT ", "SELECT t1.a, $1 FROM t1 WHERE b ="] {
            for value in ["1", "'a long string, with 1 number'"] {
                assert_eq!(head(format!("{start}{value}").as_bytes()), start.as_bytes());
            }
        }
    }
}
