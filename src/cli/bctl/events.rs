//! Recorded events, and the stream of new ones.

use std::io::{self, BufRead, BufReader, Read, Write};

use serde_json::Value;

use super::api::Api;
use super::failure::Failure;
use super::format::{Unit, ValueIn, field, format_value};
use super::lists::EVENTS;
use super::output::Output;
use super::report::{format_list, objects};
use super::settings::Format;
use super::since::Since;
use admin::incident::duration_text;

/// Maximum length of a line in the stream.
const MAX_LINE_LEN: u64 = 1 << 20;

/// Prints recorded events.
pub(super) fn list(
    api: &mut Api<'_>,
    out: Output,
    since: Option<Since>,
    readings: bool,
    shows_steps: bool,
) -> Result<(), Failure> {
    let since = since.map(|since| format!("&{}", since.parameter())).unwrap_or_default();
    let readings = if readings { "&readings=1" } else { "" };
    let answer = api.get(&format!("{}{since}{readings}", EVENTS.path))?;
    out.print_report(&answer, |format| {
        let events = objects(&answer.value, EVENTS.key);
        let mut events = if shows_steps { events } else { join_failovers(&events) };
        events.iter_mut().for_each(flatten_incident);
        events.sort_by_key(|event| (event["at"].as_f64().unwrap_or(0.0) * 1000.0) as u64);
        match format {
            Format::Table => format_list(&events, &EVENTS, format),
            _ => events.iter().map(|event| format_event(event) + "\n").collect(),
        }
    });
    Ok(())
}

/// Replaces the steps of each completed failover by one event. Refusals and lasting faults of other nodes stay visible.
fn join_failovers(events: &[Value]) -> Vec<Value> {
    let shown = |event: &Value| {
        let steps =
            || events.iter().filter(|it| it["failover"].is_u64() && it["failover"] == event["failover"]);
        let [start, end] =
            ["failover_start", "failover_end"].map(|kind| steps().find(|it| it["kind"] == kind));
        let Some((start, end)) = start.zip(end).filter(|(start, end)| start["old"] != end["new"]) else {
            return Some(event.clone());
        };
        if event == end {
            let seconds = end["at"].as_f64().unwrap_or(0.0) - start["at"].as_f64().unwrap_or(0.0);
            let mut joined = end.clone();
            joined["kind"] = "failover".into();
            joined["reason"] =
                format!("took {seconds:.1} s; {}", start["reason"].as_str().unwrap_or("")).into();
            return Some(joined);
        }
        let is_last =
            steps().rfind(|it| it["kind"] == event["kind"] && it["node"] == event["node"]) == Some(event);
        let is_fault = matches!(event["new"].as_str(), Some("down" | "quarantine" | "not following"));
        (event["kind"] == "failover_refused" || (is_last && is_fault && event["node"] != start["node"]))
            .then(|| event.clone())
    };
    events.iter().filter_map(shown).collect()
}

/// Prints new events, one per line (JSON: one object per line), until the server ends the stream.
pub(super) fn follow(
    api: &mut Api<'_>,
    out: Output,
    since: Option<Since>,
    readings: bool,
) -> Result<(), Failure> {
    let since = since.map(Since::parameter);
    let words: Vec<String> = since.into_iter().chain(readings.then(|| "readings=1".to_owned())).collect();
    let query = if words.is_empty() { String::new() } else { format!("?{}", words.join("&")) };
    let stream = api.stream(&format!("/events{query}"))?;
    let mut reader = BufReader::new(stream.into_body().into_with_config().limit(u64::MAX).reader());
    let mut parser = Parser::default();
    let mut last = None;
    let server = &api.settings.server;
    loop {
        let mut bytes = Vec::new();
        let read = reader.by_ref().take(MAX_LINE_LEN).read_until(b'\n', &mut bytes);
        match read {
            Ok(0) => break,
            Ok(_) if bytes.last() != Some(&b'\n') && bytes.len() as u64 == MAX_LINE_LEN => {
                return Err(Failure::Local(format!(
                    "{server} sent an event of more than {MAX_LINE_LEN} bytes"
                )));
            }
            Ok(_) => {}
            Err(error) => {
                return Err(Failure::Connection(format!("lost the connection to {server}: {error}")));
            }
        }
        let Some(data) = parser.push_line(&String::from_utf8_lossy(&bytes)) else { continue };
        let Ok(mut event) = serde_json::from_str::<Value>(&data) else { continue };
        last = event.get("id").and_then(Value::as_u64).or(last);
        let text = match out.format {
            Format::Json => event.to_string(),
            _ => {
                flatten_incident(&mut event);
                format_event(&event)
            }
        };
        let mut stdout = io::stdout().lock();
        if stdout.write_all((text + "\n").as_bytes()).and_then(|()| stdout.flush()).is_err() {
            return Ok(());
        }
    }
    let go_on = last.map(|id| format!("; continue with --since {id}")).unwrap_or_default();
    Err(Failure::Connection(format!("{server} ended the stream{go_on}")))
}

/// Puts start, summary and duration of an incident into the fields that all events have.
fn flatten_incident(event: &mut Value) {
    if let Some(incident) = event.get("incident").cloned() {
        let note = if event["new"] == "interrupted" { " or longer" } else { "" };
        event["new"] = (summarize(&incident) + note).into();
        event["at"] = incident["started_at"].clone();
        // The summary names the node.
        event["node"] = Value::Null;
    }
}

fn summarize(incident: &Value) -> String {
    let summary = format_value(&incident["summary"], Unit::Plain);
    match incident["ended_at"].as_f64().zip(incident["started_at"].as_f64()) {
        Some((end, start)) => {
            format!("{summary}, lasted {}", duration_text(((end - start).max(1.0) * 1000.0) as u64))
        }
        None => format!("{summary}, ongoing"),
    }
}

/// Formats the open and the recent incidents of a report, if it has any.
pub(super) fn format_incidents(report: &Value) -> String {
    let mut text = String::new();
    for (key, heading) in [("incidents", "Problems"), ("recent_incidents", "Incidents of the Last Hour")] {
        let incidents = objects(report, key);
        if !incidents.is_empty() {
            text += &format!("{heading}:\n");
        }
        for incident in &incidents {
            let start = format_value(&incident["started_at"], Unit::Time);
            let cause = format_value(&incident["cause"], Unit::Plain);
            text += &format!("  {start}  {}\n    {cause}\n", summarize(incident));
        }
    }
    text
}

/// Formats an event as one line.
fn format_event(event: &Value) -> String {
    let word =
        |key, kind| field("", key, kind).value_in(event).filter(|text| text != "-" && !text.is_empty());
    let mut line = word("at", Unit::Time).unwrap_or_else(|| "-".to_owned());
    line += &format!("  {}", word("kind", Unit::Plain).unwrap_or_default());
    if let Some(node) = word("node", Unit::Plain) {
        line += &format!("  node {node}");
    }
    match (word("old", Unit::Plain), word("new", Unit::Plain)) {
        (Some(old), Some(new)) => line += &format!("  {old} -> {new}"),
        (None, Some(new)) => line += &format!("  {new}"),
        (Some(old), None) => line += &format!("  was {old}"),
        (None, None) => {}
    }
    if let Some(reason) = word("reason", Unit::Plain) {
        line += &format!("  ({reason})");
    }
    line
}

/// Parser for server-sent events; it keeps only the data.
#[derive(Default)]
struct Parser {
    data: Vec<String>,
}

impl Parser {
    /// Takes a line; returns the data if the line completes an event.
    fn push_line(&mut self, line: &str) -> Option<String> {
        let line = line.trim_end_matches(['\n', '\r']);
        if line.is_empty() {
            let data = std::mem::take(&mut self.data);
            return (!data.is_empty()).then(|| data.join("\n"));
        }
        // The data repeats type and number of the event. A line that starts with a colon is a keep-alive.
        if let Some(data) = line.strip_prefix("data:") {
            self.data.push(data.strip_prefix(' ').unwrap_or(data).to_owned());
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn stream_lines_are_joined_to_events() {
        let mut parser = Parser::default();
        let mut found = Vec::new();
        for line in
            ": hello\r\n\nevent: x\nid: 1\ndata: {\"a\":\ndata:1}\n\ndata: 2\r\n\r\ndata: cut".split('\n')
        {
            found.extend(parser.push_line(line));
        }
        assert_eq!(found, ["{\"a\":\n1}", "2"]);
    }

    #[test]
    fn events_are_formatted_as_lines() {
        let event = json!({ "id": 1, "at": 0, "kind": "node_status", "node": 1, "old": "up", "new": "down", "reason": "x" });
        assert_eq!(format_event(&event), "never  node_status  node 1  up -> down  (x)");
        let event =
            json!({ "id": 2, "at": 0, "kind": "reload", "node": null, "old": "", "new": "", "reason": "" });
        assert_eq!(format_event(&event), "never  reload");
        let event = json!({ "kind": "primary", "old": "-", "new": "2" });
        assert_eq!(format_event(&event), "-  primary  2");
    }
}
