//! Formats tables with borders, and blocks of lines `Title: value`.

use comfy_table::{ColumnConstraint, ContentArrangement, Table, Width};
use comfy_table::{ContentLineStyle, LineStyle, TableStyle};
use serde_json::Value;

use super::format::Field;

const LINES: TableStyle = TableStyle::new()
    .top_border(LineStyle::new('┌', '─', '┬', '┐'))
    .header_lines(ContentLineStyle::new('│', '│', '│'))
    .header_separator(LineStyle::new('├', '─', '┼', '┤'))
    .content_lines(ContentLineStyle::new('│', '│', '│'))
    .bottom_border(LineStyle::new('└', '─', '┴', '┘'));

/// Blanks on both sides of a cell, together.
const PADDING: u16 = 2;

/// Formats objects as rows. Details are omitted.
pub(super) fn of_objects(objects: &[Value], fields: &[Field]) -> String {
    let is_present = |key: &str| objects.iter().any(|object| object.get(key).is_some());
    let is_shown = |field: &&Field| !field.is_detail && (!field.is_optional || is_present(&field.key));
    let fields: Vec<&Field> = fields.iter().filter(is_shown).collect();
    let rows = objects.iter().map(|object| {
        fields.iter().map(|field| field.value_in(object).unwrap_or_else(|| "-".to_owned())).collect()
    });
    let titles: Vec<&str> = fields.iter().map(|field| field.column_title).collect();
    let widths: Vec<u16> = fields.iter().map(|field| field.width).collect();
    of_rows(&titles, rows.collect(), &widths)
}

/// Formats one object as a table of names and values.
pub(super) fn of_object(object: &Value, fields: &[Field]) -> String {
    let rows = fields.iter().filter_map(|field| Some(vec![field.title.to_owned(), field.value_in(object)?]));
    of_rows(&["Name", "Value"], rows.collect(), &[])
}

/// Formats rows of text.
pub(super) fn of_rows(titles: &[&str], rows: Vec<Vec<String>>, min_widths: &[u16]) -> String {
    let mut table = Table::new();
    table.load_style(LINES).set_content_arrangement(ContentArrangement::Disabled).set_header(titles.to_vec());
    table.add_rows(rows);
    let widths =
        min_widths.iter().map(|width| ColumnConstraint::LowerBoundary(Width::Fixed(width + PADDING)));
    table.set_constraints(widths);
    format!("{table}\n")
}

/// Formats an object as indented lines `Title: value`, with a dash for an empty value.
pub(super) fn block(object: &Value, fields: &[Field], indent: usize) -> String {
    let lines = fields.iter().filter_map(|field| Some((field.title, field.value_in(object)?)));
    let shown = |value: String| if value.is_empty() { "-".to_owned() } else { value };
    lines.map(|(title, value)| format!("{:indent$}{title}: {}\n", "", shown(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::super::format::plain;
    use super::*;
    use serde_json::json;

    #[test]
    fn columns_fit_content_and_minimum_width() {
        let fields = [plain("ID", "id"), plain("Host", "host").column("Host", 6)];
        let objects =
            [json!({ "id": 0, "host": "a" }), json!({ "id": 1, "host": "a-longer-name" }), json!({})];
        let expected = "\
┌────┬───────────────┐
│ ID │ Host          │
├────┼───────────────┤
│ 0  │ a             │
│ 1  │ a-longer-name │
│ -  │ -             │
└────┴───────────────┘
";
        assert_eq!(of_objects(&objects, &fields), expected);
        let wide = of_objects(&objects[..1], &fields);
        assert!(wide.starts_with("┌────┬────────┐\n"), "{wide}");
        let none = of_objects(&[], &fields);
        assert_eq!(none.lines().count(), 4, "{none}");
    }

    #[test]
    fn blocks_omit_missing_fields() {
        let fields = [plain("A", "a"), plain("B", "b")];
        assert_eq!(block(&json!({ "a": 1 }), &fields, 2), "  A: 1\n");
        assert_eq!(block(&json!({ "a": "" }), &fields, 0), "A: -\n");
        let table = of_object(&json!({ "a": 1 }), &fields);
        assert!(table.contains("│ A    │ 1     │") && !table.contains("│ B"), "{table}");
    }
}
