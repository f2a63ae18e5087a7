//! Parses and formats parameter values by the kind of the parameter. Does not depend on parameter names or
//! files. Error texts continue a sentence.

use std::time::Duration;

use super::lexer::quote;
use super::unit::{self, Unit};

/// An untyped value of a parameter.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Bool(bool),
    /// In the unit of the parameter.
    Int(i64),
    /// `None` if the parameter is off or has no limit.
    Time(Option<Duration>),
    Float(f64),
    Text(String),
    /// Items without surrounding blanks.
    List(Vec<String>),
    /// Value of an enum parameter, spelled as [`Word::word`].
    Word(&'static str),
}

/// One value of an enum parameter.
#[derive(Debug, PartialEq)]
pub struct Word {
    /// Spelling that is shown.
    pub word: &'static str,
    /// Other accepted spellings.
    pub others: &'static [&'static str],
}

/// Type of a parameter, with its default.
#[derive(Debug)]
pub enum Kind {
    Bool(bool),
    /// An integer within a range.
    Int {
        /// May be outside of the range: then it means "not set".
        default: i64,
        least: i64,
        most: i64,
        unit: Unit,
    },
    /// A time within a range.
    Time {
        default: i64,
        least: i64,
        most: i64,
        unit: Unit,
        /// Number that means "never", 0 or -1. The other one means no time at all.
        never: i64,
    },
    /// A number within a range.
    Float {
        default: f64,
        least: f64,
        most: f64,
    },
    /// A text.
    Text {
        default: &'static str,
        /// Checks and normalizes the text.
        check: fn(&str) -> Result<String, String>,
    },
    /// A list of texts; a backslash before the separator makes it part of an item.
    List {
        /// Written as in a file.
        default: &'static str,
        separator: char,
        /// Checks the items.
        check: fn(&[String]) -> Result<(), String>,
    },
    /// An enum.
    Words {
        default: &'static str,
        words: &'static [Word],
    },
}

impl Kind {
    pub fn default_value(&self) -> Value {
        match self {
            Kind::Bool(default) => Value::Bool(*default),
            Kind::Int { default, .. } | Kind::Time { default, .. } => self.number_value(*default),
            Kind::Float { default, .. } => Value::Float(*default),
            Kind::Text { default, .. } => Value::Text((*default).to_owned()),
            Kind::List { default, separator, .. } => Value::List(split(default, *separator)),
            Kind::Words { default, .. } => Value::Word(default),
        }
    }

    /// Returns the value for a number in the unit of the parameter.
    fn number_value(&self, number: i64) -> Value {
        match self {
            Kind::Time { unit, never, .. } => {
                Value::Time((number != *never).then(|| unit.to_duration(number)))
            }
            _ => Value::Int(number),
        }
    }

    /// Returns a value as a number in the unit of the parameter; `None` if it is no number or time.
    pub fn to_number(&self, value: &Value) -> Option<i64> {
        match (self, value) {
            (_, Value::Int(number)) => Some(*number),
            (Kind::Time { never, .. }, Value::Time(None)) => Some(*never),
            (Kind::Time { never, .. }, Value::Time(Some(Duration::ZERO))) => {
                Some(if *never == 0 { -1 } else { 0 })
            }
            (Kind::Time { unit, .. }, Value::Time(Some(time))) => Some(unit.from_duration(*time)),
            _ => None,
        }
    }

    /// Parses a value.
    ///
    /// # Errors
    /// The value is invalid. The error text gives the fault and the valid values.
    pub fn parse(&self, text: &str) -> Result<Value, String> {
        match self {
            Kind::Bool(_) => parse_bool(text).map(Value::Bool),
            Kind::Int { default, least, most, unit } | Kind::Time { default, least, most, unit, .. } => {
                let number = unit::parse(text, *unit)?;
                if (*least..=*most).contains(&number) || number == *default {
                    return Ok(self.number_value(number));
                }
                let least = unit::show(*least, *unit);
                let most = unit::show(*most, *unit);
                Err(format!("\"{text}\" is outside of the range {least} to {most}"))
            }
            Kind::Float { least, most, .. } => match text.trim().parse::<f64>() {
                Ok(number) if (*least..=*most).contains(&number) => Ok(Value::Float(number)),
                Ok(_) => Err(format!("\"{text}\" is outside of the range {least} to {most}")),
                Err(_) => Err(format!("\"{text}\" is not a number")),
            },
            Kind::Text { check, .. } => check(text).map(Value::Text),
            Kind::List { separator, check, .. } => {
                let items = split(text, *separator);
                check(&items)?;
                Ok(Value::List(items))
            }
            Kind::Words { words, .. } => find_word(text, words).map(Value::Word),
        }
    }

    /// Formats a value as in `PGPOOL SHOW`: numbers with the largest unit that is exact.
    pub fn show(&self, value: &Value) -> String {
        match (self, self.to_number(value)) {
            (Kind::Int { unit, .. } | Kind::Time { unit, .. }, Some(number)) => unit::show(number, *unit),
            _ => self.format_plain(value),
        }
    }

    /// Formats a value without unit.
    pub(crate) fn format_plain(&self, value: &Value) -> String {
        match (self, value) {
            (Kind::Int { unit: Unit::Octal, .. }, Value::Int(number)) => unit::show(*number, Unit::Octal),
            (Kind::List { separator, .. }, Value::List(items)) => join(items, *separator),
            (_, Value::Bool(true)) => "on".to_owned(),
            (_, Value::Bool(false)) => "off".to_owned(),
            (_, Value::Int(_) | Value::Time(_)) => self.to_number(value).unwrap_or_default().to_string(),
            (_, Value::Float(number)) => number.to_string(),
            (_, Value::Text(text)) => text.clone(),
            (_, Value::List(items)) => join(items, ','),
            (_, Value::Word(word)) => (*word).to_owned(),
        }
    }

    /// Formats a value as in a configuration file.
    pub fn literal(&self, value: &Value) -> String {
        match value {
            Value::Text(_) | Value::List(_) => quote(&self.format_plain(value)),
            _ => self.show(value),
        }
    }
}

/// Parses 1, 0, or an unambiguous prefix of true, false, yes, no, on, off.
fn parse_bool(text: &str) -> Result<bool, String> {
    const WORDS: [(&str, bool, usize); 8] = [
        ("true", true, 1),
        ("false", false, 1),
        ("yes", true, 1),
        ("no", false, 1),
        ("on", true, 2),
        ("off", false, 2),
        ("1", true, 1),
        ("0", false, 1),
    ];
    let lower = text.trim().to_ascii_lowercase();
    let found = WORDS.iter().find(|(word, _, least)| lower.len() >= *least && word.starts_with(&lower));
    found.map(|(_, value, _)| *value).ok_or_else(|| format!("\"{text}\" is not a boolean: use on or off"))
}

pub(super) fn find_word(text: &str, words: &'static [Word]) -> Result<&'static str, String> {
    let text = text.trim();
    let same = |word: &str| word.eq_ignore_ascii_case(text);
    let found = words.iter().find(|word| same(word.word) || word.others.iter().any(|other| same(other)));
    found.map(|word| word.word).ok_or_else(|| {
        let known: Vec<&str> = words.iter().map(|word| word.word).collect();
        format!("\"{text}\" is not one of {}", known.join(", "))
    })
}

/// Splits a list into its items; empty ones are dropped.
fn split(text: &str, separator: char) -> Vec<String> {
    let mut items = vec![String::new()];
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        if c == separator {
            items.push(String::new());
            continue;
        }
        let Some(item) = items.last_mut() else { break };
        if c == '\\' {
            match chars.next_if_eq(&separator) {
                Some(_) => item.push(separator),
                // The second backslash of a pair must not escape a separator.
                None => {
                    item.push('\\');
                    if chars.next_if_eq(&'\\').is_some() {
                        item.push('\\');
                    }
                }
            }
        } else {
            item.push(c);
        }
    }
    items.iter().map(|item| item.trim()).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// Joins items to a list; the inverse of [`split`].
fn join(items: &[String], separator: char) -> String {
    let escape = |item: &String| item.replace(separator, &format!("\\{separator}"));
    items.iter().map(escape).collect::<Vec<_>>().join(&separator.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::enums::CheckTempTable;
    use proptest::prelude::*;

    #[test]
    fn booleans() {
        for text in ["on", "ON", "t", "tru", "true", "y", "Yes", "1"] {
            assert_eq!(parse_bool(text), Ok(true), "{text}");
        }
        for text in ["off", "of", "f", "FALSE", "n", "no", "0"] {
            assert_eq!(parse_bool(text), Ok(false), "{text}");
        }
        for text in ["", "o", "ai", "2", "truely", "enable", "01"] {
            let error = parse_bool(text).unwrap_err();
            assert!(error.contains("is not a boolean"), "{error}");
        }
    }

    #[test]
    fn enums_ignore_case_and_accept_other_spellings() {
        let kind = Kind::Words { default: "catalog", words: CheckTempTable::WORDS };
        assert_eq!(kind.parse("ON"), Ok(Value::Word("catalog")));
        assert_eq!(kind.parse("off"), Ok(Value::Word("none")));
        assert_eq!(kind.parse("Trace"), Ok(Value::Word("trace")));
        assert_eq!(kind.parse("perhaps"), Err("\"perhaps\" is not one of catalog, trace, none".to_owned()));
    }

    #[test]
    fn default_may_be_outside_of_the_range() {
        let kind = Kind::Int { default: 0, least: 1024, most: 65535, unit: Unit::None };
        assert_eq!(kind.parse("0"), Ok(Value::Int(0)));
        assert_eq!(kind.parse("5432"), Ok(Value::Int(5432)));
        assert_eq!(kind.parse("80"), Err("\"80\" is outside of the range 1024 to 65535".to_owned()));
        let kind = Kind::Float { default: 0.5, least: 0.0, most: 1.0 };
        assert_eq!(kind.parse("0.25"), Ok(Value::Float(0.25)));
        assert!(kind.parse("NaN").unwrap_err().contains("outside of the range"));
        assert!(kind.parse("inf").unwrap_err().contains("outside of the range"));
        assert!(kind.parse("x").unwrap_err().contains("is not a number"));
    }

    #[test]
    fn times_have_a_number_for_never() {
        let seconds = |count| Value::Time(Some(Duration::from_secs(count)));
        for (never, zero, minus_one) in
            [(0, Value::Time(None), seconds(0)), (-1, seconds(0), Value::Time(None))]
        {
            let kind = Kind::Time { default: 0, least: -1, most: 9999, unit: Unit::Seconds, never };
            for (text, value) in [("0", zero), ("-1", minus_one), ("90s", seconds(90)), ("1h", seconds(3600))]
            {
                assert_eq!(kind.parse(text), Ok(value.clone()), "{never}");
                assert_eq!(kind.show(&value), text, "{never}");
            }
            assert_eq!(kind.format_plain(&seconds(3600)), "3600");
        }
    }

    #[test]
    fn lists() {
        for (text, items) in [
            ("a, b ,c", vec!["a", "b", "c"]),
            ("", vec![]),
            (" , ,", vec![]),
            ("a\\,b, x{1\\,3}", vec!["a,b", "x{1,3}"]),
            ("\\d+,\\\\,b", vec!["\\d+", "\\\\", "b"]),
        ] {
            assert_eq!(split(text, ','), items, "{text}");
        }
        assert_eq!(join(&split("ABORT; DISCARD ALL", ';'), ';'), "ABORT;DISCARD ALL");
    }

    proptest! {
        #[test]
        fn lists_round_trip(items in proptest::collection::vec("[a-z.*+(){},]{1,8}", 0..5)) {
            prop_assert_eq!(split(&join(&items, ','), ','), items);
        }

        #[test]
        fn floats_round_trip(number in 0.0..100_000_000.0_f64) {
            let kind = Kind::Float { default: 0.0, least: 0.0, most: 100_000_000.0 };
            prop_assert_eq!(kind.parse(&kind.show(&Value::Float(number))), Ok(Value::Float(number)));
        }
    }
}
