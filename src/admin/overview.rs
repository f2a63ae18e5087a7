//! Summary of the cluster, and the readiness check.

use super::incidents::{IncidentReport, current_problems, standby_problem};
use super::nodes::{self, node_names, node_row};
use super::{Context, NodeFault, lease_wait, process_workers, status_text, workers};
use base::report::report;
use base::types::NodeId;
use cluster::promotion::Refusal;
use state::config::{Backend, Config};
use state::shm::{QueryHold, RefusalRow, Segment};
use state::view::ClusterView;

report! {
    /// Overview of the server.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Overview {
        /// Always `running`.
        status: &'static str => bctl(1, "Status"),
        /// Seconds since the start.
        uptime: u64 => bctl(3, "Uptime").seconds(),
        /// Version of pgbalancer.
        version: &'static str => bctl(2, "Version"),
        /// Connected clients.
        connections: u64 => bctl(4, "Connections"),
        /// Configured nodes.
        nodes: usize => bctl(6, "Nodes"),
        /// Nodes that are in use and have no known fault. A standby with an open incident `lag` or `node_slow` does not count.
        healthy_nodes: usize => bctl(7, "Healthy Nodes"),
        /// Worker processes.
        processes: usize => bctl(11, "Processes"),
        /// True if adaptive load balancing is on.
        ai_enabled: bool,
        /// True if the REST API is on.
        rest_api_enabled: bool,
        /// True if `mqtt_enabled` is on.
        mqtt_enabled: bool,
        /// Node number of the primary.
        primary: Option<usize> => bctl(8, "Primary"),
        /// `name` of the primary.
        primary_name: Option<String> => bctl(9, "Primary Host").optional(),
        /// `backend_clustering_mode`.
        clustering_mode: String => bctl(12, "Clustering Mode"),
        /// Maximum number of clients.
        max_connections: u64 => bctl(5, "Max Connections"),
        /// True if new transactions wait for the end of a pause.
        paused: bool => bctl(13, "Paused"),
        /// Start time (unix seconds).
        started_at: u64 => bctl(14, "Started").time(),
        /// Why no standby replaces the lost primary; null unless a failover is refused.
        failover_refusal: Option<FailoverRefusal> => bctl_nested(10, FailoverRefusal::bctl_fields()),
        /// True while writes wait for the promotion of a standby by pgbalancer or its script.
        failover_in_progress: bool,
        /// True while new transactions wait for a switchover, a promotion, or the graceful detach of a node that gets writes.
        planned_change_in_progress: bool,
        /// Why writes wait for a lease, or for the end of the leases; null unless they do.
        lease_wait: Option<String> => bctl(15, "Writes Wait").optional(),
        /// Why the server is not checked; null unless it may sleep now.
        sleep: Option<&'static str> => bctl(16, "Asleep").optional(),
        /// Open incidents except migrations, the worst first.
        incidents: Vec<IncidentReport>,
        /// Workers without a client.
        #[serde(skip)]
        idle_workers: usize,
    }

    /// Decision to promote no standby.
    #[derive(Debug, Clone, PartialEq)]
    pub struct FailoverRefusal {
        /// Reason, with the estimated loss.
        reason: String => bctl(1, "Failover Refused"),
        /// The best node, which an operator can promote nevertheless.
        candidate: Option<usize>,
        /// WAL that it lacked at the last observation of the primary; null if unknown.
        loss_bytes: Option<u64>,
        /// Time in which that WAL was written; null if unknown.
        loss_seconds: Option<u64>,
        /// Command that promotes it and accepts the loss.
        command: Option<String> => bctl(2, "To Accept the Loss").optional(),
    }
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

/// Returns the current summary.
pub fn overview(context: &Context<'_>) -> Overview {
    let Context { segment, config, .. } = *context;
    let sizes = segment.sizes();
    let workers = process_workers(context);
    let backends = context.config.backends();
    let is_healthy = |backend: &&Backend| {
        let row = node_row(context, backend);
        row.status.is_used()
            && NodeFault::find(segment, backend.id, &row).is_none()
            && standby_problem(segment, backend.id, &row).is_none()
    };
    let primary = match primary(context) {
        Some(id) if !segment.nodes.is_primary_guessed() => Some(id),
        _ => None,
    };
    Overview {
        started_at: segment.program.started_at(),
        uptime: context.now.saturating_sub(segment.program.started_at()),
        connections: workers.iter().map(|worker| worker.sessions).sum(),
        max_connections: sizes.workers.saturating_mul(sizes.sessions_per_worker) as u64,
        nodes: backends.len(),
        healthy_nodes: backends.iter().filter(is_healthy).count(),
        idle_workers: workers.iter().filter(|worker| worker.sessions == 0).count(),
        processes: workers.len(),
        primary,
        primary_name: primary.and_then(|node| node_names(config).remove(&node)),
        paused: super::is_paused(context),
        status: "running",
        incidents: current_problems(segment),
        version: base::identity::VERSION,
        ai_enabled: config.is_adaptive(),
        rest_api_enabled: config.rest_api_enabled,
        mqtt_enabled: config.mqtt_enabled,
        clustering_mode: config.backend_clustering_mode.word().to_owned(),
        failover_refusal: segment.nodes.refusal().map(refusal_of),
        lease_wait: lease_wait(segment, config),
        sleep: segment
            .nodes
            .is_asleep()
            .then_some("The server gets no connections and no checks until the next client"),
        failover_in_progress: segment.pause.hold().0 == QueryHold::Writes
            && (config.failover_by_sql || !config.failover_command.is_empty()),
        planned_change_in_progress: segment.pause.hold().0 == QueryHold::Transactions,
    }
}

/// Returns the number of clients that are still served by a program before an upgrade; `None` if it is unknown.
pub fn clients_of_old_program(context: &Context<'_>) -> Option<u64> {
    let segment = context.segment;
    let former = segment.sizes().workers..segment.workers.count_with_former();
    let clients = former.map(|worker| segment.workers.get(worker).sessions).sum();
    (!segment.upgrade.has_unknown_workers()).then_some(clients)
}

/// Returns the node that gets the writes, unless its server is in recovery. It may be a guess, so reports take it from [`overview`].
pub fn primary(context: &Context<'_>) -> Option<NodeId> {
    let backends = context.config.backends();
    backends.iter().find(|backend| node_row(context, backend).is_primary).map(|backend| backend.id)
}

/// Checks whether a new client would be served now, or after the current pause.
///
/// # Errors
/// The reason why it would not be served.
pub fn readiness(context: &Context<'_>) -> Result<(), String> {
    service_readiness(context.segment)?;
    if context.segment.heartbeats.are_workers_silent() {
        return Err("no worker gives a sign of life".to_owned());
    }
    // In a pause the servers may restart. Clients must still reach this instance, in order to wait here.
    if !super::is_paused(context) {
        check_cluster(context)?;
    }
    let segment = context.segment;
    let mut listening = workers(segment).filter(|(_, row)| row.listens).peekable();
    if workers(segment).next().is_none() {
        Err("no worker process has started".to_owned())
    } else if listening.peek().is_none() || needs_reserved_connections(segment, context.config, 1) {
        Err("all client slots are in use".to_owned())
    } else if listening.all(|(worker, _)| segment.workers.is_refusing(worker)) {
        Err("the limit of open files or total_memory_limit allows no further client".to_owned())
    } else {
        Ok(())
    }
}

/// The part of [`readiness`] that, in the main cluster, concerns all clusters of the service.
///
/// # Errors
/// The reason why new clients should go elsewhere.
pub fn service_readiness(segment: &Segment) -> Result<(), String> {
    if segment.pause.is_draining() {
        Err("draining: this instance is shutting down".to_owned())
    } else if segment.heartbeats.supervisor_silence().is_some() {
        Err("the supervisor gives no sign of life".to_owned())
    } else if segment.heartbeats.is_gateway_silent() {
        Err("the gateway gives no sign of life".to_owned())
    } else {
        Ok(())
    }
}

/// True if the accepted clients and this many further ones occupy one of the `reserved_connections`.
pub fn needs_reserved_connections(segment: &Segment, config: &Config, further: u64) -> bool {
    if config.reserved_connections <= 0 {
        return false;
    }
    let most = config.num_init_children.saturating_mul(config.sessions_per_child);
    let allowed = u64::try_from(most.saturating_sub(config.reserved_connections)).unwrap_or(0);
    (0..segment.sizes().workers).map(|worker| segment.workers.get(worker).sessions).sum::<u64>() + further
        > allowed
}

/// Checks whether the servers can run a write now.
fn check_cluster(context: &Context<'_>) -> Result<(), String> {
    let nodes = nodes::nodes(context);
    if !nodes.iter().any(|node| node.status.is_used()) {
        let states = nodes.iter().map(|node| format!("node {} is {}", node.id, status_text(node.status)));
        return Err(format!("no node is in use: {}", states.collect::<Vec<_>>().join(", ")));
    }
    match context.segment.pause.hold().0 {
        _ if primary(context).is_none() && context.segment.nodes.has_only_standbys() => {
            return Err("there is no primary: all nodes are standbys".to_owned());
        }
        QueryHold::Nothing if primary(context).is_none() => return Err("there is no primary".to_owned()),
        QueryHold::Nothing => {}
        QueryHold::Writes => {
            return Err("there is no primary, waiting for the end of the failover".to_owned());
        }
        QueryHold::Transactions => return Err("new transactions wait for a planned switchover".to_owned()),
    }
    if ClusterView::snapshot(context.segment, context.config).lacks_lease {
        let wait = lease_wait(context.segment, context.config);
        return Err(wait.unwrap_or_else(|| "there is no usable primary".to_owned()));
    }
    if let Some(id) = primary(context).filter(|id| context.segment.nodes.get(*id).probe.is_pooler) {
        return Err(format!("node {id} {}", NodeFault::Pooler.describe()));
    }
    // Without a periodic check, the probe may be outdated.
    if let Some(id) = primary(context)
        && context.config.sr_check_period.is_some()
        && context.segment.nodes.get(id).probe.lacks_standbys
    {
        return Err("commits wait: the primary lacks synchronous standbys".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{NOW, config, context, segment};
    use state::shm::{NodeStatus, PgStatus, Probe, WorkerRow};

    #[test]
    fn clients_nodes_and_workers_are_counted() {
        let segment = segment(3);
        let config = config("");
        let now = context(&segment, &config);
        let nothing = overview(&now);
        assert_eq!((nothing.processes, nothing.connections, nothing.max_connections), (0, 0, 6));
        assert_eq!((nothing.nodes, nothing.healthy_nodes, nothing.primary), (2, 2, Some(0)));
        for (index, sessions) in [(0, 0), (1, 2)] {
            segment.workers.set(index, &WorkerRow { pid: 5, sessions, ..WorkerRow::default() });
        }
        segment.nodes.set_probe(1, Probe { pg_status: PgStatus::Down, at: NOW, ..Probe::default() });
        segment.nodes.set_status(0, NodeStatus::Down, "", NOW);
        segment.pause.set_paused(true);
        let some = overview(&now);
        assert_eq!((some.processes, some.idle_workers, some.connections), (2, 1, 2));
        assert_eq!((some.healthy_nodes, some.paused), (0, true));
    }

    #[test]
    fn standby_that_is_far_behind_or_far_too_slow_is_not_healthy() {
        use state::shm::{EventKind, IncidentNote};
        let config = config("");
        for (kind, node, healthy) in [
            (EventKind::Lag, 1, 1),
            (EventKind::NodeSlow, 1, 1),
            (EventKind::RecoveryConflict, 1, 2),
            (EventKind::NodeSlow, 0, 2),
        ] {
            let segment = segment(1);
            let context = context(&segment, &config);
            let note = IncidentNote { kind, node: Some(node), ..IncidentNote::default() };
            segment.events.note_incident(&note, 1);
            assert_eq!(overview(&context).healthy_nodes, healthy, "{kind:?} of node {node}");
            assert_eq!(nodes::nodes(&context)[node].problem.is_some(), healthy == 1);
            segment.events.note_incident(&IncidentNote { ended_at_millis: Some(2), ..note }, 2);
            assert_eq!(overview(&context).healthy_nodes, 2);
        }
    }

    #[test]
    fn writes_go_only_to_the_node_of_the_lease() {
        use state::shm::{Probe, WriteLease};
        let config = config("failover_by_sql = on\nuse_watchdog = on\nwd_leader_election = kubernetes");
        let segment = segment(1);
        for (node, diverged, writer) in [(0, false, Some(0)), (1, false, None), (0, true, None)] {
            segment.lease.set(WriteLease { node, until: u64::MAX });
            segment.nodes.set_probe(0, Probe { diverged, ..Probe::default() });
            assert_eq!(ClusterView::snapshot(&segment, &config).default_node(), writer);
        }
        segment.nodes.set_probe(0, Probe::default());
        segment.lease.set(WriteLease::default());
        let why = readiness(&context(&segment, &config)).unwrap_err();
        assert_eq!(why, "this member has no lease for writes: its watchdog does not run");
    }

    #[test]
    fn readiness_says_what_is_missing() {
        let segment = segment(1);
        let config = config("");
        let now = context(&segment, &config);
        let why = || readiness(&now).err().unwrap_or_default();
        assert_eq!(why(), "no worker process has started");
        segment.workers.set(0, &WorkerRow { pid: 5, ..WorkerRow::default() });
        assert_eq!(why(), "all client slots are in use");
        segment.workers.set(0, &WorkerRow { pid: 5, listens: true, ..WorkerRow::default() });
        assert_eq!(why(), "");
        segment.pause.set_hold(QueryHold::Writes);
        assert!(why().starts_with("there is no primary"));
        assert!(!overview(&now).planned_change_in_progress);
        segment.pause.set_hold(QueryHold::Transactions);
        assert!(overview(&now).planned_change_in_progress);
        segment.pause.set_hold(QueryHold::Nothing);
        for node in 0..2 {
            segment.nodes.set_status(node, NodeStatus::Down, "", NOW);
        }
        assert_eq!(why(), "no node is in use: node 0 is down, node 1 is down");
        segment.pause.set_paused(true);
        assert_eq!(why(), "");
    }
}
