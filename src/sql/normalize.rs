//! Makes the key of a text, so that texts that differ only in literals and comments share a parse result and a route.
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
//! * `/*NO LOAD BALANCE*/`, which does that with any setting;
//! * hints of pg_hint_plan, since the times of one hint tell nothing about another one.
//!
//! Tags of rules, the query cache and traces read their comments from the text, and the server always gets the text.
//!
//! A long list has one key for all its lengths: after [`LONG_LIST`] commas, rows and values that repeat the form of the one before
//! them are skipped. So a bulk INSERT costs one scan.
//!
//! Several statements, other commands, and rare forms such as `U&'…'` or a continued string are their own key.

use std::ops::Range;

use memchr::{memchr, memchr2, memrchr};
use wide::u8x16;

use super::fingerprint::{BEFORE_VALUE, after_number, is_before_value, is_value_word, skip_to_command};
use super::hint::is_primary_hint;
use super::template::{is_special_string, plain_value};
use super::tokens::{any_of, digits, first_byte, is_name_byte, token_end};

/// Replaces a literal. No client text contains this byte, because it ends the text in the protocol.
const VALUE: u8 = 0;
/// Replaces a string that touches a word, as in `X'1f'`, or that follows a minus. A number could not take its place.
const ATTACHED_STRING: [u8; 4] = [b'\'', VALUE, VALUE, b'\''];

/// Starts of the commands in which the values of literals do not matter.
const COMMANDS: [&str; 13] = [
    "SELECT", "INSERT", "UPDATE", "DELETE", "WITH", "(", "VALUES", "TABLE", "MERGE", "BEGIN", "START",
    "COMMIT", "ROLLBACK",
];

/// Commas after which the length of a list no longer counts. A read with that many values is not prepared.
const LONG_LIST: usize = 200;

/// Maximum length of a key, and of a row within it that can be repeated.
pub(super) const MAX_KEY: usize = 64 << 10;
const MAX_ROW: usize = 1024;

/// The key of a text.
#[derive(Default)]
pub(super) struct Key {
    pub(super) bytes: Vec<u8>,
    /// Places of numbers and strings in the text that the key lacks. Those in long lists are missing.
    pub(super) literals: Vec<Range<usize>>,
    pub(super) has_long_list: bool,
}

/// Writes the key of `text` to `key`; returns false if the text must be its own key.
pub(super) fn normalize_literals(text: &[u8], key: &mut Key) -> bool {
    key.bytes.clear();
    key.literals.clear();
    let command = skip_to_command(text);
    let is_command =
        |it: &&str| command.get(..it.len()).is_some_and(|start| start.eq_ignore_ascii_case(it.as_bytes()));
    if !COMMANDS.iter().any(is_command) || memchr(VALUE, text).is_some() {
        return false;
    }
    let Ok(text) = std::str::from_utf8(text) else { return false };
    let mut writer = KeyWriter {
        text,
        command_length: command.len(),
        key: &mut key.bytes,
        literals: &mut key.literals,
        commas: 0,
        commas_in_list: 0,
        has_long_list: false,
    };
    let is_written = writer.write().is_some();
    key.has_long_list = writer.has_long_list;
    is_written && key.bytes.len() <= MAX_KEY
}

/// Its methods get the rest of the text from a token on, and return what follows the token. `None`: the text is its own key.
struct KeyWriter<'a> {
    text: &'a str,
    /// Length of the text without its leading comments.
    command_length: usize,
    key: &'a mut Vec<u8>,
    literals: &'a mut Vec<Range<usize>>,
    /// Commas in the whole text, and since the last opening parenthesis.
    commas: usize,
    commas_in_list: usize,
    has_long_list: bool,
}

impl<'a> KeyWriter<'a> {
    fn write(&mut self) -> Option<()> {
        let mut rest = self.text.as_bytes();
        let mut has_ended = false;
        while let Some(at) = first_byte(rest, special_bytes) {
            rest = self.copy(rest, at)?;
            match rest {
                _ if self.key.len() > MAX_KEY => return None,
                [b'(' | b'[', ..] => self.commas_in_list = 0,
                [b',', ..] => rest = self.skip_repetitions(rest),
                _ => {}
            }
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

    /// Skips the items of a long list that have the form of the last one. `rest` begins with a comma, and so does the result.
    fn skip_repetitions(&mut self, mut rest: &'a [u8]) -> &'a [u8] {
        self.commas += 1;
        self.commas_in_list += 1;
        let commas = if self.key.ends_with(b")") { self.commas } else { self.commas_in_list };
        if commas <= LONG_LIST {
            return rest;
        }
        let Some(start) = start_of_last_item(self.key) else { return rest };
        self.has_long_list = true;
        let (before, item) = self.key.split_at(start);
        while let Some(behind @ [b',', ..]) = after_repetition(item, rest) {
            rest = behind;
        }
        // An item with a rare form of literal was written, although it repeats the one before it.
        if before.ends_with(item) {
            self.key.truncate(start);
        }
        rest
    }

    /// Records the place of the literal between these two rests.
    fn note_literal(&mut self, rest: &[u8], behind: &[u8]) {
        if !self.has_long_list {
            self.literals.push(self.text.len() - rest.len()..self.text.len() - behind.len());
        }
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

    /// Replaces a comment and the blanks around it by one blank, or by nothing at the end of the statement. Keeps the hint for the primary.
    fn comment(&mut self, rest: &'a [u8]) -> Option<&'a [u8]> {
        let (comment, behind) = self.token(rest)?;
        if is_primary_hint(comment) && self.command_length < rest.len() {
            return self.copy(rest, comment.len());
        }
        let behind = behind.trim_ascii_start();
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
        self.note_literal(rest, behind);
        Some(behind)
    }

    /// Replaces another literal than a number. The grammar makes a constant of `-(1)`, but calls an operator for `-('1')`.
    fn put_non_number(&mut self) {
        match self.key.iter().rfind(|byte| (**byte > b' ' && **byte != b'(') || **byte == VALUE) {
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
        let mut behind = rest.get(1..)?;
        let mut may_hide_word = false;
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
        if may_hide_word || is_special_string(rest.get(1..length - 1)?) {
            return self.copy(rest, length);
        }
        self.note_literal(rest, behind);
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
        if is_special_string(string.get(tag..string.len() - tag)?) {
            return self.copy(rest, string.len());
        }
        self.put_non_number();
        Some(behind)
    }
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

/// Returns the position of the comma before the last item of a key, if that is a value or a row of values, with optional casts.
fn start_of_last_item(key: &[u8]) -> Option<usize> {
    let tail = &key[key.len().saturating_sub(MAX_ROW)..];
    let (before, values) = match tail.strip_suffix(b")") {
        Some(row) => {
            let open = memrchr(b'(', row)?;
            (row[..open].trim_ascii_end().strip_suffix(b",")?, &row[open + 1..])
        }
        None => {
            let comma = memrchr(b',', tail)?;
            (&tail[..comma], &tail[comma + 1..])
        }
    };
    let is_value = |item: &[u8]| match item.trim_ascii() {
        [VALUE] => true,
        [VALUE, b':', b':', name @ ..] => name.iter().all(u8::is_ascii_alphanumeric),
        word => word.eq_ignore_ascii_case(b"default"),
    };
    let is_plain = values.split(|byte| *byte == b',').all(is_value) && values.contains(&VALUE);
    is_plain.then_some(key.len() - tail.len() + before.len())
}

/// Returns the text behind a repetition of this part of a key with plain values.
fn after_repetition<'a>(item: &[u8], mut text: &'a [u8]) -> Option<&'a [u8]> {
    for &byte in item {
        let length = match *text.first()? {
            next if byte != VALUE => (next == byte).then_some(1)?,
            b'A'.. => [4, 5].into_iter().find(|length| text.get(..*length).is_some_and(is_value_word))?,
            // In `-1::money`, the sign is an operator.
            b'-' => plain_value(text).filter(|length| text.get(*length) != Some(&b':'))?,
            _ => plain_value(text)?,
        };
        text = &text[length..];
    }
    Some(text)
}

/// True if this byte could form one token with a literal next to it.
fn joins(byte: &u8) -> bool {
    is_name_byte(*byte) || matches!(*byte, b'.' | b'\'' | VALUE)
}

/// Matches the bytes that are not simply copied to the key.
#[inline(always)]
fn special_bytes(block: u8x16) -> u8x16 {
    digits(block) | any_of(block, BEFORE_VALUE) | any_of(block, b"'\"$-/;")
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::super::{ParseOutcome, Template, fingerprint, parse_query};
    use super::*;

    fn key(text: &str) -> Option<Vec<u8>> {
        let mut key = Key::default();
        normalize_literals(text.as_bytes(), &mut key).then_some(key.bytes)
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
    fn long_lists_have_one_key_unless_an_item_differs() {
        for (start, item, other, end) in [
            (
                "INSERT INTO t VALUES ",
                "(1, 'a'::date, DEFAULT, 2)",
                r"(-2.5, E'\\'::date, DEFAULT, NULL)",
                "",
            ),
            ("SELECT a FROM t WHERE b IN (", "1", "'it''s'", ") LIMIT 1"),
        ] {
            let list = |count, middle: &str| {
                let items = vec![item; count].join(", ");
                format!("{start}{items}, {middle}, {items}{end}")
            };
            let short = list(250, item);
            let long = list(30_000, other);
            assert_eq!(key(&short).unwrap(), key(&long).unwrap());
            assert_eq!(fingerprint(short.as_bytes()).key, fingerprint(long.as_bytes()).key);
            for value in [
                "f()",
                "'now'",
                "1::t",
                "-1::t",
                "nullable",
                "(TABLE u)",
                "1 + 1",
                "1); DELETE FROM t WHERE (1",
            ] {
                assert_ne!(key(&short), key(&list(250, &item.replace('1', value))), "{value}");
            }
        }
    }

    /// Returns another text that the template of this one matches.
    fn with_other_values(text: &str) -> Option<String> {
        let mut key = Key::default();
        normalize_literals(text.as_bytes(), &mut key);
        let mut other = text.to_owned();
        for place in key.literals.iter().rev() {
            other.replace_range(
                place.clone(),
                if text[place.start..].starts_with('\'') { "'b'" } else { "7.5" },
            );
        }
        Template::new(text.as_bytes(), key.literals.into_iter())
            .matches(other.as_bytes(), |_| true)
            .then_some(other)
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
            for text in [text.clone()].into_iter().chain(with_other_values(&text)) {
                let result = (parse_query(&text), fingerprint(text.as_bytes()).key);
                let (first, expected) =
                    known.entry(key.clone()).or_insert_with(|| (text.clone(), result.clone()));
                assert!(result.0.parse != ParseOutcome::Ok || result == *expected, "{first:?} and {text:?}");
            }
        }
    }
}
