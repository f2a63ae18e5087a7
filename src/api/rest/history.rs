//! Measurements of the last hour. Samples are taken from counters in shared memory, so that they cost nothing
//! where statements run.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::VecDeque;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ReportContext;
use super::error::ApiError;
use super::request::MatchedEndpoint;
use super::statement_load::{LoadCounts, StatementLoad};
use crate::admin::{self, Context};
use crate::types::NodeId;

/// Seconds between two samples.
const SAMPLE_SECONDS: u64 = 5;

/// Number of samples: one hour.
const MAX_SAMPLES: usize = 720;

/// Number of samples that keep their statements: 15 minutes.
const SAMPLES_WITH_STATEMENTS: usize = 180;

/// Measurements of a node, one for each time in `at`; null if the node was not configured.
#[derive(Serialize, JsonSchema)]
pub(super) struct NodeHistory {
    /// Node number.
    pub node: usize,
    /// `state` of the node.
    pub state: Vec<Option<Cow<'static, str>>>,
    /// Statements per second.
    pub statements: Vec<Option<f64>>,
    /// SELECT statements per second.
    pub reads: Vec<Option<f64>>,
    /// Errors per second.
    pub errors: Vec<Option<f64>>,
    /// Average duration of the completed statements in milliseconds; null if there were none.
    pub latency_ms: Vec<Option<f64>>,
    /// Replication delay in seconds; null if unknown.
    pub lag_seconds: Vec<Option<f64>>,
    /// Replication delay in bytes; null if unknown.
    pub lag_bytes: Vec<Option<u64>>,
}

/// Measurements of the last hour.
#[derive(Serialize, JsonSchema)]
pub(super) struct HistoryReport {
    /// Seconds between two measurements.
    pub interval: u64,
    /// Number of the last measurement, for `since`.
    pub last: u64,
    /// Times of the measurements (unix seconds).
    pub at: Vec<u64>,
    /// Connected clients.
    pub clients: Vec<u64>,
    /// Clients with a statement that no server has received yet.
    pub waiting: Vec<u64>,
    /// Errors per second that pgbalancer itself has returned.
    pub own_errors: Vec<f64>,
    /// The 20 statements with the most load, highest first; empty after 15 minutes.
    pub busiest: Vec<Vec<StatementLoad>>,
    /// The next entry of `busiest`, as far as it is known now.
    pub busiest_now: Vec<StatementLoad>,
    /// Node number of the primary; null if there was none.
    pub primary: Vec<Option<usize>>,
    /// Measurements of each node.
    pub nodes: Vec<NodeHistory>,
}

/// Counters of a node since the start.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Counters {
    statements: u64,
    reads: u64,
    errors: u64,
    completed: u64,
    micros: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct NodeSample {
    id: NodeId,
    state: Cow<'static, str>,
    /// Increase since the previous sample.
    growth: Counters,
    lag_bytes: Option<u64>,
    lag_seconds: Option<f64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Sample {
    at: u64,
    seconds: f64,
    clients: u64,
    waiting: u64,
    own_errors: u64,
    busiest: Vec<StatementLoad>,
    primary: Option<NodeId>,
    nodes: Vec<NodeSample>,
}

#[derive(Default)]
struct Samples {
    rows: VecDeque<Sample>,
    /// Number of the last sample.
    last: u64,
    /// Time and counters of the last sample.
    before: Option<(u64, Vec<(NodeId, Counters)>)>,
    /// Own errors until the last sample.
    own_errors: u64,
    statements: LoadCounts,
}

impl Samples {
    fn push(&mut self, sample: Sample) {
        if self.rows.len() >= MAX_SAMPLES {
            self.rows.pop_front();
        }
        self.rows.push_back(sample);
        if let Some(old) = self.rows.iter_mut().nth_back(SAMPLES_WITH_STATEMENTS) {
            old.busiest = Vec::new();
        }
        self.last += 1;
    }
}

/// Samples of the last hour.
#[derive(Default)]
pub struct History(RefCell<Samples>);

impl History {
    /// Takes a sample if it is due.
    pub fn advance(&self, context: &Context<'_>) {
        let mut samples = self.0.borrow_mut();
        // The clock may be set back.
        let passed = samples.before.as_ref().map(|(at, _)| context.now.abs_diff(*at));
        if passed.is_some_and(|seconds| seconds < SAMPLE_SECONDS) {
            return;
        }
        let nodes = admin::nodes(context);
        let counters: Vec<_> = nodes.iter().map(|node| (node.id, counters(context, node.id))).collect();
        let before = samples.before.replace((context.now, counters.clone()));
        let (busiest, counts) = samples.statements.measure(context, passed.unwrap_or(SAMPLE_SECONDS) as f64);
        samples.statements = counts;
        let errors_before = std::mem::replace(&mut samples.own_errors, context.segment.failures.own_errors());
        // The first sample needs earlier counters to compare with.
        let (Some((_, before)), Some(seconds)) = (before, passed) else { return };
        let growth = |id: NodeId, now: Counters| {
            let known = before.iter().find(|(of, _)| *of == id);
            now.since(known.map_or(now, |(_, counters)| *counters))
        };
        let nodes = nodes.into_iter().zip(counters).map(|(node, (id, now))| NodeSample {
            id,
            state: node.state.into(),
            growth: growth(id, now),
            lag_bytes: node.replication_lag_bytes,
            lag_seconds: node.replication_lag_seconds,
        });
        let overview = admin::overview(context);
        let sample = Sample {
            at: context.now,
            seconds: seconds as f64,
            clients: overview.connections,
            waiting: admin::waiting_clients(context).iter().map(|wait| wait.clients).sum(),
            own_errors: samples.own_errors.saturating_sub(errors_before),
            busiest,
            primary: overview.primary,
            nodes: nodes.collect(),
        };
        samples.push(sample);
    }

    /// Continues with the samples in the lines of [`History::lines_after`]. Skips incomplete and repeated ones.
    pub fn restore(&self, lines: &str) {
        let mut samples = self.0.borrow_mut();
        for (number, sample) in
            lines.lines().filter_map(|line| serde_json::from_str::<(u64, Sample)>(line).ok())
        {
            if number > samples.last {
                samples.last = number - 1;
                samples.push(sample);
            }
        }
    }

    /// Returns the number of the last sample.
    pub fn last(&self) -> u64 {
        self.0.borrow().last
    }

    /// Returns a line of JSON for each sample after this number.
    pub fn lines_after(&self, number: u64) -> String {
        let samples = self.0.borrow();
        let rows = (samples.last + 1 - samples.rows.len() as u64..)
            .zip(&samples.rows)
            .filter(|(at, _)| *at > number);
        rows.filter_map(|row| serde_json::to_string(&row).ok()).map(|line| line + "\n").collect()
    }
}

fn counters(context: &Context<'_>, id: NodeId) -> Counters {
    let segment = context.segment;
    let totals = segment.counters.node_totals(id);
    Counters {
        statements: totals.select + totals.insert + totals.update + totals.delete + totals.ddl + totals.other,
        reads: totals.select,
        errors: totals.error + totals.fatal + totals.panic,
        completed: segment.traffic.latency(id).iter().sum(),
        micros: segment.traffic.micros(id),
    }
}

impl Counters {
    fn since(self, before: Counters) -> Counters {
        Counters {
            statements: self.statements.saturating_sub(before.statements),
            reads: self.reads.saturating_sub(before.reads),
            errors: self.errors.saturating_sub(before.errors),
            completed: self.completed.saturating_sub(before.completed),
            micros: self.micros.saturating_sub(before.micros),
        }
    }
}

/// Rounds to three decimals, which keeps the response short.
fn rounded(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}

/// Returns the samples after the number in `since`. A number higher than the last one comes from an earlier
/// start: then all samples are new.
pub(super) fn history(
    view: &ReportContext<'_>,
    matched: &MatchedEndpoint,
) -> Result<HistoryReport, ApiError> {
    let samples = view.history.0.borrow();
    let since = matched.query_number("since")?.filter(|since| *since <= samples.last).unwrap_or(0);
    let new = usize::try_from(samples.last - since).unwrap_or(usize::MAX).min(samples.rows.len());
    let rows: Vec<&Sample> = samples.rows.iter().skip(samples.rows.len() - new).collect();
    let backends = view.admin.config.backends();
    Ok(HistoryReport {
        interval: SAMPLE_SECONDS,
        last: samples.last,
        at: rows.iter().map(|row| row.at).collect(),
        clients: rows.iter().map(|row| row.clients).collect(),
        waiting: rows.iter().map(|row| row.waiting).collect(),
        own_errors: rows.iter().map(|row| rounded(row.own_errors as f64 / row.seconds)).collect(),
        busiest: rows.iter().map(|row| row.busiest.clone()).collect(),
        busiest_now: samples.statements.measure(&view.admin, SAMPLE_SECONDS as f64).0,
        primary: rows.iter().map(|row| row.primary).collect(),
        nodes: backends.iter().map(|backend| node_history(backend.id, &rows)).collect(),
    })
}

fn node_history(id: NodeId, rows: &[&Sample]) -> NodeHistory {
    let found: Vec<Option<(&NodeSample, f64)>> = rows
        .iter()
        .map(|row| row.nodes.iter().find(|node| node.id == id).map(|node| (node, row.seconds)))
        .collect();
    let rates = |count: fn(&Counters) -> u64| -> Vec<Option<f64>> {
        let rate = |(node, seconds): (&NodeSample, f64)| rounded(count(&node.growth) as f64 / seconds);
        found.iter().map(|sample| sample.map(rate)).collect()
    };
    let latency = |(node, _): (&NodeSample, f64)| {
        let Counters { completed, micros, .. } = node.growth;
        (completed > 0).then(|| rounded(micros as f64 / 1e3 / completed as f64))
    };
    NodeHistory {
        node: id,
        state: found.iter().map(|sample| sample.map(|(node, _)| node.state.clone())).collect(),
        statements: rates(|growth| growth.statements),
        reads: rates(|growth| growth.reads),
        errors: rates(|growth| growth.errors),
        latency_ms: found.iter().map(|sample| sample.and_then(latency)).collect(),
        lag_seconds: found.iter().map(|sample| sample.and_then(|(node, _)| node.lag_seconds)).collect(),
        lag_bytes: found.iter().map(|sample| sample.and_then(|(node, _)| node.lag_bytes)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::tests::{NOW, config, context, segment};
    use crate::api::rest::request::RequestHead;
    use crate::api::rest::{Host, MetricsHistory};

    #[test]
    fn samples_have_rates_and_are_returned_once() {
        let (segment, config, history) = (segment(1), config(""), History::default());
        let traffic = segment.traffic.counts(0, "ann", "db");
        for step in 0..4 {
            (0..10).for_each(|_| traffic.count_statement(1, 3_000));
            segment.counters.of(0, 1).select.fetch_add(10, std::sync::atomic::Ordering::Relaxed);
            history.advance(&Context { now: NOW + 5 * step, ..context(&segment, &config) });
            history.advance(&Context { now: NOW + 5 * step + 4, ..context(&segment, &config) });
        }
        let lines = history.lines_after(0) + "}]\n" + &history.lines_after(1);
        let history = History::default();
        history.restore(&lines);
        let report = |target: &str| {
            let view = ReportContext {
                admin: context(&segment, &config),
                queries_per_second: 0.0,
                host: Host::default(),
                history: &history,
                metrics_history: &MetricsHistory::default(),
                rehearsal: None,
                logins: None,
            };
            let head = RequestHead { method: "GET", target, ..RequestHead::default() };
            super::history(&view, &MatchedEndpoint::find(&head).ok().unwrap()).unwrap()
        };
        let all = report("/api/v1/history");
        assert_eq!((all.last, all.at), (3, vec![NOW + 5, NOW + 10, NOW + 15]));
        let node = &all.nodes[1];
        assert_eq!(
            (node.reads[2], node.latency_ms[2], node.state[2].as_deref()),
            (Some(2.0), Some(3.0), Some("waiting"))
        );
        assert_eq!((all.nodes[0].reads[0], all.nodes[0].latency_ms[0]), (Some(0.0), None));
        assert_eq!(report("/api/v1/history?since=2").at, [NOW + 15]);
        assert_eq!(
            (report("/api/v1/history?since=3").at.len(), report("/api/v1/history?since=99").at.len()),
            (0, 3)
        );
    }
}
