//! Parser of pgbouncer.ini and of its connection strings.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use base::sys::user_file::is_garbled;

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

/// The sections that pgbouncer knows.
const SECTIONS: [&str; 4] = ["databases", "peers", "pgbouncer", "users"];

/// Message for a line with bytes that a name or a password would not keep. Only a comment may have them.
pub(super) const NOT_UTF8: &str = "the line is not valid UTF-8";

/// Reads an included file.
pub(super) type ReadFile<'a> = &'a dyn Fn(&Path) -> io::Result<String>;

/// Settings by section, in the order of the file.
#[derive(Debug, Default)]
pub(super) struct Ini {
    sections: BTreeMap<String, Vec<(String, String)>>,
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
            let line = line.trim_ascii();
            let place = || format!("{}:{}", path.display(), number + 1);
            if line.is_empty() || line.starts_with([';', '#']) {
                continue;
            }
            if is_garbled(line) {
                return Err(format!("{}: {NOT_UTF8}", place()));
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
                if !SECTIONS.contains(&section.as_str()) {
                    return Err(format!("{}: unknown section {line}", place()));
                }
                if section == "pgbouncer" {
                    let settings = self.sections.entry(section.clone()).or_default();
                    let reset = settings.extract_if(.., |(key, _)| !KEPT_BY_HEADER.contains(&key.as_str()));
                    self.resets.extend(reset.map(|(key, _)| (key, place())));
                }
            } else {
                let (key, value) =
                    line.split_once('=').ok_or_else(|| format!("{}: the line is no setting", place()))?;
                if section.is_empty() {
                    return Err(format!("{}: the setting is in no section", place()));
                }
                let (key, value) = (key.trim_ascii(), value.trim_ascii());
                let key = key.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(key);
                // pgbouncer ignores the case of these values.
                let is_word = section == "pgbouncer"
                    && (matches!(key, "auth_type" | "pool_mode") || key.ends_with("_sslmode"));
                let value = if is_word { value.to_ascii_lowercase() } else { value.to_owned() };
                self.sections.entry(section.clone()).or_default().push((key.replace("\"\"", "\""), value));
            }
        }
        Ok(())
    }

    /// Returns the settings of a section.
    pub(super) fn section<'a>(
        &'a self,
        name: &'a str,
    ) -> impl DoubleEndedIterator<Item = (&'a str, &'a str)> {
        self.sections.get(name).into_iter().flatten().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// As [`Self::get`], unless the value is empty.
    pub(super) fn non_empty(&self, key: &str) -> Option<&str> {
        self.get(key).filter(|value| !value.is_empty())
    }

    /// True if a number or a time is set to 0.
    pub(super) fn is_zero(&self, key: &str) -> bool {
        self.get(key).is_some_and(is_zero)
    }

    /// True if a switch is set. For pgbouncer, each number but 0 means on.
    pub(super) fn is_on(&self, key: &str) -> bool {
        self.non_empty(key).is_some_and(|value| !is_zero(value))
    }

    /// Returns a setting of the section `pgbouncer`; the last one counts.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.section("pgbouncer").rev().find(|(name, _)| *name == key).map(|(_, value)| value)
    }
}

/// True for each way to write 0, such as `0.0`.
pub(super) fn is_zero(value: &str) -> bool {
    value.parse() == Ok(0.0)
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
            Some(quoted) => unquote(quoted, '\'').unwrap_or_else(|| (quoted.to_owned(), "")),
            None => {
                let end = value.find([' ', '\t']).unwrap_or(value.len());
                let (value, after) = value.split_at(end);
                (value.to_owned(), after)
            }
        };
        // pgbouncer ignores the case of a mode.
        let value = if key.trim() == "pool_mode" { value.to_ascii_lowercase() } else { value };
        options.push((key.trim().to_owned(), value));
        rest = after.trim_start();
    }
    options
}

/// Returns the text up to the closing quote, and the rest. A doubled quote stands for one.
pub(super) fn unquote(text: &str, quote: char) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut rest = text;
    loop {
        let (part, after) = rest.split_once(quote)?;
        value.push_str(part);
        let Some(next) = after.strip_prefix(quote) else { return Some((value, after)) };
        value.push(quote);
        rest = next;
    }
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
        for wrong in [
            "[users]\nnothing",
            "[Users]",
            "a = 1",
            "[users]\n\u{fffd} =",
            "%include none.ini",
            "%include loop.ini",
        ] {
            assert!(parse(wrong).unwrap_err().starts_with("/etc/b/"), "{wrong}");
        }
    }

    #[test]
    fn options_are_parsed() {
        let options = "host=db1 port = 5432\tconnect_query='SELECT ''a''' dbname=x";
        assert_eq!(
            pairs(parse_options(options)),
            ["host=db1", "port=5432", "connect_query=SELECT 'a'", "dbname=x"]
        );
        assert!(parse_options("").is_empty());
    }
}
