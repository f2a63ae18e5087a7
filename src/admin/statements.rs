//! Report on statements by fingerprint, database and user.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;
use strum::{EnumMessage, IntoEnumIterator};

use super::AccessLevel;
use super::{Context, StatementFingerprint};
use crate::route;
use crate::shm::{
    BatchObstacle, PinCause, StatementCount, StatementDetails, StatementLabel, StatementTotals,
};
use crate::types::NodeId;

/// Totals of a statement of one user in one database.
#[derive(Debug, Clone, Default, PartialEq, Serialize, JsonSchema)]
pub struct StatementReport {
    /// Equal for all literals; null in the row for all other statements.
    pub fingerprint: Option<String>,
    /// Database name.
    pub database: String,
    /// User name.
    pub user: String,
    /// Text without literals and comments; empty without the role operator.
    pub text: String,
    /// True for a SELECT.
    pub is_read: bool,
    /// Finished calls, including errors and cache hits.
    pub calls: u64,
    /// Failed and rejected calls.
    pub errors: u64,
    /// Returned or changed rows.
    pub rows: u64,
    /// Time on servers.
    pub total_ms: f64,
    /// Average duration; null if no server has got the statement.
    pub mean_ms: Option<f64>,
    /// Median duration.
    pub p50_ms: Option<f64>,
    /// 95th percentile.
    pub p95_ms: Option<f64>,
    /// 99th percentile.
    pub p99_ms: Option<f64>,
    /// Time waiting for a connection.
    pub wait_ms: f64,
    /// Answers from the query cache.
    pub cache_hits: u64,
    /// Calls in read and insert batches.
    pub batched: u64,
    /// Calls that `auto_prepare` has run as a prepared statement.
    pub prepared: u64,
    /// Estimate of the time on servers that these calls have saved.
    pub saved_ms: f64,
    /// Calls by node.
    pub nodes: Vec<NodeCalls>,
    /// Calls on the primary.
    pub primary_calls: u64,
    /// Their main routing rule.
    pub route: Option<MainCause>,
    /// Calls that have pinned a session.
    pub pins: u64,
    /// Their main cause.
    pub pin: Option<MainCause>,
    /// Main reason why waiting calls were not batched.
    pub obstacle: Option<MainCause>,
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

impl Sum {
    fn into_report(self, nodes: usize) -> StatementReport {
        let Sum { label, text, totals, details } = self;
        let millis = |micros: f64| micros.round() / 1e3;
        let (micros, timed) = (totals.get(StatementCount::Micros) as f64, totals.timed_calls());
        let rules = route::numbered_rules().map(|rule| (rule, totals.get(StatementCount::Rule(rule.0))));
        let (primary_calls, route) = main_cause(rules, |(rule, name)| {
            (
                name.to_owned(),
                details.iter().find(|it| it.rule as usize == rule).map(|it| it.of_rule.as_str()),
            )
        });
        let causes = PinCause::iter().map(|pin| (pin, totals.get(StatementCount::Pin(pin))));
        let (pins, pin) = main_cause(causes, |pin| {
            (
                <&str>::from(pin).to_owned(),
                details.iter().find(|it| it.pin == pin).map(|it| it.of_pin.as_str()),
            )
        });
        let obstacles = BatchObstacle::iter().map(|it| (it, totals.get(StatementCount::Obstacle(it))));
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
            saved_ms: millis(totals.get(StatementCount::SavedMicros) as f64),
            nodes: nodes.filter(|node| node.calls > 0).collect(),
            primary_calls,
            route,
            pins,
            pin,
            obstacle: main_cause(obstacles, |it| (it.to_string(), it.get_message())).1,
        }
    }
}

/// Returns the calls of all causes, and the most frequent cause. `describe` returns its name and detail.
fn main_cause<'a, T>(
    counts: impl Iterator<Item = (T, u64)>,
    describe: impl FnOnce(T) -> (String, Option<&'a str>),
) -> (u64, Option<MainCause>) {
    let counts: Vec<_> = counts.filter(|(_, calls)| *calls > 0).collect();
    let total = counts.iter().map(|(_, calls)| calls).sum();
    let main = counts.into_iter().max_by_key(|(_, calls)| *calls).map(|(cause, calls)| {
        let (name, detail) = describe(cause);
        MainCause { name, detail: detail.unwrap_or_default().to_owned(), calls }
    });
    (total, main)
}

impl StatementReport {
    /// Returns the row of `SHOW pool_statements`.
    pub(super) fn values(self) -> Vec<String> {
        let times =
            [Some(self.total_ms), self.mean_ms, self.p50_ms, self.p95_ms, self.p99_ms, Some(self.wait_ms)];
        let sent: u64 = self.nodes.iter().map(|node| node.calls).sum();
        let share = |it: &NodeCalls| format!("{}: {:.0}%", it.node, it.calls as f64 * 100.0 / sent as f64);
        let describe = |MainCause { name, detail, .. }| {
            if detail.is_empty() { name } else { format!("{name} ({detail})") }
        };
        let mut values = vec![self.fingerprint.unwrap_or_default(), self.database, self.user];
        values.extend([self.calls, self.errors, self.rows].map(|count| count.to_string()));
        values.extend(times.map(|time| time.map(|time| format!("{time:.3}")).unwrap_or_default()));
        values.push(self.nodes.iter().map(share).collect::<Vec<_>>().join(", "));
        values.extend([self.cache_hits, self.batched, self.prepared].map(|count| count.to_string()));
        values.extend([format!("{:.3}", self.saved_ms), self.pins.to_string()]);
        values.extend(
            [self.route, self.pin, self.obstacle].map(|cause| cause.map(describe).unwrap_or_default()),
        );
        values.push(self.text);
        values
    }
}
