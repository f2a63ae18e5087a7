//! Totals and averages of each database: `SHOW STATS`, `STATS_TOTALS`, `STATS_AVERAGES` and `TOTALS`.

use std::collections::BTreeMap;

use super::super::Context;
use super::table::{Column, Row, numeric, text};
use base::sys::clock;
use state::shm::{SessionCount, SessionTotals, UserTotals};

const COUNTS: usize = 12;

/// A count with its name in `SHOW TOTALS`, and how its average is computed.
struct Count {
    name: &'static str,
    value: fn(&SessionTotals) -> u64,
    /// Index of the count that the average relates to; `None`: average per second.
    per: Option<usize>,
}

/// In the order of the columns.
static ALL: [Count; COUNTS] = {
    use SessionCount as C;
    const fn count(name: &'static str, value: fn(&SessionTotals) -> u64, per: Option<usize>) -> Count {
        Count { name, value, per }
    }
    [
        count("server_assignment_count", |sums| sums.get(C::ServerAssignments), None),
        count("xact_count", |sums| sums.get(C::Transactions), None),
        count("query_count", SessionTotals::statements, None),
        count("client_bytes", |sums| sums.get(C::Received), None),
        count("server_bytes", |sums| sums.get(C::Sent), None),
        count("xact_time", SessionTotals::transaction_micros, Some(1)),
        count("query_time", SessionTotals::statement_micros, Some(2)),
        count("wait_time", |sums| sums.get(C::WaitMicros), Some(0)),
        count("ps_client_parse_count", |sums| sums.get(C::ClientParses), None),
        count("ps_server_parse_count", |sums| sums.get(C::ServerParses), None),
        count("ps_bind_count", |sums| sums.get(C::Binds), None),
        count("client_login_count", |sums| sums.get(C::Logins), None),
    ]
};

pub(super) const STATS: &[Column] = &[
    text("database"),
    numeric("total_server_assignment_count"),
    numeric("total_xact_count"),
    numeric("total_query_count"),
    numeric("total_received"),
    numeric("total_sent"),
    numeric("total_xact_time"),
    numeric("total_query_time"),
    numeric("total_wait_time"),
    numeric("total_client_parse_count"),
    numeric("total_server_parse_count"),
    numeric("total_bind_count"),
    numeric("total_client_login_count"),
    numeric("avg_server_assignment_count"),
    numeric("avg_xact_count"),
    numeric("avg_query_count"),
    numeric("avg_recv"),
    numeric("avg_sent"),
    numeric("avg_xact_time"),
    numeric("avg_query_time"),
    numeric("avg_wait_time"),
    numeric("avg_client_parse_count"),
    numeric("avg_server_parse_count"),
    numeric("avg_bind_count"),
    numeric("avg_client_login_count"),
];

pub(super) const TOTALS: &[Column] = &[
    text("database"),
    numeric("server_assignment_count"),
    numeric("xact_count"),
    numeric("query_count"),
    numeric("bytes_received"),
    numeric("bytes_sent"),
    numeric("xact_time"),
    numeric("query_time"),
    numeric("wait_time"),
    numeric("client_parse_count"),
    numeric("server_parse_count"),
    numeric("bind_count"),
    numeric("client_login_count"),
];

pub(super) const AVERAGES: &[Column] = &[
    text("database"),
    numeric("server_assignment_count"),
    numeric("xact_count"),
    numeric("query_count"),
    numeric("bytes_received"),
    numeric("bytes_sent"),
    numeric("xact_time"),
    numeric("query_time"),
    numeric("wait_time"),
    numeric("avg_client_parse_count"),
    numeric("avg_server_parse_count"),
    numeric("avg_bind_count"),
    numeric("avg_client_login_count"),
];

/// A count of a database.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Sum {
    total: u64,
    /// Change since the earlier totals.
    recent: u64,
    /// Change per second since the earlier totals.
    rate: f64,
}

/// Statistics of a database, in the order of [`ALL`].
#[derive(Clone, Debug, Default, PartialEq)]
struct Stats([Sum; COUNTS]);

impl Stats {
    fn add(&mut self, totals: &UserTotals, seconds: f64) {
        for (sum, count) in self.0.iter_mut().zip(&ALL) {
            let now = (count.value)(&totals.now);
            let recent = now.saturating_sub((count.value)(&totals.before));
            sum.total += now;
            sum.recent += recent;
            sum.rate += recent as f64 / seconds;
        }
    }

    fn merge(&mut self, other: &Stats) {
        for (sum, more) in self.0.iter_mut().zip(&other.0) {
            sum.total += more.total;
            sum.recent += more.recent;
            sum.rate += more.rate;
        }
    }

    fn totals(&self) -> impl Iterator<Item = u64> + '_ {
        self.0.iter().map(|sum| sum.total)
    }

    fn averages(&self) -> impl Iterator<Item = u64> + '_ {
        self.0.iter().zip(&ALL).map(|(sum, count)| match count.per {
            Some(per) => sum.recent.checked_div(self.0[per].recent).unwrap_or_default(),
            None => sum.rate as u64,
        })
    }
}

/// Returns the statistics of all databases. `now`: CLOCK_MONOTONIC in microseconds.
fn stats(context: &Context<'_>, now: u64) -> BTreeMap<String, Stats> {
    let segment = context.segment;
    let mut databases: BTreeMap<String, Stats> = BTreeMap::new();
    for totals in (0..segment.sizes().workers).flat_map(|worker| segment.traffic.session_totals(worker)) {
        let since = totals.before_at.max(segment.program.started_micros());
        let seconds = now.saturating_sub(since).max(1_000_000) as f64 / 1e6;
        databases.entry(totals.database.to_string()).or_default().add(&totals, seconds);
    }
    databases
}

fn rows(context: &Context<'_>, values: impl Fn(&Stats) -> Vec<u64>) -> Vec<Row> {
    let row = |(database, stats): (String, Stats)| {
        let numbers = values(&stats).into_iter().map(|number| Some(number.to_string()));
        std::iter::once(Some(database)).chain(numbers).collect()
    };
    stats(context, clock::monotonic_micros()).into_iter().map(row).collect()
}

/// Rows of `SHOW STATS`.
pub(super) fn stats_rows(context: &Context<'_>) -> Vec<Row> {
    rows(context, |stats| stats.totals().chain(stats.averages()).collect())
}

/// Rows of `SHOW STATS_TOTALS`.
pub(super) fn total_rows(context: &Context<'_>) -> Vec<Row> {
    rows(context, |stats| stats.totals().collect())
}

/// Rows of `SHOW STATS_AVERAGES`.
pub(super) fn average_rows(context: &Context<'_>) -> Vec<Row> {
    rows(context, |stats| stats.averages().collect())
}

/// Rows of `SHOW TOTALS`, the sums over all databases.
pub(super) fn sum_rows(context: &Context<'_>) -> Vec<Row> {
    let mut sum = Stats::default();
    for stats in stats(context, clock::monotonic_micros()).values() {
        sum.merge(stats);
    }
    let named = |prefix: &'static str, value: u64, count: &Count| {
        vec![Some(format!("{prefix}_{}", count.name)), Some(value.to_string())]
    };
    let totals = ALL.iter().zip(sum.totals()).map(|(count, value)| named("total", value, count));
    let averages = ALL.iter().zip(sum.averages()).map(|(count, value)| named("avg", value, count));
    totals.chain(averages).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{config, context, segment};

    #[test]
    fn averages_relate_to_the_last_minutes() {
        let segment = segment(1);
        let config = config("");
        let start = segment.program.started_micros();
        let minute = 60_000_000;
        for (worker, user) in [(0, "ann"), (1, "bob")] {
            let counts = segment.traffic.counts(worker, user, "db");
            counts.add(SessionCount::Received, 1000);
            counts.add(SessionCount::ServerAssignments, 1);
            segment.traffic.copy_totals(worker, start + minute);
            segment.traffic.copy_totals(worker, start + 2 * minute);
            counts.add(SessionCount::Received, 600);
            counts.add(SessionCount::ServerAssignments, 2);
            counts.add(SessionCount::WaitMicros, 5000);
            counts.count_statement(0, 30);
            counts.count_statement(1, 50);
            counts.add(SessionCount::IdleInTransactionMicros, 20);
        }
        let context = context(&segment, &config);
        let found = stats(&context, start + 3 * minute);
        let stats = &found["db"];
        let totals: Vec<u64> = stats.totals().collect();
        assert_eq!((totals[3], totals[2], totals[6]), (3200, 4, 160));
        assert_eq!(
            totals[5], 200,
            "transactions last as long as their statements and the pauses between them"
        );
        let averages: Vec<u64> = stats.averages().collect();
        // 1200 bytes in 2 minutes, 40 µs for each statement, 2.5 ms for each assignment.
        assert_eq!((averages[3], averages[6], averages[7]), (10, 40, 2500));
        let total = |name: &str| {
            let rows = sum_rows(&context);
            rows.into_iter().find(|row| row[0].as_deref() == Some(name)).and_then(|row| row[1].clone())
        };
        assert_eq!(total("total_client_bytes").as_deref(), Some("3200"));
        assert_eq!(total("avg_query_time").as_deref(), Some("40"));
    }
}
