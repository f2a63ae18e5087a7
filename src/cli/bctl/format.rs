//! Formats API values for users. Escapes control characters, which a terminal would interpret.

use serde_json::Value;

use crate::sys::clock;

/// Meaning of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Shown unchanged.
    Plain,
    /// Unix seconds; 0 means never.
    Time,
    /// Duration in seconds.
    Seconds,
}

/// Field of a report: title, key (`a.b` for a nested object; `a|b` for `b` without `a`) and meaning.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    pub(super) title: &'static str,
    pub(super) key: &'static str,
    pub(super) kind: Kind,
}

/// Returns a field that is shown unchanged.
pub(super) const fn plain(title: &'static str, key: &'static str) -> Field {
    Field { title, key, kind: Kind::Plain }
}

/// Returns a field with another meaning.
pub(super) const fn field(title: &'static str, key: &'static str, kind: Kind) -> Field {
    Field { title, key, kind }
}

impl Field {
    /// Returns the value in an object; `None` if this server version does not send it.
    pub(super) fn value_in(&self, object: &Value) -> Option<String> {
        let find = |path: &str| path.split('.').try_fold(object, |value, key| value.get(key));
        Some(format_value(self.key.split('|').find_map(find)?, self.kind))
    }
}

/// Formats a value.
pub(super) fn format_value(value: &Value, kind: Kind) -> String {
    match (kind, value) {
        (Kind::Time, Value::Number(number)) => match number.as_f64() {
            // Fractions of a second and times before 1970 are irrelevant here.
            Some(seconds) if seconds >= 1.0 => clock::local_text(seconds as u64),
            _ => "never".to_owned(),
        },
        (Kind::Seconds, Value::Number(_)) => format!("{} seconds", scalar(value)),
        _ => scalar(value),
    }
}

fn scalar(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        // Shows 1.0 as 1, and at most three decimals.
        Value::Number(number) if number.is_f64() => {
            let text = format!("{:.3}", number.as_f64().unwrap_or_default());
            text.trim_end_matches('0').trim_end_matches('.').to_owned()
        }
        Value::Number(number) => number.to_string(),
        Value::String(text) => escape_control(text),
        Value::Array(values) if values.is_empty() => "-".to_owned(),
        Value::Array(values) => values.iter().map(scalar).collect::<Vec<_>>().join(", "),
        Value::Object(_) => escape_control(&value.to_string()),
    }
}

/// Escapes control characters, including line breaks.
pub(super) fn escape_control(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() { out.extend(c.escape_default()) } else { out.push(c) }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_are_formatted_by_kind() {
        for (value, kind, expected) in [
            (json!(1.0), Kind::Plain, "1"),
            (json!(0.25), Kind::Plain, "0.25"),
            (json!(10), Kind::Plain, "10"),
            (json!(1e3), Kind::Plain, "1000"),
            (json!(null), Kind::Time, "-"),
            (json!(0), Kind::Time, "never"),
            (json!(true), Kind::Plain, "yes"),
            (json!([0, 2]), Kind::Plain, "0, 2"),
            (json!([]), Kind::Plain, "-"),
            (json!(7), Kind::Seconds, "7 seconds"),
            (json!("a\u{1b}[31m\nb"), Kind::Plain, "a\\u{1b}[31m\\nb"),
        ] {
            assert_eq!(format_value(&value, kind), expected);
        }
        assert!(format_value(&json!(1_700_000_000), Kind::Time).starts_with("2023-11-1"));
    }

    #[test]
    fn nested_fields_are_found() {
        let object = json!({ "a": { "b": 1 }, "c": 2 });
        assert_eq!(plain("B", "a.b").value_in(&object).as_deref(), Some("1"));
        assert_eq!(plain("C", "c").value_in(&object).as_deref(), Some("2"));
        assert_eq!(plain("D", "a.d").value_in(&object), None);
        assert_eq!(plain("C", "a.d|c").value_in(&object).as_deref(), Some("2"));
    }
}
