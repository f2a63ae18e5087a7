//! Makes the key of a text, so that texts that differ only in literals and comments share a parse result and a plan.
//!
//! ```text
//! /* trace 17 */ SELECT a FROM t WHERE b = -1.5 /* x */ AND c IN ('it''s', true, $1) -- y
//! /**/ SELECT a FROM t WHERE b = ? AND c IN (?, ?, $1)
//! ```
//!
//! **Texts with the same key have the same parse result and fingerprint, or a syntax error.** So the key keeps:
//!
//! * strings that routing looks into, such as `'now'`, and those with escapes that could spell one;
//! * an empty comment for a leading one, which `allow_sql_comments = off` sends to the primary;
//! * hints of pg_hint_plan, since the times of one hint tell nothing about another one.
//!
//! Tags of rules, the query cache and traces read their comments from the text, and the server always gets the text.
//!
//! Several statements, other commands, and rare forms such as `U&'…'` or a continued string are their own key.

use memchr::{memchr, memchr2};

use super::fingerprint::{after_number, is_before_value, is_value_word, skip_to_command};
use super::tokens::token_end;
use super::{has_time_keyword, is_role_setting};

/// Replaces a literal. No client text contains this byte, because it ends the text in the protocol.
const VALUE: u8 = 0;
/// Replaces a string that touches a word, as in `X'1f'`, or that follows a minus. A number could not take its place.
const ATTACHED_STRING: [u8; 4] = [b'\'', VALUE, VALUE, b'\''];

/// Starts of the commands in which the values of literals do not matter.
const COMMANDS: [&str; 13] = [
    "SELECT", "INSERT", "UPDATE", "DELETE", "WITH", "(", "VALUES", "TABLE", "MERGE", "BEGIN", "START",
    "COMMIT", "ROLLBACK",
];

/// Writes the key of `text` to `key`; returns false if the text must be its own key.
pub(super) fn normalize_literals(text: &[u8], key: &mut Vec<u8>) -> bool {
    key.clear();
    let command = skip_to_command(text);
    let is_command =
        |it: &&str| command.get(..it.len()).is_some_and(|start| start.eq_ignore_ascii_case(it.as_bytes()));
    COMMANDS.iter().any(is_command)
        && memchr(VALUE, text).is_none()
        && std::str::from_utf8(text).is_ok_and(|text| KeyWriter { text, key }.write().is_some())
}

/// Its methods get the rest of the text from a token on, and return what follows the token. `None`: the text is its own key.
struct KeyWriter<'a> {
    text: &'a str,
    key: &'a mut Vec<u8>,
}

impl<'a> KeyWriter<'a> {
    fn write(&mut self) -> Option<()> {
        let (mut rest, mut has_ended) = (self.text.as_bytes(), false);
        while let Some(at) = first_special(rest) {
            rest = self.copy(rest, at)?;
            rest = match rest {
                // `U&` begins a text with escapes.
                [b'"' | b'\'', ..] if self.key.ends_with(b"&") => return None,
                [b'"', name @ ..] => self.copy(rest, memchr(b'"', name)? + 2)?,
                [b'\'', ..] => self.quoted_string(rest)?,
                [b'0'..=b'9', ..] => self.number(rest)?,
                [b'$', b'0'..=b'9', ..] => self.copy(rest, 1)?,
                [b'$', ..] => self.dollar_string(rest)?,
                [b'/', b'*', b'+', ..] => self.copy(rest, self.token(rest)?.0.len())?,
                [b'/', b'*', ..] | [b'-', b'-', ..] => self.comment(rest)?,
                [b';', ..]
                    if std::mem::replace(&mut has_ended, true) || !skip_to_command(rest).is_empty() =>
                {
                    return None;
                }
                [sign, behind @ ..] => {
                    self.key.push(*sign);
                    if is_before_value(*sign) { self.value_word(behind)? } else { behind }
                }
                [] => rest,
            };
        }
        self.key.extend_from_slice(rest);
        Some(())
    }

    fn copy(&mut self, rest: &'a [u8], length: usize) -> Option<&'a [u8]> {
        let (copied, behind) = rest.split_at_checked(length)?;
        self.key.extend_from_slice(copied);
        Some(behind)
    }

    /// Splits the first token off.
    fn token(&self, rest: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        let at = self.text.len() - rest.len();
        rest.split_at_checked(token_end(self.text, at, &mut 0, &mut Vec::new())? - at)
    }

    /// Replaces a comment and the blanks around it by one blank, or by nothing at the end of the statement.
    fn comment(&mut self, rest: &'a [u8]) -> Option<&'a [u8]> {
        let behind = self.token(rest)?.1.trim_ascii_start();
        self.key.truncate(self.key.trim_ascii_end().len());
        if self.key.is_empty() {
            self.key.extend_from_slice(b"/**/");
        }
        if !matches!(behind, [] | [b';', ..]) {
            self.key.push(b' ');
        }
        Some(behind)
    }

    /// Replaces TRUE, FALSE or NULL, if one follows.
    fn value_word(&mut self, rest: &'a [u8]) -> Option<&'a [u8]> {
        let start = rest.trim_ascii_start();
        let (word, behind) = start.split_at(start.iter().take(6).take_while(|byte| joins(byte)).count());
        if !is_value_word(word) {
            return Some(rest);
        }
        self.copy(rest, rest.len() - start.len())?;
        self.put_non_number();
        Some(behind)
    }

    fn number(&mut self, rest: &'a [u8]) -> Option<&'a [u8]> {
        if matches!(self.key[..], [.., before, b'.'] if before == b' ' || is_before_value(before)) {
            self.key.pop();
        }
        if self.key.last().is_some_and(joins) {
            // They belong to a name or a parameter.
            return self.copy(rest, rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        }
        let (number, behind) = rest.split_at(rest.len() - after_number(rest).len());
        if !is_number(number) || behind.first().is_some_and(joins) {
            return None;
        }
        // In `a -1`, `a !=-1` and `-1::money`, the sign is an operator.
        if let [before @ .., b'-'] = &self.key[..]
            && matches!(before.last(), Some(b' ' | b'(' | b',' | b'['))
            && before.trim_ascii_end().last().is_some_and(|byte| is_before_value(*byte))
            && !skip_to_command(behind).starts_with(b":")
        {
            self.drop_prefix();
        }
        self.key.push(VALUE);
        Some(behind)
    }

    /// Replaces another literal than a number. The grammar makes a constant of `-(1)`, but calls an operator for `-('1')`.
    fn put_non_number(&mut self) {
        match self.key.iter().rfind(|byte| **byte > b' ' && **byte != b'(' || **byte == VALUE) {
            Some(b'-') => self.key.extend_from_slice(&ATTACHED_STRING),
            _ => self.key.push(VALUE),
        }
    }

    /// Removes the `-` or `E` of a literal, and the additional blank that drivers put before them.
    fn drop_prefix(&mut self) {
        self.key.pop();
        if matches!(self.key[..], [.., b' ' | b'(', b' ']) {
            self.key.pop();
        }
    }

    /// Reads a string as the parser does, which is with `standard_conforming_strings`.
    fn quoted_string(&mut self, rest: &'a [u8]) -> Option<&'a [u8]> {
        let has_escapes = matches!(self.key[..], [.., before, b'e' | b'E'] if !is_name_byte(before));
        let (mut behind, mut may_hide_word) = (rest.get(1..)?, false);
        behind = loop {
            behind = match behind.get(memchr2(b'\'', b'\\', behind)?..)? {
                [b'\\', escaped, more @ ..] if has_escapes => {
                    may_hide_word |= escaped.is_ascii_alphanumeric() || *escaped == b'_';
                    more
                }
                [b'\'', b'\'', more @ ..] | [b'\\', more @ ..] => more,
                end => break end.get(1..)?,
            };
        };
        // A string may continue on the next line.
        if skip_to_command(behind).starts_with(b"'") {
            return None;
        }
        let length = rest.len() - behind.len();
        if may_hide_word || matters(rest.get(1..length - 1)?) {
            return self.copy(rest, length);
        }
        let before = self.key.iter().nth_back(usize::from(has_escapes));
        if before.is_some_and(joins) || behind.first().is_some_and(joins) {
            self.key.extend_from_slice(&ATTACHED_STRING);
            return Some(behind);
        }
        if has_escapes {
            self.drop_prefix();
        }
        self.put_non_number();
        Some(behind)
    }

    fn dollar_string(&mut self, rest: &'a [u8]) -> Option<&'a [u8]> {
        let (string, behind) = self.token(rest)?;
        let tag = memchr(b'$', string.get(1..)?)? + 2;
        if self.key.last().is_some_and(joins) || behind.first().is_some_and(joins) {
            return None;
        }
        if matters(string.get(tag..string.len() - tag)?) {
            return self.copy(rest, string.len());
        }
        self.put_non_number();
        Some(behind)
    }
}

/// True if a string with this content may change the parse result.
fn matters(content: &[u8]) -> bool {
    has_time_keyword(content) || std::str::from_utf8(content).is_ok_and(is_role_setting)
}

/// True if no part of this token can be a keyword or an operator.
fn is_number(token: &[u8]) -> bool {
    match token {
        [b'0', b'x' | b'X' | b'o' | b'O' | b'b' | b'B', digits @ ..] => {
            digits.iter().all(|it| it.is_ascii_hexdigit() || *it == b'_')
        }
        [.., b'0'..=b'9' | b'.'] => {
            token.iter().all(|it| matches!(it, b'0'..=b'9' | b'.' | b'_' | b'e' | b'E' | b'+' | b'-'))
        }
        _ => false,
    }
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$') || !byte.is_ascii()
}

/// True if this byte could form one token with a literal next to it.
fn joins(byte: &u8) -> bool {
    is_name_byte(*byte) || matches!(*byte, b'.' | b'\'' | VALUE)
}

/// True if `text` is `key`, made by [`normalize_literals`], with integers as its literals. Faster than making the key again.
pub(super) fn is_key_of(mut key: &[u8], mut text: &[u8]) -> bool {
    while let Some(at) = memchr(VALUE, key) {
        let (plain, number) = key.split_at(at);
        let Some(behind) = text.strip_prefix(plain) else { return false };
        let digits = behind.iter().position(|byte| !byte.is_ascii_digit()).unwrap_or(behind.len());
        if digits == 0 {
            return false;
        }
        // What follows the number in the key is no part of a word, and so neither here.
        key = number.get(1..).unwrap_or_default();
        text = behind.get(digits..).unwrap_or_default();
    }
    key == text
}

/// Returns the position of the first byte that is not simply copied to the key.
fn first_special(text: &[u8]) -> Option<usize> {
    let (blocks, rest) = text.as_chunks::<16>();
    for (number, block) in blocks.iter().enumerate() {
        // The compiler turns this into vector instructions for the whole block. With `map`, that depends on the inlining of a build.
        let mut flags = *block;
        for flag in &mut flags {
            *flag = u8::from(is_special(*flag));
        }
        let found = u128::from_le_bytes(flags);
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
        | is_before_value(byte)
        | (byte == b'\'')
        | (byte == b'"')
        | (byte == b'$')
        | (byte == b'-')
        | (byte == b'/')
        | (byte == b';')
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::super::{ParseOutcome, fingerprint, parse_query};
    use super::*;

    fn key(text: &str) -> Option<Vec<u8>> {
        let mut key = Vec::new();
        normalize_literals(text.as_bytes(), &mut key).then_some(key)
    }

    #[test]
    fn literals_and_comments_do_not_change_the_key() {
        for (a, b) in [
            ("INSERT INTO \"it's\" VALUES (1, 'a')", "INSERT INTO \"it's\" VALUES (2, '\"; -- $1')"),
            ("select f(1,-2) limit 10;", "select f(33,4) limit 9 /* a */; -- b"),
            ("UPDATE t SET a=a+1 WHERE b IN (1,2)", "UPDATE t SET a=a+22 WHERE b IN (7,9)"),
            ("VALUES (1, 1, 1, 1, 1, 1, 1, 1)", "VALUES ( -1.5e-3,  -2, .5, 0x1F, 1_0, true, FALSE, NULL)"),
            (
                "SELECT ''::jsonb, '', '', '', X'1'",
                r"SELECT 'it''s'::jsonb,  E'\\_\'', $a$'$a$, '\x00', X'2'",
            ),
            (
                "/* a */ WITH w AS (SELECT $1, 1) TABLE w",
                "-- b\n/* /* ' */ */WITH w AS (SELECT $1, 2) TABLE/**/w",
            ),
            ("(SELECT 1) UNION (SELECT 2)", "(SELECT 3) UNION (SELECT 4)"),
            ("BEGIN", "BEGIN /* a */"),
        ] {
            assert_eq!(key(a), key(b), "{a}");
            assert!(key(a).is_some(), "{a}");
        }
    }

    #[test]
    fn names_hints_and_special_strings_change_the_key() {
        for (a, b) in [
            ("SELECT a FROM t1", "SELECT a FROM t2"),
            ("SELECT a FROM t_1", "SELECT a FROM t_2"),
            ("SELECT \"1\"", "SELECT \"2\""),
            ("SELECT $1", "SELECT $2"),
            ("SELECT 'now'", "SELECT 'new'"),
            ("SELECT 'a', f(), ''", "SELECT 'a'', f(), ''b'"),
            ("SELECT \u{e9}1()", "SELECT \u{e9}2()"),
            ("SELECT s.true()", "SELECT s.false()"),
            ("SELECT current_setting('a.b')", "SELECT current_setting('in_hot_standby')"),
            ("/*NO LOAD BALANCE*/ SELECT 1", " SELECT 1"),
            ("/*+ SeqScan(t) */ TABLE t", "/*+ IndexScan(t) */ TABLE t"),
        ] {
            assert_ne!(key(a), key(b), "{a}");
        }
    }

    #[test]
    fn rare_forms_are_their_own_key() {
        for text in [
            "SELECT '1",
            "SELECT 1 /* 2",
            "SELECT 1; /* 2",
            "SELECT $$1",
            "SELECT 'no' -- a\n'w'",
            "SELECT U&\"a!0061\" UESCAPE '!'",
            "SELECT a$$, f(), b$$",
            "SELECT 1from t",
            "SELECT 1; DELETE FROM t",
            "SET statement_timeout = 5",
            "PREPARE a AS SELECT 1",
            "",
        ] {
            assert_eq!(key(text), None, "{text}");
        }
    }

    #[test]
    fn equal_keys_have_equal_parse_results() {
        let parts = "| |,|-| -|.|=|!=|e|x|n|t|f()|::date| FROM |;|1|2.5|1e-3|true|null|$1|$|$$|$$a$$|$$now$$|'|'a'|'now'|E'n\\ow'|\\'|\"|/**/|/*|*/|--\r|/";
        let parts: Vec<&str> = parts.split('|').collect();
        let mut known = HashMap::new();
        for number in 0..parts.len().pow(3) {
            let middle = [0, 1, 2].map(|place| parts[number / parts.len().pow(place) % parts.len()]).concat();
            let text = format!("SELECT a, {middle}");
            let Some(key) = key(&text) else { continue };
            if parse_query(&text).parse != ParseOutcome::Ok {
                continue;
            }
            let with_integers = String::from_utf8_lossy(&key).replace('\0', "7");
            let is_found = is_key_of(&key, with_integers.as_bytes());
            for text in [text].into_iter().chain(is_found.then_some(with_integers)) {
                let result = (parse_query(&text), fingerprint(text.as_bytes()).key);
                let (first, expected) =
                    known.entry(key.clone()).or_insert_with(|| (text.clone(), result.clone()));
                assert!(result.0.parse != ParseOutcome::Ok || result == *expected, "{first:?} and {text:?}");
            }
        }
    }
}
