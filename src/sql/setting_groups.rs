//! Sorts settings by the plans that can have their values built in. Pure.
//!
//! A server keeps plans for prepared statements and for the statements in functions. It reads their literals once, and
//! replaces calls of IMMUTABLE functions by their results. A later change of a setting does not renew such a plan.

use std::ops::{BitAnd, BitOr, BitOrAssign};

use serde::{Deserialize, Serialize};

use super::statement::{Kind, SetConfig, Statement};
use super::time_dependent::has_time_keyword;

/// The beginnings of the months and of the days of the week.
const TIME_WORDS: [&str; 19] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec", "mon", "tue", "wed",
    "thu", "fri", "sat", "sun",
];

/// A set of groups of settings. Each setting belongs to at most one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingGroups(u8);

impl SettingGroups {
    pub const NONE: SettingGroups = SettingGroups(0);
    /// Rare settings that the server reads for constants. Any plan may depend on them.
    pub const CONSTANTS: SettingGroups = SettingGroups(1);
    /// Settings with which the server reads times. It reports them.
    pub const TIMES: SettingGroups = SettingGroups(2);
    /// The role. The right to use a schema, or to call a function that is inlined, is checked only for a new plan.
    pub const ROLE: SettingGroups = SettingGroups(4);
    /// Further settings of casts and formats. An IMMUTABLE function of users can build them in.
    pub(crate) const FORMATS: SettingGroups = SettingGroups(8);
    /// All other settings, such as custom ones. Only an IMMUTABLE function that asks for them can build them in.
    pub const OTHER: SettingGroups = SettingGroups(16);
    pub const ALL: SettingGroups = SettingGroups(31);

    /// Number of groups.
    pub const COUNT: usize = 5;

    /// Returns the group of a setting, given its name in lower case. `reset all` and `discard all` stand for all groups.
    pub fn of(name: &str) -> SettingGroups {
        match name {
            "array_nulls"
            | "backslash_quote"
            | "bytea_output"
            | "extra_float_digits"
            | "lc_monetary"
            | "quote_all_identifiers"
            | "standard_conforming_strings"
            | "timezone_abbreviations"
            | "transform_null_equals"
            | "xmloption" => SettingGroups::CONSTANTS,
            "datestyle" | "intervalstyle" | "timezone" => SettingGroups::TIMES,
            "role" | "session_authorization" => SettingGroups::ROLE,
            "client_encoding" | "default_text_search_config" | "lc_numeric" | "lc_time" | "xmlbinary" => {
                SettingGroups::FORMATS
            }
            // The server itself builds a new plan for another path.
            "search_path" => SettingGroups::NONE,
            "reset all" | "discard all" => SettingGroups::ALL,
            _ => SettingGroups::OTHER,
        }
    }

    /// As [`SettingGroups::of`], but a value that many drivers set, and that is the default or means the same, counts as none.
    pub fn of_value(name: &str, value: Option<&str>) -> SettingGroups {
        match (name, value) {
            ("extra_float_digits", Some("1" | "2" | "3")) | ("standard_conforming_strings", Some("on")) => {
                SettingGroups::NONE
            }
            _ => SettingGroups::of(name),
        }
    }

    pub fn is_empty(self) -> bool {
        self == SettingGroups::NONE
    }

    pub fn intersects(self, other: SettingGroups) -> bool {
        self.0 & other.0 != 0
    }

    /// Returns these groups without the others.
    pub fn without(self, other: SettingGroups) -> SettingGroups {
        SettingGroups(self.0 & !other.0)
    }

    /// Returns each of the groups, with its index below [`SettingGroups::COUNT`].
    #[inline]
    pub fn iter(self) -> impl Iterator<Item = (usize, SettingGroups)> {
        let mut rest = self.0 & SettingGroups::ALL.0;
        std::iter::from_fn(move || {
            if rest == 0 {
                return None;
            }
            let index = rest.trailing_zeros();
            rest &= rest - 1;
            Some((index as usize, SettingGroups(1 << index)))
        })
    }
}

impl BitOr for SettingGroups {
    type Output = SettingGroups;

    fn bitor(self, other: SettingGroups) -> SettingGroups {
        SettingGroups(self.0 | other.0)
    }
}

impl BitOrAssign for SettingGroups {
    fn bitor_assign(&mut self, other: SettingGroups) {
        self.0 |= other.0;
    }
}

impl BitAnd for SettingGroups {
    type Output = SettingGroups;

    fn bitand(self, other: SettingGroups) -> SettingGroups {
        SettingGroups(self.0 & other.0)
    }
}

/// A change of settings by the text of a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assignment<'a> {
    pub groups: SettingGroups,
    /// The name of the setting and its new value; `None` if the text does not show them.
    pub value: Option<(&'a str, &'a str)>,
}

impl<'a> Assignment<'a> {
    fn new(name: &'a str, value: Option<&'a str>) -> Assignment<'a> {
        Assignment { groups: SettingGroups::of(name), value: value.map(|value| (name, value)) }
    }

    fn of_any_setting() -> Assignment<'a> {
        Assignment { groups: SettingGroups::ALL, value: None }
    }

    fn of_call(call: &'a SetConfig) -> Assignment<'a> {
        match call {
            SetConfig::Known { name, value, .. } => Assignment::new(name, Some(value)),
            SetConfig::Unknown { name: Some(name), arguments, .. } => {
                Assignment::new(name, arguments[1].constant())
            }
            SetConfig::Unknown { name: None, .. } => Assignment::of_any_setting(),
        }
    }
}

impl Statement {
    /// Returns the changes of settings by SET, RESET and `set_config`, local ones included.
    pub fn assignments(&self) -> impl Iterator<Item = Assignment<'_>> {
        let statement = self.run_statement();
        let of_command = match &statement.kind {
            Kind::Set { name, value, .. } => Some(Assignment::new(name, value.as_deref())),
            Kind::Reset { name } => Some(Assignment::new(name, None)),
            Kind::ResetAll | Kind::DiscardAll | Kind::Unknown => Some(Assignment::of_any_setting()),
            _ => None,
        };
        of_command.into_iter().chain(statement.set_config.iter().map(Assignment::of_call))
    }
}

/// True if a literal with this content may be a time, or a container with one. Its meaning then depends on [`SettingGroups::TIMES`].
pub(super) fn may_be_time(literal: &str) -> bool {
    literal.split(',').any(|part| {
        let part = part.trim_start_matches([' ', '{', '[', '(', '"', '-', '+', '@']).to_ascii_lowercase();
        let first_word = part.split(|letter: char| !letter.is_ascii_alphabetic()).next().unwrap_or_default();
        let digits = part.bytes().filter(u8::is_ascii_digit).count();
        // No time has the form of an SQLSTATE. The shortest ones have two digits, as `4:5`.
        let is_sqlstate = part.len() == 5 && part.bytes().all(|byte| byte.is_ascii_alphanumeric());
        match first_word {
            "" | "j" | "t" | "p" => digits >= 2 && !is_sqlstate,
            _ if TIME_WORDS.iter().any(|start| first_word.starts_with(start)) => digits >= 1,
            _ => has_time_keyword(first_word.as_bytes()),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_query;

    #[test]
    fn literals_of_times_are_told_from_other_texts() {
        for text in [
            "2026-01-01",
            "20260101",
            "4:05",
            "Jan 8, 1999",
            "today",
            "{\"2026-01-01 10:00\"}",
            "-1 2:03",
            "J2451187",
        ] {
            assert!(may_be_time(text), "{text}");
        }
        for text in ["23505", "P0001", "error 42 in step 17", "not now", "sha256", "7"] {
            assert!(!may_be_time(text), "{text}");
        }
    }

    #[test]
    fn assignments_have_their_group_and_a_known_value() {
        let known = |groups, name, value| Assignment { groups, value: Some((name, value)) };
        let unknown = |groups| Assignment { groups, value: None };
        for (text, expected) in [
            ("SET LOCAL ROLE web", known(SettingGroups::ROLE, "role", "web")),
            ("SET TIME ZONE 'UTC'", known(SettingGroups::TIMES, "timezone", "UTC")),
            ("RESET array_nulls", unknown(SettingGroups::CONSTANTS)),
            ("SELECT set_config('App.Tenant', '7', true)", known(SettingGroups::OTHER, "app.tenant", "7")),
            ("SELECT set_config('work_mem', $1, true)", unknown(SettingGroups::OTHER)),
            ("SELECT set_config('app.tenant', '7', true) FROM t", unknown(SettingGroups::OTHER)),
            ("SELECT set_config($1, $2, true)", unknown(SettingGroups::ALL)),
        ] {
            let query = parse_query(text);
            assert_eq!(Vec::from_iter(query.statements[0].assignments()), [expected], "{text}");
        }
    }
}
