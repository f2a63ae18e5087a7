//! Normalises literals, so that texts that differ only in numbers and strings share a cache key.
//!
//! Only texts that can be split without PostgreSQL's lexer are normalised: one SELECT, INSERT, UPDATE or
//! DELETE without comments, dollar signs and backslashes. All other texts are their own key.

use super::time_dependent::has_time_keyword;

/// Replaces a number. No client text contains this byte, because it ends the text in the protocol.
const NUMBER: u8 = 0;
/// Replaces a string. Numbers never follow each other.
const STRING: [u8; 2] = [NUMBER; 2];

/// Writes the key of `text` to `key`; returns false if the text must be its own key.
pub(super) fn normalize_literals(text: &[u8], key: &mut Vec<u8>) -> bool {
    key.clear();
    if !has_normalizable_command(text) {
        return false;
    }
    key.reserve(text.len());
    let (mut rest, mut before) = (text, b' ');
    while let Some(at) = first_special(rest) {
        let (plain, special) = rest.split_at(at);
        let Some((&byte, behind)) = special.split_first() else { break };
        key.extend_from_slice(plain);
        before = plain.last().copied().unwrap_or(before);
        if byte.is_ascii_digit() {
            // Skip all digits at once: the whole text may be one long number.
            let digits = special.iter().position(|b| !b.is_ascii_digit()).unwrap_or(special.len());
            let (number, behind) = special.split_at(digits);
            if is_word_byte(before) || behind.first().is_some_and(|next| is_word_byte(*next)) {
                key.extend_from_slice(number);
            } else {
                key.push(NUMBER);
            }
            (before, rest) = (byte, behind);
            continue;
        }
        if matches!(byte, b'\'' | b'"') {
            // `U&` begins a text with escapes.
            let Some(behind) = add_quoted(byte, behind, key).filter(|_| before != b'&') else { return false };
            (before, rest) = (byte, behind);
            continue;
        }
        let opens_comment = matches!((byte, behind.first()), (b'-', Some(b'-')) | (b'/', Some(b'*')));
        let ends = byte == b';' && !behind.iter().all(u8::is_ascii_whitespace);
        if opens_comment || ends || !matches!(byte, b'-' | b'/' | b';') {
            return false;
        }
        key.push(byte);
        (before, rest) = (byte, behind);
    }
    key.extend_from_slice(rest);
    true
}

/// Adds the string or name that begins with `text`, behind its opening quote. Returns what follows; `None` if that is not certain.
fn add_quoted<'a>(quote: u8, text: &'a [u8], key: &mut Vec<u8>) -> Option<&'a [u8]> {
    let (content, end) = text.split_at(memchr::memchr3(quote, b'\\', 0, text)?);
    let behind = end.strip_prefix(&[quote])?;
    std::str::from_utf8(content).ok()?;
    let matters = quote == b'"' || has_time_keyword(content);
    key.push(quote);
    key.extend_from_slice(if matters { content } else { &STRING });
    key.push(quote);
    // A string may continue on the next line.
    let gap = behind.iter().take_while(|byte| **byte <= b' ').count();
    (gap == 0 || behind.get(gap) != Some(&b'\'')).then_some(behind)
}

/// True if `key`, made by [`normalize_literals`], is also the key of `text`. Faster than making it again,
/// but always false for a key with a replaced string.
pub(super) fn is_key_of(mut key: &[u8], mut text: &[u8]) -> bool {
    while let Some(at) = memchr::memchr(NUMBER, key) {
        let (plain, number) = key.split_at(at);
        let Some(behind) = text.strip_prefix(plain) else { return false };
        let digits = behind.iter().position(|byte| !byte.is_ascii_digit()).unwrap_or(behind.len());
        if digits == 0 {
            return false;
        }
        // What follows the number in the key is no part of a word, and so neither here.
        (key, text) = (number.get(1..).unwrap_or_default(), behind.get(digits..).unwrap_or_default());
    }
    key == text
}

/// Returns the position of the first byte that is not simply copied to the key.
fn first_special(text: &[u8]) -> Option<usize> {
    let (blocks, rest) = text.as_chunks::<16>();
    for (number, block) in blocks.iter().enumerate() {
        // The compiler turns this into vector instructions for the whole block.
        let found = u128::from_le_bytes(block.map(|byte| u8::from(is_special(byte))));
        if found != 0 {
            return Some(number * 16 + found.trailing_zeros() as usize / 8);
        }
    }
    let at = rest.iter().position(|byte| is_special(*byte))?;
    Some(text.len() - rest.len() + at)
}

/// Compares without branches, see [`first_special`].
#[inline(always)]
fn is_special(byte: u8) -> bool {
    byte.is_ascii_digit()
        | (byte == 0)
        | (byte == b'\'')
        | (byte == b'"')
        | (byte == b'$')
        | (byte == b'\\')
        | (byte == b'-')
        | (byte == b'/')
        | (byte == b';')
}

/// True if the statement begins with a command in which values of numbers do not matter.
fn has_normalizable_command(text: &[u8]) -> bool {
    let Some(mut word) = text.trim_ascii_start().first_chunk::<6>().copied() else { return false };
    word.make_ascii_uppercase();
    matches!(&word, b"SELECT" | b"INSERT" | b"UPDATE" | b"DELETE")
}

/// True if a digit next to this byte is part of a name or a longer number.
fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.') || !byte.is_ascii()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{ParseOutcome, parse_query};
    use super::*;

    fn key(text: &str) -> Option<Vec<u8>> {
        let mut key = Vec::new();
        normalize_literals(text.as_bytes(), &mut key).then_some(key)
    }

    #[test]
    fn only_plain_literals_are_normalized() {
        for (a, b) in [
            ("SELECT a FROM t WHERE id = 17", "SELECT a FROM t WHERE id = 4"),
            ("INSERT INTO \"it's\" VALUES (1, 'a')", "INSERT INTO \"it's\" VALUES (2, '\"; -- $1')"),
            ("select f(1,-2) limit 10;", "select f(33,-4) limit 9;"),
            ("UPDATE t SET a=a+1 WHERE b IN (1,2)", "UPDATE t SET a=a+22 WHERE b IN (7,9)"),
        ] {
            assert_eq!(key(a), key(b), "{a}");
            assert!(key(a).is_some(), "{a}");
        }
        for (a, b) in [
            ("SELECT a FROM t1", "SELECT a FROM t2"),
            ("SELECT a FROM t_1", "SELECT a FROM t_2"),
            ("SELECT \"1\"", "SELECT \"2\""),
            ("SELECT 'now'", "SELECT 'new'"),
            ("SELECT 'a', f(), ''", "SELECT 'a'', f(), '''"),
            ("SELECT 1.5", "SELECT 1.6"),
            ("SELECT 0x10", "SELECT 0x11"),
            ("SELECT 1e5", "SELECT 1e6"),
            ("SELECT \u{e9}1()", "SELECT \u{e9}2()"),
        ] {
            assert_ne!(key(a), key(b), "{a}");
        }
    }

    #[test]
    fn text_that_needs_a_lexer_is_its_own_key() {
        for text in [
            "SELECT '1",
            "SELECT 'a\\', 1 --'",
            "SELECT 'no'\n'w'",
            "SELECT U&\"a!0061\" UESCAPE '!'",
            "SELECT $1",
            "SELECT $$1$$",
            "SELECT 1 -- 2",
            "SELECT 1 /* 2 */",
            "/*NO LOAD BALANCE*/ SELECT 1",
            "SELECT 1; DELETE FROM t",
            "SELECT E\\1",
            "SET statement_timeout = 5",
            "PREPARE a AS SELECT 1",
            "BEGIN",
            "",
        ] {
            assert_eq!(key(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn equal_keys_have_equal_parse_results(
            parts in proptest::collection::vec(
                prop_oneof![
                    Just(" ".to_owned()), Just(",".to_owned()), Just("f(".to_owned()), Just(")".to_owned()),
                    Just("t".to_owned()), Just(" FROM ".to_owned()), Just(".".to_owned()), Just(" a1 ".to_owned()),
                    Just("-".to_owned()), Just(" LIMIT ".to_owned()), Just(" + ".to_owned()), Just("N".to_owned()),
                    Just(" FOR UPDATE ".to_owned()), Just("e".to_owned()), Just(" N ".to_owned()),
                ], 0..14),
            a in 0_u32..100_000, b in 0_u32..100_000,
        ) {
            let text = |n: u32| format!("SELECT {}", parts.concat().replace('N', &n.to_string()));
            let (first, second) = (key(&text(a)), key(&text(b)));
            if let (Some(first), Some(second)) = (first, second) {
                prop_assert!(is_key_of(&first, text(a).as_bytes()), "{}", text(a));
                prop_assert_eq!(is_key_of(&first, text(b).as_bytes()), first == second, "{}", text(b));
            }
            if key(&text(a)).is_some() && key(&text(a)) == key(&text(b)) {
                let (a, b) = (parse_query(&text(a)), parse_query(&text(b)));
                if a.parse == ParseOutcome::Ok && b.parse == ParseOutcome::Ok {
                    prop_assert_eq!(a, b);
                }
            }
        }
    }
}
