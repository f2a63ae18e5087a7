//! Records the event `command`: a change by an operator that no other event reports, or a planned change that was given up.

use super::Announcements;
use base::types::NodeId;
use cluster::failover::{Reply, Ticket};
use state::shm::EventKind;

/// A command for a node that the failover manager has accepted, and will answer later.
pub(super) struct PlannedCommand {
    ticket: Ticket,
    verb: &'static str,
    node: NodeId,
}

impl Announcements {
    /// Records a change.
    pub(in crate::supervisor) fn note_command(&self, node: Option<NodeId>, what: &str) {
        self.segment.events.note(EventKind::Command, node, "", "done", what);
    }

    /// Remembers a command until its end.
    pub(in crate::supervisor) fn note_planned(&mut self, ticket: Ticket, verb: &'static str, node: NodeId) {
        self.planned.push(PlannedCommand { ticket, verb, node });
    }

    /// Records that a planned change was given up, if it was. Clients may have waited for it, although no node has changed.
    pub(in crate::supervisor) fn note_planned_end(&mut self, ticket: Ticket, reply: &Reply) {
        for PlannedCommand { verb, node, .. } in self.planned.extract_if(.., |it| it.ticket == ticket) {
            if let Reply::Refused(why) = reply {
                let text = format!("{verb} node {node}: {why}");
                self.segment.events.note(EventKind::Command, Some(node), "", "failed", &text);
            }
        }
    }
}
