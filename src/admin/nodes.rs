//! Reports on backends.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Serialize, Serializer};

use super::incidents::standby_problem;
use super::{Context, NodeFault, connection_counts, time_text};
use base::net::{ServerAddress, join_port};
use base::report::{report, timestamp};
use base::types::NodeId;
use cluster::probe::seconds_text;
use state::config::{Backend, ClusteringMode, Config, ShowRow};
use state::shm::{NodeRow, NodeStatus, PgRole, PgStatus, Segment, TimelineState};

/// Number of check periods, plus seconds, after which a result of the replication check is outdated.
///
/// The additional seconds are needed because the check may be waiting for a host.
const FRESH_PERIODS: u64 = 3;
const FRESH_SECONDS: u64 = 60;

report! {
    /// Backend node.
    #[derive(Debug, Clone, PartialEq)]
    pub struct NodeReport {
        /// Node number.
        id: usize => bctl(1, "ID"),
        /// Shortest name that tells the node from the others: the first label of its host, the host, or host and port.
        name: String,
        /// Host name, or the directory of the Unix socket.
        host: String => bctl(2, "Host").column("Host", 15),
        /// Port.
        port: u16 => bctl(3, "Port").column("Port", 5),
        /// Status in pgbalancer: up, down, waiting, unused or quarantine.
        #[serde(serialize_with = "serialize_status")]
        #[schemars(with = "String")]
        status: NodeStatus,
        /// Like `status`, but also detached (by an operator), lagging (beyond `delay_threshold`), and the faults of
        /// a node in use: no_answer, diverged, duplicate, pooler, not_following, disk_stalled and disk_full.
        state: &'static str => bctl(4, "Status").read_as("state|status").column("Status", 8),
        /// Description of the server's fault; empty if none is known.
        fault: &'static str => bctl(6, "Fault").detail().optional(),
        /// Only for a standby in use that has an open incident `lag` or `node_slow`: the summary of that incident.
        #[serde(skip_serializing_if = "Option::is_none")]
        problem: Option<String> => bctl(19, "Problem").major().optional(),
        /// Load balancing weight, relative to the other nodes.
        weight: f64 => bctl(8, "Weight").minor(),
        /// Role in pgbalancer: primary, standby, main or replica; unknown while no node can be asked.
        #[schemars(with = "String")]
        role: Role => bctl(9, "Role").column("Role", 7),
        /// Replication delay in bytes; null if unknown.
        replication_lag: Option<u64> => bctl(13, "Replication Lag").bytes().column("Rep Lag", 8),
        /// Result of a connection attempt: up, down or unknown.
        #[serde(serialize_with = "serialize_pg_status")]
        #[schemars(with = "String")]
        pg_status: PgStatus => bctl(11, "PostgreSQL Status").detail(),
        /// Role reported by PostgreSQL: primary, standby or unknown.
        pg_role: &'static str => bctl(12, "PostgreSQL Role").detail(),
        /// Replication delay in bytes; null if unknown.
        replication_lag_bytes: Option<u64>,
        /// Replication delay in seconds; null if unknown.
        replication_lag_seconds: Option<f64> => bctl(14, "Replication Delay").seconds().detail(),
        /// `state` of pg_stat_replication.
        replication_state: String => bctl(15, "Replication State").detail(),
        /// `sync_state` of pg_stat_replication.
        replication_sync_state: String => bctl(16, "Replication Sync State").detail(),
        /// SELECT statements sent to the node since the start.
        select_count: u64 => bctl(17, "Selects").detail(),
        /// Open connections to the node.
        connections: u64 => bctl(18, "Connections").detail(),
        /// Last change of status or role (unix seconds).
        last_status_change: Option<u64> => bctl(7, "Last Status Change").time().detail(),
        /// Reason of the status; may be empty.
        reason: String => bctl(5, "Reason").detail(),
        /// Reason of the role; empty if it was not checked.
        role_reason: String => bctl(10, "Role Reason").detail(),
        /// Host from which standbys stream.
        replication_host: String,
        /// Port from which standbys stream.
        replication_port: u16,
        /// `backend_application_name`.
        application_name: String,
        /// Timeline of the server; null if unknown.
        timeline: Option<u32>,
        /// True if the server is known not to follow the primary, for example because a failover has replaced it.
        diverged: bool,
        /// True if the server can be neither the primary nor a standby with its present data.
        needs_rebuild: bool,
        /// This server or the primary has returned with older data, so it must not be rewound.
        parted_by_restore: bool,
        /// True if the server runs as a primary, and a recorded, undisputed failover has replaced it.
        replaced: bool,
        /// Timeline that a failover has left on the node, and that `pgbalancer rejoin` may rewind; null if there is none.
        rewind_timeline: Option<u32>,
        /// True if the node was the primary of that timeline.
        rewind_as_primary: bool,
        /// Timeline of the last primary at the last check of this node; null if unknown.
        recorded_timeline: Option<u32>,
        /// Start of the server that has answered the last check (unix microseconds); null if unknown.
        started_at: Option<u64>,
        /// Status in the reports of pgpool-II, which have no faults. A second primary is attached, but gets no statements.
        #[serde(skip)]
        pgpool_status: NodeStatus,
        /// Share of the reads, 0 to 1.
        #[serde(skip)]
        share: f64,
        /// Replication delay; `None` if unknown.
        #[serde(skip)]
        delay_micros: Option<u64>,
        /// True if `delay_threshold_by_time` is set, so that pgpool-II shows the delay as time.
        #[serde(skip)]
        delay_by_time: bool,
        /// How often the node was detached.
        #[serde(skip)]
        detach_count: u64,
        /// How often the node was attached again.
        #[serde(skip)]
        attach_count: u64,
    }
}

/// Role of a node in pgbalancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Receives writes, in streaming replication.
    Primary,
    /// Replays the writes of the primary.
    Standby,
    /// No node could be asked for its role yet.
    Unknown,
    /// First node in use, in the other clustering modes.
    Main,
    /// All other nodes in these modes.
    Replica,
}

impl Role {
    /// Returns the name used in all reports.
    pub fn name(self) -> &'static str {
        match self {
            Role::Primary => "primary",
            Role::Standby => "standby",
            Role::Unknown => "unknown",
            Role::Main => "main",
            Role::Replica => "replica",
        }
    }
}

/// Returns all configured backends, ordered by number.
pub fn nodes(context: &Context<'_>) -> Vec<NodeReport> {
    let backends = context.config.backends();
    backends.iter().map(|backend| node(context, backend.clone(), short_name(backend, &backends))).collect()
}

/// Returns the [`NodeReport::name`] of each node, for the reports that mention nodes.
pub fn node_names(config: &Config) -> BTreeMap<NodeId, String> {
    let backends = config.backends();
    backends.iter().map(|backend| (backend.id, short_name(backend, &backends))).collect()
}

fn short_name(backend: &Backend, all: &[Backend]) -> String {
    fn first_label(host: &str) -> &str {
        let is_name = !host.starts_with('/') && host.parse::<IpAddr>().is_err();
        if is_name { host.split('.').next().unwrap_or(host) } else { host }
    }
    let host = backend.hostname.as_str();
    let others = || all.iter().filter(|other| other.id != backend.id).map(|other| other.hostname.as_str());
    let is_ambiguous = others().any(|other| other != host && first_label(other) == first_label(host));
    let name = if is_ambiguous { host } else { first_label(host) };
    if host.starts_with('/') || others().any(|other| other == host) {
        join_port(name, backend.port)
    } else {
        name.to_owned()
    }
}

/// Returns the weight set by an operator, or else by the configuration.
fn weight(context: &Context<'_>, backend: &Backend) -> f64 {
    context.segment.nodes.weight(backend.id).unwrap_or(backend.weight)
}

/// Returns the node's share of the reads, 0 to 1.
pub(super) fn share(context: &Context<'_>, id: &str) -> Option<f64> {
    let id: NodeId = id.parse().ok()?;
    let backends = context.config.backends();
    let whole: f64 = backends.iter().map(|backend| weight(context, backend)).sum();
    let own = backends.iter().find(|backend| backend.id == id).map(|backend| weight(context, backend))?;
    Some(if whole > 0.0 { own / whole } else { 0.0 })
}

fn node(context: &Context<'_>, backend: Backend, name: String) -> NodeReport {
    let row = node_row(context, &backend);
    let config = context.config;
    let probe = &row.probe;
    // Only streaming replication has delays; in other modes pgpool-II shows 0.
    let has_none = row.is_primary || config.backend_clustering_mode != ClusteringMode::StreamingReplication;
    // The position of a former primary that has diverged is not a delay.
    let delay = |lag: Option<u64>| match lag {
        Some(lag) if probe.pg_role == PgRole::Standby => Some(lag),
        _ if has_none => Some(0),
        _ => None,
    };
    let fault = NodeFault::find(context.segment, backend.id, &row);
    let ServerAddress { host, port } = backend.replication_address();
    let role = published_role(context, &row);
    let pg_role = server_role(config, &row);
    let is_rival = matches!(fault, Some(NodeFault::Diverged(_) | NodeFault::FalsePrimary))
        && (role, pg_role) == (Role::Standby, Some(Role::Primary));
    NodeReport {
        id: backend.id,
        name,
        port: backend.port,
        replication_host: host.to_owned(),
        replication_port: port,
        application_name: backend.application_name.clone(),
        timeline: (probe.timeline != 0).then_some(probe.timeline),
        diverged: probe.diverged,
        needs_rebuild: probe.timeline_state.needs_rebuild(),
        replaced: probe.timeline_state == TimelineState::Superseded
            && probe.rewind_as_primary
            && probe.rewind_timeline == probe.timeline,
        rewind_timeline: (probe.rewind_timeline != 0).then_some(probe.rewind_timeline),
        rewind_as_primary: probe.rewind_as_primary,
        recorded_timeline: (probe.recorded_timeline != 0).then_some(probe.recorded_timeline),
        started_at: probe.server,
        parted_by_restore: probe.timeline_state.is_from_restore(),
        status: row.status,
        state: match fault {
            Some(fault) if row.status.is_used() => fault.name(),
            _ => state_text(config, &row),
        },
        fault: fault.map_or("", NodeFault::describe),
        problem: standby_problem(context.segment, backend.id, &row),
        pgpool_status: if is_rival && row.status.is_used() { NodeStatus::Quarantine } else { row.status },
        pg_status: probe.pg_status,
        reason: row.reason.to_string(),
        weight: weight(context, &backend),
        share: share(context, &backend.id.to_string()).unwrap_or(0.0),
        role,
        pg_role: pg_role.map_or("unknown", Role::name),
        role_reason: probe.why.to_string(),
        select_count: context.segment.counters.node_totals(backend.id).select,
        connections: connection_counts(context, backend.id).open,
        replication_lag: delay(probe.lag_bytes),
        replication_lag_bytes: delay(probe.lag_bytes),
        replication_lag_seconds: delay(probe.lag_micros).map(|delay| delay as f64 / 1e6),
        delay_micros: delay(probe.lag_micros),
        detach_count: row.detach_count,
        attach_count: row.reattach_count,
        delay_by_time: !config.delay_threshold_by_time.is_zero(),
        replication_state: probe.state.to_string(),
        replication_sync_state: probe.sync_state.to_string(),
        last_status_change: timestamp(row.changed_at),
        host: backend.hostname,
    }
}

impl NodeReport {
    /// Replication delay in bytes, for metrics; NaN if unknown.
    pub fn bytes_metric(&self) -> f64 {
        self.replication_lag_bytes.map_or(f64::NAN, |delay| delay as f64)
    }

    /// Replication delay in seconds, for metrics; NaN if unknown.
    pub fn seconds_metric(&self) -> f64 {
        self.replication_lag_seconds.unwrap_or(f64::NAN)
    }

    /// Returns the row of `SHOW pool_nodes`.
    pub(super) fn values(self, context: &Context<'_>) -> Vec<String> {
        let delay = if self.delay_by_time {
            self.delay_micros.map(|delay| format!("{} second", seconds_text(delay)))
        } else {
            self.replication_lag_bytes.map(|delay| delay.to_string())
        };
        vec![
            self.id.to_string(),
            self.host,
            self.port.to_string(),
            status_text(self.pgpool_status).to_owned(),
            pg_status_text(self.pg_status).to_owned(),
            format!("{:.6}", self.share),
            self.role.name().to_owned(),
            self.pg_role.to_owned(),
            self.select_count.to_string(),
            (context.session.and_then(|session| session.balance_node) == Some(self.id)).to_string(),
            delay.unwrap_or_default(),
            self.replication_state,
            self.replication_sync_state,
            time_text(self.last_status_change.unwrap_or(0)),
        ]
    }
}

/// Returns the rows of `SHOW pool_status` for the state of a backend.
pub(super) fn state(context: &Context<'_>, backend: &Backend) -> [ShowRow; 2] {
    let row = node_row(context, backend);
    let shown = |name: &str, value, description| ShowRow {
        item: format!("{name}{}", backend.id),
        value,
        description,
    };
    let lag = row.probe.lag_bytes.map(|lag| lag.to_string()).unwrap_or_default();
    [
        shown(
            "backend_status",
            status_text(row.status).to_owned(),
            "State of the server, as in SHOW POOL_NODES.",
        ),
        shown("standby_delay", lag, "Replication delay in bytes; empty if unknown."),
    ]
}

/// Returns the rows of `SHOW pool_backend_stats`.
pub(super) fn backend_stats(context: &Context<'_>) -> Vec<Vec<String>> {
    context.config.backends().iter().map(|backend| stats(context, backend)).collect()
}

fn stats(context: &Context<'_>, backend: &Backend) -> Vec<String> {
    let row = node_row(context, backend);
    let totals = context.segment.counters.node_totals(backend.id);
    let mut values = vec![
        backend.id.to_string(),
        backend.hostname.clone(),
        backend.port.to_string(),
        status_text(row.status).to_owned(),
        published_role(context, &row).name().to_owned(),
    ];
    let counts = [
        totals.select,
        totals.insert,
        totals.update,
        totals.delete,
        totals.ddl,
        totals.other,
        totals.panic,
        totals.fatal,
        totals.error,
    ];
    values.extend(counts.map(|count| count.to_string()));
    values
}

/// Returns the status of a node, or why it gets no reads.
fn state_text(config: &Config, row: &NodeRow) -> &'static str {
    let is_over = |limit: u64, delay: Option<u64>| limit > 0 && delay.is_some_and(|delay| delay > limit);
    let is_lagging = || {
        let (bytes, micros) = config.delay_limits();
        is_over(bytes, row.probe.lag_bytes) || is_over(micros, row.probe.lag_micros)
    };
    match row.status {
        _ if row.is_detached() => "detached",
        status if status.is_used() && row.probe.pg_role == PgRole::Standby && is_lagging() => "lagging",
        status => status_text(status),
    }
}

/// Time for which a report waits for the round that [`needs_role_check`] asks for. A round takes a second at most.
pub const ROLE_CHECK_WAIT: Duration = Duration::from_millis(1200);

/// True if a report on the nodes should ask for a round of the replication check first, since no periodic one runs.
/// `now`: Unix seconds.
pub fn needs_role_check(segment: &Segment, config: &Config, now: u64) -> bool {
    let is_outdated = |backend: &Backend| {
        let row = segment.nodes.get(backend.id);
        row.status != NodeStatus::Unused && row.probe.at + 1 < now
    };
    config.checks_roles_on_demand() && config.backends().iter().any(is_outdated)
}

/// Returns the state of a node, without check results that are outdated.
/// A node in recovery is not reported as the primary, even if writes still go there.
pub(super) fn node_row(context: &Context<'_>, backend: &Backend) -> NodeRow {
    let mut row = context.segment.nodes.get(backend.id);
    let period = context.config.sr_check_period.unwrap_or_default().as_secs().max(10);
    if row.probe.at.saturating_add(FRESH_PERIODS * period + FRESH_SECONDS) < context.now {
        row.probe = Default::default();
    }
    let has_roles = context.config.backend_clustering_mode == ClusteringMode::StreamingReplication;
    row.is_primary &= !(has_roles && row.probe.pg_role == PgRole::Standby);
    if !has_roles && row.probe.pg_status == PgStatus::Unknown {
        // Only connections and health checks show whether the server is up.
        let health = context.segment.nodes.health(backend.id);
        row.probe.pg_status = match row.status {
            NodeStatus::Up => PgStatus::Up,
            NodeStatus::Down if health.last_fail > 0 && health.last_fail >= health.last_success => {
                PgStatus::Down
            }
            NodeStatus::Down if health.last_success > 0 => PgStatus::Up,
            _ => PgStatus::Unknown,
        };
    }
    row
}

/// Returns the name used in all reports.
pub fn status_text(status: NodeStatus) -> &'static str {
    match status {
        NodeStatus::Unused => "unused",
        NodeStatus::Waiting => "waiting",
        NodeStatus::Up => "up",
        NodeStatus::Down => "down",
        NodeStatus::Quarantine => "quarantine",
    }
}

/// Returns the name used in all reports.
pub fn pg_status_text(status: PgStatus) -> &'static str {
    match status {
        PgStatus::Unknown => "unknown",
        PgStatus::Up => "up",
        PgStatus::Down => "down",
    }
}

pub(super) fn serialize_status<S: Serializer>(status: &NodeStatus, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(status_text(*status))
}

fn serialize_pg_status<S: Serializer>(status: &PgStatus, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(pg_status_text(*status))
}

fn published_role(context: &Context<'_>, row: &NodeRow) -> Role {
    if context.segment.nodes.is_primary_guessed() {
        Role::Unknown
    } else {
        role(context.config, row.is_primary)
    }
}

fn role(config: &Config, is_primary: bool) -> Role {
    match (config.backend_clustering_mode, is_primary) {
        (ClusteringMode::StreamingReplication, true) => Role::Primary,
        (ClusteringMode::StreamingReplication, false) => Role::Standby,
        (_, true) => Role::Main,
        (_, false) => Role::Replica,
    }
}

fn server_role(config: &Config, row: &NodeRow) -> Option<Role> {
    match (config.backend_clustering_mode, row.probe.pg_role) {
        (ClusteringMode::StreamingReplication, PgRole::Primary) => Some(Role::Primary),
        (ClusteringMode::StreamingReplication, PgRole::Standby) => Some(Role::Standby),
        (ClusteringMode::StreamingReplication, PgRole::Unknown) => None,
        _ => Some(role(config, row.is_primary)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_as_short_as_they_can_be() {
        for (hosts, names) in [
            (["a.example", "b.example"], ["a", "b"]),
            (["db.east", "db.west"], ["db.east", "db.west"]),
            (["a.example", "a.example"], ["a:5432", "a:5433"]),
            (["10.0.0.1", "/run/pg.d"], ["10.0.0.1", "/run/pg.d:5433"]),
        ] {
            let lines = format!("backend_hostname0 = '{}'\nbackend_hostname1 = '{}'", hosts[0], hosts[1]);
            assert_eq!(Vec::from_iter(node_names(&crate::fixtures::config(&lines)).into_values()), names);
        }
    }
}
