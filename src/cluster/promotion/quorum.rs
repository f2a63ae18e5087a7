//! Parses and writes `synchronous_standby_names`, in the syntax of PostgreSQL's documentation.

use std::fmt::{self, Display, Formatter};

/// Begins an entry that matches no standby, in the place of a name that has left a list from `postgresql.conf`.
const ABSENT: &str = "absent: ";
/// Begins an entry that matches no standby, in the place of a name that has left a list which the operator has set with
/// ALTER SYSTEM.
const ABSENT_ALTERED: &str = "absent (ALTER SYSTEM): ";

/// The standbys that can confirm a commit.
///
/// `FIRST k` and `ANY k` are equal here: with `FIRST`, any listed standby takes over when another one disconnects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorum {
    /// Number of standbys that have each acknowledged commit; at least 1.
    pub size: usize,
    is_any: bool,
    names: Vec<String>,
}

impl Quorum {
    /// Returns `None` for asynchronous replication. The server has checked the syntax.
    pub fn parse(setting: &str) -> Option<Quorum> {
        let words = split(setting);
        let list = words.iter().position(|(_, end)| *end == Some('('));
        let number = |at: usize| words.iter().take(at + 1).find_map(|(word, _)| word.parse().ok());
        let size = list.and_then(number).unwrap_or(1);
        let is_any = words.iter().take(list.unwrap_or(0)).any(|(word, _)| word.eq_ignore_ascii_case("any"));
        let names = words.into_iter().skip(list.map_or(0, |at| at + 1)).map(|(word, _)| word);
        let names: Vec<String> = names.filter(|name| !name.is_empty()).collect();
        (size > 0 && !names.is_empty()).then_some(Quorum { size, is_any, names })
    }

    /// Returns the names without quotes.
    pub fn listed(&self) -> &[String] {
        &self.names
    }

    /// True if a standby with this `application_name` can confirm commits.
    pub fn includes(&self, name: &str) -> bool {
        self.lists("*") || self.lists(name)
    }

    /// True if the name itself is an entry.
    pub(super) fn lists(&self, name: &str) -> bool {
        self.names.iter().any(|listed| listed.eq_ignore_ascii_case(name))
    }

    /// True if pgbalancer has removed standbys.
    pub(super) fn is_reduced(&self) -> bool {
        self.names.iter().any(|entry| absent_name(entry).is_some())
    }

    /// True if it has removed them from the list in `postgresql.conf`.
    pub(super) fn overrides_file(&self) -> bool {
        self.names.iter().any(|entry| entry.starts_with(ABSENT))
    }

    /// Returns the operator's list. Names behind `*` have no effect there.
    pub fn original(&self) -> Quorum {
        let mut names: Vec<String> =
            self.names.iter().map(|entry| absent_name(entry).unwrap_or(entry).to_owned()).collect();
        if let Some(at) = names.iter().position(|name| name == "*") {
            names.truncate(at + 1);
        }
        Quorum { names, ..*self }
    }

    /// Returns the operator's list without the `absent` standbys. `*` is spelled out with the other ones of `known`.
    pub(super) fn without<'a>(
        &'a self,
        absent: &[&str],
        known: impl Iterator<Item = &'a str>,
        overrides_file: bool,
    ) -> Quorum {
        let mut reduced = self.original();
        let is_absent = |name: &str| name == "*" || absent.iter().any(|it| it.eq_ignore_ascii_case(name));
        if absent.is_empty() {
            return reduced;
        }
        if reduced.lists("*") {
            for name in self.names.iter().map(String::as_str).chain(known) {
                if !name.is_empty() && !is_absent(name) && absent_name(name).is_none() && !reduced.lists(name)
                {
                    reduced.names.push(name.to_owned());
                }
            }
        }
        let mark = if overrides_file { ABSENT } else { ABSENT_ALTERED };
        reduced.names.iter_mut().filter(|name| is_absent(name)).for_each(|name| name.insert_str(0, mark));
        reduced
    }
}

impl Display for Quorum {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let quote = |name: &String| {
            let is_word = name.starts_with(|letter: char| letter.is_ascii_alphabetic())
                && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
                && !["any", "first"].iter().any(|keyword| name.eq_ignore_ascii_case(keyword));
            if is_word || name == "*" { name.clone() } else { format!("\"{}\"", name.replace('"', "\"\"")) }
        };
        let names: Vec<String> = self.names.iter().map(quote).collect();
        write!(f, "{} {} ({})", if self.is_any { "ANY" } else { "FIRST" }, self.size, names.join(", "))
    }
}

fn absent_name(entry: &str) -> Option<&str> {
    entry.strip_prefix(ABSENT).or_else(|| entry.strip_prefix(ABSENT_ALTERED))
}

/// Returns the words without quotes, each with the character that ends it. Words may be empty.
fn split(setting: &str) -> Vec<(String, Option<char>)> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut is_quoted = false;
    let mut letters = setting.chars().peekable();
    while let Some(letter) = letters.next() {
        match letter {
            '"' if is_quoted && letters.next_if_eq(&'"').is_some() => word.push('"'),
            '"' => is_quoted = !is_quoted,
            _ if !is_quoted && (letter.is_whitespace() || "(),".contains(letter)) => {
                words.push((std::mem::take(&mut word), Some(letter)));
            }
            _ => word.push(letter),
        }
    }
    words.push((word, None));
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_of_the_setting_are_parsed() {
        let cases: [(&str, usize, &[&str]); 7] = [
            ("a", 1, &["a"]),
            ("2, b", 1, &["2", "b"]),
            ("2(a,b, c)", 2, &["a", "b", "c"]),
            ("FIRST 2 (a, 3)", 2, &["a", "3"]),
            ("any 1 (*)", 1, &["*"]),
            (r#"ANY 3 ("15/main", "a (""b"")")"#, 3, &["15/main", r#"a ("b")"#]),
            (r#""x(1)""#, 1, &["x(1)"]),
        ];
        for (setting, size, names) in cases {
            let names = names.iter().map(|name| (*name).to_owned()).collect();
            let quorum = Quorum::parse(setting).unwrap();
            assert_eq!(Quorum::parse(&quorum.to_string()).as_ref(), Some(&quorum));
            assert_eq!((quorum.size, quorum.names), (size, names), "{setting}");
        }
        assert_eq!([Quorum::parse(""), Quorum::parse(" ")], [None, None]);
        assert!(Quorum::parse("Db1").is_some_and(|quorum| quorum.includes("dB1") && !quorum.includes("db")));
    }
}
