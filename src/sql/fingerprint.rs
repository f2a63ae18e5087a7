//! Hashes texts without literals, parameters, comments, white space and case, to group statements.
//!
//! The hash is the same in every process and after a restart. It takes one pass over the bytes without
//! PostgreSQL's grammar: it need not be correct for every text, only deterministic, cheap and safe for any
//! bytes. A list of literals (`IN (1, 2, 3)`) counts as one.

use memchr::{memchr, memchr2};

/// Length of the normalised text from which on the rest is ignored. Comments and literals do not move this limit.
pub(super) const MAX_HASHED_BYTES: usize = 4096;
/// Replaces a literal or a parameter.
const LITERAL: u8 = b'?';
/// Multiplier of the hash: 2^64 divided by the golden ratio.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// Hash of a normalised text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fingerprint {
    /// Never 0.
    pub key: u64,
    /// Length of the text, at most 4096.
    pub length: usize,
}

/// Returns the fingerprint of a text as the client sent it.
pub fn fingerprint(text: &[u8]) -> Fingerprint {
    let mut out = NormalizedHasher::default();
    let mut rest = text;
    while let Some((&byte, behind)) = rest.split_first()
        && (out.bytes as usize) < MAX_HASHED_BYTES
    {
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
                    _ if is_value_word(word) && (out.has_comma || is_before_value(out.last)) => {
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
                out.exact(byte);
                name.iter().for_each(|b| out.exact(*b));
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
    Fingerprint { key: out.finish(), length: text.len().min(MAX_HASHED_BYTES) }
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
pub(super) fn is_value_word(word: &[u8]) -> bool {
    ["true", "false", "null"].iter().any(|it| word.eq_ignore_ascii_case(it.as_bytes()))
}

/// True if these words are literals after this byte. Elsewhere they may be names, or a part of `IS NULL`.
#[inline(always)]
pub(super) fn is_before_value(byte: u8) -> bool {
    (byte == b'=') | (byte == b'<') | (byte == b'>') | (byte == b'(') | (byte == b',') | (byte == b'[')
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
        (before, rest) = (byte, behind);
    }
    rest
}

/// Returns the text after the closing quote of a string; doubled quotes do not close it.
fn after_string(mut rest: &[u8], has_escapes: bool) -> &[u8] {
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
    loop {
        text = match text {
            [b'/', b'*', rest @ ..] => after_comment(rest),
            [b'-', b'-', rest @ ..] => {
                memchr2(b'\n', b'\r', rest).and_then(|end| rest.get(end..)).unwrap_or_default()
            }
            [0..=b' ' | b';', rest @ ..] => rest,
            _ => return text,
        };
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

/// Hash state of the normalised text.
#[derive(Default)]
struct NormalizedHasher {
    hash: u64,
    /// Bytes not hashed yet, the last in the lowest byte.
    part: u64,
    bytes: u32,
    last: u8,
    ends_with_word: bool,
    ends_with_literal: bool,
    /// A comma after a literal, dropped if another literal follows.
    has_comma: bool,
}

impl NormalizedHasher {
    #[inline]
    fn byte(&mut self, byte: u8) {
        self.last = byte;
        self.part = self.part << 8 | u64::from(byte);
        self.bytes = self.bytes.wrapping_add(1);
        if self.bytes.is_multiple_of(8) {
            self.mix();
        }
    }

    #[inline]
    fn mix(&mut self) {
        let product = u128::from(self.hash ^ self.part) * u128::from(MULTIPLIER);
        self.hash = (product as u64) ^ ((product >> 64) as u64) ^ self.part.rotate_left(23);
        self.part = 0;
    }

    fn flush_comma(&mut self) {
        if std::mem::take(&mut self.has_comma) {
            self.byte(b',');
        }
        self.ends_with_literal = false;
    }

    fn word(&mut self, word: &[u8]) {
        self.flush_comma();
        if self.ends_with_word {
            self.byte(b' ');
        }
        word.iter().for_each(|byte| self.byte(byte.to_ascii_lowercase()));
        self.ends_with_word = true;
    }

    fn literal(&mut self) {
        if std::mem::take(&mut self.has_comma) {
            self.ends_with_literal = true;
            return;
        }
        if self.ends_with_word {
            self.byte(b' ');
        }
        self.byte(LITERAL);
        (self.ends_with_literal, self.ends_with_word) = (true, true);
    }

    fn sign(&mut self, byte: u8) {
        if byte == b',' && self.ends_with_literal {
            self.flush_comma();
            (self.has_comma, self.ends_with_word) = (true, false);
            return;
        }
        self.exact(byte);
    }

    fn exact(&mut self, byte: u8) {
        self.flush_comma();
        self.byte(byte);
        self.ends_with_word = false;
    }

    fn finish(mut self) -> u64 {
        self.flush_comma();
        self.part ^= u64::from(self.bytes) << 56;
        self.mix();
        self.mix();
        self.hash.max(1)
    }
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
            ("SELECT a FROM t", &format!("/* {} */ SELECT a FROM t", "x".repeat(MAX_HASHED_BYTES))),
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
    fn long_text_is_hashed_only_up_to_limit() {
        let long = |tail: &str| fingerprint(format!("SELECT {}{tail}", "a + ".repeat(3000)).as_bytes());
        assert_eq!(long("b"), long("c"));
        assert_eq!(long("b").length, MAX_HASHED_BYTES);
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
