//! Summary of the cluster, and the readiness check.

use super::nodes::{self, node_row};
use super::{Context, NodeFault, process_workers, status_text};
use crate::cluster::view::{ClusterView, NO_LEASE};
use crate::config::Backend;
use crate::shm::QueryHold;
use crate::types::NodeId;

/// Summary of pgbalancer and its nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overview {
    /// Start time (unix seconds).
    pub started_at: u64,
    /// Seconds since the start.
    pub uptime: u64,
    /// Connected clients.
    pub clients: u64,
    /// Maximum number of clients.
    pub max_clients: u64,
    /// Configured nodes.
    pub nodes: usize,
    /// Nodes in use and without a known fault.
    pub healthy_nodes: usize,
    /// Running worker processes.
    pub workers: usize,
    /// Workers without a client.
    pub idle_workers: usize,
    /// The primary, if one is known.
    pub primary: Option<NodeId>,
    /// True if new transactions are paused.
    pub is_paused: bool,
}

/// Returns the current summary.
pub fn overview(context: &Context<'_>) -> Overview {
    let segment = context.segment;
    let (sizes, workers) = (segment.sizes(), process_workers(context));
    let backends = context.config.backends();
    let is_healthy = |backend: &&Backend| {
        let row = node_row(context, backend);
        row.status.is_used() && NodeFault::find(segment, backend.id, &row).is_none()
    };
    Overview {
        started_at: segment.program.started_at(),
        uptime: context.now.saturating_sub(segment.program.started_at()),
        clients: workers.iter().map(|worker| worker.sessions).sum(),
        max_clients: sizes.workers.saturating_mul(sizes.sessions_per_worker) as u64,
        nodes: backends.len(),
        healthy_nodes: backends.iter().filter(is_healthy).count(),
        idle_workers: workers.iter().filter(|worker| worker.sessions == 0).count(),
        workers: workers.len(),
        primary: primary(context),
        is_paused: super::is_paused(context),
    }
}

/// Returns the number of clients that are still served by a program before an upgrade.
pub fn clients_of_old_program(context: &Context<'_>) -> u64 {
    let segment = context.segment;
    (segment.sizes().workers..segment.workers.count_with_former())
        .map(|worker| segment.workers.get(worker).sessions)
        .sum()
}

/// Returns the primary, unless its server is in recovery.
fn primary(context: &Context<'_>) -> Option<NodeId> {
    let backends = context.config.backends();
    backends.iter().find(|backend| node_row(context, backend).is_primary).map(|backend| backend.id)
}

/// Checks whether a new client would be served now, or after the current pause.
///
/// # Errors
/// The reason why it would not be served.
pub fn readiness(context: &Context<'_>) -> Result<(), String> {
    if context.segment.pause.is_draining() {
        return Err("draining: this instance is shutting down".to_owned());
    }
    // In a pause the servers may restart. Clients must still reach this instance, in order to wait here.
    if !super::is_paused(context) {
        check_cluster(context)?;
    }
    let workers = process_workers(context);
    match workers.iter().any(|worker| worker.listens) {
        true => Ok(()),
        false if workers.is_empty() => Err("no worker process has started".to_owned()),
        false => Err("all client slots are in use".to_owned()),
    }
}

/// Checks whether the servers can run a write now.
fn check_cluster(context: &Context<'_>) -> Result<(), String> {
    let nodes = nodes::nodes(context);
    if !nodes.iter().any(|node| node.status.is_used()) {
        let states = nodes.iter().map(|node| format!("node {} is {}", node.id, status_text(node.status)));
        return Err(format!("no node is in use: {}", states.collect::<Vec<_>>().join(", ")));
    }
    match context.segment.pause.hold().0 {
        QueryHold::Nothing if primary(context).is_none() => return Err("there is no primary".to_owned()),
        QueryHold::Nothing => {}
        QueryHold::Writes => {
            return Err("there is no primary, waiting for the end of the failover".to_owned());
        }
        QueryHold::Transactions => return Err("new transactions wait for a planned switchover".to_owned()),
    }
    if ClusterView::snapshot(context.segment, context.config).lacks_lease {
        return Err(NO_LEASE.to_owned());
    }
    // Without a periodic check, the probe may be outdated.
    let checked = primary(context).filter(|_| context.config.sr_check_period.is_some());
    if checked.is_some_and(|id| context.segment.nodes.get(id).probe.lacks_standbys) {
        return Err("commits wait: the primary lacks synchronous standbys".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::tests::{NOW, config, context, segment};
    use super::*;
    use crate::shm::{NodeStatus, PgStatus, Probe, WorkerRow};

    #[test]
    fn clients_nodes_and_workers_are_counted() {
        let (segment, config) = (segment(3), config(""));
        let now = context(&segment, &config);
        let nothing = overview(&now);
        assert_eq!((nothing.workers, nothing.clients, nothing.max_clients), (0, 0, 6));
        assert_eq!((nothing.nodes, nothing.healthy_nodes, nothing.primary), (2, 2, Some(0)));
        for (index, sessions) in [(0, 0), (1, 2)] {
            segment.workers.set(index, &WorkerRow { pid: 5, sessions, ..WorkerRow::default() });
        }
        segment.nodes.set_probe(1, Probe { pg_status: PgStatus::Down, at: NOW, ..Probe::default() });
        segment.nodes.set_status(0, NodeStatus::Down, "", NOW);
        segment.pause.set_paused(true);
        let some = overview(&now);
        assert_eq!((some.workers, some.idle_workers, some.clients), (2, 1, 2));
        assert_eq!((some.healthy_nodes, some.is_paused), (0, true));
    }

    #[test]
    fn writes_go_only_to_the_node_of_the_lease() {
        use crate::shm::{Probe, WriteLease};
        let config = config("failover_by_sql = on\nuse_watchdog = on\nwd_leader_election = kubernetes");
        let segment = segment(1);
        for (node, diverged, writer) in [(0, false, Some(0)), (1, false, None), (0, true, None)] {
            segment.lease.set(WriteLease { node, until: u64::MAX });
            segment.nodes.set_probe(0, Probe { diverged, ..Probe::default() });
            assert_eq!(ClusterView::snapshot(&segment, &config).default_node(), writer);
        }
        segment.nodes.set_probe(0, Probe::default());
        segment.lease.set(WriteLease::default());
        assert_eq!(readiness(&context(&segment, &config)), Err(NO_LEASE.to_owned()));
    }

    #[test]
    fn readiness_says_what_is_missing() {
        let (segment, config) = (segment(1), config(""));
        let now = context(&segment, &config);
        let why = || readiness(&now).err().unwrap_or_default();
        assert_eq!(why(), "no worker process has started");
        segment.workers.set(0, &WorkerRow { pid: 5, ..WorkerRow::default() });
        assert_eq!(why(), "all client slots are in use");
        segment.workers.set(0, &WorkerRow { pid: 5, listens: true, ..WorkerRow::default() });
        assert_eq!(why(), "");
        segment.pause.set_hold(QueryHold::Writes);
        assert!(why().starts_with("there is no primary"));
        segment.pause.set_hold(QueryHold::Nothing);
        (0..2).for_each(|node| segment.nodes.set_status(node, NodeStatus::Down, "", NOW));
        assert_eq!(why(), "no node is in use: node 0 is down, node 1 is down");
        segment.pause.set_paused(true);
        assert_eq!(why(), "");
    }
}
