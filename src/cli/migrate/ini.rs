//! Parser of pgbouncer.ini, of its connection strings, and of userlist.txt.

use std::io;
use std::path::{Path, PathBuf};

/// Maximum depth of `%include`, as in pgbouncer.
const MAX_DEPTH: usize = 10;

/// Settings that a further header `[pgbouncer]` keeps, since they have no default. It resets all others.
const KEPT_BY_HEADER: [&str; 10] = [
    "auth_dbname",
    "auth_file",
    "auth_ident_file",
    "auth_ldap_options",
    "auth_user",
    "client_tls13_ciphers",
    "conffile",
    "server_tls13_ciphers",
    "user",
    "verbose",
];

/// Reads an included file.
pub(super) type ReadFile<'a> = &'a dyn Fn(&Path) -> io::Result<String>;

/// Settings by section, in the order of the file.
#[derive(Debug, Default)]
pub(super) struct Ini {
    entries: Vec<(String, String, String)>,
    /// Names of the settings that a header has reset, with its place.
    pub(super) resets: Vec<(String, String)>,
}

impl Ini {
    /// Parses a file with its included files.
    pub(super) fn parse(text: &str, path: &Path, read: ReadFile<'_>) -> Result<Ini, String> {
        let mut ini = Ini::default();
        ini.add(text, path, read, &mut String::new(), 0)?;
        Ok(ini)
    }

    fn add(
        &mut self,
        text: &str,
        path: &Path,
        read: ReadFile<'_>,
        section: &mut String,
        depth: usize,
    ) -> Result<(), String> {
        for (number, line) in text.lines().enumerate() {
            let line = line.trim();
            let place = || format!("{}:{}", path.display(), number + 1);
            if line.is_empty() || line.starts_with([';', '#']) {
                continue;
            }
            if let Some(name) = line.strip_prefix("%include") {
                if depth >= MAX_DEPTH {
                    return Err(format!("{}: files include each other", place()));
                }
                let included = beside(path, name.trim());
                let text = read(&included)
                    .map_err(|error| format!("{}: {}: {error}", place(), included.display()))?;
                self.add(&text, &included, read, section, depth + 1)?;
            } else if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                name.trim().clone_into(section);
                if section == "pgbouncer" {
                    let reset = self.entries.extract_if(.., |(of, key, _)| {
                        of == section && !KEPT_BY_HEADER.contains(&key.as_str())
                    });
                    self.resets.extend(reset.map(|(_, key, _)| (key, place())));
                }
            } else {
                let (key, value) =
                    line.split_once('=').ok_or_else(|| format!("{}: the line is no setting", place()))?;
                let key = key.trim();
                let key = key.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(key);
                // pgbouncer ignores the case of these values.
                let is_word = section == "pgbouncer" && (key == "auth_type" || key.ends_with("_sslmode"));
                let value = if is_word { value.trim().to_ascii_lowercase() } else { value.trim().to_owned() };
                self.entries.push((section.clone(), key.replace("\"\"", "\""), value));
            }
        }
        Ok(())
    }

    /// Returns the settings of a section.
    pub(super) fn section<'a>(
        &'a self,
        name: &'a str,
    ) -> impl DoubleEndedIterator<Item = (&'a str, &'a str)> {
        let entries = self.entries.iter().filter(move |(section, ..)| section == name);
        entries.map(|(_, key, value)| (key.as_str(), value.as_str()))
    }

    /// As [`Self::get`], unless the value is empty.
    pub(super) fn non_empty(&self, key: &str) -> Option<&str> {
        self.get(key).filter(|value| !value.is_empty())
    }

    /// Returns a setting of the section `pgbouncer`; the last one counts.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.section("pgbouncer").rev().find(|(name, _)| *name == key).map(|(_, value)| value)
    }
}

/// Returns the path of a file that another one names.
pub(super) fn beside(path: &Path, name: &str) -> PathBuf {
    path.parent().unwrap_or(Path::new("")).join(name)
}

/// Parses a connection string: `key=value key='quoted value'`.
pub(super) fn parse_options(text: &str) -> Vec<(String, String)> {
    let mut options = Vec::new();
    let mut rest = text.trim_start();
    while let Some((key, value)) = rest.split_once('=') {
        let value = value.trim_start();
        let (value, after) = match value.strip_prefix('\'') {
            Some(quoted) => unquote(quoted, '\''),
            None => {
                let end = value.find(char::is_whitespace).unwrap_or(value.len());
                let (value, after) = value.split_at(end);
                (value.to_owned(), after)
            }
        };
        options.push((key.trim().to_owned(), value));
        rest = after.trim_start();
    }
    options
}

/// Returns the text up to the closing quote, and the rest. A doubled quote stands for one.
fn unquote(text: &str, quote: char) -> (String, &str) {
    let mut value = String::new();
    let mut rest = text;
    while let Some((part, after)) = rest.split_once(quote) {
        value.push_str(part);
        match after.strip_prefix(quote) {
            Some(next) => {
                value.push(quote);
                rest = next;
            }
            None => return (value, after),
        }
    }
    value.push_str(rest);
    (value, "")
}

/// Parses userlist.txt: `"user" "password"` in each line.
pub(super) fn parse_users(text: &str) -> Vec<(String, String)> {
    let user = |line: &str| {
        let (user, rest) = unquote(line.trim_start().strip_prefix('"')?, '"');
        let (password, _) = unquote(rest.trim_start().strip_prefix('"')?, '"');
        Some((user, password))
    };
    text.lines().filter_map(user).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(options: Vec<(String, String)>) -> Vec<String> {
        options.into_iter().map(|(key, value)| format!("{key}={value}")).collect()
    }

    #[test]
    fn files_with_includes_are_parsed() {
        let read = |path: &Path| match path.to_str() {
            Some("/etc/b/more.ini") => Ok("listen_port = 1\n[users]\nann = pool_mode=session".to_owned()),
            Some("/etc/b/loop.ini") => Ok("%include loop.ini".to_owned()),
            _ => Err(io::ErrorKind::NotFound.into()),
        };
        let parse = |text: &str| Ini::parse(text, Path::new("/etc/b/p.ini"), &read);
        let ini = parse("; a\n[databases]\n\"a b\" = host=x\n[pgbouncer]\nlisten_port=2\n%include more.ini")
            .unwrap();
        assert_eq!(ini.section("databases").collect::<Vec<_>>(), [("a b", "host=x")]);
        assert_eq!((ini.get("listen_port"), ini.section("users").count()), (Some("1"), 1));
        for wrong in ["[a]\nnothing", "%include none.ini", "%include loop.ini"] {
            assert!(parse(wrong).unwrap_err().starts_with("/etc/b/"), "{wrong}");
        }
    }

    #[test]
    fn options_and_users_are_parsed() {
        let options = "host=db1 port = 5432 connect_query='SELECT ''a''' dbname=x";
        assert_eq!(
            pairs(parse_options(options)),
            ["host=db1", "port=5432", "connect_query=SELECT 'a'", "dbname=x"]
        );
        assert!(parse_options("").is_empty());
        let users = "; list\n\"ann\" \"x\"\"y\" \"more\"\n\"bob\"\n  \"eve\" \"md5abc\"\n";
        assert_eq!(pairs(parse_users(users)), ["ann=x\"y", "eve=md5abc"]);
    }
}
