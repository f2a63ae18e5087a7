//! REST reports: translates reports of `admin` into response bodies.

use super::ReportContext;
use super::body::{
    Adaptive, CacheStats, Checks, FailoverRefusal, Health, HealthNumbers, Member, Mqtt, MqttTopic, Node,
    NodeHealth, Nodes, Parameters, Pool, PoolStats, Pools, Process, ProcessWithPools, Processes, Recovery,
    Status, Versions, WatchdogInfo, WatchdogStatus,
};
use super::error::ApiError;
use super::request::MatchedEndpoint;
use crate::admin::pgbouncer::PoolUsageReport;
use crate::admin::{
    self, AdminError, HealthReport, NodeFault, NodeReport, PoolReport, Role, TrafficReport, WatchdogReport,
    pg_status_text, status_text,
};
use crate::api::mqtt::topic::TOPICS;
use crate::cluster::probe::succession::Refusal;
use crate::config::{self, ParamDescription};
use crate::identity;
use crate::shm::{MemberRow, QueryHold, RecoveryRow, RefusalRow, WorkerRow};

type Result<T> = std::result::Result<T, ApiError>;

/// Converts a timestamp; 0 means never.
fn timestamp(seconds: u64) -> Option<u64> {
    (seconds != 0).then_some(seconds)
}

pub(super) fn status(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Status> {
    let (overview, config) = (admin::overview(&view.admin), view.admin.config);
    Ok(Status {
        status: "running",
        uptime: overview.uptime,
        version: identity::VERSION,
        connections: overview.clients,
        nodes: overview.nodes,
        healthy_nodes: overview.healthy_nodes,
        processes: overview.workers,
        ai_enabled: config.is_adaptive(),
        rest_api_enabled: config.rest_api_enabled,
        mqtt_enabled: config.mqtt_enabled,
        primary: overview.primary,
        clustering_mode: parameter_value(view, "backend_clustering_mode"),
        max_connections: overview.max_clients,
        paused: overview.is_paused,
        started_at: overview.started_at,
        failover_refusal: view.admin.segment.nodes.refusal().map(refusal_of),
        failover_in_progress: view.admin.segment.pause.hold().0 == QueryHold::Writes
            && (config.failover_by_sql || !config.failover_command.is_empty()),
    })
}

pub(super) fn pool_usage(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<PoolUsageReport> {
    Ok(admin::pgbouncer::pool_usage(&view.admin))
}

fn refusal_of(row: RefusalRow) -> FailoverRefusal {
    let candidate = row.candidate.and_then(|node| usize::try_from(node).ok());
    FailoverRefusal {
        reason: row.reason.to_string(),
        candidate,
        loss_bytes: row.loss_bytes,
        loss_seconds: row.loss_seconds,
        command: candidate.map(Refusal::command),
    }
}

fn parameter_value(view: &ReportContext<'_>, name: &str) -> String {
    config::describe_one(view.admin.config, name).map(|param| param.value).unwrap_or_default()
}

pub(super) fn nodes(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Nodes> {
    Ok(Nodes { nodes: admin::nodes(&view.admin).into_iter().map(|report| node_of(view, report)).collect() })
}

pub(super) fn node(view: &ReportContext<'_>, matched: &MatchedEndpoint) -> Result<Node> {
    let backend = admin::find_node(&view.admin, matched.path_number()?)?;
    let report = admin::nodes(&view.admin).into_iter().find(|report| report.id == backend.id);
    let gone = AdminError::UnknownNode { number: matched.path_number()?, end: 0 };
    report.map(|report| node_of(view, report)).ok_or_else(|| gone.into())
}

pub(super) fn recovery(view: &ReportContext<'_>, matched: &MatchedEndpoint) -> Result<Recovery> {
    let node = admin::find_node(&view.admin, matched.path_number()?)?.id;
    let (row, is_under_way) = view.admin.segment.recovery.get();
    let row = if row.node_plus_1 as usize == node + 1 { row } else { RecoveryRow::default() };
    let (state, reason) = match row {
        RecoveryRow { node_plus_1: 0, .. } => ("none", String::new()),
        RecoveryRow { ended_at: 0, .. } if is_under_way => ("running", String::new()),
        RecoveryRow { ended_at: 0, .. } => ("failed", "the process that recovered it has ended".to_owned()),
        RecoveryRow { failure, .. } if failure.as_str().is_empty() => ("done", String::new()),
        RecoveryRow { failure, .. } => ("failed", failure.to_string()),
    };
    let (started_at, ended_at) = (timestamp(row.begun_at), timestamp(row.ended_at));
    Ok(Recovery { state, step: row.step.to_string(), reason, started_at, ended_at })
}

fn node_of(view: &ReportContext<'_>, report: NodeReport) -> Node {
    Node {
        id: report.id,
        host: report.hostname,
        port: report.port,
        status: status_text(report.status),
        state: report.state,
        fault: report.fault.map_or("", NodeFault::describe),
        weight: report.weight,
        role: report.role.name(),
        replication_lag: report.delay_bytes,
        pg_status: pg_status_text(report.pg_status),
        pg_role: report.pg_role.map_or("unknown", Role::name),
        replication_lag_bytes: report.delay_bytes,
        replication_lag_seconds: report.delay_micros.map(|delay| delay as f64 / 1e6),
        replication_state: report.replication_state,
        replication_sync_state: report.replication_sync_state,
        select_count: report.reads,
        connections: admin::connection_counts(&view.admin, report.id).open,
        last_status_change: timestamp(report.changed_at),
        reason: report.reason,
        role_reason: report.role_reason,
        replication_host: report.replication_address.0,
        replication_port: report.replication_address.1,
        application_name: report.application_name,
        timeline: report.timeline,
        diverged: report.has_diverged,
    }
}

pub(super) fn health(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Health> {
    let overview = admin::overview(&view.admin);
    let health = match overview.healthy_nodes {
        0 => "down",
        some if some < overview.nodes || overview.primary.is_none() => "degraded",
        _ => "healthy",
    };
    Ok(Health {
        health,
        checks: Checks {
            backend_connectivity: if overview.healthy_nodes > 0 { "passed" } else { "failed" },
            memory_usage: if view.host.available_memory < 0.1 { "high" } else { "normal" },
            load_average: match view.host.load {
                load if load < 0.5 => "low",
                load if load <= 1.0 => "normal",
                _ => "high",
            },
        },
        stats: HealthNumbers {
            total_connections: overview.clients,
            active_connections: admin::pool_totals(&view.admin).active,
            queries_per_second: view.queries_per_second,
            cache_hit_ratio: Some(admin::cache(&view.admin))
                .filter(|cache| cache.enabled)
                .map(|cache| cache.hit_ratio()),
        },
        nodes: admin::health(&view.admin).into_iter().map(node_health).collect(),
    })
}

fn node_health(report: HealthReport) -> NodeHealth {
    let counts = &report.counts;
    NodeHealth {
        node_id: report.id,
        status: status_text(report.status),
        role: report.role.name(),
        port: report.port,
        last_status_change: timestamp(report.changed_at),
        total_count: counts.total,
        success_count: counts.success,
        fail_count: counts.fail,
        skip_count: counts.skip,
        retry_count: counts.retry,
        average_retry_count: report.average_retries(),
        max_retry_count: counts.max_retry,
        max_duration: counts.max_duration,
        min_duration: counts.min_duration,
        average_duration: report.average_duration(),
        last_health_check: timestamp(counts.last),
        last_successful_health_check: timestamp(counts.last_success),
        last_skip_health_check: timestamp(counts.last_skip),
        last_failed_health_check: timestamp(counts.last_fail),
        hostname: report.hostname,
    }
}

pub(super) fn processes(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Processes> {
    let processes: Vec<Process> = admin::process_workers(&view.admin).iter().map(process_of).collect();
    let idle = processes.iter().filter(|process| process.idle).count();
    Ok(Processes { total: processes.len(), active: processes.len() - idle, idle, processes })
}

fn process_of(row: &WorkerRow) -> Process {
    Process {
        pid: row.pid,
        sessions: row.sessions,
        idle: row.sessions == 0,
        started_at: row.started_at,
        connections: row.client_connections,
    }
}

pub(super) fn process(view: &ReportContext<'_>, matched: &MatchedEndpoint) -> Result<ProcessWithPools> {
    let worker = admin::find_process(&view.admin, matched.path_number()?)?;
    let all = admin::pools(&view.admin);
    let pools = all.filter(|report| report.worker.pid == worker.pid).map(pool_of).collect();
    Ok(ProcessWithPools { process: process_of(&worker), pools })
}

pub(super) fn traffic(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<TrafficReport> {
    Ok(admin::traffic(&view.admin))
}

pub(super) fn pools(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Pools> {
    Ok(Pools { pools: admin::pools(&view.admin).map(pool_of).collect() })
}

fn pool_of(report: PoolReport) -> Pool {
    let row = &report.row;
    Pool {
        pid: report.worker.pid,
        pool_id: report.pool_id,
        backend_id: report.node,
        database: row.database.to_string(),
        username: row.user.to_string(),
        created_at: timestamp(row.backend_connected_at),
        client_connected_at: timestamp(row.client_connected_at),
        client_disconnected_at: timestamp(row.client_disconnected_at),
        client_idle: None,
        major: row.major,
        minor: row.minor,
        counter: row.pool_counter,
        backend_pid: row.backend_pid,
        connected: row.session_plus_1 != 0,
        status: report.status.name(),
    }
}

pub(super) fn pool_stats(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<PoolStats> {
    let (totals, config) = (admin::pool_totals(&view.admin), view.admin.config);
    Ok(PoolStats {
        total_capacity: totals.capacity,
        active_connections: totals.active,
        idle_connections: totals.idle,
        utilization_percent: totals.percent(),
        num_init_children: config.num_init_children,
        max_pool: config.max_pool,
        sessions_per_child: config.sessions_per_child,
    })
}

pub(super) fn parameters(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Parameters> {
    Ok(Parameters {
        parameters: config::describe_all(&view.admin.config.as_seen_by(view.admin.is_privileged())),
    })
}

pub(super) fn parameter(view: &ReportContext<'_>, matched: &MatchedEndpoint) -> Result<ParamDescription> {
    let name = matched.path_value();
    let unknown = || AdminError::UnknownParameter(name.escape_debug().to_string()).into();
    config::describe_one(&view.admin.config.as_seen_by(view.admin.is_privileged()), name).ok_or_else(unknown)
}

pub(super) fn version(_: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Versions> {
    Ok(Versions { version: identity::VERSION, pool_version: identity::pool_version() })
}

pub(super) fn adaptive(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Adaptive> {
    let learned = admin::adaptive_report(&view.admin);
    Ok(Adaptive {
        enabled: view.admin.config.is_adaptive(),
        algorithm: learned.algorithm.word(),
        learning_rate: learned.learning_rate,
        exploration_rate: learned.exploration_rate,
        total_queries: learned.report.total_queries,
        ai_routed_queries: learned.report.ai_routed_queries,
        exploration_queries: learned.report.exploration_queries,
        backends: learned.report.nodes,
    })
}

pub(super) fn watchdog_info(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<WatchdogInfo> {
    let Ok(report) = admin::watchdog(&view.admin) else {
        let (status, health) = ("off", "off");
        let nodes = Vec::new();
        return Ok(WatchdogInfo {
            status,
            quorum: None,
            nodes,
            health,
            own: None,
            leader: None,
            escalated: false,
        });
    };
    let health = match report.has_quorum() {
        false => "unhealthy",
        true if report.active() < report.members.len() => "degraded",
        true => "healthy",
    };
    Ok(WatchdogInfo {
        status: watchdog_state(&report),
        quorum: Some(report.has_quorum()),
        health,
        own: report.members.first().map(|(id, _)| *id).filter(|id| *id == report.seen.own as usize),
        leader: report.seen.leader(),
        escalated: report.seen.escalated,
        nodes: report.members.into_iter().map(member).collect(),
    })
}

fn watchdog_state(report: &WatchdogReport) -> &'static str {
    if report.seen.is_running { "active" } else { "stopped" }
}

fn member((id, row): (usize, MemberRow)) -> Member {
    Member {
        id,
        host: row.host.as_str().to_owned(),
        port: row.wd_port,
        status: row.state.name().to_lowercase(),
        since: timestamp(row.since),
        pgpool_port: row.pgpool_port,
        priority: row.priority,
        membership: row.membership.name().to_lowercase(),
    }
}

pub(super) fn watchdog_status(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<WatchdogStatus> {
    let Ok(report) = admin::watchdog(&view.admin) else {
        return Ok(WatchdogStatus { status: "off", uptime: 0, active_nodes: 0, quorum_status: "off" });
    };
    let since = if report.seen.is_running { report.seen.started_at } else { view.admin.now };
    Ok(WatchdogStatus {
        status: watchdog_state(&report),
        uptime: view.admin.now.saturating_sub(since),
        active_nodes: report.active(),
        quorum_status: if report.has_quorum() { "established" } else { "lost" },
    })
}

pub(super) fn cache(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<CacheStats> {
    let overview = admin::cache(&view.admin);
    Ok(CacheStats {
        enabled: overview.enabled,
        hits: overview.hits,
        misses: overview.misses,
        hit_ratio: overview.hit_ratio(),
        stored: overview.stored,
        entries: overview.usage.used_places,
        max_entries: overview.usage.places,
        used_bytes: overview.usage.used_bytes,
        total_bytes: overview.usage.bytes,
    })
}

pub(super) fn mqtt(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Mqtt> {
    let (config, row) = (view.admin.config, view.admin.segment.mqtt.get());
    let prefix = &config.mqtt_topic_prefix;
    let topics = TOPICS.iter().map(|topic| MqttTopic {
        topic: format!("{prefix}/{}", topic.address),
        about: topic.about,
        retained: topic.retained,
    });
    Ok(Mqtt {
        enabled: config.mqtt_enabled,
        connected: row.is_connected,
        broker: config.broker().address(),
        version: config.mqtt_version.word(),
        client_id: config.mqtt_client_id.clone(),
        topic_prefix: prefix.clone(),
        qos: config.mqtt_qos,
        connected_at: timestamp(row.connected_at),
        connections: row.connections,
        error: row.error.to_string(),
        published: row.published,
        dropped: row.dropped,
        refused: row.refused,
        missed: row.missed,
        queued: row.queued,
        queue_size: config.mqtt_queue_size,
        topics: topics.collect(),
    })
}

/// Liveness check: a response is enough.
pub(super) fn alive(_: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<String> {
    Ok("ok\n".to_owned())
}

pub(super) fn ready(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<String> {
    match view.readiness() {
        Some(Ok(())) if admin::is_paused(&view.admin) => Ok("ready, paused\n".to_owned()),
        Some(Ok(())) => Ok("ready\n".to_owned()),
        Some(Err(why)) => Err(ApiError::new(503, why)),
        None => Err(ApiError::new(503, "the check of logins has no result yet")),
    }
}
