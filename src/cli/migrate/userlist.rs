//! Parser of userlist.txt, which has `"user" "password"` in each line.
//!
//! pgbouncer knows only `;` as a comment. At any other line that does not begin with a quote, such as a comment with `#`, it
//! logs "broken auth file" and keeps only the users above that line (`load_auth_file`). The users below must not get in here either.

use std::collections::BTreeMap;
use std::path::Path;

use super::ini::{NOT_UTF8, unquote};
use super::output::Converted;
use base::sys::user_file::is_garbled;

/// pgbouncer also stops at a name or a password of this many bytes.
const NAME_LIMIT: usize = 128;
const PASSWORD_LIMIT: usize = 2048;

/// Returns the users that pgbouncer knows, with their passwords. The last line of a user counts.
pub(super) fn parse(text: &str, path: &Path, out: &mut Converted) -> BTreeMap<String, String> {
    let mut users = BTreeMap::new();
    let mut lines = (1_u32..).zip(text.lines().map(str::trim_ascii));
    while let Some((number, line)) = lines.next() {
        let place = format!("{}:{number}", path.display());
        let reason_to_stop = match parse_line(line) {
            _ if line.is_empty() || line.starts_with(';') => continue,
            _ if !line.starts_with('"') => "begins with neither a double quote nor a semicolon",
            Some((user, password)) if user.len() >= NAME_LIMIT || password.len() >= PASSWORD_LIMIT => {
                "is too long"
            }
            Some((user, password)) => {
                if is_garbled(&user) || is_garbled(&password) {
                    out.error(place, NOT_UTF8);
                }
                users.insert(user, password);
                continue;
            }
            // pgbouncer would take the missing part from the next line.
            None => {
                out.error(place, "the line needs a user and a password, each in double quotes");
                continue;
            }
        };
        if line.starts_with('"') || lines.any(|(_, line)| line.starts_with('"')) {
            out.note(
                place,
                format_args!("omitted all users from here on, because pgbouncer stops reading at a line that {reason_to_stop}"),
            );
        }
        break;
    }
    users
}

/// Returns the first two fields. pgbouncer ignores the rest of the line.
fn parse_line(line: &str) -> Option<(String, String)> {
    let (user, rest) = unquote(line.strip_prefix('"')?, '"')?;
    let (password, _) = unquote(rest.split_once('"')?.1, '"')?;
    Some((user, password))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_users_that_pgbouncer_reads_are_known() {
        let too_long = format!("\"{}\" \"x\"\n\"eve\" \"z\"", "n".repeat(NAME_LIMIT));
        for (rest, users, message) in [
            ("; caf\u{fffd}\r\n\r\n \"eve\"\t\"z\" \t", "ann=x\"y eve=z", ""),
            ("# staff\n\"eve\" \"z\"\n", "ann=x\"y", "u:2: omitted all users"),
            ("# end\n", "ann=x\"y", ""),
            (&too_long, "ann=x\"y", "u:2: omitted all users"),
            ("\"bob\"\n", "ann=x\"y", "error: u:2: the line needs"),
            ("\"bob\" \"open\n", "ann=x\"y", "error: u:2: the line needs"),
            ("\"bob\" \"\u{fffd}\"", "ann=x\"y bob=\u{fffd}", "error: u:2: the line is not valid UTF-8"),
        ] {
            let mut out = Converted::default();
            let found = parse(&format!("\"ann\" \"x\"\"y\" \"more\"\n{rest}"), Path::new("u"), &mut out);
            let found: Vec<_> = found.iter().map(|(user, password)| format!("{user}={password}")).collect();
            let said: String =
                out.errors.iter().map(|text| format!("error: {text}")).chain(out.notes).collect();
            assert_eq!(found.join(" "), users, "{rest}");
            assert!(said.starts_with(message) && said.is_empty() == message.is_empty(), "{rest}: {said}");
        }
    }
}
