//! Report on statements by fingerprint, database and user.

use std::collections::{BTreeMap, HashMap, HashSet};

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use strum::{EnumMessage, IntoEnumIterator};

use super::{AccessLevel, Context, StatementFingerprint};
use base::report::report;
use base::types::NodeId;
use routing::route;
use state::shm::{
    FixedStr, PinCause, StatementCount, StatementDetails, StatementLabel, StatementTotals, Unbatched,
    Unprepared,
};

/// Fingerprint, user and database of a statement.
pub type StatementKey = (u64, FixedStr<64>, FixedStr<64>);

report! {
    /// Totals of a statement of one user in one database.
    #[derive(Debug, Clone, Default, PartialEq)]
    pub struct StatementReport {
        /// Equal for all literals; null in the row for all other statements.
        fingerprint: Option<String> => bctl(1, "Fingerprint").show(1, "fingerprint"),
        /// Database name.
        database: String => bctl(10, "Database").show(2, "database"),
        /// User name.
        user: String => bctl(11, "User").show(3, "username"),
        /// Text without literals and comments; empty without the role operator.
        text: String => bctl(2, "Statement").major().show(21, "statement"),
        /// True for a SELECT.
        is_read: bool,
        /// Finished calls, including errors and cache hits.
        calls: u64 => bctl(5, "Calls").show(4, "calls"),
        /// Failed and rejected calls.
        errors: u64 => bctl(7, "Errors").show(5, "errors"),
        /// Returned or changed rows.
        rows: u64 => bctl(8, "Rows").show(6, "rows"),
        /// Time on servers.
        total_ms: f64 => bctl(4, "Time ms").show(7, "total_ms").decimals(3),
        /// Average duration; null if no server has got the statement.
        mean_ms: Option<f64> => show(8, "mean_ms").decimals(3),
        /// Median duration.
        p50_ms: Option<f64> => show(9, "p50_ms").decimals(3),
        /// 95th percentile.
        p95_ms: Option<f64> => show(10, "p95_ms").decimals(3),
        /// 99th percentile.
        p99_ms: Option<f64> => bctl(9, "p99 ms").show(11, "p99_ms").decimals(3),
        /// Time waiting for a connection.
        wait_ms: f64 => bctl(6, "Wait ms").show(12, "wait_ms").decimals(3),
        /// Answers from the query cache.
        cache_hits: u64 => show(14, "cache_hits"),
        /// Calls in read batches.
        batched: u64 => show(15, "batched"),
        /// Calls that `auto_prepare` has run as a prepared statement.
        prepared: u64 => show(16, "prepared"),
        /// Calls by node.
        nodes: Vec<NodeCalls> => show(13, "nodes").show_with(shares_text),
        /// Calls on the primary.
        primary_calls: u64,
        /// Their main routing rule.
        route: Option<MainCause>
            => bctl(3, "On Primary").major().show(18, "primary_reason").read_as("route.text").show_with(cause_text),
        /// Calls that have pinned a session.
        pins: u64 => show(17, "pins"),
        /// Their main cause.
        pin: Option<MainCause> => show(19, "pin_cause").show_with(cause_text),
        /// Main reason why waiting calls were not batched.
        obstacle: Option<MainCause> => show(20, "batch_obstacle").show_with(cause_text),
        /// Main reason why calls of a read were not prepared.
        not_prepared: Option<MainCause> => show(22, "not_prepared_because").show_with(cause_text),
    }
}

/// Calls on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct NodeCalls {
    /// Node number.
    pub node: NodeId,
    /// Number of calls.
    pub calls: u64,
}

/// The most frequent of several causes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct MainCause {
    /// Name, as in metrics.
    pub name: String,
    /// Explanation; may be empty.
    pub detail: String,
    /// The cause in plain words.
    pub text: String,
    /// Calls with this cause.
    pub calls: u64,
}

/// The rows of all workers for one statement.
#[derive(Default)]
struct Sum {
    label: StatementLabel,
    text: String,
    totals: StatementTotals,
    details: Vec<StatementDetails>,
}

/// Returns the statements that the request may see, those with the most time first.
pub fn statements(context: &Context<'_>) -> Vec<StatementReport> {
    let segment = context.segment;
    let mut sums: BTreeMap<(u64, String, String), Sum> = BTreeMap::new();
    for slot in (0..segment.sizes().workers).flat_map(|worker| segment.statements.slots(worker)) {
        let row = slot.read_unchanged(|| {
            let label = slot.label();
            let is_visible = match label.fingerprint {
                0 => context.has_access(AccessLevel::Viewer) && !label.user.is_empty(),
                _ => context.may_see(label.user.as_str()),
            };
            is_visible.then(|| {
                let key = (label.fingerprint, label.user.to_string(), label.database.to_string());
                let needs_text = !sums.contains_key(&key) && context.has_rights_of(label.user.as_str());
                let text = if needs_text { slot.text().to_string() } else { String::new() };
                (key, Sum { label, text, ..Sum::default() }, slot.totals(), slot.details())
            })
        });
        let Some((key, empty, totals, details)) = row.flatten() else { continue };
        let sum = sums.entry(key).or_insert(empty);
        sum.totals.add(&totals);
        // The details quote names from the text.
        let shows_details = sum.label.fingerprint != 0 && context.has_rights_of(sum.label.user.as_str());
        if shows_details && !sum.details.contains(&details) {
            sum.details.push(details);
        }
    }
    let reports = sums.into_values().map(|sum| sum.into_report(segment.sizes().nodes));
    let mut reports: Vec<_> = reports.filter(|it| it.calls > 0 || it.fingerprint.is_some()).collect();
    reports.sort_by(|a, b| b.total_ms.total_cmp(&a.total_ms));
    reports
}

/// Returns the calls and microseconds of each statement that the request may see. Far cheaper than [`statements`].
///
/// The row for the rest is left out: it also grows by the whole past of each displaced statement.
pub fn statement_times(context: &Context<'_>) -> HashMap<StatementKey, (u64, u64)> {
    let segment = context.segment;
    let mut sums = HashMap::<_, (u64, u64)>::new();
    for slot in (0..segment.sizes().workers).flat_map(|worker| segment.statements.slots(worker)) {
        let read = || (slot.label(), slot.get(StatementCount::Calls), slot.get(StatementCount::Micros));
        if let Some((label, calls, micros)) = slot.read_unchanged(read)
            && label.fingerprint != 0
            && context.may_see(label.user.as_str())
        {
            let sum = sums.entry((label.fingerprint, label.user, label.database)).or_default();
            *sum = (sum.0.wrapping_add(calls), sum.1.wrapping_add(micros));
        }
    }
    sums
}

/// Returns the texts of these statements, as far as the request may see them.
pub fn statement_texts(
    context: &Context<'_>,
    mut wanted: HashSet<StatementKey>,
) -> HashMap<StatementKey, String> {
    wanted.retain(|(fingerprint, user, _)| *fingerprint != 0 && context.has_rights_of(user.as_str()));
    let segment = context.segment;
    let mut texts = HashMap::new();
    for slot in (0..segment.sizes().workers).flat_map(|worker| segment.statements.slots(worker)) {
        if texts.len() == wanted.len() {
            break;
        }
        let read = || {
            let label = slot.label();
            let key = (label.fingerprint, label.user, label.database);
            wanted.contains(&key).then(|| (key, slot.text().to_string()))
        };
        texts.extend(slot.read_unchanged(read).flatten());
    }
    texts
}

impl Sum {
    fn into_report(self, nodes: usize) -> StatementReport {
        let Sum { label, text, totals, details } = self;
        let millis = |micros: f64| micros.round() / 1e3;
        let micros = totals.get(StatementCount::Micros) as f64;
        let timed = totals.timed_calls();
        let rules = route::numbered_rules().map(|rule| (rule, totals.get(StatementCount::Rule(rule.0))));
        let (primary_calls, route) = main_cause(rules, |(rule, name)| {
            let detail =
                details.iter().find(|it| it.rule as usize == rule).map_or("", |it| it.of_rule.as_str());
            // The fast path records no detail, and viewers get none.
            let text = if detail.is_empty() { route::describe_rule(rule) } else { detail.to_owned() };
            (name.to_owned(), detail, text)
        });
        let causes = PinCause::iter().map(|pin| (pin, totals.get(StatementCount::Pin(pin))));
        let (pins, pin) = main_cause(causes, |pin| {
            let detail = details.iter().find(|it| it.pin == pin).map_or("", |it| it.of_pin.as_str());
            (<&str>::from(pin).to_owned(), detail, pin.explain(detail).unwrap_or_default())
        });
        let unbatched = Unbatched::iter().map(|it| (it, totals.get(StatementCount::Unbatched(it))));
        let unprepared = Unprepared::iter().map(|it| (it, totals.get(StatementCount::Unprepared(it))));
        let nodes = (0..nodes).map(|node| NodeCalls { node, calls: totals.get(StatementCount::Node(node)) });
        StatementReport {
            fingerprint: (label.fingerprint != 0)
                .then(|| StatementFingerprint(label.fingerprint).to_string()),
            database: label.database.to_string(),
            user: label.user.to_string(),
            text,
            is_read: label.is_read,
            calls: totals.get(StatementCount::Calls),
            errors: totals.get(StatementCount::Errors),
            rows: totals.get(StatementCount::Rows),
            total_ms: millis(micros),
            mean_ms: (timed > 0).then(|| millis(micros / timed as f64)),
            p50_ms: totals.percentile(0.5).map(millis),
            p95_ms: totals.percentile(0.95).map(millis),
            p99_ms: totals.percentile(0.99).map(millis),
            wait_ms: millis(totals.get(StatementCount::WaitMicros) as f64),
            cache_hits: totals.get(StatementCount::CacheHits),
            batched: totals.get(StatementCount::Batched),
            prepared: totals.get(StatementCount::Prepared),
            nodes: nodes.filter(|node| node.calls > 0).collect(),
            primary_calls,
            route,
            pins,
            pin,
            obstacle: main_cause(unbatched, with_message).1,
            not_prepared: if label.is_read { main_cause(unprepared, with_message).1 } else { None },
        }
    }
}

/// Returns the calls of all causes, and the most frequent cause. `describe` returns its name, detail and text.
fn main_cause<'a, T>(
    counts: impl Iterator<Item = (T, u64)>,
    describe: impl FnOnce(T) -> (String, &'a str, String),
) -> (u64, Option<MainCause>) {
    let counts: Vec<_> = counts.filter(|(_, calls)| *calls > 0).collect();
    let total = counts.iter().map(|(_, calls)| calls).sum();
    let main = counts.into_iter().max_by_key(|(_, calls)| *calls).map(|(cause, calls)| {
        let (name, detail, text) = describe(cause);
        MainCause { name, detail: detail.to_owned(), text, calls }
    });
    (total, main)
}

/// Describes a cause with a fixed message, for [`main_cause`].
fn with_message(cause: impl EnumMessage + ToString) -> (String, &'static str, String) {
    let message = cause.get_message().unwrap_or_default();
    (cause.to_string(), message, message.to_owned())
}

/// Formats a list of [`NodeCalls`] as the share of each node.
fn shares_text(nodes: &Value) -> String {
    let nodes = nodes.as_array().into_iter().flatten();
    let calls = |node: &Value| node["calls"].as_f64().unwrap_or_default();
    let sent: f64 = nodes.clone().map(calls).sum();
    nodes.map(|it| format!("{}: {:.0}%", it["node"], calls(it) * 100.0 / sent)).collect::<Vec<_>>().join(", ")
}

/// Formats a [`MainCause`].
fn cause_text(cause: &Value) -> String {
    let [name, detail] = ["name", "detail"].map(|key| cause[key].as_str().unwrap_or_default());
    if detail.is_empty() { name.to_owned() } else { format!("{name} ({detail})") }
}
