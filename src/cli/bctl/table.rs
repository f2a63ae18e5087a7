//! Formats tables with borders, and blocks of lines `Title: value`.
//!
//! A table that is wider than the terminal wraps its long cells. If that is not enough, it loses columns: the empty ones, and then
//! the others by their [`Importance`], from right to left. The first column stays. A pipe or a file gets the whole table.

use std::cmp::Reverse;
use std::io;
use std::os::fd::AsFd;

use comfy_table::{ColumnConstraint, ContentArrangement, Table, Width};
use comfy_table::{ContentLineStyle, LineStyle, TableStyle};
use serde_json::Value;
use unicode_width::UnicodeWidthStr;

use super::format::{Field, ValueIn, plain};
use base::report::Importance;
use base::sys::terminal;

const LINES: TableStyle = TableStyle::new()
    .top_border(LineStyle::new('┌', '─', '┬', '┐'))
    .header_lines(ContentLineStyle::new('│', '│', '│'))
    .header_separator(LineStyle::new('├', '─', '┼', '┤'))
    .content_lines(ContentLineStyle::new('│', '│', '│'))
    .bottom_border(LineStyle::new('└', '─', '┴', '┘'));

/// Blanks on both sides of a cell, together.
const PADDING: u16 = 2;

/// Width down to which cells are wrapped before a column is left out. Times and fingerprints stay whole.
const READABLE_WIDTH: u16 = 24;

/// The same before a major column is left out.
const NARROW_WIDTH: u16 = 10;

/// Most lines of a wrapped row in a list. A longer text ends with dots.
const MAX_LINES: usize = 5;

/// Formats objects as rows. Details are omitted.
pub(super) fn of_objects(objects: &[Value], fields: &[Field]) -> String {
    let is_present = |key: &str| objects.iter().any(|object| object.get(key).is_some());
    let is_shown = |field: &&Field| !field.is_detail && (!field.is_optional || is_present(&field.key));
    let fields: Vec<Field> = fields.iter().filter(is_shown).cloned().collect();
    let rows = objects.iter().map(|object| {
        fields.iter().map(|field| field.value_in(object).unwrap_or_else(|| "-".to_owned())).collect()
    });
    let rows: Vec<Vec<String>> = rows.collect();
    let room = terminal_width();
    if let Some(text) = draw_unwrapped(&fields, &rows, room) {
        return text;
    }
    let mut table = new_table(&fields, rows);
    for row in table.row_iter_mut() {
        row.max_height(MAX_LINES);
    }
    render(table, &fields, room)
}

/// Returns what [`render`] returns for cells of one line; `None` if the table is wider than the terminal.
///
/// comfy-table copies each cell several times, which takes half a second for 15,000 sessions.
fn draw_unwrapped(fields: &[Field], rows: &[Vec<String>], room: Option<usize>) -> Option<String> {
    let titles: Vec<String> = fields.iter().map(|field| field.column_title.to_owned()).collect();
    // Cells have no control characters, so each ASCII character takes one column.
    let width_of = |cell: &str| if cell.is_ascii() { cell.len() } else { cell.width() };
    let mut widths: Vec<usize> = fields.iter().map(|field| usize::from(field.width).max(1)).collect();
    for row in rows.iter().chain([&titles]) {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = width_of(cell).max(*width);
        }
    }
    let whole = total_width(widths.iter().map(|width| u16::try_from(*width).unwrap_or(u16::MAX)));
    if room.is_some_and(|room| room < whole) {
        return None;
    }
    let dashes: Vec<String> = widths.iter().map(|width| "─".repeat(width + usize::from(PADDING))).collect();
    let blanks = " ".repeat(whole.max(widths.iter().sum()));
    let put_row = |row: &[String], text: &mut String| {
        for (width, cell) in widths.iter().zip(row) {
            text.extend(["│ ", cell, blanks.get(..=width - width_of(cell)).unwrap_or_default()]);
        }
        text.push_str("│\n");
    };
    let mut text = format!("┌{}┐\n", dashes.join("┬"));
    put_row(&titles, &mut text);
    text += &format!("├{}┤\n", dashes.join("┼"));
    rows.iter().for_each(|row| put_row(row, &mut text));
    Some(text + &format!("└{}┘\n", dashes.join("┴")))
}

/// Formats one object as a table of names and values.
pub(super) fn of_object(object: &Value, fields: &[Field]) -> String {
    let rows = lines_of(object, fields).map(|(title, value)| vec![title.to_owned(), value]);
    of_rows(&["Name", "Value"], rows.collect())
}

/// Returns the titles and values of an object, without the optional fields that are empty.
fn lines_of(object: &Value, fields: &[Field]) -> impl Iterator<Item = (&'static str, String)> {
    fields.iter().filter_map(move |field| {
        let value = field.value_in(object)?;
        if field.is_optional && matches!(value.as_str(), "" | "-") {
            None
        } else {
            Some((field.title, value))
        }
    })
}

/// Formats rows of text.
pub(super) fn of_rows(titles: &[&'static str], rows: Vec<Vec<String>>) -> String {
    let fields: Vec<Field> = titles.iter().map(|&title| plain(title, "").major()).collect();
    render(new_table(&fields, rows), &fields, terminal_width())
}

fn terminal_width() -> Option<usize> {
    terminal::size(io::stdout().as_fd()).map(|(_, columns)| columns)
}

fn new_table(fields: &[Field], rows: Vec<Vec<String>>) -> Table {
    let titles: Vec<&str> = fields.iter().map(|field| field.column_title).collect();
    let mut table = Table::new();
    table.load_style(LINES).set_content_arrangement(ContentArrangement::Disabled).set_header(titles);
    table.add_rows(rows);
    table
}

/// `room`: the width of the terminal, if there is one.
fn render(mut table: Table, fields: &[Field], room: Option<usize>) -> String {
    let whole = total_width(
        table.column_max_content_widths().into_iter().zip(fields).map(|(width, it)| width.max(it.width)),
    );
    let fixed = |width: u16| Width::Fixed(width.saturating_add(PADDING));
    let Some(room) = room.filter(|room| *room < whole) else {
        table.set_constraints(fields.iter().map(|it| ColumnConstraint::LowerBoundary(fixed(it.width))));
        return format!("{table}\n");
    };
    let widths = fit(&table, fields, room);
    table.set_constraints(
        widths
            .iter()
            .map(|width| width.map(fixed).map_or(ColumnConstraint::Hidden, ColumnConstraint::Absolute)),
    );
    let hidden = fields.iter().zip(&widths).filter(|(_, width)| width.is_none());
    let titles: Vec<&str> = hidden.map(|(field, _)| field.column_title).collect();
    if titles.is_empty() {
        return format!("{table}\n");
    }
    let note = format!("Left out: {}. A pipe gets all columns.", titles.join(", "));
    format!("{table}\n{}\n", wrap(&note, room))
}

/// Returns the width of each column; `None` for one that is left out.
fn fit(table: &Table, fields: &[Field], room: usize) -> Vec<Option<u16>> {
    let mut widths: Vec<Option<u16>> = table.column_max_content_widths().into_iter().map(Some).collect();
    let fits = |widths: &[Option<u16>], limit: u16| {
        total_width(limited(widths, limit).into_iter().flatten()) <= room
    };
    // `None` for an empty column.
    let importance = |column: usize| {
        let has_value = table
            .column_cells_iter(column)
            .flatten()
            .any(|cell| !matches!(cell.content().as_str(), "" | "-"));
        has_value.then_some(fields[column].importance)
    };
    let mut order: Vec<_> = (1..fields.len()).map(|column| (importance(column), Reverse(column))).collect();
    order.sort_unstable();
    for (importance, Reverse(column)) in order {
        let limit = if importance == Some(Importance::Major) { NARROW_WIDTH } else { READABLE_WIDTH };
        if fits(&widths, limit) {
            break;
        }
        widths[column] = None;
    }
    let longest = u16::try_from(room).unwrap_or(u16::MAX);
    let limit = (NARROW_WIDTH..longest).rfind(|limit| fits(&widths, *limit));
    limited(&widths, limit.unwrap_or(NARROW_WIDTH))
}

/// Limits each width. The first column stays readable, since other commands need its ID.
fn limited(widths: &[Option<u16>], limit: u16) -> Vec<Option<u16>> {
    let limit_of = |column: usize| if column == 0 { limit.max(READABLE_WIDTH) } else { limit };
    widths.iter().enumerate().map(|(column, width)| width.map(|it| it.min(limit_of(column)))).collect()
}

/// Returns the width of a table with its borders.
fn total_width(columns: impl Iterator<Item = u16>) -> usize {
    1 + columns.map(|width| usize::from(width) + usize::from(PADDING) + 1).sum::<usize>()
}

/// Breaks an ASCII text between its words.
fn wrap(text: &str, room: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < room => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

/// Formats an object as indented lines `Title: value`, with a dash for an empty value.
pub(super) fn block(object: &Value, fields: &[Field], indent: usize) -> String {
    let lines = lines_of(object, fields);
    let shown = |value: String| if value.is_empty() { "-".to_owned() } else { value };
    lines.map(|(title, value)| format!("{:indent$}{title}: {}\n", "", shown(value))).collect()
}

#[cfg(test)]
mod tests {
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
    fn unwrapped_table_equals_that_of_the_library() {
        let fields = [plain("ID", ""), plain("Host", "").column("Host", 6), plain("", "")];
        let rows = [["1", "日本語のホスト", ""], ["e\u{301}", " a b ", ""], ["👩‍💻 x", "", ""]];
        let rows: Vec<Vec<String>> = rows.iter().map(|row| row.map(str::to_owned).into()).collect();
        for rows in [&rows[..], &rows[1..], &[]] {
            let expected = render(new_table(&fields, rows.to_vec()), &fields, None);
            let width = expected.lines().next().unwrap().chars().count();
            assert_eq!(draw_unwrapped(&fields, rows, Some(width)), Some(expected));
            assert_eq!(draw_unwrapped(&fields, rows, Some(width - 1)), None);
        }
    }

    #[test]
    fn empty_and_minor_columns_go_first_and_causes_last() {
        let fields = [
            plain("ID", ""),
            plain("Wait", "").major(),
            plain("PID", "").minor(),
            plain("Calls", ""),
            plain("Cause", "").major(),
        ];
        let row = ["1", "-", "123", "12345", &"x".repeat(40)].map(str::to_owned);
        let table = new_table(&fields, vec![row.to_vec()]);
        assert_eq!(fit(&table, &fields, 60), [Some(2), Some(4), Some(3), Some(5), Some(30)]);
        assert_eq!(fit(&table, &fields, 47), [Some(2), None, Some(3), Some(5), Some(24)]);
        assert_eq!(fit(&table, &fields, 46), [Some(2), None, None, Some(5), Some(29)]);
        assert_eq!(fit(&table, &fields, 30), [Some(2), None, None, None, Some(21)]);
        let text = render(table, &fields, Some(30));
        assert!(text.contains("Left out: Wait, PID, Calls."), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 30), "{text}");
    }

    #[test]
    fn blocks_omit_missing_fields() {
        let fields = [plain("A", "a"), plain("B", "b")];
        assert_eq!(block(&json!({ "a": 1 }), &fields, 2), "  A: 1\n");
        assert_eq!(block(&json!({ "a": "" }), &fields, 0), "A: -\n");
        let optional = [plain("A", "a").optional(), plain("B", "b").optional()];
        assert_eq!(block(&json!({ "a": null, "b": 0 }), &optional, 0), "B: 0\n");
        let table = of_object(&json!({ "a": 1 }), &fields);
        assert!(table.contains("│ A    │ 1     │") && !table.contains("│ B"), "{table}");
    }
}
