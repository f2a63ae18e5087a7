//! Declares a report once for all interfaces. This module depends on no report and no interface.
//!
//! A report is a struct inside of `report!`. Each field may name its place, title and unit in the tables:
//!
//! ```text
//! report! {
//!     /// Statements of one user.
//!     pub struct UserTraffic {
//!         /// User name.
//!         user: String => bctl(1, "User").show(1, "username"),
//!         /// Total duration in seconds.
//!         duration: f64 => bctl(2, "Time").show(2, "duration_seconds").seconds().decimals(6),
//!         /// Failed statements.
//!         errors: u64,
//!     }
//! }
//! ```
//!
//! | Output | Derived from |
//! |---|---|
//! | body of the REST API | all fields, by serde |
//! | OpenAPI document, `doc/ref/rest.md`, `web/src/responses.ts` | their types and doc comments, by schemars |
//! | `SHOW POOL_…` | the fields with [`Field::show`] |
//! | tables and blocks of `bctl` | the fields with [`Field::bctl`] |
//!
//! To add a field, declare it, fill it where the compiler asks for it, and rewrite the generated files with
//! `UPDATE_REST_PAGE=1 cargo test --lib rest`. Scripts depend on names and places, so never rename or remove a field,
//! and give a new column of `SHOW` the next free place.
//!
//! The formats that pgpool-II and pgbouncer define never gain a field. Adapters in `admin` and `daemon` write them.

use serde_json::Value;

use crate::sys::clock;

/// Declares a struct with public fields that implements `Report`, `Serialize` and `JsonSchema`.
///
/// The calls after `=>` are methods of `Field`. Tables find a value by the name of its field, so serde must not rename it.
#[macro_export]
macro_rules! report {
    ($($(#[$meta:meta])* $visibility:vis struct $name:ident {
        $($(#[$field_meta:meta])* $field:ident: $kind:ty $(=> $($method:ident($($argument:expr),*)).+)?,)*
    })*) => {$(
        #[derive(serde::Serialize, schemars::JsonSchema)]
        $(#[$meta])*
        $visibility struct $name {
            $($(#[$field_meta])* pub $field: $kind,)*
        }

        impl $crate::report::Report for $name {
            fn columns() -> Vec<$crate::report::Column<Self>> {
                vec![$($($crate::report::Column {
                    field: $crate::report::Field::new(stringify!($field))$(.$method($($argument),*))+,
                    read: |row: &Self| serde_json::to_value(&row.$field).unwrap_or_default(),
                },)?)*]
            }
        }
    )*};
}
pub use report;

/// A struct that `report!` has declared.
pub trait Report: Sized {
    /// Returns the fields that appear in any table.
    fn columns() -> Vec<Column<Self>>;

    /// Returns the fields that `bctl` prints, in their order. It reads their values from JSON, because the server may have
    /// another version.
    fn bctl_fields() -> Vec<Field> {
        let mut fields: Vec<Field> = Self::columns().into_iter().map(|column| column.field).collect();
        fields.retain(|field| field.bctl_place.is_some());
        fields.sort_by_key(|field| field.bctl_place);
        fields.into_iter().flat_map(|it| if it.nested.is_empty() { vec![it] } else { it.nested }).collect()
    }
}

/// A field of the report `R`, with the function that reads its value.
pub struct Column<R> {
    pub field: Field,
    pub read: fn(&R) -> Value,
}

/// Returns the column names and the rows of a `SHOW` statement.
pub fn show_table<R: Report>(rows: impl IntoIterator<Item = R>) -> (Vec<String>, Vec<Vec<String>>) {
    let mut columns = Vec::new();
    for column in R::columns() {
        if let Some((place, name)) = column.field.show {
            columns.push((place, name, column));
        }
    }
    columns.sort_by_key(|(place, ..)| *place);
    let names = columns.iter().map(|(_, name, _)| (*name).to_owned()).collect();
    let texts =
        |row: R| columns.iter().map(|(.., column)| column.field.show_text((column.read)(&row))).collect();
    (names, rows.into_iter().map(texts).collect())
}

/// Meaning of a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Unit {
    /// Shown unchanged.
    #[default]
    Plain,
    /// Unix seconds; 0 means never.
    Time,
    /// Duration in seconds.
    Seconds,
    /// Size in bytes.
    Bytes,
    /// Part of a whole, from 0 to 1.
    Share,
}

/// Which columns `bctl` leaves out first on a narrow terminal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Importance {
    Minor,
    #[default]
    Normal,
    Major,
}

/// How tables present a field.
#[derive(Clone, Debug, Default)]
pub struct Field {
    /// Key in the JSON object; `a.b` in a nested object, and `a|b` for `b` if `a` is missing.
    pub key: String,
    /// Title of its line in a block of `bctl`.
    pub title: &'static str,
    /// Title of its column in a table of `bctl`.
    pub column_title: &'static str,
    pub unit: Unit,
    /// Minimum width of that column.
    pub width: u16,
    /// See [`Field::detail`].
    pub is_detail: bool,
    /// See [`Field::optional`].
    pub is_optional: bool,
    pub importance: Importance,
    bctl_place: Option<u8>,
    nested: Vec<Field>,
    show: Option<(u8, &'static str)>,
    decimals: Option<usize>,
    show_with: Option<fn(&Value) -> String>,
}

impl Field {
    /// Returns a field that no table shows.
    pub fn new(key: &str) -> Field {
        Field { key: key.to_owned(), ..Field::default() }
    }

    /// Shows the field in `bctl`. Places count from 1.
    pub fn bctl(self, place: u8, title: &'static str) -> Field {
        Field { bctl_place: Some(place), title, column_title: title, ..self }
    }

    /// Shows the fields of a nested report at this place in `bctl`.
    pub fn bctl_nested(self, place: u8, fields: Vec<Field>) -> Field {
        let nested = fields.into_iter().map(|it| Field { key: format!("{}.{}", self.key, it.key), ..it });
        Field { bctl_place: Some(place), nested: nested.collect(), ..self }
    }

    /// Makes the field a column of the `SHOW` statement. Places count from 1.
    pub fn show(self, place: u8, name: &'static str) -> Field {
        Field { show: Some((place, name)), ..self }
    }

    /// Declares the value as a time in Unix seconds.
    pub fn time(self) -> Field {
        Field { unit: Unit::Time, ..self }
    }

    /// Declares the value as a duration in seconds.
    pub fn seconds(self) -> Field {
        Field { unit: Unit::Seconds, ..self }
    }

    /// Declares the value as a size in bytes.
    pub fn bytes(self) -> Field {
        Field { unit: Unit::Bytes, ..self }
    }

    /// Declares the value as a part of 1.
    pub fn share(self) -> Field {
        Field { unit: Unit::Share, ..self }
    }

    /// Lets a narrow terminal lose the column first.
    pub fn minor(self) -> Field {
        Field { importance: Importance::Minor, ..self }
    }

    /// Lets a narrow terminal lose the column last: it has the state, its cause, or the subject of the row.
    pub fn major(self) -> Field {
        Field { importance: Importance::Major, ..self }
    }

    /// Sets the number of decimals in `SHOW`.
    pub fn decimals(self, count: usize) -> Field {
        Field { decimals: Some(count), ..self }
    }

    /// Formats a list or an object for `SHOW`.
    pub fn show_with(self, format: fn(&Value) -> String) -> Field {
        Field { show_with: Some(format), ..self }
    }

    /// Sets the title and the minimum width of the column in a table of `bctl`.
    pub fn column(self, column_title: &'static str, width: u16) -> Field {
        Field { column_title, width, ..self }
    }

    /// Omits the field where `bctl` prints one row for each object, so that the table stays narrow.
    pub fn detail(self) -> Field {
        Field { is_detail: true, ..self }
    }

    /// Omits the column in `bctl` if no row has the field, and the line of a single object if its value is empty.
    pub fn optional(self) -> Field {
        Field { is_optional: true, ..self }
    }

    /// Lets `bctl` read another key: a part of the value, or a fallback for the original pgbalancer. See [`Field::key`].
    pub fn read_as(self, key: &str) -> Field {
        Field { key: key.to_owned(), ..self }
    }

    fn show_text(&self, value: Value) -> String {
        match (value, self.show_with, self.decimals) {
            (Value::Null, ..) => String::new(),
            (value, Some(format), _) => format(&value),
            (Value::String(text), ..) => text,
            (value, _, Some(decimals)) => format!("{:.decimals$}", value.as_f64().unwrap_or(f64::NAN)),
            (value, ..) if self.unit == Unit::Time => time_text(value.as_u64().unwrap_or_default()),
            (value, ..) => value.to_string(),
        }
    }
}

/// Formats a time as local time; empty for 0 (never).
pub fn time_text(unix_seconds: u64) -> String {
    timestamp(unix_seconds).map(clock::local_text).unwrap_or_default()
}

/// Converts a time of shared memory, where 0 means never.
pub fn timestamp(unix_seconds: u64) -> Option<u64> {
    (unix_seconds != 0).then_some(unix_seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    report! {
        struct Inner {
            count: u64 => bctl(1, "Count"),
        }

        struct Outer {
            hidden: bool,
            share: f64 => bctl(2, "Share").show(3, "ratio").decimals(2),
            inner: Inner => bctl_nested(1, Inner::bctl_fields()),
            at: Option<u64> => show(1, "since").time(),
            name: &'static str => show(2, "name"),
        }
    }

    #[test]
    fn tables_follow_the_declaration() {
        let row = |at| Outer { hidden: true, share: 0.5, inner: Inner { count: 1 }, at, name: "a\"" };
        let (names, rows) = show_table([row(None), row(Some(9))]);
        assert_eq!(names, ["since", "name", "ratio"]);
        assert_eq!(rows, [["", "a\"", "0.50"], [&clock::local_text(9), "a\"", "0.50"]]);
        let keys: Vec<_> = Outer::bctl_fields().into_iter().map(|field| field.key).collect();
        assert_eq!(keys, ["inner.count", "share"]);
    }
}
