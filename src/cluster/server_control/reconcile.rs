//! Brings servers into the wanted state next to a primary, and reports only the results that it has observed.

use std::time::{Duration, UNIX_EPOCH};

use super::POLL_INTERVAL;
use super::servers::{Observations, Servers};
use crate::probe::{CheckedNode, follows};
use crate::promotion::{Change, Context, Record, assess, find_needed_standbys, find_repairs};
use base::types::NodeId;
use state::shm::TimelineState;

/// Time in which a standby must stream from a new primary, including its restart.
const FOLLOW_LIMIT: Duration = Duration::from_secs(30);
/// Time in which a repair must show its effect. It is repeated later.
const REPAIR_LIMIT: Duration = Duration::from_secs(5);

/// Time in which other standbys can complete the quorum, before sessions that block the replay of a needed
/// standby are ended.
const UNBLOCK_DELAY: Duration = Duration::from_secs(1);

/// The servers to reconcile.
#[derive(Debug, Clone, Copy)]
pub struct Reconciliation<'a> {
    pub nodes: &'a [NodeId],
    pub primary: NodeId,
    /// Nodes that keep their source, because an operator or a script is in charge of them.
    pub kept: &'a [NodeId],
    /// Standbys that get the primary as their source.
    pub misdirected: &'a [NodeId],
    /// The primary has just changed: all standbys follow it directly, also cascading ones and those still starting.
    pub is_new_primary: bool,
}

/// Makes the changes that [`find_repairs`] lists, and watches their effect, until each node is in the wanted
/// state or has run out of time. The servers are queried afresh, because the report that caused this task may
/// be outdated.
///
/// # Errors
/// The nodes that have not reached the wanted state, each with the reason.
pub fn reconcile(servers: &mut dyn Servers, task: Reconciliation, record: &Record) -> Result<(), String> {
    let Reconciliation { primary, is_new_primary, .. } = task;
    let all: Vec<NodeId> =
        task.nodes.iter().copied().filter(|node| *node != primary).chain([primary]).collect();
    let mut seen = Observations::new(servers, &all, record, Some(primary));
    let unblock_at = seen.servers.now() + UNBLOCK_DELAY;
    let until = seen.servers.now() + if is_new_primary { FOLLOW_LIMIT } else { REPAIR_LIMIT };
    // The servers must be assessed against this primary, even if the given record still names its
    // predecessor.
    let mut record = record.clone();
    record.note_primary(&seen.nodes, primary, UNIX_EPOCH);

    // `open` has the nodes without a result. Each pass works out the changes again from their latest answers,
    // and `made` keeps a change from being repeated while it takes effect.
    let mut made = Vec::<(NodeId, Change)>::new();
    let mut problems = Vec::new();
    let mut open = seen.select(|_| true);
    loop {
        // If the primary has changed or failed meanwhile, we must not fence other servers or point them at
        // it.
        let Some(leader) = seen.node(primary).filter(|node| node.claims_primary()) else {
            return Err(format!("node {primary} does not answer as the primary"));
        };
        let context = Context { current: Some(primary), accepted: Some(primary), ..Context::default() };
        let assessment = assess(&seen.nodes, &record, context);
        let is_standby = |node: &CheckedNode| assessment.timeline_state(node.id()) == TimelineState::Standby;
        let mut changes = find_repairs(&seen.nodes, &assessment, leader);
        let standbys =
            seen.select(|node| is_standby(node) && (is_new_primary || task.misdirected.contains(&node.id())));
        changes.retain(|(node, _)| !standbys.contains(node));
        changes.extend(standbys.into_iter().map(|node| (node, Change::Follow(primary))));
        // Commits on the primary wait for these standbys, which justifies ending the queries that block their
        // replay.
        let mut needed: Vec<NodeId> =
            find_needed_standbys(&seen.nodes, leader).into_iter().map(CheckedNode::id).collect();
        needed.retain(|node| open.contains(node) && seen.servers.now() >= unblock_at);
        changes.retain(|(node, change)| !(change.repoints() && task.kept.contains(node)));
        // One change per node and pass. `find_repairs` lists the most thorough change first.
        changes.dedup_by_key(|(node, _)| *node);
        changes.retain(|change| open.contains(&change.0) && !made.contains(change));
        let mut results = Vec::new();
        for node in seen.nodes.iter().filter(|node| open.contains(&node.id())) {
            let id = node.id();
            let timeline_state = assessment.timeline_state(node.id());
            let must_follow = (id != primary && is_new_primary)
                || made.iter().any(|(node, change)| *node == id && change.repoints());
            let has_joined = is_standby(node) && follows(node, leader, &seen.nodes) == Some(true);
            let is_rejoining = made.contains(&(id, Change::Rejoin(primary))) && node.claims_primary();
            // `Ok(true)`: the node streams from the primary. `Ok(false)`: there is nothing to wait for.
            // `continue`: the node stays open.
            let result = if changes.iter().any(|change| change.0 == id) {
                continue;
            } else if !must_follow {
                Ok(false)
            } else if has_joined && node.is_receiving() {
                Ok(true)
            } else if timeline_state.needs_rebuild() && !is_rejoining {
                Err(format!("it {}", timeline_state.describe()))
            } else if seen.servers.now() < until {
                continue;
            } else if node.answer().is_none() {
                Err("it does not answer; start its server".to_owned())
            } else {
                Err("it does not stream; its log has the reason".to_owned())
            };
            results.push((id, result));
        }
        for (node, result) in results {
            open.retain(|id| *id != node);
            match result {
                Ok(true) => seen.servers.say(&format!("node {node} follows node {primary}")),
                Ok(false) => {}
                Err(why) => problems.push(format!("node {node} does not follow node {primary}: {why}")),
            }
        }
        apply(&mut seen, &changes, &mut open, &mut problems);
        made.extend(changes);
        if open.is_empty() {
            return if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) };
        }
        seen.unblock(&needed);
        seen.servers.sleep(POLL_INTERVAL);
        let has_blocked = seen.nodes.iter().any(CheckedNode::is_blocked);
        seen.refresh(&seen.select(|node| open.contains(&node.id()) || (has_blocked && node.id() == primary)));
    }
}

/// Makes the changes. A node whose change fails is no longer open.
fn apply(
    seen: &mut Observations,
    changes: &[(NodeId, Change)],
    open: &mut Vec<NodeId>,
    problems: &mut Vec<String>,
) {
    let errors = seen.servers.apply(changes);
    for (node, change) in changes {
        if let Some(error) = errors.iter().find(|error| error.node == *node) {
            open.retain(|id| id != node);
            problems.push(format!("could not change node {node}: {}", error.text));
        } else if *change == Change::StopWrites {
            seen.servers.say(&format!(
                "node {node} is a former primary: it was made read-only, and lost its sessions"
            ));
        }
    }
}
