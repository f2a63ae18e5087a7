//! Passes the stages of a move to the other members, and follows a move that this member has missed.

use super::Channel;
use super::link::Call;
use admin::ClientTrial;
use admin::ipc::message::{Answer, MoveRequest, Request};
use state::config::ClusterMove;

impl Channel {
    /// Has each member that may serve clients adopt a stage.
    pub(super) async fn share_move(&self, record: Box<ClusterMove>) -> Answer {
        match self.call_all(&Call::Move(record), |peer| !peer.is_stopped()).await {
            Ok(_) if self.is_isolated() => Answer::Refused("this member reaches no majority".to_owned()),
            result => result.unwrap_or_else(Answer::Refused),
        }
    }

    /// Has each member that may serve clients try them on the new servers.
    pub(super) async fn share_trial(&self, trial: ClientTrial) -> Answer {
        match self.call_all(&Call::TryClients(trial), |peer| !peer.is_stopped()).await {
            // No other member runs.
            Ok(Answer::Done) => Answer::Tried(Box::default()),
            result => result.unwrap_or_else(Answer::Refused),
        }
    }

    /// Adopts the latest move of another member; returns false if that has failed.
    pub(super) async fn synchronize_move(&self) -> bool {
        self.context.borrow_mut().config.load_move();
        let record = self.latest_move.borrow().clone();
        if record.version() <= self.context.borrow().config.cluster_move.version() {
            return true;
        }
        !matches!(self.ask_supervisor(&Request::Move(MoveRequest::Adopt(record))).await, Answer::Refused(_))
    }
}
