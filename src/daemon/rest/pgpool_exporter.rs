//! Metrics with the names, types and labels of pgpool2_exporter 1.2, so that its dashboards and alerts keep working.
//!
//! The exporter turns each number of SHOW POOL_NODES, POOL_BACKEND_STATS and POOL_HEALTH_CHECK_STATS into a
//! metric with the labels host, port and role, and each number of SHOW POOL_CACHE into one without labels. It
//! counts the rows of POOL_PROCESSES and POOL_POOLS.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use super::metrics::MetricsData;
use super::prometheus_text::Page;
use admin::{HealthReport, NodeReport, Reply, Request};
use state::shm::Totals;

/// Appends these metrics to the page. `scrapes`: number of pages, with this one; `elapsed`: time that it has taken
/// so far.
pub(super) fn exporter_metrics(page: &mut Page, data: &MetricsData<'_>, scrapes: u64, elapsed: Duration) {
    // State of the exporter itself. No other process is asked, so a scrape cannot fail.
    page.metric("up", "gauge", "Whether the server is up.", 1);
    page.metric("last_scrape_error", "gauge", "Whether the last scrape failed.", 0);
    page.metric("scrapes_total", "counter", "Scrapes since the start.", scrapes);
    let about = "Duration of the last scrape.";
    page.metric("last_scrape_duration_seconds", "gauge", about, elapsed.as_secs_f64());
    nodes(page, data);
    statistics(page, data);
    health_checks(page, data);
    cache(page, data);
    frontends(page, data);
    backends(page, data);
}

/// Slots for clients. pgpool-II has one per child process.
fn frontends(page: &mut Page, data: &MetricsData<'_>) {
    let mut used: BTreeMap<(String, String), u64> = BTreeMap::new();
    for session in admin::sessions(data.context).filter(|session| !session.user.as_str().is_empty()) {
        *used.entry((session.user.to_string(), session.database.to_string())).or_default() += 1;
    }
    let total = data.overview.processes as u64 * data.context.segment.sizes().sessions_per_worker as u64;
    page.metric("frontend_total", "gauge", "Slots for clients.", total);
    if !used.is_empty() {
        page.family("frontend_used", "gauge", "Clients by user and database.");
    }
    for ((user, database), clients) in &used {
        page.sample("frontend_used", &[("username", user), ("database", database)], clients);
    }
    let about = "Used share of the slots, 0 to 1.";
    page.metric("frontend_used_ratio", "gauge", about, ratio(used.values().sum(), total));
}

/// Slots for connections to backends, altogether and by worker process.
fn backends(page: &mut Page, data: &MetricsData<'_>) {
    let total = admin::connection_slots(data.context);
    let used = data.pools.active_connections + data.pools.idle_connections;
    page.metric("backend_total", "gauge", "Slots for connections to backends.", total);
    page.metric("backend_used", "gauge", "Connections to backends.", used);
    page.metric("backend_used_ratio", "gauge", "Used share of the slots, 0 to 1.", ratio(used, total));
    let total = total / (data.context.segment.sizes().workers as u64).max(1);
    let processes: Vec<(String, u64)> = admin::connections_by_process(data.context)
        .into_iter()
        .map(|(pid, used)| (pid.to_string(), used))
        .collect();
    let mut metric = |name: &str, about: &str, value: &dyn Fn(u64) -> f64| {
        page.family(name, "gauge", about);
        for (pid, used) in &processes {
            page.sample(name, &[("pool_pid", pid)], value(*used));
        }
    };
    let about = "Slots for connections to backends, by child process.";
    metric("backend_by_process_total", about, &|_| total as f64);
    let about = "Used share of the slots, 0 to 1, by child process.";
    metric("backend_by_process_used_ratio", about, &|used| ratio(used, total));
    if processes.iter().any(|(_, used)| *used > 0) {
        page.family("backend_by_process_used", "gauge", "1 for each connection to a backend.");
    }
    for pool in admin::pools(data.context).filter(|pool| pool.row.backend_pid != 0) {
        let [pid, id, node] = [pool.worker.pid.to_string(), pool.pool_id.to_string(), pool.node.to_string()];
        let user = pool.row.user.as_str();
        let database = pool.row.database.as_str();
        let labels = [
            ("pool_pid", pid.as_str()),
            ("pool_id", &id),
            ("backend_id", &node),
            ("username", user),
            ("database", database),
        ];
        page.sample("backend_by_process_used", &labels, 1);
    }
}

fn ratio(used: u64, total: u64) -> f64 {
    if total == 0 { 0.0 } else { used as f64 / total as f64 }
}

const STATUS: &str = "1: up or waiting; 0: down or unused.";

fn nodes(page: &mut Page, data: &MetricsData<'_>) {
    let status = |node: &NodeReport| u64::from(node.status.is_used());
    let all: [Metric<NodeReport>; 3] = [
        ("status", STATUS, &|node| Box::new(status(node))),
        ("select_cnt", "Reads sent to the backend.", &|node| Box::new(node.select_count)),
        ("replication_delay", "Replication delay of the backend; NaN if unknown.", &|node| {
            Box::new(delay(node))
        }),
    ];
    metric_group(page, "pool_nodes", data.nodes.iter().map(|node| (Labels::of_node(node), node)), &all);
}

/// Replication delay in seconds or bytes, as in SHOW POOL_NODES.
fn delay(node: &NodeReport) -> f64 {
    if node.delay_by_time { node.seconds_metric() } else { node.bytes_metric() }
}

fn cache(page: &mut Page, data: &MetricsData<'_>) {
    let Ok(Reply::Table { columns, rows }) = admin::handle(Request::ShowCache, data.context) else { return };
    for (name, value) in columns.iter().zip(rows.iter().flatten()) {
        page.metric(&format!("pool_cache_{name}"), "gauge", "As in SHOW POOL_CACHE.", value);
    }
}

fn statistics(page: &mut Page, data: &MetricsData<'_>) {
    let status = |node: &NodeReport| u64::from(node.status.is_used());
    let all: [Metric<NodeReport>; 1] = [("status", STATUS, &|node| Box::new(status(node)))];
    metric_group(
        page,
        "pool_backend_stats",
        data.nodes.iter().map(|node| (Labels::of_node(node), node)),
        &all,
    );
    let all: [Metric<Totals>; 9] = [
        ("select_cnt", "SELECT statements sent to the backend.", &|totals| Box::new(totals.select)),
        ("insert_cnt", "INSERT statements sent to the backend.", &|totals| Box::new(totals.insert)),
        ("update_cnt", "UPDATE statements sent to the backend.", &|totals| Box::new(totals.update)),
        ("delete_cnt", "DELETE statements sent to the backend.", &|totals| Box::new(totals.delete)),
        ("ddl_cnt", "DDL statements sent to the backend.", &|totals| Box::new(totals.ddl)),
        ("other_cnt", "Other statements sent to the backend.", &|totals| Box::new(totals.other)),
        ("panic_cnt", "PANIC messages of the backend.", &|totals| Box::new(totals.panic)),
        ("fatal_cnt", "FATAL messages of the backend.", &|totals| Box::new(totals.fatal)),
        ("error_cnt", "ERROR messages of the backend.", &|totals| Box::new(totals.error)),
    ];
    metric_group(
        page,
        "pool_backend_stats",
        data.nodes_with_totals().map(|(node, totals)| (Labels::of_node(node), totals)),
        &all,
    );
}

fn health_checks(page: &mut Page, data: &MetricsData<'_>) {
    let rows = admin::health(data.context);
    let all: [Metric<HealthReport>; 11] = [
        ("status", STATUS, &|row| Box::new(u64::from(row.status.is_used()))),
        ("total_count", "Health checks.", &|row| Box::new(row.total_count)),
        ("success_count", "Health checks that succeeded.", &|row| Box::new(row.success_count)),
        ("fail_count", "Health checks that failed.", &|row| Box::new(row.fail_count)),
        ("skip_count", "Health checks that were skipped.", &|row| Box::new(row.skip_count)),
        ("retry_count", "Retries of health checks.", &|row| Box::new(row.retry_count)),
        ("average_retry_count", "Average number of retries per health check.", &|row| {
            Box::new(row.average_retry_count)
        }),
        ("max_retry_count", "Maximum number of retries of a health check.", &|row| {
            Box::new(row.max_retry_count)
        }),
        ("max_duration", "Longest health check in milliseconds.", &|row| Box::new(row.max_duration)),
        ("min_duration", "Shortest health check in milliseconds.", &|row| Box::new(row.min_duration)),
        ("average_duration", "Average duration of health checks in milliseconds.", &|row| {
            Box::new(row.average_duration)
        }),
    ];
    metric_group(page, "pool_health_check_stats", rows.iter().map(|row| (Labels::of_check(row), row)), &all);
}

/// Name, description and value of a metric.
type Metric<'a, T> = (&'a str, &'a str, &'a dyn Fn(&T) -> Box<dyn Display>);

/// Appends several metrics with one sample per row.
fn metric_group<'a, T: 'a>(
    page: &mut Page,
    group: &str,
    rows: impl Iterator<Item = (Labels<'a>, &'a T)>,
    all: &[Metric<'_, T>],
) {
    let rows: Vec<_> = rows.collect();
    for (name, about, value) in all {
        // The exporter declares only these numbers as counters.
        let kind = if name.ends_with("_cnt") { "counter" } else { "gauge" };
        let name = format!("{group}_{name}");
        page.family(&name, kind, about);
        for (Labels { hostname, port, role }, row) in &rows {
            let port = port.to_string();
            page.sample(&name, &[("hostname", hostname), ("port", &port), ("role", role)], value(row));
        }
    }
}

/// Labels of a backend.
struct Labels<'a> {
    hostname: &'a str,
    port: u16,
    role: &'static str,
}

impl<'a> Labels<'a> {
    fn of_node(node: &'a NodeReport) -> Labels<'a> {
        Labels { hostname: &node.host, port: node.port, role: node.role.name() }
    }

    fn of_check(row: &'a HealthReport) -> Labels<'a> {
        Labels { hostname: &row.hostname, port: row.port, role: row.role }
    }
}
