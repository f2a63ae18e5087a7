//! Regular expressions of pool_hba.conf and pool_ident.conf, with the meaning that they have in PostgreSQL.
//!
//! The `regex` crate reads some of the same texts differently: `\b` is a backspace in PostgreSQL, `\<` is `<`, and `[a&&b]` has
//! three members. A `reject` line would then miss clients. So an expression is translated piece by piece, and a piece without
//! an exact translation is an error. As in PostgreSQL, names are matched as bytes, and classes contain only ASCII.

use regex::bytes::{Regex, RegexBuilder};

/// Maximum size of a compiled expression, in bytes.
const MAX_SIZE: usize = 1 << 20;

const CLASSES: [&str; 13] = [
    "alnum", "alpha", "ascii", "blank", "digit", "graph", "lower", "print", "punct", "space", "upper",
    "word", "xdigit",
];

/// A compiled expression.
#[derive(Debug, Clone)]
pub(super) struct Pattern(Box<Regex>);

impl PartialEq for Pattern {
    fn eq(&self, other: &Pattern) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

impl Eq for Pattern {}

impl Pattern {
    /// Compiles the text after the slash.
    pub(super) fn new(text: &str) -> Result<Pattern, String> {
        let compiled = translate(text.as_bytes()).and_then(|translated| {
            RegexBuilder::new(&translated)
                .size_limit(MAX_SIZE)
                .build()
                .map_err(|error| error.to_string().lines().last().unwrap_or_default().replace("error: ", ""))
        });
        compiled
            .map(Box::new)
            .map(Pattern)
            .map_err(|why| format!("invalid regular expression \"{text}\": {why}"))
    }

    pub(super) fn is_match(&self, name: &str) -> bool {
        self.0.is_match(name.as_bytes())
    }

    pub(super) fn has_group(&self) -> bool {
        self.0.captures_len() > 1
    }

    /// Returns the part of the name that the first capture group matches.
    pub(super) fn first_group<'a>(&self, name: &'a str) -> Option<&'a str> {
        name.get(self.0.captures(name.as_bytes())?.get(1)?.range())
    }
}

fn translate(mut text: &[u8]) -> Result<String, String> {
    let rest = &mut text;
    let mut out = String::from(if skip(rest, "(?i)") { "(?is-u)" } else { "(?s-u)" });
    let mut follows_atom = false;
    while !rest.is_empty() {
        if let Some(quantifier) = take_quantifier(rest)? {
            if !std::mem::take(&mut follows_atom) {
                return Err("quantifier operand invalid".to_owned());
            }
            out += &quantifier;
            out += if skip(rest, "?") { "?" } else { "" };
        } else if let Some(operator) = take_operator(rest) {
            if operator == "(" && skip(rest, "?") {
                return Err("lookaround, and options other than a leading (?i), are not supported".to_owned());
            }
            follows_atom = matches!(operator, ")" | ".");
            out += operator;
        } else {
            follows_atom = true;
            out += &if skip(rest, "[") { take_brackets(rest)? } else { take_character(rest)? };
        }
    }
    Ok(out)
}

/// Removes the prefix; returns whether it was there.
fn skip(rest: &mut &[u8], prefix: &str) -> bool {
    rest.strip_prefix(prefix.as_bytes()).map(|after| *rest = after).is_some()
}

fn take_operator(rest: &mut &[u8]) -> Option<&'static str> {
    let same = ["(?:", "(", ")", "|", "^", "$", ".", r"\A"].map(|operator| (operator, operator));
    let other = [(r"\Z", r"\z"), (r"\m", r"\b{start}"), (r"\M", r"\b{end}"), (r"\y", r"\b"), (r"\Y", r"\B")];
    same.into_iter().chain(other).find(|(written, _)| skip(rest, written)).map(|(_, translated)| translated)
}

fn take_quantifier(rest: &mut &[u8]) -> Result<Option<String>, String> {
    if !matches!(rest, [b'{', b'0'..=b'9', ..]) {
        return Ok(["*", "+", "?"].into_iter().find(|sign| skip(rest, sign)).map(str::to_owned));
    }
    let inner = rest.iter().skip(1).take_while(|byte| matches!(byte, b'0'..=b'9' | b','));
    let counts: String = inner.copied().map(char::from).collect();
    let bound = format!("{{{counts}}}");
    if counts.split_terminator(',').all(|count| count.parse::<u8>().is_ok()) && skip(rest, &bound) {
        Ok(Some(bound))
    } else {
        Err("invalid repetition count".to_owned())
    }
}

/// Takes a byte or an escape.
fn take_character(rest: &mut &[u8]) -> Result<String, String> {
    let is_escape = skip(rest, "\\");
    let byte = *rest.split_off_first().ok_or("unexpected end")?;
    match char::from(byte) {
        letter if !is_escape || !letter.is_ascii_alphanumeric() => Ok(format!(r"\x{byte:02x}")),
        letter if "dswDSWafnrtv".contains(letter) => Ok(format!(r"\{letter}")),
        letter => Err(format!(r"\{letter} is not supported")),
    }
}

/// Takes a bracket expression after its `[`.
fn take_brackets(rest: &mut &[u8]) -> Result<String, String> {
    let negation = if skip(rest, "^") { "^" } else { "" };
    let is_range = |rest: &[u8]| rest.starts_with(b"-") && !rest.starts_with(b"-]");
    let take_member = |rest: &mut &[u8]| match rest {
        [b'[', b':' | b'.' | b'=', ..] => Err("this class or collating element is not supported".to_owned()),
        _ => take_character(rest),
    };
    let mut members = String::new();
    while members.is_empty() || !skip(rest, "]") {
        if !members.is_empty() && is_range(rest) {
            return Err("invalid character range".to_owned());
        }
        if let Some(class) = CLASSES.iter().map(|name| format!("[:{name}:]")).find(|class| skip(rest, class))
        {
            members += &class;
            continue;
        }
        members += &take_member(rest)?;
        if is_range(rest) && skip(rest, "-") {
            members += "-";
            members += &take_member(rest)?;
        }
    }
    Ok(format!("[{negation}{members}]"))
}
