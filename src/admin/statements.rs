//! Report on statements by fingerprint, database and user.
//!
//! A row in shared memory has over 3 kB of counters and texts, and most readers want a sum or the first few statements. So
//! [`tracked_statements`] reads only the labels and the times, and a reader asks for more where it needs that.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use strum::{EnumMessage, IntoEnumIterator};

use super::{AccessLevel, Context, StatementFingerprint};
use base::report::report;
use base::types::NodeId;
use routing::route;
use state::shm::{
    FixedStr, PinCause, StatementCount, StatementDetails, StatementLabel, StatementSlot, StatementTotals,
    Unbatched, Unprepared,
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
pub struct TrackedStatement {
    pub label: StatementLabel,
    /// Time on servers when the rows were found.
    micros: u64,
    slots: Vec<StatementSlot>,
}

/// Returns the statements that the request may see, those with the most time first.
pub fn tracked_statements(context: &Context<'_>) -> Vec<TrackedStatement> {
    let segment = context.segment;
    let slots: Vec<_> =
        (0..segment.sizes().workers).flat_map(|worker| segment.statements.slots(worker)).collect();
    let mut rows = Vec::with_capacity(slots.len());
    for slot in slots {
        let read = || (slot.label(), slot.get(StatementCount::Micros));
        let Some((label, micros)) = slot.read_unchanged(read) else { continue };
        let is_shown = match label.fingerprint {
            0 => {
                context.has_access(AccessLevel::Viewer)
                    && !label.user.is_empty()
                    && slot.get(StatementCount::Calls) > 0
            }
            _ => context.may_see(label.user.as_str()),
        };
        if is_shown {
            rows.push((label, micros, slot));
        }
    }
    // The rows are large, so references are sorted. The rows of one statement become neighbours.
    let mut sorted: Vec<_> = rows.iter().collect();
    sorted.sort_by(|(a, ..), (b, ..)| compare_labels(a, b));
    let same_statements = sorted.chunk_by(|(a, ..), (b, ..)| compare_labels(a, b).is_eq());
    let mut groups: Vec<_> = same_statements
        .map(|rows| (rows.iter().fold(0_u64, |sum, row| sum.wrapping_add(row.1)), rows))
        .collect();
    groups.sort_by_key(|(micros, _)| std::cmp::Reverse(*micros));
    let statements = groups.into_iter().map(|(micros, rows)| TrackedStatement {
        label: rows.first().map(|row| row.0).unwrap_or_default(),
        micros,
        slots: rows.iter().map(|row| row.2).collect(),
    });
    statements.collect()
}

fn compare_labels(a: &StatementLabel, b: &StatementLabel) -> std::cmp::Ordering {
    let by_names = || (a.user.as_str(), a.database.as_str()).cmp(&(b.user.as_str(), b.database.as_str()));
    a.fingerprint.cmp(&b.fingerprint).then_with(by_names)
}

/// Returns the reports on the first `limit` of [`tracked_statements`].
pub fn statements(context: &Context<'_>, limit: usize) -> Vec<StatementReport> {
    let tracked = tracked_statements(context);
    let mut reports = Vec::with_capacity(limit.min(tracked.len()));
    reports.extend(tracked.iter().filter_map(|it| it.report(context)).take(limit));
    // The times may have grown since the rows were found.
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

impl TrackedStatement {
    pub fn key(&self) -> StatementKey {
        (self.label.fingerprint, self.label.user, self.label.database)
    }

    /// Returns the time on servers.
    pub fn total_ms(&self) -> f64 {
        millis(self.micros as f64)
    }

    /// Reads the rows that still belong to the statement. A worker may have given one to another statement since it was found.
    fn read<T>(&self, read: impl Fn(&StatementSlot) -> T) -> impl Iterator<Item = T> {
        self.slots.iter().filter_map(move |slot| {
            let (label, value) = slot.read_unchanged(|| (slot.label(), read(slot)))?;
            ((label.fingerprint, label.user, label.database) == self.key()).then_some(value)
        })
    }

    /// Returns one counter.
    pub(super) fn count(&self, count: StatementCount) -> u64 {
        self.read(|slot| slot.get(count)).fold(0, u64::wrapping_add)
    }

    /// Returns all counters; `None` if the statement has lost its rows.
    pub(super) fn totals(&self) -> Option<StatementTotals> {
        self.read(StatementSlot::totals).reduce(|mut sum, totals| {
            sum.add(&totals);
            sum
        })
    }

    /// Returns the text, or an empty one if the request may not see it.
    pub(super) fn text(&self, context: &Context<'_>) -> String {
        if !context.has_rights_of(self.label.user.as_str()) {
            return String::new();
        }
        self.read(|slot| slot.text().as_str().to_owned()).next().unwrap_or_default()
    }

    /// Builds the whole report; `None` if the statement has lost its rows.
    pub fn report(&self, context: &Context<'_>) -> Option<StatementReport> {
        let label = &self.label;
        let totals = self.totals()?;
        // The details quote names from the text.
        let shows_details = label.fingerprint != 0 && context.has_rights_of(label.user.as_str());
        let details: Vec<StatementDetails> =
            if shows_details { self.read(StatementSlot::details).collect() } else { Vec::new() };
        let micros = totals.get(StatementCount::Micros) as f64;
        let timed = totals.timed_calls();
        let (primary_calls, route) =
            main_cause(rule_counts(&totals), |&RuleName { number: rule, name, ref text }| {
                let detail =
                    details.iter().find(|it| it.rule as usize == rule).map_or("", |it| it.of_rule.as_str());
                // The fast path records no detail, and viewers get none.
                let text = if detail.is_empty() { text.clone() } else { detail.to_owned() };
                (name.to_owned(), detail, text)
            });
        let causes = PinCause::iter().map(|pin| (pin, totals.get(StatementCount::Pin(pin))));
        let (pins, pin) = main_cause(causes, |pin| {
            let detail = details.iter().find(|it| it.pin == pin).map_or("", |it| it.of_pin.as_str());
            (<&str>::from(pin).to_owned(), detail, pin.explain(detail).unwrap_or_default())
        });
        let unbatched = Unbatched::iter().map(|it| (it, totals.get(StatementCount::Unbatched(it))));
        let nodes = (0..context.segment.sizes().nodes)
            .map(|node| NodeCalls { node, calls: totals.get(StatementCount::Node(node)) });
        Some(StatementReport {
            fingerprint: (label.fingerprint != 0)
                .then(|| StatementFingerprint(label.fingerprint).to_string()),
            database: label.database.as_str().to_owned(),
            user: label.user.as_str().to_owned(),
            text: self.text(context),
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
            not_prepared: if label.is_read {
                main_cause(unprepared_counts(&totals), with_message).1
            } else {
                None
            },
        })
    }
}

/// Converts microseconds to the milliseconds of a report.
pub(super) fn millis(micros: f64) -> f64 {
    micros.round() / 1e3
}

/// A routing rule, as reports name it.
pub(super) struct RuleName {
    pub(super) number: usize,
    name: &'static str,
    text: String,
}

/// Returns the calls that each rule has sent to the primary.
pub(super) fn rule_counts(totals: &StatementTotals) -> impl Iterator<Item = (&'static RuleName, u64)> {
    static RULES: LazyLock<Vec<RuleName>> = LazyLock::new(|| {
        let rules = route::numbered_rules();
        rules.map(|(number, name)| RuleName { number, name, text: route::describe_rule(number) }).collect()
    });
    RULES.iter().map(|rule| (rule, totals.get(StatementCount::Rule(rule.number))))
}

/// Returns the calls that were not prepared, by reason.
pub(super) fn unprepared_counts(totals: &StatementTotals) -> impl Iterator<Item = (Unprepared, u64)> {
    Unprepared::iter().map(|it| (it, totals.get(StatementCount::Unprepared(it))))
}

/// Returns the cause with the most calls; `None` if none has any.
pub(super) fn most_frequent<T>(counts: impl Iterator<Item = (T, u64)>) -> Option<(T, u64)> {
    counts.filter(|(_, calls)| *calls > 0).max_by_key(|(_, calls)| *calls)
}

/// Returns the calls of all causes, and the most frequent cause. `describe` returns its name, detail and text.
fn main_cause<'a, T>(
    counts: impl Iterator<Item = (T, u64)>,
    describe: impl FnOnce(T) -> (String, &'a str, String),
) -> (u64, Option<MainCause>) {
    let mut total = 0;
    let main = most_frequent(counts.inspect(|(_, calls)| total += calls)).map(|(cause, calls)| {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{config, context};
    use state::shm::{Segment, Sizes};

    /// Gives a row to a statement with one call.
    fn track(segment: &Segment, (worker, row): (usize, usize), fingerprint: u64, user: &str, micros: u64) {
        let slot = segment.statements.slot(worker, row).unwrap();
        slot.assign(&StatementLabel { fingerprint, user: user.into(), ..Default::default() }, "SELECT ?");
        slot.add(StatementCount::Calls, 1);
        slot.add(StatementCount::Micros, micros);
    }

    fn segment() -> Segment {
        Segment::create(Sizes { workers: 2, statements: 3, ..Sizes::default() }).unwrap()
    }

    #[test]
    fn limit_applies_to_the_sums_of_all_workers() {
        let segment = segment();
        let config = config("");
        track(&segment, (0, 0), 1, "ann", 3000);
        track(&segment, (0, 1), 2, "ann", 2000);
        track(&segment, (1, 0), 2, "bob", 1000);
        track(&segment, (1, 1), 2, "ann", 2000);
        let all = statements(&context(&segment, &config), usize::MAX);
        let shown: Vec<_> = all.iter().map(|it| (it.user.as_str(), it.calls, it.total_ms)).collect();
        assert_eq!(shown, [("ann", 2, 4.0), ("ann", 1, 3.0), ("bob", 1, 1.0)]);
        assert_eq!(statements(&context(&segment, &config), 1), all[..1]);
    }

    #[test]
    fn row_that_another_statement_has_taken_is_not_read() {
        let segment = segment();
        let config = config("");
        let context = context(&segment, &config);
        track(&segment, (0, 0), 1, "ann", 1000);
        let found = tracked_statements(&context);
        track(&segment, (0, 0), 1, "bob", 1000);
        assert_eq!((found[0].report(&context), found[0].text(&context)), (None, String::new()));
    }
}
