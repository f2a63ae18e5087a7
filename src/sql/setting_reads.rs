//! Finds out whether code can tell a custom setting that does not exist from an empty one.
//!
//! `current_setting('audit.busy', true)` is NULL in a new server process, and `''` once any session has set it there. A *lenient*
//! read gives the same result for both, so it does not matter what other sessions have done on a pooled connection. Any other
//! read is *strict*.
//!
//! ```text
//! IF coalesce(current_setting('audit.busy', true), '') = 'on'       lenient
//! IF current_setting('audit.busy', true) = 'on'                     lenient: NULL and false both skip the branch
//! IF current_setting('audit.busy', true) <> 'on'                    strict: only '' takes the branch
//! coalesce(current_setting('audit.who', true), session_user)        strict
//! ```
//!
//! The expression around the call is evaluated for both values, as far as it has only constants. Like `code.rs`, this file judges
//! by the words alone.

use super::code::{Code, is_name, literal, split_arguments};
use super::computed_settings::{name_pattern, reads_computed_name};
use super::settings::{is_placeholder, named_settings};

/// Number of reads, and of uses of a variable, that are examined in one piece of code. Further ones are strict.
const MAX_READS: usize = 64;

/// Number of operations around a read that are evaluated.
const MAX_STEPS: usize = 8;

/// Number of tokens before a comparison in which the beginning of its condition is searched.
const MAX_CONDITION: usize = 200;

/// Words after which an expression counts only if it is true.
const CONDITIONS: [&str; 7] = ["if", "elsif", "when", "while", "where", "on", "having"];

/// Pairs of tests that together treat NULL and `''` alike, with the word between them. They may stand in either order.
const PAIRED_TESTS: [(&[&str], &str, &[&str]); 3] = [
    (&["is", "null"], "or", &["=", "''"]),
    (&["is", "not", "null"], "and", &["<", ">", "''"]),
    (&["is", "not", "null"], "and", &["!", "=", "''"]),
];

/// The values of an expression if a setting does not exist, and if it is empty. Booleans are the texts `true` and `false`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsetValues([Option<String>; 2]);

impl UnsetValues {
    /// The values of `current_setting(name, true)` itself.
    pub const OF_SETTING: UnsetValues = UnsetValues([None, Some(String::new())]);

    #[must_use]
    pub fn coalesce(self, other: &str) -> UnsetValues {
        UnsetValues(self.0.map(|value| value.or_else(|| Some(other.to_owned()))))
    }

    #[must_use]
    pub fn nullif(self, other: &str) -> UnsetValues {
        UnsetValues(self.0.map(|value| value.filter(|value| value != other)))
    }

    /// Applies `=` or IN, or their negations if `is_equal` is false.
    #[must_use]
    pub fn compare(self, others: &[String], is_equal: bool) -> UnsetValues {
        UnsetValues(self.0.map(|value| Some((others.contains(&value?) == is_equal).to_string())))
    }

    /// Applies IS NOT DISTINCT FROM, or its negation if `is_equal` is false.
    #[must_use]
    pub fn compare_with_null(self, other: &str, is_equal: bool) -> UnsetValues {
        UnsetValues(self.0.map(|value| Some(((value.as_deref() == Some(other)) == is_equal).to_string())))
    }

    pub fn are_alike(&self) -> bool {
        self.0[0] == self.0[1]
    }

    /// True if a condition fails for both.
    fn are_untrue(&self) -> bool {
        self.0.iter().all(|value| value.as_deref().is_none_or(|value| value == "false"))
    }
}

impl Code {
    /// Adds a read of the custom settings that match a pattern ([`super::matches_name`]). Other settings always exist.
    pub fn add_read(&mut self, pattern: Box<str>, is_lenient: bool) {
        match (is_placeholder(&pattern), is_lenient) {
            (true, true) => _ = self.lenient_reads.insert(pattern),
            (is_name, false) if is_name || pattern.ends_with('*') => _ = self.strict_reads.insert(pattern),
            _ => {}
        }
    }

    /// Adds the calls of `current_setting` and the SHOW commands among these tokens.
    pub(super) fn note_reads(&mut self, tokens: &[&str]) {
        let calls = (0..tokens.len()).filter(|at| tokens[*at].trim_matches('"') == "current_setting");
        for (number, at) in calls.enumerate() {
            let ["(", rest @ ..] = &tokens[at + 1..] else { continue };
            // The limit keeps nested calls from taking quadratic time.
            let arguments = split_arguments(&rest[..rest.len().min(MAX_CONDITION)]);
            let start = if tokens[..at].ends_with(&["pg_catalog", "."]) { at - 2 } else { at };
            let end = at + 2 + arguments.iter().map(|argument| argument.len() + 1).sum::<usize>();
            // Without `missing_ok`, a setting that does not exist is an error.
            let is_lenient = number < MAX_READS
                && end <= tokens.len()
                && matches!(arguments[..], [_, ["true" | "'t'" | "'true'"]])
                && (is_lenient_use(tokens, start, end) || is_lenient_variable(tokens, start, end));
            self.add_read(name_pattern(arguments.first().copied().unwrap_or_default()), is_lenient);
        }
        for words in tokens.windows(4) {
            if let ["show", prefix, ".", name] = words {
                self.add_read(format!("{prefix}.{name}").replace('"', "").to_lowercase().into(), false);
            }
        }
    }
}

/// True if the text of a query has a strict read of the custom setting with this name.
pub fn has_strict_read(text: &[u8], name: &str) -> bool {
    let source = String::from_utf8_lossy(text);
    (named_settings(text).any(|(it, _)| &*it == name) || reads_computed_name(&source))
        && Code::of_piece(&source).strict_reads.iter().any(|pattern| super::matches_name(pattern, name))
}

/// True if the code around the value of a setting, which is `tokens[start..end]`, treats NULL and `''` alike.
fn is_lenient_use(tokens: &[&str], mut start: usize, mut end: usize) -> bool {
    if has_paired_test(&tokens[..start], &tokens[start..end], &tokens[end..]) {
        return true;
    }
    let mut values = UnsetValues::OF_SETTING;
    for _ in 0..MAX_STEPS {
        let (before, after) = (&tokens[..start], &tokens[end..]);
        let Some((left, right, next)) =
            apply_call(before, after, &values).or_else(|| apply_comparison(before, after, &values))
        else {
            return values.are_untrue() && is_in_condition(before, after);
        };
        if next.are_alike() {
            return true;
        }
        (start, end, values) = (start - left, end + right, next);
    }
    false
}

/// True if `tokens[start..end]` is assigned to a variable, and all uses of that variable are lenient.
fn is_lenient_variable(tokens: &[&str], start: usize, end: usize) -> bool {
    let ([target @ .., ":", "="] | [target @ .., "=" | "default"]) = &tokens[..start] else { return false };
    let begins = |token: &str| matches!(token, ";" | "declare" | "begin" | "then" | "else" | "loop");
    let variable = match target {
        [.., first, variable] if begins(first) => variable,
        [.., first, variable, "text" | "varchar"] | [.., first, variable, "constant", "text"]
            if begins(first) =>
        {
            variable
        }
        _ => return false,
    };
    let is_target = |at: usize| {
        begins(tokens[at - 1])
            && matches!(tokens.get(at + 1), Some(&(":" | "=" | "constant" | "text" | "varchar")))
    };
    let uses: Vec<usize> =
        (1..tokens.len()).filter(|at| tokens[*at] == *variable && !is_target(*at)).collect();
    tokens.get(end) == Some(&";")
        && (1..=MAX_READS).contains(&uses.len())
        && uses.iter().all(|at| is_lenient_use(tokens, *at, at + 1))
}

/// True for either `value` in a test such as `value IS NULL OR value = ''`.
fn has_paired_test(before: &[&str], value: &[&str], after: &[&str]) -> bool {
    PAIRED_TESTS.iter().flat_map(|&(a, word, b)| [(a, word, b), (b, word, a)]).any(|(first, word, second)| {
        after.starts_with(&[first, &[word], value, second].concat())
            || (before.ends_with(&[value, first, &[word]].concat()) && after.starts_with(second))
    })
}

/// Applies the function, the cast or the parentheses around an expression. Returns the numbers of their tokens on both sides.
fn apply_call(before: &[&str], after: &[&str], values: &UnsetValues) -> Option<(usize, usize, UnsetValues)> {
    let values = values.clone();
    match (before, after) {
        (_, [":", ":", "text" | "varchar", ..]) => Some((0, 3, values)),
        ([.., function @ ("coalesce" | "nullif"), "("], [",", rest @ ..]) => {
            let (other, length) = constant(rest).filter(|(_, length)| rest.get(*length) == Some(&")"))?;
            let next = if *function == "nullif" { values.nullif(&other) } else { values.coalesce(&other) };
            Some((2, length + 2, next))
        }
        ([.., "lower" | "upper" | "trim" | "btrim", "("], [")", ..]) if values == UnsetValues::OF_SETTING => {
            Some((2, 1, values))
        }
        ([outside @ .., "("], [")", ..]) if begins_operand(outside) => Some((1, 1, values)),
        _ => None,
    }
}

/// Applies the comparison of an expression with constants. Returns the numbers of its tokens on both sides.
fn apply_comparison(
    before: &[&str],
    after: &[&str],
    values: &UnsetValues,
) -> Option<(usize, usize, UnsetValues)> {
    let values = values.clone();
    let (left, right, next) = match (before, after) {
        ([.., other, "="], _) if let Some(other) = literal(other) => (2, 0, values.compare(&[other], true)),
        (_, ["is", "true", ..]) => (0, 2, values.compare_with_null("true", true)),
        (_, ["is", "not", "true", ..]) => (0, 3, values.compare_with_null("true", false)),
        (_, ["is", "distinct", "from", rest @ ..] | ["is", "not", "distinct", "from", rest @ ..]) => {
            let (other, length) = constant(rest)?;
            (0, after.len() - rest.len() + length, values.compare_with_null(&other, after[1] == "not"))
        }
        (_, ["=", rest @ ..] | ["<", ">", rest @ ..] | ["!", "=", rest @ ..]) => {
            let (other, length) = constant(rest)?;
            (0, after.len() - rest.len() + length, values.compare(&[other], after[0] == "="))
        }
        (_, ["in", "(", rest @ ..] | ["not", "in", "(", rest @ ..]) => {
            let list = &rest[..rest.iter().take(MAX_CONDITION).position(|token| *token == ")")?];
            let others: Option<Vec<String>> =
                list.iter().filter(|token| **token != ",").map(|token| literal(token)).collect();
            (0, after.len() - rest.len() + list.len() + 1, values.compare(&others?, after[0] == "in"))
        }
        _ => return None,
    };
    // An operator that binds more tightly, such as `||`, would make the operand longer.
    let is_ended = after.get(right).is_none_or(|token| is_name(token) || matches!(*token, ")" | "," | ";"));
    (is_ended && begins_operand(&before[..before.len() - left])).then_some((left, right, next))
}

/// Returns the value of the literal at the start of the tokens, and its number of tokens.
fn constant(tokens: &[&str]) -> Option<(String, usize)> {
    match tokens {
        [word @ ("true" | "false"), ..] => Some(((*word).to_owned(), 1)),
        [text, ":", ":", "text", ..] => Some((literal(text)?, 4)),
        [text, ..] => Some((literal(text)?, 1)),
        [] => None,
    }
}

/// True if these tokens end with neither an operator nor the name of a function.
fn begins_operand(before: &[&str]) -> bool {
    before.ends_with(&[":", "="])
        || before.last().is_some_and(|token| {
            CONDITIONS.contains(token)
                || matches!(*token, "(" | "," | "and" | "or" | "not" | "select" | "return")
        })
}

/// True if nothing but AND, OR and parentheses connects an expression with the beginning of a condition.
fn is_in_condition(before: &[&str], after: &[&str]) -> bool {
    let connects = |token: &str| CONDITIONS.contains(&token) || matches!(token, "(" | "and" | "or");
    if after.first().is_some_and(|token| matches!(*token, "is" | "isnull" | "notnull" | "=")) {
        return false;
    }
    let mut depth = 0_usize;
    let mut must_connect = true;
    for token in before.iter().rev().take(MAX_CONDITION) {
        if std::mem::take(&mut must_connect) && !connects(token) {
            return false;
        }
        match *token {
            ")" => depth += 1,
            "(" if depth > 0 => depth -= 1,
            "(" => must_connect = true,
            _ if depth > 0 => {}
            ";" | "," | "select" | "begin" | "then" | "else" | "loop" => return false,
            token if CONDITIONS.contains(&token) => return true,
            _ => {}
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_is_lenient_if_null_and_empty_give_one_result() {
        for (body, is_lenient) in [
            ("IF coalesce(#, '') = 'on' THEN", true),
            ("IF coalesce(pg_catalog.#, 'off') <> 'on' THEN", true),
            ("NEW.who = coalesce(nullif(#::text, ''), session_user)", true),
            ("IF a AND (f(b) OR lower(#) = 'on') THEN", true),
            ("IF 'on' = # THEN", true),
            ("IF # IN ('on', 'true') THEN", true),
            ("IF # <> '' THEN", true),
            ("IF # IS DISTINCT FROM 'on' THEN", true),
            ("IF (# = 'on') IS NOT TRUE THEN", true),
            ("RETURN coalesce(# = 'on', false)", true),
            ("IF # IS NULL OR # = '' THEN", true),
            ("v := #; IF v IS NOT NULL AND v <> '' THEN", true),
            ("DECLARE v text := #; BEGIN IF v = 'on' THEN", true),
            ("DECLARE v text := #; BEGIN IF v = 'on' THEN RETURN v", false),
            ("result := #; RETURN", false),
            ("IF # <> 'on' THEN", false),
            ("IF # = '' THEN", false),
            ("IF # IS NULL THEN", false),
            ("IF NOT (a AND # = 'on') THEN", false),
            ("IF NOT # = 'on' THEN", false),
            ("IF 'o' || # = 'o' THEN", false),
            ("IF coalesce(#, 'off') = 'off' THEN", false),
            ("IF coalesce(#, 'false')::boolean THEN", false),
            ("IF nullif(#, 'off') IS NULL THEN", false),
            ("IF a THEN RETURN # = 'on'", false),
            ("RETURN coalesce(#, session_user)", false),
            ("RETURN coalesce(current_setting('a.b'), '')", false),
            ("SHOW a.b INTO v", false),
        ] {
            let code = Code::scan(&format!("BEGIN {};", body.replace('#', "current_setting('a.b', true)")));
            let found = [&code.lenient_reads, &code.strict_reads].map(|names| names.contains("a.b"));
            assert_eq!(found, [is_lenient, !is_lenient], "{body}");
        }
    }
}
