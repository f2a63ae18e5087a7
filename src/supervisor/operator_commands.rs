//! Commands of operators for sessions and node weights.

use super::event_loop::Supervisor;
use crate::admin::{self, SessionId, Weight};
use crate::config::Config;
use crate::ipc::message::{Answer, ChildCommand, Request};
use crate::types::NodeId;

impl Supervisor {
    /// Cancels or terminates the session with a process ID.
    pub(super) fn signal_session(&self, signal: &admin::Signal) -> Answer {
        match signal.target(&self.segment, &self.config) {
            Ok(id) if signal.terminates => self.send_session_command(id, Request::TerminateSession(id)),
            Ok(id) => self.send_session_command(id, Request::CancelSession(id)),
            Err(why) => Answer::Refused(why.to_owned()),
        }
    }

    /// Sends a command for a session to its worker, or to the program before an upgrade that has the session.
    pub(super) fn send_session_command(&self, id: SessionId, request: Request) -> Answer {
        let Some((worker, _)) = admin::find_session(&self.segment, id) else {
            return Answer::UnknownSession(id);
        };
        if worker >= self.segment.sizes().workers {
            return self.forward_to_predecessor(request);
        }
        let SessionId { place, number, .. } = id;
        self.send_to_worker(
            worker,
            match request {
                Request::TerminateSession(_) => ChildCommand::TerminateSession { place, number },
                _ => ChildCommand::CancelSession { place, number },
            },
        )
    }

    /// Sets the load-balancing weight of a node, until the next start or a reload that changes it.
    pub(super) fn set_weight(&mut self, node: NodeId, weight: Weight) -> Answer {
        if !self.config.backends().iter().any(|backend| backend.id == node) {
            return Answer::Refused(format!("there is no node {node}"));
        }
        let mut last_generation = self.segment.generation.get();
        self.segment.nodes.set_weight(node, Some(weight.value()));
        self.announce_cluster_changes(&mut last_generation);
        Answer::Done
    }

    /// After a reload: drops weights set by command for nodes with a changed `backend_weight`.
    pub(super) fn reload_weights(&self, before: &Config) {
        let before = before.backends();
        for backend in self.config.backends() {
            let is_same = before.iter().any(|known| known.id == backend.id && known.weight == backend.weight);
            if !is_same {
                self.segment.nodes.set_weight(backend.id, None);
            }
        }
    }
}
