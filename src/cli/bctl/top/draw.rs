//! Formats the screen of `top` as text, independent of the terminal.

use serde_json::Value;

use super::super::format::{ValueIn, plain};
use super::super::lists;
use super::super::report::objects;
use super::super::table;
use super::Snapshot;

/// Session states, sorted by activity.
const STATE_ORDER: [&str; 4] = ["active", "idle in transaction", "authentication", "idle"];

/// Returns the whole screen: a status line, the nodes and the sessions.
pub(super) fn render(server: &str, snapshot: &Snapshot) -> String {
    let status = &snapshot.status.1;
    let health = &snapshot.health.1;
    let mut out = format!("pgbalancer {} at {server}", field_value(status, "version"));
    for (title, value) in [
        ("up", format!("{} s", field_value(status, "uptime"))),
        (
            "clients",
            format!("{} of {}", field_value(status, "connections"), field_value(status, "max_connections")),
        ),
        ("processes", field_value(status, "processes")),
        (
            "nodes",
            format!("{} of {} healthy", field_value(status, "healthy_nodes"), field_value(status, "nodes")),
        ),
        ("queries/s", field_value(health, "stats.queries_per_second")),
    ] {
        out += &format!(", {title} {value}");
    }
    if status.get("paused") == Some(&Value::Bool(true)) {
        out += ", PAUSED";
    }
    out.push('\n');
    let nodes = objects(&snapshot.nodes.1, lists::NODES.key);
    out += &table::of_objects(&nodes, &(lists::NODES.fields)());
    let mut sessions = objects(&snapshot.sessions.1, lists::SESSIONS.key);
    // Within a state, the longest-running sessions come first.
    sessions.sort_by_key(|session| (rank(session), session.get("connected_at").and_then(Value::as_u64)));
    // The session ID contains the PID.
    let mut fields = (lists::SESSIONS.fields)();
    fields.retain(|field| field.key != "pid");
    out + &table::of_objects(&sessions, &fields)
}

fn field_value(object: &Value, key: &'static str) -> String {
    plain("", key).value_in(object).unwrap_or_else(|| "-".to_owned())
}

fn rank(session: &Value) -> usize {
    let state = session.get("state").and_then(Value::as_str).unwrap_or_default();
    STATE_ORDER.iter().position(|busy| *busy == state).unwrap_or(STATE_ORDER.len())
}

/// Cuts the text to the size of the terminal.
pub(super) fn truncate(text: &str, rows: usize, columns: usize) -> String {
    // A line feed in the last row would scroll the screen.
    let lines = text.lines().take(rows.saturating_sub(1));
    lines.map(|line| line.chars().take(columns).collect::<String>() + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn active_sessions_come_first() {
        let session =
            |id: &str, state: &str, at: u64| json!({ "id": id, "state": state, "connected_at": at });
        let sessions = [
            session("a", "idle", 1),
            session("b", "active", 9),
            session("c", "idle in transaction", 5),
            session("d", "active", 7),
            session("e", "something", 0),
        ];
        let part = |value: Value| (value.to_string(), value);
        let shot = Snapshot {
            status: part(json!({ "version": "1", "connections": 5, "paused": true })),
            health: part(json!({ "stats": { "queries_per_second": 12.5 } })),
            nodes: part(json!({ "nodes": [{ "id": 0, "host": "h", "status": "up" }] })),
            sessions: part(json!({ "sessions": sessions })),
        };
        let text = render("h:1", &shot);
        assert!(text.starts_with("pgbalancer 1 at h:1, up - s, clients 5 of -"), "{text}");
        assert!(text.contains("queries/s 12.5, PAUSED\n"), "{text}");
        let at = |id: &str| text.find(&format!("│ {id}  │")).unwrap_or_else(|| panic!("{id} in {text}"));
        let order = ["d", "b", "c", "a", "e"].map(at);
        assert!(order.is_sorted(), "{text}");
    }

    #[test]
    fn text_is_cut_to_the_terminal_size() {
        assert_eq!(truncate("│abc│\nd\ne\nf\n", 3, 3), "│ab\nd\n");
        assert_eq!(truncate("a\n", 0, 0), "");
    }
}
