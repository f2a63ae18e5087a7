//! Parses `synchronous_standby_names`, in the syntax of PostgreSQL's documentation.

/// The standbys that can confirm a commit.
///
/// `FIRST k` and `ANY k` are equal here: with `FIRST`, any listed standby takes over when another one disconnects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorum {
    /// Number of standbys that have each acknowledged commit; at least 1.
    pub size: usize,
    names: Vec<String>,
}

impl Quorum {
    /// Returns `None` for asynchronous replication. The server has checked the syntax.
    pub fn parse(setting: &str) -> Option<Quorum> {
        let words = split(setting);
        let list = words.iter().position(|(_, end)| *end == Some('('));
        let number = |at: usize| words.iter().take(at + 1).find_map(|(word, _)| word.parse().ok());
        let size = list.and_then(number).unwrap_or(1);
        let names = words.into_iter().skip(list.map_or(0, |at| at + 1)).map(|(word, _)| word);
        let names: Vec<String> = names.filter(|name| !name.is_empty()).collect();
        (size > 0 && !names.is_empty()).then_some(Quorum { size, names })
    }

    /// Returns the names without quotes.
    pub fn listed(&self) -> &[String] {
        &self.names
    }

    /// True if a standby with this `application_name` can confirm commits.
    pub fn includes(&self, name: &str) -> bool {
        self.names.iter().any(|listed| listed == "*" || listed.eq_ignore_ascii_case(name))
    }
}

/// Returns the words without quotes, each with the character that ends it. Words may be empty.
fn split(setting: &str) -> Vec<(String, Option<char>)> {
    let (mut words, mut word, mut is_quoted) = (Vec::new(), String::new(), false);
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
            assert_eq!(Quorum::parse(setting), Some(Quorum { size, names }), "{setting}");
        }
        assert_eq!([Quorum::parse(""), Quorum::parse(" ")], [None, None]);
        assert!(Quorum::parse("Db1").is_some_and(|quorum| quorum.includes("dB1") && !quorum.includes("db")));
    }
}
