//! Leaves the choice of the primary to the *site*, as pgpool-II does ([`super::Context::defers_to_site`]). The site is
//! whoever runs the servers: its operators, scripts and tools. This mode applies to configuration files of pgpool-II.
//!
//! pgbalancer still keeps its *record* of the last primary and of the *excluded* servers, which were replaced or have
//! run as a second primary. A *drill* is the promotion of a standby while the primary keeps working, for example as a
//! test.
//!
//! Example: `pg_upgrade` gives node 0 a new system identifier, while node 1 still has the old one. The record says that
//! node 0 is foreign, that is, part of another cluster. But no server has replaced it, so it serves again, and the log
//! has a warning.
//!
//! | A running primary that contradicts the record | Becomes the primary |
//! |---|---|
//! | was never replaced, or the site has just promoted it in the place of a lost primary | by itself |
//! | was replaced | by an attach or a promote, unless its successor runs as a primary |
//! | was promoted beside the primary | in the same way; a promote also works while the primary runs |

use super::{Assessment, Assessor, Record, differ};
use crate::probe::{CheckedNode, Reply, follows};
use base::types::NodeId;
use state::shm::{NodeStatus, TimelineState};

impl Assessor<'_> {
    /// Lets a running primary serve although it contradicts the record, as long as it was never replaced.
    /// What spoke against it becomes a warning.
    pub(super) fn defer_to_site(&self, assessment: &mut Assessment) {
        for (node, answer) in self.standbys() {
            // The timeline in a standby's control file can be older than the one that it replays, so it is no reason
            // for a rebuild. The standby still gets no reads.
            if answer.may_have_later_timeline
                && answer.timeline < self.primary.map(|it| it.branch.timeline)
                && assessment.timeline_state(node.id()) == TimelineState::Diverged
            {
                assessment.timeline_states.insert(node.id(), TimelineState::Unknown);
            }
        }

        // The objections stand if some other server is the primary, or shows that there is a later one.
        let shows_other_primary = |node: &CheckedNode| match assessment.timeline_state(node.id()) {
            TimelineState::Primary => true,
            // An operator may have given up that timeline.
            TimelineState::Ahead => {
                self.record.excluded.values().all(|it| Some(it.timeline) != node.timeline())
            }
            _ => false,
        };
        if self.nodes.iter().any(shows_other_primary) {
            return;
        }
        for node in self.nodes.iter().filter(|node| node.claims_primary()) {
            let id = node.id();
            let timeline_state = assessment.timeline_state(id);
            if timeline_state.needs_rebuild() && self.is_primary_of_site(node, timeline_state) {
                assessment.doubts.insert(id, timeline_state);
                assessment.timeline_states.insert(id, TimelineState::Primary);
                assessment.unfit.retain(|unfit| *unfit != id);
            }
        }
    }

    /// True if the site evidently means this running server to be the primary: it is the recorded one, the
    /// recorded one is no node any more, or this server has visibly taken its place. Excluded servers and
    /// drills never qualify.
    fn is_primary_of_site(&self, node: &CheckedNode, timeline_state: TimelineState) -> bool {
        if self.record.excluded.contains_key(&node.address()) || self.context.drills.contains(&node.id()) {
            return false;
        }
        if self.primary.is_none() {
            // Without a record, the only other objection is a server with the timeline of a successor.
            return timeline_state == TimelineState::Foreign;
        }
        match self.record.primary_node(self.nodes) {
            // The primary has a new address.
            None => true,
            Some(recorded) if recorded.claims_primary() => recorded.id() == node.id(),
            Some(recorded) => {
                self.context.promoted.contains(&node.id())
                    || follows(recorded, node, self.nodes) == Some(true)
            }
        }
    }
}

impl Assessment {
    /// Returns the state to warn about, for a primary that is used although something speaks against it.
    pub fn doubt(&self, node: NodeId) -> Option<TimelineState> {
        self.doubts.get(&node).copied()
    }
}

impl Record {
    /// Remembers the cascading standbys that stream from a server in `drills`. A standby that follows a promoted server
    /// normally shows that the site wants this server as the primary. These have only kept their source, so they must
    /// not count as such evidence, even after a restart of pgbalancer.
    ///
    /// An entry ends when its standby follows the primary, or is no node any more.
    pub(crate) fn note_drills(&mut self, nodes: &[CheckedNode], drills: &[NodeId]) {
        let primary = self.primary_node(nodes);
        let before = std::mem::take(&mut self.drill_followers);
        for node in nodes.iter().filter(|node| !node.claims_primary()) {
            let is_source = |source: &CheckedNode| follows(node, source, nodes) == Some(true);
            let follows_drill = nodes.iter().filter(|it| drills.contains(&it.id())).any(is_source);
            if follows_drill || (before.contains(&node.address()) && !primary.is_some_and(is_source)) {
                self.drill_followers.insert(node.address());
            }
        }
    }

    /// True if a failover or an operator has put another primary in the place of `node`.
    pub fn is_former_primary(&self, node: &CheckedNode, assessment: &Assessment) -> bool {
        assessment.timeline_state(node.id()) == TimelineState::Superseded
            || self.excluded.get(&node.address()).is_some_and(|it| it.is_former)
    }

    /// True if no sound primary runs, so that an operator may go back to a server that was replaced. A primary that
    /// only answers slowly or refuses the login does not count as gone.
    pub(crate) fn is_primary_gone(&self, nodes: &[CheckedNode], assessment: &Assessment) -> bool {
        let may_run = |node: &CheckedNode| match node.reply {
            Reply::Answered(_) => false,
            Reply::Refused(_) | Reply::NotQueried => true,
            Reply::TimedOut => node.status != NodeStatus::Down,
            // Other watchdog members may still reach it.
            Reply::Failed(_) => node.status == NodeStatus::Quarantine,
        };
        !self.primary_node(nodes).is_some_and(may_run)
            && nodes.iter().all(|node| assessment.timeline_state(node.id()) != TimelineState::Primary)
    }

    /// Describes what is lost if this node takes the place of the recorded primary.
    pub(crate) fn describe_loss(&self, node: &CheckedNode) -> String {
        let Some(last) = self.primary.as_ref().filter(|it| it.address != node.address()) else {
            return "commits that only other servers have are lost".to_owned();
        };
        let answer = node.answer().filter(|it| !differ(it.system_id, last.system_id));
        let shared_lsn =
            answer.and_then(|it| Some(last.branch.shared_with(&it.branch()?)?.min(it.wal_end()?)));
        let amount = match shared_lsn.map(|shared_lsn| last.loss(shared_lsn).bytes) {
            Some(bytes @ 1..) => format!("at least {bytes} bytes"),
            _ => "an unknown amount".to_owned(),
        };
        format!("commits that only {} has are lost ({amount} of WAL)", last.address)
    }
}
