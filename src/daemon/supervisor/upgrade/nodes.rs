//! Node states during an upgrade: one of the two programs decides, the other follows.

use super::link::{UpgradeMessage, send_message};
use super::{Decider, ServiceOwner, Upgrade};
use admin::ipc::message::Answer;
use base::sys::process::ProcessId;
use cluster::failover::{Manager, NodeStates, Request};

impl Upgrade {
    /// Returns the answer to a request about nodes that the other program decides.
    pub(in crate::supervisor) fn divert_node_request(
        &self,
        request: &Request,
        by: ProcessId,
    ) -> Option<Answer> {
        match (self.node_decider(), request) {
            (Decider::ThisProgram, _) => None,
            // `Primary` only reports an observation, which this program needs before it takes over.
            (Decider::Predecessor, Request::Primary { .. }) => None,
            (Decider::Predecessor, _) => {
                Some(Answer::Refused("the old program still decides about nodes".to_owned()))
            }
            // The other program has a replication check of its own.
            (Decider::Successor, Request::Report(_)) => Some(Answer::Done),
            (Decider::Successor, _) => Some(self.forward_to_successor(request.clone(), by)),
        }
    }

    /// Sends the new program the last node states that this one has decided.
    pub(in crate::supervisor) fn hand_over_nodes(&self, states: NodeStates) {
        if let Some(successor) = &self.successor {
            // If the new program is gone, its closed link shows it.
            let _ = send_message(&successor.link, &UpgradeMessage::Nodes(states, 0));
        }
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
