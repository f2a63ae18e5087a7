//! Regular expressions of lists such as `write_function_list`. As in pgpool-II they have POSIX extended
//! syntax and are matched against the whole text, ignoring case.

/// Translates an item of a list for the `regex` crate.
pub(super) fn regex(pattern: &str) -> String {
    translate(&anchored(&without_idle_repetitions(pattern)))
}

/// Drops a `*` that has nothing to repeat, as in `count(*)`. The C library ignores it as well.
fn without_idle_repetitions(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len());
    let mut idle = true;
    let mut escaped = false;
    for c in pattern.chars() {
        if idle && c == '*' {
            continue;
        }
        idle = !escaped && matches!(c, '(' | '|' | '^');
        escaped = !escaped && c == '\\';
        out.push(c);
    }
    out
}

/// Adds the anchors. As in pgpool-II they are added to the text, so `a|b` becomes `^a|b$`.
fn anchored(item: &str) -> String {
    let front = if item.starts_with('^') { "" } else { "^" };
    let back = if item.ends_with('$') { "" } else { "$" };
    format!("{front}{item}{back}")
}

/// Converts POSIX syntax for the `regex` crate. Within brackets a backslash is a plain character, and `[`,
/// `&`, `-`, `~` have no special meaning.
fn translate(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len() + 8);
    let mut rest = pattern.chars().peekable();
    while let Some(c) = rest.next() {
        out.push(c);
        match c {
            '\\' => out.extend(rest.next()),
            '[' => bracket(&mut rest, &mut out),
            _ => {}
        }
    }
    out
}

/// Copies a bracket expression after its `[`.
fn bracket(rest: &mut std::iter::Peekable<std::str::Chars<'_>>, out: &mut String) {
    out.extend(rest.next_if_eq(&'^'));
    let mut first = true;
    while let Some(c) = rest.next() {
        match c {
            // A `]` in the first position is a member.
            ']' if first => out.push_str("\\]"),
            ']' => {
                out.push(']');
                return;
            }
            // A class such as [:alpha:].
            '[' if rest.peek() == Some(&':') => class(rest, out),
            '\\' | '[' | '&' | '~' => {
                out.push('\\');
                out.push(c);
            }
            c => out.push(c),
        }
        first = false;
    }
}

/// Copies a class such as `[:alpha:]` after its `[`.
fn class(rest: &mut std::iter::Peekable<std::str::Chars<'_>>, out: &mut String) {
    out.push('[');
    for c in rest.by_ref() {
        out.push(c);
        if c == ']' {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::pattern_list::check;

    #[test]
    fn patterns_are_translated() {
        for (pattern, written) in [
            ("nextval", "^nextval$"),
            ("^get_.*", "^get_.*$"),
            ("select count(*) from t", "^select count() from t$"),
            ("*x", "^x$"),
            ("[[:alpha:]&]+", "^[[:alpha:]\\&]+$"),
        ] {
            assert_eq!(regex(pattern), written);
            assert_eq!(check(&[pattern]), Ok(()));
        }
    }
}
