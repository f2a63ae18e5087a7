//! Metrics that alerts need: waiting clients, failures, configuration files, routing and traffic by user.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use strum::IntoEnumIterator;

use super::metrics::MetricsData;
use super::process_metrics::RecentUsage;
use super::prometheus_text::Page;
use super::statements::{EarlierTimes, statement_metrics};
use admin::TrafficRow;
use admin::watch_report::ReceivedReport;
use base::types::NodeId;
use routing::route;
use state::shm::{CountedFailure, OTHERS, PinCause};

/// Maximum number of users and databases with metrics of their own.
const MAX_USERS: usize = 200;

/// Data that is kept between pages.
#[derive(Default)]
pub struct MetricsHistory {
    /// Whether each user and database has metrics of its own; the others share one label. A pair keeps its label while it
    /// has a row in shared memory, since a counter must not decrease.
    users: RefCell<BTreeMap<(String, String), bool>>,
    pages: Cell<u64>,
    statements: RefCell<EarlierTimes>,
    pub(super) usage: RefCell<RecentUsage>,
    /// The last report of each node to this process. A page must not wait for their files.
    pub(super) watch_reports: RefCell<BTreeMap<NodeId, ReceivedReport>>,
}

impl MetricsHistory {
    /// Counts a page, and returns the number of pages.
    pub(super) fn count_page(&self) -> u64 {
        self.pages.set(self.pages.get() + 1);
        self.pages.get()
    }

    /// Frees the labels of pairs that have no row any more, and gives free labels to new pairs.
    fn update_users(&self, pairs: BTreeSet<(String, String)>) {
        let mut known = self.users.borrow_mut();
        known.retain(|pair, _| pairs.contains(pair));
        let mut free = known.values().filter(|has_label| **has_label).count()..MAX_USERS;
        for pair in pairs {
            known.entry(pair).or_insert_with(|| free.next().is_some());
        }
    }

    /// Returns the labels for a user and database.
    fn labels(&self, user: String, database: String) -> (String, String) {
        let pair = (user, database);
        if self.users.borrow().get(&pair) == Some(&true) {
            pair
        } else {
            (OTHERS.to_owned(), OTHERS.to_owned())
        }
    }
}

/// Appends these metrics to the page.
pub(super) fn alert_metrics(page: &mut Page, data: &MetricsData<'_>, history: &MetricsHistory) {
    waiting(page, data);
    pins(page, data);
    statement_metrics(page, data.context, &mut history.statements.borrow_mut());
    config_files(page, data);
    failures(page, data);
    statement_rules(page, data);
    faults(page, data);
    rejoins(page, data, &history.watch_reports.borrow());
    page.node_metric(
        "backend_replication_lag_unknown",
        "gauge",
        "1 if the node serves reads and its replication delay is not known.",
        &data.nodes,
        |node| {
            let is_checked = data.context.config.sr_check_period.is_some() && node.status.is_used();
            u8::from(is_checked && node.replication_lag_bytes.is_none())
        },
    );
    let about = "SELECT statements that were sent to the primary, by routing rule.";
    page.family("primary_reads_total", "counter", about);
    let counts = data.context.segment.routing.primary_reads();
    for ((_, rule), count) in route::numbered_rules().zip(counts) {
        page.sample("primary_reads_total", &[("rule", rule)], count);
    }
    let about = "Statements that waited for a server and then ran alone.";
    page.family("unbatched_statements_total", "counter", about);
    for (reason, count) in data.context.segment.routing.unbatched_counts() {
        page.sample("unbatched_statements_total", &[("reason", &reason.to_string())], count);
    }
    traffic(page, data, history);
    traces(page, data);
}

fn faults(page: &mut Page, data: &MetricsData<'_>) {
    let about = "1 if the server does not answer, has diverged, does not follow the primary, or has a stalled or full disk.";
    page.node_metric("backend_faulty", "gauge", about, &data.nodes, |node| u8::from(!node.fault.is_empty()));
    let refusal = data.context.segment.nodes.refusal();
    let about = "1 while no standby may replace the lost primary.";
    page.metric("failover_refused", "gauge", about, u8::from(refusal.is_some()));
    let losses = refusal.map_or([Some(0); 2], |row| [row.loss_bytes, row.loss_seconds]);
    let [bytes, seconds] = losses.map(|loss| loss.map_or(f64::NAN, |loss| loss as f64));
    let about = "WAL that the best standby lacks while a failover is refused; NaN if unknown.";
    page.metric("failover_refused_loss_bytes", "gauge", about, bytes);
    let about = "Time in which the primary wrote that WAL; NaN if unknown.";
    page.metric("failover_refused_loss_seconds", "gauge", about, seconds);
}

/// As for `bctl doctor`, each node must report if there is a token, and otherwise those that have done so before.
fn rejoins(page: &mut Page, data: &MetricsData<'_>, reports: &BTreeMap<NodeId, ReceivedReport>) {
    let config = data.context.config;
    let has_token = !config.rest_api_server_token.is_empty();
    let watched: Vec<_> =
        data.nodes.iter().filter(|node| has_token || reports.contains_key(&node.id)).collect();
    if watched.is_empty() {
        return;
    }
    let about = "1 if the watch of the server reports that it could rejoin; 0 after a problem, or without a recent report.";
    page.family("rejoin_ready", "gauge", about);
    let backends = config.backends();
    for node in watched {
        let backend = backends.iter().find(|backend| backend.id == node.id);
        let is_ready = reports.get(&node.id).zip(backend).is_some_and(|(last, backend)| {
            last.is_current(config, backend, data.context.now) && last.report.problem.is_none()
        });
        page.node_sample("rejoin_ready", node, &[], u8::from(is_ready));
    }
}

fn traces(page: &mut Page, data: &MetricsData<'_>) {
    if data.context.config.otlp_endpoint.is_empty() {
        return;
    }
    let (sent, dropped) = data.context.segment.failures.spans();
    page.family("spans_total", "counter", "Traced statements by result.");
    for (result, count) in [("sent", sent), ("dropped", dropped)] {
        page.sample("spans_total", &[("result", result)], count);
    }
}

fn waiting(page: &mut Page, data: &MetricsData<'_>) {
    let waits = admin::waiting_clients(data.context);
    page.family("clients_waiting", "gauge", "Clients with a statement that no server has received yet.");
    for wait in &waits {
        page.sample("clients_waiting", &[("reason", wait.reason)], wait.clients);
    }
    page.family("longest_wait_seconds", "gauge", "Longest current wait of such a client.");
    for wait in &waits {
        page.sample("longest_wait_seconds", &[("reason", wait.reason)], wait.longest_seconds);
    }
    let about = "Clients that a program before an upgrade still serves.";
    let clients = admin::clients_of_old_program(data.context).map_or(f64::NAN, |count| count as f64);
    page.metric("clients_of_old_program", "gauge", about, clients);
}

fn pins(page: &mut Page, data: &MetricsData<'_>) {
    let causes: Vec<PinCause> = admin::pinned_sessions(data.context.segment).map(|it| it.pin_cause).collect();
    page.family(
        "pinned_sessions",
        "gauge",
        "Sessions that keep a server connection between their transactions.",
    );
    for cause in PinCause::iter().filter(|cause| *cause != PinCause::None) {
        let count = causes.iter().filter(|it| **it == cause).count();
        page.sample("pinned_sessions", &[("cause", cause.into())], count);
    }
}

fn config_files(page: &mut Page, data: &MetricsData<'_>) {
    let files = data.context.segment.program.config_files();
    page.metric(
        "config_last_reload_successful",
        "gauge",
        "0 if the last reload has rejected a configuration file, or a renewed certificate is invalid.",
        u8::from(!files.is_rejected && !files.is_tls_rejected),
    );
    page.metric(
        "config_last_reload_success_timestamp_seconds",
        "gauge",
        "Last start or reload that has accepted all configuration files.",
        files.accepted_at,
    );
    page.metric(
        "config_restart_pending",
        "gauge",
        "Parameters with changes that take effect after a restart.",
        files.pending_restart,
    );
    if let Some(end) = files.certificate_end {
        let about = "End of the certificate in ssl_cert, or of its issuer if that is earlier.";
        page.metric("certificate_expiry_timestamp_seconds", "gauge", about, end);
    }
}

fn statement_rules(page: &mut Page, data: &MetricsData<'_>) {
    let rules = admin::statement_rules(data.context);
    let mut metric = |name: &str, kind, about: &str, value: fn(&admin::RuleReport) -> u64| {
        page.family(name, kind, about);
        for rule in &rules {
            page.sample(name, &[("rule", rule.name.as_str())], value(rule));
        }
    };
    metric("rule_matched_total", "counter", "Statements that have matched a rule.", |rule| rule.matched);
    metric("rule_queued_total", "counter", "Statements that a rule has queued.", |rule| rule.queued);
    metric("rule_running", "gauge", "Statements that count towards the limit of a rule.", |rule| {
        rule.running
    });
    metric("rule_waiting", "gauge", "Statements in the queue of a rule.", |rule| rule.waiting);
}

fn failures(page: &mut Page, data: &MetricsData<'_>) {
    let mut metric = |name: &str, label: &str, about: &str, kinds: &[CountedFailure]| {
        page.family(name, "counter", about);
        for kind in kinds {
            page.sample(name, &[(label, kind.name())], data.context.segment.failures.get(*kind));
        }
    };
    let about = "Scripts and other changes of the cluster that have failed.";
    metric("failed_scripts_total", "script", about, &CountedFailure::SCRIPTS);
    metric("failed_logins_total", "interface", "Logins that were refused.", &CountedFailure::LOGINS);
    let about = "Statements and transactions that have exceeded a time limit.";
    metric("timeouts_total", "parameter", about, &CountedFailure::TIMEOUTS);
    let rejected = data.context.segment.failures.get(CountedFailure::BlockedStatement);
    let about = "Statements that were rejected because an operator has blocked them.";
    page.metric("blocked_statements_total", "counter", about, rejected);
    let dropped = data.context.segment.failures.get(CountedFailure::DroppedTempTables);
    let about = "Times that a session has lost its empty temporary tables, by drop_empty_temp_tables.";
    page.metric("temp_table_losses_total", "counter", about, dropped);
}

fn traffic(page: &mut Page, data: &MetricsData<'_>, history: &MetricsHistory) {
    let mut sums: BTreeMap<(String, String), (u64, u64, f64)> = BTreeMap::new();
    let rows = admin::traffic(data.context).traffic;
    history.update_users(rows.iter().map(|row| (row.user.clone(), row.database.clone())).collect());
    for row in rows {
        let TrafficRow { user, database, statements, errors, duration_seconds, .. } = row;
        let sum = sums.entry(history.labels(user, database)).or_default();
        *sum = (sum.0 + statements, sum.1 + errors, sum.2 + duration_seconds);
    }
    let mut metric = |name: &str, about: &str, value: &dyn Fn(&(u64, u64, f64)) -> String| {
        if !sums.is_empty() {
            page.family(name, "counter", about);
        }
        for ((user, database), sum) in &sums {
            page.sample(name, &[("user", user), ("database", database)], value(sum));
        }
    };
    metric("user_statements_total", "Completed statements by user and database.", &|sum| sum.0.to_string());
    metric("user_errors_total", "Errors by user and database.", &|sum| sum.1.to_string());
    metric("user_statement_seconds_total", "Duration of statements by user and database.", &|sum| {
        sum.2.to_string()
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_user_labels_is_limited() {
        let history = MetricsHistory::default();
        let label = |number: usize| history.labels(number.to_string(), "db".to_owned()).0;
        let update = |numbers: std::ops::Range<usize>| {
            history.update_users(numbers.map(|it| (it.to_string(), "db".to_owned())).collect())
        };
        update(0..MAX_USERS);
        update(0..MAX_USERS + 2);
        for number in 0..MAX_USERS {
            assert_eq!(label(number), number.to_string());
        }
        assert_eq!([label(MAX_USERS), label(MAX_USERS + 1), label(3)], [OTHERS, OTHERS, "3"]);
        update(1..MAX_USERS + 3);
        assert!(label(MAX_USERS) == OTHERS && label(MAX_USERS + 2) != OTHERS);
    }
}
