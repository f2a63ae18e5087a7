//! Password files of PostgreSQL's and pgpool-II's tools: lines of fields with colons, the last is the password.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use base::sys::user_file;

/// Returns the path in this environment variable, or the file with this name in the home directory.
pub(super) fn path(variable: &str, name: &str) -> Option<PathBuf> {
    let named = env::var_os(variable).filter(|path| !path.is_empty()).map(PathBuf::from);
    named.or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(name)))
}

/// Returns the password of the first line that matches these fields. Warns of a file that others can read, and
/// ignores it.
pub(super) fn password(path: &Path, fields: &[&str]) -> Option<String> {
    let file = fs::metadata(path).ok()?;
    let shown = path.display();
    if !file.is_file() {
        eprintln!("WARNING: password file \"{shown}\" is not a plain file");
        return None;
    }
    if file.permissions().mode() & 0o077 != 0 {
        eprintln!(
            "WARNING: password file \"{shown}\" has group or world access; permissions should be u=rw (0600) or less"
        );
        return None;
    }
    let text = user_file::read_text(path)
        .inspect_err(|error| eprintln!("WARNING: could not read password file \"{shown}\": {error}"));
    let password = find(&text.ok()?, fields)?;
    if user_file::is_garbled(&password) {
        eprintln!("WARNING: the password for {} in \"{shown}\" is not UTF-8", fields.join(":"));
        return None;
    }
    Some(password)
}

/// Searches lines `field:…:password`. `*` matches anything, `\` escapes the next character.
fn find(text: &str, fields: &[&str]) -> Option<String> {
    text.lines().find_map(|line| {
        let mut rest = line;
        for wanted in fields {
            let (field, after) = field(rest)?;
            if field != "*" && unescaped(field) != *wanted {
                return None;
            }
            rest = after;
        }
        Some(unescaped(field(rest).map_or(rest, |(field, _)| field)))
    })
}

/// Splits at the next colon that is not escaped.
fn field(text: &str) -> Option<(&str, &str)> {
    let mut escaped = false;
    for (at, letter) in text.char_indices() {
        match letter {
            ':' if !escaped => return Some((text.get(..at)?, text.get(at + 1..)?)),
            '\\' => escaped = !escaped,
            _ => escaped = false,
        }
    }
    None
}

fn unescaped(text: &str) -> String {
    let mut out = String::new();
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        out.extend(if letter == '\\' { letters.next() } else { Some(letter) });
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_matching_line_is_used() {
        let text =
            "# note\nhost:9898:ann:one\n*:9898:bob:t\\:w\\\\o\n*:*:*:all\nhost:9898:cy:late\nshort:line\n";
        for (host, port, user, password) in [
            ("host", "9898", "ann", Some("one")),
            ("host", "9899", "ann", Some("all")),
            ("x", "9898", "bob", Some("t:w\\o")),
            ("host", "9898", "cy", Some("all")),
        ] {
            assert_eq!(find(text, &[host, port, user]).as_deref(), password, "{host} {port} {user}");
        }
        assert_eq!(find("a:1:b:c", &["x", "1", "b"]), None);
        assert_eq!(find("*:*", &["x", "1", "b"]), None);
        assert_eq!(find("a\\:b:1:u:p", &["a:b", "1", "u"]).as_deref(), Some("p"));
        assert_eq!(find("h:5432:*:u:p", &["h", "5432", "db", "u"]).as_deref(), Some("p"));
    }
}
