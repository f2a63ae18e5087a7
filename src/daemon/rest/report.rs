//! Collects the reports of `body.rs`.

use super::ReportContext;
use super::body::{
    Checks, Health, HealthNumbers, Member, Mqtt, MqttTopic, Nodes, Parameters, Pool, Pools, Process,
    ProcessWithPools, Processes, Recovery, Versions, WatchdogInfo, WatchdogStatus,
};
use super::clusters::Clusters;
use super::error::ApiError;
use super::request::MatchedEndpoint;
use crate::mqtt::topic::{CLUSTERS, TOPICS};
use admin::{AdminError, NodeReport, PoolReport, WatchdogReport};
use base::identity;
use base::report::timestamp;
use state::config::mqtt_topics::TopicNames;
use state::config::{self, ParamDescription};
use state::shm::{MemberRow, RecoveryRow, Severity, WorkerRow};

type Result<T> = std::result::Result<T, ApiError>;

/// Returns the list of a single cluster. `server/clusters.rs` answers if there are several.
pub(super) fn no_clusters(_: &admin::Context<'_>) -> Clusters {
    Clusters { clusters: Vec::new() }
}

pub(super) fn nodes(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Nodes> {
    Ok(Nodes { nodes: admin::nodes(&view.admin) })
}

pub(super) fn node(view: &ReportContext<'_>, matched: &MatchedEndpoint) -> Result<NodeReport> {
    let backend = admin::find_node(&view.admin, matched.path_number()?)?;
    let report = admin::nodes(&view.admin).into_iter().find(|report| report.id == backend.id);
    let gone = AdminError::UnknownNode { number: matched.path_number()?, end: 0 };
    report.ok_or_else(|| gone.into())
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
    let started_at = timestamp(row.begun_at);
    let ended_at = timestamp(row.ended_at);
    Ok(Recovery { state, step: row.step.to_string(), reason, started_at, ended_at })
}

/// Answer to a primary that wants to start.
#[derive(serde::Serialize, schemars::JsonSchema)]
pub(super) struct Permit {
    /// False while a standby is promoted, and for some time after an unused permit.
    granted: bool,
}

pub(super) fn start_permit(context: &admin::Context<'_>) -> Permit {
    let now = base::sys::clock::monotonic_micros();
    Permit { granted: context.segment.nodes.with_start_permit(|permit| permit.grant(now)) }
}

pub(super) fn health(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Health> {
    let overview = admin::overview(&view.admin);
    let signs = view.admin.segment.heartbeats;
    let faults = admin::faults(&view.admin, &overview, view.readiness());
    let is_down = overview.healthy_nodes == 0 || signs.are_workers_silent() || signs.is_gateway_silent();
    let mut severities: Vec<Severity> = faults.iter().map(|fault| fault.severity).collect();
    severities.extend(overview.incidents.iter().map(|incident| incident.severity));
    let health = if is_down {
        severities.push(Severity::Critical);
        "down"
    } else if severities.is_empty() {
        "healthy"
    } else {
        "degraded"
    };
    Ok(Health {
        health,
        severity: Severity::worst_name(severities),
        faults: faults.into_iter().map(|fault| fault.text).collect(),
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
            total_connections: overview.connections,
            active_connections: admin::pool_totals(&view.admin).active_connections,
            queries_per_second: view.queries_per_second,
            cache_hit_ratio: Some(admin::cache(&view.admin))
                .filter(|cache| cache.enabled)
                .map(|cache| cache.hit_ratio),
        },
        nodes: admin::health(&view.admin),
        incidents: overview.incidents,
        recent_incidents: admin::recent_incidents(view.admin.segment, view.admin.now),
    })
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

pub(super) fn watchdog_info(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<WatchdogInfo> {
    let Ok(report) = admin::watchdog(&view.admin) else {
        let status = "off";
        let health = "off";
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
    let health = if !report.has_quorum() {
        "unhealthy"
    } else if report.active() < report.members.len() {
        "degraded"
    } else {
        "healthy"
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

pub(super) fn mqtt(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<Mqtt> {
    let config = view.admin.config;
    let row = view.admin.segment.mqtt.get();
    let names = TopicNames::configured(config);
    let used = TOPICS.iter().filter(|topic| config.has_gateway() || topic.address != CLUSTERS.address);
    let topics = used.map(|topic| MqttTopic {
        topic: names.pattern(topic.address),
        about: topic.about.to_owned(),
        retained: topic.retained,
    });
    let of_events = names.of_single_events().into_iter().map(|(event, topic)| MqttTopic {
        topic,
        about: format!("Events of the type {event}."),
        retained: false,
    });
    Ok(Mqtt {
        enabled: config.mqtt_enabled,
        connected: row.is_connected,
        broker: config.broker().address(),
        version: config.mqtt_version.word(),
        client_id: config.unique_mqtt_client_id(),
        topic_prefix: config.mqtt_topic_prefix.clone(),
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
        topics: topics.chain(of_events).collect(),
    })
}

/// Liveness check: a response is enough.
pub(super) fn alive(_: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<String> {
    Ok("ok\n".to_owned())
}

pub(super) fn ready(view: &ReportContext<'_>, _: &MatchedEndpoint) -> Result<String> {
    match view.readiness() {
        Some(Ok(())) if admin::is_paused(&view.admin) => Ok("ready, paused\n".to_owned()),
        Some(Ok(())) if view.admin.segment.nodes.is_asleep() => Ok("ready, asleep\n".to_owned()),
        Some(Ok(())) => Ok("ready\n".to_owned()),
        Some(Err(why)) => Err(ApiError::new(503, why)),
        None => Err(ApiError::new(503, "the check of logins has no result yet")),
    }
}
