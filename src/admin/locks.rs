//! Which server process blocks which.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::activity::sessions_of_processes;
use super::nodes::node_names;
use super::{Context, ServerProcess, SessionSnapshot};
use base::report::report;
use base::types::NodeId;

/// Replaces the blockers that only stand in front in a queue by what they wait for. The processes are those of one server.
///
/// `pg_blocking_pids()` also returns the processes that wait in front for a conflicting lock. Some of them are the real cause: a waiting
/// `ALTER TABLE` blocks reads that the holder of the lock would not. But most are not: ending one of four sessions that wait to update
/// a row helps none of the others.
pub fn skip_mere_waiters(processes: &mut [ServerProcess]) {
    let waits_for_tuple =
        |process: &ServerProcess| process.locked_object.as_deref().is_some_and(|it| it.starts_with("tuple "));
    let mut waiters: Vec<&mut ServerProcess> =
        processes.iter_mut().filter(|process| !process.blocked_by.is_empty()).collect();
    // The front of each queue comes first, because the answers for those behind it build on its answer.
    waiters.sort_by_key(|process| (waits_for_tuple(process), process.blocked_by.len()));

    let mut in_front: HashMap<i32, &ServerProcess> = HashMap::new();
    for waiter in waiters {
        let mut causes = BTreeSet::new();
        for pid in &waiter.blocked_by {
            // In a deadlock, each process is a cause.
            match in_front.get(pid).filter(|other| !other.blocked_by.contains(&waiter.pid)) {
                // A tuple lock is only the first place in the queue for a row. Its owner waits for the transaction that has locked
                // the row (`heap_acquire_tuplock`).
                Some(other) if waits_for_tuple(waiter) => causes.extend(&other.blocked_by),
                Some(other) if shares_queue_and_blockers(waiter, other) => {}
                _ => _ = causes.insert(*pid),
            }
        }
        // No cause is left if those in front are in a deadlock.
        if !causes.is_empty() {
            waiter.blocked_by = causes.into_iter().collect();
        }
        in_front.insert(waiter.pid, waiter);
    }
}

/// True if both wait for the same object, and all that blocks the other process also blocks the waiter.
fn shares_queue_and_blockers(waiter: &ServerProcess, other: &ServerProcess) -> bool {
    other.locked_object == waiter.locked_object
        && other.blocked_by.iter().all(|pid| waiter.blocked_by.contains(pid))
}

report! {
    /// Server process that waits for a lock or blocks others.
    #[derive(Debug, Clone, PartialEq)]
    pub struct LockReport {
        /// Node number.
        node: usize => bctl(1, "Node"),
        /// `name` of this node.
        node_name: Option<String> => bctl(2, "Host").minor().optional(),
        /// Process ID on the server; 0: a prepared transaction.
        backend_pid: i32 => bctl(3, "PID").major(),
        /// Number of processes in front of it in its chain; 0 for the one that blocks all others.
        depth: usize,
        /// Process IDs that block it, without those that only wait in front of it for the same lock.
        blocked_by: Vec<i32> => bctl(4, "Blocked By").major(),
        /// Number of processes that wait for it, directly or through others; 0 for one that only waits.
        blocks: usize,
        /// Lock that it waits for.
        lock: Option<String> => bctl(11, "Lock").major(),
        /// Session ID, if the process serves a client of pgbalancer.
        session: Option<String> => bctl(6, "Session"),
        /// Client address: of the client of pgbalancer, or else as the server knows it.
        client: Option<String> => bctl(5, "Client").minor(),
        /// User name.
        user: String => bctl(7, "User"),
        /// Database name.
        database: String => bctl(8, "Database"),
        /// Its application_name.
        application: String,
        /// State in pg_stat_activity; null if the user of the replication check may not see it.
        state: Option<String> => bctl(9, "State"),
        /// Seconds in this state.
        duration: Option<f64> => bctl(10, "Duration").seconds(),
        /// Running or last statement; null unless an operator has proved who it is.
        statement: Option<String> => bctl(12, "Statement").major(),
    }
}

/// Returns the blocking chains of all nodes: each process is followed by those that it blocks.
pub fn locks(
    context: &Context<'_>,
    processes: &[ServerProcess],
    elsewhere: &[SessionSnapshot],
) -> Vec<LockReport> {
    let known: HashMap<(NodeId, i32), &ServerProcess> =
        processes.iter().map(|it| ((it.node, it.pid), it)).collect();
    let mut all: BTreeMap<(NodeId, i32), ServerProcess> = BTreeMap::new();
    let mut blocked: BTreeMap<(NodeId, i32), Vec<i32>> = BTreeMap::new();
    for process in processes.iter().filter(|process| !process.blocked_by.is_empty()) {
        all.insert((process.node, process.pid), process.clone());
        for pid in &process.blocked_by {
            blocked.entry((process.node, *pid)).or_default().push(process.pid);
            let known = known.get(&(process.node, *pid)).copied();
            let unknown = || ServerProcess { node: process.node, pid: *pid, ..ServerProcess::default() };
            all.entry((process.node, *pid)).or_insert_with(|| known.cloned().unwrap_or_else(unknown));
        }
    }
    let names = node_names(context.config);
    let sessions = sessions_of_processes(context, elsewhere, |place| all.contains_key(&place));
    let mut chains = Vec::new();
    let mut listed = HashSet::new();
    // Processes in a deadlock have no first one: they come last.
    let (first, others): (Vec<_>, Vec<_>) =
        all.iter().partition(|(_, process)| process.blocked_by.is_empty());
    for (place, _) in first.into_iter().chain(others) {
        let mut open = vec![(*place, 0)];
        while let Some((place, depth)) = open.pop() {
            if !listed.insert(place) {
                continue;
            }
            let Some(process) = all.get(&place) else { continue };
            let session = sessions.get(&place);
            let process = process.clone();
            chains.push(LockReport {
                node: process.node,
                node_name: names.get(&process.node).cloned(),
                backend_pid: process.pid,
                depth,
                lock: process.lock_text(),
                blocked_by: process.blocked_by,
                blocks: count_waiters(place, &blocked),
                session: session.map(|session| session.id.to_string()),
                client: session.map(|session| session.client.clone()).or(process.client),
                // The server knows only the application_name of the connection.
                application: session.map_or(process.application, |session| session.application.to_string()),
                statement: if context.may_see_literals(&process.user) { process.statement } else { None },
                user: process.user,
                database: process.database,
                state: process.state,
                duration: process.duration,
            });
            let behind = blocked.get(&place).into_iter().flatten().rev();
            open.extend(behind.map(|pid| ((place.0, *pid), depth + 1)));
        }
    }
    chains
}

/// Returns the number of processes that wait for this one, directly or through others. `blocked` has the direct waiters of each process.
fn count_waiters((node, pid): (NodeId, i32), blocked: &BTreeMap<(NodeId, i32), Vec<i32>>) -> usize {
    let mut found = BTreeSet::from([pid]);
    let mut open = vec![pid];
    while let Some(blocker) = open.pop() {
        for waiter in blocked.get(&(node, blocker)).into_iter().flatten() {
            if found.insert(*waiter) {
                open.push(*waiter);
            }
        }
    }
    found.len() - 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{config, context, segment};

    /// Returns process ID, depth, blockers and number of waiters for each row of the report. The input has the process ID,
    /// the object and the result of `pg_blocking_pids()` of each waiter.
    fn chains(waiters: &[(i32, &str, &[i32])]) -> Vec<(i32, usize, Vec<i32>, usize)> {
        let process = |&(pid, object, blocked_by): &(i32, &str, &[i32])| ServerProcess {
            pid,
            locked_object: Some(object.to_owned()),
            blocked_by: blocked_by.to_vec(),
            ..ServerProcess::default()
        };
        let mut processes: Vec<_> = waiters.iter().map(process).collect();
        skip_mere_waiters(&mut processes);
        let found = locks(&context(&segment(1), &config("")), &processes, &[]);
        found.into_iter().map(|it| (it.backend_pid, it.depth, it.blocked_by, it.blocks)).collect()
    }

    #[test]
    fn holder_blocks_its_whole_queue() {
        let expected = [(1, 0, vec![], 3), (4, 1, vec![1], 0), (3, 1, vec![1], 0), (2, 1, vec![1], 0)];
        let for_row = chains(&[(4, "tuple 7", &[2, 3]), (3, "tuple 7", &[2]), (2, "transactionid 9", &[1])]);
        assert_eq!(for_row, expected);
        let for_key =
            chains(&[(4, "advisory 7", &[1, 2, 3]), (3, "advisory 7", &[1, 2]), (2, "advisory 7", &[1])]);
        assert_eq!(for_key, expected);
    }

    #[test]
    fn waiter_that_blocks_others_stays_in_the_chain() {
        // A report, ALTER TABLE, a read, and a second ALTER TABLE.
        let table = "relation 7";
        assert_eq!(
            chains(&[(2, table, &[1]), (3, table, &[2]), (4, table, &[1, 2, 3])]),
            [(1, 0, vec![], 3), (2, 1, vec![1], 1), (3, 2, vec![2], 0), (4, 1, vec![1], 0)]
        );
        // Process 2 holds a lock on the table, and waits for a row.
        assert_eq!(
            chains(&[(2, "transactionid 9", &[1]), (3, table, &[1, 2])]),
            [(1, 0, vec![], 2), (2, 1, vec![1], 1), (3, 2, vec![1, 2], 0)]
        );
    }

    #[test]
    fn deadlock_has_no_head() {
        let table = "relation 7";
        assert_eq!(chains(&[(1, table, &[2]), (2, table, &[1])]), [(1, 0, vec![2], 1), (2, 1, vec![1], 1)]);
        assert_eq!(chains(&[(1, table, &[2]), (2, table, &[1]), (3, table, &[1, 2])]).len(), 3);
        assert_eq!(chains(&[(1, table, &[])]), []);
    }

    #[test]
    fn chains_of_nodes_are_apart() {
        let waiter = |node, pid, blocker| ServerProcess {
            node,
            pid,
            blocked_by: vec![blocker],
            ..ServerProcess::default()
        };
        let found = locks(&context(&segment(1), &config("")), &[waiter(0, 2, 1), waiter(1, 1, 0)], &[]);
        let rows: Vec<_> = found.iter().map(|it| (it.node, it.backend_pid, it.depth, it.blocks)).collect();
        assert_eq!(rows, [(0, 1, 0, 1), (0, 2, 1, 0), (1, 0, 0, 1), (1, 1, 1, 0)]);
    }
}
