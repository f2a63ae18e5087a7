//! Compares the servers with the wanted state, which is one primary and standbys that follow it, and lists
//! the changes that are missing. `server_control::reconcile` makes them.
//!
//! A *fence* is a mark in `primary_conninfo` with which pgbalancer has stopped a server's WAL receiver or its writes. A
//! standby's *source* is the server that it streams from, and to *re-point* a standby is to give it another source. A
//! *round* is one run of the replication check on all servers.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::Assessment;
use super::quorum::Quorum;
use crate::probe::follows;
use crate::probe::{Answer, CheckedNode};
use auth::pgclient::conninfo::Fence;
use base::net::{ServerAddress, join_port};
use base::sys::shell::quote_word;
use base::types::NodeId;
use state::config::Backend;
use state::shm::TimelineState;

/// A change that pgbalancer makes to a server by SQL. Each one is safe to repeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Stops the WAL receiver of a standby, also beyond a restart.
    StopReceiver,
    /// Makes a former primary read-only, and ends its sessions.
    StopWrites,
    /// Shortens `wal_receiver_timeout`, so that the WAL receiver asks its source for a message, and ends without one.
    Ping,
    /// Reverts `StopReceiver`, `StopWrites` and `Ping`, and lets a standby without a receiver try to connect now.
    Release,
    /// Ends the statements and sessions on a standby that block its WAL replay.
    Unblock,
    /// Starts the promotion of a standby.
    Promote,
    /// As `Release`, and lets a standby stream from the given node.
    Follow(NodeId),
    /// Restarts a former primary as a standby of the given node. It writes no shutdown checkpoint, which the new
    /// primary would lack.
    Rejoin(NodeId),
}

impl Change {
    /// True if the server gets another source.
    pub fn repoints(self) -> bool {
        matches!(self, Change::Follow(_) | Change::Rejoin(_))
    }
}

/// Returns the changes that the nodes need, with the most thorough change of each node first. A caller that
/// must not re-point a node takes that node's next change. `assessment` must be relative to `primary`.
pub(crate) fn find_repairs(
    nodes: &[CheckedNode],
    assessment: &Assessment,
    primary: &CheckedNode,
) -> Vec<(NodeId, Change)> {
    let mut repairs = Vec::new();
    for (node, answer) in nodes.iter().filter_map(|node| Some((node, node.answer()?))) {
        let timeline_state = assessment.timeline_state(node.id());
        let fence = answer.fence();
        let changes = match timeline_state {
            // This server may be a clone or a restored backup. `pgbalancer rejoin` keeps it without a source until a
            // person decides, so we must not touch it.
            _ if answer.is_held() => continue,
            // The operator has chosen a primary that was restored to older data. If this standby streamed from it, the
            // new WAL would overwrite the only copy of the lost commits.
            TimelineState::Parted if answer.in_recovery => [
                (fence.is_none() && assessment.left_behind.contains(&node.id()))
                    .then_some(Change::StopReceiver),
                None,
            ],
            // A replaced primary may still have direct clients, so it is first made read-only. In a later
            // round it restarts as a standby, if it needs no rewind for that.
            TimelineState::Superseded | TimelineState::Parted if fence != Some(Fence::Writes) => {
                [Some(Change::StopWrites), None]
            }
            TimelineState::Superseded => {
                [assessment.can_rejoin(node.id()).then_some(Change::Rejoin(primary.id())), None]
            }
            // Any other server should follow the primary if it can, and lose a fence that a failover has left. The
            // fence stays on a *stranded* standby, whose source is a replaced or restored primary, because it would
            // otherwise stream from that server again.
            _ => {
                let must_follow =
                    timeline_state == TimelineState::Standby && is_astray(node, answer, primary, nodes);

                // The login of the replication check may be unable to read `primary_conninfo`, and so to see
                // a fence.
                let may_be_fenced =
                    fence.is_some() || (answer.source.is_none() && answer.is_receiving == Some(false));
                let is_needless =
                    (may_be_fenced || answer.is_pinged) && !assessment.stranded.contains(&node.id());
                [must_follow.then_some(Change::Follow(primary.id())), is_needless.then_some(Change::Release)]
            }
        };

        repairs.extend(changes.into_iter().flatten().map(|change| (node.id(), change)));
    }
    repairs
}

/// True if a standby must be re-pointed at once: it does not follow the primary, and it is on an earlier
/// timeline or is pointed at a server that runs as a primary.
///
/// A cascading standby keeps its source for now, and so does one whose source is no node.
/// [`MisdirectedStandbys`] handles those after a grace period.
fn is_astray(node: &CheckedNode, answer: &Answer, primary: &CheckedNode, nodes: &[CheckedNode]) -> bool {
    let timeline = |answer: &Answer| Some(answer.branch()?.timeline);
    let source = nodes.iter().find(|source| answer.is_pointed_at(&source.backend));
    follows(node, primary, nodes) != Some(true)
        && (timeline(answer) < primary.answer().and_then(timeline)
            || source.is_some_and(CheckedNode::claims_primary))
}

/// Standbys that should stream from the primary instead of their present source, each with the time since
/// when that is so. They are re-pointed only after a grace period, because their source may
/// just be restarting.
#[derive(Debug, Default)]
pub(crate) struct MisdirectedStandbys(BTreeMap<NodeId, SystemTime>);

impl MisdirectedStandbys {
    /// Time that a source gets for a restart before its standbys are re-pointed.
    const GRACE_TIME: Duration = Duration::from_secs(10);

    /// Updates the list from a round, and returns the changes that re-point the standbys whose grace period is over.
    /// `primary` is `None` unless the primary has answered; all grace periods then start again.
    pub(crate) fn find_due_changes(
        &mut self,
        nodes: &[CheckedNode],
        assessment: &Assessment,
        primary: Option<&CheckedNode>,
        now: SystemTime,
    ) -> Vec<(NodeId, Change)> {
        let before = std::mem::take(&mut self.0);
        let Some(primary) = primary else { return Vec::new() };

        for (node, answer) in nodes.iter().filter_map(|node| Some((node, node.answer()?))) {
            let has_other_source = answer.source.as_ref().is_some_and(|it| it.address.is_some())
                && !answer.is_pointed_at(&primary.backend);
            let is_cut_off = follows(node, primary, nodes) != Some(true) && !answer.has_backlog();

            // A failover lets the preferred standby fetch WAL from a less preferred one
            // (`Election::find_catch_up`). If the failover is interrupted, that source stays behind.
            let is_worse = |source: &CheckedNode| {
                answer.is_pointed_at(&source.backend) && source.preference() < node.preference()
            };

            // A cascade is normally the operator's design, and stays. It is given up only if the standby gets
            // no WAL, if it is such a leftover, or if commits on the primary are waiting for this standby.
            if has_other_source
                && assessment.timeline_state(node.id()) == TimelineState::Standby
                && (is_cut_off || nodes.iter().any(is_worse) || is_awaited(answer, primary))
            {
                self.0.insert(node.id(), before.get(&node.id()).copied().unwrap_or(now));
            }
        }

        let due = self.0.iter().filter(|(_, since)| now >= **since + MisdirectedStandbys::GRACE_TIME);
        due.map(|(id, _)| (*id, Change::Follow(primary.id()))).collect()
    }
}

/// Returns the standbys for which commits are waiting: the primary has too few synchronous standbys, and these are
/// listed in `synchronous_standby_names` but do not follow it. The caller may end the queries that block their replay.
pub(crate) fn find_needed_standbys<'a>(
    nodes: &'a [CheckedNode],
    primary: &CheckedNode,
) -> Vec<&'a CheckedNode> {
    let is_needed = |node: &&CheckedNode| {
        node.answer().is_some_and(|it| is_awaited(it, primary)) && follows(node, primary, nodes) != Some(true)
    };
    nodes.iter().filter(is_needed).collect()
}

/// True if the commits of the primary wait for more standbys, and this one could confirm them.
fn is_awaited(standby: &Answer, primary: &CheckedNode) -> bool {
    let Some((answer, quorum)) =
        primary.answer().and_then(|it| Some((it, Quorum::parse(&it.synchronous_standby_names)?.original())))
    else {
        return false;
    };
    let connected =
        answer.replicas.iter().filter(|it| it.state == "streaming" && quorum.includes(&it.application_name));
    connected.count() < quorum.size
        && standby.in_recovery
        && standby.source.as_ref().is_some_and(|it| quorum.includes(&it.name))
}

/// Returns the shell command that makes a diverged server a standby of the primary. The operator runs it on the host of `node`.
///
/// The command names the primary, because that host may be unable to look it up in pgbalancer's REST API.
pub fn rebuild_commands(node: &Backend, primary: &Backend) -> String {
    let data = match node.data_directory.as_str() {
        "" => "DATADIR".to_owned(),
        path => quote_word(path),
    };
    let name = match node.application_name.as_str() {
        "" => String::new(),
        name => format!(" --name {}", quote_word(name)),
    };
    let ServerAddress { host, port } = primary.replication_address();
    format!("pgbalancer rejoin -D {data} --primary {}{name}", quote_word(&join_port(&host, port)))
}
