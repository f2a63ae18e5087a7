//! Builds the shared-memory row of a node: role, replication delay, and the reason for the role.

use std::time::SystemTime;

use super::primary::{Choice, root};
use super::{Answer, CheckedNode, Reply, Rules, delay};
use crate::promotion::Quorum;
use base::sys::clock;
use base::types::NodeId;
use state::shm::{FixedStr, PgRole, PgStatus, Probe};

/// Replication state of a standby that does not follow the primary, in the place of PostgreSQL's states.
const NOT_FOLLOWING: &str = "not following";

pub(super) fn probe(
    node: &CheckedNode,
    nodes: &[CheckedNode],
    choice: &Choice,
    rules: &Rules,
    now: SystemTime,
) -> Probe {
    let pg_status = match node.reply {
        Reply::NotQueried | Reply::TimedOut => PgStatus::Unknown,
        Reply::Failed(_) => PgStatus::Down,
        Reply::Refused(_) | Reply::Answered(_) => PgStatus::Up,
    };
    let diverged = choice.has_diverged(node, nodes);
    let followed_primary = if diverged { None } else { choice.primary };
    let delay = delay::replication_delay(node, nodes, followed_primary, rules);
    let lsn = node.answer().and_then(|answer| answer.lsn);
    let state = if diverged && role(node) == PgRole::Standby { NOT_FOLLOWING } else { delay.state };
    Probe {
        pg_status,
        has_timed_out: node.reply == Reply::TimedOut,
        pg_role: role(node),
        lag_bytes: delay.bytes,
        lag_micros: delay.micros,
        state: FixedStr::from(state),
        sync_state: FixedStr::from(delay.sync_state),
        // A WAL position on another timeline does not tell which data the node has.
        replay_lsn: if diverged { 0 } else { lsn.unwrap_or(0) },
        at: clock::to_unix_seconds(now),
        asked_at: node.answer().map_or(0, |answer| answer.asked_at.as_micros()),
        diverged,
        timeline: node.timeline().unwrap_or(0),
        system_id: node.answer().and_then(|answer| answer.system_id).unwrap_or(0),
        server: node.answer().and_then(|answer| answer.server),
        has_other_instance: node.answer().is_some_and(|answer| answer.has_other_instance_of_role),
        lacks_standbys: node.answer().is_some_and(lacks_standbys),
        default_isolation: node.answer().map_or("", |answer| &answer.defaults.isolation).into(),
        root: followed_primary
            .filter(|primary| has_wal_of(node, *primary, nodes))
            .map(|primary| primary as u64),
        why: FixedStr::from(why(node, nodes, choice).as_str()),
        ..Probe::default()
    }
}

/// True if a node replays the WAL of this primary. The timelines decide if both are known: a standby that is ahead of a
/// promoted server keeps connecting to it without following it, and the sender of a managed service has an unknown address.
fn has_wal_of(node: &CheckedNode, primary: NodeId, nodes: &[CheckedNode]) -> bool {
    let Some(primary) = nodes.iter().find(|it| it.id() == primary && it.claims_primary()) else {
        return false;
    };
    let system_id = |node: &CheckedNode| node.answer()?.system_id;
    match node.timeline().zip(primary.timeline()) {
        Some((own, current)) => {
            own == current
                && system_id(node).zip(system_id(primary)).is_none_or(|(own, current)| own == current)
        }
        None => root(node, nodes) == Some(primary.id()),
    }
}

/// True if a primary has fewer streaming standbys than its commits wait for.
fn lacks_standbys(answer: &Answer) -> bool {
    if answer.in_recovery || answer.commits_locally {
        return false;
    }
    Quorum::parse(&answer.synchronous_standby_names).is_some_and(|quorum| {
        let confirming = answer.replicas.iter().filter(|replica| match replica.state.as_str() {
            // Without `pg_monitor`, only the name is visible.
            "" => quorum.includes(&replica.application_name),
            state => state == "streaming" && replica.sync_state != "async",
        });
        confirming.count() < quorum.size
    })
}

pub(super) fn role(node: &CheckedNode) -> PgRole {
    match node.answer() {
        None => PgRole::Unknown,
        // Some services run the writer in recovery (Aurora).
        Some(_) if node.backend.always_primary => PgRole::Primary,
        Some(answer) if answer.in_recovery => PgRole::Standby,
        Some(_) => PgRole::Primary,
    }
}

/// Returns the reason for the node's role, worded to follow "node N".
pub(super) fn why(node: &CheckedNode, nodes: &[CheckedNode], choice: &Choice) -> String {
    let is_primary = choice.primary == Some(node.id());
    let rival_of = |id: NodeId| format!("is not in recovery, and neither is node {id}, which is the primary");
    match &node.reply {
        _ if node.backend.always_primary => "has ALWAYS_PRIMARY in its backend_flag".to_owned(),
        Reply::NotQueried if is_primary => "counts as the primary; roles are not checked".to_owned(),
        Reply::NotQueried => "is not checked for its role".to_owned(),
        Reply::TimedOut => "has not answered in time".to_owned(),
        Reply::Refused(reason) => format!("refuses the replication check: {reason}"),
        Reply::Failed(reason) => format!("does not answer: {reason}"),
        Reply::Answered(answer) if answer.in_recovery => match &answer.upstream {
            _ if choice.has_diverged(node, nodes) => {
                "is in recovery and does not follow the primary".to_owned()
            }
            Some(from) => format!("is in recovery and receives from {}:{}", from.host, from.port),
            None => "is in recovery".to_owned(),
        },
        Reply::Answered(answer) => match (choice.primary, answer.timeline) {
            (Some(primary), _) if !is_primary => rival_of(primary),
            _ if choice.unfit.contains(&node.id()) => {
                "is not in recovery, but may lack data of the last primary".to_owned()
            }
            (_, Some(timeline)) => format!("is not in recovery, timeline {timeline}"),
            (_, None) => "is not in recovery".to_owned(),
        },
    }
}
