//! Node states during an upgrade: one of the two programs decides, the other follows.

use super::{ServiceOwner, UpgradeMessage, send_message};
use crate::supervisor::event_loop::Supervisor;
use admin::ipc::message::Answer;
use base::sys::process::ProcessId;
use cluster::failover::{Input, NodeStates, Request};
use state::shm::QueryHold;

impl Supervisor {
    /// Leaves the decisions about nodes to the new program and sends it the states known here.
    pub(super) fn hand_over_nodes(&mut self) {
        let states = self.failover.manager.node_states();
        self.step_manager(Input::Retire);
        if let Some(successor) = &self.successor {
            // If the new program is gone, its closed link shows it.
            let _ = send_message(&successor.link, &UpgradeMessage::Nodes(states, 0));
        }
    }

    /// Adopts the node states of the old program; from now on this program decides.
    pub(super) fn inherit_nodes(&mut self, states: NodeStates) {
        self.step_manager(Input::Import(states));
        self.write_status_file();
        self.send_states_to_predecessor();
    }

    /// Adopts the node states that the new program has decided.
    pub(super) fn follow_successor(&mut self, states: NodeStates, hold: u64) {
        if let Some(successor) = &mut self.successor {
            successor.hold = (states.hold == QueryHold::Transactions).then_some(hold);
        }
        self.step_manager(Input::Import(states));
    }

    /// Sends the node states to the old program.
    pub(in crate::supervisor) fn send_states_to_predecessor(&self) {
        if let Some(predecessor) = &self.predecessor
            && self.service_owner != ServiceOwner::Old
        {
            let states = self.failover.manager.node_states();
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
    pub(in crate::supervisor) fn forward_to_successor(&self, request: Request, by: ProcessId) -> Answer {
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
