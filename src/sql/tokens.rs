//! Finds the positions of words and parentheses that the parse tree does not give.
//!
//! Text in quotes and comments is skipped, and by [`marks`] also text in parentheses.

use wide::u8x16;

/// A word, a closing parenthesis, or a semicolon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) start: usize,
    pub(super) end: usize,
    /// Number of parentheses around it.
    pub(super) depth: usize,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Word,
    Close,
    End,
}

impl Mark {
    /// True if it is this word, given in lower case.
    pub(super) fn is_word(&self, text: &str, word: &str) -> bool {
        self.kind == Kind::Word
            && text.get(self.start..self.end).is_some_and(|found| found.eq_ignore_ascii_case(word))
    }

    pub(super) fn is_close(&self) -> bool {
        self.kind == Kind::Close
    }

    /// True if the statement ends here.
    pub(super) fn is_end(&self) -> bool {
        self.kind == Kind::End
    }
}

/// Returns those outside of parentheses in order; `None` if a quote, comment or parenthesis is not closed.
pub(super) fn marks(text: &str) -> Option<Vec<Mark>> {
    let mut found = all_marks(text)?;
    found.retain(|mark| mark.depth == 0 || mark.is_end());
    Some(found)
}

/// Returns all of them in order; `None` if a quote, comment or parenthesis is not closed.
pub(super) fn all_marks(text: &str) -> Option<Vec<Mark>> {
    let (found, is_complete) = scan(text);
    is_complete.then_some(found)
}

/// Returns all marks before the first quote, comment or parenthesis that is not closed, and true if there is
/// none.
pub(super) fn scan(text: &str) -> (Vec<Mark>, bool) {
    let mut found = Vec::new();
    let mut at = 0;
    let mut depth = 0;
    while at < text.len() {
        match token_end(text, at, &mut depth, &mut found) {
            Some(end) => at = end,
            None => return (found, false),
        }
    }
    (found, depth == 0)
}

/// Returns the first closing parenthesis, and reads nothing behind it.
pub(super) fn first_close(text: &str) -> Option<Mark> {
    let mut found = Vec::new();
    let mut at = 0;
    let mut depth = 0;
    while !found.last().is_some_and(Mark::is_close) {
        at = token_end(text, at, &mut depth, &mut found)?;
    }
    found.pop()
}

#[cfg(test)]
thread_local! {
    /// Number of calls of [`token_end`].
    pub(super) static READ_TOKENS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Adds the mark at this position, if there is one, and returns the position of the next token.
pub(super) fn token_end(text: &str, at: usize, depth: &mut usize, found: &mut Vec<Mark>) -> Option<usize> {
    #[cfg(test)]
    READ_TOKENS.set(READ_TOKENS.get() + 1);
    let rest = text.get(at..)?;
    let bytes = rest.as_bytes();
    let byte = *bytes.first()?;
    let mut mark = |length, depth, kind| found.push(Mark { start: at, end: at + length, depth, kind });
    let length = match byte {
        b'\'' | b'"' => quoted(bytes, byte, false)?,
        b'-' if rest.starts_with("--") => rest.find(['\n', '\r']).unwrap_or(rest.len()),
        b'/' if rest.starts_with("/*") => comment(rest)?,
        b'$' => dollar(rest)?,
        b'(' => {
            *depth += 1;
            1
        }
        b')' => {
            *depth = depth.checked_sub(1)?;
            mark(1, *depth, Kind::Close);
            1
        }
        b';' => {
            mark(1, *depth, Kind::End);
            1
        }
        b'e' | b'E' if bytes.get(1) == Some(&b'\'') => 1 + quoted(bytes.get(1..)?, b'\'', true)?,
        _ if is_letter(byte) => {
            let length = bytes.iter().position(|byte| !is_name_byte(*byte)).unwrap_or(bytes.len());
            mark(length, *depth, Kind::Word);
            length
        }
        _ => 1,
    };
    Some(at + length)
}

#[inline]
pub(super) fn is_letter(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || byte == b'_' || byte >= 0x80
}

#[inline]
pub(super) fn is_name_byte(byte: u8) -> bool {
    // Several scans ask this for nearly each byte of a new text, and a table needs no branches.
    static NAME_BYTES: [bool; 256] = {
        let mut table = [false; 256];
        let mut byte = 0;
        while byte < table.len() {
            table[byte] =
                matches!(byte as u8, b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'$' | 0x80..);
            byte += 1;
        }
        table
    };
    NAME_BYTES[usize::from(byte)]
}

/// Returns the position of the first matching byte. `matches` sets all bits of the matching bytes of a block, and matches no zero.
#[inline(always)]
pub(super) fn first_byte(text: &[u8], matches: impl Fn(u8x16) -> u8x16) -> Option<usize> {
    let (blocks, rest) = text.as_chunks::<16>();
    for (number, block) in blocks.iter().enumerate() {
        let found = matches(u8x16::from_array(*block)).to_bitmask();
        if found != 0 {
            return Some(number * 16 + found.trailing_zeros() as usize);
        }
    }
    let mut last = [0; 16];
    last[..rest.len()].copy_from_slice(rest);
    let found = matches(u8x16::from_array(last)).to_bitmask();
    (found != 0).then_some(blocks.len() * 16 + found.trailing_zeros() as usize)
}

/// Matches these bytes, for [`first_byte`].
#[inline(always)]
pub(super) fn any_of<const N: usize>(block: u8x16, bytes: &[u8; N]) -> u8x16 {
    let mut found = u8x16::splat(0);
    for byte in bytes {
        found |= block.simd_eq(u8x16::splat(*byte));
    }
    found
}

/// Matches digits, for [`first_byte`].
#[inline(always)]
pub(super) fn digits(block: u8x16) -> u8x16 {
    (block - u8x16::splat(b'0')).simd_le(u8x16::splat(9))
}

/// Returns the length of a quoted string or name.
///
/// Quotes inside are doubled, or with `escapes` preceded by a backslash.
fn quoted(bytes: &[u8], quote: u8, escapes: bool) -> Option<usize> {
    let mut at = 1;
    loop {
        match (*bytes.get(at)?, bytes.get(at + 1)) {
            (b'\\', _) if escapes => at += 2,
            (byte, Some(next)) if byte == quote && *next == quote => at += 2,
            (byte, _) if byte == quote => return Some(at + 1),
            _ => at += 1,
        }
    }
}

/// Returns the length of a comment; comments can be nested.
fn comment(text: &str) -> Option<usize> {
    let mut at = 2;
    let mut depth = 1;
    while depth > 0 {
        let rest = text.as_bytes().get(at..)?;
        match rest {
            [b'/', b'*', ..] => {
                at += 2;
                depth += 1;
            }
            [b'*', b'/', ..] => {
                at += 2;
                depth -= 1;
            }
            [] => return None,
            _ => at += 1,
        }
    }
    Some(at)
}

/// Returns the length of `$tag$…$tag$`, or 1 for another dollar sign as in `$1`.
fn dollar(text: &str) -> Option<usize> {
    let inner = text.get(1..)?;
    let tag = inner.find('$').and_then(|end| text.get(..end + 2));
    let is_tag = |tag: &&str| {
        let name = tag.trim_matches('$').as_bytes();
        !name.first().is_some_and(u8::is_ascii_digit)
            && name.iter().all(|byte| is_letter(*byte) || byte.is_ascii_digit())
    };
    match tag.filter(is_tag) {
        None => Some(1),
        Some(tag) => Some(tag.len() + text.get(tag.len()..)?.find(tag)? + tag.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_and_nested_words_are_skipped() {
        let words = |text: &str| -> Option<Vec<String>> {
            Some(marks(text)?.iter().map(|mark| text[mark.start..mark.end].to_owned()).collect())
        };
        for (text, expected) in [
            ("a (b (c) 'd') e;", "a ) e ;"),
            ("a 'b''c' \"d\"\"e\" E'f\\'g' h", "a h"),
            ("a -- b\nc /* d /* e */ f */ g", "a c g"),
            ("a $$b$$ $t$ c $$ $t$ $1 d$e", "a d$e"),
            ("é x", "é x"),
        ] {
            assert_eq!(words(text).unwrap().join(" "), expected, "{text}");
        }
        for open in ["(", ")", "'", "/*", "$$"] {
            assert_eq!(words(open), None, "{open}");
        }
    }
}
