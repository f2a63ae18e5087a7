//! Columns and values of reports in the format of pgbouncer.

use state::shm::FixedStr;

/// Type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnType {
    Text,
    Int4,
    Int8,
    Numeric,
}

/// A column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Column {
    pub name: &'static str,
    pub kind: ColumnType,
}

/// Values in text format; `None`: NULL.
pub type Row = Vec<Option<String>>;

pub(super) const fn text(name: &'static str) -> Column {
    Column { name, kind: ColumnType::Text }
}

pub(super) const fn int(name: &'static str) -> Column {
    Column { name, kind: ColumnType::Int4 }
}

pub(super) const fn int8(name: &'static str) -> Column {
    Column { name, kind: ColumnType::Int8 }
}

pub(super) const fn numeric(name: &'static str) -> Column {
    Column { name, kind: ColumnType::Numeric }
}

/// Converts to a value of a row. Numbers that exceed the type int4 become its maximum.
pub(super) trait IntoValue {
    fn into_value(self) -> Option<String>;
}

impl IntoValue for String {
    fn into_value(self) -> Option<String> {
        Some(self)
    }
}

impl IntoValue for &str {
    fn into_value(self) -> Option<String> {
        Some(self.to_owned())
    }
}

impl IntoValue for FixedStr<64> {
    fn into_value(self) -> Option<String> {
        Some(self.to_string())
    }
}

impl IntoValue for u64 {
    fn into_value(self) -> Option<String> {
        Some(self.min(i32::MAX.unsigned_abs().into()).to_string())
    }
}

impl IntoValue for bool {
    fn into_value(self) -> Option<String> {
        Some(u8::from(self).to_string())
    }
}

impl<T: IntoValue> IntoValue for Option<T> {
    fn into_value(self) -> Option<String> {
        self.and_then(T::into_value)
    }
}

/// Placeholder for NULL.
pub(super) const NULL: Option<&str> = None;

/// Creates a row from values of different types.
macro_rules! row {
    ($($value:expr),* $(,)?) => { vec![$($crate::pgbouncer::table::IntoValue::into_value($value)),*] };
}
pub(super) use row;
