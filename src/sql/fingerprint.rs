//! Hashes texts without literals, parameters, comments, white space and case, to group statements.
//!
//! The hash is the same in every process and after a restart. It takes one pass over the bytes without
//! PostgreSQL's grammar: it need not be correct for every text, only deterministic, cheap and safe for any
//! bytes. The whole text counts, but not the length of its lists:
//!
//! | Text | Hashed as |
//! |---|---|
//! | `IN (1, 2, 3)` | `in(?)` |
//! | `IN ($1::uuid, $2::uuid)` | `in(?::uuid)` |
//! | `VALUES (1, now()), (2, now())` | `values(?,now())` |
//! | `VALUES (1, 'a'::date), (DEFAULT, NULL)` | `values(?::date)` |

use memchr::{memchr, memchr2};
use serde::{Deserialize, Serialize};

/// Maximum of [`Fingerprint::length`].
const MAX_LENGTH: usize = 4096;
/// Replaces a literal or a parameter.
const LITERAL: u8 = b'?';
/// Multiplier of the hash: 2^64 divided by the golden ratio.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// Hash of a normalised text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fingerprint {
    /// Never 0.
    pub key: u64,
    /// Length of the text, at most 4096.
    pub length: usize,
}

/// Returns the fingerprint of a text as the client sent it.
pub fn fingerprint(text: &[u8]) -> Fingerprint {
    let mut out =
        Normalized { text: Vec::with_capacity(text.len().min(MAX_LENGTH)), ..Normalized::default() };
    let mut rest = text;
    while let Some((&byte, behind)) = rest.split_first() {
        let before = || text.iter().nth_back(rest.len()).copied().unwrap_or(b' ');
        rest = match KIND[usize::from(byte)] {
            Kind::Word => {
                let end = behind.iter().position(|b| !is_word(*b)).map_or(rest.len(), |at| at + 1);
                let (word, behind) = rest.split_at(end);
                // E'…' may contain backslash escapes.
                match behind.strip_prefix(b"'") {
                    Some(string) if word.eq_ignore_ascii_case(b"e") => {
                        out.literal();
                        after_string(string, true)
                    }
                    Some(string) if word.len() == 1 && matches!(byte | 0x20, b'b' | b'x' | b'n') => {
                        out.literal();
                        after_string(string, false)
                    }
                    _ if is_value_word(word) && out.text.last().copied().is_some_and(is_before_value) => {
                        out.literal();
                        behind
                    }
                    _ => {
                        out.word(word);
                        behind
                    }
                }
            }
            Kind::Digit => {
                out.literal();
                after_number(behind)
            }
            Kind::Space => behind,
            Kind::Quote => {
                out.literal();
                after_string(behind, false)
            }
            Kind::Name => {
                let (name, behind) = behind.split_at(memchr(b'"', behind).map_or(behind.len(), |at| at + 1));
                out.quoted_name(name);
                behind
            }
            Kind::Dollar => match after_dollar(behind) {
                Some(behind) => {
                    out.literal();
                    behind
                }
                None => {
                    out.sign(byte);
                    behind
                }
            },
            Kind::Other => match (byte, behind.first()) {
                (b'-', Some(b'-')) => slice_from(behind, memchr2(b'\n', b'\r', behind)),
                (b'/', Some(b'*')) => after_comment(behind.get(1..).unwrap_or_default()),
                (b'.', Some(digit)) if digit.is_ascii_digit() && !is_word(before()) => {
                    out.literal();
                    after_number(behind)
                }
                // The sign of a number.
                (b'-', Some(b'0'..=b'9' | b'.')) if !ends_operand(before()) => behind,
                (b';', _) => {
                    let next = skip_to_command(behind);
                    if !next.is_empty() {
                        out.sign(byte);
                    }
                    next
                }
                _ => {
                    out.sign(byte);
                    behind
                }
            },
        };
    }
    Fingerprint { key: out.finish(), length: text.len().min(MAX_LENGTH) }
}

#[derive(Clone, Copy)]
enum Kind {
    Word,
    Digit,
    Space,
    Quote,
    Name,
    Dollar,
    Other,
}

static KIND: [Kind; 256] = {
    let mut kinds = [Kind::Other; 256];
    let mut byte = 0;
    while byte < kinds.len() {
        kinds[byte] = match byte as u8 {
            b'a'..=b'z' | b'A'..=b'Z' | b'_' | 0x80.. => Kind::Word,
            b'0'..=b'9' => Kind::Digit,
            b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c => Kind::Space,
            b'\'' => Kind::Quote,
            b'"' => Kind::Name,
            b'$' => Kind::Dollar,
            _ => Kind::Other,
        };
        byte += 1;
    }
    kinds
};

fn is_word(byte: u8) -> bool {
    matches!(KIND[usize::from(byte)], Kind::Word | Kind::Digit | Kind::Dollar)
}

/// True for TRUE, FALSE and NULL.
#[inline]
pub(super) fn is_value_word(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"true")
        || word.eq_ignore_ascii_case(b"null")
        || word.eq_ignore_ascii_case(b"false")
}

/// The bytes after which these words are literals. Elsewhere they may be names, or a part of `IS NULL`.
pub(super) const BEFORE_VALUE: &[u8; 6] = b"=<>(,[";

/// True for a byte of [`BEFORE_VALUE`].
#[inline(always)]
pub(super) fn is_before_value(byte: u8) -> bool {
    BEFORE_VALUE.contains(&byte)
}

fn ends_operand(byte: u8) -> bool {
    is_word(byte) || matches!(byte, b')' | b']' | b'"' | b'\'')
}

/// Returns the text after a number, with its digits, letters and signs.
pub(super) fn after_number(mut rest: &[u8]) -> &[u8] {
    let mut before = 0;
    while let Some((&byte, behind)) = rest.split_first() {
        let is_sign = matches!(byte, b'+' | b'-') && matches!(before, b'e' | b'E');
        if !(byte.is_ascii_alphanumeric() || byte == b'.' || byte == b'_' || is_sign) {
            break;
        }
        before = byte;
        rest = behind;
    }
    rest
}

/// Returns the text after the closing quote of a string; doubled quotes do not close it.
pub(super) fn after_string(mut rest: &[u8], has_escapes: bool) -> &[u8] {
    loop {
        let special = if has_escapes { memchr2(b'\'', b'\\', rest) } else { memchr(b'\'', rest) };
        rest = match slice_from(rest, special) {
            [b'\'', b'\'', behind @ ..] | [b'\\', _, behind @ ..] => behind,
            [_, behind @ ..] => return behind,
            [] => return &[],
        };
    }
}

/// Returns the text from its first keyword on, without the comments and empty statements before it.
pub fn skip_to_command(mut text: &[u8]) -> &[u8] {
    while let Some(rest) = after_blank_or_comment(text) {
        text = rest;
    }
    text
}

/// Returns the rest of a text that begins with a comment, a blank or a semicolon.
#[inline]
pub(super) fn after_blank_or_comment(text: &[u8]) -> Option<&[u8]> {
    match text {
        [b'/', b'*', rest @ ..] => Some(after_comment(rest)),
        [b'-', b'-', rest @ ..] => {
            Some(memchr2(b'\n', b'\r', rest).and_then(|end| rest.get(end..)).unwrap_or_default())
        }
        [0..=b' ' | b';', rest @ ..] => Some(rest),
        _ => None,
    }
}

/// Returns the text after a comment; `rest` begins inside it. Comments can be nested.
fn after_comment(mut rest: &[u8]) -> &[u8] {
    let mut depth = 1_usize;
    while let Some(at) = memchr2(b'*', b'/', rest) {
        let begin = rest.get(at..).unwrap_or_default();
        let step = match begin {
            [b'*', b'/', ..] => {
                depth -= 1;
                2
            }
            [b'/', b'*', ..] => {
                depth += 1;
                2
            }
            _ => 1,
        };
        rest = begin.get(step..).unwrap_or_default();
        if depth == 0 {
            return rest;
        }
    }
    &[]
}

/// Returns the text after a parameter or a dollar-quoted string; `None` if it is another dollar sign.
///
/// `rest` begins after the first dollar sign.
fn after_dollar(rest: &[u8]) -> Option<&[u8]> {
    if rest.first().is_some_and(u8::is_ascii_digit) {
        let end = rest.iter().position(|b| !b.is_ascii_digit()).unwrap_or(rest.len());
        return rest.get(end..);
    }
    let end = rest.iter().position(|b| *b == b'$' || !is_word(*b))?;
    let (tag, mut behind) = rest.split_at_checked(end + 1)?;
    tag.ends_with(b"$").then_some(())?;
    while let Some(at) = memchr(b'$', behind) {
        behind = behind.get(at + 1..).unwrap_or_default();
        if let Some(behind) = behind.strip_prefix(tag) {
            return Some(behind);
        }
    }
    Some(&[])
}

/// Returns the text from this position; empty for `None`.
fn slice_from(rest: &[u8], at: Option<usize>) -> &[u8] {
    at.and_then(|at| rest.get(at..)).unwrap_or_default()
}

/// The normalised text.
#[derive(Default)]
struct Normalized {
    text: Vec<u8>,
    /// The list within the innermost parentheses.
    list: List,
    /// The lists around it.
    outer: Vec<List>,
    /// Length of the text after its last literal.
    literal_end: usize,
}

/// Positions at which the last two items of a list begin. They are equal before its first comma.
#[derive(Clone, Copy, Default)]
struct List {
    previous: usize,
    current: usize,
}

impl Normalized {
    fn word(&mut self, word: &[u8]) {
        if self.text.last().is_some_and(|last| is_word(*last) || self.literal_end == self.text.len()) {
            self.text.push(b' ');
        }
        self.text.extend(word.iter().map(u8::to_ascii_lowercase));
    }

    /// Adds a name without its opening quote.
    fn quoted_name(&mut self, name: &[u8]) {
        self.text.push(b'"');
        self.text.extend_from_slice(name);
    }

    fn literal(&mut self) {
        if self.literal_end + 1 == self.text.len() && self.text.ends_with(&[LITERAL, b',']) {
            return self.drop_item();
        }
        self.word(&[LITERAL]);
        self.literal_end = self.text.len();
    }

    fn sign(&mut self, byte: u8) {
        if matches!(byte, b',' | b')' | b']') {
            self.drop_repeated_item();
        }
        self.text.push(byte);
        let end = self.text.len();
        match byte {
            b',' => self.list = List { previous: self.list.current, current: end },
            b'(' | b'[' => {
                self.outer.push(std::mem::replace(&mut self.list, List { previous: end, current: end }))
            }
            b')' | b']' => {
                self.list = self.outer.pop().unwrap_or_default();
                // No comma follows the last row of VALUES. Only the first parentheses of an item can be a row.
                if self.text.get(self.list.current) == Some(&b'(') {
                    self.drop_repeated_item();
                    self.list.previous = self.list.current;
                }
            }
            _ => {}
        }
    }

    /// Removes the last item if it only adds values to the item before it.
    fn drop_repeated_item(&mut self) {
        let List { previous, current } = self.list;
        let Some([before @ .., b',']) = self.text.get(previous..current) else { return };
        let Some(item) = self.text.get(current..) else { return };
        // The first item also has the words before the list.
        let is_repeated =
            before.strip_suffix(item).is_some_and(|start| start.is_empty() || item.starts_with(b"("));
        if (is_repeated && item.contains(&LITERAL))
            || (before.ends_with(b")") && is_row_of_values(item))
            || (is_value(item) && is_value(before))
        {
            self.drop_item();
        }
    }

    /// Removes the last item with the comma before it.
    fn drop_item(&mut self) {
        self.text.truncate(self.list.current.saturating_sub(1));
        self.list.current = self.list.previous;
        self.literal_end = if self.text.ends_with(&[LITERAL]) { self.text.len() } else { 0 };
    }

    fn finish(self) -> u64 {
        let mix = |hash: u64, part: u64| {
            let product = u128::from(hash ^ part) * u128::from(MULTIPLIER);
            (product as u64) ^ ((product >> 64) as u64) ^ part.rotate_left(23)
        };
        let (parts, rest) = self.text.as_chunks();
        let hash = parts.iter().map(|part| u64::from_be_bytes(*part)).fold(0, mix);
        let rest = rest.iter().fold(0, |part, byte| part << 8 | u64::from(*byte));
        mix(mix(hash, rest ^ (self.text.len() as u64) << 56), 0).max(1)
    }
}

/// True for the normalised form of DEFAULT, or of a literal with or without a cast.
fn is_value(item: &[u8]) -> bool {
    /// Bounds the work for a list whose first item is compared with all others.
    const MAX_TYPE_NAME: usize = 140;
    match item {
        [LITERAL] | b"default" => true,
        [LITERAL, b':', b':', name @ ..] => {
            name.len() <= MAX_TYPE_NAME
                && name.split(|byte| *byte == b' ').skip(1).all(|word| {
                    matches!(word, b"with" | b"without" | b"time" | b"zone" | b"precision" | b"varying")
                })
                && name.iter().all(|byte| is_word(*byte) || b" .\"[]".contains(byte))
        }
        _ => false,
    }
}

/// True for values in parentheses, which have become one value by then.
fn is_row_of_values(item: &[u8]) -> bool {
    matches!(item, [b'(', value @ .., b')'] if is_value(value))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(text: &str) -> u64 {
        fingerprint(text.as_bytes()).key
    }

    #[test]
    fn literals_comments_and_case_are_ignored() {
        for (a, b) in [
            ("SELECT a FROM t WHERE id = 17", "select  a\nfrom T where ID=4"),
            ("SELECT a FROM t WHERE id = 17", "SELECT a FROM t WHERE id = $1"),
            ("SELECT a FROM t WHERE id = 17", "SELECT a FROM t WHERE id = 'it''s'"),
            ("SELECT 'a'", "SELECT E'b\\'c'"),
            ("SELECT 'a'", "SELECT $tag$b $ $tg$ c$tag$"),
            ("SELECT 'a'", "SELECT $$b'c$$"),
            ("SELECT 1.5e-7, x", "SELECT .5, x"),
            ("SELECT -1, a + -2, b IN (3,-4)", "SELECT 1, a + 2, b IN (3)"),
            ("SELECT a-1, f()-2", "SELECT a - 1, f() - -2"),
            ("VALUES (1, 2)", "VALUES (true, NULL); -- a"),
            ("SELECT a FROM t", &format!("/* {} */ SELECT a FROM t", "x".repeat(MAX_LENGTH))),
            ("SELECT 0x1F", "SELECT 1_000"),
            ("SELECT 1", "SELECT 2;  "),
            ("SELECT 1", "/* a /* b */ c */ SELECT 1 -- d"),
            ("SELECT -- a\n x", "SELECT x"),
            ("SELECT a FROM t WHERE id IN (1, 2, 3)", "SELECT a FROM t WHERE id IN ($1,$2)"),
            ("SELECT a FROM t WHERE id IN (1)", "SELECT a FROM t WHERE id IN (1,2,3,4,5,6,7,8,9)"),
            ("INSERT INTO t VALUES (1, 'a')", "INSERT INTO t VALUES (2, 'b')"),
            ("SELECT N'a', B'1'", "SELECT 'b', X'2'"),
        ] {
            assert_eq!(key(a), key(b), "{a} | {b}");
        }
    }

    #[test]
    fn names_and_structure_change_the_hash() {
        let texts = [
            "SELECT a FROM t1",
            "SELECT a FROM t2",
            "SELECT a FROM \"t1\"",
            "SELECT a FROM \"T1\"",
            "SELECT a FROM t1, t2",
            "SELECT a, 1 FROM t1",
            "SELECT 1, a FROM t1",
            "SELECT 1, a, 2 FROM t1",
            "SELECT aFROM t1",
            "SELECT a FROM t1 WHERE a < 1",
            "SELECT a FROM t1 WHERE a > 1",
            "SELECT a FROM t1 WHERE a - 1 > 1",
            "SELECT a FROM t1 WHERE a -> 1 > 1",
            "SELECT a FROM t1 LIMIT 1",
            "SELECT a FROM t1; SELECT 1",
            "SELECT a$1 FROM t1",
            "SELECT a$2 FROM t1",
            "SELECT \u{e9} FROM t1",
            "",
            "1",
            "(1)",
            "(1),",
        ];
        for (at, a) in texts.iter().enumerate() {
            for b in texts.get(at + 1..).unwrap_or_default() {
                assert_ne!(key(a), key(b), "{a} | {b}");
            }
        }
    }

    #[test]
    fn unterminated_text_is_accepted() {
        for text in ["'", "E'\\", "\"a", "$a$ $a", "/* /*", "--", "$", "e'", "1e", "1e+", "/*/", "'a''"] {
            assert_ne!(key(text), 0, "{text}");
        }
    }

    #[test]
    fn end_of_a_long_text_counts() {
        let long = |tail: &str| fingerprint(format!("SELECT {}{tail}", "a + ".repeat(3000)).as_bytes());
        assert_ne!(long("b"), long("c"));
        assert_eq!(long("b").length, MAX_LENGTH);
    }

    #[test]
    fn length_of_a_list_is_ignored() {
        for (start, first, other, end) in [
            ("SELECT a FROM t WHERE id IN (", "1", "-2", ") AND b"),
            ("SELECT a FROM t WHERE id IN (", "$1::uuid", "$2::uuid", ")"),
            ("SELECT a FROM t WHERE id IN (", "lower('a')", "lower('b')", ")"),
            ("SELECT a FROM t WHERE id = ANY(ARRAY[", "CAST(1 AS int)", "CAST(2 AS int)", "])"),
            ("SELECT a FROM t WHERE (a, b) IN (", "(1, 'a')", "(2, 'b')", ")"),
            ("INSERT INTO t (a, b) VALUES ", "(1, now())", "(2, now())", " RETURNING a, b"),
            ("INSERT INTO t (a, b) VALUES ", "(1, 'a'::timestamp with time zone)", "(DEFAULT, NULL)", ""),
        ] {
            let list = |count| key(&format!("{start}{first}{}{end}", format!(", {other}").repeat(count)));
            assert_eq!([list(1), list(2), list(2000)], [list(0); 3], "{first}");
            assert_ne!(list(2), key(&format!("{start}{first}, (SELECT 1){end}")));
        }
    }

    #[test]
    fn hash_is_stable_over_restarts() {
        assert_eq!(key("SELECT abalance FROM pgbench_accounts WHERE aid = 4711;"), PINNED);
    }

    const PINNED: u64 = 5_671_656_885_321_663_117;

    proptest! {
        #[test]
        fn any_bytes_have_a_hash(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert_ne!(fingerprint(&bytes).key, 0);
        }

        #[test]
        fn number_values_do_not_matter(a in any::<u32>(), b in any::<u32>()) {
            prop_assert_eq!(key(&format!("SELECT x{a} + {a}")), key(&format!("SELECT x{a}+ {b} ")));
        }
    }
}
