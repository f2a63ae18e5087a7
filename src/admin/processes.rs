//! Reports on worker processes, their clients and their pooled connections.

use std::collections::HashMap;

use super::{AdminError, Context, time_text};
use base::sys::process::ProcessId;
use base::types::NodeId;
use state::config::{MASK, ProcessManagementMode};
use state::shm::{FixedStr, PoolRow, Segment, SessionRow, SessionStatus, WorkerRow};

/// Returns the rows of `SHOW pool_processes`: one per client, and one per worker without clients.
pub(super) fn processes(context: &Context<'_>) -> Vec<Vec<String>> {
    let segment = context.segment;
    let mut rows = Vec::new();
    for (index, worker) in workers(segment) {
        let sessions: Vec<_> = shown_sessions_of(context, index).collect();
        if sessions.is_empty() {
            rows.push(process(context, &worker, &SessionRow::default(), &PoolRow::default()));
        }
        let used_pools = pools_in_use(context, index);
        // The first connection of a session counts.
        let pools: HashMap<u32, &PoolRow> =
            used_pools.iter().rev().map(|(_, pool)| (pool.session_plus_1 - 1, pool)).collect();
        for (slot, session) in &sessions {
            rows.push(process(
                context,
                &worker,
                session,
                pools.get(slot).copied().unwrap_or(&PoolRow::default()),
            ));
        }
    }
    rows
}

/// Formats the start time of a worker, and the time until it is replaced if idle, as pgpool-II does.
fn start_text(context: &Context<'_>, worker: &WorkerRow) -> String {
    let started = time_text(worker.started_at);
    let life = context.config.child_life_time.unwrap_or_default().as_secs();
    let is_static = context.config.process_management_mode == ProcessManagementMode::Static;
    if life == 0 || !is_static || worker.sessions > 0 || worker.left_at == 0 {
        return started;
    }
    let left = (worker.left_at + life).saturating_sub(context.now);
    format!("{started} ({}:{:02} before process restarting)", left / 60, left % 60)
}

/// Returns the number of clients that a worker has served, without those still connected.
fn served_text(worker: &WorkerRow) -> String {
    worker.client_connections.saturating_sub(worker.sessions).to_string()
}

/// Masks a value that belongs to another user. The row stays, since monitors count the rows.
fn visible(context: &Context<'_>, user: &FixedStr<64>, value: &str) -> String {
    if value.is_empty() || context.may_see(user.as_str()) { value } else { MASK }.to_owned()
}

fn process(context: &Context<'_>, worker: &WorkerRow, session: &SessionRow, pool: &PoolRow) -> Vec<String> {
    let counter = if pool.pool_counter == 0 { String::new() } else { pool.pool_counter.to_string() };
    vec![
        worker.pid.to_string(),
        start_text(context, worker),
        served_text(worker),
        visible(context, &session.user, session.database.as_str()),
        visible(context, &session.user, session.user.as_str()),
        time_text(pool.backend_connected_at),
        counter,
        session.status.name().to_owned(),
    ]
}

/// A slot for a server connection, with the status of its process.
#[derive(Debug, Clone, PartialEq)]
pub struct PoolReport {
    pub worker: WorkerRow,
    /// Number of the slot in its worker.
    pub pool_id: usize,
    pub node: NodeId,
    /// The connection; empty if the slot is free.
    pub row: PoolRow,
    pub status: SessionStatus,
    /// Worker and slot of the session that uses the connection; see `SessionRegion::get`.
    pub session_slot: Option<(usize, usize)>,
}

/// Returns a row for each slot, used or not.
///
/// If workers can have several sessions, there are many slots, and only those in use are shown.
pub fn pools<'a>(context: &'a Context<'_>) -> impl Iterator<Item = PoolReport> + 'a {
    workers(context.segment).flat_map(|(index, worker)| pools_of(context, index, worker))
}

fn pools_of(context: &Context<'_>, index: usize, worker: WorkerRow) -> Vec<PoolReport> {
    let segment = context.segment;
    let backends = context.config.backends();
    let sizes = segment.workers.sizes_of(index);
    let has_one_session = sizes.sessions_per_worker == 1;
    let used = backends.iter().map(|backend| segment.connections.used(index, backend.id)).max().unwrap_or(0);
    let client_slot =
        || sessions_of(segment, index).find(|(_, row)| !row.is_abandoned()).map(|(slot, _)| slot as usize);
    let mut reports = Vec::new();
    for pool_id in 0..if has_one_session { sizes.pools_per_worker } else { used } {
        for node in backends.iter().map(|backend| backend.id) {
            let row = segment.connections.get_with_current_session(index, pool_id, node);
            let session = slot(row.session_plus_1);
            if has_one_session || row.backend_pid != 0 {
                // pgpool-II shows the state of the process in all its rows.
                let shown = if has_one_session { session.or_else(client_slot) } else { session };
                let status = shown
                    .map(|slot| context.shown_status((index, slot), segment.sessions.status(index, slot)))
                    .unwrap_or_default();
                let session_slot = session.map(|slot| (index, slot));
                reports.push(PoolReport { worker, pool_id, node, row, status, session_slot });
            }
        }
    }
    reports
}

fn slot(plus_1: u32) -> Option<usize> {
    usize::try_from(plus_1).ok()?.checked_sub(1)
}

impl PoolReport {
    /// Returns the row of `SHOW pool_pools`. Columns of newer versions come last, so that older tools ignore
    /// them.
    pub fn values(&self, context: &Context<'_>) -> Vec<String> {
        let worker = &self.worker;
        let row = &self.row;
        let session = self.session_slot.map(|(worker, slot)| context.segment.sessions.get(worker, slot));
        let session = session.unwrap_or_default();
        let statement = match self.session_slot {
            Some((worker, slot)) if context.may_see_literals(session.user.as_str()) => {
                context.segment.sessions.statement(worker, slot)
            }
            _ => String::new(),
        };
        let port = if session.client_port == 0 { String::new() } else { session.client_port.to_string() };
        vec![
            worker.pid.to_string(),
            start_text(context, worker),
            served_text(worker),
            self.pool_id.to_string(),
            self.node.to_string(),
            visible(context, &row.user, row.database.as_str()),
            visible(context, &row.user, row.user.as_str()),
            time_text(row.backend_connected_at),
            time_text(row.client_connected_at),
            time_text(row.client_disconnected_at),
            // client_idle_duration is not measured, because it would cost a clock reading for each statement.
            "0".to_owned(),
            row.major.to_string(),
            row.minor.to_string(),
            row.pool_counter.to_string(),
            row.backend_pid.to_string(),
            u8::from(row.session_plus_1 != 0).to_string(),
            self.status.name().to_owned(),
            u8::from(session.balance_node() == Some(self.node)).to_string(),
            visible(context, &session.user, session.client_host.as_str()),
            visible(context, &session.user, &port),
            statement,
        ]
    }
}

/// Returns all running workers.
pub fn process_workers(context: &Context<'_>) -> Vec<WorkerRow> {
    workers(context.segment).map(|(_, row)| row).collect()
}

/// Finds a worker by its PID.
///
/// # Errors
/// No worker has this PID.
pub fn find_process(context: &Context<'_>, pid: i64) -> Result<WorkerRow, AdminError> {
    let mut all = workers(context.segment).map(|(_, row)| row);
    all.find(|row| i64::from(row.pid) == pid).ok_or(AdminError::UnknownProcess(pid))
}

/// Number of open connections to a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ConnectionCounts {
    /// All connections.
    pub open: u64,
    /// Connections used by a session.
    pub in_use: u64,
}

/// Counts the connections of all workers to a node.
pub fn connection_counts(context: &Context<'_>, node: NodeId) -> ConnectionCounts {
    let all = (0..context.segment.workers.count_with_former())
        .map(|worker| count_connections(context.segment, worker, node));
    all.fold(ConnectionCounts::default(), |sum, one| ConnectionCounts {
        open: sum.open + one.open,
        in_use: sum.in_use + one.in_use,
    })
}

fn count_connections(segment: &Segment, worker: usize, node: NodeId) -> ConnectionCounts {
    let mut counts = ConnectionCounts::default();
    for row in segment.connections.heads(worker, node) {
        counts.open += u64::from(row.backend_pid != 0);
        counts.in_use += u64::from(row.backend_pid != 0 && row.session_plus_1 != 0);
    }
    counts
}

/// Returns the PID of each worker with the number of its connections to all nodes.
pub fn connections_by_process(context: &Context<'_>) -> Vec<(ProcessId, u64)> {
    let backends = context.config.backends();
    let open = |worker| {
        backends
            .iter()
            .map(|backend| count_connections(context.segment, worker, backend.id).open)
            .sum::<u64>()
    };
    workers(context.segment).map(|(worker, row)| (row.pid, open(worker))).collect()
}

/// Returns the number of slots for connections to all nodes. The limits of the pools usually allow far fewer connections.
pub fn connection_slots(context: &Context<'_>) -> u64 {
    let sizes = context.segment.sizes();
    sizes.workers.saturating_mul(sizes.pools_per_worker).saturating_mul(context.config.backends().len())
        as u64
}

/// Returns the PIDs of the workers.
pub fn worker_pids(context: &Context<'_>) -> Vec<ProcessId> {
    workers(context.segment).map(|(_, row)| row.pid).collect()
}

/// Returns the running workers, including those of the programs before an upgrade.
pub fn workers(segment: &Segment) -> impl Iterator<Item = (usize, WorkerRow)> + '_ {
    (0..segment.workers.count_with_former())
        .map(|index| (index, segment.workers.get(index)))
        .filter(|(_, row)| row.pid != 0)
}

/// Returns the slot and the row of each client of a worker.
pub(super) fn sessions_of(segment: &Segment, worker: usize) -> impl Iterator<Item = (u32, SessionRow)> + '_ {
    // Most slots are empty: check the status (one word) before reading the row (many words).
    (0..segment.sessions.used(worker))
        .filter(move |slot| segment.sessions.status(worker, *slot) != SessionStatus::WaitForConnection)
        .map(move |slot| (slot as u32, segment.sessions.get(worker, slot)))
        .filter(|(_, row)| row.status != SessionStatus::WaitForConnection)
}

/// As [`sessions_of`], with the status that a report shows for each client.
pub(super) fn shown_sessions_of(
    context: &Context<'_>,
    worker: usize,
) -> impl Iterator<Item = (u32, SessionRow)> {
    sessions_of(context.segment, worker).map(move |(slot, mut row)| {
        row.status = context.shown_status((worker, slot as usize), row.status);
        (slot, row)
    })
}

/// Returns the connections of a worker that sessions use, with their nodes.
pub(super) fn pools_in_use(context: &Context<'_>, worker: usize) -> Vec<(NodeId, PoolRow)> {
    let nodes = context.config.backends().into_iter().map(|backend| backend.id);
    let places = nodes
        .flat_map(|node| (0..context.segment.connections.used(worker, node)).map(move |pool| (pool, node)));
    let rows = places
        .map(|(pool, node)| (node, context.segment.connections.get_with_current_session(worker, pool, node)));
    rows.filter(|(_, row)| row.session_plus_1 != 0).collect()
}
