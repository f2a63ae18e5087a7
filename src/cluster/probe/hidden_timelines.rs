//! Finds the timeline of a streaming standby if the login of the check lacks `pg_monitor`.
//!
//! Such a login sees only the control file, which keeps the old timeline until the next restartpoint. So a standby of the new
//! primary looks like a standby of the old one for minutes. Their WAL positions tell them apart. A standby has the timeline of a
//! primary that has WAL senders if:
//!
//! * it has received exactly what that primary has flushed, or
//! * its position has grown in step with that primary for [`ROUNDS_IN_STEP`] rounds. A hidden server may write at the same rate, so the
//!   primary must also list its name, or the primaries that answer must have a WAL sender for each streaming standby.
//!
//! For example, the primary is at 100, 200 and 300 in three rounds. A standby is in step if it is between 100 and 300 in the second
//! round. Positions on two timelines can agree by chance, so each round checks the result again. A standby that fits two
//! primaries, or none, keeps the timeline of its control file.

use std::collections::BTreeMap;

use super::{CheckedNode, Reply};
use crate::promotion::Branch;
use base::types::NodeId;
use state::position::Lsn;

const ROUNDS_IN_STEP: u32 = 3;

/// Comparisons of positions, by standby and primary.
#[derive(Debug, Default)]
pub(super) struct HiddenTimelines {
    pairs: BTreeMap<(NodeId, NodeId), Comparison>,
}

/// The last round in which both servers have answered.
#[derive(Debug)]
struct Comparison {
    branch: Branch,
    flushed: Lsn,
    received: Lsn,
    /// Rounds in a row in which the standby was in step.
    rounds: u32,
    /// The positions were equal in one of these rounds.
    was_equal: bool,
}

impl HiddenTimelines {
    /// Evaluates a round, and returns the nodes with the timelines that the positions show.
    pub(super) fn reveal(&mut self, nodes: &[CheckedNode]) -> Vec<CheckedNode> {
        let mut before = std::mem::take(&mut self.pairs);
        let mut revealed = nodes.to_vec();
        let senders: usize = nodes.iter().filter_map(CheckedNode::answer).map(|it| it.replicas.len()).sum();
        let sees_all_senders = nodes.iter().filter(|node| node.is_receiving()).count() <= senders;
        for standby in &mut revealed {
            let id = standby.id();
            let compared: Vec<_> = nodes
                .iter()
                .filter_map(|primary| {
                    Some((primary, compare(standby, primary, before.remove(&(id, primary.id())))?))
                })
                .collect();
            if let Some(branch) = find_branch(standby, &compared, sees_all_senders)
                && let Reply::Answered(answer) = &mut standby.reply
            {
                answer.timeline = Some(branch.timeline);
                answer.history.clone_from(&branch.history);
                answer.may_have_later_timeline = false;
            }
            self.pairs.extend(compared.into_iter().map(|(primary, it)| ((id, primary.id()), it)));
        }
        revealed
    }
}

/// Returns `None` if the standby tells its timeline itself, or cannot stream from this node.
fn compare(standby: &CheckedNode, primary: &CheckedNode, last: Option<Comparison>) -> Option<Comparison> {
    let own = standby.answer().filter(|it| it.may_have_later_timeline)?;
    let Some(sender) = primary.answer() else {
        // A slow primary keeps its result.
        let may_run = !matches!(primary.reply, Reply::Failed(_));
        return last.filter(|it| may_run && own.timeline <= Some(it.branch.timeline));
    };
    if sender.replicas.is_empty() || sender.system_id != own.system_id || sender.timeline < own.timeline {
        return None;
    }
    let branch = sender.branch()?;
    let flushed = sender.flushed?;
    let received = own.received?;
    // The answers of one round have no order, so each position is compared with the other server's last one.
    let in_step = last.filter(|it| it.branch == branch && it.flushed <= received && it.received <= flushed);
    let was_equal = received == flushed || in_step.as_ref().is_some_and(|last| last.was_equal);
    let rounds = match in_step {
        _ if received == flushed => ROUNDS_IN_STEP,
        Some(last) => last.rounds.saturating_add(u32::from(received > last.received)),
        None => 0,
    };
    Some(Comparison { branch, flushed, received, rounds, was_equal })
}

/// Returns the only timeline that fits a standby. A primary that lists its name rules out those that do not.
fn find_branch<'a>(
    standby: &CheckedNode,
    compared: &'a [(&CheckedNode, Comparison)],
    sees_all_senders: bool,
) -> Option<&'a Branch> {
    let name = &standby.backend.application_name;
    let lists_name = |primary: &CheckedNode| {
        !name.is_empty()
            && primary.answer().is_some_and(|it| it.replicas.iter().any(|it| it.application_name == *name))
    };
    let is_listed = compared.iter().any(|(primary, _)| lists_name(primary));
    let mut fitting =
        compared.iter().filter(|(primary, it)| it.rounds > 0 && lists_name(primary) == is_listed);
    let (_, only) = fitting.next()?;
    let is_in_step = only.rounds >= ROUNDS_IN_STEP && (is_listed || sees_all_senders);
    ((only.was_equal || is_in_step) && fitting.next().is_none()).then_some(&only.branch)
}
