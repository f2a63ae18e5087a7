//! Measurements of the last day. Samples are taken from counters in shared memory, so that they cost nothing
//! where statements run.
//!
//! The samples of the last hour are kept. Each sample is also added to a summary of two minutes, and 720 summaries make a day.
//! A summary has the average of each rate, and the worst value of each level and state, so a short fault stays visible.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::VecDeque;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ReportContext;
use super::error::ApiError;
use super::request::MatchedEndpoint;
use super::statement_history::StatementPasts;
use super::statement_load::{LoadCounts, StatementLoad, busiest};
use admin::Context;
use base::types::NodeId;
use state::shm::IncidentNote;

/// Seconds between two samples.
pub(super) const SAMPLE_SECONDS: u64 = 5;

/// Seconds of samples in one summary.
const SUMMARY_SECONDS: u64 = 120;

/// Range of a report by default, in seconds.
pub(super) const HOUR: u64 = 3600;

/// Number of samples (one hour), and of summaries (one day).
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

/// Measurements of a range. Beyond an hour, rates are averages, and clients, delays and states are the worst of their interval.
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
    /// The 20 statements with the most load, highest first; empty after 15 minutes, and in requests with `range`.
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

impl Sample {
    /// Adds the next sample to a summary.
    fn add(&mut self, next: &Sample) {
        self.at = next.at;
        self.seconds += next.seconds;
        self.clients = self.clients.max(next.clients);
        self.waiting = self.waiting.max(next.waiting);
        self.own_errors += next.own_errors;
        self.primary = self.primary.and(next.primary);
        for node in &next.nodes {
            let Some(sum) = self.nodes.iter_mut().find(|sum| sum.id == node.id) else {
                self.nodes.push(node.clone());
                continue;
            };
            if matches!(&*sum.state, "up" | "waiting") || node.state == "down" {
                sum.state.clone_from(&node.state);
            }
            sum.growth = sum.growth.combine(node.growth, u64::saturating_add);
            sum.lag_bytes = sum.lag_bytes.max(node.lag_bytes);
            sum.lag_seconds = sum.lag_seconds.into_iter().chain(node.lag_seconds).reduce(f64::max);
        }
    }
}

/// A summary of samples.
#[derive(Serialize, Deserialize)]
struct Summary {
    /// Number of its last sample.
    last: u64,
    sum: Sample,
}

#[derive(Default)]
struct Samples {
    rows: VecDeque<Sample>,
    summaries: VecDeque<Summary>,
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
        self.summarize(self.last + 1, &sample);
        if self.rows.len() >= MAX_SAMPLES {
            self.rows.pop_front();
        }
        self.rows.push_back(sample);
        if let Some(old) = self.rows.iter_mut().nth_back(SAMPLES_WITH_STATEMENTS) {
            old.busiest = Vec::new();
        }
        self.last += 1;
    }

    fn summarize(&mut self, number: u64, sample: &Sample) {
        match self.summaries.back_mut() {
            // A restored summary contains the sample already.
            Some(summary) if summary.last >= number => {}
            Some(summary) if summary.sum.at / SUMMARY_SECONDS == sample.at / SUMMARY_SECONDS => {
                summary.last = number;
                summary.sum.add(sample);
            }
            _ => self
                .summaries
                .push_back(Summary { last: number, sum: Sample { busiest: Vec::new(), ..sample.clone() } }),
        }
        if self.summaries.len() > MAX_SAMPLES {
            self.summaries.pop_front();
        }
    }

    /// Returns the samples after this number, with their numbers.
    fn after(&self, number: u64) -> impl Iterator<Item = (u64, &Sample)> {
        (self.last + 1 - self.rows.len() as u64..).zip(&self.rows).filter(move |(own, _)| *own > number)
    }

    /// Returns the interval and the rows for the last `range` seconds, as far as they have changed after the sample number `known`.
    fn select(&self, range: u64, known: u64) -> (u64, Vec<&Sample>) {
        // While the samples reach back to the start, they serve any range.
        let has_all_samples = self.last == self.rows.len() as u64;
        let (interval, mut rows): (_, Vec<_>) = if range <= HOUR || has_all_samples {
            (SAMPLE_SECONDS, self.after(known).map(|(_, sample)| sample).collect())
        } else {
            (SUMMARY_SECONDS, self.summaries.iter().filter(|it| it.last > known).map(|it| &it.sum).collect())
        };
        let end = rows.last().map_or(0, |row| row.at);
        rows.retain(|row| end.saturating_sub(row.at) < range);
        (interval, rows)
    }
}

/// Measurements of the last day.
#[derive(Default)]
pub struct History {
    samples: RefCell<Samples>,
    pub(super) statements: RefCell<StatementPasts>,
}

impl History {
    /// Takes a sample if it is due. Returns the state of the incidents of slower statements then.
    pub fn advance(&self, context: &Context<'_>) -> Vec<IncidentNote> {
        let mut samples = self.samples.borrow_mut();
        // The clock may be set back.
        let passed = samples.before.as_ref().map(|(at, _)| context.now.abs_diff(*at));
        if passed.is_some_and(|seconds| seconds < SAMPLE_SECONDS) {
            return Vec::new();
        }
        let nodes = admin::nodes(context);
        let counters: Vec<_> = nodes.iter().map(|node| (node.id, counters(context, node.id))).collect();
        let before = samples.before.replace((context.now, counters.clone()));
        let (loads, counts) = samples.statements.measure(context, passed.unwrap_or(SAMPLE_SECONDS) as f64);
        samples.statements = counts;
        let notes = self.statements.borrow_mut().advance(context, &loads, passed);
        let errors_before = std::mem::replace(&mut samples.own_errors, context.segment.failures.own_errors());
        // The first sample needs earlier counters to compare with.
        let Some((_, before)) = before else { return notes };
        let Some(seconds) = passed else { return notes };
        let growth = |id: NodeId, now: Counters| {
            let known = before.iter().find(|(of, _)| *of == id);
            now.combine(known.map_or(now, |(_, counters)| *counters), u64::saturating_sub)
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
            busiest: busiest(&loads, seconds as f64),
            primary: overview.primary,
            nodes: nodes.collect(),
        };
        samples.push(sample);
        notes
    }

    /// Continues with the samples in the lines of [`History::lines_after`]. Skips incomplete and repeated ones.
    pub fn restore(&self, lines: &str) {
        let mut samples = self.samples.borrow_mut();
        for summary in lines.lines().filter_map(|line| serde_json::from_str::<Summary>(line).ok()) {
            samples.summarize(summary.last, &summary.sum);
        }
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
        self.samples.borrow().last
    }

    /// Returns a line of JSON for each sample after this number. With 0, the summaries come first.
    pub(crate) fn lines_after(&self, number: u64) -> String {
        let samples = self.samples.borrow();
        let mut lines = Vec::new();
        if number == 0 {
            lines.extend(samples.summaries.iter().map(serde_json::to_string));
        }
        lines.extend(samples.after(number).map(|row| serde_json::to_string(&row)));
        lines.into_iter().flatten().map(|line| line + "\n").collect()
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
    fn combine(self, other: Counters, operation: fn(u64, u64) -> u64) -> Counters {
        Counters {
            statements: operation(self.statements, other.statements),
            reads: operation(self.reads, other.reads),
            errors: operation(self.errors, other.errors),
            completed: operation(self.completed, other.completed),
            micros: operation(self.micros, other.micros),
        }
    }
}

/// Rounds to three decimals, which keeps the response short.
pub(super) fn rounded(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}

/// Returns the samples after the number in `since`. A number higher than the last one comes from an earlier
/// start: then all samples are new.
pub(super) fn history(
    view: &ReportContext<'_>,
    matched: &MatchedEndpoint,
) -> Result<HistoryReport, ApiError> {
    let samples = view.history.samples.borrow();
    let since = matched.query_number("since")?.filter(|since| *since <= samples.last).unwrap_or(0);
    let range = matched.query_number("range")?;
    let (interval, rows) = samples.select(range.unwrap_or(HOUR), since);
    let backends = view.admin.config.backends();
    Ok(HistoryReport {
        interval,
        last: samples.last,
        at: rows.iter().map(|row| row.at).collect(),
        clients: rows.iter().map(|row| row.clients).collect(),
        waiting: rows.iter().map(|row| row.waiting).collect(),
        own_errors: rows.iter().map(|row| rounded(row.own_errors as f64 / row.seconds)).collect(),
        busiest: rows
            .iter()
            .map(|row| if range.is_none() { row.busiest.clone() } else { Vec::new() })
            .collect(),
        busiest_now: busiest(
            &samples.statements.measure(&view.admin, SAMPLE_SECONDS as f64).0,
            SAMPLE_SECONDS as f64,
        ),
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
    use crate::rest::request::RequestHead;
    use crate::rest::{Host, MetricsHistory};
    use admin::fixtures::{NOW, config, context, segment};

    #[test]
    fn history_of_1_5_0_keeps_each_value() {
        let handover = include_str!("../../../tests/data/stored/1.5.0/messages/handover.json");
        let handover: serde_json::Value = serde_json::from_str(handover).unwrap();
        let lines = handover["history"].as_str().unwrap();
        let history = History::default();
        history.restore(lines);
        assert_eq!(history.lines_after(0), lines);
    }

    #[test]
    fn day_is_bounded_keeps_short_faults_and_is_restored() {
        let history = History::default();
        let mut saved = String::new();
        for step in 0..24 * 800 {
            let (state, waiting) = if step == 5000 { ("down", 9) } else { ("up", 0) };
            let growth = Counters { reads: 10, ..Counters::default() };
            let nodes = vec![NodeSample { state: state.into(), growth, ..NodeSample::default() }];
            history.samples.borrow_mut().push(Sample {
                at: step * 5,
                seconds: 5.0,
                waiting,
                nodes,
                ..Sample::default()
            });
            if step == 19_000 {
                saved = history.lines_after(0);
            }
        }
        let restored = History::default();
        restored.restore(&(saved + &history.lines_after(19_001)));
        assert!(restored.lines_after(0) == history.lines_after(0));
        let samples = restored.samples.borrow();
        let sizes = [900, HOUR, 6 * HOUR, u64::MAX]
            .map(|range| samples.select(range, 0))
            .map(|(interval, selected)| (interval, selected.len()));
        assert_eq!(sizes, [(5, 180), (5, 720), (120, 180), (120, 720)]);
        let day = samples.select(24 * HOUR, 0).1;
        assert_eq!(node_history(0, &day).reads, [Some(2.0); 720]);
        let faults: Vec<_> =
            day.iter().filter(|row| row.nodes[0].state == "down").map(|row| row.waiting).collect();
        assert_eq!(faults, [9]);
    }

    #[test]
    fn samples_have_rates_and_are_returned_once() {
        let segment = segment(1);
        let config = config("");
        let history = History::default();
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
