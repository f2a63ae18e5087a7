//! Metrics with the names, types and labels of pgbouncer_exporter 0.12, so that its dashboards and alerts keep working.
//!
//! Like the exporter, this turns columns of the admin console's reports into metrics.

use super::metrics::MetricsData;
use super::prometheus_text::Page;
use admin::pgbouncer::{REPORTS, Row, client_counts, version};

/// Metrics made from a report with one row per database or pool.
struct Group {
    report: &'static str,
    prefix: &'static str,
    kind: &'static str,
    /// Columns with the values of the labels.
    labels: &'static [&'static str],
    /// Column, name of the metric, and factor.
    metrics: &'static [(&'static str, &'static str, f64)],
}

const MICROSECONDS: f64 = 1e-6;

const GROUPS: [Group; 3] = [
    Group {
        report: "databases",
        prefix: "databases_",
        kind: "gauge",
        labels: &["name", "host", "port", "database", "force_user", "pool_mode"],
        metrics: &[
            ("pool_size", "pool_size", 1.0),
            ("reserve_pool_size", "reserve_pool", 1.0),
            ("max_connections", "max_connections", 1.0),
            ("current_connections", "current_connections", 1.0),
            ("paused", "paused", 1.0),
            ("disabled", "disabled", 1.0),
        ],
    },
    Group {
        report: "pools",
        prefix: "pools_",
        kind: "gauge",
        labels: &["database", "user"],
        metrics: &[
            ("cl_active", "client_active_connections", 1.0),
            ("cl_waiting", "client_waiting_connections", 1.0),
            ("cl_active_cancel_req", "client_active_cancel_connections", 1.0),
            ("cl_waiting_cancel_req", "client_waiting_cancel_connections", 1.0),
            ("maxwait", "client_maxwait_seconds", 1.0),
            ("sv_active", "server_active_connections", 1.0),
            ("sv_active_cancel", "server_active_cancel_connections", 1.0),
            ("sv_being_canceled", "server_being_canceled_connections", 1.0),
            ("sv_idle", "server_idle_connections", 1.0),
            ("sv_used", "server_used_connections", 1.0),
            ("sv_tested", "server_testing_connections", 1.0),
            ("sv_login", "server_login_connections", 1.0),
        ],
    },
    Group {
        report: "stats_totals",
        prefix: "stats_totals_",
        kind: "counter",
        labels: &["database"],
        metrics: &[
            ("query_count", "queries_pooled_total", 1.0),
            ("query_count", "queries_total", 1.0),
            ("query_time", "queries_duration_seconds_total", MICROSECONDS),
            ("bytes_received", "received_bytes_total", 1.0),
            ("bytes_sent", "sent_bytes_total", 1.0),
            ("wait_time", "client_wait_seconds_total", MICROSECONDS),
            ("xact_count", "sql_transactions_pooled_total", 1.0),
            ("xact_time", "server_in_transaction_seconds_total", MICROSECONDS),
            ("client_parse_count", "client_parses_total", 1.0),
            ("server_parse_count", "server_parses_total", 1.0),
            ("bind_count", "binds_total", 1.0),
            ("server_assignment_count", "server_assignments_total", 1.0),
        ],
    },
];

/// Rows of `SHOW LISTS` and `SHOW CONFIG`, and the names of their metrics.
const SINGLE: [(&str, &[(&str, &str)]); 2] = [
    (
        "lists",
        &[
            ("databases", "databases"),
            ("users", "users"),
            ("pools", "pools"),
            ("free_clients", "free_clients"),
            ("used_clients", "used_clients"),
            ("login_clients", "login_clients"),
            ("free_servers", "free_servers"),
            ("used_servers", "used_servers"),
            ("dns_names", "cached_dns_names"),
            ("dns_zones", "cached_dns_zones"),
            ("dns_queries", "in_flight_dns_queries"),
        ],
    ),
    (
        "config",
        &[
            ("max_client_conn", "config_max_client_connections"),
            ("max_user_connections", "config_max_user_connections"),
        ],
    ),
];

/// A report of the admin console.
struct Table {
    columns: Vec<&'static str>,
    rows: Vec<Row>,
}

impl Table {
    fn read(report: &str, data: &MetricsData<'_>) -> Table {
        let report = REPORTS.iter().find(|known| known.name == report);
        Table {
            columns: report.iter().flat_map(|report| report.columns).map(|column| column.name).collect(),
            rows: report.map(|report| (report.rows)(data.context)).unwrap_or_default(),
        }
    }

    /// Returns a value; NULL is an empty text.
    fn value<'a>(&self, row: &'a Row, column: &str) -> &'a str {
        let place = self.columns.iter().position(|name| *name == column);
        place.and_then(|place| row.get(place)?.as_deref()).unwrap_or_default()
    }
}

/// Appends these metrics to the page.
pub(super) fn pgbouncer_metrics(page: &mut Page, data: &MetricsData<'_>) {
    page.metric("up", "gauge", "Whether pgbouncer answers: always 1.", 1);
    page.family("version_info", "gauge", "Version in the answer to SHOW VERSION.");
    page.sample("version_info", &[("version", &version())], 1);
    for group in &GROUPS {
        let table = Table::read(group.report, data);
        if table.rows.is_empty() {
            continue;
        }
        for (column, name, factor) in group.metrics {
            let name = format!("{}{name}", group.prefix);
            page.family(&name, group.kind, &description(column, group.report));
            for row in &table.rows {
                let labels: Vec<(&str, &str)> =
                    group.labels.iter().map(|label| (*label, table.value(row, label))).collect();
                let value = table.value(row, column).parse::<f64>().unwrap_or_default();
                page.sample(&name, &labels, value * factor);
            }
        }
    }
    for (report, metrics) in SINGLE {
        let table = Table::read(report, data);
        for (key, name) in metrics {
            let is_it = |row: &&Row| row.first().is_some_and(|found| found.as_deref() == Some(key));
            let value = table.rows.iter().find(is_it).and_then(|row| row.get(1)?.as_deref());
            page.metric(name, "gauge", &description(key, report), value.unwrap_or("0"));
        }
    }
    clients(page, data);
}

fn description(column: &str, report: &str) -> String {
    format!("{column} in SHOW {} of pgbouncer.", report.to_ascii_uppercase())
}

fn clients(page: &mut Page, data: &MetricsData<'_>) {
    const LABELS: [&str; 4] = ["database", "user", "application_name", "state"];
    let counts = client_counts(data.context);
    if !counts.is_empty() {
        page.family("client_connections", "gauge", "Clients by database, user, application and state.");
    }
    for (values, count) in &counts {
        let labels: Vec<(&str, &str)> = LABELS.into_iter().zip(values.iter().map(String::as_str)).collect();
        page.sample("client_connections", &labels, count);
    }
}
