//! Log messages about requests to change a node, with the texts of pgpool-II: scripts and monitoring wait for them.

use super::payload::{Decision, Proposal};
use super::quorum::QuorumRules;
use crate::failover::Request;

/// Message and DETAIL.
type Message = (String, String);

fn message(text: impl Into<String>, detail: impl Into<String>) -> Message {
    (text.into(), detail.into())
}

impl Proposal {
    /// Name of the request in pgpool-II's messages, and the node.
    fn subject(&self) -> (&'static str, usize) {
        let kind = match self.request {
            Request::Attach { .. } => "failback",
            Request::Promote { .. } => "promote backend",
            _ => "degenerate backend",
        };
        (kind, self.node().unwrap_or_default())
    }

    /// Message of the member that makes the request.
    pub(super) fn received_message(&self) -> String {
        let (kind, node) = self.subject();
        format!("received {kind} request for node_id: {node} from pid [{}]", self.by)
    }

    /// Message of the member that has made the request about the leader's decision; `None` if it is that leader and
    /// executes the request now.
    pub(super) fn decision_message(&self, decision: Decision) -> Option<Message> {
        let (kind, node) = self.subject();
        let pid = self.by;
        // pgpool-II may detach several nodes at once.
        let nodes = match kind {
            "degenerate backend" => "1 node(s)".to_owned(),
            _ => format!("node_id: {node}"),
        };
        let reason = match decision {
            Decision::Proceed => return None,
            Decision::WillBeDone => {
                let text =
                    format!("{kind} request for {nodes} from pid [{pid}], will be handled by watchdog");
                return Some(message(text, ""));
            }
            Decision::BuildingConsensus => {
                let text = format!(
                    "{kind} request for node_id: {node} from pid [{pid}], will be handled by watchdog, which is \
                     building consensus for request"
                );
                return Some(message(text, ""));
            }
            Decision::NoQuorum => "watchdog does not holds the quorum",
            Decision::ConsensusMayFail => "watchdog is taking time to build consensus",
            Decision::Refused => "the leader rejected the request",
        };
        let text = match self.request {
            Request::Failed { .. } => {
                format!(
                    "{kind} request for {nodes} from pid [{pid}], is changed to quarantine node request by watchdog"
                )
            }
            _ => format!("{kind} request for {nodes} from pid [{pid}] is canceled by other pgpool"),
        };
        Some(message(text, reason))
    }
}

/// Messages of the leader about its decision on a node that failed on the member `name`.
pub(super) fn vote_messages(
    decision: Decision,
    rules: &QuorumRules,
    remote: usize,
    name: &str,
) -> Vec<Message> {
    let request =
        format!("failover command [DEGENERATE_BACKEND_REQUEST] request from pgpool-II node \"{name}\"");
    let proceeding = "proceeding with the failover";
    let waiting =
        message("failover requires the majority vote, waiting for consensus", "failover request noted");
    match decision {
        Decision::Proceed if !rules.require_quorum => {
            vec![message("we do not need quorum to hold to proceed with failover", proceeding)]
        }
        Decision::Proceed if !rules.require_consensus => {
            vec![message("we do not require majority votes to proceed with failover", proceeding)]
        }
        Decision::Proceed => {
            let votes = format!("{} node(s) voted in the favor", rules.votes(remote));
            vec![message("we have got the consensus to perform the failover", votes)]
        }
        Decision::NoQuorum => {
            let text = "failover requires the quorum to hold, which is not present at the moment";
            let rejected =
                format!("{request} is rejected because the watchdog cluster does not hold the quorum");
            vec![message(text, "Rejecting the failover request"), message(rejected, "")]
        }
        Decision::BuildingConsensus => {
            let queued = format!("{request} is queued, waiting for the confirmation from other nodes");
            vec![waiting, message(queued, "")]
        }
        Decision::ConsensusMayFail => {
            vec![
                message(format!("Duplicate failover request from \"{name}\" node"), "request ignored"),
                waiting,
            ]
        }
        Decision::WillBeDone | Decision::Refused => Vec::new(),
    }
}
