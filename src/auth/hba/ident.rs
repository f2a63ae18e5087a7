//! pool_ident.conf: maps external identities to user names, in the format of PostgreSQL's pg_ident.conf.
//! Each line is `MAP SYSTEM-NAME USER`. A system name that begins with `/` is a regular expression, and `\1`
//! in the user name stands for its first capture group. After `group:`, the system name is a group name.

use super::pattern::Pattern;
use super::rule::{self, User};
use super::token;

/// Name of the file, in the directory of pool_hba.conf.
pub const FILE: &str = "pool_ident.conf";

/// The lines of one map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Map {
    /// For the log.
    pub name: String,
    lines: Vec<Line>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Line {
    is_group: bool,
    system: System,
    user: User,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum System {
    Name(String),
    Pattern(Pattern),
}

impl Map {
    /// Parses the map called `name`. Lines of other maps must be valid too.
    ///
    /// # Errors
    /// The first invalid line, or that the file has no such map.
    pub(super) fn parse(text: &str, name: &str) -> Result<Map, String> {
        let mut lines = Vec::new();
        for token::Line { number, fields } in token::lines(text) {
            let wrong = |why: String| format!("{FILE}:{number}: {why}");
            let fields = fields.map_err(wrong)?;
            let words: Vec<_> = fields.iter().flatten().collect();
            let [map, system, user] = words[..] else {
                return Err(wrong("expected MAP SYSTEM-NAME USER".to_owned()));
            };
            let map = &map.text;
            let system = system.text.as_str();
            let group = system.strip_prefix("group:");
            let system = group.unwrap_or(system);
            let system = match system.strip_prefix('/') {
                None => System::Name(system.to_owned()),
                Some(pattern) => System::Pattern(Pattern::new(pattern).map_err(wrong)?),
            };
            let has_group = matches!(&system, System::Pattern(pattern) if pattern.has_group());
            let user = match rule::user(user).map_err(wrong)? {
                User::Name(user) if user.contains("\\1") && !has_group => {
                    return Err(wrong(format!("\"{user}\" refers to a missing capture group")));
                }
                User::Group(group) => return Err(wrong(format!("group \"+{group}\" is not supported"))),
                user => user,
            };
            if map == name {
                lines.push(Line { is_group: group.is_some(), system, user });
            }
        }
        if lines.is_empty() {
            return Err(format!("{FILE} has no map \"{name}\""));
        }
        Ok(Map { name: name.to_owned(), lines })
    }

    /// True if the map lets `system_name` log in as `user`.
    pub fn allows(&self, system_name: &str, user: &str) -> bool {
        self.has_line(false, system_name, user)
    }

    /// True if the map lets the members of `group` log in as `user`.
    pub(crate) fn allows_group(&self, group: &str, user: &str) -> bool {
        self.has_line(true, group, user)
    }

    fn has_line(&self, is_group: bool, system_name: &str, user: &str) -> bool {
        self.lines.iter().filter(|line| line.is_group == is_group).any(|line| {
            match (&line.system, &line.user) {
                (System::Pattern(pattern), User::Name(name)) if name.contains("\\1") => pattern
                    .first_group(system_name)
                    .is_some_and(|group| name.replacen("\\1", group, 1) == user),
                (_, listed) if listed.includes(user, None) != Some(true) => false,
                (System::Name(name), _) => name == system_name,
                (System::Pattern(pattern), _) => pattern.is_match(system_name),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# staff\nstaff Ann ann\nstaff Ann admin\nstaff /^(.*)@example\\.com$ \\1\nother Bob bob\n\
                        staff /^guest guest\nstaff \"two words\" two\n";

    #[test]
    fn names_are_mapped_by_lines_of_their_map() {
        let map = Map::parse(TEXT, "staff").unwrap();
        for (system, user, allowed) in [
            ("Ann", "ann", true),
            ("Ann", "admin", true),
            ("Ann", "Ann", false),
            ("ann", "ann", false),
            ("Bob", "bob", false),
            ("carl@example.com", "carl", true),
            ("carl@example.com", "ann", false),
            ("carl@example_com", "carl", false),
            ("guest7", "guest", true),
            ("a guest", "guest", false),
            ("two words", "two", true),
            ("@example.com", "", true),
        ] {
            assert_eq!(map.allows(system, user), allowed, "{system} as {user}");
        }
        assert_eq!(map, Map::parse(TEXT, "staff").unwrap());
        assert_ne!(map, Map::parse(&TEXT.replace("admin", "boss"), "staff").unwrap());
    }

    #[test]
    fn invalid_line_is_reported_with_its_number() {
        for (text, name, why) in [
            ("staff Ann\n", "staff", "pool_ident.conf:1: expected MAP SYSTEM-NAME USER"),
            ("a b c d", "a", "pool_ident.conf:1: expected MAP SYSTEM-NAME USER"),
            ("\nother Ann \\1\n", "staff", "pool_ident.conf:2: \"\\1\" refers to a missing capture group"),
            ("s /x \\1\n", "s", "pool_ident.conf:1: \"\\1\" refers to a missing capture group"),
            ("other a b\n", "staff", "pool_ident.conf has no map \"staff\""),
            ("s \"a b\n", "s", "pool_ident.conf:1: unterminated quoted name"),
        ] {
            assert_eq!(Map::parse(text, name), Err(why.to_owned()), "{text}");
        }
        assert!(Map::parse("s /( b\n", "s").unwrap_err().starts_with("pool_ident.conf:1: invalid regular"));
    }
}
