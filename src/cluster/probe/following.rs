//! Finds the standbys that do not follow the primary. They get no reads, because their data may be outdated.

use super::primary::{Choice, follows};
use super::{Answer, CheckedNode, Findings};
use base::log::{Level, Line};
use base::types::NodeId;
use state::shm::{EventKind, EventNote};

/// Standbys that do not follow the primary, as of the last round in which the primary answered.
///
/// While the primary is lost, the others keep their reads: there are no commits that they could lack.
#[derive(Debug, Default)]
pub(super) struct Following {
    /// The primary and its timeline: a node that is promoted again is a new primary.
    primary: Option<(NodeId, Option<u32>)>,
    outdated: Vec<NodeId>,
    /// Nodes that stopped streaming in the last round. They count only if the primary answers again: it may have crashed right
    /// after its answer.
    unconfirmed: Vec<NodeId>,
    /// Nodes that gave no answer in the last round. They may have stopped streaming long ago.
    silent: Vec<NodeId>,
    /// Nodes in use of which the log and an event have said so.
    reported: Vec<NodeId>,
}

impl Following {
    /// Evaluates a round, and adds the result to `choice`.
    pub(super) fn update(&mut self, nodes: &[CheckedNode], choice: &mut Choice, findings: &mut Findings) {
        let primary = nodes.iter().find(|node| Some(node.id()) == choice.primary && node.claims_primary());
        let unconfirmed = std::mem::take(&mut self.unconfirmed);
        if let Some(primary) = primary {
            let timeline = primary.timeline();
            // The standbys of a service that needs ALWAYS_PRIMARY may not stream, so only their timelines count.
            let is_following = |node: &CheckedNode| {
                if primary.backend.always_primary {
                    node.answer()
                        .map(|_| node.timeline().zip(timeline).is_none_or(|(own, current)| own == current))
                } else {
                    follows(node, primary, nodes)
                }
            };
            let before = self.primary.replace((primary.id(), timeline));
            let has_changed = before.is_some_and(|(id, earlier)| {
                id != primary.id() || earlier.zip(timeline).is_some_and(|(earlier, now)| earlier != now)
            });
            let is_outdated = |node: &&CheckedNode| match is_following(node) {
                _ if node.claims_primary() => false,
                Some(follows) => !follows,
                // It followed the former primary.
                None if node.is_silent() && has_changed => true,
                None => self.outdated.contains(&node.id()),
            };
            let has_just_stopped = |node: &&CheckedNode| {
                before.is_some()
                    && !has_changed
                    && !self.outdated.contains(&node.id())
                    && !unconfirmed.contains(&node.id())
                    && !self.silent.contains(&node.id())
                    && node.answer().is_some_and(|answer| answer.is_receiving == Some(false))
            };
            let (stopped, outdated): (Vec<_>, Vec<_>) =
                nodes.iter().filter(is_outdated).partition(has_just_stopped);
            [self.unconfirmed, self.outdated] =
                [stopped, outdated].map(|it| it.into_iter().map(CheckedNode::id).collect());
            self.report(nodes, primary.id(), findings);
        }
        self.silent = nodes.iter().filter(|node| node.is_silent()).map(CheckedNode::id).collect();
        choice.outdated.clone_from(&self.outdated);
    }

    /// Reports changes. A node that does not answer gets no reads anyway, and its failure is logged elsewhere.
    fn report(&mut self, nodes: &[CheckedNode], primary: NodeId, findings: &mut Findings) {
        self.reported.retain(|id| nodes.iter().any(|node| node.id() == *id && node.is_usable()));
        for node in nodes.iter().filter(|node| node.is_usable()) {
            let id = node.id();
            let Some(answer) = node.answer() else { continue };
            let is_outdated = self.outdated.contains(&id);
            if is_outdated == self.reported.contains(&id) {
                continue;
            }
            let (states, reason) = if is_outdated {
                self.reported.push(id);
                let reason = reason(answer);
                let text = format!("node {id} does not follow the primary, node {primary}: it gets no reads");
                let line = Line::new(Level::Warning, text).detail(format!("Node {id} {reason}."));
                findings.lines.push(line.hint(format!("Make node {id} a standby of node {primary}.")));
                (["following", "not following"], reason)
            } else {
                self.reported.retain(|reported| *reported != id);
                let text = format!("node {id} follows the primary, node {primary}, again");
                findings.lines.push(Line::new(Level::Log, text));
                (["not following", "following"], String::new())
            };
            let kind = EventKind::Replication;
            let [old, new] = states.map(str::to_owned);
            findings.events.push(EventNote {
                kind,
                node: Some(id),
                old,
                new,
                reason,
                ..EventNote::default()
            });
        }
    }
}

/// Returns the reason why a standby counts as outdated, worded to follow "node N".
fn reason(answer: &Answer) -> String {
    match (&answer.upstream, answer.timeline) {
        _ if answer.is_receiving == Some(false) => "does not stream from any server".to_owned(),
        (Some(from), _) => format!("streams from {}:{}", from.host, from.port),
        (None, Some(timeline)) if answer.may_have_later_timeline => {
            format!("may still be on timeline {timeline}; sr_check_user needs pg_monitor to tell")
        }
        (None, Some(timeline)) => format!("is on timeline {timeline}"),
        (None, None) => "streams from another server".to_owned(),
    }
}
