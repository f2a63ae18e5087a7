//! Formats API values for users. Escapes control characters, which a terminal would interpret.

use serde_json::Value;

use base::escape::escape_control;
pub(super) use base::report::{Field, Unit};
use base::sys::clock;

/// Returns a field that is shown unchanged.
pub(super) fn plain(title: &'static str, key: &'static str) -> Field {
    Field::new(key).bctl(1, title)
}

/// Returns a field with a unit.
pub(super) fn field(title: &'static str, key: &'static str, unit: Unit) -> Field {
    let mut field = plain(title, key);
    field.unit = unit;
    field
}

/// Reads a field from an answer of the API.
pub(super) trait ValueIn {
    /// Returns the value in an object; `None` if this server version does not send it.
    fn value_in(&self, object: &Value) -> Option<String>;
}

impl ValueIn for Field {
    fn value_in(&self, object: &Value) -> Option<String> {
        let find = |path: &str| path.split('.').try_fold(object, |value, key| value.get(key));
        // Most keys are plain names, and a long list has many cells.
        let value = object.get(&self.key).or_else(|| self.key.split('|').find_map(find))?;
        Some(format_value(value, self.unit))
    }
}

/// Formats a value.
pub(super) fn format_value(value: &Value, unit: Unit) -> String {
    match (unit, value) {
        (Unit::Time, Value::Number(number)) => match number.as_f64() {
            // Fractions of a second and times before 1970 are irrelevant here.
            Some(seconds) if seconds >= 1.0 => clock::local_text(seconds as u64),
            _ => "never".to_owned(),
        },
        (Unit::Seconds, Value::Number(_)) => format!("{} seconds", scalar(value)),
        // The original `bctl` prints a bare 0.
        (Unit::Bytes, Value::Number(number)) if number.as_u64() != Some(0) => format!("{number} bytes"),
        (Unit::Share, Value::Number(number)) => {
            format!("{} %", scalar(&Value::from(number.as_f64().unwrap_or_default() * 100.0)))
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_are_formatted_by_kind() {
        for (value, unit, expected) in [
            (json!(1.0), Unit::Plain, "1"),
            (json!(0.25), Unit::Plain, "0.25"),
            (json!(10), Unit::Plain, "10"),
            (json!(1e3), Unit::Plain, "1000"),
            (json!(null), Unit::Time, "-"),
            (json!(0), Unit::Time, "never"),
            (json!(true), Unit::Plain, "yes"),
            (json!([0, 2]), Unit::Plain, "0, 2"),
            (json!([]), Unit::Plain, "-"),
            (json!(7), Unit::Seconds, "7 seconds"),
            (json!(7), Unit::Bytes, "7 bytes"),
            (json!(0.125), Unit::Share, "12.5 %"),
            (json!("a\u{1b}[31m\nb"), Unit::Plain, "a\\u{1b}[31m\\nb"),
        ] {
            assert_eq!(format_value(&value, unit), expected);
        }
        assert!(format_value(&json!(1_700_000_000), Unit::Time).starts_with("2023-11-1"));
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
