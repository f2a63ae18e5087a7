//! Adds the columns to a COPY FROM STDIN that the client leaves to defaults with a different value on each
//! server. The values are then appended to the rows of the client.

use serde::{Deserialize, Serialize};

use super::classify::constant;
use super::insert_defaults::Columns;
use super::newer_syntax::with_statements;
use super::quote_ident;
use super::statement::is_false;
use super::tokens::marks;
use super::volatile_calls::find_volatile_calls;
use crate::pg_parse::{Node, nodes};

/// Format of the rows that a COPY reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowFormat {
    pub is_csv: bool,
    pub delimiter: u8,
    pub has_header: bool,
}

/// Value of an added column.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddedValue {
    /// The value of this expression, the same for all rows.
    Expression(String),
    /// A new UUID for each row.
    Uuid,
}

/// Columns added to a COPY.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyAdditions {
    /// The statement with these columns.
    pub text: String,
    pub format: RowFormat,
    /// Name and value of each column.
    pub columns: Vec<(String, AddedValue)>,
}

impl CopyAdditions {
    /// Returns an expression of type text for each value that one server evaluates.
    pub fn expressions(&self) -> Vec<String> {
        let each = self.columns.iter().filter_map(|(_, value)| match value {
            AddedValue::Expression(expression) => Some(format!("({expression})::pg_catalog.text")),
            AddedValue::Uuid => None,
        });
        each.collect()
    }
}

impl Columns {
    /// Returns the columns that a COPY FROM STDIN needs; `None` if it needs none, or cannot be extended.
    pub fn copy_additions(&self, text: &str) -> Option<CopyAdditions> {
        let (named, format) = with_statements(text, |statements| match statements {
            [Node::CopyStmt(copy)] => {
                let names = copy.attlist().iter().filter_map(Node::as_str).map(str::to_owned);
                Some((names.collect::<Vec<_>>(), row_format(copy)?))
            }
            _ => None,
        })
        .ok()??;
        let missing = self.volatile_defaults().filter(|(name, _)| !named.iter().any(|known| known == name));
        let columns = missing.map(|(name, default)| Some((name.to_owned(), added_value(default)?)));
        let columns = columns.collect::<Option<Vec<_>>>().filter(|columns| !columns.is_empty())?;
        let close = marks(text)?.iter().find(|mark| mark.is_close()).map(|mark| mark.start)?;
        let names: String = columns.iter().map(|(name, _)| format!(", {}", quote_ident(name))).collect();
        let text = [text.get(..close)?, &names, text.get(close..)?].concat();
        Some(CopyAdditions { text, format, columns })
    }
}

/// Returns how a column with this default gets its values; `None` if each row needs another one.
fn added_value(default: &str) -> Option<AddedValue> {
    let calls = find_volatile_calls(&format!("INSERT INTO t SELECT {default}")).ok()?;
    let is_plain_call = default.split_once('(').is_some_and(|(_, rest)| rest == ")");
    if calls.has_uuids_per_row() {
        is_plain_call.then_some(AddedValue::Uuid)
    } else {
        (!calls.uses_random()).then(|| AddedValue::Expression(default.to_owned()))
    }
}

fn row_format(copy: &nodes::CopyStmt) -> Option<RowFormat> {
    let mut format = RowFormat { is_csv: false, delimiter: 0, has_header: false };
    for option in copy.options().iter() {
        let value = constant(option.arg());
        match option.defname()? {
            "format" if value.as_deref() == Some("csv") => format.is_csv = true,
            "format" if value.as_deref() == Some("text") => {}
            "delimiter" => format.delimiter = *value?.as_bytes().first()?,
            "header" => format.has_header = value.is_none_or(|value| !is_false(&value)),
            "null" | "freeze" | "force_not_null" | "force_null" | "encoding" | "on_error"
            | "log_verbosity" => {}
            _ => return None,
        }
    }
    if format.delimiter == 0 {
        format.delimiter = if format.is_csv { b',' } else { b'\t' };
    }
    Some(format)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_columns_are_added_to_a_copy() {
        let columns =
            Columns::parse("a\u{2}\u{1}At\u{2}now()\u{1}u\u{2}gen_random_uuid()\u{1}b\u{2}nextval('s')");
        let copy = columns.copy_additions("COPY t (a) FROM STDIN").unwrap();
        assert_eq!(copy.text, "COPY t (a, \"At\", \"u\") FROM STDIN");
        assert_eq!(
            copy.columns,
            [
                ("At".to_owned(), AddedValue::Expression("now()".to_owned())),
                ("u".to_owned(), AddedValue::Uuid)
            ]
        );
        assert_eq!(copy.format, RowFormat { is_csv: false, delimiter: b'\t', has_header: false });
        let csv =
            columns.copy_additions("COPY t (a, u) FROM STDIN (FORMAT csv, HEADER, DELIMITER ';')").unwrap();
        assert_eq!(csv.format, RowFormat { is_csv: true, delimiter: b';', has_header: true });
        for text in
            ["COPY t FROM STDIN", "COPY t (a) FROM STDIN (FORMAT binary)", "COPY t (u, \"At\") FROM STDIN"]
        {
            assert_eq!(columns.copy_additions(text), None, "{text}");
        }
        let random = Columns::parse("a\u{2}\u{1}r\u{2}(random() * 10)");
        assert_eq!(random.copy_additions("COPY t (a) FROM STDIN"), None);
    }
}
