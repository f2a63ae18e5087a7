//! `bctl statements top`: the statements with the highest load.

use std::collections::HashMap;
use std::io::{self, IsTerminal};

use serde_json::{Value, json};

use super::super::api::Api;
use super::super::args::TopStatements;
use super::super::failure::Failure;
use super::super::output::{Output, print};
use super::super::report::objects;
use super::super::settings::Format;
use super::super::table;
use admin::StatementReport;
use base::report::Report;

/// Counters, in the order of `StatementOrder`.
const COUNTERS: [&str; 5] = ["total_ms", "calls", "wait_ms", "errors", "rows"];
/// Bytes of a text in the table.
const TEXT_WIDTH: usize = 60;

/// Prints the totals. At a terminal, shows their growth since the first screen until the user quits.
pub(in crate::bctl) fn run(api: &mut Api<'_>, out: Output, options: &TopStatements) -> Result<(), Failure> {
    let fetch = |api: &mut Api<'_>| api.get("/statements").map(|answer| objects(&answer.value, "statements"));
    if out.format == Format::Json {
        print(&format!("{:#}\n", json!({ "statements": select(fetch(api)?, options) })));
    } else if options.once || !io::stdin().is_terminal() || !io::stdout().is_terminal() {
        print(&render(fetch(api)?, options));
    } else {
        let mut first = None;
        super::refresh(api, out, |api| {
            let rows = fetch(api)?;
            let (since, rows) = match &first {
                Some(first) => ("this view was opened", growth(rows, first)),
                None => {
                    first = Some(rows.iter().map(|row| (key(row), row.clone())).collect());
                    ("the start of pgbalancer", rows)
                }
            };
            Ok(format!("Totals since {since}; q quits\n{}", render(rows, options)))
        })?;
    }
    Ok(())
}

fn key(row: &Value) -> String {
    json!([row.get("fingerprint"), row.get("database"), row.get("user")]).to_string()
}

fn number(row: &Value, name: &str) -> f64 {
    row.get(name).and_then(Value::as_f64).unwrap_or_default()
}

/// Subtracts earlier counters, unless the row has begun anew.
fn growth(mut rows: Vec<Value>, earlier: &HashMap<String, Value>) -> Vec<Value> {
    for row in &mut rows {
        let before = earlier.get(&key(row)).filter(|before| number(before, "calls") <= number(row, "calls"));
        for name in COUNTERS {
            if let (Some(before), Some(value)) = (before, row.get_mut(name)) {
                let change = value.as_f64().unwrap_or_default() - number(before, name);
                *value = json!(change.max(0.0));
            }
        }
    }
    rows
}

fn select(mut rows: Vec<Value>, options: &TopStatements) -> Vec<Value> {
    let name = COUNTERS[options.sort as usize];
    rows.sort_by(|a, b| number(b, name).total_cmp(&number(a, name)));
    rows.truncate(options.limit);
    rows
}

fn render(rows: Vec<Value>, options: &TopStatements) -> String {
    let mut rows = select(rows, options);
    for text in rows.iter_mut().filter_map(|row| row.get_mut("text")) {
        *text = json!(sql::shorten(text.as_str().unwrap_or_default(), TEXT_WIDTH));
    }
    let sorted_by = COUNTERS[options.sort as usize];
    let fields: Vec<_> = StatementReport::bctl_fields()
        .into_iter()
        .map(|field| if field.key == sorted_by { field.major() } else { field })
        .collect();
    table::of_objects(&rows, &fields)
}

#[cfg(test)]
mod tests {
    use super::super::super::args::StatementOrder;
    use super::*;

    #[test]
    fn live_view_ranks_by_growth() {
        let row = |name: &str, calls: f64| json!({ "fingerprint": name, "calls": calls });
        let earlier = [row("old", 900.0), row("reset", 50.0)].map(|row| (key(&row), row)).into();
        let rows = growth(vec![row("old", 901.0), row("reset", 3.0), row("new", 7.0)], &earlier);
        let options = TopStatements { sort: StatementOrder::Calls, limit: 2, once: false };
        assert_eq!(select(rows, &options), [row("new", 7.0), row("reset", 3.0)]);
    }
}
