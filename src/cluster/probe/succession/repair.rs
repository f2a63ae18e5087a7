//! Compares the servers with the wanted state: one primary, and standbys that follow it.

use serde::{Deserialize, Serialize};

use super::Assessment;
use crate::cluster::probe::primary::follows;
use crate::cluster::probe::{Answer, CheckedNode};
use crate::config::Backend;
use crate::pgclient::conninfo::Fence;
use crate::shm::Standing;
use crate::types::NodeId;

/// A change of a server. Each one may be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Stops the WAL receiver of a standby, also beyond a restart.
    StopReceiver,
    /// Makes a former primary read-only, and ends its sessions.
    StopWrites,
    /// Reverts both.
    Release,
    /// Starts the promotion of a standby.
    Promote,
    /// As `Release`, and lets a standby stream from this node.
    Follow(NodeId),
    /// Restarts a former primary as a standby of this node, without a shutdown checkpoint.
    Rejoin(NodeId),
}

impl Change {
    /// True if the server gets another source.
    pub fn repoints(self) -> bool {
        matches!(self, Change::Follow(_) | Change::Rejoin(_))
    }
}

/// Returns the changes that the nodes need, the most thorough one of each node first. A caller that must not re-point a
/// node takes its next one. `assessment` must be relative to `primary`.
pub fn plan_repairs(
    nodes: &[CheckedNode],
    assessment: &Assessment,
    primary: &CheckedNode,
) -> Vec<(NodeId, Change)> {
    let mut repairs = Vec::new();
    for (node, answer) in nodes.iter().filter_map(|node| Some((node, node.answer()?))) {
        let (standing, fence) = (assessment.standing(node.id()), answer.fence());
        let changes = match standing {
            Standing::Superseded if fence != Some(Fence::Writes) => [Some(Change::StopWrites), None],
            Standing::Superseded => {
                [assessment.can_rejoin(node.id()).then_some(Change::Rejoin(primary.id())), None]
            }
            _ => {
                let must_follow = standing == Standing::Standby && is_astray(node, answer, primary, nodes);
                // The login of the replication check may be unable to see a fence.
                let may_be_fenced =
                    fence.is_some() || answer.source.is_none() && answer.is_receiving == Some(false);
                let is_needless = may_be_fenced && !assessment.stranded.contains(&node.id());
                [must_follow.then_some(Change::Follow(primary.id())), is_needless.then_some(Change::Release)]
            }
        };
        repairs.extend(changes.into_iter().flatten().map(|change| (node.id(), change)));
    }
    repairs
}

/// True if a standby does not follow the primary, and its source is the primary or certainly wrong.
/// A cascading standby keeps its source, and so does one whose source is no node.
fn is_astray(node: &CheckedNode, answer: &Answer, primary: &CheckedNode, nodes: &[CheckedNode]) -> bool {
    let timeline = |answer: &Answer| Some(answer.branch()?.timeline);
    let source = nodes.iter().find(|source| answer.is_pointed_at(&source.backend));
    follows(node, primary, nodes) != Some(true)
        && (timeline(answer) < primary.answer().and_then(timeline)
            || source.is_some_and(CheckedNode::claims_primary))
}

/// Returns the shell commands that make a diverged server a standby of the primary. They run on its host.
pub fn rebuild_commands(node: &Backend, primary: &Backend) -> String {
    let data = match node.data_directory.as_str() {
        "" => "\"$PGDATA\"".to_owned(),
        path => format!("'{path}'"),
    };
    let name = match node.application_name.as_str() {
        "" => String::new(),
        name => format!(" application_name={name}"),
    };
    let source = format!("host={} port={} user=postgres", primary.hostname, primary.port);
    // Before PostgreSQL 16, pg_rewind sees a promotion only after the next checkpoint, and else does nothing.
    format!(
        "pg_ctl -D {data} stop -m fast && psql '{source}' -c CHECKPOINT \
         && pg_rewind -D {data} -R --source-server='{source}{name}' && pg_ctl -D {data} start"
    )
}
