//! Node states during an upgrade: one of the two programs decides, the other follows.

use std::time::Duration;

use super::link::{UpgradeMessage, send_message};
use super::{Decider, ServiceOwner, Upgrade};
use admin::ipc::message::Answer;
use base::sys::process::ProcessId;
use cluster::failover::{Manager, NodeStates, Request};
use state::config::Config;
use state::shm::QueryHold;

/// How long the takeover waits for a failover in which nothing runs, because a person or another program must promote a standby.
/// The new program can continue such a search, and takes no commands about nodes until then.
const SEARCH_WAIT: Duration = Duration::from_secs(10);

impl Upgrade {
    /// Returns the answer to a request about nodes that the other program decides.
    pub(in crate::supervisor) fn divert_node_request(
        &self,
        request: &Request,
        by: ProcessId,
    ) -> Option<Answer> {
        match (self.node_decider(), request) {
            (Decider::ThisProgram, _) => None,
            // `Primary` only reports an observation, which this program needs until the old one tells it the primary.
            (Decider::Predecessor, Request::Primary { .. }) if !self.has_old_states() => None,
            (Decider::Predecessor, _) => {
                Some(Answer::Refused("the old program still decides about nodes".to_owned()))
            }
            // The other program has a replication check of its own.
            (Decider::Successor, Request::Report(_)) => Some(Answer::Done),
            (Decider::Successor, _) => Some(self.forward_to_successor(request.clone(), by)),
        }
    }

    /// Returns how long the new program has been waiting for the permission to take over.
    pub(super) fn takeover_wait(&self) -> Option<Duration> {
        Some(self.successor.as_ref().filter(|successor| !successor.is_granted)?.asked_at?.elapsed())
    }

    pub(super) fn has_granted_takeover(&self) -> bool {
        self.successor.as_ref().is_some_and(|successor| successor.is_granted)
    }

    /// Sends the node states to a new program that waits to take over, and lets it do so unless a failover is in progress. Called once
    /// per loop.
    pub(in crate::supervisor) fn answer_successor(&mut self, manager: &Manager) {
        let Some(waited) = self.takeover_wait() else { return };
        let is_first_answer = self.successor.as_ref().is_some_and(|it| it.told_states.is_none());
        let is_told = self.hand_over_nodes(manager.node_states());
        let is_only_searching = manager.may_renumber() && !manager.may_be_promoting();
        // A switchover that waits for transactions cannot see those of the new program, so the takeover must cancel it.
        let must_wait = manager.is_busy()
            && manager.hold() != QueryHold::Transactions
            && !(is_only_searching && waited >= SEARCH_WAIT);
        if must_wait && is_first_answer {
            base::log!(Log, "upgrade: the new program waits for the end of a failover or failback");
        }
        if let Some(successor) = self.successor.as_mut().filter(|_| is_told && !must_wait) {
            successor.is_granted = send_message(&successor.link, &UpgradeMessage::GrantTakeover).is_ok();
        }
    }

    /// Sends the new program the node states that this one has decided, and returns true if it has them. A repetition could undo
    /// what it has decided since its takeover.
    pub(in crate::supervisor) fn hand_over_nodes(&mut self, states: NodeStates) -> bool {
        let Some(successor) = &mut self.successor else { return false };
        let is_told = successor.told_states.as_ref() == Some(&states)
            || send_message(&successor.link, &UpgradeMessage::Nodes(states.clone(), 0)).is_ok();
        if is_told {
            successor.told_states = Some(states);
        }
        is_told
    }

    /// Gives the further messages the list of nodes that a reload has put in force.
    pub(in crate::supervisor) fn set_node_addresses(&mut self, config: &Config) {
        let links = [
            self.predecessor.as_mut().map(|it| &mut it.link),
            self.successor.as_mut().map(|it| &mut it.link),
        ];
        for addresses in links.into_iter().flatten().filter_map(|link| link.addresses.as_mut()) {
            *addresses = config.node_addresses();
        }
    }

    /// Makes the other programs agree on the node states again, after a reload has changed the list of nodes here.
    pub(in crate::supervisor) fn share_changed_nodes(&self, manager: &Manager) {
        self.send_states_to_predecessor(manager);
        if let Some(successor) = self.successor.as_ref().filter(|it| it.link.addresses.is_some()) {
            // If the new program is gone, its closed link shows it.
            let _ = send_message(&successor.link, &UpgradeMessage::AskNodes);
        }
    }

    /// False while the old program would confuse renumbered nodes. Release 1.5.0 exchanges bare numbers, and may refuse all
    /// renumberings if it has handed over during a failover.
    pub(in crate::supervisor) fn may_renumber(&self) -> bool {
        self.predecessor.as_ref().is_none_or(|predecessor| {
            predecessor.link.addresses.is_some()
                || predecessor.last_states.as_ref().is_some_and(|states| states.primary.is_some())
        })
    }

    /// Sends the node states to the old program.
    pub(in crate::supervisor) fn send_states_to_predecessor(&self, manager: &Manager) {
        if let Some(predecessor) = &self.predecessor
            && self.service_owner != ServiceOwner::Old
        {
            let states = manager.node_states();
            let (_, hold) = self.segment.pause.hold();
            // If the old program is gone, its closed link shows it; if it does not read, it is about to exit.
            let _ = send_message(&predecessor.link, &UpgradeMessage::Nodes(states, hold));
        }
    }

    /// True if no session of the old program blocks this query hold.
    pub(in crate::supervisor) fn is_predecessor_drained(&self, number: u64) -> bool {
        self.predecessor.as_ref().is_none_or(|predecessor| predecessor.drained_hold >= number)
    }

    /// Tells the new program that no session here blocks its query hold any more.
    pub(in crate::supervisor) fn report_drained_hold(&mut self) {
        let Some(successor) = &mut self.successor else { return };
        if let Some(number) = successor.hold
            && send_message(&successor.link, &UpgradeMessage::Quiet(number)).is_ok()
        {
            successor.hold = None;
        }
    }

    /// Reports a node failure in a session of this program to the new one, which decides.
    fn forward_to_successor(&self, request: Request, by: ProcessId) -> Answer {
        let Request::Failed { node, reason, cause } = request else {
            return Answer::Refused("the program that has taken over decides about nodes".to_owned());
        };
        let Some(successor) = &self.successor else {
            return Answer::Refused("the program that has taken over is gone".to_owned());
        };
        match send_message(&successor.link, &UpgradeMessage::NodeFailed { node, reason, cause, by }) {
            Ok(()) => Answer::Done,
            Err(error) => Answer::Refused(error.to_string()),
        }
    }
}
