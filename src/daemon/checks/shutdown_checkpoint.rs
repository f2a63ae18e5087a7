//! Finds the checkpoint with which a primary was shut down, so that standbys can serve reads during its restart.
//!
//! That checkpoint is the last WAL record of a run of the server. Example: the primary has last reported position 500, commits
//! up to 580, and stops with a checkpoint at 600. A standby that has replayed past 600 has all commits of that run.
//!
//! Only the control file shows a checkpoint to SQL, so the standby is asked for a restartpoint first. A shutdown checkpoint is its
//! own redo position. Any other one is not, because a record for the standbys lies between them.
//!
//! The position says nothing about the next run. It counts only while no client can have reached one, and ends with the next
//! answer of a primary. Without it, reads wait for a primary.

use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::slot_upkeep::connector;
use admin::ipc::child_context::ChildContext;
use auth::pgclient::client::{Client, ClientError};
use auth::pool_passwd::PoolPasswd;
use base::log;
use base::sys::clock::Monotonic;
use base::types::NodeId;
use cluster::probe::CheckedNode;
use state::position::{Lsn, parse_lsn};
use state::shm::{ServerStart, TimelineState};

/// Time for a restartpoint.
const LIMIT: Duration = Duration::from_secs(30);

/// A run of an asynchronous primary as of its last answer, and the search for its end.
pub(super) struct PrimaryRun {
    node: NodeId,
    server: ServerStart,
    timeline: u32,
    asked_at: Monotonic,
    inserted: Lsn,
    /// The standbys that may have served reads.
    standbys: Vec<NodeId>,
    search: Option<JoinHandle<Result<Option<Lsn>, ClientError>>>,
    /// The replayed position at the last search. Only more WAL can change the result.
    searched_at: Lsn,
    checkpoint: Option<Lsn>,
}

impl PrimaryRun {
    /// Returns `None` if the answer lacks a part, or if synchronous standbys prove the commits.
    pub(super) fn of(primary: &CheckedNode, nodes: &[CheckedNode]) -> Option<PrimaryRun> {
        let answer =
            primary.answer().filter(|it| it.synchronous_standby_names.is_empty() || it.commits_locally)?;
        let standbys = nodes.iter().filter(|node| node.status.is_used() && node.id() != primary.id());
        Some(PrimaryRun {
            node: primary.id(),
            server: answer.server?,
            timeline: answer.timeline?,
            asked_at: answer.asked_at,
            inserted: answer.inserted?,
            standbys: standbys.map(CheckedNode::id).collect(),
            search: None,
            searched_at: answer.inserted?,
            checkpoint: None,
        })
    }

    /// Continues the search. Returns a position that covers all that clients have written or read before these answers.
    pub(super) fn find_end(
        &mut self,
        context: &ChildContext,
        passwords: &PoolPasswd,
        nodes: &[CheckedNode],
    ) -> Option<Lsn> {
        let segment = &context.segment;
        segment.nodes.get(self.node).probe.shutdown_at?;
        if !segment.commit_log.is_last_used_run(self.node, self.server, self.asked_at.as_micros()) {
            return None;
        }
        // A session may have read WAL of a later run on any of them, so all must tell their position.
        let mut positions = Vec::new();
        for node in nodes
            .iter()
            .filter(|it| it.id() != self.node && (it.status.is_used() || self.standbys.contains(&it.id())))
        {
            let is_standby = segment.nodes.get(node.id()).probe.timeline_state == TimelineState::Standby;
            positions.push((node.answer().filter(|it| is_standby && it.in_recovery)?.lsn?, node));
        }
        let (replayed, standby) = positions.into_iter().max_by_key(|(lsn, _)| *lsn)?;
        if let Some(search) = self.search.take_if(|search| search.is_finished()) {
            match search.join().ok()? {
                Ok(found) => self.checkpoint = found.filter(|lsn| *lsn >= self.inserted),
                Err(error) if error.is_timeout() => self.searched_at = self.inserted,
                Err(error) => log!(Log, "could not read the shutdown checkpoint, so reads may wait: {error}"),
            }
        }
        if self.checkpoint.is_none() && self.search.is_none() && replayed > self.searched_at {
            self.searched_at = replayed;
            let connect = connector(&context.config, passwords, &standby.backend);
            let timeline = self.timeline;
            let search = move || read_checkpoint(&mut connect()?, timeline);
            self.search = thread::Builder::new().name("checkpoint".to_owned()).spawn(search).ok();
        }
        self.checkpoint.map(|checkpoint| replayed.max(checkpoint + 1))
    }
}

/// Returns the last checkpoint that a standby has replayed, if it is a shutdown checkpoint on this timeline.
fn read_checkpoint(client: &mut Client, timeline: u32) -> Result<Option<Lsn>, ClientError> {
    client.rows("CHECKPOINT", LIMIT)?;
    let sql = format!(
        "SELECT checkpoint_lsn FROM pg_catalog.pg_control_checkpoint() WHERE checkpoint_lsn = redo_lsn AND timeline_id = {timeline}"
    );
    Ok(client.rows(&sql, LIMIT)?.into_iter().flatten().flatten().next().and_then(|text| parse_lsn(&text)))
}
