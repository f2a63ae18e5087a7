//! Metrics for Prometheus (`/metrics`).

use std::time::Instant;

use super::ReportContext;
use super::alert_metrics::alert_metrics;
use super::error::ApiError;
use super::pgbouncer_exporter::pgbouncer_metrics;
use super::pgpool_exporter::exporter_metrics;
use super::process_metrics::{process_metrics, standard_metrics};
use super::prometheus_text::Page;
use super::request::MatchedEndpoint;
use admin::{Context, NodeReport, Overview, PoolTotals, Role, WatchdogReport};
use base::identity;
use routing::route::adaptive;
use state::shm::{FailoverReason, HealthRow, MemberState, Totals};

/// Returns the page.
pub(super) fn metrics(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<String, ApiError> {
    let context = &view.admin;
    let begun = Instant::now();
    let nodes = admin::nodes(context);
    let data = MetricsData {
        context,
        overview: admin::overview(context),
        pools: admin::pool_totals(context),
        totals: nodes.iter().map(|node| context.segment.counters.node_totals(node.id)).collect(),
        nodes,
    };
    let mut page = Page::new("pgbalancer_");
    server(&mut page, &data, view);
    nodes_in_use(&mut page, &data);
    pools_and_processes(&mut page, &data);
    statements(&mut page, &data);
    alert_metrics(&mut page, &data, view.metrics_history);
    if let Some(forecasts) = view.rehearsal {
        let about = "1 if the rehearsed failure of the node shows no problem, 0 if it does; NaN if unknown.";
        page.node_metric("failover_ready", "gauge", about, &data.nodes, |node| {
            let forecast = forecasts.iter().find(|forecast| forecast.node == node.id);
            forecast.and_then(|forecast| forecast.is_ready).map_or(f64::NAN, f64::from)
        });
    }
    own_work(&mut page, &data);
    adaptive_balancing(&mut page, &data);
    health_checks(&mut page, &data);
    failovers(&mut page, &data);
    if context.config.memory_cache_enabled {
        cache(&mut page, &data);
    }
    if context.config.mqtt_enabled {
        mqtt(&mut page, &data);
    }
    if let Ok(report) = admin::watchdog(context) {
        watchdog(&mut page, &report);
    }
    let mut usage = view.metrics_history.usage.borrow_mut();
    process_metrics(&mut page, context, &mut usage);
    let mut page = page.with_prefix("process_");
    standard_metrics(&mut page, &usage);
    if context.config.rest_api_exporter_metrics {
        page = page.with_prefix("pgpool2_");
        exporter_metrics(&mut page, &data, view.metrics_history.count_page(), begun.elapsed());
        page = page.with_prefix("pgbouncer_");
        pgbouncer_metrics(&mut page, &data);
    }
    Ok(page.text())
}

/// Data shared by several groups of metrics.
pub(super) struct MetricsData<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) overview: Overview,
    pub(super) pools: PoolTotals,
    pub(super) nodes: Vec<NodeReport>,
    /// Statement counts of each node, in the order of `nodes`.
    totals: Vec<Totals>,
}

impl MetricsData<'_> {
    pub(super) fn nodes_with_totals(&self) -> impl Iterator<Item = (&NodeReport, &Totals)> {
        self.nodes.iter().zip(&self.totals)
    }

    /// Sums a count over all nodes.
    fn sum(&self, count: impl Fn(&Totals) -> u64) -> u64 {
        self.totals.iter().map(count).fold(0, u64::saturating_add)
    }
}

fn server(page: &mut Page, data: &MetricsData<'_>, view: &ReportContext<'_>) {
    let overview = &data.overview;
    page.metric("up", "gauge", "Always 1: pgbalancer is running.", 1);
    page.family("version_info", "gauge", "Version of pgbalancer.");
    page.sample("version_info", &[("version", identity::VERSION)], 1);
    page.metric("start_time_seconds", "gauge", "Start time in unix seconds.", overview.started_at);
    page.metric("uptime_seconds", "gauge", "Seconds since the start.", overview.uptime);
    page.metric("clients", "gauge", "Connected clients.", overview.connections);
    page.metric("clients_max", "gauge", "Maximum number of clients.", overview.max_connections);
    let ready = view.readiness().map_or(f64::NAN, |result| f64::from(result.is_ok()));
    page.metric("ready", "gauge", "1 if new clients can be served; NaN until logins are checked.", ready);
    let paused = "1 while new transactions wait for the end of a pause.";
    page.metric("paused", "gauge", paused, u8::from(overview.paused));
    page.metric("backend_total", "gauge", "Configured nodes.", overview.nodes);
}

fn nodes_in_use(page: &mut Page, data: &MetricsData<'_>) {
    let nodes = &data.nodes;
    let is_up = |node: &NodeReport| node.status.is_used() && node.pg_status != state::shm::PgStatus::Down;
    page.family("backend_up", "gauge", "1 if the node is in use and not known to be down.");
    for node in nodes {
        let role = node.role.name();
        page.node_sample("backend_up", node, &[("role", role)], u8::from(is_up(node)));
    }
    page.node_metric("backend_role", "gauge", "1: primary or main; 0: standby or replica.", nodes, |node| {
        u8::from(matches!(node.role, Role::Primary | Role::Main))
    });
    page.node_metric(
        "backend_weight",
        "gauge",
        "Load balancing weight, relative to the other nodes.",
        nodes,
        |node| node.weight,
    );
    page.node_metric("backend_connections", "gauge", "Open connections to the node.", nodes, |node| {
        node.connections
    });
    let lag = "Replication delay in seconds; NaN if unknown.";
    page.node_metric("backend_replication_lag_seconds", "gauge", lag, nodes, |node| node.seconds_metric());
    let lag = "Replication delay in bytes; NaN if unknown.";
    page.node_metric("backend_replication_lag_bytes", "gauge", lag, nodes, NodeReport::bytes_metric);
    page.family("backend_queries_total", "counter", "Statements sent to the node.");
    for (node, totals) in data.nodes_with_totals() {
        let sent = STATEMENT_KINDS.iter().map(|(_, count)| count(totals)).sum::<u64>();
        page.node_sample("backend_queries_total", node, &[], sent);
    }
    page.family("backend_errors_total", "counter", "Errors received from the node.");
    for (node, totals) in data.nodes_with_totals() {
        for (severity, count) in [("PANIC", totals.panic), ("FATAL", totals.fatal), ("ERROR", totals.error)] {
            page.node_sample("backend_errors_total", node, &[("severity", severity)], count);
        }
    }
}

fn pools_and_processes(page: &mut Page, data: &MetricsData<'_>) {
    let totals = &data.pools;
    let capacity = "Maximum number of connections to nodes that the limits allow the present pools.";
    page.metric("pool_connections_total", "gauge", capacity, totals.total_capacity);
    page.metric(
        "pool_connections_active",
        "gauge",
        "Connections used by a client.",
        totals.active_connections,
    );
    page.metric("pool_connections_idle", "gauge", "Idle connections.", totals.idle_connections);
    page.metric(
        "pool_utilization_percent",
        "gauge",
        "Connections in use in percent of their limit, for the fullest pool and node. At 100, further clients wait.",
        totals.utilization_percent,
    );
    let waiting = "Clients of all pools that wait for a server, without those in the queues of rules.";
    page.metric("pool_clients_waiting", "gauge", waiting, totals.waiting_clients);
    let hits = "Sessions that got a pooled connection.";
    page.metric("pool_hits_total", "counter", hits, data.sum(|totals| totals.pool_hits));
    let misses = "Sessions that needed a new connection.";
    page.metric("pool_misses_total", "counter", misses, data.sum(|totals| totals.pool_misses));
    let overview = &data.overview;
    page.metric("process_total", "gauge", "Worker processes.", overview.processes);
    page.metric(
        "process_active",
        "gauge",
        "Worker processes with a client.",
        overview.processes - overview.idle_workers,
    );
    page.metric("process_idle", "gauge", "Worker processes without a client.", overview.idle_workers);
}

fn statements(page: &mut Page, data: &MetricsData<'_>) {
    page.family("queries_total", "counter", "Statements sent to all nodes.");
    for (kind, count) in STATEMENT_KINDS {
        page.sample("queries_total", &[("type", kind)], data.sum(count));
    }
    let about = "Transactions by result, including single statements outside a transaction block.";
    page.family("transactions_total", "counter", about);
    let ends: [(&str, Count); 2] =
        [("committed", |totals| totals.committed), ("aborted", |totals| totals.aborted)];
    for (end, count) in ends {
        page.sample("transactions_total", &[("status", end)], data.sum(count));
    }
    let reads: [(&str, &str, Count); 4] = [
        ("backend_reads_total", "SELECT statements sent to the node.", |totals| totals.select),
        ("read_batches_total", "Batches of reads that were sent together.", |totals| totals.read_batches),
        ("batched_reads_total", "Reads in these batches.", |totals| totals.batched_reads),
        (
            "repeated_reads_total",
            "Reads that their batch has not answered, and that were sent again.",
            |totals| totals.repeated_reads,
        ),
    ];
    for (name, about, count) in reads {
        page.family(name, "counter", about);
        for (node, totals) in data.nodes_with_totals() {
            page.node_sample(name, node, &[], count(totals));
        }
    }
    page.family("query_duration_seconds", "histogram", "Duration of statements on the node.");
    let segment = data.context.segment;
    for node in &data.nodes {
        let counts = segment.traffic.latency(node.id);
        // Read after the counts: a statement that ends in between only adds to the sum.
        page.histogram("query_duration_seconds", node, &counts, segment.traffic.micros(node.id));
    }
}

/// Metrics of the work that servers do for pgbalancer itself.
fn own_work(page: &mut Page, data: &MetricsData<'_>) {
    let work = admin::own_work(data.context.segment);
    let families = [
        ("own_logins_total", "Logins of pgbalancer itself to servers, by purpose."),
        ("own_queries_total", "Queries of pgbalancer itself, by purpose."),
    ];
    for (column, (name, about)) in families.into_iter().enumerate() {
        page.family(name, "counter", about);
        for it in &work {
            let values = [it.logins as f64, it.queries as f64];
            page.sample(name, &[("purpose", &it.purpose)], values[column]);
        }
    }
}

/// Metrics of adaptive load balancing.
fn adaptive_balancing(page: &mut Page, data: &MetricsData<'_>) {
    let report = admin::adaptive_summary(data.context);
    let enabled = u8::from(data.context.config.is_adaptive());
    page.metric("ai_enabled", "gauge", "1 if load_balance_algorithm is adaptive.", enabled);
    page.metric(
        "ai_learning_rate",
        "gauge",
        "ai_learning_rate: how fast older measurements lose weight.",
        report.learning_rate,
    );
    let rate = "ai_exploration_rate: maximum share of statements sent only to measure a node.";
    page.metric("ai_exploration_rate", "gauge", rate, report.exploration_rate);
    let chosen = "Statements whose node was chosen by the adaptive algorithm.";
    page.metric("ai_decisions_total", "counter", chosen, report.ai_routed_queries);
    let explored = "Statements sent to a node only to measure it.";
    page.metric("ai_exploration_decisions_total", "counter", explored, report.exploration_queries);
    let mut each = |name: &str, about: &str, value: fn(&adaptive::NodeReport) -> f64| {
        page.family(name, "gauge", about);
        for (node, known) in data.nodes.iter().zip(&report.backends) {
            page.node_sample(name, node, &[], value(known));
        }
    };
    let health = "1 if the node is fast and without errors, near 0 if it is very slow or fails, and 0 if it lags or is not in use.";
    each("backend_health_score", health, |node| node.health_score);
    each("ai_response_time_seconds", "Recent average duration of statements.", |node| {
        node.avg_response_time / 1000.0
    });
    each("ai_in_flight", "Statements running on the node.", |node| node.in_flight as f64);
}

type Count = fn(&Totals) -> u64;

/// Statement types and their counters.
const STATEMENT_KINDS: [(&str, Count); 6] = [
    ("SELECT", |totals| totals.select),
    ("INSERT", |totals| totals.insert),
    ("UPDATE", |totals| totals.update),
    ("DELETE", |totals| totals.delete),
    ("DDL", |totals| totals.ddl),
    ("OTHER", |totals| totals.other),
];

fn health_checks(page: &mut Page, data: &MetricsData<'_>) {
    let rows: Vec<HealthRow> =
        data.nodes.iter().map(|node| data.context.segment.nodes.health(node.id)).collect();
    let counted = || data.nodes.iter().zip(&rows);
    page.family("health_check_total", "counter", "Health checks by result.");
    for (node, row) in counted() {
        for (result, count) in [("success", row.success), ("fail", row.fail), ("skip", row.skip)] {
            page.node_sample("health_check_total", node, &[("result", result)], count);
        }
    }
    page.family("health_check_failures_total", "counter", "Health checks that failed.");
    for (node, row) in counted() {
        page.node_sample("health_check_failures_total", node, &[], row.fail);
    }
    page.family(
        "health_check_duration_seconds",
        "histogram",
        "Duration of health checks, including retries.",
    );
    for (node, row) in counted() {
        page.histogram("health_check_duration_seconds", node, &row.classes, row.micros);
    }
}

fn failovers(page: &mut Page, data: &MetricsData<'_>) {
    page.family("failover_total", "counter", "Replaced primaries by reason.");
    for reason in FailoverReason::ALL {
        let count = data.context.segment.events.failovers(reason);
        page.sample("failover_total", &[("reason", reason.name())], count);
    }
    let nodes = &data.nodes;
    let back: u64 = nodes.iter().map(|node| node.attach_count).sum();
    page.metric("failback_total", "counter", "Nodes attached again after a failure or detach.", back);
    page.node_metric(
        "backend_detach_total",
        "counter",
        "Number of times the node was detached or failed.",
        nodes,
        |node| node.detach_count,
    );
    page.node_metric(
        "backend_attach_total",
        "counter",
        "Number of times the node was attached again.",
        nodes,
        |node| node.attach_count,
    );
}

fn cache(page: &mut Page, data: &MetricsData<'_>) {
    let cache = admin::cache(data.context);
    page.metric("cache_hits_total", "counter", "Reads answered from the query cache.", cache.hits);
    let misses = "Cacheable reads that were not in the query cache.";
    page.metric("cache_misses_total", "counter", misses, cache.misses);
    page.metric("cache_stored_total", "counter", "Results stored in the query cache.", cache.stored);
    page.metric("cache_entries", "gauge", "Results in the query cache.", cache.entries);
    page.metric(
        "cache_used_bytes",
        "gauge",
        "Size of all results in the query cache in bytes.",
        cache.used_bytes,
    );
    page.metric("cache_size_bytes", "gauge", "Size of the query cache in bytes.", cache.total_bytes);
}

fn mqtt(page: &mut Page, data: &MetricsData<'_>) {
    let row = data.context.segment.mqtt.get();
    page.metric("mqtt_connected", "gauge", "1 if connected to the broker.", u8::from(row.is_connected));
    page.metric(
        "mqtt_connections_total",
        "counter",
        "Number of connections made to the broker.",
        row.connections,
    );
    page.metric("mqtt_messages_queued", "gauge", "Messages waiting for the broker.", row.queued);
    page.family("mqtt_messages_total", "counter", "Messages by result.");
    for (fate, count) in [("published", row.published), ("dropped", row.dropped), ("refused", row.refused)] {
        page.sample("mqtt_messages_total", &[("result", fate)], count);
    }
    page.metric(
        "mqtt_events_missed_total",
        "counter",
        "Events lost before they could be published.",
        row.missed,
    );
}

/// The state numbers are those used by the existing dashboards.
fn watchdog(page: &mut Page, report: &WatchdogReport) {
    let state = match report.own_state() {
        MemberState::Loading => 1,
        MemberState::Joining => 2,
        MemberState::Initializing | MemberState::Voting | MemberState::Standing => 3,
        MemberState::Leader => 4,
        MemberState::Standby => 5,
        _ => 0,
    };
    let about = "State of this member: 0 down, 1 loading, 2 joining, 3 in an election, 4 leader, 5 standby.";
    page.metric("watchdog_state", "gauge", about, state);
    let about = "1 if the watchdog has a quorum.";
    page.metric("watchdog_quorum", "gauge", about, u8::from(report.has_quorum()));
    page.metric("watchdog_alive_nodes", "gauge", "Active members, including this one.", report.active());
    page.metric("watchdog_total_nodes", "gauge", "Configured watchdog members.", report.members.len());
    let about = "1 if this member is the leader and holds the virtual IP.";
    let holds = report.seen.escalated && report.own_state() == MemberState::Leader;
    page.metric("watchdog_escalated", "gauge", about, u8::from(holds));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fmt::Write;

    use super::super::{History, Host, MetricsHistory, RequestHead};
    use super::*;
    use admin::fixtures::{config, context, segment};
    use state::shm::{
        ConfigFilesRow, CountedFailure, NodeStatus, PoolRow, SessionRow, SessionStatus, WorkerRow,
    };

    fn page(conf: &str) -> String {
        let segment = segment(1);
        let mut config = config(conf);
        config.use_watchdog = true;
        segment.counters.of(0, 1).select.fetch_add(5, std::sync::atomic::Ordering::Relaxed);
        let relaxed = std::sync::atomic::Ordering::Relaxed;
        segment.counters.of(0, 0).committed.fetch_add(4, relaxed);
        segment.counters.of(1, 1).aborted.fetch_add(1, relaxed);
        segment.counters.of(1, 0).pool_hits.fetch_add(3, relaxed);
        segment.counters.of(1, 1).pool_misses.fetch_add(2, relaxed);
        for status in [NodeStatus::Down, NodeStatus::Waiting, NodeStatus::Down] {
            segment.nodes.set_status(1, status, "", 1);
        }
        segment.traffic.counts(0, "ann", "db").count_statement(1, 250);
        segment.traffic.counts(1, "bob", "db").count_statement(1, 90_000_000);
        let mut row = HealthRow { micros: 5_500_000, ..HealthRow::default() };
        row.classes[0] = 2;
        row.classes[12] = 1;
        segment.nodes.set_health(1, &row);
        segment.events.count_failover(FailoverReason::HealthCheck);
        for node in 0..2 {
            let row = PoolRow { backend_pid: 9, ..PoolRow::default() };
            segment.connections.set(0, 0, node, &row);
        }
        segment.workers.set(0, &WorkerRow { pid: 77, ..WorkerRow::default() });
        let session = SessionRow {
            status: SessionStatus::Idle,
            user: "ann".into(),
            database: "db".into(),
            ..SessionRow::default()
        };
        segment.sessions.set(0, 0, &session);
        segment.failures.count(CountedFailure::OnlineRecovery);
        segment.routing.count_primary_read(1, 1);
        let label = state::shm::StatementLabel { fingerprint: 1, ..Default::default() };
        segment.statements.slot(0, 0).unwrap().assign(&label, "SELECT ?");
        let files =
            ConfigFilesRow { pending_restart: 2, certificate_end: Some(9), ..ConfigFilesRow::default() };
        segment.program.set_config_files(&files);
        segment.processes.count_panic(segment.processes.kind("gateway"));
        segment.workers.note_saturation(0, context(&segment, &config).now);
        segment.workers.note_saturation(1, 1);
        config.rest_api_server_token = "token".to_owned();
        let view = ReportContext {
            admin: context(&segment, &config),
            queries_per_second: 0.0,
            host: Host::default(),
            history: &History::default(),
            metrics_history: &MetricsHistory::default(),
            rehearsal: Some(&[]),
            logins: None,
        };
        let found = MatchedEndpoint::find(&RequestHead {
            method: "GET",
            target: "/metrics",
            ..RequestHead::default()
        })
        .ok()
        .unwrap();
        metrics(&view, &found).unwrap()
    }

    #[test]
    fn metrics_show_the_counters_in_shared_memory() {
        let page = page("");
        for line in [
            "pgbalancer_backend_up{node_id=\"0\",hostname=\"one\",role=\"primary\"} 1",
            "pgbalancer_backend_up{node_id=\"1\",hostname=\"/run\",role=\"standby\"} 0",
            "pgbalancer_backend_weight{node_id=\"1\",hostname=\"/run\"} 3",
            "pgbalancer_backend_queries_total{node_id=\"1\",hostname=\"/run\"} 5",
            "pgbalancer_backend_replication_lag_seconds{node_id=\"1\",hostname=\"/run\"} 2.5",
            "pgbalancer_queries_total{type=\"SELECT\"} 5",
            "pgbalancer_backend_detach_total{node_id=\"1\",hostname=\"/run\"} 2",
            "pgbalancer_failback_total 1",
            "# TYPE pgbalancer_failover_total counter",
            "pgbalancer_failover_total{reason=\"health_check\"} 1",
            "pgbalancer_failover_total{reason=\"operator\"} 0",
            "pgbalancer_transactions_total{status=\"committed\"} 4",
            "pgbalancer_transactions_total{status=\"aborted\"} 1",
            "pgbalancer_pool_hits_total 3",
            "pgbalancer_pool_misses_total 2",
            "pgbalancer_query_duration_seconds_bucket{node_id=\"1\",hostname=\"/run\",le=\"0.00025\"} 1",
            "pgbalancer_query_duration_seconds_bucket{node_id=\"1\",hostname=\"/run\",le=\"60\"} 1",
            "pgbalancer_query_duration_seconds_bucket{node_id=\"1\",hostname=\"/run\",le=\"+Inf\"} 2",
            "pgbalancer_query_duration_seconds_sum{node_id=\"1\",hostname=\"/run\"} 90.00025",
            "pgbalancer_query_duration_seconds_count{node_id=\"1\",hostname=\"/run\"} 2",
            "pgbalancer_query_duration_seconds_count{node_id=\"0\",hostname=\"one\"} 0",
            "pgbalancer_health_check_duration_seconds_bucket{node_id=\"1\",hostname=\"/run\",le=\"1\"} 2",
            "pgbalancer_health_check_duration_seconds_bucket{node_id=\"1\",hostname=\"/run\",le=\"2.5\"} 3",
            "pgbalancer_health_check_duration_seconds_sum{node_id=\"1\",hostname=\"/run\"} 5.5",
            "pgbalancer_clients_waiting{reason=\"primary\"} 0",
            "pgbalancer_failed_scripts_total{script=\"online_recovery\"} 1",
            "pgbalancer_config_last_reload_successful 1",
            "pgbalancer_config_restart_pending 2",
            "pgbalancer_certificate_expiry_timestamp_seconds 9",
            "pgbalancer_primary_reads_total{rule=\"continuation\"} 0",
            "pgbalancer_primary_reads_total{rule=\"read\"} 1",
            "pgbalancer_user_statements_total{user=\"bob\",database=\"db\"} 1",
            "pgbalancer_user_statement_seconds_total{user=\"bob\",database=\"db\"} 90",
            "pgbalancer_watchdog_state 0",
            "pgbalancer_watchdog_quorum 0",
            "pgbalancer_process_panics_total{process=\"gateway\"} 1",
            "pgbalancer_process_crashes_total{process=\"gateway\"} 0",
            "pgbalancer_events_total{kind=\"process_crash\"} 0",
            "pgbalancer_open_incidents{kind=\"lag\"} 0",
            "pgbalancer_problems{kind=\"lag\",severity=\"warning\"} 0",
            "pgbalancer_saturated_workers 1",
        ] {
            assert!(page.lines().any(|there| there == line), "{line}\n{page}");
        }
    }

    #[test]
    fn exporter_metrics_are_optional() {
        assert!(!page("").contains("pgpool2_"));
        let page = page("rest_api_exporter_metrics = on");
        for line in [
            "# TYPE pgpool2_pool_nodes_status gauge",
            "pgpool2_pool_nodes_status{hostname=\"one\",port=\"5432\",role=\"primary\"} 1",
            "pgpool2_pool_nodes_status{hostname=\"/run\",port=\"5433\",role=\"standby\"} 0",
            "pgpool2_pool_backend_stats_select_cnt{hostname=\"/run\",port=\"5433\",role=\"standby\"} 5",
            "pgpool2_pool_health_check_stats_average_duration{hostname=\"/run\",port=\"5433\",role=\"standby\"} 0",
            "pgpool2_backend_used 2",
            "pgpool2_backend_total 8",
            "pgpool2_backend_used_ratio 0.25",
            "pgpool2_backend_by_process_total{pool_pid=\"77\"} 4",
            "pgpool2_backend_by_process_used{pool_pid=\"77\",pool_id=\"0\",backend_id=\"1\",username=\"\",database=\"\"} 1",
            "pgpool2_backend_by_process_used_ratio{pool_pid=\"77\"} 0.5",
        ] {
            assert!(page.lines().any(|there| there == line), "{line}\n{page}");
        }
    }

    /// Names, types and labels of pgpool2_exporter 1.2.2.
    #[test]
    fn exporter_metrics_have_its_names_types_and_labels() {
        const NODE: &str = "hostname port role";
        let groups: [(&str, &[&str], &str, &str); 12] = [
            ("", &["up", "last_scrape_error", "last_scrape_duration_seconds"], "gauge", ""),
            ("", &["scrapes_total"], "counter", ""),
            ("pool_nodes_", &["status", "replication_delay"], "gauge", NODE),
            ("pool_nodes_", &["select_cnt"], "counter", NODE),
            ("pool_backend_stats_", &["status"], "gauge", NODE),
            (
                "pool_backend_stats_",
                &[
                    "select_cnt",
                    "insert_cnt",
                    "update_cnt",
                    "delete_cnt",
                    "ddl_cnt",
                    "other_cnt",
                    "panic_cnt",
                    "fatal_cnt",
                    "error_cnt",
                ],
                "counter",
                NODE,
            ),
            (
                "pool_health_check_stats_",
                &[
                    "status",
                    "total_count",
                    "success_count",
                    "fail_count",
                    "skip_count",
                    "retry_count",
                    "average_retry_count",
                    "max_retry_count",
                    "max_duration",
                    "min_duration",
                    "average_duration",
                ],
                "gauge",
                NODE,
            ),
            (
                "pool_cache_",
                &[
                    "num_cache_hits",
                    "num_selects",
                    "cache_hit_ratio",
                    "num_hash_entries",
                    "used_hash_entries",
                    "num_cache_entries",
                    "used_cache_entries_size",
                    "free_cache_entries_size",
                    "fragment_cache_entries_size",
                ],
                "gauge",
                "",
            ),
            (
                "",
                &[
                    "frontend_total",
                    "frontend_used_ratio",
                    "backend_total",
                    "backend_used",
                    "backend_used_ratio",
                ],
                "gauge",
                "",
            ),
            ("", &["frontend_used"], "gauge", "username database"),
            ("backend_by_process_", &["total", "used_ratio"], "gauge", "pool_pid"),
            ("backend_by_process_", &["used"], "gauge", "pool_pid pool_id backend_id username database"),
        ];
        let expected: BTreeSet<String> = groups
            .iter()
            .flat_map(|(group, names, kind, labels)| {
                names.iter().map(move |name| format!("pgpool2_{group}{name} {kind} {labels}"))
            })
            .collect();
        assert_eq!(families(&page("rest_api_exporter_metrics = on"), "pgpool2_"), expected);
    }

    /// Names, types and labels of pgbouncer_exporter 0.12.1.
    #[test]
    fn pgbouncer_metrics_have_the_names_types_and_labels_of_its_exporter() {
        let groups: [(&str, &str, &str, &str); 8] = [
            ("", "up", "gauge", ""),
            ("", "version_info", "gauge", "version"),
            (
                "databases_",
                "pool_size reserve_pool max_connections current_connections paused disabled",
                "gauge",
                "name host port database force_user pool_mode",
            ),
            (
                "pools_",
                "client_active_connections client_waiting_connections client_active_cancel_connections \
                 client_waiting_cancel_connections client_maxwait_seconds server_active_connections \
                 server_active_cancel_connections server_being_canceled_connections server_idle_connections \
                 server_used_connections server_testing_connections server_login_connections",
                "gauge",
                "database user",
            ),
            (
                "stats_totals_",
                "queries_pooled_total queries_total sql_transactions_pooled_total client_parses_total \
                 server_parses_total binds_total server_assignments_total received_bytes_total sent_bytes_total \
                 queries_duration_seconds_total client_wait_seconds_total server_in_transaction_seconds_total",
                "counter",
                "database",
            ),
            ("", "client_connections", "gauge", "database user application_name state"),
            (
                "",
                "databases users pools free_clients used_clients login_clients free_servers used_servers \
                 cached_dns_names cached_dns_zones in_flight_dns_queries",
                "gauge",
                "",
            ),
            ("config_", "max_client_connections max_user_connections", "gauge", ""),
        ];
        let expected: BTreeSet<String> = groups
            .iter()
            .flat_map(|(group, names, kind, labels)| {
                names.split(' ').map(move |name| format!("pgbouncer_{group}{name} {kind} {labels}"))
            })
            .collect();
        assert_eq!(families(&page("rest_api_exporter_metrics = on"), "pgbouncer_"), expected);
    }

    /// Returns name, type and labels of each metric with this prefix.
    fn families(page: &str, prefix: &str) -> BTreeSet<String> {
        let mut lines = page.lines().peekable();
        let mut found = BTreeSet::new();
        while let Some(line) = lines.next() {
            let Some(family) = line.strip_prefix("# TYPE ").filter(|family| family.starts_with(prefix))
            else {
                continue;
            };
            let sample = lines.peek().unwrap();
            let labels = sample.split(['{', ',']).filter_map(|part| part.split_once("=\""));
            let labels: Vec<&str> = labels.map(|(label, _)| label).collect();
            found.insert(format!("{family} {}", labels.join(" ")));
        }
        found
    }

    #[test]
    fn host_names_in_labels_are_escaped() {
        let page = page("backend_hostname1 = 'a\"b'");
        assert!(page.contains("hostname=\"a\\\"b\""), "{page}");
    }

    const HEAD: &str = "\
# Metrics

Metrics of the page `/metrics` in the text format of Prometheus, with `rest_api_enabled = on`. This page is generated from
the code (`UPDATE_METRICS_PAGE=1 cargo test --lib metrics`). Counters start at zero when pgbalancer starts, and survive the
restart of single processes. `role` is primary or standby (main or replica without streaming replication). Histograms have
the bounds 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250 and 500 ms, 1, 2.5, 5, 10, 30 and 60 s.

`pgbalancer_failover_total` by `reason`: `health_check` (the health check failed), `session` (a session could not reach the
primary), `shutdown` (the primary reported its shutdown to a session), `false_primary` (one of two primaries was detached),
`operator` (promote, switchover or detach by an operator), `roles` (the servers changed their roles themselves).

A statement outside a transaction block counts as one transaction. A client that disconnects inside a block aborts its
transaction. Some gauges end in `_total`, against the conventions of Prometheus: existing pgbalancer dashboards use these
names.

`PGPOOL EXPLAIN ROUTE` explains the `rule` of a statement in `pgbalancer_primary_reads_total`. `continuation` stands for reads
that must follow an open batch, cursor or failed transaction. Metrics by `user` and `database` name the first 200 pairs;
the others are added up as `(others)`.

`process` is `supervisor`, `worker`, or the name of a service in the log, such as `gateway`. Parser processes add only their CPU
time, to the kind of their parent and when they end. Scripts and the old program of an upgrade do not count.

With [several clusters](../clusters.md#operate), each sample has the label `pgbalancer_cluster`. The gauge `pgbalancer_cluster_up` is 1 if
a cluster runs and has returned its metrics.

With `rest_api_exporter_metrics = on` the page also contains the metrics of pgpool2_exporter 1.2 with their names, types and
labels (`pgpool2_up`, `pgpool2_pool_nodes_*`, `pgpool2_pool_backend_stats_*`, `pgpool2_pool_health_check_stats_*`,
`pgpool2_pool_cache_*`, `pgpool2_frontend_*`, `pgpool2_backend_*`), and those of pgbouncer_exporter 0.12 (`pgbouncer_*`, except
`pgbouncer_process_*`), so that their dashboards keep working.

| metric | type | labels | description |
|---|---|---|---|
";

    /// Returns the reference page of all metrics.
    fn document() -> String {
        let text =
            page("mqtt_enabled = on\nmemory_cache_enabled = on\notlp_endpoint = 'http://localhost:4318'");
        let mut lines = HEAD.to_owned();
        let mut about = "";
        let mut kind = "";
        for line in text.lines() {
            let words: Vec<&str> = line.splitn(4, ' ').collect();
            match words[..] {
                ["#", "HELP", _, help] => about = help,
                ["#", "TYPE", _, what] => kind = what,
                // The first sample of a metric has all its labels.
                _ if !kind.is_empty() => {
                    let name = line.split(['{', ' ']).next().unwrap().trim_end_matches("_bucket");
                    let labels: Vec<String> = line
                        .split(['{', ','])
                        .filter_map(|part| part.split_once("=\""))
                        .map(|(label, _)| format!("`{label}`"))
                        .collect();
                    let _ = writeln!(lines, "| `{name}` | {kind} | {} | {about} |", labels.join(", "));
                    kind = "";
                }
                _ => {}
            }
        }
        lines
    }

    #[test]
    fn metrics_page_is_up_to_date() {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../doc/ref/metrics.md");
        if std::env::var_os("UPDATE_METRICS_PAGE").is_some() {
            std::fs::write(&path, document()).unwrap();
        }
        let there = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(there == document(), "UPDATE_METRICS_PAGE=1 cargo test --lib metrics rewrites it");
    }
}
