//! Lets the watchdog *members*, the pgbalancer instances that share the same servers, agree before a node (a PostgreSQL
//! server) is detached, as pgpool-II's `failover_require_consensus` does.
//!
//! One member that cannot reach a node may itself be the one that is cut off. So it sends a *proposal* to the elected
//! leader, which counts it as a vote (`quorum`). With enough votes the leader detaches the node, and the other members
//! copy its node statuses. Without them, the member puts the node in *quarantine*: it stops using the node itself, but
//! starts no failover.

use std::collections::BTreeMap;
use std::time::Duration;

use super::packet::kind;
use super::payload::{
    Decision, FailoverCommand, NodeStatusList, Proposal, decode_decision, encode_decision, from_json, to_json,
};
use super::quorum::{QuorumRules, Votes};
use super::request_log::vote_messages;
use super::state::{Output, Watchdog};
use crate::failover::{NodeStates, Request};
use base::log::Level;
use base::types::NodeId;
use state::shm::{AddressHashes, MemberState, NodeStatus, QueryHold, Renumbering, StatusReason};

/// Time limit for the leader's answer, and for the election of a leader.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Pending votes and proposals.
#[derive(Debug, Default)]
pub(super) struct Consensus {
    votes: Votes,
    /// Proposals sent to the leader, by command number, with the time limit for the answer.
    sent: BTreeMap<u32, (Proposal, Duration)>,
    /// Proposals made while there was no leader, each with the time at which it is given up.
    waiting: Vec<(Proposal, Duration)>,
    /// Nodes that failed here but that the cluster has not detached.
    failed: BTreeMap<NodeId, Proposal>,
    /// This member's own status of each node.
    statuses: Vec<NodeStatus>,
    /// Node statuses of the leader that this member follows.
    pub(super) reported: Option<NodeStatusList>,
    /// Nodes that an operator has detached.
    pub(super) detached: Vec<NodeId>,
    primary: Option<NodeId>,
    /// The list of nodes to which all numbers here refer.
    nodes: AddressHashes,
}

impl Consensus {
    /// True if the node is down, and no operator has detached it.
    fn has_only_failed(&self, node: NodeId) -> bool {
        self.statuses.get(node) == Some(&NodeStatus::Down) && !self.detached.contains(&node)
    }

    /// Drops all votes when this member becomes leader, so that none is left from an earlier time as leader.
    pub(super) fn begin(&mut self) {
        self.votes.forget();
    }
}

impl Watchdog {
    /// Handles a proposal of this member: decides on it as the leader, or sends it to the leader. During an
    /// election, the proposal waits for a leader, at most for [`ANSWER_TIMEOUT`].
    pub(super) fn propose(&mut self, proposal: Proposal) {
        let confirmed_leader = if self.is_confirmed { self.leader } else { None };
        match confirmed_leader {
            Some(leader) if leader == self.setup.own => self.decide_own_proposal(proposal),
            Some(leader) => {
                let Some(mut function) = proposal.to_command() else {
                    debug_assert!(false, "only requests that the members decide on are proposed");
                    return self.apply_decision(proposal, Decision::Refused);
                };
                function.address_hashes = self.address_hashes_for(leader);
                let id = self.send(leader, kind::FAILOVER_COMMAND, to_json(&function));
                self.consensus.sent.insert(id, (proposal, self.now + ANSWER_TIMEOUT));
            }
            None => self.consensus.waiting.push((proposal, self.now + ANSWER_TIMEOUT)),
        }
    }

    /// Returns the hashes of our node addresses, with which another member translates our node numbers to its
    /// own. The list is empty for a member that is pgpool-II, which we recognise by its missing start time.
    fn address_hashes_for(&self, member: usize) -> AddressHashes {
        let is_pgbalancer = self.peers.get(&member).is_some_and(|peer| peer.info.started_at.is_some());
        if is_pgbalancer { self.consensus.nodes.clone() } else { AddressHashes::new() }
    }

    /// Stores the list of nodes after a start or a reload. A reload can give a server another node number, and
    /// a vote with the old number would then detach the wrong server. So if any number has changed, all that
    /// refers to nodes by number is translated or dropped.
    ///
    /// Our own node statuses are not translated, so the caller must call `update_node_statuses` next.
    pub(super) fn update_node_list(&mut self, nodes: AddressHashes) {
        let consensus = &mut self.consensus;
        let renumbering = Renumbering::between(&consensus.nodes, &nodes);
        consensus.reported.iter_mut().for_each(|servers| servers.renumber(&nodes));
        consensus.nodes = nodes;
        let Some(renumbering) = renumbering else { return };

        // Votes and open proposals have the former numbers. The health checks report a lasting failure again.
        consensus.votes.forget();
        consensus.sent.clear();
        consensus.waiting.clear();
        for (old, mut proposal) in std::mem::take(&mut consensus.failed) {
            if let (Some(new), Request::Failed { node, .. }) =
                (renumbering.new_id(old), &mut proposal.request)
            {
                *node = new;
                consensus.failed.insert(new, proposal);
            }
        }
        // The leader may have a status for a server that was not in our list before. `Standby` here is a member
        // that follows the leader, not a PostgreSQL standby.
        if let Some(leader) = self.leader.filter(|_| self.state == MemberState::Standby) {
            self.request_node_statuses(leader);
        }
    }

    /// Decides on the leader's own proposal. A `confirmed` one comes from an operator, and needs no vote; any other
    /// counts like that of a member.
    fn decide_own_proposal(&mut self, proposal: Proposal) {
        if proposal.confirmed {
            return self.push_output(Output::Request(proposal.request));
        }
        let verdict = self.count_vote(&proposal, self.setup.own);
        self.apply_decision(proposal, verdict);
    }

    /// Counts a member's vote that a node has failed, and requests the votes of the others if more are
    /// needed.
    fn count_vote(&mut self, proposal: &Proposal, member: usize) -> Decision {
        let Some(node) = proposal.node() else {
            debug_assert!(false, "each proposal that comes to a vote names a node");
            return Decision::Refused;
        };
        let seen = (self.quorum, self.remote());

        // A member with slow health checks notices the failure late. Votes must last until it can have voted,
        // too, or a majority would never come together.
        let there = self.peers.values().filter(|peer| peer.is_active());
        let slowest = there.map(|peer| peer.vote_lifetime).max().unwrap_or_default();
        let own = &self.setup.rules;
        let rules = QuorumRules { vote_lifetime: own.vote_lifetime.max(slowest), ..own.clone() };
        let verdict = self.consensus.votes.vote(&rules, seen, node, member, self.now);

        self.log(
            Level::Log,
            format!(
                "watchdog: member {member} reports that node {node} failed: {}",
                describe_decision(verdict)
            ),
        );
        let name = self.name_of(member);
        for (text, detail) in vote_messages(verdict, &rules, seen.1, &name) {
            self.log_with(Level::Log, text, detail);
        }

        if verdict == Decision::BuildingConsensus {
            self.broadcast(kind::VOTES_WANTED, &[]);
        }
        verdict
    }

    /// Applies the leader's decision on a proposal of this member.
    fn apply_decision(&mut self, proposal: Proposal, verdict: Decision) {
        if let Some((text, detail)) = proposal.decision_message(verdict) {
            self.log_with(Level::Log, text, detail);
        }

        let Request::Failed { node, reason, cause } = proposal.request.clone() else {
            if verdict != Decision::WillBeDone {
                let text = format!(
                    "watchdog: the leader did not execute an operator's request: {}",
                    describe_decision(verdict)
                );
                self.log(Level::Warning, text);
            }
            return;
        };

        match verdict {
            // Enough members agree, and it is up to us to detach the node.
            Decision::Proceed => {
                self.consensus.failed.remove(&node);
                self.push_output(Output::Request(Request::FailureConfirmed { node, reason, cause }));
            }
            Decision::WillBeDone => {
                self.consensus.failed.remove(&node);
            }
            // Keep using the node while the vote is open. If our health check reports the failure again
            // before a majority agrees, the node goes into quarantine.
            Decision::BuildingConsensus => {
                self.consensus.failed.insert(node, proposal);
            }
            // The cluster does not detach the node, but we cannot reach it. Quarantine keeps our sessions
            // away from it. The proposal is kept, so that it can be repeated when the situation changes.
            Decision::NoQuorum | Decision::ConsensusMayFail | Decision::Refused => {
                self.consensus.failed.insert(node, proposal);
                let reason = format!("{reason}; {}", describe_decision(verdict));
                self.push_output(Output::Request(Request::Quarantine { node, reason }));
            }
        }
    }

    /// Takes the leader's decision on a proposal that we have sent. It is ignored if the sender no longer leads, or if
    /// the proposal was given up.
    pub(super) fn on_proposal_answer(&mut self, from: usize, command: u32, data: &[u8]) {
        if self.leader == Some(from)
            && let Some((proposal, _)) = self.consensus.sent.remove(&command)
        {
            self.apply_decision(proposal, decode_decision(data));
        }
    }

    /// Decides on a proposal of another member, and sends the decision back. Only a leader whose election is confirmed,
    /// because no member has objected, does that.
    pub(super) fn on_proposal(&mut self, id: usize, command: u32, data: &[u8]) {
        if self.state != MemberState::Leader || !self.is_confirmed {
            return self.reply_error(id, command);
        }

        // The sender may number the nodes differently. A proposal about a server that we do not have is
        // refused.
        let proposal = from_json::<FailoverCommand>(data)
            .and_then(|function| function.renumbered(&self.consensus.nodes))
            .and_then(|function| Proposal::from(&function, &format!("member {id}")));
        let known =
            proposal.filter(|wish| wish.node().is_some_and(|node| node < self.consensus.statuses.len()));
        let verdict = match known {
            None => Decision::Refused,
            Some(Proposal { request, confirmed: true, .. }) => {
                let text = "The failover request does not need quorum to hold";
                self.log_with(Level::Log, text, "proceeding with the failover");
                self.push_output(Output::Request(request));
                Decision::WillBeDone
            }
            Some(proposal) => match (self.count_vote(&proposal, id), proposal.request) {
                (Decision::Proceed, Request::Failed { node, reason, cause }) => {
                    self.consensus.failed.remove(&node);
                    self.push_output(Output::Request(Request::FailureConfirmed { node, reason, cause }));
                    Decision::WillBeDone
                }
                (Decision::Proceed, request) => {
                    self.push_output(Output::Request(request));
                    Decision::WillBeDone
                }
                (verdict, _) => verdict,
            },
        };

        self.reply(id, kind::RESULT, command, encode_decision(verdict, command));

        // We may have the same node in quarantine, and our own vote may have expired. Cast it again.
        if verdict == Decision::BuildingConsensus {
            self.repeat_proposals();
        }
    }

    /// Sends the proposals that have waited for a leader. Also proposes again to detach each node that is still in
    /// quarantine here, because our earlier vote may have expired, or gone to another leader.
    ///
    /// Called when the leader asks for votes and when there is a new leader or a quorum.
    pub(super) fn repeat_proposals(&mut self) {
        let waiting = std::mem::take(&mut self.consensus.waiting).into_iter().map(|(proposal, _)| proposal);
        let statuses = &self.consensus.statuses;
        let is_out = |node: &NodeId| statuses.get(*node) == Some(&NodeStatus::Quarantine);
        let failed = self
            .consensus
            .failed
            .iter()
            .filter(|(node, _)| is_out(node))
            .map(|(_, proposal)| proposal.clone());
        let proposals: Vec<Proposal> = waiting.chain(failed).collect();
        for proposal in proposals {
            self.propose(proposal);
        }
    }

    /// Gives up the proposals that no leader has answered in time. That is treated like a missing quorum, so
    /// a node that has failed here goes into quarantine.
    pub(super) fn expire_proposals(&mut self) {
        let now = self.now;
        let late = self.consensus.sent.extract_if(.., |_, (_, until)| *until <= now).map(|(_, late)| late.0);
        let waited = self.consensus.waiting.extract_if(.., |(_, until)| *until <= now).map(|late| late.0);
        let late: Vec<Proposal> = late.chain(waited).collect();
        for proposal in late {
            self.apply_decision(proposal, Decision::NoQuorum);
        }
    }

    /// Takes this member's node statuses from the supervisor, its main process. A leader notifies the other members of
    /// a change, so that they fetch the new statuses. Any other member compares them with the leader's, which may have
    /// arrived earlier.
    pub(super) fn update_node_statuses(&mut self, statuses: Vec<NodeStatus>, primary: Option<NodeId>) {
        let of = |statuses: &[NodeStatus], primary| {
            let mut servers = NodeStatusList::of(statuses, primary, "");
            // Whether a node is waiting or up (1 or 2) depends on the member's own connections, so that is no change to report.
            servers
                .backend_node_status_list
                .iter_mut()
                .filter(|status| **status == 1)
                .for_each(|status| *status = 2);
            servers
        };
        let changes = of(&self.consensus.statuses, self.consensus.primary) != of(&statuses, primary);
        self.consensus.statuses = statuses;
        self.consensus.primary = primary;
        let statuses = &self.consensus.statuses;
        self.consensus.failed.retain(|node, _| statuses.get(*node) != Some(&NodeStatus::Down));

        match self.state {
            MemberState::Leader if changes => self.announce_node_statuses(),
            MemberState::Standby => self.follow_statuses(false),
            _ => {}
        }
    }

    /// Stores which nodes an operator has detached. If one of them was down before, no change of a status tells the other members.
    pub(super) fn update_detached_nodes(&mut self, nodes: Vec<NodeId>) {
        let is_news = nodes.iter().any(|node| self.consensus.has_only_failed(*node));
        self.consensus.detached = nodes;
        if is_news && self.state == MemberState::Leader {
            self.announce_node_statuses();
        }
    }

    /// Makes the other members ask for the node statuses.
    fn announce_node_statuses(&mut self) {
        self.broadcast(kind::FAILOVER_BEGINS, &[]);
        self.broadcast(kind::FAILOVER_ENDS, &[]);
    }

    pub(super) fn request_node_statuses(&mut self, leader: usize) {
        self.send(
            leader,
            kind::ASK_DATA,
            to_json(&serde_json::json!({ "DataRequestType": "BackendStatus" })),
        );
    }

    /// Answers a member's request for the node statuses. Only the leader does, because the others copy its statuses.
    pub(super) fn send_node_statuses(&mut self, id: usize, command: u32) {
        if self.state != MemberState::Leader {
            return self.reply_error(id, command);
        }
        let Consensus { statuses, primary, detached, .. } = &self.consensus;
        let mut servers = NodeStatusList::of(statuses, *primary, &self.info().node_name);
        servers.detached_node_list.clone_from(detached);
        servers.address_hashes = self.address_hashes_for(id);
        self.reply(id, kind::DATA, command, to_json(&servers));
    }

    /// Applies the node statuses sent by the leader.
    pub(super) fn apply_node_statuses(&mut self, id: usize, data: &[u8]) {
        if let Some(mut servers) = from_json::<NodeStatusList>(data)
            && self.leader == Some(id)
        {
            servers.renumber(&self.consensus.nodes);
            self.consensus.reported = Some(servers);
            self.follow_statuses(true);
        }
    }

    /// True if this member leads, or has taken over the node statuses of the leader.
    pub(super) fn knows_nodes(&self) -> bool {
        let Consensus { statuses, reported, .. } = &self.consensus;
        match self.state {
            MemberState::Leader => self.is_confirmed,
            _ => reported.as_ref().is_some_and(|servers| servers.changes(statuses).is_empty()),
        }
    }

    /// Makes this member's node statuses follow the leader's. `is_new` is true if those have just been
    /// received.
    ///
    /// The leader's primary is taken over only from a new report. Our own check may find the next primary
    /// before the leader does, and an old report must not undo that.
    fn follow_statuses(&mut self, is_new: bool) {
        let Some(leader) = self.leader else { return };
        let Some(servers) = &self.consensus.reported else { return };

        let Consensus { statuses, primary, .. } = &self.consensus;
        let mut news = servers.changes(statuses);
        let kept_out =
            servers.detached_node_list.iter().filter(|node| is_new && self.consensus.has_only_failed(**node));
        news.extend(kept_out.map(|node| (*node, NodeStatus::Down)));
        let becomes = |node: NodeId| news.iter().find(|(id, _)| *id == node).map(|(_, status)| *status);
        let is_used =
            |node: &NodeId| becomes(*node).or(statuses.get(*node).copied()).is_some_and(NodeStatus::is_used);
        // The leader may not have found the primary yet.
        let next = servers.primary().filter(|node| is_new && is_used(node)).or(primary.filter(is_used));
        if news.is_empty() && (next == *primary || !is_new) {
            return;
        }

        // If the leader has detached our primary and has no new one yet, a failover is running, so writes
        // wait for it.
        let hold = if next.is_none() && primary.is_some() { QueryHold::Writes } else { QueryHold::Nothing };

        // If an operator has detached the node, keep that reason. It stops this member from attaching the
        // node automatically if it becomes the leader.
        let why = |node: NodeId| {
            if servers.detached_node_list.contains(&node) {
                StatusReason::Detached
            } else {
                StatusReason::Other(format!("reported by the leader, member {leader}"))
            }
        };
        let nodes = news.iter().map(|(node, status)| (*node, *status, why(*node))).collect();

        let name = self.name_of(leader);
        for (node, status) in news {
            let (to, there) = if status == NodeStatus::Down { ("down", "DOWN") } else { ("UP", "UP") };
            let detail = format!("backend:{node} is {there} on cluster leader \"{name}\"");
            self.log_with(Level::Log, format!("backend:{node} is set to {to} status"), detail);
        }
        self.push_output(Output::NodeStates(NodeStates { nodes, primary: next, hold }));
    }
}

fn describe_decision(verdict: Decision) -> &'static str {
    match verdict {
        Decision::Proceed => "enough members agree",
        Decision::NoQuorum => "there is no quorum",
        Decision::WillBeDone => "the leader executes it",
        Decision::Refused => "the leader rejected it",
        Decision::BuildingConsensus => "more members must agree",
        Decision::ConsensusMayFail => "the other members have not agreed",
    }
}
